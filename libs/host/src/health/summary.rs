//! The part of a node's status that other nodes need for the verdict and the page.
//!
//! It has the layout of the status, so the full status that an older release sends is a valid summary.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Deserializer, Serialize};
use serde_json::Value;

/// The Kafka groups in one summary: those with the highest lag.
const GROUPS_MAX: usize = 100;

#[derive(Clone, Debug, Default, Deserialize, Serialize)]
#[serde(default)]
pub(crate) struct Summary {
    pub(crate) node: String,
    pub(crate) incarnation: u64,
    pub(crate) up_ms: u64,
    pub(crate) epoch: Option<u64>,
    pub(crate) serving: bool,
    pub(crate) not_serving_reason: Option<String>,
    pub(crate) roles: Vec<String>,
    pub(crate) plan: Option<Plan>,
    /// Present on leader candidates.
    pub(crate) recovery: Option<Leadership>,
    pub(crate) proxies: Vec<Proxy>,
    pub(crate) counters: Counters,
    pub(crate) log: Log,
    pub(crate) register: Option<Register>,
    pub(crate) cluster: Option<Cluster>,
    pub(crate) retention: Option<Retention>,
    pub(crate) archive: Archive,
    pub(crate) kafka: Option<Kafka>,
    pub(crate) certificates: Vec<Certificate>,
    pub(crate) reload: Reload,
    /// `Some(None)` without a policy, and `None` from a release that does not say.
    #[serde(deserialize_with = "present")]
    pub(crate) permissions: Option<Option<Permissions>>,
    /// These two are this node's own view, and are not sent to peers.
    #[serde(skip_serializing)]
    pub(crate) connectivity: Option<Connectivity>,
    #[serde(skip_serializing)]
    pub(crate) replica_shortage: Option<String>,
}

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default)]
pub(crate) struct Connectivity {
    pub(crate) broken_links: Vec<(String, String)>,
    pub(crate) hung_disks: Vec<String>,
    pub(crate) starved: Vec<String>,
}

#[derive(Clone, Debug, Default, Deserialize, Serialize)]
#[serde(default)]
pub(crate) struct Archive {
    pub(crate) enabled: bool,
    pub(crate) id: Option<String>,
    /// `None` without an archive, and from 0.3.0.
    pub(crate) directory_id: Option<String>,
    pub(crate) address_hash: u64,
    pub(crate) can_archive: bool,
    pub(crate) version: u64,
    pub(crate) awaited_version: u64,
    pub(crate) evicted_version: u64,
    pub(crate) damaged_versions: Vec<u64>,
    pub(crate) damage: Option<String>,
    pub(crate) lag_ms: u64,
    pub(crate) is_lagging: bool,
    pub(crate) evicted_bytes: u64,
    pub(crate) holds: Vec<String>,
    pub(crate) error: Option<String>,
}

impl Summary {
    /// Extracts it from this node's status.
    pub(crate) fn of(status: &Value) -> serde_json::Result<Self> {
        let mut summary = Self::deserialize(status)?;
        if let Some(kafka) = &mut summary.kafka {
            kafka.groups.sort_by_key(|group| std::cmp::Reverse(group.lag));
            kafka.groups.truncate(GROUPS_MAX);
        }
        Ok(summary)
    }

    pub(crate) fn links(&self) -> &[Link] {
        self.cluster.as_ref().map_or(&[], |cluster| &cluster.nodes)
    }
}

#[derive(Clone, Debug, Default, Deserialize, Serialize)]
#[serde(default)]
pub(crate) struct Plan {
    pub(crate) leader: String,
    pub(crate) log_servers: Vec<String>,
    pub(crate) absent: Vec<String>,
    pub(crate) replication: usize,
    pub(crate) min_replicas: Option<usize>,
    /// A log server without an entry is a failure domain of its own.
    pub(crate) domains: BTreeMap<String, u64>,
}

impl Plan {
    /// The log servers, including absent ones.
    pub(crate) fn slots(&self) -> impl Iterator<Item = &String> {
        self.log_servers.iter().chain(&self.absent)
    }

    /// The most replicas that a stream can lack without `down` and the absent log servers.
    pub(crate) fn missing_replicas(&self, down: &[&str]) -> usize {
        let missing = self.absent.iter().map(String::as_str).chain(down.iter().copied());
        missing.map(|node| self.domains.get(node).ok_or(node)).collect::<BTreeSet<_>>().len()
    }
}

#[derive(Clone, Debug, Default, Deserialize, Serialize)]
#[serde(default)]
pub(crate) struct Leadership {
    pub(crate) phase: String,
    pub(crate) waiting_for: String,
    pub(crate) epoch: u64,
    pub(crate) members: Members,
    pub(crate) recoveries: Vec<Recovery>,
    pub(crate) warnings: Vec<String>,
    pub(crate) slow_log_servers: Vec<String>,
    pub(crate) change: Option<Change>,
}

#[derive(Clone, Debug, Default, Deserialize, Serialize)]
#[serde(default)]
pub(crate) struct Change {
    pub(crate) progress: String,
}

impl Leadership {
    pub(crate) fn is_leading(&self) -> bool {
        !matches!(self.phase.as_str(), "following" | "idle")
    }
}

#[derive(Clone, Debug, Default, Deserialize, Serialize)]
#[serde(default)]
pub(crate) struct Members {
    pub(crate) drained: Vec<String>,
    pub(crate) removed: Vec<String>,
    pub(crate) joined: Vec<Joined>,
    pub(crate) seats_waiting: Vec<String>,
}

#[derive(Clone, Debug, Default, Deserialize, Serialize)]
#[serde(default)]
pub(crate) struct Joined {
    pub(crate) node: String,
}

#[derive(Clone, Debug, Default, Deserialize, Serialize)]
#[serde(default)]
pub(crate) struct Recovery {
    pub(crate) epoch: u64,
    pub(crate) cause: String,
    pub(crate) ago_ms: u64,
    pub(crate) took_ms: Option<u64>,
    pub(crate) attempts: u64,
}

#[derive(Clone, Debug, Default, Deserialize, Serialize)]
#[serde(default)]
pub(crate) struct Proxy {
    pub(crate) committed: Committed,
    /// By phase, and `total`.
    pub(crate) latency: BTreeMap<String, Histogram>,
}

#[derive(Clone, Copy, Debug, Default, Deserialize, Serialize)]
#[serde(default)]
pub(crate) struct Counters {
    pub(crate) conflicts: u64,
}

#[derive(Clone, Copy, Debug, Default, Deserialize, Serialize)]
#[serde(default)]
pub(crate) struct Committed {
    pub(crate) transactions: u64,
    pub(crate) records: u64,
    pub(crate) bytes: u64,
}

#[derive(Clone, Debug, Default, Deserialize, Serialize)]
#[serde(default)]
pub(crate) struct Histogram {
    pub(crate) buckets: Vec<u64>,
    pub(crate) sum_us: u64,
}

#[derive(Clone, Debug, Default, Deserialize, Serialize)]
#[serde(default)]
pub(crate) struct Log {
    pub(crate) state: String,
    pub(crate) damage: Damage,
}

#[derive(Clone, Debug, Default, Deserialize, Serialize)]
#[serde(default)]
pub(crate) struct Damage {
    pub(crate) damaged: u64,
}

#[derive(Clone, Debug, Default, Deserialize, Serialize)]
#[serde(default)]
pub(crate) struct Register {
    pub(crate) state: String,
    pub(crate) last_error: Option<LastError>,
}

#[derive(Clone, Debug, Default, Deserialize, Serialize)]
#[serde(default)]
pub(crate) struct LastError {
    pub(crate) code: String,
    pub(crate) what: String,
}

#[derive(Clone, Debug, Default, Deserialize, Serialize)]
#[serde(default)]
pub(crate) struct Cluster {
    pub(crate) name: String,
    pub(crate) address: Option<String>,
    pub(crate) label: Option<String>,
    /// Not sent to peers, which judge by their own links.
    #[serde(skip_serializing)]
    pub(crate) nodes: Vec<Link>,
}

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default)]
pub(crate) struct Link {
    pub(crate) node: String,
    pub(crate) address: String,
    pub(crate) label: String,
    pub(crate) state: String,
    pub(crate) incarnation: Option<u64>,
    pub(crate) breaks: u64,
    pub(crate) stop_reason: Option<String>,
    pub(crate) last_error: Option<LastError>,
}

impl Link {
    pub(crate) fn is_up(&self) -> bool {
        self.state == "up"
    }
}

#[derive(Clone, Debug, Default, Deserialize, Serialize)]
#[serde(default)]
pub(crate) struct Retention {
    pub(crate) overdue_cursors: u64,
}

#[derive(Clone, Debug, Default, Deserialize, Serialize)]
#[serde(default)]
pub(crate) struct Kafka {
    pub(crate) groups: Vec<Group>,
}

#[derive(Clone, Debug, Default, Deserialize, Serialize)]
#[serde(default)]
pub(crate) struct Group {
    pub(crate) group: String,
    pub(crate) members: u64,
    pub(crate) lag: u64,
}

#[derive(Clone, Debug, Default, Deserialize, Serialize)]
#[serde(default)]
pub(crate) struct Certificate {
    pub(crate) name: String,
    pub(crate) expires_in_seconds: i64,
}

#[derive(Clone, Debug, Default, Deserialize, Serialize)]
#[serde(default)]
pub(crate) struct Reload {
    pub(crate) errors: Vec<String>,
}

#[derive(Clone, Debug, Default, Deserialize, Serialize)]
#[serde(default)]
pub(crate) struct Permissions {
    pub(crate) policy: String,
}

/// Tells a null field from a missing one.
fn present<'de, D: Deserializer<'de>, T: Deserialize<'de>>(from: D) -> Result<Option<T>, D::Error> {
    T::deserialize(from).map(Some)
}
