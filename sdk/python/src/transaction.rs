//! Transactions, and the steps of their retry loop.

use std::time::Duration;

use millrace_client::{self as sdk, Range, Record, RunOptions};
use pyo3::prelude::*;

use crate::call::Call;
use crate::connection::{Exclusive, Handle};
use crate::convert::{Data, Result, Timeout};
use crate::database::{Source, Table};

#[pyclass(frozen, module = "millrace._native")]
pub(crate) struct Attempts(Exclusive<sdk::Attempts>);

#[pyclass(frozen, module = "millrace._native")]
pub(crate) struct Transaction(Handle<sdk::Transaction>);

#[pyclass(frozen, module = "millrace._native")]
pub(crate) struct Commit(sdk::Committed);

/// A timeout and an idempotency id.
pub(crate) type Options = (Option<Timeout>, Option<[u8; 16]>);

/// Begin, end and prefix. A prefix excludes the other two.
type Bounds = (Option<Data>, Option<Data>, Option<Data>);

#[pymethods]
impl Attempts {
    fn begin(&self) -> Result<Call> {
        let connection = self.0.connection().clone();
        self.0.call(|mut attempts| async move {
            Ok(Transaction(connection.handle(attempts.begin().await?)))
        })
    }

    fn commit(&self) -> Result<Call> {
        self.0.call(|mut attempts| async move { Ok(attempts.finish(Ok(())).await?.map(Commit)) })
    }

    /// Ends an attempt whose body raised an exception, and returns whether to try again.
    fn abort(&self) -> Result<Call> {
        let raised = sdk::Error::abort("the body raised an exception");
        self.0.call(
            |mut attempts| async move { Ok(attempts.finish::<()>(Err(raised)).await.is_ok()) },
        )
    }

    fn close(&self) {
        self.0.close();
    }
}

impl Attempts {
    pub(crate) fn new<T>(
        owner: &Handle<T>,
        start: fn(&T, RunOptions) -> sdk::Attempts,
        (timeout, id): Options,
    ) -> Result<Self> {
        let options =
            timeout.map_or_else(RunOptions::new, |timeout| RunOptions::new().timeout(timeout.0));
        let options = id.map_or(options, |id| options.idempotency_id(id));
        Ok(Self(owner.connection().exclusive("transaction", start(owner.get()?, options))))
    }
}

#[pymethods]
impl Transaction {
    fn get(&self, table: &Table, key: Data) -> Result<Call> {
        let table = table.handle.get()?.clone();
        self.0.call(|tx| async move { Ok(tx.get(&table, key.0).await?) })
    }

    fn get_many(&self, table: &Table, keys: Vec<Data>) -> Result<Call> {
        let table = table.handle.get()?.clone();
        let keys = Vec::from_iter(keys.into_iter().map(|key| key.0));
        self.0.call(|tx| async move { Ok(tx.get_many(&table, keys).await?) })
    }

    fn scan(
        &self,
        table: &Table,
        bounds: Bounds,
        limit: Option<usize>,
        reverse: bool,
    ) -> Result<Call> {
        let table = table.handle.get()?.clone();
        let range = limit.into_iter().fold(range_of(bounds), Range::limit);
        let range = if reverse { range.reverse() } else { range };
        self.0.call(|tx| async move { Ok(tx.scan(&table, range).await?) })
    }

    fn put(&self, table: &Table, key: Data, value: Data) -> Result<()> {
        Ok(self.0.get()?.put(table.handle.get()?, key.0, value.0)?)
    }

    fn put_with_ttl(&self, table: &Table, key: Data, value: Data, ttl_us: u64) -> Result<()> {
        let ttl = Duration::from_micros(ttl_us);
        Ok(self.0.get()?.put_with_ttl(table.handle.get()?, key.0, value.0, ttl)?)
    }

    fn add(&self, table: &Table, key: Data, amount: i64) -> Result<Call> {
        let table = table.handle.get()?.clone();
        self.0.call(|tx| async move { Ok(tx.add(&table, key.0, amount).await?) })
    }

    fn next_offset(&self, stream: Source) -> Result<Call> {
        self.0.call(|tx| async move { Ok(tx.next_offset(&stream.0).await?.0) })
    }

    fn delete(&self, table: &Table, key: Data) -> Result<()> {
        Ok(self.0.get()?.delete(table.handle.get()?, key.0)?)
    }

    fn delete_range(&self, table: &Table, bounds: Bounds) -> Result<Call> {
        let table = table.handle.get()?.clone();
        self.0.call(|tx| async move { Ok(tx.delete_range(&table, range_of(bounds)).await?) })
    }

    fn append(
        &self,
        stream: Source,
        value: Data,
        key: Data,
        event_time_us: Option<i64>,
        headers: Vec<(Data, Data)>,
    ) -> Result<()> {
        let headers = headers.into_iter().map(|(name, value)| (name.0, value.0)).collect();
        let record = Record { key: key.0, event_time_us, headers, ..Record::append(value.0) };
        Ok(self.0.get()?.append_record(&stream.0, &record)?)
    }

    fn snapshot(&self) -> Result<Self> {
        Ok(Self(self.0.connection().handle(self.0.get()?.snapshot())))
    }

    fn read_lock(&self, name: Data) -> Result<()> {
        Ok(self.0.get()?.read_lock(name.0)?)
    }

    fn write_lock(&self, name: Data) -> Result<()> {
        Ok(self.0.get()?.write_lock(name.0)?)
    }

    fn append_lock(&self, name: Data) -> Result<()> {
        Ok(self.0.get()?.append_lock(name.0)?)
    }

    fn read_version(&self) -> Result<Call> {
        self.0.call(|tx| async move { Ok(tx.read_version().await?.0) })
    }
}

#[pymethods]
impl Commit {
    #[getter]
    fn version(&self) -> u64 {
        self.0.version.0
    }

    #[getter]
    fn attempts(&self) -> u32 {
        self.0.attempts
    }

    #[getter]
    fn is_repeat(&self) -> bool {
        self.0.is_repeat
    }

    fn offset(&self, stream: Source) -> Option<u64> {
        self.0.offset(&stream.0).map(|offset| offset.0)
    }
}

fn range_of((begin, end, prefix): Bounds) -> Range {
    let begin = begin.map(|begin| begin.0).unwrap_or_default();
    match (prefix, end) {
        (Some(prefix), _) => Range::prefix(prefix.0),
        (None, Some(end)) => Range::between(begin, end.0),
        (None, None) => Range::starting_at(begin),
    }
}
