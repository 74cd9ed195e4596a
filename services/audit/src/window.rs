//! The writes of the conflict window, and the latest of them that overlaps a read.

use std::collections::{BTreeMap, VecDeque};
use std::ops::Bound::{Excluded, Included};
use std::sync::Arc;

use crate::{Position, Range};

/// A write that a read did not see.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub struct Overlap<'a> {
    /// The read range.
    pub read: Range<'a>,
    /// The write range.
    pub write: Range<'a>,
    /// The transaction that wrote it.
    pub writer: Position,
}

impl<'a> Overlap<'a> {
    /// The first key in both ranges.
    #[must_use]
    pub fn key(&self) -> &'a [u8] {
        self.read.begin.max(self.write.begin)
    }
}

type Key = Arc<[u8]>;

/// Writes in commit order.
#[derive(Debug, Default)]
pub(crate) struct Window {
    points: VecDeque<(Position, Key)>,
    /// The last writer of each key in `points`.
    last_writers: BTreeMap<Key, Position>,
    ranges: VecDeque<(Position, Key, Key)>,
}

impl Window {
    pub(crate) fn len(&self) -> usize {
        self.points.len() + self.ranges.len()
    }

    pub(crate) fn insert(&mut self, writer: Position, writes: &[Range<'_>]) {
        for write in writes {
            let begin = Key::from(write.begin);
            if let Some(end) = write.end {
                self.ranges.push_back((writer, begin, end.into()));
            } else {
                self.last_writers.insert(begin.clone(), writer);
                self.points.push_back((writer, begin));
            }
        }
    }

    pub(crate) fn evict_through(&mut self, version: u64) {
        while let Some((writer, key)) = self.points.pop_front_if(|(at, _)| at.version <= version) {
            if self.last_writers.get(&key) == Some(&writer) {
                self.last_writers.remove(&key);
            }
        }
        while self.ranges.pop_front_if(|(at, ..)| at.version <= version).is_some() {}
    }

    /// For each read that overlaps a write above `read_version`, the latest such write.
    pub(crate) fn overlaps<'a>(
        &'a self,
        reads: &[Range<'a>],
        read_version: u64,
    ) -> Vec<Overlap<'a>> {
        let latest = |read: &Range<'a>| {
            let found =
                [self.latest_point(*read, read_version), self.latest_range(*read, read_version)];
            found.into_iter().flatten().max_by_key(|overlap| overlap.writer)
        };
        reads.iter().filter_map(latest).collect()
    }

    fn latest_range<'a>(&'a self, read: Range<'a>, read_version: u64) -> Option<Overlap<'a>> {
        let newer = self.ranges.iter().rev().take_while(|(at, ..)| at.version > read_version);
        newer
            .map(|(writer, begin, end)| Overlap {
                read,
                write: Range { begin, end: Some(end) },
                writer: *writer,
            })
            .find(|found| contains(read, found.key()) && contains(found.write, found.key()))
    }

    fn latest_point<'a>(&'a self, read: Range<'a>, read_version: u64) -> Option<Overlap<'a>> {
        let (key, writer) = match read.end {
            None => self.last_writers.get_key_value(read.begin)?,
            Some(end) if read.begin < end => self.latest_between(read.begin, end, read_version)?,
            Some(_) => return None,
        };
        let write = Range { begin: key, end: None };
        (writer.version > read_version).then_some(Overlap { read, write, writer: *writer })
    }

    /// Searches by key and by age in step, so that neither a wide read nor an old one is slow.
    fn latest_between(
        &self,
        begin: &[u8],
        end: &[u8],
        read_version: u64,
    ) -> Option<(&Key, &Position)> {
        let mut by_age = self.points.iter().rev().take_while(|(at, _)| at.version > read_version);
        let mut latest: Option<(&Key, &Position)> = None;
        for by_key in self.last_writers.range::<[u8], _>((Included(begin), Excluded(end))) {
            let (writer, key) = by_age.next()?;
            if (begin..end).contains(&&key[..]) {
                return Some((key, writer));
            }
            latest = latest.filter(|(_, at)| *at > by_key.1).or(Some(by_key));
        }
        latest
    }
}

fn contains(range: Range<'_>, key: &[u8]) -> bool {
    range.end.map_or(range.begin == key, |end| range.begin <= key && key < end)
}
