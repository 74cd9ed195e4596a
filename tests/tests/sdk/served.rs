//! Tables that the node serves, and rows that expire. `scripts/interop large_table` adds kills and damage.

use std::time::Duration;

use common::message::{ReadRows, RowQuery};
use common::transport::tls::DEVELOPMENT_NAME;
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
        assert_eq!(get(&["7"; 650]).await, vec![Some(vec![29].into()); 650]);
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
