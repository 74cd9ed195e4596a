//! Turns the records of one table into the events that its reader has yet to get.

use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use common::internal::KeyCodec;
use common::internal::change::Change;

use super::options::{Shard, TableReaderOptions};
use super::store::{Rows, Store};
use super::{RowChange, TableEvent};
use crate::{Bytes, Delivered, Record, Result, Schema, Stream, StreamId, Version};

/// The size of an event, which ends with the row that reaches it.
pub(super) const EVENT_BYTES: usize = 4 << 20;
/// Of a change, with its place in the index.
const CHANGE_BYTES: usize = 2 * size_of::<RowChange>();

pub(super) type Events = VecDeque<TableEvent>;

pub(super) struct Table {
    pub(super) name: Arc<str>,
    pub(super) id: StreamId,
    /// Of a typed table. Before its creation, this is the latest one.
    schema: Option<Arc<Schema>>,
    is_created: bool,
    /// The reader has the table as of this version. The subscription repeats earlier schemas while another
    /// table starts over.
    pub(super) known_through: Version,
    state: State,
    /// Whether the store has its rows.
    is_stored: bool,
    has_partial_puts: bool,
    has_old_rows: bool,
    shard: Shard,
    /// The rest of one version's records.
    backlog: std::vec::IntoIter<Delivered>,
    /// The key and row that its last record has deleted.
    deleted: Option<(Bytes, Bytes)>,
    pending: Pending,
}

#[derive(PartialEq, Eq)]
enum State {
    /// It was reset. Its rows go to the store until the next commit, so that each is reported once.
    Loading,
    /// Its rows are reported, after this key.
    Reporting(Option<Bytes>),
    Following,
    /// Its rows are needed and gone, so it waits for the reset of its replacement or restore.
    Lost,
}

/// The last change of each key since the last event.
#[derive(Default)]
struct Pending {
    changes: Vec<RowChange>,
    indexes: BTreeMap<Bytes, usize>,
}

impl Table {
    /// `first` is its schema where its subscription starts.
    pub(super) fn new(
        stream: &Stream,
        (first, known_through): (Option<Arc<Schema>>, Version),
        is_new: bool,
        options: &TableReaderOptions,
    ) -> Self {
        Self {
            name: stream.name.clone(),
            id: stream.id,
            is_created: first.is_some(),
            schema: first.or(stream.schema.clone()).filter(|of| of.is_typed),
            known_through,
            state: if is_new { State::Loading } else { State::Following },
            is_stored: is_new,
            has_partial_puts: false,
            has_old_rows: options.has_old_rows,
            shard: options.shard,
            backlog: Vec::new().into_iter(),
            deleted: None,
            pending: Pending::default(),
        }
    }

    pub(super) fn is_lost(&self) -> bool {
        self.state == State::Lost
    }

    pub(super) fn lose(&mut self) {
        self.state = State::Lost;
        self.backlog = Vec::new().into_iter();
    }

    pub(super) fn reset(&mut self, store: &mut Store) -> Result<()> {
        self.pending = Pending::default();
        self.state = State::Loading;
        self.is_stored = true;
        store.clear(&self.name)
    }

    /// Another table has its name now. A reset follows.
    pub(super) fn replace(&mut self, stream: &Stream) {
        self.id = stream.id;
        self.schema = stream.schema.clone().filter(|of| of.is_typed);
        self.is_created = false;
    }

    /// Takes the records of a version, before its schema.
    pub(super) fn queue(&mut self, mut records: Vec<Delivered>, store: &mut Store) -> Result<()> {
        if drop_truncated(&mut records) {
            self.reset(store)?;
        }
        self.has_partial_puts |= records
            .iter()
            .any(|of| matches!(Change::of_owned(&of.record), Change::PartialPut { .. }));
        if !self.is_lost() {
            self.backlog = records.into_iter();
        }
        Ok(())
    }

    /// Returns whether that changes the table for its reader.
    pub(super) fn set_schema(
        &mut self,
        version: Version,
        schema: Arc<Schema>,
        events: &mut Events,
    ) -> bool {
        let was_created = core::mem::replace(&mut self.is_created, true);
        if !schema.is_typed || self.schema.as_ref() == Some(&schema) {
            return false;
        }
        let is_news = self.state == State::Following && version > self.known_through;
        if is_news
            && was_created
            && self.schema.as_ref().is_some_and(|old| is_alteration(old, &schema))
        {
            // The pending changes follow: a source may write a new column before its schema.
            events
                .push_back(TableEvent::Alter { table: self.name.clone(), schema: schema.clone() });
        } else if is_news {
            // A source has changed the key or a column, and writes only the rows that differ.
            self.pending = Pending::default();
            self.state = State::Loading;
        }
        self.schema = Some(schema);
        is_news
    }

    /// A source writes the rows of a new schema before that, in the same split transaction. If the pending
    /// changes have such rows, they cannot be reported yet, so it starts over with all its rows.
    pub(super) fn reload_if_ahead_of_schema(&mut self) -> bool {
        let Some(schema) = self.schema.as_ref().filter(|of| of.source.is_some()) else {
            return false;
        };
        let codec = KeyCodec::of_table(Some(schema));
        let fits = |change: &RowChange| {
            let key = codec.store(change.key.clone());
            key.is_ok_and(|key| {
                change.row.iter().all(|row| schema.check_row(row).is_ok_and(|own| own == *key))
            })
        };
        if self.state != State::Following || self.pending.changes.iter().all(fits) {
            return false;
        }
        self.pending = Pending::default();
        self.state = State::Loading;
        if !self.is_stored {
            self.backlog = Vec::new().into_iter();
        }
        true
    }

    /// The version of the rows that precede the queued records of `version`.
    pub(super) fn version_before_backlog(&self, version: Version) -> Version {
        if self.backlog.len() == 0 { version } else { version.minus_saturating(1) }
    }

    /// Whether the store must get its rows before the queued records.
    pub(super) fn needs_rows(&self) -> bool {
        let reads_rows = self.backlog.len() > 0 && (self.has_old_rows || self.has_partial_puts);
        !self.is_stored && (reads_rows || self.state == State::Loading)
    }

    /// Stores records that its reader has had already.
    pub(super) fn load(&mut self, mut records: Vec<Delivered>, store: &mut Store) -> Result<()> {
        self.is_stored = true;
        if drop_truncated(&mut records) {
            store.clear(&self.name)?;
        }
        let mut rows = store.rows(&self.name)?;
        records.into_iter().try_for_each(|of| self.apply(of.record, Some(&mut rows)).map(drop))
    }

    /// Applies queued records until `bytes` reaches an event's size. Returns whether that was all.
    pub(super) fn advance(&mut self, store: &mut Store, bytes: &mut usize) -> Result<bool> {
        if self.backlog.len() == 0 {
            return Ok(true);
        }
        let mut rows = if self.is_stored { Some(store.rows(&self.name)?) } else { None };
        while *bytes < EVENT_BYTES {
            let Some(Delivered { record, .. }) = self.backlog.next() else { return Ok(true) };
            // Also those that it skips: pending changes keep the buffers that they share with them.
            *bytes += CHANGE_BYTES + record.key.len() + record.value.len();
            let change = self.apply(record, rows.as_mut())?;
            if let Some(change) = change.filter(|_| self.state == State::Following) {
                let whole = change.row.iter().filter(|_| self.has_partial_puts);
                *bytes += whole.chain(&change.old_row).map(Bytes::len).sum::<usize>();
                self.pending.add(change);
            }
        }
        Ok(false)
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
                return Ok(true);
            }
            State::Loading => {
                self.state = State::Reporting(None);
                let (table, schema) = (self.name.clone(), self.schema.clone());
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
            State::Lost => unreachable!("a commit waits for the reset of {}", self.name),
        }
        Ok(false)
    }

    fn follow(&mut self, store: &mut Store) -> Result<()> {
        self.state = State::Following;
        self.is_stored = self.has_old_rows || self.has_partial_puts;
        if self.is_stored { Ok(()) } else { store.clear(&self.name) }
    }

    /// Returns the change, if its key is in the shard.
    fn apply(&mut self, record: Record, rows: Option<&mut Rows<'_>>) -> Result<Option<RowChange>> {
        let (is_own, deleted) = (self.shard.has(&record.key), self.deleted.take());
        // A partial put can move a row from another shard. Only a source writes those into a typed table.
        if !is_own && self.schema.as_ref().is_some_and(|of| of.source.is_none()) {
            return Ok(None);
        }
        let row = match Change::of_owned(&record) {
            Change::Put { .. } => Some(record.value),
            Change::PartialPut { key, partial, .. } => {
                let rows = rows.as_ref().expect("its rows are loaded first");
                Some(partial.complete(deleted, rows.get(key)?))
            }
            Change::Delete { .. } => None,
            Change::Truncate | Change::Event(_) => return Ok(None),
        };
        let old_row = match rows {
            Some(rows) => rows.set(&record.key, row.as_deref())?,
            None => None,
        };
        if row.is_none() {
            self.deleted = old_row.clone().map(|old| (record.key.clone(), old));
        }
        let old_row = old_row.filter(|_| self.has_old_rows);
        Ok(is_own.then_some(RowChange { key: record.key, row, old_row }))
    }

    fn report(&self, changes: Vec<RowChange>, events: &mut Events) {
        if !changes.is_empty() {
            let (table, schema) = (self.name.clone(), self.schema.clone());
            events.push_back(TableEvent::Changes { table, schema, changes });
        }
    }
}

impl Pending {
    fn add(&mut self, change: RowChange) {
        match self.indexes.entry(change.key.clone()) {
            Entry::Occupied(index) => self.changes[*index.get()].row = change.row,
            Entry::Vacant(index) => {
                index.insert(self.changes.len());
                self.changes.push(change);
            }
        }
    }
}

/// A copy may spell the keys of another type otherwise, and then not find its rows.
fn is_alteration(old: &Schema, new: &Schema) -> bool {
    let mut columns = old.columns.iter().zip(&new.columns);
    new.check_extends(old).is_ok()
        && columns.all(|(old_column, column)| {
            !old.key.contains(&column.name) || old_column.data_type == column.data_type
        })
}

/// Drops the records through the last truncate, and returns whether there is one.
fn drop_truncated(records: &mut Vec<Delivered>) -> bool {
    let last = records.iter().rposition(|of| Change::of_owned(&of.record) == Change::Truncate);
    last.map(|last| records.drain(..=last)).is_some()
}
