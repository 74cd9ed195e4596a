//! The *cluster record*: a cluster's id, the addresses of its nodes, and its settings.
//!
//! ```text
//! each node --NodeProfile--> leader --the epoch's plan--> register --Serve--> a copy in each log
//! ```
//!
//! The layout is frozen. A later release adds another field to the configuration instead.

use core::fmt;
use std::collections::BTreeMap;

use rkyv::{Archive, Deserialize, Serialize};

use super::feature::FeatureLevel;
use crate::configuration::Configuration;
use crate::joined::JoinedNodes;
use crate::message::EpochPlan;
use crate::register::{Generation, RegisterState};
use crate::{Epoch, NodeId, Prng, Version};

/// Drawn once for each cluster.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug, Archive, Serialize, Deserialize)]
pub struct ClusterId(pub u128);

#[derive(Clone, PartialEq, Eq, Hash, Debug, Archive, Serialize, Deserialize)]
pub struct ClusterRecord {
    pub id: ClusterId,
    /// Set in a register that `cluster fork` has built: the original's id, or this one if it had none.
    pub forked_from: Option<ClusterId>,
    /// The nodes of the cluster file, ascending.
    pub nodes: Vec<FileNode>,
    pub settings: Settings,
    /// For each replacement node, the epoch before which its log may have belonged to another slot (I18).
    pub assigned_in: Vec<(NodeId, Epoch)>,
}

/// A node of the cluster file.
#[derive(Clone, PartialEq, Eq, Hash, Debug, Archive, Serialize, Deserialize)]
pub struct FileNode {
    pub node: NodeId,
    /// `None` until the node has run, and for a standalone node.
    pub address: Option<String>,
    pub is_removed: bool,
}

/// What a node tells the leader about its release and its options.
#[derive(Clone, PartialEq, Eq, Hash, Debug, Archive, Serialize, Deserialize)]
pub struct NodeProfile {
    /// The cluster that its log belongs to.
    pub cluster: Option<ClusterId>,
    /// That of its release, unless the operator holds a lower one.
    pub level: FeatureLevel,
    /// Its address in its own cluster file.
    pub address: Option<String>,
    pub settings: Settings,
}

/// A time for which the whole cluster keeps something. The numbers are stored.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Setting {
    ArchivePurgeIntervalMs = 1,
    AuditAgeMs = 2,
    IdLifeVersions = 3,
}

/// Values by [`Setting`]. Those of later releases are passed on.
#[derive(Clone, Default, PartialEq, Eq, Hash, Debug, Archive, Serialize, Deserialize)]
pub struct Settings(Vec<(u8, u64)>);

/// The part of the register that each log keeps: the configuration, the placement, and the cards of joined
/// log servers. `None` if the plan has no record.
#[must_use]
pub fn register_copy(plan: &EpochPlan, joined: &JoinedNodes) -> Option<RegisterState> {
    let configuration = plan.seats.configuration();
    configuration.record.as_ref()?;
    let mut log_servers = plan.placed();
    log_servers.sort_unstable();
    let mut copy = RegisterState { epoch: plan.epoch, ..RegisterState::empty() };
    copy.membership.seats = plan.seats.among(&log_servers);
    copy.membership.seats.configure(Configuration { previous: None, ..configuration.clone() });
    for server in log_servers.iter().filter_map(|node| joined.of_node(*node)) {
        copy.membership.joined.restore(server.node, server.card.clone());
    }
    copy.generations.push(Generation {
        epoch: plan.epoch,
        first_epoch: plan.epoch,
        begin: Version::ZERO,
        end: None,
        log_servers,
        absent: Vec::new(),
        replication: plan.replication,
    });
    Some(copy)
}

/// Gives a lost or outdated register the record and the settings of a log's copy, if that is newer.
pub fn restore_settings(register: &mut RegisterState, copy: &RegisterState) {
    let is_newer = register.generations.last().is_none_or(|last| last.epoch < copy.epoch);
    if !is_newer && register.record().is_some() {
        return;
    }
    let stored = copy.membership.seats.configuration();
    register.membership.seats.reconfigure(|configuration| {
        configuration.record.clone_from(&stored.record);
        configuration.level = stored.level;
        configuration.min_replicas = stored.min_replicas;
        configuration.proxy_count = stored.proxy_count;
        configuration.resolver_count = stored.resolver_count;
        configuration.table_servers.clone_from(&stored.table_servers);
        configuration.file_checksum = stored.file_checksum;
    });
}

impl ClusterId {
    pub fn draw(rng: &mut Prng) -> Self {
        Self(u128::from(rng.next()) << 64 | u128::from(rng.next()))
    }
}

impl fmt::Display for ClusterId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:032x}", self.0)
    }
}

impl ClusterRecord {
    #[must_use]
    pub fn new(id: ClusterId) -> Self {
        let settings = Settings::default();
        Self { id, forked_from: None, nodes: Vec::new(), settings, assigned_in: Vec::new() }
    }

    #[must_use]
    pub fn node(&self, node: NodeId) -> Option<&FileNode> {
        self.nodes.iter().find(|known| known.node == node)
    }

    #[must_use]
    pub fn address_of(&self, node: NodeId) -> Option<&str> {
        self.node(node)?.address.as_deref()
    }

    /// For messages.
    #[must_use]
    pub fn addresses(&self) -> String {
        Vec::from_iter(self.nodes.iter().filter_map(|known| known.address.as_deref())).join(", ")
    }
}

impl Setting {
    pub const ALL: [Self; 3] =
        [Self::ArchivePurgeIntervalMs, Self::AuditAgeMs, Self::IdLifeVersions];

    /// Its key in the status.
    #[must_use]
    pub const fn name(self) -> &'static str {
        match self {
            Self::ArchivePurgeIntervalMs => "archive_purge_interval_ms",
            Self::AuditAgeMs => "audit_age_ms",
            Self::IdLifeVersions => "id_life_versions",
        }
    }
}

impl Settings {
    /// The longest value of each setting.
    pub fn longest<'a>(all: impl IntoIterator<Item = &'a Self>) -> Self {
        let mut longest = BTreeMap::new();
        for &(number, value) in all.into_iter().flat_map(|settings| &settings.0) {
            let known = longest.entry(number).or_insert(value);
            *known = value.max(*known);
        }
        Self(longest.into_iter().collect())
    }

    #[must_use]
    pub fn value(&self, setting: Setting) -> Option<u64> {
        self.0.iter().find(|(number, _)| *number == setting as u8).map(|(_, value)| *value)
    }

    /// The values that this release knows.
    pub fn by_name(&self) -> impl Iterator<Item = (&'static str, u64)> {
        Setting::ALL.into_iter().filter_map(|setting| Some((setting.name(), self.value(setting)?)))
    }
}

impl FromIterator<(Setting, u64)> for Settings {
    fn from_iter<I: IntoIterator<Item = (Setting, u64)>>(values: I) -> Self {
        Self(values.into_iter().map(|(setting, value)| (setting as u8, value)).collect())
    }
}
