//! Tables that the node serves, and rows that expire. `scripts/interop large_table` adds kills and damage.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use common::message::{ReadRows, RowQuery};
use common::transport::tls::DEVELOPMENT_NAME;
use futures_util::future::try_join_all;
use millrace_client::{RunOptions, Version};
use tests::{Cluster, Roles};

use super::*;

/// It can hold no table, so a read fails unless the node serves it.
async fn remote(node: &Node) -> (Database, Table) {
    remote_at(Config::local(node.directory())).await
}

async fn remote_at(mut config: Config) -> (Database, Table) {
    (config.limits.timeout, config.limits.table_bytes_max) = (HANG, 10_000);
    let db = Database::connect(config).await.unwrap();
    let table = db.table("t").await.unwrap();
    db.run(async |tx| tx.put(&table, "~", vec![0; 20_000])).await.unwrap();
    (db, table)
}

#[test]
fn remote_reads_keep_their_version_and_conflict() {
    with_node(async |node, _| {
        let (db, table) = remote(node).await;
        put(&db, &table, "a1", "old").await;
        let seen = std::sync::Mutex::new(Vec::new());
        db.run(async |tx| {
            if tx.get(&table, "a2").await?.is_none() {
                put(&db, &table, "a1", "new").await;
                put(&db, &table, "a2", "new").await;
            }
            tx.put(&table, "a3", "own")?;
            let rows = tx.scan(&table, Range::prefix("a").reverse()).await?;
            seen.lock().unwrap().push(shown(&rows));
            Ok(())
        })
        .await
        .unwrap();
        assert_eq!(*seen.lock().unwrap(), ["a3=own a1=old", "a3=own a2=new a1=new"]);
    });
}

#[test]
fn many_keys_share_a_request_unless_the_node_is_older() {
    with_node(async |node, _| {
        let (db, table) = remote(node).await;
        let keys = Vec::from_iter((0..2000).map(|key| (key * 7 % 1500).to_string()));
        let stored = |key: &String| key.ends_with('3').then(|| Bytes::from(key.clone()));
        let rows = Vec::from_iter(keys.iter().filter_map(|key| Some((key, stored(key)?))));
        db.run(async |tx| rows.iter().try_for_each(|(key, value)| tx.put(&table, key, value)))
            .await
            .unwrap();
        for (is_older, request_count) in [(false, 2), (true, 1996)] {
            let (session, requests) = (db.session().clone(), Arc::new(AtomicUsize::new(0)));
            let counted = requests.clone();
            db.set_row_source(Arc::new(move |mut read| {
                counted.fetch_add(1, Ordering::Relaxed);
                if is_older {
                    read.query.further_keys.clear();
                }
                let session = session.clone();
                Box::pin(async move { session.read_rows(read).await })
            }));
            let tx = &mut db.attempts(RunOptions::new());
            let tx = tx.begin().await.unwrap();
            tx.put(&table, "0", "own").unwrap();
            tx.delete(&table, "63").unwrap();
            let expected = keys.iter().map(|key| match &**key {
                "0" => Some("own".into()),
                "63" => None,
                _ => stored(key),
            });
            assert_eq!(tx.get_many(&table, &keys).await.unwrap(), Vec::from_iter(expected));
            assert_eq!(requests.load(Ordering::Relaxed), request_count);
        }
    });
}

#[test]
fn large_rows_of_many_keys_come_in_several_responses() {
    with_node(async |node, _| {
        let (db, table) = remote(node).await;
        let keys = ["~", "none", "~"].repeat(100);
        let values = db.run(async |tx| tx.get_many(&table, &keys).await).await.unwrap();
        let lengths = Vec::from_iter(values.iter().map(|value| value.as_ref().map(Bytes::len)));
        assert_eq!(lengths, [Some(20_000), None, Some(20_000)].repeat(100));
        let keys = [vec![b'x'; 60_000], b"~".to_vec()];
        let values = db.run(async |tx| tx.snapshot().get_many(&table, &keys).await).await.unwrap();
        assert_eq!(Vec::from_iter(values.iter().map(Option::is_some)), [false, true]);
    });
}

#[test]
fn more_reads_than_a_commit_can_declare_still_conflict() {
    with_node(async |node, _| {
        let (db, table) = remote(node).await;
        let count = common::Knobs::default().transaction_ranges_max + 1;
        let keys = Vec::from_iter((0..count).map(|key| format!("{key:06}")));
        for (written, commits) in
            [("a", true), ("000000", false), ("054321", false), ("100000", false)]
        {
            let mut attempts = db.attempts(RunOptions::new());
            let tx = attempts.begin().await.unwrap();
            tx.get_many(&table, &keys).await.unwrap();
            put(&db, &table, written, "").await;
            let committed = attempts.finish(tx.put(&table, "b", "")).await.unwrap();
            assert_eq!(committed.is_some(), commits, "{written}");
        }
    });
}

#[test]
fn a_late_read_advances_its_transaction_only_if_the_closure_cannot_tell() {
    with_node(async |node, _| {
        let (db, table) = remote(node).await;
        let client = node.client().await;
        for case in ["unchanged", "changed", "snapshot", "version", "lock", "late lock"] {
            let mut attempts = db.attempts(RunOptions::new());
            let tx = attempts.begin().await.unwrap();
            let first = if case == "snapshot" { tx.snapshot() } else { tx.clone() };
            assert_eq!(first.get(&table, case).await.unwrap(), None);
            match case {
                "changed" => put(&db, &table, case, "").await,
                "version" => drop(tx.read_version().await.unwrap()),
                "lock" => tx.read_lock("l").unwrap(),
                _ => {}
            }
            let old = ReadRows::new(
                table.stream().id(),
                db.latest_version().await.unwrap(),
                RowQuery::key(b"new"),
            );
            put(&db, &table, "new", case).await;
            // Until the node has dropped the version for lack of memory.
            while client.handle().read_rows(old.clone()).await.is_ok() {
                db.run(async |tx| tx.put(&table, "~", vec![0; 900_000])).await.unwrap();
            }
            let (got, scanned) =
                tokio::join!(tx.get(&table, "new"), tx.scan(&table, Range::prefix("n")));
            match case {
                "unchanged" => {
                    assert_eq!(got.unwrap().unwrap(), case);
                    assert_eq!(shown(&scanned.unwrap()), "new=unchanged");
                    assert!(attempts.finish(tx.put(&table, case, "")).await.unwrap().is_some());
                }
                "late lock" => {
                    assert_eq!((got.is_ok(), code(tx.read_lock("l"))), (true, Code::TooOld))
                }
                _ => assert_eq!([code(got), code(scanned)], [Code::TooOld; 2], "{case}"),
            }
        }
    });
}

#[test]
fn a_table_that_is_idle_after_a_large_commit_does_not_lag() {
    with_node(async |node, _| {
        let (db, table) = remote(node).await;
        assert_eq!(db.run(async |tx| tx.get(&table, "k").await).await.unwrap(), None);
        db.run(async |tx| tx.put(&table, "~", vec![0; 900_000])).await.unwrap();
        // A lag shows only after half a second.
        tokio::time::sleep(Duration::from_secs(2)).await;
        tests::wait_until(|| {
            let status = node.cli(&["status"]).one_json();
            status["lagging_tables"].as_array().into_iter().flatten().all(|of| of["lag_ms"] == 0)
        });
    });
}

#[test]
fn a_read_of_a_future_version_does_not_hold_up_others() {
    with_node(async |node, _| {
        let ((db, table), client) = (remote(node).await, node.client().await);
        let future = ReadRows::new(table.stream().id(), Version(1 << 60), RowQuery::key(b"k"));
        let other = db.stream("other").await.unwrap();
        let others = async {
            for _ in 0..20 {
                // Only a watermark brings the node to the next read version.
                db.append(&other, "").await.unwrap();
                assert_eq!(db.run(async |tx| tx.get(&table, "k").await).await.unwrap(), None);
            }
        };
        tokio::select! {
                        biased;
                        rows = client.handle().read_rows(future) => panic!("it has ended first: {rows:?}"),
                        () = others => {}
        }
    });
}

#[test]
fn either_server_of_a_table_is_enough() {
    let directory = tempfile::tempdir().unwrap();
    let cluster = Cluster::serving(directory.path(), Roles::all(2));
    run(async {
        for node in [1, 2] {
            let config = Config::new(cluster.addresses(), directory.path().join("tls/ca.pem"));
            let config = config.server_name(DEVELOPMENT_NAME);
            let (db, table) = remote_at(config.clone()).await;
            // A file is in the way of the table's directory.
            let tables = cluster.node_directory(node).join("tables");
            std::fs::create_dir_all(&tables).unwrap();
            std::fs::write(tables.join(table.stream().id().0.to_string()), "").unwrap();
            // Each client starts at a server of its own choice.
            for value in ["1", "2"].repeat(12) {
                let (db, table) = remote_at(config.clone()).await;
                put(&db, &table, "k", value).await;
                assert_eq!(
                    db.run(async |tx| tx.get(&table, "k").await).await.unwrap().unwrap(),
                    value
                );
            }
            db.delete(table.stream()).await.unwrap();
        }
        assert!([1, 2].iter().all(|node| cluster.stderr(*node).contains("table_cache")));
    });
}

#[test]
fn deleting_a_table_ends_its_reads_and_removes_its_files() {
    with_node(async |node, _| {
        let (db, table) = remote(node).await;
        let get = async || db.run(async |tx| tx.get(&table, "k").await).await;
        assert_eq!(get().await.unwrap(), None);
        let files = node.directory().join(format!("tables/{}", table.stream().id().0));
        assert!(files.exists());
        node.cli(&["stream", "delete", "t"]);
        assert_eq!(code(get().await), Code::UnknownStream);
        tests::wait_until(|| !files.exists());
    });
}

#[test]
fn rows_expire_only_at_the_age_of_their_table() {
    with_node(async |node, db| {
        let mut tables = Vec::new();
        for (name, ages) in [
            ("never", ["--after=1s", "--never"]),
            ("later", ["--after=1s", "--after=1h"]),
            ("soon", ["--after=1h", "--after=1s"]),
        ] {
            let table = tables.push_mut(db.table(name).await.unwrap());
            for age in ages {
                node.cli(&["table", "expire", name, age]);
            }
            // More than one pass deletes.
            let count = if name == "soon" { 70_000 } else { 5000 };
            db.run(async |tx| (0..count).try_for_each(|key| tx.put(table, key.to_string(), "")))
                .await
                .unwrap();
        }
        while db.offsets(tables[2].stream()).await.unwrap().end.0 < 2 * 70_000 {
            tokio::time::sleep(Duration::from_millis(200)).await;
        }
        assert_eq!(rows(&db, &tables[2]).await, "");
        for kept in &tables[..2] {
            assert_eq!(db.offsets(kept.stream()).await.unwrap().end.0, 5000);
        }
    });
}

#[test]
fn a_client_stops_replaying_a_busy_table_and_loads_it_again_once_it_is_quiet() {
    with_node(async |node, db| {
        let reader = Database::connect(Config::local(node.directory())).await.unwrap();
        let (written, read) = (db.table("t").await.unwrap(), reader.table("t").await.unwrap());
        let get = async |keys: &[&str]| {
            reader.run(async |tx| tx.get_many(&read, keys).await).await.unwrap()
        };
        let keep_busy = async || {
            for round in 0..30_u8 {
                db.run(async |tx| {
                    (0..500).try_for_each(|key| tx.put(&written, key.to_string(), [round]))
                })
                .await
                .unwrap();
                assert_eq!(get(&["none", "7"]).await, [None, Some(vec![round].into())]);
                assert!(round > 3 || read.memory_bytes() > 0);
            }
            assert_eq!(read.memory_bytes(), 0);
        };
        keep_busy().await;
        let each = reader.run(async |tx| try_join_all((0..650).map(|_| tx.get(&read, "7"))).await);
        assert_eq!(each.await.unwrap(), vec![Some(vec![29].into()); 650]);
        assert!(read.memory_bytes() > 0, "a transaction with many reads loads it");
        keep_busy().await;
        for _ in 0..45 {
            assert_eq!(
                reader.run(async |tx| tx.scan(&read, Range::all()).await).await.unwrap().len(),
                500
            );
        }
        assert!(read.memory_bytes() > 0);
    });
}

#[test]
fn a_read_replays_a_bulk_load_only_for_an_open_transaction() {
    let directory = tempfile::tempdir().unwrap();
    let node = Node::start(directory.path(), &["--knob", "pull_bytes_max=65536"]);
    run(async {
        let mut config = Config::local(node.directory());
        config.limits.table_load_bytes_max = 1 << 20;
        let (db, reader) = (connect(&node).await, Database::connect(config).await.unwrap());
        for (name, is_needed) in [("t", false), ("needed", true)] {
            let (written, read) =
                (db.table(name).await.unwrap(), reader.table(name).await.unwrap());
            put(&db, &written, "first", "v").await;
            let mut attempts = reader.attempts(RunOptions::new());
            let first = attempts.begin().await.unwrap().get(&read, "first").await;
            assert_eq!(first.unwrap().unwrap(), "v");
            assert!(read.memory_bytes() > 0);
            let _open = is_needed.then_some(attempts);
            for batch in 0..40 {
                let keys = || (0..2000).map(|row| format!("{batch}.{row}"));
                let write =
                    db.run(async |tx| keys().try_for_each(|key| tx.put(&written, key, "v")));
                write.await.unwrap();
            }
            let last = reader.run(async |tx| tx.get(&read, "39.1999").await).await;
            assert_eq!(last.unwrap().unwrap(), "v");
            assert_eq!(read.memory_bytes() > 0, is_needed);
        }
    });
}
