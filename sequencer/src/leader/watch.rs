//! From Locking on: a peer of the plan that is gone, or lives anew, ends the epoch. Silence counts here only
//! for nodes that send no heartbeats; `links` judges the others.
//!
//! ```text
//!  Serving: tick ----- tick ----- tick       answer of the same life -> silent ticks = 0
//!                  ^ PeerDown: doubted                 of another life -> recover
//!                    tick - tick -- tick ---- tick     SILENT_TICKS_MAX without one -> recover
//! ```
//!
//! A connection can break between two that live on, and what was lost with it is sent again anyway. So it is
//! no reason to end an epoch, or to interrupt a recovery: where connections break faster than a recovery
//! takes, none would ever end. It is a reason to ask at once, and soon again.

use std::collections::BTreeSet;

use common::connectivity::SILENT_TICKS_MAX;
use common::message::{EpochPlan, FindCluster, Serve};
use common::{Cx, Endpoint, Epoch, InjectedBug, Mark, NodeId, Peer, Role};

use super::lock::whoever;
use super::recruit::all_roles;
use super::{Leader, Phase, doubled};

/// A phase that needs answers of roles takes so many times as long as Finding, at first.
pub(super) const LATE_FINDINGS: u64 = 10;

impl Leader {
    /// Asks every node for a sign of life, and gives up those that have been silent too long.
    pub(super) fn watch(&mut self, cx: &mut Cx<'_>) {
        self.lives.retain(|node, _| {
            // Without a role it can be gone for as long as it likes.
            self.silent_ticks.get(node).is_none_or(|ticks| *ticks <= SILENT_TICKS_MAX)
                || has_role(self.plan.as_ref(), *node)
        });
        // Who was given up is in doubt no more, and the ticks of the others count again.
        self.doubted.retain(|node| self.lives.contains_key(node));
        let only_doubted = !self.doubted.is_empty();
        for node in self.lives.keys() {
            // While somebody is in doubt ticks are short: too short for the others.
            let counts = !only_doubted || self.doubted.contains(node);
            *self.silent_ticks.entry(*node).or_insert(0) += u32::from(counts);
        }
        self.ask_after_lives(cx);
        self.ask_to_catch_up(cx);
        self.tend_members(cx);
        self.tend_placement(cx);
        if !matches!(self.phase, Phase::Serving) {
            return;
        }
        if cx.has_bug(InjectedBug::DeadRoleIgnored) {
            return;
        }
        let silent = self.silent_ticks.iter().filter(|(_, ticks)| **ticks > SILENT_TICKS_MAX);
        let silent = silent.map(|(node, _)| *node).filter(|node| !self.is_monitored(*node));
        let silent: BTreeSet<NodeId> = silent.collect();
        if silent.iter().any(|node| has_role(self.plan.as_ref(), *node)) {
            self.gone = silent;
            self.recover(cx, "node_silent");
        }
    }

    /// Somebody who was found does not play its part: the next attempt may find that it can do without. Each
    /// attempt gets more time, since a slow one that is needed must get through.
    pub(super) fn start_over_when_late(&mut self, cx: &mut Cx<'_>) {
        if self.is_silent_in_recovery(cx) {
            self.late_count += 1;
            cx.mark(Mark::SilentInRecovery);
            // Finding looks for them once more: a guess must not cost the epoch their copies.
            return self.recover(cx, "node_silent");
        }
        let patience = doubled(LATE_FINDINGS * cx.knobs.finding_ms, self.late_count)
            .max(self.scaled(LATE_FINDINGS * cx.knobs.finding_ms));
        if cx.now.since(self.since) < patience || self.catch_up_plan().is_some() {
            return;
        }
        match self.phase {
            // Of the logs that don't lock, one may have died since it was found, and its node lives anew.
            Phase::Locking { .. } | Phase::Recruiting { .. } | Phase::Proving => {
                self.late_count += 1;
                cx.mark(Mark::RecoveryLate);
                self.give_up_lagging();
                self.recover(cx, "phase_late");
            }
            // The generation is in the register; whoever hears of it later is told when it answers.
            Phase::Announcing { .. } => self.begin_to_watch(cx),
            _ => {}
        }
    }

    /// Whether a node of the plan died since it was found: without its answer the phase would take as long as
    /// one that is merely slow. They are asked every `watch_ms`, so that whoever lives has answered.
    fn is_silent_in_recovery(&self, cx: &Cx<'_>) -> bool {
        let Some(plan) = self.plan.as_ref().filter(|_| self.waits_for_plan()) else { return false };
        // Longer from attempt to attempt: all of a slow machine's nodes are silent for a while.
        let ticks_ms = u64::from(SILENT_TICKS_MAX) * cx.knobs.watch_ms;
        let patience = doubled(ticks_ms.max(cx.knobs.finding_ms), self.late_count);
        let is_silent = |node: &NodeId| {
            *node != cx.me.node
                && !self.is_monitored(*node)
                && cx.now.since(self.since) > patience
                && self.silence(cx.now, *node) > patience
        };
        all_roles(plan).into_iter().any(|role| is_silent(&role.node))
    }

    /// Whether the phase waits for those that the plan names.
    pub(super) const fn waits_for_plan(&self) -> bool {
        matches!(self.phase, Phase::Recruiting { .. } | Phase::Proving | Phase::Announcing { .. })
    }

    /// Asks every node for a sign of life. A node that ended between its answer to Finding and the end of
    /// that phase hears nothing that is meant for the life that is gone: only its new life's answer tells.
    pub(super) fn ask_after_lives(&self, cx: &mut Cx<'_>) {
        let mut nodes: BTreeSet<NodeId> = self.lives.keys().copied().collect();
        match self.phase {
            Phase::Serving | Phase::Waiting => nodes.extend(self.nodes()),
            Phase::Locking { .. } => nodes.extend(self.old_log_servers()),
            _ => {}
        }
        for node in nodes {
            let find = FindCluster { request: self.request };
            cx.send(whoever(node, Role::Node), self.epoch, find);
        }
    }

    /// An answer to a watch question, or to a question of Finding, by a node that names `epoch` to clients.
    pub(super) fn note_alive(&mut self, cx: &mut Cx<'_>, from: Endpoint, epoch: Epoch) {
        self.published.learn(epoch);
        if self.is_overtaken(epoch) {
            cx.mark(Mark::LeaderOvertaken);
            self.heard = self.heard.max(epoch);
            return self.give_way(cx, "newer_epoch");
        }
        if self.is_before_recruiting() && epoch > self.last_generation() {
            return self.recover(cx, "newer_generation");
        }
        self.silent_ticks.insert(from.node, 0);
        self.heard_at.insert(from.node, cx.now);
        let known = self.lives.get(&from.node).copied();
        if self.doubted.remove(&from.node) && known == Some(from.peer()) {
            cx.mark(Mark::PeerLivesOn);
        }
        if self.misses_log(from.node) {
            return self.recover(cx, "log_server_found");
        }
        let is_ignored = cx.has_bug(InjectedBug::DeadRoleIgnored);
        let is_new = known.is_some_and(|peer| peer != from.peer());
        let is_needed = has_role(self.plan.as_ref(), from.node);
        if self.is_past_finding() && is_new && is_needed && !is_ignored {
            return self.recover(cx, "node_restarted");
        }
        let (Phase::Serving, Some(plan)) = (&self.phase, &self.plan) else { return };
        if is_ignored {
            return;
        }
        // One that came late, or anew and had no role, serves by naming those that have one. One that was
        // given up and serves this epoch is back.
        if epoch < self.epoch {
            cx.send(from, self.epoch, Serve { plan: plan.clone() });
        }
        if epoch < self.epoch || known.is_none() {
            self.lives.insert(from.node, from.peer());
        }
    }

    /// A node that names a newer epoch than this leader's has it from a leader that published it: this one
    /// is fenced, and nobody else may ever tell it.
    fn is_overtaken(&self, epoch: Epoch) -> bool {
        let has_claimed = self.is_past_finding() || matches!(self.phase, Phase::Finding { .. });
        has_claimed && epoch > self.epoch
    }

    pub(super) fn handle_peer_down(&mut self, cx: &mut Cx<'_>, peer: Peer) {
        let is_ignored = cx.has_bug(InjectedBug::DeadRoleIgnored);
        if !self.is_past_finding() || self.lives.get(&peer.node) != Some(&peer) || is_ignored {
            return;
        }
        self.ask_after_lives(cx);
        if self.is_monitored(peer.node) {
            return;
        }
        self.doubted.insert(peer.node);
        if matches!(self.phase, Phase::Serving) {
            self.pacing.reset();
            self.arm_retry(cx);
        }
    }

    /// A role lives and does not do its part: its disk hangs, or nothing gets through between it and the
    /// proxy. The next epoch's locks find a disk that hangs; and the proxy moves, if there is somewhere else.
    pub(super) fn handle_stalled(&mut self, cx: &mut Cx<'_>, from: Endpoint) {
        let is_proxy = self.plan.as_ref().is_some_and(|plan| plan.proxies.contains(&from));
        if is_proxy && matches!(self.phase, Phase::Serving) {
            cx.mark(Mark::PipelineStalled);
            self.shunned.insert(from.node);
            self.recover(cx, "pipeline_stalled");
        }
    }

    const fn is_before_recruiting(&self) -> bool {
        matches!(self.phase, Phase::Finding { .. } | Phase::Locking { .. })
    }

    pub(super) const fn is_past_finding(&self) -> bool {
        !matches!(
            self.phase,
            Phase::Idle
                | Phase::Following
                | Phase::Waiting
                | Phase::Reading { .. }
                | Phase::Claiming { .. }
                | Phase::Finding { .. }
        )
    }
}

/// Whether the epoch can't do without the node. Before there is a plan, it may be any.
fn has_role(plan: Option<&EpochPlan>, node: NodeId) -> bool {
    plan.is_none_or(|plan| {
        plan.leader.node == node || all_roles(plan).iter().any(|role| role.node == node)
    })
}
