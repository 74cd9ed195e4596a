//! Marks what a restore or salvage may have lost from before its version, with empty internal streams.
//!
//! | mark | loss | effect |
//! |---|---|---|
//! | `__offsets/FORK/loss` | rows of tables | the fork counts as a salvage, until it is accepted (I42) |
//! | `__offsets/FORK/pause` | settings, or compacted records | retention is paused, until it is deleted |

use super::reused_offsets::PREFIX;
use super::{
    Catalog, EXPIRY_PREFIX, Entry, Fork, KAFKA_STATE, Kind, SNAPSHOT_PREFIX, consumer_marks,
};
use crate::record::Record;
use crate::{Offset, StreamId, Version};

const ROWS_SUFFIX: &str = "/loss";
const PAUSE_SUFFIX: &str = "/pause";

/// For the reports of salvages, and of restores with incomplete streams.
pub const LOSS_ADVICE: &str = "changes of cursors, policies and row expiry may be lost, so check them. \
    If `millrace status` says that retention is paused, see `millrace cluster resume-retention --help`";

/// What the holes in some streams may have lost.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Losses {
    /// Rows of tables, or their creations and deletions.
    pub has_rows: bool,
    /// Retention could delete saved records: an earlier, shorter setting may be back, a floor may rely on a
    /// lost snapshot, or a compaction would discard the snapshot from before a hole.
    pub pauses_retention: bool,
}

impl Losses {
    /// For these streams with holes.
    #[must_use]
    pub fn of(catalog: &Catalog, incomplete: impl Iterator<Item = StreamId>) -> Self {
        let kafka = catalog.find_internal(KAFKA_STATE);
        let mut losses = Self::default();
        for id in incomplete {
            let is_expiry =
                catalog.internal_name(id).is_some_and(|of| of.starts_with(EXPIRY_PREFIX));
            losses.has_rows |= id == StreamId::CATALOG || catalog.kind(id) == Some(Kind::Table);
            losses.pauses_retention |= matches!(id, StreamId::CATALOG | StreamId::RETENTION)
                || is_expiry
                || kafka == Some(id)
                || catalog.snapshot_stream(id).is_some()
                || catalog.is_snapshot_stream(id);
        }
        losses
    }

    /// The names of its marks.
    pub fn marks(self, fork: &Fork) -> impl Iterator<Item = String> + use<> {
        let marks = [(ROWS_SUFFIX, self.has_rows), (PAUSE_SUFFIX, self.pauses_retention)];
        let names = marks.map(|(suffix, is_due)| is_due.then(|| mark_name(fork, suffix)));
        names.into_iter().flatten()
    }
}

#[doc(hidden)]
impl Fork {
    /// Whether this record of the catalog shows a salvage, or a restore that counts as one.
    #[must_use]
    pub fn is_salvage(record: &Record, entry: &Entry) -> bool {
        let internal = entry.name.as_deref().filter(|_| entry.kind == Kind::Internal);
        internal.is_some_and(|name| is_mark(name, ROWS_SUFFIX))
            || Self::from_record(record).is_some_and(|fork| !fork.is_rollback())
    }
}

#[doc(hidden)]
impl Catalog {
    /// The marks that pause retention. A lookup needs [`Selector::fork_marks`](crate::internal::Selector).
    pub fn retention_pauses(&self) -> impl Iterator<Item = StreamId> {
        let marks = self.with_prefix(PREFIX).map(|(_, id)| id);
        marks.filter(|id| self.internal_name(*id).is_some_and(|of| is_mark(of, PAUSE_SUFFIX)))
    }

    /// Whether it has any of the [`Catalog::retention_pauses`].
    #[must_use]
    pub fn pauses_retention(&self) -> bool {
        self.retention_pauses().next().is_some()
    }

    /// Whether it is a mark of a fork's losses or consumers.
    #[must_use]
    pub fn is_fork_mark(&self, stream: StreamId) -> bool {
        self.internal_name(stream).is_some_and(|name| {
            is_mark(name, ROWS_SUFFIX)
                || is_mark(name, PAUSE_SUFFIX)
                || name.starts_with(consumer_marks::PREFIX)
        })
    }

    /// Whether it holds another stream's snapshots.
    #[must_use]
    pub fn is_snapshot_stream(&self, stream: StreamId) -> bool {
        self.internal_name(stream).is_some_and(|name| name.starts_with(SNAPSHOT_PREFIX))
    }

    /// Whether a later fork has lost any record that the stream had before `end` at `version`. Others may
    /// have taken their offsets.
    #[must_use]
    pub fn has_lost_before(&self, stream: StreamId, end: Offset, version: Version) -> bool {
        self.end_at_fork(stream, version).is_some_and(|kept| kept < end)
    }

    /// Whether a stream's snapshot may be incomplete. If it has none, a stream that has lost its name may be
    /// that snapshot.
    pub fn may_have_lost_snapshot(
        &self,
        stream: StreamId,
        has_lost_names: bool,
        is_incomplete: impl Fn(StreamId) -> bool,
    ) -> bool {
        self.snapshot_stream(stream).map_or(has_lost_names, is_incomplete)
    }

    pub(super) fn has_lost_rows(&self, fork: &Fork) -> bool {
        self.find_internal(&mark_name(fork, ROWS_SUFFIX)).is_some()
    }

    fn internal_name(&self, stream: StreamId) -> Option<&str> {
        self.name(stream).filter(|_| self.kind(stream) == Some(Kind::Internal))
    }
}

fn mark_name(fork: &Fork, suffix: &str) -> String {
    format!("{PREFIX}{}{suffix}", fork.version.0)
}

fn is_mark(name: &str, suffix: &str) -> bool {
    name.starts_with(PREFIX) && name.ends_with(suffix)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::catalog::{expiry_name, snapshot_name};

    const FORK: Fork = Fork::new(Version(5), Version(10));

    #[test]
    fn a_hole_marks_only_what_it_can_change_and_takes_no_new_id() {
        let mut before = Catalog::default();
        let [plain, table, expiry, kafka, topic, snapshots] =
            [16, 17, 18, 19, 20, 21].map(StreamId);
        for (name, id, kind) in [
            ("events", plain, Kind::Plain),
            ("t", table, Kind::Table),
            (&expiry_name(table), expiry, Kind::Internal),
            (KAFKA_STATE, kafka, Kind::Internal),
            ("compacted", topic, Kind::Plain),
            (&snapshot_name(topic), snapshots, Kind::Internal),
        ] {
            before.apply(&before.creation_of_kind(name, id, kind)).unwrap();
        }
        for (hole, has_rows, pauses_retention) in [
            (plain, false, false),
            (table, true, false),
            (expiry, false, true),
            (kafka, false, true),
            (topic, false, true),
            (snapshots, false, true),
            (StreamId::RETENTION, false, true),
            (StreamId::CATALOG, true, true),
        ] {
            let (mut catalog, next_id) = (before.clone(), before.next_id());
            let marks = Losses::of(&before, [hole].into_iter()).marks(&FORK);
            let records = FORK.records_with(before.clone(), next_id, marks);
            let (unmarked, marks) = records.split_at(2);
            unmarked.iter().for_each(|of| catalog.apply(of).unwrap());
            let unmarked_id = catalog.next_id();
            marks.iter().for_each(|mark| catalog.apply(mark).unwrap());
            let is_salvage = |mark| Fork::is_salvage(mark, &Entry::from_record(mark).unwrap());
            assert_eq!(marks.iter().any(is_salvage), has_rows, "{hole}");
            assert_eq!(catalog.salvaged_through(), has_rows.then_some(FORK.restored), "{hole}");
            assert_eq!(catalog.pauses_retention(), pauses_retention, "{hole}");
            assert_eq!(catalog.next_id(), unmarked_id);
        }
    }

    #[test]
    fn a_users_stream_is_no_mark() {
        let mut catalog = Catalog::default();
        catalog.apply(&FORK.records(catalog.clone(), catalog.next_id())[0]).unwrap();
        for suffix in [ROWS_SUFFIX, PAUSE_SUFFIX] {
            let name = mark_name(&FORK, suffix);
            let creation = catalog.creation_of_kind(&name, catalog.next_id(), Kind::Plain);
            catalog.apply(&creation).unwrap();
            assert!(!Fork::is_salvage(&creation, &Entry::from_record(&creation).unwrap()));
        }
        assert_eq!((catalog.salvaged_through(), catalog.pauses_retention()), (None, false));
    }
}
