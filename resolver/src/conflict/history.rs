//! Checks the reads of a batch against the writes of earlier batches.
//!
//! ```text
//! point reads   the hash table clears nearly all; the rest are compared with keys, a group at a time
//! range reads   search the runs of points and of gaps that have batches after their read version
//! point reads   search such runs of gaps too, if there are any
//! ```
//!
//! All reads are checked before the first verdict, so the lookups are independent and their cache misses
//! overlap.

use core::ops::Range;

use super::ConflictSet;
use super::batch::{Layout, Span};
use super::keylog::KeyRef;
use super::points::Walk;
use super::run::Query;
use super::scratch::emptied;

/// Transactions whose lookups are issued together.
const GROUP: usize = 16;

/// A point read that the hash table could not clear.
#[derive(Clone, Copy, Debug)]
pub(super) struct OpenRead {
    read: u32,
    /// Its transaction's index in the group.
    transaction: u32,
    walk: Walk,
    /// The written key to compare with next.
    key: KeyRef,
}

/// Whether a transaction needs further checks. One conflicting read is enough, except with
/// `report_conflicts`.
fn is_open(span: &Span, met: &[bool]) -> bool {
    !span.is_too_old && (span.report_conflicts || !span.is_refused(met))
}

impl ConflictSet {
    /// For each access, whether it is a read that conflicts with an earlier batch. Without
    /// `report_conflicts`, a transaction's other reads may stay unmarked after the first conflict.
    pub(super) fn meet_history(&mut self, layout: &Layout<'_>) -> Vec<bool> {
        let mut met = core::mem::take(&mut self.scratch.met);
        met.clear();
        met.resize(layout.accesses.len(), false);
        let mut queries: Vec<Query<'_>> = emptied(core::mem::take(&mut self.scratch.queries));
        if layout.read_points > 0 {
            self.meet_points(layout, &mut met, &mut queries);
            queries.sort_unstable_by(|one, two| one.begin.cmp(&two.begin));
            self.point_runs.meet(&self.log, &self.encoding, &queries, &mut met);
            queries.clear();
        }
        if layout.reads_ranges {
            layout.range_queries(&mut queries);
            self.gap_runs.meet(&self.log, &self.encoding, &queries, &mut met);
            self.point_runs.meet(&self.log, &self.encoding, &queries, &mut met);
            queries.clear();
        }
        if layout.read_points > 0 && self.gap_runs.is_newer(self.window.dead()) {
            let asks = |span: &Span| self.gap_runs.is_newer(span.seen) && is_open(span, &met);
            layout.point_queries(asks, &mut queries);
            self.gap_runs.meet(&self.log, &self.encoding, &queries, &mut met);
        }
        self.scratch.queries = emptied(queries);
        met
    }

    /// Looks up the point reads in the hash table, a group of transactions at a time. The first pass follows
    /// up one read of each transaction, which is enough to refuse it when keys are hot. The second does the
    /// rest.
    fn meet_points<'a>(
        &mut self,
        layout: &Layout<'a>,
        met: &mut [bool],
        runs: &mut Vec<Query<'a>>,
    ) {
        let mut open = core::mem::take(&mut self.scratch.open);
        for spans in layout.spans.chunks(GROUP) {
            let reads = |span: &Span| span.reads as usize..span.reads_end as usize;
            let accesses = spans.iter().flat_map(|span| &layout.accesses[reads(span)]);
            // Prefetch all the slots, so that their cache misses overlap.
            let lines = accesses.map(|access| self.points.touch(access.hash));
            core::hint::black_box(lines.fold(0, |sum, line| sum ^ line));
            let mut left = [const { 0..0 }; GROUP];
            for (left, span) in left.iter_mut().zip(spans) {
                *left = span.reads..span.reads_end;
            }
            for reads_max in [1, usize::MAX] {
                self.open_reads(layout, (spans, &mut left), reads_max, &mut open);
                self.walk_reads(layout, (spans, &mut left), &mut open, met, runs);
            }
        }
        self.scratch.open = open;
    }

    /// Compares the open reads with written keys, one key each per round, until each has found a match or has
    /// no more candidates. Empties `left` for a refused transaction that needs no report.
    fn walk_reads<'a>(
        &self,
        layout: &Layout<'a>,
        (spans, left): (&[Span], &mut [Range<u32>; GROUP]),
        open: &mut Vec<OpenRead>,
        met: &mut [bool],
        runs: &mut Vec<Query<'a>>,
    ) {
        let mut is_refused = [false; GROUP];
        while !open.is_empty() {
            let lines = open.iter().map(|read| self.log.touch(read.key));
            core::hint::black_box(lines.fold(0, |sum, line| sum ^ line));
            open.retain_mut(|OpenRead { read, transaction, walk, key }| {
                let transaction = *transaction as usize;
                if is_refused[transaction] {
                    return false;
                }
                let access = &layout.accesses[*read as usize];
                let span = &spans[transaction];
                let (link, written) = self.log.entry(*key);
                if written == access.key {
                    met[*read as usize] = true;
                    if !span.report_conflicts {
                        is_refused[transaction] = true;
                        left[transaction] = 0..0;
                    }
                    return false;
                }
                if !walk.go_on(link) {
                    let begin = self.encoding.probe(access.key);
                    runs.push(Query { begin, end: None, seen: span.seen, read: *read });
                    return false;
                }
                self.points.next_key(walk).inspect(|next| *key = *next).is_some()
            });
        }
    }

    /// Of the reads that each transaction has `left`, opens up to `reads_max` that the table does not clear.
    fn open_reads(
        &self,
        layout: &Layout<'_>,
        (spans, left): (&[Span], &mut [Range<u32>; GROUP]),
        reads_max: usize,
        open: &mut Vec<OpenRead>,
    ) {
        for ((transaction, span), left) in (0..).zip(spans).zip(left) {
            if Range::is_empty(left) {
                continue;
            }
            let seen = self.points.seen(span.seen);
            let fresh = self.points.fresh(seen);
            let opened_before = open.len();
            let reads = core::mem::take(left);
            let accesses = &layout.accesses[reads.start as usize..reads.end as usize];
            for (read, access) in reads.clone().zip(accesses) {
                if access.is_point() && fresh.may_hold(access.hash) {
                    let mut walk = self.points.walk(access.hash, seen);
                    if let Some(key) = self.points.next_key(&mut walk) {
                        open.push(OpenRead { read, transaction, walk, key });
                        if open.len() - opened_before == reads_max {
                            *left = read + 1..reads.end;
                            break;
                        }
                    }
                }
            }
        }
    }
}
