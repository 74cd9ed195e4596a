//! Frees blocks that the archive has, and remembers that their streams are not trimmed.
//!
//! ```text
//!             trim       eviction        log start
//! stream s17   | archive  | history files |  segments of the log, the tail
//! ```
//!
//! The indexes, the segments and the meta's trims take an eviction for a trim. Everything that a client or
//! another replica learns of trims comes from [`Store::trim_of`] instead.

use std::collections::{BTreeMap, BTreeSet};

use common::archive::Eviction;
use common::message::LogState;
use common::{SegmentId, StreamId, Version};

use super::Store;
use crate::format::evictions::Evicted;
use crate::format::meta::{RELEASED, StreamTrim};
use crate::log::Edition;
use crate::log::segments::Segment;

/// The approximate limit on the stream summaries that one round of evictions covers.
const SUMMARIES_MAX: usize = 200_000;
/// The same for its bytes, which are downloaded from the archive and verified first.
const ROUND_BYTES_MAX: u64 = 512 << 20;

impl Store {
    /// The real trim of a stream; `None` if this log has never held it.
    pub(crate) fn trim_of(&self, stream: StreamId) -> Option<StreamTrim> {
        let evicted = self.evicted(stream).map(|evicted| evicted.trim);
        evicted.or_else(|| Some(self.oldest_part(stream)?.start(stream)))
    }

    /// The version through which `stream` is trimmed; zero if it is untrimmed or unknown.
    pub(crate) fn trimmed_through(&self, stream: StreamId) -> Version {
        self.trim_of(stream).map_or(Version::ZERO, |trim| trim.through)
    }

    /// The version through which the disk has no block of `stream`, because of a trim or an eviction.
    pub(crate) fn freed_through(&self, stream: StreamId) -> Version {
        self.oldest_part(stream).map_or(Version::ZERO, |of| of.trimmed_through())
    }

    /// The evicted part of a stream, unless the stream is still being copied.
    pub(crate) fn evicted(&self, stream: StreamId) -> Option<&Evicted> {
        self.evictions.get(stream).filter(|_| self.index.trimmed_through(stream) != RELEASED)
    }

    /// The evictions of these streams that have blocks above `after`.
    pub(crate) fn evicted_after(
        &self,
        streams: &[StreamId],
        after: Version,
    ) -> impl Iterator<Item = &Eviction> {
        let may_have_any = !self.evictions.is_empty() && after < self.index.newest_trim();
        let streams = streams.iter().take_while(move |_| may_have_any);
        let evictions = streams.filter_map(|stream| Some(&self.evicted(*stream)?.eviction));
        evictions.filter(move |eviction| eviction.last > after)
    }

    /// The estimated bytes of all evicted blocks.
    pub(crate) fn evicted_bytes(&self) -> u64 {
        self.evictions.iter().map(Evicted::bytes).sum()
    }

    pub(crate) fn newest_eviction(&self) -> Option<Eviction> {
        self.evictions.iter().map(|evicted| evicted.eviction).max_by_key(|eviction| eviction.last)
    }

    /// The size of the segments and history files.
    pub(crate) fn file_bytes(&self) -> u64 {
        self.segments.starting_at(SegmentId::ZERO).map(|(_, segment)| segment.file_bytes).sum()
    }

    /// The evictions that empty the oldest files until the rest fit `budget_bytes`, as far as the versions
    /// through `archived` allow. A full log halves its size, whatever the budget. System streams and those in
    /// `kept` stay.
    pub(crate) fn plan_evictions(
        &self,
        budget_bytes: u64,
        archived: Version,
        kept: &BTreeSet<StreamId>,
        state: LogState,
    ) -> Vec<Eviction> {
        let used_bytes = self.file_bytes();
        let kept_bytes = if state == LogState::Full { used_bytes / 2 } else { u64::MAX };
        let mut excess_bytes = used_bytes.saturating_sub(budget_bytes.min(kept_bytes));
        if excess_bytes == 0 {
            return Vec::new();
        }
        let on_disk = self.segments.log.range(..=self.on_disk.0).chain(&self.segments.history);
        let mut files: Vec<(&SegmentId, &Segment)> = on_disk.collect();
        files.sort_by_key(|(_, file)| file.end);
        let (mut evictions, mut summary_count) = (BTreeMap::new(), 0);
        let mut round_bytes = 0;
        for (id, file) in files.into_iter().take_while(|(_, file)| file.end <= archived) {
            if excess_bytes == 0 || summary_count > SUMMARIES_MAX || round_bytes > ROUND_BYTES_MAX {
                break;
            }
            if file.live_streams == 0 {
                excess_bytes = excess_bytes.saturating_sub(file.file_bytes);
                continue;
            }
            let count_before = summary_count;
            let mut staying_bytes = 0;
            for summary in self.segment_index(*id).contents.summaries() {
                let stream = summary.stream;
                let is_live = summary.last > self.live_after(*id, stream);
                let stays = stream.is_system() || kept.contains(&stream);
                staying_bytes += if is_live && stays { summary.bytes } else { 0 };
                if !is_live || stays || self.freed_through(stream) == RELEASED {
                    continue;
                }
                summary_count += 1;
                round_bytes += summary.bytes;
                let eviction =
                    evictions.entry(stream).or_insert_with(|| self.eviction_so_far(stream));
                eviction.bytes += summary.bytes_from(eviction.end_offset);
                (eviction.last, eviction.end_offset) = (summary.last, summary.end_offset);
                eviction.commit_time = eviction.commit_time.max(file.last.commit_time);
            }
            // A compaction will free all but the streams that stay, unless it has done so.
            if summary_count > count_before || file.edition == Edition::FIRST {
                excess_bytes =
                    excess_bytes.saturating_sub(file.file_bytes.saturating_sub(staying_bytes));
            }
        }
        evictions.into_values().collect()
    }

    /// Frees the blocks of a persisted eviction. Returns whether the stream had any. If they reach beyond
    /// this replica's end, the stream continues after them.
    pub(crate) fn evict(&mut self, eviction: Eviction) -> bool {
        let stream = eviction.stream;
        let start =
            self.oldest_part(stream).map_or(StreamTrim::none(stream), |of| of.start(stream));
        self.evictions.evict(start, eviction);
        let is_freed = self.free(stream, eviction.last, eviction.end_offset);
        self.index.stamp_trim(stream);
        is_freed
    }

    /// What is evicted of a stream, with its bytes counted from the trim on.
    fn eviction_so_far(&self, stream: StreamId) -> Eviction {
        let first_offset = self.trim_of(stream).expect("the stream has live blocks").first_offset;
        let Some(evicted) = self.evicted(stream) else {
            return Eviction::empty(stream, first_offset);
        };
        let mut eviction = evicted.eviction;
        (eviction.base_offset, eviction.bytes) = (first_offset, evicted.bytes());
        eviction
    }
}
