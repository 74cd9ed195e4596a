//! The writes and appends of a request.

use core::sync::atomic::AtomicUsize;
use core::sync::atomic::Ordering::Relaxed;
use core::time::Duration;
use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use common::message::RowQuery;
use millrace_client::{Code, Error, Result, Table, Transaction};

use crate::read::read_checked;
use crate::records::record_of;
use crate::selection::Selection;
use crate::v1::{Event, Part, ReadRange, Write, WriteResponse};
use crate::{Caller, Gateway, Permission, malformed};

/// Of the range deletes of one request.
const DELETED_ROWS_MAX: u32 = 100_000;
/// Memory for the delete of one row, beside the copies of its key.
const DELETE_BYTES: usize = 256;
const KEY_COPIES: usize = 4;
const PAGE_BYTES_MAX: u64 = 1 << 20;

/// Valid, and permitted for the caller.
pub(crate) struct Changes<'a> {
    caller: &'a dyn Caller,
    /// With the name of each one's table.
    pub(crate) writes: Vec<(&'a str, Change<'a>)>,
    pub(crate) appends: &'a [Event],
    pub(crate) part: Option<&'a Part>,
    /// Of all tables and streams.
    pub(crate) names: BTreeSet<&'a str>,
    /// Of the last attempt's range deletes.
    deleted_key_bytes: AtomicUsize,
}

pub(crate) enum Change<'a> {
    Put { key: &'a Bytes, value: &'a Bytes, ttl: Option<Duration> },
    Delete(&'a Bytes),
    Add(&'a Bytes, i64),
    DeleteRange { selection: Selection<'a>, rows_max: u64 },
    Truncate,
}

/// What the range deletes of one attempt have taken so far.
struct Deleted {
    row_count: u32,
    bytes: usize,
}

impl<'a> Changes<'a> {
    pub(crate) fn new(
        caller: &'a dyn Caller,
        writes: &'a [Write],
        appends: &'a [Event],
    ) -> Result<Self> {
        let tables = writes.iter().map(|write| &*write.table);
        let names = BTreeSet::from_iter(tables.chain(appends.iter().map(|event| &*event.stream)));
        names.iter().try_for_each(|name| caller.require(Permission::Write(name)))?;
        let parse = |write: &'a Write| {
            let change = Change::of(write)?;
            // Their results reveal rows.
            if matches!(change, Change::Add(..) | Change::DeleteRange { .. }) {
                caller.require(Permission::Read(&write.table))?;
            }
            Ok((&*write.table, change))
        };
        let writes = writes.iter().map(parse).collect::<Result<Vec<_>>>()?;
        if appends
            .iter()
            .any(|event| event.delete && (event.key.is_none() || !event.value.is_empty()))
        {
            return Err(malformed("an event with delete needs a key and no value"));
        }
        Ok(Self { caller, writes, appends, part: None, names, deleted_key_bytes: 0.into() })
    }

    pub(crate) fn with_part(mut self, part: &'a Part) -> Result<Self> {
        if part.writer.is_empty() || part.streams.is_empty() {
            return Err(malformed("part needs a writer and streams"));
        }
        part.streams.iter().try_for_each(|name| self.caller.require(Permission::Write(name)))?;
        if part.writer.starts_with("ingest/") {
            self.caller.require(Permission::Admin(&part.writer))?;
        }
        self.names.extend(part.streams.iter().map(String::as_str));
        Ok(Self { part: Some(part), ..self })
    }

    /// Clients find their own writes by a key's text. With two spellings of one key, they may have read a
    /// stale row or reordered their writes.
    pub(crate) async fn check_spellings(
        &self,
        gateway: &Gateway,
        reads: &[ReadRange],
    ) -> Result<()> {
        let mut keys =
            Vec::from_iter(self.writes.iter().filter_map(|(table, change)| match *change {
                Change::Put { key, .. } | Change::Delete(key) => Some((*table, key)),
                _ => None,
            }));
        let reads = reads.iter().filter(|of| self.names.contains(&*of.table));
        keys.extend(reads.filter_map(|of| Some((&*of.table, of.key.as_ref()?))));
        keys.retain(|(_, key)| key.trim_ascii_start().starts_with(b"["));
        let mut spellings = BTreeMap::new();
        for (name, key) in keys {
            let table = gateway.table(name).await?;
            let codec = Some(table.stream().codec()).filter(|codec| codec.is_typed());
            let stored = codec.and_then(|codec| codec.store(key.clone()).ok());
            let earlier = stored.and_then(|stored| spellings.insert((name, stored), key));
            if let Some(other) = earlier.filter(|other| *other != key) {
                let [one, other] = [key, other].map(|key| key.escape_ascii());
                return Err(malformed(format!(
                    "{name}: {one} and {other} are one key; spell it one way"
                )));
            }
        }
        Ok(())
    }

    /// A request that changes nothing stores no outcome: its caller may have no permission to write.
    pub(crate) fn id<'b>(&self, request_id: &'b str) -> &'b str {
        if self.names.is_empty() { "" } else { request_id }
    }

    /// Adds the changes to a transaction, and their results to its outcome.
    pub(crate) async fn apply(
        &self,
        gateway: &Gateway,
        tx: &Transaction,
        outcome: &mut WriteResponse,
    ) -> Result<()> {
        self.deleted_key_bytes.store(0, Relaxed);
        // A reservation replaces that for the results.
        let mut deleted = Deleted { row_count: 0, bytes: prost::Message::encoded_len(outcome) };
        let mut ranges = Vec::new();
        for (table, change) in &self.writes {
            if let Change::DeleteRange { selection, rows_max } = *change {
                let table = gateway.table(table).await?;
                let mut query = selection.query(&table)?;
                query.rows_max = rows_max;
                query.bytes_max = PAGE_BYTES_MAX;
                ranges.push((table, query));
            }
        }
        check_disjoint(&ranges)?;
        for (table, query) in ranges {
            let before = deleted.row_count;
            Box::pin(self.delete_range(tx, &table, query, &mut deleted)).await?;
            outcome.deleted_counts.push(deleted.row_count - before);
        }
        for (table, _) in self.writes.iter().filter(|(_, of)| matches!(of, Change::Truncate)) {
            tx.truncate(&gateway.table(table).await?)?;
        }
        if let Some(part) = self.part {
            Box::pin(mark(gateway, tx, part)).await?;
        }
        for (table, change) in &self.writes {
            let table = gateway.table(table).await?;
            match *change {
                Change::Put { key, value, ttl: None } => tx.put(&table, key, value)?,
                Change::Put { key, value, ttl: Some(ttl) } => {
                    tx.put_with_ttl(&table, key, value, ttl)?
                }
                Change::Delete(key) => tx.delete(&table, key)?,
                Change::Add(key, amount) => {
                    outcome.sums.push(Box::pin(tx.add(&table, key, amount)).await?)
                }
                Change::DeleteRange { .. } | Change::Truncate => {}
            }
        }
        for event in self.appends {
            tx.append_record(&gateway.stream(&event.stream).await?, &record_of(event))?;
        }
        outcome.committed = true;
        Ok(())
    }

    /// Counts the committed range deletes against the write quota.
    pub(crate) fn count_deleted(&self) {
        if let bytes @ 1.. = self.deleted_key_bytes.load(Relaxed) {
            self.caller.count_stored(bytes);
        }
    }

    /// It holds one page of values at a time.
    async fn delete_range(
        &self,
        tx: &Transaction,
        table: &Table,
        mut rest: RowQuery,
        deleted: &mut Deleted,
    ) -> Result<()> {
        loop {
            let page = read_checked(tx, table, &rest).await?;
            deleted.row_count += page.rows.len() as u32;
            if deleted.row_count > DELETED_ROWS_MAX {
                let detail = format!(
                    "a request can delete {DELETED_ROWS_MAX} rows by range: set a limit, and repeat it"
                );
                return Err(Error::new(Code::LimitExceeded, detail));
            }
            for row in &page.rows {
                deleted.bytes += DELETE_BYTES + KEY_COPIES * row.key.len();
                self.deleted_key_bytes.fetch_add(row.key.len(), Relaxed);
                tx.delete(table, &row.key)?;
            }
            self.caller.reserve(deleted.bytes)?;

            rest.rows_max -= page.rows.len() as u64;
            match page.rows.last() {
                Some(last) if page.has_more && rest.rows_max > 0 => rest.continue_after(last),
                _ => return Ok(()),
            }
        }
    }
}

impl<'a> Change<'a> {
    fn of(write: &'a Write) -> Result<Self> {
        let Write { key, value, delete, add, ttl_ms, prefix, begin, end, limit, truncate, table } =
            write;
        if *truncate == Some(true) {
            let is_alone =
                *write == Write { table: table.clone(), truncate: *truncate, ..Write::default() };
            return is_alone
                .then_some(Self::Truncate)
                .ok_or_else(|| malformed("truncate needs only a table"));
        }
        let is_range = prefix.is_some() || begin.is_some() || end.is_some();
        if ttl_ms.is_some_and(|ms| ms == 0 || value.is_none()) {
            return Err(malformed("ttl_ms must be at least 1, and cannot go with add or delete"));
        }
        if limit.is_some_and(|rows| rows == 0 || !is_range) {
            return Err(malformed("limit needs a prefix or range, and must be at least 1"));
        }
        match (key, is_range, value, add, delete) {
            (Some(key), false, Some(value), None, false) => {
                Ok(Self::Put { key, value, ttl: ttl_ms.map(Duration::from_millis) })
            }
            (Some(key), false, None, Some(amount), false) => Ok(Self::Add(key, *amount)),
            (Some(key), false, None, None, true) => Ok(Self::Delete(key)),
            (None, true, None, None, true) => {
                let selection = Selection::Range([prefix, begin, end]);
                Ok(Self::DeleteRange { selection, rows_max: limit.map_or(u64::MAX, u64::from) })
            }
            _ => Err(malformed(
                "a write needs key with one of value, add and delete, or delete with a prefix or range",
            )),
        }
    }
}

async fn mark(gateway: &Gateway, tx: &Transaction, part: &Part) -> Result<()> {
    let names = Vec::from_iter(BTreeSet::from_iter(part.streams.iter().cloned()));
    let streams = gateway.db.find_all(&names).await?;
    tx.set_unfinished(&part.writer, &Vec::from_iter(&streams), !part.is_last).await
}

/// Each range delete sees the stored rows, so two of them would count and delete a row twice.
fn check_disjoint(ranges: &[(Table, RowQuery)]) -> Result<()> {
    let mut ranges = Vec::from_iter(
        ranges.iter().map(|(table, query)| (table.name(), &query.begin, query.end.as_ref())),
    );
    ranges.sort_unstable();
    let overlaps = ranges.array_windows().any(|[(table, _, end), (next_table, begin, _)]| {
        table == next_table && end.is_none_or(|end| *begin < end)
    });
    if overlaps { Err(malformed("two deleted ranges overlap")) } else { Ok(()) }
}
