//! Keeps one table's rows up to date, from its snapshot and its stream.

use core::cell::{RefCell, RefMut};
use core::convert::Infallible;
use core::pin::pin;
use core::time::Duration;

use client::internal::{SnapshotSink, TableOptions, TableReader, Update};
use client::{Error, Pulled, RecordRun};
use common::catalog::{Fork, Kind};
use common::internal::Selector;
use common::table::write_cost;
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
/// Old changes are checked so many times within `Settings::history`.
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
            table().lag.has_backlog = false;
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
        let (mut reader, new_through) = self.load().await?;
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
            // Only a response shows that a backlog is over, and an idle table would get none.
            let version = match &*self.table.borrow() {
                Table { lag, through, .. } if lag.has_backlog => through.plus(1),
                _ => asked,
            };
            let next = pin!(async {
                (reader.next(version).await, reader.priority_stream(), reader.catalog_version())
            });
            match select(&mut tick, select(next, woken.next())).await {
                Either::Left(_) => {
                    tick = db.clock().sleep(interval);
                    self.end_scans();
                    let old = db.clock().now().saturating_sub(self.shared.settings.history);
                    let compacted_at = self.table.borrow().compacted_at;
                    let is_needed = self.rows().restart_needs_changes(compacted_at);
                    self.store(is_needed.then_some(old)).await?;
                }
                Either::Right((
                    Either::Left(((update, priority_stream, catalog_version), _)),
                    _,
                )) => {
                    let Update::Changes(pulled) = update? else {
                        return Err(Error::new(Code::Trimmed, "compaction has overtaken the rows"));
                    };
                    self.table.borrow_mut().priority_stream = priority_stream;
                    self.table.borrow_mut().catalog_version = catalog_version;
                    if pulled.through < new_through {
                        self.shared.store.check_space()?;
                    }
                    self.apply(&pulled).await?;
                    // Until then, the reader keeps wanting it.
                    if pulled.through >= asked {
                        asked = Version::ZERO;
                    }
                    self.table.borrow_mut().answer(db.clock().now());
                    self.store(None).await?;
                }
                Either::Right(_) if self.rows().has_finished_work() => self.store(None).await?,
                Either::Right(_) => {}
            }
        }
    }

    /// Opens the engine, and fills it from the snapshot unless it has rows. Also returns the version
    /// through which new files are still being loaded.
    async fn load(&self) -> Result<(TableReader, Version), Error> {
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
        let is_new = rows.floor == Version::ZERO;
        if is_new {
            reader
                .load(&mut Loader { shared: self.shared, rows: &mut rows, through: Version::ZERO })
                .await?;
            // So that the first read has little to index.
            wait_for_room(self.shared, || rows.store(None, 0)).await?;
        } else {
            reader.resume(rows.floor).await?;
        }
        let mut table = self.table.borrow_mut();
        table.loading_through = latest.minus_saturating(db.knobs().life_versions);
        table.through = rows.floor;
        table.rows = Some(rows);
        table.priority_stream = reader.priority_stream();
        table.catalog_version = reader.catalog_version();
        Ok((reader, if is_new { table.loading_through } else { Version::ZERO }))
    }

    /// Fails unless the table exists.
    async fn read_history(&self) -> Result<HistoryId, Error> {
        let (session, id) = (self.shared.db.session(), self.id);
        let catalog = session.look_up(vec![Selector::Id(id)]).await?;
        if catalog.kind(id) != Some(Kind::Table) {
            return Err(self.unknown());
        }
        self.table.borrow_mut().is_typed = catalog.key_schema(id).is_some();
        let forks =
            Vec::from_iter(catalog.forks().map(|fork| Fork::new(fork.restored, fork.version)));
        let fork = forks.last().map_or(0, |fork| fork.version.0);
        self.table.borrow_mut().forks = forks;
        Ok([session.log_id().await?.ok_or_else(|| self.unknown())?, fork])
    }

    async fn apply(&self, pulled: &Pulled) -> Result<(), Error> {
        let through = self.table.borrow().through;
        assert_eq!(pulled.after, through, "changes continue at the version of the rows");
        let mut bytes = 0;
        for batch in &pulled.batches {
            for run in batch.runs() {
                bytes += run.encoded.len() as u64;
                self.apply_run(&run).await?;
            }
            self.rows().end_version();
        }
        let mut table = self.table.borrow_mut();
        table.through = pulled.through;
        table.set_backlog(bytes >= PULL_BYTES_MAX / 2);
        Ok(())
    }

    /// The rows of one transaction can take twenty times its size, so they may be stored in parts.
    async fn apply_run(&self, run: &RecordRun) -> Result<(), Error> {
        let (now, kept_bytes) = (self.shared.db.clock().now(), self.shared.bytes_per_table());
        for record in run.records() {
            let (_, record) = record?;
            self.rows().apply(run, &record, now)?;
            self.table.borrow_mut().lag.cost += write_cost(1, record.encoded.len() as u64);
            if self.rows().is_overfull(kept_bytes) {
                self.table.borrow_mut().set_backlog(true);
                self.store(None).await?;
            }
        }
        Ok(())
    }

    fn rows(&self) -> RefMut<'_, VersionedRows> {
        RefMut::map(self.table.borrow_mut(), |table| table.rows.as_mut().expect("they are loaded"))
    }

    async fn store(&self, arrived_before: Option<Duration>) -> Result<(), Error> {
        wait_for_room(self.shared, || {
            let has_room = self.rows().store(arrived_before, self.shared.bytes_per_table())?;
            if !has_room {
                self.table.borrow_mut().set_backlog(true);
            }
            Ok(has_room)
        })
        .await
    }

    /// Their files must not take the log's reserve.
    fn end_scans(&self) {
        let has_space = self.shared.store.check_space().is_ok();
        self.rows().scans.expire(if has_space {
            self.shared.db.clock().now()
        } else {
            Duration::MAX
        });
    }

    fn unknown(&self) -> Error {
        Error::new(Code::UnknownStream, format!("table {} does not exist", self.id))
    }
}

/// Applies a snapshot, no faster than the engine can store it.
struct Loader<'a> {
    shared: &'a Shared,
    rows: &'a mut VersionedRows,
    through: Version,
}

impl SnapshotSink for Loader<'_> {
    fn begin(&mut self, through: Version) -> Result<(), Error> {
        self.through = through;
        self.rows.begin_snapshot()
    }

    async fn extend(&mut self, runs: &[RecordRun]) -> Result<(), Error> {
        self.shared.store.check_space()?;
        for run in runs {
            run.records()
                .try_for_each(|record| self.rows.apply(run, &record?.1, Duration::ZERO))?;
        }
        wait_for_room(self.shared, || {
            let has_room = self.rows.store(None, self.shared.bytes_per_table())?;
            // No throttle slows a snapshot, so it waits for the merges.
            Ok(has_room && self.rows.excess_run_count() == 0)
        })
        .await
    }

    fn end(&mut self) {
        self.rows.end_snapshot(self.through);
    }
}

async fn wait_for_room(
    shared: &Shared,
    mut store: impl FnMut() -> Result<bool, Error>,
) -> Result<(), Error> {
    while !store()? {
        shared.db.clock().sleep(ENGINE_POLL_INTERVAL).await;
    }
    Ok(())
}
