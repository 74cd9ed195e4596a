//! The stream index: where each block of each stream lies.
//!
//! ```text
//! stream s17   trimmed through v40, first offset 9
//!              filed  through v80, offsets .. 31       in sealed segments: see `on_disk`
//!              v92 offsets 31..33   segment g7 at 8192
//!              v97 offsets 33..34   segment g7 at 16384
//!              next offset 34
//! ```
//!
//! The places of recent blocks are in memory. Once a segment is sealed and its bodies have left the tail, its
//! blocks are *filed*: their places are on the disk alone, in the segment's leaves. So what a log takes in
//! memory does not grow with its blocks, but with its streams and segments.
//!
//! Offsets of a stream are dense over all epochs (I12): a block begins where the one before it ends, the
//! first one at the trim's first offset. `next_offset` runs ahead of the last block by what is accepted but
//! has no place on the disk yet.

use core::ops::Range;
use std::collections::{BTreeMap, VecDeque};

use common::disk::{File, PAGE_BYTES, padded};
use common::{Offset, SegmentId, StreamId, Version, WallTime};

use super::Edition;
use crate::format::contents::{PageEntry, StreamSummary};
use crate::format::meta::StreamTrim;

/// A block's place and shape.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct BlockRef {
    /// The version it belongs to.
    pub(crate) version: Version,
    /// When the version was handed out.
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
    /// In which of its files.
    pub(crate) edition: Edition,
}

impl BlockRef {
    /// A block of a sealed segment, by its entry there.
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

    /// The whole pages of that file which have its body, bytes; the end is exclusive.
    #[must_use]
    pub(crate) const fn pages(&self) -> Range<u64> {
        self.at / PAGE_BYTES * PAGE_BYTES..padded(self.at + self.bytes as u64)
    }

    /// Its entry among those of its segment.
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

    /// The offset behind its last record.
    #[must_use]
    pub(crate) fn end_offset(&self) -> Offset {
        self.base_offset.plus(u64::from(self.record_count))
    }
}

/// Why a block can't be where it claims to be (I12).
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

/// One stream.
#[derive(Clone, Debug, Default)]
pub(crate) struct Stream {
    /// Behind what is filed.
    blocks: VecDeque<BlockRef>,
    /// Of `blocks`.
    bytes: u64,
    on_disk: OnDisk,
    next_offset: Offset,
    trimmed_through: Version,
    /// The offset behind the last trimmed record.
    trimmed_offset: Offset,
    last_gone: Version,
}

/// What is known in memory of a stream's filed blocks.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(crate) struct OnDisk {
    /// The last one's version; it may be trimmed by now.
    pub(crate) last: Version,
    /// The offset behind its last record.
    pub(crate) end_offset: Offset,
    /// Bytes of those that are not trimmed, about: records of one segment are taken for equal.
    bytes: u64,
}

/// All streams.
#[derive(Clone, Debug, Default)]
pub(crate) struct Index {
    streams: BTreeMap<StreamId, Stream>,
    /// Blocks whose places are in memory.
    resident_count: u64,
    /// Blocks that are filed; of a chapter all or none.
    on_disk_count: u64,
    /// No stream is trimmed through a later version.
    newest_trim: Version,
}

impl Index {
    /// Hands out the next `record_count` offsets of the stream: the first of them.
    pub(crate) fn assign(&mut self, stream: StreamId, record_count: u32) -> Offset {
        assert!(record_count > 0, "a block of {stream} has records");
        let entry = self.streams.entry(stream).or_default();
        let base = entry.next_offset;
        entry.next_offset = base.plus(u64::from(record_count));
        base
    }

    /// Enters a block whose offsets were assigned before. Whether it is the stream's first live one in its
    /// segment.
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
        entry.push(block)
    }

    /// Enters a block that was found on the disk. `None`: it is trimmed, and not entered.
    ///
    /// # Errors
    /// [`NotDense`]: something between it and the block before it is missing.
    pub(crate) fn restore(
        &mut self,
        stream: StreamId,
        block: BlockRef,
    ) -> Result<Option<IsFirst>, NotDense> {
        let entry = self.streams.entry(stream).or_default();
        if block.version <= entry.trimmed_through {
            return Ok(None);
        }
        let (expected, found) = (entry.end_offset(), block.base_offset);
        if expected != found {
            return Err(NotDense { stream, version: block.version, expected, found });
        }
        entry.next_offset = block.end_offset();
        self.resident_count += 1;
        Ok(Some(entry.push(block)))
    }

    /// Enters what a sealed segment has of a stream, by its footer: how many bytes of it are live, about;
    /// `None` if none are.
    ///
    /// # Errors
    /// [`NotDense`]: something between it and what was entered before is missing.
    pub(crate) fn restore_summary(
        &mut self,
        summary: &StreamSummary,
    ) -> Result<Option<u64>, NotDense> {
        let entry = self.streams.entry(summary.stream).or_default();
        assert!(entry.blocks.is_empty(), "{} is filed behind its blocks", summary.stream);
        if summary.last <= entry.trimmed_through {
            return Ok(None);
        }
        let expected = entry.end_offset();
        let is_trimmed_within = expected == entry.trimmed_offset
            && (summary.base_offset..summary.end_offset).contains(&expected);
        if expected != summary.base_offset && !is_trimmed_within {
            let StreamSummary { stream, last: version, base_offset: found, .. } = *summary;
            return Err(NotDense { stream, version, expected, found });
        }
        entry.next_offset = summary.end_offset;
        self.on_disk_count += summary.entries.len() as u64;
        Ok(Some(entry.add_on_disk(summary)))
    }

    /// Sets a stream's trim before its blocks are restored.
    pub(crate) fn restore_trim(&mut self, trim: &StreamTrim) {
        let entry = self.streams.entry(trim.stream).or_default();
        assert!(entry.blocks.is_empty(), "{} has blocks before its trim is known", trim.stream);
        entry.trimmed_through = trim.through;
        entry.trimmed_offset = trim.first_offset;
        entry.next_offset = trim.first_offset;
        entry.last_gone = trim.last_gone;
        self.newest_trim = self.newest_trim.max(trim.through);
    }

    /// Forgets where the blocks of a chapter lie: they are the stream's first ones, if they are not
    /// trimmed. How many bytes of it are live, about.
    pub(crate) fn file(&mut self, segment: SegmentId, summary: &StreamSummary) -> u64 {
        let entry = self.streams.get_mut(&summary.stream).expect("a stream with blocks is known");
        let count = entry.blocks.partition_point(|block| block.segment <= segment);
        let on_disk = entry.blocks.drain(..count);
        let (mut bytes, mut last) = (0, None);
        for block in on_disk {
            assert_eq!(block.segment, segment, "{} is filed in order", summary.stream);
            bytes += u64::from(block.bytes);
            last = Some((block.version, block.end_offset()));
        }
        entry.bytes -= bytes;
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

    /// A trim from `old_first` on leaves of a filed chapter what begins at `first`, or nothing of it: how
    /// many bytes go.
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
            self.on_disk_count -= summary.entries.len() as u64;
        }
        gone
    }

    /// A segment lists less than before: how many streams of it are live, and how many bytes.
    pub(crate) fn list_anew(
        &mut self,
        old: impl Iterator<Item = StreamSummary>,
        new: impl Iterator<Item = StreamSummary>,
    ) -> (u64, u64) {
        for summary in old {
            let entry = self.streams.get_mut(&summary.stream).expect("a listed stream is known");
            if summary.last > entry.trimmed_through {
                entry.on_disk.bytes -= summary.bytes_from(entry.trimmed_offset);
                self.on_disk_count -= summary.entries.len() as u64;
            }
        }
        let (mut streams, mut bytes) = (0, 0);
        for summary in new {
            let entry = self.streams.get_mut(&summary.stream).expect("a listed stream is known");
            if summary.last > entry.trimmed_through {
                let live = summary.bytes_from(entry.trimmed_offset);
                entry.on_disk.bytes += live;
                self.on_disk_count += summary.entries.len() as u64;
                (streams, bytes) = (streams + 1, bytes + live);
            }
        }
        (streams, bytes)
    }

    /// The first offset that a trim through `through` leaves, if nothing filed is behind it.
    pub(crate) fn offset_behind(&self, stream: StreamId, through: Version) -> Offset {
        let Some(entry) = self.streams.get(&stream) else { return Offset::ZERO };
        let count = entry.blocks.partition_point(|block| block.version <= through);
        match count.checked_sub(1) {
            Some(last) => entry.blocks[last].end_offset(),
            None => entry.on_disk.end_offset.max(entry.trimmed_offset),
        }
    }

    /// What [`Stream::last_gone`] will be behind a trim.
    pub(crate) fn last_gone_behind(
        &self,
        stream: StreamId,
        through: Version,
        first_offset: Offset,
    ) -> Version {
        let unknown = Stream::default();
        self.streams.get(&stream).unwrap_or(&unknown).last_gone_behind(through, first_offset)
    }

    /// All streams that anything is known of, ascending.
    pub(crate) fn streams(&self) -> impl Iterator<Item = (StreamId, &Stream)> {
        self.streams.iter().map(|(stream, entry)| (*stream, entry))
    }

    /// Forgets what is at or below `through`, so that `first_offset` is the first one left: all that is here,
    /// where another replica has trimmed more than this one has. Segments in which nothing of the stream is
    /// left go to `left`; what is filed is [`Index::trim_on_disk`]'s.
    pub(crate) fn trim(
        &mut self,
        stream: StreamId,
        through: Version,
        first_offset: Offset,
        mut left: impl FnMut(SegmentId),
    ) {
        let entry = self.streams.entry(stream).or_default();
        entry.last_gone = entry.last_gone_behind(through, first_offset);
        while let Some(block) = entry.blocks.pop_front_if(|block| block.version <= through) {
            entry.bytes -= u64::from(block.bytes);
            self.resident_count -= 1;
            if entry.blocks.front().is_none_or(|next| next.segment != block.segment) {
                left(block.segment);
            }
        }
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
        self.newest_trim = self.newest_trim.max(through);
        if !is_all_here {
            entry.next_offset = first_offset;
        }
    }

    /// Forgets all blocks above `version`, and the offsets they had. Segments in which nothing of a stream is
    /// left go to `left`. Nothing may be accepted without a place.
    pub(crate) fn drop_above(&mut self, version: Version, mut left: impl FnMut(SegmentId)) {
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
                "I9: {stream} is filed through {}, above {version}",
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
    pub(crate) fn stream(&self, stream: StreamId) -> Option<&Stream> {
        self.streams.get(&stream)
    }

    /// Through where `stream` is trimmed; zero when it is not, or when this log never held anything of it.
    #[must_use]
    pub(crate) fn trimmed_through(&self, stream: StreamId) -> Version {
        self.stream(stream).map_or(Version::ZERO, Stream::trimmed_through)
    }

    /// No stream is trimmed through a later version.
    #[must_use]
    pub(crate) const fn newest_trim(&self) -> Version {
        self.newest_trim
    }

    /// The block of `stream` in `version`, if its place is in memory.
    #[must_use]
    pub(crate) fn resident(&self, stream: StreamId, version: Version) -> Option<&BlockRef> {
        let blocks = &self.streams.get(&stream)?.blocks;
        let place = blocks.binary_search_by_key(&version, |block| block.version).ok()?;
        blocks.get(place)
    }

    /// How many streams.
    #[must_use]
    pub(crate) fn stream_count(&self) -> usize {
        self.streams.len()
    }

    /// How many blocks; of what a stream has in a filed segment all or none.
    #[must_use]
    pub(crate) const fn block_count(&self) -> u64 {
        self.resident_count + self.on_disk_count
    }

    /// How many blocks have their places in memory.
    #[must_use]
    pub(crate) const fn resident_count(&self) -> u64 {
        self.resident_count
    }

    /// The state's ordering chain.
    pub(crate) fn check(&self) {
        let mut resident_count = 0;
        for (stream, entry) in &self.streams {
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
            assert!(at <= entry.next_offset, "I12: {stream} has {at} of {}", entry.next_offset);
            let bytes: u64 = entry.blocks.iter().map(|block| u64::from(block.bytes)).sum();
            assert_eq!(bytes, entry.bytes, "{stream} counts its bytes");
            let is_left = entry.on_disk.last > entry.trimmed_through;
            assert!(is_left || entry.on_disk.bytes == 0, "{stream} has filed bytes: {entry:?}");
        }
        assert_eq!(resident_count, self.resident_count, "the index counts its blocks");
    }
}

/// Whether a block is its stream's first live one in its segment.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[must_use]
pub(crate) enum IsFirst {
    Yes,
    No,
}

impl Stream {
    fn push(&mut self, block: BlockRef) -> IsFirst {
        let before = self.blocks.back().map(|last| (last.version, last.segment));
        let after = before.map_or(self.trimmed_through.max(self.on_disk.last), |(last, _)| last);
        assert!(block.version > after, "a stream's blocks ascend: {after} -> {}", block.version);
        self.bytes += u64::from(block.bytes);
        self.blocks.push_back(block);
        let is_first = before.is_none_or(|(_, segment)| segment != block.segment);
        if is_first { IsFirst::Yes } else { IsFirst::No }
    }

    fn add_on_disk(&mut self, summary: &StreamSummary) -> u64 {
        assert!(
            summary.last > self.on_disk.last && summary.end_offset > self.on_disk.end_offset,
            "{summary:?} is filed behind {:?}",
            self.on_disk
        );
        let live = summary.bytes_from(self.trimmed_offset);
        self.on_disk = OnDisk {
            last: summary.last,
            end_offset: summary.end_offset,
            bytes: self.on_disk.bytes + live,
        };
        live
    }

    /// The offset behind the last block that has a place.
    fn end_offset(&self) -> Offset {
        let on_disk = self.on_disk.end_offset.max(self.trimmed_offset);
        self.blocks.back().map_or(on_disk, BlockRef::end_offset)
    }

    /// The blocks in memory above `after` (exclusive), ascending.
    pub(crate) fn after(&self, after: Version) -> impl Iterator<Item = &BlockRef> {
        let start = self.blocks.partition_point(|block| block.version <= after);
        self.blocks.range(start..)
    }

    /// The last block in memory up to `limit` for which `is_before` says yes: it does up to some block.
    pub(crate) fn last_before(
        &self,
        limit: Version,
        is_before: impl Fn(&BlockRef) -> bool,
    ) -> Option<&BlockRef> {
        let count = self.blocks.partition_point(|block| block.version <= limit && is_before(block));
        self.blocks.get(count.checked_sub(1)?)
    }

    /// The blocks in memory that lie in a segment, ascending.
    pub(crate) fn within(&self, segment: SegmentId) -> impl Iterator<Item = &BlockRef> {
        let start = self.blocks.partition_point(|block| block.segment < segment);
        self.blocks.range(start..).take_while(move |block| block.segment == segment)
    }

    /// The version of the last block at or below `through`, and the offset behind it; none if there is none.
    #[must_use]
    pub(crate) fn last_through(&self, through: Version) -> Option<(Version, Offset)> {
        let count = self.blocks.partition_point(|block| block.version <= through);
        match count.checked_sub(1) {
            Some(last) => Some((self.blocks[last].version, self.blocks[last].end_offset())),
            None => self.last_on_disk(),
        }
    }

    /// The version of the last filed block that is not trimmed, and the offset behind it.
    #[must_use]
    pub(crate) fn last_on_disk(&self) -> Option<(Version, Offset)> {
        let OnDisk { last, end_offset, .. } = self.on_disk;
        (last > self.trimmed_through).then_some((last, end_offset))
    }

    /// Everything at or below is trimmed.
    #[must_use]
    pub(crate) const fn trimmed_through(&self) -> Version {
        self.trimmed_through
    }

    /// The offset that the next record gets.
    #[must_use]
    pub(crate) const fn next_offset(&self) -> Offset {
        self.next_offset
    }

    /// The offset of the first record that is left, or that will come next.
    #[must_use]
    pub(crate) const fn first_offset(&self) -> Offset {
        self.trimmed_offset
    }

    /// The version of the last block that was trimmed, or a later one up to the trim's own: when a part of
    /// what is filed went, or more than was here. Who has read through here misses nothing.
    #[must_use]
    pub(crate) const fn last_gone(&self) -> Version {
        self.last_gone
    }

    fn last_gone_behind(&self, through: Version, first_offset: Offset) -> Version {
        if first_offset > self.next_offset {
            // Another replica has trimmed more than there is here.
            return through;
        }
        let count = self.blocks.partition_point(|block| block.version <= through);
        if let Some(last) = count.checked_sub(1) {
            self.blocks[last].version
        } else if self.on_disk.last <= through {
            self.last_gone.max(self.on_disk.last)
        } else if first_offset > self.trimmed_offset {
            // Which of the filed blocks is the last one to go would have to be looked up.
            through
        } else {
            self.last_gone
        }
    }

    /// Bytes of the blocks that are left; of what is filed, about.
    #[must_use]
    pub(crate) const fn bytes(&self) -> u64 {
        self.bytes + self.on_disk.bytes
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const S: StreamId = StreamId(17);

    fn block(version: u64, base: u64, record_count: u32) -> BlockRef {
        BlockRef {
            version: Version(version),
            commit_time: WallTime(0),
            base_offset: Offset(base),
            record_count,
            bytes: 10,
            checksum: 0,
            segment: SegmentId(1),
            at: 4096,
            edition: Edition::FIRST,
        }
    }

    fn three_blocks() -> Index {
        let mut index = Index::default();
        for (version, count) in [(10, 2), (20, 3), (30, 1)] {
            let base = index.assign(S, count);
            let is_first = index.insert(S, block(version, base.0, count));
            assert_eq!(is_first == IsFirst::Yes, version == 10);
        }
        index
    }

    fn trim(through: u64, first_offset: u64) -> StreamTrim {
        let (through, first_offset) = (Version(through), Offset(first_offset));
        StreamTrim { stream: S, through, first_offset, last_gone: through }
    }

    /// What the first segment would list of the three blocks.
    fn summary() -> StreamSummary {
        StreamSummary {
            stream: S,
            entries: 0..3,
            last: Version(30),
            base_offset: Offset(0),
            end_offset: Offset(6),
            bytes: 30,
        }
    }

    #[test]
    fn trims_keep_the_offsets_running() {
        let mut index = three_blocks();
        assert_eq!(index.offset_behind(S, Version(25)), Offset(5));
        let mut left = Vec::new();
        index.trim(S, Version(25), Offset(5), |segment| left.push(segment.0));
        index.check();
        assert_eq!((left.len(), index.stream(S).unwrap().first_offset()), (0, Offset(5)));
        index.trim(S, Version(100), Offset(6), |segment| left.push(segment.0));
        assert_eq!((left, index.assign(S, 4)), (vec![1], Offset(6)));
        assert_eq!(index.stream(S).unwrap().last_gone(), Version(30));
        index.trim(S, Version(200), Offset(6), |segment| panic!("nothing is left in {segment}"));
        assert_eq!(index.stream(S).unwrap().last_gone(), Version(30), "nothing more went");
    }

    #[test]
    fn what_is_dropped_gives_its_offsets_back() {
        let mut index = three_blocks();
        index.drop_above(Version(15), |segment| panic!("there is more in {segment}"));
        index.check();
        assert_eq!(index.assign(S, 1), Offset(2));
    }

    #[test]
    fn a_hole_is_found_when_blocks_are_restored() {
        let mut index = Index::default();
        index.restore_trim(&trim(5, 4));
        assert_eq!(index.restore(S, block(5, 0, 4)), Ok(None));
        assert_eq!(index.restore(S, block(10, 4, 2)), Ok(Some(IsFirst::Yes)));
        let error = index.restore(S, block(20, 7, 1)).unwrap_err();
        assert_eq!((error.expected, error.found), (Offset(6), Offset(7)));
    }

    #[test]
    fn a_hole_is_found_when_summaries_are_restored() {
        let next = StreamSummary { last: Version(50), base_offset: Offset(6), ..summary() };
        let next = StreamSummary { end_offset: Offset(9), ..next };
        for (through, first) in [(0, 0), (10, 2), (25, 5)] {
            let mut index = Index::default();
            index.restore_trim(&trim(through, first));
            assert!(matches!(index.restore_summary(&summary()), Ok(Some(_))));
            assert!(matches!(index.restore_summary(&next), Ok(Some(_))));
            assert_eq!((index.block_count(), index.assign(S, 1)), (6, Offset(9)));
        }
        let mut index = Index::default();
        let error = index.restore_summary(&next).unwrap_err();
        assert_eq!((error.expected, error.found), (Offset(0), Offset(6)));
        index.restore_trim(&trim(30, 6));
        assert_eq!(index.restore_summary(&summary()), Ok(None), "all of it is trimmed");
        assert!(matches!(index.restore_summary(&next), Ok(Some(_))));
    }

    #[test]
    fn what_is_on_disk_leaves_memory_and_is_trimmed_by_summaries() {
        let mut index = three_blocks();
        let base = index.assign(S, 1);
        let more = BlockRef { segment: SegmentId(2), ..block(40, base.0, 1) };
        assert_eq!(index.insert(S, more), IsFirst::Yes);
        index.trim(S, Version(10), Offset(2), |segment| panic!("there is more in {segment}"));
        assert_eq!(index.file(SegmentId(1), &summary()), 20);
        index.check();
        assert_eq!((index.resident_count(), index.block_count()), (1, 4));
        assert_eq!(index.stream(S).unwrap().bytes(), 30, "a third of the chapter is gone");
        index.trim(S, Version(15), Offset(2), |segment| panic!("there is more in {segment}"));
        assert_eq!(index.stream(S).unwrap().last_gone(), Version(10), "nothing more went");
        index.trim(S, Version(25), Offset(5), |segment| panic!("{segment} is filed"));
        assert_eq!(index.stream(S).unwrap().last_gone(), Version(25), "of the filed ones");
        assert_eq!(index.trim_on_disk(&summary(), Offset(2), Offset(6)), 20);
        index.trim(S, Version(35), Offset(6), |segment| panic!("{segment} has more, or is filed"));
        index.check();
        assert_eq!((index.block_count(), index.stream(S).unwrap().bytes()), (1, 10));
    }

    #[test]
    fn ranges_are_exclusive_below_and_inclusive_above() {
        let index = three_blocks();
        let stream = index.stream(S).unwrap();
        let after: Vec<u64> = stream.after(Version(10)).map(|block| block.version.0).collect();
        assert_eq!(after, [20, 30]);
        assert_eq!(stream.last_through(Version(20)), Some((Version(20), Offset(5))));
        assert_eq!(stream.last_through(Version(9)), None);
        assert_eq!(index.resident(S, Version(20)).unwrap().base_offset, Offset(2));
        assert_eq!(index.resident(S, Version(21)), None);
    }
}
