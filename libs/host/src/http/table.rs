//! Which field of the status is which metric.
//!
//! Names begin with `millrace_` and the role; counters end in `_total`, times are in seconds, sizes in bytes.
//! Labels are of bounded sets: places of roles, numbers of nodes, names of phases and causes.

/// What a field becomes.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Kind {
    /// Only grows, from the node's start.
    Counter,
    /// Goes up and down.
    Gauge,
    /// A gauge of milliseconds in the status, of seconds here.
    Milliseconds,
    /// The same of microseconds.
    Microseconds,
    /// 1 when the field is true, else 0.
    True,
    /// 1 when the field is this text, else 0.
    Is(&'static str),
    /// How many the list has.
    Length,
}

use Kind::{Counter, Gauge, Is, Length, Microseconds, Milliseconds, True};

/// A field of the status, or of each object of a list in it.
pub(super) struct Row {
    pub(super) name: &'static str,
    pub(super) kind: Kind,
    /// A JSON pointer.
    pub(super) field: &'static str,
    pub(super) help: &'static str,
}

const fn row(name: &'static str, kind: Kind, field: &'static str, help: &'static str) -> Row {
    Row { name, kind, field, help }
}

/// Of the node that leads.
pub(super) const LEADER: &[Row] = &[
    row(
        "millrace_leader_generations",
        Gauge,
        "/recovery/generations",
        "Generations of log servers in the register",
    ),
    row(
        "millrace_leader_seats_waiting",
        Length,
        "/recovery/members/seats_waiting",
        "Log servers that wait to be replaced",
    ),
    row(
        "millrace_leader_change_left_bytes",
        Gauge,
        "/recovery/change/bytes_left",
        "Bytes that the change of placement has yet to copy",
    ),
    row("millrace_leader_warnings", Length, "/recovery/warnings", "Settings that are not in force"),
];

/// Of a node that holds a placement slot.
pub(super) const LOG_SERVER: &[Row] = &[
    row(
        "millrace_logserver_durable_version",
        Gauge,
        "/log/durable",
        "The last version that is fsynced",
    ),
    row(
        "millrace_logserver_known_committed_version",
        Gauge,
        "/log/known_committed",
        "The last version known to be committed",
    ),
];

/// Fields that are there once.
pub(super) const NODE: &[Row] = &[
    row("millrace_node_up_seconds", Milliseconds, "/up_ms", "Time since the node started"),
    row("millrace_node_incarnation", Gauge, "/incarnation", "How often the node has started"),
    row("millrace_node_serving", True, "/serving", "Whether clients are served"),
    row("millrace_node_epoch", Gauge, "/epoch", "The epoch of the node's roles"),
    row("millrace_node_connections", Gauge, "/connections", "Peers and clients connected"),
    row("millrace_reload_errors", Length, "/reload/errors", "Parts that the last reload refused"),
    row("millrace_kafka_connections", Gauge, "/kafka/connections", "Kafka clients connected"),
    row("millrace_kafka_brokers", Gauge, "/kafka/brokers", "Live Kafka gateways"),
    row("millrace_kafka_state_bytes", Gauge, "/kafka/state_bytes", "Size of the gateway's state"),
    row("millrace_commits_total", Counter, "/counters/commits", "Commits acknowledged"),
    row(
        "millrace_conflicts_total",
        Counter,
        "/counters/conflicts",
        "Transactions that resolvers refused",
    ),
    row("millrace_versions_total", Counter, "/counters/versions", "Versions issued"),
    row("millrace_refusals_total", Counter, "/counters/refusals", "Requests refused with a code"),
    row(
        "millrace_log_lines_dropped_total",
        Counter,
        "/counters/log_lines_dropped",
        "Log lines dropped because stderr was blocked",
    ),
    row(
        "millrace_broken_links",
        Length,
        "/connectivity/broken_links",
        "Links that are down between nodes that both run",
    ),
    row(
        "millrace_timeout_factor",
        Gauge,
        "/connectivity/timeout_factor",
        "Factor by which failure timeouts have grown",
    ),
    row(
        "millrace_pulls_delivered_total",
        Counter,
        "/counters/pulls_delivered",
        "Responses to pulls",
    ),
    row(
        "millrace_sequencer_last_version",
        Gauge,
        "/sequencer/last_version",
        "The last version issued",
    ),
    row(
        "millrace_sequencer_requests_waiting",
        Gauge,
        "/sequencer/requests_waiting",
        "Requests that wait for an earlier one",
    ),
    row(
        "millrace_logserver_full",
        Is("full"),
        "/log/state",
        "Whether the disk has no room for another segment",
    ),
    row(
        "millrace_logserver_copied_bytes_total",
        Counter,
        "/counters/copied_bytes",
        "Bytes received for catch-up, rebuilds and moves",
    ),
    row("millrace_logserver_segments", Gauge, "/log/segments", "Segment files"),
    row("millrace_logserver_spare_segments", Gauge, "/log/spares", "Preallocated segment files"),
    row("millrace_logserver_streams", Gauge, "/log/streams", "Streams with records"),
    row(
        "millrace_logserver_tail_bytes",
        Gauge,
        "/log/tail_bytes",
        "Size of the recent records in memory",
    ),
    row("millrace_logserver_index_bytes", Gauge, "/log/index_bytes", "Memory of the block index"),
    row(
        "millrace_logserver_unflushed_bytes",
        Gauge,
        "/log/unflushed_bytes",
        "Bytes accepted and not yet fsynced",
    ),
    row(
        "millrace_logserver_pulls_waiting",
        Gauge,
        "/log/pulls_waiting",
        "Pulls that wait for new records",
    ),
    row(
        "millrace_logserver_damaged_blocks",
        Gauge,
        "/log/damage/damaged",
        "Corrupt blocks that are not yet repaired",
    ),
    row(
        "millrace_logserver_mended_blocks_total",
        Counter,
        "/log/damage/mended",
        "Blocks repaired from another replica",
    ),
    row(
        "millrace_logserver_waits",
        Length,
        "/log/waiting_for",
        "Conditions that the log server waits for; status names them",
    ),
    row("millrace_disk_flushes_total", Counter, "/disk/flushes", "Flushes of any file"),
    row("millrace_disk_writes_total", Counter, "/disk/writes", "Writes of any file"),
    row(
        "millrace_disk_written_bytes_total",
        Counter,
        "/disk/bytes_written",
        "Bytes written, padding included",
    ),
    row("millrace_disk_reads_total", Counter, "/disk/reads", "Reads of any file"),
    row("millrace_disk_read_bytes_total", Counter, "/disk/bytes_read", "Bytes read"),
    row(
        "millrace_logserver_commit_groups_total",
        Counter,
        "/disk/log/commit_groups",
        "Groups of versions made durable together",
    ),
    row(
        "millrace_logserver_flushes_total",
        Counter,
        "/disk/log/flushes",
        "Flushes for commit groups",
    ),
    row(
        "millrace_logserver_writes_total",
        Counter,
        "/disk/log/kernel_writes",
        "Writes to the kernel for commit groups",
    ),
    row(
        "millrace_logserver_written_bytes_total",
        Counter,
        "/disk/log/bytes_written",
        "Bytes written for commit groups",
    ),
    row(
        "millrace_register_reachable",
        Is("reachable"),
        "/register/state",
        "Whether the register responded to the last request",
    ),
    row(
        "millrace_register_answers_total",
        Counter,
        "/register/answers",
        "Successful responses of the register",
    ),
    row(
        "millrace_leader_leading",
        Is("serving"),
        "/recovery/phase",
        "Whether this node is the serving leader",
    ),
    row(
        "millrace_leader_absent_log_servers",
        Length,
        "/plan/absent",
        "Log servers that are absent from the current epoch",
    ),
    row("millrace_cluster_replication", Gauge, "/plan/replication", "Replicas of each stream"),
    row(
        "millrace_cluster_peers_refused_total",
        Counter,
        "/cluster/refused",
        "Connections from nodes that were refused",
    ),
    row(
        "millrace_process_cpu_seconds",
        Microseconds,
        "/process/cpu_us",
        "Total CPU time of the process",
    ),
    row("millrace_process_resident_bytes", Gauge, "/process/rss_bytes", "Memory of the process"),
    row(
        "millrace_archive_lag_seconds",
        Milliseconds,
        "/archive/lag_ms",
        "Age of the newest version that the archive can restore",
    ),
    row(
        "millrace_archive_lagging",
        True,
        "/archive/is_lagging",
        "1 if that exceeds two intervals and a minute",
    ),
    row("millrace_archive_bytes", Gauge, "/archive/bytes", "Size of the archive's data objects"),
    row(
        "millrace_archive_to_copy_bytes",
        Gauge,
        "/archive/bytes_to_copy",
        "Bytes left in the archive of a restore",
    ),
    row(
        "millrace_archive_local_bytes",
        Gauge,
        "/archive/local_bytes",
        "Size of the segments on this node",
    ),
    row(
        "millrace_archive_evicted_bytes",
        Gauge,
        "/archive/evicted_bytes",
        "Bytes that this node has evicted",
    ),
    row(
        "millrace_archive_reads_total",
        Counter,
        "/archive/reads",
        "Reads of blocks from the archive",
    ),
    row(
        "millrace_archive_failures_total",
        Counter,
        "/archive/failures",
        "Failed uses of the archive",
    ),
    row(
        "millrace_retention_enforces",
        True,
        "/retention/enforces",
        "Whether this node trims by cursors and policies",
    ),
    row(
        "millrace_retention_last_pass_seconds",
        Milliseconds,
        "/retention/last_pass_ms",
        "Time since the last retention pass",
    ),
    row(
        "millrace_retention_streams",
        Gauge,
        "/retention/streams",
        "Streams with a cursor or a retention policy",
    ),
    row("millrace_retention_cursors", Gauge, "/retention/cursors", "Cursors of all streams"),
    row(
        "millrace_retention_overdue_cursors",
        Gauge,
        "/retention/overdue_cursors",
        "Cursors that retain data after their lease has expired",
    ),
    row(
        "millrace_retention_cursors_dropped_total",
        Counter,
        "/retention/cursors_dropped",
        "Cursors dropped because their lease expired",
    ),
];

/// A list, the label that tells its objects apart and the field of that label, and the fields of each.
pub(super) struct List {
    pub(super) list: &'static str,
    pub(super) label: &'static str,
    pub(super) by: &'static str,
    pub(super) rows: &'static [Row],
}

pub(super) const LISTS: &[List] = &[
    List {
        list: "/permissions/usage",
        label: "principal",
        by: "/principal",
        rows: &[
            row("millrace_principal_connections", Gauge, "/connections", "Open connections"),
            row("millrace_principal_pulls_waiting", Gauge, "/pulls_waiting", "Unanswered pulls"),
            row(
                "millrace_principal_written_bytes_total",
                Counter,
                "/written_bytes",
                "Bytes written",
            ),
            row("millrace_principal_read_bytes_total", Counter, "/read_bytes", "Bytes read"),
            row(
                "millrace_principal_throttled_total",
                Counter,
                "/throttled",
                "Requests over a rate",
            ),
            row("millrace_principal_refused_total", Counter, "/refused", "Refusals due to a limit"),
        ],
    },
    List {
        list: "/certificates",
        label: "name",
        by: "/name",
        rows: &[row(
            "millrace_certificate_expires_in_seconds",
            Gauge,
            "/expires_in_seconds",
            "Time until the certificate expires; negative afterwards",
        )],
    },
    List {
        list: "/proxies",
        label: "index",
        by: "/index",
        rows: &[
            row("millrace_proxy_clients", Gauge, "/clients", "Clients that the proxy knows"),
            row("millrace_proxy_pending", Gauge, "/pending", "Requests without an outcome"),
            row(
                "millrace_proxy_pending_bytes",
                Gauge,
                "/pending_bytes",
                "Size of the requests without an outcome",
            ),
            row("millrace_proxy_batches", Length, "/batches", "Batches in flight"),
            row(
                "millrace_proxy_known_committed_version",
                Gauge,
                "/known_committed",
                "The last version known to be committed",
            ),
            row(
                "millrace_proxy_committed_records_total",
                Counter,
                "/committed/records",
                "Records committed in this epoch",
            ),
            row(
                "millrace_proxy_committed_bytes_total",
                Counter,
                "/committed/bytes",
                "Bytes of records committed in this epoch",
            ),
            row("millrace_proxy_fenced", True, "/fenced", "Whether the proxy's epoch has ended"),
        ],
    },
    List {
        list: "/resolvers",
        label: "index",
        by: "/index",
        rows: &[
            row("millrace_resolver_entries", Gauge, "/entries", "Entries of the conflict set"),
            row(
                "millrace_resolver_memory_bytes",
                Gauge,
                "/memory_bytes",
                "Memory of the conflict set",
            ),
            row(
                "millrace_resolver_batches_waiting",
                Gauge,
                "/batches_waiting",
                "Batches that wait for an earlier version",
            ),
            row(
                "millrace_resolver_unsettled_bytes",
                Gauge,
                "/unsettled_bytes",
                "Size of the write ranges whose outcome is not yet known",
            ),
            row(
                "millrace_resolver_under_pressure",
                True,
                "/under_pressure",
                "Whether old reads are refused early",
            ),
        ],
    },
    List {
        list: "/kafka/groups",
        label: "group",
        by: "/group",
        rows: &[
            row(
                "millrace_kafka_group_lag",
                Gauge,
                "/lag",
                "Records after the group's committed offsets",
            ),
            row("millrace_kafka_group_members", Gauge, "/members", "Members of the group"),
        ],
    },
    List {
        list: "/health/nodes",
        label: "node",
        by: "/node",
        rows: &[row(
            "millrace_cluster_node_up",
            True,
            "/up",
            "Whether this node reaches that member",
        )],
    },
    List {
        list: "/cluster/nodes",
        label: "node",
        by: "/node",
        rows: &[
            row("millrace_link_up", Is("up"), "/state", "Whether the link to the node is up"),
            row("millrace_link_breaks_total", Counter, "/breaks", "Links that were up and broke"),
        ],
    },
];
