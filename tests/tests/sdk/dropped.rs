//! A consumer finishes the tables that a transaction has dropped.

use std::time::Duration;

use millrace_client::{Batch, Start, Stream, StreamId, SubscribeOptions, Subscription, Version};
use serde_json::json;
use tests::eventually;

use super::catalog::create_many;
use super::*;

#[test]
fn a_stopped_subscription_reads_a_dropped_table_and_then_frees_it() {
    // With the idle streams, it reads in rounds.
    for (idle_count, stores_version) in [(0, false), (0, true), (300, false)] {
        with_node(async |node, db| {
            create_many(&node.client().await, idle_count).await;
            let seen = typed(&db, "order-seen").await;
            let kept = typed(&db, "order-kept").await;
            let mut audit = db.subscribe_with("audit", &[], options()).await.unwrap();
            insert(&db, &[&seen, &kept], 1).await;
            let first = next_with_records(&mut audit).await.version;
            audit.checkpoint(first).await.unwrap();
            drop(audit);

            let unseen = typed(&db, "order-unseen").await;
            insert(&db, &[&seen, &kept, &unseen], 2).await;
            insert(&db, &[&seen, &kept], 3).await;
            for table in [&seen, &unseen] {
                db.run(async |tx| tx.delete_table(table).await).await.unwrap();
            }
            let successor = typed(&db, "order-seen").await;
            let last = insert(&db, &[&successor], 4).await;
            wait_for_purge(node, &db).await;

            let resume = async |stored| {
                let start = if stores_version { Start::After(stored) } else { Start::Oldest };
                db.subscribe_with("audit", &[], options().start(start)).await.unwrap()
            };
            let [seen, kept, unseen, successor] =
                [seen, kept, unseen, successor].map(|table| table.stream().id());
            let mut audit = resume(first).await;
            let named = audit.streams().iter().filter(|of| of.name() == "order-seen");
            assert_eq!(Vec::from_iter(named.map(|of| of.id())), [seen]);
            let batch = next_with_records(&mut audit).await;
            assert_eq!(keys(&batch), [seen, kept, unseen].map(|id| (id, "[2]".into())));
            audit.checkpoint(batch.version).await.unwrap();
            drop(audit);

            let mut audit = resume(batch.version).await;
            let (mut records, mut deleted, mut created) = (Vec::new(), Vec::new(), Vec::new());
            while audit.position() < last {
                let batch = audit.next_batch().await.unwrap();
                assert!(!batch.may_be_partial, "{batch:?}");
                audit.checkpoint(batch.version).await.unwrap();
                records.extend(keys(&batch));
                deleted.extend(batch.deleted);
                created.extend(batch.created);
            }
            let expected = [(seen, "[3]"), (kept, "[3]"), (successor, "[4]")];
            assert_eq!(records, expected.map(|(id, key)| (id, key.into())));
            assert_eq!(
                (deleted, created),
                (vec![seen, unseen], vec![(successor, "order-seen".into())])
            );
            let is_freed = async || is_empty(node, seen).await && is_empty(node, unseen).await;
            eventually("the dropped tables are trimmed", is_freed).await;
            drop((audit, resume(last).await));
        });
    }
}

#[test]
fn a_lagging_subscription_reads_a_dropped_table_with_its_schema() {
    for idle_count in [0, 300] {
        with_node(async |node, db| {
            create_many(&node.client().await, idle_count).await;
            let table = typed(&db, "order-a").await;
            let running = db.subscribe_with("running", &[], options().annotate()).await.unwrap();
            drop(db.subscribe_with("stopped", &[], options()).await.unwrap());
            insert(&db, &[&table], 1).await;
            db.run(async |tx| tx.delete_table(&table).await).await.unwrap();
            wait_for_purge(node, &db).await;
            let stopped = db.subscribe_with("stopped", &[], options().annotate()).await.unwrap();
            for mut audit in [running, stopped] {
                let (mut batch, mut schemas) = (audit.next_batch().await.unwrap(), Vec::new());
                schemas.append(&mut batch.schemas);
                while batch.records.is_empty() {
                    batch = audit.next_batch().await.unwrap();
                    schemas.append(&mut batch.schemas);
                }
                assert_eq!(keys(&batch), [(table.stream().id(), "[1]".into())]);
                assert!(schemas.iter().any(|(id, _)| *id == table.stream().id()), "{schemas:?}");
                audit.checkpoint(batch.version).await.unwrap();
            }
        });
    }
}

#[test]
fn a_forced_deletion_or_the_end_of_the_subscription_frees_the_table() {
    with_node(async |node, db| {
        let [forced, dropped] = [typed(&db, "order-a").await, typed(&db, "order-b").await];
        let kept = db.stream("order-c").await.unwrap();
        drop(db.subscribe_with("audit", &[], options()).await.unwrap());
        insert(&db, &[&forced, &dropped], 1).await;
        db.run(async |tx| tx.delete_table(&dropped).await).await.unwrap();
        let strict = SubscribeOptions::new().prefix("order-");
        assert_eq!(code(db.subscribe_with("audit", &[], strict).await), Code::UnknownStream);
        db.delete(forced.stream()).await.unwrap();
        assert_eq!(code(db.subscribe_with("audit", &[], options()).await), Code::UnknownStream);
        eventually("the forced one", async || is_empty(node, forced.stream().id()).await).await;
        assert!(!is_empty(node, dropped.stream().id()).await);

        db.unsubscribe("audit", &[&kept]).await.unwrap();
        eventually("the dropped one", async || is_empty(node, dropped.stream().id()).await).await;
    });
}

#[test]
fn a_drop_is_reported_to_the_consumers_that_have_had_the_table() {
    with_node(async |node, db| {
        let (table, kept) = (typed(&db, "order-a").await, typed(&db, "order-b").await);
        let open = async |name| db.subscribe_with(name, &[], options()).await;
        drop(open("holder").await.unwrap());
        let first = insert(&db, &[&table, &kept], 1).await;
        let last = insert(&db, &[&table, &kept], 2).await;
        let mut finished = open("finished").await.unwrap();
        while finished.next_batch().await.unwrap().version < last {}
        finished.checkpoint(last).await.unwrap();
        drop(finished);
        db.run(async |tx| tx.delete_table(&table).await).await.unwrap();
        wait_for_purge(node, &db).await;
        let batch = open("finished").await.unwrap().next_batch().await.unwrap();
        assert_eq!((batch.deleted, batch.records), (vec![table.stream().id()], vec![]));

        let mut new = open("new").await.unwrap();
        assert_eq!(keys(&next_with_records(&mut new).await), [(kept.stream().id(), "[1]".into())]);
        new.checkpoint(first).await.unwrap();
        assert_eq!(code(open("new").await), Code::UnknownStream);
        // Accepting a loss skips nothing that it can read.
        let accepting = options().skip_deleted_through(Version::MAX);
        let mut holder = db.subscribe_with("holder", &[], accepting).await.unwrap();
        assert_eq!(next_with_records(&mut holder).await.records.len(), 2);
    });
}

#[test]
fn the_status_names_the_consumer_of_a_large_dropped_table() {
    let directory = tempfile::tempdir().unwrap();
    let node =
        Node::start(directory.path(), &[tests::TINY_FILES, &["--retention-seconds", "1"]].concat());
    let problems = || node.cli(&["status"]).one_json()["health"]["problems"].to_string();
    run(async {
        let db = connect(&node).await;
        let table = db.table("order-a").await.unwrap();
        drop(db.subscribe_with("audit", &[], options()).await.unwrap());
        for key in 0..120 {
            put(&db, &table, &key.to_string(), &"7".repeat(50_000)).await;
        }
        db.run(async |tx| tx.delete_table(&table).await).await.unwrap();
        tests::wait_until(|| problems().contains(r#"hold much space: 1, such as \"audit\""#));
        node.cli(&["cursor", "drop", "__prefix/order-", "audit"]);
        eventually("the purge", async || is_empty(&node, table.stream().id()).await).await;
    });
}

#[test]
fn a_remote_checkpoint_moves_a_leased_prefix_past_a_dropped_table() {
    with_node(async |node, db| {
        let request = json!({
            "prefix": "order-", "consumer": "c", "continue_after_deletions": true, "lease_ms": 600_000,
        });
        api::pull(node, request.clone());
        let table = typed(&db, "order-a").await;
        insert(&db, &[&table], 1).await;
        db.run(async |tx| tx.delete_table(&table).await).await.unwrap();
        for expected in [1, 0] {
            let responses = api::pull(node, request.clone());
            let records = responses.iter().filter_map(|of| of["records"].as_array());
            assert_eq!(records.flatten().count(), expected, "{responses:?}");
            let version = &responses.last().unwrap()["version"];
            let advance = json!({"prefix": "order-", "consumer": "c", "version": version});
            assert_eq!(api::call(node, "advance-cursor", advance), json!({}));
        }
    });
}

#[test]
fn a_consumer_that_lists_a_dropped_table_reads_it_to_its_deletion() {
    with_node(async |node, db| {
        let (table, kept) = (typed(&db, "order-a").await, typed(&db, "order-b").await);
        let listed = [table.stream(), kept.stream()];
        let running = db.subscribe("running", &listed, Start::Oldest).await.unwrap();
        drop(db.subscribe("stopped", &listed, Start::Oldest).await.unwrap());
        let first = insert(&db, &[&table, &kept], 1).await;
        let last = insert(&db, &[&table, &kept], 2).await;
        db.run(async |tx| tx.delete_table(&table).await).await.unwrap();
        let successor = typed(&db, "order-a").await;
        insert(&db, &[&successor, &kept], 3).await;
        wait_for_purge(node, &db).await;

        let resume = async || {
            let [dropped] = &db.dropped_tables("stopped").await.unwrap()[..] else { panic!() };
            let options = SubscribeOptions::new().watermarks(Duration::ZERO);
            db.subscribe_with("stopped", &[dropped, kept.stream()], options).await.unwrap()
        };
        let expected = |key: &'static str| listed.map(|of| (of.id(), Bytes::from(key)));
        let mut stopped = resume().await;
        assert_eq!(keys(&next_with_records(&mut stopped).await), expected("[1]"));
        stopped.checkpoint(first).await.unwrap();
        drop(stopped);
        wait_for_purge(node, &db).await;
        for (mut audit, unread) in [(running, &["[1]", "[2]"][..]), (resume().await, &["[2]"])] {
            for key in unread {
                assert_eq!(keys(&next_with_records(&mut audit).await), expected(key));
            }
            audit.checkpoint(last).await.unwrap();
            let error = loop {
                match audit.next_batch().await {
                    Ok(batch) => assert_eq!(batch.records, []),
                    Err(error) => break error,
                }
            };
            assert_eq!(error.code(), Code::UnknownStream);
        }
        eventually("the purge", async || is_empty(node, table.stream().id()).await).await;
        assert!(db.dropped_tables("stopped").await.unwrap().is_empty());
        // It still has the rows of the first table.
        let next = db.subscribe("stopped", &[successor.stream()], Start::Oldest).await;
        assert_eq!(code(next), Code::UnknownStream);
    });
}

#[test]
fn a_consumer_leaves_a_dropped_table_by_a_reset_but_not_by_reading_another_table() {
    with_node(async |node, db| {
        let (table, kept) = (typed(&db, "order-a").await, typed(&db, "order-b").await);
        drop(db.subscribe("mirror", &[table.stream()], Start::Oldest).await.unwrap());
        for name in ["order-a", "order-b"] {
            node.cli(&["cursor", "create", name, "script"]);
        }
        insert(&db, &[&table, &kept], 1).await;
        db.run(async |tx| tx.delete_table(&table).await).await.unwrap();
        let successor = typed(&db, "order-a").await;
        let last = insert(&db, &[&successor, &kept], 2).await;
        let options = SubscribeOptions::new().deliver_resets();
        let mut mirror = db.subscribe_with("mirror", &[successor.stream()], options).await.unwrap();
        while mirror.next_batch().await.unwrap().version < last {}
        mirror.checkpoint(last).await.unwrap();
        assert_eq!(node.cli(&["pull", "order-b", "--cursor", "script"]).json().len(), 2);
        wait_for_purge(node, &db).await;

        let pulled = node.cli(&["pull", "order-a", "--cursor", "script"]);
        assert_eq!(pulled.one_json()["key"], "[1]");
        assert!(
            pulled.stderr.contains("1 record of the dropped table order-a"),
            "{}",
            pulled.stderr
        );
        eventually("the purge", async || is_empty(node, table.stream().id()).await).await;
    });
}

#[test]
fn consumers_finish_the_snapshot_of_a_dropped_table() {
    // Without a later row, the table itself has no records.
    for row_count in [3, 4] {
        with_node(async |node, db| {
            let table = typed(&db, "order-a").await;
            let (id, store) = (table.stream().id(), table.stream().id().plus(1));
            let mut versions = Vec::new();
            for key in 1..=3 {
                versions.push(insert(&db, &[&table], key).await);
            }
            node.cli(&["stream", "compact", "order-a"]);
            eventually("the trim", async || is_empty(node, id).await).await;
            let open = async |name: &str, table: Option<&Stream>| {
                let options =
                    if name.ends_with("prefix") { options() } else { SubscribeOptions::new() };
                let listed = Vec::from_iter(table.filter(|_| !name.ends_with("prefix")));
                db.subscribe_with(name, &listed, options).await.unwrap()
            };
            let mut running = Vec::new();
            for name in ["running", "running-prefix", "stopped", "stopped-prefix"] {
                let mut audit = open(name, Some(table.stream())).await;
                let first = next_with_records(&mut audit).await.version;
                audit.checkpoint(first).await.unwrap();
                running.extend(name.starts_with("running").then_some(audit));
            }
            node.cli(&["cursor", "create", "order-a", "cli"]);
            if row_count == 4 {
                versions.push(insert(&db, &[&table], 4).await);
            }
            db.run(async |tx| tx.delete_table(&table).await).await.unwrap();

            for key in 2..=row_count {
                wait_for_purge(node, &db).await;
                let mut stopped = Vec::new();
                for name in ["stopped", "stopped-prefix"] {
                    stopped.push(open(name, db.dropped_tables(name).await.unwrap().first()).await);
                }
                for audit in running.iter_mut().chain(&mut stopped) {
                    let batch = next_with_records(audit).await;
                    assert_eq!(keys(&batch), [(id, format!("[{key}]").into())]);
                    assert_eq!(batch.version, versions[key - 1]);
                    audit.checkpoint(batch.version).await.unwrap();
                }
            }
            assert!(!is_empty(node, store).await);
            assert_eq!(node.cli(&["pull", "order-a", "--cursor", "cli"]).json().len(), row_count);
            let is_freed = async || is_empty(node, id).await && is_empty(node, store).await;
            eventually("the purge", is_freed).await;
            assert!(db.dropped_tables("stopped").await.unwrap().is_empty());
            let mut finished = open("stopped-prefix", None).await;
            assert_eq!(finished.next_batch().await.unwrap().records, []);
        });
    }
}

#[test]
fn a_prefix_finishes_a_dropped_table_in_which_it_is_behind_its_position() {
    for is_remote in [false, true] {
        with_node(async |node, db| {
            let (table, kept) = (typed(&db, "order-a").await, typed(&db, "order-b").await);
            for key in 1..=3 {
                insert(&db, &[&table], key).await;
            }
            node.cli(&["stream", "compact", "order-a"]);
            eventually("the trim", async || is_empty(node, table.stream().id()).await).await;
            let last = insert(&db, &[&kept], 4).await;
            // It has read the other table, and gains this one with the prefix.
            drop(db.subscribe("audit", &[kept.stream()], Start::After(last)).await.unwrap());
            drop(db.subscribe_with("audit", &[], options()).await.unwrap());
            db.run(async |tx| tx.delete_table(&table).await).await.unwrap();

            let mut read = Vec::new();
            while read.len() < 3 {
                wait_for_purge(node, &db).await;
                let mut audit = db.subscribe_with("audit", &[], options()).await.unwrap();
                let batch = next_with_records(&mut audit).await;
                read.extend(keys(&batch));
                if is_remote {
                    drop(audit);
                    let version = batch.version.0;
                    let advance =
                        json!({"prefix": "order-", "consumer": "audit", "version": version});
                    assert_eq!(api::call(node, "advance-cursor", advance), json!({}));
                } else {
                    audit.checkpoint(batch.version).await.unwrap();
                }
            }
            assert_eq!(read, ["[1]", "[2]", "[3]"].map(|key| (table.stream().id(), key.into())));
            let store = kept.stream().id().plus(1);
            eventually("the purge", async || is_empty(node, store).await).await;
        });
    }
}

#[test]
fn a_checkpoint_before_a_delivered_deletion_moves_the_cursor_in_the_snapshot() {
    with_node(async |node, db| {
        let table = typed(&db, "order-a").await;
        let first = insert(&db, &[&table], 1).await;
        insert(&db, &[&table], 2).await;
        node.cli(&["stream", "compact", "order-a"]);
        eventually("the trim", async || is_empty(node, table.stream().id()).await).await;
        let mut audit = db.subscribe_with("audit", &[], options()).await.unwrap();
        db.run(async |tx| tx.delete_table(&table).await).await.unwrap();
        while audit.next_batch().await.unwrap().deleted.is_empty() {}
        audit.checkpoint(first).await.unwrap();
        drop(audit);
        wait_for_purge(node, &db).await;
        let mut audit = db.subscribe_with("audit", &[], options()).await.unwrap();
        assert_eq!(
            keys(&next_with_records(&mut audit).await),
            [(table.stream().id(), "[2]".into())]
        );
    });
}

#[test]
fn the_snapshot_of_a_new_table_does_not_end_that_of_a_dropped_one() {
    with_node(async |node, db| {
        let mut tables = Vec::new();
        for name in ["order-a", "other"] {
            let table = typed(&db, name).await;
            insert(&db, &[&table], 1).await;
            insert(&db, &[&table], 2).await;
            node.cli(&["stream", "compact", name]);
            eventually("the trim", async || is_empty(node, table.stream().id()).await).await;
            tables.push(table);
        }
        let mut audit = db.subscribe_with("audit", &[], options()).await.unwrap();
        let first = next_with_records(&mut audit).await.version;
        audit.checkpoint(first).await.unwrap();
        drop(audit);
        db.run(async |tx| tx.delete_table(&tables[0]).await).await.unwrap();
        let mut audit = db.subscribe_with("audit", &[tables[1].stream()], options()).await.unwrap();
        for (table, key) in tables.iter().zip(["[2]", "[1]"]) {
            let expected = [(table.stream().id(), key.into())];
            assert_eq!(keys(&next_with_records(&mut audit).await), expected);
        }
    });
}

#[test]
fn a_prefix_takes_over_the_cursor_of_a_consumer_that_has_listed_a_dropped_table() {
    for is_compacted in [false, true] {
        with_node(async |node, db| {
            let (table, other) = (typed(&db, "order-a").await, typed(&db, "other").await);
            insert(&db, &[&table], 1).await;
            if is_compacted {
                node.cli(&["stream", "compact", "order-a"]);
                eventually("the trim", async || is_empty(node, table.stream().id()).await).await;
            }
            insert(&db, &[&table, &other], 2).await;
            for table in [&table, &other] {
                node.cli(&["cursor", "create", table.name(), "audit"]);
                db.run(async |tx| tx.delete_table(table).await).await.unwrap();
            }
            for key in ["[1]", "[2]"] {
                wait_for_purge(node, &db).await;
                let mut audit = db.subscribe_with("audit", &[], options()).await.unwrap();
                let batch = next_with_records(&mut audit).await;
                assert_eq!(keys(&batch), [(table.stream().id(), key.into())]);
                audit.checkpoint(batch.version).await.unwrap();
            }
            eventually("the purge", async || is_empty(node, table.stream().id()).await).await;
            assert_eq!(node.cli(&["pull", "other", "--cursor", "audit"]).one_json()["key"], "[2]");
        });
    }
}

#[test]
fn a_reset_frees_the_snapshot_of_a_dropped_table() {
    with_node(async |node, db| {
        let table = typed(&db, "order-a").await;
        insert(&db, &[&table], 1).await;
        node.cli(&["stream", "compact", "order-a"]);
        eventually("the trim", async || is_empty(node, table.stream().id()).await).await;
        let resets = || SubscribeOptions::new().deliver_resets();
        drop(db.subscribe_with("listed", &[table.stream()], resets()).await.unwrap());
        drop(db.subscribe_with("prefix", &[], resets().prefix("order-")).await.unwrap());
        db.run(async |tx| tx.delete_table(&table).await).await.unwrap();
        let successor = typed(&db, "order-a").await;
        let last = insert(&db, &[&successor], 2).await;
        let listed = db.subscribe_with("listed", &[successor.stream()], resets()).await;
        for mirror in [listed, db.subscribe_with("prefix", &[], resets().prefix("order-")).await] {
            let mut mirror = mirror.unwrap();
            while mirror.next_batch().await.unwrap().version < last {}
            mirror.checkpoint(last).await.unwrap();
        }
        eventually("the purge", async || is_empty(node, table.stream().id().plus(1)).await).await;
    });
}

#[test]
fn dropped_tables_of_one_name_are_read_in_their_order() {
    with_node(async |node, db| {
        for key in 1..=2 {
            let table = typed(&db, "order-a").await;
            node.cli(&["cursor", "create", "order-a", "c"]);
            insert(&db, &[&table], key).await;
            db.run(async |tx| tx.delete_table(&table).await).await.unwrap();
        }
        for key in ["[1]", "[2]"] {
            assert_eq!(node.cli(&["pull", "order-a", "--cursor", "c"]).one_json()["key"], key);
        }
    });
}

#[test]
fn a_consumer_gets_the_rows_of_a_dropped_table_at_its_cursor() {
    with_node(async |node, db| {
        let table = typed(&db, "order-a").await;
        insert(&db, &[&table], 1).await;
        node.cli(&["stream", "compact", "order-a"]);
        eventually("the trim", async || is_empty(node, table.stream().id()).await).await;
        drop(db.subscribe("c", &[table.stream()], Start::Newest).await.unwrap());
        insert(&db, &[&table], 2).await;
        db.run(async |tx| tx.delete_table(&table).await).await.unwrap();
        wait_for_purge(node, &db).await;
        let (dropped, options) = (db.dropped_tables("c").await.unwrap(), SubscribeOptions::new());
        let mut audit = db.subscribe_with("c", &[&dropped[0]], options.with_rows()).await.unwrap();
        for key in ["[1]", "[2]"] {
            assert_eq!(keys(&next_with_records(&mut audit).await), [(dropped[0].id(), key.into())]);
        }
    });
}

#[test]
fn a_forced_deletion_fails_a_consumer_in_the_snapshot() {
    with_node(async |node, db| {
        let table = typed(&db, "order-a").await;
        insert(&db, &[&table], 1).await;
        node.cli(&["stream", "compact", "order-a"]);
        eventually("the trim", async || is_empty(node, table.stream().id()).await).await;
        drop(db.subscribe_with("audit", &[], options()).await.unwrap());
        db.delete(table.stream()).await.unwrap();
        for _ in 0..2 {
            assert_eq!(code(db.subscribe_with("audit", &[], options()).await), Code::UnknownStream);
            wait_for_purge(node, &db).await;
        }
        assert!(is_empty(node, table.stream().id().plus(1)).await);
    });
}

#[test]
fn the_command_line_and_the_api_find_a_dropped_table_by_its_name() {
    with_node(async |node, db| {
        let table = typed(&db, "order-a").await;
        for consumer in ["cli", "api", "unwanted"] {
            node.cli(&["cursor", "create", "order-a", consumer]);
        }
        let first = insert(&db, &[&table], 1).await;
        insert(&db, &[&table], 2).await;
        db.run(async |tx| tx.delete_table(&table).await).await.unwrap();
        wait_for_purge(node, &db).await;
        let listed = node.cli(&["cursor", "list"]).one_json();
        assert_eq!(listed["dropped_table"], "order-a");
        assert_eq!(listed["cursors"].as_array().unwrap().len(), 3);

        for key in ["[1]", "[2]"] {
            let pulled = node.cli(&["pull", "order-a", "--cursor", "cli", "--limit", "1"]);
            assert_eq!(pulled.one_json()["key"], key);
            typed(&db, "order-a").await;
        }
        let names = json!({"streams": ["order-a"], "consumer": "api"});
        let mut advance = names.clone();
        advance["version"] = first.0.into();
        assert_eq!(api::call(node, "advance-cursor", advance.clone()), json!({}));
        let responses = api::pull(node, names);
        let [_, found, end] = &responses[..] else { panic!("{responses:?}") };
        assert_eq!(found["records"].as_array().unwrap().len(), 1);
        assert!(end.to_string().contains("unknown_stream"), "{end}");
        advance["version"] = found["version"].clone();
        assert_eq!(api::call(node, "advance-cursor", advance), json!({}));

        node.cli(&["cursor", "drop", "order-a", "unwanted"]);
        eventually("the purge", async || is_empty(node, table.stream().id()).await).await;
    });
}

fn options() -> SubscribeOptions {
    SubscribeOptions::new().prefix("order-").continue_after_deletions()
}

async fn typed(db: &Database, name: &str) -> Table {
    db.typed_table(name, &"id bigint primary key".parse().unwrap()).await.unwrap()
}

async fn insert(db: &Database, tables: &[&Table], id: u64) -> Version {
    let (key, row) = (format!("[{id}]"), format!(r#"{{"id":{id}}}"#));
    let write = async |tx: millrace_client::Transaction| {
        tables.iter().try_for_each(|table| tx.put(table, &key, &row))
    };
    db.run_with(millrace_client::RunOptions::new(), write).await.unwrap().version
}

async fn next_with_records(subscription: &mut Subscription) -> Batch {
    loop {
        let batch = subscription.next_batch().await.unwrap();
        if !batch.records.is_empty() {
            return batch;
        }
    }
}

fn keys(batch: &Batch) -> Vec<(StreamId, Bytes)> {
    batch.records.iter().map(|of| (of.stream, of.record.key.clone())).collect()
}

/// A purge takes all earlier deletions with it.
async fn wait_for_purge(node: &Node, db: &Database) {
    let stream = db.stream("purged").await.unwrap();
    db.append(&stream, "x").await.unwrap();
    db.delete(&stream).await.unwrap();
    eventually("a purge", async || is_empty(node, stream.id()).await).await;
}

async fn is_empty(node: &Node, stream: StreamId) -> bool {
    let state = node.client().await.describe_streams([stream]).await.unwrap()[0];
    state.first_offset == state.next_offset
}
