//! Polls the nodes from Locking on, and ends the epoch if a node of the plan has failed or restarted. Silence
//! counts here only for nodes that send no heartbeats; `links` handles the others.
//!
//! ```text
//!  Serving: tick ----- tick ----- tick       response of the same incarnation -> silent ticks = 0
//!                  ^ PeerDown: doubted       response of another incarnation -> recover
//!                    tick - tick -- tick ---- tick     no response for SILENT_TICKS_MAX -> recover
//! ```
//!
//! A broken connection alone neither ends an epoch nor interrupts a recovery. Both nodes may be alive, and
//! lost messages are retransmitted. If connections broke more often than a recovery takes, no recovery would
//! complete. Instead, the leader polls at once. It marks a peer without heartbeats as *doubted*, and polls at
//! shorter intervals until that peer responds.

use core::time::Duration;
use std::collections::BTreeSet;

use common::connectivity::SILENT_TICKS_MAX;
use common::message::{FindCluster, Serve};
use common::{Cx, Endpoint, Epoch, InjectedBug, Mark, NodeId, Peer, Role};

use super::liveness::has_role;
use super::lock::any_incarnation;
use super::{Leader, Phase, doubled};

/// The initial timeout of a phase that waits for roles, in multiples of `finding_ms`.
pub(super) const LATE_FINDINGS: u64 = 10;

impl Leader {
    /// One tick of the serving epoch. Polls every node, and gives up on nodes that have been silent too long.
    pub(super) fn watch(&mut self, cx: &mut Cx<'_>) {
        self.liveness.tick(self.plan.as_ref());
        self.poll_nodes(cx);
        self.ask_to_catch_up(cx);
        self.tend_members(cx);
        self.tend_placement(cx);
        self.tend_record(cx);
        if !matches!(self.phase, Phase::Serving) {
            return;
        }
        if cx.has_bug(InjectedBug::DeadRoleIgnored) {
            return;
        }
        if self.liveness.detect_failure(&self.health, self.plan.as_ref()) {
            self.recover(cx, "node_silent");
        }
    }

    /// Restarts the recovery if a node that was found does not respond, since the next attempt may do without
    /// it. Each attempt gets more time, so that a slow node that is needed eventually succeeds.
    pub(super) fn start_over_when_late(&mut self, cx: &mut Cx<'_>) {
        if self.is_progressing() {
            self.timeouts.note_progress(cx.now);
        }
        if self.is_silent_in_recovery(cx) {
            self.timeouts.note_late();
            cx.mark(Mark::SilentInRecovery);
            // The silent nodes are not added to `gone`. Finding waits for them once more, so that a wrong
            // suspicion does not cost the epoch their replicas.
            return self.recover(cx, "node_silent");
        }
        let patience = doubled(LATE_FINDINGS * cx.knobs.finding_ms, self.timeouts.late_count())
            .max(self.health.scaled(LATE_FINDINGS * cx.knobs.finding_ms));
        if cx.now.since(self.timeouts.waiting_since()) < patience || self.catch_up_plan().is_some()
        {
            return;
        }
        match self.phase {
            // A log server that does not respond to the lock may have restarted since it was found.
            Phase::Locking { .. } | Phase::Recruiting { .. } | Phase::Proving => {
                self.timeouts.note_late();
                cx.mark(Mark::RecoveryLate);
                self.replicas.give_up_lagging(&self.phase);
                self.recover(cx, "phase_late");
            }
            // The generation is published. A remaining node gets `Serve` when it responds to a poll.
            Phase::Announcing { .. } => self.begin_to_watch(cx),
            _ => {}
        }
    }

    /// Whether a node of the plan that sends no heartbeats has died since it was found. Without this check,
    /// the phase would wait as long as for a slow node. Nodes are polled every `watch_ms`, so live ones have
    /// responded.
    fn is_silent_in_recovery(&self, cx: &Cx<'_>) -> bool {
        let Some(plan) = self.plan.as_ref().filter(|_| self.phase.waits_for_plan()) else {
            return false;
        };
        // The timeout grows with each attempt, because all nodes on a slow host are silent for a while.
        let ticks_ms = u64::from(SILENT_TICKS_MAX) * cx.knobs.watch_ms;
        let patience = doubled(ticks_ms.max(cx.knobs.finding_ms), self.timeouts.late_count());
        let is_silent = |node: &NodeId| {
            *node != cx.me.node
                && !self.health.is_monitored(*node)
                && cx.now.since(self.timeouts.since()) > patience
                && self.liveness.silence(&self.timeouts, cx.now, *node) > patience
        };
        plan.roles().into_iter().any(|role| is_silent(&role.node))
    }

    /// Polls the nodes for their incarnations. A node that has restarted since its response in Finding drops
    /// all messages for its old incarnation, so only a poll reveals the restart.
    pub(super) fn poll_nodes(&self, cx: &mut Cx<'_>) {
        let mut nodes: BTreeSet<NodeId> = self.liveness.incarnations().keys().copied().collect();
        match self.phase {
            Phase::Serving | Phase::Waiting => nodes.extend(self.cluster.nodes()),
            Phase::Locking { .. } => nodes.extend(self.cluster.old_log_servers()),
            _ => {}
        }
        for node in nodes {
            let find = FindCluster { request: self.request };
            cx.send(any_incarnation(node, Role::Node), self.epoch, find);
        }
    }

    /// Handles a node's response to a poll or to Finding. `epoch` is the epoch that the node reports to
    /// clients.
    pub(super) fn note_alive(&mut self, cx: &mut Cx<'_>, from: Endpoint, epoch: Epoch) {
        self.register.learn_published(epoch);
        if self.is_overtaken(epoch) {
            cx.mark(Mark::LeaderOvertaken);
            self.election.hear_of(epoch);
            return self.give_way(cx, "newer_epoch");
        }
        if self.phase.is_before_recruiting() && epoch > self.cluster.last_generation() {
            return self.recover(cx, "newer_generation");
        }
        let known = self.liveness.hear(cx, from);
        if self.misses_log(from.node) {
            return self.recover(cx, "log_server_found");
        }
        let is_ignored = cx.has_bug(InjectedBug::DeadRoleIgnored);
        let is_new = known.is_some_and(|peer| peer != from.peer());
        let is_needed = has_role(self.plan.as_ref(), from.node);
        if self.phase.is_past_finding() && is_new && is_needed && !is_ignored {
            return self.recover(cx, "node_restarted");
        }
        let (Phase::Serving, Some(plan)) = (&self.phase, &self.plan) else { return };
        if is_ignored {
            return;
        }
        // A node that missed the announcement, or restarted without a role, needs the plan to direct clients.
        // A forgotten node that already serves this epoch only counts as live again.
        if epoch < self.epoch {
            cx.send(from, self.epoch, Serve { plan: plan.clone() });
        }
        if epoch < self.epoch || known.is_none() {
            self.liveness.add(from.peer());
        }
    }

    /// Whether a node's `epoch` shows that this leader is fenced. Nodes report only published epochs, so a
    /// newer one proves that another leader has published. This leader may get no other sign of that.
    fn is_overtaken(&self, epoch: Epoch) -> bool {
        let has_claimed =
            self.phase.is_past_finding() || matches!(self.phase, Phase::Finding { .. });
        has_claimed && epoch > self.epoch
    }

    pub(super) fn handle_peer_down(&mut self, cx: &mut Cx<'_>, peer: Peer) {
        let is_ignored = cx.has_bug(InjectedBug::DeadRoleIgnored);
        if !self.phase.is_past_finding()
            || self.liveness.incarnations().get(&peer.node) != Some(&peer)
            || is_ignored
        {
            return;
        }
        self.poll_nodes(cx);
        if self.health.is_monitored(peer.node) {
            return;
        }
        self.liveness.doubt(peer.node);
        if matches!(self.phase, Phase::Serving) {
            self.timeouts.reset_pacing();
            self.arm_retry(cx);
        }
    }

    /// Handles a proxy's report that a live role makes no progress, because its disk hangs or its link to the
    /// proxy is broken. The next recovery's locks detect a hung disk, and the proxy moves to another node if
    /// possible.
    pub(super) fn handle_stalled(&mut self, cx: &mut Cx<'_>, from: Endpoint) {
        let is_proxy = self.plan.as_ref().is_some_and(|plan| plan.proxies.contains(&from));
        if is_proxy && matches!(self.phase, Phase::Serving) {
            cx.mark(Mark::PipelineStalled);
            if self.stalls.note_report(cx.now, Duration::from_millis(cx.knobs.stall_ms)) {
                self.liveness.shun(from.node);
                self.recover(cx, "pipeline_stalled");
            }
        }
    }
}
