//! The read version of an attempt.
//!
//! Nodes keep old rows only for a while. When a read comes too late, the attempt advances to the latest
//! version, provided that the closure cannot tell: all that it has read must be the same there.

use core::pin::pin;

use common::message::{RowQuery, Rows};
use futures_util::FutureExt;
use futures_util::future::BoxFuture;

use super::{Attempt, Isolation, Open, Transaction, Writes};
use crate::retry::reads_hold;
use crate::table::{IfTooOld, ReadVersionGuard};
use crate::{Code, Error, Result, Table, Version};

/// An attempt with more reads could spend its whole timeout on round trips.
const MANY_READS: u64 = 500;

impl Transaction {
    /// The version that all reads see. It includes every commit acknowledged before the attempt began.
    pub async fn read_version(&self) -> Result<Version> {
        self.read_at(self.current_version().await)
    }

    /// Sets the read version unless there is one, and keeps it from advancing.
    #[doc(hidden)]
    pub fn read_at(&self, version: Result<Version>) -> Result<Version> {
        self.update(|open| {
            open.is_version_fixed = true;
            Ok(self.start_at(open, version?))
        })
    }

    /// Makes a new attempt continue where the earlier members of its group have ended.
    pub(crate) fn inherit(&self, version: Version, writes: Writes) -> Result<()> {
        self.read_at(Ok(version))?;
        self.update(|open| {
            open.buffer.inherit(writes);
            Ok(())
        })
    }

    /// Keeps the tables readable at the read version after the attempt has ended.
    pub(crate) fn hold_read_version(&self) -> Option<ReadVersionGuard> {
        let version = self.update(|open| Ok(open.buffer.read_version)).ok()??;
        Some(self.attempt.db.0.read_versions.hold(version))
    }

    /// The first rows at the read version, without own writes and without a conflict.
    #[doc(hidden)]
    pub async fn stored_rows(&self, table: &Table, query: &RowQuery) -> Result<Rows> {
        let version = self.read_at(self.version_for(table).await)?;
        self.keep_error(self.rows_at(table, query, version, IfTooOld::Load).await)
    }

    /// Whether the reads so far are known to have the same results at a later version.
    #[doc(hidden)]
    pub async fn reads_hold_at(&self, version: Version) -> Result<bool> {
        let reads = self.update(|open| Ok(open.buffer.without_writes()))?;
        self.attempt.db.retrying(|| reads_hold(&self.attempt.db, &reads, version)).await
    }

    /// The first rows and their version, which the caller must pass to [`Open::accepts`].
    pub(super) async fn first_rows(
        &self,
        table: &Table,
        query: &RowQuery,
    ) -> Result<(Rows, Version)> {
        let version = self.version_for(table).await?;
        let read_count = self.update(|open| {
            open.read_count += 1;
            Ok(open.read_count)
        })?;
        if read_count > MANY_READS {
            table.expect_many_reads();
        }
        match self.rows_at(table, query, version, IfTooOld::Advance).await {
            Err(error) if error.code() == Code::TooOld => {}
            rows => return Ok((self.keep_error(rows)?, version)),
        }
        let Attempt { db, deadline, .. } = &*self.attempt;
        let advanced = db.until(*deadline, "a fresh read version", self.advance(version));
        let version = self.keep_error(advanced.await.flatten())?;
        Ok((self.keep_error(self.rows_at(table, query, version, IfTooOld::Load).await)?, version))
    }

    pub(super) async fn rows_at(
        &self,
        table: &Table,
        query: &RowQuery,
        version: Version,
        if_too_old: IfTooOld,
    ) -> Result<Rows> {
        let Attempt { db, deadline, names, .. } = &*self.attempt;
        let rows = pin!(table.rows(db, version, query, if_too_old));
        let rows = db.until(*deadline, "a table's rows", rows).await?;
        // Afterwards, because the catalog's changes come with the rows.
        if !names.hold_at(Some(version)) {
            db.until(*deadline, "the catalog", Box::pin(names.check(db, version))).await??;
        }
        rows.map_err(retry_if_abandoned)
    }

    /// Fetches the table's changes while the first read version is on its way.
    pub(super) async fn version_for(&self, table: &Table) -> Result<Version> {
        self.update(|open| open.buffer.check_readable(table.stream.id_in(&self.attempt.db)?))?;
        let mut version = pin!(self.current_version());
        if let Some(known) = version.as_mut().now_or_never() {
            return known;
        }
        table.replica.prefetch();
        version.await
    }

    pub(super) async fn current_version(&self) -> Result<Version> {
        if let Some(version) = self.update(|open| Ok(open.buffer.read_version))? {
            return Ok(version);
        }
        let Attempt { db, deadline, .. } = &*self.attempt;
        let _guard = db.0.read_versions.hold_latest();
        let start = || {
            let session = db.0.session.clone();
            async move { Ok(session.read_version().await?) }.boxed().shared()
        };
        let request =
            self.update(|open| Ok(open.version_request.get_or_insert_with(start).clone()))?;
        let version = db.until(*deadline, "a read version", request).await;
        self.update(|open| Ok(self.start_at(open, version??)))
    }

    /// Returns the read version afterwards, which is `from` if it cannot advance.
    fn advance(&self, from: Version) -> BoxFuture<'_, Result<Version>> {
        Box::pin(async move {
            let _exclusive = self.attempt.advancing.lock().await;
            let read_count = |open: &Open| {
                let may_advance = open.buffer.read_version == Some(from) && !open.is_version_fixed;
                may_advance.then_some(open.buffer.reads.len())
            };
            // A concurrent read may end during the check, which then starts over.
            while let Some(count) = self.update(|open| Ok(read_count(open)))? {
                let latest = self.attempt.db.latest_version().await?;
                let holds = latest > from && self.reads_hold_at(latest).await?;
                self.update(|open| {
                    open.is_version_fixed |= !holds;
                    if read_count(open) == Some(count) {
                        (open.buffer.read_version, open.has_advanced) = (None, true);
                        self.start_at(open, latest);
                    }
                    Ok(())
                })?;
            }
            self.current_version().await
        })
    }

    fn start_at(&self, open: &mut Open, version: Version) -> Version {
        *open.buffer.read_version.get_or_insert_with(|| {
            open.guard = Some(self.attempt.db.0.read_versions.hold(version));
            version
        })
    }
}

impl Open {
    /// Whether rows of this version may be given to the closure. If not, they must be read again.
    pub(super) fn accepts(&mut self, version: Version, isolation: Isolation) -> bool {
        // Snapshot reads are not recorded, so they cannot be checked.
        self.is_version_fixed |= isolation == Isolation::Snapshot;
        self.buffer.read_version == Some(version)
    }
}

/// After a restore, the next attempt gets a read version of the new history.
pub(super) fn retry_if_abandoned(error: client::Error) -> Error {
    match error.code() {
        Code::AbandonedVersion => Error::new(Code::TooOld, "a restore has lost the read version"),
        _ => error.into(),
    }
}
