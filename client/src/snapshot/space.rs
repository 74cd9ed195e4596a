//! The disk space for a table's next snapshot. The chunks of an unfinished one cannot be trimmed, so a
//! compaction must not begin to write unless it fits.

use std::collections::{BTreeMap, BTreeSet};

use common::message::StreamState;
use common::{NodeId, StreamId};

use super::format::ENTRY_HEADER_BYTES;
use super::{Snapshot, bytes_from};
use crate::Error;
use crate::handle::SessionHandle;

/// On a short disk, a table is compacted once this part of it has changed.
const CHANGED_DIVISOR: u64 = 8;
/// On a full log, a compaction must free this part of its input.
const FREED_DIVISOR: u64 = 8;
/// This part of the free space is left for padding and other commits.
const MARGIN_DIVISOR: u64 = 8;
/// With so many times a table's size free, its snapshot fits even if the stream is compressed.
const AMPLE_FACTOR: u64 = 16;

/// Reported free space. A log server without a report sets no limit.
#[derive(Clone, Debug, Default)]
pub struct LogSpace {
    /// Writable bytes by log server.
    pub free_bytes: BTreeMap<NodeId, u64>,
    /// Whether one of them is full.
    pub is_full: bool,
    /// A log is full once it writes into its last segment.
    pub segment_bytes: u64,
    /// The nodes that compact tables, and so share this space.
    pub compactors: BTreeSet<NodeId>,
}

/// The space for one table.
#[derive(Clone, Copy, Debug)]
pub(super) struct FreeSpace {
    free_bytes: u64,
    segment_bytes: u64,
    pub(super) is_log_full: bool,
}

impl LogSpace {
    /// The minimum over all log servers.
    pub(super) fn least(&self) -> FreeSpace {
        self.among(self.free_bytes.keys())
    }

    /// Whether a table's snapshot and `reserved_bytes` are so small that all compactors could write as much.
    pub(super) fn is_ample(
        &self,
        state: &StreamState,
        last: &Snapshot,
        reserved_bytes: u64,
    ) -> bool {
        let least = self.least();
        let free_bytes = least.free_bytes / self.compactors.len().max(1) as u64;
        let share =
            FreeSpace { free_bytes, ..least }.without(reserved_bytes.saturating_mul(AMPLE_FACTOR));
        share.bytes_max(state, last).is_none()
    }

    /// Of the replicas of a snapshot stream.
    pub(super) async fn of(
        &self,
        handle: &SessionHandle,
        store: StreamId,
    ) -> Result<FreeSpace, Error> {
        Ok(self.among(handle.with(move |session, _| session.replicas_of(store)).await?.iter()))
    }

    fn among<'a>(&self, nodes: impl Iterator<Item = &'a NodeId>) -> FreeSpace {
        let least = nodes.filter_map(|node| self.free_bytes.get(node).copied()).min();
        let free_bytes = least.map_or(u64::MAX, |bytes| bytes - bytes / MARGIN_DIVISOR);
        FreeSpace { free_bytes, segment_bytes: self.segment_bytes, is_log_full: self.is_full }
    }
}

impl FreeSpace {
    pub(super) const fn without(self, bytes: u64) -> Self {
        Self { free_bytes: self.free_bytes.saturating_sub(bytes), ..self }
    }

    /// Whether a compaction might not fit if it waited for its usual turn.
    pub(super) fn is_urgent(self, state: &StreamState, last: &Snapshot) -> bool {
        // Deletes are small, and free the most.
        let has_changed = bytes_from(state, last.end_offset) > last.bytes / CHANGED_DIVISOR
            || new_count(state, last) > last.record_count / CHANGED_DIVISOR;
        has_changed && self.free_bytes / 2 < output_bytes_max(state, last)
    }

    /// Whether a compaction fits even if it drops nothing.
    pub(super) fn fits(self, state: &StreamState, last: &Snapshot) -> bool {
        output_bytes_max(state, last) <= self.free_bytes
    }

    /// The limit for the next snapshot, unless there is ample space.
    pub(super) fn bytes_max(self, state: &StreamState, last: &Snapshot) -> Option<u64> {
        let input_bytes = input_bytes(state, last);
        if self.is_log_full {
            return Some(self.free_bytes.min(input_bytes - input_bytes / FREED_DIVISOR));
        }
        // Filling the log stops all writers for a minute, which only a large gain is worth.
        let open_bytes = self.free_bytes.saturating_sub(self.segment_bytes);
        (open_bytes / AMPLE_FACTOR < output_bytes_max(state, last))
            .then(|| open_bytes.max(self.free_bytes.min(input_bytes / 2)))
    }
}

pub(super) fn input_bytes(state: &StreamState, last: &Snapshot) -> u64 {
    last.bytes + bytes_from(state, last.end_offset)
}

pub(super) fn output_bytes_max(state: &StreamState, last: &Snapshot) -> u64 {
    input_bytes(state, last) + new_count(state, last) * ENTRY_HEADER_BYTES
}

fn new_count(state: &StreamState, last: &Snapshot) -> u64 {
    state.next_offset.0.saturating_sub(last.end_offset.max(state.first_offset).0)
}

#[test]
fn only_a_snapshot_that_frees_space_may_use_the_last_segment() {
    use common::{Offset, Version};

    let state = StreamState {
        stream: StreamId(17),
        first_offset: Offset::ZERO,
        next_offset: Offset::ZERO,
        trimmed_through: Version::ZERO,
        last_version: Version::ZERO,
        bytes: 0,
    };
    let last = Snapshot { bytes: 80, ..Snapshot::default() };
    let limits = [(2000, false), (150, false), (70, false), (75, true), (30, true)].map(
        |(free_bytes, is_log_full)| {
            FreeSpace { free_bytes, segment_bytes: 64, is_log_full }.bytes_max(&state, &last)
        },
    );
    assert_eq!(limits, [None, Some(86), Some(40), Some(70), Some(30)]);
}
