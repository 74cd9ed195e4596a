//! What a sealed segment holds, by stream: a little that stays in memory, and leaves that are read when
//! somebody asks.
//!
//! ```text
//! chapters   s16 blocks 0..90, through v80 ..   s17 blocks 90..95 ..     one row a stream    in the footer
//! headings   leaf 0 begins with v10 ..   leaf 1 with v70 ..              one row a leaf      in the footer
//!
//! leaf       | head (40) | entries (52 each) |    a page; entries by stream, then version    behind it
//! ```
//!
//! ```text
//! head                                      entry: one block
//! off size field                            off size field
//!   0   4  magic            "MRLF"            0   8  stream
//!   4   4  checksum         over 8..4096      8   8  version
//!   8   2  format version   FORMAT           16   8  commit time
//!  10   2  entries          count            24   8  base offset     of the first record
//!  12   4  number           of the leaf      32   8  offset          of the body in the file
//!  16   8  node                              40   4  record count
//!  24   8  segment                           44   4  bytes           of the body
//!  32   4  contents         checksum          48   4  checksum        of the body
//!  36   4  zero
//!
//! chapter: stream | entries up to its end | last version | end offset | records | bytes      see `rows`
//! heading: version | commit time | base offset: of a leaf's first entry
//! ```
//!
//! A heading's commit time is the latest one of its stream's entries so far: where a clock was set back, it
//! still says that nothing before the leaf is later.
//!
//! A leaf names the contents that it belongs to: a segment may be sealed again after a crash, when less of
//! it is live, and what an earlier sealing left in the file must not count.
//!
//! Only what was live when the segment was sealed is listed. A stream's offsets are dense over its chapter
//! (I12), whatever is trimmed of it later.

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
/// Entries of a leaf; only the last one has fewer.
pub const PAGE_ENTRIES: usize = (PAGE_BYTES as usize - INDEX_PAGE_HEAD_BYTES) / ENTRY_BYTES;

const _: () = assert!(INDEX_PAGE_HEAD_BYTES == 40 && ENTRY_BYTES == 52, "as drawn above");

// Columns of a chapter.
const STREAM: usize = 0;
const ENTRIES_END: usize = 1;
const LAST: usize = 2;
const END_OFFSET: usize = 3;
const RECORDS: usize = 4;
const BYTES: usize = 5;

/// A block of a sealed segment.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub struct PageEntry {
    /// The stream.
    pub stream: StreamId,
    /// The frame's version.
    pub version: Version,
    /// When the version was handed out.
    pub commit_time: WallTime,
    /// The offset of its first record.
    pub base_offset: Offset,
    /// How many records.
    pub record_count: u32,
    /// Where the body lies in the file, in bytes.
    pub offset: u64,
    /// Bytes of the body.
    pub bytes: u32,
    /// crc32c of the body.
    pub checksum: u32,
}

/// What one stream has in a sealed segment.
#[derive(Clone, PartialEq, Eq, Hash, Debug)]
pub struct StreamSummary {
    /// The stream.
    pub stream: StreamId,
    /// Which entries of the segment are its blocks.
    pub entries: Range<u32>,
    /// The version of the last one.
    pub last: Version,
    /// The offset of its first record.
    pub base_offset: Offset,
    /// The offset behind its last record.
    pub end_offset: Offset,
    /// Bytes of its bodies.
    pub bytes: u64,
}

/// The first entry of a leaf.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub struct FencePointer {
    /// Its version.
    pub version: Version,
    /// The latest commit time of its stream in the segment up to it.
    pub commit_time: WallTime,
    /// Its first offset.
    pub base_offset: Offset,
}

/// What stays in memory of a sealed segment.
#[derive(Clone, PartialEq, Eq, Hash, Debug)]
pub struct Contents {
    summaries: Rows<6>,
    fence_pointers: Rows<3>,
    /// Of both.
    checksum: u32,
}

/// Whose a leaf is.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub struct PageOwner {
    /// The node.
    pub node: NodeId,
    /// The segment.
    pub segment: SegmentId,
    /// The checksum of the segment's [`Contents`].
    pub contents: u32,
}

/// How many leaves so many entries take.
#[must_use]
pub const fn page_count(entries: usize) -> usize {
    entries.div_ceil(PAGE_ENTRIES)
}

/// Bytes of the contents of a segment with so many blocks of so many streams, at most; without the leaves.
#[must_use]
pub const fn contents_bytes_max(entries: usize, streams: usize) -> usize {
    Rows::<6>::bytes_max(streams) + Rows::<3>::bytes_max(page_count(entries))
}

impl PageEntry {
    /// A block by its frame; the body lies at `offset` in the file.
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

    /// The offset behind its last record.
    #[must_use]
    pub fn end_offset(&self) -> Offset {
        self.base_offset.plus(u64::from(self.record_count))
    }
}

impl StreamSummary {
    /// How many bytes the records from `first` on have of it, about: those of a block are taken for equal.
    #[must_use]
    pub fn bytes_from(&self, first: Offset) -> u64 {
        let all = self.end_offset.since(self.base_offset);
        let left = self.end_offset.0.saturating_sub(first.0.max(self.base_offset.0));
        let share = u128::from(self.bytes) * u128::from(left) / u128::from(all.max(1));
        u64::try_from(share).expect("a share of the bytes")
    }

    /// The leaves that hold its entries.
    #[must_use]
    pub const fn index_pages(&self) -> Range<u32> {
        let index_page = PAGE_ENTRIES as u32;
        self.entries.start / index_page..self.entries.end.div_ceil(index_page)
    }
}

impl Contents {
    /// Of the entries of a segment, by stream, then by version.
    #[must_use]
    pub fn new(entries: &[PageEntry]) -> Self {
        match Self::of(entries) {
            Ok(contents) => contents,
            Err(entry) => panic!("I12: {entry:?} does not follow the one before it"),
        }
    }

    /// The same for entries of doubtful origin.
    ///
    /// # Errors
    /// The first entry that can't stand where it does.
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

    /// Of all that it says.
    #[must_use]
    pub const fn checksum(&self) -> u32 {
        self.checksum
    }

    /// Whose the leaves are that belong to it.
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
        (contents.entry_count() as usize == entries).then_some(contents)
    }

    /// How many blocks there are.
    #[must_use]
    pub fn entry_count(&self) -> u32 {
        self.summaries.len().checked_sub(1).map_or(0, |last| self.entries_end(last))
    }

    /// How many leaves there are.
    #[must_use]
    pub const fn page_count(&self) -> u32 {
        self.fence_pointers.len() as u32
    }

    /// How many streams there are.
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

    /// What a stream has here.
    #[must_use]
    pub fn summary(&self, stream: StreamId) -> Option<StreamSummary> {
        let row = self.summaries.partition_point(STREAM, |other| other < stream.0);
        let is_here = row < self.summaries.len() && self.summaries.number(row, STREAM) == stream.0;
        is_here.then(|| self.summary_at(row))
    }

    /// All chapters, ascending by stream.
    pub fn summaries(&self) -> impl ExactSizeIterator<Item = StreamSummary> + '_ {
        (0..self.summaries.len()).map(|row| self.summary_at(row))
    }

    /// The leaf of a chapter that has its last entry for which `is_before` says yes, if there is any; it says
    /// yes up to some entry and no from there on.
    #[must_use]
    pub fn page_of_last(
        &self,
        summary: &StreamSummary,
        is_before: impl Fn(FencePointer) -> bool,
    ) -> u32 {
        let Range { start, end } = summary.index_pages();
        // The first leaf may begin with another stream.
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

    /// What it takes in memory, bytes.
    #[must_use]
    pub const fn memory_bytes(&self) -> usize {
        self.summaries.memory_bytes() + self.fence_pointers.memory_bytes()
    }
}

/// The leaves of a segment's entries, one page each.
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

/// Whether a page is leaf `number` of its owner, and whole.
///
/// # Errors
/// [`SegmentError`]: what it is instead.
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
    is_it.then_some(()).ok_or(SegmentError::Contradiction { what: "another leaf" })
}

/// Entry `place` of its segment, out of the checked leaf that has it.
#[must_use]
pub fn page_entry(page: &[u8], place: u32) -> PageEntry {
    let at = INDEX_PAGE_HEAD_BYTES + place as usize % PAGE_ENTRIES * ENTRY_BYTES;
    let raw: &RawEntry = read(&page[at..]).expect("a leaf is a whole page");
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
