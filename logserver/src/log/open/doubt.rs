//! Rewrites the data that opening has read but that may not be durable, before the log relies on it.
//!
//! A process may die between a write and its barrier. It may also die after a barrier *failed*, before it
//! learns of the failure. In both cases reads can return data that a power loss would destroy. After a failed
//! barrier, another barrier does not save that data; only a new write does. So data is *in doubt*, and is
//! written again, unless later data proves that it is durable, by having been written only after a successful
//! barrier:
//!
//! ```text
//! data                             proof that it is durable
//! frames of an earlier segment     the first flush of the next segment
//! frames of the last segment
//!     known committed              this server announced them as durable (I7)
//!     sealed                       the footer; if a power loss destroys it, the frames are scanned again
//!     all others                   none: rewrite them, then a barrier, and only then the footer
//! footer of an earlier segment     none needed: without it, the frames are scanned again
//! the newest meta slot             none: rewrite it before the other slot is overwritten
//! the older meta slot              the newest slot, written only after the older one was durable
//! ```
//!
//! The frames need their own barrier before the footer. A trailer asserts that the frames before it are
//! durable, so the next opening reads none of them. If both shared one barrier and it failed, the trailer
//! might survive without the frames.
//!
//! A power loss during the rewrite cannot harm durable data. The same bytes go to the same offsets, and a
//! device writes a sector completely or not at all (NVMe promises that for at least one block).

use std::collections::VecDeque;

use bytes::Bytes;
use common::disk::{DiskOp, File, PAGE_BYTES, padded};
use common::{Cx, Mark, Payload, SegmentId, Version};

use super::{Log, OpenOp, Opening};
use crate::format::segment::SEGMENT_HEADER_BYTES;
use crate::log::segments::Seal;

/// The version and file offset of each frame in doubt in the segment that was read last, in order. The
/// segment's size bounds their number, because each frame takes at least a header.
#[derive(Clone, Debug, Default)]
pub(super) struct InDoubt {
    frames: VecDeque<(Version, u64)>,
}

impl InDoubt {
    /// Clears all doubt, because a later segment has begun, or this one is sealed or compacted.
    pub(super) fn clear(&mut self) {
        self.frames.clear();
    }

    pub(super) fn enter(&mut self, version: Version, offset: u64) {
        let last = self.frames.back().map_or(0, |(_, offset)| *offset);
        assert!(self.frames.is_empty() || offset > last, "a frame at {offset} behind {last}");
        self.frames.push_back((version, offset));
    }

    /// Removes the frames through `known_committed`, which are proven durable.
    pub(super) fn vouch(&mut self, known_committed: Version) {
        while self.frames.pop_front_if(|(version, _)| *version <= known_committed).is_some() {}
    }

    /// The file offset of the page in which the first frame in doubt begins.
    fn begin(&self) -> Option<u64> {
        self.frames.front().map(|(_, offset)| offset - offset % PAGE_BYTES)
    }
}

impl Opening {
    pub(super) fn sync_what_was_found(&mut self, cx: &mut Cx<'_>, log: &mut Log) {
        self.sync_witness(cx, log);
        if let Some(slot) = log.meta.newest_slot() {
            let found = self.meta_slots[usize::from(slot)].clone();
            self.write_again(cx, log, File::Meta(slot), 0, found, OpenOp::Barrier);
        }
        if let Some((id, segment)) = log.store.segments().log.last_key_value() {
            let (id, end) = (*id, padded(segment.frames_end));
            let is_unsealed = segment.seal == Seal::Unsealed;
            let header = segment.header(log.store.node(), id).encode();
            match self.in_doubt.begin().filter(|_| is_unsealed) {
                // The header was written with the segment's first flush, so it is in doubt too.
                Some(begin) if begin <= SEGMENT_HEADER_BYTES => {
                    let op = OpenOp::WriteAgain { id, next: begin, end };
                    self.write_again(cx, log, log.store.segments()[&id].file(id), 0, header, op);
                }
                Some(begin) => self.read_again(cx, log, id, begin, end),
                None => self.barrier(cx, log, id),
            }
        }
        self.after_barriers(cx, log);
    }

    fn read_again(&mut self, cx: &mut Cx<'_>, log: &mut Log, id: SegmentId, offset: u64, end: u64) {
        assert!(offset < end, "{id} is in doubt from {offset} to {end}");
        let bytes = cx.knobs.read_bytes.min(end - offset);
        self.read_page(cx, log, OpenOp::ReadAgain { id, offset, end }, id, offset, bytes);
    }

    /// Writes back a piece of the frames in doubt that has just been read.
    pub(super) fn take_again(
        &mut self,
        cx: &mut Cx<'_>,
        log: &mut Log,
        id: SegmentId,
        offset: u64,
        end: u64,
        bytes: Bytes,
    ) {
        cx.mark(Mark::WrittenAgain);
        let next = offset + bytes.len() as u64;
        assert!(next > offset && next <= end, "{id}: {offset} to {next} of {end}");
        self.write_again(
            cx,
            log,
            log.store.segments()[&id].file(id),
            offset,
            bytes,
            OpenOp::WriteAgain { id, next, end },
        );
    }

    /// After a piece is written, reads the next one, or issues the barrier if none is left.
    pub(super) fn after_again(
        &mut self,
        cx: &mut Cx<'_>,
        log: &mut Log,
        id: SegmentId,
        next: u64,
        end: u64,
    ) {
        if next < end { self.read_again(cx, log, id, next, end) } else { self.barrier(cx, log, id) }
    }

    fn barrier(&mut self, cx: &mut Cx<'_>, log: &mut Log, id: SegmentId) {
        self.write_again(
            cx,
            log,
            log.store.segments()[&id].file(id),
            0,
            Bytes::new(),
            OpenOp::Barrier,
        );
    }

    fn write_again(
        &mut self,
        cx: &mut Cx<'_>,
        log: &mut Log,
        file: File,
        offset: u64,
        bytes: Bytes,
        op: OpenOp,
    ) {
        let durable = matches!(op, OpenOp::Barrier);
        let data = Payload::from(bytes);
        self.ask(cx, log, op, DiskOp::Write { file, offset, data, durable });
    }
}
