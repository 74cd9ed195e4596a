//! Decides whether a node is ready, which means that the epoch that it reports to clients still commits.
//!
//! A node keeps its last epoch until it learns of the next, so having an epoch proves nothing. The evidence
//! used here is the known committed version. It advances only when the whole pipeline works, and idle proxies
//! advance it with empty batches. An outage of the register and the leader's phase play no part.
//!
//! A log server of the epoch reads that version locally. Every other node polls a log server's status.

use core::time::Duration;

use common::message::{EpochPlan, Status, StatusReply};
use common::wire::Envelope;
use common::{Epoch, InjectedBug, Knobs, NodeId, RequestId, Role, Time, Version};

use crate::Node;

/// Allowed beyond the longest pause between empty batches, for the commit itself and for polling.
const SLACK: Duration = Duration::from_secs(2);

/// Why a node is not ready.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub enum NotReady {
    /// The node is shutting down.
    Stopping,
    /// It knows of no published epoch.
    NoEpoch,
    /// It has seen no commit for too long.
    NoCommits,
    /// The epoch commits without this node's log server.
    LogServerAbsent,
    /// It is a leader candidate, and has not reached the register since its start.
    RegisterUnread,
    /// The register lacks the serving generation, and this node leads or has never seen a generation in it.
    RegisterBehind,
}

impl NotReady {
    /// The stable name in `status` and `/readyz`.
    #[must_use]
    pub const fn name(self) -> &'static str {
        match self {
            Self::Stopping => "stopping",
            Self::NoEpoch => "no_epoch",
            Self::NoCommits => "no_commits",
            Self::LogServerAbsent => "log_server_absent",
            Self::RegisterUnread => "register_unread",
            Self::RegisterBehind => "register_behind",
        }
    }
}

/// Tracks commit progress for one node. The shell calls [`Readiness::poll`] every [`Readiness::INTERVAL`].
#[derive(Clone, Debug, Default)]
pub struct Readiness {
    /// The latest progress, and when it was first seen.
    progress: (Epoch, Version),
    progress_at: Time,
    /// Selects the log server to poll; moves on when one does not respond.
    target: usize,
    awaits_reply: bool,
}

impl Readiness {
    /// The time between two polls.
    pub const INTERVAL: Duration = Duration::from_millis(250);

    /// Looks for progress. Returns a request to send if the node cannot see progress locally.
    #[must_use]
    pub fn poll(&mut self, node: &Node, now: Time) -> Option<Envelope> {
        let plan = node.serving_plan()?;
        if plan.log_servers.iter().any(|server| server.peer() == node.peer) {
            self.advance(now, plan.epoch, node.log_server.status().known_committed);
            return None;
        }
        // A published epoch has committed its recovery transaction.
        self.advance(now, plan.epoch, plan.first_version);
        let skipped = usize::from(core::mem::replace(&mut self.awaits_reply, true));
        self.target = (self.target + skipped).checked_rem(plan.log_servers.len())?;
        Some(Envelope {
            from: node.peer.endpoint(Role::Node),
            to: plan.log_servers[self.target].peer().endpoint(Role::Node),
            epoch: plan.epoch,
            message: Status { request: RequestId::ZERO }.into(),
        })
    }

    /// Takes another node's response to a poll. Progress of a different epoch does not count.
    pub fn handle_reply(&mut self, now: Time, reply: &StatusReply) {
        let Ok(status::Status { log, .. }) = status::Status::parse(&reply.json) else { return };
        let epoch = self.progress.0;
        if log.epoch == epoch.0 {
            self.awaits_reply = false;
            self.advance(now, epoch, Version(log.known_committed));
        }
    }

    /// Like [`Readiness::verdict`], but a node is ready only once it can do its duties, or those of the
    /// absent log server that it replaces. A rolling restart that waits for this stops no second replica.
    ///
    /// # Errors
    /// Why it is not ready.
    pub fn verdict_as_replica(
        &self,
        node: &Node,
        now: Time,
        knobs: &Knobs,
    ) -> Result<(), NotReady> {
        self.verdict(node, now, knobs)?;
        let plan = &node.hosted.as_ref().ok_or(NotReady::NoEpoch)?.plan;
        let is_present = plan.log_servers.iter().any(|server| server.peer() == node.peer);
        let replaces =
            || replaces_absent(node, plan) && !knobs.plants.is_active(InjectedBug::ReadyBeforeCopy);
        if !is_present && (plan.placed().contains(&node.peer.node) || replaces()) {
            return Err(NotReady::LogServerAbsent);
        }
        let Some(leader) = &node.leader else { return Ok(()) };
        if !leader.has_read_register() {
            return Err(NotReady::RegisterUnread);
        }
        // One node suffices to hold up evictions, and load balancers keep the others.
        let is_concerned =
            plan.leader.node == node.peer.node || leader.register_state().generations.is_empty();
        if leader.is_register_behind() && is_concerned {
            return Err(NotReady::RegisterBehind);
        }
        Ok(())
    }

    /// The node's part of the status, with both verdicts.
    #[doc(hidden)]
    #[must_use]
    pub fn status(&self, node: &Node, now: Time, knobs: &Knobs) -> status::Status {
        let serving = self.verdict(node, now, knobs);
        let ready = self.verdict_as_replica(node, now, knobs);
        status::Status {
            serving: serving.is_ok(),
            not_serving_reason: serving.err().map(|reason| reason.name().to_owned()),
            ready: ready.is_ok(),
            not_ready_reason: ready.err().map(|reason| reason.name().to_owned()),
            ..crate::report::status(node, now)
        }
    }

    /// Whether the node's epoch commits.
    ///
    /// # Errors
    /// Why it is not.
    pub fn verdict(&self, node: &Node, now: Time, knobs: &Knobs) -> Result<(), NotReady> {
        if node.is_stopping {
            return Err(NotReady::Stopping);
        }
        let epoch = node.serving_epoch().ok_or(NotReady::NoEpoch)?;
        // A proxy skips the heartbeat that follows a batch too closely.
        let limit = Duration::from_millis(knobs.heartbeat_ms.saturating_mul(2)) + SLACK;
        if epoch == self.progress.0 && now.since(self.progress_at) > limit {
            return Err(NotReady::NoCommits);
        }
        Ok(())
    }

    fn advance(&mut self, now: Time, epoch: Epoch, committed: Version) {
        if (epoch, committed) > self.progress {
            (self.progress, self.progress_at) = ((epoch, committed), now);
        }
    }
}

/// Whether a standby has the address of a log server, or copies streams while one is absent.
fn replaces_absent(node: &Node, plan: &EpochPlan) -> bool {
    let known = node.known_addresses();
    let address =
        |id: NodeId| known.iter().find(|known| known.node == id).map(|known| &known.address);
    let own = address(node.peer.node);
    (own.is_some() && plan.placed().into_iter().any(|server| address(server) == own))
        || (!plan.absent.is_empty() && node.log_server.is_catching_up())
}
