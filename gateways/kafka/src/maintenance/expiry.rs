//! Removes the rows of deleted streams, and of idle producers, transactional ids and groups.
//!
//! A wall-clock jump before a recovery makes versions jump too, so only measured ages prove that a row is
//! old.

use core::time::Duration;
use std::collections::BTreeSet;

use common::StreamId;
use common::ages::VersionAges;

use crate::Gateway;
use crate::error::Result;
use crate::state::rows::{GroupRow, Phase, ProducerRow, Row};
use crate::state::{BUDGET_BYTES, State, Stored, Table};

/// While producers use over half their budget. Well above the time for which clients retry by default.
const PRODUCER_EXPIRATION_SHORT: Duration = Duration::from_mins(30);
/// While producers use over half their budget.
const TRANSACTIONAL_ID_EXPIRATION_SHORT: Duration = Duration::from_hours(24);
/// For a group without members or commits, and its offsets.
const GROUP_RETENTION: Duration = Duration::from_hours(7 * 24);

impl Gateway {
    pub(super) async fn expire_rows(&self, ages: &VersionAges) -> Result<()> {
        let is_deleted = |state: &State, stream: u64| !state.catalog.contains(StreamId(stream));
        self.delete_rows(|state| &state.topics, |state, key, _| is_deleted(state, *key)).await?;
        self.delete_rows(|state| &state.starts, |state, key, _| is_deleted(state, *key)).await?;
        self.expire_offsets(ages).await?;
        self.delete_rows(|state| &state.codecs, |state, key, _| is_deleted(state, *key)).await?;
        self.expire_producers(ages).await?;
        self.expire_groups(ages).await
    }

    /// An offset on a deleted table stays as long as an idle group would, in case the table is replaced.
    async fn expire_offsets(&self, ages: &VersionAges) -> Result<()> {
        let streams =
            |state: &State| BTreeSet::from_iter(state.offsets.keys().map(|key| StreamId(key.1)));
        let mut deleted = streams(&self.store.state());
        // The groups of an earlier release may be stopped.
        if deleted.iter().any(|stream| self.store.state().is_table(*stream)) {
            self.note_table_reader().await;
        }
        deleted.retain(|stream| !self.store.state().catalog.contains(*stream));
        let tables = self.store.deleted_tables(deleted.clone()).await?;
        let expired = ages.older_than(GROUP_RETENTION);
        self.delete_rows(
            |state| &state.offsets,
            |_, (_, stream), stored| {
                let stream = StreamId(*stream);
                deleted.contains(&stream)
                    && (!tables.contains_key(&stream) || stored.position.version <= expired)
            },
        )
        .await
    }

    async fn expire_producers(&self, ages: &VersionAges) -> Result<()> {
        let is_crowded = self.store.state().usage.bytes::<ProducerRow>() > BUDGET_BYTES / 2;
        let older_than =
            |age: Duration, short| ages.older_than(if is_crowded { age.min(short) } else { age });

        // An unfinished transaction needs its producer's rows to count its bytes and recognise retries.
        // Rows that are written after `known` may belong to a transaction that `open` lacks.
        let known = self.store.state().through;
        let open: BTreeSet<i64> =
            self.store.state().unfinished_transactions().map(|(_, row)| row.producer.id).collect();
        let expired = older_than(self.config.producer_expiration, PRODUCER_EXPIRATION_SHORT);
        self.delete_rows(
            |state| &state.producers,
            |state, (stream, producer), stored| {
                let through =
                    if state.catalog.contains(StreamId(*stream)) { expired } else { known };
                stored.position.version <= through && !open.contains(producer)
            },
        )
        .await?;

        let expired =
            older_than(self.config.transactional_id_expiration, TRANSACTIONAL_ID_EXPIRATION_SHORT);
        self.delete_rows(
            |state| &state.transactions,
            |_, _, stored| !stored.row.is_unfinished() && stored.position.version <= expired,
        )
        .await
    }

    async fn expire_groups(&self, ages: &VersionAges) -> Result<()> {
        let now = self.runtime.wall();
        let is_expired = |state: &State, group: &Stored<GroupRow>| {
            group.row.phase == Phase::Empty
                && state.age_of(group, now) > GROUP_RETENTION
                && group.position.version <= ages.older_than(GROUP_RETENTION)
        };
        let expired = |state: &State| -> Vec<String> {
            state
                .groups
                .iter()
                .filter(|(_, group)| is_expired(state, group))
                .map(|(name, _)| name.clone())
                .collect()
        };
        let names = expired(&self.store.state());
        for name in names {
            // First, because the deletion can stop after some of the offsets.
            tracing::warn!(code = "kafka_group_expired", group = ?name, "dropping an idle group");
            self.delete_group(&name, is_expired).await?;
        }
        Ok(())
    }

    async fn delete_rows<R: Row>(
        &self,
        table: fn(&State) -> &Table<R>,
        is_obsolete: impl Fn(&State, &R::Key, &Stored<R>) -> bool,
    ) -> Result<()> {
        loop {
            let has_more = self.store.transact(|state, changes| {
                let mut rows =
                    table(state).iter().filter(|(key, row)| is_obsolete(state, key, row));
                rows.by_ref()
                    .take(self.rows_per_commit())
                    .try_for_each(|(key, _)| changes.delete::<R>(key))?;
                Ok(rows.next().is_some())
            });
            if !has_more.await? {
                return Ok(());
            }
        }
    }
}
