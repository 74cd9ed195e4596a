//! Judges nodes, links, disks and leader candidates by the failure detector's view.

use core::cmp::Reverse;
use core::time::Duration;

use common::connectivity::{Connectivity, LinkState};
use common::message::{EpochPlan, NodeHeartbeat};
use common::{Cx, InjectedBug, NodeId};

use super::cluster::Cluster;

pub(super) const SLOW_RATIO: u64 = 5;

/// The health of the nodes that send heartbeats.
#[derive(Clone, Debug, Default)]
pub(super) struct Health {
    /// The failure detector's latest view.
    connectivity: Connectivity,
}

impl Health {
    pub(super) const fn new(connectivity: Connectivity) -> Self {
        Self { connectivity }
    }

    pub(super) const fn connectivity(&self) -> &Connectivity {
        &self.connectivity
    }

    /// A configured time, lengthened while nodes are slow.
    pub(super) fn scaled(&self, ms: u64) -> Duration {
        Duration::from_millis(ms).saturating_mul(self.connectivity.timeout_factor())
    }

    /// Whether the failure detector monitors `node`. If not, the leader relies on its own polls.
    pub(super) fn is_monitored(&self, node: NodeId) -> bool {
        self.connectivity.link(node) != LinkState::Unmonitored
    }

    pub(super) fn is_starved(&self, cx: &Cx<'_>, node: NodeId) -> bool {
        cx.knobs.degraded_after_ms > 0
            && self.connectivity.is_starved(node)
            && !cx.has_bug(InjectedBug::StarvedNodeStays)
    }

    /// Whether `node` would hold up commits: it lacks CPU time, or its disk is far slower than the fastest.
    pub(super) fn is_slow(&self, cx: &Cx<'_>, node: NodeId) -> bool {
        let flush_us = |node: NodeId| self.connectivity.heartbeat(node)?.flush_us;
        let is_disk_slow = |own| {
            let fastest = self.connectivity.links().filter_map(|(other, _)| flush_us(other)).min();
            is_slow_flush(cx, own, fastest.unwrap_or(own))
        };
        self.is_starved(cx, node)
            || (cx.knobs.degraded_after_ms > 0 && flush_us(node).is_some_and(is_disk_slow))
    }

    pub(super) fn has_slow_disk(&self, cx: &Cx<'_>, plan: &EpochPlan, node: NodeId) -> bool {
        let measured = self.own_and_median(plan, node, |heartbeat| heartbeat.flush_us);
        measured.is_some_and(|(own, median)| is_slow_flush(cx, own, median))
    }

    /// A measurement of `node`, and the upper median of the other present log servers'.
    pub(super) fn own_and_median(
        &self,
        plan: &EpochPlan,
        node: NodeId,
        measure: impl Fn(&NodeHeartbeat) -> Option<u64>,
    ) -> Option<(u64, u64)> {
        let of = |node: NodeId| measure(self.connectivity.heartbeat(node)?);
        let others = plan.log_servers.iter().filter(|server| server.node != node);
        let mut others: Vec<u64> = others.filter_map(|server| of(server.node)).collect();
        others.sort_unstable();
        of(node).zip(others.get(others.len() / 2).copied())
    }

    /// Whether a role on `node` could talk to all of `others`.
    pub(super) fn is_linked_to_all(&self, cx: &Cx<'_>, node: NodeId, others: &[NodeId]) -> bool {
        cx.has_bug(InjectedBug::LinksIgnored)
            || others.iter().all(|other| self.connectivity.are_linked(node, *other))
    }

    pub(super) fn has_broken_link(&self, cx: &Cx<'_>, plan: &EpochPlan) -> bool {
        let nodes: Vec<NodeId> = plan.roles().iter().map(|role| role.node).collect();
        let resolvers = plan.resolvers.iter().map(|share| share.resolver);
        let needed: Vec<NodeId> =
            resolvers.chain(plan.log_servers.iter().copied()).map(|role| role.node).collect();
        !self.is_linked_to_all(cx, plan.leader.node, &nodes)
            || plan.proxies.iter().any(|proxy| !self.is_linked_to_all(cx, proxy.node, &needed))
    }

    pub(super) fn can_lead(&self, node: NodeId) -> bool {
        self.connectivity.heartbeat(node).is_some_and(|heartbeat| heartbeat.can_lead)
    }

    pub(super) fn linked_rivals(
        &self,
        cluster: &Cluster,
        me: NodeId,
    ) -> impl Iterator<Item = NodeId> {
        cluster.rivals(me).filter(|node| {
            self.connectivity.link(*node) == LinkState::Up
                && !cluster.membership().is_leaving(*node)
        })
    }

    pub(super) fn coverage_of(
        &self,
        cx: &Cx<'_>,
        cluster: &Cluster,
        candidate: NodeId,
    ) -> Coverage {
        coverage(cx, cluster, |node| self.connectivity.can_use(candidate, node))
    }

    pub(super) fn fitness_of(&self, cx: &Cx<'_>, cluster: &Cluster, candidate: NodeId) -> Fitness {
        Fitness {
            has_enough_replicas: self.coverage_of(cx, cluster, candidate).is_enough,
            has_cpu: !self.is_starved(cx, candidate),
            can_avoid_slow_replicas: cluster
                .can_leave_out_all(cx, &self.slow_or_uncovered(cx, cluster, candidate)),
        }
    }

    /// Ranks a candidate by speed without needing the register, of which a follower has at most an old value.
    pub(super) fn speed_of(
        &self,
        cx: &Cx<'_>,
        cluster: &Cluster,
        candidate: NodeId,
    ) -> impl Ord + use<> {
        (
            !self.is_starved(cx, candidate),
            Reverse(self.slow_or_uncovered(cx, cluster, candidate).len()),
        )
    }

    pub(super) fn is_slower_than(&self, cx: &Cx<'_>, cluster: &Cluster, leader: NodeId) -> bool {
        self.connectivity.link(leader) == LinkState::Up
            && self.speed_of(cx, cluster, cx.me.node) < self.speed_of(cx, cluster, leader)
    }

    fn slow_or_uncovered(&self, cx: &Cx<'_>, cluster: &Cluster, candidate: NodeId) -> Vec<NodeId> {
        cluster
            .uncovered(|node| self.connectivity.can_use(candidate, node) && !self.is_slow(cx, node))
    }

    /// Scales the time that this candidate leaves to the other side of a partition. It is 0 unless the
    /// unreachable nodes may be a larger side: with more log servers, or as many and more nodes. Those nodes
    /// may also be partitioned among themselves, so the rank grows as this side shrinks.
    pub(super) fn minority_rank(&self, cx: &Cx<'_>, cluster: &Cluster) -> u32 {
        let is_cut_off = |node: NodeId| self.connectivity.link(node) == LinkState::Broken;
        let mut nodes = cluster.nodes();
        nodes.retain(|node| !cluster.membership().removed.contains(node));
        let size = |is_on_side: &dyn Fn(NodeId) -> bool| {
            let node_count = nodes.iter().filter(|node| is_on_side(**node)).count();
            (cluster.uncovered(|_| false).len() - cluster.uncovered(is_on_side).len(), node_count)
        };
        let (here, there) =
            (size(&|node| !self.connectivity.link(node).is_down()), size(&is_cut_off));
        let is_smaller = here < there
            && cluster.rivals(cx.me.node).any(is_cut_off)
            && coverage(cx, cluster, is_cut_off).is_enough
            && !cx.has_bug(InjectedBug::MinorityClaims);
        if is_smaller { (there.0 - here.0).div_ceil(2).max(1) as u32 } else { 0 }
    }
}

/// How well the reachable log servers suffice for an epoch. Greater is better.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(super) struct Coverage {
    pub(super) is_enough: bool,
    missing_count: Reverse<usize>,
}

/// How fast a candidate's epochs could commit. Greater is better.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(super) struct Fitness {
    has_enough_replicas: bool,
    has_cpu: bool,
    can_avoid_slow_replicas: bool,
}

pub(super) fn coverage(
    cx: &Cx<'_>,
    cluster: &Cluster,
    is_usable: impl Fn(NodeId) -> bool,
) -> Coverage {
    let missing = cluster.uncovered(&is_usable);
    let mut members = cluster.old_log_servers();
    members.retain(|node| !is_usable(*node));
    let is_enough = match cluster.generations().last() {
        Some(_) => cluster.can_do_without(cx, &members) && cluster.keeps_minimum(cx, &missing),
        None => missing.is_empty(),
    };
    Coverage { is_enough, missing_count: Reverse(missing.len()) }
}

fn is_slow_flush(cx: &Cx<'_>, own_us: u64, usual_us: u64) -> bool {
    own_us >= cx.knobs.slow_flush_ms.saturating_mul(1000) && own_us >= SLOW_RATIO * usual_us
}
