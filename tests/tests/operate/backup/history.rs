//! Restores to a version, and backups that must not join a chain.

use std::fs;
use std::pin::pin;

use backup::{ErrorKind, S3Options, Store};
use bytes::Buf;
use client::snapshot::{Compaction, compact};
use client::{PullFrom, Transaction};
use common::catalog::{Fork, ttl_name};
use common::message::{ReadRows, RowQuery};
use common::record::Record;
use common::{Code, IdempotencyId, StreamId, Version};
use kafka::message;
use kafka_protocol::messages::offset_for_leader_epoch_request::{
    OffsetForLeaderPartition, OffsetForLeaderTopic,
};
use kafka_protocol::messages::{ConsumerGroupDescribeRequest, OffsetForLeaderEpochRequest};
use millrace_client::{
    Config, Database, Offset, PullOptions, Retention, RunOptions, Start, SubscribeOptions, Table,
};
use tests::{HANG, Node, copy, millrace, run, wait_until};

use super::disaster::committed_offset;
use super::trims::{POLLS_TO_MIDDLE, SLOW_PULLS, fill};
use super::{Scratch, advance, append, assert_refused, pull, sorted_entries, version_of};
use crate::kafka::wire::{Wire, batch};

#[test]
fn a_restore_to_a_version_keeps_times_and_ids_and_reuses_no_version_or_stream_id() {
    let scratch = Scratch::new();
    let node = scratch.start("old", &["--knob", "packed_block_bytes_min=64"]);
    run(async {
        let client = node.client().await;
        let stream = client.create_stream("orders").await.unwrap();
        append(&client, stream, &"compressed".repeat(1000)).await;
        assert!(scratch.back_up(&node)["bytes"].as_u64().unwrap() < 2000);
        let transaction = || {
            let mut transaction = Transaction::new();
            transaction.append(stream, "once").idempotency_id(IdempotencyId([7; 16]));
            transaction
        };
        let committed = client.commit(transaction()).await.unwrap();
        append(&client, stream, "too late").await;
        let expected = pull(&node, "orders");
        client.delete_stream(stream).await.unwrap();
        let second = scratch.back_up(&node);
        assert_eq!(second["records"], 2);
        let unknown = client.create_stream("later").await.unwrap();
        let highest = append(&client, unknown, "lost").await;

        let future = format!("--to-version={}", version_of(&second).plus(1));
        assert_refused(scratch.try_restore("new", &[&future]), 3, &["restore_version"]);
        let restored = scratch.restore("new", Some(committed.position.version));
        let client = restored.client().await;
        assert_eq!(client.commit(transaction()).await.unwrap().position, committed.position);
        assert_eq!(pull(&restored, "orders"), expected[..2]);
        assert!(append(&client, stream, "new").await > highest);
        assert!(client.create_stream("other").await.unwrap() > unknown);
    });
}

#[test]
fn a_reader_cannot_resume_from_a_commit_that_a_restore_has_taken_back() {
    let scratch = Scratch::new();
    let node = scratch.start("old", &[]);
    run(async {
        let client = node.client().await;
        let stream = client.create_stream("orders").await.unwrap();
        append(&client, stream, "kept").await;
        let backed_up = version_of(&scratch.back_up(&node));
        let lost = append(&client, stream, "lost").await;

        let restored = scratch.restore("new", None);
        let client = restored.client().await;
        append(&client, stream, "new").await;
        let mut pull = restored.client().await.pull([stream], lost).await.unwrap();
        assert_eq!(pull.next().await.unwrap_err().code(), Code::AbandonedVersion);
        let from = |version: Version| {
            restored.try_cli(&["pull", "orders", &format!("--from={}", version.0)])
        };
        assert_refused(from(lost), 3, &["abandoned_version", &backed_up.to_string()]);
        assert_eq!(from(backed_up).with_code(0).one_json()["value"], "new");

        let db = Database::connect(Config::local(restored.directory())).await.unwrap();
        let orders = db.stream("orders").await.unwrap();
        let refusal = db.subscribe("engine", &[&orders], Start::After(lost)).await.unwrap_err();
        assert_eq!(refusal.code(), Code::AbandonedVersion);
        let read =
            ReadRows::new(db.table("t").await.unwrap().stream().id(), lost, RowQuery::key(b"k"));
        assert_eq!(
            client.handle().read_rows(read).await.unwrap_err().code(),
            Code::AbandonedVersion
        );
        let at = |offset| PullOptions::new().offset(Offset(offset));
        let refusal = db.pull(&[&orders], at(3)).await.unwrap_err();
        assert_eq!(refusal.code(), Code::AbandonedVersion);
        assert_eq!(db.trim(&orders, Offset(3)).await.unwrap_err().code(), Code::AbandonedVersion);
        // The lost cluster may have had this stream too.
        let newer = db.stream("newer").await.unwrap();
        assert_eq!(db.pull(&[&newer], at(3)).await.unwrap_err().code(), Code::AbandonedVersion);
        for offset in [2, u64::MAX] {
            let mut pull = db.pull(&[&orders], at(offset)).await.unwrap();
            assert_eq!(pull.next_batch().await.unwrap(), None);
        }
        assert_eq!(client.trim(stream, lost).await.unwrap_err().code(), Code::AbandonedVersion);
        let create = ["cursor", "create", "orders", "engine", &format!("--from={}", lost.0)];
        assert_refused(restored.try_cli(&create), 3, &["abandoned_version"]);
        assert!(client.handle().retention(stream).await.unwrap().cursors.is_empty());

        let forged =
            client.handle().catalog(|catalog| catalog.creation("forged", catalog.next_id()));
        let forged = Fork::new(Version::ZERO, Version::MAX).add_to(forged.await.unwrap());
        let mut transaction = Transaction::new();
        transaction.read_version(client.read_version().await.unwrap());
        transaction.record(StreamId::CATALOG, &forged);
        let refusal = client.commit(transaction).await.unwrap_err().to_string();
        assert!(refusal.contains("only a restore"), "{refusal}");
    });
}

#[test]
fn a_client_that_outlives_a_restore_keeps_no_lost_row_or_position() {
    let scratch = Scratch::new();
    let mut node = scratch.start("node", &[]);
    run(async {
        let db = Database::connect(Config::local(node.directory())).await.unwrap();
        let put = async |table: &Table, value: &str| {
            db.run(async |tx| tx.put(table, "k", value)).await.unwrap();
        };
        let get = async |table: &Table| db.run(async |tx| tx.get(table, "k").await).await.unwrap();
        let (idle, busy) = (db.table("idle").await.unwrap(), db.table("busy").await.unwrap());
        put(&idle, "kept").await;
        scratch.back_up(&node);
        for table in [&idle, &busy] {
            assert_ne!(get(table).await.as_deref(), Some(&b"lost"[..]));
            put(table, "lost").await;
            assert_eq!(get(table).await.unwrap(), "lost");
        }
        let follow = PullOptions::new().offset(Offset(1)).follow();
        let mut pull = db.pull(&[idle.stream()], follow).await.unwrap();
        pull.next_batch().await.unwrap().unwrap();
        // Without the catalog, only the offsets show a restore.
        let from = PullFrom::after(vec![busy.stream().id()], Version::ZERO).raw();
        let mut raw = db.session().reader(from).await.unwrap();
        let mut next_raw = async || loop {
            match raw.next(Version::ZERO).await {
                Ok(pulled) if pulled.batches.is_empty() => {}
                result => break result,
            }
        };
        next_raw().await.unwrap();

        restore_in_place(&scratch, &mut node);
        // It gets the offset of the lost put.
        node.cli(&["table", "put", "busy", "k", "new"]);
        assert_eq!(get(&idle).await.unwrap(), "kept");
        assert_eq!(get(&busy).await.unwrap(), "new");
        assert_eq!(next_raw().await.unwrap_err().code(), Code::Corrupt);
        assert_eq!(pull.next_batch().await.unwrap_err().code(), Code::AbandonedVersion);
    });
}

#[test]
fn a_client_that_outlives_a_restore_keeps_no_lost_stream_or_setting() {
    let scratch = Scratch::new();
    let mut node = scratch.start("node", &[]);
    run(async {
        let db = Database::connect(Config::local(node.directory())).await.unwrap();
        let (orders, table) = (db.stream("orders").await.unwrap(), db.table("t").await.unwrap());
        let put =
            async || db.run(async |tx| tx.put_with_ttl(&table, "k", "v", HANG)).await.unwrap();
        let has_ttls = async || {
            let name = ttl_name(table.stream().id());
            db.session().catalog(move |catalog| catalog.find(&name).is_some()).await.unwrap()
        };
        scratch.back_up(&node);
        db.retain(&orders, Retention::Forever).await.unwrap();
        put().await;
        assert!(has_ttls().await);
        assert_eq!(db.retention(&orders).await.unwrap(), Retention::Forever);

        restore_in_place(&scratch, &mut node);
        assert!(!has_ttls().await);
        assert_eq!(db.retention(&orders).await.unwrap(), Retention::UntilConsumed);
        put().await;
        assert!(has_ttls().await);
    });
}

#[test]
fn a_transaction_that_outlives_a_restore_does_not_mix_the_histories() {
    let scratch = Scratch::new();
    let mut node = scratch.start("node", &[]);
    run(async {
        let db = Database::connect(Config::local(node.directory())).await.unwrap();
        let (first, second) = (db.table("first").await.unwrap(), db.table("second").await.unwrap());
        let events = db.stream("events").await.unwrap();
        scratch.back_up(&node);
        let newer = db.table("newer").await.unwrap();
        let write = db.run(async |tx| {
            tx.put(&first, "k", "lost")?;
            tx.put(&second, "k", "lost")?;
            tx.append(&events, "lost")
        });
        write.await.unwrap();
        let begin = async || {
            let mut attempts = db.attempts(RunOptions::new().timeout(HANG));
            let tx = attempts.begin().await.unwrap();
            assert_eq!(tx.get(&first, "k").await.unwrap().unwrap(), "lost");
            (attempts, tx)
        };
        let (mut attempts, of_row) = begin().await;
        let (_open, of_offset) = begin().await;

        restore_in_place(&scratch, &mut node);
        assert_eq!(of_offset.next_offset(&events).await.unwrap_err().code(), Code::TooOld);
        assert_eq!(of_row.get(&second, "k").await.unwrap_err().code(), Code::TooOld);
        assert!(attempts.finish(Ok(())).await.unwrap().is_none());
        assert_eq!(attempts.begin().await.unwrap().get(&first, "k").await.unwrap(), None);
        let of_lost_table = db.run(async |tx| tx.get(&newer, "k").await).await;
        assert_eq!(of_lost_table.unwrap_err().code(), Code::UnknownStream);
    });
}

#[test]
fn a_subscription_inside_a_lost_snapshot_starts_over() {
    let scratch = Scratch::new();
    let mut node = scratch.start("node", &[]);
    run(async {
        let db = Database::connect(Config::local(node.directory())).await.unwrap();
        let (table, large) = (db.table("t").await.unwrap(), "x".repeat(200_000));
        for key in ["kept", "1", "2", "3", "4", "5", "6"] {
            db.run(async |tx| tx.put(&table, key, &large)).await.unwrap();
        }
        scratch.back_up(&node);
        // The snapshot then lacks the first version of this key.
        db.run(async |tx| tx.put(&table, "kept", "lost")).await.unwrap();
        let mut settings = Compaction::default();
        settings.chunk_bytes = large.len();
        compact(db.session(), table.stream().id(), &settings).await.unwrap();
        let options = SubscribeOptions::new().deliver_resets();
        let mut subscription = db.subscribe_with("c", &[table.stream()], options).await.unwrap();
        while subscription.next_batch().await.unwrap().records.is_empty() {}

        restore_in_place(&scratch, &mut node);
        let mut keys = Vec::new();
        while keys.last().is_none_or(|last| last != "6") {
            let batch = subscription.next_batch().await.unwrap();
            keys.retain(|_| batch.reset.is_empty());
            keys.extend(batch.records.into_iter().map(|found| found.record.key));
        }
        assert_eq!(keys, ["kept", "1", "2", "3", "4", "5", "6"]);
    });
}

fn restore_in_place(scratch: &Scratch, node: &mut Node) {
    node.kill();
    fs::remove_dir_all(node.directory()).unwrap();
    let _ = scratch.try_restore("node", &[]).with_code(0);
    node.start_again();
}

#[test]
fn a_reused_native_offset_warns_until_it_is_refused_or_allowed() {
    let scratch = Scratch::new();
    let node = scratch.start("old", &[]);
    node.cli(&["stream", "create", "orders"]);
    node.cli(&["append", "orders", "kept"]);
    scratch.back_up(&node);
    assert_refused(node.try_cli(&["cluster", "reused-offsets", "allow"]), 3, &["not_restored"]);

    let node = scratch.restore("new", None);
    node.cli(&["append", "orders", "first", "second"]);
    let at = |offset| node.try_cli(&["pull", "orders", "--offset", offset]);
    assert!(at("2").with_code(0).stderr.contains("continue at 1"));
    run(async {
        let db = Database::connect(Config::local(node.directory())).await.unwrap();
        let orders = db.stream("orders").await.unwrap();
        assert!(db.check_offset(&orders, Offset(2)).await.unwrap().is_some());
        for _ in 0..2 {
            node.cli(&["cluster", "reused-offsets", "refuse"]);
            assert_refused(at("2"), 3, &["abandoned_version"]);
            assert_refused(
                node.try_cli(&["stream", "locate", "orders", "--offset=2"]),
                3,
                &["abandoned_version"],
            );
            let refusal =
                db.pull(&[&orders], PullOptions::new().offset(Offset(2))).await.unwrap_err();
            assert_eq!(refusal.code(), Code::AbandonedVersion);
            assert_eq!(
                db.trim(&orders, Offset(3)).await.unwrap_err().code(),
                Code::AbandonedVersion
            );
            assert_eq!(at("1").with_code(0).json().len(), 2);

            node.cli(&["cluster", "reused-offsets", "allow"]);
            assert_eq!(db.check_offset(&orders, Offset(2)).await.unwrap(), None);
            assert_eq!(at("2").with_code(0).one_json()["value"], "second");
        }
    });
}

#[test]
fn a_kafka_group_resumes_at_the_end_of_a_topic_that_was_restored_short() {
    let scratch = Scratch::new();
    let kafka = ["--kafka", "127.0.0.1:0"];
    let node = scratch.start("old", &kafka);
    let mut wire = Wire::connect(&node);
    node.cli(&["stream", "create", "topic"]);
    let produce =
        |wire: &mut Wire| wire.produce("topic", batch(&[Record::append("v")], None)).unwrap();
    produce(&mut wire);
    scratch.back_up(&node);
    assert_eq!([produce(&mut wire), produce(&mut wire)], [1, 2]);
    assert_eq!(wire.commit_offset("topic", 3), 0);
    let within = run(async {
        let client = node.client().await;
        let (topic, within) =
            (client.find_stream("topic").await, client.read_version().await.unwrap());
        client.trim(topic.unwrap().unwrap(), within).await.unwrap();
        within
    });
    scratch.back_up(&node);
    let _ = scratch
        .try_restore(
            "new",
            &[&format!("--to-version={within}"), "--accept-loss", "--reuse-kafka-offsets"],
        )
        .with_code(0);

    let restored = scratch.start("new", &kafka);
    let mut wire = Wire::connect(&restored);
    assert_eq!([(); 3].map(|()| produce(&mut wire)), [1, 2, 3]);
    wait_until(|| committed_offset(&mut wire).is_some());
    assert_eq!(committed_offset(&mut wire), Some(1));
    // The offset that its row still has.
    assert_eq!(wire.commit_offset("topic", 3), 0);
    assert_eq!(committed_offset(&mut wire), Some(3));

    // A running consumer learns of the truncation through the leader epoch. Epoch 7 is Kafka's.
    let epochs =
        [0, 1].map(|offset| wire.fetch("topic", offset).records.unwrap().slice(12..).get_i32());
    assert!(epochs[0] == 1_000_000_000 && epochs[1] > epochs[0] + 1, "{epochs:?}");
    // An earlier restore of this backup would have had an epoch between the two.
    let partitions = [epochs[0], epochs[1] - 1, epochs[1], 7]
        .map(|leader_epoch| message!(OffsetForLeaderPartition { leader_epoch }))
        .into();
    let topics =
        vec![message!(OffsetForLeaderTopic { topic: kafka::wire::string("topic"), partitions })];
    let ends =
        wire.call(&message!(OffsetForLeaderEpochRequest { topics })).topics.remove(0).partitions;
    assert_eq!(Vec::from_iter(ends.iter().map(|end| end.end_offset)), [1, 1, 4, 4]);
}

#[test]
fn a_backup_of_format_2_restores_a_compressed_topic_and_a_consumer_group() {
    let scratch = Scratch::with_fixture(2);
    let _ = scratch.try_restore("new", &[]).with_code(0);
    let node = scratch.start("new", &["--kafka", "127.0.0.1:0"]);
    let values = Vec::from_iter(pull(&node, "topic").into_iter().map(|of| of["value"].clone()));
    assert_eq!(values, Vec::from_iter((0..20).map(|number| format!("{number:500}"))));

    let mut wire = Wire::connect(&node);
    wait_until(|| committed_offset(&mut wire) == Some(5));
    assert_eq!(wire.fetch("topic", 0).records.unwrap()[22], 1, "the producer used gzip");
    let group_ids = vec![kafka::wire::string("g")];
    let request = message!(ConsumerGroupDescribeRequest { group_ids });
    // A restore removes the members. A classic or unknown group would have no state here.
    wait_until(|| wire.call(&request).groups[0].group_state.as_str() == "Empty");

    for format in [2, 1] {
        fs::remove_dir_all(scratch.path("backups")).unwrap();
        let source = if format == 2 { &node } else { &scratch.start("plain", &[]) };
        scratch.back_up(source);
        let manifest =
            fs::read_to_string(&sorted_entries(&scratch.path("backups/manifests"))[0]).unwrap();
        assert!(manifest.contains(&format!(r#""format":{format},"#)), "{manifest}");
    }
}

#[test]
fn a_backup_of_format_4_restores_a_producers_batch_and_a_base_keeps_that_format() {
    let scratch = Scratch::with_fixture(4);
    let node = scratch.restore("new", None);
    let values = Vec::from_iter(pull(&node, "topic").into_iter().map(|of| of["value"].clone()));
    assert_eq!(values, Vec::from_iter((0..20).map(|number| format!("{number:500}"))));

    let assert_format_4 = || {
        let manifest =
            fs::read_to_string(&sorted_entries(&scratch.path("backups/manifests"))[0]).unwrap();
        assert!(manifest.contains(r#""format":4,"#), "{manifest}");
    };
    fs::remove_dir_all(scratch.path("backups")).unwrap();
    scratch.back_up(&node);
    assert_format_4();
    node.cli(&["append", "topic", "plain"]);
    scratch.back_up(&node);
    let _ = scratch.prune(1).with_code(0);
    assert_format_4();
}

#[test]
fn another_cluster_a_copy_and_a_restore_cannot_extend_the_chain() {
    let scratch = Scratch::new();
    let start_and_append = |name: &str| {
        let node = scratch.start(name, &[]);
        node.try_cli(&["stream", "create", "orders"]);
        node.cli(&["append", "orders", name]);
        node
    };
    start_and_append("old").stop();
    copy(&scratch.path("old"), &scratch.path("copy"));
    let node = start_and_append("old");
    scratch.back_up(&node);

    let refuse = |other: &Node| {
        assert_refused(other.try_cli(&["backup", &scratch.target()]), 3, &["backup_diverged"]);
    };
    // The restarts take their versions past that of the backup.
    for name in ["copy", "other"] {
        let mut other = start_and_append(name);
        refuse(&other);
        for _ in 0..2 {
            other.kill();
            other.start_again();
        }
        other.cli(&["append", "orders", "more"]);
        refuse(&other);
    }
    let restored = scratch.restore("restored", None);
    refuse(&restored);
    assert_eq!(scratch.back_up(&node)["backup"], 2);
    assert_eq!(scratch.verify().with_code(0).json().len(), 2);

    let next = Scratch::new();
    restored.cli(&["append", "orders", "restored"]);
    next.back_up(&restored);
    next.back_up(&restored);
    assert_eq!(pull(&next.restore("again", None), "orders"), pull(&restored, "orders"));
}

#[test]
fn of_concurrent_backups_one_commits_and_abandoned_objects_are_deleted() {
    let scratch = Scratch::new();
    let node = scratch.start("old", SLOW_PULLS);
    let data = scratch.path("backups/data");
    run(async {
        let client = node.client().await;
        let stream = client.create_stream("orders").await.unwrap();
        scratch.back_up(&node);
        fill(&client, &[stream]).await;
        // What a backup leaves that is killed before its manifest.
        let killed = data.join("0000000002-0000000000000abc");
        fs::create_dir(&killed).unwrap();
        fs::write(killed.join("00000000#1"), "partial").unwrap();
        assert_eq!(scratch.verify().with_code(0).json().len(), 1);

        let store = Store::open(&scratch.target(), &S3Options::default()).unwrap();
        let mut slow = pin!(backup::back_up(&client, &store, HANG));
        advance(slow.as_mut(), POLLS_TO_MIDDLE).await;
        assert_eq!(scratch.back_up(&node)["backup"], 2);
        assert_eq!(slow.await.unwrap_err().kind(), Some(ErrorKind::Conflict));
    });
    assert_eq!(sorted_entries(&data).len(), 2);
    assert_eq!(
        millrace(&["backup", "list", &scratch.target()]).with_code(0).stdout.lines().count(),
        2
    );
    assert_eq!(pull(&scratch.restore("new", None), "orders"), pull(&node, "orders"));
}

#[test]
fn a_backup_fails_if_the_cluster_stays_down() {
    let scratch = Scratch::new();
    let mut node = scratch.start("old", &[]);
    run(async {
        let client = node.client().await;
        node.kill();
        let store = Store::create(&scratch.target(), &S3Options::default()).unwrap();
        let error = backup::back_up(&client, &store, HANG / 600).await.unwrap_err();
        assert!(error.to_string().contains("timed_out"), "{error}");
    });
    assert_refused(scratch.verify(), 3, &["backup_not_found"]);
}
