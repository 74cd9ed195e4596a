//! Segment files: prepared ahead, sealed and filed behind, recycled.
//!
//! ```text
//! Create (zeros) --> spare --Rename--> next --> active --> closed --> sealed --> filed --Rename--> spare
//!                     ^                          roll   committed  footer   left the tail            |
//!                     `------------------------------------------------------------------------------'
//! ```
//!
//! A segment is sealed when all that it holds is known to be committed: no epoch ever drops a block that a
//! footer lists. So what is filed (see `on_disk`) changes by trims alone. One of which little is left is
//! written again: see `compact`.
//!
//! All of it goes through the background lane: a flush waits for a file only when none was ready
//! ([`Mark::SegmentLate`]). A full disk shows when a spare can't be made. The server then says so at once,
//! while the files that exist still take what is in flight, and says that it is open again when all spares
//! are there.

use core::ops::Range;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use bytes::Bytes;
use common::disk::{DiskError, DiskOp, DiskOutput, File, Lane, PAGE_BYTES, padded};
use common::message::LogState;
use common::{
    Code, Cx, Epoch, InjectedBug, Knobs, Mark, NodeId, Note, Payload, SegmentId, Sequence,
    StreamId, Version,
};

use super::times::Times;
use super::{Edition, Log, LogEvent, Phase, Purpose, SPARES, Tip};
use crate::format::contents::{Contents, encode_index_pages};
use crate::format::frame::head_bytes;
use crate::format::segment::{
    EpochStart, Footer, SEGMENT_HEADER_BYTES, SegmentHeader, footer_bytes_max, trailer_offset,
};
use crate::format::time_index::TimeIndex;
use crate::format::zones::Zones;

/// How long a full disk is left alone, unless something is recycled.
const FULL_RETRY: Duration = Duration::from_millis(500);

/// Spares that are kept for frames without users' blocks, beside the next segment: while one of them fills,
/// the one before it can go.
const SPARES_KEPT: u64 = 2;

/// Of the two slots of the meta, in the least log: they grow with the streams that were trimmed.
const META_BYTES: u64 = 64 << 10;

/// Bytes that a log needs to take commits: the active segment, the one before it and the one behind it, the
/// spares without which it counts as full, and the meta.
#[must_use]
pub fn least_bytes(knobs: &Knobs) -> u64 {
    knobs.segment_bytes * (spares_wanted(knobs) + 3) + META_BYTES
}

/// Spares without which a log makes more, and a full one stays full.
fn spares_wanted(knobs: &Knobs) -> u64 {
    knobs.spare_segments.max(SPARES_KEPT)
}

/// Segments that go at once: a trim may free thousands, and a lock must not wait behind all of them.
const LEAVING_MAX: usize = 8;

/// A segment that holds frames, or the active one.
#[derive(Clone, Debug)]
pub(super) struct Segment {
    /// Length of the file.
    pub(super) file_bytes: u64,
    pub(super) first_sequence: Sequence,
    pub(super) frame_count: u64,
    /// What the first frame follows.
    pub(super) hash_before: u32,
    pub(super) epoch_before: Epoch,
    pub(super) version_before: Version,
    /// Whether the header page has been given to the disk.
    pub(super) has_header: bool,
    /// Behind the last frame.
    pub(super) frames_end: u64,
    /// Where the next group starts: whole pages.
    pub(super) at: u64,
    /// Its last frame; before there is one, the frame that it follows.
    pub(super) last: Tip,
    /// Its last version that no epoch has dropped.
    pub(super) end: Version,
    /// Blocks that were written here.
    pub(super) block_count: usize,
    /// Streams that have a live block here.
    pub(super) live_streams: u64,
    /// Once it is filed: bytes of the live blocks, about.
    pub(super) live_bytes: u64,
    /// What `live_bytes` were when it was condensed last; the whole file if it never was.
    pub(super) kept_bytes: u64,
    pub(super) edition: Edition,
    /// Reads in flight.
    pub(super) readers: u32,
    pub(super) seal: Seal,
    /// Is closed as soon as there is a next one, however much room there is.
    pub(super) is_closing: bool,
    /// Streams that were written here; none once it is filed.
    pub(super) streams: BTreeSet<StreamId>,
    /// For the footer.
    pub(super) epoch_starts: Vec<EpochStart>,
    /// What a sealed segment lists.
    pub(super) shelf: Option<Shelf>,
    pub(super) times: Times,
}

/// The contents of a sealed segment, and where its leaves are.
#[derive(Clone, Debug)]
pub(super) struct Shelf {
    pub(super) contents: Contents,
    /// Where the leaves begin in the file.
    pub(super) index_pages_at: u64,
    /// The leaves themselves, until they are durable.
    pub(super) index_pages: Option<Bytes>,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Seal {
    /// Takes frames, or waits for its footer.
    Unsealed,
    /// The footer is on its way.
    Sealing,
    /// The footer is durable.
    Sealed,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
enum Next {
    #[default]
    Missing,
    Preparing(SegmentId),
    Ready(SegmentId),
}

/// The files that are no part of the log yet, or no more.
#[derive(Clone, Debug)]
pub(super) struct Files {
    next: Next,
    spares: BTreeSet<u32>,
    /// The spare that is being made.
    creating: Option<u32>,
    /// Spares that are becoming ready by recycling.
    recycling: BTreeSet<u32>,
    spare_number: u32,
    /// The next id for a segment. No file holds anything under it or a higher one: the newest segment of the
    /// log stays, and what is newer and no part of the log is not made a spare (`Opening::used`).
    next_id: SegmentId,
    pub(super) state: LogState,
    /// What could still be created, as far as is known.
    pub(super) free_bytes: u64,
    /// Creating waits for the timer.
    is_waiting: bool,
    /// The lack of a next segment was marked.
    is_late: bool,
}

impl Default for Files {
    fn default() -> Self {
        Self {
            next: Next::Missing,
            spares: BTreeSet::new(),
            creating: None,
            recycling: BTreeSet::new(),
            spare_number: 0,
            next_id: SegmentId(1),
            state: LogState::Open,
            free_bytes: 0,
            is_waiting: false,
            is_late: false,
        }
    }
}

impl Files {
    pub(super) fn check(&self) {
        for number in self.spares.iter().chain(&self.recycling).chain(&self.creating) {
            assert!(*number < self.spare_number, "spare {number} of {}", self.spare_number);
        }
        if let Next::Preparing(id) | Next::Ready(id) = self.next {
            assert!(id < self.next_id, "{id} is prepared below {}", self.next_id);
        }
    }

    /// A file was created.
    pub(super) fn note_free(&mut self, output: &DiskOutput) {
        if let DiskOutput::Created { free_bytes } = output {
            self.free_bytes = *free_bytes;
        }
    }

    /// A spare that was found when the log was opened.
    pub(super) fn found_spare(&mut self, number: u32, is_fit: bool) {
        if is_fit {
            self.spares.insert(number);
        }
        self.spare_number = self.spare_number.max(number + 1);
    }

    /// A segment id that was found when the log was opened.
    pub(super) fn found_id(&mut self, id: SegmentId) {
        self.next_id = self.next_id.max(id.plus(1));
    }

    pub(super) fn take_number(&mut self) -> u32 {
        let number = self.spare_number;
        self.spare_number += 1;
        number
    }

    pub(super) fn spare_count(&self) -> usize {
        self.spares.len()
    }

    /// Whether there are, or could be, as many spares as are kept.
    pub(super) fn has_more_than_kept(&self, segment_bytes: u64) -> bool {
        self.spares.len() as u64 + self.free_bytes / segment_bytes >= SPARES_KEPT
    }

    pub(super) const fn next_is_ready(&self) -> bool {
        matches!(self.next, Next::Ready(_))
    }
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
            kept_bytes: file_bytes,
            edition: Edition::FIRST,
            readers: 0,
            seal: Seal::Unsealed,
            is_closing: false,
            streams: BTreeSet::new(),
            epoch_starts: Vec::new(),
            shelf: None,
            times: Times::Unknown,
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

    /// The footer's content, but for epoch starts.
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

    /// The file that it is kept in.
    pub(super) const fn file(&self, id: SegmentId) -> File {
        self.edition.file(id)
    }

    /// Whether `group_bytes` (whole pages) with `blocks` more blocks leave room for footer and trailer.
    pub(super) fn has_room(&self, group_bytes: u64, blocks: usize) -> bool {
        // A group could begin an epoch with every frame, though it never does.
        const EPOCH_STARTS_SPARE: usize = 16;
        let starts = self.epoch_starts.len() + EPOCH_STARTS_SPARE;
        let streams = self.streams.len() + blocks;
        let footer = footer_bytes_max(self.block_count + blocks, streams, starts);
        // The time index is optional, and must not keep the largest frame out of an empty segment.
        let times = if self.frame_count > 0 { self.times.bytes_max(blocks) } else { 0 };
        self.at + group_bytes + footer + times <= trailer_offset(self.file_bytes)
    }
}

/// Whether an empty segment of `file_bytes` has room for a frame of `blocks` whose bodies are `bytes`
/// together.
pub(crate) fn fits_segment(file_bytes: u64, blocks: usize, bytes: u64) -> bool {
    let frame = head_bytes(blocks) as u64 + bytes;
    Segment::new(file_bytes, &Tip::default()).has_room(padded(frame), blocks)
}

/// A stream has nothing left in a segment.
pub(super) fn release(segments: &mut BTreeMap<SegmentId, Segment>, id: SegmentId) {
    let segment = segments.get_mut(&id).expect("a block lies in a segment");
    assert!(segment.live_streams > 0, "{id} has no stream to release");
    segment.live_streams -= 1;
}

impl Log {
    /// Goes on in the next segment. `false` when there is none yet.
    pub(super) fn roll(&mut self, cx: &mut Cx<'_>) -> bool {
        let ready = match self.files.next {
            Next::Ready(id) if self.may_roll(cx) => Some(id),
            _ => None,
        };
        let Some(id) = ready else {
            if !self.files.is_late && self.active.is_some() {
                self.files.is_late = true;
                cx.mark(Mark::SegmentLate);
            }
            return false;
        };
        assert!(self.flight.is_none(), "I7: {id} begins while a flush is in flight");
        if self.active.is_some() {
            cx.mark(Mark::SegmentRolled);
        }
        self.files.next = Next::Missing;
        self.files.is_late = false;
        let mut segment = Segment::new(cx.knobs.segment_bytes, &self.tip);
        segment.times = Times::Building(Zones::new(cx.knobs.segment_bytes));
        segment.end = self.end_before();
        self.segments.insert(id, segment);
        self.active = Some(id);
        true
    }

    /// Seals the segments from `from` on that take no frame any more and hold nothing that may be dropped. In
    /// order: a sealed one says that all before it is committed as well.
    pub(super) fn seal_closed(&mut self, cx: &mut Cx<'_>, from: SegmentId) {
        // A footer does not list what was dropped: whoever finds it must know that it was (I9).
        if !self.meta.knows_starts() {
            return;
        }
        let committed = self.known_committed.min(self.durable);
        let is_next =
            |id: &SegmentId, of: &Segment| Some(*id) != self.active && of.end <= committed;
        let settled = self.segments.range(from..).take_while(|(id, of)| is_next(id, of));
        let unsealed = settled.filter(|(_, of)| of.seal == Seal::Unsealed);
        let unsealed: Vec<SegmentId> = unsealed.map(|(id, _)| *id).collect();
        for id in unsealed {
            self.seal(cx, id);
        }
    }

    /// The last version of the newest segment that no epoch has dropped: a segment without frames ends there.
    pub(super) fn end_before(&self) -> Version {
        self.segments.values().next_back().map_or(Version::ZERO, |last| last.end)
    }

    /// Lists what a segment holds, by what the index knows in memory.
    pub(super) fn shelve(&mut self, id: SegmentId) {
        let segment = self.segments.get_mut(&id).expect("a segment that is sealed exists");
        assert!(segment.shelf.is_none(), "{id} is listed once");
        let mut entries = Vec::with_capacity(segment.block_count);
        for stream in &segment.streams {
            let within = self.index.stream(*stream).into_iter().flat_map(|of| of.within(id));
            entries.extend(within.map(|block| block.entry(*stream)));
        }
        let contents = Contents::new(&entries);
        assert_eq!(contents.summary_count() as u64, segment.live_streams, "{id} lists all streams");
        let owner = contents.page_owner(self.node, id);
        let index_pages = Some(encode_index_pages(owner, &entries));
        segment.shelf = Some(Shelf { contents, index_pages_at: 0, index_pages });
    }

    /// Writes the footer and the leaves of a segment whose frames are all durable, and committed.
    pub(super) fn seal(&mut self, cx: &mut Cx<'_>, id: SegmentId) {
        if self.segments[&id].shelf.is_none() {
            self.shelve(id);
        }
        let node = self.node;
        let segment = self.segments.get_mut(&id).expect("a segment that is sealed exists");
        assert_eq!(segment.seal, Seal::Unsealed, "{id} is sealed once");
        assert!(segment.frame_count > 0, "{id} is sealed without a frame");
        segment.seal = Seal::Sealing;
        let mut epoch_starts = core::mem::take(&mut segment.epoch_starts);
        if segment.edition.has_gaps() {
            // It has no room for them.
            epoch_starts.clear();
        }
        let contents = segment.shelf.as_ref().expect("it was just listed").contents.clone();
        let footer = Footer { epoch_starts, ..segment.footer(node, id, contents) };
        let shelf = segment.shelf.as_mut().expect("it was just listed");
        let offset = padded(segment.frames_end);
        let trailer_at = trailer_offset(segment.file_bytes);
        shelf.index_pages_at = footer.index_pages_offset(offset);
        let encoded = footer.encode();
        let trailer = self.meta.witness().embed(&footer.trailer(offset, &encoded).encode());
        let mut data = Payload::from(encoded);
        data.push(shelf.index_pages.clone().expect("leaves are in memory until they are durable"));
        assert!(
            offset + data.len() as u64 <= trailer_at,
            "the footer of {id} at {offset} reaches {trailer_at}"
        );
        let times = TimeIndex::new(segment.times.zones());
        let pages = times.encode(footer.contents.page_owner(node, id), footer.last_hash);
        segment.times = Times::Sealed(times);
        // A segment that an older build has filled may lack the room.
        if offset + (data.len() + pages.len()) as u64 <= trailer_at {
            data.push(pages);
        }
        let file = segment.file(id);
        let write = |offset, data, durable| DiskOp::Write { file, offset, data, durable };
        let footer_write = write(offset, data, false);
        self.request(cx, Lane::Background, Purpose::Footer, footer_write);
        let trailer_write = write(trailer_at, Payload::from(trailer), true);
        self.request(cx, Lane::Background, Purpose::Trailer(id), trailer_write);
    }

    pub(super) fn handle_sealed(&mut self, id: SegmentId) {
        let segment = self.segments.get_mut(&id).expect("a segment goes only when it is sealed");
        assert_eq!(segment.seal, Seal::Sealing, "{id} is sealed once");
        segment.seal = Seal::Sealed;
        self.may_recycle = true;
        segment.shelf.as_mut().expect("it was listed").index_pages = None;
    }

    /// Lets the places of blocks leave memory that are listed in a sealed segment and have left the tail.
    pub(super) fn file_sealed(&mut self, cx: &mut Cx<'_>) {
        while let Some((id, segment)) = self.segments.range(self.on_disk.0.plus(1)..).next() {
            // Only filed segments are made smaller, and into a full log comes nothing that would push them
            // out of the tail.
            if segment.seal == Seal::Sealed && self.files.state == LogState::Full {
                self.tail.drop_through(segment.end);
            }
            let in_tail = self.tail.first().is_some_and(|first| first <= segment.end);
            if segment.seal != Seal::Sealed || in_tail {
                return;
            }
            cx.mark(Mark::SegmentFiled);
            self.file(*id);
        }
    }

    /// Takes the blocks of a segment out of the index in memory: its list has them.
    pub(super) fn file(&mut self, id: SegmentId) {
        assert!(id > self.on_disk.0, "{id} is filed after {}", self.on_disk.0);
        let segment = self.segments.get_mut(&id).expect("a segment that is filed exists");
        segment.streams = BTreeSet::new();
        let shelf = segment.shelf.as_ref().expect("a sealed segment is listed");
        for summary in shelf.contents.summaries() {
            segment.live_bytes += self.index.file(id, &summary);
        }
        self.on_disk = (id, self.on_disk.1.max(segment.end));
    }

    /// Makes spares, and the next segment out of one.
    pub(super) fn prepare_segments(&mut self, cx: &mut Cx<'_>) {
        if self.is_stopping() && self.gathering.is_empty() {
            return;
        }
        if self.files.next == Next::Missing
            && let Some(number) = self.files.spares.pop_first()
        {
            let id = self.files.next_id;
            self.files.next_id = id.plus(1);
            self.files.next = Next::Preparing(id);
            let op = DiskOp::Rename { from: File::Spare(number), to: File::Segment(id) };
            self.request(cx, Lane::Background, Purpose::PrepareNext(id), op);
        }
        let coming = self.files.spares.len() + self.files.recycling.len();
        let is_short = (coming as u64) < spares_wanted(cx.knobs);
        if is_short && self.files.creating.is_none() && !self.files.is_waiting {
            let number = self.files.take_number();
            self.files.creating = Some(number);
            let bytes = cx.knobs.segment_bytes;
            assert!(bytes.is_multiple_of(PAGE_BYTES), "{bytes} bytes are no whole pages");
            let op = DiskOp::Create { file: File::Spare(number), bytes };
            self.request(cx, Lane::Background, Purpose::CreateSpare(number), op);
        }
    }

    pub(super) fn handle_prepared(&mut self, id: SegmentId) {
        assert_eq!(self.files.next, Next::Preparing(id), "one segment is prepared at a time");
        self.files.next = Next::Ready(id);
    }

    pub(super) fn handle_created(
        &mut self,
        cx: &mut Cx<'_>,
        number: u32,
        result: Result<DiskOutput, DiskError>,
    ) {
        assert_eq!(self.files.creating, Some(number), "one spare is made at a time");
        self.files.creating = None;
        match result {
            Ok(output) => {
                self.files.note_free(&output);
                self.files.spares.insert(number);
                self.has_space(cx);
            }
            Err(DiskError::Full) => {
                self.files.free_bytes = 0;
                self.files.is_waiting = true;
                cx.arm_after(SPARES, FULL_RETRY);
                if self.files.state == LogState::Open {
                    self.files.state = LogState::Full;
                    cx.mark(Mark::DiskFull);
                    let detail = format!(
                        "no room for a segment of {} bytes: new commits wait for a trim, or for more room",
                        cx.knobs.segment_bytes
                    );
                    cx.note(Note::Warning { code: Code::DiskFull.name(), detail });
                    self.events.push(LogEvent::StateChanged);
                }
            }
            Err(error) => self.fail(cx, &Purpose::CreateSpare(number), &error),
        }
    }

    /// Tries to make spares again.
    pub(crate) fn handle_spares_timer(&mut self, _cx: &mut Cx<'_>) {
        self.files.is_waiting = false;
    }

    /// A spare has come; a full log opens again when all of them are there.
    fn has_space(&mut self, cx: &mut Cx<'_>) {
        self.compactor.may_displace();
        let is_stocked = self.files.spares.len() as u64 >= spares_wanted(cx.knobs);
        if self.files.state == LogState::Full && is_stocked {
            self.files.state = LogState::Open;
            cx.mark(Mark::DiskFreed);
            let detail = "there is room again: commits are taken".to_owned();
            cx.note(Note::Warning { code: "disk_freed", detail });
            self.events.push(LogEvent::StateChanged);
        }
    }

    /// Lets segments go whose blocks are all trimmed or dropped.
    pub(super) fn recycle(&mut self, cx: &mut Cx<'_>) {
        // I13: trims, and epoch starts that dropped blocks, are persisted before segments go. A block counts
        // as trimmed only once its trim is. Newer trims, which may never pause, are not waited for.
        if !self.may_recycle || !matches!(self.phase, Phase::Open) || !self.meta.knows_starts() {
            return;
        }
        self.may_recycle = false;
        // The segment of the newest durable frame stays: the chain goes on from there after a restart. A
        // flush in flight may have begun the one after it, and may be torn.
        let durable = self.durable_sequence;
        let mut from_last = self.segments.iter().rev();
        let newest = from_last.find(|(_, segment)| segment.first_sequence <= durable);
        let Some((newest, _)) = newest else { return };
        let newest = *newest;
        // An empty segment need not be sealed first. Sealing waits for a commit, and on a full disk the next
        // commit may need the segment that an interrupted recovery has used.
        let goes = |segment: &Segment| {
            (segment.live_streams == 0 || cx.has_bug(InjectedBug::RecycleLive))
                && segment.readers == 0
                && segment.seal != Seal::Sealing
        };
        let mut gone: BTreeSet<SegmentId> = self
            .segments
            .iter()
            .filter(|(id, segment)| **id < newest && goes(segment))
            .map(|(id, _)| *id)
            .collect();
        if gone.is_empty() {
            return;
        }
        let room = LEAVING_MAX.saturating_sub(self.leaving_count());
        if let Some(first_that_waits) = gone.iter().nth(room).copied() {
            cx.mark(Mark::RecycleWaited);
            self.recycles_later = true;
            drop(gone.split_off(&first_that_waits));
            if gone.is_empty() {
                return;
            }
        }
        // Where the ones in front of a hole end, persisted before there is a hole: their footers may be lost.
        let stays = |id: SegmentId| self.segments.contains_key(&id) && !gone.contains(&id);
        let ends = self.segments.range(..newest);
        let ends = ends.filter(|(id, _)| stays(**id) && !stays(id.plus(1)));
        let ends = ends.map(|(id, segment)| (*id, segment.last.sequence)).collect();
        let recycled = self.gaps(stays);
        self.meta.set_gaps(ends, recycled);
        if !self.meta.knows_ends() {
            cx.mark(Mark::EndPersisted);
            self.may_recycle = true;
            return;
        }
        for id in gone {
            let segment = self.segments.remove(&id).expect("it was just found");
            cx.mark(Mark::SegmentRecycled);
            let listed = segment.shelf.iter().flat_map(|shelf| shelf.contents.summaries());
            cx.note(Note::Recycled {
                last_version: segment.last.version,
                streams: listed.map(|summary| (summary.stream, summary.last)).collect(),
            });
            self.retire(cx, segment.file(id), segment.file_bytes);
        }
    }

    /// The frames that are missing before and between the segments that stay.
    pub(super) fn gaps(&self, stays: impl Fn(SegmentId) -> bool) -> Vec<Range<Sequence>> {
        let (mut gaps, mut next) = (Vec::new(), Sequence(1));
        for (_, segment) in self.segments.iter().filter(|(id, _)| stays(**id)) {
            if next < segment.first_sequence {
                gaps.push(next..segment.first_sequence);
            }
            next = segment.last.sequence.plus(1);
        }
        gaps
    }

    /// Segments on their way out.
    pub(super) fn leaving_count(&self) -> usize {
        let is_leaving =
            |purpose: &&Purpose| matches!(purpose, Purpose::Recycle(_) | Purpose::Remove);
        self.ops.values().filter(is_leaving).count()
    }

    /// A segment has gone, or is a spare: the next ones may follow when all of them have.
    pub(super) fn handle_left(&mut self) {
        if self.recycles_later && self.leaving_count() == 0 {
            self.recycles_later = false;
            self.may_recycle = true;
        }
    }

    /// Makes a file that no frame is needed of a spare, or removes it when there are enough.
    pub(super) fn retire(&mut self, cx: &mut Cx<'_>, file: File, file_bytes: u64) {
        let kept = self.files.spares.len() + self.files.recycling.len();
        let is_wanted = (kept as u64) < cx.knobs.spare_segments + cx.knobs.spare_segments_max;
        if is_wanted && file_bytes == cx.knobs.segment_bytes {
            let number = self.files.take_number();
            self.files.recycling.insert(number);
            let op = DiskOp::Rename { from: file, to: File::Spare(number) };
            self.request(cx, Lane::Background, Purpose::Recycle(number), op);
        } else {
            self.remove_segment(cx, file);
        }
    }

    /// Removes a file that no frame is needed of.
    pub(super) fn remove_segment(&mut self, cx: &mut Cx<'_>, file: File) {
        let op = DiskOp::Remove { file };
        self.request(cx, Lane::Background, Purpose::Remove, op);
        // Its space may be what a spare was missing.
        self.files.is_waiting = false;
    }

    /// Removes spares that are more than were ever wanted.
    pub(super) fn remove_spares_above(&mut self, cx: &mut Cx<'_>, count_max: u64) {
        while self.files.spares.len() as u64 > count_max {
            let number = self.files.spares.pop_last().expect("there is more than one");
            let op = DiskOp::Remove { file: File::Spare(number) };
            self.request(cx, Lane::Background, Purpose::Remove, op);
        }
    }

    pub(super) fn handle_recycled(&mut self, cx: &mut Cx<'_>, number: u32) {
        assert!(self.files.recycling.remove(&number), "spare {number} was on its way");
        self.files.spares.insert(number);
        self.has_space(cx);
    }
}
