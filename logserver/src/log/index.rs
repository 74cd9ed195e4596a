//! The in-memory stream index, which maps the recent blocks of each stream to their locations on disk.
//!
//! ```text
//! stream s17   trimmed through v40, first offset 9
//!              indexed on disk through v80, offsets .. 31     in sealed segments: see `disk_index`
//!              v92 offsets 31..33   segment g7 at 8192
//!              v97 offsets 33..34   segment g7 at 16384
//!              next offset 34
//! ```
//!
//! Once a segment is sealed and its bodies have left the tail, its blocks are *indexed on disk*: their
//! locations are only in the segment's index pages. So a log's memory grows with the number of its streams
//! and segments, not with the number of its blocks.
//!
//! A stream's offsets have no gaps, across all epochs (I12): each block starts where the previous one ends,
//! and the first starts at the trim's first offset. `next_offset` also counts the records that are accepted
//! but have no location on disk yet.
//!
//! A stream whose blocks are all trimmed is *packed*, into about ten bytes. A deleted stream stays so for
//! good.
//!
//! A stream that has moved here is in two indexes, and its real trim is in the other one: see
//! `store::history`.

mod stream;

pub(crate) use stream::Stream;

use core::iter;
use core::ops::Range;
use std::borrow::Cow;
use std::collections::BTreeMap;

use common::disk::{File, PAGE_BYTES, padded};
use common::internal::TrimStamp;
use common::{Offset, SegmentId, StreamId, Version, WallTime};

use super::Edition;
use crate::format::contents::{PageEntry, StreamSummary};
use crate::format::meta::StreamTrim;
use crate::format::packed::PackedMap;

/// A block's location and metadata.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct BlockRef {
    /// The version it belongs to.
    pub(crate) version: Version,
    /// When the sequencer issued the version.
    pub(crate) commit_time: WallTime,
    /// The offset of its first record.
    pub(crate) base_offset: Offset,
    /// How many records.
    pub(crate) record_count: u32,
    /// Bytes of its body.
    pub(crate) bytes: u32,
    /// crc32c of its body.
    pub(crate) checksum: u32,
    /// The segment that holds its body.
    pub(crate) segment: SegmentId,
    /// Where its body starts in the segment's file.
    pub(crate) at: u64,
    /// Which of the segment's files holds its body.
    pub(crate) edition: Edition,
}

impl BlockRef {
    /// The block that an index entry of `segment` describes.
    #[must_use]
    pub(crate) const fn new(segment: SegmentId, edition: Edition, entry: &PageEntry) -> Self {
        Self {
            version: entry.version,
            commit_time: entry.commit_time,
            base_offset: entry.base_offset,
            record_count: entry.record_count,
            bytes: entry.bytes,
            checksum: entry.checksum,
            segment,
            at: entry.offset,
            edition,
        }
    }

    /// The file that holds its body.
    #[must_use]
    pub(crate) const fn file(&self) -> File {
        self.edition.file(self.segment)
    }

    /// The byte range of the whole pages that hold its body.
    #[must_use]
    pub(crate) const fn pages(&self) -> Range<u64> {
        self.at / PAGE_BYTES * PAGE_BYTES..padded(self.at + self.bytes as u64)
    }

    /// Its entry for the segment's index pages.
    #[must_use]
    pub(crate) const fn entry(&self, stream: StreamId) -> PageEntry {
        PageEntry {
            stream,
            version: self.version,
            commit_time: self.commit_time,
            base_offset: self.base_offset,
            offset: self.at,
            record_count: self.record_count,
            bytes: self.bytes,
            checksum: self.checksum,
        }
    }

    /// The offset after its last record.
    #[must_use]
    pub(crate) fn end_offset(&self) -> Offset {
        self.base_offset.plus(u64::from(self.record_count))
    }
}

/// A block does not start at the offset where its stream ends (I12).
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct NotDense {
    /// The stream.
    pub(crate) stream: StreamId,
    /// The block's version.
    pub(crate) version: Version,
    /// The offset it should begin with.
    pub(crate) expected: Offset,
    /// The offset it begins with.
    pub(crate) found: Offset,
}

/// All streams.
#[derive(Clone, Debug, Default)]
pub(crate) struct Index {
    streams: BTreeMap<StreamId, Stream>,
    /// Streams without blocks. None of them is in `streams`.
    packed: PackedMap<4>,
    /// The number of blocks that are indexed in memory.
    resident_count: u64,
    /// The number of blocks that are indexed on disk. A summary counts in full until all of it is trimmed.
    on_disk_count: u64,
    /// No stream is trimmed through a later version.
    newest_trim: Version,
    /// No block has a later version, not even one that waits for `insert`.
    newest_block: Version,
    last_trim_stamp: TrimStamp,
    /// How often the start of a stream has moved.
    trim_count: u64,
}

impl Index {
    /// Assigns the stream's next `record_count` offsets to a block of `version`, and returns the first.
    pub(crate) fn assign(
        &mut self,
        stream: StreamId,
        version: Version,
        record_count: u32,
    ) -> Offset {
        assert!(record_count > 0, "a block of {stream} has records");
        self.newest_block = self.newest_block.max(version);
        let entry = self.unpacked(stream);
        let base = entry.next_offset;
        entry.next_offset = base.plus(u64::from(record_count));
        base
    }

    /// Adds a block whose offsets `assign` has returned. Returns whether it is the stream's first live block
    /// in its segment.
    pub(crate) fn insert(&mut self, stream: StreamId, block: BlockRef) -> IsFirst {
        let entry = self.streams.get_mut(&stream).expect("offsets were assigned before");
        let expected = entry.end_offset();
        assert_eq!(
            block.base_offset, expected,
            "I12: {stream} at {} begins where it shouldn't",
            block.version
        );
        assert!(
            block.end_offset() <= entry.next_offset,
            "I12: {stream} at {} ends at {} beyond {}",
            block.version,
            block.end_offset(),
            entry.next_offset
        );
        self.resident_count += 1;
        self.newest_block = self.newest_block.max(block.version);
        entry.push(block)
    }

    /// Adds a block that opening found on disk. Returns `None`, and adds nothing, if the block is trimmed.
    ///
    /// # Errors
    /// [`NotDense`] if the block does not start where the stream ends.
    pub(crate) fn restore(
        &mut self,
        stream: StreamId,
        block: BlockRef,
    ) -> Result<Option<IsFirst>, NotDense> {
        if block.version <= self.trimmed_through(stream) {
            return Ok(None);
        }
        let entry = self.unpacked(stream);
        let (expected, found) = (entry.end_offset(), block.base_offset);
        if expected != found {
            return Err(NotDense { stream, version: block.version, expected, found });
        }
        entry.next_offset = block.end_offset();
        let is_first = entry.push(block);
        self.resident_count += 1;
        self.newest_block = self.newest_block.max(block.version);
        Ok(Some(is_first))
    }

    /// Adds a stream summary from the footer of a sealed segment. Returns its estimated live bytes, or `None`
    /// if all of it is trimmed.
    ///
    /// # Errors
    /// [`NotDense`] if the summary does not continue the stream's offsets and versions.
    pub(crate) fn restore_summary(
        &mut self,
        summary: &StreamSummary,
    ) -> Result<Option<u64>, NotDense> {
        if summary.last <= self.trimmed_through(summary.stream) {
            return Ok(None);
        }
        let entry = self.unpacked(summary.stream);
        assert!(entry.blocks.is_empty(), "{} is indexed on disk after its blocks", summary.stream);
        let expected = entry.end_offset();
        let is_trimmed_within = expected == entry.trimmed_offset
            && (summary.base_offset..summary.end_offset).contains(&expected);
        let advances =
            summary.last > entry.on_disk.last && summary.end_offset > entry.on_disk.end_offset;
        if !advances || (expected != summary.base_offset && !is_trimmed_within) {
            let StreamSummary { stream, last: version, base_offset: found, .. } = *summary;
            return Err(NotDense { stream, version, expected, found });
        }
        entry.next_offset = summary.end_offset;
        let bytes = entry.add_on_disk(summary);
        self.newest_block = self.newest_block.max(summary.last);
        self.on_disk_count += summary.entries.len() as u64;
        Ok(Some(bytes))
    }

    /// Sets the trims of streams before their blocks are restored.
    pub(crate) fn restore_trims(&mut self, trims: impl IntoIterator<Item = StreamTrim>) {
        self.packed.extend(trims.into_iter().map(|trim| {
            let StreamTrim { stream, through, first_offset, last_gone } = trim;
            let block_count = self.streams.remove(&stream).map_or(0, |old| old.block_count());
            assert_eq!(block_count, 0, "{stream} has blocks before its trim is known");
            self.newest_trim = self.newest_trim.max(through);
            self.trim_count += 1;
            self.last_trim_stamp.0 += 1;
            (stream, [through.0, first_offset.0, last_gone.0, self.last_trim_stamp.0])
        }));
    }

    /// Lets followers learn that the stream's trim or eviction has changed.
    pub(crate) fn stamp_trim(&mut self, stream: StreamId) {
        self.last_trim_stamp.0 += 1;
        if let Some(entry) = self.streams.get_mut(&stream) {
            entry.trim_stamp = self.last_trim_stamp;
        } else if let Some([through, first_offset, last_gone, _]) = self.packed.get(stream) {
            self.packed.insert(stream, [through, first_offset, last_gone, self.last_trim_stamp.0]);
        }
    }

    pub(crate) const fn last_trim_stamp(&self) -> TrimStamp {
        self.last_trim_stamp
    }

    pub(crate) const fn trim_count(&self) -> u64 {
        self.trim_count
    }

    /// An empty index. Its stamps follow those of this one, which a follower may remember.
    pub(crate) fn successor(&self) -> Self {
        Self { last_trim_stamp: self.last_trim_stamp, ..Self::default() }
    }

    /// Starts a stream anew after `start`. It must have no live block.
    pub(crate) fn reset(&mut self, start: &StreamTrim) {
        let last = self.stream(start.stream).and_then(|entry| entry.last_through(Version::MAX));
        assert_eq!(last, None, "{} has live blocks", start.stream);
        self.remove(start.stream);
        self.restore_trims([*start]);
    }

    /// Forgets a stream that has no block in memory.
    pub(crate) fn remove(&mut self, stream: StreamId) {
        self.packed.remove(stream);
        let entry = self.streams.remove(&stream).unwrap_or_default();
        assert!(entry.blocks.is_empty(), "{stream} has blocks in memory");
        self.on_disk_count -= entry.on_disk.block_count;
    }

    /// Removes the blocks of `summary` from memory, and counts them as indexed on disk. Those that are not
    /// trimmed must be the stream's first in memory. Returns their estimated bytes.
    pub(crate) fn file(&mut self, segment: SegmentId, summary: &StreamSummary) -> u64 {
        let Some(entry) = self.streams.get_mut(&summary.stream) else {
            let through = self.trimmed_through(summary.stream);
            assert!(summary.last <= through, "{summary:?} is unknown, but live after {through}");
            return 0;
        };
        let count = entry.blocks.partition_point(|block| block.segment <= segment);
        let on_disk = entry.blocks.drain(..count);
        let (mut bytes, mut last) = (0, None);
        for block in on_disk {
            assert_eq!(block.segment, segment, "{} is indexed on disk in order", summary.stream);
            bytes += u64::from(block.bytes);
            last = Some((block.version, block.end_offset()));
        }
        entry.bytes -= bytes;
        entry.free_if_empty();
        self.resident_count -= count as u64;
        let Some(last) = last else { return 0 };
        assert_eq!(
            last,
            (summary.last, summary.end_offset),
            "{segment} lists another end of {}",
            summary.stream
        );
        self.on_disk_count += summary.entries.len() as u64;
        entry.add_on_disk(summary)
    }

    /// Accounts for a trim of `summary`, which is indexed on disk, as the stream's first offset moves from
    /// `old_first` to `first`. Returns the estimated bytes that this frees.
    pub(crate) fn trim_on_disk(
        &mut self,
        summary: &StreamSummary,
        old_first: Offset,
        first: Offset,
    ) -> u64 {
        let entry = self.streams.get_mut(&summary.stream).expect("a stream with blocks is known");
        assert!(old_first <= first, "I13: {} goes back to {first}", summary.stream);
        let gone = summary.bytes_from(old_first) - summary.bytes_from(first);
        entry.on_disk.bytes -= gone;
        if first >= summary.end_offset {
            entry.on_disk.block_count -= summary.entries.len() as u64;
            self.on_disk_count -= summary.entries.len() as u64;
        }
        gone
    }

    /// Replaces a segment's live summaries after a compaction. Returns the live bytes of the new ones.
    pub(crate) fn list_anew(&mut self, old: &[StreamSummary], new: &[StreamSummary]) -> u64 {
        for summary in old {
            let entry = self.streams.get_mut(&summary.stream).expect("a listed stream is known");
            entry.on_disk.bytes -= summary.bytes_from(entry.trimmed_offset);
            entry.on_disk.block_count -= summary.entries.len() as u64;
            self.on_disk_count -= summary.entries.len() as u64;
        }
        let mut bytes = 0;
        for summary in new {
            let entry = self.streams.get_mut(&summary.stream).expect("a listed stream is known");
            let live = summary.bytes_from(entry.trimmed_offset);
            entry.on_disk.bytes += live;
            entry.on_disk.block_count += summary.entries.len() as u64;
            self.on_disk_count += summary.entries.len() as u64;
            bytes += live;
        }
        bytes
    }

    /// The first offset that remains after a trim through `through`. The stream must have no block above
    /// `through` that is indexed on disk.
    pub(crate) fn first_offset_after_trim(&self, stream: StreamId, through: Version) -> Offset {
        let Some(entry) = self.stream(stream) else { return Offset::ZERO };
        let count = entry.blocks.partition_point(|block| block.version <= through);
        match count.checked_sub(1) {
            Some(last) => entry.blocks[last].end_offset(),
            None => entry.on_disk.end_offset.max(entry.trimmed_offset),
        }
    }

    /// The value that [`Stream::last_gone`] will have after a trim.
    pub(crate) fn last_gone_after_trim(
        &self,
        stream: StreamId,
        through: Version,
        first_offset: Offset,
    ) -> Version {
        self.stream(stream).unwrap_or_default().last_gone_after_trim(through, first_offset)
    }

    /// All known streams, ascending.
    pub(crate) fn streams(&self) -> impl Iterator<Item = (StreamId, Cow<'_, Stream>)> {
        let (mut unpacked, mut packed) =
            (self.streams.iter().peekable(), self.packed.iter().peekable());
        iter::from_fn(move || {
            let bound = unpacked.peek().map(|(stream, _)| **stream);
            match packed.next_if(|(stream, _)| bound.is_none_or(|bound| *stream < bound)) {
                Some((stream, columns)) => Some((stream, Cow::Owned(Stream::unpack(columns)))),
                None => unpacked.next().map(|(stream, entry)| (*stream, Cow::Borrowed(entry))),
            }
        })
    }

    /// The streams that may have blocks, ascending.
    pub(crate) fn unpacked_streams(&self) -> impl Iterator<Item = (StreamId, &Stream)> {
        self.streams.iter().map(|(stream, entry)| (*stream, entry))
    }

    /// Removes the stream's blocks at or below `through`, so that it starts at `first_offset`. That offset
    /// may be beyond the stream's end, if another replica has trimmed more than this one holds.
    ///
    /// Calls `left` for each segment that loses its last block of the stream. Blocks that are indexed on disk
    /// need [`Index::trim_on_disk`] instead.
    pub(crate) fn trim(
        &mut self,
        stream: StreamId,
        through: Version,
        first_offset: Offset,
        mut left: impl FnMut(SegmentId),
    ) {
        let entry = self.unpacked(stream);
        let block_count = entry.blocks.len();
        entry.last_gone = entry.last_gone_after_trim(through, first_offset);
        while let Some(block) = entry.blocks.pop_front_if(|block| block.version <= through) {
            entry.bytes -= u64::from(block.bytes);
            if entry.blocks.front().is_none_or(|next| next.segment != block.segment) {
                left(block.segment);
            }
        }
        entry.free_if_empty();
        let next = entry.blocks.front().map(|block| block.base_offset);
        let is_all_here = first_offset <= entry.next_offset;
        assert!(
            first_offset >= entry.trimmed_offset
                && next.is_none_or(|next| first_offset <= next)
                && (is_all_here || (next.is_none() && entry.on_disk.last <= through)),
            "I12: {stream} is trimmed through {through} from {} to {first_offset}; next {next:?}, {}",
            entry.trimmed_offset,
            entry.next_offset
        );
        entry.trimmed_through = entry.trimmed_through.max(through);
        entry.trimmed_offset = first_offset;
        if !is_all_here {
            entry.next_offset = first_offset;
        }
        let (gone_count, columns) = (block_count - entry.blocks.len(), entry.pack());
        self.resident_count -= gone_count as u64;
        self.newest_trim = self.newest_trim.max(through);
        self.trim_count += 1;
        if let Some(columns) = columns {
            self.streams.remove(&stream);
            self.packed.insert(stream, columns);
        }
    }

    /// Removes all blocks above `version`, and frees their offsets. Calls `left` whenever a segment loses its
    /// last block of a stream. No accepted block may still be waiting for `insert`.
    pub(crate) fn drop_above(&mut self, version: Version, mut left: impl FnMut(SegmentId)) {
        // Commits wait for this at each epoch, and most epochs drop nothing.
        if self.newest_block <= version {
            return;
        }
        self.newest_block = version;
        for (stream, entry) in &mut self.streams {
            while let Some(block) = entry.blocks.pop_back_if(|block| block.version > version) {
                entry.bytes -= u64::from(block.bytes);
                self.resident_count -= 1;
                if entry.blocks.back().is_none_or(|before| before.segment != block.segment) {
                    left(block.segment);
                }
            }
            entry.next_offset = entry.end_offset();
            assert!(
                entry.on_disk.last <= version,
                "I9: {stream} is indexed on disk through {}, above {version}",
                entry.on_disk.last
            );
            assert!(
                entry.trimmed_through <= version || entry.blocks.is_empty(),
                "I13: {stream} is trimmed through {} above {version}",
                entry.trimmed_through
            );
        }
    }

    /// A stream; `None` when this log never held anything of it.
    #[must_use]
    pub(crate) fn stream(&self, stream: StreamId) -> Option<Cow<'_, Stream>> {
        let packed = || self.packed.get(stream).map(Stream::unpack).map(Cow::Owned);
        self.streams.get(&stream).map(Cow::Borrowed).or_else(packed)
    }

    /// The stream's blocks in memory above `after` (exclusive), ascending.
    pub(crate) fn blocks_after(
        &self,
        stream: StreamId,
        after: Version,
    ) -> impl Iterator<Item = &BlockRef> {
        self.streams.get(&stream).into_iter().flat_map(move |entry| entry.after(after))
    }

    /// The stream's blocks in memory that lie in a segment, ascending.
    pub(crate) fn blocks_within(
        &self,
        stream: StreamId,
        segment: SegmentId,
    ) -> impl Iterator<Item = &BlockRef> {
        self.streams.get(&stream).into_iter().flat_map(move |entry| entry.within(segment))
    }

    /// The version through which `stream` is trimmed; zero if it is untrimmed or unknown.
    #[must_use]
    pub(crate) fn trimmed_through(&self, stream: StreamId) -> Version {
        self.stream(stream).map_or(Version::ZERO, |entry| entry.trimmed_through)
    }

    /// No stream is trimmed through a later version.
    #[must_use]
    pub(crate) const fn newest_trim(&self) -> Version {
        self.newest_trim
    }

    /// The block of `stream` in `version`, if it is indexed in memory.
    #[must_use]
    pub(crate) fn resident(&self, stream: StreamId, version: Version) -> Option<&BlockRef> {
        let blocks = &self.streams.get(&stream)?.blocks;
        let place = blocks.binary_search_by_key(&version, |block| block.version).ok()?;
        blocks.get(place)
    }

    /// How many streams may have blocks.
    pub(crate) fn unpacked_count(&self) -> usize {
        self.streams.len()
    }

    /// How many streams.
    #[must_use]
    pub(crate) fn stream_count(&self) -> usize {
        self.streams.len() + self.packed.len()
    }

    /// The number of blocks. A summary that is indexed on disk counts in full until all of it is trimmed.
    #[must_use]
    pub(crate) const fn block_count(&self) -> u64 {
        self.resident_count + self.on_disk_count
    }

    /// The number of blocks that are indexed in memory.
    #[must_use]
    pub(crate) const fn resident_count(&self) -> u64 {
        self.resident_count
    }

    /// Asserts that versions ascend, that offsets have no gaps (I12), and that the counters are right.
    pub(crate) fn check(&self) {
        let mut resident_count = 0;
        for (stream, entry) in &self.streams {
            assert_eq!(self.packed.get(*stream), None, "{stream} is packed too");
            resident_count += entry.blocks.len() as u64;
            let mut at = entry.on_disk.end_offset.max(entry.trimmed_offset);
            let mut after = entry.on_disk.last.max(entry.trimmed_through);
            for block in &entry.blocks {
                assert_eq!(
                    block.base_offset, at,
                    "I12: {stream} at {} is not dense",
                    block.version
                );
                assert!(block.version > after, "{stream}: {} after {after}", block.version);
                at = block.end_offset();
                after = block.version;
            }
            let last = entry.blocks.back().map_or(entry.on_disk.last, |block| block.version);
            assert!(last <= self.newest_block, "{stream}: {last} is above {}", self.newest_block);
            assert!(at <= entry.next_offset, "I12: {stream} has {at} of {}", entry.next_offset);
            let bytes: u64 = entry.blocks.iter().map(|block| u64::from(block.bytes)).sum();
            assert_eq!(bytes, entry.bytes, "{stream} counts its bytes");
            let is_retained = entry.on_disk.last > entry.trimmed_through;
            assert!(
                is_retained || entry.on_disk.bytes == 0,
                "{stream} has bytes indexed on disk: {entry:?}"
            );
        }
        assert_eq!(resident_count, self.resident_count, "the index counts its blocks");
    }

    /// Adds the stream if it is unknown.
    fn unpacked(&mut self, stream: StreamId) -> &mut Stream {
        let unpack = || self.packed.remove(stream).map(Stream::unpack).unwrap_or_default();
        self.streams.entry(stream).or_insert_with(unpack)
    }
}

/// Whether a block is its stream's first live one in its segment.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[must_use]
pub(crate) enum IsFirst {
    Yes,
    No,
}

#[cfg(test)]
mod tests;
