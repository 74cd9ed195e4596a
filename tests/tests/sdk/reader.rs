//! The table reader, and the rows that a cursor retains for it (I45).

use std::collections::BTreeMap;
use std::time::Duration;

use common::internal::change;
use std::future::poll_fn;
use std::pin::pin;
use std::process::{Command, Stdio};
use std::task::Poll;

use millrace_client::{
    Batch, PullOptions, Record, Schema, Start, SubscribeOptions, TableEvent, TablePosition,
    TableReader, TableReaderOptions as Options, Version,
};
use serde_json::json;

use super::*;
use crate::durability::deployment::Process;

#[test]
fn a_cursor_retains_the_rows_at_its_version_and_no_older_snapshot() {
    with_node(async |node, db| {
        let table = db.table("t").await.unwrap();
        let mut versions = Vec::new();
        for round in ["1", "2", "3", "4"] {
            put(&db, &table, "a", round).await;
            node.cli(&["stream", "compact", "t"]);
            put(&db, &table, "b", round).await;
            versions.push(db.latest_version().await.unwrap());
            if round == "2" {
                db.mark_applied("c", &[table.stream()], versions[1]).await.unwrap();
            }
        }
        let rows_at = async |version| {
            let mut reader = db.read_tables(&["t"], Options::new().at(version).once()).await?;
            let (events, commit) = next_commit(&mut reader).await;
            assert_eq!((commit.version(), reader.next_event().await?), (version, None));
            Ok(events)
        };
        assert_eq!(code(rows_at(versions[0]).await), Code::Trimmed);
        for (version, round) in versions.iter().zip(1..).skip(1) {
            assert_eq!(rows_at(*version).await.unwrap(), format!("reset t; t a={round} b={round}"));
        }

        let pulled = api::pull(node, json!({"streams": ["t"], "consumer": "c", "with_rows": true}));
        let records = pulled.iter().flat_map(|of| of["records"].as_array().unwrap());
        let values = String::from_iter(records.map(|of| of["value"].as_str().unwrap()));
        assert_eq!((&*values, &pulled[0]["partial"]), ("1223344", &json!(true)));

        db.unsubscribe("c", &[table.stream()]).await.unwrap();
        node.cli(&["stream", "compact", "t"]);
        assert_eq!(code(rows_at(versions[2]).await), Code::Trimmed);
        assert_eq!(db.offsets(table.stream()).await.unwrap().start.0, 8);
    });
}

#[test]
fn a_subscription_with_rows_is_partial_until_its_cursor() {
    with_node(async |node, db| {
        let (table, events) = (db.table("t").await.unwrap(), db.stream("e").await.unwrap());
        put(&db, &table, "a", "1").await;
        node.cli(&["stream", "compact", "t"]);
        put(&db, &table, "b", "2").await;
        db.append(&events, "before").await.unwrap();
        let (streams, cursor) = ([table.stream(), &events], db.latest_version().await.unwrap());
        db.mark_applied("c", &streams, cursor).await.unwrap();
        db.append(&events, "after").await.unwrap();

        let options = SubscribeOptions::new().with_rows();
        let mut subscription = db.subscribe_with("c", &streams, options).await.unwrap();
        assert_eq!(subscription.whole_after(), cursor);
        assert_eq!(code(subscription.checkpoint(Version::ZERO).await), Code::Malformed);
        for expected in [("1", true), ("2", true), ("after", false)] {
            let Batch { records, may_be_partial, .. } = subscription.next_batch().await.unwrap();
            assert_eq!(
                (str::from_utf8(&records[0].record.value).unwrap(), may_be_partial),
                expected
            );
        }
    });
}

#[test]
fn rows_come_once_and_a_resumed_reader_has_the_old_ones() {
    with_node(async |node, db| {
        let (left, right) = (db.table("l").await.unwrap(), db.table("r").await.unwrap());
        for (key, value) in [("a", "0"), ("gone", "0"), ("b", "1")] {
            put(&db, &left, key, value).await;
        }
        node.cli(&["stream", "compact", "l"]);
        put(&db, &left, "a", "1").await;
        db.run(async |tx| tx.delete(&left, "gone")).await.unwrap();
        let open =
            async || db.read_tables(&["r", "l"], Options::new().consumer("c").old_rows()).await;
        let mut reader = open().await.unwrap();
        let (events, position) = next_commit(&mut reader).await;
        assert_eq!(events, "reset l; l a=1 b=1; reset r");
        let later = format!("1{position}").parse().unwrap();
        assert_eq!(code(reader.checkpoint(later).await), Code::FutureVersion);
        reader.checkpoint(position).await.unwrap();
        drop(reader);

        db.run(async |tx| {
            tx.put(&left, "a", "2")?;
            tx.delete(&left, "b")?;
            tx.delete(&left, "never")?;
            tx.put(&right, "c", "3")
        })
        .await
        .unwrap();
        put(&db, &left, "a", "4").await;
        node.cli(&["stream", "compact", "l"]);
        let mut reader = open().await.unwrap();
        assert_eq!(next_commit(&mut reader).await.0, "l a=1>2 b=1>; r c=3");
        assert_eq!(next_commit(&mut reader).await.0, "l a=2>4");
    });
}

#[test]
fn a_replacement_resets_only_its_table_and_repeats_no_schema_of_another() {
    with_node(async |_, db| {
        let schema =
            |columns: &str| format!("k int primary key{columns}").parse::<Schema>().unwrap();
        let kept = db.typed_table("kept", &schema("")).await.unwrap();
        let mut other = db.typed_table("other", &schema("")).await.unwrap();
        db.set_schema(kept.stream(), &schema(", a int")).await.unwrap();
        put(&db, &kept, "[1]", r#"{"k":1}"#).await;
        let open = async |position| {
            let options = Options::new().consumer("c").resume(position);
            db.read_tables(&["kept", "other"], options).await.unwrap()
        };
        let mut reader = open(TablePosition::default()).await;
        let (events, mut position) = next_commit(&mut reader).await;
        assert_eq!(events, r#"reset kept(k,a); kept [1]={"k":1}; reset other(k)"#);

        for is_running in [true, false] {
            db.run(async |tx| {
                tx.delete_table(&other).await?;
                tx.put(&tx.create_table("other", &schema(", b int")).await?, "[2]", r#"{"k":2}"#)
            })
            .await
            .unwrap();
            other = db.table("other").await.unwrap();
            if !is_running {
                reader = open(position).await;
            }
            let events;
            (events, position) = next_commit(&mut reader).await;
            assert_eq!(events, r#"reset other(k,b); other [2]={"k":2}"#);
        }

        db.set_schema(kept.stream(), &schema(", a int, c int")).await.unwrap();
        assert_eq!(next_commit(&mut reader).await.0, "alter kept(k,a,c)");
        db.run(async |tx| tx.truncate(&kept)).await.unwrap();
        assert_eq!(next_commit(&mut reader).await.0, "reset kept(k,a,c)");
    });
}

#[test]
fn stored_partial_puts_are_completed_in_every_shard() {
    with_node(async |node, db| {
        let table = db.table("t").await.unwrap();
        put(&db, &table, "[1]", r#"{"long":"x","n":0}"#).await;
        let after = db.latest_version().await.unwrap();
        let mut moved = Record::put("[2]", r#"{"n":1}"#);
        change::mark_partial(&mut moved, Some(b"[1]"));
        let (mut transaction, id) = (client::Transaction::new(), table.stream().id());
        transaction.record(id, &Record::delete("[1]")).record(id, &moved);
        node.client().await.commit(transaction).await.unwrap();

        let mut found = Vec::new();
        for index in 0..7 {
            let options = Options::new().after(after).shard(index, 7);
            found.push(next_commit(&mut db.read_tables(&["t"], options).await.unwrap()).await.0);
        }
        found.retain(|events| !events.is_empty());
        found.sort();
        assert_eq!(found, ["t [1]=", r#"t [2]={"long":"x","n":1}"#]);
    });
}

#[test]
fn a_table_of_many_events_is_shared_by_workers_and_merged() {
    with_node(async |_, db| {
        let (table, value) = (db.table("t").await.unwrap(), "x".repeat(10_000));
        for first in (0..1000).step_by(100) {
            let keys = first..first + 100;
            db.run(async |tx| {
                keys.clone().try_for_each(|key| tx.put(&table, format!("{key}"), &value))
            })
            .await
            .unwrap();
        }
        for after in [Version::ZERO, Version(1)] {
            let (mut counts, mut event_count) = (BTreeMap::<Bytes, u32>::new(), 0);
            for index in 0..2 {
                let options = Options::new().after(after).shard(index, 2).merge().once();
                let mut reader = db.read_tables(&["t"], options).await.unwrap();
                while let Some(event) = reader.next_event().await.unwrap() {
                    let TableEvent::Changes { changes, .. } = event else { continue };
                    assert!(changes.len() < 600, "an event of {} rows", changes.len());
                    changes.into_iter().for_each(|of| *counts.entry(of.key).or_default() += 1);
                    event_count += 1;
                }
            }
            assert!(event_count > 2 && counts.len() == 1000 && counts.values().all(|of| *of == 1));
        }
    });
}

#[test]
fn what_would_give_wrong_rows_is_refused() {
    with_node(async |_, db| {
        db.stream("e").await.unwrap();
        put(&db, &db.table("a").await.unwrap(), "k", "v").await;
        let version = db.latest_version().await.unwrap();
        let resuming = Options::new().consumer("c").after(version);
        for (names, options, expected) in [
            (&["missing"][..], Options::new(), Code::UnknownStream),
            (&[], Options::new(), Code::UnknownStream),
            (&["e"], Options::new(), Code::WrongKind),
            (&["a"], Options::new().shard(2, 2), Code::Malformed),
            (&["a"], Options::new().consumer("c").at(version), Code::Malformed),
            (&["a"], Options::new().at(Version::MAX), Code::FutureVersion),
            (&["a"], resuming.clone().resume(TablePosition::default()), Code::Malformed),
        ] {
            assert_eq!(code(db.read_tables(names, options).await), expected, "{names:?}");
        }
        assert_eq!(code(db.find("missing").await), Code::UnknownStream);

        put(&db, &db.table("a").await.unwrap(), "k", "w").await;
        db.typed_table("later", &"k int primary key".parse().unwrap()).await.unwrap();
        db.table("untyped").await.unwrap();
        let mut reader = db.read_tables(&["a", "later", "untyped"], resuming).await.unwrap();
        assert_eq!(next_commit(&mut reader).await.0, "a k=w; reset later(k); reset untyped");
    });
}

#[test]
fn a_position_of_other_tables_or_another_shard_starts_over() {
    with_node(async |_, db| {
        let (table, other) = (db.table("t").await.unwrap(), db.table("u").await.unwrap());
        put(&db, &other, "k", "v").await;
        for key in ["a", "b", "c", "d"] {
            put(&db, &table, key, "v").await;
        }
        for options in [Options::new(), Options::new().consumer("c")] {
            let read = async |names: &[&str], options: Options| {
                let mut reader = db.read_tables(names, options.once()).await.unwrap();
                let (events, position) = next_commit(&mut reader).await;
                // It fails without a consumer.
                let _ = reader.checkpoint(position).await;
                (events, position)
            };
            let (half, position) = read(&["t"], options.clone().shard(0, 2)).await;
            let resuming = options.clone().resume(position);
            assert_eq!(read(&["t"], resuming.clone().shard(0, 2)).await.0, "");
            let both = read(&["t", "u"], resuming.clone().shard(0, 2)).await.0;
            assert!(both.starts_with(&format!("{half}; reset u")), "{both}");
            for whole in [options, resuming] {
                assert_eq!(read(&["t"], whole).await.0, "reset t; t a=v b=v c=v d=v");
            }
        }
    });
}

#[test]
fn a_reader_commits_no_empty_table_whenever_a_replacement_interrupts_its_opening() {
    with_node(async |_, db| {
        let (schema, other) =
            (&"k int primary key".parse::<Schema>().unwrap(), db.table("u").await.unwrap());
        let replace = async || {
            let replacing = db.run(async |tx| {
                if let Some(old) = tx.table("t").await? {
                    tx.delete_table(&old).await?;
                }
                tx.put(&tx.create_table("t", schema).await?, "[1]", r#"{"k":1}"#)
            });
            replacing.await.unwrap();
            put(&db, &other, "k", "v").await;
        };
        replace().await;
        let options = Options::new().consumer("c").remote(None);
        let mut first = db.read_tables(&["t", "u"], options.clone()).await.unwrap();
        let resuming = options.resume(next_commit(&mut first).await.1);
        put(&db, &other, "k", "later").await;
        replace().await;
        for poll_count in 1.. {
            // With its cursors in place, opening it again commits nothing.
            drop(db.read_tables(&["t", "u"], resuming.clone()).await.unwrap());
            let mut opening = pin!(db.read_tables(&["t", "u"], resuming.clone()));
            let mut polls = 0..poll_count;
            let interrupted = poll_fn(|cx| match polls.next() {
                Some(_) => opening.as_mut().poll(cx).map(Some),
                None => Poll::Ready(None),
            });
            if interrupted.await.is_some() {
                assert!(poll_count > 5, "it has opened in {poll_count} steps");
                return;
            }
            replace().await;
            let events = next_commit(&mut opening.await.unwrap()).await.0;
            assert!(events.contains("t [1]="), "after {poll_count} steps: {events}");
        }
    });
}

#[test]
fn a_position_of_another_cluster_starts_over() {
    let mut position = TablePosition::default();
    for key in ["a", "b"] {
        with_node(async |_, db| {
            put(&db, &db.table("t").await.unwrap(), key, "v").await;
            let mut reader = db.read_tables(&["t"], Options::new().resume(position)).await.unwrap();
            let events;
            (events, position) = next_commit(&mut reader).await;
            assert_eq!(events, format!("reset t; t {key}=v"));
        });
    }
}

#[test]
fn the_command_checkpoints_the_last_commit_before_a_pause() {
    with_node(async |node, db| {
        let table = db.table("t").await.unwrap();
        let mut read = Command::new(tests::binary());
        read.args(["table", "read", "t", "--follow", "--consumer=c", "--resume=", "--dir"]);
        let _reader = Process(read.arg(node.directory()).stdout(Stdio::null()).spawn().unwrap());
        let client = node.client().await;
        let cursors =
            async || client.handle().retention(table.stream().id()).await.unwrap().cursors;
        tests::eventually("the cursor", async || cursors().await.contains_key("c")).await;
        for key in ["a", "b", "c"] {
            put(&db, &table, key, "v").await;
        }
        db.wait_applied("c", &[table.stream()], db.latest_version().await.unwrap()).await.unwrap();
    });
}

#[test]
fn a_table_that_is_replaced_before_its_old_rows_are_read_is_reset() {
    with_node(async |node, db| {
        let (table, other) = (db.table("t").await.unwrap(), db.table("u").await.unwrap());
        let after = db.latest_version().await.unwrap();
        put(&db, &other, "first", "1").await;
        put(&db, &table, "old", "1").await;
        let options = Options::new().consumer("c").after(after).old_rows();
        let mut reader = db.read_tables(&["t", "u"], options).await.unwrap();
        assert_eq!(next_commit(&mut reader).await.0, "u first=1");
        node.cli(&["stream", "delete", "t", "--force", "--yes"]);
        put(&db, &db.table("t").await.unwrap(), "new", "2").await;
        assert_eq!(next_commit(&mut reader).await.0, "reset t; t new=2");
    });
}

#[test]
fn the_rows_at_each_version_are_found_among_many_snapshots() {
    with_node(async |node, db| {
        let (table, client) = (db.table("t").await.unwrap(), node.client().await);
        let mut versions = Vec::new();
        db.mark_applied("c", &[table.stream()], Version::ZERO).await.unwrap();
        for round in 0..40 {
            put(&db, &table, "k", &round.to_string()).await;
            versions.push(db.latest_version().await.unwrap());
            client.compact_stream(table.stream().id()).await.unwrap();
        }
        for (round, version) in versions.into_iter().enumerate().step_by(3) {
            db.mark_applied("c", &[table.stream()], version).await.unwrap();
            client.compact_stream(table.stream().id()).await.unwrap();
            assert_eq!(db.offsets(table.stream()).await.unwrap().start.0, round as u64 + 1);
            let mut reader = db.read_tables(&["t"], Options::new().at(version)).await.unwrap();
            let (events, position) = next_commit(&mut reader).await;
            assert_eq!((events, position.version()), (format!("reset t; t k={round}"), version));
        }
    });
}

#[test]
fn a_long_pull_holds_its_rows_until_it_ends() {
    with_node(async |node, db| {
        let (table, value) = (db.table("t").await.unwrap(), "x".repeat(600_000));
        let write_all = async |value: &str| {
            for key in ["a", "b", "c", "d", "e", "f"] {
                put(&db, &table, key, value).await;
            }
            node.cli(&["stream", "compact", "t"]);
        };
        write_all(&value).await;
        let mut pull =
            db.pull(&[table.stream()], PullOptions::new().start(Start::Oldest)).await.unwrap();
        // The time after which a scan counts as long.
        tokio::time::sleep(Duration::from_secs(10)).await;
        let mut count = pull.next_batch().await.unwrap().unwrap().records.len();
        write_all("new").await;
        while let Some(batch) = pull.next_batch().await.unwrap() {
            assert!(batch.records.iter().all(|of| of.record.value == value));
            count += batch.records.len();
        }
        let retention = node.client().await.handle().retention(table.stream().id()).await.unwrap();
        assert_eq!((count, retention.cursors.len()), (6, 0));
    });
}

#[test]
fn a_new_reader_outlasts_the_first_trim_of_its_table() {
    with_node(async |node, db| {
        let table = db.table("t").await.unwrap();
        db.mark_applied("c", &[table.stream()], db.latest_version().await.unwrap()).await.unwrap();
        for _ in 0..20 {
            put(&db, &table, "a", &"x".repeat(600_000)).await;
        }
        put(&db, &table, "a", "last").await;
        // The cursor delays the trim, as the snapshot's first minute does.
        node.cli(&["stream", "compact", "t"]);
        let mut reader = db.read_tables(&["t"], Options::new().once()).await.unwrap();
        db.unsubscribe("c", &[table.stream()]).await.unwrap();
        node.cli(&["stream", "compact", "t"]);
        assert_eq!(db.offsets(table.stream()).await.unwrap().start.0, 21);
        assert_eq!(next_commit(&mut reader).await.0, "reset t; t a=last");
    });
}

#[test]
fn the_api_and_the_command_format_the_same_events_and_share_positions() {
    with_node(async |node, db| {
        let table = db.table("t").await.unwrap();
        put(&db, &table, "a", "1").await;
        let first = api::read_tables(node, json!({"tables": ["t"], "consumer": "api"}));
        let changes = json!({"changes": {"table": "t", "rows": [{"key": "a", "row": "1"}]}});
        assert_eq!(first[..2], [json!({"reset_table": {"table": "t"}}), changes]);
        let commit = &first[2]["commit"];
        assert_eq!((&commit["cursor"], &commit["done"]), (&json!("api"), &json!(true)));

        db.run(async |tx| tx.delete(&table, "a")).await.unwrap();
        let position = commit["position"].as_str().unwrap();
        let read = ["table", "read", "t", "--old-rows", "--consumer=cli", "--resume", position];
        let printed = node.cli(&read).json();
        assert_eq!(
            printed[0],
            json!({"event": "delete", "table": "t", "key": "a", "old_row": "1"})
        );
        let last = printed.last().unwrap();
        let request = json!({"tables": ["t"], "consumer": "api", "resume": last["position"]});
        assert!(api::read_tables(node, request).iter().all(|of| of["commit"].is_object()));

        // A client that resumes by itself may not have stored that commit yet.
        let retention = node.client().await.handle().retention(table.stream().id()).await.unwrap();
        let cursors = ["api", "cli"].map(|name| retention.cursors[name].through.0);
        assert_eq!(cursors, [0, last["version"].as_u64().unwrap()]);
    });
}

#[test]
fn a_temporary_cursor_expires_and_prevents_no_deletion() {
    with_node(async |node, db| {
        let (table, client) = (db.table("t").await.unwrap(), node.client().await);
        put(&db, &table, "k", "v").await;
        node.cli(&["stream", "compact", "t"]);
        let hour = 3_600_000;
        for (consumer, lease_ms) in
            [("scan-long", hour), ("scan-short", 1), ("scan-own", hour), ("scan-own", 0)]
        {
            api::pull(node, json!({"streams": ["t"], "consumer": consumer, "lease_ms": lease_ms}));
        }
        let retention = async || client.handle().retention(table.stream().id()).await.unwrap();
        tests::eventually("the expiry", async || retention().await.cursors.len() == 2).await;
        let count = async || {
            client
                .list_retention()
                .await
                .unwrap()
                .into_iter()
                .map(|(_, of)| of.cursors.len())
                .sum::<usize>()
        };
        tests::eventually("the end of its snapshot cursor", async || count().await == 4).await;
        let described = api::call(node, "describe-stream", json!({"name": "t"}));
        let leases = [0, 1].map(|index| described["cursors"][index]["lease_ms"].is_null());
        assert_eq!(leases, [false, true]);
        let delete = ["stream", "delete", "t"];
        assert!(node.try_cli(&delete).stderr.contains("scan-own"));
        db.unsubscribe("scan-own", &[table.stream()]).await.unwrap();
        node.cli(&delete);
    });
}

#[test]
fn of_the_readers_in_a_large_version_of_a_snapshot_the_later_ones_are_refused() {
    with_node(async |node, db| {
        let (table, value) = (db.table("t").await.unwrap(), "x".repeat(100_000));
        let write = db
            .run(async |tx| (0..300).try_for_each(|key| tx.put(&table, key.to_string(), &*value)));
        write.await.unwrap();
        node.cli(&["stream", "compact", "t"]);
        let mut limits = millrace_client::Limits::default();
        limits.version_bytes_max = 4 << 20;
        let db = Database::on_client(node.client().await, limits).await.unwrap();
        let table = db.find("t").await.unwrap();
        let read = async || {
            let mut pull = db.pull(&[&table], PullOptions::new()).await.unwrap();
            pull.next_batch()
                .await
                .map(|batch| batch.unwrap().records.len())
                .map_err(|error| error.code())
        };
        let both = <[_; 2]>::from(tokio::join!(read(), read()));
        assert!(both.contains(&Ok(300)) && both.contains(&Err(Code::Overloaded)), "{both:?}");
        assert_eq!(read().await, Ok(300));
    });
}

#[test]
fn a_pull_holds_a_large_version_of_the_log_until_it_reads_on() {
    with_node(async |node, db| {
        let stream = db.stream("s").await.unwrap();
        db.append(&stream, vec![0; 3 << 20]).await.unwrap();
        let mut limits = millrace_client::Limits::default();
        limits.version_bytes_max = 4 << 20;
        let db = Database::on_client(node.client().await, limits).await.unwrap();
        let stream = db.find("s").await.unwrap();
        let pull = async || db.pull(&[&stream], PullOptions::new()).await.unwrap();
        let mut first = pull().await;
        assert!(first.next_batch().await.unwrap().is_some());
        assert_eq!(code(pull().await.next_batch().await), Code::Overloaded);
        assert!(first.next_batch().await.unwrap().is_none());
        assert!(pull().await.next_batch().await.unwrap().is_some());
    });
}

#[test]
fn a_reader_counts_its_version_until_it_has_returned_all_events() {
    with_node(async |_, db| {
        let (table, value) = (db.table("t").await.unwrap(), "x".repeat(100_000));
        let mut reader = db.read_tables(&["t"], Options::new()).await.unwrap();
        next_commit(&mut reader).await;
        let write = db
            .run(async |tx| (0..200).try_for_each(|key| tx.put(&table, key.to_string(), &*value)));
        write.await.unwrap();
        reader.next_event().await.unwrap();
        assert!(reader.held_bytes() > 200 * value.len());
        next_commit(&mut reader).await;
        assert_eq!(reader.held_bytes(), 0);
    });
}

#[test]
fn a_reader_fails_if_its_file_outgrows_the_limit_and_frees_it() {
    with_node(async |node, db| {
        let (large, value) = (db.table("large").await.unwrap(), "x".repeat(500_000));
        for key in 0..40 {
            put(&db, &large, &key.to_string(), &value).await;
        }
        put(&db, &db.table("small").await.unwrap(), "k", &value).await;
        let mut limits = millrace_client::Limits::default();
        limits.reader_files_bytes_max = 16 << 20;
        let db = Database::on_client(node.client().await, limits).await.unwrap();
        let mut reader = db.read_tables(&["large"], Options::new()).await.unwrap();
        assert_eq!(code(reader.next_event().await), Code::LimitExceeded);
        let mut reader = db.read_tables(&["small"], Options::new()).await.unwrap();
        assert!(next_commit(&mut reader).await.0.len() > value.len());
    });
}

/// The events through the next commit as text, and its position.
pub(crate) async fn next_commit(reader: &mut TableReader) -> (String, TablePosition) {
    let columns = |schema: Option<&Schema>| {
        let names =
            schema.map(|of| Vec::from_iter(of.columns.iter().map(|of| &*of.name)).join(","));
        names.map(|names| format!("({names})")).unwrap_or_default()
    };
    let text = |bytes: &Bytes| String::from_utf8_lossy(bytes).into_owned();
    let mut events = Vec::new();
    loop {
        events.push(match reader.next_event().await.unwrap().unwrap() {
            TableEvent::Commit(position) => return (events.join("; "), position),
            TableEvent::Reset { table, schema, .. } => {
                format!("reset {table}{}", columns(schema.as_deref()))
            }
            TableEvent::Alter { table, schema, .. } => {
                format!("alter {table}{}", columns(Some(&schema)))
            }
            TableEvent::Changes { table, changes, .. } => {
                let changes = changes.iter().map(|of| {
                    let old = of.old_row.as_ref().map(|old| text(old) + ">").unwrap_or_default();
                    format!(
                        " {}={old}{}",
                        text(&of.key),
                        of.row.as_ref().map(text).unwrap_or_default()
                    )
                });
                format!("{table}{}", String::from_iter(changes))
            }
            other => panic!("{other:?}"),
        });
    }
}
