//! Calls for the gateways and services inside a node. They may change in any release.

use core::cmp::Reverse;
use std::sync::Arc;

use client::handle::SessionHandle;
use common::Knobs;
use common::catalog::{Kind, check_name};
use common::internal::Selector;
use common::internal::change::Change;
use common::message::{ReadRows, Rows};
use common::record::{Op, Record};
use futures_util::future::BoxFuture;

pub use common::internal::{
    ColumnList, ColumnTokens, Declaration, Literal, Spelling, StoredKey, TypeName, Value,
};
pub use common::schema::{Collation, row_id};

pub use crate::consume::decoded_bytes;
pub use crate::consume::topics::{incomplete_topic_warning, incomplete_topics};
pub use crate::retry::{Combiner, DirectAttempt, Losses, RemoteAttempt, Reservation};
pub use crate::schema::new_typed;
pub use crate::table::add_each;
pub use crate::transaction::ReadRange;
use crate::{Clock, Code, Database, Error, Result, Stream, StreamId, Table, lock};

/// Answers the reads of large tables instead of the nodes, in the simulator.
pub type RowSource =
    Arc<dyn Fn(ReadRows) -> BoxFuture<'static, Result<Rows, client::Error>> + Send + Sync>;

#[doc(hidden)]
impl Database {
    pub fn session(&self) -> &SessionHandle {
        &self.0.session
    }

    pub fn clock(&self) -> &dyn Clock {
        &*self.0.clock
    }

    pub fn knobs(&self) -> &Knobs {
        &self.0.knobs
    }

    pub fn set_row_source(&self, source: RowSource) {
        *lock(&self.0.row_source) = Some(source);
    }

    /// The stream or table of this name.
    pub async fn find(&self, name: &str) -> Result<Stream> {
        Ok(self.find_all(&[name.to_owned()]).await?.remove(0))
    }

    pub async fn find_all(&self, names: &[String]) -> Result<Vec<Stream>> {
        self.find_with_internal(names, |_| false).await
    }

    /// Also finds `ingest/SOURCE/state`, which users may read but not change.
    pub async fn find_readable(&self, names: &[String]) -> Result<Vec<Stream>> {
        self.find_with_internal(names, |name| {
            name.starts_with("ingest/") && name.ends_with("/state")
        })
        .await
    }

    /// The live stream of this id, which may be internal.
    pub async fn find_id(&self, id: StreamId) -> Result<Stream> {
        let catalog = self.look_up(vec![Selector::Id(id)]).await?;
        let unknown = || Error::new(Code::UnknownStream, format!("stream {id} does not exist"));
        let (name, kind) = catalog.name(id).zip(catalog.kind(id)).ok_or_else(unknown)?;
        Ok(Stream::new(self, id, name, kind).with_schema_in(&catalog))
    }

    async fn find_with_internal(
        &self,
        names: &[String],
        is_wanted: fn(&str) -> bool,
    ) -> Result<Vec<Stream>> {
        names.iter().try_for_each(|name| check_name(name)).map_err(client::Error::from)?;
        let selectors = names.iter().cloned().map(Selector::Name).collect();
        let catalog = self.look_up(selectors).await?;
        let found = names.iter().map(|name| catalog.find(name).map(|id| (id, catalog.kind(id))));
        let streams = names.iter().zip(found).map(|(name, found)| match found {
            Some((id, Some(kind))) if kind != Kind::Internal || is_wanted(name) => {
                Ok(Stream::new(self, id, name, kind).with_schema_in(&catalog))
            }
            _ => Err(Error::new(
                Code::UnknownStream,
                format!("no stream or table is named {name:?}"),
            )),
        });
        streams.collect()
    }

    pub fn table_of(&self, stream: Stream) -> Result<Table> {
        stream.id_in(self)?;
        if !stream.is_table() {
            return Err(Error::new(Code::WrongKind, format!("{:?} is not a table", stream.name)));
        }
        Ok(self.shared_table(stream))
    }

    /// `None` if no table has this id.
    pub async fn table_with_id(&self, id: StreamId) -> Result<Option<Table>> {
        let catalog = self.look_up(vec![Selector::Id(id)]).await?;
        Ok(catalog.name(id).and_then(|name| self.table_in(&catalog, name).ok()))
    }

    /// Does for a caller that commits by itself what a transaction does for its writes: it converts the key,
    /// and has the cluster follow the table for a row's TTL.
    pub async fn prepare_write(&self, table: &Table, mut record: Record) -> Result<Record> {
        if record.op != Op::Append {
            record.key = table.stream.stored_key(record.key)?.into();
        }
        if Change::of_owned(&record).ttl_ms().is_some() {
            table.enable_ttls(self).await?;
        }
        Ok(record)
    }

    /// Frees a table's rows once its handles are dropped.
    pub fn forget_table(&self, table: StreamId) {
        lock(&self.0.tables).remove(&table);
    }

    /// Loaded tables keep their rows of this version until the result is dropped, memory permitting.
    #[must_use]
    pub fn hold_version(&self, version: crate::Version) -> Box<dyn Send> {
        Box::new(self.0.read_versions.hold(version))
    }

    /// Unloads the largest tables until the others fit `bytes_max`.
    pub fn unload_tables(&self, bytes_max: usize) {
        let tables = Vec::from_iter(lock(&self.0.tables).values().cloned());
        let mut sizes = Vec::from_iter(tables.iter().map(|table| (table.memory_bytes(), table)));
        sizes.sort_by_key(|(bytes, _)| Reverse(*bytes));
        let mut total: usize = sizes.iter().map(|(bytes, _)| bytes).sum();
        for (bytes, table) in sizes {
            if total > bytes_max {
                table.unload(self);
                total -= bytes;
            }
        }
    }
}
