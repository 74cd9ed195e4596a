//! Restores the replicas of a lost log server on the remaining ones, if no standby can replace it.
//!
//! ```text
//! absent for replace_after_ms, no standby --> enough log servers and room --> a change that removes it
//!                                                         it returns before the switch --> cancelled
//! ```

use common::configuration::Reconfiguration;
use common::placement::Placement;
use common::{Cx, Mark, NodeId, Note};

use super::members::Change;
use super::{Leader, list};

/// The state that is not in the register. A later leader finishes the change like an operator's.
#[derive(Clone, Debug, Default)]
pub(super) struct Healing {
    /// The target of the change that this leader began.
    target: Option<Placement>,
    /// Why the lost log servers cannot be removed.
    pub(super) obstacle: Option<String>,
}

impl Leader {
    /// Runs while the epoch serves. May decide on a change, which the caller then writes.
    pub(super) fn heal(&mut self, cx: &mut Cx<'_>) {
        self.healing.obstacle = None;
        let mut wanted = Reconfiguration::default();
        wanted.remove =
            self.overdue.iter().copied().filter(|of| self.is_unreplaced(cx, *of)).collect();
        if wanted.remove.is_empty() {
            return self.cancel_needless_healing(cx);
        }
        let Ok(configuration) = self.reconfigured(cx, &self.state.membership, &wanted) else {
            return;
        };
        let target = configuration.change.map(|change| change.target);
        // A change in progress waits for the lost log servers, so it gains from their removal in any case.
        if let (None, Some(target)) = (self.change(), &target) {
            self.poll_moves(cx, target);
            self.healing.obstacle = self.move_obstacle();
            if self.healing.obstacle.is_some() {
                return;
            }
            self.healing.target = Some(target.clone());
        }
        cx.mark(Mark::HealingBegan);
        let detail = format!(
            "{} were absent for replace_after_ms and no standby is live: moving their streams to the other \
             log servers",
            list("log servers", wanted.remove.iter().copied())
        );
        cx.note(Note::Warning { code: "log_server_lost", detail });
        self.changes.push(Change::Configure(Box::new(wanted)));
    }

    /// Whether a lost log server keeps its slot, and no replacement node is copying for it.
    fn is_unreplaced(&self, cx: &Cx<'_>, node: NodeId) -> bool {
        let replacement = self.state.membership.seats.replacement(node);
        !self.is_being_removed(node)
            && replacement.is_none_or(|of| self.is_lost_replacement(cx, of))
    }

    fn cancel_needless_healing(&mut self, cx: &mut Cx<'_>) {
        let target = self.change().map(|change| &change.target);
        let is_back = self.plan.as_ref().is_some_and(|plan| plan.absent.is_empty());
        if target != self.healing.target.as_ref() {
            self.healing.target = None;
        } else if is_back && self.healing.target.take().is_some() {
            cx.mark(Mark::HealingCancelled);
            let mut wanted = Reconfiguration::default();
            wanted.cancels = true;
            self.changes.push(Change::Configure(Box::new(wanted)));
        }
    }
}
