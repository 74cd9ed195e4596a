//! One attempt of a transaction, as the application's closure sees it.

mod buffer;
mod gets;
mod names;
mod next_offset;
mod read_range;
mod tables;
mod unfinished;
mod version;
mod writes;

use core::fmt;
use core::time::Duration;
use std::collections::BTreeSet;
use std::sync::{Arc, Mutex};

use common::catalog::Kind;
use common::internal::StoredKey;
use futures_util::future::{BoxFuture, Shared};

pub(crate) use self::buffer::Buffer;
use self::buffer::Isolation;
use self::names::Names;
pub(crate) use self::names::{changed_name, check_cause};
pub use self::read_range::ReadRange;
pub(crate) use self::writes::Writes;
use crate::range::{ConflictRange, owned};
use crate::table::{IfTooOld, ReadVersionGuard, sum};
use crate::{Bytes, Code, Database, Error, Range, Record, Result, Stream, Table, Version, lock};

/// Reads at one version, with the transaction's own writes on top. Writes are sent when the closure returns.
///
/// If any call fails, the attempt does not commit, even if the closure ignores the error.
#[derive(Clone)]
pub struct Transaction {
    attempt: Arc<Attempt>,
    isolation: Isolation,
}

struct Attempt {
    db: Database,
    deadline: Duration,
    /// Holds the first error, or says that the attempt has ended.
    state: Mutex<Result<Open>>,
    names: Names,
    /// Lets one of several late reads advance the read version.
    advancing: futures_util::lock::Mutex<()>,
}

#[derive(Default)]
struct Open {
    buffer: Buffer,
    /// Starts with the first read, so a transaction that only writes saves the round trip.
    version_request: Option<Shared<BoxFuture<'static, Result<Version>>>>,
    guard: Option<ReadVersionGuard>,
    /// Whether the closure could notice another read version.
    is_version_fixed: bool,
    has_advanced: bool,
    /// Gets and scans so far.
    read_count: u64,
    /// Asynchronous writes that have begun and not returned. One that was dropped stays.
    unfinished_writes: i64,
}

enum Scanned<T> {
    All(T),
    Part,
    /// Another read has advanced the read version.
    Outdated,
}

impl Transaction {
    /// The value of a key.
    pub async fn get(&self, table: &Table, key: impl AsRef<[u8]>) -> Result<Option<Bytes>> {
        let mut value = [None];
        self.get_stored(table, &[self.stored_key(table, key)?], &mut value).await?;
        Ok(value[0].take())
    }

    /// The values of several keys, in their order. If a node serves the table, they share their requests.
    pub async fn get_many(
        &self,
        table: &Table,
        keys: impl IntoIterator<Item: AsRef<[u8]>>,
    ) -> Result<Vec<Option<Bytes>>> {
        let keys = keys.into_iter().map(|key| self.stored_key(table, key));
        let keys = keys.collect::<Result<Vec<_>>>()?;
        let mut values = vec![None; keys.len()];
        self.get_stored(table, &keys, &mut values).await?;
        Ok(values)
    }

    /// The keys and values of a range. A concurrent insert into it is a conflict too.
    pub async fn scan(&self, table: &Table, range: Range) -> Result<Vec<(Bytes, Bytes)>> {
        let rows = self.scan_stored(table, &range).await?;
        Ok(rows.into_iter().map(|(key, value)| (table.stream.codec().show(key), value)).collect())
    }

    /// Like [`Transaction::scan`], with keys as they are stored.
    #[doc(hidden)]
    pub async fn scan_stored(&self, table: &Table, range: &Range) -> Result<Vec<(Bytes, Bytes)>> {
        self.scan_then(table, range, self.isolation, |_, rows| rows).await
    }

    /// Sets the value of a key.
    pub fn put(&self, table: &Table, key: impl AsRef<[u8]>, value: impl AsRef<[u8]>) -> Result<()> {
        self.write_stored(table, [(self.stored_key(table, key)?, Some(owned(value)))])
    }

    /// Sets the value of a key, and has the cluster delete the row `ttl` after the commit, unless it is
    /// written again first. Consumers see an ordinary delete.
    pub fn put_with_ttl(
        &self,
        table: &Table,
        key: impl AsRef<[u8]>,
        value: impl AsRef<[u8]>,
        ttl: Duration,
    ) -> Result<()> {
        let (key, value) = (self.stored_key(table, key)?, owned(value));
        self.update(|open| {
            table.stream.id_in(&self.attempt.db)?;
            if ttl.is_zero() {
                return Err(Error::new(Code::Malformed, "a row's TTL must be above 0"));
            }
            open.buffer.put_with_ttl(table, key, value, ttl);
            Ok(())
        })
    }

    /// Adds to a counter and returns the sum, as [`Database::add`] does. It reads the row, so it conflicts
    /// with other writers.
    pub async fn add(&self, table: &Table, key: impl AsRef<[u8]>, amount: i64) -> Result<i64> {
        let key = self.stored_key(table, key)?;
        let checked = Self { isolation: Isolation::Serializable, ..self.clone() };
        self.count_unfinished_writes(1)?;
        let read = checked.get(table, &*key).await?;
        self.count_unfinished_writes(-1)?;
        self.update(|open| {
            // Another thread may have written it since.
            let value = open.buffer.written(&table.stream, &key).unwrap_or(read);
            let sum = sum((table, &key), value.as_deref(), amount)?;
            open.buffer.write(&table.stream, key, Some(sum.to_string().into()));
            Ok(sum)
        })
    }

    /// Deletes a key, if it exists.
    pub fn delete(&self, table: &Table, key: impl AsRef<[u8]>) -> Result<()> {
        self.write_stored(table, [(self.stored_key(table, key)?, None)])
    }

    /// Sets each key's row, or deletes it.
    #[doc(hidden)]
    pub fn write_stored(
        &self,
        table: &Table,
        rows: impl IntoIterator<Item = (StoredKey, Option<Bytes>)>,
    ) -> Result<()> {
        self.id_of(table)?;
        self.update(|open| {
            rows.into_iter().for_each(|(key, value)| open.buffer.write(&table.stream, key, value));
            Ok(())
        })
    }

    /// Scans a range and deletes its rows, so consumers see each key. Returns their number.
    pub async fn delete_range(&self, table: &Table, range: Range) -> Result<usize> {
        self.count_unfinished_writes(1)?;
        let deleted = self.scan_then(table, &range, Isolation::Serializable, |buffer, rows| {
            let count = rows.len();
            for (key, _) in rows {
                buffer.write(&table.stream, StoredKey::from_cluster(key), None);
            }
            count
        });
        let count = deleted.await?;
        self.count_unfinished_writes(-1).map(|()| count)
    }

    /// Appends an event to a stream.
    pub fn append(&self, stream: &Stream, value: impl AsRef<[u8]>) -> Result<()> {
        self.append_record(stream, &Record::append(owned(value)))
    }

    /// Appends a record with a key, an event time or headers.
    pub fn append_record(&self, stream: &Stream, record: &Record) -> Result<()> {
        self.update(|open| {
            check_append(stream, record)?;
            open.buffer.record(stream.id_in(&self.attempt.db)?, record);
            Ok(())
        })
    }

    /// The same transaction, but its gets and scans cause no conflict. What they return may be out of date
    /// when it commits.
    #[must_use]
    pub fn snapshot(&self) -> Self {
        Self { attempt: self.attempt.clone(), isolation: Isolation::Snapshot }
    }

    /// Conflicts if another transaction has committed with a write or append lock of this name since the read
    /// version. Needs [`Service::run`](crate::Service::run), or an earlier read. Nobody waits for a lock.
    pub fn read_lock(&self, name: impl AsRef<[u8]>) -> Result<()> {
        let name = owned(name);
        self.update(|open| {
            // A lock leaves no record, so only the first read version can check it.
            if open.has_advanced {
                return Err(Error::new(Code::TooOld, "the transaction is too old for a lock"));
            }
            open.is_version_fixed = true;
            open.buffer.read_lock(name)
        })
    }

    /// Makes concurrent transactions with a read or write lock of this name conflict, but never this one.
    pub fn append_lock(&self, name: impl AsRef<[u8]>) -> Result<()> {
        let name = name.as_ref();
        self.update(|open| {
            open.buffer.append_lock(name);
            Ok(())
        })
    }

    /// Both a [read lock](Self::read_lock) and an [append lock](Self::append_lock).
    pub fn write_lock(&self, name: impl AsRef<[u8]>) -> Result<()> {
        self.read_lock(&name)?;
        self.append_lock(name)
    }

    pub(crate) fn begin(db: &Database, deadline: Duration) -> Self {
        let (state, advancing) = (Mutex::new(Ok(Open::default())), Default::default());
        let attempt =
            Attempt { db: db.clone(), deadline, state, names: Names::default(), advancing };
        Self { attempt: attempt.into(), isolation: Isolation::Serializable }
    }

    /// Makes later calls on any clone fail, so that no write is dropped silently.
    pub(crate) fn end(&self) -> Result<Buffer> {
        let ended = Err(Error::new(Code::Malformed, "the transaction has ended"));
        let mut open = core::mem::replace(&mut *lock(&self.attempt.state), ended)?;
        if open.unfinished_writes > 0 {
            return Err(Error::new(
                Code::Malformed,
                "a call that writes, such as add or delete_range, was cancelled",
            ));
        }
        open.buffer.check_deletions()?;
        open.buffer.declare_appends();
        Ok(open.buffer)
    }

    /// Makes the commit depend on a range that had `row_count` rows at the read version.
    #[doc(hidden)]
    pub fn declare_read(&self, table: &Table, range: ReadRange, row_count: usize) -> Result<()> {
        self.update(|open| {
            open.buffer.read(&table.stream, range, row_count);
            Ok(())
        })
    }

    /// Makes the reads so far snapshot reads, and returns their version.
    #[doc(hidden)]
    pub async fn forget_reads(&self) -> Result<Version> {
        let version = self.read_version().await?;
        self.update(|open| {
            open.buffer.reads.clear();
            Ok(version)
        })
    }

    pub(crate) fn read_ranges(&self, count_max: usize) -> Result<BTreeSet<ConflictRange>> {
        self.update(|open| Ok(open.buffer.reads.keys().take(count_max).cloned().collect()))
    }

    /// Notes the following reads of rows, for [`Attempts::reserve_reads`](crate::Attempts::reserve_reads).
    #[doc(hidden)]
    pub fn note_reads(&self) -> Result<()> {
        self.update(|open| Ok(open.buffer.noted_reads.replace(BTreeSet::new()))).map(drop)
    }

    pub(crate) fn take_noted_reads(&self) -> Result<BTreeSet<ConflictRange>> {
        self.update(|open| Ok(open.buffer.noted_reads.take().unwrap_or_default()))
    }

    /// No other call of the transaction comes between the scan and `then`.
    async fn scan_then<T>(
        &self,
        table: &Table,
        range: &Range,
        isolation: Isolation,
        then: impl Fn(&mut Buffer, Vec<(Bytes, Bytes)>) -> T,
    ) -> Result<T> {
        let query = self.update(|_| table.stream.stored_range(range)?.query())?;
        loop {
            let (mut page, version) = self.first_rows(table, &query).await?;
            let (mut rest, mut stored, mut bytes) = (query.clone(), Vec::new(), 0);
            loop {
                page.rows.last().inspect(|last| rest.continue_after(last));
                bytes += page.bytes();
                stored.append(&mut page.rows);
                let progress = self.update(|open| {
                    if !open.accepts(version, isolation) {
                        return Ok(Scanned::Outdated);
                    }
                    rest.rows_max = open
                        .buffer
                        .rows_needed(&table.stream, &query)
                        .saturating_sub(stored.len() as u64);
                    if rest.rows_max == 0 || !page.has_more {
                        let rows = open.buffer.scan(&table.stream, &query, &stored, isolation);
                        return Ok(Scanned::All(then(&mut open.buffer, rows)));
                    }
                    let max = self.attempt.db.0.limits.table_bytes_max;
                    if bytes > max {
                        let detail =
                            format!("the scan has over {bytes} bytes; table_bytes_max is {max}");
                        return Err(Error::new(Code::TableTooLarge, detail));
                    }
                    Ok(Scanned::Part)
                });
                match progress? {
                    Scanned::All(scanned) => return Ok(scanned),
                    Scanned::Outdated => break,
                    Scanned::Part => {}
                }
                page =
                    self.keep_error(self.rows_at(table, &rest, version, IfTooOld::Load).await)?;
            }
        }
    }

    fn stored_key(&self, table: &Table, key: impl AsRef<[u8]>) -> Result<StoredKey> {
        self.keep_error(table.stream.stored_key(owned(key)))
    }

    fn count_unfinished_writes(&self, change: i64) -> Result<()> {
        self.update(|open| {
            open.unfinished_writes += change;
            Ok(())
        })
    }

    /// An error ends the attempt.
    fn keep_error<T>(&self, result: Result<T>) -> Result<T> {
        result.or_else(|error| self.update(|_| Err(error)))
    }

    fn update<T>(&self, update: impl FnOnce(&mut Open) -> Result<T>) -> Result<T> {
        let mut state = lock(&self.attempt.state);
        let open = state.as_mut().map_err(|error| error.clone())?;
        let mut result = update(open);
        let (bytes, max) =
            (open.buffer.bytes as u64, self.attempt.db.0.knobs.transaction_bytes_max);
        if bytes > max {
            let detail =
                format!("the transaction has over {bytes} bytes; transaction_bytes_max is {max}");
            result = Err(Error::new(Code::TransactionTooLarge, detail));
        }
        result.inspect_err(|error| *state = Err(error.clone()))
    }
}

pub(crate) fn check_append(stream: &Stream, record: &Record) -> Result<()> {
    if stream.kind == Kind::Table {
        let detail = format!("{:?} is a table: use put or delete", stream.name);
        return Err(Error::new(Code::WrongKind, detail));
    }
    // The encoding would read it back as no time.
    if record.event_time_us == Some(i64::MIN) {
        return Err(Error::new(
            Code::Malformed,
            format!("an event time must be above {}", i64::MIN),
        ));
    }
    Ok(())
}

impl fmt::Debug for Transaction {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Transaction").finish_non_exhaustive()
    }
}
