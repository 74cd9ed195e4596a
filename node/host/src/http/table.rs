//! Which field of the status is which metric.
//!
//! Names begin with `millrace_` and the role; counters end in `_total`, times are in seconds, sizes in bytes.
//! Labels are of bounded sets: places of roles, numbers of nodes, names of phases and causes.

use status::{ApiCalls, Certificate, Group, Link, NodeHealth, Proxy, Resolver, Status, Usage};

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
    /// A gauge that is in seconds already.
    Seconds,
}

/// A metric that is read from a `T`.
pub(super) struct Row<T> {
    pub(super) metric: Metric,
    /// `None` leaves the series out. True is 1, and false is 0.
    pub(super) read: fn(&T) -> Option<i128>,
}

pub(super) struct Metric {
    pub(super) name: &'static str,
    pub(super) kind: Kind,
    pub(super) help: &'static str,
}

macro_rules! rows {
    (|$from:ident| $($name:literal: $kind:ident($value:expr), $help:literal;)*) => {
        &[$(Row {
            metric: Metric { name: $name, kind: Kind::$kind, help: $help },
            read: |$from| Some($value as i128),
        }),*]
    };
}

/// Fields that are there once.
pub(super) const NODE: &[Row<Status>] = rows! { |status|
    "millrace_node_up_seconds": Milliseconds(status.up_ms),
        "Time since the node started";
    "millrace_node_incarnation": Gauge(status.incarnation),
        "How often the node has started";
    "millrace_node_serving": Gauge(status.serving),
        "Whether clients are served";
    "millrace_node_epoch": Gauge(status.epoch?),
        "The epoch of the node's roles";
    "millrace_node_connections": Gauge(status.connections),
        "Peers and clients connected";
    "millrace_node_longest_step_seconds": Microseconds(status.longest_step_us),
        "Longest step of the main thread in the last minutes";
    "millrace_tables_lag_seconds":
        Milliseconds(status.lagging_tables.iter().map(|of| of.lag_ms).max().unwrap_or(0)),
        "Largest lag of a table's rows or compaction behind its writers";
    "millrace_tables_throttled": Gauge(status.lagging_tables.len()),
        "Tables whose writers this node throttles";
    "millrace_reload_errors": Gauge(status.reload.errors.len()),
        "Parts that the last reload refused";
    "millrace_kafka_connections": Gauge(status.kafka.as_ref()?.connections),
        "Kafka clients connected";
    "millrace_kafka_brokers": Gauge(status.kafka.as_ref()?.brokers),
        "Live Kafka gateways";
    "millrace_kafka_state_bytes": Gauge(status.kafka.as_ref()?.state_bytes),
        "Size of the gateway's state";
    "millrace_kafka_budget_used_percent": Gauge(status.kafka.as_ref()?.budget_used_percent),
        "Use of the fullest budget of the gateway's state";
    "millrace_catalog_streams": Gauge(status.catalog.streams),
        "Live streams, with tables and internal streams";
    "millrace_catalog_deleted_streams": Gauge(status.catalog.deleted_streams),
        "Deleted streams that the catalog remembers";
    "millrace_commits_total": Counter(status.counters.commits),
        "Commits acknowledged";
    "millrace_conflicts_total": Counter(status.counters.conflicts),
        "Commit requests that resolvers refused";
    "millrace_versions_total": Counter(status.counters.versions),
        "Versions issued";
    "millrace_refusals_total": Counter(status.counters.refusals),
        "Requests refused with a code";
    "millrace_log_lines_dropped_total": Counter(status.counters.log_lines_dropped),
        "Log lines dropped because stderr was blocked";
    "millrace_broken_links": Gauge(status.connectivity.as_ref()?.broken_links.len()),
        "Links that are down between nodes that both run";
    "millrace_timeout_factor": Gauge(status.connectivity.as_ref()?.timeout_factor),
        "Factor by which failure timeouts have grown";
    "millrace_pulls_delivered_total": Counter(status.counters.pulls_delivered),
        "Responses to pulls";
    "millrace_sequencer_last_version": Gauge(status.sequencer.as_ref()?.last_version),
        "The last version issued";
    "millrace_sequencer_requests_waiting": Gauge(status.sequencer.as_ref()?.requests_waiting),
        "Requests that wait for an earlier one";
    "millrace_logserver_full": Gauge(status.log.state == "full"),
        "Whether the disk has no room for another segment";
    "millrace_logserver_copied_bytes_total": Counter(status.counters.copied_bytes),
        "Bytes received for catch-up, rebuilds and moves";
    "millrace_logserver_segments": Gauge(status.log.segments),
        "Segment files";
    "millrace_logserver_spare_segments": Gauge(status.log.spares),
        "Preallocated segment files";
    "millrace_logserver_streams": Gauge(status.log.streams),
        "Streams with records";
    "millrace_logserver_tail_bytes": Gauge(status.log.tail_bytes),
        "Size of the recent records in memory";
    "millrace_logserver_index_bytes": Gauge(status.log.index_bytes),
        "Memory of the block index";
    "millrace_logserver_unflushed_bytes": Gauge(status.log.unflushed_bytes),
        "Bytes accepted and not yet fsynced";
    "millrace_logserver_pulls_waiting": Gauge(status.log.pulls_waiting),
        "Pulls that wait for new records";
    "millrace_logserver_damaged_blocks": Gauge(status.log.damage.damaged),
        "Corrupt blocks that are not yet repaired";
    "millrace_logserver_mended_blocks_total": Counter(status.log.damage.mended),
        "Blocks repaired from another replica";
    "millrace_logserver_waits": Gauge(status.log.waiting_for.len()),
        "Conditions that the log server waits for; status names them";
    "millrace_logserver_used_bytes": Gauge(status.space.as_ref()?.used_bytes),
        "Size of the log's segments";
    "millrace_logserver_free_bytes": Gauge(status.space.as_ref()?.free_bytes),
        "Space that the log has left for commits";
    "millrace_disk_flushes_total": Counter(status.disk.flushes),
        "Flushes of any file";
    "millrace_disk_writes_total": Counter(status.disk.writes),
        "Writes of any file";
    "millrace_disk_written_bytes_total": Counter(status.disk.bytes_written),
        "Bytes written, padding included";
    "millrace_disk_reads_total": Counter(status.disk.reads),
        "Reads of any file";
    "millrace_disk_read_bytes_total": Counter(status.disk.bytes_read),
        "Bytes read";
    "millrace_logserver_commit_groups_total": Counter(status.disk.log.commit_groups),
        "Groups of versions made durable together";
    "millrace_logserver_flushes_total": Counter(status.disk.log.flushes),
        "Flushes for commit groups";
    "millrace_logserver_writes_total": Counter(status.disk.log.kernel_writes),
        "Writes to the kernel for commit groups";
    "millrace_logserver_written_bytes_total": Counter(status.disk.log.bytes_written),
        "Bytes written for commit groups";
    "millrace_register_reachable": Gauge(status.register.as_ref()?.state == "reachable"),
        "Whether the register responded to the last request";
    "millrace_register_answers_total": Counter(status.register.as_ref()?.answers),
        "Successful responses of the register";
    "millrace_leader_leading": Gauge(status.recovery.as_ref()?.phase == "serving"),
        "Whether this node is the serving leader";
    "millrace_leader_absent_log_servers": Gauge(status.plan.as_ref()?.absent.len()),
        "Log servers that are absent from the current epoch";
    "millrace_cluster_replication": Gauge(status.plan.as_ref()?.replication),
        "Replicas of each stream";
    "millrace_cluster_peers_refused_total": Counter(status.cluster.as_ref()?.refused),
        "Connections from nodes that were refused";
    "millrace_process_cpu_seconds": Microseconds(status.process.cpu_us),
        "Total CPU time of the process";
    "millrace_process_memory_budget_bytes": Gauge(status.memory.as_ref()?.budget_bytes),
        "The node's memory budget";
    "millrace_process_resident_bytes": Gauge(status.process.rss_bytes?),
        "Memory of the process";
    "millrace_archive_lag_seconds": Milliseconds(status.archive.lag_ms),
        "Age of the newest version that the archive can restore";
    "millrace_archive_lagging": Gauge(status.archive.is_lagging),
        "1 if that exceeds two intervals and a minute";
    "millrace_archive_bytes": Gauge(status.archive.bytes),
        "Size of the archive's data objects";
    "millrace_archive_to_copy_bytes": Gauge(status.archive.bytes_to_copy?),
        "Bytes left in the archive of a restore";
    "millrace_archive_local_bytes": Gauge(status.archive.local_bytes),
        "Size of the segments on this node";
    "millrace_archive_evicted_bytes": Gauge(status.archive.evicted_bytes),
        "Bytes that this node has evicted";
    "millrace_archive_reads_total": Counter(status.archive.reads),
        "Reads of blocks from the archive";
    "millrace_archive_failures_total": Counter(status.archive.failures),
        "Failed uses of the archive";
    "millrace_retention_enforces": Gauge(status.retention.as_ref()?.enforces),
        "Whether this node trims by cursors and policies";
    "millrace_retention_last_pass_seconds": Milliseconds(status.retention.as_ref()?.last_pass_ms?),
        "Time since the last retention pass";
    "millrace_retention_streams": Gauge(status.retention.as_ref()?.streams),
        "Streams with a cursor or a retention policy";
    "millrace_retention_streams_examined_total": Counter(status.retention.as_ref()?.streams_examined),
        "Streams that retention passes have looked at";
    "millrace_retention_cursors": Gauge(status.retention.as_ref()?.cursors),
        "Cursors of all streams";
    "millrace_retention_overdue_cursors": Gauge(status.retention.as_ref()?.overdue_cursors),
        "Cursors that retain data after their lease has expired";
    "millrace_retention_abandoned_consumers": Gauge(status.retention.as_ref()?.abandoned_consumers),
        "Consumers that retain old records and have stopped checkpointing";
    "millrace_retention_cursors_dropped_total": Counter(status.retention.as_ref()?.cursors_dropped),
        "Cursors dropped because their lease expired or their consumer was abandoned";
};

/// Of the node that leads.
pub(super) const LEADER: &[Row<Status>] = rows! { |status|
    "millrace_leader_generations": Gauge(status.recovery.as_ref()?.generations),
        "Generations of log servers in the register";
    "millrace_leader_seats_waiting": Gauge(status.recovery.as_ref()?.members.seats_waiting.len()),
        "Log servers that wait to be replaced";
    "millrace_leader_change_left_bytes": Gauge(status.recovery.as_ref()?.change.as_ref()?.bytes_left?),
        "Bytes that the change of placement has yet to copy";
    "millrace_leader_warnings": Gauge(status.recovery.as_ref()?.warnings.len()),
        "Settings that are not in force";
};

/// Of a node that holds a placement slot.
pub(super) const LOG_SERVER: &[Row<Status>] = rows! { |status|
    "millrace_logserver_durable_version": Gauge(status.log.durable),
        "The last version that is fsynced";
    "millrace_logserver_known_committed_version": Gauge(status.log.known_committed),
        "The last version known to be committed";
};

pub(super) const PRINCIPAL: &[Row<Usage>] = rows! { |usage|
    "millrace_principal_connections": Gauge(usage.connections),
        "Open connections";
    "millrace_principal_pulls_waiting": Gauge(usage.pulls_waiting),
        "Unanswered pulls";
    "millrace_principal_written_bytes_total": Counter(usage.written_bytes),
        "Bytes written";
    "millrace_principal_read_bytes_total": Counter(usage.read_bytes),
        "Bytes read";
    "millrace_principal_throttled_total": Counter(usage.throttled),
        "Requests over a rate";
    "millrace_principal_refused_total": Counter(usage.refused),
        "Refusals due to a limit";
};

pub(super) const API: &[Row<ApiCalls>] = rows! { |calls|
    "millrace_api_calls_total": Counter(calls.count),
        "Calls that have ended";
};

pub(super) const CERTIFICATE: &[Row<Certificate>] = rows! { |certificate|
    "millrace_certificate_expires_in_seconds": Seconds(certificate.expires_in_seconds),
        "Time until the certificate expires; negative afterwards";
};

pub(super) const PROXY: &[Row<Proxy>] = rows! { |proxy|
    "millrace_proxy_clients": Gauge(proxy.clients),
        "Clients that the proxy knows";
    "millrace_proxy_pending": Gauge(proxy.pending),
        "Requests without an outcome";
    "millrace_proxy_pending_bytes": Gauge(proxy.pending_bytes),
        "Size of the requests without an outcome";
    "millrace_proxy_reservations": Gauge(proxy.reservations),
        "Reservations that are granted or wait";
    "millrace_proxy_delayed": Gauge(proxy.delayed),
        "Commits that wait for a reservation or a throttle";
    "millrace_proxy_reservation_waits_total": Counter(proxy.delayed_by_reservations),
        "Commits that have waited for a reservation";
    "millrace_proxy_throttled_total": Counter(proxy.throttled),
        "Commits that a throttle has delayed or refused";
    "millrace_proxy_batches": Gauge(proxy.batches.len()),
        "Batches in flight";
    "millrace_proxy_known_committed_version": Gauge(proxy.known_committed),
        "The last version known to be committed";
    "millrace_proxy_committed_records_total": Counter(proxy.committed.records),
        "Records committed in this epoch";
    "millrace_proxy_committed_bytes_total": Counter(proxy.committed.bytes),
        "Bytes of records committed in this epoch";
    "millrace_proxy_fenced": Gauge(proxy.fenced),
        "Whether the proxy's epoch has ended";
};

pub(super) const RESOLVER: &[Row<Resolver>] = rows! { |resolver|
    "millrace_resolver_entries": Gauge(resolver.entries),
        "Entries of the conflict set";
    "millrace_resolver_memory_bytes": Gauge(resolver.memory_bytes),
        "Memory of the conflict set";
    "millrace_resolver_batches_waiting": Gauge(resolver.batches_waiting),
        "Batches that wait for an earlier version";
    "millrace_resolver_unsettled_bytes": Gauge(resolver.unsettled_bytes),
        "Size of the write ranges whose outcome is not yet known";
    "millrace_resolver_under_pressure": Gauge(resolver.under_pressure),
        "Whether old reads are refused early";
};

pub(super) const GROUP: &[Row<Group>] = rows! { |group|
    "millrace_kafka_group_lag": Gauge(group.lag),
        "Records after the group's committed offsets";
    "millrace_kafka_group_members": Gauge(group.members),
        "Members of the group";
};

pub(super) const MEMBER: &[Row<NodeHealth>] = rows! { |member|
    "millrace_cluster_node_up": Gauge(member.up),
        "Whether this node reaches that member";
};

pub(super) const LINK: &[Row<Link>] = rows! { |link|
    "millrace_link_up": Gauge(link.state == "up"),
        "Whether the link to the node is up";
    "millrace_link_breaks_total": Counter(link.breaks),
        "Links that were up and broke";
};
