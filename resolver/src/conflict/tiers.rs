//! The runs of one kind, oldest first, and the merges that keep reads cheap.
//!
//! ```text
//! oldest                                              newest
//! [ 1 .......... 16 ][ 17 ... 20 ][ 21 ][ 22 ][ 23 ]         a read that has seen 21 searches the last two
//!                     `--- merge ------'                     older reads search more and trigger merges
//! ```
//!
//! A read searches only the runs with batches that it has not seen, so a recent read searches few. Each
//! lookup earns credit for its run, and two neighbours are merged when the older one's credit covers the cost
//! of the merge. So merging never costs more than the lookups before it, and a run that is never searched is
//! never merged. The exception is small runs of gaps. They are merged at once, so that the number of runs is
//! bounded by the amount written.
//!
//! # Invariants
//! - runs are disjoint and ascend: each one's numbers are above those of the one before
//! - a pair that is being merged stays until its merge is over; a run is in one merge at most
//! - a merged run covers a fixed part of the window at most, which bounds its dead entries
//! - a run is dropped when all its batches have left the window

use std::collections::VecDeque;
use std::sync::Arc;

use super::body::Body;
use super::head::{Encoding, Probe};
use super::keylog::KeyLog;
use super::merge::Merge;
use super::packed::Packed;
use super::run::{Kind, Query, Run};
use super::window::{Seq, Window};

// Tests use small values, so that a few entries reach the code paths for many.

/// The fixed cost of a merge, in entries.
const MERGE_OVERHEAD: usize = if cfg!(test) { 2 } else { 256 };
/// Two runs that together have no more entries are merged at once, if the older is not much larger.
const SMALL_ENTRIES: usize = if cfg!(test) { 6 } else { 4096 };
/// The merge budget that a new run adds, in entries: a fixed part, and a part per entry written.
const BUDGET_MIN: usize = if cfg!(test) { 1 } else { 1024 };
const BUDGET_PER_ENTRY: usize = 2;
/// A merged run covers at most `1 / SPAN_SHARE` of the window's batches, or `SPAN_MIN` if that is more.
const SPAN_SHARE: usize = 5;
const SPAN_MIN: usize = 8;

#[derive(Clone, Debug)]
struct Tier {
    body: Body,
    /// The credit from lookups in this run, in entries.
    paid: usize,
    is_merging: bool,
}

#[derive(Clone, Debug)]
pub(super) struct Tiers {
    kind: Kind,
    tiers: VecDeque<Tier>,
    /// The merges in progress, unordered.
    merges: Vec<Merge>,
    entries: usize,
    memory_bytes: usize,
    /// Entries that may be merged in this batch.
    budget: usize,
    /// The oldest tier that was searched in this batch.
    asked_from: usize,
}

impl Tiers {
    pub(super) const fn new(kind: Kind) -> Self {
        Self {
            kind,
            tiers: VecDeque::new(),
            merges: Vec::new(),
            entries: 0,
            memory_bytes: 0,
            budget: 0,
            asked_from: usize::MAX,
        }
    }

    /// Entries of all runs.
    pub(super) const fn len(&self) -> usize {
        self.entries
    }

    /// The memory of the finished runs and of the merges in progress.
    pub(super) fn memory_bytes(&self) -> usize {
        self.memory_bytes + self.merges.iter().map(Merge::memory_bytes).sum::<usize>()
    }

    #[cfg(test)]
    pub(super) fn runs(&self) -> impl Iterator<Item = &Run> {
        self.tiers.iter().filter_map(|tier| tier.body.run())
    }

    /// All points that were written, older ones first.
    #[cfg(test)]
    pub(super) fn points<'a>(&'a self, log: &'a KeyLog) -> Vec<(&'a [u8], Seq)> {
        assert!(self.kind == Kind::Points, "gaps are no points");
        let points = |tier: &'a Tier| -> Vec<(&'a [u8], Seq)> {
            match &tier.body {
                Body::Packed(packed) => packed.keys(log).map(|key| (key, packed.seq)).collect(),
                Body::Run(run) => run.entries().iter().map(|e| (log.key(e.key), e.seq)).collect(),
            }
        };
        self.tiers.iter().flat_map(points).collect()
    }

    /// The first batch that a run still points to.
    pub(super) fn low(&self) -> Option<Seq> {
        self.tiers.front().map(|tier| tier.body.low())
    }

    /// Whether anything is newer than `seen`.
    pub(super) fn is_newer(&self, seen: Seq) -> bool {
        self.tiers.back().is_some_and(|tier| tier.body.high() > seen)
    }

    /// Searches the runs, newest first, and marks each conflicting read in `met`. A marked read is not
    /// searched again. The queries' heads must use `encoding`, and queries for runs of points must be sorted
    /// by begin key.
    pub(super) fn meet<'a>(
        &mut self,
        log: &KeyLog,
        encoding: &Arc<Encoding>,
        queries: &[Query<'a>],
        met: &mut [bool],
    ) {
        let Some(seen_min) = queries.iter().map(|query| query.seen).min() else { return };
        let mut open: Vec<&Query<'a>> = Vec::with_capacity(queries.len());
        for (place, tier) in self.tiers.iter_mut().enumerate().rev() {
            let high = tier.body.high();
            if high <= seen_min {
                break;
            }
            open.clear();
            open.extend(queries.iter().filter(|q| q.seen < high && !met[q.read as usize]));
            if open.is_empty() {
                continue;
            }
            let met = |read| met[read as usize] = true;
            let known = tier.body.encoding();
            if Arc::ptr_eq(known, encoding) {
                tier.body.meet(self.kind, log, &open, met);
            } else {
                let again: Vec<_> = open.iter().map(|query| re_encode(known, query)).collect();
                tier.body.meet(self.kind, log, &again.iter().collect::<Vec<_>>(), met);
            }
            tier.paid += open.len() * tier.body.entries_per_request();
            self.budget += open.len() * Body::ENTRIES_PER_REQUEST;
            self.asked_from = self.asked_from.min(place);
        }
    }

    /// Appends the points that a batch wrote.
    pub(super) fn push_packed(&mut self, packed: Packed) {
        assert!(self.kind == Kind::Points, "gaps are not in the log in order");
        self.push_body(Body::Packed(packed));
    }

    /// Appends the gaps that a batch wrote.
    pub(super) fn push(&mut self, run: Run, log: &KeyLog, window: &Window) {
        if run.len() == 0 {
            return;
        }
        self.push_body(Body::Run(Box::new(run)));
        while let Some(place) = self.tiers.len().checked_sub(2)
            && self.is_small(place)
            && self.can_merge(place, window)
        {
            let merge = self.begin(place);
            self.step(merge, log, window.dead(), usize::MAX);
        }
    }

    fn push_body(&mut self, body: Body) {
        let last = self.tiers.back().map(|tier| tier.body.high());
        assert!(last.is_none_or(|last| last < body.low()), "{:?} after {last:?}", body.low());
        self.budget += body.len() * BUDGET_PER_ENTRY + BUDGET_MIN;
        self.remember(&body);
        self.tiers.push_back(Tier { body, paid: 0, is_merging: false });
    }

    fn is_small(&self, place: usize) -> bool {
        let (older, newer) = (self.tiers[place].body.len(), self.tiers[place + 1].body.len());
        older + newer <= SMALL_ENTRIES && older <= 2 * newer.max(MERGE_OVERHEAD)
    }

    fn can_merge(&self, place: usize, window: &Window) -> bool {
        let (older, newer) = (&self.tiers[place], &self.tiers[place + 1]);
        let (Some(old), Some(new)) = (older.body.run(), newer.body.run()) else { return false };
        let span = (new.high.0 - old.low.0) as usize;
        !older.is_merging
            && !newer.is_merging
            && Arc::ptr_eq(&old.encoding, &new.encoding)
            && span < (window.len() / SPAN_SHARE).max(SPAN_MIN)
    }

    /// Indexes the unindexed runs that have enough credit, newest first, within the budget.
    fn unpack(&mut self, log: &KeyLog, asked_from: usize) {
        for place in (asked_from..self.tiers.len()).rev() {
            let Tier { body: Body::Packed(packed), paid, .. } = &self.tiers[place] else {
                continue;
            };
            let cost = packed.len();
            if *paid < cost || self.budget < cost {
                continue;
            }
            let run = Body::Run(Box::new(packed.unpack(log)));
            self.budget -= cost;
            self.replace(place, run);
        }
    }

    /// Starts the merges that have enough credit, and continues all merges, smallest first, within the
    /// budget.
    pub(super) fn work(&mut self, log: &KeyLog, window: &Window) {
        let asked_from = core::mem::replace(&mut self.asked_from, usize::MAX);
        self.unpack(log, asked_from);
        for place in asked_from..self.tiers.len().saturating_sub(1) {
            let (older, newer) = (&self.tiers[place], &self.tiers[place + 1]);
            let cost = older.body.len() + newer.body.len() + MERGE_OVERHEAD;
            if older.paid >= cost && self.can_merge(place, window) {
                let merge = self.begin(place);
                self.merges.push(merge);
            }
        }
        let mut budget = core::mem::take(&mut self.budget);
        self.merges.sort_by_key(Merge::left);
        for merge in core::mem::take(&mut self.merges) {
            let left = merge.left();
            if budget == 0 {
                self.merges.push(merge);
                continue;
            }
            let steps = left.min(budget);
            self.step(merge, log, window.dead(), steps);
            budget -= steps;
        }
    }

    fn begin(&mut self, place: usize) -> Merge {
        self.tiers[place].is_merging = true;
        self.tiers[place + 1].is_merging = true;
        let (older, newer) = self.pair(place);
        Merge::new(self.kind, older, newer)
    }

    /// The runs of two neighbours that are being merged.
    fn pair(&self, place: usize) -> (&Run, &Run) {
        let (older, newer) = (&self.tiers[place], &self.tiers[place + 1]);
        assert!(older.is_merging && newer.is_merging, "a merge without its runs at {place}");
        older.body.run().zip(newer.body.run()).expect("what is packed is not merged")
    }

    /// Continues a merge. A finished merge replaces its two runs; an unfinished one is kept for later.
    fn step(&mut self, mut merge: Merge, log: &KeyLog, dead: Seq, budget: usize) {
        let place = self.tiers.partition_point(|tier| tier.body.low() < merge.low());
        let (older, newer) = self.pair(place);
        merge.step(older, newer, log, dead, budget);
        if merge.left() > 0 {
            self.merges.push(merge);
            return;
        }
        let gone = self.tiers.remove(place + 1).expect("the newer run is there");
        self.forget(&gone.body);
        self.replace(place, Body::Run(Box::new(merge.finish())));
    }

    /// Replaces a tier's body, and resets its credit.
    fn replace(&mut self, place: usize, body: Body) {
        self.remember(&body);
        let tier = Tier { body, paid: 0, is_merging: false };
        let gone = core::mem::replace(&mut self.tiers[place], tier);
        self.forget(&gone.body);
    }

    fn remember(&mut self, body: &Body) {
        self.entries += body.len();
        self.memory_bytes += body.memory_bytes();
    }

    fn forget(&mut self, body: &Body) {
        self.entries -= body.len();
        self.memory_bytes -= body.memory_bytes();
    }

    /// Drops runs that left the window, up to `runs_max` of them.
    pub(super) fn expire(&mut self, dead: Seq, runs_max: usize) {
        for _ in 0..runs_max {
            let Some(tier) = self.tiers.pop_front_if(|tier| tier.body.high() <= dead) else {
                return;
            };
            if tier.is_merging {
                self.merges.retain(|merge| merge.low() != tier.body.low());
                let newer = self.tiers.front_mut().expect("a merge has a newer run");
                newer.is_merging = false;
            }
            self.forget(&tier.body);
        }
    }

    /// Subtracts `by` from the batch numbers. Merges in progress are abandoned, and may start again.
    pub(super) fn renumber(&mut self, by: u32) {
        self.merges.clear();
        for tier in &mut self.tiers {
            tier.is_merging = false;
            match &mut tier.body {
                Body::Packed(packed) => packed.renumber(by),
                Body::Run(run) => run.renumber(by),
            }
        }
    }

    pub(super) fn check(&self, log: &KeyLog, window: &Window) {
        let (mut before, mut merging) = (Seq::NONE, 0);
        for tier in &self.tiers {
            assert!(before < tier.body.low(), "{:?} is not above {before:?}", tier.body.low());
            before = tier.body.high();
            merging += usize::from(tier.is_merging);
            match &tier.body {
                Body::Packed(packed) => packed.check(log),
                Body::Run(run) => run.check(self.kind, log, window.dead()),
            }
        }
        assert!(before <= window.newest(), "a run up to {before:?} of {:?}", window.newest());
        assert_eq!(merging, 2 * self.merges.len(), "runs in merges");
        let entries: usize = self.tiers.iter().map(|tier| tier.body.len()).sum();
        assert_eq!(entries, self.entries, "entries of the runs");
        let bytes: usize = self.tiers.iter().map(|tier| tier.body.memory_bytes()).sum();
        assert_eq!(bytes, self.memory_bytes, "bytes of the runs");
    }
}

/// The query with the heads of another encoding.
fn re_encode<'a>(encoding: &Encoding, query: &Query<'a>) -> Query<'a> {
    let probe = |probe: Probe<'a>| encoding.probe(probe.key);
    Query { begin: probe(query.begin), end: query.end.map(probe), ..*query }
}
