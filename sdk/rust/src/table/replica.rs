//! A table's rows in memory, brought up to a read version when a transaction needs it.
//!
//! ```text
//! not loaded --snapshot--> view --pull--> view --pull--> ...     trimmed or failed: not loaded
//! ```
//!
//! One fetch runs at a time. Every waiting reader polls it, so a cancelled reader loses no progress.

use std::sync::atomic::{AtomicBool, AtomicU32, AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, Weak};

use client::handle::SessionHandle;
use client::internal::{SnapshotSink, TableOptions, TableReader, Update};
use client::{Error, Pulled, RecordRun, View, ViewLoader, snapshot};
use common::catalog::Fork;
use common::message::StreamState;
use common::{Code, Version};
use futures_util::FutureExt;
use futures_util::future::{BoxFuture, Shared};

use super::ReadVersions;
use super::replay::ReplayCost;
use crate::catalog::ChangeLog;
use crate::{Database, Stream, lock};

/// A view catches up with at least so many records before it is given up.
const CATCH_UP_RECORDS: usize = 50_000;
/// Old values are dropped in about so many parts.
const HISTORY_STEPS: u64 = 64;

pub(crate) struct Replica {
    source: Arc<Source>,
    state: Mutex<State>,
    /// Reads that go to the cluster before the table's size is estimated again.
    pub(super) remote_reads_left: AtomicU32,
    /// The session's disruption count when the cluster was last known to expire the rows by their TTLs.
    pub(super) ttls_enabled_at: AtomicU64,
    /// From this version on, no other table has had its name. The maximum while none is known.
    pub(super) named_since: AtomicU64,
    /// See [`Table::take_read_hint`](super::Table::take_read_hint).
    pub(super) was_read: AtomicBool,
}

struct Source {
    session: SessionHandle,
    table: Stream,
    read_versions: ReadVersions,
    catalog_changes: ChangeLog,
    bytes_max: usize,
    /// A table with a higher estimate is not loaded.
    load_bytes_max: AtomicUsize,
    replay: Mutex<ReplayCost>,
    history_versions: u64,
    pull_bytes_max: u64,
}

#[derive(Default)]
struct State {
    view: View,
    /// The restores in the view's history.
    forks: Arc<[Fork]>,
    /// Continues after the view. `None` during a fetch, before the first, and after a failure.
    reader: Option<TableReader>,
    /// Records applied since the view was last up to date. `None` if it never was.
    records_behind: Option<usize>,
    fetch: Option<Fetch>,
}

type Fetch = Shared<BoxFuture<'static, Result<(), Error>>>;

enum Fetched {
    Snapshot(View),
    Update(Update),
}

/// Builds a view within the limits of its source.
struct Loader {
    source: Arc<Source>,
    rows: ViewLoader,
}

impl Replica {
    pub(super) fn new(db: &Database, table: &Stream) -> Arc<Self> {
        let source = Source {
            session: db.0.session.clone(),
            table: table.clone(),
            read_versions: db.0.read_versions.clone(),
            catalog_changes: db.0.catalog.changes.clone(),
            bytes_max: db.0.limits.table_bytes_max,
            load_bytes_max: db.0.limits.table_load_bytes_max.into(),
            replay: ReplayCost::new(db.0.limits.table_replay_ratio_max).into(),
            history_versions: db.0.limits.history_versions,
            pull_bytes_max: db.0.knobs.pull_bytes_max,
        };
        Arc::new(Self {
            source: source.into(),
            state: Mutex::default(),
            remote_reads_left: 0.into(),
            ttls_enabled_at: u64::MAX.into(),
            named_since: if table.may_be_successor { u64::MAX } else { 0 }.into(),
            was_read: false.into(),
        })
    }

    /// Calls `read` once the view includes `version`.
    pub(crate) async fn read<T>(
        self: &Arc<Self>,
        version: Version,
        read: impl FnOnce(&mut View) -> T,
    ) -> Result<T, Error> {
        loop {
            let fetch = {
                let state = &mut *lock(&self.state);
                if state.view.through() >= version {
                    state.forks.iter().try_for_each(|fork| fork.check_position(version))?;
                    self.replay().note_replayed(state.records_behind.replace(0).unwrap_or(0));
                    return Ok(read(&mut state.view));
                }
                self.fetch(state, version)
            };
            fetch.await?;
        }
    }

    /// Asks for the latest changes without waiting for them. A transaction does so beside its request for a
    /// read version, so that both take one round trip. [`Replica::read`] repeats a fetch that fails.
    pub(crate) fn prefetch(self: &Arc<Self>) {
        if self.remote_reads_left.load(Ordering::Relaxed) > 0 {
            return;
        }
        // An earlier prefetch may have its response, which is then out of date.
        for _ in 0..2 {
            let fetch = {
                let state = &mut *lock(&self.state);
                if !state.reader.as_ref().is_some_and(TableReader::is_following)
                    && state.fetch.is_none()
                {
                    return;
                }
                let next = state.view.through().plus(1);
                self.fetch(state, next)
            };
            if fetch.now_or_never().is_none() {
                return;
            }
        }
    }

    /// The fetch that is running, or a new one through `want`.
    fn fetch(self: &Arc<Self>, state: &mut State, want: Version) -> Fetch {
        let State { reader, fetch, .. } = state;
        let mut start = || self.source.clone().fetch(Arc::downgrade(self), reader.take(), want);
        fetch.get_or_insert_with(|| start().boxed().shared()).clone()
    }

    pub(super) fn set_load_bytes_max(&self, bytes: usize) {
        self.source.load_bytes_max.store(bytes, Ordering::Relaxed);
    }

    /// Frees the rows. A fetch that still has readers needs them, and they then stay.
    pub(super) fn unload(&self) {
        let state = &mut *lock(&self.state);
        if state.fetch.as_ref().is_none_or(|fetch| fetch.strong_count() == Some(1)) {
            *state = State::default();
        }
    }

    pub(super) fn replay(&self) -> MutexGuard<'_, ReplayCost> {
        lock(&self.source.replay)
    }

    pub(super) fn bytes(&self) -> usize {
        lock(&self.state).view.bytes()
    }
}

impl Source {
    /// The replica owns this future, hence the weak reference.
    async fn fetch(
        self: Arc<Self>,
        replica: Weak<Replica>,
        reader: Option<TableReader>,
        want: Version,
    ) -> Result<(), Error> {
        let mut reader = reader.unwrap_or_else(|| self.reader());
        let fetched = if reader.is_following() {
            reader.next(want).await.map(Fetched::Update)
        } else {
            let mut loader = Loader { source: self.clone(), rows: ViewLoader::default() };
            let loaded = reader.load(&mut loader).await;
            loaded.map(|()| Fetched::Snapshot(loader.rows.finish(reader.through())))
        };
        if let Ok(Fetched::Update(Update::Changes(pulled))) = &fetched
            && let Some(entries) = reader.catalog_entries()
        {
            self.catalog_changes.add(pulled.after, pulled.through, entries);
        }
        let replica = replica.upgrade().expect("only the replica's readers poll this");
        let mut state = lock(&replica.state);
        let State { view, records_behind, .. } = core::mem::take(&mut *state);
        state.view = match fetched {
            Ok(Fetched::Snapshot(view)) => view,
            Ok(Fetched::Update(Update::Changes(pulled))) => {
                let blocks = pulled.batches.iter().flat_map(|batch| &batch.blocks);
                let count: usize = blocks.map(|block| block.record_count as usize).sum();
                if records_behind > Some(self.catch_up_records_max(&view)) && pulled.through < want
                {
                    lock(&self.replay).note_replayed(CATCH_UP_RECORDS);
                    return Ok(());
                }
                state.records_behind = records_behind.map(|behind| behind + count);
                self.apply(view, pulled)?
            }
            // Compaction has overtaken the view, or a restore has lost some of it. The next fetch loads it.
            Ok(Fetched::Update(Update::NeedsLoad)) => View::new(),
            Err(error) if error.code() == Code::Trimmed => {
                return Err(Error::new(
                    Code::TooOld,
                    format!("loading table {:?}: {error}", self.table.name),
                ));
            }
            Err(error) => return Err(error),
        };
        state.forks = reader.forks();
        state.reader = Some(reader);
        Ok(())
    }

    /// After so many records it is faster to load the table again, or to read a large one from a node.
    fn catch_up_records_max(&self, view: &View) -> usize {
        let is_large = view.bytes() > self.load_bytes_max.load(Ordering::Relaxed);
        // A node may lack the version of an open transaction.
        let is_needed = self.read_versions.lowest() <= view.through();
        CATCH_UP_RECORDS + if is_large && !is_needed { 0 } else { 4 * view.key_count() }
    }

    fn reader(&self) -> TableReader {
        let options = TableOptions {
            id: self.table.id,
            name: format!("{:?}", self.table.name),
            pull_bytes_max: self.pull_bytes_max,
            lost_rows_code: Code::Corrupt,
        };
        TableReader::table(self.session.clone(), options)
    }

    fn apply(&self, mut view: View, pulled: Pulled) -> Result<View, Error> {
        // In steps, because each pruning moves the whole history of a hot key.
        let excess = pulled.through.0 % (self.history_versions / HISTORY_STEPS).max(1);
        let kept_from = pulled.through.minus_saturating(self.history_versions + excess);
        let needed_from = self.read_versions.lowest().min(kept_from);
        for batch in pulled.batches {
            // Short rows take twenty times their size, so they are counted first.
            let record_count = batch.blocks.iter().map(|of| u64::from(of.record_count)).sum();
            self.check_size(View::estimate_bytes(record_count, 0) as usize)?;
            view.apply(&batch)?;
            view.prune(needed_from);
            // The oldest values go first. Their readers fail as too old, and run again.
            while view.bytes() > self.bytes_max && view.pruned_below() < view.through() {
                let span = view.through().0 - view.pruned_below().0;
                view.prune(view.pruned_below().plus(span.div_ceil(HISTORY_STEPS)));
            }
            self.check_size(view.bytes())?;
        }
        view.advance(pulled.through);
        view.prune(needed_from);
        Ok(view)
    }

    fn check_size(&self, bytes: usize) -> Result<(), Error> {
        let (name, max) = (&self.table.name, self.bytes_max);
        if bytes > max {
            let detail =
                format!("table {name:?} needs at least {bytes} bytes; table_bytes_max is {max}");
            return Err(Error::new(Code::TableTooLarge, detail));
        }
        Ok(())
    }
}

impl SnapshotSink for Loader {
    async fn admit(&mut self, table: &StreamState) -> Result<(), Error> {
        if !lock(&self.source.replay).allows_load(table.next_offset) {
            let detail = format!("table {:?} changes more than it is read", self.source.table.name);
            return Err(Error::new(Code::TableTooLarge, detail));
        }
        let estimate = snapshot::view_bytes(&self.source.session, table).await?;
        if estimate > self.source.load_bytes_max.load(Ordering::Relaxed) as u64 {
            let detail = format!("table {:?} needs about {estimate} bytes", self.source.table.name);
            return Err(Error::new(Code::TableTooLarge, detail));
        }
        Ok(())
    }

    fn begin(&mut self, _through: Version) -> Result<(), Error> {
        self.rows = ViewLoader::default();
        Ok(())
    }

    async fn extend(&mut self, runs: &[RecordRun]) -> Result<(), Error> {
        runs.iter().try_for_each(|run| {
            self.rows.apply(run)?;
            self.source.check_size(self.rows.bytes())
        })
    }
}
