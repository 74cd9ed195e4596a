//! Carries evictions into the salvaged logs, without reading the archive.
//!
//! Every holder of a stream gets the furthest eviction of any replica, as in a catch-up (I23). Each evicted
//! block that is not trimmed keeps its version and offsets, or the salvage is refused.

use std::io;

use common::{StreamId, Version};

use super::{Salvage, Survey};

/// Checks that the new logs keep all evicted records. `has_archive` says that the cluster has an archive,
/// even if no log shows an eviction. `replicas` returns the logs of a stream's holders.
///
/// # Errors
/// `salvage_archived` if they might not.
pub fn check_evictions<'a>(
    plan: &Salvage<'_>,
    has_archive: bool,
    replicas: impl Fn(StreamId) -> Vec<&'a Survey>,
) -> io::Result<()> {
    if let Some((node, eviction)) =
        plan.streams.values().find_map(|stream| stream.unmatched.first())
    {
        return refuse(&format!(
            "{node} has evicted {} through {}, and the salvaged history lacks that block",
            eviction.stream, eviction.last
        ));
    }
    let evictions = plan.logs.iter().flat_map(|log| log.evictions());
    let newest = evictions.map(|eviction| eviction.last).max();
    if newest.is_none() && !has_archive {
        return Ok(());
    }
    let users = plan.streams.range(StreamId::FIRST_USER..);
    for (id, stream) in users.filter(|(id, _)| !plan.catalog.is_deleted(**id)) {
        // Only the meta records evictions. A log that is empty or lags cannot tell what a lost replica
        // evicted, nor that a hole is not such an eviction.
        let logs = replicas(*id);
        let is_hole_unclear = !stream.lost.is_empty() && logs.iter().any(|log| !log.has_meta);
        let needed = newest
            .max(is_hole_unclear.then_some(stream.through))
            .unwrap_or_default()
            .max(Version(1));
        let knows_evictions =
            |log: &Survey| log.has_meta && log.highest >= needed && log.is_within_boundary(needed);
        if !logs.into_iter().any(knows_evictions) {
            return refuse(&format!(
                "the evictions of {id} are unknown, because its logs lag or have lost their meta files"
            ));
        }
        let snapshot = plan.catalog.snapshot_stream(*id).and_then(|id| plan.streams.get(&id));
        if let Some(last) = stream.truncated_after
            && snapshot.is_some_and(|snapshot| snapshot.last_version > last)
        {
            return refuse(&format!(
                "{id} must end at {last} to keep its evicted records, but it has a later snapshot"
            ));
        }
    }
    Ok(())
}

impl Salvage<'_> {
    /// Takes over the evictions through `limit` and their log's boundary. A later one may be of an abandoned
    /// history, so the merge must find its last block.
    pub(super) fn take_evictions(&mut self, limit: Version) {
        for log in &self.logs {
            for eviction in log.evictions() {
                let stream = self.streams.entry(eviction.stream).or_default();
                stream.has_evicted |= eviction.last > stream.through;
                if eviction.last <= limit && log.is_within_boundary(eviction.last) {
                    stream.evict(eviction);
                }
                stream.unmatched.push((log.node, eviction));
                let freed = stream.freed_through();
                stream.unmatched.retain(|(_, eviction)| eviction.last > freed);
            }
        }
    }

    /// Checks that no log has evictions, so that the new logs need no archive.
    ///
    /// # Errors
    /// `salvage_archived` if one has.
    pub fn check_no_evictions(&self) -> io::Result<()> {
        let log = self.logs.iter().find(|log| !log.meta_trims.evictions.is_empty());
        log.map_or(Ok(()), |log| {
            refuse(&format!("the oldest records of {} are only in the archive", log.node))
        })
    }
}

fn refuse(reason: &str) -> io::Result<()> {
    let detail = format!("salvage_archived: {reason}; use `millrace restore` on the archive");
    Err(io::Error::new(io::ErrorKind::Unsupported, detail))
}
