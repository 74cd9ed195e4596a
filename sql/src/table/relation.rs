//! A table as one transaction sees it: the stored rows, with its own changes on top.

use core::ops::ControlFlow;
use std::collections::BTreeMap;
use std::sync::Arc;

use immutable_chunkmap::map::Map;
use millrace_client::gateway::StoredKey;
use millrace_client::{Bytes, Code, Range, Table, Transaction};

use super::catalog::Entry;
use super::json::{decode_row, encode_row};
use super::lookup::{distinct, stored_rows};
use super::{Definition, Key, Selection, padding};
use crate::error::{Result, check_limit};
use crate::limits::TRANSACTION_BYTES_MAX;
use crate::memory::Reservation;
use crate::value::{Row, Value};

const PAGE_ROWS_MAX: usize = 4096;
/// The map's bulk update takes quadratic time.
const MERGED_ROWS_MAX: usize = 256;
/// During its commit, a row is also in the SDK's buffer and in the request.
const ROW_COPIES: usize = 3;
const ROW_OVERHEAD_BYTES: usize = 300;

/// Clones share their memory, so a savepoint is cheap.
#[derive(Clone)]
pub(crate) struct Relation {
    pub(crate) definition: Arc<Definition>,
    /// `None` if the transaction has created it.
    pub(super) stored: Option<Entry>,
    is_truncated: bool,
    /// Each key's last row, or `None` for a delete.
    writes: Map<StoredKey, Option<Bytes>, 32>,
    pub(super) written_bytes: usize,
    /// Also of the rows that it has overwritten since.
    pub(super) total_bytes: usize,
    memory: Arc<Reservation>,
}

impl Relation {
    pub(super) fn new(definition: Arc<Definition>, stored: Option<Entry>) -> Self {
        Self {
            definition,
            stored,
            is_truncated: false,
            writes: Map::new(),
            written_bytes: 0,
            total_bytes: 0,
            memory: Arc::default(),
        }
    }

    /// The rows that exist under these keys, which ascend.
    pub(crate) async fn get(
        &self,
        tx: &Transaction,
        keys: &[&StoredKey],
    ) -> Result<BTreeMap<StoredKey, Row>> {
        let (mut found, mut unknown) = (Vec::new(), Vec::with_capacity(keys.len()));
        // In a sorted load, all own writes precede the keys.
        let highest = (&self.writes).into_iter().next_back().map(|(key, _)| key);
        for key in keys.iter().copied() {
            match highest.filter(|of| key <= *of).and_then(|_| self.writes.get(key)) {
                Some(json) => found.extend(json.clone().map(|json| (key.clone(), json))),
                None => unknown.push(key),
            }
        }
        if let Some(table) = self.stored_table() {
            found.extend(stored_rows(tx, table, &unknown).await?);
        }
        let decode = |(key, json): (_, Bytes)| Ok((key, decode_row(&self.definition, &json)?));
        found.into_iter().map(decode).collect()
    }

    /// Visits rows in key order. A first page of `wanted_count` rows keeps the conflict range small.
    pub(crate) async fn scan(
        &self,
        tx: &Transaction,
        selection: Selection,
        is_reverse: bool,
        wanted_count: usize,
        mut visit: impl FnMut(Row) -> Result<ControlFlow<()>>,
    ) -> Result<()> {
        let table = &*self.definition;
        let mut visit_page = |mut rows: Vec<Row>| -> Result<_> {
            // Its `char` keys are stored with their padding, which sorts differently.
            if table.schema.source.is_some() {
                rows.sort_by_cached_key(|row| table.key_of(row));
            }
            let mut rows = rows.into_iter();
            while let Some(row) = if is_reverse { rows.next_back() } else { rows.next() } {
                if visit(row)?.is_break() {
                    return Ok(ControlFlow::Break(()));
                }
            }
            Ok(ControlFlow::Continue(()))
        };
        let mut ranges = selection.ranges;
        if ranges.iter().all(|(first, last)| first.len() == table.key.len() && first == last) {
            let keys = ranges.iter().map(|(key, _)| table.stored_prefix(key));
            let keys = keys.collect::<Result<Vec<_>>>()?;
            let rows = self.get(tx, &distinct(&keys)).await?;
            return visit_page(rows.into_values().collect()).map(drop);
        }
        if is_reverse {
            ranges.reverse();
        }
        let mut page_rows = wanted_count.clamp(1, PAGE_ROWS_MAX / 16);
        for (first, last) in ranges {
            let [first, last] = match table.schema.source {
                Some(_) => padding::widen(table, &first, &last),
                None => [first, last],
            };
            let (first, last) = (table.stored_prefix(&first)?, table.stored_prefix(&last)?);
            let mut rest = Range::starting_at(&first[..]).through_prefix(&last[..]);
            let own = self.writes.range(first..);
            let mut own =
                Vec::from_iter(own.take_while(|(key, _)| **key <= last || key.starts_with(&last)));
            match is_reverse {
                true => rest = rest.reverse(),
                false => own.reverse(),
            }
            loop {
                let (mut rows, end) = self.stored_page(tx, &rest, page_rows).await?;
                let is_covered = |key: &[u8]| {
                    end.as_deref()
                        .is_none_or(|end| if is_reverse { key >= end } else { key <= end })
                };
                while let Some((key, json)) = own.pop_if(|(key, _)| is_covered(key)) {
                    match json {
                        Some(json) => rows.insert(key.clone().into(), json.clone()),
                        None => rows.remove(&**key),
                    };
                }
                let rows = rows.values().map(|json| decode_row(table, json));
                if visit_page(rows.collect::<Result<_>>()?)?.is_break() {
                    return Ok(());
                }
                let Some(end) = end else { break };
                rest = rest.after(end);
                page_rows = PAGE_ROWS_MAX.min(4 * page_rows);
                // Rows in memory would never let a cancellation in.
                tokio::task::yield_now().await;
            }
        }
        Ok(())
    }

    /// Like [`Self::scan`], but fails where the stored order differs from SQL's.
    pub(crate) async fn scan_sorted(
        &self,
        tx: &Transaction,
        selection: Selection,
        is_reverse: bool,
        wanted_count: usize,
        mut visit: impl FnMut(Row) -> Result<ControlFlow<()>>,
    ) -> Result<()> {
        let (table, fixed_count) = (&self.definition, selection.fixed_count);
        if table.schema.source.is_none() {
            return self.scan(tx, selection, is_reverse, wanted_count, visit).await;
        }
        let mut last = Key::new();
        let scan = self.scan(tx, selection, is_reverse, wanted_count, |row| {
            last = table.key_of(&row);
            padding::check_order(table, &last, fixed_count)?;
            visit(row)
        });
        scan.await?;
        if !is_reverse {
            return Ok(());
        }
        for [first, end] in padding::displaced(table, &last, fixed_count) {
            let range =
                Range::between(&table.stored_prefix(&first)?[..], &table.stored_prefix(&end)?[..]);
            if !self.stored_page(tx, &range, 1).await?.0.is_empty() {
                return Err(padding::unordered());
            }
        }
        Ok(())
    }

    /// Without a row, it deletes the key.
    pub(crate) fn write(&mut self, key: StoredKey, row: Option<&[Value]>) -> Result<()> {
        let json = row.map(|row| encode_row(&self.definition, row, &mut row_buffer()));
        let key_bytes = key.len();
        let added = write_bytes(key_bytes, &json);
        let old = self.writes.insert_cow(key, json);
        self.written_bytes -= old.map_or(0, |old| write_bytes(key_bytes, &old));
        self.count_written(added)
    }

    /// Faster than [`Self::write`], for rows with distinct keys.
    pub(crate) fn write_many(&mut self, keys: Vec<StoredKey>, rows: &[Row]) -> Result<()> {
        let (mut keys, mut buffer) = (keys.into_iter(), row_buffer());
        for some in rows.chunks(MERGED_ROWS_MAX) {
            let encoded = some.iter().map(|row| encode_row(&self.definition, row, &mut buffer));
            let entries = encoded.zip(&mut keys).map(|(json, key)| (key, Some(json)));
            let mut added = 0;
            self.writes = self.writes.update_many(entries, |key: StoredKey, json, old| {
                added += write_bytes(key.len(), &json);
                self.written_bytes -= old.map_or(0, |(_, old)| write_bytes(key.len(), old));
                Some((key, json))
            });
            self.count_written(added)?;
        }
        Ok(())
    }

    pub(crate) fn has_written(&self, key: &StoredKey) -> bool {
        matches!(self.writes.get(key), Some(Some(_)))
    }

    pub(crate) fn truncate(&mut self) {
        *self = Self {
            is_truncated: true,
            total_bytes: self.total_bytes,
            ..Self::new(self.definition.clone(), self.stored.take())
        };
    }

    fn is_altered(&self) -> bool {
        self.stored.as_ref().is_some_and(|of| !Arc::ptr_eq(&of.definition, &self.definition))
    }

    pub(super) fn is_changed(&self) -> bool {
        self.stored.is_none() || self.is_truncated || self.written_bytes > 0 || self.is_altered()
    }

    /// Adds the changes to the cluster's transaction.
    pub(super) async fn apply(&self, tx: &Transaction) -> Result<()> {
        let Definition { name, schema, .. } = &*self.definition;
        let table = match &self.stored {
            None => &Box::pin(tx.create_table(name, schema)).await?,
            Some(entry) if entry.definition.schema.key != schema.key => {
                &Box::pin(self.change_key(tx, &entry.table)).await?
            }
            Some(Entry { table, .. }) => {
                if self.is_altered() {
                    Box::pin(tx.set_schema(table, schema)).await?;
                }
                if self.is_truncated {
                    tx.truncate(table)?;
                }
                table
            }
        };
        let rows = (&self.writes).into_iter().map(|(key, json)| (key.clone(), json.clone()));
        Ok(tx.write_stored(table, rows)?)
    }

    /// Below feature level 5, a table keeps its key, so another takes its name.
    async fn change_key(&self, tx: &Transaction, table: &Table) -> Result<Table> {
        let Definition { name, schema, .. } = &*self.definition;
        match tx.change_key(table, schema).await {
            Err(error) if error.code() == Code::Unsupported => tx.delete_table(table).await?,
            changed => return Ok(changed?),
        }
        Ok(tx.create_table(name, schema).await?)
    }

    fn count_written(&mut self, bytes: usize) -> Result<()> {
        self.written_bytes += bytes;
        self.total_bytes += bytes;
        check_limit("bytes that a transaction writes", self.written_bytes, TRANSACTION_BYTES_MAX)?;
        self.memory
            .grow_to(ROW_COPIES * self.written_bytes + ROW_OVERHEAD_BYTES * self.writes.len())
    }

    /// `None` if none of its stored rows count.
    fn stored_table(&self) -> Option<&Table> {
        self.stored.as_ref().filter(|_| !self.is_truncated).map(|entry| &entry.table)
    }

    /// Rows by their stored keys, and the last key if more rows may follow.
    async fn stored_page(
        &self,
        tx: &Transaction,
        range: &Range,
        rows_max: usize,
    ) -> Result<(BTreeMap<Bytes, Bytes>, Option<Bytes>)> {
        let rows = match self.stored_table() {
            Some(table) => tx.scan_stored(table, &range.clone().limit(rows_max)).await?,
            None => Vec::new(),
        };
        let end = rows.get(rows_max - 1).map(|(key, _)| key.clone());
        Ok((rows.into_iter().collect(), end))
    }
}

/// Large enough for most rows.
fn row_buffer() -> Vec<u8> {
    Vec::with_capacity(256)
}

fn write_bytes(key_bytes: usize, json: &Option<Bytes>) -> usize {
    key_bytes + json.as_ref().map_or(0, Bytes::len)
}
