//! The calls of GreptimeDB 1.3's remote WAL, with its default settings, while each of three nodes is
//! killed and restarted. After each of those six events a new client replays and prunes every topic.

use std::cell::Cell;
use std::collections::{BTreeMap, HashSet};
use std::hash::{BuildHasher, BuildHasherDefault, DefaultHasher};
use std::sync::LazyLock;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use chrono::{SubsecRound, Utc};
use futures::future::try_join_all;
use rskafka::BackoffConfig;
use rskafka::client::error::{Error, ProtocolError};
use rskafka::client::partition::{Compression, OffsetAt, PartitionClient, UnknownTopicHandling};
use rskafka::client::{Client, ClientBuilder};
use rskafka::record::{Record, RecordAndOffset};
use tokio::time::sleep;

use crate::ask_parent;

const TOPICS: usize = 64;
const BATCH_BYTES_MAX: i32 = 1 << 20;
const PART_BYTES_MAX: usize = BATCH_BYTES_MAX as usize - 256;
const CREATE_TIMEOUT_MS: i32 = 30_000;
const PRUNE_TIMEOUT_MS: i32 = 5_000;
const FETCH_WAIT_MS: i32 = 100;
const DEADLINE: Duration = Duration::from_secs(3);
const BACKOFF: BackoffConfig = BackoffConfig {
    init_backoff: Duration::from_millis(100),
    max_backoff: Duration::from_secs(1),
    base: 3.0,
    deadline: Some(DEADLINE),
};

// The load is this test's choice: at most 640 appends and 4 MB a second.
const APPEND_PAUSE: Duration = Duration::from_millis(100);
const APPENDS_PER_LARGE_ENTRY: usize = 512;
const LARGE_ENTRY_BYTES: usize = 2_200_000;
const REGIONS_PER_TOPIC: usize = 8;
const LOAD_BEFORE_EVENT: Duration = Duration::from_secs(1);
/// Longer than the deadline, so that no produce succeeds only because the killed node returns.
const LOAD_AFTER_EVENT: Duration = Duration::from_secs(4);

/// LZ4 saves about a tenth. An incompressible full part would exceed Kafka's default `max.message.bytes`.
static PAYLOAD: LazyLock<Vec<u8>> = LazyLock::new(|| {
    let hasher = BuildHasherDefault::<DefaultHasher>::default();
    let words = (0u64..).map(|index| if index % 32 < 4 { 0 } else { hasher.hash_one(index) });
    words.flat_map(u64::to_le_bytes).take(LARGE_ENTRY_BYTES).collect()
});

pub async fn run(bootstrap: &str) -> Result<String> {
    LazyLock::force(&PAYLOAD);
    let client = connect(bootstrap).await?;
    let mut topics = try_join_all((0..TOPICS).map(|index| Topic::create(&client, index))).await?;

    let mut slowest = Vec::new();
    for event in (1..=3).flat_map(|node| [format!("kill {node}"), format!("restart {node}")]) {
        let latency =
            load(&mut topics, &event).await.with_context(|| format!("load during {event}"))?;
        ensure!(latency < DEADLINE, "a produce took {latency:?} during {event}, after {slowest:?}");
        slowest.push(format!("{event}: {} ms", latency.as_millis()));

        let client = connect(bootstrap).await?;
        for topic in &mut topics {
            topic
                .reopen(&client)
                .await
                .with_context(|| format!("reopen {} after {event}", topic.name))?;
        }
    }

    let sent = || topics.iter().flat_map(|topic| topic.acknowledged.values());
    let sizes = || sent().filter_map(|sent| sent.record.value.as_ref()).map(Vec::len);
    let full_parts = sizes().filter(|&bytes| bytes == PART_BYTES_MAX).count();
    ensure!(full_parts > 0, "the load had no large entry");
    Ok(format!(
        "{} records ({} MB, {full_parts} parts of 1 MB) in {TOPICS} topics replayed exactly, \
         {} duplicates from retries, no produce failed; slowest produce at {}",
        sent().count(),
        sizes().sum::<usize>() / 1_000_000,
        topics.iter().map(|topic| topic.duplicates.len()).sum::<usize>(),
        slowest.join(", "),
    ))
}

/// Appends to every topic before, during and after `event`. Returns the highest produce latency.
async fn load(topics: &mut [Topic], event: &str) -> Result<Duration> {
    let done = Cell::new(false);
    let writers = try_join_all(topics.iter_mut().zip(0..).map(async |(topic, index)| {
        // Staggered, so that a kill is likely to interrupt a request.
        sleep(APPEND_PAUSE * index / TOPICS as u32).await;
        let mut slowest = Duration::ZERO;
        while !done.get() {
            for batch in topic.next_batches() {
                slowest = slowest.max(topic.produce(batch).await?);
            }
            sleep(APPEND_PAUSE).await;
        }
        anyhow::Ok(slowest)
    }));
    let (latencies, ()) = tokio::try_join!(writers, async {
        sleep(LOAD_BEFORE_EVENT).await;
        ask_parent(event).await?;
        sleep(LOAD_AFTER_EVENT).await;
        done.set(true);
        Ok(())
    })?;
    Ok(latencies.into_iter().max().unwrap_or_default())
}

/// A topic's producer, and the contents that a replay must find.
struct Topic {
    name: String,
    producer: PartitionClient,
    entry_id: usize,
    start_offset: i64,
    acknowledged: BTreeMap<i64, Sent>,
    duplicates: HashSet<i64>,
}

struct Sent {
    record: Record,
    /// rskafka does not report retries, but each one follows a backoff.
    maybe_retried: bool,
}

impl Topic {
    async fn create(client: &Client, index: usize) -> Result<Self> {
        let name = format!("greptimedb_wal_topic_{index}");
        let controller = client.controller_client()?;
        let create = || controller.create_topic(&name, 1, 1, CREATE_TIMEOUT_MS);
        create().await?;
        expect_error(create().await, ProtocolError::TopicAlreadyExists)?;

        let mut topic = Self {
            producer: client.partition_client(&name, 0, UnknownTopicHandling::Retry).await?,
            name,
            // Spreads the topics' large entries over time.
            entry_id: index * APPENDS_PER_LARGE_ENTRY / TOPICS,
            start_offset: 0,
            acknowledged: BTreeMap::new(),
            duplicates: HashSet::new(),
        };
        ensure!(topic.producer.get_offset(OffsetAt::Latest).await? == 0);
        // GreptimeDB reserves entry id 0 with a null record.
        topic.produce(vec![record(None, None)]).await?;
        ensure!(topic.acknowledged.contains_key(&0));
        Ok(topic)
    }

    /// Either a large entry with one batch per part, or one batch of several regions' small entries.
    fn next_batches(&mut self) -> Vec<Vec<Record>> {
        self.entry_id += 1;
        let (name, id) = (&self.name, self.entry_id);
        let entry = |region: usize, part: usize, value: &[u8]| {
            let key = format!(
                r#"{{"part":{part},"entry_id":{id},"region_id":{region},"topic":"{name}"}}"#
            );
            record(Some(key.into()), Some(value.into()))
        };
        if id.is_multiple_of(APPENDS_PER_LARGE_ENTRY) {
            let parts = PAYLOAD.chunks(PART_BYTES_MAX).enumerate();
            return parts.map(|(part, value)| vec![entry(0, part, value)]).collect();
        }
        let regions = 0..=id % REGIONS_PER_TOPIC;
        vec![regions.map(|region| entry(region, 0, &PAYLOAD[id..][..100 * (region + 1)])).collect()]
    }

    async fn produce(&mut self, batch: Vec<Record>) -> Result<Duration> {
        let started = Instant::now();
        let result = self.producer.produce(batch.clone(), Compression::Lz4).await;
        let latency = started.elapsed();
        let offsets =
            result.with_context(|| format!("produce to {} failed after {latency:?}", self.name))?;
        for (offset, record) in offsets.into_iter().zip(batch) {
            ensure!(
                offset >= self.acknowledged_end(),
                "{}: offset {offset} goes backwards",
                self.name
            );
            self.acknowledged
                .insert(offset, Sent { record, maybe_retried: latency >= BACKOFF.init_backoff });
        }
        Ok(latency)
    }

    /// Replays from the last prune, then prunes half. The next replay reads the other half again.
    async fn reopen(&mut self, client: &Client) -> Result<()> {
        let reader = client.partition_client(&self.name, 0, UnknownTopicHandling::Retry).await?;
        let fetch = |offset| reader.fetch_records(offset, 1..BATCH_BYTES_MAX, FETCH_WAIT_MS);
        ensure!(reader.get_offset(OffsetAt::Earliest).await? == self.start_offset);
        let end = reader.get_offset(OffsetAt::Latest).await?;
        ensure!(end >= self.acknowledged_end());

        // GreptimeDB counts offsets one by one, so a gap would stall its replay for ever.
        let mut counter = self.start_offset;
        while counter < end {
            let (records, high_watermark) = fetch(counter).await?;
            ensure!(high_watermark >= end);
            for fetched in records {
                ensure!(fetched.offset == counter);
                self.verify(fetched)?;
                counter += 1;
            }
        }

        self.start_offset = self.start_offset.midpoint(end);
        reader.delete_records(self.start_offset, PRUNE_TIMEOUT_MS).await?;
        expect_error(fetch(self.start_offset - 1).await, ProtocolError::OffsetOutOfRange)
    }

    fn verify(&mut self, RecordAndOffset { record, offset }: RecordAndOffset) -> Result<()> {
        if let Some(sent) = self.acknowledged.get(&offset) {
            ensure!(sent.record == record, "offset {offset} differs from the acknowledged record");
        } else {
            let retried =
                self.acknowledged.values().any(|sent| sent.maybe_retried && sent.record == record);
            ensure!(
                retried,
                "offset {offset} is neither acknowledged nor a copy of a retried record"
            );
            self.duplicates.insert(offset);
        }
        Ok(())
    }

    fn acknowledged_end(&self) -> i64 {
        self.acknowledged.last_key_value().map_or(0, |(offset, _)| offset + 1)
    }
}

async fn connect(bootstrap: &str) -> Result<Client> {
    let brokers = bootstrap.split(',').map(String::from).collect();
    Ok(ClientBuilder::new(brokers).backoff_config(BACKOFF).build().await?)
}

fn record(key: Option<Vec<u8>>, value: Option<Vec<u8>>) -> Record {
    Record { key, value, headers: BTreeMap::new(), timestamp: Utc::now().trunc_subsecs(3) }
}

fn expect_error<T>(result: Result<T, Error>, expected: ProtocolError) -> Result<()> {
    let error = result.err();
    ensure!(
        matches!(error, Some(Error::ServerError { protocol_error, .. }) if protocol_error == expected),
        "expected {expected}, got {error:?}"
    );
    Ok(())
}
