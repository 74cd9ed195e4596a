//! An idempotent producer that pipelines batches and retries each until it is acknowledged.

use core::ops::Range;
use std::collections::VecDeque;
use std::rc::Rc;

use bytes::BytesMut;
use kafka::message;
use kafka::wire::string;
use kafka_protocol::ResponseError as Kafka;
use kafka_protocol::messages::ProduceRequest;
use kafka_protocol::messages::produce_request::{PartitionProduceData, TopicProduceData};
use kafka_protocol::records::{
    Compression, Record, RecordBatchEncoder, RecordEncodeOptions, TimestampType,
};

use super::link::Link;
use super::partition::{IDS_PER_PRODUCER, key_of, value_of};
use super::{PARTITIONS, Workload};

const IN_FLIGHT_MAX: i64 = 5;

/// Unacknowledged batches and their record ids.
type Window = VecDeque<(ProduceRequest, Range<i64>)>;

impl Workload {
    pub(super) async fn run_producer(self: &Rc<Self>, index: usize) {
        let (partition, mut next_id) = (index % PARTITIONS.len(), index as i64 * IDS_PER_PRODUCER);
        let (mut link, mut window) = (self.connect(), Window::new());
        let (mut producer, mut sequence) = ((next_id, 0), 0);
        while self.is_working() || !window.is_empty() {
            if window.is_empty() {
                self.pause(16).await;
                if self.one_in(4) {
                    (producer, sequence) =
                        (self.pick(&[(next_id + 1, 0), (producer.0, producer.1 + 1)]), 0);
                }
            }
            for _ in window.len() as i64..=self.below(IN_FLIGHT_MAX) {
                let ids = next_id..next_id + 1 + self.below(3);
                self.partitions.borrow_mut()[partition].sent.extend(ids.clone());
                let request =
                    produce_request(PARTITIONS[partition], producer, sequence, ids.clone());
                (next_id, sequence) = (ids.end, sequence + (ids.end - ids.start) as i32);
                if self.fault(8) {
                    // As after a change of leader, it may overtake the earlier batches.
                    self.connect().send(&request);
                }
                window.push_back((request, ids));
            }
            if self.send_window(&mut link, partition, &mut window).await.is_none() {
                self.count("kafka.producer_reconnects");
                self.executor.sleep(self.ticks(2)).await;
                link = self.connect();
            } else if !window.is_empty() {
                self.pause(2).await;
            }
        }
    }

    async fn send_window(
        &self,
        link: &mut Link,
        partition: usize,
        window: &mut Window,
    ) -> Option<()> {
        for (request, _) in &*window {
            link.send(request);
            if self.one_in(3) {
                self.executor.sleep(self.ticks(1)).await;
            }
        }
        for ids in Vec::from_iter(window.iter().map(|(_, ids)| ids.clone())) {
            let response = link.receive::<ProduceRequest>().await?;
            let (result, is_oldest) =
                (&response.responses[0].partition_responses[0], window[0].1 == ids);
            match Kafka::try_from_code(result.error_code) {
                None if result.base_offset >= 0 => {
                    let model = &mut self.partitions.borrow_mut()[partition];
                    self.report(
                        ids.zip(result.base_offset..)
                            .try_for_each(|(id, offset)| model.stored(id, offset)),
                    );
                }
                None | Some(Kafka::DuplicateSequenceNumber) => {
                    self.count("kafka.batches_without_offset")
                }
                Some(
                    Kafka::NotLeaderOrFollower | Kafka::RequestTimedOut | Kafka::KafkaStorageError,
                ) => continue,
                Some(error) => {
                    let follows_failure = error == Kafka::OutOfOrderSequenceNumber && !is_oldest;
                    require!(self, "K1.refused", follows_failure, "records {ids:?}: {result:?}");
                    continue;
                }
            }
            if is_oldest {
                self.count("kafka.batches");
                window.pop_front();
            }
        }
        Some(())
    }
}

pub(super) fn produce_request(
    partition: (&str, i32),
    producer: (i64, i16),
    sequence: i32,
    ids: impl IntoIterator<Item = i64>,
) -> ProduceRequest {
    request_of(partition, records(producer, sequence, ids))
}

pub(super) fn records(
    (producer_id, producer_epoch): (i64, i16),
    sequence: i32,
    ids: impl IntoIterator<Item = i64>,
) -> impl Iterator<Item = Record> {
    ids.into_iter().zip(0..).map(move |(id, delta): (i64, i32)| Record {
        transactional: false,
        control: false,
        delete_horizon: false,
        partition_leader_epoch: -1,
        producer_id,
        producer_epoch,
        timestamp_type: TimestampType::Creation,
        offset: delta.into(),
        sequence: sequence + delta,
        timestamp: id,
        key: Some(key_of(id).to_vec().into()),
        value: value_of(id),
        headers: Default::default(),
    })
}

pub(super) fn request_of(
    (topic, index): (&str, i32),
    records: impl IntoIterator<Item = Record>,
) -> ProduceRequest {
    let (records, mut batch) = (Vec::from_iter(records), BytesMut::new());
    // Requests of every version may carry it.
    let compression =
        if records[0].timestamp % 3 == 0 { Compression::Snappy } else { Compression::None };
    let compress = |plain: &mut BytesMut, out: &mut BytesMut, _| {
        out.extend(snap::raw::Encoder::new().compress_vec(plain)?);
        Ok(())
    };
    let (options, compress) = (
        RecordEncodeOptions { version: 2, compression },
        (compression != Compression::None).then_some(compress),
    );
    RecordBatchEncoder::encode_with_custom_compression(&mut batch, &records, &options, compress)
        .expect("valid records");
    let partition_data =
        vec![message!(PartitionProduceData { index, records: Some(batch.freeze()) })];
    let topic_data = vec![message!(TopicProduceData { name: string(topic), partition_data })];
    message!(ProduceRequest { acks: -1, topic_data })
}
