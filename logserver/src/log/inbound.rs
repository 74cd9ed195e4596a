//! Stores the streams that are moving to this log server, and attaches them to the log at the switch.
//!
//! ```text
//! copied versions --> buffer --full--> history file, durable --> listed in the meta: a restart resumes there
//!
//! switch   the rest through RV --> files, not listed --attach--> one meta write lists them, starts the
//!                                                                streams' logs at RV, and begins the epoch
//! then     the epoch was published --> `end_inbound`      it was not --> `detach_inbound`
//! ```
//!
//! Until it is attached, a stream counts as released, so nothing serves it. The versions that are copied at a
//! switch are *uncertain*: if that epoch is abandoned, the next one may choose another recovery version (RV).
//!
//! # Invariants
//! - I18: a log that has begun the epoch of a switch has its new streams through RV.

use std::collections::BTreeMap;

use bytes::Bytes;
use common::archive::Eviction;
use common::disk::{DiskError, DiskOp, DiskOutput, Lane};
use common::message::LogState;
use common::{
    Cx, Epoch, Mark, Note, Offset, Payload, SegmentId, Sequence, StreamId, Version, WallTime,
};

use super::builder::{Encoded, SegmentBuilder, encode_segment};
use super::index::NotDense;
use super::meta::MetaSlots;
use super::segments::Segment;
use super::store::Store;
use super::store::times::Times;
use super::{Edition, Log, Purpose, Tip};
use crate::format::frame::{BlockEntry, FrameHeader};
use crate::format::history::{InboundMove, Placements, Series};
use crate::format::meta::{RELEASED, StreamTrim};

/// A history file is written when its frames reach `segment_bytes / FILE_SHARE`.
const FILE_SHARE: u64 = 4;
/// The meta grows with the streams, so it is written only after this many times its size were copied.
const META_SHARE: u64 = 8;

/// The part of an inbound move that is not in the meta.
#[derive(Clone, Debug, Default)]
pub(super) struct Inbound {
    /// The files and the buffer are complete through this version.
    through: Version,
    has_uncertain: bool,
    /// The bytes of the files that were written since a meta write was last requested for them.
    unrecorded_bytes: u64,
    buffer: Option<Buffer>,
    writing: Option<Writing>,
}

/// The next history file.
#[derive(Clone, Debug)]
struct Buffer {
    id: SegmentId,
    builder: SegmentBuilder,
    last: Tip,
    /// The offset after each stream's last block here.
    ends: BTreeMap<StreamId, Offset>,
}

#[derive(Clone, Debug)]
struct Writing {
    id: SegmentId,
    /// `None` if the file is not wanted any more.
    file: Option<Segment>,
    /// Until the write is submitted.
    data: Payload,
}

/// A disk request for a new history file.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum InboundOp {
    Create,
    Write,
}

/// Whether a later recovery can drop copied versions.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Certainty {
    Committed,
    Uncertain,
}

impl Log {
    /// Begins or resumes the move between two placements. Returns the version through which it is copied.
    pub(crate) fn begin_inbound(&mut self, placements: Placements) -> Version {
        // After a crash, files of a later move that the meta has not recorded may have taken the next ids.
        let last = Series::of(self.store.last_history_id());
        match self.meta.inbound().filter(|of| of.placements == placements && of.series == last) {
            Some(_) if self.inbound.has_uncertain => {
                self.inbound.drop_uncertain(&mut self.store, &mut self.meta)
            }
            Some(_) => {}
            None => {
                self.end_inbound();
                let series = last.next();
                self.store.reserve_history_id(*series.ids().start());
                let through = Version::ZERO;
                self.meta.history.inbound =
                    Some(InboundMove { series, placements, through, is_attached: false });
            }
        }
        self.inbound.through
    }

    /// Whether a history file is being written. Nothing may be added meanwhile.
    pub(crate) const fn is_writing_inbound(&self) -> bool {
        self.inbound.writing.is_some()
    }

    /// The bytes of an inbound move that are only in memory.
    pub(crate) fn inbound_buffer_bytes(&self) -> u64 {
        self.inbound.buffer.as_ref().map_or(0, |buffer| buffer.builder.bytes())
    }

    /// Adopts another replica's trim of an inbound stream. If a crash loses it, it is copied again.
    pub(crate) fn trim_inbound(
        &mut self,
        stream: StreamId,
        through: Version,
        first_offset: Offset,
    ) {
        self.store.trim_inbound(&mut self.meta, stream, through, first_offset);
    }

    /// Adopts another replica's eviction of an inbound stream, in the same way.
    pub(crate) fn evict_inbound(&mut self, eviction: Eviction) {
        self.store.evict_inbound(&mut self.meta, eviction);
    }

    /// Buffers the blocks of the next copied version, which ascend by stream.
    pub(crate) fn push_inbound(
        &mut self,
        cx: &Cx<'_>,
        version: Version,
        commit_time: WallTime,
        mut blocks: Vec<(BlockEntry, Bytes)>,
    ) -> Result<(), NotDense> {
        assert!(!self.is_writing_inbound(), "{version} is copied during a write");
        assert!(version > self.inbound.through, "{version} after {}", self.inbound.through);
        // The trim may come from a source that is unavailable now, so another one still sends these blocks.
        blocks.retain(|(entry, _)| {
            version > self.store.history_index().trimmed_through(entry.stream)
        });
        if blocks.is_empty() {
            return Ok(());
        }
        let mut buffer = self
            .inbound
            .buffer
            .take()
            .unwrap_or_else(|| new_buffer(cx, &mut self.store, &mut self.meta));
        for (BlockEntry { stream, base_offset, record_count, .. }, _) in &blocks {
            self.store.add_inbound_stream(&mut self.meta, *stream);
            let stored = self
                .store
                .history_index()
                .stream(*stream)
                .map_or(Offset::ZERO, |of| of.next_offset());
            let end = buffer.ends.entry(*stream).or_default();
            let expected = stored.max(*end);
            if *base_offset != expected {
                return Err(NotDense { stream: *stream, version, expected, found: *base_offset });
            }
            *end = expected.plus(u64::from(*record_count));
        }
        let header = FrameHeader {
            segment: buffer.id,
            sequence: buffer.last.sequence.plus(1),
            previous_hash: 0,
            durable_sequence: Sequence::ZERO,
            epoch: Epoch::ZERO,
            previous_version: buffer.last.version,
            version,
            commit_time,
            known_committed: Version::ZERO,
            block_count: 0,
            frame_bytes: 0,
        };
        buffer.builder.push(&header, blocks.iter().map(|(entry, body)| (*entry, body)));
        buffer.last = Tip {
            sequence: header.sequence,
            hash: buffer.builder.last_hash,
            version,
            commit_time: commit_time.max(buffer.last.commit_time),
            ..Tip::default()
        };
        self.inbound.buffer = Some(buffer);
        Ok(())
    }

    /// Records that all blocks through `through` were pushed, and writes the buffer if it is full.
    pub(crate) fn advance_inbound(&mut self, cx: &mut Cx<'_>, through: Version, copied: Certainty) {
        self.inbound.through = through;
        self.inbound.has_uncertain |= copied == Certainty::Uncertain;
        if self.inbound_buffer_bytes() >= cx.knobs.segment_bytes / FILE_SHARE {
            self.write_inbound(cx);
        }
    }

    /// Starts to write the buffer, if it has a live block.
    pub(crate) fn write_inbound(&mut self, cx: &mut Cx<'_>) {
        let Some(Buffer { id, mut builder, last, .. }) = self.inbound.buffer.take() else { return };
        let index = self.store.history_index();
        let contents = builder.list(|stream, version| version > index.trimmed_through(stream));
        let contents = contents.expect("I12: the offsets were checked");
        if contents.entry_count() == 0 {
            return;
        }
        let Encoded { data, file_bytes, frames_end, segment_index, times } = encode_segment(
            &self.store,
            &self.meta,
            id,
            &Segment::of_history(0, 0, last, None),
            builder,
            contents,
        );
        let mut file = Segment::of_history(file_bytes, frames_end, last, Some(segment_index));
        file.times = Times::Sealed(times);
        // A crash leaves a file that the meta does not list, so it can have its final name at once.
        let op = DiskOp::Create { file: file.file(id), bytes: file_bytes };
        self.inbound.writing = Some(Writing { id, file: Some(file), data });
        self.io.request(cx, Lane::Background, Purpose::Inbound(InboundOp::Create), op);
    }

    pub(super) fn handle_inbound_written(
        &mut self,
        cx: &mut Cx<'_>,
        op: InboundOp,
        result: Result<DiskOutput, DiskError>,
    ) {
        let mut writing = self.inbound.writing.take().expect("a history file is being written");
        let (id, name) = (writing.id, Edition::COMPACTED.file(writing.id));
        match (op, result, writing.file.is_some()) {
            (InboundOp::Create, Err(DiskError::Full), true) => self.give_up_inbound(cx),
            (InboundOp::Create, Err(DiskError::Full), false) => {}
            (_, Err(error), _) => self.fail(cx, &Purpose::Inbound(op), &error),
            (_, Ok(_), false) => self.store.remove_later(name),
            (InboundOp::Create, Ok(output), true) => {
                self.files.note_free(&output);
                let data = core::mem::take(&mut writing.data);
                self.inbound.writing = Some(writing);
                let op = DiskOp::Write { file: name, offset: 0, data, durable: true };
                self.io.request(cx, Lane::Background, Purpose::Inbound(InboundOp::Write), op);
            }
            (InboundOp::Write, Ok(_), true) => {
                cx.mark(Mark::HistoryFileWritten);
                self.inbound.unrecorded_bytes +=
                    writing.file.as_ref().map_or(0, |of| of.frames_end);
                self.store.add_segment(id, writing.file.expect("the file is wanted"));
                self.store.index_history_file(id).expect("I12: the offsets were checked");
                if !self.inbound.has_uncertain {
                    self.meta.list_inbound_files(&self.store);
                    self.meta.inbound_move().through = self.inbound.through;
                    if self.inbound.unrecorded_bytes >= META_SHARE * self.meta.last_bytes {
                        self.inbound.unrecorded_bytes = 0;
                        self.meta.touch(false);
                    }
                }
            }
        }
    }

    /// Starts the log of each released stream that `is_assigned` selects at `recovery_version`. The epoch's
    /// start must be persisted in the same write (I18).
    pub(crate) fn attach_inbound(
        &mut self,
        recovery_version: Version,
        is_assigned: impl Fn(StreamId) -> bool,
    ) {
        let Inbound { through, buffer, writing, .. } = &self.inbound;
        assert!(
            *through == recovery_version && buffer.is_none() && writing.is_none(),
            "I18: the history through {through} is attached at {recovery_version}"
        );
        self.store.attach_streams(&mut self.meta, recovery_version, is_assigned);
        self.meta.list_inbound_files(&self.store);
        self.meta.inbound_move().is_attached = true;
        self.meta.touch(true);
    }

    /// Undoes [`Log::attach_inbound`], because its epoch was not published. The committed history stays.
    pub(crate) fn detach_inbound(&mut self) {
        for stream in self.store.inbound_streams(&self.meta) {
            let end = self.store.index().stream(stream).map_or(Offset::ZERO, |of| of.next_offset());
            self.store.trim_series(Series::LOG, stream, RELEASED, end);
            self.meta.set_log_start(released(stream, end));
        }
        self.meta.inbound_move().is_attached = false;
        self.inbound.drop_uncertain(&mut self.store, &mut self.meta);
        self.meta.touch(true);
    }

    /// Ends the inbound move, if there is one. Streams that are not attached lose their history.
    pub(crate) fn end_inbound(&mut self) {
        let Some(InboundMove { series, is_attached, .. }) = self.meta.inbound() else { return };
        self.store.forget_unattached(&mut self.meta, series, is_attached);
        self.meta.history.inbound = None;
        self.inbound.restart_at(Version::ZERO);
        self.meta.touch(false);
    }

    /// Commits need the space more than a move does.
    pub(super) fn yield_inbound_space(&mut self, cx: &mut Cx<'_>) {
        let is_full = self.files.state() == LogState::Full;
        if is_full && self.meta.inbound().is_some_and(|of| !of.is_attached) {
            self.give_up_inbound(cx);
        }
    }

    fn give_up_inbound(&mut self, cx: &mut Cx<'_>) {
        cx.mark(Mark::MoveGivenUp);
        let detail =
            "the disk is full, so the streams that were moving here are copied again later";
        cx.note(Note::Warning { code: "move_restarted", detail: detail.to_owned() });
        self.files.set_free_bytes(0);
        self.end_inbound();
    }
}

impl Inbound {
    pub(super) fn restart_at(&mut self, through: Version) {
        let writing = self.writing.take().map(|of| Writing { file: None, ..of });
        *self = Self { through, writing, ..Self::default() };
    }

    /// Drops the buffer, and the files beyond the last committed one.
    fn drop_uncertain(&mut self, store: &mut Store, meta: &mut MetaSlots) {
        let InboundMove { series, through, .. } = *meta.inbound_move();
        let later = store.segments().history.range(series.ids()).filter(|(_, of)| of.end > through);
        let later = Vec::from_iter(later.map(|(id, _)| *id));
        store.forget_series(series);
        later.into_iter().for_each(|id| store.retire_history_file(meta, id));
        store.index_series(meta, series).expect("I12: these files were indexed before");
        self.restart_at(through);
    }
}

impl MetaSlots {
    pub(crate) const fn inbound(&self) -> Option<InboundMove> {
        self.history.inbound
    }

    /// Whether a series belongs to a move that can start again without loss.
    pub(crate) fn is_inbound(&self, series: Series) -> bool {
        self.inbound().is_some_and(|of| of.series == series && !of.is_attached)
    }

    pub(super) const fn inbound_move(&mut self) -> &mut InboundMove {
        self.history.inbound.as_mut().expect("a move has begun")
    }

    fn list_inbound_files(&mut self, store: &Store) {
        let listed = self.history.files.keys().next_back().copied().unwrap_or_default();
        let series = self.inbound_move().series;
        let files = store.segments().history.range(series.ids()).rev();
        let new = files.take_while(|(id, _)| **id > listed);
        self.history.files.extend(new.map(|(id, file)| (*id, file.last.hash)));
    }
}

pub(super) const fn released(stream: StreamId, first_offset: Offset) -> StreamTrim {
    StreamTrim { stream, through: RELEASED, first_offset, last_gone: RELEASED }
}

fn new_buffer(cx: &Cx<'_>, store: &mut Store, meta: &mut MetaSlots) -> Buffer {
    let id = store.last_history_id().plus(1);
    assert_eq!(Series::of(id), meta.inbound_move().series, "the inbound series is the last");
    store.reserve_history_id(id);
    let builder = SegmentBuilder::new(cx.knobs.segment_bytes, 0);
    Buffer { id, builder, last: Tip::default(), ends: BTreeMap::new() }
}
