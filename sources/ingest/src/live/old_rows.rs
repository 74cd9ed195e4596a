//! Makes the old row of each change a row that its stream holds, because consumers retract it.
//!
//! DDL changes rows without logging them, so until the next snapshot the database's old rows differ from
//! the stream's. Meanwhile the sink takes them from an index of the stream. The index is derived from the
//! log, so a restart only builds it again, and building it too early changes no record.

use std::pin::pin;
use std::time::Duration;

use anyhow::Result;
use common::Code;

use super::database::{Database, Feed, Table};
use super::errors::refuse;
use super::options::Format;
use super::row_index::RowIndex;
use super::session::{OLD_ROWS_UNKNOWN, Session};
use super::state::TableState;
use crate::change::TableName;
use crate::keyed::KeyedChange;
use crate::runtime::timeout;

/// PostgreSQL drops a feed that sends nothing for a minute.
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(5);

impl<D: Database> Session<'_, '_, D> {
    /// Whether [`Self::build_index`] must run before this change is written.
    pub(super) async fn needs_index(
        &mut self,
        table: &TableName,
        change: &KeyedChange,
    ) -> Result<bool> {
        let Some(TableState::Synced(stored)) = self.sink.tables().get(table) else {
            return Ok(false);
        };
        let Some(transaction) = self.sink.batcher.transaction() else { return Ok(false) };
        let depends_on_rows = match change {
            KeyedChange::Truncate => false,
            KeyedChange::Insert(_) if stored.key.is_empty() => false,
            _ => stored.key.is_empty() || self.options.format == Format::Debezium,
        };
        if !depends_on_rows {
            return Ok(false);
        }
        if let Some(index) = self.sink.indexes.get(table) {
            return Ok(index.as_ref().is_some_and(RowIndex::needs_rebuild));
        }
        Ok(stored.is_altered
            || stored.is_unverified()
            || self.database.may_be_outdated(stored, transaction).await?)
    }

    pub(super) async fn build_index(
        &mut self,
        table: &TableName,
        feed: &mut D::Feed,
    ) -> Result<()> {
        let durable = self.sink.stored().expect("`prepare` has stored a checkpoint").at.clone();
        {
            let mut build = pin!(self.sink.build_index(table));
            // A failed feed must not cancel the build, which may be submitting a batch.
            let mut sent = Ok(());
            loop {
                match timeout(KEEPALIVE_INTERVAL, &mut build).await {
                    Ok(outcome) => break outcome.and(sent)?,
                    Err(_) if sent.is_ok() => sent = feed.confirm(&durable).await,
                    Err(_) => {}
                }
            }
        }
        if let Some(None) = self.sink.indexes.get(table) {
            self.check_unknown_rows(table).await?;
        }
        Ok(())
    }

    /// If the snapshot of a trimmed stream will be refused, refuses before a wrong old row is written.
    async fn check_unknown_rows(&mut self, table: &TableName) -> Result<()> {
        let Some(TableState::Synced(stored)) = self.sink.tables().get(table) else { return Ok(()) };
        let is_refused = |current: &Table| {
            current.name == *table
                && stored.is_outdated(&current.definition, self.options.ignores_column_changes)
                && !stored.is_outdated(&current.definition, true)
        };
        if self.database.tables().await?.iter().any(is_refused) {
            return refuse(Code::SourceTable, format!("table {table}: {OLD_ROWS_UNKNOWN}"));
        }
        tracing::warn!(
            "the stream of {table} is trimmed or has foreign records, so the old rows of its changes are the \
             database's, and may differ from the rows that consumers hold"
        );
        Ok(())
    }
}
