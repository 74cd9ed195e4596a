//! The coordinator aborts transactions that time out, and finishes commits that were interrupted.
//!
//! A timeout counts on the monotonic clock from when a gateway first sees the transaction, less its measured
//! age at that time. So no clock jump ends one early, and a restart does not start it again.

use core::time::Duration;
use std::collections::BTreeMap;
use std::rc::Rc;

use common::ages::VersionAges;
use common::{Time, Version};
use futures_util::future::join_all;

use super::end::Epoch;
use crate::Gateway;
use crate::state::rows::Status;

const PERIOD_TICKS: u32 = 5;
/// Further transactions are aborted in the next period.
const ABORTS_MAX: usize = 256;

/// By transactional id and the version that opened the transaction.
type Deadlines = BTreeMap<(String, u64), Time>;

impl Gateway {
    pub(crate) async fn run_transaction_timers(self: Rc<Self>) {
        let mut deadlines = Deadlines::new();
        let mut ages = self.config.ages.clone();
        loop {
            self.runtime.sleep(self.config.tick * PERIOD_TICKS).await;
            self.resume_commits();
            self.observe_age(&mut ages);
            deadlines = self.deadlines(&deadlines, &ages);
            let now = self.runtime.now();
            let due = deadlines
                .iter()
                .filter(|((id, _), deadline)| **deadline <= now && self.coordinates(id));
            join_all(due.take(ABORTS_MAX).map(|((id, begun), _)| self.time_out(id, *begun))).await;
        }
    }

    fn resume_commits(self: &Rc<Self>) {
        for (id, row) in self.store.state().unfinished_transactions() {
            if row.status == Status::Committing && self.coordinates(id) {
                let (gateway, id, begun) = (self.clone(), id.clone(), row.begun);
                self.runtime.spawn(Box::pin(async move {
                    let _retried_later = gateway.commit_transaction(&id, begun, Epoch::Keep).await;
                }));
            }
        }
    }

    fn deadlines(&self, known: &Deadlines, ages: &VersionAges) -> Deadlines {
        let (state, now) = (self.store.state(), self.runtime.now());
        let ongoing =
            state.unfinished_transactions().filter(|(_, row)| row.status == Status::Ongoing);
        let deadlines = ongoing.map(|(id, row)| {
            let (key, timeout) =
                ((id.clone(), row.begun), Duration::from_millis(row.timeout_ms.into()));
            let left = || timeout.saturating_sub(ages.age_of(Version(row.begun)));
            let deadline = known.get(&key).copied().unwrap_or_else(|| now.plus(left()));
            (key, deadline)
        });
        deadlines.collect()
    }

    async fn time_out(&self, id: &str, begun: u64) {
        let aborted = self.store.transact(|state, changes| {
            let row = state.transactions.get(id).map(|stored| &stored.row);
            let open = row.filter(|row| (row.status, row.begun) == (Status::Ongoing, begun));
            open.map(|row| changes.put_transaction(state, id, &row.fenced())).transpose()
        });
        if aborted.await == Ok(Some(())) {
            tracing::warn!(code = "kafka_transaction_timed_out", transactional_id = ?id, "aborted");
        }
    }
}
