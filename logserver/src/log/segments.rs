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
//! All of this work uses the background lane, so a flush waits for a file only if none was ready
//! ([`Mark::SegmentLate`]). The log detects a full disk when it cannot create a spare. It reports that at
//! once, while the existing files still have room for the commits in flight. It reports that it is open again
//! when it has all its spares.

use core::ops::Range;
use std::collections::BTreeSet;
use std::time::Duration;

use bytes::Bytes;
use common::disk::{DiskError, DiskOp, DiskOutput, File, Lane, PAGE_BYTES, padded};
use common::message::LogState;
use common::{
    Code, Cx, Epoch, InjectedBug, Knobs, Mark, NodeId, Note, Payload, SegmentId, Sequence,
    StreamId, Time, Version,
};

use super::times::Times;
use super::{Edition, Log, LogEvent, Phase, Purpose, SPARES, Tip};
use crate::format::contents::{Contents, encode_index_pages};
use crate::format::frame::head_bytes;
use crate::format::segment::{
    EpochStart, Footer, SEGMENT_HEADER_BYTES, SegmentHeader, Trailer, footer_bytes_max,
    trailer_offset,
};
use crate::format::time_index::TimeIndex;
use crate::format::zones::Zones;

/// The delay before retrying to create a spare on a full disk. Removing a file ends it early.
const FULL_RETRY: Duration = Duration::from_millis(500);

/// The spares, in addition to the next segment, that are reserved for frames without user blocks. With two,
/// one can be recycled while the other fills.
const SPARES_KEPT: u64 = 2;

/// The allowance for both meta slots in the smallest log. They grow with the number of trimmed streams.
const META_BYTES: u64 = 64 << 10;

/// The disk space that a log needs to accept commits: the previous, active and next segments, the spares
/// without which it counts as full, and the meta.
#[must_use]
pub fn least_bytes(knobs: &Knobs) -> u64 {
    knobs.segment_bytes * (spares_wanted(knobs) + 3) + META_BYTES
}

/// The target number of spares. With fewer, a log creates more, and a full log stays full.
fn spares_wanted(knobs: &Knobs) -> u64 {
    knobs.spare_segments.max(SPARES_KEPT)
}

/// The most segments that are recycled or removed at once. A trim may free thousands, and a lock must not
/// wait for all of them.
pub(super) const LEAVING_MAX: usize = 8;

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

#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
enum Next {
    #[default]
    Missing,
    Preparing(SegmentId),
    Ready(SegmentId),
}

/// The files that hold no frames of the log: the spares and the next segment.
#[derive(Clone, Debug)]
pub(super) struct Files {
    next: Next,
    spares: BTreeSet<u32>,
    /// The spare that is being created.
    creating: Option<u32>,
    /// The spares that old segments are being renamed to.
    recycling: BTreeSet<u32>,
    spare_number: u32,
    /// Since when there have been more spares than the log needs.
    surplus_since: Option<Time>,
    /// The next segment id. No file holds data under this id or a higher one: the log's newest segment is
    /// never recycled, and a newer file with such data is removed instead of becoming a spare
    /// (`Opening::used`).
    next_id: SegmentId,
    pub(super) state: LogState,
    /// The free disk space, as last reported.
    pub(super) free_bytes: u64,
    /// The disk was full, and the next attempt to create a spare waits for the timer.
    is_waiting: bool,
    /// `Mark::SegmentLate` was already recorded for the current wait.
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
            surplus_since: None,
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

    /// Records the free space that a file creation or a listing reported.
    pub(super) fn note_free(&mut self, output: &DiskOutput) {
        if let DiskOutput::Created { free_bytes } | DiskOutput::Listing { free_bytes, .. } = output
        {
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

    /// Whether `SPARES_KEPT` spares exist, or fit into the free space.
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
            segment_index: None,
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

    /// Whether `group_bytes` (whole pages) with `blocks` more blocks leave room for footer and trailer.
    pub(super) fn has_room(&self, group_bytes: u64, blocks: usize) -> bool {
        // In theory every frame of a group could begin an epoch, though in practice that never happens.
        const EPOCH_STARTS_SPARE: usize = 16;
        let starts = self.epoch_starts.len() + EPOCH_STARTS_SPARE;
        let streams = self.streams.len() + blocks;
        let footer = footer_bytes_max(self.block_count + blocks, streams, starts);
        // The time index is optional, and must not keep the largest frame out of an empty segment.
        let times = if self.frame_count > 0 { self.times.bytes_max(blocks) } else { 0 };
        self.at + group_bytes + footer + times <= trailer_offset(self.file_bytes)
    }
}

/// Whether an empty segment of `file_bytes` has room for a frame of `blocks` blocks, whose bodies total
/// `bytes`.
pub(crate) fn fits_segment(file_bytes: u64, blocks: usize, bytes: u64) -> bool {
    let frame = head_bytes(blocks) as u64 + bytes;
    Segment::new(file_bytes, &Tip::default()).has_room(padded(frame), blocks)
}

impl Log {
    /// Makes the next segment the active one. Returns `false` if none is ready, or if `may_roll` forbids it.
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
        self.segments.log.insert(id, segment);
        self.active = Some(id);
        true
    }

    /// Seals the closed segments from `from` on whose versions are all committed. It seals them in order,
    /// because opening takes a sealed segment as proof that all earlier ones are committed too.
    pub(super) fn seal_closed(&mut self, cx: &mut Cx<'_>, from: SegmentId) {
        // A footer omits dropped blocks, so the epoch start that dropped them must be persisted first (I9).
        if !self.meta.knows_starts() {
            return;
        }
        let committed = self.known_committed.min(self.durable);
        let is_next =
            |id: &SegmentId, of: &Segment| Some(*id) != self.active && of.end <= committed;
        let settled = self.segments.log.range(from..).take_while(|(id, of)| is_next(id, of));
        let unsealed = settled.filter(|(_, of)| of.seal == Seal::Unsealed);
        let unsealed: Vec<SegmentId> = unsealed.map(|(id, _)| *id).collect();
        for id in unsealed {
            self.seal(cx, id);
        }
    }

    /// The newest segment's last version that no epoch has dropped. A new, empty segment has the same `end`.
    pub(super) fn end_before(&self) -> Version {
        self.segments.log.values().next_back().map_or(Version::ZERO, |last| last.end)
    }

    /// Builds a segment's summaries and index pages from the in-memory index.
    pub(super) fn build_index(&mut self, id: SegmentId) {
        let segment = self.segments.get_mut(&id).expect("a segment that is sealed exists");
        assert!(segment.segment_index.is_none(), "{id} is listed once");
        let mut entries = Vec::with_capacity(segment.block_count);
        for stream in &segment.streams {
            let within = self.index.stream(*stream).into_iter().flat_map(|of| of.within(id));
            entries.extend(within.map(|block| block.entry(*stream)));
        }
        let contents = Contents::new(&entries);
        assert_eq!(contents.summary_count() as u64, segment.live_streams, "{id} lists all streams");
        let owner = contents.page_owner(self.node, id);
        let index_pages = Some(encode_index_pages(owner, &entries));
        segment.segment_index = Some(SegmentIndex { contents, index_pages_at: 0, index_pages });
    }

    /// Writes the footer, indexes and trailer of a segment whose frames are all durable and committed.
    pub(super) fn seal(&mut self, cx: &mut Cx<'_>, id: SegmentId) {
        if self.segments[&id].segment_index.is_none() {
            self.build_index(id);
        }
        let node = self.node;
        let segment = self.segments.get_mut(&id).expect("a segment that is sealed exists");
        assert_eq!(segment.seal, Seal::Unsealed, "{id} is sealed once");
        assert!(segment.frame_count > 0, "{id} is sealed without a frame");
        segment.seal = Seal::Sealing;
        let mut epoch_starts = core::mem::take(&mut segment.epoch_starts);
        if segment.edition.has_gaps() {
            // A compacted segment has no room for them.
            epoch_starts.clear();
        }
        let contents = segment.segment_index.as_ref().expect("it was just listed").contents.clone();
        let footer = Footer { epoch_starts, ..segment.footer(node, id, contents) };
        let segment_index = segment.segment_index.as_mut().expect("it was just listed");
        let offset = padded(segment.frames_end);
        let trailer_at = trailer_offset(segment.file_bytes);
        segment_index.index_pages_at = footer.index_pages_offset(offset);
        let encoded = footer.encode();
        let trailer = self.meta.witness().embed(&footer.trailer(offset, &encoded).encode());
        let mut data = Payload::from(encoded);
        data.push(
            segment_index.index_pages.clone().expect("leaves are in memory until they are durable"),
        );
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
        segment.segment_index.as_mut().expect("it was listed").index_pages = None;
    }

    /// Switches sealed segments to their index on disk, in order, once their blocks have left the tail.
    pub(super) fn index_sealed(&mut self, cx: &mut Cx<'_>) {
        while let Some((id, segment)) = self.segments.log.range(self.on_disk.0.plus(1)..).next() {
            // Compaction needs a segment to be indexed on disk, and a full log gets no new blocks that would
            // push the old ones out of the tail.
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

    /// Removes a segment's blocks from the in-memory index. Queries use its index pages from now on.
    pub(super) fn file(&mut self, id: SegmentId) {
        assert!(id > self.on_disk.0, "{id} is indexed on disk after {}", self.on_disk.0);
        let segment = self.segments.get_mut(&id).expect("a segment that is indexed on disk exists");
        segment.streams = BTreeSet::new();
        let segment_index = segment.segment_index.as_ref().expect("a sealed segment is listed");
        for summary in segment_index.contents.summaries() {
            segment.live_bytes += self.index.file(id, &summary);
        }
        self.on_disk = (id, self.on_disk.1.max(segment.end));
    }

    /// Renames a spare to be the next segment, and creates a spare if there are too few.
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

    /// Starts to read the free space, which is otherwise known only from the last file creation.
    pub(crate) fn measure_space(&mut self, cx: &mut Cx<'_>) {
        if !self.ops.values().any(|purpose| matches!(purpose, Purpose::FreeSpace)) {
            self.request(cx, Lane::Background, Purpose::FreeSpace, DiskOp::List);
        }
    }

    /// The free space that the log can spare for streams that move here.
    pub(crate) fn room_bytes(&self, cx: &Cx<'_>) -> u64 {
        match self.files.state {
            LogState::Full => 0,
            _ => self.files.free_bytes.saturating_sub(SPARES_KEPT * cx.knobs.segment_bytes),
        }
    }

    /// Allows another attempt to create a spare.
    pub(crate) fn handle_spares_timer(&mut self, _cx: &mut Cx<'_>) {
        self.files.is_waiting = false;
    }

    /// Handles a new spare. A full log opens again once it has all its spares.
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

    /// Recycles the segments whose blocks are all trimmed or dropped.
    pub(super) fn recycle(&mut self, cx: &mut Cx<'_>) {
        // I13: a segment may go only after the trims and epoch starts that emptied it are persisted. Epoch
        // starts are checked here. Trims need no check, because a block counts as trimmed only once its trim
        // is persisted. Waiting for newer trims too could take forever, since they may never pause.
        if !self.may_recycle || !matches!(self.phase, Phase::Open) || !self.meta.knows_starts() {
            return;
        }
        self.may_recycle = false;
        self.retire_history();
        // Keep the segment of the newest durable frame, because the chain continues from it after a restart.
        // A flush in flight may have started a later segment, but that flush may be torn.
        let durable = self.durable_sequence;
        let mut from_last = self.segments.log.iter().rev();
        let newest = from_last.find(|(_, segment)| segment.first_sequence <= durable);
        let Some((newest, _)) = newest else { return };
        let newest = *newest;
        // A segment without live blocks need not be sealed first. Sealing waits for a commit, and on a full
        // disk that commit may need the segment that an interrupted recovery has used.
        let goes = |segment: &Segment| {
            (segment.live_streams == 0 || cx.has_bug(InjectedBug::RecycleLive))
                && segment.readers == 0
                && segment.seal != Seal::Sealing
        };
        let mut gone: BTreeSet<SegmentId> = self
            .segments
            .log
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
        // Before creating a gap, persist where the segment before it ends. Opening needs that end if the
        // segment's footer is lost.
        let stays = |id: SegmentId| self.segments.log.contains_key(&id) && !gone.contains(&id);
        let ends = self.segments.log.range(..newest);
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
            let segment = self.segments.log.remove(&id).expect("it was just found");
            cx.mark(Mark::SegmentRecycled);
            let listed = segment
                .segment_index
                .iter()
                .flat_map(|segment_index| segment_index.contents.summaries());
            cx.note(Note::Recycled {
                last_version: segment.last.version,
                streams: listed.map(|summary| (summary.stream, summary.last)).collect(),
            });
            self.retire(cx, segment.file(id), segment.file_bytes);
        }
    }

    /// The ranges of frames that are missing before and between the segments that `stays` selects.
    pub(super) fn gaps(&self, stays: impl Fn(SegmentId) -> bool) -> Vec<Range<Sequence>> {
        let (mut gaps, mut next) = (Vec::new(), Sequence(1));
        for (_, segment) in self.segments.log.iter().filter(|(id, _)| stays(**id)) {
            if next < segment.first_sequence {
                gaps.push(next..segment.first_sequence);
            }
            next = segment.last.sequence.plus(1);
        }
        gaps
    }

    /// The number of files that are being recycled or removed.
    pub(super) fn leaving_count(&self) -> usize {
        let is_leaving =
            |purpose: &&Purpose| matches!(purpose, Purpose::Recycle(_) | Purpose::Remove);
        self.ops.values().filter(is_leaving).count()
    }

    /// Handles a completed recycling or removal. The next batch may start when none is pending.
    pub(super) fn handle_left(&mut self) {
        if self.recycles_later && self.leaving_count() == 0 {
            self.recycles_later = false;
            self.may_recycle = true;
        }
    }

    /// Turns an obsolete file into a spare. Removes it instead if there are enough, or if its size is wrong.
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

    /// Removes an obsolete file.
    pub(super) fn remove_segment(&mut self, cx: &mut Cx<'_>, file: File) {
        let op = DiskOp::Remove { file };
        self.request(cx, Lane::Background, Purpose::Remove, op);
        // The freed space may be enough for a spare.
        self.files.is_waiting = false;
    }

    /// Removes a spare, or else the next segment.
    pub(super) fn remove_unused_segment(&mut self, cx: &mut Cx<'_>) {
        let file = match (self.files.spares.pop_last(), self.files.next) {
            (Some(number), _) => File::Spare(number),
            (None, Next::Ready(id)) => {
                self.files.next = Next::Missing;
                File::Segment(id)
            }
            (None, _) => return,
        };
        self.request(cx, Lane::Background, Purpose::Remove, DiskOp::Remove { file });
    }

    /// Removes one spare if there has been a surplus for `patience`. A quiet log frees a segment for each one
    /// that it fills, so it would never use a surplus up.
    pub(super) fn remove_surplus_spare(&mut self, cx: &mut Cx<'_>, patience: Duration) {
        let count = self.files.spares.len() as u64;
        // With one more than the target, a roll needs no new file.
        if count <= spares_wanted(cx.knobs) + 1 {
            self.files.surplus_since = None;
        } else if self.files.surplus_since.get_or_insert(cx.now).plus(patience) <= cx.now {
            self.remove_spares_above(cx, count - 1);
        }
    }

    /// Removes spares until at most `count_max` remain.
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
