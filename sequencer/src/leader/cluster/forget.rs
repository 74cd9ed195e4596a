//! Drops finished replacements and departed nodes from the register, so that it does not grow with them.

use common::NodeId;
use common::internal::{DEPARTED_KEPT, Feature};
use common::register::RegisterState;

use super::Cluster;

impl Cluster {
    /// Reduces a value that is about to be published. Only a publication may do that: it ends the epochs in
    /// which a node has copied under a dropped assignment, so a later assignment discards that log (I18).
    pub(in crate::leader) fn without_finished(
        &self,
        state: RegisterState,
        is_live: impl Fn(NodeId) -> bool,
    ) -> RegisterState {
        let mut next = Self { state, ..self.clone() };
        if next.configuration().has(Feature::NodeReuse) {
            let holders = next.slot_holders();
            next.state.membership.seats.keep_assignments_of(&holders);
            // A removed node that still runs must go on reading that it is removed.
            next.forget_departed(|node| holders.contains(&node) || is_live(node));
            next.forget_epochs(&holders);
        }
        next.state
    }

    /// Whether `node` once joined, and the register no longer has it.
    pub(in crate::leader) fn has_forgotten(&self, node: NodeId) -> bool {
        self.state.membership.joined.may_have_forgotten(node)
            && !self.configured.contains(&node)
            && !self.state.placed().contains(&node)
    }

    /// The log servers, and the nodes that are copying in order to become one.
    fn slot_holders(&self) -> Vec<NodeId> {
        let placed = self.state.placed();
        let seats = &self.state.membership.seats;
        let replacements = placed.iter().filter_map(|node| seats.replacement(*node));
        let added = self.change().into_iter().flat_map(|change| self.being_added(change));
        placed.iter().copied().chain(replacements).chain(added).collect()
    }

    fn forget_departed(&mut self, is_needed: impl Fn(NodeId) -> bool) {
        let membership = &self.state.membership;
        let joined = Vec::from_iter(membership.joined.nodes().iter().map(|joined| joined.node));
        let mut from_file = membership.removed.clone();
        from_file.retain(|node| !joined.contains(node));
        for mut nodes in [joined, from_file] {
            nodes.retain(|node| {
                self.has_departed(*node) && !self.configured.contains(node) && !is_needed(*node)
            });
            nodes.sort_unstable();
            nodes.truncate(nodes.len().saturating_sub(DEPARTED_KEPT));
            nodes.into_iter().for_each(|node| self.state.membership.forget(node));
        }
    }

    /// A standby's log is discarded whenever it gets a slot, so only holders need their epochs.
    fn forget_epochs(&mut self, holders: &[NodeId]) {
        let seats = &mut self.state.membership.seats;
        let ids = Vec::from_iter(holders.iter().flat_map(|node| [node.0, seats.slot_of(*node).0]));
        seats.reconfigure(|configuration| {
            configuration.rebuilt.retain(|(slot, _)| ids.contains(&slot.0));
            if let Some(record) = &mut configuration.record {
                record.assigned_in.retain(|(node, _)| holders.contains(node));
            }
        });
    }
}
