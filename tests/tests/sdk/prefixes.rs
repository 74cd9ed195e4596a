//! What a subscription by prefix costs and retains, with many streams.

use std::time::Duration;

use client::Client;
use common::StreamId;
use common::internal::LedgerReplica;
use millrace_client::{Start, SubscribeOptions, Subscription, Version};
use serde_json::Value;
use tests::eventually;

use super::catalog::create_many;
use super::*;

#[test]
fn without_a_main_cursor_the_first_stream_is_retained_from_the_start() {
    with_node(async |_, db| {
        // It is too long for the name of the main cursor's stream.
        let prefix = "p".repeat(195);
        let start = db.latest_version().await.unwrap();
        db.stream("other").await.unwrap();
        let options = SubscribeOptions::new().prefix(&prefix).start(Start::After(start));
        let mut subscription = db.subscribe_with("copy", &[], options).await.unwrap();
        let stream = db.stream(&format!("{prefix}1")).await.unwrap();
        assert_eq!(subscription.next_batch().await.unwrap().created.len(), 1);
        let retention = db.session().retention(stream.id()).await.unwrap();
        assert_eq!(retention.cursors["copy"].through, start);
    });
}

#[test]
fn a_subscription_resumes_in_more_streams_than_one_request_names() {
    with_node(async |node, db| {
        let client = node.client().await;
        create_many(&client, 10_500).await;
        let (mut projection, all) =
            (subscribe(&db).await, db.streams_with_prefix("order-").await.unwrap());
        for some in all.chunks(3_500) {
            db.run(async |tx| some.iter().try_for_each(|of| tx.append(of, "paid"))).await.unwrap();
        }
        assert_eq!(projection.next_batch().await.unwrap().records.len(), 3_500);
        let checkpoint = projection.position();
        projection.checkpoint(checkpoint).await.unwrap();
        drop(projection);
        node.kill();
        node.start_again();

        let db = connect(node).await;
        db.append(&db.stream("order-7").await.unwrap(), "shipped").await.unwrap();
        let mut projection = subscribe(&db).await;
        assert_eq!((projection.position(), projection.whole_after()), (checkpoint, checkpoint));
        for expected in [3_500, 3_500, 1] {
            let batch = projection.next_batch().await.unwrap();
            assert_eq!((batch.records.len(), batch.may_be_partial), (expected, false));
        }
        projection.checkpoint(projection.position()).await.unwrap();
        let ends = db.streams_with_prefix("order-1").await.unwrap();
        eventually("all is trimmed", async || {
            db.offsets(ends.last().unwrap()).await.unwrap().is_empty()
        })
        .await;
    });
}

#[test]
fn an_idle_stream_has_the_position_of_its_subscription() {
    with_node(async |node, db| {
        let client = node.client().await;
        create_many(&client, 300).await;
        let (busy, idle) =
            (db.stream("order-1").await.unwrap(), db.stream("order-2").await.unwrap());
        let (mut projection, rival) = (subscribe(&db).await, subscribe(&connect(node).await).await);
        let version = db.append(&busy, "paid").await.unwrap().version;
        projection.next_batch().await.unwrap();
        projection.checkpoint(version).await.unwrap();
        assert_eq!(code(rival.checkpoint(Version::ZERO).await), Code::CursorMoved);
        assert_eq!(stored(&client, idle.id()).await, Version::ZERO);
        assert_eq!(
            client.handle().retention(idle.id()).await.unwrap().cursors["p"].through,
            version
        );
        db.wait_applied("p", &[&idle], version).await.unwrap();
        client.trim(idle.id(), version).await.unwrap();
        assert_eq!(stored(&client, idle.id()).await, version);
        let version = db.append(&idle, "paid").await.unwrap().version;
        projection.next_batch().await.unwrap();
        projection.checkpoint(version).await.unwrap();

        client.delete_stream(db.stream("order-3").await.unwrap().id()).await.unwrap();
        assert_eq!(code(projection.next_batch().await), Code::UnknownStream);
        assert_eq!(subscribe(&db).await.position(), version);
    });
}

#[test]
fn a_stopped_subscription_retains_new_streams_until_it_is_dropped() {
    with_node(async |node, db| {
        let (client, first) = (node.client().await, db.stream("order-1").await.unwrap());
        drop(subscribe(&db).await);
        let (later, other) =
            (db.stream("order-2").await.unwrap(), db.stream("other").await.unwrap());
        let trim = async |stream| {
            let version = db.append(stream, "paid").await.unwrap().version;
            db.mark_applied("fast", &[stream], version).await.unwrap();
        };
        let is_trimmed = async |stream| db.offsets(stream).await.unwrap().is_empty();
        trim(&later).await;
        // The second of these passes has seen `later`.
        for _ in 0..2 {
            trim(&other).await;
            eventually("a pass", async || is_trimmed(&other).await).await;
        }
        assert!(!is_trimmed(&later).await);
        client.drop_cursor(first.id(), "p").await.unwrap();
        eventually("it is released", async || is_trimmed(&later).await).await;
    });
}

#[test]
fn of_deleted_streams_only_an_unread_one_leaves_something_behind() {
    with_node(async |node, db| {
        let client = node.client().await;
        create_many(&client, 30).await;
        let (mut projection, all) =
            (subscribe(&db).await, db.streams_with_prefix("order-").await.unwrap());
        let write = async |tx: millrace_client::Transaction| {
            all.iter().try_for_each(|of| tx.append(of, "paid"))
        };
        db.run(write).await.unwrap();
        let checkpoint = projection.next_batch().await.unwrap().version;
        projection.checkpoint(checkpoint).await.unwrap();
        let unread = db.append(&all[3], "shipped").await.unwrap().version;
        client.delete_streams(all.iter().map(|of| of.id()).collect()).await.unwrap();
        eventually("the purge", async || {
            client.list_retention().await.unwrap().iter().all(|(id, _)| *id > StreamId(1029))
        })
        .await;
        let names = client.list_streams().await.unwrap().into_iter().map(|(name, _)| name);
        let kinds = names.map(|name| name.split('/').next().unwrap().to_owned());
        assert_eq!(Vec::from_iter(kinds), ["__last_cursor", "__prefix"]);

        let options = SubscribeOptions::new().prefix("order-");
        assert_eq!(code(db.subscribe_with("p", &[], options.clone()).await), Code::UnknownStream);
        db.subscribe_with("p", &[], options.skip_deleted_through(unread)).await.unwrap();
    });
}

#[test]
fn the_status_names_a_consumer_that_holds_much_space_until_it_catches_up() {
    let directory = tempfile::tempdir().unwrap();
    let options = ["--retention-seconds", "1", "--knob", "abandoned_after_ms=100000"];
    let node = Node::start(directory.path(), &[tests::TINY_FILES, &options].concat());
    let problems = || node.cli(&["status"]).one_json()["health"]["problems"].to_string();
    run(async {
        let db = connect(&node).await;
        let (stream, table) = (db.stream("s").await.unwrap(), db.table("t").await.unwrap());
        let mark = async |consumer, stream| {
            db.mark_applied(consumer, &[stream], db.latest_version().await.unwrap()).await.unwrap();
        };
        for consumers in [["slow", "slow-table"], ["current"; 2]] {
            mark(consumers[0], &stream).await;
            mark(consumers[1], table.stream()).await;
            for _ in 0..30 {
                db.append(&stream, vec![7; 50_000]).await.unwrap();
                db.append(&stream, vec![7; 50_000]).await.unwrap();
                put(&db, &table, "a", &"7".repeat(50_000)).await;
                put(&db, &table, "b", &"7".repeat(50_000)).await;
            }
        }
        tests::wait_until(|| problems().contains("hold much space: 2"));
        mark("slow", &stream).await;
        tests::wait_until(|| problems().contains(r#"hold much space: 1, such as \"slow-table\""#));
        mark("slow-table", table.stream()).await;
        tests::wait_until(|| !problems().contains("consumers_lagging"));
    });
}

#[test]
fn an_abandoned_consumer_is_reported_after_a_restart_and_expires_on_request() {
    let directory = tempfile::tempdir().unwrap();
    let start = |expiry| {
        let options =
            ["--retention-seconds", "1", "--knob", "abandoned_after_ms=1500", "--knob", expiry];
        Node::start(directory.path(), &options)
    };
    let node = start("abandoned_expiry_ms=0");
    run(async {
        let db = connect(&node).await;
        let (order, quiet) =
            (db.stream("order-1").await.unwrap(), db.stream("quiet").await.unwrap());
        drop((subscribe(&db).await, db.subscribe("current", &[&quiet], Start::Oldest).await));
        db.append(&order, "paid").await.unwrap();
    });
    node.stop();
    let node = start("abandoned_expiry_ms=0");
    let status = |node: &Node| -> Value { node.cli(&["status"]).one_json() };
    tests::wait_until(|| {
        status(&node)["health"]["problems"].to_string().contains("consumers_abandoned")
    });
    let found = status(&node)["retention"]["abandoned"].take();
    assert!(found[0]["consumer"] == "p" && found[1].is_null(), "{found}");
    node.stop();
    let node = start("abandoned_expiry_ms=2000");
    tests::wait_until(|| status(&node)["retention"]["cursors_dropped"] == 2);
    run(async {
        let ledger = node.client().await.list_retention().await.unwrap();
        assert_eq!(
            Vec::from_iter(ledger.iter().flat_map(|(_, of)| of.cursors.keys())),
            ["current"]
        );
    });
}

#[test]
fn dropping_the_cursor_of_a_prefix_drops_its_whole_subscription() {
    with_node(async |node, db| {
        let client = node.client().await;
        create_many(&client, 300).await;
        drop(subscribe(&db).await);
        let other = db.stream("other").await.unwrap();
        db.subscribe("p", &[&other], Start::Oldest).await.unwrap();
        node.cli(&["cursor", "drop", "__prefix/order-", "p"]);
        let ledger = client.list_retention().await.unwrap();
        let held = ledger.iter().filter(|(_, of)| !of.cursors.is_empty());
        assert_eq!(Vec::from_iter(held.map(|(id, _)| *id)), [other.id()]);
    });
}

#[test]
fn a_subscription_opens_in_more_streams_than_the_bytes_of_a_transaction_allow() {
    let directory = tempfile::tempdir().unwrap();
    let node = Node::start(
        directory.path(),
        &["--knob", "transaction_bytes_max=100000", "--knob", "batch_bytes_max=100000"],
    );
    run(async {
        let mut options = node.connect_options();
        options.knobs.transaction_bytes_max = 100_000;
        let client = Client::connect([node.address().to_owned()], options).await.unwrap();
        create_many(&client, 3000).await;
        let db = Database::on_client(client, millrace_client::Limits::default()).await.unwrap();
        assert_eq!(subscribe(&db).await.streams().len(), 3000);
    });
}

#[test]
fn a_restart_at_the_checkpoint_survives_a_stream_that_was_created_after_it() {
    with_node(async |_, db| {
        let (first, options) =
            (db.stream("order-1").await.unwrap(), SubscribeOptions::new().prefix("order-"));
        let mut projection = subscribe(&db).await;
        let checkpoint = db.append(&first, "paid").await.unwrap().version;
        projection.next_batch().await.unwrap();
        db.append(&db.stream("other").await.unwrap(), "x").await.unwrap();
        db.stream("order-2").await.unwrap();
        assert_eq!(projection.next_batch().await.unwrap().created.len(), 1);
        projection.checkpoint(checkpoint).await.unwrap();
        eventually("a pass", async || db.offsets(&first).await.unwrap().is_empty()).await;
        let options = options.start(Start::After(checkpoint)).watermarks(Duration::ZERO);
        assert_eq!(db.subscribe_with("p", &[], options).await.unwrap().position(), checkpoint);
    });
}

#[test]
fn a_rewind_that_its_second_commit_refuses_leaves_the_position() {
    let directory = tempfile::tempdir().unwrap();
    let node = Node::start(directory.path(), &["--retention-seconds", "0"]);
    run(async {
        let (client, db) = (node.client().await, connect(&node).await);
        create_many(&client, 10_100).await;
        let (mut projection, earlier) = (subscribe(&db).await, db.latest_version().await.unwrap());
        let (first, last) =
            (db.stream("order-0").await.unwrap(), db.stream("order-10099").await.unwrap());
        db.run(async |tx| tx.append(&first, "paid").and(tx.append(&last, "paid"))).await.unwrap();
        let checkpoint = projection.next_batch().await.unwrap().version;
        projection.checkpoint(checkpoint).await.unwrap();
        client.trim(last.id(), checkpoint).await.unwrap();
        let back = SubscribeOptions::new().prefix("order-").start(Start::After(earlier));
        assert_eq!(code(db.subscribe_with("p", &[], back).await), Code::Trimmed);
        assert_eq!(subscribe(&db).await.position(), checkpoint);
    });
}

#[test]
fn a_checkpoint_by_name_keeps_a_stream_that_the_caller_has_not_heard_of() {
    with_node(async |node, db| {
        let (first, options) =
            (db.stream("order-1").await.unwrap(), SubscribeOptions::new().prefix("order-"));
        let (mut pull, _) = db.subscribe_read_only(Some("p"), &[], options).await.unwrap();
        let version = db.append(&first, "paid").await.unwrap().version;
        let second = db.stream("order-2").await.unwrap();
        let unread = db.append(&second, "paid").await.unwrap().version;
        while pull.next_batch().await.unwrap().version < unread {}
        let client = node.client().await;
        let main = client.find_stream("__prefix/order-").await.unwrap().unwrap();
        for through in [version, unread] {
            db.advance_cursors("p", &[&first], through).await.unwrap();
            assert_eq!(stored(&client, main).await, version);
            assert_eq!(
                client.handle().retention(second.id()).await.unwrap().cursors["p"].through,
                version
            );
        }
    });
}

async fn subscribe(db: &Database) -> Subscription {
    db.subscribe_with("p", &[], SubscribeOptions::new().prefix("order-")).await.unwrap()
}

/// What an earlier release reads as the cursor's position.
async fn stored(client: &Client, stream: StreamId) -> Version {
    let read = move |ledger: &LedgerReplica| ledger.cursor(stream, "p").unwrap().through;
    client.handle().ledger(read).await.unwrap().1
}
