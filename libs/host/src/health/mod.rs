//! The cluster's health as one node sees it: the verdict, events for the log, and recent throughput.
//!
//! ```text
//!  own status ------------------.                .--> Health   status, metrics, page
//!                                +--> Overview --+--> Events   the log
//!  linked nodes ----> summary --'                '--> History  the page's plots
//! ```
//!
//! Nothing here reads a clock or does I/O; `host::monitor` does that.

mod events;
mod history;
mod problems;
#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::sync::Arc;

use status::{
    Health, Leadership, Level, Link, Members, NodeHealth, Plan, Problem, Status, Tolerance, Verdict,
};

pub(crate) use self::events::Events;
pub(crate) use self::history::{History, Sample};

/// The Kafka groups in one summary: those with the highest lag.
const GROUPS_MAX: usize = 100;

/// The summaries of this node and of those that it is linked to.
#[derive(Clone, Debug)]
pub(crate) struct Overview {
    pub(crate) own: Arc<Status>,
    peers: Vec<Arc<Status>>,
}

impl Overview {
    /// Ignores what was heard from a node that has since gone down or restarted.
    pub(crate) fn new(mut own: Status, heard: &BTreeMap<String, Arc<Status>>) -> Self {
        if let Some(kafka) = &mut own.kafka {
            kafka.groups.sort_by_key(|group| std::cmp::Reverse(group.lag));
            kafka.groups.truncate(GROUPS_MAX);
        }
        let current = |link: &Link| {
            let peer = heard.get(&link.node)?;
            (link.is_up() && link.incarnation == Some(peer.incarnation)).then(|| Arc::clone(peer))
        };
        let peers = own.links().iter().filter_map(current).collect();
        Self { own: Arc::new(own), peers }
    }

    pub(crate) fn health(&self) -> Health {
        let tolerates = self.tolerance();
        let problems = problems::find(self);
        let verdict = match problems.first() {
            Some(problem) if problem.code == problems::DISK_FULL => Verdict::ReadOnly,
            Some(Problem { level: Level::Critical, .. }) => Verdict::Unavailable,
            Some(Problem { level: Level::Warning, .. }) => Verdict::Degraded,
            _ => Verdict::Healthy,
        };
        let summary = match (verdict, tolerates.nodes) {
            (Verdict::Unavailable | Verdict::ReadOnly, _) => problems[0].what.clone(),
            _ if self.own.links().is_empty() => "a single node, without redundancy".to_owned(),
            (_, 0) => "the next node failure can stop the cluster".to_owned(),
            (_, 1) => "the cluster can lose any one node".to_owned(),
            (_, count) => format!("the cluster can lose any {count} nodes"),
        };
        let tolerates =
            if verdict == Verdict::Unavailable { Tolerance::default() } else { tolerates };
        Health { verdict, summary, tolerates, problems, nodes: self.nodes() }
    }

    /// This node first.
    pub(crate) fn live(&self) -> impl Iterator<Item = &Status> {
        std::iter::once(&self.own).chain(&self.peers).map(Arc::as_ref)
    }

    fn tolerance(&self) -> Tolerance {
        let log_servers = self.plan().map_or(0, |plan| {
            let missing = plan.missing_replicas(&self.down(&plan.log_servers));
            plan.replication.saturating_sub(plan.min_replicas.unwrap_or(1) + missing)
        });
        // A candidate can take over only if it reaches the register.
        let able = self.candidates().filter(|node| reaches_register(node)).count();
        let leader_candidates = able.saturating_sub(1);
        let register = usize::from(able > 0 && self.own.cluster.is_some());
        let nodes = log_servers.min(leader_candidates);
        Tolerance { nodes, log_servers, leader_candidates, register }
    }

    fn nodes(&self) -> Vec<NodeHealth> {
        let describe = |node: &String, address: Option<String>, label: Option<String>| {
            let summary = self.live().find(|live| live.node == *node);
            NodeHealth {
                node: node.clone(),
                address,
                label,
                up: self.is_up(node),
                drained: self.members().is_some_and(|members| members.drained.contains(node)),
                absent: self.plan().is_some_and(|plan| plan.absent.contains(node)),
                roles: summary.map(|summary| summary.roles.clone()).unwrap_or_default(),
                candidate: summary.map(|summary| summary.recovery.is_some()),
                up_ms: summary.map(|summary| summary.up_ms),
            }
        };
        let place = self.own.cluster.clone().unwrap_or_default();
        let others = self
            .expected_links()
            .map(|link| describe(&link.node, Some(link.address.clone()), Some(link.label.clone())));
        let mut nodes: Vec<_> =
            others.chain([describe(&self.own.node, place.address, place.label)]).collect();
        nodes.sort_by_key(|node| (node.node.len(), node.node.clone()));
        nodes
    }

    /// The plan of the newest epoch that a live node knows.
    pub(crate) fn plan(&self) -> Option<&Plan> {
        self.live().max_by_key(|node| node.epoch)?.plan.as_ref()
    }

    /// The node that leads the newest epoch or recovery.
    fn leader(&self) -> Option<(&Status, &Leadership)> {
        let all = self.live().filter_map(|node| Some((node, node.recovery.as_ref()?)));
        all.filter(|(_, state)| state.is_leading()).max_by_key(|(_, state)| state.epoch)
    }

    /// As of the candidate that has led most recently.
    fn members(&self) -> Option<&Members> {
        let all = self.live().filter_map(|node| node.recovery.as_ref());
        all.max_by_key(|state| state.epoch).map(|state| &state.members)
    }

    fn is_removed(&self, node: &String) -> bool {
        self.members().is_some_and(|members| members.removed.contains(node))
    }

    /// The live nodes that may lead.
    fn candidates(&self) -> impl Iterator<Item = &Status> {
        self.live().filter(|node| node.recovery.is_some() && !self.is_removed(&node.node))
    }

    /// The links to all nodes except removed ones that hold no placement slot any more.
    pub(crate) fn expected_links(&self) -> impl Iterator<Item = &Link> {
        let has_slot = |node| self.plan().is_some_and(|plan| plan.slots().any(|of| of == node));
        let links = self.own.links().iter();
        links.filter(move |link| !self.is_removed(&link.node) || has_slot(&link.node))
    }

    fn is_up(&self, node: &str) -> bool {
        node == self.own.node
            || self.own.links().iter().any(|link| link.node == node && link.is_up())
    }

    fn down<'a>(&self, nodes: &'a [String]) -> Vec<&'a str> {
        nodes.iter().map(String::as_str).filter(|node| !self.is_up(node)).collect()
    }

    /// Whether every linked node has sent a summary.
    pub(crate) fn is_complete(&self) -> bool {
        self.own.links().iter().filter(|link| link.is_up()).count() == self.peers.len()
    }
}

fn reaches_register(node: &Status) -> bool {
    node.register.as_ref().is_some_and(|register| register.state != "unreachable")
}
