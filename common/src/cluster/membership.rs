//! Who sits in which seat of the log, and which nodes are on their way out. The register keeps it.
//!
//! ```text
//!  seat 2:  node-2 ------------ lost, drained or removed: node-5 is its heir --------- node-5 sits there
//!           placed by its seat  node-2 keeps the seat while node-5 copies its share    by the very same seat
//! ```
//!
//! Placement knows a log server by its seat: the number of the node that sat there first. So an heir takes
//! over exactly the share of the one before, and nothing moves between the others.
//!
//! # Invariants
//! - A node sits at most once, ever: what an heir finds on its disk is of this one seat. Who has left a seat
//!   plays other roles, and gets no seat again.
//! - A removed node does not come back under its number.

use std::collections::BTreeSet;
use std::sync::Arc;

use bytes::Bytes;
use rkyv::{Archive, Deserialize, Serialize};

use crate::NodeId;
use crate::configuration::Configuration;
use crate::joined::{JoinedNodes, NodeCard};
use crate::placement::Domain;
#[doc(hidden)]
pub use crate::released::membership::*;

/// Heirs of seats that the register remembers, and nodes that were removed, of each at most.
pub const MEMBERS_PAST_MAX: usize = 1024;

/// What placement knows a log server by: the number of the node that sat there first.
#[derive(
    Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Archive, Serialize, Deserialize,
)]
pub struct SlotId(pub u64);

/// A node in a seat that was another's.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug, Archive, Serialize, Deserialize)]
pub struct SlotAssignment {
    /// The seat.
    pub seat: SlotId,
    /// Who sits there, or copies what it takes to sit there.
    pub node: NodeId,
}

/// The seats that are not their first node's any more; everybody else sits in its own.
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
    /// Everybody sits in its own.
    #[must_use]
    pub const fn new() -> Self {
        Self(Vec::new(), None)
    }

    /// Where a log server sits, or will.
    #[must_use]
    pub fn slot_of(&self, node: NodeId) -> SlotId {
        let sitting = self.0.iter().find(|sitting| sitting.node == node);
        sitting.map_or(SlotId(node.0), |sitting| sitting.seat)
    }

    /// Whether the change in progress has prepared this log server's placement slot, or is preparing it.
    #[must_use]
    pub fn is_prepared(&self, node: NodeId) -> bool {
        self.configuration().is_prepared(self.slot_of(node))
    }

    /// Who sits, or is to sit, where `node` did.
    #[must_use]
    pub fn replacement(&self, node: NodeId) -> Option<NodeId> {
        let slot_id = self.slot_of(node);
        let last = self.0.iter().rev().find(|sitting| sitting.seat == slot_id)?;
        (last.node != node).then_some(last.node)
    }

    /// Whether a node was ever named for a seat that was another's, or has left its own.
    #[must_use]
    pub fn has_moved(&self, node: NodeId) -> bool {
        self.0.iter().any(|sitting| sitting.node == node || sitting.seat == SlotId(node.0))
    }

    /// What those need to know who look only at `nodes`.
    #[must_use]
    pub fn among(&self, nodes: &[NodeId]) -> Self {
        let sittings = self.0.iter().filter(|sitting| nodes.contains(&sitting.node));
        Self(sittings.copied().collect(), self.1.clone())
    }

    /// What a client needs in order to find streams. Only failure domains require protocol 3 of it.
    #[must_use]
    pub fn for_clients(&self) -> Self {
        let domains = self.configuration().domains.clone();
        let mut seats = Self(self.0.clone(), None);
        seats.configure(Configuration { domains, ..Configuration::DEFAULT });
        seats
    }

    /// What was changed while the cluster ran.
    #[must_use]
    pub fn configuration(&self) -> &Configuration {
        static DEFAULT: Configuration = Configuration::DEFAULT;
        self.1.as_ref().map_or(&DEFAULT, |(configuration, _)| configuration)
    }

    /// Replaces the configuration.
    pub fn configure(&mut self, configuration: Configuration) {
        let protocol = if configuration.min_replicas.is_some() { 4 } else { 3 };
        let is_default = configuration == Configuration::DEFAULT;
        self.1 = (!is_default).then(|| (Arc::new(configuration), protocol));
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

    /// How many failures it takes to lose all of `nodes`: their failure domains.
    #[must_use]
    pub fn domain_count(&self, nodes: impl IntoIterator<Item = NodeId>) -> usize {
        let domains = nodes.into_iter().map(|node| self.domain_of(node).ok_or(node));
        domains.collect::<BTreeSet<_>>().len()
    }

    /// The seats that are not their first node's, in the order in which they were given.
    #[must_use]
    pub fn sittings(&self) -> &[SlotAssignment] {
        &self.0
    }

    /// Names the heir of a seat.
    fn give(&mut self, sitting: SlotAssignment) {
        assert!(!self.has_moved(sitting.node), "{} sits once, in {:?}", sitting.node, self.0);
        assert_ne!(SlotId(sitting.node.0), sitting.seat, "a seat's first node is not its heir");
        self.0.push(sitting);
    }
}

/// What was decided about nodes.
#[derive(Clone, Default, PartialEq, Eq, Hash, Debug, Archive, Serialize, Deserialize)]
pub struct Membership {
    /// Who sits where.
    pub seats: SlotMap,
    /// Who shall play no role until it is restored; it keeps its seat until its heir has copied its share.
    pub drained: Vec<NodeId>,
    /// Who never comes back.
    pub removed: Vec<NodeId>,
    /// Who came without being in the definition.
    pub joined: JoinedNodes,
}

/// What can be decided about a node.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug, Archive, Serialize, Deserialize)]
pub enum MemberChange {
    /// It shall play no role for a while.
    Drain,
    /// It may play roles again.
    Restore,
    /// It never comes back.
    Remove,
}

impl MemberChange {
    /// For people.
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
    /// Whether a node shall play no role.
    #[must_use]
    pub fn is_leaving(&self, node: NodeId) -> bool {
        self.drained.contains(&node) || self.removed.contains(&node)
    }

    /// Whether `change` of `node` is what is decided already.
    #[must_use]
    pub fn is_decided(&self, node: NodeId, change: MemberChange) -> bool {
        match change {
            MemberChange::Drain => self.is_leaving(node),
            MemberChange::Restore => !self.is_leaving(node),
            MemberChange::Remove => self.removed.contains(&node),
        }
    }

    /// Decides about a node. A removed one stays removed.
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

    /// Names the heir of the seat that `node` sits in.
    pub fn reassign_slot(&mut self, node: NodeId, replacement: NodeId) {
        assert!(!self.is_leaving(replacement), "{replacement} leaves, and inherits from {node}");
        self.seats.give(SlotAssignment { seat: self.seats.slot_of(node), node: replacement });
    }

    /// Takes in a node that joins, or what it says of itself now. A new one gets the first number above
    /// `others` and above all that were ever given.
    pub fn join(&mut self, card: NodeCard, others: &[NodeId]) {
        let given = self.joined.nodes().iter().map(|joined| joined.node);
        let known = self.drained.iter().chain(&self.removed).chain(others).copied();
        let assigned = self.seats.sittings().iter();
        let assigned = assigned.flat_map(|sitting| [sitting.node, NodeId(sitting.seat.0)]);
        let last = given.chain(known).chain(assigned).max().unwrap_or(NodeId::ZERO);
        self.joined.take(card, NodeId(last.0 + 1));
    }

    /// Whether the register has no room for more.
    #[must_use]
    pub fn is_full(&self) -> bool {
        let counts = [self.seats.0.len(), self.drained.len(), self.removed.len()];
        counts.iter().any(|count| *count >= MEMBERS_PAST_MAX)
    }

    /// The order that every membership keeps.
    ///
    /// # Errors
    /// What is wrong with it.
    pub fn check(&self) -> Result<(), String> {
        let nodes: BTreeSet<NodeId> = self.seats.0.iter().map(|sitting| sitting.node).collect();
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
