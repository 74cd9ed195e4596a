//! The block index of a sealed segment: a small part that stays in memory, and pages that are read on demand.
//!
//! An *index page* has one entry for each block, ordered by stream and then version. The *contents* are
//! stored in the footer and stay in memory. They have a *summary* of each stream, and for each index page a
//! *fence pointer*, which describes the page's first entry.
//!
//! ```text
//! summaries       s16 blocks 0..90, through v80 ..   s17 blocks 90..95 ..    one row per stream
//! fence pointers  page 0 begins with v10 ..   page 1 with v70 ..             one row per index page
//!
//! index page      | head (40) | entries (52 each) |                          one page, after the footer
//! ```
//!
//! ```text
//! head                                      entry: one block
//! off size field                            off size field
//!   0   4  magic            "MRLF"            0   8  stream
//!   4   4  checksum         over 8..4096      8   8  version
//!   8   2  format version   FORMAT           16   8  commit time
//!  10   2  entries          count            24   8  base offset     of the first record
//!  12   4  number           of the page      32   8  offset          of the body in the file
//!  16   8  node                              40   4  record count
//!  24   8  segment                           44   4  bytes           of the body
//!  32   4  contents         checksum          48   4  checksum        of the body
//!  36   4  zero
//!
//! summary:       stream | cumulative entry count | last version | end offset | records | bytes   see `rows`
//! fence pointer: version | commit time | base offset, of an index page's first entry
//! ```
//!
//! A fence pointer's commit time is the maximum over its stream's entries so far. Even if a clock was set
//! back, no earlier entry of that stream in the segment has a later time.
//!
//! Each index page stores the checksum of its contents. After a crash, a segment may be sealed again with
//! fewer live blocks, and the checksum rejects the pages that the earlier sealing left in the file.
//!
//! The index lists only the blocks that were live when the segment was sealed. Later trims do not change it,
//! so the offsets that a stream's summary covers have no gaps (I12).

use core::ops::Range;

use bytes::Bytes;
use common::disk::PAGE_BYTES;
use common::{NodeId, Offset, SegmentId, StreamId, Version, WallTime};
use zerocopy::little_endian::{U16, U32, U64};
use zerocopy::{FromBytes, Immutable, IntoBytes, KnownLayout, Unaligned};

use super::flaw::{check, read, seal};
use super::frame::{BlockEntry, FrameHeader};
use super::rows::{Rows, bisect};
use super::segment::{FORMAT, SegmentError};
#[doc(hidden)]
pub use crate::released::contents::*;

const INDEX_PAGE_MAGIC: [u8; 4] = *b"MRLF";
const INDEX_PAGE_HEAD_BYTES: usize = size_of::<RawIndexPage>();
const ENTRY_BYTES: usize = size_of::<RawEntry>();
/// The entries in an index page. Only a segment's last page may have fewer.
pub const PAGE_ENTRIES: usize = (PAGE_BYTES as usize - INDEX_PAGE_HEAD_BYTES) / ENTRY_BYTES;

const _: () = assert!(INDEX_PAGE_HEAD_BYTES == 40 && ENTRY_BYTES == 52, "as drawn above");

// The columns of a stream summary.
const STREAM: usize = 0;
const ENTRIES_END: usize = 1;
const LAST: usize = 2;
const END_OFFSET: usize = 3;
const RECORDS: usize = 4;
const BYTES: usize = 5;

/// An entry of an index page, which describes one block.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub struct PageEntry {
    /// The stream.
    pub stream: StreamId,
    /// The frame's version.
    pub version: Version,
    /// When the sequencer issued the version.
    pub commit_time: WallTime,
    /// The offset of its first record.
    pub base_offset: Offset,
    /// The number of records.
    pub record_count: u32,
    /// Where the body lies in the file, in bytes.
    pub offset: u64,
    /// Bytes of the body.
    pub bytes: u32,
    /// crc32c of the body.
    pub checksum: u32,
}

/// Summarises one stream's blocks in a sealed segment.
#[derive(Clone, PartialEq, Eq, Hash, Debug)]
pub struct StreamSummary {
    /// The stream.
    pub stream: StreamId,
    /// The range of the segment's index entries that belong to the stream.
    pub entries: Range<u32>,
    /// The version of its last block.
    pub last: Version,
    /// The offset of its first record.
    pub base_offset: Offset,
    /// The offset after its last record.
    pub end_offset: Offset,
    /// Bytes of its bodies.
    pub bytes: u64,
}

/// Describes the first entry of an index page, so that a lookup can choose the page without reading it.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub struct FencePointer {
    /// Its version.
    pub version: Version,
    /// The latest commit time of its stream in the segment, up to and including this entry.
    pub commit_time: WallTime,
    /// Its first offset.
    pub base_offset: Offset,
}

/// The part of a sealed segment's index that stays in memory.
#[derive(Clone, PartialEq, Eq, Hash, Debug)]
pub struct Contents {
    summaries: Rows<6>,
    fence_pointers: Rows<3>,
    /// Covers both tables.
    checksum: u32,
}

/// Identifies the node, segment and sealing that an index page belongs to.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub struct PageOwner {
    /// The node.
    pub node: NodeId,
    /// The segment.
    pub segment: SegmentId,
    /// The checksum of the segment's [`Contents`].
    pub contents: u32,
}

/// The number of index pages for `entries` entries.
#[must_use]
pub const fn page_count(entries: usize) -> usize {
    entries.div_ceil(PAGE_ENTRIES)
}

/// An upper bound of the encoded contents for these numbers of blocks and streams, without the index pages.
#[must_use]
pub const fn contents_bytes_max(entries: usize, streams: usize) -> usize {
    Rows::<6>::bytes_max(streams) + Rows::<3>::bytes_max(page_count(entries))
}

impl PageEntry {
    /// The entry for a block of the frame with `header`. The body is at `offset` in the file.
    #[must_use]
    pub const fn new(header: &FrameHeader, entry: &BlockEntry, offset: u64) -> Self {
        Self {
            stream: entry.stream,
            version: header.version,
            commit_time: header.commit_time,
            base_offset: entry.base_offset,
            record_count: entry.record_count,
            offset,
            bytes: entry.bytes,
            checksum: entry.checksum,
        }
    }

    /// The offset after its last record.
    #[must_use]
    pub fn end_offset(&self) -> Offset {
        self.base_offset.plus(u64::from(self.record_count))
    }
}

impl StreamSummary {
    /// Estimates the bytes of the records from offset `first` on, assuming that all have the same size.
    #[must_use]
    pub fn bytes_from(&self, first: Offset) -> u64 {
        let all = self.end_offset.since(self.base_offset);
        let left = self.end_offset.0.saturating_sub(first.0.max(self.base_offset.0));
        let share = u128::from(self.bytes) * u128::from(left) / u128::from(all.max(1));
        u64::try_from(share).expect("a share of the bytes")
    }

    /// The numbers of the index pages that hold its entries.
    #[must_use]
    pub const fn index_pages(&self) -> Range<u32> {
        let index_page = PAGE_ENTRIES as u32;
        self.entries.start / index_page..self.entries.end.div_ceil(index_page)
    }
}

impl Contents {
    /// Builds the contents from a segment's entries, ordered by stream and then version. Panics if they are
    /// out of order or a stream's offsets have a gap (I12).
    #[must_use]
    pub fn new(entries: &[PageEntry]) -> Self {
        match Self::of(entries) {
            Ok(contents) => contents,
            Err(entry) => panic!("I12: {entry:?} does not follow the one before it"),
        }
    }

    /// Like [`Contents::new`], for entries that may be invalid.
    ///
    /// # Errors
    /// The first entry that is out of order or does not continue its stream's offsets.
    pub fn of(entries: &[PageEntry]) -> Result<Self, PageEntry> {
        let mut summaries: Vec<[u64; 6]> = Vec::new();
        let mut fence_pointers: Vec<[u64; 3]> = Vec::new();
        let mut latest = WallTime(0);
        for (place, entry) in entries.iter().enumerate() {
            let before = summaries.last().map(|summary| summary[STREAM]);
            if before.is_none_or(|before| before < entry.stream.0) {
                summaries.push([entry.stream.0, 0, 0, entry.base_offset.0, 0, 0]);
                latest = WallTime(0);
            }
            latest = latest.max(entry.commit_time);
            if place.is_multiple_of(PAGE_ENTRIES) {
                fence_pointers.push([entry.version.0, latest.0, entry.base_offset.0]);
            }
            let summary = summaries.last_mut().expect("the first entry began one");
            let is_next = summary[STREAM] == entry.stream.0
                && summary[END_OFFSET] == entry.base_offset.0
                && (summary[LAST] < entry.version.0 || summary[RECORDS] == 0);
            if !is_next {
                return Err(*entry);
            }
            summary[ENTRIES_END] = place as u64 + 1;
            summary[LAST] = entry.version.0;
            summary[END_OFFSET] = entry.end_offset().0;
            summary[RECORDS] += u64::from(entry.record_count);
            summary[BYTES] += u64::from(entry.bytes);
        }
        Ok(Self::with(Rows::new(&summaries), Rows::new(&fence_pointers)))
    }

    fn with(summaries: Rows<6>, fence_pointers: Rows<3>) -> Self {
        let checksum = fence_pointers.checksum(summaries.checksum(0));
        Self { summaries, fence_pointers, checksum }
    }

    /// The checksum of the summaries and fence pointers.
    #[must_use]
    pub const fn checksum(&self) -> u32 {
        self.checksum
    }

    /// The owner that the index pages of these contents must name.
    #[must_use]
    pub const fn page_owner(&self, node: NodeId, segment: SegmentId) -> PageOwner {
        PageOwner { node, segment, contents: self.checksum }
    }

    pub(super) const fn encoded_bytes(&self) -> usize {
        self.summaries.encoded_bytes() + self.fence_pointers.encoded_bytes()
    }

    pub(super) fn encode(&self, to: &mut Vec<u8>) {
        self.summaries.encode(to);
        self.fence_pointers.encode(to);
    }

    pub(super) fn decode(bytes: &Bytes, entries: usize, streams: usize) -> Option<Self> {
        let summaries = Rows::decode(bytes, streams)?;
        let fence_pointers =
            Rows::decode(&bytes.slice(summaries.encoded_bytes()..), page_count(entries))?;
        let contents = Self::with(summaries, fence_pointers);
        contents.is_consistent(entries).then_some(contents)
    }

    /// Whether the summaries could describe `entries` entries. A checksum does not prove that, and readers
    /// subtract, add up and index with these numbers.
    fn is_consistent(&self, entries: usize) -> bool {
        let (mut before, mut start) = (None, 0);
        for row in 0..self.summaries.len() {
            let [stream, entries_end, _, end_offset, records, bytes] = self.summaries.row(row);
            let is_valid = before < Some(stream)
                && start < entries_end
                && records <= end_offset
                && bytes.div_ceil(u64::from(u32::MAX)) <= entries_end - start;
            if !is_valid {
                return false;
            }
            (before, start) = (Some(stream), entries_end);
        }
        start == entries as u64
    }

    /// The number of blocks.
    #[must_use]
    pub fn entry_count(&self) -> u32 {
        self.summaries.len().checked_sub(1).map_or(0, |last| self.entries_end(last))
    }

    /// The number of index pages.
    #[must_use]
    pub const fn page_count(&self) -> u32 {
        self.fence_pointers.len() as u32
    }

    /// The number of streams.
    #[must_use]
    pub const fn summary_count(&self) -> usize {
        self.summaries.len()
    }

    fn entries_end(&self, row: usize) -> u32 {
        self.summaries.number(row, ENTRIES_END) as u32
    }

    fn summary_at(&self, row: usize) -> StreamSummary {
        let [stream, entries_end, last, end_offset, records, bytes] = self.summaries.row(row);
        let start = row.checked_sub(1).map_or(0, |before| self.entries_end(before));
        StreamSummary {
            stream: StreamId(stream),
            entries: start..entries_end as u32,
            last: Version(last),
            base_offset: Offset(end_offset - records),
            end_offset: Offset(end_offset),
            bytes,
        }
    }

    /// The stream's summary, if it has blocks in this segment.
    #[must_use]
    pub fn summary(&self, stream: StreamId) -> Option<StreamSummary> {
        let row = self.summaries.partition_point(STREAM, |other| other < stream.0);
        let is_here = row < self.summaries.len() && self.summaries.number(row, STREAM) == stream.0;
        is_here.then(|| self.summary_at(row))
    }

    /// All stream summaries, ascending by stream.
    pub fn summaries(&self) -> impl ExactSizeIterator<Item = StreamSummary> + '_ {
        (0..self.summaries.len()).map(|row| self.summary_at(row))
    }

    /// The index page with the stream's last entry that satisfies `is_before`, or the stream's first page if
    /// no entry does. `is_before` must be true for a prefix of the stream's entries and false for the rest.
    #[must_use]
    pub fn page_of_last(
        &self,
        summary: &StreamSummary,
        is_before: impl Fn(FencePointer) -> bool,
    ) -> u32 {
        let Range { start, end } = summary.index_pages();
        // Skip the first page's fence pointer, which may describe another stream.
        let index_pages = start as usize + 1..end as usize;
        bisect(index_pages, |index_page| is_before(self.fence_pointer(index_page))) as u32 - 1
    }

    fn fence_pointer(&self, index_page: usize) -> FencePointer {
        let [version, commit_time, base_offset] = self.fence_pointers.row(index_page);
        FencePointer {
            version: Version(version),
            commit_time: WallTime(commit_time),
            base_offset: Offset(base_offset),
        }
    }

    /// Its size in memory, in bytes.
    #[must_use]
    pub const fn memory_bytes(&self) -> usize {
        self.summaries.memory_bytes() + self.fence_pointers.memory_bytes()
    }
}

/// Encodes a segment's entries as index pages.
#[must_use]
pub fn encode_index_pages(owner: PageOwner, entries: &[PageEntry]) -> Bytes {
    let mut pages = Vec::with_capacity(page_count(entries.len()) * PAGE_BYTES as usize);
    for (number, entries) in entries.chunks(PAGE_ENTRIES).enumerate() {
        let begin = pages.len();
        let head = RawIndexPage {
            magic: INDEX_PAGE_MAGIC,
            checksum: U32::ZERO,
            format: FORMAT.into(),
            entry_count: (entries.len() as u16).into(),
            number: (number as u32).into(),
            node: owner.node.0.into(),
            segment: owner.segment.0.into(),
            contents: owner.contents.into(),
            zero: U32::ZERO,
        };
        pages.extend_from_slice(head.as_bytes());
        for entry in entries {
            pages.extend_from_slice(RawEntry::from(entry).as_bytes());
        }
        pages.resize(begin + PAGE_BYTES as usize, 0);
        seal(&mut pages[begin..]);
    }
    pages.into()
}

/// Checks that `page` is intact and is index page `number` of `owner`.
///
/// # Errors
/// [`SegmentError`] if the page is damaged, has another owner or has another number.
pub fn check_index_page(page: &[u8], owner: PageOwner, number: u32) -> Result<(), SegmentError> {
    let PageOwner { node, segment, contents } = owner;
    check(page, PAGE_BYTES as usize, INDEX_PAGE_MAGIC, FORMAT)?;
    let head: &RawIndexPage = read(page).expect("the check has seen a whole page");
    if head.node.get() != node.0 {
        return Err(SegmentError::OtherNode { found: NodeId(head.node.get()) });
    }
    if head.segment.get() != segment.0 {
        return Err(SegmentError::OtherSegment { found: SegmentId(head.segment.get()) });
    }
    let is_it = (head.contents.get(), head.number.get()) == (contents, number)
        && usize::from(head.entry_count) <= PAGE_ENTRIES;
    is_it.then_some(()).ok_or(SegmentError::Contradiction { what: "another index page" })
}

/// Reads the segment's entry number `place` from the index page that holds it, which must have been checked.
#[must_use]
pub fn page_entry(page: &[u8], place: u32) -> PageEntry {
    let at = INDEX_PAGE_HEAD_BYTES + place as usize % PAGE_ENTRIES * ENTRY_BYTES;
    let raw: &RawEntry = read(&page[at..]).expect("an index page is a whole page");
    raw.into()
}

#[derive(FromBytes, IntoBytes, Immutable, KnownLayout, Unaligned)]
#[repr(C)]
struct RawIndexPage {
    magic: [u8; 4],
    checksum: U32,
    format: U16,
    entry_count: U16,
    number: U32,
    node: U64,
    segment: U64,
    contents: U32,
    zero: U32,
}

#[derive(FromBytes, IntoBytes, Immutable, KnownLayout, Unaligned)]
#[repr(C)]
struct RawEntry {
    stream: U64,
    version: U64,
    commit_time: U64,
    base_offset: U64,
    offset: U64,
    record_count: U32,
    bytes: U32,
    checksum: U32,
}

impl From<&PageEntry> for RawEntry {
    fn from(entry: &PageEntry) -> Self {
        Self {
            stream: entry.stream.0.into(),
            version: entry.version.0.into(),
            commit_time: entry.commit_time.0.into(),
            base_offset: entry.base_offset.0.into(),
            offset: entry.offset.into(),
            record_count: entry.record_count.into(),
            bytes: entry.bytes.into(),
            checksum: entry.checksum.into(),
        }
    }
}

impl From<&RawEntry> for PageEntry {
    fn from(raw: &RawEntry) -> Self {
        Self {
            stream: StreamId(raw.stream.get()),
            version: Version(raw.version.get()),
            commit_time: WallTime(raw.commit_time.get()),
            base_offset: Offset(raw.base_offset.get()),
            record_count: raw.record_count.get(),
            offset: raw.offset.get(),
            bytes: raw.bytes.get(),
            checksum: raw.checksum.get(),
        }
    }
}

#[cfg(test)]
#[path = "contents_tests.rs"]
mod tests;
