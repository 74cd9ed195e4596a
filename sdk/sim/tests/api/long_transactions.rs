//! Transactions that outlast the conflict window, and slow ones beside fast ones.

use std::cell::Cell;
use std::time::Duration;

use millrace_client::{Database, Range, RunOptions, Table, Transaction};
use millrace_sim::{Force, Result, Sim};

use crate::without_faults;

const LONG: Duration = Duration::from_secs(600);

#[test]
fn only_a_write_to_what_it_has_read_runs_a_long_transaction_again() {
    // After 70 s the table is trimmed, and only its snapshot tells.
    for seconds in [6, 70] {
        without_faults().seeds(0..1).run(async move |sim| {
            let changes = [
                ("a", Some("same"), 2),
                ("a", None, 2),
                ("a\0", Some("new"), 1),
                ("absent", Some("new"), 2),
                ("r/7", Some("new"), 2),
                ("r0", Some("new"), 1),
            ];
            let runs = (0..).zip(changes).map(|(index, (key, value, attempts))| {
                let own = sim.clone();
                sim.spawn(async move {
                    let found =
                        attempts_with_change(&own, index, seconds, key, value).await.unwrap();
                    assert_eq!(found, attempts, "{key:?} = {value:?}, after {seconds} s");
                })
            });
            for run in Vec::from_iter(runs) {
                run.await;
            }
            Ok(())
        });
    }
}

#[test]
fn reads_of_tables_outlast_a_failover_and_the_timeout_but_locks_do_not() {
    without_faults().seeds(0..1).run(async |sim| {
        let (db, table) = (sim.db(), sim.db().table("t").await?);
        for (has_lock, timeout, attempts) in [(false, Duration::from_secs(1), 1), (true, LONG, 2)] {
            let is_first = Cell::new(true);
            let committed = db.run_with(RunOptions::new().timeout(timeout), async |tx| {
                increment(&tx, &table).await?;
                if is_first.take() {
                    sim.force(Force::Failover);
                    put(db, &table, "other", "").await?;
                    sim.sleep(Duration::from_secs(3)).await;
                }
                if has_lock { tx.write_lock("lock") } else { Ok(()) }
            });
            assert_eq!(committed.await?.attempts, attempts);
        }
        assert_eq!(db.run(async |tx| increment(&tx, &table).await).await?, 3);
        Ok(())
    });
}

#[test]
fn a_slow_transaction_wins_against_a_writer_that_never_conflicts_and_then_releases_it() {
    without_faults().run(async |sim| {
        let (db, table) = (sim.db(), sim.db().table("t").await?);
        sim.start("periodic", async |sim| {
            let table = sim.db().table("t").await?;
            loop {
                sim.db().run(async |tx| increment(&tx, &table).await).await.unwrap();
                sim.sleep(Duration::from_millis(500)).await;
            }
        });
        let slow = db.run_with(RunOptions::new(), async |tx| {
            let count = increment(&tx, &table).await?;
            sim.sleep(Duration::from_secs(6)).await;
            Ok(count)
        });
        let slow = slow.await?;
        assert_eq!(slow.attempts, 2);
        sim.sleep(Duration::from_secs(1)).await;
        let count = db.run(async |tx| tx.get(&table, "count").await).await?.unwrap();
        assert!(count[0] > slow.value, "the other process still pauses");
        Ok(())
    });
}

async fn attempts_with_change(
    sim: &Sim,
    index: u32,
    seconds: u64,
    key: &str,
    value: Option<&str>,
) -> Result<u32> {
    let (db, table) = (sim.db(), sim.db().table(&format!("t{index}")).await?);
    for key in ["a", "r/1"] {
        put(db, &table, key, "same").await?;
    }
    let is_first = Cell::new(true);
    let committed = db.run_with(RunOptions::new().timeout(LONG), async |tx| {
        for key in ["a", "absent", "r/1"] {
            tx.get(&table, key).await?;
        }
        tx.scan(&table, Range::prefix("r/")).await?;
        if is_first.take() {
            db.run(async |other| match value {
                Some(value) => other.put(&table, key, value),
                None => other.delete(&table, key),
            })
            .await?;
            put(db, &table, "filler", &"x".repeat(2000)).await?;
            sim.sleep(Duration::from_secs(seconds)).await;
            assert_eq!(db.offsets(table.stream()).await?.is_empty(), seconds > 60);
        }
        tx.put(&table, "result", "")
    });
    Ok(committed.await?.attempts)
}

async fn put(db: &Database, table: &Table, key: &str, value: &str) -> millrace_client::Result<()> {
    db.run(async |tx| tx.put(table, key, value)).await
}

async fn increment(tx: &Transaction, table: &Table) -> millrace_client::Result<u8> {
    let next = tx.get(table, "count").await?.map_or(0, |count| count[0]) + 1;
    tx.put(table, "count", [next]).map(|()| next)
}
