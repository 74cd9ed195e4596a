//! The handle on a cluster, and the deadlines and retries that all calls share.
//!
//! The crate spawns no task and takes time only from a [`Clock`], so all of it runs in the simulator.

use core::fmt;
use core::pin::pin;
use core::sync::atomic::AtomicU64;
use core::time::Duration;
use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, Weak};

use client::handle::SessionHandle;
use common::catalog::Catalog;
use common::internal::Selector;
use common::message::StreamState;
use common::{Backoff, Code, Knobs, Prng, StreamId, Version};
use futures_util::future::{BoxFuture, Either, select};

use crate::catalog::CatalogCache;
use crate::consume::Subscriptions;
use crate::gateway::RowSource;
use crate::retry::{Combiner, NewIds, Queues};
use crate::table::{ReadVersions, Table};
use crate::{Error, Result, lock};

/// Open pulls: one for each loaded table, pull, subscription and feed, and up to two for a waiting call.
const PULLS_MAX: usize = 1 << 16;
/// How long one proxy's read version may lag another's before it counts as a future version.
const VERSION_LAG_MAX: Duration = Duration::from_secs(1);

/// A connection to a cluster. Clones are cheap and share the connection and the tables' rows.
#[derive(Clone)]
pub struct Database(pub(crate) Arc<Shared>);

/// Limits of one [`Database`].
#[derive(Clone, Copy, Debug)]
#[non_exhaustive]
pub struct Limits {
    /// How long a call retries. Default: 30 s.
    pub timeout: Duration,
    /// Memory for each table's rows, and for the result of a scan. A row counts as its key, its value and 272
    /// bytes. A table that outgrows it is read from the cluster. Default: 1 GiB.
    pub table_bytes_max: usize,
    /// A table that is estimated to need more memory than this is not loaded, but read from the cluster.
    /// Default: 16 MiB.
    pub table_load_bytes_max: usize,
    /// A table is also read from the cluster while it gets more than this many records for each row that this
    /// client reads. `u64::MAX` keeps it in memory. Default: 8.
    pub table_replay_ratio_max: u64,
    /// Memory that each table reader uses to cache its file. Default: 64 MiB.
    pub reader_cache_bytes: usize,
    /// The files of all table readers together. A reader whose file grows beyond that fails. Default: no
    /// limit.
    pub reader_files_bytes_max: u64,
    /// The large versions that readers hold. Later readers fail beyond it.
    #[doc(hidden)]
    pub version_bytes_max: usize,
    /// So many versions stay readable without an open transaction, memory permitting.
    #[doc(hidden)]
    pub history_versions: u64,
}

/// Monotonic time, real or simulated.
pub trait Clock: Send + Sync + 'static {
    /// The time since any fixed moment.
    fn now(&self) -> Duration;
    /// Completes after `duration`, which may be [`Duration::MAX`].
    fn sleep(&self, duration: Duration) -> BoxFuture<'static, ()>;
}

pub(crate) struct Shared {
    pub(crate) session: SessionHandle,
    pub(crate) clock: Box<dyn Clock>,
    pub(crate) limits: Limits,
    pub(crate) knobs: Knobs,
    pub(crate) rng: Mutex<Prng>,
    pub(crate) tables: Mutex<BTreeMap<StreamId, Table>>,
    pub(crate) catalog: CatalogCache,
    pub(crate) read_versions: ReadVersions,
    pub(crate) queues: Queues,
    pub(crate) adds: Combiner<Weak<i64>, Result<i64>>,
    pub(crate) new_ids: Mutex<NewIds>,
    pub(crate) subscriptions: Subscriptions,
    pub(crate) reader_files_bytes: AtomicU64,
    pub(crate) version_budget: Mutex<crate::consume::VersionBudget>,
    pub(crate) row_source: Mutex<Option<RowSource>>,
}

impl Database {
    /// A database on any session.
    #[doc(hidden)]
    pub async fn on_session(
        session: SessionHandle,
        clock: impl Clock,
        limits: Limits,
    ) -> Result<Self> {
        session.with(|session, _| session.set_pullers_max(PULLS_MAX)).await?;
        let (knobs, seed) = session.with(|_, cx| (cx.knobs.clone(), cx.rng.next())).await?;
        Ok(Self(Arc::new(Shared {
            session,
            clock: Box::new(clock),
            limits,
            knobs,
            rng: Prng::new(seed).into(),
            tables: Mutex::default(),
            catalog: CatalogCache::default(),
            read_versions: ReadVersions::default(),
            queues: Queues::default(),
            adds: Combiner::default(),
            new_ids: Mutex::default(),
            subscriptions: Subscriptions::default(),
            reader_files_bytes: AtomicU64::default(),
            version_budget: Mutex::default(),
            row_source: Mutex::default(),
        })))
    }

    /// A version that includes every commit acknowledged before this call.
    pub async fn latest_version(&self) -> Result<Version> {
        self.retrying(|| self.0.session.read_version()).await
    }

    /// The latest version. Fails if that is below `version`: a reader would skip everything up to it.
    #[doc(hidden)]
    pub async fn latest_at_least(&self, version: Version) -> Result<Version> {
        let (deadline, mut backoff) = (self.deadline(VERSION_LAG_MAX), Backoff::default());
        loop {
            let is_last = self.0.clock.now() >= deadline;
            let latest = self.latest_version().await?;
            if latest >= version {
                return self.check_position(version).await.map(|()| latest);
            }
            if is_last {
                let detail = format!("{version} is ahead of the latest committed version {latest}");
                return Err(Error::new(Code::FutureVersion, detail));
            }
            self.back_off(&mut backoff, self.0.knobs.client_backoff_ms_max).await;
        }
    }

    /// Refuses a version that a restore has taken back.
    async fn check_position(&self, version: Version) -> Result<()> {
        if version == Version::ZERO {
            return Ok(());
        }
        Ok(self.look_up(Vec::new()).await?.check_position(version).map_err(client::Error::from)?)
    }

    /// The states of any number of streams, with every commit through `version`.
    pub(crate) async fn describe_all(
        &self,
        streams: &[StreamId],
        version: Version,
    ) -> Result<Vec<StreamState>> {
        let mut states = Vec::with_capacity(streams.len());
        for some in streams.chunks(self.0.knobs.pull_streams_max as usize) {
            states.extend(
                self.retrying(|| self.0.session.describe_at(some.to_vec(), version)).await?,
            );
        }
        Ok(states)
    }

    /// The selected streams, and the restores.
    pub(crate) async fn look_up(&self, selectors: Vec<Selector>) -> Result<Catalog> {
        self.retrying(|| self.0.session.look_up(selectors.clone())).await
    }

    /// Repeats an idempotent call while its error may pass, for up to [`Limits::timeout`].
    #[doc(hidden)]
    pub async fn retrying<T, F>(&self, call: impl Fn() -> F) -> Result<T>
    where
        F: Future<Output = Result<T, client::Error>>,
    {
        let (deadline, mut backoff) = (self.deadline(self.0.limits.timeout), Backoff::default());
        loop {
            let error = match self.until(deadline, "the cluster", call()).await? {
                Err(error)
                    if error.is_retryable() || matches!(error, client::Error::Unknown(_)) =>
                {
                    error
                }
                result => return Ok(result?),
            };
            self.back_off(&mut backoff, self.0.knobs.client_backoff_ms_max).await;
            if self.0.clock.now() >= deadline {
                return Err(error.into());
            }
        }
    }

    pub(crate) fn deadline(&self, timeout: Duration) -> Duration {
        self.0.clock.now().saturating_add(timeout)
    }

    /// Drops `future` at `deadline`; the error then names what was `awaited`.
    #[doc(hidden)]
    pub async fn until<T>(
        &self,
        deadline: Duration,
        awaited: &str,
        future: impl Future<Output = T>,
    ) -> Result<T> {
        let timer = async { self.0.clock.sleep(deadline.saturating_sub(self.0.clock.now())).await };
        match select(pin!(future), pin!(timer)).await {
            Either::Left((output, _)) => Ok(output),
            Either::Right(_) => Err(Error::new(
                Code::TimedOut,
                format!("the timeout passed while waiting for {awaited}"),
            )),
        }
    }

    pub(crate) async fn back_off(&self, backoff: &mut Backoff, ms_max: u64) {
        let wait = backoff.next(ms_max, &mut lock(&self.0.rng));
        self.0.clock.sleep(wait).await;
    }
}

impl Default for Limits {
    fn default() -> Self {
        Self {
            timeout: Duration::from_secs(30),
            table_bytes_max: 1 << 30,
            table_load_bytes_max: 16 << 20,
            table_replay_ratio_max: 8,
            reader_cache_bytes: 64 << 20,
            reader_files_bytes_max: u64::MAX,
            version_bytes_max: usize::MAX,
            history_versions: 0,
        }
    }
}

impl fmt::Debug for Database {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Database").field("limits", &self.0.limits).finish_non_exhaustive()
    }
}
