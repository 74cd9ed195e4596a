//! A gateway's first attempt at a small transaction, without a read version, a buffer or a retry loop.
//!
//! It reads at the connection's last commit. The rows may be out of date, so the gateway must reveal nothing
//! about them unless the attempt commits (I29).

use core::pin::pin;
use core::time::Duration;

use common::internal::StoredKey;
use common::message::{Row, RowQuery};

use super::Committed;
use super::commit::send;
use crate::range::ConflictRange;
use crate::table::{IfTooOld, ReadVersionGuard};
use crate::transaction::check_append;
use crate::{Bytes, Code, Database, Error, Record, Result, Stream, Table, Version, lock};

/// Reads at an older commit would conflict too often.
const LAST_COMMIT_AGE_MAX: Duration = Duration::from_millis(50);
/// The ordinary transaction that follows a failure has its own timeout.
const READ_TIMEOUT: Duration = Duration::from_secs(1);

/// After any error but an unknown outcome, run an ordinary transaction instead.
pub struct DirectAttempt<'a> {
    db: &'a Database,
    began: Duration,
    version: Version,
    _guard: ReadVersionGuard,
    request: client::Transaction,
}

impl<'a> DirectAttempt<'a> {
    /// `None` unless the connection has just committed.
    #[must_use]
    pub fn begin(db: &'a Database) -> Option<Self> {
        let began = db.0.clock.now();
        let version =
            lock(&db.0.new_ids).committed_since(began.saturating_sub(LAST_COMMIT_AGE_MAX))?;
        let mut request = client::Transaction::new();
        request.read_version(version).conflict_on_keys();
        Some(Self { db, began, version, _guard: db.0.read_versions.hold(version), request })
    }

    /// The stored row of a key, for which [`Self::depend_on`] must be called.
    pub async fn get(&self, table: &Table, key: &StoredKey) -> Result<Option<Row>> {
        let Self { db, version, .. } = *self;
        let query = RowQuery::key(key);
        let read =
            pin!(async { Ok(table.rows(db, version, &query, IfTooOld::Fail).await?.rows.pop()) });
        db.until(self.began + READ_TIMEOUT, "a table's rows", read).await?
    }

    /// Makes a write of the key a conflict.
    pub fn depend_on(&mut self, table: &Table, key: &StoredKey) -> Result<()> {
        let range = ConflictRange::point(key.conflict_key(table.stream.id));
        range.declare_read(&mut self.request);
        if self.db.0.queues.len(&range).is_some() { Err(contended()) } else { Ok(()) }
    }

    /// Puts a value, or deletes the key.
    pub fn write(&mut self, table: &Table, key: StoredKey, value: Option<Bytes>) {
        self.request.record(table.stream.id, &key.record(value));
    }

    /// See [`Transaction::append_record`](crate::Transaction::append_record).
    pub fn append(&mut self, stream: &Stream, record: &Record) -> Result<()> {
        check_append(stream, record)?;
        self.request.record(stream.id, record);
        Ok(())
    }

    /// It must have written something.
    pub async fn commit(self) -> Result<Committed> {
        let Self { db, began, request, .. } = self;
        let client::Committed { position, offsets, .. } =
            send(db, request, began.saturating_add(db.0.limits.timeout)).await?;
        lock(&db.0.new_ids).note_commit(position.version, db.0.clock.now());
        let (version, index) = (position.version, Some(position.index));
        Ok(Committed { value: (), version, attempts: 1, is_repeat: false, index, offsets })
    }
}

fn contended() -> Error {
    Error::new(Code::Conflict, "earlier transactions wait for their turn")
}
