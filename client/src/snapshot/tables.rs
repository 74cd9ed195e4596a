//! Keeps tables compacted. One node runs this; a second one at the same time only wastes work.
//!
//! A table gets a new snapshot once the records after the last one are as large as it is, so opening it reads
//! about twice its live data, unless it is large and busy. The trim follows later, so that readers near the
//! end need not reload.

use core::time::Duration;
use std::collections::BTreeMap;

use common::ages::VersionAges;
use common::internal::Selector;
use common::message::StreamState;
use common::{Offset, StreamId, Version};

use super::partitions::TemporaryDirectory;
use super::{Compaction, Snapshot, bytes_from, compact};
use crate::Error;
use crate::handle::SessionHandle;

/// A table that keeps failing is tried every 2^this passes: each attempt's chunks stay until one succeeds.
const DOUBLINGS_MAX: u32 = 9;
/// See [`TableCompactor::lag_max`].
const LAG_UNIT_BYTES: u64 = 16 << 20;
const LAG_FACTOR_MAX: u64 = 24;
/// A table is busy if its snapshot is larger than this, and too recent to trim the stream up to it.
const BUSY_BYTES_MIN: u64 = 4 << 20;
/// A busy table's next snapshot waits for so many times the last one's bytes: it could free no space yet.
const BUSY_FACTOR: u64 = 8;

/// Settings, and what is known of each table.
#[derive(Debug)]
pub struct TableCompactor {
    /// Fewer new bytes than this never cause a snapshot. Default: 256 KiB.
    pub dirty_bytes_min: u64,
    /// Every record stays in the stream for at least this long. Default: a minute.
    pub trim_delay: Duration,
    /// How long snapshots keep deletes at least, for Kafka consumers in the middle of one. Default: an hour.
    pub tombstone_retention: Duration,
    /// A table is also compacted once a record has been outside its snapshot for this long, so that replaced
    /// values leave a quiet one. A table of N times 16 MiB waits N times as long, up to 24. Default: none.
    #[doc(hidden)]
    pub lag_max: Option<Duration>,
    /// See [`Compaction::temporary_directory`].
    #[doc(hidden)]
    pub temporary_directory: Option<TemporaryDirectory>,
    tables: BTreeMap<StreamId, Progress>,
}

#[derive(Debug, Default)]
struct Progress {
    /// The newest snapshot known; another client may have written a later one.
    snapshot: Snapshot,
    /// The table's last version when it was first seen to have records after that snapshot.
    dirty_since: Version,
    /// A snapshot below this version is too old.
    overdue: Version,
    reader_offset: Option<Offset>,
    failures: u32,
    passes_to_skip: u32,
}

impl Default for TableCompactor {
    fn default() -> Self {
        Self {
            dirty_bytes_min: 256 << 10,
            trim_delay: Duration::from_mins(1),
            tombstone_retention: Duration::from_hours(1),
            lag_max: None,
            temporary_directory: None,
            tables: BTreeMap::new(),
        }
    }
}

impl TableCompactor {
    /// Compacts and trims the tables that are due, and returns those that failed.
    ///
    /// # Errors
    /// If the tables cannot be listed.
    pub async fn pass(
        &mut self,
        handle: &SessionHandle,
        ages: &VersionAges,
    ) -> Result<Vec<(StreamId, Error)>, Error> {
        self.pass_for_readers(handle, ages, |_| None).await
    }

    /// Like [`TableCompactor::pass`], but keeps the deletes that a reader at `reader_offset` has not read.
    ///
    /// # Errors
    /// If the tables cannot be listed.
    pub async fn pass_for_readers(
        &mut self,
        handle: &SessionHandle,
        ages: &VersionAges,
        reader_offset: impl Fn(StreamId) -> Option<Offset>,
    ) -> Result<Vec<(StreamId, Error)>, Error> {
        self.pass_deferring(handle, ages, reader_offset, |_, _, _| Ok(false)).await
    }

    /// Like [`TableCompactor::pass_for_readers`], but offers each compaction to `defer` with its input bytes.
    /// That returns whether it runs elsewhere, or how it has failed there.
    #[doc(hidden)]
    pub async fn pass_deferring(
        &mut self,
        handle: &SessionHandle,
        ages: &VersionAges,
        reader_offset: impl Fn(StreamId) -> Option<Offset>,
        mut defer: impl FnMut(StreamId, u64, &Compaction) -> Result<bool, Error>,
    ) -> Result<Vec<(StreamId, Error)>, Error> {
        let tables: Vec<StreamId> =
            handle.look_up(vec![Selector::Tables]).await?.tables().collect();
        self.tables.retain(|table, _| tables.binary_search(table).is_ok());
        let knobs = handle.with(|_, cx| cx.knobs.clone()).await?;
        let settings = Compaction {
            trim_through: ages.older_than(self.trim_delay),
            tombstones_through: ages.older_than(self.tombstone_retention),
            temporary_directory: self.temporary_directory.clone(),
            ..Compaction::within(&knobs)
        };
        let mut failed = Vec::new();
        for some in tables.chunks(knobs.pull_streams_max as usize) {
            for state in handle.describe_at(some.to_vec(), Version::ZERO).await? {
                let progress = self.tables.entry(state.stream).or_default();
                progress.reader_offset = reader_offset(state.stream);
                if let Some(lag_max) = self.lag_max {
                    progress.note_lag(&state, ages, lag_max);
                }
                if progress.passes_to_skip > 0 {
                    progress.passes_to_skip -= 1;
                } else if let Err(error) = progress
                    .advance(handle, &state, &settings, self.dirty_bytes_min, &mut defer)
                    .await
                {
                    progress.failures = DOUBLINGS_MAX.min(progress.failures + 1);
                    progress.passes_to_skip = (1 << progress.failures) - 1;
                    failed.push((state.stream, error));
                }
            }
        }
        Ok(failed)
    }
}

impl Progress {
    fn note_lag(&mut self, state: &StreamState, ages: &VersionAges, lag_max: Duration) {
        if self.dirty_since <= self.snapshot.through {
            self.dirty_since = state.last_version;
        }
        let factor = (self.snapshot.bytes / LAG_UNIT_BYTES).clamp(1, LAG_FACTOR_MAX);
        if self.dirty_since <= ages.older_than(lag_max.saturating_mul(factor as u32)) {
            self.overdue = self.dirty_since;
        }
    }

    async fn advance(
        &mut self,
        handle: &SessionHandle,
        state: &StreamState,
        settings: &Compaction,
        dirty_bytes_min: u64,
        defer: &mut impl FnMut(StreamId, u64, &Compaction) -> Result<bool, Error>,
    ) -> Result<(), Error> {
        let table = state.stream;
        let is_due = |snapshot: &Snapshot| {
            let dirty_bytes_max = dirty_bytes_max(snapshot, settings.trim_through);
            bytes_from(state, snapshot.end_offset) > dirty_bytes_min.max(dirty_bytes_max)
                || (snapshot.through < self.overdue && snapshot.end_offset < state.next_offset)
        };
        if is_due(&self.snapshot) {
            self.snapshot = Snapshot::latest(handle, table).await?.unwrap_or_default();
        }
        let trim_through = self.snapshot.through.min(settings.trim_through);
        if is_due(&self.snapshot) {
            // The next compaction may drop the deletes before this offset.
            let (marked, _) = self.snapshot.compacted_since;
            let mut settings = settings.clone();
            if self.reader_offset.is_some_and(|offset| offset < marked) {
                settings.tombstones_through = Version::ZERO;
            }
            let bytes = self.snapshot.bytes + bytes_from(state, self.snapshot.end_offset);
            if defer(table, bytes, &settings)? {
                return Ok(());
            }
            self.snapshot = compact(handle, table, &settings).await?.unwrap_or_default();
        } else if trim_through > state.trimmed_through {
            self.snapshot.trim_replaced(handle, settings.trim_through).await?;
        }
        self.failures = 0;
        Ok(())
    }
}

/// The bytes after a snapshot that make the next one due.
fn dirty_bytes_max(snapshot: &Snapshot, trim_through: Version) -> u64 {
    let is_busy = snapshot.bytes > BUSY_BYTES_MIN && snapshot.through > trim_through;
    snapshot.bytes * if is_busy { BUSY_FACTOR } else { 1 }
}

#[test]
fn only_a_large_snapshot_that_frees_nothing_yet_delays_the_next() {
    let mebibytes = [(4, 9), (5, 9), (5, 10)].map(|(size, trim_through)| {
        let snapshot = Snapshot { bytes: size << 20, through: Version(10), ..Snapshot::default() };
        dirty_bytes_max(&snapshot, Version(trim_through)) >> 20
    });
    assert_eq!(mebibytes, [4, 40, 5]);
}
