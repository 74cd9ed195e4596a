//! Turns the records of one table into the events that its reader has yet to get.

use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use common::internal::change::Change;

use super::options::{Shard, TableReaderOptions};
use super::store::Store;
use super::{RowChange, TableEvent};
use crate::{Bytes, Delivered, Result, Schema, Stream, StreamId, Version};

/// The size of an event, unless one version has more.
pub(super) const EVENT_BYTES: usize = 4 << 20;
/// Of a change, with its place in the index.
const CHANGE_BYTES: usize = 2 * size_of::<RowChange>();

pub(super) type Events = VecDeque<TableEvent>;

pub(super) struct Table {
    pub(super) name: Arc<str>,
    pub(super) id: StreamId,
    schemas: Schemas,
    state: State,
    /// Whether the store has its rows.
    is_stored: bool,
    has_partial_puts: bool,
    has_old_rows: bool,
    shard: Shard,
    /// The key and row that its last record has deleted.
    deleted: Option<(Bytes, Bytes)>,
    pending: Pending,
}

enum State {
    /// It was reset. Its rows go to the store until the next commit, so that each is reported once.
    Loading,
    /// They are reported, after this key.
    Reporting(Option<Bytes>),
    Following,
}

/// Those of a typed table. While another table starts over, the subscription repeats this one's earlier
/// schemas, so a schema is reported only with a change or a commit.
struct Schemas {
    /// Until the subscription has given one: the latest, in case the table is reset before its creation.
    current: Option<Arc<Schema>>,
    reported: Option<Arc<Schema>>,
    /// Until the subscription has given one: a first schema after this version is the table's creation.
    created_after: Option<Version>,
}

/// The last change of each key since the last event.
#[derive(Default)]
struct Pending {
    changes: Vec<RowChange>,
    indexes: BTreeMap<Bytes, usize>,
    bytes: usize,
}

impl Table {
    /// `first` is the schema where its subscription starts.
    pub(super) fn new(
        stream: &Stream,
        first: Option<Arc<Schema>>,
        options: &TableReaderOptions,
    ) -> Self {
        Self {
            name: stream.name.clone(),
            id: stream.id,
            schemas: Schemas::new(stream, first, options.start().unwrap_or(Version::MAX)),
            state: if options.starts_empty() { State::Loading } else { State::Following },
            is_stored: options.starts_empty(),
            has_partial_puts: false,
            has_old_rows: options.has_old_rows,
            shard: options.shard,
            deleted: None,
            pending: Pending::default(),
        }
    }

    pub(super) const fn pending_bytes(&self) -> usize {
        self.pending.bytes
    }

    pub(super) fn has_events(&self) -> bool {
        !matches!(self.state, State::Following) || self.schemas.current != self.schemas.reported
    }

    pub(super) fn reset(&mut self, store: &mut Store) -> Result<()> {
        self.pending = Pending::default();
        self.state = State::Loading;
        self.is_stored = true;
        self.schemas.created_after = self.schemas.created_after.and(Some(Version::ZERO));
        store.clear(&self.name)
    }

    /// Another table has its name now. A reset follows.
    pub(super) fn replace(&mut self, stream: &Stream) {
        self.id = stream.id;
        self.schemas = Schemas::new(stream, None, Version::ZERO);
    }

    pub(super) fn set_schema(
        &mut self,
        (version, schema): (Version, Arc<Schema>),
        store: &mut Store,
        events: &mut Events,
    ) -> Result<()> {
        if !schema.is_typed {
            return Ok(());
        }
        if self.schemas.created_after.take().is_some_and(|after| version > after) {
            self.reset(store)?;
        }
        self.flush(events);
        self.schemas.current = Some(schema);
        Ok(())
    }

    /// Whether the store must get its rows before these records.
    pub(super) fn needs_rows(&mut self, records: &[Delivered]) -> bool {
        let is_partial =
            |of: &Delivered| matches!(Change::of_owned(&of.record), Change::PartialPut { .. });
        self.has_partial_puts |= records.iter().any(is_partial);
        !self.is_stored && (self.has_old_rows || self.has_partial_puts)
    }

    /// Stores records that its reader has had already.
    pub(super) fn load(&mut self, mut records: Vec<Delivered>, store: &mut Store) -> Result<()> {
        self.is_stored = true;
        if drop_truncated(&mut records) {
            store.clear(&self.name)?;
        }
        self.fold(records, store, false)
    }

    pub(super) fn apply(&mut self, mut records: Vec<Delivered>, store: &mut Store) -> Result<()> {
        if drop_truncated(&mut records) {
            self.reset(store)?;
        }
        self.fold(records, store, matches!(self.state, State::Following))
    }

    /// Reports the pending changes.
    pub(super) fn flush(&mut self, events: &mut Events) {
        let mut changes = core::mem::take(&mut self.pending).changes;
        changes.retain(|of| !self.has_old_rows || of.row.is_some() || of.old_row.is_some());
        self.report(changes, events);
    }

    /// Reports some of what precedes a commit, and returns whether that was all.
    pub(super) fn finish(&mut self, store: &mut Store, events: &mut Events) -> Result<bool> {
        match &self.state {
            State::Following => {
                self.flush(events);
                self.report_schema(events);
                return Ok(true);
            }
            State::Loading => {
                self.state = State::Reporting(None);
                self.schemas.reported.clone_from(&self.schemas.current);
                let (table, schema) = (self.name.clone(), self.schemas.current.clone());
                events.push_back(TableEvent::Reset { table, schema });
            }
            State::Reporting(after) => {
                let page =
                    store.rows(&self.name)?.page(after.as_deref(), (EVENT_BYTES, CHANGE_BYTES))?;
                let Some((last, _)) = page.last() else { return self.follow(store).map(|()| true) };
                self.state = State::Reporting(Some(last.clone()));
                let own = page.into_iter().filter(|(key, _)| self.shard.has(key));
                let changes =
                    own.map(|(key, row)| RowChange { key, row: Some(row), old_row: None });
                self.report(changes.collect(), events);
            }
        }
        Ok(false)
    }

    fn follow(&mut self, store: &mut Store) -> Result<()> {
        self.state = State::Following;
        self.is_stored = self.has_old_rows || self.has_partial_puts;
        if self.is_stored { Ok(()) } else { store.clear(&self.name) }
    }

    fn fold(&mut self, records: Vec<Delivered>, store: &mut Store, reports: bool) -> Result<()> {
        let mut rows = if self.is_stored { Some(store.rows(&self.name)?) } else { None };
        // A partial put can move a row from another shard. Only a source writes those into a typed table.
        let stores_all = self.schemas.current.as_ref().is_none_or(|of| of.source.is_some());
        for Delivered { record, .. } in records {
            let (is_own, deleted) = (self.shard.has(&record.key), self.deleted.take());
            if !is_own && !stores_all {
                continue;
            }
            let row = match Change::of_owned(&record) {
                Change::Put { .. } => Some(record.value),
                Change::PartialPut { key, partial, .. } => {
                    let rows = rows.as_ref().expect("its rows are loaded first");
                    Some(partial.complete(deleted, rows.get(key)?))
                }
                Change::Delete { .. } => None,
                Change::Truncate | Change::Event(_) => continue,
            };
            let old_row = match &mut rows {
                Some(rows) => rows.set(&record.key, row.as_deref())?,
                None => None,
            };
            if row.is_none() {
                self.deleted = old_row.clone().map(|old| (record.key.clone(), old));
            }
            if is_own && reports {
                let old_row = old_row.filter(|_| self.has_old_rows);
                self.pending.add(RowChange { key: record.key, row, old_row });
            }
        }
        Ok(())
    }

    fn report(&mut self, changes: Vec<RowChange>, events: &mut Events) {
        if !changes.is_empty() {
            self.report_schema(events);
            let (table, schema) = (self.name.clone(), self.schemas.current.clone());
            events.push_back(TableEvent::Changes { table, schema, changes });
        }
    }

    fn report_schema(&mut self, events: &mut Events) {
        let Schemas { current, reported, .. } = &mut self.schemas;
        if let Some(schema) = current.clone().filter(|_| current != reported) {
            *reported = Some(schema.clone());
            events.push_back(TableEvent::Alter { table: self.name.clone(), schema });
        }
    }
}

impl Schemas {
    fn new(stream: &Stream, first: Option<Arc<Schema>>, created_after: Version) -> Self {
        let current = first.clone().or(stream.schema.clone()).filter(|of| of.is_typed);
        let created_after = first.is_none().then_some(created_after);
        Self { current, reported: first.filter(|of| of.is_typed), created_after }
    }
}

impl Pending {
    fn add(&mut self, change: RowChange) {
        let rows = change.row.iter().chain(&change.old_row);
        self.bytes += CHANGE_BYTES + change.key.len() + rows.map(Bytes::len).sum::<usize>();
        match self.indexes.entry(change.key.clone()) {
            Entry::Occupied(index) => self.changes[*index.get()].row = change.row,
            Entry::Vacant(index) => {
                index.insert(self.changes.len());
                self.changes.push(change);
            }
        }
    }
}

/// Drops the records through the last truncate, and returns whether there is one.
fn drop_truncated(records: &mut Vec<Delivered>) -> bool {
    let last = records.iter().rposition(|of| Change::of_owned(&of.record) == Change::Truncate);
    last.map(|last| records.drain(..=last)).is_some()
}
