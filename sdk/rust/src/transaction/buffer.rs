//! What an attempt has read and written. No I/O.
//!
//! A lock's conflict key is `'l'` and its name; a row's is [`conflict_key`].

use core::cmp::Reverse;
use core::time::Duration;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use client::{conflict_key, conflict_key_end};
use common::internal::RESERVED_RANGES_MAX;
use common::internal::{KeyCodec, StoredKey};
use common::message::{Row, RowQuery};

use super::ReadRange;
use super::writes::Writes;
use crate::catalog::Entry;
use crate::range::ConflictRange;
use crate::{
    Bytes, Code, Conflict, Error, Offset, Record, Result, Schema, Stream, StreamId, Table, Version,
};

const LOCK_PREFIX: &[u8] = b"l";
/// A session batches transactions up to this size by their declared ranges.
const BATCHED_BYTES_MAX: usize = client::internal::MEMBER_BYTES_MAX as usize;
/// A transaction with more would make its group slow, and likely to conflict.
const GROUPED_READS_MAX: usize = 64;

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Isolation {
    Serializable,
    Snapshot,
}

#[derive(Default)]
pub(crate) struct Buffer {
    pub(crate) read_version: Option<Version>,
    /// In the order in which they are declared, which is how a conflict report counts them.
    pub(crate) reads: BTreeMap<ConflictRange, Read>,
    /// The first reads of rows since this was set, for a reservation.
    pub(crate) noted_reads: Option<BTreeSet<ConflictRange>>,
    /// The names that it has looked up, once it has ended. They are declared after `reads`.
    pub(crate) names: Vec<Arc<Entry>>,
    writes: Writes,
    writes_untyped_table: bool,
    /// The conflict keys of the locks and of the ends of streams that it writes.
    other_writes: BTreeSet<Vec<u8>>,
    /// Whole tables that `request` declares as written.
    written_range_count: usize,
    /// The records so far.
    request: client::Transaction,
    /// Their keys and values.
    pub(super) bytes: usize,
    pub(crate) tables_with_ttl: BTreeMap<StreamId, Table>,
    /// Consecutive ids.
    pub(crate) created: Vec<StreamId>,
    /// With their schemas, which must not change before the commit.
    pub(crate) deleted: Vec<Stream>,
    /// The deleted and the truncated tables.
    pub(super) unreadable: Vec<StreamId>,
    pub(crate) has_marks: bool,
}

#[derive(Clone)]
pub(crate) struct Read {
    /// With keys as they are stored.
    name: Conflict,
    /// Of a typed table.
    schema: Option<Arc<Schema>>,
    /// The stored rows in its range.
    pub(crate) row_count: usize,
}

impl Buffer {
    /// The key's value, given the `stored` one.
    pub(super) fn get(
        &mut self,
        table: &Stream,
        key: StoredKey,
        stored: Option<Bytes>,
        isolation: Isolation,
    ) -> Option<Bytes> {
        if let Some(own) = self.written(table, &key) {
            return own;
        }
        if isolation == Isolation::Serializable {
            self.read(table, ReadRange::Key(key.into()), stored.is_some().into());
        }
        stored
    }

    /// `Some(None)` if the attempt has deleted the key.
    pub(super) fn written(&mut self, table: &Stream, key: &StoredKey) -> Option<Option<Bytes>> {
        self.writes.get(table.id, key)
    }

    /// How many stored rows a scan needs. Each own delete may hide one.
    pub(super) fn rows_needed(&mut self, table: &Stream, query: &RowQuery) -> u64 {
        let keys = conflict_range(table.id, &query.begin, query.end.as_deref());
        query.rows_max.saturating_add(
            self.writes.within(&keys).filter(|(_, value)| value.is_none()).count() as u64,
        )
    }

    /// The query's rows, given the [needed](Self::rows_needed) stored ones.
    pub(super) fn scan(
        &mut self,
        table: &Stream,
        query: &RowQuery,
        stored: &[Row],
        isolation: Isolation,
    ) -> Vec<(Bytes, Bytes)> {
        let keys = conflict_range(table.id, &query.begin, query.end.as_deref());
        let mut rows =
            BTreeMap::from_iter(stored.iter().map(|row| (row.key.clone(), row.value.clone())));
        for (key, value) in self.writes.within(&keys) {
            match value {
                Some(value) => rows.insert(key.clone(), value.clone()),
                None => rows.remove(key),
            };
        }
        let (rows, limit) = (rows.into_iter(), query.rows_max as usize);
        let rows: Vec<_> = if query.is_reverse {
            rows.rev().take(limit).collect()
        } else {
            rows.take(limit).collect()
        };
        if isolation == Isolation::Serializable {
            let stopped_at = rows.last().filter(|_| rows.len() == limit).map(|(key, _)| key);
            for range in ReadRange::of(query, stopped_at) {
                let row_count = range.count(stored);
                self.read(table, range, row_count);
            }
        }
        rows
    }

    pub(super) fn read(&mut self, table: &Stream, range: ReadRange, row_count: usize) {
        let schema = table.schema.clone().filter(|_| table.codec().is_typed());
        let (id, table) = (table.id, table.name.clone());
        let (range, name) = match range {
            ReadRange::Key(key) => {
                (ConflictRange::point(conflict_key(id, &key)), Conflict::Key { table, key })
            }
            ReadRange::Between(begin, Some(end)) if end <= begin => return,
            ReadRange::Between(begin, end) => {
                (conflict_range(id, &begin, end.as_deref()), Conflict::Range { table, begin, end })
            }
        };
        if let Some(noted) = self.noted_reads.as_mut().filter(|of| of.len() < RESERVED_RANGES_MAX) {
            noted.insert(range.clone());
        }
        self.reads.insert(range, Read { name, schema, row_count });
    }

    pub(super) fn write(&mut self, table: &Stream, key: StoredKey, value: Option<Bytes>) {
        self.record(table.id, &key.clone().record(value.clone()));
        self.note_write(table, key, value);
    }

    pub(super) fn put_with_ttl(
        &mut self,
        table: &Table,
        key: StoredKey,
        value: Bytes,
        ttl: Duration,
    ) {
        let id = table.stream.id;
        let ttl_ms = u64::try_from(ttl.as_nanos().div_ceil(1_000_000)).unwrap_or(u64::MAX);
        self.record(id, &key.clone().record_with_ttl(value.clone(), ttl_ms));
        self.note_write(&table.stream, key, Some(value));
        self.tables_with_ttl.entry(id).or_insert_with(|| table.clone());
    }

    /// The stream's next offset, given the `stored` one.
    pub(super) fn next_offset(
        &mut self,
        stream: &Stream,
        stored: Offset,
        isolation: Isolation,
    ) -> Offset {
        if isolation == Isolation::Serializable {
            let name = Conflict::NextOffset(stream.name.clone());
            self.reads.insert(ConflictRange::end_of(stream.id), Read::without_rows(name));
        }
        stored.plus(self.request.record_count_of(stream.id))
    }

    /// Lets transactions take turns that read a stream's next offset and append to it.
    pub(super) fn declare_appends(&mut self) {
        for range in self.reads.keys() {
            if range.ended_stream().is_some_and(|id| self.request.record_count_of(id) > 0) {
                self.other_writes.insert(range.begin.clone());
            }
        }
    }

    pub(super) fn record(&mut self, stream: StreamId, record: &Record) {
        self.bytes += record.key.len() + record.value.len();
        self.request.record(stream, record);
    }

    /// As a truncate does.
    pub(super) fn conflict_with_readers(&mut self, table: StreamId) {
        conflict_range(table, b"", None).declare_write(&mut self.request);
        self.written_range_count += 1;
    }

    pub(super) fn delete_table(&mut self, table: &Stream) {
        self.conflict_with_readers(table.id);
        self.deleted.push(table.clone());
        self.unreadable.push(table.id);
    }

    /// The rows would be deleted with the table, whichever call came first.
    pub(super) fn check_deletions(&self) -> Result<()> {
        if self.deleted.iter().any(|table| self.request.record_count_of(table.id) > 0) {
            return Err(Error::new(
                Code::Malformed,
                "a transaction cannot write a table that it deletes",
            ));
        }
        Ok(())
    }

    pub(super) fn check_readable(&self, table: StreamId) -> Result<()> {
        if self.unreadable.contains(&table) {
            return Err(Error::new(
                Code::Malformed,
                "a transaction cannot read a table that it has truncated or deleted",
            ));
        }
        Ok(())
    }

    pub(super) fn read_lock(&mut self, name: Bytes) -> Result<()> {
        if self.read_version.is_none() {
            let detail =
                "a read or write lock needs a read version: run the transaction on a service";
            return Err(Error::new(Code::Malformed, detail));
        }
        self.reads.insert(
            ConflictRange::point(lock_key(&name)),
            Read::without_rows(Conflict::Lock(name)),
        );
        Ok(())
    }

    pub(super) fn append_lock(&mut self, name: &[u8]) {
        self.other_writes.insert(lock_key(name));
    }

    /// Whether there is nothing to commit or check. Reads of tables are consistent by themselves, but a
    /// service's database changes while the closure reads it.
    pub(crate) fn is_read_only(&self) -> bool {
        self.request.is_empty() && self.other_writes.is_empty() && !self.reads_locks()
    }

    pub(crate) fn reads_locks(&self) -> bool {
        self.reads.values().any(|read| matches!(read.name, Conflict::Lock(_)))
    }

    pub(crate) fn read_tables(&self) -> Vec<StreamId> {
        let mut tables = Vec::from_iter(self.reads.keys().filter_map(ConflictRange::table));
        tables.dedup();
        tables
    }

    pub(crate) fn without_writes(&self) -> Self {
        Self { read_version: self.read_version, reads: self.reads.clone(), ..Self::default() }
    }

    /// The index of the first read with the highest rank, among those that the attempt also writes.
    pub(crate) fn highest_written<R: Ord>(
        &mut self,
        rank: impl Fn(usize, &ConflictRange) -> Option<R>,
    ) -> Option<usize> {
        let ranked = self.reads.keys().enumerate().filter_map(|(index, range)| {
            let rank = rank(index, range)?;
            let is_written = self.other_writes.contains(&range.begin)
                || self.writes.within(range).next().is_some();
            is_written.then_some((Reverse(rank), index))
        });
        ranked.min().map(|(_, index)| index)
    }

    /// Whether it is small, reads only tables, and changes only what [`Self::writes`] shows to others.
    pub(crate) fn fits_group(&self) -> bool {
        (1..=BATCHED_BYTES_MAX).contains(&self.bytes)
            && self.reads.len() <= GROUPED_READS_MAX
            && self.reads.keys().all(|range| range.table().is_some())
            && self.other_writes.is_empty()
            && self.written_range_count == 0
            && self.unreadable.is_empty()
            && self.tables_with_ttl.is_empty()
            && self.request.record_count_of(StreamId::CATALOG) == 0
    }

    pub(crate) const fn writes(&self) -> &Writes {
        &self.writes
    }

    pub(crate) fn into_writes(self) -> Writes {
        self.writes
    }

    /// Reads then see these rows, which another transaction writes.
    pub(super) fn inherit(&mut self, writes: Writes) {
        assert!(self.writes.is_empty(), "an attempt inherits before it writes");
        self.writes = writes;
    }

    /// Replaces runs of keys by ranges, if there are more than `count_max` reads. A write between two of
    /// those keys then conflicts too.
    pub(crate) fn merge_reads(&mut self, count_max: usize) {
        if self.reads.len() <= count_max {
            return;
        }
        // Each run keeps two reads.
        let run_length = 4 * self.reads.len().div_ceil(count_max.max(1));
        let (keys, mut merged): (Vec<_>, Vec<_>) = core::mem::take(&mut self.reads)
            .into_iter()
            .partition(|(_, read)| matches!(read.name, Conflict::Key { .. }));
        let of_tables = keys.chunk_by(|(a, _), (b, _)| a.table() == b.table());
        for run in of_tables.flat_map(|keys| keys.chunks(run_length)) {
            if let [(first_range, first), .., (last_range, last)] = run
                && let (Conflict::Key { table, key: begin }, Conflict::Key { key: end, .. }) =
                    (first.name.clone(), last.name.clone())
            {
                let range =
                    ConflictRange { end: Some(last_range.begin.clone()), ..first_range.clone() };
                let name = Conflict::Range { table, begin, end: Some(end) };
                // Its rows were not counted, so no snapshot can show that they are unchanged.
                merged.push((range, Read { name, row_count: usize::MAX, ..first.clone() }));
            }
            merged.extend(run.last().cloned());
        }
        self.reads = merged.into_iter().collect();
    }

    /// Takes out the records, with all ranges declared.
    pub(crate) fn take_request(
        &mut self,
        ranges_max: u64,
        key_bytes_max: usize,
    ) -> client::Transaction {
        let mut request = core::mem::take(&mut self.request);
        request.read_version(self.read_version.unwrap_or_default()).report_conflicts();
        self.reads.keys().for_each(|range| range.within(key_bytes_max).declare_read(&mut request));
        for key in self.names.iter().filter_map(|entry| entry.conflict_key()) {
            request.read_point(&key);
        }
        let mut room =
            ranges_max.saturating_sub((self.other_writes.len() + self.written_range_count) as u64);
        for key in &self.other_writes {
            if key.starts_with(LOCK_PREFIX) || room > 0 {
                request.write_point(key);
            }
        }
        // Proxies add the rows' ranges, or the whole table for a bulk write. Those that predate tables do
        // not, but they have no typed tables.
        if !self.writes_untyped_table && self.bytes > BATCHED_BYTES_MAX {
            room = 0;
        }
        if room > 0 && self.writes.index().len() as u64 <= room {
            for key in self.writes.index().keys() {
                request.write_point(key);
            }
        }
        request
    }

    fn note_write(&mut self, table: &Stream, key: StoredKey, value: Option<Bytes>) {
        self.writes_untyped_table |= !table.codec().is_typed();
        self.writes.push(table.id, key, value);
    }
}

impl Read {
    const fn without_rows(name: Conflict) -> Self {
        Self { name, schema: None, row_count: 0 }
    }

    /// With keys as users write them.
    pub(crate) fn to_conflict(&self) -> Conflict {
        let shown = |key| KeyCodec::of_table(self.schema.as_deref()).show(key);
        match self.name.clone() {
            Conflict::Key { table, key } => Conflict::Key { table, key: shown(key) },
            Conflict::Range { table, begin, end } => {
                Conflict::Range { table, begin: shown(begin), end: end.map(shown) }
            }
            other => other,
        }
    }
}

fn conflict_range(table: StreamId, begin: &[u8], end: Option<&[u8]>) -> ConflictRange {
    let end = end.map_or_else(|| conflict_key_end(table), |end| conflict_key(table, end));
    ConflictRange { begin: conflict_key(table, begin), end: Some(end) }
}

fn lock_key(name: &[u8]) -> Vec<u8> {
    [LOCK_PREFIX, name].concat()
}
