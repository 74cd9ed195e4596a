//! Manages the life cycle of segment files: preallocation, sealing and recycling.
//!
//! ```text
//! Create (zeros) --> spare --Rename--> next --roll--> active --roll--> closed
//!                      ^                                                 | committed: write the footer
//!                      |                                                 v
//!                      `--Rename-- indexed on disk <--left the tail-- sealed
//! ```
//!
//! A segment is sealed only when all its versions are known to be committed. So no epoch ever drops a block
//! that a footer lists, and only trims change the blocks that are indexed on disk (see `disk_index`). A
//! segment with few live blocks is rewritten by `compact`.
//!
//! All of this work uses the background lane, so a flush seldom waits for a file (`Mark::SegmentLate`). The
//! log detects a full disk when it cannot create a spare. If the last known free space predicts that, flushes
//! wait for the attempt once the active segment is half full. The other half is for the commits in flight.
//! The log reports that it is open again when it has all its spares.

use std::collections::BTreeSet;

use bytes::Bytes;
use common::disk::{File, padded};
use common::{Cx, Epoch, NodeId, SegmentId, Sequence, StreamId, Version};

use super::store::times::Times;
use super::{Edition, Log, Tip};
use crate::format::contents::Contents;
use crate::format::frame::{FrameHeader, head_bytes};
use crate::format::id_copy::IdCopy;
use crate::format::segment::{
    EpochStart, Footer, SEGMENT_HEADER_BYTES, SegmentHeader, Trailer, footer_bytes_max,
    trailer_offset,
};

/// A segment that holds frames, or the active one.
#[derive(Clone, Debug)]
pub(super) struct Segment {
    /// Length of the file.
    pub(super) file_bytes: u64,
    pub(super) first_sequence: Sequence,
    pub(super) frame_count: u64,
    /// The hash, epoch and version of the frame before its first one.
    pub(super) hash_before: u32,
    pub(super) epoch_before: Epoch,
    pub(super) version_before: Version,
    /// Whether the header page has been submitted to the disk.
    pub(super) has_header: bool,
    /// The file offset after the last frame.
    pub(super) frames_end: u64,
    /// The page-aligned file offset of the next flush.
    pub(super) at: u64,
    /// Its last frame or, while it is empty, the frame before it.
    pub(super) last: Tip,
    /// Its last version that no epoch has dropped.
    pub(super) end: Version,
    /// Blocks that were written here.
    pub(super) block_count: usize,
    /// Streams that have a live block here.
    pub(super) live_streams: u64,
    /// The estimated bytes of its live blocks. Set once it is indexed on disk.
    pub(super) live_bytes: u64,
    /// The same while it is sealed but indexed in memory. With the `trim_count` for which it holds.
    pub(super) cached_live_bytes: Option<(u64, u64)>,
    /// The `live_bytes` after its last compaction, or the file's length if it was never compacted.
    pub(super) kept_bytes: u64,
    pub(super) edition: Edition,
    /// The reads, lookups, walks and repairs that need its file.
    pub(super) readers: u32,
    pub(super) seal: Seal,
    /// Whether to close it as soon as the next segment is ready, even if it has room.
    pub(super) is_closing: bool,
    /// The streams that were written here. Cleared once it is indexed on disk.
    pub(super) streams: BTreeSet<StreamId>,
    /// For the footer.
    pub(super) epoch_starts: Vec<EpochStart>,
    /// Its index, which is built when it is sealed.
    pub(super) segment_index: Option<SegmentIndex>,
    pub(super) times: Times,
    /// Until it is sealed.
    pub(super) id_copy: IdCopy,
}

/// The in-memory part of a sealed segment's index.
#[derive(Clone, Debug)]
pub(super) struct SegmentIndex {
    pub(super) contents: Contents,
    /// The file offset of the first index page.
    pub(super) index_pages_at: u64,
    /// The index pages, until they are durable.
    pub(super) index_pages: Option<Bytes>,
}

impl SegmentIndex {
    /// The index of a segment whose footer was read from disk.
    pub(super) fn stored(footer: &Footer, trailer: &Trailer) -> Self {
        let index_pages_at = footer.index_pages_offset(trailer.footer_offset);
        Self { contents: footer.contents.clone(), index_pages_at, index_pages: None }
    }
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Seal {
    /// Takes frames, or waits for its footer.
    Unsealed,
    /// The footer is being written.
    Sealing,
    /// The footer is durable.
    Sealed,
}

impl Segment {
    /// An empty segment whose first frame will follow `tip`.
    pub(super) fn new(file_bytes: u64, tip: &Tip) -> Self {
        Self {
            file_bytes,
            first_sequence: tip.sequence.plus(1),
            frame_count: 0,
            hash_before: tip.hash,
            epoch_before: tip.epoch,
            version_before: tip.version,
            has_header: false,
            frames_end: SEGMENT_HEADER_BYTES,
            at: SEGMENT_HEADER_BYTES,
            last: *tip,
            end: Version::ZERO,
            block_count: 0,
            live_streams: 0,
            live_bytes: 0,
            cached_live_bytes: None,
            kept_bytes: file_bytes,
            edition: Edition::FIRST,
            readers: 0,
            seal: Seal::Unsealed,
            is_closing: false,
            streams: BTreeSet::new(),
            epoch_starts: Vec::new(),
            segment_index: None,
            times: Times::Unknown,
            id_copy: IdCopy::EMPTY,
        }
    }

    /// The header page's content.
    pub(super) const fn header(&self, node: NodeId, segment: SegmentId) -> SegmentHeader {
        SegmentHeader {
            node,
            segment,
            segment_bytes: self.file_bytes,
            first_sequence: self.first_sequence,
            previous_hash: self.hash_before,
            epoch: self.epoch_before,
            previous_version: self.version_before,
            condensed: None,
        }
    }

    /// The footer's content, without epoch starts.
    pub(super) const fn footer(
        &self,
        node: NodeId,
        segment: SegmentId,
        contents: Contents,
    ) -> Footer {
        let last = self.last;
        Footer {
            node,
            segment,
            frames_end: self.frames_end,
            first_sequence: self.first_sequence,
            last_sequence: last.sequence,
            last_hash: last.hash,
            last_version: last.version,
            last_epoch: last.epoch,
            last_known_committed: last.known_committed,
            last_commit_time: last.commit_time,
            end: self.end,
            epoch_starts: Vec::new(),
            contents,
        }
    }

    /// The segment's current file.
    pub(super) const fn file(&self, id: SegmentId) -> File {
        self.edition.file(id)
    }

    /// Adds a block to the time index or to the copy of the ids.
    pub(super) fn summarize(&mut self, header: &FrameHeader, stream: StreamId, pieces: &[Bytes]) {
        self.times.zones().add(header, stream, pieces);
        if stream == StreamId::IDS {
            self.id_copy.add(header.version, pieces, self.file_bytes);
        }
    }

    /// Whether `group_bytes` (whole pages) with `blocks` more blocks leave room for footer and trailer.
    pub(super) fn has_room(&self, group_bytes: u64, blocks: usize) -> bool {
        // In theory every frame of a group could begin an epoch, though in practice that never happens.
        const EPOCH_STARTS_SPARE: usize = 16;
        let starts = self.epoch_starts.len() + EPOCH_STARTS_SPARE;
        let streams = self.streams.len() + blocks;
        let footer = footer_bytes_max(self.block_count + blocks, streams, starts);
        // The time index is optional, and must not keep the largest frame out of an empty segment.
        let times = if self.frame_count > 0 { self.times.bytes_max(blocks) } else { 0 };
        self.at + group_bytes + footer + times + self.id_copy.bytes()
            <= trailer_offset(self.file_bytes)
    }
}

/// Whether an empty segment of `file_bytes` has room for a frame of `blocks` blocks, whose bodies total
/// `bytes`.
pub(crate) fn fits_segment(file_bytes: u64, blocks: usize, bytes: u64) -> bool {
    let frame = head_bytes(blocks) as u64 + bytes;
    Segment::new(file_bytes, &Tip::default()).has_room(padded(frame), blocks)
}

impl Log {
    /// Seals the closed segments from `from` on whose versions are all committed. It seals them in order,
    /// because opening takes a sealed segment as proof that all earlier ones are committed too.
    pub(super) fn seal_closed(&mut self, cx: &mut Cx<'_>, from: SegmentId) {
        // A footer omits dropped blocks, so the epoch start that dropped them must be persisted first (I9).
        if !self.meta.knows_starts() {
            return;
        }
        let committed = self.appender.known_committed().min(self.appender.durable());
        let is_next = |id: &SegmentId, of: &Segment| {
            Some(*id) != self.appender.active() && of.end <= committed
        };
        let settled =
            self.store.segments().log.range(from..).take_while(|(id, of)| is_next(id, of));
        let unsealed = settled.filter(|(_, of)| of.seal == Seal::Unsealed);
        let unsealed: Vec<SegmentId> = unsealed.map(|(id, _)| *id).collect();
        for id in unsealed {
            self.store.seal(cx, &mut self.io, &self.meta, id);
        }
    }
}
