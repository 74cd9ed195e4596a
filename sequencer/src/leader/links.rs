//! Acts on the failure detector's view: dead nodes, broken links, and a candidate that is better connected.
//!
//! An epoch needs a link from the leader to every role, and from every proxy to every resolver and log
//! server. Log servers need no links to each other. A leader can therefore use all log servers that it
//! reaches, if necessary by running the proxies and resolvers on its own node.

use core::time::Duration;

use common::connectivity::{Connectivity, LinkState};
use common::{Cx, InjectedBug, Mark, NodeId, Time};

use super::health::{Health, coverage};
use super::{Leader, Phase, doubled};

/// Links that break together are detected up to this many times `watch_ms` apart.
const SETTLE_TICKS: u64 = 2;
/// A serving leader hands over after a candidate has been better for this many times `leader_silence_ms`.
const BETTER_SILENCES: u64 = 4;

/// Observations that must persist for a while before the leader acts.
#[derive(Clone, Debug, Default)]
pub(super) struct Links {
    /// Since when a link that the plan needs has been down.
    broken_since: Option<Time>,
    /// A better candidate, when to ask it next, and how often it was asked.
    better: Option<(NodeId, Time, u32)>,
}

impl Leader {
    /// Takes the failure detector's view; called each `watch_ms` and when the view changes.
    pub fn observe(&mut self, cx: &mut Cx<'_>, connectivity: Connectivity) {
        let had_leader = self.other_leader(cx).is_some();
        for (node, _) in connectivity.links() {
            if connectivity.heartbeat(node).is_some_and(|heartbeat| heartbeat.can_lead) {
                self.note_candidate(cx, node);
            }
        }
        self.health = Health::new(connectivity);
        let other_leader = self.other_leader(cx);
        match self.phase {
            Phase::Idle => {}
            Phase::Following => self.observe_as_follower(cx, had_leader),
            _ if other_leader.is_some() && self.changes.is_empty() => {
                self.follow(cx, "newer_leader")
            }
            Phase::Waiting => self.reconsider(cx),
            // A starved leader's timeouts have grown. If it cannot reach the register, the other candidates
            // would wait long for it to notice.
            Phase::Reading { .. }
                if self.election.is_leading() && self.health.is_starved(cx, cx.me.node) =>
            {
                self.offer_to_better_candidate(cx);
            }
            Phase::Reading { .. } | Phase::Claiming { .. } | Phase::Publishing { .. } => {}
            Phase::Finding { .. } | Phase::Locking { .. } => self.observe_before_plan(cx),
            Phase::Recruiting { .. }
            | Phase::Proving
            | Phase::Announcing { .. }
            | Phase::Serving => {
                self.observe_plan(cx);
            }
        }
    }

    fn observe_before_plan(&mut self, cx: &mut Cx<'_>) {
        // Only links count here. A disk that seems hung may only be slow, and each new attempt would give it
        // another lock to write.
        if !coverage(cx, &self.cluster, |node| {
            self.health.connectivity().are_linked(cx.me.node, node)
        })
        .is_enough
        {
            return self.recover(cx, "node_silent");
        }
        if self.catch_up_plan().is_some() {
            self.offer_to_better_candidate(cx);
        }
        self.end_finding_early(cx);
        self.end_locking_early(cx);
    }

    fn observe_plan(&mut self, cx: &mut Cx<'_>) {
        let Some(plan) = self.plan.as_ref().filter(|_| !cx.has_bug(InjectedBug::DeadRoleIgnored))
        else {
            return;
        };
        let links: Vec<_> =
            plan.roles().iter().map(|of| self.health.connectivity().link(of.node)).collect();
        let cause = if links.iter().any(|link| link.is_down()) {
            Some("node_silent")
        } else {
            self.health.has_broken_link(cx, plan).then_some("link_broken")
        };
        let Some(cause) = cause else {
            self.links.broken_since = None;
            return self.observe_working_plan(cx);
        };
        let since = *self.links.broken_since.get_or_insert(cx.now);
        let settle_ms = SETTLE_TICKS * cx.knobs.watch_ms;
        // A stalled node needs time to report that it hears its peers again.
        let settle = match self.health.connectivity().is_overloaded() {
            true => self.health.scaled(2 * settle_ms),
            false => Duration::from_millis(settle_ms),
        };
        if cx.now.since(since) >= settle || links.contains(&LinkState::Dead) {
            if cause == "link_broken" {
                cx.mark(Mark::LinkBroken);
            }
            self.recover(cx, cause);
        }
    }

    fn observe_working_plan(&mut self, cx: &mut Cx<'_>) {
        if let Phase::Announcing { nodes } = &self.phase
            && nodes.silent().all(|node| self.health.connectivity().link(node).is_down())
        {
            self.begin_to_watch(cx);
        }
        self.measure_log_servers(cx);
        if matches!(self.phase, Phase::Serving) {
            self.offer_to_better_candidate(cx);
            self.observe_log_servers(cx);
        }
    }

    /// Asks a better candidate to take over. This leader continues until that candidate claims, so asking a
    /// candidate that cannot reach the register costs nothing.
    fn offer_to_better_candidate(&mut self, cx: &mut Cx<'_>) {
        // A candidate that could not reach the register finds out only by trying whether it now can.
        let able = self
            .election
            .best_candidate(cx, &self.cluster, &self.health, |node| self.health.can_lead(node));
        let Some(best) = able
            .or_else(|| self.election.best_candidate(cx, &self.cluster, &self.health, |_| true))
        else {
            self.links.better = None;
            return;
        };
        // Better fitness needs no delay: starvation and slow disks are reported only after they have lasted.
        let is_urgent = self.health.fitness_of(cx, &self.cluster, best)
            > self.health.fitness_of(cx, &self.cluster, cx.me.node);
        let now = cx.now;
        let due = |count| now.plus(doubled(BETTER_SILENCES * cx.knobs.leader_silence_ms, count));
        self.links.better = Some(match self.links.better.filter(|(node, ..)| *node == best) {
            None => (best, due(0), 0),
            Some(waiting @ (_, at, count)) if now < at && (count > 0 || !is_urgent) => waiting,
            Some((_, _, count)) => {
                self.ask_to_take_over(cx, best);
                (best, due(count + 1), count + 1)
            }
        });
    }
}
