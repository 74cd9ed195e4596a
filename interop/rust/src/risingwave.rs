//! The calls of RisingWave's Kafka source, on a partition that both a Kafka producer and native
//! transactions write. Its backfill must reach the high watermark, even directly after a transaction.

use std::collections::BTreeSet;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use futures::future::try_join_all;
use rdkafka::admin::{AdminClient, AdminOptions};
use rdkafka::consumer::{CommitMode, Consumer, StreamConsumer};
use rdkafka::error::KafkaError;
use rdkafka::producer::{FutureProducer, FutureRecord};
use rdkafka::{ClientConfig, Message, Offset, TopicPartitionList};

use crate::ask_parent;

const TOPIC: &str = "events";
const GROUP: &str = "rw-consumer-1";
const TIMEOUT: Duration = Duration::from_secs(60);
const BATCH_RECORDS: i64 = 500;
const BACKFILL_RECORDS: i64 = 10 * BATCH_RECORDS;

pub async fn run(bootstrap: &str) -> Result<String> {
    let mut config = ClientConfig::new();
    config.set("bootstrap.servers", bootstrap);
    let producer: FutureProducer = config.create()?;
    let admin: AdminClient<_> = config.create()?;
    config
        .set("group.id", GROUP)
        .set("isolation.level", "read_committed")
        .set("enable.partition.eof", "true")
        .set("auto.offset.reset", "smallest");

    for first in (0..BACKFILL_RECORDS).step_by(2 * BATCH_RECORDS as usize) {
        produce(&producer, first).await?;
        commit_natively(first + BATCH_RECORDS).await?;
    }
    let enumerator: StreamConsumer = config.create()?;
    let metadata = enumerator.fetch_metadata(Some(TOPIC), TIMEOUT)?;
    ensure!(matches!(metadata.topics(), [topic] if topic.partitions().len() == 1));

    // Backfill, then follow a transaction that commits while the reader waits at the end.
    let reader = assign_after(&config, -1)?;
    let mut timestamps = read_to_end(&reader, 0, BACKFILL_RECORDS).await?;
    commit_natively(BACKFILL_RECORDS).await?;
    let end = BACKFILL_RECORDS + BATCH_RECORDS;
    timestamps.extend(read_to_end(&reader, BACKFILL_RECORDS, end).await?);
    reader.commit(&partition_at(Offset::Offset(end))?, CommitMode::Sync)?;
    drop(reader);
    ensure!(committed(&enumerator)? == Offset::Offset(end));

    // Recover from checkpoints inside a Kafka batch, inside a transaction, and at the end.
    let checkpoints = [BATCH_RECORDS / 2, end - BATCH_RECORDS / 2, end - 2, end - 1];
    for checkpoint in checkpoints {
        let first = checkpoint + 1;
        let again = read_to_end(&assign_after(&config, checkpoint)?, first, end).await?;
        ensure!(again == timestamps[first as usize..], "timestamps differ when read from {first}");
    }
    let lookups = look_up_times(&enumerator, &timestamps)?;

    ensure!(admin.delete_groups(&[GROUP], &AdminOptions::new()).await? == [Ok(GROUP.to_owned())]);
    ensure!(committed(&enumerator)? == Offset::Invalid);
    Ok(format!(
        "{end} Kafka and native records read to the high watermark, {} recoveries, \
         {lookups} exact timestamp lookups, offset committed, group deleted",
        checkpoints.len()
    ))
}

/// Each record's value is its expected offset, here and in `commit_natively`.
async fn produce(producer: &FutureProducer, first: i64) -> Result<()> {
    let mut deliveries = Vec::new();
    for offset in first..first + BATCH_RECORDS {
        let value = offset.to_string();
        let record = FutureRecord::<(), _>::to(TOPIC).payload(&value);
        deliveries.push(producer.send_result(record).map_err(|(error, _)| error)?);
    }
    for (delivery, offset) in try_join_all(deliveries).await?.into_iter().zip(first..) {
        ensure!(delivery.map_err(|(error, _)| error)?.offset == offset);
    }
    Ok(())
}

async fn commit_natively(first: i64) -> Result<()> {
    ask_parent(&format!("commit {TOPIC} {first} {}", first + BATCH_RECORDS)).await
}

/// RisingWave checkpoints the last offset that it has read, and never joins the group.
fn assign_after(config: &ClientConfig, checkpoint: i64) -> Result<StreamConsumer> {
    let reader: StreamConsumer = config.create()?;
    reader.assign(&partition_at(Offset::Offset(checkpoint + 1))?)?;
    Ok(reader)
}

/// Expects exactly the offsets `first..end` and then the end of the partition. Returns their timestamps.
async fn read_to_end(reader: &StreamConsumer, first: i64, end: i64) -> Result<Vec<i64>> {
    ensure!(reader.fetch_watermarks(TOPIC, 0, TIMEOUT)? == (0, end));
    let receive = || tokio::time::timeout(TIMEOUT, reader.recv());
    let mut timestamps = Vec::new();
    for offset in first..end {
        let message =
            receive().await?.with_context(|| format!("read offset {offset} of {first}..{end}"))?;
        ensure!(message.offset() == offset);
        ensure!(message.payload() == Some(offset.to_string().as_bytes()));
        timestamps.push(message.timestamp().to_millis().context("a record has no timestamp")?);
    }
    ensure!(receive().await?.err() == Some(KafkaError::PartitionEOF(0)));
    // librdkafka has no position until it has delivered a record.
    if first < end {
        ensure!(offset_in(&reader.position()?)? == Offset::Offset(end));
    }
    Ok(timestamps)
}

/// Looks up every record's timestamp and the milliseconds around it. Returns the number of lookups.
fn look_up_times(enumerator: &StreamConsumer, timestamps: &[i64]) -> Result<usize> {
    let times: BTreeSet<i64> = timestamps.iter().flat_map(|time| time - 1..=time + 1).collect();
    for &time in &times {
        let first = timestamps.iter().position(|&timestamp| timestamp >= time);
        let expected = first.map_or(Offset::End, |offset| Offset::Offset(offset as i64));
        let found = offset_in(
            &enumerator.offsets_for_times(partition_at(Offset::Offset(time))?, TIMEOUT)?,
        )?;
        ensure!(found == expected, "time {time} is at {found:?}, expected {expected:?}");
    }
    Ok(times.len())
}

fn committed(consumer: &StreamConsumer) -> Result<Offset> {
    offset_in(&consumer.committed_offsets(partition_at(Offset::Invalid)?, TIMEOUT)?)
}

fn partition_at(offset: Offset) -> Result<TopicPartitionList> {
    let mut list = TopicPartitionList::new();
    list.add_partition_offset(TOPIC, 0, offset)?;
    Ok(list)
}

fn offset_in(list: &TopicPartitionList) -> Result<Offset> {
    let partition = list.find_partition(TOPIC, 0).context("the response lacks the partition")?;
    partition.error()?;
    Ok(partition.offset())
}
