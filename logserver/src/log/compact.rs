//! Compacts a segment: rewrites it with only its live blocks, so that one stream whose trim lags does not
//! retain whole segments.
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

use bytes::Bytes;
use common::disk::{DiskError, DiskOp, DiskOutput, File, Lane, PAGE_BYTES, padded};
use common::message::LogState;
use common::{Cx, Mark, Note, Payload, SegmentId, Sequence, StreamId, Time, Version};

use super::segments::{Seal, Segment, SegmentIndex};
use super::times::Times;
use super::walk::Goal;
use super::{COMPACT, Edition, Log, Phase, Purpose};
use crate::format::contents::{Contents, PageEntry, encode_index_pages};
use crate::format::frame::{BlockEntry, FrameHeader, encode_head, frame_bytes, header_hash};
use crate::format::scan::ScannedFrame;
use crate::format::segment::{
    CompactedEnd, Footer, SEGMENT_HEADER_BYTES, SegmentHeader, footer_bytes_max,
};
use crate::format::time_index::TimeIndex;
use crate::format::witness::Witness;
use crate::format::zones::Zones;

/// A segment is eligible when at most 1/`LIVE_SHARE` of its `kept_bytes` is live.
const LIVE_SHARE: u64 = 4;
/// A file of at most `segment_bytes / SMALL_SHARE` is not compacted further.
const SMALL_SHARE: u64 = 64;

/// How long a segment must be eligible before it is compacted, in units of `condense_ms`.
const PATIENCE: u32 = 10;
/// The additional delay after a segment's live blocks could not all be read, in units of `condense_ms`.
const REST: u32 = 1000;

/// A compacted segment being built in memory. Its size is bounded by the live data of one segment.
#[derive(Clone, Debug)]
pub(super) struct Compacting {
    /// The bytes after the header page.
    frames: Vec<u8>,
    entries: Vec<PageEntry>,
    zones: Zones,
    previous_hash: u32,
    last_sequence: Sequence,
}

/// A compacted segment that is encoded, but not in use yet.
#[derive(Clone, Debug)]
struct Made {
    segment: SegmentId,
    edition: Edition,
    spare: u32,
    file_bytes: u64,
    frames_end: u64,
    segment_index: SegmentIndex,
    times: TimeIndex,
    /// The file's contents, until their write is submitted.
    data: Payload,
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

impl Compacting {
    /// Copies the live blocks of a frame.
    pub(super) fn take(
        &mut self,
        frame: &ScannedFrame,
        is_live: impl Fn(StreamId, Version) -> bool,
    ) {
        let version = frame.header.version;
        let blocks = frame.entries.iter().zip(&frame.bodies);
        let (entries, bodies): (Vec<BlockEntry>, Vec<&Bytes>) =
            blocks.filter(|(entry, _)| is_live(entry.stream, version)).unzip();
        if entries.is_empty() {
            return;
        }
        let header = FrameHeader {
            previous_hash: self.previous_hash,
            block_count: u32::try_from(entries.len()).expect("no more than before"),
            frame_bytes: frame_bytes(&entries),
            ..frame.header.clone()
        };
        let head = encode_head(&header, &entries);
        self.previous_hash = header_hash(&head);
        self.last_sequence = header.sequence;
        self.frames.extend_from_slice(&head);
        for (entry, body) in entries.iter().zip(bodies) {
            let offset = SEGMENT_HEADER_BYTES + self.frames.len() as u64;
            self.entries.push(PageEntry::new(&header, entry, offset));
            self.zones.add(&header, entry.stream, core::slice::from_ref(body));
            self.frames.extend_from_slice(body);
        }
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
        let newest = self.segments.keys().next_back().copied();
        let is_thin = |id: &SegmentId, of: &Segment| {
            let is_worth_it = of.live_streams > 0
                && of.live_bytes * LIVE_SHARE <= of.kept_bytes
                && of.file_bytes > cx.knobs.segment_bytes / SMALL_SHARE;
            is_worth_it && of.seal == Seal::Sealed && Some(*id) != newest
        };
        let before = core::mem::take(&mut self.compactor.thin);
        let on_disk = self.segments.range(..=self.on_disk.0).filter(|(id, of)| is_thin(id, of));
        self.compactor.thin =
            on_disk.map(|(id, _)| (*id, before.get(id).copied().unwrap_or(cx.now))).collect();
        if self.compactor.is_walking || self.compactor.made.is_some() {
            return;
        }
        let thin = self.compactor.thin.iter();
        let due = thin.filter(|(_, since)| since.plus(period * PATIENCE) <= cx.now);
        let Some(segment) = due.map(|(id, _)| *id).min_by_key(|id| self.segments[id].live_bytes)
        else {
            return;
        };
        self.compactor.is_walking = true;
        let previous_hash = self.segments[&segment].hash_before;
        let goal = Compacting {
            frames: Vec::new(),
            entries: Vec::new(),
            zones: Zones::new(cx.knobs.segment_bytes),
            previous_hash,
            last_sequence: Sequence::ZERO,
        };
        self.begin_walk(cx, segment, Goal::Compact(goal));
    }

    /// Encodes the compacted segment after the walk and creates its file, unless a live block is missing.
    pub(super) fn end_compact(&mut self, cx: &mut Cx<'_>, id: SegmentId, goal: Compacting) {
        self.compactor.is_walking = false;
        let Compacting { frames, mut entries, zones, last_sequence, .. } = goal;
        // The first blocks of a stream may have been trimmed since they were read.
        entries.retain(|entry| entry.version > self.index.trimmed_through(entry.stream));
        entries.sort_unstable_by_key(|entry| (entry.stream, entry.version));
        let contents = Contents::of(&entries).ok().filter(|contents| self.has_all(id, contents));
        let Some(contents) = contents else {
            let rest = Duration::from_millis(cx.knobs.condense_ms) * REST;
            self.compactor.thin.insert(id, cx.now.plus(rest));
            return self.unpin_segment(id);
        };
        if contents.entry_count() == 0 {
            return self.unpin_segment(id);
        }
        let (node, segment) = (self.node, &self.segments[&id]);
        let last = segment.last;
        let frames_end = SEGMENT_HEADER_BYTES + frames.len() as u64;
        let footer = Footer { frames_end, ..segment.footer(node, id, contents.clone()) };
        let footer_offset = padded(frames_end);
        let index_pages_at = footer.index_pages_offset(footer_offset);
        let owner = contents.page_owner(node, id);
        let (encoded, index_pages) = (footer.encode(), encode_index_pages(owner, &entries));
        let times = TimeIndex::new(&zones);
        let time_pages = times.encode(owner, last.hash);
        // Reserve the maximum: if the segment is sealed again, its footer may be larger, because the width of
        // a column depends on its values.
        let (blocks, streams) = (contents.entry_count() as usize, contents.summary_count());
        let footer_end = footer_offset + footer_bytes_max(blocks, streams, 0);
        let file_bytes = footer_end + time_pages.len() as u64 + PAGE_BYTES;
        let rest = footer_end - index_pages_at - index_pages.len() as u64;
        let header = SegmentHeader {
            segment_bytes: file_bytes,
            condensed: Some(CompactedEnd { sequence: last.sequence, hash: last.hash }),
            ..segment.header(node, id)
        };
        let witness = Witness { sequence: last_sequence, ..self.meta.witness() };
        let mut data = Payload::from(witness.embed(&header.encode()));
        let padding = (footer_offset - frames_end) as usize;
        let trailer = witness.embed(&footer.trailer(footer_offset, &encoded).encode());
        let (padding, rest) = (vec![0; padding].into(), vec![0; rest as usize].into());
        for piece in [frames.into(), padding, encoded, index_pages, time_pages, rest, trailer] {
            data.push(piece);
        }
        assert_eq!(data.len() as u64, file_bytes, "{id} has the length that its header says");
        let spare = self.files.take_number();
        let segment_index = SegmentIndex { contents, index_pages_at, index_pages: None };
        self.compactor.made = Some(Made {
            segment: id,
            edition: segment.edition.next(),
            spare,
            file_bytes,
            frames_end,
            segment_index,
            times,
            data,
            is_there: false,
        });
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
        let (spare, file_bytes) = (made.spare, made.file_bytes);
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
        segment_index.contents.summaries().all(|old| {
            let stream = self.index.stream(old.stream).expect("what is listed is known");
            let is_there = contents.summary(old.stream).is_some_and(|new| {
                (new.last, new.end_offset) == (old.last, old.end_offset)
                    && new.base_offset <= old.base_offset.max(stream.first_offset())
            });
            is_there || old.last <= stream.trimmed_through()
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
                let data = core::mem::take(&mut made.data);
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
        let index = &mut self.index;
        let segment = self.segments.get_mut(&id).expect("a segment with readers stays");
        assert_eq!(made.edition, segment.edition.next(), "{id} is compacted by one at a time");
        let old = segment
            .segment_index
            .replace(made.segment_index)
            .expect("a segment indexed on disk is sealed");
        let new = &segment.segment_index.as_ref().expect("it was just put there").contents;
        let (streams, bytes) = index.list_anew(old.contents.summaries(), new.summaries());
        assert!(streams <= segment.live_streams, "{id} has {streams} streams");
        (segment.live_streams, segment.live_bytes, segment.kept_bytes) = (streams, bytes, bytes);
        let file = segment.file(id);
        segment.times = Times::Sealed(made.times);
        segment.edition = made.edition;
        segment.frames_end = made.frames_end;
        let file_bytes = core::mem::replace(&mut segment.file_bytes, made.file_bytes);
        self.index_pages.forget(id);
        self.unpin_segment(id);
        cx.mark(Mark::SegmentCondensed);
        cx.note(Note::Condensed { last_version: self.segments[&id].last.version });
        self.retire(cx, file, file_bytes);
    }
}
