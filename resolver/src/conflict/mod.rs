//! The conflict set: for every key, the newest version that wrote it, as far back as the window reaches.
//!
//! The resolver role passes it every batch of the chain once, in chain order (I1, I2), and advances the
//! window. The set sends no messages and reads no clock.
//!
//! # Rules
//!
//! A batch has one version; its transactions are decided one after the other. For each, in this order:
//!
//! 1. **Too old** iff it has at least one read range and its read version is below [`ConflictSet::oldest`]
//!    (equal is fine). The window is the one that holds when the batch is decided. An *empty* read range
//!    counts as a read range here: its sender claims to have read at that version.
//! 2. **Conflict** iff one of its read ranges shares a key with a write range
//!    - of an earlier batch whose version is above the read version (equal is fine), or
//!    - of an earlier transaction of this batch that was decided *committed*, whatever the read version,
//!      even one at or above the batch's version.
//! 3. **Committed** otherwise, and only then do its writes count for later transactions.
//!
//! So a transaction never conflicts with itself, and two blind writers of one key both commit. A blind write
//! is never too old and never conflicts. A read-only transaction adds nothing to the set.
//!
//! Ranges are half-open, so adjacent ones do not overlap. A range with `begin >= end` is empty: as a read it
//! never conflicts, as a write it writes nothing. The empty key is a key like any other. A point counts the
//! same as `[k, k ++ 0x00)` spelt out.
//!
//! With `report_conflicts` a conflict names *all* read ranges that conflict, ascending; without it none.
//!
//! A caller that cannot decide a batch at once can use the two halves of a decision. [`ConflictSet::look`]
//! checks reads against earlier batches and records no writes. [`ConflictSet::touch`] records all writes,
//! even those of conflicting transactions, and reports what the reads overlap.
//!
//! # Data structures
//!
//! A *point* is a single key. *History* is the writes of earlier batches. A read has *seen* the batches at or
//! below its read version, and *meets* a write if it overlaps one that it has not seen. A batch is *dead*
//! once it has left the window.
//!
//! ```text
//!                                oldest ... newest
//!   range reads  search  points [run][run]..........    |  points, by hash     [ table ]
//!   all reads    search  gaps   [run][run][run]         |                       | |  |
//!                                `--- keys ---> log  | a c k | b c | a d k p | <'-'--'
//! ```
//!
//! - `window` numbers the batches that wrote something. The other parts store these numbers instead of
//!   versions.
//! - `keylog` stores the written keys batch by batch, with each batch's points in key order. So a key's
//!   position in this log gives its age.
//! - `points` maps the hash of a key to its latest position in the log. A read compares that position with
//!   the end of the last batch that it has seen.
//! - `packed` and `run` hold the writes of one batch or of consecutive batches, sorted and immutable; `body`
//!   wraps either. Runs of *points* serve range reads. Runs of *gaps* hold written ranges as a step function.
//!   A read searches only the runs with batches that it has not seen.
//! - `tiers` and `merge` merge neighbouring runs once lookups in them have cost as much as the merge.
//! - `head` encodes a key as eight order-preserving bytes. Ties are broken by the full keys in `keylog`.
//!
//! A batch passes through `batch` (flattened, with its ranges sorted), `history` (conflicts with earlier
//! batches), `judge` with `own` and `bits` (conflicts within the batch, and the verdicts) and `publish`
//! (recording the writes).
//!
//! Eviction does not search for dead writes. Every read that is not too old has seen them, so they cause no
//! conflict. Runs, log chunks and hash tables are dropped whole.
//!
//! # Invariants (asserted by [`ConflictSet::check`])
//!
//! - `oldest <= newest`; the batches of the window are above `oldest` and at or below `newest`
//! - a write in the window is never dropped, only superseded by a later write of the same key (I5)
//! - a key that a run or a read in the window can reach is in the log
//! - [`ConflictSet::evict`] and merging change memory use, but no verdict

mod batch;
mod bits;
mod body;
mod hash;
mod head;
mod history;
mod judge;
mod keylog;
mod merge;
pub mod model;
mod own;
mod packed;
mod points;
mod publish;
mod run;
mod scale;
mod scratch;
mod sort;
#[cfg(test)]
mod tests;
mod tiers;
mod window;

use std::sync::Arc;

use common::message::Verdict;
use common::{Ranges, Version};

use batch::{Layout, Span};
use head::Encoding;
use judge::Judge;
use keylog::KeyLog;
use points::Points;
use run::Kind;
use scratch::Scratch;
use tiers::Tiers;
use window::{Seq, Window};

/// The most transactions in a batch, because an index in the batch is a `u16`.
pub const BATCH_TRANSACTIONS_MAX: usize = 65_535;

/// The base number of dead runs, and of dead chunks, that one eviction may drop.
const RUNS_PER_EVICTION: usize = 4;
const CHUNKS_PER_EVICTION: usize = 64;
/// The fewest batches between two changes of the encoding.
const ENCODING_BATCHES_MIN: u32 = 16;
/// The fewest keys in a batch from which a new encoding is learned.
const LEARN_KEYS_MIN: usize = 8;

/// What the conflict set needs to know of a transaction.
#[derive(Clone, Copy, Debug)]
pub struct Candidate<'a> {
    /// The snapshot of its reads, inclusive: it saw writes at this version.
    pub read_version: Version,
    /// Its read ranges.
    pub reads: &'a Ranges,
    /// Its write ranges.
    pub writes: &'a Ranges,
    /// Whether a conflict names the read ranges.
    pub report_conflicts: bool,
}

/// The verdicts for a batch.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[must_use]
pub struct Decided {
    /// One for each transaction, in order.
    pub verdicts: Vec<Verdict>,
    /// The number of transactions that conflict only with this batch. Those that also conflict with an
    /// earlier batch are not counted.
    pub in_batch_conflicts: usize,
}

/// What the reads of a transaction overlap, as found by [`ConflictSet::touch`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
#[must_use]
pub enum Touch {
    /// No write after the read version.
    Nothing,
    /// Writes of earlier batches.
    Earlier,
    /// Writes of earlier transactions of this batch, and perhaps of earlier batches.
    Batch,
}

/// The newest write of every key, in a window of versions.
#[derive(Clone, Debug)]
pub struct ConflictSet {
    /// Read versions below it are too old.
    oldest: Version,
    /// The last batch, or `oldest` where that is higher: the next batch must be above it.
    newest: Version,
    window: Window,
    log: KeyLog,
    points: Points,
    point_runs: Tiers,
    gap_runs: Tiers,
    encoding: Arc<Encoding>,
    /// Batches since the encoding was learned.
    encoding_batches: u32,
    scratch: Scratch,
}

impl ConflictSet {
    /// An empty set whose window begins at `oldest`: reads below it are too old, and the first batch must be
    /// above it. Whatever was written at or below `oldest` is forgotten.
    #[must_use]
    pub fn new(oldest: Version) -> Self {
        let log = KeyLog::new();
        Self {
            oldest,
            newest: oldest,
            window: Window::new(),
            points: Points::new(log.end()),
            log,
            point_runs: Tiers::new(Kind::Points),
            gap_runs: Tiers::new(Kind::Gaps),
            encoding: Arc::new(Encoding::default()),
            encoding_batches: ENCODING_BATCHES_MIN,
            scratch: Scratch::default(),
        }
    }

    /// The oldest read version that is not too old, inclusive. Nothing written at or below it matters.
    #[must_use]
    pub const fn oldest(&self) -> Version {
        self.oldest
    }

    /// The last batch, or [`ConflictSet::oldest`] where that is higher: the next batch must be above it.
    #[must_use]
    pub const fn newest(&self) -> Version {
        self.newest
    }

    /// The number of entries: points written in the window, once for each batch that wrote them, plus the
    /// stored boundaries of written ranges.
    #[must_use]
    pub fn len(&self) -> usize {
        self.points.len() + self.gap_runs.len()
    }

    /// Whether the set has no entries.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// The set's approximate memory use.
    #[must_use]
    pub fn memory_bytes(&self) -> usize {
        self.points.memory_bytes()
            + self.point_runs.memory_bytes()
            + self.gap_runs.memory_bytes()
            + self.log.memory_bytes()
            + self.window.memory_bytes()
    }

    /// Decides a batch and records the committed writes, in one step (I2).
    ///
    /// `version` must be above every earlier batch and above [`ConflictSet::oldest`].
    pub fn decide(&mut self, version: Version, batch: &[Candidate<'_>]) -> Decided {
        self.begin(version);
        self.run(version, batch, false, |judge| judge.decide())
    }

    /// The verdicts from checking a batch's reads against earlier batches only. No writes are recorded, and
    /// `version` need only be above the read versions.
    pub fn look(&mut self, version: Version, batch: &[Candidate<'_>]) -> Vec<Verdict> {
        let nothing = Ranges::default();
        let reads: Vec<Candidate<'_>> =
            batch.iter().map(|candidate| Candidate { writes: &nothing, ..*candidate }).collect();
        self.run(version, &reads, false, |judge| judge.decide()).verdicts
    }

    /// Records all writes of a batch, even of conflicting transactions, and reports what each transaction's
    /// reads overlap. No read is too old.
    pub fn touch(&mut self, version: Version, batch: &[Candidate<'_>]) -> Vec<Touch> {
        self.begin(version);
        let oldest = self.oldest;
        let raised: Vec<Candidate<'_>> = batch
            .iter()
            .map(|candidate| Candidate {
                read_version: candidate.read_version.max(oldest),
                ..*candidate
            })
            .collect();
        self.run(version, &raised, true, |judge| judge.touch())
    }

    /// Starts a batch whose writes will be recorded.
    fn begin(&mut self, version: Version) {
        assert!(
            version > self.newest,
            "batch {version} is not above {}: not taken in chain order (I1)",
            self.newest
        );
        self.newest = version;
        self.renumber_if_due();
    }

    /// Runs a batch through all stages. With `takes_all`, transactions that conflict with history keep their
    /// writes.
    fn run<'a, D>(
        &mut self,
        version: Version,
        batch: &[Candidate<'a>],
        takes_all: bool,
        decide: impl FnOnce(&mut Judge<'_, 'a>) -> D,
    ) -> D {
        assert!(
            batch.len() <= BATCH_TRANSACTIONS_MAX,
            "{} transactions in batch {version}, at most {BATCH_TRANSACTIONS_MAX}",
            batch.len()
        );
        let mut layout = self.layout(version, batch);
        // Range reads search history in key order, and that sort includes the batch's writes. Without range
        // reads, history is checked first, so that the writes of refused transactions can be skipped.
        let is_ordered_first = layout.reads_ranges;
        if is_ordered_first {
            layout.add_writes(batch, &self.encoding, |_| false);
            self.order(&mut layout);
        } else if self.gap_runs.is_newer(self.window.dead()) {
            layout.add_heads(&self.encoding);
        }
        let met = self.meet_history(&layout);
        if !is_ordered_first {
            let is_refused = |span: &Span| !takes_all && span.is_refused(&met);
            layout.add_writes(batch, &self.encoding, is_refused);
            self.order(&mut layout);
        }
        let mut judge = Judge::new(&mut layout, &met, core::mem::take(&mut self.scratch.own));
        let decided = decide(&mut judge);
        let (has_written, own) = judge.finish();
        if has_written {
            let seq = self.window.push(version);
            self.publish(&mut layout, seq);
        }
        self.learn(&layout);
        self.scratch.layout = layout.into_buffers();
        (self.scratch.met, self.scratch.own) = (met, own);
        self.point_runs.work(&self.log, &self.window);
        self.gap_runs.work(&self.log, &self.window);
        decided
    }

    /// Moves the window: reads below `oldest` are too old from now on. A lower value than the present one
    /// changes nothing.
    pub fn advance_oldest(&mut self, oldest: Version) {
        self.oldest = self.oldest.max(oldest);
        self.newest = self.newest.max(self.oldest);
        self.window.expire(self.oldest);
        self.points.expire(self.window.dead());
    }

    /// Frees the memory of dead batches in a bounded step: it drops whole runs and chunks of keys, up to a
    /// fixed number plus one for every 64 `entries`. Returns whether more may remain. Call it after each
    /// batch.
    pub fn evict(&mut self, entries: usize) -> bool {
        let dead = self.window.dead();
        self.points.fit(0, self.log.end());
        let runs_max = RUNS_PER_EVICTION + entries / 64;
        self.point_runs.expire(dead, runs_max);
        self.gap_runs.expire(dead, runs_max);
        let unused = self.unused();
        self.log.expire(unused, CHUNKS_PER_EVICTION + entries / 64);
        unused < dead
    }

    /// Asserts the invariants of the module header. Visits every entry.
    pub fn check(&self) {
        assert!(self.oldest <= self.newest, "oldest {} > newest {}", self.oldest, self.newest);
        let (dead, newest) = (self.window.dead(), self.window.newest());
        self.window.check(self.oldest, self.newest);
        self.encoding.check();
        self.log.check(newest);
        self.points.check((dead, newest), &self.log);
        self.point_runs.check(&self.log, &self.window);
        self.gap_runs.check(&self.log, &self.window);
    }

    /// The numbers of the batches start after `dead`. The set must be empty.
    #[cfg(test)]
    fn start_at(&mut self, dead: u32) {
        self.window.start_at(dead);
        self.points.start_at(Seq(dead));
    }

    fn layout<'a>(&mut self, version: Version, batch: &[Candidate<'a>]) -> Layout<'a> {
        // A read version from the future has seen all of history, and nothing of this batch.
        let before = version.minus_saturating(1);
        let buffers = core::mem::take(&mut self.scratch.layout);
        Layout::new(buffers, batch, &self.encoding, |candidate| {
            let is_too_old = !candidate.reads.is_empty() && candidate.read_version < self.oldest;
            (!is_too_old).then(|| self.window.seen(candidate.read_version.min(before)))
        })
    }

    /// Sorts the keys of a batch that has ranges.
    fn order(&self, layout: &mut Layout<'_>) {
        if !layout.ranges.is_empty() {
            layout.add_heads(&self.encoding);
            layout.sort();
        }
    }

    /// Looks for better prefixes when the heads of a batch did not tell its keys apart.
    fn learn(&mut self, layout: &Layout<'_>) {
        self.encoding_batches = self.encoding_batches.saturating_add(1);
        let keys = layout.items.len();
        if layout.ties * 4 <= keys
            || keys < LEARN_KEYS_MIN
            || self.encoding_batches < ENCODING_BATCHES_MIN
        {
            return;
        }
        let keys: Vec<&[u8]> = layout.items.iter().map(|item| layout.key(*item)).collect();
        let learned = Encoding::learn(&keys);
        self.encoding_batches = 0;
        if learned != *self.encoding {
            self.encoding = Arc::new(learned);
        }
    }

    /// The last batch that neither a live point nor a run points to.
    fn unused(&self) -> Seq {
        let lows = [self.point_runs.low(), self.gap_runs.low()];
        lows.into_iter().flatten().map(Seq::before).fold(self.window.dead(), Seq::min)
    }

    /// Numbers are 32 bits: after 2^32 batches that wrote something, they start again from the bottom.
    fn renumber_if_due(&mut self) {
        if self.window.newest().0 < u32::MAX - 1 {
            return;
        }
        let dead = self.window.dead();
        self.point_runs.expire(dead, usize::MAX);
        self.gap_runs.expire(dead, usize::MAX);
        let by = self.unused().0;
        self.log.expire(Seq(by), usize::MAX);
        self.window.renumber(by);
        self.points.renumber(by);
        self.log.renumber(by);
        self.point_runs.renumber(by);
        self.gap_runs.renumber(by);
        assert!(self.window.newest().0 < u32::MAX - 1, "{} batches", self.window.len());
    }
}
