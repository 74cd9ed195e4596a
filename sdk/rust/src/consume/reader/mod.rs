//! Reads tables as their rows at one version, and then whole transactions.

mod commits;
mod options;
mod position;
mod store;
mod table;
mod tables;

use core::fmt;
use std::collections::BTreeSet;
use std::sync::{Arc, Mutex};

use client::internal::LatestSalvage;
use futures_util::stream::{self, BoxStream};
use futures_util::{StreamExt, TryStreamExt};

use self::commits::{Commits, Committer};
pub use self::options::TableReaderOptions;
pub use self::position::TablePosition;
use self::tables::Tables;
use super::cursors::AFTER_DELETION;
use crate::catalog::Effect;
use crate::{
    Bytes, Checkpointer, Code, Database, Error, Result, Schema, Stream, StreamId, Version, lock,
};

/// The events that keep a copy of some tables. See [`Database::read_tables`].
pub struct TableReader {
    /// The mutex only makes it `Sync`.
    events: Mutex<BoxStream<'static, Result<TableEvent>>>,
    checkpointer: TableCheckpointer,
}

/// Checkpoints a [`TableReader`] from another task.
#[derive(Clone, Debug)]
pub struct TableCheckpointer {
    /// `None` without a consumer.
    subscription: Option<Checkpointer>,
    commits: Arc<Mutex<Commits>>,
}

/// One step in a copy of tables. Only typed tables have schemas here.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum TableEvent {
    /// Discard the table's rows. All that it has at the next commit follow, each once.
    #[non_exhaustive]
    Reset {
        /// Its name.
        table: Arc<str>,
        /// Its columns and key.
        schema: Option<Arc<Schema>>,
    },
    /// The table keeps its rows, and has more columns or wider types.
    #[non_exhaustive]
    Alter {
        /// Its name.
        table: Arc<str>,
        /// Its columns and key.
        schema: Arc<Schema>,
    },
    /// Some of a table's rows have changed.
    #[non_exhaustive]
    Changes {
        /// Its name.
        table: Arc<str>,
        /// The schema of its last reset or alteration.
        schema: Option<Arc<Schema>>,
        /// They have distinct keys, so their order does not matter.
        changes: Vec<RowChange>,
    },
    /// The events so far give every table's rows at this position's version.
    Commit(TablePosition),
}

/// The change of one key's row.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct RowChange {
    /// In a typed table, a JSON array.
    pub key: Bytes,
    /// The whole row; `None` if the key has none now.
    pub row: Option<Bytes>,
    /// With [`old_rows`](TableReaderOptions::old_rows): the row that the key had, if any.
    pub old_row: Option<Bytes>,
}

impl Database {
    /// Reads the rows of tables at one version, and then their changes in whole transactions. Its memory does
    /// not grow with the tables or the transactions. It creates no table.
    ///
    /// ```no_run
    /// # use millrace_client::*;
    /// # async fn example(db: Database) -> Result<()> {
    /// let options = TableReaderOptions::new().consumer("mirror");
    /// let mut reader = db.read_tables(&["orders", "items"], options).await?;
    /// while let Some(event) = reader.next_event().await? {
    ///     match event {
    ///         TableEvent::Commit(position) => reader.checkpoint(position).await?,
    ///         other => println!("{other:?}"),
    ///     }
    /// }
    /// # Ok(()) }
    /// ```
    pub async fn read_tables(
        &self,
        names: &[&str],
        options: TableReaderOptions,
    ) -> Result<TableReader> {
        options.check()?;
        let names =
            Vec::from_iter(BTreeSet::from_iter(names.iter().map(|name| (*name).to_owned())));
        let deadline = self.deadline(self.0.limits.timeout);
        let mut tables = self.find_all(&names).await?;
        // A compaction by hand trims at once, and may pass the latest version that it has found.
        let mut may_repeat = options.starts_empty() && options.at.is_none();
        loop {
            let error = match Box::pin(self.open_reader(&names, &tables, options.clone())).await {
                Err(error) if error.code() == Code::Trimmed && core::mem::take(&mut may_repeat) => {
                    continue;
                }
                Err(error) if AFTER_DELETION.contains(&error.code()) => error,
                opened => return opened,
            };
            let current = self.find_all(&names).await?;
            let is_replaced = current.iter().zip(&tables).any(|(new, old)| new.id != old.id);
            if !is_replaced || self.0.clock.now() >= deadline {
                return Err(error);
            }
            tables = current;
        }
    }

    /// `tables` are those of the sorted names.
    async fn open_reader(
        &self,
        names: &[String],
        tables: &[Stream],
        mut options: TableReaderOptions,
    ) -> Result<TableReader> {
        if let Some(stream) = tables.iter().find(|of| !of.is_table()) {
            return Err(Error::new(Code::WrongKind, format!("{:?} is not a table", stream.name)));
        }
        let log_id = self.retrying(|| self.0.session.log_id()).await?;
        let selection = options.selection(log_id.unwrap_or_default(), names);
        let salvage = || self.retrying(|| LatestSalvage::find(&self.0.session));
        if let Some(position) = options.position {
            let is_valid =
                position.selection == selection && !salvage().await?.affects(position.version);
            options.after = Some(if is_valid { position.version } else { Version::ZERO });
        } else if let Some(after) = options.after.filter(|_| options.consumer.is_none()) {
            salvage().await?.check_start(after)?;
        }
        let latest = self.latest_version().await?;
        let (listed, subscribing) = (Vec::from_iter(tables), options.for_subscription(latest));
        let new = self.find_new(tables, &options, latest).await?;
        let subscription = match options.cursor_name() {
            Some(name) => self.subscribe_with(&name, &listed, subscribing).await?,
            None => self.subscribe_read_only(None, &listed, subscribing).await?.0,
        };
        let of_subscription = options.consumer.is_some().then(|| subscription.checkpointer());
        // Before its creation, a successor would pass for an empty table.
        let has_successor = tables.iter().any(|of| of.may_be_successor && new.contains(&of.id));
        let tables = Tables::new(self, &subscription, &new, &options);
        let latest = TablePosition { version: latest, selection };
        let mut committer = Box::new(Committer::new(self, (subscription, tables), options, latest));
        committer.skips_to_target |= has_successor;
        let commits = Arc::clone(&committer.commits);
        let events = stream::try_unfold(committer, |mut committer| async move {
            Ok(committer.next().await?.map(|event| (event, committer)))
        });
        let checkpointer = TableCheckpointer { subscription: of_subscription, commits };
        Ok(TableReader { events: events.fuse().boxed().into(), checkpointer })
    }

    /// The tables that the caller lacks, beside those that its subscription resets.
    async fn find_new(
        &self,
        tables: &[Stream],
        options: &TableReaderOptions,
        latest: Version,
    ) -> Result<BTreeSet<StreamId>> {
        let Some(after) = options.after.filter(|of| (Version(1)..=latest).contains(of)) else {
            return Ok(tables.iter().map(Stream::id).filter(|_| options.starts_empty()).collect());
        };
        let changes = match self.catalog_changes(after, latest).await {
            // A restore has lost that version, so the subscription resets all tables, or fails.
            Err(error) if error.code() == Code::AbandonedVersion => return Ok(BTreeSet::new()),
            changes => changes?,
        };
        let created = changes.iter().filter(|of| matches!(of.effect, Effect::Created(_)));
        Ok(created.map(|of| of.stream).collect())
    }
}

impl TableReader {
    /// The next event; `None` at the end of a reader that stops [once](TableReaderOptions::once). It waits
    /// through outages. Dropping the future loses nothing.
    pub async fn next_event(&mut self) -> Result<Option<TableEvent>> {
        let events = self.events.get_mut().expect("it is never locked");
        let failed = || Error::new(Code::Malformed, "the reader has failed; open it again");
        match events.try_next().await? {
            None if !self.is_complete() => Err(failed()),
            event => Ok(event),
        }
    }

    /// Records durably that the consumer has stored a [commit](TableEvent::Commit), so that the cluster may
    /// free what precedes it. A commit from before a restore or a replacement is ignored.
    pub async fn checkpoint(&self, position: TablePosition) -> Result<()> {
        self.checkpointer.checkpoint(position).await
    }

    /// Whether a reader that stops has returned its last commit.
    #[doc(hidden)]
    #[must_use]
    pub fn is_complete(&self) -> bool {
        lock(&self.checkpointer.commits).is_complete
    }

    /// The memory of the version whose events it is returning.
    #[doc(hidden)]
    #[must_use]
    pub fn held_bytes(&self) -> usize {
        lock(&self.checkpointer.commits).held_bytes
    }

    /// A handle that checkpoints without borrowing the reader.
    #[must_use]
    pub fn checkpointer(&self) -> TableCheckpointer {
        self.checkpointer.clone()
    }
}

impl TableCheckpointer {
    /// See [`TableReader::checkpoint`].
    pub async fn checkpoint(&self, position: TablePosition) -> Result<()> {
        let version = position.version;
        let Some(subscription) = &self.subscription else {
            return Err(Error::new(Code::Malformed, "a checkpoint needs a consumer"));
        };
        let Commits { first, last, .. } = *lock(&self.commits);
        if version > last {
            let detail = format!("cannot checkpoint {version}: the last commit was {last}");
            return Err(Error::new(Code::FutureVersion, detail));
        }
        match first.is_some_and(|first| first <= version) {
            true => subscription.checkpoint(version).await,
            false => Ok(()),
        }
    }
}

impl fmt::Debug for TableReader {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("TableReader").finish_non_exhaustive()
    }
}
