//! Cursors, policies and their enforcement by the nodes themselves.

mod deletion;

use std::time::Duration;

use client::async_client::Client;
use client::{CursorStart, NewCursor, Transaction};
use common::ages::VersionAges;
use common::message::Place;
use common::retention::{Expiry, Policy};
use common::{Code, Offset, StreamId, Time, Version};
use serde_json::Value;
use tests::{Cluster, Node, Roles, run};

/// Passes are waited for so long at most.
const PATIENCE: Duration = Duration::from_secs(30);

async fn append(client: &Client, stream: StreamId, value: &str) -> Version {
    let mut transaction = Transaction::new();
    transaction.append(stream, value.to_owned());
    client.commit(transaction).await.unwrap().position.version
}

fn new(stream: StreamId, name: &str) -> NewCursor {
    let (name, start) = (name.to_owned(), CursorStart::Oldest);
    NewCursor { stream, name, start, lease_ms: 0, expiry: Expiry::Hold }
}

async fn first_offset(client: &Client, stream: StreamId) -> u64 {
    client.describe_streams([stream]).await.unwrap()[0].first_offset.0
}

/// Waits until nodes have trimmed the stream so far.
async fn wait_until_trimmed(client: &Client, stream: StreamId, offset: u64) {
    let trimmed = async {
        while first_offset(client, stream).await < offset {
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
    };
    tokio::time::timeout(PATIENCE, trimmed).await.expect("a node enforces retention");
    assert_eq!(first_offset(client, stream).await, offset);
}

#[test]
fn a_node_trims_to_the_lowest_cursor_over_restarts() {
    let directory = tempfile::tempdir().unwrap();
    let options = &["--retention-seconds", "1"];
    let mut node = Node::start(directory.path(), options);
    let (stream, versions) = run(async {
        let client = node.client().await;
        let stream = client.create_stream("orders").await.unwrap();
        let mut versions = Vec::new();
        for value in ["a", "b", "c", "d"] {
            versions.push(append(&client, stream, value).await);
        }
        client.create_cursor(new(stream, "engine")).await.unwrap();
        client.create_cursor(new(stream, "archive")).await.unwrap();
        client.advance_cursor(stream, "engine", versions[3]).await.unwrap();
        client.advance_cursor(stream, "archive", versions[0]).await.unwrap();
        wait_until_trimmed(&client, stream, 1).await;
        let held = client.trim(stream, versions[1]).await.unwrap_err();
        assert_eq!(held.code(), Code::CursorHolds);
        client.close().await;
        (stream, versions)
    });
    node.kill();
    let node = Node::start(directory.path(), options);
    run(async {
        let client = node.client().await;
        let all = client.list_retention().await.unwrap();
        let places: Vec<Version> = all[0].1.cursors.values().map(|c| c.through).collect();
        assert_eq!(places, [versions[0], versions[3]], "archive, engine");
        client.advance_cursor(stream, "archive", versions[2]).await.unwrap();
        wait_until_trimmed(&client, stream, 3).await;
        client.drop_cursor(stream, "archive").await.unwrap();
        wait_until_trimmed(&client, stream, 4).await;
        client.close().await;
    });
}

#[test]
fn a_policy_lets_old_data_go_but_not_what_a_cursor_holds() {
    let directory = tempfile::tempdir().unwrap();
    let node = Node::start(directory.path(), &["--retention-seconds", "1"]);
    run(async {
        let client = node.client().await;
        let stream = client.create_stream("events").await.unwrap();
        let first = append(&client, stream, "first").await;
        for _ in 0..9 {
            append(&client, stream, "more").await;
        }
        let (through, offset) = client.locate(stream, Place::Offset(Offset(1))).await.unwrap();
        assert_eq!((through, offset), (first, Offset(1)));
        let lease = NewCursor { lease_ms: 1, ..new(stream, "engine") };
        client.create_cursor(lease).await.unwrap();
        client.set_policy(stream, Policy { age_ms: 1, bytes: 0 }).await.unwrap();
        client.advance_cursor(stream, "engine", first).await.unwrap();
        wait_until_trimmed(&client, stream, 1).await;

        // It holds the rest, and is overdue: the alarm.
        let alarm = async {
            loop {
                let status: Value = serde_json::from_str(&client.status().await.unwrap()).unwrap();
                if status["retention"]["overdue_cursors"] == 1 {
                    return status["retention"]["overdue"][0]["cursor"].clone();
                }
                tokio::time::sleep(Duration::from_millis(50)).await;
            }
        };
        assert_eq!(tokio::time::timeout(PATIENCE, alarm).await.unwrap(), "engine");
        assert_eq!(first_offset(&client, stream).await, 1);
        client.drop_cursor(stream, "engine").await.unwrap();
        wait_until_trimmed(&client, stream, 10).await;
        client.close().await;
    });
}

#[test]
fn a_cluster_enforces_and_drops_who_is_not_heard_of() {
    let directory = tempfile::tempdir().unwrap();
    let mut cluster = Cluster::new(directory.path(), Roles::all(3));
    for id in 1..=3 {
        let definition = cluster.definition();
        let definition = definition.to_str().unwrap();
        cluster.start_with(id, &["--cluster", definition, "--retention-seconds", "1"]);
    }
    cluster.wait_until_serving(1);
    run(async {
        let client = cluster.client(&[1, 2, 3]).await;
        let stream = client.create_stream("orders").await.unwrap();
        let first = append(&client, stream, "a").await;
        let last = append(&client, stream, "b").await;
        let gone = NewCursor { lease_ms: 1, expiry: Expiry::Drop, ..new(stream, "gone") };
        client.create_cursor(gone).await.unwrap();
        client.create_cursor(new(stream, "there")).await.unwrap();
        client.advance_cursor(stream, "there", first).await.unwrap();
        wait_until_trimmed(&client, stream, 1).await;
        let unknown = client.advance_cursor(stream, "gone", last).await.unwrap_err();
        assert_eq!(unknown.code(), Code::UnknownCursor);
        client.close().await;
    });
}

#[test]
fn ages_measured_before_a_restart_decide_what_is_trimmed() {
    let directory = tempfile::tempdir().unwrap();
    let mut node = Node::start(directory.path(), &["--retention-seconds", "1"]);
    let (stream, old, fresh) = run(async {
        let client = node.client().await;
        let stream = client.create_stream("events").await.unwrap();
        client.set_policy(stream, Policy { age_ms: 3_600_000, bytes: 0 }).await.unwrap();
        (stream, append(&client, stream, "old").await, append(&client, stream, "fresh").await)
    });
    node.kill();
    // Two hours have passed between the records, though commit times and the wall clock deny it.
    let mut ages = VersionAges::default();
    ages.observe(Time::ZERO, old);
    ages.observe(Time::ZERO.plus(Duration::from_secs(7200)), fresh);
    let file = directory.path().join("ages");
    std::fs::write(&file, ages.encode()).unwrap();
    node.start_again();
    run(async { wait_until_trimmed(&node.client().await, stream, 1).await });
    let saved = VersionAges::decode(&std::fs::read(file).unwrap()).unwrap();
    assert_ne!(saved.encode(), ages.encode(), "each pass saves its observation");
    assert_eq!(saved.older_than(Duration::from_secs(3600)), old);
}
