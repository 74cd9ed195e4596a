//! Queries, and the ranges that a commit must check for them.

use core::sync::atomic::AtomicUsize;
use core::sync::atomic::Ordering::Relaxed;

use common::message::{Row, RowQuery, Rows};
use millrace_client::gateway::ReadRange;
use millrace_client::{Code, Error, Position, Result, RunOptions, Table, Transaction, Version};

use crate::selection::Selection;
use crate::v1::{self, Query, QueryResult, ReadRequest, ReadResponse};
use crate::{Caller, Gateway, Permission, malformed};

const DEFAULT_LIMIT: u32 = 1000;
/// Once a response has this size, each further scan returns one row.
const SCAN_BYTES_MAX: usize = 2 << 20;
/// Once a response has this size, a further query fails.
const RESPONSE_BYTES_MAX: usize = 8 << 20;
/// What a result counts for beside its rows.
const RESULT_BYTES: usize = 512;

impl Gateway {
    pub async fn read(&self, caller: &dyn Caller, request: ReadRequest) -> Result<ReadResponse> {
        let ReadRequest { version, reads, ranges } = &request;
        let mut tables = reads.iter().map(|of| &of.table).chain(ranges.iter().map(|of| &of.table));
        tables.try_for_each(|table| caller.require(Permission::Read(table)))?;
        if version.is_none() && !ranges.is_empty() {
            return Err(malformed("ranges need their version"));
        }
        let read = |tx: Transaction| async move {
            let results = self.run_queries(caller, &tx, reads).await?;
            let version = tx.read_version().await?;
            if results.iter().any(|result| result.more) {
                self.note_page(version);
            }
            Ok(ReadResponse { version: version.0, results })
        };
        let Some(mut version) = version.map(Version) else {
            let response = self.with_names(|| self.db.run(read)).await?;
            self.note_read_version(Version(response.version));
            return Ok(response);
        };
        if version == Version::ZERO {
            return Err(malformed("version is 0; leave it out to read the latest"));
        }
        self.check_version(version).await?;
        if !ranges.is_empty() {
            let latest = self.db.latest_at_least(version).await?;
            if !self.with_names(|| self.are_unchanged(ranges, version, latest)).await? {
                return Err(Error::new(
                    Code::TooOld,
                    format!("the ranges may have changed since {version}"),
                ));
            }
            version = latest;
        }
        self.with_names(|| async {
            let mut attempts = self.db.attempts(RunOptions::new());
            let tx = attempts.begin().await?;
            tx.read_at(Ok(version))?;
            read(tx).await
        })
        .await
    }

    pub(crate) async fn run_queries(
        &self,
        caller: &dyn Caller,
        tx: &Transaction,
        queries: &[Query],
    ) -> Result<Vec<QueryResult>> {
        let (mut results, mut bytes) = (Vec::new(), 0);
        let fetched = self.fetch_keys(caller, tx, queries).await?;
        let fetched_bytes: usize = fetched.iter().flatten().map(Rows::bytes).sum();
        let mut fetched = fetched.into_iter();
        for asked in queries {
            if bytes > RESPONSE_BYTES_MAX {
                let detail = format!(
                    "the first {} results have over {RESPONSE_BYTES_MAX} bytes",
                    results.len()
                );
                return Err(Error::new(Code::LimitExceeded, detail));
            }
            let selection = Selection::new(&asked.key, [&asked.prefix, &asked.begin, &asked.end])?;
            let table = self.table(&asked.table).await?;
            let mut query = selection.query(&table)?;
            (query.rows_max, query.is_reverse) =
                (asked.limit.unwrap_or(DEFAULT_LIMIT).into(), asked.reverse);
            query.bytes_max = SCAN_BYTES_MAX.saturating_sub(bytes) as u64;
            if query.rows_max == 0 {
                return Err(malformed("limit must be at least 1"));
            }
            let page = match fetched.next().flatten() {
                Some(page) => page,
                None => {
                    caller.reserve(bytes + fetched_bytes)?;
                    tx.stored_rows(&table, &query).await?
                }
            };
            let ranges = declare_page(tx, &table, &query, &page)?;
            bytes += RESULT_BYTES + page.bytes();
            let ranges = ranges
                .into_iter()
                .map(|range| encode_range(&table, asked, range, &page.rows))
                .collect();
            results.push(QueryResult {
                more: page.has_more,
                ranges,
                ..encode_rows(&table, page.rows)
            });
        }
        Ok(results)
    }

    /// Reads the queries with a key concurrently, until their rows fill a response. Scans are left out,
    /// because their size depends on the results before them.
    async fn fetch_keys(
        &self,
        caller: &dyn Caller,
        tx: &Transaction,
        queries: &[Query],
    ) -> Result<Vec<Option<Rows>>> {
        let total_bytes = &AtomicUsize::new(0);
        let reads = self.read_slots.read_all(queries, |asked| async move {
            let key =
                asked.key.as_ref().filter(|_| total_bytes.load(Relaxed) <= RESPONSE_BYTES_MAX);
            let Some(key) = key else { return Ok((None, 0)) };
            let table = self.table(&asked.table).await?;
            let page = tx.stored_rows(&table, &Selection::Key(key).query(&table)?).await?;
            let bytes = RESULT_BYTES + page.bytes();
            let is_kept = total_bytes.fetch_add(bytes, Relaxed) <= RESPONSE_BYTES_MAX;
            caller.reserve(total_bytes.load(Relaxed))?;
            Ok((is_kept.then_some(page), bytes))
        });
        reads.await
    }

    /// Whether ranges that were read at one version are known to have the same rows at a later one.
    pub(crate) async fn are_unchanged(
        &self,
        ranges: &[v1::ReadRange],
        read_at: Version,
        later: Version,
    ) -> Result<bool> {
        let mut attempts = self.db.attempts(RunOptions::new());
        let tx = attempts.begin().await?;
        tx.read_at(Ok(read_at))?;
        for range in ranges {
            self.declare(&tx, range).await?;
        }
        Box::pin(tx.reads_hold_at(later)).await
    }

    /// Makes the commit depend on a range that an earlier call has read.
    pub(crate) async fn declare(&self, tx: &Transaction, range: &v1::ReadRange) -> Result<()> {
        let keys = match range.clone() {
            v1::ReadRange { key: Some(key), begin: None, end: None, table_id: 1.., .. } => {
                ReadRange::Key(key)
            }
            v1::ReadRange { key: None, begin: Some(begin), end, table_id: 1.., .. } => {
                ReadRange::Between(begin, end)
            }
            _ => return Err(malformed("ranges must be as Read has returned them")),
        };
        let table = self.table(&range.table).await?;
        if table.stream().id().0 != range.table_id {
            return Err(Error::new(
                Code::UnknownStream,
                format!("the table {:?} that was read is deleted", range.table),
            ));
        }
        let keys = match keys {
            ReadRange::Key(key) => ReadRange::Key(table.stream().stored_key(key)?.into()),
            ReadRange::Between(begin, end) => {
                // Read returns stored bounds, but a caller may write its own as JSON.
                let stored = |bound: millrace_client::Bytes| match bound.starts_with(b"[") {
                    true => table.stream().stored_bound(bound).map(Into::into),
                    false => Ok(bound),
                };
                let begin = stored(begin)?;
                let end = end.map(stored).transpose()?;
                if end.as_ref().is_some_and(|end| *end < begin) {
                    return Err(malformed("a range begins after its end"));
                }
                ReadRange::Between(begin, end)
            }
        };
        tx.declare_read(&table, keys, range.row_count as usize)
    }
}

/// The versionstamp in hexadecimal.
pub(crate) fn position_text(position: Position) -> String {
    format!("{:016x}{:04x}", position.version.0, position.index)
}

/// Reads, and makes the commit depend on the result.
pub(crate) async fn read_checked(
    tx: &Transaction,
    table: &Table,
    query: &RowQuery,
) -> Result<Rows> {
    let page = tx.stored_rows(table, query).await?;
    declare_page(tx, table, query, &page)?;
    Ok(page)
}

/// Makes the commit depend on the part of a query that a page covers.
fn declare_page(
    tx: &Transaction,
    table: &Table,
    query: &RowQuery,
    page: &Rows,
) -> Result<Vec<ReadRange>> {
    let ranges =
        ReadRange::of(query, page.rows.last().filter(|_| page.has_more).map(|row| &row.key));
    for range in &ranges {
        tx.declare_read(table, range.clone(), range.count(&page.rows))?;
    }
    Ok(ranges)
}

pub(crate) fn encode_rows(table: &Table, rows: impl IntoIterator<Item = Row>) -> QueryResult {
    let rows = rows.into_iter().map(|Row { key, value, position, .. }| v1::Row {
        key: table.stream().codec().show(key),
        value,
        position: position_text(position),
    });
    let is_typed = table.stream().codec().is_typed().then_some(true);
    QueryResult { rows: rows.collect(), is_typed, ..<_>::default() }
}

fn encode_range(table: &Table, asked: &Query, range: ReadRange, rows: &[Row]) -> v1::ReadRange {
    let row_count = range.count(rows) as u64;
    let (key, begin, end) = match range {
        // As it was spelled, for `Changes::check_spellings`.
        ReadRange::Key(key) => (asked.key.clone().or(Some(key)), None, None),
        ReadRange::Between(begin, end) => (None, Some(begin), end),
    };
    v1::ReadRange {
        table: table.name().to_owned(),
        table_id: table.stream().id().0,
        key,
        begin,
        end,
        row_count,
    }
}
