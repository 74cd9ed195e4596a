//! Decides when one table is compacted and trimmed.

use core::time::Duration;

use common::ages::VersionAges;
use common::catalog::snapshot_name;
use common::message::StreamState;
use common::table::write_cost;
use common::{Code, Offset, StreamId, Version};

use super::garbage::{GARBAGE_DIVISOR, GarbageEstimate, Verdict};
use super::history::History;
use super::space::{FreeSpace, LogSpace, input_bytes, output_bytes_max};
use super::{Compaction, Snapshot, bytes_from, compact};
use crate::Error;
use crate::handle::SessionHandle;

/// A table that keeps failing is tried every 2^this passes: each attempt's chunks stay until one succeeds.
const DOUBLINGS_MAX: u32 = 9;
/// The same for a snapshot that did not fit, and so has written nothing.
const REFUSED_DOUBLINGS_MAX: u32 = 3;
/// Such a table is measured again when it has changed, or its limit has grown by this part.
const GROWTH_DIVISOR: u64 = 16;
/// Reports of free space may lack the writes of so many passes.
const REPORT_LAG_PASSES: u32 = 3;
/// See [`super::TableCompactor::lag_max`].
const LAG_UNIT_BYTES: u64 = 16 << 20;
const LAG_FACTOR_MAX: u64 = 24;
/// A table is busy if its snapshot is larger than this, and too recent to trim the stream up to it.
const BUSY_BYTES_MIN: u64 = 4 << 20;
/// A busy table's next snapshot waits for so many times the last one's bytes: it could free no space yet.
const BUSY_FACTOR: u64 = 8;
/// In one pass, all unfinished estimates read this much together, so that the other tables do not wait.
const ESTIMATE_BYTES_MAX: u64 = 64 << 20;
/// The same for each estimate that begins or resumes.
const FIRST_ESTIMATE_BYTES_MAX: u64 = 4 << 20;

/// One pass over all tables.
pub(super) struct Pass<'a> {
    pub(super) handle: &'a SessionHandle,
    pub(super) settings: Compaction,
    pub(super) dirty_bytes_min: u64,
    pub(super) unestimated_bytes_max: u64,
    /// The estimates that earlier passes have left unfinished.
    pub(super) estimate_count: u64,
    pub(super) logs: &'a LogSpace,
    /// For the compactions of the other tables.
    pub(super) reserved_bytes: u64,
}

/// Which of a table's compactions are this compactor's, by the disk space for them.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum Duty {
    #[default]
    All,
    IfAmple,
    IfShort,
}

#[derive(Debug, Default)]
pub(super) struct Progress {
    pub(super) duty: Duty,
    /// `postponed_bytes` holds only while another node has the compaction.
    is_left_to_other: bool,
    /// The newest snapshot known; another client may have written a later one.
    snapshot: Snapshot,
    history: History,
    estimate: GarbageEstimate,
    pub(super) is_estimating: bool,
    /// The newest snapshot has freed much space, so the next one needs no estimate.
    has_freed: bool,
    /// No snapshot is due before so many bytes follow the last.
    postponed_bytes: u64,
    /// The table's last version when it was first seen to have records after that snapshot.
    dirty_since: Version,
    /// A snapshot below this version is too old.
    overdue: Version,
    pub(super) reader_offset: Option<Offset>,
    failures: u32,
    passes_to_skip: u32,
    /// A compaction is due, and may not fit.
    pub(super) is_full: bool,
    /// The [cost](write_cost) of the records that a compaction would read.
    pub(super) input_cost: u64,
    running: Option<Attempt>,
    /// The last attempt, if its snapshot did not fit, and the passes until it is repeated anyway.
    refused: Option<(Attempt, u32)>,
    /// The most that the last attempt writes, and for how many more passes that is reserved.
    reservation: (u64, u32),
}

/// The circumstances in which a compaction began.
#[derive(Clone, Copy, Debug)]
struct Attempt {
    next_offset: Offset,
    drops_tombstones: bool,
    space: FreeSpace,
    bytes_max: Option<u64>,
}

impl Progress {
    pub(super) async fn advance(
        &mut self,
        pass: &Pass<'_>,
        state: &StreamState,
        defer: &mut impl FnMut(StreamId, u64, &Compaction) -> Result<bool, Error>,
    ) -> Result<(), Error> {
        self.reservation.1 = self.reservation.1.saturating_sub(1);
        if self.passes_to_skip > 0 {
            self.passes_to_skip -= 1;
            self.is_full &= !pass.logs.least().fits(state, &self.snapshot);
            return Ok(());
        }
        let space = self.refresh(pass, state).await?;
        self.trim(pass).await?;
        let is_own = self.running.is_some() || self.is_own(pass, state);
        let (last, trim_through) = (&self.snapshot, pass.settings.trim_through);
        let record_count =
            last.record_count + state.next_offset.0.saturating_sub(last.end_offset.0);
        self.input_cost = write_cost(record_count, input_bytes(state, last));
        let is_large = self.is_large(pass, state);
        let is_urgent = is_large && space.is_urgent(state, last);
        // The chunks of a running compaction do not count against it.
        self.is_full = is_urgent && !self.running.map_or(space, |of| of.space).fits(state, last);
        let bytes_max = space.without(pass.reserved_bytes).bytes_max(state, last);
        let is_wanted = if !is_own {
            false
        } else if is_urgent || space.is_log_full {
            // A further snapshot frees nothing until the last one's trim, but may let puts continue.
            let may_begin = (last.through <= trim_through && !self.history.is_held)
                || self.is_due(pass, state)
                || (self.is_full && bytes_from(state, last.end_offset) > last.bytes);
            is_large
                && may_begin
                && (last.end_offset < state.next_offset || self.drops_tombstones(pass))
        } else {
            self.is_overdue(state)
                || (self.has_grown(pass, state) && self.would_free_space(pass, state).await)
        };
        if is_wanted {
            let drops_tombstones = self.drops_tombstones(pass);
            let attempt =
                Attempt { next_offset: state.next_offset, drops_tombstones, space, bytes_max };
            return self.compact(pass, state, attempt, defer).await;
        }
        self.failures = 0;
        self.running = None;
        Ok(())
    }

    pub(super) fn set_duty(&mut self, duty: Duty) {
        if core::mem::replace(&mut self.duty, duty) != duty {
            self.postponed_bytes = 0;
            self.is_estimating = false;
        }
    }

    pub(super) fn note_lag(&mut self, state: &StreamState, ages: &VersionAges, lag_max: Duration) {
        if self.dirty_since <= self.snapshot.through {
            self.dirty_since = state.last_version;
        }
        let factor = (self.snapshot.bytes / LAG_UNIT_BYTES).clamp(1, LAG_FACTOR_MAX);
        if self.dirty_since <= ages.older_than(lag_max.saturating_mul(factor as u32)) {
            self.overdue = self.dirty_since;
        }
    }

    pub(super) fn note_failure(&mut self, error: &Error) {
        let ended = self.running.take();
        let refused = ended.filter(|of| of.bytes_max.is_some() && error.code() == Code::DiskFull);
        self.refused = refused.zip(Some(1 << DOUBLINGS_MAX));
        let limit = if self.refused.is_some() { REFUSED_DOUBLINGS_MAX } else { DOUBLINGS_MAX };
        self.failures = limit.min(self.failures + 1);
        self.passes_to_skip = (1 << self.failures) - 1;
        self.reservation = (0, 0);
    }

    pub(super) const fn reserved_bytes(&self) -> u64 {
        if self.reservation.1 > 0 { self.reservation.0 } else { 0 }
    }

    /// Reads the newest snapshot if a compaction may be needed. Returns the space for one.
    async fn refresh(&mut self, pass: &Pass<'_>, state: &StreamState) -> Result<FreeSpace, Error> {
        let (handle, table, least) = (pass.handle, state.stream, pass.logs.least());
        let is_short = least.is_log_full || least.is_urgent(state, &self.snapshot);
        if self.is_due(pass, state) || (is_short && self.is_large(pass, state)) {
            self.note_snapshot(Snapshot::latest(handle, table).await?.unwrap_or_default());
            if least.bytes_max(state, &self.snapshot).is_some() {
                return pass
                    .logs
                    .of(handle, handle.ensure_internal(snapshot_name(table)).await?)
                    .await;
            }
        }
        Ok(least)
    }

    async fn compact(
        &mut self,
        pass: &Pass<'_>,
        state: &StreamState,
        attempt: Attempt,
        defer: &mut impl FnMut(StreamId, u64, &Compaction) -> Result<bool, Error>,
    ) -> Result<(), Error> {
        if let Some((refused, passes_left @ 1..)) = &mut self.refused
            && attempt.repeats(refused)
        {
            *passes_left -= 1;
            return Ok(());
        }
        self.refused = None;
        let limit = self.running.get_or_insert(attempt).bytes_max.unwrap_or(u64::MAX);
        self.reservation = (output_bytes_max(state, &self.snapshot).min(limit), REPORT_LAG_PASSES);
        // It trims below, because `compact` would have to find the older snapshots anew.
        let mut settings = Compaction { trim_through: Version::ZERO, ..pass.settings.clone() };
        settings.bytes_max = attempt.bytes_max;
        settings.rewrites = attempt.space.is_log_full;
        if self.has_lagging_reader() {
            settings.tombstones_through = Version::ZERO;
        }
        if !defer(state.stream, input_bytes(state, &self.snapshot), &settings)? {
            self.note_snapshot(
                compact(pass.handle, state.stream, &settings).await?.unwrap_or_default(),
            );
            self.trim(pass).await?;
            self.failures = 0;
        }
        Ok(())
    }

    async fn trim(&mut self, pass: &Pass<'_>) -> Result<(), Error> {
        self.history.trim(pass.handle, &self.snapshot, pass.settings.trim_through).await
    }

    fn note_snapshot(&mut self, snapshot: Snapshot) {
        if snapshot != self.snapshot {
            let taken_count = snapshot.end_offset.0.saturating_sub(self.snapshot.end_offset.0);
            let added_count = snapshot.record_count.saturating_sub(self.snapshot.record_count);
            self.has_freed = self.snapshot.record_count > 0
                && added_count < taken_count - taken_count / GARBAGE_DIVISOR;
            self.estimate = GarbageEstimate::default();
            self.is_estimating = false;
            self.postponed_bytes = 0;
            self.snapshot = snapshot;
            self.running = None;
            self.refused = None;
        }
    }

    /// Whether this compactor may begin the table's next compaction.
    fn is_own(&mut self, pass: &Pass<'_>, state: &StreamState) -> bool {
        let is_ample = |reserved_bytes| pass.logs.is_ample(state, &self.snapshot, reserved_bytes);
        match self.duty {
            Duty::All => true,
            Duty::IfAmple => is_ample(pass.reserved_bytes),
            Duty::IfShort if is_ample(0) => {
                // Otherwise each pass would look for the other node's snapshot.
                if self.has_grown(pass, state) {
                    self.postpone(state);
                    self.is_left_to_other = true;
                }
                false
            }
            Duty::IfShort => {
                if core::mem::take(&mut self.is_left_to_other) {
                    self.postponed_bytes = 0;
                }
                true
            }
        }
    }

    fn is_due(&self, pass: &Pass<'_>, state: &StreamState) -> bool {
        self.has_grown(pass, state) || self.is_overdue(state)
    }

    fn has_grown(&self, pass: &Pass<'_>, state: &StreamState) -> bool {
        let dirty_bytes_max = dirty_bytes_max(&self.snapshot, pass.settings.trim_through);
        bytes_from(state, self.snapshot.end_offset)
            > pass.dirty_bytes_min.max(dirty_bytes_max).max(self.postponed_bytes)
    }

    fn is_overdue(&self, state: &StreamState) -> bool {
        let last = &self.snapshot;
        last.through < self.overdue && last.end_offset < state.next_offset && !self.history.is_held
    }

    async fn would_free_space(&mut self, pass: &Pass<'_>, state: &StreamState) -> bool {
        let input_bytes = input_bytes(state, &self.snapshot);
        let is_decided = self.has_freed || self.running.is_some() || self.failures > 0;
        if is_decided || input_bytes <= pass.unestimated_bytes_max {
            return true;
        }
        let bytes_max = match self.is_estimating {
            true => ESTIMATE_BYTES_MAX / pass.estimate_count.max(1),
            false => FIRST_ESTIMATE_BYTES_MAX,
        };
        let verdict = self.estimate.step(pass.handle, state, &self.snapshot, bytes_max).await;
        self.is_estimating = verdict == Ok(Verdict::Unfinished);
        match verdict {
            // The compaction reports an error that lasts.
            Ok(Verdict::Garbage) | Err(_) => {
                self.estimate = GarbageEstimate::default();
                return true;
            }
            Ok(Verdict::Unfinished) => {}
            Ok(Verdict::MostlyRows) => self.postpone(state),
        }
        false
    }

    /// Until the table could have enough garbage again.
    fn postpone(&mut self, state: &StreamState) {
        self.postponed_bytes = bytes_from(state, self.snapshot.end_offset)
            + input_bytes(state, &self.snapshot) / GARBAGE_DIVISOR;
    }

    /// Until its snapshot is known, a trimmed table may have any size.
    fn is_large(&self, pass: &Pass<'_>, state: &StreamState) -> bool {
        input_bytes(state, &self.snapshot) > pass.dirty_bytes_min
            || !self.snapshot.covers(state.first_offset)
    }

    fn drops_tombstones(&self, pass: &Pass<'_>) -> bool {
        self.snapshot.tombstones_since() <= pass.settings.tombstones_through
            && !self.has_lagging_reader()
    }

    /// Whether it has yet to read deletes that the next compaction may drop.
    fn has_lagging_reader(&self) -> bool {
        self.reader_offset.is_some_and(|offset| offset < self.snapshot.compacted_since.0)
    }
}

impl Attempt {
    fn repeats(&self, earlier: &Self) -> bool {
        let limits = self.bytes_max.zip(earlier.bytes_max);
        (self.next_offset, self.drops_tombstones) == (earlier.next_offset, earlier.drops_tombstones)
            && limits.is_some_and(|(now, then)| now - now / GROWTH_DIVISOR <= then)
    }
}

/// The bytes after a snapshot that make the next one due.
fn dirty_bytes_max(snapshot: &Snapshot, trim_through: Version) -> u64 {
    let is_busy = snapshot.bytes > BUSY_BYTES_MIN && snapshot.through > trim_through;
    snapshot.bytes * if is_busy { BUSY_FACTOR } else { 1 }
}

#[test]
fn only_a_large_snapshot_that_frees_nothing_yet_delays_the_next() {
    let mebibytes = [(4, 9), (5, 9), (5, 10)].map(|(size, trim_through)| {
        let snapshot = Snapshot { bytes: size << 20, through: Version(10), ..Snapshot::default() };
        dirty_bytes_max(&snapshot, Version(trim_through)) >> 20
    });
    assert_eq!(mebibytes, [4, 40, 5]);
}
