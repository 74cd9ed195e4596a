//! Consumers that fetch several partitions with small limits, long polls and seeks.

use std::rc::Rc;

use bytes::Bytes;
use kafka::message;
use kafka::wire::string;
use kafka_protocol::ResponseError as Kafka;
use kafka_protocol::messages::fetch_request::{FetchPartition, FetchTopic};
use kafka_protocol::messages::fetch_response::PartitionData;
use kafka_protocol::messages::list_offsets_request::{ListOffsetsPartition, ListOffsetsTopic};
use kafka_protocol::messages::{FetchRequest, ListOffsetsRequest};
use kafka_protocol::records::{Compression, Record, RecordBatchDecoder};

use super::link::Link;
use super::partition::Bounds;
use super::{PARTITIONS, Workload};

pub(super) const LATEST: i64 = -1;
pub(super) const EARLIEST: i64 = -2;
/// A read that overlaps a compaction may see a value and miss its expired tombstone.
const FULL_READS_MAX: u32 = 3;

#[derive(Default)]
struct Position {
    partition: usize,
    offset: i64,
    ids: Vec<i64>,
}

impl Workload {
    pub(super) async fn run_consumer(self: Rc<Self>) {
        let mut positions = Vec::from_iter(
            (0..PARTITIONS.len()).map(|partition| Position { partition, ..Position::default() }),
        );
        let mut link = self.connect();
        while self.is_working() {
            self.pause(3).await;
            positions.rotate_left(1);
            if self.one_in(6) {
                let end = self.known(positions[0].partition).end;
                positions[0].offset = self.pick(&[0, self.below(end + 1), end]);
            }
            let count = self.pick(&[1, PARTITIONS.len()]);
            if self.fetch(&mut link, &mut positions[..count]).await.is_none() {
                link = self.connect();
            }
            if self.one_in(3) {
                self.list_offset(positions[0].partition, self.pick(&[LATEST, EARLIEST])).await;
            }
        }
    }

    pub(super) async fn read_all(self: &Rc<Self>, partition: usize) {
        let mut read_count = 0;
        loop {
            self.pause(2).await;
            let Some(end) = self.list_offset(partition, LATEST).await else { continue };
            let (mut link, mut positions) =
                (self.connect(), [Position { partition, ..Position::default() }]);
            while positions[0].offset < end {
                self.pause(1).await;
                if self.fetch(&mut link, &mut positions).await.is_none() {
                    link = self.connect();
                }
            }
            read_count += 1;
            match self.partitions.borrow()[partition].finish(&positions[0].ids, end) {
                Err(violation) if violation.rule == "K3.fold" && read_count < FULL_READS_MAX => {}
                result => return self.report(result),
            }
        }
    }

    /// From `offset` to a high watermark that is read after this call.
    pub(super) async fn read_to_end(
        self: &Rc<Self>,
        partition: (&str, i32),
        offset: &mut i64,
    ) -> Vec<Record> {
        let mut records = Vec::new();
        loop {
            let topics = vec![fetch_topic(partition, *offset, i32::MAX)];
            let response = self.connect().call(message!(FetchRequest { topics })).await;
            let data = response.as_ref().map(|of| &of.responses[0].partitions[0]);
            let Some(data) = data.filter(|data| data.error_code == 0) else {
                self.pause(2).await;
                continue;
            };
            for record in records_of(data) {
                require!(
                    self,
                    "K3.dense",
                    record.offset == *offset,
                    "{record:?} is not at {offset}"
                );
                *offset += 1;
                records.push(record);
            }
            if *offset >= data.high_watermark {
                return records;
            }
        }
    }

    pub(super) fn known(&self, partition: usize) -> Bounds {
        self.partitions.borrow()[partition].known
    }

    async fn list_offset(self: &Rc<Self>, partition: usize, which: i64) -> Option<i64> {
        let before = self.known(partition);
        let response = self.connect().call(list_request(PARTITIONS[partition], which)).await?;
        let offset = response.topics[0].partitions.iter().find(|of| of.error_code == 0)?.offset;
        let model = &mut self.partitions.borrow_mut()[partition];
        self.report(if which == LATEST {
            model.ends_at(before, offset)
        } else {
            model.starts_at(before, offset)
        });
        Some(offset)
    }

    async fn fetch(&self, link: &mut Link, positions: &mut [Position]) -> Option<()> {
        let limit = || if self.fault(2) { self.pick(&[1, 200, 2000]) } else { 1 << 20 };
        let before = Vec::from_iter(positions.iter().map(|at| self.known(at.partition)));
        let topics = positions
            .iter()
            .map(|at| fetch_topic(PARTITIONS[at.partition], at.offset, limit()))
            .collect();
        let (max_wait_ms, min_bytes) =
            (self.ticks(20).as_millis() as i32, self.pick(&[0, 1, 1, 1000]));
        let response = link
            .call(message!(FetchRequest { topics, max_wait_ms, min_bytes, max_bytes: limit() }))
            .await?;
        for (index, (at, before)) in positions.iter_mut().zip(before).enumerate() {
            let data = &response.responses[index].partitions[0];
            let model = &mut self.partitions.borrow_mut()[at.partition];
            match Kafka::try_from_code(data.error_code) {
                None => {
                    let records = records_of(data);
                    self.report(model.ends_at(before, data.high_watermark));
                    // Version 4 has no log start offset.
                    if data.log_start_offset >= 0 {
                        self.report(model.starts_at(before, data.log_start_offset));
                    }
                    require!(
                        self,
                        "K3.start",
                        at.offset >= before.start,
                        "deleted offset {} is served",
                        at.offset
                    );
                    self.report(model.fetched(at.offset, &records));
                    for record in records {
                        self.count(if record.offset > at.offset {
                            "kafka.fetched_after_gap"
                        } else {
                            "kafka.fetched"
                        });
                        at.offset = record.offset + 1;
                        at.ids.push(record.timestamp);
                    }
                    require!(
                        self,
                        "K2.watermark",
                        at.offset <= data.high_watermark,
                        "records beyond {}",
                        data.high_watermark
                    );
                }
                Some(Kafka::OffsetOutOfRange) => {
                    require!(
                        self,
                        "K3.range",
                        at.offset < model.start_max,
                        "{} is refused within {before:?}",
                        at.offset
                    );
                    at.offset = model.start_max;
                }
                Some(error) => {
                    let is_transient =
                        error.is_retriable() && error != Kafka::UnknownTopicOrPartition;
                    require!(self, "K3.refused", is_transient, "{error} at offset {}", at.offset);
                }
            }
        }
        Some(())
    }
}

pub(super) fn fetch_topic(
    (topic, partition): (&str, i32),
    fetch_offset: i64,
    partition_max_bytes: i32,
) -> FetchTopic {
    let partitions =
        vec![message!(FetchPartition { partition, fetch_offset, partition_max_bytes })];
    message!(FetchTopic { topic: string(topic), partitions })
}

pub(super) fn list_request(
    (topic, partition_index): (&str, i32),
    timestamp: i64,
) -> ListOffsetsRequest {
    let partitions = vec![message!(ListOffsetsPartition { partition_index, timestamp })];
    let topics = vec![message!(ListOffsetsTopic { name: string(topic), partitions })];
    message!(ListOffsetsRequest { topics })
}

pub(super) fn records_of(data: &PartitionData) -> Vec<Record> {
    let decompress = |bytes: &mut Bytes, codec| {
        Ok(match codec {
            Compression::Snappy => snap::raw::Decoder::new().decompress_vec(bytes)?.into(),
            Compression::Zstd => zstd::decode_all(&bytes[..])?.into(),
            _ => bytes.clone(),
        })
    };
    let (mut rest, mut records) = (data.records.clone().unwrap_or_default(), Vec::new());
    while !rest.is_empty() {
        records.extend(
            RecordBatchDecoder::decode_with_custom_compression(&mut rest, Some(decompress))
                .expect("a valid batch")
                .records,
        );
    }
    records
}
