//! Keeps one table's rows up to date, from its snapshot and its stream.

use core::cell::RefCell;
use core::convert::Infallible;
use core::pin::pin;
use core::time::Duration;

use client::snapshot::Snapshot;
use client::{Batch, Error, PullFrom, RecordRun};
use common::catalog::{Catalog, Entry, Fork, Kind, priority_name};
use common::{Code, Offset, StreamId, Version};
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
        let rows = self.load().await?;
        self.table.borrow_mut().through = rows.floor;
        self.table.borrow_mut().rows = Some(rows);
        let open = || {
            // Without the catalog, a deleted table would stay readable.
            let from =
                PullFrom::after(vec![self.id, StreamId::CATALOG], self.table.borrow().through);
            db.session().reader(from.bytes_max(PULL_BYTES_MAX))
        };
        let (mut reader, mut asked, mut tick) =
            (open().await?, Version::ZERO, db.clock().sleep(interval));
        self.table.borrow_mut().answer(db.clock().now());
        loop {
            self.table.borrow_mut().damage.clone().map_or(Ok(()), Err)?;
            let want = self.table.borrow().wanted();
            // A read of a future version must not hold up the others.
            if want.is_some_and(|want| want < asked.minus_saturating(WANT_EXCESS_MAX)) {
                (reader, asked) = (open().await?, Version::ZERO);
            }
            asked = asked.max(want.unwrap_or_default());
            let next = pin!(reader.next(asked));
            match select(&mut tick, select(next, woken.next())).await {
                Either::Left(_) => {
                    tick = db.clock().sleep(interval);
                    self.store(0).await?;
                }
                Either::Right((Either::Left((pulled, _)), _)) => {
                    let pulled = pulled?;
                    pulled.batches.iter().try_for_each(|batch| self.apply(batch))?;
                    self.table.borrow_mut().through = pulled.through;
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
    async fn load(&self) -> Result<VersionedRows, Error> {
        let (db, history) = (&self.shared.db, self.read_catalog().await?);
        let mut rows = VersionedRows::open(self.shared.store.open(self.id)?, history)?;
        let latest = db.session().read_version().await?;
        if rows.floor == Version::ZERO
            && let Some(snapshot) = self.complete_snapshot(latest).await?
        {
            rows.direct_through = snapshot.through;
            let mut runs = snapshot.read(db.session(), snapshot.start_offset).await?;
            while let Some(next) = runs.last().map(RecordRun::end_offset) {
                runs.iter().try_for_each(|run| rows.apply(run, Duration::ZERO))?;
                if rows.unflushed_bytes > self.shared.bytes_per_table() / 2 {
                    rows.flush();
                }
                while !rows.engine.poll()? {
                    db.clock().sleep(ENGINE_POLL_INTERVAL).await;
                }
                runs = snapshot.read(db.session(), next).await?;
            }
            rows.end_version();
            rows.floor = snapshot.through;
            rows.write_state();
            rows.flush();
            // The pull will miss what the catalog has gained before the snapshot's version.
            self.read_catalog().await?;
        }
        rows.direct_through = latest.minus_saturating(db.knobs().life_versions);
        Ok(rows)
    }

    /// Fails if records were deleted other than by compaction, as by a salvage: rows would be missing.
    async fn complete_snapshot(&self, latest: Version) -> Result<Option<Snapshot>, Error> {
        let session = self.shared.db.session();
        // Before the snapshot, because a compaction trims last.
        let first = session.describe_at(vec![self.id], latest).await?[0].first_offset;
        let snapshot = Snapshot::latest(session, self.id).await?.filter(Snapshot::is_complete);
        if first > snapshot.as_ref().map_or(Offset::ZERO, |of| of.end_offset) {
            return Err(Error::new(
                Code::Unsupported,
                format!("the table lacks records before {first}"),
            ));
        }
        Ok(snapshot)
    }

    /// Fails unless the table exists.
    async fn read_catalog(&self) -> Result<HistoryId, Error> {
        let (session, id) = (self.shared.db.session(), self.id);
        let read = move |catalog: &Catalog| {
            let forks =
                Vec::from_iter(catalog.forks().map(|fork| Fork::new(fork.restored, fork.version)));
            (catalog.kind(id) == Some(Kind::Table))
                .then(|| (forks, catalog.find(&priority_name(id))))
        };
        let (forks, priority_stream) =
            session.catalog(read).await?.ok_or_else(|| self.unknown())?;
        let fork = forks.last().map_or(0, |fork| fork.version.0);
        self.table.borrow_mut().priority_stream = priority_stream;
        self.table.borrow_mut().forks = forks;
        Ok([session.log_id().await?.ok_or_else(|| self.unknown())?, fork])
    }

    fn apply(&self, batch: &Batch) -> Result<(), Error> {
        let Table { rows, priority_stream, .. } = &mut *self.table.borrow_mut();
        let rows = rows.as_mut().expect("they are loaded");
        for run in batch.runs() {
            if run.stream == self.id {
                rows.apply(&run, self.shared.db.clock().now())?;
                continue;
            }
            for record in run.records() {
                let entry = Entry::from_record(&record?.1.share(&run.encoded))?;
                if entry.is_deletion() && entry.stream == self.id {
                    return Err(self.unknown());
                }
                if entry.name == Some(priority_name(self.id)) {
                    *priority_stream = Some(entry.stream);
                }
            }
        }
        rows.end_version();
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
