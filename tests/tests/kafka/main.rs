//! The Kafka gateway and snapshots on a real node. `scripts/interop` has the tests with third-party clients.
#![expect(clippy::unwrap_used, reason = "whatever goes wrong fails the test")]

mod wire;

use client::{Client, Transaction};
use common::record::Record;
use common::{Code, StreamId, Version};
use kafka::message;
use kafka::wire::string;
use kafka_protocol::ResponseError as Kafka;
use kafka_protocol::messages::delete_records_request::{
    DeleteRecordsPartition, DeleteRecordsTopic,
};
use kafka_protocol::messages::offset_commit_request::{
    OffsetCommitRequestPartition, OffsetCommitRequestTopic,
};
use kafka_protocol::messages::{DeleteRecordsRequest, DeleteTopicsRequest, OffsetCommitRequest};
use tempfile::TempDir;
use tests::{Node, SMALL_FILES, TINY_FILES, run};

use self::wire::{Wire, batch};

fn start(options: &[&str]) -> (TempDir, Node, Wire) {
    let directory = tempfile::tempdir().unwrap();
    let node = Node::start(directory.path(), &[&["--kafka", "127.0.0.1:0"], options].concat());
    node.cli(&["stream", "create", "t"]);
    let wire = Wire::connect(&node);
    (directory, node, wire)
}

async fn commit(client: &Client, stream: StreamId, records: &[Record]) {
    let mut transaction = Transaction::new();
    for record in records {
        transaction.record(stream, record);
    }
    client.commit(transaction).await.unwrap();
}

#[test]
fn producers_and_offsets_survive_a_compaction_of_the_state_and_a_kill() {
    let (_directory, mut node, mut wire) = start(SMALL_FILES);
    let records = [Record::put("k", "v"), Record::delete("")];
    assert_eq!([0, 2].map(|first| wire.produce("t", batch(&records, Some(first)))), [Ok(0), Ok(2)]);
    let partitions = vec![message!(OffsetCommitRequestPartition { committed_offset: 1 })];
    let topics = vec![message!(OffsetCommitRequestTopic { name: string("t"), partitions })];
    wire.call(&message!(OffsetCommitRequest { group_id: string("g"), topics }));
    run(async {
        let client = node.client().await;
        let state = client.find_stream(kafka::STATE_STREAM).await.unwrap().unwrap();
        assert!(client.compact_stream(state).await.unwrap().is_some());
    });
    assert!(
        node.try_cli(&["stream", "delete", kafka::STATE_STREAM]).stderr.contains("system_stream")
    );
    node.kill();
    node.start_again();

    let mut wire = Wire::connect(&node);
    let retried = [2, 0, 6, 4].map(|first| wire.produce("t", batch(&records, Some(first))));
    assert_eq!(retried, [Ok(2), Ok(0), Err(Kafka::OutOfOrderSequenceNumber.code()), Ok(4)]);
    assert_eq!(wire.read_all("t"), Vec::from_iter((0..6).zip(records.into_iter().cycle())));
    assert_eq!(node.cli(&["kafka", "groups"]).one_json()["lag"], 5);
}

#[test]
fn consumers_and_views_read_a_compacted_stream() {
    let (_directory, node, mut wire) = start(SMALL_FILES);
    let records =
        [Record::put("a", "1"), Record::put("b", "2"), Record::put("a", "3"), Record::delete("b")];
    run(async {
        let client = node.client().await;
        let stream = client.find_stream("t").await.unwrap().unwrap();
        let other = client.create_stream("other").await.unwrap();
        commit(&client, other, &[Record::put("x", "y")]).await;
        commit(&client, stream, &records).await;
        assert_eq!(client.compact_stream(stream).await.unwrap().unwrap().record_count, 2);
        commit(&client, stream, &[Record::put("c", "4")]).await;
        assert_eq!(node.cli(&["stream", "compact", "t"]).one_json()["records"], 3);
        commit(&client, stream, &[Record::put("c", "5")]).await;
        assert_eq!(
            Vec::from_iter(wire.read_all("t").iter().map(|(offset, _)| *offset)),
            [2, 3, 4, 5]
        );

        let mut live = client.live_view([stream, other]).await.unwrap();
        let mut transaction = live.begin().await.unwrap();
        let rows = transaction.scan(live.view(), stream, b"", None).unwrap();
        assert_eq!(rows, [("a".into(), "3".into()), ("c".into(), "5".into())]);
        assert_eq!(transaction.value(live.view(), other, b"x").unwrap().unwrap(), "y");

        // A trim beyond the snapshot must not bring old values back.
        client.trim(stream, Version::MAX).await.unwrap();
        let mut live = client.live_view([stream]).await.unwrap();
        assert_eq!(live.begin().await.unwrap_err().code(), Code::Trimmed);
        assert_eq!(wire.fetch("t", 2).error_code, Kafka::OffsetOutOfRange.code());
    });
}

#[test]
fn a_full_disk_can_be_read_and_freed() {
    let (_directory, _node, mut wire) =
        start(&[TINY_FILES, &["--quota-bytes", "4000000"]].concat());
    let records = batch(&vec![Record::append(vec![7; 10_000]); 2], None);
    let failure = (0..1000).find_map(|_| wire.produce("t", records.clone()).err());
    assert_eq!(failure, Some(Kafka::KafkaStorageError.code()));
    let offset = wire.fetch("t", 0).high_watermark - 1;
    let partitions = vec![message!(DeleteRecordsPartition { offset })];
    let topics = vec![message!(DeleteRecordsTopic { name: string("t"), partitions })];
    let request = message!(DeleteRecordsRequest { topics });
    // The exact start is stored once the trim has freed space.
    assert!((0..10).any(|_| wire.call(&request).topics[0].partitions[0].low_watermark == offset));
    assert_eq!(wire.fetch("t", offset - 1).error_code, Kafka::OffsetOutOfRange.code());
    assert_eq!(wire.produce("t", records), Ok(offset + 1));
}

#[test]
fn a_native_cursor_protects_a_topic_from_deletion() {
    let (_directory, node, mut wire) = start(SMALL_FILES);
    let request = message!(DeleteTopicsRequest { topic_names: vec![string("t")] });
    node.cli(&["cursor", "create", "t", "engine"]);
    assert_eq!(wire.call(&request).responses[0].error_code, Kafka::PolicyViolation.code());
    node.cli(&["cursor", "drop", "t", "engine"]);
    assert_eq!(wire.call(&request).responses[0].error_code, 0);
    assert_eq!(wire.fetch("t", 0).error_code, Kafka::UnknownTopicOrPartition.code());
}

#[test]
fn a_bad_frame_closes_only_its_connection() {
    let (_directory, node, mut wire) = start(SMALL_FILES);
    let huge_array = b"\0\x03\0\x01\0\0\0\0\xff\xff\x7f\xff\xff\xff";
    for (length, frame) in [(1 << 30, &[][..]), (0, &[]), (8, &[99; 8]), (14, huge_array)] {
        assert_eq!(Wire::connect(&node).exchange(length, frame), None);
    }
    assert_eq!(wire.produce("t", "garbage".into()), Err(Kafka::InvalidRecord.code()));
    assert_eq!(wire.produce("t", batch(&[Record::append("v")], None)), Ok(0));
}

#[test]
fn an_open_listener_beyond_loopback_is_refused() {
    let directory = tempfile::tempdir().unwrap();
    let options = ["--kafka", "0.0.0.0:0", "--kafka-advertise", "localhost:0", "--kafka-tls"];
    assert!(
        Node::try_start(directory.path(), &options).unwrap_err().stderr.contains("kafka_insecure")
    );
}
