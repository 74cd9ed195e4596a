//! The Kafka gateway and snapshots on a real node. `scripts/interop` has the tests with third-party clients.

mod admin;
pub(crate) mod compression;
mod coordinator;
mod exactly_once;
mod given_up;
mod offsets;
mod protocols;
pub(crate) mod resets;
mod restarts;
mod retention;
mod tables;
mod timestamps;
mod transaction;
pub(crate) mod wire;

use std::time::{Duration, Instant};

use client::{Client, Transaction};
use common::record::Record;
use common::retention::Policy;
use common::{Code, StreamId, Version};
use kafka::message;
use kafka::wire::string;
use kafka_protocol::ResponseError as Kafka;
use kafka_protocol::messages::metadata_request::MetadataRequestTopic;
use kafka_protocol::messages::{
    ConsumerGroupHeartbeatRequest, DeleteTopicsRequest, MetadataRequest, MetadataResponse,
};
use tempfile::TempDir;
use tests::{HANG, Node, SMALL_FILES, TINY_FILES, run};

use self::wire::{Wire, batch, fetch_request, produce_request};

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

fn stored_bytes(node: &Node, stream: &str) -> u64 {
    node.cli(&["stream", "describe", stream]).one_json()["bytes"].as_u64().unwrap()
}

fn snapshot_bytes(node: &Node) -> u64 {
    let id = &node.cli(&["stream", "describe", "t"]).one_json()["stream"];
    stored_bytes(node, &format!("__snapshot/{id}"))
}

fn metadata(wire: &mut Wire, topic: &str) -> MetadataResponse {
    let topics = Some(vec![message!(MetadataRequestTopic { name: Some(string(topic)) })]);
    wire.call(&message!(MetadataRequest { topics }))
}

/// Of the member `m` of the group `g`.
pub(crate) fn join_request() -> ConsumerGroupHeartbeatRequest {
    message!(ConsumerGroupHeartbeatRequest {
        group_id: string("g"),
        member_id: string("m"),
        rebalance_timeout_ms: 60_000,
        subscribed_topic_regex: Some(string("t.?")),
        topic_partitions: Some(Vec::new())
    })
}

fn wait_until(mut is_reached: impl FnMut() -> bool) {
    let deadline = Instant::now() + HANG;
    while !is_reached() {
        assert!(Instant::now() < deadline, "timed out");
        std::thread::sleep(Duration::from_millis(100));
    }
}

#[test]
fn producers_and_offsets_survive_a_compaction_of_the_state_and_a_kill() {
    let (_directory, mut node, mut wire) = start(SMALL_FILES);
    let records = [Record::put("k", "v"), Record::delete("")];
    assert_eq!([0, 2].map(|first| wire.produce("t", batch(&records, Some(first)))), [Ok(0), Ok(2)]);
    assert_eq!(wire.commit_offset("t", 1), 0);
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

        assert_eq!(node.cli(&["pull", "t"]).stdout.lines().count(), 4);
        // A low-level pull would leave out `a`.
        let slice = client.handle().slice(stream, common::Filter::new()).await;
        assert_eq!(slice.unwrap_err().code(), Code::Trimmed);

        // A trim beyond the snapshot must not bring old values back.
        client.trim(stream, Version::MAX).await.unwrap();
        node.cli(&["pull", "t"]);
        let mut live = client.live_view([stream]).await.unwrap();
        assert_eq!(live.begin().await.unwrap_err().code(), Code::Trimmed);
        assert_eq!(wire.fetch("t", 2).error_code, Kafka::OffsetOutOfRange.code());
    });
}

#[test]
fn a_topic_that_gets_fewer_replicas_than_it_asks_for_is_reported() {
    use kafka_protocol::messages::CreateTopicsRequest;
    use kafka_protocol::messages::create_topics_request::CreatableTopic;

    let (_directory, node, mut wire) = start(&[]);
    for (name, replication_factor) in [("one", 1), ("three", 3)] {
        let topic =
            message!(CreatableTopic { name: string(name), num_partitions: 1, replication_factor });
        let response = wire.call(&message!(CreateTopicsRequest { topics: vec![topic] }));
        assert_eq!(response.topics[0].error_code, 0);
    }
    wait_until(|| node.stderr().contains("3 replicas were requested, and the cluster keeps 1"));
    assert_eq!(node.stderr().matches("kafka_fewer_replicas").count(), 1);
}

#[test]
fn a_group_holds_back_a_cursor_but_not_a_policy() {
    let (_directory, node, mut wire) =
        start(&[SMALL_FILES, &["--retention-seconds", "1"]].concat());
    for offset in 0..6 {
        assert_eq!(wire.produce("t", batch(&[Record::append("v")], None)), Ok(offset));
    }
    assert_eq!(wire.commit_offset("t", 2), 0);
    node.cli(&["cursor", "create", "t", "native"]);
    node.cli(&["pull", "t", "--cursor", "native"]);
    let trimmed_from = |old: u64| {
        let first =
            || node.cli(&["stream", "describe", "t"]).one_json()["first_offset"].as_u64().unwrap();
        wait_until(|| first() > old);
        first()
    };
    assert_eq!(trimmed_from(0), 2);
    assert_eq!(wire.commit_offset("t", 3), 0);
    assert_eq!(trimmed_from(2), 3);
    node.cli(&["stream", "retain", "t", "--bytes", "1"]);
    assert!(trimmed_from(3) >= 5);
}

#[test]
fn a_full_disk_can_be_read_and_freed() {
    let (_directory, _node, mut wire) =
        start(&[TINY_FILES, &["--quota-bytes", "4000000"]].concat());
    let records = batch(&vec![Record::append(vec![7; 10_000]); 2], None);
    let failure = (0..1000).find_map(|_| wire.produce("t", records.clone()).err());
    assert_eq!(failure, Some(Kafka::KafkaStorageError.code()));
    let offset = wire.fetch("t", 0).high_watermark - 1;
    assert_eq!(wire.delete_records("t", offset), Ok(offset));
    assert_eq!(wire.fetch("t", offset - 1).error_code, Kafka::OffsetOutOfRange.code());
    wait_until(|| wire.produce("t", records.clone()) == Ok(offset + 1));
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
fn setting_the_reported_retention_writes_every_policy() {
    let (_directory, node, mut wire) = start(&[SMALL_FILES, &["--kafka-partitions", "2"]].concat());
    let topics = Some(vec![message!(MetadataRequestTopic { name: Some(string("wide")) })]);
    wire.call(&message!(MetadataRequest { topics }));
    run(async {
        let client = node.client().await;
        for (topic, name, age_ms) in [("t", "t", 0), ("wide", "wide/1", 5000)] {
            let (handle, before) = (client.handle(), Policy { age_ms, bytes: 0 });
            let stream = client.find_stream(name).await.unwrap().unwrap();
            handle.set_policy(stream, before).await.unwrap();
            wire.set_config(topic, "max.message.bytes", "1000");
            assert_eq!(handle.retention(stream).await.unwrap().policy, before);
            wire.set_config(topic, "retention.ms", "-1");
            assert_eq!(handle.retention(stream).await.unwrap().policy, Policy::UNLIMITED);
        }
    });
}

#[test]
fn a_stream_that_its_cursors_trim_reports_no_retention() {
    let (_directory, node, mut wire) = start(SMALL_FILES);
    assert_eq!(wire.config("t", "retention.ms"), "-1");
    node.cli(&["cursor", "create", "t", "engine"]);
    assert_eq!(wire.config("t", "retention.ms"), "0");
    // The reported value does not become a policy.
    wire.set_config("t", "cleanup.policy", "delete");
    assert_eq!(wire.config("t", "retention.ms"), "-1");
}

#[test]
fn the_first_batches_of_a_producer_keep_their_order_over_two_connections() {
    let (_directory, node, mut wire) = start(SMALL_FILES);
    let at = |sequence| batch(&[Record::append("v")], Some(sequence));
    let resend = Err(Kafka::NotEnoughReplicas.code());
    assert_eq!(wire.produce("t", at(1)), resend);
    assert_eq!(Wire::connect(&node).produce("t", at(0)), Ok(0));
    assert_eq!(wire.produce("t", at(1)), Ok(1));

    // The producer continues in a re-created topic.
    node.cli(&["stream", "delete", "t"]);
    node.cli(&["stream", "create", "t"]);
    let results = [2, 3, 2, 3].map(|sequence| wire.produce("t", at(sequence)));
    assert_eq!(results, [resend, Err(Kafka::OutOfOrderSequenceNumber.code()), Ok(0), Ok(1)]);
}

#[test]
fn requests_without_acks_are_stored_after_a_response_has_failed() {
    let (_directory, node, mut wire) = start(SMALL_FILES);
    let records = batch(&[Record::append("v")], None);
    let wait_for = |offset| fetch_request("t", offset).with_max_wait_ms(30_000);
    let mut closing = Wire::connect(&node);
    // The first response to the closed socket causes a reset, and a later one fails.
    for _ in 0..4 {
        closing.send(&wait_for(0));
    }
    closing.send(&produce_request("t", records.clone()).with_acks(0));
    drop(closing);
    assert_eq!(wire.produce("t", records), Ok(0));
    assert_eq!(wire.call(&wait_for(1)).responses[0].partitions[0].high_watermark, 2);
}

#[test]
fn topics_are_created_while_clients_create_streams_without_a_pause() {
    use std::sync::atomic::{AtomicBool, Ordering};

    use kafka_protocol::messages::CreateTopicsRequest;
    use kafka_protocol::messages::create_topics_request::CreatableTopic;

    let (_directory, node, mut wire) = start(&[]);
    let is_done = AtomicBool::new(false);
    let create = async |caller| {
        let client = node.client().await;
        for number in (0..).take_while(|_| !is_done.load(Ordering::Relaxed)) {
            client.create_stream(&format!("order-{caller}-{number}")).await.unwrap();
        }
    };
    let codes = std::thread::scope(|scope| {
        (0..8).for_each(|caller| drop(scope.spawn(move || run(create(caller)))));
        let codes = Vec::from_iter((0..40).map(|number| {
            let name = string(&format!("topic-{number}"));
            let topic = message!(CreatableTopic { name, num_partitions: 3, replication_factor: 1 });
            wire.call(&message!(CreateTopicsRequest { topics: vec![topic] })).topics[0].error_code
        }));
        is_done.store(true, Ordering::Relaxed);
        codes
    });
    assert_eq!(codes, [0; 40]);
    let ids = run(async { crate::sdk::catalog::created_ids(&node.client().await).await });
    assert!(ids.len() > 120 && ids.is_sorted(), "{ids:?}");
}

#[test]
fn a_recreated_topic_has_a_new_id() {
    let (_directory, node, mut wire) = start(SMALL_FILES);
    let mut describe = |topic| {
        wire.call(&message!(MetadataRequest { topics: Some(vec![topic]) })).topics.remove(0)
    };
    let by_name = message!(MetadataRequestTopic { name: Some(string("t")) });
    let old = describe(by_name.clone());
    let by_id = message!(MetadataRequestTopic { topic_id: old.topic_id });
    assert_eq!(describe(by_id.clone()), old);
    node.cli(&["stream", "delete", "t"]);
    assert_ne!(describe(by_name).topic_id, old.topic_id);
    assert_eq!(describe(by_id).error_code, Kafka::UnknownTopicId.code());
}

#[test]
fn a_bad_frame_closes_only_its_connection() {
    let (_directory, node, mut wire) = start(SMALL_FILES);
    let huge_array = b"\0\x03\0\x01\0\0\0\0\xff\xff\x7f\xff\xff\xff";
    for (length, frame) in [(1 << 30, &[][..]), (0, &[]), (8, &[99; 8]), (14, huge_array)] {
        assert_eq!(Wire::connect(&node).write(length, frame).receive(), None);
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
