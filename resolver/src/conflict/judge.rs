//! Decides the transactions of a batch, one after the other.
//!
//! Conflicts with earlier batches are known before this stage. It checks each read against the points and
//! ranges that the batch's committed transactions have written so far. A range read uses a bitmap of the
//! positions that those writes fill in the batch's sorted keys.

use common::message::Verdict;

use super::batch::{Layout, Span, Target};
use super::bits::Bits;
use super::own::{Buffers, OwnGaps, OwnPoints};
use super::{Decided, Touch};

/// Everything that the verdicts depend on.
pub(super) struct Judge<'s, 'a> {
    layout: &'s mut Layout<'a>,
    /// For each read, whether it conflicts with an earlier batch.
    met: &'s [bool],
    points: OwnPoints<'a>,
    gaps: OwnGaps<'a>,
    filled: Bits,
    has_written: bool,
}

impl<'s, 'a> Judge<'s, 'a> {
    pub(super) fn new(layout: &'s mut Layout<'a>, met: &'s [bool], buffers: Buffers) -> Self {
        let reads = layout.spans.last().map_or(0, |span| span.reads_end as usize);
        assert!(reads <= met.len(), "history was asked for {} of {reads} reads", met.len());
        let mut filled = Bits::default();
        if layout.reads_ranges {
            filled.reset(layout.items.len());
        }
        let points = OwnPoints::new(buffers, layout.written_points);
        let gaps = OwnGaps::new(layout);
        Self { layout, met, points, gaps, filled, has_written: false }
    }

    /// Whether anything was written, and the buffers.
    pub(super) fn finish(self) -> (bool, Buffers) {
        (self.has_written, self.points.into_buffers())
    }

    pub(super) fn decide(&mut self) -> Decided {
        let count = self.layout.spans.len();
        let mut decided = Decided { verdicts: Vec::with_capacity(count), ..Decided::default() };
        for index in 0..count {
            let (verdict, met_batch) = self.decide_one(self.layout.spans[index]);
            decided.in_batch_conflicts += usize::from(met_batch);
            decided.verdicts.push(verdict);
        }
        decided
    }

    /// Reports what each transaction's reads overlap, and records its writes regardless.
    pub(super) fn touch(&mut self) -> Vec<Touch> {
        (0..self.layout.spans.len()).map(|index| self.touch_one(self.layout.spans[index])).collect()
    }

    fn touch_one(&mut self, span: Span) -> Touch {
        assert!(!span.is_too_old, "nothing that is touched is too old");
        let mut reads = span.reads as usize..span.reads_end as usize;
        let touch = if reads.clone().any(|id| self.meets_batch(id)) {
            Touch::Batch
        } else if reads.any(|id| self.met[id]) {
            Touch::Earlier
        } else {
            Touch::Nothing
        };
        (span.writes..span.writes_end).for_each(|id| self.write(id as usize));
        touch
    }

    /// The verdict, and whether it is a conflict with this batch alone. A transaction that conflicts with
    /// history is checked against the batch only for `report_conflicts`.
    fn decide_one(&mut self, span: Span) -> (Verdict, bool) {
        if span.is_too_old {
            return (Verdict::TooOld, false);
        }
        let reads = span.reads as usize..span.reads_end as usize;
        let met_history = span.is_refused(self.met);
        let met_batch = !met_history && reads.clone().any(|id| self.meets_batch(id));
        if !met_history && !met_batch {
            (span.writes..span.writes_end).for_each(|id| self.write(id as usize));
            return (Verdict::Committed, false);
        }
        let mut ranges = Vec::new();
        if span.report_conflicts {
            let all = (0..).zip(reads).filter(|(_, id)| self.met[*id] || self.meets_batch(*id));
            ranges.extend(all.map(|(index, _)| index));
        }
        (Verdict::Conflict { ranges }, met_batch)
    }

    /// Whether this batch has so far written a key that an access reads.
    fn meets_batch(&self, id: usize) -> bool {
        let access = &self.layout.accesses[id];
        match access.target() {
            Target::Nothing => false,
            Target::Range(range) => {
                let range = &self.layout.ranges[range];
                self.filled.any(range.begin_at as usize, range.end_at as usize)
            }
            Target::Point => {
                self.points.holds(access.hash, access.key, self.layout)
                    || self.gaps.holds(access.probe())
            }
        }
    }

    fn write(&mut self, id: usize) {
        let (target, at) =
            (self.layout.accesses[id].target(), self.layout.accesses[id].at as usize);
        let (begin, end) = match target {
            Target::Nothing => return,
            Target::Point => {
                self.layout.accesses[id].is_written = self.points.write(id, self.layout);
                (at, at + 1)
            }
            Target::Range(range) => {
                self.gaps.fill(range);
                let range = &mut self.layout.ranges[range];
                range.is_committed = true;
                (range.begin_at as usize, range.end_at as usize)
            }
        };
        if self.layout.reads_ranges {
            self.filled.set(begin, end);
        }
        self.has_written = true;
    }
}
