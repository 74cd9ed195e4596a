//! Follows the state on demand, and commits changes to it with optimistic concurrency.

use core::cell::{Cell, OnceCell, Ref, RefCell};
use core::time::Duration;
use std::rc::Rc;

use client::handle::SessionHandle;
use client::internal::{SnapshotSink, TableReader, Update};
use client::{Committed, Error, PullFrom, Pulled, RecordRun};
use common::internal::CatalogReplica;
use common::{Code, StreamId, Time, Version};
use futures_util::future::LocalBoxFuture;

use super::usage::Shares;
use super::{Changes, Owners, STREAM_NAME, State};
use crate::Runtime;
use crate::error::{Failure, Kafka, Result, fail};
use crate::runtime::Rounds;

/// How long a request waits for one read from the cluster.
pub(crate) const READ_TIMEOUT: Duration = Duration::from_secs(10);
/// A load replays every change since the last snapshot, which takes a busy cluster longer than one read.
const LOAD_TIMEOUT: Duration = Duration::from_secs(45);
/// How long a transaction is retried, and how long its outcome is awaited.
const COMMIT_TIMEOUT: Duration = Duration::from_secs(20);
/// A commit that does not fit a schema is built again so often.
const MISMATCHES_MAX: u32 = 2;
const BACKOFF_MS_MAX: u64 = 64;
/// A load starts over if the state's stream is compacted or created meanwhile.
const LOADS_MAX: u32 = 3;
/// A load waits up to five seconds for the catalog of a node that has just started.
const CATALOG_POLL: Duration = Duration::from_millis(10);
const CATALOG_POLLS_MAX: usize = 500;

/// Returns a recent catalog, whose history a load then need not read. `None` if it may have one soon.
pub type CatalogSource = Box<dyn Fn() -> Option<CatalogReplica>>;

pub(crate) struct Store {
    pub(crate) session: SessionHandle,
    pub(crate) runtime: Rc<dyn Runtime>,
    state: RefCell<State>,
    /// Continues at `state.through`. `None`: the state must be loaded.
    reader: Cell<Option<TableReader>>,
    rounds: Rounds<Version, ()>,
    refreshed_at: Cell<Option<Time>>,
    last_commit: Cell<Version>,
    pub(crate) catalog_source: OnceCell<CatalogSource>,
    pub(crate) owners: OnceCell<Owners>,
    shares: Cell<Option<Rc<Shares>>>,
}

impl Store {
    pub(crate) fn new(session: SessionHandle, runtime: Rc<dyn Runtime>) -> Rc<Self> {
        let (state, reader, refreshed_at, last_commit) = Default::default();
        Rc::new(Self {
            session,
            runtime,
            state,
            reader,
            rounds: Rounds::new(),
            refreshed_at,
            last_commit,
            catalog_source: OnceCell::new(),
            owners: OnceCell::new(),
            shares: Cell::default(),
        })
    }

    pub(crate) fn state(&self) -> Ref<'_, State> {
        self.state.borrow()
    }

    /// `None` while the state is being changed.
    pub(crate) fn catalog(&self) -> Option<CatalogReplica> {
        let (state, reader) = (self.state.try_borrow().ok()?, self.reader.take()?);
        self.reader.set(Some(reader));
        let mut catalog = state.catalog.clone();
        catalog.through = state.through;
        Some(catalog)
    }

    /// The state may not show this gateway's last commit yet.
    pub(crate) fn known_committed(&self) -> Version {
        self.state().through.max(self.last_commit.get())
    }

    /// The state includes every commit that was acknowledged longer ago than this.
    pub(crate) fn staleness(&self) -> Duration {
        self.refreshed_at.get().map_or(Duration::MAX, |at| self.runtime.now().since(at))
    }

    /// For a store that nothing else uses yet, and whose caller does not retry.
    pub(crate) async fn load_first(&self) -> Result<()> {
        let load = self.follow(self.session.read_version().await?);
        self.within(LOAD_TIMEOUT, load).await
    }

    /// Brings in every commit that was acknowledged before this call (I4).
    pub(crate) async fn refresh(self: &Rc<Self>) -> Result<()> {
        let started = self.runtime.now();
        self.reach(self.session.read_version().await?).await?;
        self.refreshed_at.update(|at| at.max(Some(started)));
        Ok(())
    }

    pub(crate) async fn reach(self: &Rc<Self>, version: Version) -> Result<()> {
        if self.state().through >= version {
            return Ok(());
        }
        let store = self.clone();
        let follow = move |version| async move { Ok(store.follow(version).await?) };
        let round =
            self.rounds.join(&*self.runtime, |wanted| *wanted = version.max(*wanted), follow);
        self.within_timeout(round).await
    }

    /// Gives up on a read from the cluster after [`READ_TIMEOUT`].
    pub(crate) async fn within_timeout<T, E: Into<Failure>>(
        &self,
        read: impl Future<Output = Result<T, E>>,
    ) -> Result<T> {
        self.within(READ_TIMEOUT, read).await
    }

    async fn within<T, E: Into<Failure>>(
        &self,
        timeout: Duration,
        read: impl Future<Output = Result<T, E>>,
    ) -> Result<T> {
        self.runtime
            .timeout(timeout, read)
            .await
            .ok_or_else(Failure::unavailable)?
            .map_err(Into::into)
    }

    /// Runs `build` on fresh state and commits its changes, again after each conflict.
    pub(crate) async fn transact<T>(
        self: &Rc<Self>,
        build: impl FnMut(&State, &mut Changes) -> Result<T>,
    ) -> Result<T> {
        let (output, committed) = self.commit(None, build).await?;
        if let Some(committed) = committed {
            // The commit stands either way.
            let _timed_out = self.reach(committed.position.version).await;
        }
        Ok(output)
    }

    /// As [`Store::transact`], but the state need not show the commit afterwards. With `cached`, the first
    /// attempt uses any state that includes that version, which saves a round trip.
    pub(crate) async fn commit<T>(
        self: &Rc<Self>,
        cached: Option<Version>,
        mut build: impl FnMut(&State, &mut Changes) -> Result<T>,
    ) -> Result<(T, Option<Committed>)> {
        self.read_and_commit(cached, async || Ok(()), |state, changes, ()| build(state, changes))
            .await
    }

    /// As [`Store::commit`], with a read from the cluster before each attempt.
    pub(crate) async fn read_and_commit<R, T>(
        self: &Rc<Self>,
        mut cached: Option<Version>,
        read: impl AsyncFn() -> Result<R>,
        mut build: impl FnMut(&State, &mut Changes, R) -> Result<T>,
    ) -> Result<(T, Option<Committed>)> {
        let deadline = self.runtime.now().plus(COMMIT_TIMEOUT);
        let (mut backoff_ms, mut uses_reserve, mut conflict_count) = (0, false, 0);
        let mut mismatch_count = 0;
        loop {
            let is_fresh = cached.is_none();
            match cached.take() {
                Some(version) => self.reach(version).await?,
                None => self.refresh().await?,
            }
            if self.state().stream.is_none() {
                self.create_stream().await?;
            }
            let input = read().await?;
            let mut changes = Changes::new(&self.state(), uses_reserve);
            changes.conflict_count = conflict_count;
            if let Some(owners) = self.owners.get() {
                changes.owners = Some(owners.clone());
                changes.shares = Shares::update(self.shares.take(), &self.state(), owners);
                self.shares.set(changes.shares.clone());
            }
            let output = build(&self.state(), &mut changes, input);
            if !is_fresh && (changes.needs_fresh_state || output.is_err()) {
                continue;
            }
            let output = output?;
            if changes.transaction.is_empty() {
                return Ok((output, None));
            }
            // Without any read, the session would resend a lost commit however old its state is.
            changes.transaction.read_point(STREAM_NAME.as_bytes());
            match self
                .runtime
                .timeout(COMMIT_TIMEOUT, self.session.commit(changes.transaction))
                .await
            {
                Some(Ok(committed)) => {
                    self.last_commit.update(|last| last.max(committed.position.version));
                    return Ok((output, Some(committed)));
                }
                Some(Err(error)) if is_outdated(&error) && self.runtime.now() < deadline => {
                    let assigns_ids = self.session.with(|session, _| session.assigns_ids()).await?;
                    conflict_count = if assigns_ids { conflict_count + 1 } else { 0 };
                }
                // The state may lack a table's new schema. The next attempt checks its records against that.
                Some(Err(error))
                    if error.code() == Code::SchemaMismatch && mismatch_count < MISMATCHES_MAX =>
                {
                    mismatch_count += 1;
                }
                Some(Err(error @ Error::Wait(_)))
                    if error.code() == Code::DiskFull && !uses_reserve =>
                {
                    let segment_bytes = self.session.with(|_, cx| cx.knobs.segment_bytes).await?;
                    uses_reserve = self.state().reserve_used_bytes
                        < changes.priority.reserve_bytes_max(segment_bytes);
                    if !uses_reserve {
                        return Err(error.into());
                    }
                }
                Some(Err(error)) => return Err(error.into()),
                None => {
                    return fail(Kafka::RequestTimedOut, "the outcome of the commit is unknown");
                }
            }
            if backoff_ms > 0 {
                self.runtime.sleep(Duration::from_millis(self.runtime.random() % backoff_ms)).await;
            }
            backoff_ms = (2 * backoff_ms).clamp(1, BACKOFF_MS_MAX);
        }
    }

    async fn create_stream(self: &Rc<Self>) -> Result<()> {
        self.session.ensure_internal(STREAM_NAME.to_owned()).await?;
        self.refresh().await
    }

    /// Applies the log through `version`.
    async fn follow(&self, version: Version) -> Result<(), Error> {
        let mut followed = match self.reader.take() {
            Some(reader) => advance(&self.state, reader, version).await?,
            None => None,
        };
        for _ in 0..LOADS_MAX {
            if followed.is_none() {
                followed = self.load().await?;
            }
        }
        let trimmed =
            || Error::new(Code::Trimmed, format!("{STREAM_NAME} is trimmed beyond its snapshot"));
        self.reader.set(Some(followed.ok_or_else(trimmed)?));
        Ok(())
    }

    /// The new state replaces the old one only when it is up to date.
    fn load(&self) -> LocalBoxFuture<'_, Result<Option<TableReader>, Error>> {
        Box::pin(async move {
            let catalog = self.recent_catalog().await;
            let stream = self.session.find_stream(STREAM_NAME.to_owned()).await?;
            let mut state = State::default();
            let mut rows =
                TableReader::new(self.session.clone(), Vec::from_iter(stream), PullFrom::after);
            if stream.is_some() {
                rows.load(&mut state).await?;
            }
            let version = self.session.read_version().await?.max(catalog.through);
            while stream.is_some() && state.through < version {
                let Update::Changes(pulled) = rows.next(version).await? else { return Ok(None) };
                state.apply_through(&pulled, pulled.through)?;
                state.through = pulled.through;
            }
            let (mut after, through) = (catalog.through, state.through.max(version));
            let mut state = State { stream, catalog, through, ..state };
            let mut reader =
                self.session.reader(PullFrom::after(vec![StreamId::CATALOG], after)).await?;
            while after < through {
                let pulled = reader.next(through).await?;
                state.apply_through(&pulled, through)?;
                after = pulled.through;
            }
            if state.catalog.find(STREAM_NAME) != stream {
                return Ok(None);
            }
            let streams = [StreamId::CATALOG].into_iter().chain(stream).collect();
            let mut reader = TableReader::new(self.session.clone(), streams, PullFrom::after);
            reader.resume(through).await?;
            self.state.replace(state);
            Ok(Some(reader))
        })
    }

    /// Empty if there is none.
    async fn recent_catalog(&self) -> CatalogReplica {
        for source in self.catalog_source.get().into_iter().cycle().take(CATALOG_POLLS_MAX) {
            match source() {
                Some(catalog) => return catalog,
                None => self.runtime.sleep(CATALOG_POLL).await,
            }
        }
        CatalogReplica::default()
    }
}

impl State {
    fn apply_through(&mut self, pulled: &Pulled, through: Version) -> Result<(), Error> {
        let batches = pulled.batches.iter().take_while(|batch| batch.version <= through);
        batches.flat_map(|batch| batch.runs()).try_for_each(|run| self.apply(&run))
    }
}

impl SnapshotSink for State {
    fn begin(&mut self, through: Version) -> Result<(), Error> {
        *self = Self { through, snapshot_through: through, ..Self::default() };
        Ok(())
    }

    async fn extend(&mut self, runs: &[RecordRun]) -> Result<(), Error> {
        runs.iter().try_for_each(|run| self.apply(run))
    }
}

/// Returns the reader, unless the state must be loaded: its stream was compacted, created or deleted.
async fn advance(
    state: &RefCell<State>,
    mut reader: TableReader,
    version: Version,
) -> Result<Option<TableReader>, Error> {
    while state.borrow().through < version {
        let Update::Changes(pulled) = reader.next(version).await? else { return Ok(None) };
        let mut state = state.borrow_mut();
        assert_eq!(pulled.after, state.through, "changes continue at the version of the state");
        state.apply_through(&pulled, pulled.through)?;
        if state.catalog.find(STREAM_NAME) != state.stream {
            return Ok(None);
        }
        state.through = pulled.through;
    }
    Ok(Some(reader))
}

/// Whether the transaction did not commit, and may commit if it is built from newer state.
fn is_outdated(error: &Error) -> bool {
    !matches!(error, Error::Unknown(_))
        && matches!(
            error.code(),
            Code::Conflict
                | Code::TooOld
                | Code::StreamExists
                | Code::UnknownStream
                | Code::Recovering
                | Code::NotEnoughReplicas
        )
}
