//! Decides from the responses to the lock which log servers count as replicas in a recovery.
//!
//! | log server | in the next generation |
//! |---|---|
//! | has everything through RV | present |
//! | ends a little below RV | present, after it has copied the rest; absent if that failed once |
//! | silent, does not open, or ends below a committed version | absent |
//! | open, and reports damage | absent, if the others hold a replica of every stream |
//! | slow or full | the same, but its response counts for RV |

use core::time::Duration;
use std::collections::{BTreeMap, BTreeSet};

use common::message::{EpochPlan, LockSource, Locked, LogDamaged, Refused};
use common::{
    Code, Cx, Endpoint, FENCE_JUMP_VERSIONS, InjectedBug, Mark, NodeId, Note, Peer, Refusal,
    RequestId, Role, Time, Version,
};

use super::cluster::Cluster;
use super::health::Health;
use super::recovery_version::{LogEnd, Start, choose};
use super::{Leader, Phase};

/// How many times `finding_ms` a recovery waits for a silent log before a restarted log alone decides RV.
const RESTART_FINDINGS: u64 = 10;

/// The state of the log servers, as learned since the last generation was published.
#[derive(Clone, Debug, Default)]
pub(super) struct Replicas {
    /// The source of each lock response in the current attempt.
    sources: BTreeMap<NodeId, LockSource>,
    /// Logs that do not open in the current attempt, with their known committed versions.
    closed: BTreeMap<NodeId, Version>,
    /// When enough logs had first responded.
    enough_since: Option<Time>,
    /// Log servers of the last generation that copy through RV in the current attempt.
    lagging: Vec<NodeId>,
    /// Open logs that have reported damage.
    damaged: BTreeSet<NodeId>,
    /// Slow or full logs that are to be left out.
    degraded: BTreeSet<NodeId>,
    /// Lagging logs that did not finish copying, for example because of a full or slow disk.
    failed_to_copy: BTreeSet<NodeId>,
    /// Set while the current attempt waits for absent log servers (see `minimum`).
    catch_up_plan: Option<EpochPlan>,
    /// The log servers that have caught up under `catch_up_plan`.
    caught_up: BTreeMap<NodeId, Peer>,
}

impl Replicas {
    pub(super) fn begin_attempt(&mut self) {
        self.sources.clear();
        self.closed.clear();
        self.lagging.clear();
        self.catch_up_plan = None;
        self.caught_up.clear();
    }

    /// Whether the plan takes back a log server that was not present in the last generation.
    pub(super) fn takes_back_absent(&self, plan: &EpochPlan) -> bool {
        plan.returning.iter().any(|node| !self.lagging.contains(node))
    }

    /// Called when Recruiting times out. Lagging logs that have not responded become absent in the next
    /// attempt, and catch up in the background.
    pub(super) fn give_up_lagging(&mut self, phase: &Phase) {
        let Phase::Recruiting { roles } = phase else { return };
        let silent = roles.silent().filter(|role| role.role == Role::LogServer);
        self.failed_to_copy.extend(silent.map(|role| role.node));
    }

    fn leave_out_degraded(
        &self,
        cx: &Cx<'_>,
        cluster: &Cluster,
        health: &Health,
        start: &mut Start,
    ) {
        // An epoch with a starved node would be ended at once.
        let mut starved = cluster.old_log_servers();
        starved.retain(|node| *node != cx.me.node && health.is_starved(cx, *node));
        for node in self.degraded.iter().chain(&starved) {
            let is_whole = |other: NodeId| other != *node && start.whole.contains(&other);
            let stays = |other: NodeId| {
                is_whole(other) || (other != *node && start.lagging.contains(&other))
            };
            let incomplete: Vec<NodeId> =
                cluster.old_log_servers().into_iter().filter(|other| !is_whole(*other)).collect();
            let missing: Vec<NodeId> =
                cluster.state().placed().into_iter().filter(|other| !stays(*other)).collect();
            let has_enough = match self.degraded.contains(node) {
                true => cluster.keeps_minimum(cx, &missing),
                false => cluster.can_leave_out_all(cx, &missing),
            };
            if cluster.leaves_a_replica(&incomplete) && has_enough {
                start.whole.retain(|other| other != node);
                start.lagging.retain(|other| other != node);
            }
        }
    }

    /// Whether to wait for silent logs because all logs that end at `version` have restarted. After a power
    /// failure, nodes start at different times. Without this wait, the first disk would decide RV alone, even
    /// if it is the damaged one.
    fn waits_after_restart(&self, cx: &Cx<'_>, logs: &[LogEnd], version: Version) -> bool {
        let wait_ms =
            (RESTART_FINDINGS * cx.knobs.finding_ms).min(cx.knobs.recovery_patience_ms / 4);
        let mut shortest = logs.iter().filter(|log| log.end == version);
        shortest.all(|log| log.downtime_us().is_some())
            && cx.now.since(self.enough_since.unwrap_or(cx.now)) < Duration::from_millis(wait_ms)
    }

    pub(super) fn note_failed_copy(&mut self, node: NodeId) {
        self.failed_to_copy.insert(node);
    }

    pub(super) fn note_degraded(&mut self, node: NodeId) {
        self.degraded.insert(node);
    }

    pub(super) fn is_degraded(&self, node: NodeId) -> bool {
        self.degraded.contains(&node)
    }

    /// Waits for absent log servers to catch up under `plan`. Returns whether the wait begins now.
    pub(super) fn wait_under(&mut self, plan: EpochPlan) -> bool {
        self.catch_up_plan.replace(plan).is_none()
    }

    pub(super) const fn catch_up_plan(&self) -> Option<&EpochPlan> {
        self.catch_up_plan.as_ref()
    }

    /// Returns all log servers that have caught up during the wait.
    pub(super) fn note_caught_up(&mut self, server: Peer) -> &BTreeMap<NodeId, Peer> {
        self.caught_up.insert(server.node, server);
        &self.caught_up
    }
}

impl Leader {
    /// Chooses RV and recruits, unless the responses to the lock are not enough.
    pub(super) fn end_lock(&mut self, cx: &mut Cx<'_>) {
        let Phase::Locking { locks } = &self.phase else {
            panic!("RV follows the locks, not {}", self.phase.name())
        };
        let last = self.cluster.generations().last().expect("a generation is locked");
        let known: Vec<Version> = locks.answered().map(|(_, of)| of.known_committed).collect();
        // Every intact log reaches `committed`. That includes the recovery transaction, which was durable on
        // all log servers before the generation was published.
        let committed = known
            .iter()
            .chain(self.replicas.closed.values())
            .copied()
            .fold(last.begin.plus(FENCE_JUMP_VERSIONS), Version::max);
        let answers = locks.answered().map(|(node, locked)| {
            let source = self.replicas.sources.get(&node).copied();
            LogEnd { node, end: locked.durable, source }
        });
        let (mut logs, lost): (Vec<LogEnd>, Vec<LogEnd>) =
            answers.partition(|log| log.end >= committed);
        let lost: Vec<NodeId> = lost.iter().map(|log| log.node).collect();
        let loss =
            || format!("the logs of {lost:?} are damaged, or end before committed {committed}");
        if !self.cluster.can_do_without(cx, &lost) {
            return self.halt_on_loss(cx, &lost, &loss());
        }
        let mut missing = last.log_servers.clone();
        missing.retain(|node| logs.iter().all(|log| log.node != *node));
        if !self.cluster.can_do_without(cx, &missing) || logs.is_empty() {
            return;
        }
        let mut ready = self.returns.ready().clone();
        ready.retain(|node, life| self.liveness.incarnations().get(node) == Some(life));
        if !self.has_minimum_with(cx, &ready) {
            return self.wait_for_replicas(cx, logs.iter().map(|log| log.node).collect());
        }
        self.replicas.enough_since.get_or_insert(cx.now);
        let is_any_silent = missing.len() > lost.len();
        logs.retain(|log| {
            !self.replicas.damaged.contains(&log.node)
                || !self.cluster.add_missing(&mut missing, log.node)
        });
        // Counts how many of the shortest logs could have lost their tail while every stream keeps a replica.
        let mut shortest = logs.clone();
        shortest.sort_by_key(|log| log.end);
        let spare =
            shortest.iter().take_while(|log| self.cluster.add_missing(&mut missing, log.node));
        let spare_count = spare.count();
        let version = choose(&logs, spare_count);
        if spare_count == 0
            && is_any_silent
            && self.replicas.waits_after_restart(cx, &logs, version)
        {
            return;
        }
        if !lost.is_empty() {
            cx.mark(Mark::LostLogLeftOut);
            cx.note(Note::Warning { code: "log_lost", detail: loss() });
        }
        let mut start =
            faulty_start(cx, &logs, &known).unwrap_or_else(|| Start::at(version, &logs));
        start.lagging.retain(|node| !self.replicas.failed_to_copy.contains(node));
        self.replicas.leave_out_degraded(cx, &self.cluster, &self.health, &mut start);
        self.replicas.lagging.clone_from(&start.lagging);
        self.recruit(cx, start);
    }

    pub(super) fn handle_lock_source(&mut self, from: Endpoint, source: LockSource) {
        if matches!(self.phase, Phase::Locking { .. }) {
            self.replicas.sources.insert(from.node, source);
        }
    }

    pub(super) fn handle_log_damaged(
        &mut self,
        cx: &mut Cx<'_>,
        from: Endpoint,
        damage: LogDamaged,
    ) {
        if let LogDamaged::Closed { known_committed } = damage {
            self.replicas.closed.insert(from.node, known_committed);
            let nothing = Locked { durable: Version::ZERO, known_committed: Version::ZERO };
            return self.handle_locked(cx, from, nothing);
        }
        let Some(plan) = self.plan.as_ref().filter(|plan| plan.log_servers.contains(&from)) else {
            return;
        };
        let can_leave_out = match self.phase {
            // The damaged version may be unacknowledged and on no other log: RV must not depend on it.
            Phase::Recruiting { .. } => !self.replicas.lagging.is_empty(),
            // If `min_replicas` needs every log server, writes pause so that the damaged log can be rebuilt.
            Phase::Announcing { .. } | Phase::Serving => {
                plan.keeps_minimum([from.node])
                    || (plan.absent.is_empty() && plan.can_do_without(from.node))
            }
            _ => false,
        };
        if can_leave_out {
            cx.mark(Mark::DamagedLogLeftOut);
            self.replicas.damaged.insert(from.node);
            self.recover(cx, "log_damaged");
        }
    }

    /// Called when some stream may have no intact replica. Halts the log servers whose logs end too early, so
    /// that no later recovery trusts them while the log that exposed the loss is silent. If there are none,
    /// halts the log servers whose logs do not open.
    fn halt_on_loss(&self, cx: &mut Cx<'_>, lost: &[NodeId], loss: &str) {
        let detail = format!(
            "{loss}, and too few replicas are left; restore them, or see `millrace cluster recover`"
        );
        let (closed, short): (Vec<NodeId>, Vec<NodeId>) =
            lost.iter().partition(|node| self.replicas.closed.contains_key(node));
        for node in if short.is_empty() { &closed } else { &short } {
            let refusal = Refusal::new(Code::Corrupt, detail.clone());
            let refused = Refused { request: RequestId::ZERO, refusal };
            cx.send(self.liveness.endpoint(*node, Role::LogServer), self.epoch, refused);
        }
        if closed.is_empty() {
            cx.halt("log_lost", detail);
        }
    }
}

/// The start that an injected bug chooses.
fn faulty_start(cx: &Cx<'_>, logs: &[LogEnd], known: &[Version]) -> Option<Start> {
    let ends = logs.iter().map(|log| log.end);
    let version = if cx.has_bug(InjectedBug::ShortestLog) {
        ends.min()?
    } else if cx.has_bug(InjectedBug::LongestLog) {
        ends.max()?
    } else if cx.has_bug(InjectedBug::LeastKnown) {
        *known.iter().min()?
    } else {
        return None;
    };
    let whole = logs.iter().map(|log| log.node).collect();
    Some(Start { whole, lagging: Vec::new(), ..Start::at(version, logs) })
}
