//! A table's rows in memory, brought up to a read version when a transaction needs it.
//!
//! ```text
//! not loaded --snapshot--> view --pull--> view --pull--> ...     trimmed or failed: not loaded
//! ```
//!
//! One fetch runs at a time. Every waiting reader polls it, so a cancelled reader loses no progress.

use std::sync::atomic::{AtomicU32, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, Weak};

use client::handle::{Reader, SessionHandle};
use client::snapshot::Snapshot;
use client::{Batch, Error, PullFrom, Pulled, View, ViewLoader, snapshot};
use common::catalog::{Entry, priority_name};
use common::{Code, Offset, StreamId, Version};
use futures_util::FutureExt;
use futures_util::future::{BoxFuture, Shared};

use super::ReadVersions;
use crate::{Database, Stream, lock};

/// A view that is this many records behind, plus four for each row, loads the snapshot instead.
const CATCH_UP_RECORDS: usize = 50_000;
/// Old values are dropped in about so many parts.
const HISTORY_STEPS: u64 = 64;

pub(crate) struct Replica {
    source: Arc<Source>,
    state: Mutex<State>,
    /// Reads that go to the cluster before the table's size is estimated again.
    pub(super) remote_reads_left: AtomicU32,
}

struct Source {
    session: SessionHandle,
    table: Stream,
    read_versions: ReadVersions,
    bytes_max: usize,
    /// A table with a higher estimate is not loaded.
    load_bytes_max: AtomicUsize,
    history_versions: u64,
    pull_bytes_max: u64,
    priority_stream: Mutex<Option<StreamId>>,
}

#[derive(Default)]
struct State {
    view: View,
    /// Continues after the view. `None` during a fetch, and if the table is not loaded.
    reader: Option<Reader>,
    /// Records applied since the view was last up to date. `None` if it never was.
    records_behind: Option<usize>,
    fetch: Option<Fetch>,
}

type Fetch = Shared<BoxFuture<'static, Result<(), Error>>>;

enum Fetched {
    Snapshot(View),
    Changes(Pulled),
}

impl Replica {
    pub(super) fn new(db: &Database, table: &Stream) -> Arc<Self> {
        let source = Source {
            session: db.0.session.clone(),
            table: table.clone(),
            read_versions: db.0.read_versions.clone(),
            bytes_max: db.0.limits.table_bytes_max,
            load_bytes_max: db.0.limits.table_load_bytes_max.into(),
            history_versions: db.0.limits.history_versions,
            pull_bytes_max: db.0.knobs.pull_bytes_max,
            priority_stream: Mutex::default(),
        };
        Arc::new(Self {
            source: source.into(),
            state: Mutex::default(),
            remote_reads_left: 0.into(),
        })
    }

    /// Calls `read` once the view includes `version`.
    pub(super) async fn read<T>(
        self: &Arc<Self>,
        version: Version,
        read: impl FnOnce(&View) -> T,
    ) -> Result<T, Error> {
        loop {
            let fetch = {
                let state = &mut *lock(&self.state);
                if state.view.through() >= version {
                    state.records_behind = Some(0);
                    return Ok(read(&state.view));
                }
                self.fetch(state, version)
            };
            fetch.await?;
        }
    }

    /// Asks for the latest changes without waiting for them. A transaction does so beside its request for a
    /// read version, so that both take one round trip. [`Replica::read`] repeats a fetch that fails.
    pub(crate) fn prefetch(self: &Arc<Self>) {
        // An earlier prefetch may have its response, which is then out of date.
        for _ in 0..2 {
            let fetch = {
                let state = &mut *lock(&self.state);
                if state.reader.is_none() && state.fetch.is_none() {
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

    /// The stream of the table's priority requests, if it existed at the view's version.
    pub(crate) fn priority_stream(&self) -> Option<StreamId> {
        *lock(&self.source.priority_stream)
    }

    pub(super) fn set_priority_stream(&self, stream: Option<StreamId>) {
        *lock(&self.source.priority_stream) = stream;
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

    pub(super) fn bytes(&self) -> usize {
        lock(&self.state).view.bytes()
    }
}

impl Source {
    /// The replica owns this future, hence the weak reference.
    async fn fetch(
        self: Arc<Self>,
        replica: Weak<Replica>,
        reader: Option<Reader>,
        want: Version,
    ) -> Result<(), Error> {
        let is_loaded = reader.is_some();
        let fetched = match reader {
            Some(mut reader) => {
                reader.next(want).await.map(|pulled| (Fetched::Changes(pulled), reader))
            }
            None => self.load().await,
        };
        let replica = replica.upgrade().expect("only the replica's readers poll this");
        let mut state = lock(&replica.state);
        let State { view, records_behind, .. } = core::mem::take(&mut *state);
        let (view, reader) = match fetched {
            Ok((Fetched::Snapshot(view), reader)) => (view, reader),
            Ok((Fetched::Changes(pulled), reader)) => {
                let blocks = pulled.batches.iter().flat_map(|batch| &batch.blocks);
                let count: usize = blocks.map(|block| block.record_count as usize).sum();
                if records_behind > Some(CATCH_UP_RECORDS + 4 * view.key_count())
                    && pulled.through < want
                {
                    return Ok(());
                }
                state.records_behind = records_behind.map(|behind| behind + count);
                (self.apply(view, pulled)?, reader)
            }
            // Compaction has overtaken the view. The next fetch loads the snapshot.
            Err(error) if is_loaded && error.code() == Code::Trimmed => return Ok(()),
            Err(error) if error.code() == Code::Trimmed => {
                return Err(Error::new(
                    Code::TooOld,
                    format!("loading table {:?}: {error}", self.table.name),
                ));
            }
            Err(error) => return Err(error),
        };
        (state.view, state.reader) = (view, Some(reader));
        Ok(())
    }

    async fn load(&self) -> Result<(Fetched, Reader), Error> {
        let table = self.table.id;
        let loaded = self.load_snapshot().await;
        let found = self.session.catalog(move |catalog| {
            (catalog.is_deleted(table), catalog.find(&priority_name(table)))
        });
        match found.await? {
            (true, _) => return Err(self.deleted()),
            (false, stream) => *lock(&self.priority_stream) = stream,
        }
        let (loader, through) = loaded?;
        // Without the catalog, a deleted table would stay readable here.
        let from =
            PullFrom::after(vec![table, StreamId::CATALOG], through).bytes_max(self.pull_bytes_max);
        Ok((Fetched::Snapshot(loader.finish(through)), self.session.reader(from).await?))
    }

    async fn load_snapshot(&self) -> Result<(ViewLoader, Version), Error> {
        let Self { session, table, .. } = self;
        let state = session.describe_at(vec![table.id], session.read_version().await?).await?[0];
        // Loading again would not help: a restore or salvage has lost those rows.
        if state.first_offset > Offset::ZERO {
            let latest = Snapshot::latest(session, table.id).await?;
            if !latest
                .is_some_and(|latest| latest.is_complete() && latest.covers(state.first_offset))
            {
                let detail = format!(
                    "table {:?} lacks its records before {}",
                    table.name, state.first_offset
                );
                return Err(Error::new(Code::Corrupt, detail));
            }
        }
        let estimate = snapshot::view_bytes(session, &state).await?;
        if estimate > self.load_bytes_max.load(Ordering::Relaxed) as u64 {
            let detail = format!("table {:?} needs about {estimate} bytes", table.name);
            return Err(Error::new(Code::TableTooLarge, detail));
        }
        snapshot::load(session, &[table.id], |loader: &mut ViewLoader, run| {
            loader.apply(run)?;
            self.check_size(loader.bytes())
        })
        .await
    }

    fn apply(&self, mut view: View, pulled: Pulled) -> Result<View, Error> {
        // In steps, because each pruning moves the whole history of a hot key.
        let excess = pulled.through.0 % (self.history_versions / HISTORY_STEPS).max(1);
        let kept_from = pulled.through.minus_saturating(self.history_versions + excess);
        let needed_from = self.read_versions.lowest().min(kept_from);
        for mut batch in pulled.batches {
            self.take_catalog(&mut batch)?;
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

    /// Removes the catalog's block, and fails if it deletes the table.
    fn take_catalog(&self, batch: &mut Batch) -> Result<(), Error> {
        for block in batch.blocks.extract_if(.., |block| block.stream == StreamId::CATALOG) {
            for delivered in block.records()? {
                let entry = Entry::from_record(&delivered.record)?;
                if entry.name == Some(priority_name(self.table.id)) {
                    *lock(&self.priority_stream) = Some(entry.stream);
                }
                if entry.is_deletion() && entry.stream == self.table.id {
                    return Err(self.deleted());
                }
            }
        }
        Ok(())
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

    fn deleted(&self) -> Error {
        Error::new(Code::UnknownStream, format!("table {:?} was deleted", self.table.name))
    }
}
