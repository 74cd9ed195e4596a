//! The Finding and Locking phases. Finding learns the current incarnation of each live node. Locking locks
//! the log servers of the last generation (the *old* log servers), which report where their logs end.
//!
//! Both phases may end without some responses, but only if every stream has a replica on an old log server
//! that has responded (I9). `replicas` then evaluates the responses to the lock.

use std::collections::BTreeSet;

use common::connectivity::LinkState;
use common::message::{ClusterView, FindCluster, Lock, Locked};
use common::{Cx, Endpoint, Epoch, Gather, Gathered, Mark, NodeId, Role};

use super::cluster::Silence;
use super::recovery_version::Start;
use super::watch::LATE_FINDINGS;
use super::{Leader, Phase};

impl Leader {
    /// Requests the current incarnation of every node, including the old log servers.
    pub(super) fn find_nodes(&mut self, cx: &mut Cx<'_>) {
        self.liveness.begin_finding();
        self.exclusions.pause_silent_log_servers(cx, &self.cluster, &self.health);
        let old = self.cluster.old_log_servers();
        // Removed nodes are polled, but not waited for. The exception is a log server of the last generation,
        // which keeps its placement slot and its replicas until its replacement is ready.
        let removed = self.cluster.membership().removed.iter().copied();
        let is_left_out = |node: &NodeId| !self.returns.is_ready(*node) && !old.contains(node);
        self.liveness.note_gone(removed.filter(is_left_out));
        let mut nodes = self.cluster.nodes();
        nodes.extend(old);
        let count = nodes.iter().collect::<BTreeSet<_>>().len();
        self.timeouts.begin_finding(cx.now);
        self.enter(cx, Phase::Finding { incarnations: Gather::new(nodes, count) });
        self.ask_for_signs_of_life(cx);
    }

    /// Whether all silent nodes are known to be gone or down, and the recovery can do without them.
    fn lacks_only_gone(&self, cx: &Cx<'_>, incarnations: &Gather<NodeId, Endpoint>) -> bool {
        incarnations.answered_count() > 0
            && incarnations.silent().all(|node| {
                self.liveness.gone().contains(&node)
                    || self.health.connectivity().link(node).is_down()
            })
            && self.cluster.judge_silence(cx, incarnations.silent()) == Silence::Bearable
    }

    pub(super) fn ask_for_signs_of_life(&mut self, cx: &mut Cx<'_>) {
        let Phase::Finding { incarnations } = &self.phase else { return };
        let request = self.request;
        for node in incarnations.silent() {
            cx.send(any_incarnation(node, Role::Node), self.epoch, FindCluster { request });
        }
    }

    pub(super) fn handle_sign_of_life(
        &mut self,
        cx: &mut Cx<'_>,
        from: Endpoint,
        epoch: Epoch,
        view: &ClusterView,
    ) {
        if epoch == self.epoch {
            self.timeouts.hear(cx, from.node);
        }
        self.cluster.tell_members(cx, self.epoch, from, view);
        self.note_alive(cx, from, view.epoch);
        let Phase::Finding { incarnations } = &mut self.phase else { return };
        if incarnations.answer(from.node, from) == Gathered::Enough {
            return self.lock_logs(cx);
        }
        self.end_finding_early(cx);
    }

    /// Ends Finding if only nodes that are known to be gone have not responded.
    pub(super) fn end_finding_early(&mut self, cx: &mut Cx<'_>) {
        let Phase::Finding { incarnations } = &self.phase else { return };
        if self.lacks_only_gone(cx, incarnations) {
            cx.mark(Mark::RecoveredWithoutNode);
            self.lock_logs(cx);
        }
    }

    /// Ends Finding after its timeout. Candidates, resolvers and proxies may be missing, because other nodes
    /// can take their roles. Old log servers may be missing as long as every stream keeps a replica.
    pub(super) fn end_finding_on_timeout(&mut self, cx: &mut Cx<'_>) {
        let Phase::Finding { incarnations } = &self.phase else { return };
        let is_heard = incarnations.answered_count() > 0;
        // A node whose heartbeats arrive is only slow, and leaving it out would cost another epoch.
        let is_coming = |node| self.health.connectivity().link(node) == LinkState::Up;
        let waits_on = incarnations.silent().any(is_coming)
            && cx.now.since(self.timeouts.since())
                < self.health.scaled(LATE_FINDINGS * cx.knobs.finding_ms);
        if self.timeouts.is_late(cx, &self.health)
            && !waits_on
            && is_heard
            && self.cluster.judge_silence(cx, incarnations.silent()) == Silence::Bearable
        {
            cx.mark(Mark::RecoveredWithoutNode);
            self.lock_logs(cx);
        }
    }

    /// Ends Locking after its timeout, if every stream has a replica on a log server that has responded.
    pub(super) fn end_locking_on_timeout(&mut self, cx: &mut Cx<'_>) {
        let Phase::Locking { locks } = &self.phase else { return };
        let is_heard = locks.answered_count() > 0;
        let silent = self.cluster.not_locked(locks);
        if self.timeouts.is_late(cx, &self.health)
            && is_heard
            && self.cluster.judge_silence(cx, silent) == Silence::Bearable
        {
            self.end_lock(cx);
        }
    }

    /// Ends Locking if the silent log servers will be left out anyway, and every stream has two locked
    /// replicas.
    pub(super) fn end_locking_early(&mut self, cx: &mut Cx<'_>) {
        let Phase::Locking { locks } = &self.phase else { return };
        let is_left_out = |node: NodeId| {
            self.replicas.is_degraded(node) || !self.health.connectivity().can_use(cx.me.node, node)
        };
        if locks.answered_count() > 0
            && locks.silent().all(is_left_out)
            && self.cluster.judge_silence(cx, self.cluster.not_locked(locks)) == Silence::Bearable
            && self.cluster.replicas_left(self.cluster.not_locked(locks)) >= 2
        {
            self.end_lock(cx);
        }
    }

    /// Whether Locking needs `node`, an old log server that Finding did not find. This is the case if all
    /// found log servers have responded and were not enough, or if the recovery waits for `min_replicas`.
    pub(super) fn misses_log(&self, node: NodeId) -> bool {
        let Phase::Locking { locks } = &self.phase else { return false };
        let is_waiting = locks.silent().next().is_none() || self.catch_up_plan().is_some();
        is_waiting
            && !self.liveness.is_live(node)
            && self.cluster.not_locked(locks).any(|silent| silent == node)
    }

    fn lock_logs(&mut self, cx: &mut Cx<'_>) {
        let Phase::Finding { incarnations } = &self.phase else {
            panic!("logs are locked once nodes were found, not in {}", self.phase.name())
        };
        self.liveness.end_finding(incarnations);
        self.replicas.begin_attempt();
        let old = self.cluster.old_log_servers();
        if old.is_empty() {
            // The first epoch has no data to recover, so every log is complete.
            let whole = self.cluster.topology().log_servers.clone();
            return self.recruit(cx, Start::first(whole));
        }
        let servers: Vec<NodeId> =
            old.into_iter().filter(|node| self.liveness.is_live(*node)).collect();
        let count = servers.len();
        self.enter(cx, Phase::Locking { locks: Gather::new(servers, count) });
        self.ask_for_locks(cx);
    }

    pub(super) fn ask_for_locks(&mut self, cx: &mut Cx<'_>) {
        let Phase::Locking { locks } = &self.phase else { return };
        let last = self.cluster.generations().last().expect("a generation is locked");
        let generation = last.epoch;
        for node in locks.silent() {
            cx.send(self.liveness.endpoint(node, Role::LogServer), self.epoch, Lock { generation });
        }
    }

    pub(super) fn handle_locked(&mut self, cx: &mut Cx<'_>, from: Endpoint, locked: Locked) {
        let Phase::Locking { locks } = &mut self.phase else { return };
        assert!(
            locked.known_committed <= locked.durable,
            "{from:?} knows {} committed but has {}",
            locked.known_committed,
            locked.durable
        );
        if locks.answer(from.node, locked) == Gathered::Enough {
            return self.end_lock(cx);
        }
        self.end_locking_early(cx);
    }
}

/// The endpoint of a role on any incarnation of a node.
pub(super) const fn any_incarnation(node: NodeId, role: Role) -> Endpoint {
    Endpoint { node, incarnation: common::Incarnation::ZERO, role }
}
