//! Flattens a batch into arrays, and sorts its keys.
//!
//! ```text
//! transactions   | T0: reads 0..3, writes 8..10 | T1: reads 3..8, writes 10.. | ...
//! accesses       | point k | range 0 | point m | ...    all reads, then the writes
//! ranges         | 0: [b, e) | 1: [c, d) | ...
//!
//! positions      r0(    w1(    k     w1)    r0)             all ends of ranges in key order, and the written
//!                0      1      2      3      4              points if a range is read
//! ```
//!
//! A written range fills the positions from its begin up to its end, and a written point fills its own
//! position. A read range overlaps a write iff a position from its begin up to its end is filled. Equal keys
//! are ordered as read's end, write's end, write's begin, read's begin, written point, so adjacent ranges do
//! not overlap.

use common::{RangeEnd, Ranges};

use super::Candidate;
use super::hash::hash;
use super::head::{Encoding, Head, Probe};
use super::run::Query;
use super::scratch::emptied;
use super::sort::{self, sort};
use super::window::Seq;

/// Values of `Access::link` for an access that is not a general range.
const POINT: u32 = u32::MAX;
const NOTHING: u32 = u32::MAX - 1;

/// One read or write.
#[derive(Clone, Copy, Debug)]
pub(super) struct Access<'a> {
    pub(super) key: &'a [u8],
    pub(super) hash: u64,
    /// The head of a point, set by [`Layout::add_heads`].
    pub(super) head: Head,
    /// [`POINT`], [`NOTHING`] or an index in `Layout::ranges`.
    link: u32,
    /// For a written point, its position among the sorted keys, if it has one.
    pub(super) at: u32,
    /// It committed, and was the first of its batch to write that point.
    pub(super) is_written: bool,
}

/// What an access touches.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Target {
    Nothing,
    Point,
    /// An index in [`Layout::ranges`].
    Range(usize),
}

impl<'a> Access<'a> {
    pub(super) const fn target(&self) -> Target {
        match self.link {
            POINT => Target::Point,
            NOTHING => Target::Nothing,
            range => Target::Range(range as usize),
        }
    }

    pub(super) const fn probe(&self) -> Probe<'a> {
        Probe { head: self.head, key: self.key }
    }

    pub(super) const fn is_point(&self) -> bool {
        self.link == POINT
    }
}

/// A general range, not empty.
#[derive(Clone, Copy, Debug)]
pub(super) struct RangeAccess<'a> {
    pub(super) begin: Probe<'a>,
    pub(super) end: Probe<'a>,
    /// The positions of its ends among the sorted keys.
    pub(super) begin_at: u32,
    pub(super) end_at: u32,
    pub(super) access: u32,
    pub(super) transaction: u32,
    pub(super) is_write: bool,
    /// Written by a transaction that committed.
    pub(super) is_committed: bool,
}

#[derive(Clone, Copy, Debug)]
pub(super) struct Span {
    /// The transaction's reads are the accesses `reads..reads_end`.
    pub(super) reads: u32,
    pub(super) reads_end: u32,
    /// Its writes are the accesses `writes..writes_end`, if [`Layout::add_writes`] added them.
    pub(super) writes: u32,
    pub(super) writes_end: u32,
    /// The last batch that the reads have seen.
    pub(super) seen: Seq,
    pub(super) is_too_old: bool,
    pub(super) report_conflicts: bool,
}

impl Span {
    /// Whether one of its reads is marked as conflicting in `met`.
    pub(super) fn is_refused(&self, met: &[bool]) -> bool {
        met[self.reads as usize..self.reads_end as usize].contains(&true)
    }
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
#[repr(u8)]
pub(super) enum What {
    ReadEnd,
    WriteEnd,
    WriteBegin,
    ReadBegin,
    Point,
}

/// A sort key of the batch: `head << 64 | what << 32 | range or access`.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Item(u128);

impl Item {
    pub(super) fn new(head: Head, what: What, id: usize) -> Self {
        Self(u128::from(head.0) << 64 | (what as u128) << 32 | id as u128)
    }

    pub(super) const fn head(self) -> Head {
        Head((self.0 >> 64) as u64)
    }

    pub(super) const fn id(self) -> usize {
        self.0 as u32 as usize
    }

    pub(super) const fn what(self) -> What {
        match (self.0 >> 32) as u8 {
            0 => What::ReadEnd,
            1 => What::WriteEnd,
            2 => What::WriteBegin,
            3 => What::ReadBegin,
            _ => What::Point,
        }
    }
}

/// The flat form of a batch.
#[derive(Default)]
pub(super) struct Layout<'a> {
    pub(super) spans: Vec<Span>,
    pub(super) accesses: Vec<Access<'a>>,
    pub(super) ranges: Vec<RangeAccess<'a>>,
    pub(super) items: Vec<Item>,
    /// How many points are read and written, at most.
    pub(super) read_points: usize,
    pub(super) written_points: usize,
    pub(super) reads_ranges: bool,
    pub(super) writes_ranges: bool,
    /// The number of adjacent sorted keys that differ but have equal heads.
    pub(super) ties: usize,
    /// The number of leading accesses whose points have heads.
    heads: usize,
    sorting: sort::Buffers,
}

impl<'a> Layout<'a> {
    /// Lays out the reads. `seen` returns the last batch that a transaction has seen, or `None` if it is too
    /// old.
    pub(super) fn new(
        buffers: Layout<'static>,
        batch: &[Candidate<'a>],
        encoding: &Encoding,
        mut seen: impl FnMut(&Candidate<'a>) -> Option<Seq>,
    ) -> Self {
        let count: usize = batch.iter().map(|c| c.reads.len() + c.writes.len()).sum();
        assert!(u32::try_from(count * 2).is_ok_and(|c| c < NOTHING), "{count} ranges in a batch");
        let mut layout: Self = buffers;
        assert!(layout.spans.is_empty(), "{} spans of another batch", layout.spans.len());
        layout.spans.reserve(batch.len());
        layout.accesses.reserve(count);
        for candidate in batch {
            let reads = layout.accesses.len() as u32;
            let seen = seen(candidate);
            if seen.is_some() {
                layout.add(candidate.reads, encoding, (layout.spans.len(), false));
            }
            layout.spans.push(Span {
                reads,
                reads_end: layout.accesses.len() as u32,
                writes: 0,
                writes_end: 0,
                seen: seen.unwrap_or_default(),
                is_too_old: seen.is_none(),
                report_conflicts: candidate.report_conflicts,
            });
        }
        layout.read_points = layout.accesses.len() - layout.ranges.len();
        layout.reads_ranges = !layout.ranges.is_empty();
        layout
    }

    /// Lays out the writes, except those of transactions that are too old or for which `is_refused` is true.
    pub(super) fn add_writes(
        &mut self,
        batch: &[Candidate<'a>],
        encoding: &Encoding,
        is_refused: impl Fn(&Span) -> bool,
    ) {
        let (reads, read_ranges) = (self.accesses.len(), self.ranges.len());
        for (transaction, candidate) in batch.iter().enumerate() {
            let span = self.spans[transaction];
            if span.is_too_old || is_refused(&span) {
                continue;
            }
            let writes = self.accesses.len() as u32;
            self.add(candidate.writes, encoding, (transaction, true));
            let writes_end = self.accesses.len() as u32;
            self.spans[transaction] = Span { writes, writes_end, ..span };
        }
        let written_ranges = self.ranges.len() - read_ranges;
        self.written_points = self.accesses.len() - reads - written_ranges;
        self.writes_ranges = written_ranges > 0;
    }

    /// Returns the emptied buffers, for the next batch.
    pub(super) fn into_buffers(mut self) -> Layout<'static> {
        self.spans.clear();
        self.items.clear();
        Layout {
            spans: self.spans,
            accesses: emptied(self.accesses),
            ranges: emptied(self.ranges),
            items: self.items,
            sorting: self.sorting,
            ..Layout::default()
        }
    }

    /// Adds a transaction's reads or writes. `of` is its index, and whether these are writes.
    fn add(&mut self, ranges: &'a Ranges, encoding: &Encoding, of: (usize, bool)) {
        for range in ranges.iter() {
            let key = range.begin;
            let link = match range.end {
                RangeEnd::Point => POINT,
                RangeEnd::Before(end) => self.add_range((key, end), encoding, of),
            };
            let hash = if link == POINT { hash(key) } else { 0 };
            let head = Head::default();
            self.accesses.push(Access { key, hash, head, link, at: 0, is_written: false });
        }
    }

    /// Classifies `[begin, end)`, stores it if it is a general range, and returns the access's `link`.
    fn add_range(
        &mut self,
        (begin, end): (&'a [u8], &'a [u8]),
        encoding: &Encoding,
        (transaction, is_write): (usize, bool),
    ) -> u32 {
        if is_successor(begin, end) {
            return POINT;
        }
        if begin >= end {
            return NOTHING;
        }
        self.ranges.push(RangeAccess {
            begin: encoding.probe(begin),
            end: encoding.probe(end),
            begin_at: 0,
            end_at: 0,
            access: self.accesses.len() as u32,
            transaction: transaction as u32,
            is_write,
            is_committed: false,
        });
        self.ranges.len() as u32 - 1
    }

    /// Gives heads to all points that have none.
    pub(super) fn add_heads(&mut self, encoding: &Encoding) {
        for access in self.accesses[self.heads..].iter_mut().filter(|access| access.is_point()) {
            access.head = encoding.head(access.key);
        }
        self.heads = self.accesses.len();
    }

    fn has_heads(&self) -> bool {
        self.heads == self.accesses.len()
    }

    /// Puts the ends of ranges in order, with the written points if a range is read.
    pub(super) fn sort(&mut self) {
        assert!(self.has_heads(), "points without heads");
        assert!(self.items.is_empty(), "{} items are sorted already", self.items.len());
        let points = if self.reads_ranges { self.written_points } else { 0 };
        self.items.reserve_exact(self.ranges.len() * 2 + points);
        for (id, range) in self.ranges.iter().enumerate() {
            let (begin, end) = if range.is_write {
                (What::WriteBegin, What::WriteEnd)
            } else {
                (What::ReadBegin, What::ReadEnd)
            };
            self.items.push(Item::new(range.begin.head, begin, id));
            self.items.push(Item::new(range.end.head, end, id));
        }
        if points > 0 {
            for span in &self.spans {
                for id in span.writes as usize..span.writes_end as usize {
                    if self.accesses[id].is_point() {
                        self.items.push(Item::new(self.accesses[id].head, What::Point, id));
                    }
                }
            }
        }
        self.order();
        for (place, item) in self.items.iter().enumerate() {
            let (id, place) = (item.id(), place as u32);
            match item.what() {
                What::ReadEnd | What::WriteEnd => self.ranges[id].end_at = place,
                What::WriteBegin | What::ReadBegin => self.ranges[id].begin_at = place,
                What::Point => self.accesses[id].at = place,
            }
        }
    }

    /// Replaces `items` with the written points, sorted.
    pub(super) fn sort_written(&mut self, encoding: &Encoding) {
        self.items.clear();
        self.items.reserve(self.written_points);
        let has_heads = self.has_heads();
        for (id, access) in self.accesses.iter().enumerate() {
            if access.is_written {
                let head = if has_heads { access.head } else { encoding.head(access.key) };
                self.items.push(Item::new(head, What::Point, id));
            }
        }
        self.order();
    }

    fn order(&mut self) {
        sort(&mut self.items, &mut self.sorting);
        let mut items = core::mem::take(&mut self.items);
        let mut from = 0;
        while from < items.len() {
            let head = items[from].head();
            let mut to = from + 1;
            while to < items.len() && items[to].head() == head {
                to += 1;
            }
            if to - from > 1 && !head.is_exact() {
                let ties = &mut items[from..to];
                ties.sort_unstable_by(|a, b| {
                    self.key(*a).cmp(self.key(*b)).then_with(|| (a.0 as u64).cmp(&(b.0 as u64)))
                });
                self.ties +=
                    ties.windows(2).filter(|pair| self.key(pair[0]) != self.key(pair[1])).count();
            }
            from = to;
        }
        self.items = items;
    }

    /// Adds a query for each range read, ordered by begin key.
    pub(super) fn range_queries(&self, queries: &mut Vec<Query<'a>>) {
        let reads = self.items.iter().filter(|item| item.what() == What::ReadBegin);
        queries.extend(reads.map(|item| {
            let range = &self.ranges[item.id()];
            let seen = self.spans[range.transaction as usize].seen;
            Query { begin: range.begin, end: Some(range.end), seen, read: range.access }
        }));
    }

    /// Adds a query for each point read of the transactions that `asks` selects.
    pub(super) fn point_queries(&self, asks: impl Fn(&Span) -> bool, queries: &mut Vec<Query<'a>>) {
        assert!(self.has_heads(), "points without heads");
        for span in self.spans.iter().filter(|span| asks(span)) {
            for read in span.reads..span.reads_end {
                let access = &self.accesses[read as usize];
                if access.is_point() {
                    queries.push(Query { begin: access.probe(), end: None, seen: span.seen, read });
                }
            }
        }
    }

    pub(super) fn key(&self, item: Item) -> &'a [u8] {
        match item.what() {
            What::ReadEnd | What::WriteEnd => self.ranges[item.id()].end.key,
            What::WriteBegin | What::ReadBegin => self.ranges[item.id()].begin.key,
            What::Point => self.accesses[item.id()].key,
        }
    }
}

/// Whether `[key, end)` holds just `key`.
fn is_successor(key: &[u8], end: &[u8]) -> bool {
    end.len() == key.len() + 1 && end[key.len()] == 0 && end.starts_with(key)
}
