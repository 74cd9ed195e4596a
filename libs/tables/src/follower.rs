//! Keeps one table's rows up to date, from its snapshot and its stream.

use core::cell::RefCell;
use core::convert::Infallible;
use core::pin::pin;
use core::time::Duration;

use client::internal::{SnapshotSink, TableOptions, TableReader, Update};
use client::{Error, Pulled, RecordRun};
use common::catalog::{Catalog, Fork, Kind};
use common::internal::Selector;
use common::{Code, StreamId, Version};
use futures_channel::mpsc;
use futures_util::StreamExt;
use futures_util::future::{Either, select};

use crate::rows::{HistoryId, VersionedRows};
use crate::server::Shared;
use crate::table::Table;

const PULL_BYTES_MAX: u64 = 1 << 20;
const ENGINE_POLL_INTERVAL: Duration = Duration::from_millis(10);
const RETRY_MIN: Duration = Duration::from_millis(100);
/// The longest pause before the table is loaded again.
const RETRY_MAX: Duration = Duration::from_mins(10);
/// Flushes and moves to the engine happen so many times within `Settings::history`.
const TICKS: u32 = 6;
/// A pull that wants so many versions more than a read is replaced.
const WANT_EXCESS_MAX: u64 = 100_000;

pub(crate) struct Follower<'a> {
    pub(crate) shared: &'a Shared,
    pub(crate) id: StreamId,
    pub(crate) table: &'a RefCell<Table>,
}

impl Follower<'_> {
    /// Returns when the table does not exist.
    pub(crate) async fn run(&self, mut woken: mpsc::Receiver<()>) {
        let (clock, mut reload_pause) = (self.shared.db.clock(), RETRY_MIN);
        loop {
            let began = clock.now();
            let Err(error) = self.follow(&mut woken).await;
            let (code, table) = (error.code(), || self.table.borrow_mut());
            table().rows = None;
            table().damage = None;
            if clock.now() > began + RETRY_MAX {
                reload_pause = RETRY_MIN;
            }
            // Reads wait for the first reload, and otherwise let their clients load the table.
            let is_transient = match code {
                Code::DiskFull => false,
                Code::Trimmed => true,
                Code::Internal => reload_pause == RETRY_MIN,
                _ => error.is_retryable(),
            };
            table().failure = (!is_transient).then(|| error.clone());
            table().answer(clock.now());
            match code {
                Code::UnknownStream => return,
                Code::Corrupt | Code::Internal | Code::DiskFull | Code::Unsupported => {
                    tracing::warn!(code = "table_cache", stream = %self.id, "deleting its files: {error}");
                    self.shared.store.remove(self.id);
                    clock.sleep(reload_pause).await;
                    reload_pause = RETRY_MAX.min(reload_pause * 2);
                }
                Code::Trimmed => {
                    self.shared.store.remove(self.id);
                    clock.sleep(RETRY_MIN).await;
                }
                _ => clock.sleep(RETRY_MIN).await,
            }
            table().failure = None;
        }
    }

    async fn follow(&self, woken: &mut mpsc::Receiver<()>) -> Result<Infallible, Error> {
        let (db, interval) = (&self.shared.db, self.shared.settings.history / TICKS);
        let mut reader = self.load().await?;
        let mut asked = Version::ZERO;
        let mut tick = db.clock().sleep(interval);
        self.table.borrow_mut().answer(db.clock().now());
        loop {
            self.table.borrow_mut().damage.clone().map_or(Ok(()), Err)?;
            let want = self.table.borrow().wanted();
            // A read of a future version must not hold up the others.
            if want.is_some_and(|want| want < asked.minus_saturating(WANT_EXCESS_MAX)) {
                reader.reset_want().await?;
                asked = Version::ZERO;
            }
            asked = asked.max(want.unwrap_or_default());
            let version = asked;
            let next = pin!(async { (reader.next(version).await, reader.priority_stream()) });
            match select(&mut tick, select(next, woken.next())).await {
                Either::Left(_) => {
                    tick = db.clock().sleep(interval);
                    self.store(0).await?;
                }
                Either::Right((Either::Left(((update, priority_stream), _)), _)) => {
                    let Update::Changes(pulled) = update? else {
                        return Err(Error::new(Code::Trimmed, "compaction has overtaken the rows"));
                    };
                    self.table.borrow_mut().priority_stream = priority_stream;
                    self.apply(&pulled)?;
                    // Until then, the reader keeps wanting it.
                    if pulled.through >= asked {
                        asked = Version::ZERO;
                    }
                    self.table.borrow_mut().answer(db.clock().now());
                    self.store(self.shared.bytes_per_table() / 2).await?;
                }
                Either::Right(_) => {}
            }
        }
    }

    /// Opens the engine, and fills it from the snapshot unless it has rows.
    async fn load(&self) -> Result<TableReader, Error> {
        let db = &self.shared.db;
        let history = self.read_history().await?;
        let mut rows = VersionedRows::open(self.shared.store.open(self.id)?, history)?;
        let latest = db.session().read_version().await?;
        let options = TableOptions {
            id: self.id,
            name: self.id.to_string(),
            pull_bytes_max: PULL_BYTES_MAX,
            lost_rows_code: Code::Unsupported,
        };
        let mut reader = TableReader::table(db.session().clone(), options);
        if rows.floor == Version::ZERO {
            reader.load(&mut Loader { shared: self.shared, rows: &mut rows }).await?;
        } else {
            reader.resume(rows.floor).await?;
        }
        rows.direct_through = latest.minus_saturating(db.knobs().life_versions);
        let mut table = self.table.borrow_mut();
        table.through = rows.floor;
        table.rows = Some(rows);
        table.priority_stream = reader.priority_stream();
        Ok(reader)
    }

    /// Fails unless the table exists.
    async fn read_history(&self) -> Result<HistoryId, Error> {
        let (session, id) = (self.shared.db.session(), self.id);
        let read = move |catalog: &Catalog| {
            let forks = catalog.forks().map(|fork| Fork::new(fork.restored, fork.version));
            (catalog.kind(id) == Some(Kind::Table)).then(|| Vec::from_iter(forks))
        };
        let forks =
            read(&session.look_up(vec![Selector::Id(id)]).await?).ok_or_else(|| self.unknown())?;
        let fork = forks.last().map_or(0, |fork| fork.version.0);
        self.table.borrow_mut().forks = forks;
        Ok([session.log_id().await?.ok_or_else(|| self.unknown())?, fork])
    }

    fn apply(&self, pulled: &Pulled) -> Result<(), Error> {
        let Table { rows, through, .. } = &mut *self.table.borrow_mut();
        assert_eq!(pulled.after, *through, "changes continue at the version of the rows");
        let rows = rows.as_mut().expect("they are loaded");
        for batch in &pulled.batches {
            batch.runs().try_for_each(|run| rows.apply(&run, self.shared.db.clock().now()))?;
            rows.apply_pending_delete();
        }
        *through = pulled.through;
        Ok(())
    }

    /// Moves old changes to the engine, flushes it beyond `unflushed_max` bytes, and waits until it keeps up.
    async fn store(&self, unflushed_max: usize) -> Result<(), Error> {
        let clock = self.shared.db.clock();
        let step = || {
            let mut table = self.table.borrow_mut();
            let rows = table.rows.as_mut().expect("they are loaded");
            let arrived_before = clock.now().saturating_sub(self.shared.settings.history);
            rows.store_oldest(arrived_before, self.shared.bytes_per_table());
            if rows.unflushed_bytes > unflushed_max {
                rows.write_state();
                rows.flush();
            }
            rows.engine.poll()
        };
        while !step()? {
            clock.sleep(ENGINE_POLL_INTERVAL).await;
        }
        Ok(())
    }

    fn unknown(&self) -> Error {
        Error::new(Code::UnknownStream, format!("table {} does not exist", self.id))
    }
}

/// Writes a snapshot straight to the engine, no faster than that can store it.
struct Loader<'a> {
    shared: &'a Shared,
    rows: &'a mut VersionedRows,
}

impl SnapshotSink for Loader<'_> {
    fn begin(&mut self, through: Version) -> Result<(), Error> {
        self.rows.apply_pending_delete();
        if core::mem::take(&mut self.rows.floor) > Version::ZERO {
            self.rows.engine.clear()?;
        }
        self.rows.direct_through = through;
        Ok(())
    }

    async fn extend(&mut self, runs: &[RecordRun]) -> Result<(), Error> {
        runs.iter().try_for_each(|run| self.rows.apply(run, Duration::ZERO))?;
        if self.rows.unflushed_bytes > self.shared.bytes_per_table() / 2 {
            self.rows.flush();
        }
        while !self.rows.engine.poll()? {
            self.shared.db.clock().sleep(ENGINE_POLL_INTERVAL).await;
        }
        Ok(())
    }

    fn end(&mut self) {
        if self.rows.direct_through > Version::ZERO {
            self.rows.apply_pending_delete();
            self.rows.floor = self.rows.direct_through;
            self.rows.write_state();
            self.rows.flush();
        }
    }
}
