//! Reports the configuration in force, and warns about settings that are not in force.

use std::collections::BTreeSet;

use common::membership::SlotId;
use common::placement::Placement;
use common::{Cx, NodeId, Note};

use super::cluster::Cluster;
use super::{Leader, MoveProgress, Phase, list};

/// A change of placement that is in progress.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct ChangeStatus {
    /// The log servers after the change.
    pub log_servers: Vec<NodeId>,
    /// The replication after the change.
    pub replication: u8,
    /// A description of the current step, or of the reason to wait.
    pub progress: String,
    /// How much is left to copy; `None` until all log servers have reported it.
    pub copying: Option<MoveProgress>,
}

/// The warnings that were logged, so that none is repeated.
#[derive(Clone, Debug, Default)]
pub(super) struct Warnings {
    /// Settings that were not in force when the last epoch began to serve.
    settings: Vec<String>,
    has_warned_of_minimum: bool,
}

impl Leader {
    /// The change in progress, while this node leads.
    #[must_use]
    pub fn change_status(&self) -> Option<ChangeStatus> {
        let change = self.cluster.change().filter(|_| !matches!(self.phase, Phase::Following))?;
        Some(ChangeStatus {
            log_servers: change.target.slot_ids().map(|slot| self.cluster.node_in(slot)).collect(),
            replication: change.target.replication(),
            progress: self.progress(change),
            copying: self.moves.progress(&self.cluster),
        })
    }

    /// Whether this leader's plans carry a configuration, which nodes of earlier releases cannot decode.
    #[must_use]
    pub const fn is_configured(&self) -> bool {
        self.cluster.membership().seats.is_configured()
    }

    /// The lowest protocol version that can carry this leader's plans.
    #[must_use]
    pub const fn protocol_needed(&self) -> u16 {
        self.cluster.membership().seats.protocol()
    }

    /// The nodes that may lead.
    #[must_use]
    pub fn candidates(&self) -> &[NodeId] {
        &self.cluster.topology().candidates
    }

    /// Settings that are not in force, while this node leads.
    #[must_use]
    pub fn warnings(&self) -> &[String] {
        if matches!(self.phase, Phase::Following) { &[] } else { &self.warnings.settings }
    }
}

impl Warnings {
    /// Updates the warnings when an epoch begins to serve, and logs the new ones.
    pub(super) fn update(&mut self, cx: &mut Cx<'_>, cluster: &Cluster) {
        let Some(current) = cluster.state().placement() else { return };
        let wanted = cluster.change().map_or(&current, |change| &change.target);
        let mut warnings = file_warnings(cx, cluster, wanted);
        warnings.extend(label_warning(cx, cluster, wanted));
        for detail in warnings.iter().filter(|warning| !self.settings.contains(warning)) {
            cx.note(Note::Warning { code: "setting_not_in_force", detail: detail.clone() });
        }
        self.settings = warnings;
        let is_unset = cluster.configuration().min_replicas.is_none();
        if is_unset
            && current.replication() >= 3
            && !core::mem::replace(&mut self.has_warned_of_minimum, true)
        {
            let detail = format!(
                "a cut-off node can acknowledge commits on one disk; once all nodes are upgraded, run \
                 `millrace cluster configure --min-replicas {}`",
                current.replication() / 2 + 1
            );
            cx.note(Note::Warning { code: "min_replicas_unset", detail });
        }
    }
}

fn file_warnings(cx: &Cx<'_>, cluster: &Cluster, wanted: &Placement) -> Vec<String> {
    let (topology, seats) = (cluster.topology(), &cluster.membership().seats);
    let configuration = seats.configuration();
    // The file has not changed since the last `cluster configure`, so the differences are intended.
    if configuration.file_checksum == Some(cluster.file_checksum(cx)) {
        return Vec::new();
    }
    let [proxy_count, resolver_count] = topology.role_counts();
    let numbers = [
        ("replication", usize::from(topology.replication), Some(wanted.replication())),
        ("proxies", proxy_count, configuration.proxy_count),
        ("resolvers", resolver_count, configuration.resolver_count),
        (
            "min_replicas",
            cx.knobs.min_replicas as usize,
            cx.knobs.given_min_replicas().and(configuration.min_replicas),
        ),
    ];
    let mut warnings = Vec::new();
    for (name, in_file, in_force) in numbers {
        if let Some(in_force) = in_force.filter(|count| usize::from(*count) != in_file) {
            warnings.push(format!(
                "{name} is {in_file} in the cluster file and {in_force} in the cluster; apply it \
                     with `millrace cluster configure --{} {in_file}`, or correct the file",
                name.replace('_', "-")
            ));
        }
    }
    let listed: BTreeSet<_> = topology.log_servers.iter().map(|of| seats.slot_of(*of)).collect();
    // The file may name the first holder of each slot, although that node now holds another one.
    let first = BTreeSet::from_iter(topology.log_servers.iter().map(|node| SlotId(node.0)));
    if !wanted.slot_ids().eq(listed.iter().copied()) && !wanted.slot_ids().eq(first) {
        let added = listed.iter().copied().filter(|slot| !wanted.contains(*slot));
        let removed = wanted.slot_ids().filter(|slot| !listed.contains(slot));
        let options = added.map(|slot| ("add", slot)).chain(removed.map(|of| ("remove", of)));
        let options: String = options
            .map(|(verb, slot)| format!(" --{verb}-log-server {}", cluster.node_in(slot).0))
            .collect();
        warnings.push(format!(
            "the cluster file lists {} and the cluster {}; apply it with `millrace cluster \
                 configure{options}`, or correct the file",
            list("log_servers", topology.log_servers.iter().copied()),
            list("has", wanted.slot_ids().map(|slot| cluster.node_in(slot))),
        ));
    }
    warnings
}

/// A warning if two replicas of a stream can be in one failure domain.
fn label_warning(cx: &Cx<'_>, cluster: &Cluster, wanted: &Placement) -> Option<String> {
    let nodes: Vec<NodeId> = wanted.slot_ids().map(|slot| cluster.node_in(slot)).collect();
    let (replication, configuration) = (wanted.replication(), cluster.configuration());
    let spread = cluster.spread(&nodes, replication);
    if wanted.separates(&spread) {
        return None;
    }
    if spread.is_valid() {
        return Some(
            "replicas of a stream can share a failure domain; separate them with `millrace \
                 cluster configure --spread true`"
                .to_owned(),
        );
    }
    (configuration.is_spread || cx.knobs.spread_replicas > 0).then(|| {
        format!(
            "replicas are not spread: replication ({replication}) exceeds the number of failure \
                 domains ({})",
            spread.domain_count()
        )
    })
}
