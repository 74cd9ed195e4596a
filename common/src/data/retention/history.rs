//! Which records of the retention stream the ledger's entries still need, so that the others can be trimmed.

use std::collections::{BTreeSet, VecDeque};
use std::sync::Arc;

use crate::{StreamId, Version};

/// The maximum number of versions that have record counts of their own.
pub(super) const VERSIONS_COUNTED_MAX: usize = 8192;

/// The records that a replica has applied.
#[derive(Clone, Debug, Default)]
pub struct History {
    /// The last record of each entry, oldest first.
    needed: BTreeSet<(Version, StreamId, EntryKey)>,
    /// The record count of each version that is not forgotten yet.
    pub(super) counts: VecDeque<(Version, u64)>,
    record_count: u64,
}

/// An entry of a stream.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum EntryKey {
    Cursor(Arc<str>),
    Floor,
    Policy,
}

impl History {
    /// Adds a record, which supersedes that of the version `old`.
    pub(super) fn add(
        &mut self,
        version: Version,
        (stream, key): (StreamId, EntryKey),
        old: Option<Version>,
        is_put: bool,
    ) {
        if let Some(old) = old {
            assert!(old <= version, "the ledger goes from {old} back to {version}");
            self.needed.remove(&(old, stream, key.clone()));
        }
        self.needed.extend(is_put.then_some((version, stream, key)));
        self.record_count += 1;
        match self.counts.back_mut() {
            Some((last, count)) if *last == version => *count += 1,
            _ => self.counts.push_back((version, 1)),
        }
        // A client that never trims the ledger never calls `forget_through`. To bound memory, merge adjacent
        // counts under the later version.
        if self.counts.len() > VERSIONS_COUNTED_MAX {
            let merged = self.counts.make_contiguous().chunks(2).map(|pair| {
                let last = pair[pair.len() - 1].0;
                (last, pair.iter().map(|(_, count)| count).sum())
            });
            self.counts = merged.collect();
        }
    }

    /// How many entries.
    #[must_use]
    pub fn entry_count(&self) -> usize {
        self.needed.len()
    }

    /// The number of superseded records, which no entry needs any more.
    #[must_use]
    pub fn stale_count(&self) -> u64 {
        self.record_count - self.needed.len() as u64
    }

    /// The version just below the oldest record that an entry needs, or `through` if there are no entries.
    /// The retention stream may be trimmed through it.
    #[must_use]
    pub fn settled_through(&self, through: Version) -> Version {
        self.needed.first().map_or(through, |(oldest, ..)| oldest.minus_saturating(1))
    }

    /// The number of superseded records that precede every needed record, and so can be trimmed.
    #[must_use]
    pub fn settled_count(&self) -> u64 {
        let settled = self.settled_through(Version::MAX);
        let gone = self.counts.iter().take_while(|(version, _)| *version <= settled);
        gone.map(|(_, count)| count).sum()
    }

    /// Stops counting the trimmed records through `through`, but only below the oldest record that is needed.
    pub fn forget_through(&mut self, through: Version) {
        let through = through.min(self.settled_through(through));
        while let Some((_, count)) = self.counts.pop_front_if(|(version, _)| *version <= through) {
            self.record_count -= count;
        }
    }

    /// The entries with the oldest records. It skips the newer half of all records, because those entries are
    /// likely to be updated anyway.
    pub(super) fn oldest(&self) -> impl Iterator<Item = (StreamId, &EntryKey)> {
        let mut counted = 0;
        let is_middle = |(_, count): &&(Version, u64)| {
            counted += count;
            counted * 2 >= self.record_count
        };
        let middle = self.counts.iter().find(is_middle).map_or(Version::ZERO, |(at, _)| *at);
        let oldest = self.needed.iter().take_while(move |(version, ..)| *version <= middle);
        oldest.map(|(_, stream, key)| (*stream, key))
    }
}
