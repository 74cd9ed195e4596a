//! Lets scans skip long runs of deleted rows, such as those at the head of a queue.
//!
//! A scan remembers each range in which it has passed many deleted rows, and later scans seek past it. A put
//! splits its range. This is only a cache: forgetting a range costs one slow scan.

use core::ops::{DerefMut, Range};
use std::collections::BTreeMap;

use bytes::Bytes;
use common::Version;
use common::message::RowQuery;

/// Passing fewer deleted rows is about as cheap as a seek. The tables of tests and simulations are small.
pub const DELETED_ROWS_MIN: usize = if cfg!(debug_assertions) { 2 } else { 64 };
/// Beyond this, the half that was used least recently is forgotten.
const RANGES_MAX: usize = if cfg!(debug_assertions) { 4 } else { 1024 };
/// A range with a longer bound is not remembered.
const BOUND_BYTES_MAX: usize = 1024;
/// Concurrent readers have versions about this far apart, and must all be able to use a range.
const READER_SPREAD_VERSIONS: u64 = if cfg!(test) { 3 } else { 100_000 };

/// Disjoint ranges without rows, by their first key.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct EmptyRanges {
    ranges: BTreeMap<Edge, EmptyRange>,
    scan_count: u64,
}

/// What the source of a scan finds next.
#[derive(Debug)]
pub enum Scanned<T> {
    /// A key, and its row if the scan's version has one.
    Key(Bytes, Option<T>),
    /// So many keys that have no row at [`EmptyRanges::horizon`] or later.
    Deleted(usize),
}

/// The place before a key, or after all.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Edge {
    Before(Bytes),
    End,
}

#[derive(Clone, Debug, PartialEq, Eq)]
struct EmptyRange {
    end: Edge,
    /// Earlier versions may have rows.
    since: Version,
    last_scan: u64,
    /// On which side of a put it was left, until a scan uses it.
    side: Option<Side>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Side {
    Below,
    Above,
}

struct Scan<K, S, I> {
    known: K,
    source: S,
    at: Version,
    /// From this version on, all that it has passed or skipped is without rows.
    since: Version,
    is_reverse: bool,
    whole: Range<Edge>,
    /// The keys up to the next empty range.
    part: Option<I>,
    /// The keys beyond `part`.
    rest: Range<Edge>,
    last_key: Option<Bytes>,
}

impl EmptyRanges {
    /// The rows of a query's range at a version. `source` scans a part of it, in the query's direction.
    pub fn scan<T, E, I: Iterator<Item = Result<Scanned<T>, E>>>(
        mut known: impl DerefMut<Target = Self>,
        query: RowQuery,
        at: Version,
        source: impl FnMut(Bytes, Option<Bytes>) -> I,
    ) -> impl Iterator<Item = Result<T, E>> {
        known.scan_count += 1;
        let whole = Edge::Before(query.begin)..query.end.map_or(Edge::End, Edge::Before);
        Scan {
            known,
            source,
            at,
            since: Self::horizon(at),
            is_reverse: query.is_reverse,
            rest: whole.clone(),
            whole,
            part: None,
            last_key: None,
        }
    }

    /// For a scan at `at`, a key counts as deleted if its last change is a delete through this version.
    #[must_use]
    pub const fn horizon(at: Version) -> Version {
        at.minus_saturating(READER_SPREAD_VERSIONS)
    }

    /// Must be called for each put, before a scan could see it.
    pub fn note_put(&mut self, key: &[u8]) {
        if self.ranges.is_empty() {
            return;
        }
        let before = Edge::before(key);
        let last = self.ranges.range(..=&before).next_back();
        let Some((begin, _)) = last.filter(|(_, range)| before < range.end) else { return };
        let (begin, range) = self.ranges.remove_entry(&begin.clone()).expect("it was found");
        // Ascending or descending puts would leave a useless range between each two rows.
        if range.side != Some(Side::Above) {
            self.insert(begin, EmptyRange { end: before, side: Some(Side::Below), ..range });
        }
        if range.side != Some(Side::Below) {
            self.insert(Edge::after(key), EmptyRange { side: Some(Side::Above), ..range });
        }
    }

    /// Joins a range with those that it overlaps.
    fn learn(&mut self, mut keys: Range<Edge>, mut since: Version) {
        let begins = Vec::from_iter(self.overlapping(&keys).map(|(begin, _)| begin.clone()));
        for begin in begins {
            let range = self.ranges.remove(&begin).expect("it was found");
            keys = keys.start.min(begin)..keys.end.max(range.end);
            since = since.max(range.since);
        }
        self.insert(
            keys.start,
            EmptyRange { end: keys.end, since, last_scan: self.scan_count, side: None },
        );
    }

    fn insert(&mut self, begin: Edge, range: EmptyRange) {
        let is_long = |edge: &Edge| edge.key().is_some_and(|key| key.len() > BOUND_BYTES_MAX);
        if begin >= range.end || is_long(&begin) || is_long(&range.end) {
            return;
        }
        if self.ranges.len() >= RANGES_MAX {
            let mut all = Vec::from_iter(core::mem::take(&mut self.ranges));
            all.sort_by_key(|(_, range)| range.last_scan);
            self.ranges.extend(all.drain(RANGES_MAX / 2..));
        }
        self.ranges.insert(begin.copy(), EmptyRange { end: range.end.copy(), ..range });
    }

    fn overlapping(
        &mut self,
        keys: &Range<Edge>,
    ) -> impl DoubleEndedIterator<Item = (&Edge, &mut EmptyRange)> + use<'_> {
        let earlier = self.ranges.range(..&keys.start).next_back();
        let first = earlier.filter(|(_, range)| keys.start < range.end);
        let begin = first.map_or(&keys.start, |(begin, _)| begin).clone();
        self.ranges.range_mut(&begin..&keys.end)
    }
}

impl<T, E, K, S, I> Iterator for Scan<K, S, I>
where
    K: DerefMut<Target = EmptyRanges>,
    S: FnMut(Bytes, Option<Bytes>) -> I,
    I: Iterator<Item = Result<Scanned<T>, E>>,
{
    type Item = Result<T, E>;

    fn next(&mut self) -> Option<Self::Item> {
        let mut deleted_count = 0;
        loop {
            match self.part.as_mut().and_then(Iterator::next) {
                Some(Ok(Scanned::Deleted(count))) => deleted_count += count,
                Some(Ok(Scanned::Key(key, row))) => {
                    self.pass(core::mem::take(&mut deleted_count), Some(key));
                    if row.is_some() {
                        return row.map(Ok);
                    }
                }
                Some(Err(error)) => {
                    self.rest = Edge::End..Edge::End;
                    self.part = None;
                    return Some(Err(error));
                }
                None if self.rest.is_empty() => {
                    self.pass(deleted_count, None);
                    self.part = None;
                    return None;
                }
                None => {
                    // Each part costs a seek, so ranges with only deleted rows between them are joined.
                    deleted_count += DELETED_ROWS_MIN / 4;
                    self.open_part();
                }
            }
        }
    }
}

impl<K: DerefMut<Target = EmptyRanges>, S: FnMut(Bytes, Option<Bytes>) -> I, I> Scan<K, S, I> {
    fn open_part(&mut self) {
        // A source may allow only one part at a time.
        self.part = None;
        let scan_count = self.known.scan_count;
        let mut usable = self.known.overlapping(&self.rest).filter(|(_, of)| of.since <= self.at);
        let mut part = core::mem::replace(&mut self.rest, Edge::End..Edge::End);
        let skipped = if self.is_reverse { usable.next_back() } else { usable.next() };
        if let Some((begin, range)) = skipped {
            range.last_scan = scan_count;
            range.side = None;
            self.since = self.since.max(range.since);
            self.rest = range.end.clone()..part.end;
            part.end = begin.clone();
            if self.is_reverse {
                core::mem::swap(&mut part, &mut self.rest);
            }
        }
        let begin = part.start.key().filter(|_| !part.is_empty());
        self.part = begin.map(|begin| (self.source)(begin.clone(), part.end.key().cloned()));
    }

    /// There is no row between the last key and this one, which is `None` at the end.
    fn pass(&mut self, deleted_count: usize, key: Option<Bytes>) {
        if deleted_count >= DELETED_ROWS_MIN {
            let (low, high) =
                if self.is_reverse { (&key, &self.last_key) } else { (&self.last_key, &key) };
            let begin = low.as_deref().map_or_else(|| self.whole.start.clone(), Edge::after);
            let end = high.as_deref().map_or_else(|| self.whole.end.clone(), Edge::before);
            self.known.learn(begin..end, self.since);
        }
        self.last_key = key;
    }
}

impl Edge {
    fn before(key: &[u8]) -> Self {
        Self::Before(Bytes::copy_from_slice(key))
    }

    fn after(key: &[u8]) -> Self {
        Self::Before([key, &[0]].concat().into())
    }

    /// A clone would keep the buffer of a request in memory.
    fn copy(&self) -> Self {
        self.key().map_or(Self::End, |key| Self::before(key))
    }

    const fn key(&self) -> Option<&Bytes> {
        match self {
            Self::Before(key) => Some(key),
            Self::End => None,
        }
    }
}

#[cfg(test)]
mod tests {
    use core::cell::Cell;

    use common::Prng;

    use super::*;

    /// For each key, whether it has a row after each of its changes.
    #[derive(Default)]
    struct Model {
        histories: BTreeMap<Bytes, Vec<(Version, bool)>>,
        known: EmptyRanges,
        steps: Cell<usize>,
    }

    impl Model {
        fn change(&mut self, key: Bytes, version: Version, has_row: bool) {
            if has_row {
                self.known.note_put(&key);
            }
            self.histories.entry(key).or_default().push((version, has_row));
        }

        /// Compares with a scan that skips nothing, and returns the keys that it has visited.
        fn scan(&mut self, query: &RowQuery, at: Version) -> usize {
            let source = |begin: Bytes, end: Option<Bytes>| {
                let is_within = |key| end.as_ref().is_none_or(|end| key < end);
                let all = self.histories.range(begin..).take_while(|(key, _)| is_within(*key));
                let mut all = Vec::from_iter(all);
                if query.is_reverse {
                    all.reverse();
                }
                all.into_iter().map(|(key, history)| {
                    self.steps.update(|steps| steps + 1);
                    let row = history.iter().rfind(|(of, _)| *of <= at).filter(|(_, has)| *has);
                    Ok::<_, ()>(match history[history.len() - 1] {
                        (of, false) if of <= EmptyRanges::horizon(at) => Scanned::Deleted(1),
                        _ => Scanned::Key(key.clone(), row.map(|_| key.clone())),
                    })
                })
            };
            let plain = source(query.begin.clone(), query.end.clone());
            let plain = plain.filter_map(|found| match found {
                Ok(Scanned::Key(_, row)) => row.map(Ok),
                _ => None,
            });
            let expected = Vec::from_iter(plain.take(query.rows_max as usize));
            self.steps.set(0);
            let found = EmptyRanges::scan(&mut self.known, query.clone(), at, source)
                .take(query.rows_max as usize);
            assert_eq!(Vec::from_iter(found), expected, "{query:?} at {at}");
            assert!(self.known.ranges.len() <= RANGES_MAX);
            self.steps.get()
        }
    }

    #[test]
    fn skipping_changes_no_result() {
        let (mut model, mut prng) = (Model::default(), Prng::new(1));
        let key =
            |prng: &mut Prng| Bytes::from_iter((0..prng.below(4)).map(|_| prng.below(3) as u8));
        for version in (1..20_000).map(Version) {
            model.change(key(&mut prng), version, prng.chance(1, 5));
            let mut query =
                RowQuery::range(key(&mut prng), prng.chance(1, 2).then(|| key(&mut prng)));
            query.rows_max = 1 + prng.below(6);
            query.is_reverse = prng.chance(1, 2);
            model.scan(&query, version.minus_saturating(prng.below(12)));
        }
    }

    #[test]
    fn refilling_an_empty_queue_leaves_two_ranges() {
        let mut known = EmptyRanges::default();
        known.learn(Edge::before(b"")..Edge::End, Version::ZERO);
        (1..=99).for_each(|key| known.note_put(&[key]));
        assert!(known.ranges.into_keys().eq([Edge::before(b""), Edge::after(&[99])]));
    }

    #[test]
    fn the_head_of_a_queue_stays_cheap_also_after_a_job_that_is_never_done() {
        for (is_reverse, backlog) in [(false, 1), (false, 50), (true, 50)] {
            let key =
                |job: u64| Bytes::from_iter(if is_reverse { !job } else { job }.to_be_bytes());
            let mut model = Model::default();
            (0..=backlog).for_each(|job| model.change(key(job), Version::ZERO, true));
            let mut query = RowQuery::range(Bytes::new(), None);
            query.rows_max = 3;
            query.is_reverse = is_reverse;
            for job in 1..500 {
                model.change(key(job + backlog), Version(job), true);
                model.change(key(job), Version(job), false);
                assert!(model.scan(&query, Version(job)) < 10, "job {job}");
            }
        }
    }
}
