//! A producer sends orders, and an engine counts them. Each order must count once.

use std::time::Duration;

use millrace_client::{Database, Result, Start};
use millrace_sim::{Failure, Simulation, Store, Summary};

const ORDERS: u64 = 20;

#[derive(Clone, Copy, PartialEq)]
enum Bug {
    None,
    RetryWithoutId,
    CheckpointBeforeApply,
}

async fn produce(db: &Database, store: &Store, bug: Bug) -> Result<()> {
    let (orders, ids) = (db.stream("orders").await?, db.table("order-ids").await?);
    for order in number(store, "sent") + 1..=ORDERS {
        let id = order.to_string();
        db.run(async |tx| {
            if bug != Bug::RetryWithoutId && tx.get(&ids, &id).await?.is_some() {
                return Ok(());
            }
            tx.put(&ids, &id, "")?;
            tx.append(&orders, &id)
        })
        .await?;
        store.put("sent", id).await;
    }
    Ok(())
}

async fn count(db: &Database, store: &Store, bug: Bug) -> Result<()> {
    let orders = db.stream("orders").await?;
    let mut subscription = db.subscribe("engine", &[&orders], Start::Oldest).await?;
    loop {
        let batch = subscription.next_batch().await?;
        if bug == Bug::CheckpointBeforeApply {
            subscription.checkpoint(batch.version).await?;
        }
        if batch.version.0 > number(store, "version") {
            let count = number(store, "count") + batch.records.len() as u64;
            let state = [("count", count.to_string()), ("version", batch.version.0.to_string())];
            store.put_all(state).await;
        }
        subscription.checkpoint(batch.version).await?;
    }
}

fn number(store: &Store, key: &str) -> u64 {
    store.get(key).map_or(0, |value| String::from_utf8_lossy(&value).parse().unwrap())
}

fn simulate(simulation: Simulation, bug: Bug) -> Result<Summary, Failure> {
    simulation.check(async move |sim| {
        let producer =
            sim.start("producer", async move |sim| Ok(produce(sim.db(), sim.store(), bug).await?));
        let engine =
            sim.start("engine", async move |sim| Ok(count(sim.db(), sim.store(), bug).await?));
        producer.join().await;
        sim.end_faults();
        sim.sleep(Duration::from_secs(10)).await;
        assert_eq!(number(engine.store(), "count"), ORDERS, "orders counted");
        Ok(())
    })
}

#[test]
fn correct_code_passes() {
    simulate(Simulation::new().seeds(0..10), Bug::None).unwrap();
}

#[test]
fn both_bugs_are_caught() {
    for bug in [Bug::RetryWithoutId, Bug::CheckpointBeforeApply] {
        let failure = simulate(Simulation::new().seeds(0..100), bug).unwrap_err();
        assert!(failure.message().contains("orders counted"), "{failure}");
        println!("{failure}\n");
    }
}
