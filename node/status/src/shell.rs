//! What the shell reports about its disk, its connections and its services.

use std::collections::BTreeMap;

use crate::object::objects;

objects! {
    struct Disk {
        engine: String,
        flushes: u64,
        writes: u64,
        bytes_written: u64,
        reads: u64,
        bytes_read: u64,
        log: LogWrites,
    }

    struct Space { used_bytes: u64 [summary], free_bytes: u64 [summary] }

    struct Memory { budget_bytes: u64 [summary], resident_bytes: u64 [summary] }

    struct LogWrites { commit_groups: u64, flushes: u64, kernel_writes: u64, bytes_written: u64 }

    struct Counters {
        commits: u64,
        conflicts: u64 [summary],
        versions: u64,
        refusals: u64,
        pulls_delivered: u64,
        copied_bytes: u64,
        answers_refused: u64,
        log_lines_dropped: u64,
    }

    struct Register {
        kind: String,
        at: String,
        state: String [summary],
        since_ms: Option<u64>,
        answers: u64,
        last_error: Option<LastError> [summary],
    }

    struct LastError { code: String [summary], what: String [summary], ago_ms: u64 }

    struct Cluster {
        name: String [summary],
        definition: Option<String>,
        address: Option<String> [summary],
        label: Option<String> [summary],
        refused: u64,
        nodes: Vec<Link>,
    }

    struct Link {
        node: String,
        address: String,
        label: String,
        state: String,
        since_ms: u64,
        dialed_by: String,
        incarnation: Option<u64>,
        protocol: Option<u16>,
        breaks: u64,
        superseded: bool,
        clock_offset_ms: Option<i64>,
        stop_reason: Option<String>,
        last_error: Option<LastError>,
    }

    struct Retention {
        enforces: bool,
        paused: bool [summary],
        passes: u64,
        last_pass_ms: Option<u64>,
        streams: u64,
        streams_examined: u64,
        cursors: u64 [summary],
        cursors_dropped: u64,
        overdue_cursors: u64 [summary],
        overdue: Vec<OverdueCursor>,
        abandoned_consumers: u64 [summary],
        abandoned: Vec<AbandonedConsumer>,
        lagging_consumers: u64 [summary],
        /// The one in the largest stream.
        lagging_first: Option<String> [summary],
        lagging: Vec<LaggingConsumer>,
        full_tables: Vec<u64> [summary],
        audit_differs: bool,
        last_error: Option<String>,
    }

    struct OverdueCursor { stream: u64, cursor: String, through: u64, overdue_ms: u64 }

    struct AbandonedConsumer { consumer: String, stream: u64, idle_ms: u64 }

    struct LaggingConsumer { consumer: String, stream: u64, stream_bytes: u64 }

    struct LaggingTable {
        stream: u64 [summary],
        cause: String [summary],
        lag_ms: u64 [summary],
        rate_max: u64 [summary],
    }

    struct Archive {
        enabled: bool [summary],
        id: Option<String> [summary],
        /// `None` without an archive, and from 0.3.0.
        directory_id: Option<String> [summary],
        address_hash: u64 [summary],
        can_archive: bool [summary],
        is_archiver: bool,
        version: u64 [summary],
        awaited_version: u64 [summary],
        lag_ms: u64 [summary],
        is_lagging: bool [summary],
        manifest: u64,
        objects: u64,
        bytes: u64,
        bytes_to_copy: Option<u64>,
        sources: Vec<String>,
        holds: Vec<String> [summary],
        disk_budget_bytes: Option<u64>,
        local_bytes: u64,
        evicted_bytes: u64 [summary],
        evicted_version: u64 [summary],
        damaged_versions: Vec<u64> [summary],
        damage: Option<String> [summary],
        reads: u64,
        failures: u64,
        error: Option<String> [summary],
    }

    struct Kafka {
        connections: usize,
        brokers: usize,
        state_bytes: usize,
        fullest_budget: String [summary],
        budget_used_percent: u64 [summary],
        groups: Vec<Group> [summary],
        last_error: Option<String>,
    }

    struct Group { group: String [summary], members: usize [summary], lag: u64 [summary] }

    struct Api { calls: Vec<ApiCalls> }

    struct ApiCalls { call: String, code: String, count: u64 }

    struct Certificate {
        name: String [summary],
        not_after: String,
        expires_in_seconds: i64 [summary],
    }

    struct Reload { count: u64, errors: Vec<String> [summary] }

    struct Permissions {
        policy: String [summary],
        principals: usize,
        denied: u64,
        usage: Vec<Usage>,
    }

    struct Usage {
        principal: String,
        connections: u64,
        pulls_waiting: u64,
        written_bytes: u64,
        read_bytes: u64,
        throttled: u64,
        refused: u64,
    }

    struct Network {
        tcp_connections: usize,
        quic_connections: usize,
        connections_max: usize,
        threads: usize,
    }

    struct ProxyThreads { threads: usize, jobs: u64 }

    struct Process {
        pid: u32,
        cpu_us: u64,
        rss_bytes: Option<u64>,
        threads: BTreeMap<String, Threads>,
    }

    struct Threads { cpu_us: u64, sleeps: u64 }
}

impl Link {
    pub fn is_up(&self) -> bool {
        self.state == "up"
    }
}
