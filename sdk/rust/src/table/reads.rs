//! Reads rows from the table's replica in memory or, if that costs too much, from a node that serves it.

use std::sync::atomic::Ordering::Relaxed;

use client::internal::is_not_served;
use client::{Error, View};
use common::message::{ReadRows, RowQuery, Rows};
use common::table::BOUND_BYTES_MAX;

use crate::catalog::Effect;
use crate::{Code, Database, Table, Version, lock};

/// After so many reads from the cluster, a table that has become small or quiet is loaded. For one that is
/// only busy, each row counts.
const REMOTE_READS: u32 = 10_000;

/// What a read does if the node no longer has its version.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum IfTooOld {
    /// Fails, so that the transaction can take a later version.
    Advance,
    Fail,
    /// A replica keeps old versions for as long as a transaction needs them.
    Load,
}

impl Table {
    /// The first rows of a query. It waits for as long as the table is being loaded.
    pub(crate) async fn rows(
        &self,
        db: &Database,
        version: Version,
        query: &RowQuery,
        if_too_old: IfTooOld,
    ) -> Result<Rows, Error> {
        let page = self.local_or_remote_rows(db, version, query, if_too_old).await?;
        if version.0 < self.replica.named_since.load(Relaxed) {
            Box::pin(self.check_not_successor(db, version)).await?;
        }
        self.replica.was_read.store(true, Relaxed);
        // A node may lack the version of a long transaction, which must be able to take another.
        let may_drop = || {
            if_too_old == IfTooOld::Advance
                && db.0.read_versions.span() < db.0.knobs.versions_per_second
        };
        let row_count = page.rows.len().max(1 + usize::from(page.further_key_count));
        let mut replay = self.replica.replay();
        let counted = if replay.is_dropped() { row_count as u32 } else { 1 };
        self.replica
            .remote_reads_left
            .update(Relaxed, Relaxed, |left| left.saturating_sub(counted));
        replay.note_read(row_count as u64);
        if replay.is_excessive() && may_drop() {
            replay.note_drop();
            drop(replay);
            self.unload(db);
        }
        Ok(page)
    }

    /// Loads the table at its next read, if it was dropped only for being busy.
    pub(crate) fn expect_many_reads(&self) {
        if self.replica.replay().undo_drop() {
            self.replica.remote_reads_left.store(0, Relaxed);
        }
    }

    fn is_remote(&self) -> bool {
        self.replica.remote_reads_left.load(Relaxed) > 0
    }

    /// Whether it was read from memory since the last call, so that pulling its changes is likely to pay.
    pub(crate) fn take_read_hint(&self) -> bool {
        self.replica.was_read.swap(false, Relaxed) && !self.is_remote()
    }

    /// Before its creation, a table that has replaced another would look empty.
    async fn check_not_successor(&self, db: &Database, version: Version) -> Result<(), Error> {
        let (session, named_since) = (&db.0.session, &self.replica.named_since);
        let exists_at = match Version(named_since.load(Relaxed)) {
            Version(u64::MAX) => session.read_version().await?,
            known => known,
        };
        let creations = db.0.catalog.changes.between(session, version, exists_at, |change| {
            change.stream == self.stream.id && matches!(change.effect, Effect::Created(_))
        });
        let created_at = creations.await?.first().map(|change| change.version);
        named_since.fetch_min(created_at.unwrap_or(version).0, Relaxed);
        match created_at {
            None => Ok(()),
            Some(later) => {
                let detail = format!("{:?} was replaced at {later}, after {version}", self.name());
                Err(Error::new(Code::TooOld, detail))
            }
        }
    }

    async fn local_or_remote_rows(
        &self,
        db: &Database,
        version: Version,
        query: &RowQuery,
        if_too_old: IfTooOld,
    ) -> Result<Rows, Error> {
        if !self.is_remote() {
            match self.local_rows(version, query).await {
                Err(error) if error.code() == Code::TableTooLarge => self.unload(db),
                result => return result,
            }
        }
        // Boxed, or every read from memory would copy room for it.
        Box::pin(self.remote_or_loaded_rows(db, version, query, if_too_old)).await
    }

    async fn remote_or_loaded_rows(
        &self,
        db: &Database,
        version: Version,
        query: &RowQuery,
        if_too_old: IfTooOld,
    ) -> Result<Rows, Error> {
        let was_dropped = self.replica.replay().is_dropped();
        let refused = match self.remote_rows(db, version, query).await {
            Err(error) => error,
            rows => return rows,
        };
        self.replica.set_load_bytes_max(match refused.code() {
            Code::TooOld if if_too_old == IfTooOld::Load => db.0.limits.table_bytes_max,
            code if is_not_served(code) => usize::MAX,
            _ => return Err(refused),
        });
        self.replica.replay().keep_for_good();
        let mut loaded = self.local_rows(version, query).await;
        // It may have joined a load that was refused before.
        if was_dropped && loaded.as_ref().is_err_and(|error| error.code() == Code::TableTooLarge) {
            loaded = self.local_rows(version, query).await;
        }
        match loaded {
            Err(error) if error.code() == Code::TableTooLarge => {
                self.unload(db);
                let detail =
                    format!("{}, and no node serves it: {refused}", error.refusal().detail);
                Err(if refused.is_retryable() { refused } else { Error::new(error.code(), detail) })
            }
            result => {
                self.replica.remote_reads_left.store(0, Relaxed);
                result
            }
        }
    }

    /// Frees the rows, and sends the next reads to the cluster.
    pub(crate) fn unload(&self, db: &Database) {
        self.replica.remote_reads_left.store(REMOTE_READS, Relaxed);
        self.replica.set_load_bytes_max(db.0.limits.table_load_bytes_max);
        self.replica.unload();
    }

    async fn local_rows(&self, version: Version, query: &RowQuery) -> Result<Rows, Error> {
        let id = self.stream.id;
        let read =
            |view: &mut View| query.read_each(|query| view.rows_skipping(id, query, version));
        self.replica.read(version, read).await?
    }

    async fn remote_rows(
        &self,
        db: &Database,
        version: Version,
        query: &RowQuery,
    ) -> Result<Rows, Error> {
        // No served key is this long, so the shorter bounds select the same rows.
        let mut query = query.clone();
        query
            .end
            .iter_mut()
            .chain([&mut query.begin])
            .for_each(|bound| bound.truncate(BOUND_BYTES_MAX));
        if !query.is_key() {
            query.further_keys.clear();
        }
        let (read, source) =
            (ReadRows::new(self.stream.id, version, query), lock(&db.0.row_source).clone());
        loop {
            let result = match &source {
                Some(source) => source(read.clone()).await,
                None => db.0.session.read_rows(read.clone()).await,
            };
            match result {
                Err(error) if error.is_retryable() && error.code() == Code::TimedOut => {}
                result => {
                    return result.inspect(|rows| {
                        if let Some(after) = rows.catalog_version.filter(|of| *of < version) {
                            db.0.catalog.changes.add(after, version, &[]);
                        }
                    });
                }
            }
        }
    }
}
