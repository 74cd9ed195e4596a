//! Sorts the records of one stream into kept, lost and left behind.
//!
//! It takes the trims of all replicas, then their evictions, and then the merged blocks in order.

use std::ops::Range;

use common::archive::Eviction;
use common::internal::snapshot_format::Manifests;
use common::{NodeId, Offset, StreamId, Version};

use crate::format::contents::PageEntry;
use crate::format::meta::StreamTrim;

/// The plan for one stream. See [`super::StreamLoss`] for the ranges.
#[derive(Debug, Default)]
pub(super) struct Stream {
    /// The trim in the new log.
    pub(super) through: Version,
    pub(super) last_gone: Version,
    /// The furthest eviction of any replica, if it is above the trim.
    pub(super) eviction: Option<Eviction>,
    /// Whether any replica has an eviction above the trim, even one that is not taken over.
    pub(super) has_evicted: bool,
    /// The evictions of any replica whose last block the new log lacks so far.
    pub(super) unmatched: Vec<(NodeId, Eviction)>,
    /// The last kept version, if the stream ends before a hole.
    pub(super) truncated_after: Option<Version>,
    pub(super) last_version: Version,
    /// The offset after the last known record.
    end: Offset,
    pub(super) kept: Range<Offset>,
    pub(super) lost: Vec<Range<Offset>>,
    pub(super) left_behind: Vec<Range<Offset>>,
    /// Of a snapshot stream: those that are not trimmed or evicted.
    pub(super) manifests: Manifests,
}

impl Stream {
    pub(super) fn trim(&mut self, trim: StreamTrim) {
        if trim.through > self.through {
            self.through = trim.through;
            self.last_gone = trim.last_gone;
            self.kept.start = trim.first_offset;
            self.advance(trim.through, trim.first_offset);
        }
    }

    pub(super) fn evict(&mut self, eviction: Eviction) {
        if eviction.last > self.freed_through() {
            self.eviction = Some(eviction);
            self.advance(eviction.last, eviction.end_offset);
        }
    }

    pub(super) fn take(&mut self, block: &PageEntry, is_intact: bool) {
        let PageEntry { stream: id, version, base_offset, .. } = *block;
        let end = block.end_offset();
        if version <= self.freed_through() {
            return;
        }
        if !is_intact {
            return self.lose(id, version, end);
        }
        if base_offset != self.end {
            self.lose(id, version.minus_saturating(1), base_offset);
        }
        if self.truncated_after.is_some() {
            push_range(&mut self.left_behind, base_offset..end);
        } else {
            self.unmatched
                .retain(|(_, eviction)| (eviction.last, eviction.end_offset) != (version, end));
        }
        self.advance(version, end);
    }

    /// Marks the records before offset `next`, in versions through `through`, as lost. A user stream can have
    /// no gap (I12), so it also gives up the records on one side of them.
    pub(super) fn lose(&mut self, id: StreamId, through: Version, next: Offset) {
        if self.end < next {
            push_range(&mut self.lost, self.end..next);
        }
        if self.has_evicted {
            self.truncated_after.get_or_insert(self.last_version);
        } else if !id.is_system() {
            if !self.kept.is_empty() {
                self.left_behind.push(self.kept.clone());
            }
            self.through = through;
            self.last_gone = through;
            self.kept.start = next;
        }
        self.advance(through, next);
    }

    /// Whether an intact block of this version goes into the new log.
    pub(super) fn copies(&self, version: Version) -> bool {
        version > self.freed_through() && self.truncated_after.is_none_or(|last| version <= last)
    }

    pub(super) fn first_offset_on_disk(&self) -> Offset {
        self.eviction.map_or(self.kept.start, |eviction| eviction.end_offset)
    }

    /// The version through which the new log has no block, because of the trim or the eviction.
    pub(super) fn freed_through(&self) -> Version {
        self.eviction.map_or(self.through, |eviction| eviction.last)
    }

    const fn advance(&mut self, version: Version, end: Offset) {
        self.last_version = version;
        self.end = end;
        if self.truncated_after.is_none() {
            self.kept.end = end;
        }
    }
}

fn push_range(ranges: &mut Vec<Range<Offset>>, range: Range<Offset>) {
    let adjacent = ranges.pop_if(|last| last.end == range.start);
    ranges.push(adjacent.map_or(range.start, |last| last.start)..range.end);
}
