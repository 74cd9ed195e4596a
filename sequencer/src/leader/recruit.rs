//! The Recruiting phase: builds the plan of the new epoch, and requests its roles from the nodes.

use std::collections::BTreeSet;

use common::message::{EpochPlan, Recruit, ResolverShare};
use common::{Cx, Endpoint, Gather, Gathered, InjectedBug, Mark, NodeId, Note, Role, Version};

use super::recovery_version::Start;
use super::{Leader, Phase, Topology};

impl Leader {
    /// Plans the epoch and sends `Recruit` for each role.
    pub(super) fn recruit(&mut self, cx: &mut Cx<'_>, start: Start) {
        let recovery_version = start.recovery_version;
        let last_begin = self.cluster.generations().last().map_or(Version::ZERO, |last| last.begin);
        assert!(
            recovery_version >= last_begin,
            "I9: RV {recovery_version} is below the generation's begin {last_begin}"
        );
        let ready = self.returns.take_ready();
        let is_expected = !ready.is_empty();
        let is_there = |(node, peer): &(NodeId, common::Peer)| {
            self.liveness.incarnations().get(node) == Some(peer)
        };
        let caught_up = ready.into_iter().filter(is_there).map(|(node, _)| node);
        let returning = caught_up.chain(start.lagging.iter().copied()).collect();
        let mut plan = self.plan_epoch(cx, &start, returning);
        self.rebalance.switch_if_intended(&self.cluster, &self.liveness, &mut plan, &start.whole);
        if self.cluster.generations().is_empty() && cx.knobs.spread_replicas > 0 {
            self.cluster.spread_first_epoch(&mut plan);
        }
        plan.seats.reconfigure(|configuration| self.update_record(cx, configuration));
        if is_expected && !self.replicas.takes_back_absent(&plan) {
            self.returns.note_failure(cx);
        }
        if cx.has_bug(InjectedBug::SeatByNumber) {
            plan.seats.keep_assignments_of(&[]);
        }
        if !plan.absent.is_empty() {
            cx.mark(Mark::RecoveredWithoutLog);
        }
        plan.check();
        cx.note(Note::RecoveryVersion {
            epoch: plan.epoch,
            recovery_version,
            first_version: plan.first_version,
        });
        let roles = plan.roles();
        let count = roles.len();
        self.plan = Some(plan);
        self.enter(cx, Phase::Recruiting { roles: Gather::new(roles, count) });
        self.ask_for_roles(cx);
    }

    pub(super) fn plan_epoch(
        &self,
        cx: &Cx<'_>,
        start: &Start,
        returning: Vec<NodeId>,
    ) -> EpochPlan {
        let (leader, whole) = (cx.me, &start.whole);
        let topology = self.cluster.topology();
        let index = |place: usize| u8::try_from(place).expect("at most 256 of a role");
        // Streams stay on their log servers, so the register's last generation overrides the topology.
        let (placed, replication) = match self.cluster.generations().last() {
            Some(last) => ([&last.log_servers[..], &last.absent].concat(), last.replication),
            None => (topology.log_servers.clone(), topology.replication),
        };
        let (mut placed, returning) =
            self.cluster.promote_replacements(&placed, replication, whole, returning);
        placed.sort_by_key(|node| topology.log_servers.iter().position(|other| other == node));
        let is_present = |node: &NodeId| whole.contains(node) || returning.contains(node);
        let added = self.cluster.change().map(|change| self.cluster.being_added(change));
        let with_slot = [placed.clone(), added.unwrap_or_default()].concat();
        let seats = self.cluster.membership().seats.among(&with_slot);
        let configuration = seats.configuration();
        let homes = resized(topology.proxies.clone(), leader.node, configuration.proxy_count);
        // The epoch may switch to log servers that are being added.
        let added = self
            .liveness
            .incarnations()
            .keys()
            .copied()
            .filter(|node| self.cluster.is_being_added(*node));
        let needed = placed.iter().copied().filter(is_present).chain(added).chain([leader.node]);
        let proxies =
            self.place_roles(cx, &homes, &needed.collect::<Vec<_>>(), self.liveness.shunned());
        let homes = topology.resolvers.iter().map(|(node, _)| *node).collect();
        let homes = resized(homes, leader.node, configuration.resolver_count);
        let needed = [&proxies[..], &[leader.node]].concat();
        let resolvers = self.place_roles(cx, &homes, &needed, &BTreeSet::new());
        let (proxies, resolvers) =
            (proxies.into_iter().enumerate(), resolvers.into_iter().enumerate());
        EpochPlan {
            epoch: self.epoch,
            recovery_version: start.recovery_version,
            first_version: start.first_version,
            leader,
            sequencer: leader.with_role(Role::Sequencer),
            proxies: proxies
                .map(|(i, node)| self.liveness.endpoint(node, Role::Proxy(index(i))))
                .collect(),
            resolvers: resolvers
                .map(|(i, node)| ResolverShare {
                    resolver: self.liveness.endpoint(node, Role::Resolver(index(i))),
                    begin: first_key(topology, i, homes.len()),
                })
                .collect(),
            log_servers: placed
                .iter()
                .filter(|node| is_present(node))
                .map(|node| self.liveness.endpoint(*node, Role::LogServer))
                .collect(),
            absent: placed.iter().filter(|node| !is_present(node)).copied().collect(),
            returning,
            replication,
            seats,
        }
    }

    /// Whether a proxy or resolver is on a starved node, and the leader's own node could take it.
    pub(super) fn has_starved_role(&self, cx: &Cx<'_>, plan: &EpochPlan) -> bool {
        let me = cx.me.node;
        let is_fit = !self.health.is_starved(cx, me)
            && !self.liveness.shunned().contains(&me)
            && !self.cluster.membership().is_leaving(me);
        let mut roles =
            plan.proxies.iter().chain(plan.resolvers.iter().map(|share| &share.resolver));
        is_fit && roles.any(|role| self.health.is_starved(cx, role.node))
    }

    /// Chooses the nodes for the roles of one kind. Each role runs on its *home*, the configured node, unless
    /// that node is down, leaving, starved, shunned, or lacks a link to one of `needed`. The substitute is
    /// the node with the fewest roles of this kind, then one that is neither a log server nor the leader, and
    /// then the one with the fewest in its failure domain.
    ///
    /// Each attempt that timed out shifts all roles by one node, because two live nodes may be unable to
    /// reach each other, and the same placement would then fail again.
    fn place_roles(
        &self,
        cx: &Cx<'_>,
        homes: &[NodeId],
        needed: &[NodeId],
        shunned: &BTreeSet<NodeId>,
    ) -> Vec<NodeId> {
        let stays = |node: &NodeId| !self.cluster.membership().is_leaving(*node);
        let is_fit = |node: &NodeId| {
            stays(node) && !shunned.contains(node) && !self.health.is_starved(cx, *node)
        };
        let alive = || self.liveness.incarnations().keys().copied();
        let linked = || alive().filter(|node| self.health.is_linked_to_all(cx, *node, needed));
        let fit: Vec<NodeId> = linked().filter(is_fit).collect();
        let staying: Vec<NodeId> = linked().filter(stays).collect();
        let able = [fit, staying, linked().collect(), alive().collect()]
            .into_iter()
            .find(|able| !able.is_empty());
        let able = able.unwrap_or_default();
        assert!(!able.is_empty(), "roles are placed once somebody was found");
        let turned = |place: usize| (place + self.timeouts.late_count() as usize) % able.len();
        let home_of = |home: &NodeId| {
            let place = able.iter().position(|node| node == home)?;
            Some(able[turned(place)])
        };
        let mut taken: Vec<NodeId> = homes.iter().filter_map(home_of).collect();
        let load = |taken: &[NodeId], place: usize| {
            let node = able[place];
            let is_near = |other: NodeId| {
                self.cluster.domain(other).is_some_and(|d| self.cluster.domain(node) == Some(d))
            };
            let own = taken.iter().filter(|other| **other == node).count();
            let near = taken.iter().filter(|other| is_near(**other)).count();
            (own, self.is_occupied(cx, node), near, turned(place))
        };
        let place = |home: &NodeId| {
            home_of(home).unwrap_or_else(|| {
                let stand_in = (0..able.len()).min_by_key(|place| load(&taken, *place));
                let stand_in = able[stand_in.expect("somebody is able")];
                taken.push(stand_in);
                stand_in
            })
        };
        homes.iter().map(place).collect()
    }

    /// Whether the node has work for each version already.
    fn is_occupied(&self, cx: &Cx<'_>, node: NodeId) -> bool {
        let last = self.cluster.generations().last();
        node == cx.me.node || last.is_some_and(|last| last.log_servers.contains(&node))
    }

    pub(super) fn ask_for_roles(&mut self, cx: &mut Cx<'_>) {
        let (Phase::Recruiting { roles }, Some(plan)) = (&self.phase, &self.plan) else { return };
        for endpoint in roles.silent() {
            let recruit = Recruit { role: endpoint.role, plan: plan.clone() };
            cx.send(endpoint.with_role(Role::Node), self.epoch, recruit);
        }
    }

    pub(super) fn handle_recruited(&mut self, cx: &mut Cx<'_>, from: Endpoint, role: Role) {
        let Phase::Recruiting { roles } = &mut self.phase else { return };
        if roles.answer(from.with_role(role), ()) == Gathered::Enough {
            if cx.has_bug(InjectedBug::PublishUnproven) {
                return self.publish(cx);
            }
            self.prove(cx);
        }
    }
}

/// The homes of `count` roles. Without any in the cluster file, the first is beside the sequencer, which
/// saves each version its round trips. Further ones have none, and go to the least loaded nodes.
fn resized(mut homes: Vec<NodeId>, leader: NodeId, count: Option<u8>) -> Vec<NodeId> {
    if homes.is_empty() {
        homes.push(leader);
    }
    homes.resize(count.map_or(homes.len(), usize::from), NodeId::ZERO);
    homes
}

/// Where a resolver's shard begins until balancing moves it: as in the file, or evenly by first byte.
fn first_key(topology: &Topology, index: usize, count: usize) -> Vec<u8> {
    if index == 0 || count <= topology.resolvers.len() {
        return topology.resolvers.get(index).map(|(_, begin)| begin.clone()).unwrap_or_default();
    }
    vec![u8::try_from(index * 256 / count).expect("the index is below the count")]
}
