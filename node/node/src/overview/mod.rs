//! Judges the cluster's health from the statuses of its nodes. The simulator tests the verdict (O21).

mod agreement;
mod problems;

use std::collections::BTreeMap;
use std::sync::Arc;

use status::{
    Health, Leadership, Level, Link, Members, NodeHealth, Plan, Problem, Status, Tolerance, Verdict,
};

pub use self::agreement::POLICY_DIFFERS;

/// The Kafka groups in one summary: those with the highest lag.
const GROUPS_MAX: usize = 100;

/// The summaries of this node and of those that it is linked to.
#[derive(Clone, Debug)]
pub struct Overview {
    /// The whole status of this node.
    pub own: Arc<Status>,
    peers: Vec<Arc<Status>>,
}

impl Overview {
    /// Ignores what was heard from a node that has since gone down or restarted.
    pub fn new(mut own: Status, heard: &BTreeMap<String, Arc<Status>>) -> Self {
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

    /// The verdict, with its reasons.
    pub fn health(&self) -> Health {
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
    pub fn live(&self) -> impl Iterator<Item = &Status> {
        std::iter::once(&self.own).chain(&self.peers).map(Arc::as_ref)
    }

    fn tolerance(&self) -> Tolerance {
        let cut_off = self.cut_off();
        let log_servers = self.plan().map_or(0, |plan| {
            let missing = plan.missing_replicas(&self.unusable(plan, &cut_off));
            plan.replication.saturating_sub(plan.min_replicas.unwrap_or(1) + missing)
        });
        // A candidate can take over only if it reaches the register.
        let is_able =
            |node: &&Status| reaches_register(node) && !cut_off.contains(&node.node.as_str());
        let is_behind = self.with_old_register().next().is_some();
        let able = if is_behind { 0 } else { self.candidates().filter(is_able).count() };
        let leader_candidates = able.saturating_sub(1);
        let register = usize::from(able > 0 && self.own.cluster.is_some());
        // The reports of the others may be from before the outage, and the register may return rolled back.
        let is_register_known = self.candidates().all(reaches_register);
        // A recovery may wait for a fault that is not reported yet, and an unseen leader may have a new plan.
        let is_plan_current = self
            .leader()
            .is_some_and(|(_, state)| self.live().any(|node| node.epoch >= Some(state.epoch)));
        let nodes = if is_register_known && is_plan_current {
            log_servers.min(leader_candidates)
        } else {
            0
        };
        Tolerance { nodes, log_servers, leader_candidates, register }
    }

    /// The plan's log servers on which the next recovery cannot count.
    fn unusable<'a>(&'a self, plan: &'a Plan, cut_off: &[&str]) -> Vec<&'a str> {
        let hung = self.own.connectivity.iter().flat_map(|view| &view.hung_disks);
        // A restarted node is linked before an epoch has recruited it.
        let serves =
            |node: &&Status| node.serving && node.roles.iter().any(|role| role == "log_server");
        let is_usable = |name: &str| {
            self.live().filter(serves).any(|node| node.node == name)
                && !cut_off.contains(&name)
                && hung.clone().all(|node| node != name)
        };
        plan.log_servers.iter().map(String::as_str).filter(|name| !is_usable(name)).collect()
    }

    /// One end of each broken link, so that the remaining nodes all reach each other.
    fn cut_off(&self) -> Vec<&str> {
        let mut nodes = Vec::new();
        for (a, b) in self.own.connectivity.iter().flat_map(|view| &view.broken_links) {
            if [a, b].iter().all(|end| self.is_up(end) && !nodes.contains(&end.as_str())) {
                nodes.push(b.as_str());
            }
        }
        nodes
    }

    fn with_old_register(&self) -> impl Iterator<Item = &Status> {
        self.candidates()
            .filter(|node| node.recovery.as_ref().is_some_and(|state| state.register_behind))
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
    pub fn plan(&self) -> Option<&Plan> {
        self.live().max_by_key(|node| node.epoch)?.plan.as_ref()
    }

    /// The node that leads the newest epoch or recovery.
    pub fn leader(&self) -> Option<(&Status, &Leadership)> {
        let all = self.live().filter_map(|node| Some((node, node.recovery.as_ref()?)));
        all.filter(|(_, state)| state.is_leading()).max_by_key(|(_, state)| state.epoch)
    }

    /// As of the candidate that has led most recently.
    pub fn members(&self) -> Option<&Members> {
        let all = self.live().filter_map(|node| node.recovery.as_ref());
        all.max_by_key(|state| state.epoch).map(|state| &state.members)
    }

    /// By `millrace node remove`.
    pub fn is_removed(&self, node: &String) -> bool {
        self.members().is_some_and(|members| members.removed.contains(node))
    }

    /// The live nodes that may lead.
    fn candidates(&self) -> impl Iterator<Item = &Status> {
        self.live().filter(|node| node.recovery.is_some() && !self.is_removed(&node.node))
    }

    /// The links to all nodes, except removed or superseded ones without a placement slot.
    pub fn expected_links(&self) -> impl Iterator<Item = &Link> {
        let has_slot = |node| self.plan().is_some_and(|plan| plan.slots().any(|of| of == node));
        let links = self.own.links().iter();
        links.filter(move |link| {
            !(link.superseded || self.is_removed(&link.node)) || has_slot(&link.node)
        })
    }

    fn is_up(&self, node: &str) -> bool {
        node == self.own.node
            || self.own.links().iter().any(|link| link.node == node && link.is_up())
    }

    fn down<'a>(&self, nodes: &'a [String]) -> Vec<&'a str> {
        nodes.iter().map(String::as_str).filter(|node| !self.is_up(node)).collect()
    }

    /// Whether every linked node has sent a summary.
    pub fn is_complete(&self) -> bool {
        self.own.links().iter().filter(|link| link.is_up()).count() == self.peers.len()
    }
}

fn reaches_register(node: &Status) -> bool {
    node.register.as_ref().is_some_and(|register| register.state != "unreachable")
        && register_refusal(node).is_none()
}

fn register_refusal(node: &Status) -> Option<&String> {
    node.identity.as_ref()?.register_refusal.as_ref()
}
