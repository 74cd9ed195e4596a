//! Records which node holds each placement slot, and which nodes are drained, removed or have joined. The
//! register stores this state.
//!
//! A *placement slot* is the identity under which placement hashes a log server. Its id is the id of the
//! first node that held it. When a log server is lost, drained or removed, the leader can assign its slot to
//! a *replacement node*. The hash input stays the same, so the replacement gets exactly the streams of its
//! predecessor, and no stream moves between the other log servers.
//!
//! ```text
//!              n5 is named as the replacement            n5 is recruited
//!  slot 2:  n2 --------------|----------------------------------|--------------> n5
//!                            n2 keeps the slot while n5 copies its streams
//! ```
//!
//! # Invariants
//! - A node has at most one assignment, and discards a log from before it (I18). Below feature level 5,
//!   assignments are never dropped, and a replaced node gets no slot again.
//! - A *drained* node gets no role until it is restored. A *removed* node never returns under the same id.

use std::collections::BTreeSet;
use std::sync::Arc;

use bytes::Bytes;
use rkyv::{Archive, Deserialize, Serialize};

use super::slots::Domain;
#[doc(hidden)]
pub use super::slots::{ArchivedSlotId, SlotId, SlotIdResolver};
use crate::configuration::Configuration;
use crate::internal::{ClusterRecord, Feature};
use crate::joined::{JoinedNodes, NODE_ID_MAX, NodeCard};
pub use crate::released::membership::*;
use crate::{Epoch, NodeId};

/// The limit of each list in the register: slot assignments, drained nodes and removed nodes.
pub const MEMBERS_PAST_MAX: usize = 1024;

/// The assignment of a placement slot to a replacement node.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug, Archive, Serialize, Deserialize)]
pub struct SlotAssignment {
    /// The placement slot.
    pub seat: SlotId,
    /// The replacement node. It holds the slot, or is still copying the slot's streams.
    pub node: NodeId,
}

/// The placement slots that were assigned to replacement nodes. Any other log server holds the slot with its
/// own id.
///
/// It also holds the [`Configuration`], which is needed wherever placement is computed. That is no part of
/// the frozen encoding: messages and the register append it.
#[derive(Clone, Default, PartialEq, Eq, Hash, Debug, Archive, Serialize, Deserialize)]
pub struct SlotMap(
    Vec<SlotAssignment>,
    /// With the protocol version that it needs, which a `const fn` could not read through the `Arc`.
    #[rkyv(with = rkyv::with::Skip)]
    Option<(Arc<Configuration>, u16)>,
);

impl SlotMap {
    /// A map in which every log server holds the slot with its own id.
    #[must_use]
    pub const fn new() -> Self {
        Self(Vec::new(), None)
    }

    /// The slot that a log server holds, or will hold.
    #[must_use]
    pub fn slot_of(&self, node: NodeId) -> SlotId {
        let assignment = self.0.iter().find(|assignment| assignment.node == node);
        assignment.map_or(SlotId(node.0), |assignment| assignment.seat)
    }

    /// Whether the change in progress has prepared this log server's placement slot, or is preparing it.
    #[must_use]
    pub fn is_prepared(&self, node: NodeId) -> bool {
        self.configuration().is_prepared(self.slot_of(node))
    }

    /// The latest replacement for the slot of `node`, unless that is `node` itself.
    #[must_use]
    pub fn replacement(&self, node: NodeId) -> Option<NodeId> {
        let slot_id = self.slot_of(node);
        let last = self.0.iter().rev().find(|assignment| assignment.seat == slot_id)?;
        (last.node != node).then_some(last.node)
    }

    /// Whether `node` has an assignment, or its own slot is assigned to another node.
    #[must_use]
    pub fn has_moved(&self, node: NodeId) -> bool {
        self.0.iter().any(|assignment| assignment.node == node || assignment.seat == SlotId(node.0))
    }

    /// Whether `node`, which is no log server, can be given a slot.
    #[doc(hidden)]
    #[must_use]
    pub fn is_assignable(&self, node: NodeId) -> bool {
        match self.configuration().has(Feature::NodeReuse) {
            true => self.0.iter().all(|assignment| assignment.node != node),
            false => !self.has_moved(node),
        }
    }

    /// Gives a new slot to a node that is being added, if another node has its own. No node can have that id.
    #[doc(hidden)]
    pub fn assign_new_slot(&mut self, node: NodeId) {
        if self.has_moved(node) && self.is_assignable(node) {
            let last =
                self.0.iter().map(|assignment| assignment.seat.0).fold(NODE_ID_MAX, u64::max);
            self.give(SlotAssignment { seat: SlotId(last + 1), node });
        }
    }

    /// Drops the assignments of all other nodes.
    #[doc(hidden)]
    pub fn keep_assignments_of(&mut self, nodes: &[NodeId]) {
        self.0.retain(|assignment| nodes.contains(&assignment.node));
    }

    /// Makes a new replacement discard a log from before `generation`, and refuse the streams that it held
    /// then to clients with an outdated placement (I18).
    #[doc(hidden)]
    pub fn note_assigned(&mut self, node: NodeId, generation: Epoch) {
        self.reconfigure(|configuration| {
            if configuration.has(Feature::NodeReuse)
                && let Some(record) = &mut configuration.record
            {
                record.assigned_in.retain(|(other, _)| *other != node);
                record.assigned_in.push((node, generation));
                configuration.changed_in = configuration.changed_in.max(generation);
            }
        });
    }

    /// This map with only the assignments of `nodes`.
    #[must_use]
    pub fn among(&self, nodes: &[NodeId]) -> Self {
        let sittings = self.0.iter().filter(|assignment| nodes.contains(&assignment.node));
        Self(sittings.copied().collect(), self.1.clone())
    }

    /// What a client needs to find streams, and the cluster's id and feature level. Failure domains require
    /// protocol 3, and the other two 17.
    #[must_use]
    pub fn for_clients(&self) -> Self {
        let domains = self.configuration().domains.clone();
        let mut seats = Self(self.0.clone(), None);
        let level = self.configuration().feature_level();
        let record = self.configuration().record.as_ref().map(|full| ClusterRecord::new(full.id));
        let table_servers = self.configuration().table_servers.clone();
        let public =
            Configuration { domains, record, level, table_servers, ..Configuration::DEFAULT };
        seats.configure(public);
        seats
    }

    /// The settings that were changed while the cluster ran.
    #[must_use]
    pub fn configuration(&self) -> &Configuration {
        static DEFAULT: Configuration = Configuration::DEFAULT;
        self.1.as_ref().map_or(&DEFAULT, |(configuration, _)| configuration)
    }

    /// Replaces the configuration.
    pub fn configure(&mut self, configuration: Configuration) {
        let protocol = configuration.requires(3, |tag| tag.protocol);
        let is_default = configuration == Configuration::DEFAULT;
        self.1 = (!is_default).then(|| (Arc::new(configuration), protocol));
    }

    /// Edits the configuration.
    #[doc(hidden)]
    pub fn reconfigure(&mut self, edit: impl FnOnce(&mut Configuration)) {
        let mut configuration = self.configuration().clone();
        edit(&mut configuration);
        self.configure(configuration);
    }

    /// Whether the configuration is not the default.
    #[must_use]
    pub const fn is_configured(&self) -> bool {
        self.1.is_some()
    }

    /// The lowest protocol version that carries the configuration.
    #[must_use]
    pub const fn protocol(&self) -> u16 {
        match &self.1 {
            Some((_, protocol)) => *protocol,
            None => crate::wire::PROTOCOL_MIN,
        }
    }

    /// Whether every stream keeps `min_replicas` replicas without the log servers `missing` (I20).
    #[must_use]
    pub fn keeps_minimum(
        &self,
        replication: u8,
        missing: impl IntoIterator<Item = NodeId>,
    ) -> bool {
        self.replica_count(replication, missing)
            >= self.configuration().replicas_needed(replication)
    }

    /// The fewest replicas that any stream has without the log servers `missing`.
    #[must_use]
    pub fn replica_count(&self, replication: u8, missing: impl IntoIterator<Item = NodeId>) -> u8 {
        replication.saturating_sub(u8::try_from(self.domain_count(missing)).unwrap_or(u8::MAX))
    }

    /// Empty for the default.
    pub(crate) fn encode_configuration(&self) -> Bytes {
        self.1.as_ref().map(|(configuration, _)| configuration.encode()).unwrap_or_default()
    }

    /// The failure domain of a log server; `None` if it shares one with no other.
    #[must_use]
    pub fn domain_of(&self, node: NodeId) -> Option<Domain> {
        let slot_id = self.slot_of(node);
        let slot = self.configuration().domains.iter().find(|slot| slot.seat == slot_id);
        slot.map(|slot| slot.domain)
    }

    /// The number of failure domains of `nodes`, which is how many failures it takes to lose them all.
    #[must_use]
    pub fn domain_count(&self, nodes: impl IntoIterator<Item = NodeId>) -> usize {
        let domains = nodes.into_iter().map(|node| self.domain_of(node).ok_or(node));
        domains.collect::<BTreeSet<_>>().len()
    }

    /// The assignments to replacement nodes, oldest first.
    #[must_use]
    pub fn sittings(&self) -> &[SlotAssignment] {
        &self.0
    }

    /// Assigns a slot to a replacement node.
    fn give(&mut self, assignment: SlotAssignment) {
        assert!(
            self.is_assignable(assignment.node),
            "{} sits once, in {:?}",
            assignment.node,
            self.0
        );
        assert!(
            SlotId(assignment.node.0) != assignment.seat || self.has_moved(assignment.node),
            "a slot's first node is not its replacement"
        );
        self.0.push(assignment);
    }
}

/// The membership decisions that the register stores.
#[derive(Clone, Default, PartialEq, Eq, Hash, Debug, Archive, Serialize, Deserialize)]
pub struct Membership {
    /// The holders of the placement slots.
    pub seats: SlotMap,
    /// Nodes that get no role until they are restored. A drained log server keeps its slot until its
    /// replacement has copied its streams.
    pub drained: Vec<NodeId>,
    /// Nodes that were removed permanently.
    pub removed: Vec<NodeId>,
    /// Nodes that joined at run time, without being in the cluster file.
    pub joined: JoinedNodes,
}

/// A change of one node's membership.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug, Archive, Serialize, Deserialize)]
pub enum MemberChange {
    /// The node gets no role until it is restored.
    Drain,
    /// The node may get roles again.
    Restore,
    /// The node leaves permanently.
    Remove,
}

impl MemberChange {
    /// The name in messages.
    #[must_use]
    pub const fn word(self) -> &'static str {
        match self {
            Self::Drain => "drain",
            Self::Restore => "restore",
            Self::Remove => "remove",
        }
    }
}

impl Membership {
    /// Whether `node` is drained or removed, and so should get no role.
    #[must_use]
    pub fn is_leaving(&self, node: NodeId) -> bool {
        self.drained.contains(&node) || self.removed.contains(&node)
    }

    /// Whether `change` is already in effect for `node`.
    #[must_use]
    pub fn is_decided(&self, node: NodeId, change: MemberChange) -> bool {
        match change {
            MemberChange::Drain => self.is_leaving(node),
            MemberChange::Restore => !self.is_leaving(node),
            MemberChange::Remove => self.removed.contains(&node),
        }
    }

    /// Applies `change` to `node`. A removed node stays removed.
    pub fn decide(&mut self, node: NodeId, change: MemberChange) {
        if self.removed.contains(&node) {
            return;
        }
        self.drained.retain(|other| *other != node);
        match change {
            MemberChange::Drain => self.drained.push(node),
            MemberChange::Restore => {}
            MemberChange::Remove => self.removed.push(node),
        }
        assert!(
            change == MemberChange::Restore || self.is_leaving(node),
            "{node} leaves: {self:?}"
        );
    }

    /// Assigns the slot of `node` to `replacement`.
    pub fn reassign_slot(&mut self, node: NodeId, replacement: NodeId) {
        assert!(!self.is_leaving(replacement), "{replacement} leaves, and inherits from {node}");
        self.seats.give(SlotAssignment { seat: self.seats.slot_of(node), node: replacement });
    }

    /// Adds a joining node, or updates the card of a known one. A new node gets the first id above `others`
    /// and above every id that this membership records.
    pub fn join(&mut self, card: NodeCard, others: &[NodeId]) {
        let given = self.joined.nodes().iter().map(|joined| joined.node);
        let known = self.drained.iter().chain(&self.removed).chain(others).copied();
        let assigned = self.seats.sittings().iter();
        let assigned = assigned.flat_map(|assignment| [assignment.node, NodeId(assignment.seat.0)]);
        let assigned = assigned.filter(|node| node.0 <= NODE_ID_MAX);
        let last = given.chain(known).chain(assigned).max().unwrap_or(NodeId::ZERO);
        self.joined.take(card, NodeId(last.0 + 1));
    }

    /// Drops a departed node from all lists.
    #[doc(hidden)]
    pub fn forget(&mut self, node: NodeId) {
        self.joined.remove(node);
        self.drained.retain(|other| *other != node);
        self.removed.retain(|other| *other != node);
    }

    /// Whether a list has reached `MEMBERS_PAST_MAX`.
    #[must_use]
    pub fn is_full(&self) -> bool {
        let counts = [self.seats.0.len(), self.drained.len(), self.removed.len()];
        counts.iter().any(|count| *count >= MEMBERS_PAST_MAX)
    }

    /// Checks the invariants.
    ///
    /// # Errors
    /// A description of the violation.
    pub fn check(&self) -> Result<(), String> {
        let nodes: BTreeSet<NodeId> =
            self.seats.0.iter().map(|assignment| assignment.node).collect();
        if nodes.len() != self.seats.0.len() {
            return Err(format!("a node holds two placement slots: {:?}", self.seats.0));
        }
        self.joined.check()?;
        match self.drained.iter().find(|node| self.removed.contains(node)) {
            Some(node) => Err(format!("{node} is drained and removed")),
            None => Ok(()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn slots_pass_from_replacement_to_replacement() {
        let mut membership = Membership::default();
        assert_eq!(membership.seats.slot_of(NodeId(2)), SlotId(2));
        assert_eq!(membership.seats.replacement(NodeId(2)), None);
        membership.reassign_slot(NodeId(2), NodeId(5));
        assert_eq!(membership.seats.slot_of(NodeId(5)), SlotId(2));
        assert_eq!(membership.seats.replacement(NodeId(2)), Some(NodeId(5)));
        assert_eq!(membership.seats.replacement(NodeId(5)), None);
        membership.reassign_slot(NodeId(5), NodeId(6));
        assert_eq!(membership.seats.replacement(NodeId(2)), Some(NodeId(6)), "the last one counts");
        assert_eq!(membership.seats.replacement(NodeId(5)), Some(NodeId(6)));
        assert_eq!(membership.seats.replacement(NodeId(6)), None);
        assert!([2, 5, 6].iter().all(|node| membership.seats.has_moved(NodeId(*node))));
        assert_eq!(membership.seats.among(&[NodeId(1), NodeId(6)]).sittings().len(), 1);
        membership.check().unwrap();
    }

    #[test]
    #[should_panic(expected = "sits once")]
    fn nobody_sits_twice() {
        let mut membership = Membership::default();
        membership.reassign_slot(NodeId(2), NodeId(5));
        membership.reassign_slot(NodeId(3), NodeId(5));
    }

    #[test]
    fn a_removed_node_stays_removed() {
        let mut membership = Membership::default();
        membership.decide(NodeId(1), MemberChange::Drain);
        assert!(membership.is_decided(NodeId(1), MemberChange::Drain));
        membership.decide(NodeId(1), MemberChange::Restore);
        assert!(!membership.is_leaving(NodeId(1)));
        membership.decide(NodeId(1), MemberChange::Remove);
        membership.decide(NodeId(1), MemberChange::Restore);
        assert!(membership.is_decided(NodeId(1), MemberChange::Remove));
        assert!(!membership.is_decided(NodeId(1), MemberChange::Restore));
        membership.check().unwrap();
    }
}
