//! The released form of the ledger, which lends each stream's [`Retention`].

use std::collections::BTreeMap;

use super::replica::LedgerReplica;
use super::tags::CursorTags;
use super::{Change, Retention};
use crate::{StreamId, Version, WallTime};

/// The ledger through some version.
#[derive(Clone, Debug, Default)]
pub struct Ledger {
    replica: LedgerReplica,
    streams: BTreeMap<StreamId, Retention>,
}

impl Ledger {
    /// Applies a record of `version`. Records must come in log order.
    pub fn apply(&mut self, version: Version, commit_time: WallTime, change: Change) {
        let stream = change.stream;
        self.replica.apply_change(version, commit_time, change, CursorTags::default());
        match self.replica.stored(stream) {
            empty if empty == Retention::default() => self.streams.remove(&stream),
            retention => self.streams.insert(stream, retention),
        };
    }

    /// The retention state of a stream.
    #[must_use]
    pub fn stream(&self, stream: StreamId) -> Option<&Retention> {
        self.streams.get(&stream)
    }

    /// A version at or after the last renewal of a cursor. Copying its record does not renew it.
    #[must_use]
    pub fn renewed_by(&self, stream: StreamId, name: &str) -> Option<Version> {
        self.replica.renewed_by(stream, name)
    }

    /// All streams that have an entry.
    pub fn iter(&self) -> impl Iterator<Item = (StreamId, &Retention)> {
        self.streams.iter().map(|(stream, entry)| (*stream, entry))
    }

    /// How many entries.
    #[must_use]
    pub fn entry_count(&self) -> usize {
        self.replica.history.entry_count()
    }

    /// The number of superseded records, which no entry needs any more.
    #[must_use]
    pub fn stale_count(&self) -> u64 {
        self.replica.history.stale_count()
    }

    /// The version just below the oldest record that an entry needs, or `through` if there are no entries.
    /// The retention stream may be trimmed through it.
    #[must_use]
    pub fn settled_through(&self, through: Version) -> Version {
        self.replica.history.settled_through(through)
    }

    /// The entries with the oldest records, for rewriting. It skips the newer half of all records, because
    /// those entries are likely to be updated anyway.
    #[must_use]
    pub fn oldest(&self, count_max: usize) -> Vec<Change> {
        self.replica.oldest(count_max)
    }

    /// The number of superseded records that precede every needed record, and so can be trimmed.
    #[must_use]
    pub fn settled_count(&self) -> u64 {
        self.replica.history.settled_count()
    }

    /// Stops counting the trimmed records through `through`, but only below the oldest record that is needed.
    pub fn forget_through(&mut self, through: Version) {
        self.replica.history.forget_through(through);
    }
}
