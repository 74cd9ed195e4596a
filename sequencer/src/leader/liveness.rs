//! Tracks which nodes respond to the leader's own polls, and which ones it suspects.

use core::time::Duration;
use std::collections::{BTreeMap, BTreeSet};

use common::connectivity::SILENT_TICKS_MAX;
use common::internal::NodeProfile;
use common::message::EpochPlan;
use common::{Cx, Endpoint, Gather, Mark, NodeId, Peer, Role, Time};

use super::cluster::Cluster;
use super::health::Health;
use super::lock::any_incarnation;
use super::members::Change;
use super::timeouts::Timeouts;

/// The live nodes, and the suspect ones.
#[derive(Clone, Debug, Default)]
pub(super) struct Liveness {
    /// The current incarnation of each live node, from Finding on.
    incarnations: BTreeMap<NodeId, Peer>,
    /// From the last response of each node.
    profiles: BTreeMap<NodeId, (Peer, NodeProfile)>,
    /// For each node, the ticks since its last response to a poll.
    silent_ticks: BTreeMap<NodeId, u32>,
    /// When each node last responded, since this node began to lead.
    heard_at: BTreeMap<NodeId, Time>,
    /// Nodes that the next recovery does not wait for, for example because they were silent or are stopping.
    gone: BTreeSet<NodeId>,
    /// Nodes without heartbeats whose connection broke, and that have not responded since.
    doubted: BTreeSet<NodeId>,
    /// Nodes whose proxy has reported `Stalled`. Proxies are placed elsewhere if possible.
    shunned: BTreeSet<NodeId>,
    /// Absent log servers that had been silent for more than `replace_after_ms` at the last tick.
    overdue: BTreeSet<NodeId>,
}

impl Liveness {
    pub(super) fn note_gone(&mut self, nodes: impl IntoIterator<Item = NodeId>) {
        self.gone.extend(nodes);
    }

    /// Forgets the incarnations and all suspicions, which only a leader keeps current.
    pub(super) fn step_down(&mut self) {
        *self = Self { silent_ticks: core::mem::take(&mut self.silent_ticks), ..Self::default() };
    }

    pub(super) fn begin_finding(&mut self) {
        self.incarnations.clear();
        self.profiles.clear();
        self.doubted.clear();
    }

    pub(super) fn end_finding(&mut self, incarnations: &Gather<NodeId, Endpoint>) {
        self.incarnations =
            incarnations.answered().map(|(node, life)| (node, life.peer())).collect();
        assert!(!self.incarnations.is_empty(), "somebody was found");
        self.gone.clear();
    }

    pub(super) fn begin_serving(&mut self, cluster: &Cluster) {
        self.heard_at.retain(|node, _| !cluster.has_forgotten(*node));
        self.silent_ticks.clear();
    }

    /// Counts one poll of the serving epoch.
    pub(super) fn tick(&mut self, plan: Option<&EpochPlan>) {
        self.incarnations.retain(|node, _| {
            // A silent node without a role is only forgotten. It does not end the epoch.
            self.silent_ticks.get(node).is_none_or(|ticks| *ticks <= SILENT_TICKS_MAX)
                || has_role(plan, *node)
        });
        // A forgotten node is no longer doubted, so the other nodes' ticks count again.
        self.doubted.retain(|node| self.incarnations.contains_key(node));
        let only_doubted = !self.doubted.is_empty();
        for node in self.incarnations.keys() {
            // While a node is doubted, ticks are too short to count against the other nodes.
            let counts = !only_doubted || self.doubted.contains(node);
            *self.silent_ticks.entry(*node).or_insert(0) += u32::from(counts);
        }
    }

    /// Whether a node with a role has been silent too long. All silent nodes then count as gone.
    pub(super) fn detect_failure(&mut self, health: &Health, plan: Option<&EpochPlan>) -> bool {
        let silent = self.silent_ticks.iter().filter(|(_, ticks)| **ticks > SILENT_TICKS_MAX);
        let silent = silent.map(|(node, _)| *node).filter(|node| !health.is_monitored(*node));
        let silent: BTreeSet<NodeId> = silent.collect();
        let has_failed = silent.iter().any(|node| has_role(plan, *node));
        if has_failed {
            self.gone = silent;
        }
        has_failed
    }

    /// Records a response. Returns the incarnation that the node was known by.
    pub(super) fn hear(&mut self, cx: &mut Cx<'_>, from: Endpoint) -> Option<Peer> {
        self.silent_ticks.insert(from.node, 0);
        self.heard_at.insert(from.node, cx.now);
        let known = self.incarnations.get(&from.node).copied();
        if self.doubted.remove(&from.node) && known == Some(from.peer()) {
            cx.mark(Mark::PeerLivesOn);
        }
        known
    }

    pub(super) fn note_profile(&mut self, peer: Peer, profile: NodeProfile) {
        self.profiles.insert(peer.node, (peer, profile));
    }

    /// That of a node's live incarnation.
    pub(super) fn profile(&self, node: NodeId) -> Option<&NodeProfile> {
        let (peer, profile) = self.profiles.get(&node)?;
        (self.incarnations.get(&node) == Some(peer)).then_some(profile)
    }

    pub(super) fn add(&mut self, peer: Peer) {
        self.incarnations.insert(peer.node, peer);
    }

    pub(super) fn doubt(&mut self, node: NodeId) {
        self.doubted.insert(node);
    }

    pub(super) fn shun(&mut self, node: NodeId) {
        self.shunned.insert(node);
    }

    pub(super) fn update_overdue(
        &mut self,
        cx: &Cx<'_>,
        timeouts: &Timeouts,
        absent: impl Iterator<Item = NodeId>,
    ) {
        self.overdue = absent.filter(|node| self.is_overdue(cx, timeouts, *node)).collect();
    }

    /// Called after the claim. The recovery does not wait for new nodes, because no node is connected to them
    /// yet.
    pub(super) fn expect_joined(&mut self, cx: &mut Cx<'_>, cluster: &Cluster, changes: &[Change]) {
        for change in changes {
            let Change::Join(card) = change else { continue };
            let joined = cluster.membership().joined.of_disk(card.disk);
            if let Some(joined) = joined.filter(|joined| !self.heard_at.contains_key(&joined.node))
            {
                cx.mark(Mark::NodeJoined);
                self.note_gone([joined.node]);
            }
        }
    }

    pub(super) fn is_live(&self, node: NodeId) -> bool {
        self.incarnations.contains_key(&node)
    }

    /// Whether `node` has answered the last polls.
    pub(super) fn is_responsive(&self, node: NodeId) -> bool {
        self.is_live(node) && self.silent_ticks.get(&node).is_some_and(|ticks| *ticks <= 1)
    }

    /// The endpoint of a role on the node's known incarnation, or on any incarnation if none is known.
    pub(super) fn endpoint(&self, node: NodeId, role: Role) -> Endpoint {
        self.incarnations
            .get(&node)
            .map_or_else(|| any_incarnation(node, role), |peer| peer.endpoint(role))
    }

    /// The time since `node` last responded, or since the phase began if it never has.
    pub(super) fn silence(&self, timeouts: &Timeouts, now: Time, node: NodeId) -> Duration {
        now.since(self.heard_at.get(&node).copied().unwrap_or(timeouts.since()))
    }

    pub(super) fn is_overdue(&self, cx: &Cx<'_>, timeouts: &Timeouts, node: NodeId) -> bool {
        let limit_ms = cx.knobs.replace_after_ms;
        limit_ms > 0 && self.silence(timeouts, cx.now, node) > Duration::from_millis(limit_ms)
    }

    pub(super) const fn incarnations(&self) -> &BTreeMap<NodeId, Peer> {
        &self.incarnations
    }

    pub(super) const fn gone(&self) -> &BTreeSet<NodeId> {
        &self.gone
    }

    pub(super) const fn doubted(&self) -> &BTreeSet<NodeId> {
        &self.doubted
    }

    pub(super) const fn shunned(&self) -> &BTreeSet<NodeId> {
        &self.shunned
    }

    pub(super) const fn overdue(&self) -> &BTreeSet<NodeId> {
        &self.overdue
    }

    pub(super) fn check(&self) {
        for node in &self.doubted {
            assert!(self.is_live(*node), "{node} is doubted, and has no known incarnation");
        }
    }
}

/// Whether the epoch needs `node`. Before there is a plan, any node may be needed.
pub(super) fn has_role(plan: Option<&EpochPlan>, node: NodeId) -> bool {
    plan.is_none_or(|plan| {
        plan.leader.node == node || plan.roles().iter().any(|role| role.node == node)
    })
}
