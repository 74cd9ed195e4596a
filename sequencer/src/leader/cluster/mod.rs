//! The cluster according to its file and the register: its nodes, and the replicas that they hold.

mod configuration;
mod forget;
mod membership;

use common::configuration::Configuration;
use common::membership::Membership;
use common::message::Locked;
use common::register::{Generation, RegisterState};
use common::{Cx, Epoch, Gather, InjectedBug, NodeId};

use super::Topology;
use super::degraded::REPLICAS_MIN;

/// The configured nodes, and the decisions that are in the register.
#[derive(Clone, Debug)]
pub(super) struct Cluster {
    topology: Topology,
    /// The nodes of the topology at the start, before joined candidates were added.
    configured: Vec<NodeId>,
    /// It stays set when a candidate is forgotten, because this one may be following.
    has_rivals: bool,
    /// The register as last read or written.
    state: RegisterState,
}

impl Cluster {
    pub(super) fn new(topology: Topology) -> Self {
        assert!(!topology.log_servers.is_empty(), "a log needs a log server");
        Self {
            configured: topology.nodes(),
            has_rivals: topology.candidates.len() > 1,
            topology,
            state: RegisterState::empty(),
        }
    }

    /// Takes a value that was read from the register, or written to it.
    pub(super) fn adopt(&mut self, state: RegisterState) {
        self.state = state;
        let mut candidates = core::mem::take(&mut self.topology.candidates);
        candidates.retain(|node| !self.has_forgotten(*node));
        self.topology.candidates = candidates;
    }

    /// Keeps the next claim above `epoch`.
    pub(super) fn skip_epochs_through(&mut self, epoch: Epoch) {
        self.state.epoch = self.state.epoch.max(epoch);
    }

    pub(super) const fn membership(&self) -> &Membership {
        &self.state.membership
    }

    pub(super) fn configuration(&self) -> &Configuration {
        self.state.membership.seats.configuration()
    }

    pub(super) fn generations(&self) -> &[Generation] {
        &self.state.generations
    }

    pub(super) const fn topology(&self) -> &Topology {
        &self.topology
    }

    pub(super) const fn state(&self) -> &RegisterState {
        &self.state
    }

    /// All configured and joined nodes, sorted and without duplicates.
    pub(super) fn nodes(&self) -> Vec<NodeId> {
        let joined = self.state.membership.joined.nodes().iter().map(|joined| joined.node);
        let mut nodes = self.topology.nodes();
        nodes.extend(joined);
        nodes.sort_unstable();
        nodes.dedup();
        nodes
    }

    /// The nodes that the cluster expects to run.
    pub(super) fn members(&self) -> Vec<NodeId> {
        let mut members = self.nodes();
        members.retain(|node| !self.has_departed(*node));
        members.extend(self.old_log_servers());
        members.sort_unstable();
        members.dedup();
        members
    }

    /// The nodes of the cluster file.
    pub(super) fn file_nodes(&self) -> impl Iterator<Item = NodeId> {
        let joined = &self.state.membership.joined;
        self.configured.iter().copied().filter(|node| joined.of_node(*node).is_none())
    }

    fn has_departed(&self, node: NodeId) -> bool {
        self.state.membership.removed.contains(&node) || self.successor(node).is_some()
    }

    /// The failure domain of a node, if it has one.
    pub(super) fn domain(&self, node: NodeId) -> Option<&str> {
        let defined = self.topology.domains.get(&node).map(String::as_str);
        let joined = || {
            let joined = self.state.membership.joined.of_node(node)?;
            Some(joined.card.label.as_str()).filter(|label| !label.is_empty())
        };
        defined.or_else(joined)
    }

    pub(super) fn last_number(&self) -> u64 {
        self.nodes().last().map_or(0, |node| node.0)
    }

    pub(super) fn add_candidate(&mut self, node: NodeId) {
        if !self.topology.candidates.contains(&node) {
            self.topology.candidates.push(node);
            self.has_rivals |= self.topology.candidates.len() > 1;
        }
    }

    /// The latest node that has joined at the address of `node`, as after the loss of a volume.
    pub(super) fn successor(&self, node: NodeId) -> Option<NodeId> {
        let joined = &self.state.membership.joined;
        let address = &joined.of_node(node)?.card.address;
        let last = joined.nodes().iter().rfind(|other| other.card.address == *address)?;
        (last.node != node).then_some(last.node)
    }

    /// Whether another node could lead.
    pub(super) const fn has_rivals(&self) -> bool {
        self.has_rivals
    }

    pub(super) fn rivals(&self, me: NodeId) -> impl Iterator<Item = NodeId> + '_ {
        self.topology.candidates.iter().copied().filter(move |node| *node != me)
    }

    /// The epoch of the register's last generation; zero without one.
    pub(super) fn last_generation(&self) -> Epoch {
        last_generation(&self.state)
    }

    /// The log servers that the last generation was written to.
    pub(super) fn old_log_servers(&self) -> Vec<NodeId> {
        self.state.generations.last().map(|last| last.log_servers.clone()).unwrap_or_default()
    }

    /// Whether the recovery may continue without the old log servers among `silent` (I9).
    pub(super) fn judge_silence(
        &self,
        cx: &Cx<'_>,
        silent: impl Iterator<Item = NodeId>,
    ) -> Silence {
        let Some(last) = self.state.generations.last() else {
            // The first epoch needs all configured log servers.
            let mut silent = silent.filter(|node| self.topology.log_servers.contains(node));
            return if silent.next().is_none() { Silence::Bearable } else { Silence::Fatal };
        };
        let silent: Vec<NodeId> = silent.filter(|node| last.log_servers.contains(node)).collect();
        if self.can_do_without(cx, &silent) { Silence::Bearable } else { Silence::Fatal }
    }

    /// Whether a recovery can do without these log servers of the last generation.
    pub(super) fn can_do_without(&self, cx: &Cx<'_>, missing: &[NodeId]) -> bool {
        let Some(last) = self.state.generations.last() else { return missing.is_empty() };
        let mut excused = usize::from(cx.has_bug(InjectedBug::TooFewLocked));
        if cx.has_bug(InjectedBug::AbsentNotCounted) {
            excused += last.absent.len();
        }
        self.leaves_a_replica(&missing[excused.min(missing.len())..])
    }

    /// Whether every stream has a replica outside `missing` and the absent log servers (I9).
    pub(super) fn leaves_a_replica(&self, missing: &[NodeId]) -> bool {
        self.replicas_left(missing.iter().copied()) >= 1
    }

    /// The fewest replicas that a stream of the last generation has without `missing`.
    pub(super) fn replicas_left(&self, missing: impl Iterator<Item = NodeId>) -> u8 {
        self.state.generations.last().map_or(0, |last| {
            let missing = last.absent.iter().copied().chain(missing);
            self.state.membership.seats.replica_count(last.replication, missing)
        })
    }

    /// Adds `node` to `missing` if every stream still keeps a replica. Returns whether it was added.
    pub(super) fn add_missing(&self, missing: &mut Vec<NodeId>, node: NodeId) -> bool {
        missing.push(node);
        let is_bearable = self.leaves_a_replica(missing);
        missing.pop_if(|_| !is_bearable);
        is_bearable
    }

    /// The old log servers that have not responded to the lock, including those that Finding did not find.
    pub(super) fn not_locked(
        &self,
        locks: &Gather<NodeId, Locked>,
    ) -> impl Iterator<Item = NodeId> + use<> {
        let mut silent = self.old_log_servers();
        silent.retain(|node| locks.answered().all(|(answered, _)| answered != *node));
        silent.into_iter()
    }

    /// Whether every stream keeps `min_replicas` replicas without these log servers.
    pub(super) fn keeps_minimum(&self, cx: &Cx<'_>, missing: &[NodeId]) -> bool {
        let seats = &self.state.membership.seats;
        let Some(last) = self.state.generations.last() else { return true };
        seats.keeps_minimum(last.replication, missing.iter().copied())
            || cx.has_bug(InjectedBug::MinimumIgnored)
    }

    /// Whether an epoch may leave out these log servers for being slow.
    pub(super) fn can_leave_out_all(&self, cx: &Cx<'_>, nodes: &[NodeId]) -> bool {
        let Some(last) = self.state.generations.last() else { return true };
        let seats = &self.state.membership.seats;
        self.keeps_minimum(cx, nodes)
            && seats.replica_count(last.replication, nodes.iter().copied()) >= REPLICAS_MIN
    }

    /// The log servers that are unusable and have no usable replacement node.
    pub(super) fn uncovered(&self, is_usable: impl Fn(NodeId) -> bool) -> Vec<NodeId> {
        let mut nodes = self.state.placed();
        if nodes.is_empty() {
            nodes.clone_from(&self.topology.log_servers);
        }
        let seats = &self.state.membership.seats;
        nodes.retain(|node| !is_usable(*node) && !seats.replacement(*node).is_some_and(&is_usable));
        nodes
    }
}

pub(super) fn last_generation(state: &RegisterState) -> Epoch {
    state.generations.last().map_or(Epoch::ZERO, |last| last.epoch)
}

/// Whether a recovery can do without the log servers that have not responded.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[must_use]
pub(super) enum Silence {
    /// Every stream has a replica on a log server that has responded, and every acknowledged version was
    /// durable there.
    Bearable,
    /// The silent log servers may hold all replicas of some stream.
    Fatal,
}
