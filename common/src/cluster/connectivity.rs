//! What one node knows about the health of all nodes and of the links between them.
//!
//! The node's failure detector builds it from heartbeats, and the roles read it. It decides only when to
//! recover and with which nodes, so a wrong entry can cost time but never data. Unknown counts as healthy.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use crate::message::NodeHeartbeat;
use crate::{Epoch, NodeId};

/// The intervals of `watch_ms` for which a node may be silent, until its timeout has adapted.
pub const SILENT_TICKS_MAX: u32 = 5;
/// A disk that has completed nothing for this many intervals is hung.
pub const HUNG_TICKS: u64 = 10;
/// A node is starved if it stalls for this percentage of the time, and `STARVED_RATIO` times as long as its
/// peers.
const STARVED_PERCENT: u8 = 40;
const STARVED_RATIO: u8 = 8;

/// The state of this node's link to another one.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub enum LinkState {
    /// Heartbeats pass in both directions.
    Up,
    /// Nothing was heard yet, and it is too early to judge.
    Starting,
    /// The peer is connected, but its release sends no heartbeats.
    Unmonitored,
    /// One direction or both are silent.
    Broken,
    /// The peer's process has ended, or is shutting down.
    Dead,
}

impl LinkState {
    /// Whether the link is known not to work.
    #[must_use]
    pub const fn is_down(self) -> bool {
        matches!(self, Self::Broken | Self::Dead)
    }
}

/// One node's view. The default knows nothing, as on a standalone node.
#[derive(Clone, Debug, Default)]
pub struct Connectivity {
    me: NodeId,
    /// This node included. A heartbeat is kept only while its link is up.
    nodes: BTreeMap<NodeId, (LinkState, Option<Arc<NodeHeartbeat>>)>,
    late: BTreeSet<NodeId>,
    timeout_factor: u32,
}

impl Connectivity {
    /// The view of `me`, before any node is added.
    #[must_use]
    pub const fn new(me: NodeId) -> Self {
        Self { me, nodes: BTreeMap::new(), late: BTreeSet::new(), timeout_factor: 1 }
    }

    /// Replaces the factor of [`Connectivity::timeout_factor`].
    pub const fn set_timeout_factor(&mut self, timeout_factor: u32) {
        self.timeout_factor = timeout_factor;
    }

    /// Adds a node, with its latest heartbeat if its link is up.
    pub fn insert(&mut self, node: NodeId, link: LinkState, heartbeat: Option<Arc<NodeHeartbeat>>) {
        self.nodes.insert(node, (link, heartbeat));
    }

    /// Notes that the heartbeats of `node` have recently been late.
    pub fn set_late(&mut self, node: NodeId) {
        self.late.insert(node);
    }

    /// Whether the heartbeats of `node` are late. Such a node detects silence slowly, so it may report links
    /// to nodes that are gone.
    #[must_use]
    pub fn is_late(&self, node: NodeId) -> bool {
        self.late.contains(&node)
    }

    /// Whether a failure detector has filled it.
    #[must_use]
    pub fn is_known(&self) -> bool {
        !self.nodes.is_empty()
    }

    /// The factor by which to stretch configured timeouts, given recent delays; at least 1.
    #[must_use]
    pub fn timeout_factor(&self) -> u32 {
        self.timeout_factor.max(1)
    }

    /// Every known node and this node's link to it.
    pub fn links(&self) -> impl Iterator<Item = (NodeId, LinkState)> + '_ {
        self.nodes.iter().map(|(node, (link, _))| (*node, *link))
    }

    /// This node's link to `node`.
    #[must_use]
    pub fn link(&self, node: NodeId) -> LinkState {
        self.nodes.get(&node).map_or(LinkState::Unmonitored, |(link, _)| *link)
    }

    /// The latest heartbeat of a node whose link is up.
    #[must_use]
    pub fn heartbeat(&self, node: NodeId) -> Option<&NodeHeartbeat> {
        self.nodes.get(&node)?.1.as_deref()
    }

    /// Whether neither node says that the link between them is down.
    #[must_use]
    pub fn are_linked(&self, a: NodeId, b: NodeId) -> bool {
        let misses = |node: NodeId, other: NodeId| {
            self.link(other) == LinkState::Dead
                || self.heartbeat(node).is_some_and(|of| of.unreachable.contains(&other))
        };
        a == b || !(misses(a, b) || misses(b, a))
    }

    /// Whether `from` reaches `log_server`, and the log server's disk is not hung.
    #[must_use]
    pub fn can_use(&self, from: NodeId, log_server: NodeId) -> bool {
        let says_hung = |node| self.heartbeat(node).is_some_and(|of| of.hung.contains(&log_server));
        self.are_linked(from, log_server) && !says_hung(from) && !says_hung(log_server)
    }

    /// Whether `node` lacks CPU time while most nodes do not. It works, but delays everything that waits for
    /// it.
    #[must_use]
    pub fn is_starved(&self, node: NodeId) -> bool {
        let stalled = |node: NodeId| Some(self.heartbeat(node)?.stalled_percent);
        let Some(own) = stalled(node).filter(|own| *own >= STARVED_PERCENT) else { return false };
        let others =
            || self.nodes.keys().filter(|other| **other != node).filter_map(|of| stalled(*of));
        let fed_count = others().filter(|other| *other <= own / STARVED_RATIO).count();
        fed_count > 0 && 2 * fed_count >= others().count()
    }

    /// Whether this node lacks CPU time, and so do most others.
    #[must_use]
    pub fn is_overloaded(&self) -> bool {
        let is_stalled = |own: &NodeHeartbeat| own.stalled_percent >= STARVED_PERCENT;
        self.heartbeat(self.me).is_some_and(is_stalled) && !self.is_starved(self.me)
    }

    /// The leaders, other than this node, that it or a linked node hears.
    pub fn leaders(&self) -> impl Iterator<Item = (NodeId, Epoch)> + '_ {
        let others = self.nodes.iter().filter(|(node, _)| **node != self.me);
        let heard = others.filter_map(|(_, (_, heartbeat))| heartbeat.as_ref()?.leader);
        heard.filter(|(leader, _)| *leader != self.me && self.link(*leader) != LinkState::Dead)
    }

    /// The broken links between live nodes. A node is live if it is this node or a linked node reaches it.
    #[must_use]
    pub fn broken_links(&self) -> Vec<(NodeId, NodeId)> {
        let heartbeats =
            || self.nodes.keys().filter_map(|node| Some((*node, self.heartbeat(*node)?)));
        let is_alive = |node: NodeId| {
            self.link(node) != LinkState::Dead
                && heartbeats().any(|(_, heartbeat)| !heartbeat.unreachable.contains(&node))
        };
        let mut links = Vec::new();
        for (node, heartbeat) in heartbeats() {
            let others = heartbeat.unreachable.iter().filter(|other| is_alive(**other));
            links.extend(others.map(|other| (node.min(*other), node.max(*other))));
        }
        links.sort_unstable();
        links.dedup();
        links
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The view of n1; each entry is a node, its link and the nodes that it does not reach.
    fn view(nodes: &[(u64, LinkState, &[u64])]) -> Connectivity {
        let mut view = Connectivity::new(NodeId(1));
        for (node, link, unreachable) in nodes {
            let unreachable = unreachable.iter().copied().map(NodeId).collect();
            let heartbeat = NodeHeartbeat { unreachable, ..NodeHeartbeat::default() };
            view.insert(NodeId(*node), *link, (*link == LinkState::Up).then(|| heartbeat.into()));
        }
        view
    }

    #[test]
    fn a_broken_link_is_told_from_a_lost_node() {
        use LinkState::{Broken, Dead, Up};
        let pair = |a, b| vec![(NodeId(a), NodeId(b))];
        let between_others = view(&[(1, Up, &[]), (2, Up, &[3]), (3, Up, &[])]);
        assert_eq!(between_others.broken_links(), pair(2, 3));
        assert!(!between_others.are_linked(NodeId(3), NodeId(2)), "one side's word is enough");
        assert_eq!(
            view(&[(1, Up, &[3]), (2, Up, &[]), (3, Broken, &[])]).broken_links(),
            pair(1, 3)
        );
        assert_eq!(view(&[(1, Up, &[3]), (2, Up, &[3]), (3, Broken, &[])]).broken_links(), []);
        let just_died = view(&[(1, Up, &[3]), (2, Up, &[]), (3, Dead, &[])]);
        assert_eq!(just_died.broken_links(), []);
        assert!(!just_died.are_linked(NodeId(2), NodeId(3)));
    }
}
