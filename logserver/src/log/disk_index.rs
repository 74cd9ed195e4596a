//! What is asked of filed blocks: those of sealed segments whose places are on the disk alone.
//!
//! ```text
//! segments   [ g1: contents ][ g2: contents ][ g3: contents ] | [ g4 ][ g5, active ]
//!              filed: a chapter for each stream, and leaves   |  places in memory: see `index`
//!                                                             ^ filed through
//! question -> chapters -> which leaves? -- in the cache --> answer
//!                               `-- not --> Missing -> Log::look_up -> LogEvent::LookedUp -> asked again
//! ```
//!
//! A question is answered whole or not at all: who hears of [`Missing`] has the leaves read and asks again.
//! What was read for a question is in the cache when it is asked again, so one reading is always enough.
//! Filed blocks are committed (see `segments`), so nothing but a trim ever takes one away.

use core::ops::Range;

use bytes::Bytes;
use common::message::Place;
use common::{Offset, SegmentId, StreamId, Version, WallTime};

use super::Log;
use super::index::BlockRef;
use super::segments::{Segment, Shelf};
use crate::format::contents::{PAGE_ENTRIES, PageEntry, StreamSummary, page_entry};
use crate::format::rows::bisect;

/// Chapters that are looked for in one go, about.
pub(super) const LOOKUPS_MAX: usize = if cfg!(test) { 40 } else { 20_000 };
/// Leaves of a chapter that are read beyond those that an answer needs.
const PAGES_AHEAD: u32 = 16;

/// Leaves that have to be read before a question can be answered: all of one segment.
#[derive(Clone, PartialEq, Eq, Debug)]
#[must_use]
pub(crate) struct Missing {
    pub(super) segment: SegmentId,
    /// Ascending and apart.
    pub(super) index_pages: Vec<Range<u32>>,
    /// Those that the question needs as well, and that are in memory: they must not make room for the others.
    pub(super) present: Vec<(u32, Bytes)>,
}

/// An answer, or what is missing for it.
pub(crate) type Found<T> = Result<T, Missing>;

/// Filed blocks of some streams, all of one segment.
#[derive(Clone, Debug)]
pub(crate) struct Part<Blocks> {
    /// Of each stream ascending; looked up as they are taken, since an answer has room for few.
    pub(crate) blocks: Vec<(StreamId, Blocks)>,
    /// Nothing else of the streams is at or below.
    pub(crate) through: Version,
}

impl Log {
    /// Blocks at or below are filed.
    pub(crate) const fn on_disk_through(&self) -> Version {
        self.on_disk.1
    }

    /// The filed segments that hold something above `after`, oldest first.
    pub(super) fn on_disk_after_it(
        &self,
        after: Version,
    ) -> impl DoubleEndedIterator<Item = (SegmentId, &Segment, &Shelf)> + Clone {
        let last = self.on_disk.0.0 as usize;
        let oldest = self.segments.keys().next().map_or(last, |id| id.0 as usize);
        let from = |id| self.segments.range(SegmentId(id as u64)..=self.on_disk.0);
        // Their ends ascend. Most ask for what is behind all of them.
        let is_before = |id| from(id).next().is_some_and(|(_, segment)| segment.end <= after);
        let first = if is_before(last) { last + 1 } else { bisect(oldest..last, is_before) };
        let behind = (first <= last).then(|| from(first));
        behind
            .into_iter()
            .flatten()
            .map(|(id, of)| (*id, of, of.shelf.as_ref().expect("a filed segment is sealed")))
    }

    /// What a stream has in filed segments that may hold something above `after`, and is not trimmed.
    pub(super) fn summaries_after(
        &self,
        stream: StreamId,
        after: Version,
    ) -> impl DoubleEndedIterator<Item = (SegmentId, &Segment, StreamSummary)> + Clone {
        let after = after.max(self.index.trimmed_through(stream));
        self.on_disk_after_it(after).filter_map(move |(id, segment, shelf)| {
            let summary = shelf.contents.summary(stream).filter(|summary| summary.last > after)?;
            Some((id, segment, summary))
        })
    }

    /// Whether any of the streams has a filed block above `after`; or there is much to look through.
    pub(crate) fn has_on_disk_after(&self, streams: &[StreamId], after: Version) -> bool {
        self.on_disk_after_it(after).enumerate().any(|(count, (_, _, shelf))| {
            let is_much = count * streams.len() > LOOKUPS_MAX;
            is_much || self.summaries_of(shelf, streams, after).next().is_some()
        })
    }

    /// What streams have in a segment above `after`, and not trimmed; each with where that begins.
    fn summaries_of<'a>(
        &'a self,
        shelf: &'a Shelf,
        streams: &'a [StreamId],
        after: Version,
    ) -> impl Iterator<Item = (Version, StreamSummary)> + 'a {
        let summaries = streams.iter().filter_map(|stream| shelf.contents.summary(*stream));
        let summaries = summaries
            .map(move |summary| (after.max(self.index.trimmed_through(summary.stream)), summary));
        summaries.filter(|(after, summary)| summary.last > *after)
    }

    /// Filed blocks of the streams above `after`: of the first segment that has any, about `bytes_max` of
    /// them; none when there was much to look through. `None` when all blocks above `after` have their places
    /// in memory.
    pub(crate) fn on_disk_after(
        &self,
        streams: &[StreamId],
        after: Version,
        bytes_max: u64,
    ) -> Found<Option<Part<impl Iterator<Item = BlockRef>>>> {
        let behind = self.on_disk_after_it(after);
        let mut through = after;
        for (count, (id, segment, shelf)) in behind.enumerate() {
            if count * streams.len() > LOOKUPS_MAX {
                return Ok(Some(Part { blocks: Vec::new(), through }));
            }
            through = segment.end;
            let summaries: Vec<_> = self.summaries_of(shelf, streams, after).collect();
            if !summaries.is_empty() {
                let part = self.part(id, shelf, &summaries, bytes_max)?;
                let through = part.through.min(through);
                return Ok(Some(Part { through, ..part }));
            }
        }
        Ok(None)
    }

    /// The blocks of chapters above the version that goes with each, as far as `bytes_max` may reach.
    fn part(
        &self,
        id: SegmentId,
        shelf: &Shelf,
        summaries: &[(Version, StreamSummary)],
        bytes_max: u64,
    ) -> Found<Part<impl Iterator<Item = BlockRef> + use<'_>>> {
        let bytes: u64 = summaries.iter().map(|(_, summary)| summary.bytes).sum();
        let windows = summaries.iter().map(|(after, summary)| {
            let first = shelf
                .contents
                .page_of_last(summary, |fence_pointer| fence_pointer.version <= *after);
            let left = summary.index_pages().end - first;
            // The first one may end with `after`: two have something behind it.
            let share = u128::from(left) * u128::from(bytes_max) / u128::from(bytes.max(1));
            first..first + left.min(2 + u32::try_from(share).unwrap_or(left))
        });
        let windows: Vec<Range<u32>> = windows.collect();
        if self.need(id, windows.iter().cloned()).is_err() {
            // Whoever reads on will ask for the next ones: one read serves several answers.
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
            // What was passed ends in the first leaf, or with it.
            let begin = places_in(summary, index_pages.start..index_pages.start + 1);
            let page = self.index_page(id, shelf, index_pages.start);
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

    /// The block of `stream` in `version`, if it is there and not trimmed.
    pub(crate) fn block(&self, stream: StreamId, version: Version) -> Found<Option<BlockRef>> {
        let mut blocks = self.blocks_at(version, &[stream])?;
        Ok(blocks.pop().expect("one was asked for"))
    }

    /// The blocks of some streams in one version, each if it is there and not trimmed.
    pub(crate) fn blocks_at(
        &self,
        version: Version,
        streams: &[StreamId],
    ) -> Found<Vec<Option<BlockRef>>> {
        let holder = self.on_disk_after_it(version.minus_saturating(1)).next();
        let Some((id, segment, shelf)) = holder.filter(|_| version <= self.on_disk_through())
        else {
            let resident = streams.iter().map(|of| self.index.resident(*of, version).copied());
            return Ok(resident.collect());
        };
        let summary = |stream: &StreamId| {
            let is_live = version > self.index.trimmed_through(*stream);
            let summary = shelf.contents.summary(*stream).filter(|_| is_live)?;
            let index_page = shelf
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

    /// The entries of a chapter that lie in some leaves, which are in memory.
    fn entries_in(
        &self,
        id: SegmentId,
        summary: &StreamSummary,
        index_pages: Range<u32>,
    ) -> impl Iterator<Item = PageEntry> + '_ {
        self.entries(id, places_in(summary, index_pages))
    }

    /// Whether a block was neither trimmed nor dropped since it was found.
    pub(crate) fn is_left(&self, stream: StreamId, block: &BlockRef) -> bool {
        if block.version > self.on_disk_through() {
            return self.index.resident(stream, block.version) == Some(block);
        }
        block.version > self.index.trimmed_through(stream)
    }

    /// Whether it also lies where it was found.
    pub(crate) fn is_live(&self, stream: StreamId, block: &BlockRef) -> bool {
        self.is_left(stream, block) && self.has_file_of(block)
    }

    /// Whether the file that a block was found in still holds its segment.
    pub(super) fn has_file_of(&self, block: &BlockRef) -> bool {
        let segment = self.segments.get(&block.segment);
        segment.is_some_and(|segment| segment.edition == block.edition)
    }

    /// The first offset that a trim of `stream` through `through` leaves; `None` when it trims nothing.
    pub(super) fn offset_behind(
        &self,
        stream: StreamId,
        through: Version,
    ) -> Found<Option<Offset>> {
        let Some(entry) = self.index.stream(stream) else { return Ok(None) };
        if through <= entry.trimmed_through() {
            return Ok(None);
        }
        let Some((id, _, summary)) = self.summaries_after(stream, through).next() else {
            return Ok(Some(self.index.offset_behind(stream, through)));
        };
        let begin = summary.base_offset.max(entry.first_offset());
        let before = self.segments.range(..id).next_back();
        if before.is_some_and(|(_, before)| before.end >= through) {
            return Ok(Some(begin));
        }
        let last = self.last_entry(id, &summary, |entry| entry.version <= through)?;
        Ok(Some(last.map_or(begin, |entry| entry.end_offset().max(begin))))
    }

    /// The version of the last block at or below `limit` that lies before the place, and the offset behind
    /// it. Of filed blocks, [`Place::Bytes`] takes a segment's together.
    pub(crate) fn last_before(
        &self,
        stream: StreamId,
        place: Place,
        limit: Version,
    ) -> Found<Option<(Version, Offset)>> {
        match place {
            Place::Time(asked) => self.last_before_time(stream, asked, limit),
            Place::Offset(asked) => self.last_before_offset(stream, asked, limit),
            Place::Bytes(kept) => Ok(self.behind_excess(stream, kept, limit)),
        }
    }

    /// The last one before the first that has this time or a later one. Where a clock was set back, older
    /// times come again behind that: by them an hour's retention would take what is a minute old.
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
            // So one chapter is looked into at most: the one that the place lies in.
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

    /// The last block that may go if `kept` bytes of those up to `limit` are to stay.
    fn behind_excess(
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

    /// The durable blocks of a segment that are live, in the order of the file.
    pub(crate) fn blocks_of(&self, id: SegmentId) -> Found<Vec<(StreamId, BlockRef)>> {
        let Some(segment) = self.segments.get(&id) else { return Ok(Vec::new()) };
        let mut blocks = Vec::new();
        if let Some(shelf) = segment.shelf.as_ref().filter(|_| id <= self.on_disk.0) {
            self.need(id, core::iter::once(0..shelf.contents.page_count()))?;
            for entry in self.entries(id, 0..shelf.contents.entry_count()) {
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

    /// All leaves of a segment, to be read again; `None` if it has none.
    pub(crate) fn all_index_pages(&self, id: SegmentId) -> Option<Missing> {
        let shelf = self.segments.get(&id)?.shelf.as_ref().filter(|_| id <= self.on_disk.0)?;
        let count = shelf.contents.page_count();
        (count > 0 && shelf.index_pages.is_none()).then(|| Missing {
            segment: id,
            index_pages: core::iter::once(0..count).collect(),
            present: Vec::new(),
        })
    }

    /// The last entry of a chapter for which `is_before` says yes: it does up to some entry.
    fn last_entry(
        &self,
        id: SegmentId,
        summary: &StreamSummary,
        is_before: impl Fn(&PageEntry) -> bool,
    ) -> Found<Option<PageEntry>> {
        let shelf = self.segments[&id].shelf.as_ref().expect("a filed segment is sealed");
        // A heading is an entry but for its length. So a leaf may be taken whose first entry is too long
        // already: then the leaf before it has the answer.
        let index_page = shelf.contents.page_of_last(summary, |fence_pointer| {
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

/// The entries of a chapter that lie in some leaves.
fn places_in(summary: &StreamSummary, index_pages: Range<u32>) -> Range<u32> {
    let size = PAGE_ENTRIES as u32;
    summary.entries.start.max(index_pages.start * size)
        ..summary.entries.end.min(index_pages.end * size)
}
