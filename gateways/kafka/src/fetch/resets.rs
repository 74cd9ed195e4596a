//! Refuses a table's consumer whose offset is from before a replacement or a restore (I42).
//!
//! Kafka has no record that says to discard all rows, and clients handle OFFSET_OUT_OF_RANGE by themselves.
//! So the error is one that they report.

use std::collections::{BTreeMap, BTreeSet};

use common::StreamId;
use common::catalog::{KAFKA_TABLES, Kind};
use common::internal::{ConsumerMarks, Feature, Selector};

use super::Range;
use crate::Gateway;
use crate::error::{Failure, Kafka, Result};
use crate::offset_map::{OffsetMap, table_shift};
use crate::state::rows::OffsetRow;
use crate::state::{State, Store, Stored};

/// What a group resumes at, in place of a lost offset or one from before a reset. It is never fetched or
/// stored, so a consumer that was given it skips no record once the restore is accepted.
pub(crate) const REFUSED_OFFSET: i64 = i64::MAX - 1;

impl State {
    /// Whether a consumer of this stream may have rows that a restore or salvage has lost.
    pub(super) fn may_have_lost_rows(&self, stream: StreamId) -> bool {
        self.is_table(stream) && self.catalog.unaccepted_forks().next().is_some()
    }

    pub(crate) fn check_not_reset(&self, range: &Range, kafka_offset: i64) -> Result<()> {
        let (table, offsets) = (range.state.stream, &range.offsets);
        if kafka_offset == REFUSED_OFFSET {
            let name = self.catalog.name(table).unwrap_or_default();
            let detail = format!(
                "the group may have read table {name:?} before it was replaced or restored. It must \
                 discard those rows, and start at the earliest offset. For a new group, run `millrace \
                 cluster accept-restore --new-consumer` with its name"
            );
            return Err(Failure::new(Kafka::PolicyViolation, detail));
        }
        if self.lacks_rows(range) {
            let name = self.catalog.name(table).unwrap_or_default();
            let detail =
                format!("table {name:?} has lost some of its rows: drop it, and create it again");
            return Err(Failure::new(Kafka::PolicyViolation, detail));
        }
        if offsets.is_identity() {
            return Ok(());
        }
        let own = offsets.position(common::Offset::ZERO)..=offsets.record(range.end);
        let is_of_other_table = table_shift(&self.catalog, table).is_some()
            && kafka_offset > 0
            && !own.contains(&kafka_offset);
        if is_of_other_table || (self.may_have_lost_rows(table) && offsets.is_in_gap(kafka_offset))
        {
            let name = self.catalog.name(table).unwrap_or_default();
            let detail = format!(
                "offset {kafka_offset} in table {name:?} is from before it was replaced or restored. The \
                 consumer must discard its rows, and start at the earliest offset"
            );
            return Err(Failure::new(Kafka::PolicyViolation, detail));
        }
        Ok(())
    }

    /// Whether a restore or salvage may have lost the offset that this group lacks in a table. Without a gap,
    /// the operator has said that no consumer is further.
    pub(crate) fn may_have_lost_offset(&self, group: &str, stream: StreamId) -> bool {
        let fork = self.catalog.unaccepted_forks().next().filter(|_| self.is_table(stream));
        let Some(fork) = fork else { return false };
        let earlier = self.catalog.forks().filter(|of| of.version < fork.version).last();
        let has_gap = fork.kafka_shift > earlier.map_or(0, |of| of.kafka_shift);
        has_gap && ConsumerMarks::of(fork).refuses(&self.catalog, group, &[])
    }

    /// Whether a salvage or restore has left a table with only its records after a hole.
    fn lacks_rows(&self, range: &Range) -> bool {
        let first = range.state.first_offset;
        self.is_table(range.state.stream)
            && first > common::Offset::ZERO
            && !range.snapshot.as_ref().is_some_and(|of| of.has_all_rows_before(first))
            && self.catalog.forks().next().is_some()
    }

    /// Whether a group's offset in a table is from before a restore or salvage, so that its consumer may be
    /// further. Without a gap, the operator has said that none is.
    pub(crate) fn is_restored(&self, stream: StreamId, stored: &Stored<OffsetRow>) -> bool {
        let fork = self.catalog.unaccepted_forks().next().filter(|_| self.is_table(stream));
        let end = fork
            .filter(|of| stored.position.version < of.version)
            .and_then(|of| of.ends.get(&stream));
        let offsets = OffsetMap::of(&self.catalog, stream);
        end.is_some_and(|end| offsets.position(*end) < offsets.record(*end))
    }
}

impl Gateway {
    /// From now on, compaction writes tombstones, and new tables get a shift. An error only delays that.
    pub(crate) async fn note_table_reader(&self) {
        if self.store.state().catalog.find_internal(KAFKA_TABLES).is_none() {
            let create = async {
                self.session.require(Feature::TableOffsets).await?;
                self.session.ensure_internal(KAFKA_TABLES.to_owned()).await
            };
            let _retried = self.store.within_timeout(create).await;
        }
    }
}

impl Store {
    /// The names of the deleted tables among these streams.
    pub(crate) async fn deleted_tables(
        &self,
        streams: BTreeSet<StreamId>,
    ) -> Result<BTreeMap<StreamId, String>> {
        if streams.is_empty() {
            return Ok(BTreeMap::new());
        }
        let selectors = streams.iter().copied().map(Selector::Deleted).collect();
        let catalog = self.within_timeout(self.session.look_up(selectors)).await?;
        let tables =
            streams.into_iter().filter(|id| catalog.deleted_kind(*id) == Some(Kind::Table));
        Ok(tables.filter_map(|id| Some((id, catalog.deleted_name(id)?.to_owned()))).collect())
    }

    /// For these groups' offsets on deleted tables, the tables that have those names now. A group is
    /// refused there until it has committed an offset.
    pub(crate) async fn successors(&self, groups: &[&str]) -> Result<BTreeMap<StreamId, StreamId>> {
        let deleted = |state: &State| {
            let streams = groups.iter().flat_map(|group| state.offsets_of(group));
            streams.map(|(stream, _)| stream).filter(|id| !state.catalog.contains(*id)).collect()
        };
        let deleted = deleted(&self.state());
        let names = self.deleted_tables(deleted).await?;
        let catalog = &self.state().catalog;
        let all = names.into_iter().filter_map(|(old, name)| Some((old, catalog.find(&name)?)));
        Ok(all.filter(|(_, new)| table_shift(catalog, *new).is_some()).collect())
    }
}
