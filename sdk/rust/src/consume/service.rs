//! Transactions of a service that keeps its state in its own database, as in Waltz.
//!
//! Each attempt waits until the feed has applied the latest version, and uses the feed's position as its read
//! version. So the winner of a conflict is applied before the retry, and idleness makes nothing too old.

use core::time::Duration;

use std::collections::BTreeSet;

use futures_channel::{mpsc, oneshot};

use super::Start;
use super::cursors::Cursors;
use super::feed::{Feed, Waiter};
use super::follower::{Follower, Resolved, resolve};
use super::positions::Positions;
use super::reset::Reset;
use crate::{
    Attempts, Code, Committed, Database, Error, Result, RunOptions, Stream, StreamId, Transaction,
    Version,
};

/// Runs transactions that read the service's own database and declare what they depend on with locks.
/// Writers that take no lock go unnoticed. Cheap to clone. Its [`Feed`] must be running.
#[derive(Clone, Debug)]
pub struct Service {
    db: Database,
    /// One entry for each waiting call.
    waiters: mpsc::UnboundedSender<Waiter>,
}

impl Database {
    /// Starts a service whose database has applied `streams` through `mark`, its high-water mark
    /// ([`Version::ZERO`] if it is empty). `name` is its cursor, so each copy of the database needs its own:
    /// of two feeds with one name, one fails with [`Code::CursorMoved`].
    ///
    /// A copy can join later only while the streams [retain](Database::retain) everything after its mark.
    ///
    /// ```no_run
    /// # use millrace_client::*;
    /// # fn stored_mark() -> Version { Version::ZERO }
    /// # fn store(_: &[Batch], _: Version) -> Result<()> { Ok(()) }
    /// # fn balance(_: &str) -> i64 { 0 }
    /// # async fn example(db: Database, ledger: Stream) -> Result<()> {
    /// db.retain(&ledger, Retention::Forever).await?;
    /// let (service, feed) = db.service("teller-1", &[&ledger], stored_mark()).await?;
    /// tokio::spawn(feed.run(async |update| store(&update.batches, update.mark)));
    /// service
    ///     .run(async |tx| {
    ///         tx.write_lock("account/7")?;
    ///         if balance("7") < 10 {
    ///             return Err(Error::abort("insufficient funds"));
    ///         }
    ///         tx.append(&ledger, "withdraw 10 from 7")
    ///     })
    ///     .await?;
    /// # Ok(()) }
    /// ```
    pub async fn service(
        &self,
        name: &str,
        streams: &[&Stream],
        mark: Version,
    ) -> Result<(Service, Feed)> {
        let start = Start::After(mark);
        let Resolved { positions: Positions { mut starts, .. }, latest } =
            resolve(self, streams, start).await?;
        self.warn_of_incomplete_topics(streams).await;
        let cursors = Cursors::new(self, name, starts.keys().copied())?.exclusive();
        cursors.check_not_replaced(mark, &BTreeSet::new()).await?;
        // A service takes no resets, so one is an error.
        if mark > Version::ZERO {
            Reset::find(&cursors, streams, None, (start, None)).await?;
        }
        cursors.open(mark).await?;
        let tables = BTreeSet::from_iter(streams.iter().filter(|of| of.is_table()).map(|of| of.id));
        starts.extend((!tables.is_empty()).then_some((StreamId::CATALOG, latest)));
        let follower = Follower::new(self, streams, &Positions { starts, ..Positions::default() });
        let (waiters, arrivals) = mpsc::unbounded();
        let feed = Feed::new(follower, tables, cursors, arrivals);
        Ok((Service { db: self.clone(), waiters }, feed))
    }
}

impl Service {
    /// Like [`Database::run`]. Whenever `body` starts, the service's database has every earlier commit.
    pub async fn run<T, F>(&self, body: impl FnMut(Transaction) -> F) -> Result<T>
    where
        F: Future<Output = Result<T>>,
    {
        Ok(self.run_with(RunOptions::new(), body).await?.value)
    }

    /// Like [`Database::run_with`].
    pub async fn run_with<T, F>(
        &self,
        options: RunOptions,
        body: impl FnMut(Transaction) -> F,
    ) -> Result<Committed<T>>
    where
        F: Future<Output = Result<T>>,
    {
        self.attempts(options).run(body).await
    }

    /// Like [`Database::attempts`].
    #[must_use]
    pub fn attempts(&self, options: RunOptions) -> Attempts {
        Attempts::new(&self.db, Some(self.clone()), options)
    }

    /// Waits until the service's database has everything through `version`.
    pub async fn wait_applied(&self, version: Version) -> Result<()> {
        self.db.latest_at_least(version).await?;
        self.applied(version, self.db.deadline(self.db.0.limits.timeout)).await.map(drop)
    }

    /// Waits until the latest version is applied, and returns how far the feed is then.
    pub(crate) async fn catch_up(&self, deadline: Duration) -> Result<Version> {
        let latest =
            self.db.until(deadline, "a read version", self.db.0.session.read_version()).await??;
        self.applied(latest, deadline).await
    }

    async fn applied(&self, version: Version, deadline: Duration) -> Result<Version> {
        let (sender, applied) = oneshot::channel();
        // If the feed is gone, dropping the sender reports it.
        drop(self.waiters.unbounded_send((version, sender)));
        let applied = self.db.until(deadline, "the service's feed", applied).await?;
        applied.map_err(|_| Error::new(Code::Aborted, "the service's feed has stopped"))
    }
}
