//! The nodes that joined at run time. They are not in the cluster file, so the leader assigns their ids.
//!
//! A node's *card* holds its disk id, address, failure domain and TLS name.
//!
//! ```text
//!  new node --Join: its card--> leader: the next free id --CAS--> register
//!           <--Joined: its id---'    `--Members--> every node: dials it, accepts its certificate
//! ```
//!
//! # Invariants
//! - A data directory gets one id, however often `Join` is repeated, because its [`DiskId`] is drawn once,
//!   before the first request.
//! - An id is never reused. Of the nodes that have departed, those with the highest ids keep their entries.

use rkyv::{Archive, Deserialize, Serialize};

use crate::NodeId;
use crate::message::NodeAddress;

/// The maximum number of joined nodes, including departed ones that are not forgotten yet.
pub const JOINED_MAX: usize = 64;
/// How many departed nodes keep their entries. A node has *departed* if it was removed, or another one has
/// joined at its address.
#[doc(hidden)]
pub const DEPARTED_KEPT: usize = 8;
/// The maximum bytes of an address, a label or a TLS name.
pub const CARD_TEXT_BYTES_MAX: usize = 128;
/// The highest node id. Clients have higher ids.
pub const NODE_ID_MAX: u64 = 1 << 32;

const _: () = assert!(
    JOINED_MAX * (3 * CARD_TEXT_BYTES_MAX + 64) < crate::register::REGISTER_BYTES_MAX / 4,
    "they leave the register room for generations and placement slots"
);

/// Identifies a node's data directory before the node has an id.
#[derive(
    Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Archive, Serialize, Deserialize,
)]
pub struct DiskId(pub u64);

/// A joining node's description of itself.
#[derive(Clone, PartialEq, Eq, Hash, Debug, Archive, Serialize, Deserialize)]
pub struct NodeCard {
    /// Its data directory.
    pub disk: DiskId,
    /// Where nodes and clients connect, `host:port`.
    pub address: String,
    /// The label of its failure domain; empty for none.
    pub label: String,
    /// The name in its certificate.
    pub tls_name: String,
}

impl NodeCard {
    /// Validates the address, the TLS name and the label.
    ///
    /// # Errors
    /// A description of the invalid field.
    pub fn check(&self) -> Result<(), String> {
        let is_short = |text: &str| text.len() <= CARD_TEXT_BYTES_MAX;
        let is_name = |text: &str| !text.is_empty() && !text.contains(char::is_whitespace);
        let port = self.address.rsplit_once(':').and_then(|(_, port)| port.parse::<u16>().ok());
        if !is_name(&self.address) || !is_short(&self.address) || port.is_none_or(|port| port == 0)
        {
            return Err(format!("address {:?} must be host:port", self.address));
        }
        if !is_name(&self.tls_name) || !is_short(&self.tls_name) || !is_short(&self.label) {
            let (name, label) = (&self.tls_name, &self.label);
            return Err(format!(
                "TLS name {name:?} must have 1 to {CARD_TEXT_BYTES_MAX} bytes, and label \
                {label:?} at most {CARD_TEXT_BYTES_MAX}"
            ));
        }
        Ok(())
    }
}

/// A node that has joined.
#[derive(Clone, PartialEq, Eq, Hash, Debug, Archive, Serialize, Deserialize)]
pub struct JoinedNode {
    /// Its id.
    pub node: NodeId,
    /// Its latest card.
    pub card: NodeCard,
}

impl From<&JoinedNode> for NodeAddress {
    fn from(joined: &JoinedNode) -> Self {
        let NodeCard { address, label, tls_name, .. } = joined.card.clone();
        Self { node: joined.node, address, label, tls_name }
    }
}

/// All joined nodes, ordered by id.
#[derive(Clone, Default, PartialEq, Eq, Hash, Debug, Archive, Serialize, Deserialize)]
pub struct JoinedNodes {
    /// Counts changes. Of two lists, the one with the higher count is newer.
    pub changes: u64,
    nodes: Vec<JoinedNode>,
}

impl JoinedNodes {
    /// All joined nodes.
    #[must_use]
    pub fn nodes(&self) -> &[JoinedNode] {
        &self.nodes
    }

    /// The node of a directory.
    #[must_use]
    pub fn of_disk(&self, disk: DiskId) -> Option<&JoinedNode> {
        self.nodes.iter().find(|joined| joined.card.disk == disk)
    }

    /// A node's entry.
    #[must_use]
    pub fn of_node(&self, node: NodeId) -> Option<&JoinedNode> {
        self.nodes.iter().find(|joined| joined.node == node)
    }

    /// Whether the list has reached `JOINED_MAX`.
    #[must_use]
    pub const fn is_full(&self) -> bool {
        self.nodes.len() >= JOINED_MAX
    }

    /// Whether `node` has no entry, and is old enough to have lost one.
    #[doc(hidden)]
    #[must_use]
    pub fn may_have_forgotten(&self, node: NodeId) -> bool {
        is_forgotten(node, self.nodes.iter().map(|joined| joined.node))
    }

    /// Puts an entry back into a rebuilt register, unless it contradicts another one.
    #[doc(hidden)]
    pub fn restore(&mut self, node: NodeId, card: NodeCard) {
        if !self.is_full() && self.of_node(node).or(self.of_disk(card.disk)).is_none() {
            self.changes += 1;
            let index = self.nodes.partition_point(|joined| joined.node < node);
            self.nodes.insert(index, JoinedNode { node, card });
        }
    }

    #[doc(hidden)]
    pub fn remove(&mut self, node: NodeId) {
        self.changes += u64::from(self.of_node(node).is_some());
        self.nodes.retain(|joined| joined.node != node);
    }

    /// Replaces the card of a known directory, or adds a new node with the id `free`.
    pub(crate) fn take(&mut self, card: NodeCard, free: NodeId) {
        self.changes += 1;
        let known = self.nodes.iter_mut().find(|joined| joined.card.disk == card.disk);
        if let Some(known) = known {
            known.card = card;
            return;
        }
        assert!(!self.is_full(), "{} have joined", self.nodes.len());
        let last = self.nodes.last().map(|joined| joined.node);
        assert!(last.is_none_or(|last| last < free), "{free} is not above {last:?}");
        self.nodes.push(JoinedNode { node: free, card });
    }

    /// Checks that ids ascend and stay within the limit, directories are unique, and cards are valid.
    pub(crate) fn check(&self) -> Result<(), String> {
        let is_in_order = |pair: &[JoinedNode]| pair[0].node < pair[1].node;
        if !self.nodes.windows(2).all(is_in_order) || self.nodes.len() > JOINED_MAX {
            return Err(format!("the joined nodes are out of order: {:?}", self.nodes));
        }
        let disks: std::collections::BTreeSet<DiskId> =
            self.nodes.iter().map(|joined| joined.card.disk).collect();
        if disks.len() != self.nodes.len() {
            return Err(format!("a directory joined twice: {:?}", self.nodes));
        }
        self.nodes.iter().try_for_each(|joined| joined.card.check())
    }
}

/// Like [`JoinedNodes::may_have_forgotten`], for the addresses in a view.
#[doc(hidden)]
#[must_use]
pub fn is_forgotten_among(node: NodeId, addresses: &[NodeAddress]) -> bool {
    is_forgotten(node, addresses.iter().map(|known| known.node))
}

/// A list that is only outdated lacks the later nodes too.
fn is_forgotten(node: NodeId, mut listed: impl Iterator<Item = NodeId> + Clone) -> bool {
    listed.clone().filter(|other| *other > node).count() >= DEPARTED_KEPT
        && listed.all(|other| other != node)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn card(disk: u64, address: &str) -> NodeCard {
        NodeCard {
            disk: DiskId(disk),
            address: address.to_owned(),
            label: String::new(),
            tls_name: "n".to_owned(),
        }
    }

    #[test]
    fn a_directory_has_one_number() {
        let mut joined = JoinedNodes::default();
        joined.take(card(7, "a:1"), NodeId(4));
        joined.take(card(8, "b:1"), NodeId(5));
        joined.take(card(7, "c:2"), NodeId(6));
        assert_eq!(joined.of_disk(DiskId(7)).unwrap().node, NodeId(4));
        assert_eq!(joined.of_node(NodeId(4)).unwrap().card.address, "c:2");
        assert_eq!((joined.nodes().len(), joined.changes), (2, 3));
        joined.check().unwrap();
    }

    #[test]
    #[should_panic(expected = "is not above")]
    fn numbers_are_not_given_again() {
        let mut joined = JoinedNodes::default();
        joined.take(card(7, "a:1"), NodeId(4));
        joined.take(card(8, "b:1"), NodeId(4));
    }

    #[test]
    fn a_card_needs_an_address_and_a_name() {
        card(1, "[::1]:7070").check().unwrap();
        let long = "x".repeat(CARD_TEXT_BYTES_MAX + 1);
        for address in ["", "host", "host:", "host:0", "host:70700", "a b:1", &format!("{long}:1")]
        {
            assert!(card(1, address).check().is_err(), "{address}");
        }
        assert!(NodeCard { tls_name: String::new(), ..card(1, "a:1") }.check().is_err());
        assert!(NodeCard { label: long, ..card(1, "a:1") }.check().is_err());
    }
}
