//! After a restore, Kafka clients see no offset twice.

use std::time::Duration;

use bytes::Buf;
use common::record::Record;
use kafka::message;
use kafka::wire::string;
use kafka_protocol::ResponseError as Kafka;
use kafka_protocol::messages::list_offsets_request::{ListOffsetsPartition, ListOffsetsTopic};
use kafka_protocol::messages::offset_for_leader_epoch_request::{
    OffsetForLeaderPartition, OffsetForLeaderTopic,
};
use kafka_protocol::messages::{FetchRequest, ListOffsetsRequest, OffsetForLeaderEpochRequest};
use kafka_protocol::records::RecordBatchDecoder;
use tests::{Node, copy, millrace, wait_until};

use super::disaster::committed_offset;
use super::{Scratch, pull};
use crate::kafka::wire::{Wire, batch, fetch_request};

const KAFKA: &[&str] = &["--kafka", "127.0.0.1:0"];
const EARLIEST: i64 = -2;
const LATEST: i64 = -1;
const FIRST_EPOCH: i32 = 1_000_000_000;

#[test]
fn a_consumer_that_has_read_lost_records_skips_no_new_one() {
    let scratch = backup_of_two_records();
    let (node, mut wire) = restore(&scratch, "new");
    assert_eq!(wire.fetch("t", 4).error_code, Kafka::OffsetOutOfRange.code());
    assert_eq!((wire.fetch("t", 0).high_watermark, list(&mut wire, "t", LATEST)), (2, 2));

    let new = [(); 3].map(|()| produce(&mut wire, "t"));
    assert!((1 << 40..1 << 53).contains(&new[0]) && new[2] == new[0] + 2, "{new:?}");
    assert_eq!(offsets_from(&mut wire, "t", 0), [0, 1, new[0], new[1], new[2]]);
    for position in [2, 4, new[0]] {
        assert_eq!(offsets_from(&mut wire, "t", position), new);
    }
    assert_eq!(wire.fetch("t", new[2] + 2).error_code, Kafka::OffsetOutOfRange.code());
    assert_eq!(pull(&node, "t")[4]["offset"], 4);

    // The lost cluster may have had this topic too.
    node.cli(&["stream", "create", "later"]);
    let first = produce(&mut wire, "later");
    assert_eq!([EARLIEST, LATEST].map(|at| list(&mut wire, "later", at)), [first, first + 1]);
    assert_eq!(offsets_from(&mut wire, "later", 1), [first]);

    // The second fetch is served from the cache.
    wire.set_config("t", "compression.type", "gzip");
    for _ in 0..2 {
        let batch =
            wire.call(&fetch_all("t", 4)).responses.remove(0).partitions.remove(0).records.unwrap();
        assert_eq!(((&batch[..]).get_i64(), batch[22]), (new[0], 1));
    }
}

#[test]
fn further_restores_reuse_no_offset() {
    let (scratch, next) = (backup_of_two_records(), Scratch::new());
    let (node, mut wire) = restore(&scratch, "new");
    let kept = produce(&mut wire, "t");
    wait_until(|| wire.commit_offset("t", kept + 1) == 0);
    next.back_up(&node);
    let lost = produce(&mut wire, "t");

    for (source, restored) in [(&scratch, vec![0, 1]), (&next, vec![0, 1, kept])] {
        let (_node, mut wire) = restore(source, "again");
        let new = [(); 3].map(|()| produce(&mut wire, "t"));
        assert_eq!(offsets_from(&mut wire, "t", lost + 1), new);
        assert_eq!(offsets_from(&mut wire, "t", 0), [&restored[..], &new].concat());
        assert_eq!(committed_offset(&mut wire), restored.get(2).map(|kept| kept + 1));
    }
}

#[test]
fn conditions_lookups_lag_and_deletions_use_the_same_offsets() {
    let scratch = backup_of_two_records();
    let (node, mut wire) = restore(&scratch, "new");
    assert_eq!(wire.delete_records("t", 4), Err(Kafka::OffsetOutOfRange.code()));
    let mut expect = |offset: i64| {
        let headers = vec![("millrace.expected-offset".into(), offset.to_string().into())];
        wire.produce(
            "t",
            batch(&[Record { headers, event_time_us: Some(7000), ..Record::append("v") }], None),
        )
    };
    assert_eq!(expect(4), Err(Kafka::InvalidRecord.code()));
    let new = expect(2).unwrap();
    assert_eq!([expect(3), expect(new + 1)], [Err(Kafka::InvalidRecord.code()), Ok(new + 1)]);
    assert_eq!([EARLIEST, 7, LATEST].map(|at| list(&mut wire, "t", at)), [0, new, new + 2]);

    for (offset, lag) in [(1, 3), (4, 2), (new + 1, 1)] {
        wait_until(|| wire.commit_offset("t", offset) == 0);
        let group = node.cli(&["kafka", "groups"]).one_json();
        let reported =
            ["offset", "end_offset", "lag"].map(|key| group["partitions"][0][key].as_i64());
        assert_eq!(reported, [offset, new + 2, lag].map(Some), "{group}");
    }

    assert_eq!(wire.delete_records("t", 4), Ok(2));
    assert_eq!(offsets_from(&mut wire, "t", 4), [new, new + 1]);
    assert_eq!(wire.delete_records("t", new + 1), Ok(new + 1));
    assert_eq!(wire.fetch("t", new + 1).log_start_offset, new + 1);
    assert_eq!(wire.fetch("t", 4).error_code, Kafka::OffsetOutOfRange.code());
}

#[test]
fn a_directory_that_was_rolled_back_twice_reuses_no_offset_or_epoch() {
    let scratch = backup_of_two_records();
    let (mut position, mut epoch) = (4, FIRST_EPOCH);
    for name in ["first", "second"] {
        copy(&scratch.path("old"), &scratch.path(name));
        let _ = millrace(&["cluster", "recover", "--rolled-back", "--dir", &scratch.text(name)])
            .with_code(0);
        let node = scratch.start(name, KAFKA);
        let mut wire = Wire::connect(&node);
        let new = [(); 3].map(|()| produce(&mut wire, "t"));
        assert_eq!(offsets_from(&mut wire, "t", position), new);
        assert_eq!(epoch_end(&mut wire, epoch), 2);
        (position, epoch) = (new[1], wire.fetch("t", 2).records.unwrap().slice(12..).get_i32());
        assert_eq!(epoch_end(&mut wire, epoch), new[2] + 1);
        // An epoch stands for about a second.
        std::thread::sleep(Duration::from_millis(1100));
    }
}

#[test]
fn compaction_keeps_the_gap_and_an_epoch_ends_at_the_next_kept_record() {
    let scratch = Scratch::new();
    let node = scratch.start("old", KAFKA);
    node.cli(&["stream", "create", "t"]);
    let put = |wire: &mut Wire, key: &'static str| {
        wire.produce("t", batch(&[Record::put(key, "v")], None)).unwrap()
    };
    let mut wire = Wire::connect(&node);
    assert_eq!(["a", "b"].map(|key| put(&mut wire, key)), [0, 1]);
    scratch.back_up(&node);

    let (node, mut wire) = restore(&scratch, "new");
    let new = ["c", "b", "c"].map(|key| put(&mut wire, key));
    node.cli(&["stream", "compact", "t"]);
    wait_until(|| offsets_from(&mut wire, "t", 0) == [0, new[1], new[2]]);
    assert_eq!(offsets_from(&mut wire, "t", 4), new[1..]);
    assert_eq!(epoch_end(&mut wire, FIRST_EPOCH), new[1]);
}

fn backup_of_two_records() -> Scratch {
    let scratch = Scratch::new();
    let node = scratch.start("old", KAFKA);
    node.cli(&["stream", "create", "t"]);
    let mut wire = Wire::connect(&node);
    assert_eq!([(); 2].map(|()| produce(&mut wire, "t")), [0, 1]);
    scratch.back_up(&node);
    scratch
}

fn restore(scratch: &Scratch, name: &str) -> (Node, Wire) {
    let _ = scratch.try_restore(name, &[]).with_code(0);
    let node = scratch.start(name, KAFKA);
    let wire = Wire::connect(&node);
    (node, wire)
}

fn produce(wire: &mut Wire, topic: &str) -> i64 {
    wire.produce(topic, batch(&[Record::append("v".repeat(500))], None)).unwrap()
}

/// Reads to the high watermark, and verifies the checksums.
fn offsets_from(wire: &mut Wire, topic: &str, mut position: i64) -> Vec<i64> {
    let mut offsets = Vec::new();
    loop {
        let data = wire.call(&fetch_all(topic, position)).responses.remove(0).partitions.remove(0);
        let batches = RecordBatchDecoder::decode_all(&mut data.records.unwrap()).unwrap();
        assert!(!batches.is_empty(), "error {} at {position}", data.error_code);
        offsets.extend(batches.iter().flat_map(|batch| &batch.records).map(|record| record.offset));
        position = offsets.last().unwrap() + 1;
        if position == data.high_watermark {
            return offsets;
        }
    }
}

fn epoch_end(wire: &mut Wire, leader_epoch: i32) -> i64 {
    let partitions = vec![message!(OffsetForLeaderPartition { leader_epoch })];
    let topics = vec![message!(OffsetForLeaderTopic { topic: string("t"), partitions })];
    wire.call(&message!(OffsetForLeaderEpochRequest { topics })).topics[0].partitions[0].end_offset
}

fn fetch_all(topic: &str, offset: i64) -> FetchRequest {
    let mut request = fetch_request(topic, offset);
    request.topics[0].partitions[0].partition_max_bytes = i32::MAX;
    request
}

fn list(wire: &mut Wire, topic: &str, timestamp: i64) -> i64 {
    let partitions = vec![message!(ListOffsetsPartition { timestamp })];
    let topics = vec![message!(ListOffsetsTopic { name: string(topic), partitions })];
    wire.call(&message!(ListOffsetsRequest { topics })).topics[0].partitions[0].offset
}
