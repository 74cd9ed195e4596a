//! Keeps spares and the next segment ready, and detects a full disk (see `segments`).

use std::collections::BTreeSet;
use std::time::Duration;

use common::disk::{DiskOp, DiskOutput, File, Lane, PAGE_BYTES};
use common::message::LogState;
use common::{Code, Cx, Knobs, Mark, Note, SegmentId, Time};

use super::io::Io;
use super::{Log, LogEvent, Purpose};
use crate::timer::LogTimer;

/// The delay before retrying to create a spare on a full disk. Removing a file ends it early.
const FULL_RETRY: Duration = Duration::from_millis(500);
/// The spares, in addition to the next segment, that are reserved for frames without user blocks. With two,
/// one can be recycled while the other fills.
const SPARES_KEPT: u64 = 2;
/// The allowance for both meta slots in the smallest log. They grow with the number of trimmed streams.
const META_BYTES: u64 = 64 << 10;
/// Estimates leave this part of a segment to its footer.
const FOOTER_DIVISOR: u64 = 16;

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
    state: LogState,
    /// The free disk space, as last reported.
    free_bytes: u64,
    /// The disk was full, and the next attempt to create a spare waits for the timer.
    is_waiting: bool,
    /// `Mark::SegmentLate` was already recorded for the active segment.
    is_late: bool,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
enum Next {
    #[default]
    Missing,
    Preparing(SegmentId),
    Ready(SegmentId),
}

impl Log {
    /// How many spares are ready, including the next segment.
    pub(crate) fn spare_count(&self) -> usize {
        self.files.spare_count() + usize::from(self.files.next_is_ready())
    }

    /// Starts to read the free space, which is otherwise known only from the last file creation.
    pub(crate) fn measure_space(&mut self, cx: &mut Cx<'_>) {
        self.io.measure_space(cx);
    }

    /// The free space that the log can spare for streams that move here.
    pub(crate) fn room_bytes(&self, cx: &Cx<'_>) -> u64 {
        match self.files.state() {
            LogState::Full => 0,
            _ => self.files.free_bytes.saturating_sub(SPARES_KEPT * cx.knobs.segment_bytes),
        }
    }

    /// The bytes that commits can still write without the reserved segments.
    pub(crate) fn writable_bytes(&self, segment_bytes: u64) -> u64 {
        let active = self.appender.active().and_then(|id| self.store.segments().get(&id));
        let rest = active
            .map_or(0, |of| of.file_bytes.saturating_sub(of.at + of.file_bytes / FOOTER_DIVISOR));
        let count = self.files.unused_count(segment_bytes).checked_sub(SPARES_KEPT);
        count.map_or(0, |count| (count * segment_bytes).saturating_add(rest))
    }

    /// Allows another attempt to create a spare.
    pub(crate) fn handle_spares_timer(&mut self, _cx: &mut Cx<'_>) {
        self.files.is_waiting = false;
    }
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
    pub(super) const fn set_free_bytes(&mut self, bytes: u64) {
        self.free_bytes = bytes;
    }

    /// Hands out the next segment, which must be ready.
    pub(super) fn take_next(&mut self) -> SegmentId {
        let Next::Ready(id) = self.next else { panic!("the next segment is {:?}", self.next) };
        self.next = Next::Missing;
        self.is_late = false;
        id
    }

    /// Records that a flush waits for a file.
    pub(super) fn note_late(&mut self, cx: &mut Cx<'_>) {
        if !core::mem::replace(&mut self.is_late, true) {
            cx.mark(Mark::SegmentLate);
        }
    }

    /// Renames a spare to be the next segment, and creates a spare if there are too few.
    pub(super) fn prepare(&mut self, cx: &mut Cx<'_>, io: &mut Io) {
        if self.next == Next::Missing
            && let Some(number) = self.spares.pop_first()
        {
            let id = self.next_id;
            self.next_id = id.plus(1);
            self.next = Next::Preparing(id);
            let op = DiskOp::Rename { from: File::Spare(number), to: File::Segment(id) };
            io.request(cx, Lane::Background, Purpose::PrepareNext(id), op);
        }
        let coming = self.spares.len() + self.recycling.len();
        let is_short = (coming as u64) < spares_wanted(cx.knobs);
        if is_short && self.creating.is_none() && !self.is_waiting {
            let number = self.take_number();
            self.creating = Some(number);
            let bytes = cx.knobs.segment_bytes;
            assert!(bytes.is_multiple_of(PAGE_BYTES), "{bytes} bytes are no whole pages");
            let op = DiskOp::Create { file: File::Spare(number), bytes };
            io.request(cx, Lane::Background, Purpose::CreateSpare(number), op);
        }
    }

    pub(super) fn handle_prepared(&mut self, id: SegmentId) {
        assert_eq!(self.next, Next::Preparing(id), "one segment is prepared at a time");
        self.next = Next::Ready(id);
    }

    pub(super) fn handle_created(
        &mut self,
        cx: &mut Cx<'_>,
        io: &mut Io,
        number: u32,
        output: &DiskOutput,
    ) {
        self.end_creating(number);
        self.note_free(output);
        self.spares.insert(number);
        self.has_space(cx, io);
    }

    /// Handles a spare for which the disk had no room.
    pub(super) fn handle_full(&mut self, cx: &mut Cx<'_>, io: &mut Io, number: u32) {
        self.end_creating(number);
        self.free_bytes = 0;
        self.is_waiting = true;
        cx.arm_after(LogTimer::Spares.key(), FULL_RETRY);
        if self.state == LogState::Open {
            self.state = LogState::Full;
            cx.mark(Mark::DiskFull);
            let detail = format!(
                "no room for a segment of {} bytes: new commits wait for a trim, or for more room",
                cx.knobs.segment_bytes
            );
            cx.note(Note::Warning { code: Code::DiskFull.name(), detail });
            io.emit(LogEvent::StateChanged);
        }
    }

    /// Turns an obsolete file into a spare. Removes it instead if there are enough, or if its size is wrong.
    pub(super) fn retire(&mut self, cx: &mut Cx<'_>, io: &mut Io, file: File, file_bytes: u64) {
        let kept = self.spares.len() + self.recycling.len();
        let is_wanted = (kept as u64) < cx.knobs.spare_segments + cx.knobs.spare_segments_max;
        if is_wanted && file_bytes == cx.knobs.segment_bytes {
            let number = self.take_number();
            self.recycling.insert(number);
            let op = DiskOp::Rename { from: file, to: File::Spare(number) };
            io.request(cx, Lane::Background, Purpose::Recycle(number), op);
        } else {
            self.remove(cx, io, file);
        }
    }

    /// Removes an obsolete file.
    pub(super) fn remove(&mut self, cx: &mut Cx<'_>, io: &mut Io, file: File) {
        let op = DiskOp::Remove { file };
        io.request(cx, Lane::Background, Purpose::Remove, op);
        // The freed space may be enough for a spare.
        self.is_waiting = false;
    }

    /// Removes a spare, or else the next segment.
    pub(super) fn remove_unused_segment(&mut self, cx: &mut Cx<'_>, io: &mut Io) {
        let file = match (self.spares.pop_last(), self.next) {
            (Some(number), _) => File::Spare(number),
            (None, Next::Ready(id)) => {
                self.next = Next::Missing;
                File::Segment(id)
            }
            (None, _) => return,
        };
        io.request(cx, Lane::Background, Purpose::Remove, DiskOp::Remove { file });
    }

    /// Removes one spare if there has been a surplus for `patience`. A quiet log frees a segment for each one
    /// that it fills, so it would never use a surplus up.
    pub(super) fn remove_surplus_spare(
        &mut self,
        cx: &mut Cx<'_>,
        io: &mut Io,
        patience: Duration,
    ) {
        let count = self.spares.len() as u64;
        // With one more than the target, a roll needs no new file.
        if count <= spares_wanted(cx.knobs) + 1 {
            self.surplus_since = None;
        } else if self.surplus_since.get_or_insert(cx.now).plus(patience) <= cx.now {
            self.remove_spares_above(cx, io, count - 1);
        }
    }

    /// Removes spares until at most `count_max` remain.
    pub(super) fn remove_spares_above(&mut self, cx: &mut Cx<'_>, io: &mut Io, count_max: u64) {
        while self.spares.len() as u64 > count_max {
            let number = self.spares.pop_last().expect("there is more than one");
            let op = DiskOp::Remove { file: File::Spare(number) };
            io.request(cx, Lane::Background, Purpose::Remove, op);
        }
    }

    pub(super) fn handle_recycled(&mut self, cx: &mut Cx<'_>, io: &mut Io, number: u32) {
        assert!(self.recycling.remove(&number), "spare {number} was on its way");
        self.spares.insert(number);
        self.has_space(cx, io);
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

    /// Whether the log is open, but knows of no room for a segment besides the reserved ones. The next
    /// attempts to create a spare end this state.
    pub(super) fn may_be_full(&self, segment_bytes: u64) -> bool {
        self.state == LogState::Open && self.unused_count(segment_bytes) <= SPARES_KEPT
    }

    /// The empty segments that exist, or fit into the free space.
    fn unused_count(&self, segment_bytes: u64) -> u64 {
        let count =
            self.spares.len() + self.recycling.len() + usize::from(self.next != Next::Missing);
        count as u64 + self.free_bytes / segment_bytes
    }

    pub(super) const fn next_is_ready(&self) -> bool {
        matches!(self.next, Next::Ready(_))
    }

    pub(super) const fn state(&self) -> LogState {
        self.state
    }

    fn end_creating(&mut self, number: u32) {
        assert_eq!(self.creating, Some(number), "one spare is made at a time");
        self.creating = None;
    }

    /// Handles a new spare. A full log opens again once it has all its spares.
    fn has_space(&mut self, cx: &mut Cx<'_>, io: &mut Io) {
        let is_stocked = self.spares.len() as u64 >= spares_wanted(cx.knobs);
        if self.state == LogState::Full && is_stocked {
            self.state = LogState::Open;
            self.is_waiting = false;
            cx.mark(Mark::DiskFreed);
            let detail = "there is room again: commits are taken".to_owned();
            cx.note(Note::Warning { code: "disk_freed", detail });
            io.emit(LogEvent::StateChanged);
        }
    }

    pub(super) fn check(&self) {
        for number in self.spares.iter().chain(&self.recycling).chain(&self.creating) {
            assert!(*number < self.spare_number, "spare {number} of {}", self.spare_number);
        }
        if let Next::Preparing(id) | Next::Ready(id) = self.next {
            assert!(id < self.next_id, "{id} is prepared below {}", self.next_id);
        }
    }
}
