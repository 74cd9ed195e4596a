//! ReadTables: the events of the SDK's table reader as responses of bounded size.

use core::time::Duration;
use std::sync::Arc;

use futures_util::StreamExt;
use futures_util::stream::{self, BoxStream};
use millrace_client::{
    Code, Database, Error, Result, RowChange, Schema, TableEvent, TableReader, TableReaderOptions,
    Version,
};
use prost::Message;

use crate::pull::RESPONSE_BYTES_MAX;
use crate::v1::{self, ReadTablesRequest, ReadTablesResponse};
use crate::{Caller, Gateway, Permission};

/// Of one gateway. Each has a cache, and an event of a few MiB.
const READERS_MAX: usize = 128;
/// Clients take a silent node for dead.
const SILENCE_MAX: Duration = Duration::from_secs(1);

/// Each open reader has a clone.
#[derive(Clone, Default)]
pub(crate) struct Readers(Arc<()>);

struct Reading {
    db: Database,
    caller: Arc<dyn Caller>,
    reader: TableReader,
    cursor: String,
    /// The table and the unsent changes of the current event.
    table: Arc<str>,
    changes: std::vec::IntoIter<RowChange>,
    /// Of the version that the caller has reserved.
    version_bytes: usize,
    _counted: Readers,
}

impl Gateway {
    pub async fn read_tables(
        &self,
        caller: Arc<dyn Caller>,
        request: ReadTablesRequest,
    ) -> Result<BoxStream<'static, Result<ReadTablesResponse>>> {
        let options = options_of(&request)?;
        let cursor = options.cursor_name();
        request.tables.iter().try_for_each(|table| match &cursor {
            Some(cursor) => caller.require_cursor(cursor, table),
            None => caller.require(Permission::Read(table)),
        })?;
        let counted = self.readers.add()?;
        let options = options.remote(cursor.as_ref().and_then(|of| caller.admit_cursors(of).err()));
        let tables = Vec::from_iter(request.tables.iter().map(String::as_str));
        let reading = Reading {
            db: self.db.clone(),
            caller,
            reader: self.db.read_tables(&tables, options).await?,
            cursor: cursor.unwrap_or_default(),
            table: Arc::default(),
            changes: Vec::new().into_iter(),
            version_bytes: 0,
            _counted: counted,
        };
        let responses = stream::try_unfold(Box::new(reading), |mut reading| async move {
            Ok(reading.next().await?.map(|response| (response, reading)))
        });
        Ok(responses.boxed())
    }
}

impl Reading {
    async fn next(&mut self) -> Result<Option<ReadTablesResponse>> {
        let mut response = ReadTablesResponse::default();
        if self.changes.len() == 0 {
            self.hold(Vec::new())?;
            let deadline = self.db.clock().now() + SILENCE_MAX;
            let Ok(event) = self.db.until(deadline, "an event", self.reader.next_event()).await
            else {
                return Ok(Some(response));
            };
            match event? {
                None => return Ok(None),
                Some(TableEvent::Reset { table, schema, .. }) => {
                    response.reset_table = Some(definition(&table, schema.as_deref()));
                }
                Some(TableEvent::Alter { table, schema, .. }) => {
                    response.alter_table = Some(definition(&table, Some(&schema)));
                }
                Some(TableEvent::Changes { table, changes, .. }) => {
                    self.table = table;
                    self.hold(changes)?;
                }
                Some(TableEvent::Commit(position)) => {
                    response.commit = Some(v1::TableCommit {
                        position: position.to_string(),
                        version: position.version().0,
                        cursor: self.cursor.clone(),
                        done: self.reader.is_complete(),
                    });
                }
                Some(other) => {
                    unreachable!("the node is built with its client, and knows {other:?}")
                }
            }
        }
        if self.changes.len() > 0 {
            response.changes = Some(self.take_changes()?);
        }
        Ok(Some(response))
    }

    /// An event that takes several responses stays in memory until its consumer has read them, and so does
    /// the rest of its version.
    fn hold(&mut self, changes: Vec<RowChange>) -> Result<()> {
        let bytes_of = |RowChange { key, row, old_row, .. }: &RowChange| {
            size_of::<RowChange>()
                + row.iter().chain(old_row).chain([key]).map(|of| of.len()).sum::<usize>()
        };
        let version_bytes = self.reader.held_bytes();
        let bytes = version_bytes + changes.iter().map(bytes_of).sum::<usize>();
        self.changes = changes.into_iter();
        // A version is admitted once, or the call could fail in the middle of it.
        if core::mem::replace(&mut self.version_bytes, version_bytes) == version_bytes
            && version_bytes > 0
        {
            return Ok(());
        }
        self.caller.reserve(if bytes > self.response_bytes_max() { bytes } else { 0 })
    }

    fn take_changes(&mut self) -> Result<v1::TableChanges> {
        // The policy may have been reloaded.
        self.caller.require(Permission::Read(&self.table))?;
        let (mut rows, mut bytes) = (Vec::new(), 0);
        while bytes <= self.response_bytes_max()
            && let Some(RowChange { key, row, old_row, .. }) = self.changes.next()
        {
            let change = v1::RowChange { key, row, old_row };
            bytes += change.encoded_len();
            rows.push(change);
        }
        Ok(v1::TableChanges { table: self.table.to_string(), rows })
    }

    fn response_bytes_max(&self) -> usize {
        self.db.knobs().memory.share(RESPONSE_BYTES_MAX)
    }
}

impl Readers {
    fn add(&self) -> Result<Self> {
        let added = self.clone();
        if Arc::strong_count(&added.0) > 1 + READERS_MAX {
            let detail = format!("the node has its limit of {READERS_MAX} table readers");
            return Err(Error::new(Code::Overloaded, detail));
        }
        Ok(added)
    }
}

fn options_of(request: &ReadTablesRequest) -> Result<TableReaderOptions> {
    type Options = TableReaderOptions;
    let consumer = Some(request.consumer.as_str()).filter(|name| !name.is_empty());
    let position = request.resume.as_deref().map(str::parse).transpose()?;
    let options = Options::new().shard(request.shard_index, request.shard_count.unwrap_or(1));
    let options = consumer.into_iter().fold(options, Options::consumer);
    let options = position.into_iter().fold(options, Options::resume);
    let options = request.after.map(Version).into_iter().fold(options, Options::after);
    let options = request.at.map(Version).into_iter().fold(options, Options::at);
    let options = if request.old_rows { options.old_rows() } else { options };
    let options = if request.merge { options.merge() } else { options };
    Ok(if request.follow { options } else { options.once() })
}

fn definition(table: &str, schema: Option<&Schema>) -> v1::TableDefinition {
    v1::TableDefinition { table: table.to_owned(), schema: schema.map(crate::schemas::encode) }
}
