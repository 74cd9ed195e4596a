//! Where consumers were in streams that are deleted.
//!
//! A purge drops the cursors of a deleted stream. A subscription by prefix could then not tell that it has
//! missed records, so the purge first records them as empty internal streams.

use std::collections::{BTreeMap, BTreeSet};

use super::{Catalog, Kind, NAME_BYTES_MAX, snapshot_name};
use crate::retention::Retention;
use crate::{StreamId, Version};

pub(super) const PREFIX: &str = "__last_cursor/";
const ANY_STREAM: StreamId = StreamId(u64::MAX);

/// A consumer's cursor on a deleted stream.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub struct LastCursor {
    /// The deleted stream.
    pub stream: StreamId,
    /// The consumer has applied that stream through this version.
    pub checkpoint: Version,
    /// Its highest cursor on any stream, also a purged one. A cursor starts at its stream's trim, so only a
    /// position above this one shows that the consumer has run since.
    pub highest: Version,
}

impl LastCursor {
    /// The name of the stream that records it.
    #[must_use]
    pub fn name(self, consumer: &str) -> String {
        let Self { stream, checkpoint, highest } = self;
        let name = format!("{PREFIX}{}.{}.{}/{consumer}", stream.0, checkpoint.0, highest.0);
        name.chars().take(NAME_BYTES_MAX).collect()
    }

    /// Whether it stands for several cursors whose records have expired, on any streams.
    #[doc(hidden)]
    #[must_use]
    pub const fn is_summary(self) -> bool {
        self.stream.0 == ANY_STREAM.0
    }

    /// The summary of two cursors. Its name has no more room for the consumer than that of the earlier one.
    #[doc(hidden)]
    #[must_use]
    pub fn summarize(self, other: Self) -> Self {
        Self {
            stream: ANY_STREAM,
            checkpoint: self.checkpoint.min(other.checkpoint),
            highest: self.highest.max(other.highest),
        }
    }

    /// Also returns as much of the consumer's name as fits.
    fn parse(name: &str) -> Option<(Self, &str)> {
        let (numbers, consumer) = name.strip_prefix(PREFIX)?.split_once('/')?;
        let mut numbers = numbers.split('.');
        let mut next = || numbers.next()?.parse().ok();
        let stream = StreamId(next()?);
        Some((Self { stream, checkpoint: Version(next()?), highest: Version(next()?) }, consumer))
    }
}

impl Catalog {
    /// The cursors that `ledger` still has on deleted streams and tables, with their consumers.
    #[must_use]
    pub fn remaining_cursors<'a>(
        &self,
        ledger: &'a [(StreamId, Retention)],
    ) -> Vec<(&'a str, LastCursor)> {
        let (mut highest, mut on_internal) = (BTreeMap::<&str, Version>::new(), BTreeMap::new());
        let mut on_deleted = Vec::new();
        for (stream, Retention { cursors, .. }) in ledger {
            for (consumer, cursor) in cursors {
                let known = highest.entry(consumer).or_default();
                *known = cursor.through.max(*known);
            }
            match self.streams.deleted(*stream) {
                Some(of) if of.kind == Kind::Internal => {
                    on_internal.insert(&*of.name, cursors);
                }
                Some(_) => on_deleted.push((*stream, cursors)),
                None => {}
            }
        }
        let consumers = on_deleted.iter().flat_map(|(_, cursors)| cursors.keys());
        for consumer in BTreeSet::from_iter(consumers) {
            let known = highest.entry(consumer).or_default();
            *known =
                self.recorded_cursors(consumer).map(|of| of.highest).fold(*known, Version::max);
        }
        let mut remaining = Vec::new();
        for (stream, cursors) in on_deleted {
            let on_snapshot = on_internal.get(snapshot_name(stream).as_str());
            for (consumer, cursor) in cursors {
                let in_snapshot = on_snapshot.and_then(|cursors| cursors.get(consumer));
                let checkpoint = in_snapshot.map_or(cursor.through, |of| of.snapshot_checkpoint());
                let highest = highest[consumer.as_str()];
                remaining.push((consumer.as_str(), LastCursor { stream, checkpoint, highest }));
            }
        }
        remaining
    }

    /// Whether it is deleted, and a table or of a forgotten kind. Only those take cursors after a deletion.
    #[doc(hidden)]
    #[must_use]
    pub fn may_be_deleted_table(&self, stream: StreamId) -> bool {
        let known = self.streams.deleted(stream).filter(|of| !of.name.is_empty());
        self.is_deleted(stream) && known.is_none_or(|of| of.kind == Kind::Table)
    }

    /// The streams that record cursors, each with as much of its consumer's name as fits, and its cursor.
    #[doc(hidden)]
    pub fn last_cursor_streams(&self) -> impl Iterator<Item = (StreamId, &str, LastCursor)> {
        self.with_prefix(PREFIX).filter_map(|(name, _)| {
            let (cursor, consumer) = LastCursor::parse(name)?;
            Some((self.find_internal(name)?, consumer, cursor))
        })
    }

    /// The cursors of `consumer` that purges have recorded.
    pub fn recorded_cursors(&self, consumer: &str) -> impl Iterator<Item = LastCursor> {
        self.with_prefix(PREFIX).filter_map(move |(name, _)| {
            let (cursor, _) = LastCursor::parse(name)?;
            (cursor.name(consumer) == *name && self.find_internal(name).is_some()).then_some(cursor)
        })
    }
}

#[test]
fn the_name_of_a_recorded_cursor_is_frozen() {
    let cursor = LastCursor { stream: StreamId(17), checkpoint: Version(20), highest: Version(50) };
    let (mut catalog, name) = (Catalog::default(), "__last_cursor/17.20.50/a/b");
    catalog.apply(&catalog.creation_of_kind(name, StreamId(18), Kind::Internal)).unwrap();
    assert_eq!(cursor.name("a/b"), name);
    assert_eq!(Vec::from_iter(catalog.recorded_cursors("a/b")), [cursor]);
    assert_eq!(catalog.recorded_cursors("a").count(), 0);
}
