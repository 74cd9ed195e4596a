//! Decides whether a node is ready, which means that the epoch that it reports to clients still commits.
//!
//! A node keeps its last epoch until it learns of the next, so having an epoch proves nothing. The evidence
//! used here is the known committed version. It advances only when the whole pipeline works, and idle proxies
//! advance it with empty batches. The register and the leader's phase play no part.
//!
//! A log server of the epoch reads that version locally. Every other node polls a log server's status.

use core::time::Duration;

use common::message::{Status, StatusReply};
use common::wire::Envelope;
use common::{Epoch, Knobs, RequestId, Role, Time, Version};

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
        let plan = &node.hosted.as_ref().filter(|hosted| hosted.is_serving)?.plan;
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

    /// Like [`Readiness::verdict`], but a node with a placement slot is ready only while its log server is
    /// present in the epoch. A rolling restart that waits for this never takes a second replica away.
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
        if !is_present && plan.placed().contains(&node.peer.node) {
            return Err(NotReady::LogServerAbsent);
        }
        Ok(())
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
