//! Processes, tasks, time and the store.

use std::cell::{Cell, RefCell};
use std::collections::BTreeSet;
use std::future::pending;
use std::rc::Rc;
use std::time::Duration;

use millrace_client::{Code, Start};
use millrace_sim::{Faults, Simulation};

use crate::without_faults;

const SECOND: Duration = Duration::from_secs(1);

#[test]
fn a_crash_ends_the_tasks_and_keeps_the_store() {
    without_faults().run(async |sim| {
        let ticks = Rc::new(Cell::new(0));
        let counted = ticks.clone();
        let process = sim.start("process", async move |sim| {
            let starts = sim.store().scan("start/").len();
            sim.store().put(format!("start/{starts}"), "").await;
            let (counted, clock) = (counted.clone(), sim.clone());
            sim.spawn(async move {
                clock.sleep(2 * SECOND).await;
                counted.set(counted.get() + 1);
            });
            sim.sleep(Duration::MAX).await;
            Ok(())
        });
        sim.sleep(SECOND).await;
        process.crash();
        sim.sleep(3 * SECOND).await;
        assert_eq!((process.store().scan("start/").len(), ticks.get()), (2, 1));

        process.crash();
        process.stop();
        process.join().await;
        sim.sleep(3 * SECOND).await;
        assert_eq!((process.store().scan("start/").len(), ticks.get()), (2, 1));
        process.store().delete("start/0").await;
        assert_eq!(process.store().get("start/0"), None);
        Ok(())
    });
}

#[test]
fn an_interrupted_write_takes_effect_wholly_or_not_at_all() {
    let seen = Rc::new(RefCell::new(BTreeSet::new()));
    let found = seen.clone();
    without_faults().seeds(0..30).run(async move |sim| {
        let writer = sim.start("writer", async |sim| {
            sim.store().put_all([("a", "1"), ("b", "1")]).await;
            sim.store().put("returned", "").await;
            Ok(())
        });
        sim.sleep(Duration::from_micros(400)).await;
        writer.stop();
        sim.sleep(Duration::from_millis(10)).await;
        found.borrow_mut().insert(writer.store().scan("").len().min(2));
        Ok(())
    });
    assert_eq!(*seen.borrow(), BTreeSet::from([0, 2]));
}

#[test]
fn processes_share_a_clock_and_wake_each_other() {
    without_faults().run(async |sim| {
        let (sender, received) = futures_channel::oneshot::channel();
        let (sender, began) = (Cell::new(Some(sender)), sim.now());
        sim.start("sender", async move |sim| {
            sim.sleep(SECOND).await;
            sender.take().unwrap().send(sim.now()).unwrap();
            pending().await
        });
        assert_eq!(sim.spawn(received).await?, began + SECOND);
        assert_eq!(sim.now(), began + SECOND);
        Ok(())
    });
}

#[test]
fn only_the_chosen_faults_occur() {
    for (faults, crashes) in [(Faults::CRASHES, true), (Faults::NETWORK | Faults::CLUSTER, false)] {
        let restarts = Rc::new(Cell::new(0));
        let counted = restarts.clone();
        Simulation::new().seeds(0..5).faults(faults).run(async move |sim| {
            let counted = counted.clone();
            let writer = sim.start("writer", async move |sim| {
                counted.set(counted.get() + sim.store().scan("").len().min(1));
                for index in sim.store().scan("").len()..300 {
                    sim.store().put(index.to_string(), "").await;
                }
                Ok(())
            });
            writer.join().await;
            Ok(())
        });
        assert_eq!(restarts.get() > 0, crashes, "{faults:?}");
    }
}

#[test]
fn retention_deletes_what_is_checkpointed() {
    without_faults().run(async |sim| {
        let (db, events) = (sim.db(), sim.db().stream("events").await?);
        let mut subscription = db.subscribe("consumer", &[&events], Start::Oldest).await?;
        db.append(&events, "consumed").await?;
        db.append(&events, "kept").await?;
        let first = subscription.next_batch().await?;
        subscription.checkpoint(first.version).await?;
        sim.sleep(3 * SECOND).await;
        assert_eq!(db.offsets(&events).await?.start.0, 1);
        Ok(())
    });
}

#[test]
fn the_size_limit_of_a_transaction_can_be_raised() {
    for (bytes, code) in [(64 << 10, Some(Code::TransactionTooLarge)), (2 << 20, None)] {
        without_faults().seeds(0..1).transaction_bytes_max(bytes).run(async move |sim| {
            let events = sim.db().stream("events").await?;
            let result = sim.db().append(&events, vec![7; 1 << 20]).await;
            assert_eq!(result.err().map(|error| error.code()), code);
            Ok(())
        });
    }
}
