//! The table reader.

use std::sync::Arc;

use millrace_client::{self as sdk, TableEvent, TableReaderOptions, Version};
use pyo3::prelude::*;
use pyo3::types::PyList;

use crate::call::Call;
use crate::connection::{Connection, Exclusive, Handle};
use crate::consume::{SchemaFields, Taken, schema_fields, within};
use crate::convert::{Result, Timeout};
use crate::rows::{Part, Rows};

/// Its kind, table or position, version and schema, and then its keys, rows and old rows.
type EventFields = (&'static str, String, u64, Option<SchemaFields>, Vec<Rows>);

#[pyclass(frozen, module = "millrace._native")]
pub(crate) struct TableReader(Exclusive<sdk::TableReader>, Handle<sdk::TableCheckpointer>);

#[derive(FromPyObject)]
#[pyo3(from_item_all)]
pub(crate) struct ReaderTerms {
    consumer: Option<String>,
    resume: Option<String>,
    after: Option<u64>,
    at: Option<u64>,
    old_rows: bool,
    merge: bool,
    once: bool,
    shard: (u32, u32),
}

#[pymethods]
impl TableReader {
    fn next_event(&self, timeout: Option<Timeout>, taken: Py<PyList>) -> Result<Call> {
        let next = self.0.locked(|mut reader| async move {
            Ok(Taken(reader.next_event().await?.map(event_fields), taken))
        })?;
        Ok(Call::new(self.0.connection(), within(timeout, next)))
    }

    fn checkpoint(&self, position: &str) -> Result<Call> {
        let position = position.parse()?;
        self.1.call(|cursors| async move { Ok(cursors.checkpoint(position).await?) })
    }

    fn close(&self) {
        self.0.close();
    }
}

impl TableReader {
    pub(crate) fn new(connection: &Arc<Connection>, reader: sdk::TableReader) -> Self {
        let checkpointer = connection.handle(reader.checkpointer());
        Self(connection.exclusive("reader", reader), checkpointer)
    }
}

impl TryFrom<ReaderTerms> for TableReaderOptions {
    type Error = sdk::Error;

    fn try_from(terms: ReaderTerms) -> sdk::Result<Self> {
        let position = terms.resume.map(|text| text.parse()).transpose()?;
        let options = Self::new().shard(terms.shard.0, terms.shard.1);
        let options = terms.consumer.into_iter().fold(options, Self::consumer);
        let options = position.into_iter().fold(options, Self::resume);
        let options = terms.after.map(Version).into_iter().fold(options, Self::after);
        let options = terms.at.map(Version).into_iter().fold(options, Self::at);
        let options = if terms.old_rows { options.old_rows() } else { options };
        let options = if terms.merge { options.merge() } else { options };
        Ok(if terms.once { options.once() } else { options })
    }
}

fn event_fields(event: TableEvent) -> EventFields {
    let (kind, table, schema, changes) = match event {
        TableEvent::Commit(position) => {
            return ("commit", position.to_string(), position.version().0, None, Vec::new());
        }
        TableEvent::Reset { table, schema, .. } => ("reset", table, schema, Vec::new()),
        TableEvent::Alter { table, schema, .. } => ("alter", table, Some(schema), Vec::new()),
        TableEvent::Changes { table, schema, changes, .. } => ("changes", table, schema, changes),
        other => unreachable!("the package is built with its client, and knows {other:?}"),
    };
    let fields = schema.as_deref().filter(|_| changes.is_empty()).map(schema_fields);
    let changes = Arc::new(changes);
    let parts = [Part::Keys, Part::Rows, Part::OldRows];
    let parts = parts.map(|part| Rows::new(schema.clone(), Arc::clone(&changes), part));
    (kind, table.to_string(), 0, fields, parts.into())
}
