//! What all calls share: the database, and the names and versions that it has seen.

use core::ops::RangeInclusive;
use core::time::Duration;
use std::collections::BTreeMap;
use std::sync::{Mutex, MutexGuard};

use common::Knobs;
use common::internal::Selector;
use millrace_client::{Code, Database, Limits, Result, Stream, Table, Version};

use crate::counters::Adds;
use crate::read_slots::ReadSlots;
use crate::read_tables::Readers;
use crate::scans::PagedScans;

/// Memory for one table, and for all. Other tables are read from the nodes that serve them.
const TABLE_BYTES_MAX: usize = 64 << 20;
const TABLES_BYTES_MAX: usize = 256 << 20;
const MEMORY_CHECK_INTERVAL: Duration = Duration::from_millis(100);
/// The system caches the files of table readers too.
const READER_CACHE_BYTES: usize = 2 << 20;
const READER_FILES_BYTES_MAX: u64 = 16 << 30;
const VERSION_BYTES_MAX: usize = 512 << 20;
/// A version stays readable for so many conflict windows.
const HISTORY_WINDOWS: u64 = 6;
/// Names that are cached.
const NAMES_MAX: usize = 100_000;

pub struct Gateway {
    pub(crate) db: Database,
    pub(crate) read_slots: ReadSlots,
    pub(crate) readers: Readers,
    pub(crate) adds: Adds,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    /// An entry may be of a deleted stream. Any read or write of that fails.
    streams: BTreeMap<String, Stream>,
    /// Between read versions of this process, which no restore outlasts.
    versions: Option<RangeInclusive<Version>>,
    scans: PagedScans,
    next_memory_check: Duration,
}

impl Gateway {
    /// For the database of a gateway.
    pub fn limits(knobs: &Knobs) -> Limits {
        let mut limits = Limits::default();
        limits.table_bytes_max = TABLE_BYTES_MAX;
        limits.reader_cache_bytes = READER_CACHE_BYTES;
        limits.reader_files_bytes_max = READER_FILES_BYTES_MAX;
        limits.version_bytes_max = knobs.memory.share(VERSION_BYTES_MAX);
        limits.history_versions = HISTORY_WINDOWS * knobs.life_versions;
        limits
    }

    pub fn new(db: Database) -> Self {
        Self {
            db,
            read_slots: ReadSlots::default(),
            readers: Readers::default(),
            adds: Adds::default(),
            state: Mutex::default(),
        }
    }

    /// Runs a call that uses cached names, and runs it again if one of them was out of date.
    pub(crate) async fn with_names<T, F: Future<Output = Result<T>>>(
        &self,
        call: impl Fn() -> F,
    ) -> Result<T> {
        match call().await {
            Err(error)
                if matches!(error.code(), Code::UnknownStream | Code::WrongKind)
                    && !error.is_outcome_unknown() =>
            {
                let ids = Vec::from_iter(
                    self.state().streams.iter().map(|(name, of)| (name.clone(), of.id())),
                );
                let selectors = ids.iter().map(|(_, id)| Selector::Deleted(*id)).collect();
                let catalog = self.db.session().look_up(selectors).await?;
                let deleted = ids.iter().filter(|(_, id)| catalog.is_deleted(*id));
                deleted.for_each(|(name, _)| self.forget(name));
                call().await
            }
            // A cached table may have had another key.
            Err(error) if error.code() == Code::SchemaMismatch && !error.is_outcome_unknown() => {
                self.state().streams.retain(|_, stream| !stream.codec().is_typed());
                call().await
            }
            result => result,
        }
    }

    pub(crate) async fn stream(&self, name: &str) -> Result<Stream> {
        if let Some(stream) = self.cached(name) {
            return Ok(stream);
        }
        Box::pin(self.db.find(name)).await.inspect(|stream| self.remember(stream))
    }

    pub(crate) async fn table(&self, name: &str) -> Result<Table> {
        let now = self.db.clock().now();
        if now >= self.state().next_memory_check {
            self.state().next_memory_check = now + MEMORY_CHECK_INTERVAL;
            self.state().scans.expire(now);
            self.db
                .unload_tables(self.db.knobs().memory.share(TABLES_BYTES_MAX).max(TABLE_BYTES_MAX));
        }
        self.db.table_of(self.stream(name).await?)
    }

    pub(crate) fn cached(&self, name: &str) -> Option<Stream> {
        self.state().streams.get(name).cloned()
    }

    pub(crate) fn remember(&self, stream: &Stream) {
        let streams = &mut self.state().streams;
        if streams.len() >= NAMES_MAX {
            streams.clear();
        }
        streams.insert(stream.name().to_owned(), stream.clone());
    }

    pub(crate) fn forget(&self, name: &str) {
        if let Some(stream) = self.state().streams.remove(name) {
            self.db.forget_table(stream.id());
        }
    }

    /// Refuses a caller's version if it is not committed yet, or if a restore has taken it back.
    pub(crate) async fn check_version(&self, version: Version) -> Result<()> {
        if !self.state().versions.as_ref().is_some_and(|known| known.contains(&version)) {
            self.note_read_version(Box::pin(self.db.latest_at_least(version)).await?);
        }
        Ok(())
    }

    pub(crate) fn note_page(&self, version: Version) {
        self.state().scans.note_page(&self.db, version);
    }

    pub(crate) fn note_read_version(&self, version: Version) {
        let versions = &mut self.state().versions;
        let (first, last) = versions.take().map_or((version, version), RangeInclusive::into_inner);
        *versions = Some(first..=last.max(version));
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().expect("nothing panics with the lock")
    }
}
