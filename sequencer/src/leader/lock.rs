//! The Finding and Locking phases. Finding learns the current incarnation of each live node. Locking locks
//! the log servers of the last generation (the *old* log servers), which report where their logs end.
//!
//! Both phases may end without some responses, but only if every stream has a replica on an old log server
//! that has responded (I9). `replicas` then evaluates the responses to the lock.

use core::time::Duration;
use std::collections::BTreeSet;

use common::connectivity::LinkState;
use common::message::{ClusterView, FindCluster, Lock, Locked};
use common::{Cx, Endpoint, Gather, Gathered, InjectedBug, Mark, NodeId, Role, Time};

use super::recovery_version::Start;
use super::watch::LATE_FINDINGS;
use super::{Leader, Phase};

/// A response that takes longer than this many times `finding_ms` indicates an outage, not network latency.
const FAR_FINDINGS: u32 = 4;

/// Measures the latency to the nodes by their first responses in a recovery, including those that arrive
/// after Finding. With a fixed timeout and a latency above `finding_ms`, each recovery would leave out a
/// healthy log server, and its return would cause the next recovery.
#[derive(Clone, Debug, Default)]
pub(super) struct Distance {
    /// When Finding began.
    began: Time,
    heard: BTreeSet<NodeId>,
    slowest: Duration,
    /// Twice the slowest response in the previous recovery. Finding and Locking wait this long, or
    /// `finding_ms` if that is longer.
    patience: Duration,
}

impl Distance {
    /// Starts the measurement for the next recovery.
    fn begin(&self, now: Time) -> Self {
        Self { began: now, patience: 2 * self.slowest, ..Self::default() }
    }

    pub(super) fn hear(&mut self, cx: &Cx<'_>, node: NodeId) {
        let took = cx.now.since(self.began);
        let longest = FAR_FINDINGS * Duration::from_millis(cx.knobs.finding_ms);
        if self.heard.insert(node) && took <= longest {
            self.slowest = self.slowest.max(took);
        }
    }
}

impl Leader {
    /// Requests the current incarnation of every node, including the old log servers.
    pub(super) fn find_nodes(&mut self, cx: &mut Cx<'_>) {
        self.incarnations.clear();
        self.doubted.clear();
        self.pause_silent_log_servers(cx);
        let old = self.old_log_servers();
        // Removed nodes are polled, but not waited for. The exception is a log server of the last generation,
        // which keeps its placement slot and its replicas until its replacement is ready.
        let removed = self.state.membership.removed.iter().copied();
        let is_left_out = |node: &NodeId| !self.returns.is_ready(*node) && !old.contains(node);
        self.gone.extend(removed.filter(is_left_out));
        let mut nodes = self.nodes();
        nodes.extend(old);
        let count = nodes.iter().collect::<BTreeSet<_>>().len();
        self.distance = self.distance.begin(cx.now);
        self.enter(cx, Phase::Finding { incarnations: Gather::new(nodes, count) });
        self.ask_for_signs_of_life(cx);
    }

    /// The log servers that the last generation was written to.
    pub(super) fn old_log_servers(&self) -> Vec<NodeId> {
        self.state.generations.last().map(|last| last.log_servers.clone()).unwrap_or_default()
    }

    /// Whether the recovery may continue without the old log servers among `silent` (I9).
    fn judge_silence(&self, cx: &Cx<'_>, silent: impl Iterator<Item = NodeId>) -> Silence {
        let Some(last) = self.state.generations.last() else {
            // The first epoch needs all configured log servers.
            let mut silent = silent.filter(|node| self.topology.log_servers.contains(node));
            return if silent.next().is_none() { Silence::Bearable } else { Silence::Fatal };
        };
        let silent: Vec<NodeId> = silent.filter(|node| last.log_servers.contains(node)).collect();
        if self.can_do_without(cx, &silent) { Silence::Bearable } else { Silence::Fatal }
    }

    /// Whether a recovery can do without these log servers of the last generation.
    pub(super) fn can_do_without(&self, cx: &Cx<'_>, missing: &[NodeId]) -> bool {
        let Some(last) = self.state.generations.last() else { return missing.is_empty() };
        let mut excused = usize::from(cx.has_bug(InjectedBug::TooFewLocked));
        if cx.has_bug(InjectedBug::AbsentNotCounted) {
            excused += last.absent.len();
        }
        self.leaves_a_replica(&missing[excused.min(missing.len())..])
    }

    /// Whether every stream has a replica outside `missing` and the absent log servers (I9).
    pub(super) fn leaves_a_replica(&self, missing: &[NodeId]) -> bool {
        self.replicas_left(missing.iter().copied()) >= 1
    }

    /// The time from which the phase may continue without the silent nodes.
    pub(super) fn late_at(&self, cx: &Cx<'_>) -> Time {
        self.since.plus(self.distance.patience.max(self.scaled(cx.knobs.finding_ms)))
    }

    pub(super) fn is_late(&self, cx: &Cx<'_>) -> bool {
        cx.now >= self.late_at(cx)
    }

    /// Whether all silent nodes are known to be gone or down, and the recovery can do without them.
    fn lacks_only_gone(&self, cx: &Cx<'_>, incarnations: &Gather<NodeId, Endpoint>) -> bool {
        incarnations.answered_count() > 0
            && incarnations
                .silent()
                .all(|node| self.gone.contains(&node) || self.connectivity.link(node).is_down())
            && self.judge_silence(cx, incarnations.silent()) == Silence::Bearable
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
        view: &ClusterView,
    ) {
        self.tell_members(cx, from, view);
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
        let is_coming = |node| self.connectivity.link(node) == LinkState::Up;
        let waits_on = incarnations.silent().any(is_coming)
            && cx.now.since(self.since) < self.scaled(LATE_FINDINGS * cx.knobs.finding_ms);
        if self.is_late(cx)
            && !waits_on
            && is_heard
            && self.judge_silence(cx, incarnations.silent()) == Silence::Bearable
        {
            cx.mark(Mark::RecoveredWithoutNode);
            self.lock_logs(cx);
        }
    }

    /// Ends Locking after its timeout, if every stream has a replica on a log server that has responded.
    pub(super) fn end_locking_on_timeout(&mut self, cx: &mut Cx<'_>) {
        let Phase::Locking { locks } = &self.phase else { return };
        let is_heard = locks.answered_count() > 0;
        let silent = self.not_locked(locks);
        if self.is_late(cx) && is_heard && self.judge_silence(cx, silent) == Silence::Bearable {
            self.end_lock(cx);
        }
    }

    /// Ends Locking if the silent log servers will be left out anyway, and every stream has two locked
    /// replicas.
    pub(super) fn end_locking_early(&mut self, cx: &mut Cx<'_>) {
        let Phase::Locking { locks } = &self.phase else { return };
        let is_left_out = |node: NodeId| {
            self.replicas.degraded.contains(&node) || !self.connectivity.can_use(cx.me.node, node)
        };
        if locks.answered_count() > 0
            && locks.silent().all(is_left_out)
            && self.judge_silence(cx, self.not_locked(locks)) == Silence::Bearable
            && self.replicas_left(self.not_locked(locks)) >= 2
        {
            self.end_lock(cx);
        }
    }

    /// The fewest replicas that a stream of the last generation has without `missing`.
    fn replicas_left(&self, missing: impl Iterator<Item = NodeId>) -> u8 {
        self.state.generations.last().map_or(0, |last| {
            let missing = last.absent.iter().copied().chain(missing);
            self.state.membership.seats.replica_count(last.replication, missing)
        })
    }

    /// The old log servers that have not responded to the lock, including those that Finding did not find.
    pub(super) fn not_locked(
        &self,
        locks: &Gather<NodeId, Locked>,
    ) -> impl Iterator<Item = NodeId> + use<> {
        let mut silent = self.old_log_servers();
        silent.retain(|node| locks.answered().all(|(answered, _)| answered != *node));
        silent.into_iter()
    }

    /// Whether Locking needs `node`, an old log server that Finding did not find. This is the case if all
    /// found log servers have responded and were not enough, or if the recovery waits for `min_replicas`.
    pub(super) fn misses_log(&self, node: NodeId) -> bool {
        let Phase::Locking { locks } = &self.phase else { return false };
        let is_waiting = locks.silent().next().is_none() || self.catch_up_plan().is_some();
        is_waiting
            && !self.incarnations.contains_key(&node)
            && self.not_locked(locks).any(|silent| silent == node)
    }

    fn lock_logs(&mut self, cx: &mut Cx<'_>) {
        let Phase::Finding { incarnations } = &self.phase else {
            panic!("logs are locked once nodes were found, not in {}", self.phase.name())
        };
        self.incarnations =
            incarnations.answered().map(|(node, life)| (node, life.peer())).collect();
        assert!(!self.incarnations.is_empty(), "somebody was found");
        self.gone.clear();
        self.replicas.begin_attempt();
        let old = self.old_log_servers();
        if old.is_empty() {
            // The first epoch has no data to recover, so every log is complete.
            let whole = self.topology.log_servers.clone();
            return self.recruit(cx, Start::first(whole));
        }
        let servers: Vec<NodeId> =
            old.into_iter().filter(|node| self.incarnations.contains_key(node)).collect();
        let count = servers.len();
        self.enter(cx, Phase::Locking { locks: Gather::new(servers, count) });
        self.ask_for_locks(cx);
    }

    pub(super) fn ask_for_locks(&mut self, cx: &mut Cx<'_>) {
        let Phase::Locking { locks } = &self.phase else { return };
        let last = self.state.generations.last().expect("a generation is locked");
        let generation = last.epoch;
        for node in locks.silent() {
            cx.send(self.life(node, Role::LogServer), self.epoch, Lock { generation });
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

    /// The endpoint of a role on the node's known incarnation, or on any incarnation if none is known.
    pub(super) fn life(&self, node: NodeId, role: Role) -> Endpoint {
        self.incarnations
            .get(&node)
            .map_or_else(|| any_incarnation(node, role), |peer| peer.endpoint(role))
    }
}

/// Whether a recovery can do without the log servers that have not responded.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[must_use]
enum Silence {
    /// Every stream has a replica on a log server that has responded, and every acknowledged version was
    /// durable there.
    Bearable,
    /// The silent log servers may hold all replicas of some stream.
    Fatal,
}

/// The endpoint of a role on any incarnation of a node.
pub(super) const fn any_incarnation(node: NodeId, role: Role) -> Endpoint {
    Endpoint { node, incarnation: common::Incarnation::ZERO, role }
}
