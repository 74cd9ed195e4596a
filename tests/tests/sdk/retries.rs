//! The retry loop under contention and errors.

use std::cell::Cell;
use std::time::Duration;

use client::snapshot::{Compaction, compact};
use futures_util::future::{join, join_all};
use millrace_client::{Conflict, Error, Offset, RunOptions, Transaction, Version};

use super::*;

async fn increment(tx: Transaction, table: &Table) -> Result<u64> {
    let next = number(tx.get(table, "hot").await?) + 1;
    tx.put(table, "hot", next.to_string()).map(|()| next)
}

#[test]
fn every_caller_on_a_hot_key_commits_once() {
    with_node(async |node, _| {
        let mut callers = Vec::new();
        for db in join_all((0..4).map(|_| connect(node))).await {
            let table = db.table("t").await.unwrap();
            callers.extend((0..50).map(|_| {
                let (db, table) = (db.clone(), table.clone());
                tokio::spawn(async move { db.run(|tx| increment(tx, &table)).await.unwrap() })
            }));
        }
        let mut values: Vec<u64> =
            join_all(callers).await.into_iter().map(Result::unwrap).collect();
        values.sort_unstable();
        assert_eq!(values, Vec::from_iter(1..=200));
    });
}

#[test]
fn a_slow_transaction_commits_beside_a_fast_process() {
    with_node(async |node, db| {
        let other = connect(node).await;
        let (table, other_table) = (db.table("t").await.unwrap(), other.table("t").await.unwrap());
        let (is_done, mut count) = (Cell::new(false), 1);
        let fast = async {
            while !is_done.get() {
                other.run(|tx| increment(tx, &other_table)).await.unwrap();
                count += 1;
            }
        };
        let slow = async {
            let committed = db.run(async |tx| {
                increment(tx, &table).await?;
                tokio::time::sleep(Duration::from_millis(100)).await;
                Ok(())
            });
            committed.await.unwrap();
            is_done.set(true);
        };
        join(fast, slow).await;
        assert_eq!(rows(&db, &table).await, format!("hot={count}"));
    });
}

#[test]
fn a_delete_that_compaction_has_dropped_conflicts_after_a_restart() {
    with_node(async |node, db| {
        let (table, client) = (db.table("t").await.unwrap(), node.client().await);
        put(&db, &table, "hot", "7").await;
        let mut attempts = db.attempts(RunOptions::new());
        assert_eq!(increment(attempts.begin().await.unwrap(), &table).await.unwrap(), 8);
        db.run(async |tx| tx.delete(&table, "hot")).await.unwrap();
        let mut settings = Compaction::default();
        settings.tombstones_through = Version::MAX;
        for record_count in [2, 1] {
            put(&db, &table, "cold", "").await;
            let snapshot = compact(client.handle(), table.stream().id(), &settings).await.unwrap();
            assert_eq!(snapshot.unwrap().record_count, record_count);
        }
        node.kill();
        node.start_again();
        assert!(attempts.finish(Ok(())).await.unwrap().is_none());
        assert_eq!(rows(&db, &table).await, "cold=");
    });
}

#[test]
fn giving_up_names_the_conflicting_keys() {
    with_node(async |_, db| {
        let table = db.table("t").await.unwrap();
        rows(&db, &table).await;
        let raced = db.run_with(RunOptions::new().timeout(Duration::from_secs(3)), async |tx| {
            tx.get(&table, "cold").await?;
            increment(tx, &table).await?;
            put(&db, &table, "hot", "7").await;
            Ok(())
        });
        let error = raced.await.unwrap_err();
        assert_eq!(error.conflicts(), [Conflict::Key { table: "t".into(), key: "hot".into() }]);
        assert!(error.to_string().ends_with("conflicts on t[\"hot\"]"), "{error}");
        assert_eq!(rows(&db, &table).await, "hot=7");
    });
}

#[test]
fn a_failed_or_ended_transaction_writes_nothing() {
    with_node(async |_, db| {
        let table = db.table("t").await.unwrap();
        let aborted =
            db.run(async |tx| tx.put(&table, "k", "v").and(Err::<(), _>(Error::abort("no"))));
        assert_eq!(code(aborted.await), Code::Aborted);
        let ignored = db.run(async |tx| {
            tx.put(&table, "k", "v")?;
            Ok(tx.scan(&table, Range::between("b", "a")).await.is_ok())
        });
        assert_eq!(code(ignored.await), Code::RangeInverted);
        let ended = db.run(async |tx| Ok(tx)).await.unwrap();
        assert_eq!(code(ended.put(&table, "k", "v")), Code::Malformed);
        assert_eq!(rows(&db, &table).await, "");
    });
}

#[test]
fn an_idempotency_id_commits_once_and_forbids_reads() {
    with_node(async |_, db| {
        let (stream, table) = (db.stream("s").await.unwrap(), db.table("t").await.unwrap());
        let options = RunOptions::new().idempotency_id([7; 16]);
        for is_repeat in [false, true] {
            let committed =
                db.run_with(options, async |tx| tx.append(&stream, "once")).await.unwrap();
            assert_eq!(
                (committed.offset(&stream), committed.is_repeat),
                (Some(Offset(0)), is_repeat)
            );
        }
        assert_eq!(db.offsets(&stream).await.unwrap().end, Offset(1));
        assert_eq!(code(db.run_with(options, |tx| increment(tx, &table)).await), Code::Malformed);
    });
}

#[test]
fn a_new_id_commits_once_even_if_another_process_uses_it_first() {
    with_node(async |node, db| {
        let other = connect(node).await;
        let append = async |db: &Database, id| {
            let (stream, options) =
                (db.stream("s").await.unwrap(), RunOptions::new().idempotency_id(id));
            let committed = db.run_with(options, async |tx| tx.append(&stream, "x")).await.unwrap();
            (committed.offset(&stream).unwrap().0, committed.is_repeat)
        };
        assert_eq!(append(&db, db.new_idempotency_id()).await, (0, false));
        let [own, shared] = [(); 2].map(|()| db.new_idempotency_id());
        assert_eq!(append(&other, shared).await, (1, false));
        assert_eq!(append(&db, own).await, (2, false));
        assert_eq!(append(&db, shared).await, (1, true));
        assert_eq!(append(&db, own).await, (2, true));
    });
}

#[test]
fn a_cancelled_range_deletion_dooms_its_transaction() {
    with_node(async |_, db| {
        let table = db.table("t").await.unwrap();
        let outcome = db.run(async |tx| {
            let deletion = tx.delete_range(&table, Range::all());
            assert!(futures_util::FutureExt::now_or_never(deletion).is_none());
            tx.put(&table, "new", "1")
        });
        assert_eq!(code(outcome.await), Code::Malformed);
        assert_eq!(rows(&db, &table).await, "");
    });
}

#[test]
fn a_fresh_id_commits_on_a_connection_that_was_idle_for_longer_than_ids_live() {
    let directory = tempfile::tempdir().unwrap();
    let knobs = ["--knob", "id_life_versions=14000000", "--retention-seconds", "1"];
    let node = Node::start(directory.path(), &knobs);
    run(async {
        let (idle, other) = (connect(&node).await, node.client().await);
        let stream = idle.stream("s").await.unwrap();
        let append = |id| {
            idle.run_with(RunOptions::new().idempotency_id([id; 16]), async |tx| {
                tx.append(&stream, "x")
            })
        };
        let first = append(1).await.unwrap().version;
        while other.describe_streams([common::StreamId::IDS]).await.unwrap()[0].trimmed_through
            < first
        {
            tokio::time::sleep(Duration::from_millis(200)).await;
        }
        assert_eq!(append(2).await.unwrap().offset(&stream), Some(Offset(1)));
    });
}
