//! Compacts a segment: rewrites it with only its live blocks, so that neither a stream whose trim lags nor
//! a few records among empty batches retain whole segments.
//!
//! ```text
//! `segment-7`   | a b c d e f g h |  only c and g are live
//! walk          copy the frames with live blocks --> `spare-3`, durable --rename--> `condensed-7`
//! no readers    the index switches to `condensed-7`, and `segment-7` becomes a spare
//! later         only g is live: the same, from `condensed-7` to `recondensed-7`, and back again
//! ```
//!
//! A compacted segment has the usual format, except that its frame sequence has gaps. A crash loses nothing:
//! the new file is complete and durable before it is renamed, and while both files exist, each has all live
//! blocks.
//!
//! One segment is compacted at a time, and at most one every `condense_ms`. A segment must first stay
//! eligible for a while, because most are about to be trimmed completely. On a full disk, a spare is removed
//! to make room for the new file.

use std::collections::BTreeMap;
use std::time::Duration;

use common::disk::{DiskError, DiskOp, DiskOutput, File, Lane};
use common::message::LogState;
use common::{Cx, Mark, Note, SegmentId, Time};

use super::builder::{Encoded, SegmentBuilder};
use super::segments::{Seal, Segment};
use super::times::Times;
use super::walk::Goal;
use super::{COMPACT, Edition, Log, Phase, Purpose};
use crate::format::contents::Contents;
use crate::format::history::Series;

/// A segment is eligible when at most 1/`LIVE_SHARE` of its `kept_bytes` is live.
const LIVE_SHARE: u64 = 4;
/// A file of at most `segment_bytes / SMALL_SHARE` is not compacted further.
const SMALL_SHARE: u64 = 64;

/// How long a segment must be eligible before it is compacted, in units of `condense_ms`.
const PATIENCE: u32 = 10;
/// The additional delay after a segment's live blocks could not all be read, in units of `condense_ms`.
const REST: u32 = 1000;
/// How long surplus spares are kept for reuse, in units of `condense_ms`.
const SURPLUS_PATIENCE: u32 = 60;

/// A compacted segment that is encoded, but not in use yet.
#[derive(Clone, Debug)]
struct Made {
    segment: SegmentId,
    edition: Edition,
    spare: u32,
    /// Its data is taken when the write is submitted.
    encoded: Encoded,
    /// Whether the file has been renamed to its final name.
    is_there: bool,
}

/// The state of compaction.
#[derive(Clone, Debug, Default)]
pub(super) struct Compactor {
    /// The eligible segments, each with the time from which `PATIENCE` counts. A failure moves that time.
    thin: BTreeMap<SegmentId, Time>,
    is_walking: bool,
    made: Option<Made>,
    /// A spare was removed to make room, and neither a new spare nor a finished compaction has followed.
    has_displaced: bool,
}

/// A disk request that creates, writes or renames the compacted file.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum CompactOp {
    Create,
    Write,
    Name,
}

impl Compactor {
    /// A spare was added, so one may be removed to make room again.
    pub(super) const fn may_displace(&mut self) {
        self.has_displaced = false;
    }
}

impl Log {
    /// Starts to compact the segment with the fewest live bytes, among those that have been eligible long
    /// enough.
    pub(crate) fn handle_compact_timer(&mut self, cx: &mut Cx<'_>) {
        if !matches!(self.phase, Phase::Open) {
            return;
        }
        let period = Duration::from_millis(cx.knobs.condense_ms.max(1));
        cx.arm_after(COMPACT, period);
        self.remove_surplus_spare(cx, period * SURPLUS_PATIENCE);
        let before = core::mem::take(&mut self.compactor.thin);
        let files = self.segments.starting_at(SegmentId::ZERO);
        let eligible = files.filter(|(id, segment)| self.is_eligible(cx, *id, segment));
        self.compactor.thin =
            eligible.map(|(id, _)| (id, before.get(&id).copied().unwrap_or(cx.now))).collect();
        if self.compactor.is_walking || self.compactor.made.is_some() {
            return;
        }
        let thin = self.compactor.thin.iter();
        let due = thin.filter(|(_, since)| since.plus(period * PATIENCE) <= cx.now);
        let due = due.map(|(id, _)| *id);
        let Some(segment) = due.min_by_key(|id| self.live_bytes_in(*id, &self.segments[id])) else {
            return;
        };
        if !self.is_indexed_on_disk(segment) {
            // A quiet log may take years to push these blocks out of the tail.
            self.tail.drop_through(self.segments[&segment].end);
            self.index_sealed(cx);
        }
        // An earlier segment's footer may still be in flight.
        if !self.is_indexed_on_disk(segment) {
            return;
        }
        self.compactor.is_walking = true;
        let previous_hash = self.segments[&segment].hash_before;
        let builder = SegmentBuilder::new(cx.knobs.segment_bytes, previous_hash);
        self.begin_walk(cx, segment, Goal::Compact(builder));
    }

    fn is_eligible(&self, cx: &Cx<'_>, id: SegmentId, segment: &Segment) -> bool {
        if segment.seal != Seal::Sealed || self.segments.log.keys().next_back() == Some(&id) {
            return false;
        }
        let is_worth_it = segment.live_streams > 0
            && self.live_bytes_in(id, segment) * LIVE_SHARE <= segment.kept_bytes
            && segment.file_bytes > cx.knobs.segment_bytes / SMALL_SHARE;
        // Writing a scanned history file anew repairs its footer.
        let is_scanned =
            segment.segment_index.as_ref().is_some_and(|index| index.index_pages.is_some());
        is_worth_it || (id.is_history() && is_scanned)
    }

    fn is_indexed_on_disk(&self, id: SegmentId) -> bool {
        id.is_history() || id <= self.on_disk.0
    }

    /// The estimated bytes of a sealed segment's live blocks.
    fn live_bytes_in(&self, id: SegmentId, segment: &Segment) -> u64 {
        if self.is_indexed_on_disk(id) {
            return segment.live_bytes;
        }
        let summaries = segment.segment_index.iter().flat_map(|index| index.contents.summaries());
        let live = summaries.filter(|summary| summary.last > self.live_after(id, summary.stream));
        live.filter_map(|summary| {
            Some(summary.bytes_from(self.index.stream(summary.stream)?.first_offset()))
        })
        .sum()
    }

    /// Encodes the compacted segment after the walk and creates its file, unless a live block is missing.
    pub(super) fn end_compact(
        &mut self,
        cx: &mut Cx<'_>,
        id: SegmentId,
        mut builder: SegmentBuilder,
    ) {
        self.compactor.is_walking = false;
        // The first blocks of a stream may have been trimmed since they were read.
        let contents = builder.list(|stream, version| version > self.live_after(id, stream));
        let Some(contents) = contents.filter(|contents| self.has_all(id, contents)) else {
            let rest = Duration::from_millis(cx.knobs.condense_ms) * REST;
            self.compactor.thin.insert(id, cx.now.plus(rest));
            return self.unpin_segment(id);
        };
        if contents.entry_count() == 0 {
            return self.unpin_segment(id);
        }
        let segment = &self.segments[&id];
        let encoded = self.encode_segment(id, segment, builder, contents);
        let (edition, file_bytes) = (segment.edition.next(), encoded.file_bytes);
        let spare = self.files.take_number();
        self.compactor.made = Some(Made { segment: id, edition, spare, encoded, is_there: false });
        self.create_compacted(cx, spare, file_bytes);
    }

    fn create_compacted(&mut self, cx: &mut Cx<'_>, spare: u32, bytes: u64) {
        let op = DiskOp::Create { file: File::Spare(spare), bytes };
        self.request(cx, Lane::Background, Purpose::Compact(CompactOp::Create), op);
    }

    /// Removes a spare of a full log to make room for the compacted file, and retries creating that file.
    /// Returns whether it could. Freeing the old file later gives the room back. A log that has used up its
    /// spares gives up its next segment: otherwise no trim could free a segment that has any live block.
    fn displace_spare(&mut self, cx: &mut Cx<'_>) -> bool {
        let is_full = self.files.state == LogState::Full;
        if !is_full || self.compactor.has_displaced || !self.files.next_is_ready() {
            return false;
        }
        self.compactor.has_displaced = true;
        let made = self.compactor.made.as_ref().expect("a smaller segment is on its way");
        let (spare, file_bytes) = (made.spare, made.encoded.file_bytes);
        cx.mark(Mark::SpareDisplaced);
        // Submit both back to back, so that no request for a new spare takes the freed room.
        self.remove_unused_segment(cx);
        self.create_compacted(cx, spare, file_bytes);
        true
    }

    /// Whether `contents` lists all live blocks of segment `id`.
    fn has_all(&self, id: SegmentId, contents: &Contents) -> bool {
        let segment_index =
            self.segments[&id].segment_index.as_ref().expect("a segment indexed on disk is sealed");
        let summaries = segment_index.contents.summaries();
        summaries.filter(|old| old.last > self.live_after(id, old.stream)).all(|old| {
            let stream = self.index_of(Series::of(id)).stream(old.stream);
            let stream = stream.expect("a stream with live blocks is known");
            contents.summary(old.stream).is_some_and(|new| {
                (new.last, new.end_offset) == (old.last, old.end_offset)
                    && new.base_offset <= old.base_offset.max(stream.first_offset())
            })
        })
    }

    pub(super) fn handle_compacted(
        &mut self,
        cx: &mut Cx<'_>,
        op: CompactOp,
        result: Result<DiskOutput, DiskError>,
    ) {
        let is_full = matches!((op, &result), (CompactOp::Create, Err(DiskError::Full)));
        if is_full && self.displace_spare(cx) {
            return;
        }
        let made = self.compactor.made.as_mut().expect("a smaller segment is on its way");
        let (spare, id) = (File::Spare(made.spare), made.segment);
        match (op, result) {
            (CompactOp::Create, Ok(output)) => {
                self.files.note_free(&output);
                let data = core::mem::take(&mut made.encoded.data);
                let op = DiskOp::Write { file: spare, offset: 0, data, durable: true };
                self.request(cx, Lane::Background, Purpose::Compact(CompactOp::Write), op);
            }
            // There is no room now. Retry after another `PATIENCE`.
            (CompactOp::Create, Err(DiskError::Full)) => {
                self.compactor.made = None;
                self.compactor.thin.insert(id, cx.now);
                self.unpin_segment(id);
            }
            (CompactOp::Write, Ok(_)) => {
                let op = DiskOp::Rename { from: spare, to: made.edition.file(id) };
                self.request(cx, Lane::Background, Purpose::Compact(CompactOp::Name), op);
            }
            (CompactOp::Name, Ok(_)) => made.is_there = true,
            (op, Err(error)) => self.fail(cx, &Purpose::Compact(op), &error),
        }
    }

    /// Switches to the compacted file once the compaction itself is the old file's only reader.
    pub(super) fn swap_compacted(&mut self, cx: &mut Cx<'_>) {
        let is_next = |made: &Made| made.is_there && self.segments[&made.segment].readers == 1;
        if !self.compactor.made.as_ref().is_some_and(is_next) {
            return;
        }
        let made = self.compactor.made.take().expect("it was just looked at");
        self.compactor.has_displaced = false;
        let id = made.segment;
        let Encoded { file_bytes, frames_end, segment_index, times, .. } = made.encoded;
        let live = |contents: &Contents| {
            Vec::from_iter(
                contents.summaries().filter(|of| of.last > self.live_after(id, of.stream)),
            )
        };
        let old = self.segments[&id].segment_index.as_ref().expect("a compacted segment is sealed");
        let (old, new) = (live(&old.contents), live(&segment_index.contents));
        let index = if id.is_history() { &mut self.history.index } else { &mut self.index };
        let (streams, bytes) = (new.len() as u64, index.list_anew(&old, &new));
        let segment = self.segments.get_mut(&id).expect("a segment with readers stays");
        assert_eq!(made.edition, segment.edition.next(), "{id} is compacted by one at a time");
        assert!(streams <= segment.live_streams, "{id} has {streams} streams");
        (segment.live_streams, segment.live_bytes, segment.kept_bytes) = (streams, bytes, bytes);
        let file = segment.file(id);
        (segment.segment_index, segment.times) = (Some(segment_index), Times::Sealed(times));
        (segment.edition, segment.frames_end) = (made.edition, frames_end);
        let file_bytes = core::mem::replace(&mut segment.file_bytes, file_bytes);
        self.index_pages.forget(id);
        self.unpin_segment(id);
        cx.mark(Mark::SegmentCondensed);
        if !id.is_history() {
            cx.note(Note::Condensed { last_version: self.segments[&id].last.version });
        }
        self.retire(cx, file, file_bytes);
    }
}
