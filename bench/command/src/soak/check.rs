//! What consumers were given against what writers were told. Knows numbers only.
//!
//! ```text
//!  value: [writer u64][sequence u64][padding]      each writer counts 0, 1, 2 .. in each stream
//!
//!  sequence = next   goes on
//!  sequence > next   those between are missing until they come (out of order), or are lost
//!  sequence < next   one that was missing: out of order; any other: doubled
//! ```
//!
//! What is remembered is one number for each writer and stream, and what is missing: that is limited.

use std::collections::{BTreeMap, BTreeSet};

use common::StreamId;

/// Missing records that are remembered one by one; more are counted as lost at once.
const MISSING_MAX: usize = 10_000;
/// The writer of the records that end a run.
pub(super) const END: u64 = u64::MAX;

/// Whose records, and where.
pub(super) type Series = (StreamId, u64);

/// Of each series, how many records were acknowledged: all below.
pub(super) type Told = BTreeMap<Series, u64>;

/// A record as it was delivered.
#[derive(Clone, Copy)]
pub(super) struct Found {
    pub(super) stream: StreamId,
    pub(super) offset: u64,
    /// Version and place in the batch.
    pub(super) position: (u64, u16),
    pub(super) writer: u64,
    pub(super) sequence: u64,
}

/// What is wrong; nothing, when all are 0.
#[derive(Clone, Copy, Default, PartialEq, Eq, Debug)]
pub(super) struct Verdict {
    pub(super) lost: u64,
    pub(super) doubled: u64,
    pub(super) out_of_order: u64,
}

impl Verdict {
    pub(super) const fn add(&mut self, other: Self) {
        self.lost += other.lost;
        self.doubled += other.doubled;
        self.out_of_order += other.out_of_order;
    }
}

/// One consumer's account.
#[derive(Default)]
pub(super) struct Checker {
    pub(super) delivered: u64,
    offsets: BTreeMap<StreamId, u64>,
    last: Option<(u64, u16)>,
    next: BTreeMap<Series, u64>,
    missing: BTreeSet<(Series, u64)>,
    verdict: Verdict,
}

impl Checker {
    /// The next offset of a stream.
    pub(super) fn offset(&self, stream: StreamId) -> u64 {
        self.offsets.get(&stream).copied().unwrap_or(0)
    }

    /// Takes a record in, in the order of delivery.
    pub(super) fn record(&mut self, found: Found) {
        let Found { stream, offset, position, writer, sequence } = found;
        self.delivered += 1;
        let expected = self.offsets.entry(stream).or_default();
        let goes_on = offset == *expected && self.last.is_none_or(|last| last <= position);
        self.verdict.out_of_order += u64::from(!goes_on);
        *expected = offset + 1;
        self.last = Some(position);
        if writer == END {
            return;
        }
        let series = (stream, writer);
        let next = self.next.entry(series).or_default();
        if sequence < *next {
            let is_late = self.missing.remove(&(series, sequence));
            self.verdict.out_of_order += u64::from(is_late);
            self.verdict.doubled += u64::from(!is_late);
            return;
        }
        let skipped = *next..sequence;
        *next = sequence + 1;
        let room = (MISSING_MAX - self.missing.len()) as u64;
        let kept = skipped.start + (skipped.end - skipped.start).min(room);
        self.missing.extend((skipped.start..kept).map(|sequence| (series, sequence)));
        self.verdict.lost += skipped.end - kept;
    }

    /// Judges at the end: of these streams, everything that writers were told must have come.
    pub(super) fn judge(&self, streams: &[StreamId], told: &Told) -> Verdict {
        let mut verdict = self.verdict;
        verdict.lost += self.missing.len() as u64;
        for (series, acknowledged) in told.iter().filter(|((of, _), _)| streams.contains(of)) {
            let next = self.next.get(series).copied().unwrap_or(0);
            verdict.lost += acknowledged.saturating_sub(next);
        }
        verdict
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const STREAM: StreamId = StreamId(16);

    /// What one consumer makes of these (offset, sequence) of one writer who was told of `told` records.
    fn judged(found: &[(u64, u64)], told: u64) -> Verdict {
        let mut checker = Checker::default();
        for (offset, sequence) in found.iter().copied() {
            let position = (100 + offset, 0);
            checker.record(Found { stream: STREAM, offset, position, writer: 1, sequence });
        }
        checker.judge(&[STREAM], &Told::from([((STREAM, 1), told), ((StreamId(17), 1), 9)]))
    }

    #[test]
    fn a_good_history_passes_and_what_was_not_acknowledged_may_be_there() {
        assert_eq!(judged(&[(0, 0), (1, 1), (2, 2)], 2), Verdict::default());
    }

    #[test]
    fn each_fault_is_counted_as_what_it_is() {
        let lost = |lost| Verdict { lost, ..Verdict::default() };
        assert_eq!(judged(&[(0, 0), (1, 2)], 3), lost(1), "in between");
        assert_eq!(judged(&[(0, 0)], 3), lost(2), "at the end");
        let doubled = Verdict { doubled: 1, ..Verdict::default() };
        assert_eq!(judged(&[(0, 0), (1, 1), (2, 1)], 2), doubled);
        let out_of_order = Verdict { out_of_order: 1, ..Verdict::default() };
        assert_eq!(judged(&[(0, 1), (1, 0), (2, 2)], 3), out_of_order, "came later");
        assert_eq!(judged(&[(0, 0), (2, 1)], 2), out_of_order, "a gap of offsets");
    }

    #[test]
    fn what_is_missing_is_limited_and_counted_all_the_same() {
        let many = MISSING_MAX as u64 * 3;
        assert_eq!(judged(&[(0, many)], many + 1).lost, many);
    }
}
