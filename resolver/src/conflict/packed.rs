//! An unindexed run: the points of one batch, which are stored consecutively and in key order in the log.
//!
//! ```text
//! log       ... | a | c | d | k | m | p | s | ...
//! marks           ^           ^           ^          every 32nd key, with its head: where a look-up begins
//! ```
//!
//! Only the marks are stored here, so a batch that no range read searches costs almost nothing. A batch that
//! is searched often is converted to a [`Run`], which is faster.

use std::sync::Arc;

use super::head::{Encoding, Head, Probe};
use super::keylog::{KeyLog, KeyRef};
use super::run::{Entry, Kind, Query, Run};
use super::window::Seq;

/// Keys from one mark to the next.
const KEYS_PER_MARK: usize = if cfg!(test) { 2 } else { 32 };

#[derive(Clone, Debug)]
pub(super) struct Packed {
    pub(super) encoding: Arc<Encoding>,
    pub(super) seq: Seq,
    len: usize,
    /// The heads of the marked keys. They are stored separately, so that a search touches few cache lines.
    heads: Box<[Head]>,
    keys: Box<[KeyRef]>,
}

impl Packed {
    /// `keys` are the points that batch `seq` wrote. They must be sorted, and consecutive in the log.
    pub(super) fn new(encoding: Arc<Encoding>, seq: Seq, keys: &[(Head, KeyRef)]) -> Self {
        let marked = keys.iter().step_by(KEYS_PER_MARK);
        let (heads, marks): (Vec<Head>, Vec<KeyRef>) = marked.copied().unzip();
        Self { encoding, seq, len: keys.len(), heads: heads.into(), keys: marks.into() }
    }

    pub(super) const fn len(&self) -> usize {
        self.len
    }

    pub(super) fn memory_bytes(&self) -> usize {
        size_of_val(&*self.heads) + size_of_val(&*self.keys)
    }

    /// Calls `met` for each query that covers one of these keys. Queries must use this encoding and be sorted
    /// by begin key, so that one pass over the keys serves them all.
    pub(super) fn meet(&self, log: &KeyLog, queries: &[&Query<'_>], mut met: impl FnMut(u32)) {
        let (mut mark, mut keys) = (0, self.keys_from(log, 0).peekable());
        for query in queries {
            let (begin, near) = (query.begin.key, self.mark_before(log, query.begin));
            if near > mark {
                (mark, keys) = (near, self.keys_from(log, near).peekable());
            }
            while keys.next_if(|(_, key)| *key < begin).is_some() {}
            let Some((_, first)) = keys.peek() else { return };
            if query.end.map_or(*first == begin, |end| *first < end.key) {
                met(query.read);
            }
        }
    }

    /// The last mark below `probe`, or the first one.
    fn mark_before(&self, log: &KeyLog, probe: Probe<'_>) -> usize {
        let mut below = self.heads.partition_point(|head| *head < probe.head);
        if self.heads.get(below) == Some(&probe.head) {
            let ties = self.heads[below..].partition_point(|head| *head == probe.head);
            let ties = &self.keys[below..below + ties];
            below += ties.partition_point(|key| log.key(*key) < probe.key);
        }
        below.saturating_sub(1)
    }

    /// The keys from a mark on, in order.
    fn keys_from<'a>(
        &self,
        log: &'a KeyLog,
        mark: usize,
    ) -> impl Iterator<Item = (KeyRef, &'a [u8])> + use<'a> {
        log.keys_from(self.keys[mark]).take(self.len - mark * KEYS_PER_MARK)
    }

    /// All keys, in order.
    pub(super) fn keys<'a>(&self, log: &'a KeyLog) -> impl Iterator<Item = &'a [u8]> + use<'a> {
        self.keys_from(log, 0).map(|(_, key)| key)
    }

    pub(super) fn unpack(&self, log: &KeyLog) -> Run {
        let entry = |(at, key)| Entry { head: self.encoding.head(key), seq: self.seq, key: at };
        let entries = self.keys_from(log, 0).map(entry).collect();
        Run::of_batch(Kind::Points, Arc::clone(&self.encoding), self.seq, entries)
    }

    /// Subtracts `by` from the batch number, which must be above it.
    pub(super) fn renumber(&mut self, by: u32) {
        assert!(by < self.seq.0, "{by} is not below {:?}", self.seq);
        self.seq.0 -= by;
    }

    pub(super) fn check(&self, log: &KeyLog) {
        assert!(self.len > 0, "batch {:?} wrote nothing", self.seq);
        let keys: Vec<&[u8]> = self.keys(log).collect();
        assert_eq!(keys.len(), self.len, "keys of batch {:?}", self.seq);
        assert!(keys.is_sorted_by(|a, b| a < b), "keys of batch {:?}", self.seq);
        let marks = self.heads.iter().zip(&self.keys).map(|(head, key)| (*head, log.key(*key)));
        let marked = keys.iter().step_by(KEYS_PER_MARK);
        assert!(marks.eq(marked.map(|key| (self.encoding.head(key), *key))));
    }
}
