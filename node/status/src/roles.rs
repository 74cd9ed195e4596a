//! What the roles and the failure detector report.

use std::collections::{BTreeMap, BTreeSet};

use crate::object::objects;

objects! {
    struct Plan {
        leader: String [summary],
        recovery_version: u64,
        first_version: u64,
        proxies: Vec<String>,
        resolvers: Vec<String>,
        /// Empty if each table's log servers serve it.
        table_servers: Vec<String>,
        log_servers: Vec<String> [summary],
        absent: Vec<String> [summary],
        replication: usize [summary],
        min_replicas: Option<usize> [summary],
        failure_domains: usize,
        /// A log server without an entry is a failure domain of its own.
        domains: BTreeMap<String, u64> [summary],
        absent_domains: usize,
    }

    struct Leadership {
        phase: String [summary],
        since_ms: u64,
        waiting_for: String [summary],
        epoch: u64 [summary],
        cause: String,
        generations: usize,
        register_behind: bool [summary],
        members: Members [summary],
        warnings: Vec<String> [summary],
        slow_log_servers: Vec<String> [summary],
        change: Option<Change> [summary],
        candidates: Vec<String>,
        recoveries: Vec<Recovery> [summary],
    }

    struct Members {
        #[serde(rename = "heirs")]
        replacements: Vec<Replacement>,
        drained: Vec<String> [summary],
        removed: Vec<String> [summary],
        seats_waiting: Vec<String> [summary],
        joined: Vec<Joined> [summary],
    }

    struct Replacement { node: String, seat: String }

    struct Joined { node: String [summary], address: String, label: String }

    struct Change {
        log_servers: Vec<String>,
        replication: usize,
        progress: String [summary],
        bytes_total: Option<u64>,
        bytes_left: Option<u64>,
        seconds_left: Option<u64>,
    }

    struct Recovery {
        epoch: u64 [summary],
        cause: String [summary],
        ago_ms: u64 [summary],
        took_ms: Option<u64> [summary],
        attempts: u64 [summary],
        phases_ms: BTreeMap<String, u64>,
    }

    struct Sequencer { last_version: u64, idle_ms: u64, requests_waiting: usize, balance: Balance }

    struct Balance {
        shares: Vec<KeyShard>,
        moves: u64,
        moved_at: u64,
        state: String,
        silent: Vec<String>,
        untold: Vec<String>,
    }

    struct KeyShard { resolver: String, begin: String, ranges: u64 }

    struct Proxy {
        index: u8,
        serving: bool,
        fenced: bool,
        clients: usize,
        pending: usize,
        pending_bytes: u64,
        gathering: usize,
        waiting_for_catalog: usize,
        reservations: usize,
        delayed: usize,
        delayed_by_reservations: u64,
        throttled: u64,
        catalog_through: u64,
        settlements_unconfirmed: usize,
        known_committed: u64,
        read_versions_waiting: usize,
        batches: Vec<Batch>,
        committed: Committed [summary],
        /// By phase, and `total`.
        latency: BTreeMap<String, Histogram> [summary],
        latency_bounds_us: Vec<u64>,
        log_servers: Vec<PushTarget>,
    }

    struct Batch {
        phase: String,
        since_ms: u64,
        version: Option<u64>,
        transactions: usize,
        waiting_for: String,
    }

    struct Committed { transactions: u64 [summary], records: u64 [summary], bytes: u64 [summary] }

    struct Histogram { buckets: Vec<u64>, sum_us: u64 }

    struct PushTarget { node: String, durable: u64, state: String, heard_ms: u64 }

    struct Resolver {
        index: u8,
        version: u64,
        oldest: u64,
        entries: usize,
        memory_bytes: usize,
        under_pressure: bool,
        batches_waiting: usize,
        held: Option<HeldBatch>,
        batches_unsettled: usize,
        unsettled_bytes: usize,
    }

    struct HeldBatch { version: u64, waiting_for: String }

    struct Log {
        standing: String,
        epoch: u64,
        locked: u64,
        last: u64,
        durable: u64,
        known_committed: u64,
        served: u64,
        state: String [summary],
        segments: u64,
        spares: u64,
        streams: u64,
        blocks: u64,
        tail_bytes: u64,
        index_bytes: u64,
        unflushed_bytes: u64,
        ids: u64,
        pulls_waiting: u64,
        pulls_reading: u64,
        damage: Damage [summary],
        scrub: Scrub,
        read_ahead_bytes: u64,
        waiting_for: Vec<String>,
    }

    struct Damage {
        damaged: u64 [summary],
        mended: u64,
        pulls_waiting: u64,
        blocks: Vec<CorruptBlock>,
    }

    struct CorruptBlock { what: String, ago_ms: u64 }

    struct Scrub { pass: Option<ScrubPass>, segment: Option<u64>, last: Option<ScrubPass> }

    struct ScrubPass {
        began_ago_ms: u64,
        ended_ago_ms: Option<u64>,
        blocks: u64,
        bytes: u64,
        damaged: u64,
    }

    struct Connectivity {
        unreachable: Vec<String>,
        broken_links: Vec<(String, String)>,
        hung_disks: Vec<String>,
        starved: Vec<String>,
        timeout_factor: u32,
        flush_us: Option<u64>,
    }
}

impl Plan {
    /// The log servers, including absent ones.
    pub fn slots(&self) -> impl Iterator<Item = &String> {
        self.log_servers.iter().chain(&self.absent)
    }

    /// The most replicas that a stream can lack without `down` and the absent log servers.
    pub fn missing_replicas(&self, down: &[&str]) -> usize {
        let missing = self.absent.iter().map(String::as_str).chain(down.iter().copied());
        missing.map(|node| self.domains.get(node).ok_or(node)).collect::<BTreeSet<_>>().len()
    }
}

impl Leadership {
    pub fn is_leading(&self) -> bool {
        !matches!(self.phase.as_str(), "following" | "idle")
    }
}
