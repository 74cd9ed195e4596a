//! What the same work costs beside ten times as many streams, cursors and groups. Nothing here is timed.

use client::{Client, CursorStart, NewCursor, Transaction};
use common::record::Record;
use common::retention::{Change, Cursor, Expiry, Policy};
use common::{StreamId, Version, WallTime};
use futures_util::future::try_join_all;
use kafka::message;
use kafka::wire::string;
use kafka_protocol::messages::OffsetCommitRequest;
use kafka_protocol::messages::offset_commit_request::{
    OffsetCommitRequestPartition, OffsetCommitRequestTopic,
};
use millrace_client::Start;
use serde_json::Value;
use tempfile::TempDir;
use tests::{Cluster, Roles, SMALL_FILES, eventually};

use super::catalog::create_many;
use super::*;
use crate::kafka::wire::{Wire, batch};

const PASSES: &[&str] = &["--retention-seconds", "1"];
const NO_PASSES: &[&str] = &["--retention-seconds", "0"];

#[test]
fn streams_that_are_created_at_once_take_one_commit_each() {
    let [small, large] = [80, 800].map(|count| {
        let (_directory, node) = start(NO_PASSES, 0);
        run(async {
            let (client, before) = (node.client().await, status(&node));
            let names = Vec::from_iter((0..count).map(|number| format!("order-{number}")));
            try_join_all(names.iter().map(|name| client.create_stream(name))).await.unwrap();
            let after = status(&node);
            assert_eq!(increase(&before, &after, "/counters/conflicts"), 0);
            assert_eq!(increase(&before, &after, "/counters/refusals"), 0);
            let catalog = client.describe_streams([StreamId::CATALOG]).await.unwrap()[0];
            assert_eq!(catalog.next_offset.0, count);
            catalog.bytes / count
        })
    });
    assert!(large < 2 * small, "{small} and {large} bytes for each");
}

#[test]
fn a_new_client_does_not_pay_for_live_or_deleted_streams() {
    let [small, large] = [2_000, 20_000].map(|count| {
        let (_directory, mut node) = start(NO_PASSES, count);
        run(async {
            let deleted = Vec::from_iter((count / 2..count).map(order));
            for some in deleted.chunks(1000) {
                node.client().await.delete_streams(some.to_vec()).await.unwrap();
            }
        });
        node.kill();
        node.start_again();
        least_allocated(async |number| {
            let db = connect(&node).await;
            for name in ["order-0".to_owned(), format!("new-{number}")] {
                db.append(&db.stream(&name).await.unwrap(), "paid").await.unwrap();
            }
        })
    });
    assert!(large < small * 3 / 2, "{small} and {large} bytes were allocated");
}

#[test]
fn a_new_consumer_does_not_pay_for_the_cursors_of_others() {
    let [small, large] = [5_000, 50_000].map(|count| {
        let (_directory, node) = start(PASSES, count);
        let cursor = Cursor::on_snapshot(Version::ZERO, Version::ZERO);
        run(async {
            let change =
                |id| (StreamId::RETENTION, Change::begin_cursor(id, "all", cursor).to_record());
            commit_for_each(&node.client().await, count, change).await;
        });
        least_allocated(async |number| {
            let (db, name) = (connect(&node).await, format!("one-{number}"));
            let stream = db.stream(&format!("order-{number}")).await.unwrap();
            let mut subscription = db.subscribe(&name, &[&stream], Start::Oldest).await.unwrap();
            let version = db.append(&stream, "paid").await.unwrap().version;
            assert_eq!(subscription.next_batch().await.unwrap().version, version);
            subscription.checkpoint(version).await.unwrap();
            let cursors = db.session().retention(stream.id()).await.unwrap().cursors;
            assert_eq!((cursors.len(), cursors[&name].through), (2, version));
        })
    });
    assert!(large < small * 3 / 2, "{small} and {large} bytes were allocated");
}

#[test]
fn cursors_hold_records_whether_or_not_a_node_serves_the_ledger() {
    for options in [PASSES, NO_PASSES] {
        let (_directory, node) = start(options, 5_000);
        run(async {
            let (client, stream) = (node.client().await, order(0));
            commit_for_each(&client, 5_000, |id| policy(id, Policy::UNLIMITED)).await;
            let (start, expiry) = (CursorStart::Oldest, Expiry::Hold);
            let new = NewCursor { stream, name: "c".to_owned(), start, lease_ms: 0, expiry };
            assert!(client.create_cursor(new.clone()).await.unwrap().renewed > WallTime(0));
            assert_eq!(client.create_cursor(new).await.unwrap_err().code(), Code::CursorExists);
            commit_for_each(&client, 1, |id| (id, Record::append("paid"))).await;
            let version = client.read_version().await.unwrap();
            assert_eq!(client.trim(stream, version).await.unwrap_err().code(), Code::CursorHolds);
            client.advance_cursor(stream, "c", version).await.unwrap();
            assert_eq!(client.trim(stream, version).await.unwrap().first_offset.0, 1);
            client.drop_cursor(stream, "c").await.unwrap();
            assert_eq!(
                client.drop_cursor(stream, "c").await.unwrap_err().code(),
                Code::UnknownCursor
            );
        });
    }
}

#[test]
fn an_expiry_writes_the_same_for_each_stream_and_idle_ones_are_not_examined() {
    let [small, large] = [300, 3_000].map(|count| {
        let (_directory, node) = start(PASSES, count);
        run(async {
            let client = node.client().await;
            commit_for_each(&client, count, |id| policy(id, Policy { age_ms: 1000, bytes: 0 }))
                .await;
            until_nothing_is_examined(&node).await;
            let before = status(&node);
            commit_for_each(&client, count, |id| (id, Record::append("paid"))).await;
            let are_empty = async || {
                let states = client.describe_streams((0..count).map(order)).await.unwrap();
                states.iter().all(|state| state.first_offset.0 == 1)
            };
            eventually("all records expire", are_empty).await;
            let bytes = increase(&before, &status(&node), "/disk/bytes_written");
            until_nothing_is_examined(&node).await;

            let before = status(&node);
            commit_for_each(&client, 1, |id| (id, Record::append("shipped"))).await;
            let is_empty =
                async || client.describe_streams([order(0)]).await.unwrap()[0].first_offset.0 == 2;
            eventually("one more expires", is_empty).await;
            let examined = increase(&before, &status(&node), "/retention/streams_examined");
            assert!(examined < 20, "{examined} streams were examined");
            bytes / count
        })
    });
    assert!(large < 2 * small, "{small} and {large} bytes were written for each");
}

#[test]
fn a_restart_takes_one_epoch_and_neither_it_nor_the_gateway_reads_the_catalog() {
    for count in [20_000, 200_000] {
        let options = [NO_PASSES, SMALL_FILES, &["--kafka", "127.0.0.1:0"]].concat();
        let (directory, mut node) = start(&options, 0);
        // The gateway takes an id for its state.
        run(eventually("the gateway serves", async || status(&node)["kafka"]["brokers"] == 1));
        run(async { create_many(&node.client().await, count).await });
        let catalog =
            run(async { node.client().await.describe_streams([StreamId::CATALOG]).await });
        let is_stored = async || {
            let bytes = std::fs::read(directory.path().join("catalog")).unwrap_or_default();
            common::internal::CatalogSnapshot::decode(&bytes)
                .is_some_and(|snapshot| snapshot.last.end.0 + 4096.max(count / 8) > count)
        };
        run(eventually("the snapshot is recent", is_stored));
        let before = status(&node);
        node.kill();
        node.start_again();
        let records = batch(&[Record::append("paid")], None);
        assert_eq!(Wire::connect(&node).produce("order-7", records), Ok(0));
        let after = status(&node);
        assert_eq!(increase(&before, &after, "/epoch"), 1);
        let (pulls, bytes) = (&after["counters"]["pulls_delivered"], catalog.unwrap()[0].bytes);
        // Opening scans the last segments.
        let read_bytes = after["disk"]["bytes_read"].as_u64().unwrap();
        assert!(
            read_bytes < bytes / 3 + (4 << 20),
            "{read_bytes} of {bytes} bytes in {pulls} pulls"
        );
    }
}

#[test]
fn idle_gateways_commit_nothing_however_many_groups_are_left() {
    let directory = tempfile::tempdir().unwrap();
    let mut cluster = Cluster::new(directory.path(), Roles::all(3));
    let addresses = [(); 3].map(|()| tests::free_address());
    for (id, address) in (1..).zip(&addresses) {
        cluster.start_with_more(id, &[PASSES, &["--kafka", address]].concat());
    }
    (1..=3)
        .for_each(|id| drop(cluster.wait_for(id, "3 brokers", |of| of["kafka"]["brokers"] == 3)));
    drop(cluster.cli(&["stream", "create", "t"]));
    let mut wires = addresses.map(|address| Wire::connect_to(&address));
    let end = || {
        cluster.cli(&["stream", "describe", kafka::STATE_STREAM]).one_json()["next_offset"].take()
    };
    for (sequence, count) in [(0, 20), (1, 200)] {
        for number in 0..count {
            let partitions = vec![message!(OffsetCommitRequestPartition { committed_offset: 0 })];
            let topics = vec![message!(OffsetCommitRequestTopic { name: string("t"), partitions })];
            let request = message!(OffsetCommitRequest {
                group_id: string(&format!("run-{number}")),
                topics
            });
            assert!(
                wires
                    .iter_mut()
                    .any(|wire| wire.call(&request).topics[0].partitions[0].error_code == 0)
            );
        }
        let records = batch(&[Record::append("paid")], Some(sequence));
        assert!(
            wires.iter_mut().any(|wire| wire.produce("t", records.clone()) == Ok(sequence.into()))
        );
        // A busy host may make a broker suspect another, which one probe settles.
        let is_idle = async || {
            let (before, passes) =
                (end(), cluster.try_status(1).unwrap()["retention"]["passes"].as_u64());
            cluster.wait_for(1, "4 passes", |of| {
                of["retention"]["passes"].as_u64() > passes.map(|of| of + 3)
            });
            end() == before
        };
        run(eventually("no commit for 4 passes", is_idle));
    }
}

#[test]
fn a_restarted_replica_gets_the_trims_of_more_streams_than_a_response_holds() {
    let directory = tempfile::tempdir().unwrap();
    let mut cluster = Cluster::new(directory.path(), Roles { replication: 3, ..Roles::all(3) });
    let options = [PASSES, &["--knob", "copied_trims_min=2"]].concat();
    (1..=3).for_each(|id| cluster.start_with_more(id, &options));
    (1..=3).for_each(|id| cluster.wait_until_serving(id));
    let is_whole = |of: &Value| of["serving"] == true && of["plan"]["log_servers"][2].is_string();
    cluster.wait_for(1, "three log servers", is_whole);
    run(async {
        let (client, count) = (cluster.client(&[1, 2, 3]).await, 2000);
        create_many(&client, count).await;
        commit_for_each(&client, count, |id| (id, Record::append("paid"))).await;
        cluster.kill(3);
        commit_for_each(&client, count, |id| policy(id, Policy { age_ms: 1, bytes: 0 })).await;
        let first_offsets = async |replica| {
            let states = client.handle().describe_replica(
                (0..count).map(order).collect(),
                Version::ZERO,
                replica,
            );
            states.await.map(|states| states.iter().map(|of| of.first_offset.0).sum())
        };
        eventually("all are trimmed", async || first_offsets(0).await == Ok(count)).await;
        cluster.start_with_more(3, &options);
        cluster.wait_for(1, "three log servers", is_whole);
        [1, 2].into_iter().for_each(|id| cluster.kill(id));
        eventually("n3 alone has the trims", async || first_offsets(0).await == Ok(count)).await;
    });
}

/// With the streams of [`order`].
fn start(options: &[&str], count: u64) -> (TempDir, Node) {
    let directory = tempfile::tempdir().unwrap();
    let node = Node::start(directory.path(), options);
    run(async { create_many(&node.client().await, count).await });
    (directory, node)
}

const fn order(number: u64) -> StreamId {
    StreamId(1000 + number)
}

fn policy(stream: StreamId, policy: Policy) -> (StreamId, Record) {
    (StreamId::RETENTION, Change::policy(stream, policy).to_record())
}

pub(super) async fn commit_for_each(
    client: &Client,
    count: u64,
    record: impl Fn(StreamId) -> (StreamId, Record),
) {
    for first in (0..count).step_by(1000) {
        let mut transaction = Transaction::new();
        transaction.read_version(client.read_version().await.unwrap());
        for (stream, record) in (first..count.min(first + 1000)).map(order).map(&record) {
            transaction.record(stream, &record);
        }
        client.commit(transaction).await.unwrap();
    }
}

/// The bytes that a client on this thread allocates, which include all that it receives.
fn least_allocated(action: impl AsyncFn(u64)) -> u64 {
    let measure = |number| allocation_counter::measure(|| run(action(number))).bytes_total;
    (0..3).map(measure).min().unwrap()
}

async fn until_nothing_is_examined(node: &Node) {
    let is_idle = async || {
        let before = status(node);
        let has_passed = async || increase(&before, &status(node), "/retention/passes") > 2;
        eventually("three passes", has_passed).await;
        increase(&before, &status(node), "/retention/streams_examined") == 0
    };
    eventually("passes examine no stream", is_idle).await;
}

fn status(node: &Node) -> Value {
    node.cli(&["status"]).one_json()
}

fn increase(before: &Value, after: &Value, path: &str) -> u64 {
    let count = |status: &Value| status.pointer(path).and_then(Value::as_u64).expect(path);
    count(after) - count(before)
}
