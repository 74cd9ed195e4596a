//! The process that compacts tables, as a node would, and commits the rivals of forced conflicts.

use core::cell::RefCell;
use core::time::Duration;
use std::rc::Rc;

use client::Transaction;
use client::snapshot::TableCompactor;
use common::ages::VersionAges;
use futures_channel::mpsc;
use futures_util::StreamExt;
use futures_util::future::join;

use super::state::Slot;
use super::{Body, Sim};

const COMPACTION_INTERVAL: Duration = Duration::from_secs(1);
/// Far below a node's 256 KiB, so that the small tables of tests get snapshots.
const DIRTY_BYTES_MIN: u64 = 1 << 10;
const RIVAL_RETRY: Duration = Duration::from_millis(10);

/// A write that must commit before a process's commit requests get through again.
pub(super) struct Rival {
    pub(super) transaction: Transaction,
    pub(super) victim: Rc<Slot>,
}

/// The queue holds one rival for each forced conflict.
pub(super) fn body() -> (mpsc::UnboundedSender<Rival>, Body) {
    let (sender, rivals) = mpsc::unbounded();
    let rivals = RefCell::new(Some(rivals));
    let body = Body::new(async move |sim| {
        let rivals = rivals.take().expect("this process never restarts");
        join(commit_rivals(&sim, rivals), compact_tables(&sim)).await;
        Ok(())
    });
    (sender, body)
}

async fn commit_rivals(sim: &Sim, mut rivals: mpsc::UnboundedReceiver<Rival>) {
    while let Some(Rival { transaction, victim }) = rivals.next().await {
        while sim.session.commit(transaction.clone()).await.is_err() {
            sim.sleep(RIVAL_RETRY).await;
        }
        victim.open_rivals.update(|count| count - 1);
    }
}

/// Whatever fails is tried again in the next pass.
async fn compact_tables(sim: &Sim) {
    let mut ages = VersionAges::default();
    let mut compactor = TableCompactor::default();
    compactor.dirty_bytes_min = DIRTY_BYTES_MIN;
    loop {
        sim.sleep(COMPACTION_INTERVAL).await;
        let Ok(version) = sim.session.read_version().await else { continue };
        ages.observe(sim.executor.now(), version);
        drop(compactor.pass(&sim.session, &ages).await);
    }
}
