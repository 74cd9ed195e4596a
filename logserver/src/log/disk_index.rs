//! Answers index queries about blocks that are *indexed on disk*: their locations are only in the index pages
//! of a sealed segment.
//!
//! For each such segment, memory holds a *stream summary* for each stream, and a *fence pointer* for each
//! index page, which describes the page's first entry.
//!
//! ```text
//! segments   [ g1: contents ][ g2: contents ][ g3: contents ] | [ g4 ][ g5, active ]
//!              indexed on disk: summaries and index pages     |  locations in memory: see `index`
//!                                                             ^ on_disk_through
//! query -> summaries -> which pages? -- cached --> result
//!                             `-- not cached --> Missing -> Log::look_up -> LogEvent::LookedUp -> retry
//! ```
//!
//! A query returns either its whole result or [`Missing`]. The caller then has the missing pages read, and
//! retries. One lookup is enough, because the pages that it needs are still cached at the retry. Blocks that
//! are indexed on disk are committed (see `segments`), so only a trim can remove them.

use core::ops::Range;

use bytes::Bytes;
use common::message::Place;
use common::{Offset, SegmentId, StreamId, Version, WallTime};

use super::Log;
use super::index::BlockRef;
use super::segments::{Segment, SegmentIndex};
use crate::format::contents::{PAGE_ENTRIES, PageEntry, StreamSummary, page_entry};
use crate::format::rows::bisect;

/// The approximate limit on the stream summaries that one query searches for.
pub(super) const LOOKUPS_MAX: usize = if cfg!(test) { 40 } else { 20_000 };
/// Read-ahead: the index pages of a stream that are read beyond those that a query needs.
const PAGES_AHEAD: u32 = 16;

/// The index pages that must be read before a query can succeed. All belong to one segment.
#[derive(Clone, PartialEq, Eq, Debug)]
#[must_use]
pub(crate) struct Missing {
    pub(super) segment: SegmentId,
    /// Ascending and disjoint.
    pub(super) index_pages: Vec<Range<u32>>,
    /// Cached pages that the query also needs. They are held here so that the new pages cannot evict them.
    pub(super) present: Vec<(u32, Bytes)>,
}

/// The result of a query, or the index pages that it lacks.
pub(crate) type Found<T> = Result<T, Missing>;

/// The blocks of some streams in one segment that is indexed on disk.
#[derive(Clone, Debug)]
pub(crate) struct Part<Blocks> {
    /// Ascending within each stream. They are decoded lazily, because a response may have room for only a
    /// few.
    pub(crate) blocks: Vec<(StreamId, Blocks)>,
    /// The result is complete for these streams through this version.
    pub(crate) through: Version,
}

impl Log {
    /// Blocks at or below this version are indexed on disk.
    pub(crate) const fn on_disk_through(&self) -> Version {
        self.on_disk.1
    }

    /// The segments that are indexed on disk and end above `after`, oldest first.
    pub(super) fn indexed_segments_after(
        &self,
        after: Version,
    ) -> impl DoubleEndedIterator<Item = (SegmentId, &Segment, &SegmentIndex)> + Clone {
        let last = self.on_disk.0.0 as usize;
        let oldest = self.segments.keys().next().map_or(last, |id| id.0 as usize);
        let from = |id| self.segments.range(SegmentId(id as u64)..=self.on_disk.0);
        // Segment ends ascend. Check the last one first, because most queries start after all of them.
        let is_before = |id| from(id).next().is_some_and(|(_, segment)| segment.end <= after);
        let first = if is_before(last) { last + 1 } else { bisect(oldest..last, is_before) };
        let behind = (first <= last).then(|| from(first));
        behind.into_iter().flatten().map(|(id, of)| {
            (*id, of, of.segment_index.as_ref().expect("a segment indexed on disk is sealed"))
        })
    }

    /// The summaries of `stream` that are indexed on disk and have untrimmed blocks above `after`, oldest
    /// first.
    pub(super) fn summaries_after(
        &self,
        stream: StreamId,
        after: Version,
    ) -> impl DoubleEndedIterator<Item = (SegmentId, &Segment, StreamSummary)> + Clone {
        let after = after.max(self.index.trimmed_through(stream));
        self.indexed_segments_after(after).filter_map(move |(id, segment, segment_index)| {
            let summary =
                segment_index.contents.summary(stream).filter(|summary| summary.last > after)?;
            Some((id, segment, summary))
        })
    }

    /// Whether any of the streams has a block above `after` that is indexed on disk. Also true if the search
    /// exceeds `LOOKUPS_MAX`.
    pub(crate) fn has_on_disk_after(&self, streams: &[StreamId], after: Version) -> bool {
        self.indexed_segments_after(after).enumerate().any(|(count, (_, _, segment_index))| {
            let is_much = count * streams.len() > LOOKUPS_MAX;
            is_much || self.summaries_of(segment_index, streams, after).next().is_some()
        })
    }

    /// The summaries of `streams` in one segment that have untrimmed blocks above `after`. Each is paired
    /// with the higher of `after` and the stream's trim.
    fn summaries_of<'a>(
        &'a self,
        segment_index: &'a SegmentIndex,
        streams: &'a [StreamId],
        after: Version,
    ) -> impl Iterator<Item = (Version, StreamSummary)> + 'a {
        let summaries = streams.iter().filter_map(|stream| segment_index.contents.summary(*stream));
        let summaries = summaries
            .map(move |summary| (after.max(self.index.trimmed_through(summary.stream)), summary));
        summaries.filter(|(after, summary)| summary.last > *after)
    }

    /// About `bytes_max` of the streams' blocks above `after`, from the first segment indexed on disk that
    /// has any. The part is empty if the search exceeds `LOOKUPS_MAX`. Returns `None` if all their blocks
    /// above `after` are indexed in memory.
    pub(crate) fn on_disk_after(
        &self,
        streams: &[StreamId],
        after: Version,
        bytes_max: u64,
    ) -> Found<Option<Part<impl Iterator<Item = BlockRef>>>> {
        let behind = self.indexed_segments_after(after);
        let mut through = after;
        for (count, (id, segment, segment_index)) in behind.enumerate() {
            if count * streams.len() > LOOKUPS_MAX {
                return Ok(Some(Part { blocks: Vec::new(), through }));
            }
            through = segment.end;
            let summaries: Vec<_> = self.summaries_of(segment_index, streams, after).collect();
            if !summaries.is_empty() {
                let part = self.part(id, segment_index, &summaries, bytes_max)?;
                let through = part.through.min(through);
                return Ok(Some(Part { through, ..part }));
            }
        }
        Ok(None)
    }

    /// The blocks of each summary above the version that is paired with it, up to about `bytes_max` in total.
    fn part(
        &self,
        id: SegmentId,
        segment_index: &SegmentIndex,
        summaries: &[(Version, StreamSummary)],
        bytes_max: u64,
    ) -> Found<Part<impl Iterator<Item = BlockRef> + use<'_>>> {
        let bytes: u64 = summaries.iter().map(|(_, summary)| summary.bytes).sum();
        let windows = summaries.iter().map(|(after, summary)| {
            let first = segment_index
                .contents
                .page_of_last(summary, |fence_pointer| fence_pointer.version <= *after);
            let left = summary.index_pages().end - first;
            // Take at least two pages: the first may end at `after`, and then only the second has new blocks.
            let share = u128::from(left) * u128::from(bytes_max) / u128::from(bytes.max(1));
            first..first + left.min(2 + u32::try_from(share).unwrap_or(left))
        });
        let windows: Vec<Range<u32>> = windows.collect();
        if self.need(id, windows.iter().cloned()).is_err() {
            // Read ahead for a consumer that continues, so that one read serves several responses.
            let wider = windows.iter().zip(summaries).map(|(index_pages, (_, summary))| {
                index_pages.start..summary.index_pages().end.min(index_pages.end + PAGES_AHEAD)
            });
            self.need(id, wider)?;
        }
        let mut part =
            Part { blocks: Vec::with_capacity(summaries.len()), through: Version(u64::MAX) };
        let edition = self.segments[&id].edition;
        for ((after, summary), index_pages) in summaries.iter().zip(windows) {
            let is_cut = index_pages.end < summary.index_pages().end;
            // The entries at or below `after` end within the first page, or at its end.
            let begin = places_in(summary, index_pages.start..index_pages.start + 1);
            let page = self.index_page(id, segment_index, index_pages.start);
            let is_passed = |place| page_entry(page, place as u32).version <= *after;
            let first = bisect(begin.start as usize..begin.end as usize, is_passed) as u32;
            let places = first..places_in(summary, index_pages).end;
            assert!(!places.is_empty(), "{summary:?} of {id} has something above {after}");
            if is_cut {
                part.through = part.through.min(self.entry(id, places.end - 1).version);
            }
            let entries = self.entries(id, places);
            let blocks = entries.map(move |entry| BlockRef::new(id, edition, &entry));
            part.blocks.push((summary.stream, blocks));
        }
        Ok(part)
    }

    /// The block of `stream` in `version`, if it exists and is not trimmed.
    pub(crate) fn block(&self, stream: StreamId, version: Version) -> Found<Option<BlockRef>> {
        let mut blocks = self.blocks_at(version, &[stream])?;
        Ok(blocks.pop().expect("one was asked for"))
    }

    /// For each of `streams`, its block in `version`, if that exists and is not trimmed.
    pub(crate) fn blocks_at(
        &self,
        version: Version,
        streams: &[StreamId],
    ) -> Found<Vec<Option<BlockRef>>> {
        let holder = self.indexed_segments_after(version.minus_saturating(1)).next();
        let Some((id, segment, segment_index)) =
            holder.filter(|_| version <= self.on_disk_through())
        else {
            let resident = streams.iter().map(|of| self.index.resident(*of, version).copied());
            return Ok(resident.collect());
        };
        let summary = |stream: &StreamId| {
            let is_live = version > self.index.trimmed_through(*stream);
            let summary = segment_index.contents.summary(*stream).filter(|_| is_live)?;
            let index_page = segment_index
                .contents
                .page_of_last(&summary, |fence_pointer| fence_pointer.version <= version);
            Some((summary, index_page))
        };
        let summaries: Vec<Option<(StreamSummary, u32)>> = streams.iter().map(summary).collect();
        self.need(
            id,
            summaries.iter().flatten().map(|(_, index_page)| *index_page..index_page + 1),
        )?;
        let found = summaries.into_iter().map(|place| {
            let (summary, index_page) = place?;
            let mut entries = self.entries_in(id, &summary, index_page..index_page + 1);
            let entry = entries.find(|entry| entry.version == version)?;
            Some(BlockRef::new(id, segment.edition, &entry))
        });
        Ok(found.collect())
    }

    /// The entries of `summary` within `index_pages`, which must be in memory.
    fn entries_in(
        &self,
        id: SegmentId,
        summary: &StreamSummary,
        index_pages: Range<u32>,
    ) -> impl Iterator<Item = PageEntry> + '_ {
        self.entries(id, places_in(summary, index_pages))
    }

    /// Whether a block was neither trimmed nor dropped since it was found.
    pub(crate) fn is_retained(&self, stream: StreamId, block: &BlockRef) -> bool {
        if block.version > self.on_disk_through() {
            return self.index.resident(stream, block.version) == Some(block);
        }
        block.version > self.index.trimmed_through(stream)
    }

    /// Whether a block is neither trimmed nor dropped, and is still in the file where it was found.
    pub(crate) fn is_live(&self, stream: StreamId, block: &BlockRef) -> bool {
        self.is_retained(stream, block) && self.has_file_of(block)
    }

    /// Whether the file that a block was found in still holds its segment.
    pub(super) fn has_file_of(&self, block: &BlockRef) -> bool {
        let segment = self.segments.get(&block.segment);
        segment.is_some_and(|segment| segment.edition == block.edition)
    }

    /// The first offset that remains after a trim of `stream` through `through`. `None` if the stream is
    /// unknown, or already trimmed that far.
    pub(super) fn first_offset_after_trim(
        &self,
        stream: StreamId,
        through: Version,
    ) -> Found<Option<Offset>> {
        let Some(entry) = self.index.stream(stream) else { return Ok(None) };
        if through <= entry.trimmed_through() {
            return Ok(None);
        }
        let Some((id, _, summary)) = self.summaries_after(stream, through).next() else {
            return Ok(Some(self.index.first_offset_after_trim(stream, through)));
        };
        let begin = summary.base_offset.max(entry.first_offset());
        let before = self.segments.range(..id).next_back();
        if before.is_some_and(|(_, before)| before.end >= through) {
            return Ok(Some(begin));
        }
        let last = self.last_entry(id, &summary, |entry| entry.version <= through)?;
        Ok(Some(last.map_or(begin, |entry| entry.end_offset().max(begin))))
    }

    /// The version and end offset of the last block at or below `limit` that lies before the seek target
    /// `place`. For blocks that are indexed on disk, [`Place::Bytes`] treats those of one segment as a unit.
    pub(crate) fn last_before(
        &self,
        stream: StreamId,
        place: Place,
        limit: Version,
    ) -> Found<Option<(Version, Offset)>> {
        match place {
            Place::Time(asked) => self.last_before_time(stream, asked, limit),
            Place::Offset(asked) => self.last_before_offset(stream, asked, limit),
            Place::Bytes(kept) => Ok(self.last_trimmable_by_size(stream, kept, limit)),
        }
    }

    /// The block before the first one whose commit time is `asked` or later.
    ///
    /// The search stops at that first block because older times can follow it, if a clock was set back. Going
    /// by those, a retention of one hour could trim records that are one minute old.
    fn last_before_time(
        &self,
        stream: StreamId,
        asked: WallTime,
        limit: Version,
    ) -> Found<Option<(Version, Offset)>> {
        let Some(entry) = self.index.stream(stream) else { return Ok(None) };
        let mut last = None;
        for (id, segment, summary) in self.summaries_after(stream, Version::ZERO) {
            if segment.last.commit_time >= asked {
                let within = self.last_entry(id, &summary, |entry| entry.commit_time < asked)?;
                let within = within.filter(|found| found.version > entry.trimmed_through());
                return Ok(within.map(|found| (found.version, found.end_offset())).or(last));
            }
            last = Some((summary.last, summary.end_offset));
        }
        let is_before = |block: &&BlockRef| block.version <= limit && block.commit_time < asked;
        let resident = entry.after(Version::ZERO).take_while(is_before).last();
        Ok(resident.map(|block| (block.version, block.end_offset())).or(last))
    }

    fn last_before_offset(
        &self,
        stream: StreamId,
        asked: Offset,
        limit: Version,
    ) -> Found<Option<(Version, Offset)>> {
        let Some(entry) = self.index.stream(stream) else { return Ok(None) };
        if let Some(block) = entry.last_before(limit, |block| block.end_offset() <= asked) {
            return Ok(Some((block.version, block.end_offset())));
        }
        for (id, _, summary) in self.summaries_after(stream, Version::ZERO).rev() {
            if summary.end_offset <= asked {
                return Ok(Some((summary.last, summary.end_offset)));
            }
            // Skip these, so that only the summary that contains the offset needs its index pages.
            if summary.base_offset >= asked {
                continue;
            }
            let last = self.last_entry(id, &summary, |entry| entry.end_offset() <= asked)?;
            if let Some(last) = last.filter(|last| last.version > entry.trimmed_through()) {
                return Ok(Some((last.version, last.end_offset())));
            }
        }
        Ok(None)
    }

    /// The last block that may be trimmed if `kept` bytes of the blocks through `limit` must remain.
    fn last_trimmable_by_size(
        &self,
        stream: StreamId,
        kept: u64,
        limit: Version,
    ) -> Option<(Version, Offset)> {
        let entry = self.index.stream(stream)?;
        let hidden: u64 = entry.after(limit).map(|block| u64::from(block.bytes)).sum();
        let mut excess = (entry.bytes() - hidden).saturating_sub(kept);
        let first = entry.first_offset();
        let summaries = self
            .summaries_after(stream, Version::ZERO)
            .map(|(_, _, summary)| (summary.last, summary.end_offset, summary.bytes_from(first)));
        let blocks = entry.after(Version::ZERO).take_while(|block| block.version <= limit);
        let blocks =
            blocks.map(|block| (block.version, block.end_offset(), u64::from(block.bytes)));
        let goes = |(_, _, bytes): &(Version, Offset, u64)| {
            let rest = excess.checked_sub(*bytes);
            excess = rest.unwrap_or(0);
            rest.is_some()
        };
        let last = summaries.chain(blocks).take_while(goes).last();
        last.map(|(version, end_offset, _)| (version, end_offset))
    }

    /// The live, durable blocks of a segment, in file order.
    pub(crate) fn blocks_of(&self, id: SegmentId) -> Found<Vec<(StreamId, BlockRef)>> {
        let Some(segment) = self.segments.get(&id) else { return Ok(Vec::new()) };
        let mut blocks = Vec::new();
        if let Some(segment_index) = segment.segment_index.as_ref().filter(|_| id <= self.on_disk.0)
        {
            self.need(id, core::iter::once(0..segment_index.contents.page_count()))?;
            for entry in self.entries(id, 0..segment_index.contents.entry_count()) {
                if entry.version > self.index.trimmed_through(entry.stream) {
                    let block = BlockRef::new(id, segment.edition, &entry);
                    blocks.push((entry.stream, block));
                }
            }
        } else {
            for stream in &segment.streams {
                let within = self.index.stream(*stream).into_iter().flat_map(|of| of.within(id));
                let durable = within.take_while(|block| block.version <= self.durable);
                blocks.extend(durable.map(|block| (*stream, *block)));
            }
        }
        blocks.sort_unstable_by_key(|(_, block)| block.at);
        Ok(blocks)
    }

    /// All segments, oldest first.
    pub(crate) fn segment_ids(&self) -> impl Iterator<Item = SegmentId> {
        self.segments.keys().copied()
    }

    /// The first segment from `id` on.
    pub(crate) fn segment_from(&self, id: SegmentId) -> Option<SegmentId> {
        self.segments.range(id..).next().map(|(id, _)| *id)
    }

    /// The last version of a segment that no epoch has dropped.
    pub(crate) fn end_of_segment(&self, id: SegmentId) -> Option<Version> {
        self.segments.get(&id).map(|segment| segment.end)
    }

    /// All index pages of a segment, cached or not, so that the scrub reads them from disk. `None` if the
    /// segment is not indexed on disk, or has no durable index pages.
    pub(crate) fn all_index_pages(&self, id: SegmentId) -> Option<Missing> {
        let segment_index =
            self.segments.get(&id)?.segment_index.as_ref().filter(|_| id <= self.on_disk.0)?;
        let count = segment_index.contents.page_count();
        (count > 0 && segment_index.index_pages.is_none()).then(|| Missing {
            segment: id,
            index_pages: core::iter::once(0..count).collect(),
            present: Vec::new(),
        })
    }

    /// The last entry of `summary` that satisfies `is_before`, which must hold for a prefix of the entries.
    fn last_entry(
        &self,
        id: SegmentId,
        summary: &StreamSummary,
        is_before: impl Fn(&PageEntry) -> bool,
    ) -> Found<Option<PageEntry>> {
        let segment_index =
            self.segments[&id].segment_index.as_ref().expect("a segment indexed on disk is sealed");
        // A fence pointer lacks its entry's record count, so assume one record. The page's real first entry
        // may then fail `is_before`, and the result is in the previous page.
        let index_page = segment_index.contents.page_of_last(summary, |fence_pointer| {
            is_before(&PageEntry {
                stream: summary.stream,
                version: fence_pointer.version,
                commit_time: fence_pointer.commit_time,
                base_offset: fence_pointer.base_offset,
                record_count: 1,
                offset: 0,
                bytes: 0,
                checksum: 0,
            })
        });
        let index_pages =
            index_page.saturating_sub(1).max(summary.index_pages().start)..index_page + 1;
        self.need(id, core::iter::once(index_pages.clone()))?;
        let last = self.entries_in(id, summary, index_pages).take_while(is_before).last();
        Ok(last)
    }
}

/// The entry numbers of `summary` that lie within `index_pages`.
fn places_in(summary: &StreamSummary, index_pages: Range<u32>) -> Range<u32> {
    let size = PAGE_ENTRIES as u32;
    summary.entries.start.max(index_pages.start * size)
        ..summary.entries.end.min(index_pages.end * size)
}
