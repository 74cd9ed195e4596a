//! Restores the replicas of a lost log server on the remaining ones, if no standby can replace it.
//!
//! ```text
//! absent for replace_after_ms, no standby --> enough log servers and room --> a change that removes it
//! it returns before the switch, or room runs out and a standby appears --> the removal is undone
//! ```

use core::time::Duration;

use common::configuration::Reconfiguration;
use common::{Cx, Mark, NodeId, Note, Time};

use super::cluster::Cluster;
use super::liveness::Liveness;
use super::members::Change;
use super::{Leader, list};

/// The state that is not in the register. A later leader finishes the change like an operator's.
#[derive(Clone, Debug, Default)]
pub(super) struct Healing {
    /// The log servers that the change in progress removes only because this leader found them lost.
    removed: Vec<NodeId>,
    not_before: Time,
    /// Why the lost log servers cannot be removed.
    obstacle: Option<String>,
}

impl Leader {
    /// Runs while the epoch serves. May decide on a change, which the caller then writes.
    pub(super) fn heal(&mut self, cx: &mut Cx<'_>) {
        self.healing.obstacle = None;
        if let Some(node) = self.take_needless_removal() {
            cx.mark(Mark::HealingCancelled);
            let mut wanted = healing_request(&self.cluster);
            wanted.add = vec![node];
            return self.changes.push(Change::Heal(Box::new(wanted)));
        }
        let mut wanted = healing_request(&self.cluster);
        wanted.remove = self
            .liveness
            .overdue()
            .iter()
            .copied()
            .filter(|of| self.is_unreplaced(cx, *of))
            .collect();
        if wanted.remove.is_empty() || cx.now < self.healing.not_before {
            return;
        }
        self.healing.obstacle = self.healing_obstacle(cx, &wanted);
        if self.healing.obstacle.is_some() {
            return;
        }
        cx.mark(Mark::HealingBegan);
        let detail = format!(
            "{} were absent for replace_after_ms and no standby is live: moving their streams to the other \
             log servers",
            list("log servers", wanted.remove.iter().copied())
        );
        cx.note(Note::Warning { code: "log_server_lost", detail });
        self.healing.removed.extend(&wanted.remove);
        self.changes.push(Change::Heal(Box::new(wanted)));
    }

    fn healing_obstacle(&mut self, cx: &mut Cx<'_>, wanted: &Reconfiguration) -> Option<String> {
        let change = match self.cluster.reconfigured(cx, self.cluster.membership(), wanted) {
            Ok(seats) => seats.configuration().change.clone(),
            Err(refusal) => return Some(refusal.detail),
        };
        // A change in progress waits for the lost log servers, so it gains from their removal in any case.
        let target = change.filter(|_| self.cluster.change().is_none())?.target;
        self.moves.poll(cx, &self.cluster, self.epoch, &target);
        self.moves.obstacle(&self.cluster)
    }

    /// Whether a lost log server keeps its slot, and no replacement node is copying for it.
    fn is_unreplaced(&self, cx: &Cx<'_>, node: NodeId) -> bool {
        let replacement = self.cluster.membership().seats.replacement(node);
        !self.cluster.is_being_removed(node)
            && replacement.is_none_or(|of| self.is_lost_replacement(cx, of))
    }

    /// A removed log server that is back, or that a standby must replace because the others lack room.
    fn take_needless_removal(&mut self) -> Option<NodeId> {
        let mut removed = core::mem::take(&mut self.healing.removed);
        let is_pending = |node: &NodeId| {
            self.cluster.state().placed().contains(node) && self.cluster.is_being_removed(*node)
        };
        removed.retain(|node| is_pending(node) && !self.cluster.membership().is_leaving(*node));
        let is_needless = |node: &NodeId| {
            self.cluster.old_log_servers().contains(node)
                || (self.moves.room_obstacle(&self.cluster).is_some()
                    && self.spare(*node).is_some())
        };
        let needless = removed.iter().position(is_needless).map(|at| removed.remove(at));
        self.healing.removed = removed;
        needless
    }
}

impl Healing {
    /// Keeps healing from undoing what an operator has asked for.
    pub(super) fn defer_to_operator(
        &mut self,
        cx: &Cx<'_>,
        liveness: &Liveness,
        wanted: &Reconfiguration,
    ) {
        self.removed.retain(|node| !wanted.remove.contains(node));
        if liveness.overdue().iter().any(|node| wanted.cancels || wanted.add.contains(node)) {
            self.not_before = cx.now.plus(Duration::from_millis(cx.knobs.replace_after_ms));
        }
    }

    pub(super) fn obstacle(&self) -> Option<&str> {
        self.obstacle.as_deref()
    }
}

/// An empty request that does not let the knob `spread_replicas` turn spreading on.
fn healing_request(cluster: &Cluster) -> Reconfiguration {
    let configuration = cluster.configuration();
    let is_spread = cluster.change().map_or(configuration.is_spread, |change| change.is_spread);
    let mut wanted = Reconfiguration::default();
    wanted.spread = (!is_spread).then_some(false);
    wanted
}
