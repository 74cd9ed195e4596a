//! A restore sets stored positions back, and their consumers must not keep the lost rows (I42).

use common::internal::ConsumerMarks;
use kafka_protocol::ResponseError as Kafka;
use millrace_client::{Code, Config, Database, Start, Stream};
use tests::{Node, run, wait_until};

use super::{Scratch, assert_refused};
use crate::kafka::join_request;
use crate::kafka::resets::{Consumer, committed_offset, group_lag};
use crate::kafka::wire::Wire;
use crate::sdk::resets::{Replica, options};

const KAFKA: &[&str] = &["--kafka", "127.0.0.1:0"];

#[test]
fn a_restored_cursor_of_a_table_is_refused_until_it_is_dropped_moved_or_accepted() {
    let scratch = Scratch::new();
    let node = start_with_rows(&scratch);
    node.cli(&["cursor", "create", "t", "cli"]);
    let resume = async |node: &Node, consumer: &str, stream: &str, start| {
        let db = connect(node).await;
        let stream = db.find(stream).await?;
        Replica::default().catch_up(&db, consumer, &[&stream], options().start(start)).await
    };
    run(async {
        for (consumer, stream) in
            [("dropped", "t"), ("moved", "t"), ("accepted", "t"), ("plain", "e")]
        {
            resume(&node, consumer, stream, Start::Oldest).await.unwrap();
        }
        let restored = super::version_of(&scratch.back_up(&node));
        let node = scratch.restore("new", None);
        resume(&node, "plain", "e", Start::Oldest).await.unwrap();
        for consumer in ["dropped", "moved", "accepted", "accepted"] {
            let error = resume(&node, consumer, "t", Start::Oldest).await.unwrap_err();
            assert_eq!(error.code(), Code::AbandonedVersion, "{consumer}: {error}");
        }
        assert_refused(node.try_cli(&["pull", "t", "--cursor=cli"]), 3, &["abandoned_version"]);

        // A new cursor may stop at a version from before the restore.
        node.cli(&["cursor", "drop", "t", "dropped"]);
        let db = connect(&node).await;
        let table = db.find("t").await.unwrap();
        let mut again = db.subscribe("dropped", &[&table], Start::Oldest).await.unwrap();
        let first = again.next_batch().await.unwrap().version;
        again.checkpoint(first).await.unwrap();
        drop(again);
        resume(&node, "dropped", "t", Start::Oldest).await.unwrap();
        resume(&node, "moved", "t", Start::After(restored)).await.unwrap();
        resume(&node, "moved", "t", Start::Oldest).await.unwrap();

        assert_eq!(node.cli(&["cluster", "accept-restore"]).one_json()["accepted"], restored.0);
        resume(&node, "accepted", "t", Start::Oldest).await.unwrap();
        assert_eq!(node.cli(&["pull", "t", "--cursor=cli"]).stdout.lines().count(), 2);
    });
}

#[test]
fn a_consumer_whose_cursor_may_be_lost_is_refused_until_it_is_called_new() {
    let scratch = Scratch::new();
    let node = start_with_rows(&scratch);
    // None of these cursors would refuse its consumer a start on `t`.
    node.cli(&["cursor", "create", "e", "of-stream"]);
    node.cli(&["cursor", "create", "t", "dropped"]);
    node.cli(&["cursor", "drop", "t", "dropped"]);
    node.cli(&["table", "create", "other"]);
    node.cli(&["cursor", "create", "other", "of-other"]);
    let restored = super::version_of(&scratch.back_up(&node));
    let node = scratch.restore("new", None);
    run(async {
        let db = connect(&node).await;
        let (table, events) = (db.find("t").await.unwrap(), db.find("e").await.unwrap());
        let start = async |consumer, streams: &[&Stream], options| {
            db.subscribe_with(consumer, streams, options).await.map(drop).map_err(|of| of.code())
        };
        let refused = Err(Code::AbandonedVersion);
        for consumer in ["late", "late", "of-stream", "dropped", "of-other"] {
            assert_eq!(start(consumer, &[&table, &events], options()).await, refused, "{consumer}");
        }
        assert_eq!(start("late", &[&table], options().start(Start::Newest)).await, refused);
        assert_eq!(start("late", &[], options().prefix("t")).await, refused);
        for lease in [&[][..], &["--lease=1h", "--on-expiry=drop"]] {
            let created = node.try_cli(&[&["cursor", "create", "t", "late"], lease].concat());
            assert_refused(created, 3, &["abandoned_version", "--new-consumer"]);
        }

        start("plain", &[&events], options()).await.unwrap();
        assert_eq!(start("plain", &[&table, &events], options()).await, refused);
        start("by-version", &[&table], options().start(Start::After(restored))).await.unwrap();
        start("by-version", &[&table], options()).await.unwrap();
        node.cli(&["cursor", "create", "t", "scan-1", "--lease=1h", "--on-expiry=drop"]);

        node.cli(&["cluster", "accept-restore", "--new-consumer=late", "--new-consumer=cli"]);
        start("late", &[&table], options()).await.unwrap();
        node.cli(&["cursor", "create", "t", "cli"]);
        assert_eq!(start("dropped", &[&table], options()).await, refused);

        let mark_count = async || {
            let found = node.client().await.handle().look_up(vec![ConsumerMarks::all()]).await;
            found.unwrap().consumer_marks().count()
        };
        assert_eq!(mark_count().await, 4);
        node.cli(&["cluster", "accept-restore"]);
        start("dropped", &[&table], options()).await.unwrap();
        node.cli(&["cluster", "accept-restore", "--new-consumer=needless"]);
        assert_eq!(mark_count().await, 0);
    });
}

#[test]
fn a_consumer_by_prefix_keeps_no_rows_of_a_table_that_was_created_after_the_backup() {
    let scratch = Scratch::new();
    let node = start_with_rows(&scratch);
    // Under these prefixes, the backup has a table, a plain stream and nothing.
    let prefixes = ["t", "e", "none"];
    let resetting = |prefix| options().prefix(prefix).deliver_resets();
    run(async {
        let (db, mut copies) = (connect(&node).await, prefixes.map(|_| Replica::default()));
        copies[0].catch_up(&db, "t", &[], resetting("t")).await.unwrap();
        scratch.back_up(&node);
        for (prefix, copy) in prefixes.iter().zip(&mut copies) {
            let late = db.table(&format!("{prefix}.late")).await.unwrap();
            db.run(async |tx| tx.put(&late, "lost", "v")).await.unwrap();
            copy.catch_up(&db, prefix, &[], resetting(prefix)).await.unwrap();
            assert!(copy.keys().contains("late/lost"));
        }

        let node = scratch.restore("new", None);
        let db = connect(&node).await;
        for ((prefix, copy), keys) in prefixes.iter().zip(&mut copies).zip(["t/a t/b", "", ""]) {
            for _ in 0..2 {
                copy.catch_up(&db, prefix, &[], resetting(prefix)).await.unwrap();
                assert_eq!(copy.keys(), keys, "{prefix}");
            }
        }

        let empty = db.subscribe_with("failing", &[], options().prefix("none")).await;
        assert_eq!(empty.unwrap_err().code(), Code::AbandonedVersion);
        let mut running = db.subscribe_with("failing", &[], options().prefix("e")).await.unwrap();
        assert!(running.warning().unwrap().contains("discard its rows"));
        db.table("e.late").await.unwrap();
        let followed = Replica::default().follow(&db, &mut running).await;
        assert_eq!(followed.unwrap_err().code(), Code::AbandonedVersion);
        for start in [Start::Oldest, Start::After(db.latest_version().await.unwrap())] {
            let resumed =
                db.subscribe_with("failing", &[], options().prefix("e").start(start)).await;
            assert_eq!(resumed.unwrap_err().code(), Code::AbandonedVersion, "{start:?}");
        }

        // A reader of plain streams goes on when they are gone.
        db.stream("plain.1").await.unwrap();
        for _ in 0..2 {
            let plain = options().prefix("plain.").continue_after_deletions();
            Replica::default().catch_up(&db, "plain", &[], plain).await.unwrap();
            let _ = node.try_cli(&["stream", "delete", "plain.1", "--force"]);
        }
        assert_eq!(db.find("plain.1").await.unwrap_err().code(), Code::UnknownStream);
    });
}

#[test]
fn the_reset_of_all_tables_is_repeated_if_a_new_table_precedes_the_checkpoint() {
    let scratch = Scratch::new();
    let node = start_with_rows(&scratch);
    let resetting = || options().prefix("p.").deliver_resets();
    run(async {
        let db = connect(&node).await;
        let mut copies = ["known", "late"].map(|name| (name, Replica::default()));
        copies[0].1.catch_up(&db, "known", &[], resetting()).await.unwrap();
        scratch.back_up(&node);
        let lost = db.table("p.lost").await.unwrap();
        db.run(async |tx| tx.put(&lost, "k", "v")).await.unwrap();
        for (name, copy) in &mut copies {
            copy.catch_up(&db, name, &[], resetting()).await.unwrap();
        }

        let node = scratch.restore("new", None);
        let db = connect(&node).await;
        let mut crashing = Vec::new();
        for (name, _) in &copies {
            Replica::default().catch_up(&db, "other", &[], resetting()).await.unwrap();
            crashing.push(db.subscribe_with(name, &[], resetting()).await.unwrap());
        }
        let new = db.table("p.new").await.unwrap();
        db.run(async |tx| tx.put(&new, "k", "v")).await.unwrap();
        for mut subscription in crashing {
            while subscription.next_batch().await.unwrap().records.is_empty() {}
        }
        for (name, copy) in &mut copies {
            copy.catch_up(&db, name, &[], resetting()).await.unwrap();
            assert_eq!(copy.keys(), "p.new/k", "{name}");
        }
    });
}

#[test]
fn a_consumer_that_takes_resets_ends_with_the_restored_rows() {
    let scratch = Scratch::new();
    let node = start_with_rows(&scratch);
    let resume = async |node: &Node, (consumer, copy): &mut (&str, Replica)| {
        let db = connect(node).await;
        let (table, options) = (db.find("t").await.unwrap(), options().deliver_resets());
        match *consumer {
            "by-prefix" => copy.catch_up(&db, consumer, &[], options.prefix("")).await,
            "by-version" => {
                copy.catch_up(&db, consumer, &[&table], options.start(Start::After(copy.through)))
                    .await
            }
            _ => copy.catch_up(&db, consumer, &[&table], options).await,
        }
        .unwrap();
    };
    run(async {
        let mut all =
            ["late", "listed", "by-prefix", "by-version"].map(|name| (name, Replica::default()));
        for consumer in &mut all[1..] {
            resume(&node, consumer).await;
        }
        node.cli(&["stream", "compact", "t"]);
        scratch.back_up(&node);
        lose_rows(&node);
        for consumer in &mut all {
            resume(&node, consumer).await;
            assert_eq!(consumer.1.keys(), "t/b t/lost");
        }

        let node = scratch.restore("new", None);
        for consumer in &mut all {
            for resets in [&["t"][..], &[]] {
                consumer.1.resets.clear();
                resume(&node, consumer).await;
                assert_eq!(consumer.1.keys(), "t/a t/b", "{}", consumer.0);
                assert_eq!(consumer.1.resets, resets, "{}", consumer.0);
            }
        }
        assert_eq!(all[2].1.event_count, 1);
    });
}

#[test]
fn a_table_that_is_deleted_after_the_restore_is_reset_for_a_lost_position() {
    let scratch = Scratch::new();
    let node = start_with_rows(&scratch);
    scratch.back_up(&node);
    lose_rows(&node);
    run(async {
        let (mut copy, options) = (Replica::default(), options().prefix("t").deliver_resets());
        copy.catch_up(&connect(&node).await, "c", &[], options.clone()).await.unwrap();
        let node = scratch.restore("new", None);
        node.cli(&["stream", "delete", "t"]);
        let options = options.start(Start::After(copy.through));
        copy.catch_up(&connect(&node).await, "c", &[], options).await.unwrap();
        assert_eq!(copy.keys(), "");
    });
}

#[test]
fn a_kafka_group_whose_offset_may_be_lost_is_refused_until_it_commits_one_or_is_called_new() {
    let scratch = Scratch::new();
    let node = start_with_rows(&scratch);
    scratch.back_up(&node);
    let restore = |name, options: &[&str]| {
        let _ = scratch.try_restore(name, options).with_code(0);
        let node = scratch.start(name, KAFKA);
        (Wire::connect(&node), node)
    };
    let (mut wire, node) = restore("called-new", &[]);
    let mut consumer = Consumer::default();
    consumer.position = committed_offset(&mut wire);
    assert_eq!(consumer.read(&mut wire), Err(Kafka::PolicyViolation.code()));
    wait_until(|| wire.call(&join_request()).error_code == 0);
    assert_eq!(group_lag(&node), (2, true));
    node.cli(&["cluster", "accept-restore", "--new-consumer", "g"]);
    wait_until(|| committed_offset(&mut wire) == -1);
    assert_eq!(node.cli(&["kafka", "groups"]).one_json()["partitions"], serde_json::json!([]));

    let (mut wire, _node) = restore("committed", &[]);
    wait_until(|| wire.commit_offset("t", 0) == 0);
    assert_eq!(committed_offset(&mut wire), 0);

    let (mut wire, _node) = restore("without-gap", &["--reuse-kafka-offsets"]);
    assert_eq!(committed_offset(&mut wire), -1);
}

#[test]
fn a_kafka_consumer_of_a_table_is_refused_until_it_starts_over_or_the_restore_is_accepted() {
    let scratch = Scratch::new();
    let node = start_with_rows(&scratch);
    let (mut wire, mut consumer) = (Wire::connect(&node), Consumer::default());
    consumer.read(&mut wire).unwrap();
    wait_until(|| wire.commit_offset("t", consumer.position) == 0);
    scratch.back_up(&node);
    lose_rows(&node);
    assert_eq!(consumer.read(&mut wire).unwrap(), ["b", "lost"]);

    let _ = scratch.try_restore("new", &[]).with_code(0);
    let node = scratch.start("new", KAFKA);
    let mut wire = Wire::connect(&node);
    let mut of_group = consumer.clone();
    of_group.position = committed_offset(&mut wire);
    for key in ["c", "d"] {
        for stopped in [&mut consumer, &mut of_group] {
            assert_eq!(stopped.read(&mut wire), Err(Kafka::PolicyViolation.code()));
        }
        node.cli(&["table", "put", "t", key, "v"]);
    }
    assert_eq!(Consumer::default().read(&mut wire).unwrap(), ["a", "b", "c", "d"]);
    assert_eq!(group_lag(&node), (4, true));
    assert_eq!(node.cli(&["kafka", "groups"]).one_json()["partitions"][0]["offset"], 2);

    // What the group was given can be neither stored nor fetched, or it would skip the restored records.
    node.cli(&["cluster", "accept-restore"]);
    assert_eq!(wire.commit_offset("t", of_group.position), Kafka::PolicyViolation.code());
    assert_eq!(of_group.read(&mut wire), Err(Kafka::PolicyViolation.code()));
    assert_eq!(committed_offset(&mut wire), 2);
    assert_eq!(group_lag(&node), (2, false));
    assert_eq!(consumer.read(&mut wire).unwrap(), ["b", "c", "d", "lost"]);
}

/// The table `t` has the keys `a` and `b`, and the stream `e` one event.
fn start_with_rows(scratch: &Scratch) -> Node {
    let node = scratch.start("old", KAFKA);
    run(async {
        let db = connect(&node).await;
        let (table, events) = (db.table("t").await.unwrap(), db.stream("e").await.unwrap());
        for key in ["a", "b"] {
            db.run(async |tx| tx.put(&table, key, "v")).await.unwrap();
        }
        db.append(&events, "event").await.unwrap();
    });
    node
}

fn lose_rows(node: &Node) {
    node.cli(&["table", "delete", "t", "a"]);
    node.cli(&["table", "put", "t", "lost", "v"]);
}

async fn connect(node: &Node) -> Database {
    Database::connect(Config::local(node.directory())).await.unwrap()
}
