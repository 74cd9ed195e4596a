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
//! retries. One lookup for each segment is enough, because the pages that it needs are still cached at the
//! retry. Blocks that are indexed on disk are committed (see `segments`), so only a trim can remove them.
//!
//! History files are always indexed on disk. A query searches one *series* for each stream: the history files
//! of its move if they have its next block, and otherwise the log.

use core::ops::Range;
use std::borrow::Cow;
use std::collections::BTreeMap;

use common::message::Place;
use common::{Offset, SegmentId, StreamId, Version, WallTime};

use super::Store;
use crate::format::contents::{PAGE_ENTRIES, PageEntry, StreamSummary, page_entry};
use crate::format::history::Series;
use crate::format::rows::bisect;
use crate::log::Edition;
use crate::log::index::BlockRef;
use crate::log::lookup::HeldPage;
use crate::log::segments::{Segment, SegmentIndex};

/// The approximate limit on the stream summaries that one query searches for.
pub(super) const LOOKUPS_MAX: usize = if cfg!(test) { 40 } else { 20_000 };
/// Read-ahead: the index pages of a stream that are read beyond those that a query needs.
const PAGES_AHEAD: u32 = 16;

/// The index pages that must be read before a query can succeed. All belong to one segment.
#[derive(Clone, PartialEq, Eq, Debug)]
#[must_use]
pub(crate) struct Missing {
    pub(in crate::log) segment: SegmentId,
    /// Ascending and disjoint.
    pub(in crate::log) index_pages: Vec<Range<u32>>,
    /// Cached pages that the query also needs. They are held here so that the new pages cannot evict them.
    pub(in crate::log) present: Vec<HeldPage>,
}

/// The result of a query, or the index pages that it lacks.
pub(crate) type Found<T> = Result<T, Missing>;

/// The next blocks of some streams, from at most one segment of each series.
#[derive(Clone, Debug)]
pub(crate) struct Part<Blocks> {
    /// Ascending within each stream. They are decoded lazily, because a response may have room for only a
    /// few.
    pub(crate) blocks: Vec<(StreamId, Blocks)>,
    /// The streams whose next blocks are indexed in memory. The caller adds those.
    pub(crate) resident: Vec<StreamId>,
    /// The result is complete for all streams of the query through this version.
    pub(crate) through: Version,
}

/// The index pages that hold a stream's next blocks in one segment.
struct Window {
    segment: SegmentId,
    after: Version,
    summary: StreamSummary,
    index_pages: Range<u32>,
}

impl Store {
    /// Blocks at or below this version are indexed on disk.
    pub(in crate::log) const fn on_disk_through(&self) -> Version {
        self.on_disk.1
    }

    /// The segments of a series that are indexed on disk and end above `after`, oldest first.
    pub(super) fn indexed_segments_after(
        &self,
        series: Series,
        after: Version,
    ) -> impl DoubleEndedIterator<Item = (SegmentId, &Segment, &SegmentIndex)> + Clone {
        let (segments, ids) = match series {
            Series::LOG => (&self.segments.log, SegmentId::ZERO..=self.on_disk.0),
            _ => (&self.segments.history, series.ids()),
        };
        let mut all = segments.range(ids);
        // Segment ends ascend. Check the last one first, because most queries start after all of them.
        let last = all.next_back().filter(|(_, last)| last.end > after).map(|(id, _)| *id);
        let later = last.map(|last| {
            let from = |id| segments.range(SegmentId(id as u64)..=last);
            let is_before = |id| from(id).next().is_some_and(|(_, segment)| segment.end <= after);
            let oldest = all.next().map_or(last, |(id, _)| *id);
            from(bisect(oldest.0 as usize..last.0 as usize, is_before))
        });
        later.into_iter().flatten().map(|(id, of)| {
            (*id, of, of.segment_index.as_ref().expect("a segment indexed on disk is sealed"))
        })
    }

    /// The summaries of `stream` in one series that have untrimmed blocks above `after`, oldest first.
    pub(super) fn summaries_in(
        &self,
        series: Series,
        stream: StreamId,
        after: Version,
    ) -> impl DoubleEndedIterator<Item = (SegmentId, &Segment, StreamSummary)> + Clone {
        let after = after.max(self.index_of(series).trimmed_through(stream));
        self.indexed_segments_after(series, after).filter_map(
            move |(id, segment, segment_index)| {
                let summary = segment_index
                    .contents
                    .summary(stream)
                    .filter(|summary| summary.last > after)?;
                Some((id, segment, summary))
            },
        )
    }

    /// Like [`Store::summaries_in`], for the stream's history and then for the log.
    fn summaries_after(
        &self,
        stream: StreamId,
        after: Version,
    ) -> impl DoubleEndedIterator<Item = (SegmentId, &Segment, StreamSummary)> + Clone {
        let history = Some(self.series_after(stream, after)).filter(|of| *of != Series::LOG);
        let all = history.into_iter().chain([Series::LOG]);
        all.flat_map(move |series| self.summaries_in(series, stream, after))
    }

    /// Groups the streams by the series that has their first block above `after`.
    pub(super) fn by_series<'a>(
        &self,
        streams: &'a [StreamId],
        after: Version,
    ) -> impl Iterator<Item = (Series, Cow<'a, [StreamId]>)> + use<'a> {
        let is_all_in_log = after >= self.history.newest;
        let mut groups = BTreeMap::<Series, Vec<StreamId>>::new();
        for stream in streams.iter().filter(|_| !is_all_in_log) {
            groups.entry(self.series_after(*stream, after)).or_default().push(*stream);
        }
        let all = is_all_in_log.then_some((Series::LOG, Cow::Borrowed(streams)));
        all.into_iter().chain(groups.into_iter().map(|(series, of)| (series, Cow::Owned(of))))
    }

    /// Whether any of the streams has a block above `after` that is indexed on disk. Also true if the search
    /// exceeds `LOOKUPS_MAX`.
    pub(crate) fn has_on_disk_after(&self, streams: &[StreamId], after: Version) -> bool {
        self.by_series(streams, after)
            .any(|(series, streams)| self.next_segment_of(series, &streams, after).is_some())
    }

    /// The first segment of a series with live blocks of the streams above `after`, and its end. If the
    /// search exceeds `LOOKUPS_MAX`, only the version that it has reached.
    fn next_segment_of(
        &self,
        series: Series,
        streams: &[StreamId],
        after: Version,
    ) -> Option<(Option<SegmentId>, Version)> {
        let mut through = after;
        for (count, (id, segment, _)) in self.indexed_segments_after(series, after).enumerate() {
            if count * streams.len() > LOOKUPS_MAX {
                return Some((None, through));
            }
            through = segment.end;
            if self.summaries_of(id, streams, after).next().is_some() {
                return Some((Some(id), through));
            }
        }
        None
    }

    /// The summaries of `streams` in one segment that have untrimmed blocks above `after`. Each is paired
    /// with the higher of `after` and the stream's trim.
    fn summaries_of<'a>(
        &'a self,
        id: SegmentId,
        streams: &'a [StreamId],
        after: Version,
    ) -> impl Iterator<Item = (Version, StreamSummary)> + 'a {
        let contents = &self.segment_index(id).contents;
        let summaries = streams.iter().filter_map(|stream| contents.summary(*stream));
        let summaries =
            summaries.map(move |summary| (after.max(self.live_after(id, summary.stream)), summary));
        summaries.filter(|(after, summary)| summary.last > *after)
    }

    /// About `bytes_max` of the streams' blocks above `after`, from the first segment of each series that
    /// has any. Returns `None` if all their blocks above `after` are indexed in memory.
    pub(crate) fn on_disk_after(
        &self,
        streams: &[StreamId],
        after: Version,
        bytes_max: u64,
    ) -> Found<Option<Part<impl Iterator<Item = BlockRef>>>> {
        let (mut windows, mut in_memory, mut through) = (Vec::new(), None, Version::MAX);
        for (series, streams) in self.by_series(streams, after) {
            let Some((segment, end)) = self.next_segment_of(series, &streams, after) else {
                assert_eq!(series, Series::LOG, "a history has blocks above {after}");
                in_memory = Some(streams);
                continue;
            };
            through = through.min(end);
            windows.extend(
                segment.iter().flat_map(|id| self.windows(*id, &streams, after, bytes_max)),
            );
        }
        if through == Version::MAX {
            return Ok(None);
        }
        if self.need(windows.iter().map(|of| (of.segment, of.index_pages.clone()))).is_err() {
            // Read ahead for a consumer that continues, so that one read serves several responses.
            self.need(windows.iter().map(|Window { segment, summary, index_pages, .. }| {
                let end = summary.index_pages().end.min(index_pages.end + PAGES_AHEAD);
                (*segment, index_pages.start..end)
            }))?;
        }
        let resident = in_memory.map(Cow::into_owned).unwrap_or_default();
        let mut part = Part { blocks: Vec::with_capacity(windows.len()), resident, through };
        for Window { segment: id, after, summary, index_pages } in windows {
            let is_cut = index_pages.end < summary.index_pages().end;
            // The entries at or below `after` end within the first page, or at its end.
            let begin = places_in(&summary, index_pages.start..index_pages.start + 1);
            let page = self.index_page(id, self.segment_index(id), index_pages.start);
            let is_passed = |place| page_entry(page, place as u32).version <= after;
            let first = bisect(begin.start as usize..begin.end as usize, is_passed) as u32;
            let places = first..places_in(&summary, index_pages).end;
            assert!(!places.is_empty(), "{summary:?} of {id} has something above {after}");
            if is_cut {
                part.through = part.through.min(self.entry(id, places.end - 1).version);
            }
            let (entries, edition) = (self.entries(id, places), self.segments[&id].edition);
            let blocks = entries.map(move |entry| BlockRef::new(id, edition, &entry));
            part.blocks.push((summary.stream, blocks));
        }
        Ok(Some(part))
    }

    /// The pages of one segment for about `bytes_max` of the streams' blocks above `after`.
    fn windows(
        &self,
        segment: SegmentId,
        streams: &[StreamId],
        after: Version,
        bytes_max: u64,
    ) -> impl Iterator<Item = Window> {
        let contents = &self.segment_index(segment).contents;
        let summaries = Vec::from_iter(self.summaries_of(segment, streams, after));
        let bytes: u64 = summaries.iter().map(|(_, summary)| summary.bytes).sum();
        summaries.into_iter().map(move |(after, summary)| {
            let first =
                contents.page_of_last(&summary, |fence_pointer| fence_pointer.version <= after);
            let left = summary.index_pages().end - first;
            // Take at least two pages: the first may end at `after`, and then only the second has new blocks.
            let share = u128::from(left) * u128::from(bytes_max) / u128::from(bytes.max(1));
            let index_pages = first..first + left.min(2 + u32::try_from(share).unwrap_or(left));
            Window { segment, after, summary, index_pages }
        })
    }

    /// The in-memory part of the index of a sealed segment.
    pub(in crate::log) fn segment_index(&self, id: SegmentId) -> &SegmentIndex {
        self.segments[&id].segment_index.as_ref().expect("a segment indexed on disk is sealed")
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
        let before = version.minus_saturating(1);
        let place = |stream: &StreamId| {
            let series = self.series_after(*stream, before);
            let (id, _, segment_index) = self.indexed_segments_after(series, before).next()?;
            let is_live = version > self.live_after(id, *stream);
            let summary = segment_index.contents.summary(*stream).filter(|_| is_live)?;
            let index_page = segment_index
                .contents
                .page_of_last(&summary, |fence_pointer| fence_pointer.version <= version);
            Some((id, summary, index_page..index_page + 1))
        };
        let places = Vec::from_iter(streams.iter().map(place));
        self.need(places.iter().flatten().map(|(id, _, index_pages)| (*id, index_pages.clone())))?;
        let found = streams.iter().zip(places).map(|(stream, place)| {
            let Some((id, summary, index_pages)) = place else {
                return self.index.resident(*stream, version).copied();
            };
            let mut entries = self.entries_in(id, &summary, index_pages);
            let entry = entries.find(|entry| entry.version == version)?;
            Some(BlockRef::new(id, self.segments[&id].edition, &entry))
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
        if !block.segment.is_history() && block.version > self.on_disk_through() {
            return self.index.resident(stream, block.version) == Some(block);
        }
        block.version > self.live_after(block.segment, stream)
    }

    /// Whether a block is neither trimmed nor dropped, and is still in the file where it was found.
    pub(crate) fn is_live(&self, stream: StreamId, block: &BlockRef) -> bool {
        self.is_retained(stream, block) && self.has_file_of(block)
    }

    /// Whether the file that a block was found in still holds its segment.
    pub(in crate::log) fn has_file_of(&self, block: &BlockRef) -> bool {
        self.has_edition(block.segment, block.edition)
    }

    pub(in crate::log) fn has_edition(&self, id: SegmentId, edition: Edition) -> bool {
        self.segments.get(&id).is_some_and(|segment| segment.edition == edition)
    }

    /// The first offset that remains after a trim of `stream` through `through`. `None` if the stream is
    /// unknown, or already trimmed that far.
    pub(in crate::log) fn first_offset_after_trim(
        &self,
        stream: StreamId,
        through: Version,
    ) -> Found<Option<Offset>> {
        let Some(entry) = self.oldest_part(stream) else { return Ok(None) };
        if through <= entry.trimmed_through() {
            return Ok(None);
        }
        let Some((id, _, summary)) = self.summaries_after(stream, through).next() else {
            return Ok(Some(self.index.first_offset_after_trim(stream, through)));
        };
        let begin = summary.base_offset.max(entry.first_offset());
        let before = self.segments.log.range(..id).next_back().filter(|_| !id.is_history());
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
                let within = within.filter(|found| found.version > self.live_after(id, stream));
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
            if let Some(last) = last.filter(|last| last.version > self.live_after(id, stream)) {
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
        let mut excess = (self.stream_bytes(stream) - hidden).saturating_sub(kept);
        let first = self.oldest_part(stream)?.first_offset();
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
    pub(crate) fn blocks_of(
        &self,
        id: SegmentId,
        durable: Version,
    ) -> Found<Vec<(StreamId, BlockRef)>> {
        let Some(segment) = self.segments.get(&id) else { return Ok(Vec::new()) };
        let mut blocks = Vec::new();
        if let Some(segment_index) =
            segment.segment_index.as_ref().filter(|_| self.is_indexed_on_disk(id))
        {
            self.need(core::iter::once((id, 0..segment_index.contents.page_count())))?;
            for entry in self.entries(id, 0..segment_index.contents.entry_count()) {
                if entry.version > self.live_after(id, entry.stream) {
                    let block = BlockRef::new(id, segment.edition, &entry);
                    blocks.push((entry.stream, block));
                }
            }
        } else {
            for stream in &segment.streams {
                let within = self.index.blocks_within(*stream, id);
                let durable = within.take_while(|block| block.version <= durable);
                blocks.extend(durable.map(|block| (*stream, *block)));
            }
        }
        blocks.sort_unstable_by_key(|(_, block)| block.at);
        Ok(blocks)
    }

    /// All segments, oldest first, and then the history files.
    pub(crate) fn segment_ids(&self) -> impl Iterator<Item = SegmentId> {
        self.segments.starting_at(SegmentId::ZERO).map(|(id, _)| id)
    }

    /// The first segment from `id` on.
    pub(crate) fn segment_from(&self, id: SegmentId) -> Option<SegmentId> {
        self.segments.starting_at(id).next().map(|(id, _)| id)
    }

    /// The last version of a segment that no epoch has dropped.
    pub(crate) fn end_of_segment(&self, id: SegmentId) -> Option<Version> {
        self.segments.get(&id).map(|segment| segment.end)
    }

    /// All index pages of a segment, cached or not, so that the scrub reads them from disk. `None` if the
    /// segment is not indexed on disk, or has no durable index pages.
    pub(crate) fn all_index_pages(&self, id: SegmentId) -> Option<Missing> {
        let segment_index = self
            .segments
            .get(&id)?
            .segment_index
            .as_ref()
            .filter(|_| self.is_indexed_on_disk(id))?;
        let count = segment_index.contents.page_count();
        (count > 0 && segment_index.index_pages.is_none()).then(|| Missing {
            segment: id,
            index_pages: core::iter::once(0..count).collect(),
            present: Vec::new(),
        })
    }

    /// The last entry of `summary` that satisfies `is_before`, which must hold for a prefix of the entries.
    pub(in crate::log) fn last_entry(
        &self,
        id: SegmentId,
        summary: &StreamSummary,
        is_before: impl Fn(&PageEntry) -> bool,
    ) -> Found<Option<PageEntry>> {
        let segment_index = self.segment_index(id);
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
        self.need(core::iter::once((id, index_pages.clone())))?;
        let last = self.entries_in(id, summary, index_pages).take_while(is_before).last();
        Ok(last)
    }

    /// Whether a segment is indexed on disk.
    pub(in crate::log) fn is_indexed_on_disk(&self, id: SegmentId) -> bool {
        id <= self.on_disk.0 || id.is_history()
    }
}

/// The entry numbers of `summary` that lie within `index_pages`.
fn places_in(summary: &StreamSummary, index_pages: Range<u32>) -> Range<u32> {
    let size = PAGE_ENTRIES as u32;
    summary.entries.start.max(index_pages.start * size)
        ..summary.entries.end.min(index_pages.end * size)
}
