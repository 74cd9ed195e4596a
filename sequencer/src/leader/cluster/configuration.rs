//! Computes the configuration that a request leads to, and describes the change of placement in progress.

use std::collections::BTreeSet;

use common::configuration::{Configuration, PlacementChange, ROLE_COUNT_MAX, Reconfiguration};
use common::internal::{Feature, FeatureLevel};
use common::membership::{Membership, SlotId, SlotMap};
use common::message::EpochPlan;
use common::placement::{Placement, SLOTS_MAX};
use common::{Code, Cx, NodeId, Refusal};

use super::Cluster;
use crate::leader::list;

impl Cluster {
    /// The slots and the configuration that the next claim writes for `wanted`.
    pub(in crate::leader) fn reconfigured(
        &self,
        cx: &Cx<'_>,
        membership: &Membership,
        wanted: &Reconfiguration,
    ) -> Result<SlotMap, Refusal> {
        let mut next = self.clone();
        next.state.membership = membership.clone();
        let placed = self.state.placed();
        for node in wanted.add.iter().filter(|node| !placed.contains(node)) {
            if !membership.seats.is_assignable(*node) && !next.is_being_added(*node) {
                return Err(invalid(format!(
                    "{node} takes part in a replacement, or did so and the feature level is below 5"
                )));
            }
            next.state.membership.seats.assign_new_slot(*node);
        }
        let configuration = next.configuration_for(cx, wanted)?;
        next.state.membership.seats.configure(configuration);
        Ok(next.state.membership.seats)
    }

    fn configuration_for(
        &self,
        cx: &Cx<'_>,
        wanted: &Reconfiguration,
    ) -> Result<Configuration, Refusal> {
        let membership = &self.state.membership;
        let mut new = membership.seats.configuration().clone();
        let Some(current) = self.state.placement() else { return Ok(new) };
        let epoch = self.state.epoch.plus(1);
        new.proxy_count = role_count("proxies", wanted.proxy_count)?.or(new.proxy_count);
        new.resolver_count = role_count("resolvers", wanted.resolver_count)?.or(new.resolver_count);
        new.min_replicas = wanted.min_replicas.or(new.min_replicas);
        if let Some(nodes) = &wanted.table_servers {
            new.table_servers = self.table_servers(&new, nodes)?;
        }
        if wanted.concerns_placement() {
            let base = new.change.as_ref().filter(|_| !wanted.cancels);
            let change = self.plan_change(cx, membership, base, &current, wanted)?;
            match &mut new.change {
                _ if change.target == current => {
                    new.cancel_change(&current, epoch);
                    new.is_spread = change.is_spread;
                }
                Some(running) if running.target == change.target => {
                    running.is_spread = change.is_spread;
                    running.allows_single_replica = change.allows_single_replica;
                }
                _ => new.begin_change(&current, change, epoch),
            }
        } else if wanted.cancels {
            new.cancel_change(&current, epoch);
        }
        if new.min_replicas != membership.seats.configuration().min_replicas {
            self.judge_minimum(membership, &new, &current)?;
        }
        if new != *membership.seats.configuration() {
            new.file_checksum = Some(self.file_checksum(cx));
        }
        Ok(new)
    }

    fn table_servers(
        &self,
        configuration: &Configuration,
        wanted: &[NodeId],
    ) -> Result<Vec<NodeId>, Refusal> {
        configuration
            .feature_level()
            .unwrap_or(FeatureLevel::STORED_MIN)
            .require(Feature::TableServers)?;
        self.check_known(wanted)?;
        let members = self.members();
        if let Some(node) = wanted.iter().find(|node| !members.contains(node)) {
            return Err(invalid(format!("{node} is removed")));
        }
        Ok(BTreeSet::from_iter(wanted.iter().copied()).into_iter().collect())
    }

    fn check_known<'a>(&self, nodes: impl IntoIterator<Item = &'a NodeId>) -> Result<(), Refusal> {
        let known = [self.nodes(), self.state.placed()].concat();
        let Some(node) = nodes.into_iter().find(|node| !known.contains(node)) else {
            return Ok(());
        };
        let detail = format!("{node} is not in the cluster configuration and has not joined");
        Err(Refusal::new(Code::UnknownNode, detail))
    }

    /// Checks that a new `min_replicas` fits the replication, and that raising it does not stop writes.
    fn judge_minimum(
        &self,
        membership: &Membership,
        new: &Configuration,
        current: &Placement,
    ) -> Result<(), Refusal> {
        let minimum = new.min_replicas.unwrap_or(1);
        let replication =
            new.change.as_ref().map_or(current, |change| &change.target).replication();
        if !(1..=replication).contains(&minimum) {
            let detail =
                format!("min_replicas ({minimum}) must be from 1 to replication ({replication})");
            return Err(invalid(detail));
        }
        let absent = self.state.generations.last().map_or(&[][..], |last| &last.absent);
        let mut seats = membership.seats.clone();
        seats.configure(new.clone());
        let is_raised = new.min_replicas > membership.seats.configuration().min_replicas;
        if is_raised && !seats.keeps_minimum(current.replication(), absent.iter().copied()) {
            let absent = list("log servers", absent.iter().copied());
            let detail =
                format!("min_replicas ({minimum}) would stop writes while {absent} are absent");
            return Err(Refusal::new(Code::NodeNeeded, detail));
        }
        Ok(())
    }

    fn plan_change(
        &self,
        cx: &Cx<'_>,
        membership: &Membership,
        base: Option<&PlacementChange>,
        current: &Placement,
        wanted: &Reconfiguration,
    ) -> Result<PlacementChange, Refusal> {
        let from = base.map_or(current, |change| &change.target);
        let nodes = self.log_servers_after(membership, from, wanted)?;
        let replication = wanted.replication.unwrap_or(from.replication());
        if !(1..=nodes.len()).contains(&usize::from(replication)) {
            return Err(invalid(format!(
                "replication ({replication}) must be from 1 to the log server count ({})",
                nodes.len()
            )));
        }
        let configuration = membership.seats.configuration();
        let was_spread = base.map_or(configuration.is_spread, |change| change.is_spread);
        let is_spread = wanted.spread.unwrap_or(was_spread || cx.knobs.spread_replicas > 0);
        let spread = self.spread(&nodes, replication);
        let is_required = wanted.spread.unwrap_or(!from.shared_domains().is_empty());
        if is_required && !spread.is_valid() {
            return Err(invalid(format!(
                "replication ({replication}) exceeds the number of failure domains ({}); add \
                 nodes with other labels, or pass --spread false",
                spread.domain_count()
            )));
        }
        let target = if is_spread && spread.is_valid() {
            spread
        } else {
            Placement::new(spread.slot_ids().map(|slot| (slot, None::<()>)), replication)
        };
        let allows_single_replica =
            wanted.allows_single_replica || base.is_some_and(|change| change.allows_single_replica);
        Ok(PlacementChange { target, is_spread, prepared: Vec::new(), allows_single_replica })
    }

    fn log_servers_after(
        &self,
        membership: &Membership,
        from: &Placement,
        wanted: &Reconfiguration,
    ) -> Result<Vec<NodeId>, Refusal> {
        let mut nodes: Vec<NodeId> = from.slot_ids().map(|slot| self.node_in(slot)).collect();
        self.check_known(wanted.add.iter().chain(&wanted.remove))?;
        nodes.retain(|node| !wanted.remove.contains(node));
        for node in &wanted.add {
            if wanted.remove.contains(node) {
                return Err(invalid(format!("{node} is both added and removed")));
            }
            if nodes.contains(node) {
                continue;
            }
            if membership.is_leaving(*node) {
                return Err(invalid(format!("{node} is drained or removed")));
            }
            nodes.push(*node);
        }
        if nodes.len() > SLOTS_MAX {
            let detail = format!("{} log servers; the limit is {SLOTS_MAX}", nodes.len());
            return Err(Refusal::new(Code::LimitExceeded, detail));
        }
        Ok(nodes)
    }

    /// The log server in a slot, or the node that is being added in it.
    pub(in crate::leader) fn node_in(&self, slot: SlotId) -> NodeId {
        let seats = &self.state.membership.seats;
        let assigned = seats.sittings().iter().map(|assignment| assignment.node);
        let mut nodes = self.state.placed().into_iter().chain(assigned);
        nodes.find(|node| seats.slot_of(*node) == slot).unwrap_or(NodeId(slot.0))
    }

    /// The placement that keeps the replicas of a stream on nodes with different labels.
    pub(in crate::leader) fn spread(&self, nodes: &[NodeId], replication: u8) -> Placement {
        let seats = &self.state.membership.seats;
        let slots = nodes.iter().map(|node| (seats.slot_of(*node), self.domain(*node)));
        Placement::new(slots, replication)
    }

    /// With too few failure domains, replicas are placed without them, and a warning says so.
    pub(in crate::leader) fn spread_first_epoch(&self, plan: &mut EpochPlan) {
        let spread = self.spread(&plan.placed(), plan.replication);
        plan.seats.reconfigure(|configuration| {
            configuration.is_spread = true;
            if spread.is_valid() {
                configuration.domains = spread.shared_domains();
            }
        });
    }

    /// The change in progress.
    pub(in crate::leader) fn change(&self) -> Option<&PlacementChange> {
        self.configuration().change.as_ref()
    }

    /// The nodes of the target that are not log servers yet.
    pub(in crate::leader) fn being_added(&self, change: &PlacementChange) -> Vec<NodeId> {
        let placed = self.state.placed();
        let nodes = change.target.slot_ids().map(|slot| self.node_in(slot));
        nodes.filter(|node| !placed.contains(node)).collect()
    }

    pub(in crate::leader) fn is_being_added(&self, node: NodeId) -> bool {
        self.change().is_some_and(|change| self.being_added(change).contains(&node))
    }

    /// Whether the change in progress ends the placement slot of a log server.
    pub(in crate::leader) fn is_being_removed(&self, node: NodeId) -> bool {
        let slot = self.state.membership.seats.slot_of(node);
        self.change().is_some_and(|change| !change.target.contains(slot))
    }

    /// The log servers that gain streams and keep their logs.
    pub(in crate::leader) fn receivers(&self) -> Vec<NodeId> {
        let Some(current) = self.state.placement() else { return Vec::new() };
        let slots = self.configuration().receivers(&current);
        slots.map(|slot| self.node_in(slot)).collect()
    }

    /// A checksum of the values in the cluster file that `cluster configure` overrides.
    pub(in crate::leader) fn file_checksum(&self, cx: &Cx<'_>) -> u32 {
        let topology = &self.topology;
        let counts = topology.role_counts().map(|count| count as u64);
        let nodes = topology.log_servers.iter().map(|node| node.0);
        let values = [u64::from(topology.replication)].into_iter().chain(counts).chain(nodes);
        let values = values.chain(cx.knobs.given_min_replicas().map(u64::from));
        crc32c::crc32c(&values.flat_map(u64::to_le_bytes).collect::<Vec<u8>>())
    }
}

fn role_count(role: &str, count: Option<u8>) -> Result<Option<u8>, Refusal> {
    match count.filter(|count| !(1..=ROLE_COUNT_MAX).contains(count)) {
        Some(count) => Err(invalid(format!("{role} ({count}) must be from 1 to {ROLE_COUNT_MAX}"))),
        None => Ok(count),
    }
}

fn invalid(detail: String) -> Refusal {
    Refusal::new(Code::InvalidConfiguration, detail)
}
