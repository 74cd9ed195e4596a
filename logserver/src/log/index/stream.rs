//! What the index knows of one stream.

use std::collections::VecDeque;

use common::internal::TrimStamp;
use common::{Offset, SegmentId, StreamId, Version};

use super::{BlockRef, IsFirst};
use crate::format::contents::StreamSummary;
use crate::format::meta::StreamTrim;

/// All that a stream without blocks needs: its trim's version, first offset, last gone version and stamp.
pub(super) type Columns = [u64; 4];

/// One stream.
#[derive(Clone, Debug, Default)]
pub(crate) struct Stream {
    /// The blocks after those that are indexed on disk.
    pub(super) blocks: VecDeque<BlockRef>,
    /// The total size of `blocks`.
    pub(super) bytes: u64,
    pub(super) on_disk: OnDisk,
    pub(super) next_offset: Offset,
    pub(super) trimmed_through: Version,
    /// The offset after the last trimmed record.
    pub(super) trimmed_offset: Offset,
    pub(super) last_gone: Version,
    /// Of the last change of its trim or eviction, also in a history.
    pub(super) trim_stamp: TrimStamp,
}

/// The totals of a stream's blocks that are indexed on disk.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(super) struct OnDisk {
    /// The version of the last block, which may have been trimmed since.
    pub(super) last: Version,
    /// The offset after that block's last record.
    pub(super) end_offset: Offset,
    /// The untrimmed bytes. This is an estimate: it assumes that the records in one segment have equal sizes.
    pub(super) bytes: u64,
    /// A summary counts in full until all of it is trimmed.
    pub(super) block_count: u64,
}

impl Stream {
    /// A stream without blocks.
    pub(super) fn unpack([through, first_offset, last_gone, stamp]: Columns) -> Self {
        Self {
            next_offset: Offset(first_offset),
            trimmed_through: Version(through),
            trimmed_offset: Offset(first_offset),
            last_gone: Version(last_gone),
            trim_stamp: TrimStamp(stamp),
            ..Self::default()
        }
    }

    /// `None` while it has a live block, or one that waits for a location.
    pub(super) fn pack(&self) -> Option<Columns> {
        let is_empty = self.block_count() == 0
            && self.last_on_disk().is_none()
            && self.next_offset == self.trimmed_offset;
        let Self { trimmed_through, trimmed_offset, last_gone, trim_stamp, .. } = self;
        is_empty.then_some([trimmed_through.0, trimmed_offset.0, last_gone.0, trim_stamp.0])
    }

    pub(super) fn push(&mut self, block: BlockRef) -> IsFirst {
        let before = self.blocks.back().map(|last| (last.version, last.segment));
        let after = before.map_or(self.trimmed_through.max(self.on_disk.last), |(last, _)| last);
        assert!(block.version > after, "a stream's blocks ascend: {after} -> {}", block.version);
        self.bytes += u64::from(block.bytes);
        if self.blocks.capacity() == 0 {
            // Of very many streams, most have one block in memory.
            self.blocks.reserve_exact(1);
        }
        self.blocks.push_back(block);
        let is_first = before.is_none_or(|(_, segment)| segment != block.segment);
        if is_first { IsFirst::Yes } else { IsFirst::No }
    }

    pub(super) fn free_if_empty(&mut self) {
        if self.blocks.is_empty() {
            self.blocks = VecDeque::new();
        }
    }

    pub(super) fn add_on_disk(&mut self, summary: &StreamSummary) -> u64 {
        assert!(
            summary.last > self.on_disk.last && summary.end_offset > self.on_disk.end_offset,
            "{summary:?} is indexed on disk after {:?}",
            self.on_disk
        );
        let live = summary.bytes_from(self.trimmed_offset);
        self.on_disk = OnDisk {
            last: summary.last,
            end_offset: summary.end_offset,
            bytes: self.on_disk.bytes + live,
            block_count: self.on_disk.block_count + summary.entries.len() as u64,
        };
        live
    }

    /// The approximate number of its live blocks.
    pub(crate) fn block_count(&self) -> u64 {
        self.blocks.len() as u64 + self.on_disk.block_count
    }

    /// The offset after the last block that has a location on disk.
    pub(super) fn end_offset(&self) -> Offset {
        let on_disk = self.on_disk.end_offset.max(self.trimmed_offset);
        self.blocks.back().map_or(on_disk, BlockRef::end_offset)
    }

    /// The blocks in memory above `after` (exclusive), ascending.
    pub(crate) fn after(&self, after: Version) -> impl Iterator<Item = &BlockRef> {
        let start = self.blocks.partition_point(|block| block.version <= after);
        self.blocks.range(start..)
    }

    /// The last block in memory at or below `limit` that satisfies `is_before`, which must hold for a prefix
    /// of the blocks.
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

    /// The version and end offset of the last block in memory at or below `through`. Without such a block,
    /// those of `last_on_disk`.
    #[must_use]
    pub(crate) fn last_through(&self, through: Version) -> Option<(Version, Offset)> {
        let count = self.blocks.partition_point(|block| block.version <= through);
        match count.checked_sub(1) {
            Some(last) => Some((self.blocks[last].version, self.blocks[last].end_offset())),
            None => self.last_on_disk(),
        }
    }

    /// The version and end offset of the last block that is indexed on disk, unless it is trimmed.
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

    pub(crate) const fn trim_stamp(&self) -> TrimStamp {
        self.trim_stamp
    }

    /// Its trim, as the meta stores it.
    pub(crate) const fn start(&self, stream: StreamId) -> StreamTrim {
        let (through, first_offset) = (self.trimmed_through, self.trimmed_offset);
        StreamTrim { stream, through, first_offset, last_gone: self.last_gone }
    }

    /// The offset that the next record gets.
    #[must_use]
    pub(crate) const fn next_offset(&self) -> Offset {
        self.next_offset
    }

    /// The offset of the first untrimmed record, or of the next record if there is none.
    #[must_use]
    pub(crate) const fn first_offset(&self) -> Offset {
        self.trimmed_offset
    }

    /// An upper bound on the version of the last trimmed block: a consumer that has read through it misses
    /// nothing.
    ///
    /// It is the trim's own version, instead of the block's, if the trim ended among the blocks that are
    /// indexed on disk, or beyond the end of this replica.
    #[must_use]
    pub(crate) const fn last_gone(&self) -> Version {
        self.last_gone
    }

    pub(super) fn last_gone_after_trim(&self, through: Version, first_offset: Offset) -> Version {
        if first_offset > self.next_offset {
            // Another replica has trimmed more than this one holds.
            return through;
        }
        let count = self.blocks.partition_point(|block| block.version <= through);
        if let Some(last) = count.checked_sub(1) {
            self.blocks[last].version
        } else if self.on_disk.last <= through {
            self.last_gone.max(self.on_disk.last)
        } else if first_offset > self.trimmed_offset {
            // The exact version would need an index lookup, so use the upper bound.
            through
        } else {
            self.last_gone
        }
    }

    /// The bytes of the untrimmed blocks; an estimate for those that are indexed on disk.
    #[must_use]
    pub(crate) const fn bytes(&self) -> u64 {
        self.bytes + self.on_disk.bytes
    }
}
