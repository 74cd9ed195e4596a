//! Reports a role that makes no progress although its node is alive, for example because its disk hangs or
//! its link has failed in one direction.
//!
//! ```text
//!  oldest batch: sent --- resent ------- resent --------- stall_ms ----> Stalled to the leader: a new epoch
//!                  ^ a log server whose durable version rises, however slowly, is not stalled
//! ```
//!
//! A slow link is no stall. So the time counts from when [probes](crate::resend) have shown a batch's
//! arrival and its turn has come, or from when all [bytes in flight](crate::backlog) should have arrived.
//!
//! A log server whose full disk has no room for the batch is reported too. The trim that would free space is
//! queued after that batch, so the next epoch has to continue without that log server.
//!
//! The leader sees only whether nodes are alive. The proxy waits for the role, so it can detect the stall.

use core::time::Duration;

use common::internal::transfer_time_max;
use common::message::Stalled;
use common::{Cx, Endpoint, Time};

use crate::Proxy;
use crate::batch::{Batch, Phase};

impl Proxy {
    /// Reports the roles that block the oldest batch to the leader, at most once per `stall_ms`.
    pub(crate) fn tell_stall(&mut self, cx: &mut Cx<'_>) {
        let patience = Duration::from_millis(cx.knobs.stall_ms);
        self.backlogs.expire(cx.now, patience);
        if self.batches.front().is_some_and(|oldest| self.is_queued(cx, oldest, patience)) {
            self.queued_at = cx.now;
        }
        let is_early = cx.now.since(self.stall_told_at.max(self.queued_at)) < patience;
        if !self.is_serving || is_early {
            return;
        }
        let waits_for = self.stalled(cx.now, patience);
        if !waits_for.is_empty() {
            self.stall_told_at = cx.now;
            cx.send(self.plan.leader, self.plan.epoch, Stalled { waits_for });
        }
    }

    /// Whether the oldest batch may be waiting for bytes on a link, its own or another proxy's.
    fn is_queued(&self, cx: &Cx<'_>, oldest: &Batch, patience: Duration) -> bool {
        let Some(pair) = oldest.pair else { return false };
        let has_turn = self.known_committed.max(self.catalog.through()) >= pair.previous;
        let waited =
            cx.now.since(oldest.since.max(self.replied_at).max(self.backlogs.changed_at()));
        // Batches keep filling behind a broken link.
        let bytes = self.bytes_in_flight() + self.backlogs.bytes();
        let transfer = transfer_time_max(bytes.min(cx.knobs.transaction_bytes_max));
        match has_turn {
            true => oldest.arrived_at.is_none() && waited < transfer,
            // The leader moves the first proxy that reports, which should be the one of the earlier version.
            false => waited < transfer + patience,
        }
    }

    /// The roles that have kept the oldest batch waiting for longer than `patience`.
    fn stalled(&self, now: Time, patience: Duration) -> Vec<Endpoint> {
        let Some(oldest) = self.batches.front() else { return Vec::new() };
        if now.since(oldest.since) < patience {
            return Vec::new();
        }
        match oldest.phase {
            Phase::Versioning => vec![self.plan.sequencer],
            Phase::Resolving => self.awaited(0),
            Phase::Pushing => {
                let silent = self.unacknowledged_servers(0).into_iter();
                let servers = silent.map(|server| &self.log_servers[server]);
                let is_idle =
                    |server: &&crate::push::LogServer| now.since(server.risen_at) >= patience;
                servers.filter(is_idle).map(|server| server.endpoint).collect()
            }
            Phase::Batching | Phase::Replying => Vec::new(),
        }
    }
}
