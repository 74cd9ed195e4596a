//! The operations that a workload needs from a system.

use std::time::SystemTime;

use anyhow::Result;
use bytes::Bytes;
use common::Prng;

use crate::Options;

/// A log or a table that one run has to itself.
pub(crate) trait Store: Sized + Send + Sync + 'static {
    type Connection: Send + Sync + 'static;

    /// Creates an empty log or table, or one of `value::initial` rows for transactions.
    async fn create(options: &Options) -> Result<Self>;

    /// Opens the connection with this index, counted from 0.
    async fn connect(&self, index: u32) -> Result<Self::Connection>;

    /// Returns once the values are durable.
    fn append(
        &self,
        connection: &Self::Connection,
        values: Vec<Bytes>,
    ) -> impl Future<Output = Result<Outcome>> + Send;

    /// Adds rows to the table in one transaction.
    fn insert(
        &self,
        _connection: &Self::Connection,
        _rows: Vec<(i64, Bytes)>,
    ) -> impl Future<Output = Result<Outcome>> + Send {
        async { anyhow::bail!("insert is only for millrace, postgres and etcd") }
    }

    /// Serializably replaces the values of two distinct, ascending keys with their `value::successor`.
    fn transact(
        &self,
        connection: &Self::Connection,
        keys: [u32; 2],
        prng: &mut Prng,
    ) -> impl Future<Output = Result<Outcome>> + Send;

    /// Waits until the inserted rows can be read, where a commit does not.
    async fn catch_up(&self) -> Result<()> {
        Ok(())
    }

    /// The number of appended records or inserted rows, according to the server.
    async fn count_records(&self) -> Result<u64>;

    /// The sum of `value::updates` over the table, according to the server.
    async fn count_updates(&self) -> Result<u64>;

    /// Ends the run.
    async fn close(&self, _connections: Vec<Self::Connection>) -> Result<()> {
        Ok(())
    }
}

/// A log with a consumer.
pub(crate) trait Follow: Store {
    /// Reads the log from its start, and reports how many records each response has. Ends only on an error.
    async fn follow(&self, received: impl FnMut(usize) -> Result<()>) -> Result<()>;
}

#[must_use]
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Outcome {
    Committed,
    /// A conflict or a refusal under load: nothing was written.
    Aborted,
}

/// A name that no earlier run has used on the server.
pub(crate) fn unique_name() -> Result<String> {
    Ok(format!("load_{}", SystemTime::UNIX_EPOCH.elapsed()?.as_micros()))
}
