//! Selects the segments that are worth compacting, and switches to their compacted files.

use common::disk::File;
use common::{Cx, SegmentId};

use super::Store;
use super::times::Times;
use crate::format::contents::Contents;
use crate::format::history::Series;
use crate::log::Edition;
use crate::log::builder::Encoded;
use crate::log::segments::{Seal, Segment};

/// A segment is eligible when at most 1/`LIVE_SHARE` of its `kept_bytes` is live.
const LIVE_SHARE: u64 = 4;
/// A file of at most `segment_bytes / SMALL_SHARE` is not compacted further.
const SMALL_SHARE: u64 = 64;

impl Store {
    pub(in crate::log) fn is_eligible(
        &self,
        cx: &Cx<'_>,
        id: SegmentId,
        segment: &Segment,
    ) -> bool {
        if segment.seal != Seal::Sealed || self.segments.log.keys().next_back() == Some(&id) {
            return false;
        }
        let is_worth_it = segment.live_streams > 0
            && self.live_bytes_in(id, segment) * LIVE_SHARE <= segment.kept_bytes
            && segment.file_bytes > cx.knobs.segment_bytes / SMALL_SHARE;
        // Writing a scanned history file anew repairs its footer.
        let is_scanned =
            segment.segment_index.as_ref().is_some_and(|index| index.index_pages.is_some());
        is_worth_it || (id.is_history() && is_scanned)
    }

    /// The estimated bytes of a sealed segment's live blocks.
    pub(in crate::log) fn live_bytes_in(&self, id: SegmentId, segment: &Segment) -> u64 {
        if self.is_indexed_on_disk(id) {
            return segment.live_bytes;
        }
        let cached = segment.cached_live_bytes.filter(|(then, _)| *then == self.index.trim_count());
        cached.map_or_else(|| self.count_live_bytes(id, segment), |(_, bytes)| bytes)
    }

    /// Spares an idle log the lookup of each stream in the sealed segments that are indexed in memory.
    pub(in crate::log) fn cache_live_bytes(&mut self) {
        let in_memory = self.segments.log.range(self.on_disk.0.plus(1)..);
        let sealed = in_memory.filter(|(_, segment)| segment.seal == Seal::Sealed);
        let counts = Vec::from_iter(sealed.map(|(id, of)| (*id, self.live_bytes_in(*id, of))));
        for (id, bytes) in counts {
            self.segment_mut(id).cached_live_bytes = Some((self.index.trim_count(), bytes));
        }
    }

    pub(super) fn count_live_bytes(&self, id: SegmentId, segment: &Segment) -> u64 {
        let summaries = segment.segment_index.iter().flat_map(|index| index.contents.summaries());
        let live = summaries.filter(|summary| summary.last > self.live_after(id, summary.stream));
        live.filter_map(|summary| {
            Some(summary.bytes_from(self.index.stream(summary.stream)?.first_offset()))
        })
        .sum()
    }

    /// Whether `contents` lists all live blocks of segment `id`.
    pub(in crate::log) fn has_all(&self, id: SegmentId, contents: &Contents) -> bool {
        let segment_index = self.segment_index(id);
        let summaries = segment_index.contents.summaries();
        summaries.filter(|old| old.last > self.live_after(id, old.stream)).all(|old| {
            let stream = self.index_of(Series::of(id)).stream(old.stream);
            let stream = stream.expect("a stream with live blocks is known");
            contents.summary(old.stream).is_some_and(|new| {
                (new.last, new.end_offset) == (old.last, old.end_offset)
                    && new.base_offset <= old.base_offset.max(stream.first_offset())
            })
        })
    }

    /// Drops the cached bodies through the end of `segment`.
    pub(in crate::log) fn drop_tail_through(&mut self, segment: SegmentId) {
        self.tail.drop_through(self.segments[&segment].end);
    }

    /// Switches a segment to its next edition, and unpins it. Returns the old file and its length.
    pub(in crate::log) fn replace_file(
        &mut self,
        id: SegmentId,
        edition: Edition,
        encoded: Encoded,
    ) -> (File, u64) {
        let Encoded { file_bytes, frames_end, segment_index, times, .. } = encoded;
        let live = |contents: &Contents| {
            Vec::from_iter(
                contents.summaries().filter(|of| of.last > self.live_after(id, of.stream)),
            )
        };
        let old = self.segments[&id].segment_index.as_ref().expect("a compacted segment is sealed");
        let (old, new) = (live(&old.contents), live(&segment_index.contents));
        let index = if id.is_history() { &mut self.history.index } else { &mut self.index };
        let (streams, bytes) = (new.len() as u64, index.list_anew(&old, &new));
        let segment = self.segments.get_mut(&id).expect("a segment with readers stays");
        assert_eq!(edition, segment.edition.next(), "{id} is compacted by one at a time");
        assert!(streams <= segment.live_streams, "{id} has {streams} streams");
        (segment.live_streams, segment.live_bytes, segment.kept_bytes) = (streams, bytes, bytes);
        let file = segment.file(id);
        (segment.segment_index, segment.times) = (Some(segment_index), Times::Sealed(times));
        (segment.edition, segment.frames_end) = (edition, frames_end);
        let file_bytes = core::mem::replace(&mut segment.file_bytes, file_bytes);
        self.index_pages.forget(id);
        self.unpin(id);
        (file, file_bytes)
    }
}
