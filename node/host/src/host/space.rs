//! Takes the space of the logs from the nodes' statuses, for proxies, the leader and compaction of tables.

use std::collections::BTreeMap;

use client::internal::LogSpace;
use common::{NodeId, StreamId};
use node::internal::{LogSize, SpaceReport};
use status::Status;

use super::monitor::node_id;
use crate::health::Overview;

pub(super) fn for_proxies(cluster: &Overview) -> SpaceReport {
    let retention = cluster.live().filter_map(|node| node.retention.as_ref());
    let lagging = cluster.live().flat_map(|node| &node.lagging_tables);
    SpaceReport {
        full_logs: log_servers(cluster)
            .filter(|node| is_full(node))
            .filter_map(free_bytes)
            .collect(),
        full_tables: retention.flat_map(|of| &of.full_tables).copied().map(StreamId).collect(),
        ..SpaceReport::of_table_rates(lagging.map(|of| (StreamId(of.stream), of.rate_max)))
    }
}

pub(super) fn for_compaction(cluster: &Overview, segment_bytes: u64) -> LogSpace {
    // With an archive, evictions free space while a snapshot is written.
    let limited = || log_servers(cluster).filter(|node| !node.archive.enabled);
    let compactors = cluster.live().filter(|node| node.retention.is_some());
    LogSpace {
        free_bytes: limited().filter_map(free_bytes).collect(),
        is_full: limited().any(is_full),
        segment_bytes,
        compactors: compactors.filter_map(|node| node_id(&node.node)).collect(),
    }
}

pub(super) fn for_leader(cluster: &Overview) -> BTreeMap<NodeId, LogSize> {
    let size = |node: &Status| {
        let (id, free_bytes) = free_bytes(node)?;
        Some((id, LogSize { used_bytes: node.space.as_ref()?.used_bytes, free_bytes }))
    };
    // With an archive, a smaller disk can hold the same streams.
    cluster.live().filter(|node| !node.archive.enabled).filter_map(size).collect()
}

fn log_servers(cluster: &Overview) -> impl Iterator<Item = &Status> {
    cluster
        .live()
        .filter(|node| cluster.plan().is_some_and(|of| of.log_servers.contains(&node.node)))
}

fn is_full(node: &Status) -> bool {
    node.log.state == "full"
}

fn free_bytes(node: &Status) -> Option<(NodeId, u64)> {
    Some((node_id(&node.node)?, node.space.as_ref()?.free_bytes))
}
