//! Forced outcomes.

use std::time::Duration;

use millrace_client::{Database, Range, RunOptions, Start};
use millrace_sim::{FailureKind, Faults, Force, Result, Simulation};

use crate::without_faults;

#[test]
fn a_conflict_runs_the_closure_again() {
    Simulation::new().seeds(0..1).faults(Faults::NONE).run(async |sim| {
        let seats = sim.db().table("seats").await?;
        sim.force(Force::Conflict);
        let booking = sim.db().run_with(RunOptions::new(), async |tx| {
            assert_eq!(tx.get(&seats, "12A").await?, None);
            tx.put(&seats, "12A", "order 7")
        });
        assert_eq!(booking.await?.attempts, 2);
        Ok(())
    });
}

#[test]
fn conflicts_apply_in_order_to_scans_and_locks_but_not_to_blind_writes() {
    without_faults().run(async |sim| {
        let (db, table) = (sim.db(), sim.db().table("table").await?);
        (0..3).for_each(|_| sim.force(Force::Conflict));
        let events = db.stream("events").await?;
        assert_eq!(db.append(&events, "blind").await?.attempts, 1);
        let scan = db.run_with(RunOptions::new(), async |tx| {
            tx.scan(&table, Range::all()).await?;
            // Also beyond the conflict window.
            sim.sleep(Duration::from_secs(6)).await;
            tx.put(&table, "key", "value")
        });
        assert_eq!(scan.await?.attempts, 4);
        sim.force(Force::Conflict);
        let lock = db.run_with(RunOptions::new(), async |tx| {
            tx.read_version().await?;
            tx.write_lock("lock")?;
            tx.append(&events, "locked")
        });
        assert_eq!(lock.await?.attempts, 2);
        Ok(())
    });
}

#[test]
fn a_lost_reply_and_a_failover_commit_once() {
    without_faults().run(async |sim| {
        let (db, events) = (sim.db(), sim.db().stream("events").await?);
        let before = db.append(&events, "plain").await?.version;
        sim.force(Force::LostReply);
        let lost = db.append(&events, "lost").await?;
        assert_eq!(lost.offset(&events).unwrap().0, 1);
        sim.force(Force::Failover);
        let after = db.append(&events, "failover").await?.version;
        assert!(after.0 - before.0 > 20_000_000, "a recovery skips versions: {before} to {after}");
        assert_eq!(event_count(db).await?, 3);
        Ok(())
    });
}

#[test]
fn an_unknown_outcome_has_committed() {
    without_faults().run(async |sim| {
        let (db, events) = (sim.db(), sim.db().stream("events").await?);
        sim.force(Force::UnknownOutcome);
        assert!(db.append(&events, "unknown").await.unwrap_err().is_outcome_unknown());
        assert_eq!(event_count(db).await?, 1);
        Ok(())
    });
}

#[test]
fn a_process_restarts_after_a_crash_or_an_unknown_outcome() {
    for force in [Force::CrashAfterCommit, Force::UnknownOutcome] {
        without_faults().seeds(0..1).run(async move |sim| {
            let producer = sim.start("producer", async |sim| {
                sim.db().append(&sim.db().stream("events").await?, "once or twice").await?;
                Ok(())
            });
            producer.force(force);
            producer.join().await;
            assert_eq!(event_count(sim.db()).await?, 2);
            Ok(())
        });
    }
}

#[test]
fn an_idempotency_id_outlasts_40_recoveries() {
    without_faults().seeds(0..1).run(async |sim| {
        let (db, events) = (sim.db(), sim.db().stream("events").await?);
        let options = RunOptions::new().idempotency_id([7; 16]);
        let send = async || db.run_with(options, async |tx| tx.append(&events, "order")).await;
        let first = send().await?.version;
        // A recovery skips 20 million versions.
        while db.latest_version().await?.0 - first.0 < 40 * 20_000_000 {
            sim.force(Force::Failover);
            db.append(&events, "failover").await?;
            sim.sleep(Duration::from_millis(1200)).await;
        }
        assert_eq!(send().await?.version, first);
        assert!(sim.now() < Duration::from_secs(120));
        Ok(())
    });
}

#[test]
fn a_client_that_was_idle_for_longer_than_ids_live_commits_a_fresh_one() {
    without_faults().seeds(0..1).time_limit(Duration::from_secs(12 * 60)).run(async |sim| {
        let (db, events) = (sim.db(), sim.db().stream("events").await?);
        let send = async |id| {
            let options = RunOptions::new().idempotency_id([id; 16]);
            db.run_with(options, async |tx| tx.append(&events, "order")).await
        };
        assert!(!send(1).await?.is_repeat);
        sim.sleep(Duration::from_secs(11 * 60)).await;
        assert!(!send(2).await?.is_repeat);
        assert!(send(2).await?.is_repeat);
        assert_eq!(event_count(db).await?, 2);
        Ok(())
    });
}

#[test]
fn a_force_that_never_applies_fails_the_test() {
    let failure = without_faults().check(async |sim| {
        sim.force(Force::LostReply);
        let events = sim.db().stream("events").await?;
        sim.db().subscribe("consumer", &[&events], Start::Oldest).await?;
        sim.sleep(Duration::from_secs(1)).await;
        Ok(())
    });
    assert_eq!(failure.unwrap_err().kind(), FailureKind::UnusedForce);
}

async fn event_count(db: &Database) -> Result<u64> {
    Ok(db.offsets(&db.stream("events").await?).await?.end.0)
}
