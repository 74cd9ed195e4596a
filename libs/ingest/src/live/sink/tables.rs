//! Opens and checks the streams of a source's tables, and reads their rows back.

use std::collections::BTreeMap;

use anyhow::Result;
use common::catalog::Kind;
use common::{Code, StreamId};

use super::Sink;
use crate::change::TableName;
use crate::keyed::KeyedChange;
use crate::live::database::Table;
use crate::live::debezium::Envelopes;
use crate::live::errors::refuse;
use crate::live::options::Format;
use crate::live::reconcile::Reconciler;
use crate::retry::{client_code, retry};
use crate::streams::{fold_all, stream_name, target_kind};

impl Sink<'_> {
    /// Refuses to continue a table whose stream was deleted: a new stream would lack the earlier rows.
    pub(in crate::live) async fn check_streams(&self) -> Result<()> {
        let streams =
            BTreeMap::from_iter(retry(|| async { Ok(self.client.list_streams().await?) }).await?);
        for (table, definition) in self.synced() {
            let name = format!("{}{}", self.options.source.prefix, stream_name(&table, false));
            if streams
                .get(&name)
                .is_none_or(|found| definition.stream.is_some_and(|id| id != found.0))
            {
                let detail = format!(
                    "the stream {name} was deleted; refill it with --resnapshot, or use --exclude"
                );
                return refuse(Code::SourceMismatch, detail);
            }
        }
        Ok(())
    }

    pub(in crate::live) async fn open_for_snapshot(&mut self, table: &Table) -> Result<StreamId> {
        let stream = self.open_output(&table.name).await?;
        let has_keyed_rows =
            self.options.format == Format::Rows && !table.definition.key.is_empty();
        if target_kind(self.client, stream).await? == Kind::Table && !has_keyed_rows {
            let detail =
                "its stream is a table, which needs a key and --format rows; use a plain stream";
            return refuse(Code::WrongKind, detail);
        }
        Ok(stream)
    }

    /// The rows of a table's stream, or `None` if it is trimmed or has foreign records.
    pub(in crate::live) async fn stored_rows(
        &mut self,
        table: &TableName,
    ) -> Result<Option<Reconciler>> {
        let stream = self.open_output(table).await?;
        self.batcher.close_stream(stream);
        self.flush().await?;
        let (client, format) = (self.client, self.options.format);
        let read =
            || fold_all(client, stream, move || Reconciler::new(format), Reconciler::add_stored);
        let rows = match retry(read).await {
            Err(error) if client_code(&error) == Some(Code::Trimmed) => None,
            rows => Some(rows?).filter(Reconciler::is_complete),
        };
        let is_empty = rows.as_ref().is_some_and(Reconciler::is_empty);
        if !is_empty && !self.tables.contains_key(table) && !self.options.resnapshot {
            let detail = format!(
                "the stream of {table} has records from elsewhere; use a new --source with a --prefix, or \
                 --resnapshot to replace its rows"
            );
            return refuse(Code::SourceMismatch, detail);
        }
        Ok(rows)
    }

    pub(in crate::live) fn truncate_unknown_rows(&mut self, table: &TableName) {
        tracing::warn!(
            "the stream of {table} is trimmed or has foreign records: writing a truncate"
        );
        self.add(table, KeyedChange::Truncate);
    }

    /// Flink rejects Debezium's truncate event, so each row is deleted. After an interruption, the stream
    /// shows which rows remain.
    pub(super) async fn delete_all(&mut self, table: &TableName) -> Result<()> {
        let Some(rows) = self.stored_rows(table).await? else {
            self.truncate_unknown_rows(table);
            return Ok(());
        };
        rows.differences(async |change| {
            self.add(table, change);
            self.submit().await
        })
        .await
    }

    pub(super) async fn open_output(&mut self, table: &TableName) -> Result<StreamId> {
        let stream = self.pipeline.ingester.stream_of(&stream_name(table, false)).await?;
        let envelopes = Envelopes::new(&self.options.source.name, &self.settings.origin, table);
        self.outputs.insert(table.clone(), (stream, envelopes));
        Ok(stream)
    }
}
