//! The conflict rules, applied to batches in version order.
//!
//! Each record names the batch before it, so a missing batch is always noticed. A verdict counts as
//! confirmed only if no write in a gap could change it.

use crate::window::Window;
use crate::{
    Batch, Error, Expected, GapReason, Mismatch, Overlap, Position, Report, Transaction, Verdict,
};

/// Checks the verdicts of a range of versions. It keeps only the writes of the conflict window.
#[derive(Debug, Default)]
pub struct Verifier {
    report: Report,
    committed: Window,
    /// Writes of transactions that were aborted with their lane. A single resolver is not told of that.
    lane_aborted: Window,
    /// Every version through this one was checked or is in a gap.
    covered: u64,
    /// The version of the last record.
    last_record: u64,
    /// All writes above this version are in the windows.
    complete_after: u64,
    /// The recovery version of the last counted batch.
    epoch: Option<u64>,
}

/// An aborted transaction and the writes that aborted it.
#[derive(Clone, Copy, Debug)]
#[non_exhaustive]
pub struct Conflict<'a> {
    /// Where it was decided.
    pub position: Position,
    /// The transaction.
    pub transaction: &'a Transaction<'a>,
    /// For each read range that conflicts, the latest write to it. Never empty.
    pub overlaps: &'a [Overlap<'a>],
    /// Whether none of the writers committed; see [`Report::false_conflicts`].
    pub is_false: bool,
}

impl Verifier {
    /// Examines the versions above `after`, through `through`. To check the first of them, it also needs the
    /// batches of the conflict window before.
    #[must_use]
    pub fn new(after: u64, through: u64) -> Self {
        Self { report: Report { after, through, ..Report::default() }, ..Self::default() }
    }

    /// Notes that the records through `version` are trimmed.
    pub fn skip_trimmed(&mut self, version: u64) {
        self.skip(version, GapReason::Trimmed);
    }

    /// Checks the next batch. One beyond the examined versions only shows whether batches are missing.
    ///
    /// # Errors
    /// If the batch does not come after the last one.
    pub fn check(
        &mut self,
        batch: &Batch<'_>,
        mut on_conflict: impl FnMut(Conflict<'_>),
    ) -> Result<(), Error> {
        let Batch { version, previous, recovery_version, .. } = *batch;
        if previous < self.last_record {
            return Err(Error::Invalid { version, what: "it skips the record before it" });
        }
        let is_same_epoch = previous > recovery_version;
        let reason = if is_same_epoch { GapReason::AuditDiffers } else { GapReason::AuditOff };
        self.skip(previous, reason);
        (self.covered, self.last_record) = (version, version);
        if version > self.report.through {
            return Ok(());
        }
        let oldest = version.saturating_sub(batch.window).max(recovery_version);
        self.committed.evict_through(oldest);
        self.lane_aborted.evict_through(oldest);
        self.complete_after = self.complete_after.max(oldest);
        let is_examined = version > self.report.after;
        for (transaction, index) in batch.transactions.iter().zip(0..=u16::MAX) {
            let position = Position { version, index };
            if is_examined {
                self.judge(batch, oldest, position, transaction, &mut on_conflict);
            }
            // What really happened counts from here on, so that one wrong verdict is one mismatch.
            match transaction.verdict {
                Verdict::Committed => self.committed.insert(position, &transaction.writes),
                Verdict::LaneBroken if batch.resolvers == 1 => {
                    self.lane_aborted.insert(position, &transaction.writes);
                }
                _ => {}
            }
        }
        if batch.omitted > 0 {
            self.complete_after = version;
        }
        if is_examined {
            self.count(batch);
        }
        Ok(())
    }

    /// The result, once every record of the examined versions was checked.
    #[must_use]
    pub fn finish(mut self) -> Report {
        self.skip(self.report.through, GapReason::AuditOff);
        let complete = self.report.gaps.is_empty() && self.report.unchecked == 0;
        Report { complete, ..self.report }
    }

    fn skip(&mut self, through: u64, reason: GapReason) {
        if through > self.covered {
            self.report.add_gap(self.covered, through, reason);
            self.covered = through;
            self.complete_after = self.complete_after.max(through);
        }
    }

    fn judge(
        &mut self,
        batch: &Batch<'_>,
        oldest: u64,
        position: Position,
        transaction: &Transaction<'_>,
        on_conflict: &mut impl FnMut(Conflict<'_>),
    ) {
        let Transaction { verdict, read_version, is_in_lane, ref reads, .. } = *transaction;
        let mut overlaps = Vec::new();
        let expected = if reads.is_empty() {
            Expected::Committed
        } else if read_version >= position.version {
            Expected::FutureVersion
        } else if read_version < oldest {
            Expected::TooOld
        } else {
            overlaps = self.committed.overlaps(reads, read_version);
            match (overlaps.is_empty(), read_version >= self.complete_after) {
                (false, _) => Expected::Conflict,
                (true, true) => Expected::Committed,
                (true, false) => Expected::CommittedOrConflict,
            }
        };
        let winner = overlaps.iter().map(|overlap| overlap.writer).max();
        if (verdict, expected) == (Verdict::Conflict, Expected::Committed) {
            overlaps = self.lane_aborted.overlaps(reads, read_version);
        }
        let conflict = |is_false| Conflict { position, transaction, overlaps: &overlaps, is_false };
        let report = &mut self.report;
        match (verdict, expected) {
            (Verdict::Committed, Expected::Committed) => report.committed += 1,
            (Verdict::Conflict, Expected::Conflict) => {
                report.conflicts += 1;
                on_conflict(conflict(false));
            }
            (Verdict::Conflict, Expected::Committed) if !overlaps.is_empty() => {
                report.false_conflicts += 1;
                on_conflict(conflict(true));
            }
            (Verdict::TooOld, Expected::TooOld) => report.too_old += 1,
            (Verdict::FutureVersion, Expected::FutureVersion) => report.refused += 1,
            (Verdict::LaneBroken, Expected::Committed) if is_in_lane => report.refused += 1,
            (Verdict::LaneBroken, Expected::CommittedOrConflict) if is_in_lane => {
                report.unchecked += 1;
            }
            (Verdict::Committed | Verdict::Conflict, Expected::CommittedOrConflict) => {
                report.unchecked += 1;
            }
            (recorded, _) => report.add_mismatch(Mismatch {
                position,
                read_version,
                node: batch.node,
                recorded,
                expected,
                winner,
            }),
        }
    }

    fn count(&mut self, batch: &Batch<'_>) {
        let report = &mut self.report;
        let epoch = Some(batch.recovery_version);
        report.epochs += u64::from(core::mem::replace(&mut self.epoch, epoch) != epoch);
        report.batches += 1;
        report.transactions += batch.transactions.len() as u64 + u64::from(batch.omitted);
        report.unchecked += u64::from(batch.omitted);
        if batch.omitted > 0 {
            let reason = if batch.is_disk_full { GapReason::DiskFull } else { GapReason::TooLarge };
            report.add_gap(batch.previous, batch.version, reason);
        }
        let writes = self.committed.len() + self.lane_aborted.len();
        report.window_writes_max = report.window_writes_max.max(writes as u64);
    }
}
