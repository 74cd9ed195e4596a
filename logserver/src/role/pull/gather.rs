//! Selects the blocks of a response: whole versions of some streams, ordered by version and then by stream.
//!
//! ```text
//! s1  [10]      [12][13]          merged: 10: s1 s2 | 12: s1 | 13: s1 s3 | 15: ..
//! s2  [10]              [15]                                             ^ as many versions as fit
//! s3            [13]    [15]              through 13: the streams have no other block at or below 13
//! ```

use core::ops::Range;
use std::cmp::Reverse;
use std::collections::{BTreeMap, BinaryHeap};

use bytes::Bytes;
use common::message::{PulledBlock, PulledVersion};
use common::{Payload, StreamId, TimeRange, Version};

use crate::log::index::BlockRef;
use crate::log::store::disk_index::{Found, Part};
use crate::log::{Log, is_near, read_bytes};

/// The versions and blocks of a response, without their bodies.
#[derive(Clone, Debug, Default)]
pub(in crate::role) struct Gathered {
    pub(in crate::role) through: Version,
    pub(in crate::role) versions: Vec<PulledVersion>,
    pub(in crate::role) blocks: Vec<(StreamId, BlockRef)>,
}

impl Gathered {
    /// The memory needed to read all blocks, which exceeds the size of the bodies. Keeping any part of the
    /// result keeps that memory allocated.
    pub(in crate::role) fn read_bytes(&self) -> u64 {
        self.read_bytes_of(0..self.blocks.len())
    }

    fn read_bytes_of(&self, blocks: Range<usize>) -> u64 {
        let before = |place: usize| place.checked_sub(1).map(|before| &self.blocks[before].1);
        blocks.map(|place| read_bytes(before(place), &self.blocks[place].1)).sum()
    }

    /// Whether a block is in a history file.
    pub(in crate::role) fn has_history(&self) -> bool {
        self.blocks.iter().any(|(_, block)| block.segment.is_history())
    }

    /// Maps each block to its body in `read`.
    pub(in crate::role) fn bodies(&self, read: Vec<Bytes>) -> BTreeMap<(StreamId, Version), Bytes> {
        let keys = self.blocks.iter().map(|(stream, block)| (*stream, block.version));
        keys.zip(read).collect()
    }

    /// The part below `version`, or `None` if that has no blocks.
    pub(in crate::role) fn before(mut self, version: Version) -> Option<Self> {
        assert!(
            version <= self.through,
            "{version} is no part of an answer through {}",
            self.through
        );
        self.versions.retain(|kept| kept.version < version);
        self.blocks.retain(|(_, block)| block.version < version);
        self.through = version.minus_saturating(1);
        (!self.blocks.is_empty()).then_some(self)
    }

    /// Keeps the whole versions that fit `room`, and at least one. Returns the rest, if any.
    pub(in crate::role) fn split_off(&mut self, room: Room) -> Option<Self> {
        self.split_off_unpacked(room, |_, _| 0)
    }

    /// Like `split_off`, but a compressed block counts with the size that the consumer has to hold.
    /// `unpacked_bytes` gets a block with its index.
    pub(in crate::role) fn split_off_unpacked(
        &mut self,
        room: Room,
        unpacked_bytes: impl Fn(usize, &(StreamId, BlockRef)) -> u64,
    ) -> Option<Self> {
        let bytes_of =
            |at: usize| cost(&self.blocks[at].1).max(unpacked_bytes(at, &self.blocks[at]));
        let (mut taken, mut block_count, mut version_count) = (Room::default(), 0, 0);
        for version in &self.versions {
            let end = block_count + version.block_count as usize;
            taken.bytes += (block_count..end).map(bytes_of).sum::<u64>();
            taken.places += self.places(block_count..end);
            taken.read_bytes += self.read_bytes_of(block_count..end);
            if version_count > 0 && !room.has(taken) {
                break;
            }
            (block_count, version_count) = (end, version_count + 1);
        }
        let versions = self.versions.split_off(version_count);
        let blocks = self.blocks.split_off(block_count);
        let last = self.versions.last().filter(|_| !versions.is_empty())?.version;
        assert!(last < self.through, "{last} is followed by others, through {}", self.through);
        let through = core::mem::replace(&mut self.through, last);
        Some(Self { through, versions, blocks })
    }

    /// The approximate number of separate disk reads that the blocks need.
    pub(in crate::role) fn place_count(&self) -> u64 {
        self.places(0..self.blocks.len())
    }

    /// Counts the blocks in the range that are not near their predecessor, and so begin a new read.
    fn places(&self, blocks: Range<usize>) -> u64 {
        let is_apart = |place: &usize| {
            let before = place.checked_sub(1).map(|before| &self.blocks[before].1);
            !before.is_some_and(|before| is_near(before, &self.blocks[*place].1))
        };
        blocks.filter(is_apart).count() as u64
    }
}

/// The budget, or the cost, of a response that is read from disk.
#[derive(Clone, Copy, Default, Debug)]
pub(in crate::role) struct Room {
    pub(in crate::role) bytes: u64,
    /// Separate disk reads.
    pub(in crate::role) places: u64,
    /// Memory for the reads. Small blocks that are near each other are read together with the bytes between
    /// them, which can take thirty times the size of the response.
    pub(in crate::role) read_bytes: u64,
}

impl Room {
    /// The budget of an unthrottled response.
    pub(in crate::role) const fn of_answer(pull_bytes_max: u64) -> Self {
        let read_bytes = pull_bytes_max.saturating_mul(2);
        Self { bytes: u64::MAX, places: u64::MAX, read_bytes }
    }

    /// A budget for the size alone.
    pub(in crate::role) const fn of_bytes(bytes: u64) -> Self {
        Self { bytes, places: u64::MAX, read_bytes: u64::MAX }
    }

    const fn has(self, taken: Self) -> bool {
        taken.bytes <= self.bytes
            && taken.places <= self.places
            && taken.read_bytes <= self.read_bytes
    }

    /// Multiplies each limit by `count`.
    pub(in crate::role) const fn times(self, count: u64) -> Self {
        let Self { bytes, places, read_bytes } = self;
        Self {
            bytes: bytes.saturating_mul(count),
            places: places.saturating_mul(count),
            read_bytes: read_bytes.saturating_mul(count),
        }
    }
}

/// Selects the streams' blocks in `(after, limit]`, by version and then by stream. Takes whole versions up to
/// `bytes_max`, and at least one if any exists. Blocks that are indexed on disk come one segment at a time.
pub(in crate::role) fn gather(
    log: &Log,
    streams: &[StreamId],
    after: Version,
    limit: Version,
    bytes_max: u64,
) -> Found<Gathered> {
    let in_memory =
        |stream: &StreamId| (*stream, log.index().blocks_after(*stream, after).copied());
    let Some(Part { mut blocks, resident, through }) =
        log.store().on_disk_after(streams, after, bytes_max)?
    else {
        return Ok(merge(streams.iter().map(in_memory), after, limit, bytes_max));
    };
    if resident.is_empty() {
        blocks.sort_by_key(|(stream, _)| *stream);
        return Ok(merge(blocks.into_iter(), after, through.min(limit), bytes_max));
    }
    let mut all = BTreeMap::<StreamId, Box<dyn Iterator<Item = BlockRef>>>::new();
    all.extend(blocks.into_iter().map(|(stream, of)| (stream, Box::new(of) as _)));
    all.extend(resident.iter().map(in_memory).map(|(stream, of)| (stream, Box::new(of) as _)));
    Ok(merge(all.into_iter(), after, through.min(limit), bytes_max))
}

/// Like [`gather`], without the blocks that the time index excludes from the range.
pub(in crate::role) fn gather_within(
    log: &Log,
    streams: &[StreamId],
    after: Version,
    limit: Version,
    bytes_max: u64,
    range: TimeRange,
) -> Found<Gathered> {
    let next = log.store().candidates(streams, after, range);
    let through = next.through.min(limit).max(after);
    if next.streams.is_empty() || next.after >= through {
        return Ok(Gathered { through, ..Gathered::default() });
    }
    gather(log, &next.streams, next.after, through, bytes_max)
}

/// Merges the streams' blocks, each in ascending version order, into the result of [`gather`].
fn merge(
    streams: impl Iterator<Item = (StreamId, impl Iterator<Item = BlockRef>)>,
    after: Version,
    limit: Version,
    bytes_max: u64,
) -> Gathered {
    let mut cursors: Vec<_> = streams.map(|(stream, blocks)| (stream, blocks.peekable())).collect();
    let mut heads = BinaryHeap::new();
    for (place, (_, cursor)) in cursors.iter_mut().enumerate() {
        if let Some(block) = cursor.peek() {
            heads.push(Reverse((block.version, place)));
        }
    }
    // The watermark if all blocks fit. It is never below `after`, even if `limit` is.
    let mut gathered = Gathered { through: limit.max(after), ..Gathered::default() };
    let (mut bytes, mut version_bytes) = (0, 0);
    let mut started: Option<PulledVersion> = None;
    while let Some(Reverse((version, place))) = heads.pop() {
        if version > limit {
            break;
        }
        let (stream, cursor) = &mut cursors[place];
        let block = cursor.next().expect("its head is in the heap");
        if let Some(next) = cursor.peek() {
            heads.push(Reverse((next.version, place)));
        }
        if started.is_none_or(|started| started.version != version) {
            if let Some(complete) = started.take() {
                bytes += core::mem::take(&mut version_bytes);
                gathered.versions.push(complete);
            }
            let commit_time = block.commit_time;
            started = Some(PulledVersion { version, commit_time, block_count: 0 });
        }
        let current = started.as_mut().expect("it was just begun");
        version_bytes += cost(&block);
        if let Some(last) = gathered.versions.last()
            && bytes + version_bytes > bytes_max
        {
            gathered.through = last.version;
            let complete: usize =
                gathered.versions.iter().map(|version| version.block_count as usize).sum();
            gathered.blocks.truncate(complete);
            return gathered;
        }
        current.block_count += 1;
        gathered.blocks.push((*stream, block));
    }
    gathered.versions.extend(started);
    gathered
}

/// The bytes charged for a block's entry, in addition to its body.
const ENTRY_BYTES: u64 = 32;

/// The bytes charged to a response for a block.
fn cost(block: &BlockRef) -> u64 {
    u64::from(block.bytes) + ENTRY_BYTES
}

/// Whether all bodies of a response are in the tail.
pub(in crate::role) fn has_in_tail(log: &Log, answer: &Gathered) -> bool {
    let tail = log.tail();
    answer.blocks.iter().all(|(stream, block)| tail.body(*stream, block.version).is_some())
}

/// Builds a response's block list and payload. Bodies that are not in `bodies` come from the tail.
pub(in crate::role) fn join(
    log: &Log,
    answer: &Gathered,
    bodies: &BTreeMap<(StreamId, Version), Bytes>,
) -> (Vec<PulledBlock>, Payload) {
    let mut payload = Payload::new();
    let mut blocks = Vec::with_capacity(answer.blocks.len());
    for (stream, block) in &answer.blocks {
        blocks.push(PulledBlock {
            stream: *stream,
            base_offset: block.base_offset,
            record_count: block.record_count,
            bytes: block.bytes,
            checksum: block.checksum,
        });
        match bodies.get(&(*stream, block.version)) {
            Some(body) => payload.push(body.clone()),
            None => {
                let body = log.tail().body(*stream, block.version);
                let body = body.expect("what was not read is in the tail");
                body.pieces().iter().for_each(|piece| payload.push(piece.clone()));
            }
        }
    }
    (blocks, payload)
}

#[cfg(test)]
mod tests {
    use common::disk::PAGE_BYTES;
    use common::{Offset, SegmentId, WallTime};

    use super::*;
    use crate::log::Edition;

    /// A response of `version_count` versions, each with one block of 600 bytes, `apart_bytes` apart.
    fn scattered(version_count: u64, apart_bytes: u64) -> Gathered {
        let block = |version| BlockRef {
            version: Version(version),
            commit_time: WallTime(0),
            base_offset: Offset(version),
            record_count: 1,
            bytes: 600,
            checksum: 0,
            segment: SegmentId(1),
            at: PAGE_BYTES + version * apart_bytes,
            edition: Edition::FIRST,
        };
        merge(
            [(StreamId(17), (1..=version_count).map(block))].into_iter(),
            Version(0),
            Version(version_count),
            u64::MAX,
        )
    }

    #[test]
    fn what_is_read_with_small_blocks_counts() {
        // Adjacent blocks; blocks just near enough to share a read; blocks that each need their own read.
        let cases = [(600, 600), (20 << 10, 20 << 10), (24 << 10, PAGE_BYTES)];
        for (apart_bytes, each_bytes) in cases {
            let mut answer = scattered(1000, apart_bytes);
            let all_bytes = answer.read_bytes();
            // The first and the last one take whole pages.
            let off_bytes = all_bytes.abs_diff(1000 * each_bytes);
            assert!(off_bytes <= each_bytes + 2 * PAGE_BYTES, "{apart_bytes}: {all_bytes}");
            answer.split_off(Room::of_answer(64 << 10));
            let count = answer.versions.len() as u64;
            assert!(answer.read_bytes() <= 128 << 10, "{apart_bytes}: {count} versions");
            assert!(count * each_bytes >= 115 << 10, "{apart_bytes}: {count} versions");
            assert_eq!((answer.through, answer.blocks.len() as u64), (Version(count), count));
        }
        let mut answer = scattered(3, 1 << 20);
        answer.split_off(Room::of_answer(1));
        assert_eq!((answer.through, answer.versions.len()), (Version(1), 1), "one always");
    }
}
