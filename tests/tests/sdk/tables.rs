//! Rows, limits, compaction and `millrace table`.

use std::time::Duration;

use client::RecordRun;
use client::snapshot::{self, Snapshot, TableCompactor};
use common::ages::VersionAges;
use common::record::{Op, decode_records};
use millrace_client::{Offset, Retention, Transaction};

use super::*;

#[test]
fn a_transaction_reads_its_own_writes() {
    with_node(async |_, db| {
        let table = db.table("t").await.unwrap();
        for key in ["", "a", "b", "c", "d"] {
            put(&db, &table, key, "old").await;
        }
        let changed = db.run(async |tx| {
            tx.delete(&table, "a")?;
            tx.put(&table, "bb", "")?;
            tx.put(&table, "d", "new")?;
            assert_eq!(tx.get(&table, "a").await?, None);
            assert_eq!(
                shown(&tx.scan(&table, Range::starting_at("a").limit(2)).await?),
                "b=old bb="
            );
            assert_eq!(
                shown(&tx.scan(&table, Range::all().reverse().limit(2)).await?),
                "d=new c=old"
            );
            tx.delete_range(&table, Range::prefix("b")).await
        });
        assert_eq!(changed.await.unwrap(), 2);
        assert_eq!(rows(&db, &table).await, "=old c=old d=new");
    });
}

#[test]
fn the_node_compacts_and_memory_follows_the_live_rows() {
    with_node(async |node, db| {
        let (table, client) = (db.table("t").await.unwrap(), node.client().await);
        let idle = connect(node).await;
        let idle_table = idle.table("t").await.unwrap();
        assert_eq!(rows(&idle, &idle_table).await, "");
        put(&db, &table, "old", "kept").await;
        for _ in 0..40 {
            put(&db, &table, "k", &"x".repeat(10_000)).await;
            rows(&db, &table).await;
        }
        assert!(table.memory_bytes() < 30_000, "{}", table.memory_bytes());
        while Snapshot::latest(client.handle(), table.stream().id()).await.unwrap().is_none() {
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
        put(&db, &table, "k", "last").await;
        // Trims at once, past the idle reader.
        client.compact_stream(table.stream().id()).await.unwrap();
        assert_eq!(db.offsets(table.stream()).await.unwrap(), Offset(42)..Offset(42));
        node.kill();
        node.start_again();
        assert_eq!(rows(&idle, &idle_table).await, "k=last old=kept");
    });
}

#[test]
fn nothing_but_deletion_removes_rows() {
    with_node(async |node, db| {
        let table = db.table("t").await.unwrap();
        put(&db, &table, "k", "v").await;
        assert_eq!(code(db.trim(table.stream(), Offset(1)).await), Code::SystemStream);
        assert_eq!(code(db.retain(table.stream(), Retention::Bytes(1)).await), Code::SystemStream);
        assert_eq!(code(db.stream("t").await), Code::WrongKind);
        assert_eq!(rows(&db, &table).await, "k=v");
        node.cli(&["stream", "delete", "t"]);
        assert_eq!(code(db.run(async |tx| tx.get(&table, "k").await).await), Code::UnknownStream);
        assert_eq!(rows(&db, &db.table("t").await.unwrap()).await, "");
    });
}

#[test]
fn a_bulk_write_commits_and_a_reader_names_its_limit() {
    with_node(async |node, db| {
        let table = db.table("t").await.unwrap();
        let count = common::Knobs::default().transaction_ranges_max + 1;
        db.run(async |tx| (0..count).try_for_each(|key| tx.put(&table, key.to_string(), "v")))
            .await
            .unwrap();
        let served = node.cli(&["table", "get", "t", "7", "--table-bytes-max", "100000"]);
        assert_eq!(served.one_json()["value"], "v");
        let refused =
            node.try_cli(&["table", "scan", "t", "--table-bytes-max", "100000"]).with_code(3);
        assert!(refused.stderr.contains("225 table_too_large"), "{}", refused.stderr);
        let value = vec![0; 1 << 20];
        let endless = db.run(async |tx| (0..).try_for_each(|_| tx.put(&table, "k", &value))).await;
        assert_eq!(code(endless), Code::TransactionTooLarge);
        assert_eq!(db.offsets(table.stream()).await.unwrap().end, Offset(count));
    });
}

#[test]
fn the_command_line_reads_and_writes_rows() {
    with_node(async |node, db| {
        let directory = node.directory().to_str().unwrap();
        let cli = |line: &str, code| {
            let args: Vec<&str> =
                ["table"].into_iter().chain(line.split(' ')).chain(["--dir", directory]).collect();
            tests::millrace(&args).with_code(code)
        };
        assert!(cli("put t a 1", 3).stderr.contains("no table is named \"t\""));
        for line in ["create t", "put t a -1", "put t b 2", "put t c 3", "delete t c"] {
            cli(line, 0);
        }
        cli("create t", 3);
        let table = db.table("t").await.unwrap();
        db.run(async |tx| tx.put(&table, "bb", b"\x1b\xff")).await.unwrap();
        assert_eq!(cli("get t a", 0).stdout, "-1\n");
        assert_eq!(cli("get t c", 1).stdout, "");
        assert_eq!(cli("scan t --prefix b", 0).stdout, "b = 2\nbb = \\x1b\\xff\n");
        assert_eq!(cli("scan t --to bb --reverse --limit 1", 0).stdout, "b = 2\n");
        assert_eq!(cli("get t bb -o json", 0).one_json()["value_base64"], "G/8=");
    });
}

#[test]
fn a_large_table_gets_a_snapshot_only_if_that_frees_space() {
    with_node(async |node, db| {
        let (table, client) = (db.table("t").await.unwrap(), node.client().await);
        let write = async |keys: std::ops::Range<u32>| {
            let put = |tx: &Transaction, key: u32| tx.put(&table, key.to_string(), [7; 1000]);
            db.run(async |tx| keys.clone().try_for_each(|key| put(&tx, key))).await.unwrap();
        };
        let (mut compactor, ages) = (TableCompactor::default(), VersionAges::default());
        let mut snapshot_rows = async || {
            // An estimate takes two passes, and the node's own compaction may win.
            for _ in 0..2 {
                drop(compactor.pass(client.handle(), &ages).await.unwrap());
            }
            let snapshot = Snapshot::latest(client.handle(), table.stream().id()).await.unwrap();
            snapshot.map(|snapshot| snapshot.record_count)
        };
        for keys in [0..5000, 5000..10_000, 0..1000] {
            write(keys).await;
            assert_eq!(snapshot_rows().await, None);
        }
        write(0..5000).await;
        while snapshot_rows().await.is_none() {
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
        assert_eq!(snapshot_rows().await, Some(10_000));
    });
}

#[test]
fn deletes_stay_in_snapshots_until_a_reader_has_passed_them() {
    with_node(async |node, db| {
        let (table, client) = (db.table("t").await.unwrap(), node.client().await);
        db.run(async |tx| tx.put(&table, "gone", "")).await.unwrap();
        db.run(async |tx| tx.delete(&table, "gone")).await.unwrap();
        let (mut compactor, mut ages) = (TableCompactor::default(), VersionAges::default());
        (compactor.dirty_bytes_min, compactor.trim_delay) = (0, Duration::ZERO);
        compactor.tombstone_retention = Duration::ZERO;
        let mut now = common::Time(0);
        for (reader_offset, delete_count) in [(Some(Offset(1)), 1), (None, 0)] {
            for _ in 0..4 {
                for _ in 0..3 {
                    db.run(async |tx| tx.put(&table, "kept", "x".repeat(1000))).await.unwrap();
                }
                now = now.plus(Duration::from_secs(60));
                ages.observe(now, db.latest_version().await.unwrap());
                let pass = compactor.pass_for_readers(client.handle(), &ages, |_| reader_offset);
                assert!(pass.await.unwrap().is_empty());
            }
            let count = |count: &mut usize, run: &RecordRun| {
                let records = decode_records(&run.encoded).unwrap();
                *count += records.iter().filter(|record| record.op == Op::Delete).count();
                Ok(())
            };
            let loaded = snapshot::load(client.handle(), &[table.stream().id()], count).await;
            assert_eq!(loaded.unwrap().0, delete_count);
        }
    });
}

#[test]
fn concurrent_compactions_all_succeed() {
    with_node(async |node, db| {
        let (table, client) = (db.table("t").await.unwrap(), node.client().await);
        let id = table.stream().id();
        for count in 1..4 {
            put(&db, &table, &count.to_string(), "v").await;
            let (one, other) = tokio::join!(client.compact_stream(id), client.compact_stream(id));
            assert_eq!([one, other].map(|of| of.unwrap().unwrap().record_count), [count; 2]);
        }
    });
}
