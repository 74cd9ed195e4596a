//! A node's status, as `millrace status -o json` and `GET /status` show it. The manual explains each key.
//!
//! Nodes send each other a *summary* every second: the keys marked `[summary]`. The other fields of a peer's
//! status have their defaults. A key never changes its type, so each release can read the others.
//!
//! The keys are stable. The Rust types are for Millrace's own crates, and may change in any release.
#![forbid(unsafe_code)]
#![doc(hidden)]

mod health;
mod object;
mod roles;
mod shell;
#[cfg(test)]
mod tests;

use std::collections::BTreeMap;

use serde::{Deserialize, Deserializer};
use serde_json::Value;

pub use crate::health::*;
use crate::object::{Summary, objects};
pub use crate::roles::*;
pub use crate::shell::*;

objects! {
    struct Status {
        schema: u64,
        node: String [summary],
        incarnation: u64 [summary],
        up_ms: u64 [summary],
        epoch: Option<u64> [summary],
        serving: bool [summary],
        roles: Vec<String> [summary],
        plan: Option<Plan> [summary],
        /// Present on leader candidates.
        recovery: Option<Leadership> [summary],
        sequencer: Option<Sequencer>,
        proxies: Vec<Proxy> [summary],
        resolvers: Vec<Resolver>,
        log: Log [summary],
        catalog: Catalog,
        /// Releases up to 0.4.0 do not report it.
        #[serde(skip_serializing_if = "Option::is_none")]
        identity: Option<Identity> [summary],
        connectivity: Option<Connectivity>,
        replica_shortage: Option<String>,
        // The shell adds the rest.
        not_serving_reason: Option<String> [summary],
        ready: bool,
        not_ready_reason: Option<String>,
        disk: Disk,
        /// `None` while the log is not open, and from 0.3.0.
        space: Option<Space> [summary],
        memory: Option<Memory> [summary],
        counters: Counters [summary],
        register: Option<Register> [summary],
        cluster: Option<Cluster> [summary],
        retention: Option<Retention> [summary],
        archive: Archive [summary],
        kafka: Option<Kafka> [summary],
        #[serde(skip_serializing_if = "Option::is_none")]
        api: Option<Api>,
        certificates: Vec<Certificate> [summary],
        reload: Reload [summary],
        /// Values, and checksums of files, that must be equal on all nodes.
        settings: BTreeMap<String, String> [summary],
        /// The wall clock when the status was sent. `None` from 0.3.0.
        clock_ms: Option<u64> [summary],
        /// `Some(None)` without a policy, and `None` from a release that does not say.
        #[serde(deserialize_with = "present", skip_serializing_if = "Option::is_none")]
        permissions: Option<Option<Permissions>> [summary],
        connections: usize,
        network: Network,
        proxy_threads: ProxyThreads,
        /// Of the main thread, within the last one to two minutes.
        longest_step_us: u64,
        /// The tables whose rows or compaction have fallen behind their writers lately.
        lagging_tables: Vec<LaggingTable> [summary],
        answers_waiting_bytes: usize,
        health: Option<Health>,
        process: Process,
    }

    struct Identity {
        cluster_id: Option<String> [summary],
        is_fork: bool [summary],
        feature_level: Option<u64> [summary],
        feature_level_max: u64 [summary],
        feature_level_waits_for: Vec<String> [summary],
        /// As the cluster has stored them.
        settings: BTreeMap<String, u64>,
        register_refusal: Option<String> [summary],
    }

    struct Catalog { streams: usize, deleted_streams: usize }
}

/// Other crates call these instead of serde, so that its code is compiled once.
impl Status {
    #[inline(never)]
    pub fn parse(json: &str) -> serde_json::Result<Self> {
        serde_json::from_str(json)
    }

    #[inline(never)]
    pub fn to_json(&self) -> Value {
        serde_json::to_value(self).expect("all keys are strings")
    }

    pub fn to_summary_json(&self) -> Value {
        let mut json = self.to_json();
        Self::summary(&mut json);
        json
    }

    pub fn links(&self) -> &[Link] {
        self.cluster.as_ref().map_or(&[], |cluster| &cluster.nodes)
    }
}

/// Tells a null field from a missing one.
fn present<'de, D: Deserializer<'de>, T: Deserialize<'de>>(from: D) -> Result<Option<T>, D::Error> {
    T::deserialize(from).map(Some)
}
