//! Appends frames with group commit: each flush is one durable write, and one flush is in flight at a time.
//!
//! ```text
//! accept ...  | flush 1 in flight |           one DiskOp::Write { durable: true }:
//! accept         gathers                      [segment header] head bodies head bodies ... pad
//! accept         gathers         -> flush 2
//! ```
//!
//! A flush takes the waiting frames, up to `flush_bytes_max` and to the room in the active segment, but at
//! least one. It does not linger for more frames, because that only made commits slower.

use std::collections::VecDeque;

use bytes::Bytes;
use common::disk::{DiskOp, File, Lane, padded};
use common::message::{LogState, PushBlock};
use common::packed::unpacked_bytes;
use common::retention::{is_managed_block, managed_bytes_max};
use common::{
    Cx, Epoch, InjectedBug, Mark, Note, Offset, Payload, SegmentId, Sequence, StreamId, Version,
    WallTime,
};

use super::files::Files;
use super::index::{BlockRef, IsFirst};
use super::io::{Io, Purpose};
use super::meta::MetaSlots;
use super::segments::Segment;
use super::store::Store;
use super::store::times::Times;
use super::{Edition, Log, LogEvent, Tip};
use crate::format::contents::PageEntry;
use crate::format::frame::{
    BlockEntry, FrameHeader, encode_head, frame_bytes, head_bytes, header_hash,
};
use crate::format::segment::EpochStart;
use crate::format::zones::Zones;

/// A block of a version that is to be appended.
#[derive(Clone, Debug)]
pub(crate) struct AcceptedBlock {
    pub(crate) block: PushBlock,
    pub(crate) body: Payload,
}

/// A version that is to be appended.
#[derive(Clone, Debug)]
pub(crate) struct Accepted {
    pub(crate) epoch: Epoch,
    pub(crate) previous_version: Version,
    pub(crate) version: Version,
    pub(crate) commit_time: WallTime,
    /// Ascending by stream.
    pub(crate) blocks: Vec<AcceptedBlock>,
    /// The blocks' first offsets; empty until it is accepted.
    pub(crate) bases: Vec<Offset>,
}

/// The flush in flight.
#[derive(Clone, Copy, Debug)]
struct Flight {
    last_sequence: Sequence,
    last_version: Version,
    last_epoch: Epoch,
    bytes: u64,
}

/// The end of the log: the frames that wait for a flush, the flush in flight, and what is durable.
#[derive(Clone, Debug, Default)]
pub(crate) struct Appender {
    active: Option<SegmentId>,
    gathering: VecDeque<Accepted>,
    gathering_bytes: u64,
    flight: Option<Flight>,
    tip: Tip,
    durable_sequence: Sequence,
    /// The last accepted version or, at the start of an epoch, its recovery version.
    last: Version,
    /// All accepted versions through this one are durable.
    durable: Version,
    /// The known committed version. Only epochs that are published in the register count.
    known_committed: Version,
}

impl AcceptedBlock {
    /// Its entry in a frame's block table.
    pub(crate) const fn entry(&self, base_offset: Offset) -> BlockEntry {
        let PushBlock { stream, record_count, bytes, checksum } = self.block;
        BlockEntry { stream, base_offset, record_count, bytes, checksum }
    }
}

impl Accepted {
    /// The body of a stream's block, in one piece.
    pub(crate) fn body(&self, stream: StreamId) -> Option<Bytes> {
        let block = self.blocks.iter().find(|entry| entry.block.stream == stream)?;
        Some(block.body.contiguous())
    }

    pub(super) fn frame_bytes(&self) -> u64 {
        let bodies: u64 = self.blocks.iter().map(|entry| u64::from(entry.block.bytes)).sum();
        head_bytes(self.blocks.len()) as u64 + bodies
    }

    fn entries(&self) -> Vec<BlockEntry> {
        self.blocks.iter().zip(&self.bases).map(|(block, base)| block.entry(*base)).collect()
    }
}

impl Log {
    /// Queues the next version of the chain for a flush, and returns the first offset of each of its blocks.
    pub(crate) fn accept(&mut self, frame: Accepted) -> Vec<Offset> {
        assert!(self.is_open(), "{} is accepted by a closed log", frame.version);
        assert!(
            frame.epoch >= self.epoch(),
            "I8: {} of {} in a log of {}",
            frame.version,
            frame.epoch,
            self.epoch()
        );
        self.appender.accept(&mut self.store, frame)
    }

    /// Drops the frames for which a full disk has no segment, because a new epoch would wait for them. None
    /// of them was announced as durable. Returns the log's new last version, or `None` if no frame was stuck.
    pub(crate) fn drop_stuck(&mut self) -> Option<Version> {
        if !self.is_open()
            || !self.appender.waits_for_segment()
            || self.files.state() != LogState::Full
        {
            return None;
        }
        self.appender.drop_gathered();
        self.store.drop_above(self.appender.durable());
        Some(self.appender.durable())
    }
}

impl Appender {
    pub(super) fn start_flush(
        &mut self,
        cx: &mut Cx<'_>,
        io: &mut Io,
        store: &mut Store,
        files: &mut Files,
    ) {
        if self.flight.is_some() || self.gathering.is_empty() {
            return;
        }
        let is_closing =
            self.active.is_some_and(|id| store.segments().get(&id).is_some_and(|of| of.is_closing));
        if is_closing && files.next_is_ready() && self.may_roll(cx, files) {
            let _ = self.roll(cx, store, files);
        }
        // Proxies must hear of a full disk while the commits in flight still fit the last segment.
        let active = self.active.and_then(|id| store.segments().get(&id));
        if files.may_be_full(cx.knobs.segment_bytes)
            && active.is_some_and(|of| of.at + self.gathering_bytes > of.file_bytes / 2)
        {
            return files.note_late(cx);
        }
        let mut count = self.fitting_frames(store, cx.knobs.flush_bytes_max);
        if count == 0 {
            if !self.roll(cx, store, files) {
                return;
            }
            count = self.fitting_frames(store, cx.knobs.flush_bytes_max);
            assert!(
                count > 0,
                "a frame of {} bytes fits no segment",
                self.gathering[0].frame_bytes()
            );
        }
        if count > 1 {
            cx.mark(Mark::GroupFlush);
        }
        self.write_group(cx, io, store, count);
    }

    /// Completes a flush. Its last version counts as durable only now, after the barrier (I7).
    pub(super) fn handle_flushed(
        &mut self,
        cx: &mut Cx<'_>,
        io: &mut Io,
        store: &mut Store,
        meta: &mut MetaSlots,
    ) {
        let flight = self.flight.take().expect("one flush was in flight");
        assert!(
            flight.last_sequence > self.durable_sequence && flight.last_version > self.durable,
            "I7: {} after {}, {} after {}",
            flight.last_sequence,
            self.durable_sequence,
            flight.last_version,
            self.durable
        );
        // The first flush of a segment allows the previous segment to be recycled.
        let active = self.active.and_then(|id| store.segments().get(&id));
        if active.is_some_and(|of| of.first_sequence > self.durable_sequence) {
            store.allow_recycling();
        }
        self.durable_sequence = flight.last_sequence;
        self.durable = flight.last_version;
        meta.witness_tip(self);
        cx.note(Note::Durable { epoch: flight.last_epoch, version: self.durable });
        io.emit(LogEvent::Flushed);
    }

    /// Advances to a frame that opening has found.
    pub(super) fn restore_tip(&mut self, tip: Tip) {
        self.tip = tip;
        self.last = tip.version;
        self.known_committed = self.known_committed.max(tip.known_committed);
    }

    /// Counts all restored frames as durable. Opening makes them so before it ends.
    pub(super) fn finish_restoring(&mut self, meta: &MetaSlots) {
        // The latest epoch recruited this server but left no frame, so the log ends where that epoch began.
        let latest = meta.epochs().last().copied();
        if let Some(start) = latest.filter(|start| start.epoch > self.tip.epoch) {
            self.last = start.previous_version;
        }
        self.durable_sequence = self.tip.sequence;
        self.durable = self.last;
    }

    pub(super) fn raise_known_committed(&mut self, version: Version) {
        self.known_committed = self.known_committed.max(version);
    }

    /// Moves the end of a flushed log, without a frame.
    pub(super) const fn end_at(&mut self, version: Version) {
        self.last = version;
        self.durable = version;
    }

    /// Sets the frame that the next one follows, while the log is not open.
    pub(super) const fn set_tip(&mut self, tip: Tip) {
        self.tip = tip;
    }

    /// The bytes that are accepted but not yet durable.
    pub(crate) fn unflushed_bytes(&self) -> u64 {
        self.gathering_bytes + self.flight.map_or(0, |flight| flight.bytes)
    }

    /// Whether frames wait for a segment, or for the attempt to create one.
    pub(crate) fn waits_for_segment(&self) -> bool {
        self.flight.is_none() && !self.gathering.is_empty()
    }

    /// Whether everything accepted is durable.
    pub(crate) fn is_flushed(&self) -> bool {
        self.flight.is_none() && self.gathering.is_empty()
    }

    pub(super) const fn is_flushing(&self) -> bool {
        self.flight.is_some()
    }

    pub(super) fn gathered_count(&self) -> usize {
        self.gathering.len()
    }

    pub(super) const fn active(&self) -> Option<SegmentId> {
        self.active
    }

    pub(super) const fn tip(&self) -> Tip {
        self.tip
    }

    pub(super) const fn durable_sequence(&self) -> Sequence {
        self.durable_sequence
    }

    pub(super) const fn last(&self) -> Version {
        self.last
    }

    pub(super) const fn durable(&self) -> Version {
        self.durable
    }

    pub(super) const fn known_committed(&self) -> Version {
        self.known_committed
    }

    fn accept(&mut self, store: &mut Store, mut frame: Accepted) -> Vec<Offset> {
        assert_eq!(
            frame.previous_version, self.last,
            "I1: {} follows {}, the log ends at {}",
            frame.version, frame.previous_version, self.last
        );
        assert!(frame.version > self.last, "I1: {} after {}", frame.version, self.last);
        let blocks = frame.blocks.iter();
        let bases: Vec<Offset> = blocks
            .map(|entry| store.assign(entry.block.stream, frame.version, entry.block.record_count))
            .collect();
        frame.bases.clone_from(&bases);
        self.last = frame.version;
        self.gathering_bytes += frame.frame_bytes();
        self.gathering.push_back(frame);
        bases
    }

    fn drop_gathered(&mut self) {
        self.gathering.clear();
        self.gathering_bytes = 0;
        self.last = self.durable;
    }

    /// Makes the next segment the active one. Returns `false` if none is ready, or if `may_roll` forbids it.
    fn roll(&mut self, cx: &mut Cx<'_>, store: &mut Store, files: &mut Files) -> bool {
        if !files.next_is_ready() || !self.may_roll(cx, files) {
            if self.active.is_some() {
                files.note_late(cx);
            }
            return false;
        }
        let id = files.take_next();
        assert!(self.flight.is_none(), "I7: {id} begins while a flush is in flight");
        if self.active.is_some() {
            cx.mark(Mark::SegmentRolled);
        }
        let mut segment = Segment::new(cx.knobs.segment_bytes, &self.tip);
        segment.times = Times::Building(Zones::new(cx.knobs.segment_bytes));
        segment.end = store.end_before();
        store.add_segment(id, segment);
        self.active = Some(id);
        true
    }

    /// Whether the next frame may start a new segment. The last segments of a full disk are reserved for
    /// frames that help to free space: retention changes and the start of an epoch. So a frame may use them
    /// only if its audit block is small, and its other blocks belong to system streams or are managed.
    fn may_roll(&self, cx: &Cx<'_>, files: &Files) -> bool {
        let mut blocks = self.gathering.iter().take(1).flat_map(|frame| &frame.blocks);
        files.has_more_than_kept(cx.knobs.segment_bytes)
            || blocks.all(|AcceptedBlock { block, body, .. }| match block.stream {
                StreamId::AUDIT => block.bytes <= common::AUDIT_BYTES_WHEN_FULL,
                stream if stream.is_system() => true,
                _ => {
                    let unpacked = body.pieces().first().map_or(0, |first| unpacked_bytes(first));
                    // With room for the section's header.
                    unpacked.max(block.bytes.into())
                        <= 2 * managed_bytes_max(cx.knobs.segment_bytes)
                        && is_managed_block(&body.contiguous())
                }
            })
    }

    /// How many of the gathered frames go into the next flush: 0 when the segment has no room for one.
    fn fitting_frames(&self, store: &Store, bytes_max: u64) -> usize {
        let Some(active) = self.active.and_then(|id| store.segments().get(&id)) else { return 0 };
        let (mut count, mut bytes, mut blocks) = (0, 0, 0);
        for frame in &self.gathering {
            bytes += frame.frame_bytes();
            blocks += frame.blocks.len();
            let over = count > 0 && bytes > bytes_max;
            if over || !active.has_room(padded(bytes), blocks) {
                break;
            }
            count += 1;
        }
        count
    }

    fn write_group(&mut self, cx: &mut Cx<'_>, io: &mut Io, store: &mut Store, count: usize) {
        let id = self.active.expect("frames fit into it");
        let mut data = Payload::new();
        let node = store.node();
        let segment = store.segment_mut(id);
        let offset = if segment.has_header { segment.at } else { 0 };
        if !segment.has_header {
            data.push(segment.header(node, id).encode());
            segment.has_header = true;
        }
        for _ in 0..count {
            let frame = self.gathering.pop_front().expect("it was counted");
            self.gathering_bytes -= frame.frame_bytes();
            self.write_frame(store, &mut data, id, frame, cx.knobs.tail_bytes_max);
        }
        let segment = store.segment_mut(id);
        assert_eq!(offset + data.len() as u64, segment.frames_end, "{id} is written without a gap");
        segment.at = padded(segment.frames_end);
        self.flight = Some(Flight {
            last_sequence: self.tip.sequence,
            last_version: self.tip.version,
            last_epoch: self.tip.epoch,
            bytes: data.len() as u64,
        });
        let durable = !cx.has_bug(InjectedBug::AckBeforeSync);
        let op = DiskOp::Write { file: File::Segment(id), offset, data, durable };
        io.request(cx, Lane::Log, Purpose::Flush, op);
    }

    /// Appends one frame to the group, and adds its blocks to the index and the tail.
    fn write_frame(
        &mut self,
        store: &mut Store,
        data: &mut Payload,
        id: SegmentId,
        frame: Accepted,
        tail_bytes_max: u64,
    ) {
        let segment = store.segment_mut(id);
        let entries = frame.entries();
        let header = FrameHeader {
            segment: id,
            sequence: self.tip.sequence.plus(1),
            previous_hash: self.tip.hash,
            durable_sequence: self.durable_sequence,
            epoch: frame.epoch,
            previous_version: frame.previous_version,
            version: frame.version,
            commit_time: frame.commit_time,
            known_committed: self.known_committed,
            block_count: u32::try_from(entries.len()).expect("below the limit of a batch"),
            frame_bytes: frame_bytes(&entries),
        };
        let head = encode_head(&header, &entries);
        let start = segment.frames_end.max(segment.at);
        segment.enter_frame(&header, self.tip.epoch, start);
        self.tip = Tip {
            sequence: header.sequence,
            hash: header_hash(&head),
            epoch: header.epoch,
            version: header.version,
            commit_time: segment.latest_commit_time(&header),
            known_committed: header.known_committed,
        };
        segment.last = self.tip;
        let at = start + head.len() as u64;
        data.push(head);
        frame
            .blocks
            .iter()
            .flat_map(|block| block.body.pieces())
            .for_each(|piece| data.push(piece.clone()));
        let end = store.add_blocks(&header, &entries, frame.blocks, at, tail_bytes_max);
        assert_eq!(end, start + header.frame_bytes, "{} has the length it claims", header.sequence);
    }

    pub(super) fn check(&self) {
        assert!(
            self.durable_sequence <= self.tip.sequence,
            "I7: {} is durable of {}",
            self.durable_sequence,
            self.tip.sequence
        );
        assert!(self.durable <= self.last, "I7: {} is durable of {}", self.durable, self.last);
        let bytes: u64 = self.gathering.iter().map(Accepted::frame_bytes).sum();
        assert_eq!(bytes, self.gathering_bytes, "the gathering counts its bytes");
    }
}

/// The location of a block whose body starts at file offset `at`.
pub(super) const fn place(header: &FrameHeader, entry: &BlockEntry, at: u64) -> BlockRef {
    BlockRef::new(header.segment, Edition::FIRST, &PageEntry::new(header, entry, at))
}

impl Segment {
    /// Records a frame that starts at file offset `start`. `epoch_before` is the epoch of the previous frame.
    pub(super) fn enter_frame(&mut self, header: &FrameHeader, epoch_before: Epoch, start: u64) {
        let expected = self.first_sequence.plus(self.frame_count);
        assert!(
            header.sequence == expected || (self.edition.has_gaps() && header.sequence > expected),
            "{} is frame {} from {}",
            header.sequence,
            self.frame_count,
            self.first_sequence
        );
        self.frame_count += 1;
        self.frames_end = start + header.frame_bytes;
        self.end = header.version;
        if header.epoch != epoch_before {
            let (epoch, previous_version) = (header.epoch, header.previous_version);
            self.epoch_starts.push(EpochStart { epoch, previous_version });
        }
    }

    /// The latest commit time in this segment, including the frame that `enter_frame` has just recorded.
    pub(super) fn latest_commit_time(&self, header: &FrameHeader) -> WallTime {
        let before = if self.frame_count > 1 { self.last.commit_time } else { WallTime(0) };
        before.max(header.commit_time)
    }

    /// Records a live block.
    pub(super) fn enter_block(&mut self, stream: StreamId, is_first: IsFirst) {
        self.block_count += 1;
        self.live_streams += u64::from(is_first == IsFirst::Yes);
        self.streams.insert(stream);
    }
}
