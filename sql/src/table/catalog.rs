//! One principal's connection to the cluster, and its cache of definitions.
//!
//! A definition is used for [`LEASE`] after its lookup began, and a change to it is acknowledged only that
//! long after its commit. So frontends need not know of each other.

use core::time::Duration;
use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};

use millrace_client::{Code, Database, Stream, Table};

use super::Definition;
use crate::error::{Result, fail, unsupported};
use crate::lock;
use crate::runtime::{Instant, sleep};

const LEASE: Duration = Duration::from_millis(200);
const ENTRIES_MAX: usize = 10_000;

pub(crate) struct Catalog {
    pub(crate) db: Database,
    entries: Mutex<BTreeMap<String, Entry>>,
    /// Callers wait for one lookup instead of repeating it.
    looking_up: tokio::sync::Mutex<()>,
}

#[derive(Clone)]
pub(crate) struct Entry {
    pub(super) table: Table,
    pub(super) definition: Arc<Definition>,
    /// A read version from before this may precede the table's creation.
    pub(super) first_seen: Instant,
    expires: Instant,
}

impl Catalog {
    pub(crate) fn new(db: Database) -> Self {
        Self { db, entries: Mutex::default(), looking_up: tokio::sync::Mutex::default() }
    }

    pub(super) async fn find(&self, name: &str) -> Result<Option<Entry>> {
        let asked = Instant::now();
        let cached = || lock(&self.entries).get(name).filter(|of| asked < of.expires).cloned();
        if let Some(entry) = cached() {
            return Ok(Some(entry));
        }
        let _turn = self.looking_up.lock().await;
        match cached() {
            None => Box::pin(self.look_up(name)).await,
            found => Ok(found),
        }
    }

    /// Other clients delete a table without waiting for leases.
    pub(crate) fn expire(&self, name: &str) {
        if let Some(entry) = lock(&self.entries).get_mut(name) {
            entry.expires = Instant::now();
        }
    }

    pub(crate) async fn typed_tables(&self) -> Result<Vec<Stream>> {
        let mut streams = self.db.streams_with_prefix("").await?;
        streams.retain(|stream| {
            stream.is_table() && stream.known_schema().is_some_and(|of| of.is_typed)
        });
        Ok(streams)
    }

    /// Returns once no frontend uses a definition from before the call. Clocks may drift by a tenth.
    pub(crate) async fn outlast_leases() {
        sleep(LEASE + LEASE / 10).await;
    }

    async fn look_up(&self, name: &str) -> Result<Option<Entry>> {
        let expires = Instant::now() + LEASE;
        let found = self.db.existing_table(name).await;
        let mut entries = lock(&self.entries);
        let table = match found {
            Ok(table) => table,
            Err(error) if matches!(error.code(), Code::UnknownStream | Code::BadName) => {
                entries.remove(name);
                return Ok(None);
            }
            Err(error) if error.code() == Code::WrongKind => {
                fail!("42809", "\"{name}\" is a stream, not a table")
            }
            Err(error) => return Err(error.into()),
        };
        let Some(schema) =
            table.stream().known_schema().filter(|of| of.is_typed && of.envelope.is_none())
        else {
            return unsupported(format!("the untyped table \"{name}\""));
        };
        let definition = Definition::new(name, schema.clone())?.into();
        let known = entries.remove(name).filter(|of| of.table.stream().id() == table.stream().id());
        let first_seen = known.map_or_else(Instant::now, |of| of.first_seen);
        if entries.len() >= ENTRIES_MAX {
            entries.clear();
        }
        Ok(Some(
            entries
                .entry(name.into())
                .or_insert(Entry { table, definition, first_seen, expires })
                .clone(),
        ))
    }
}
