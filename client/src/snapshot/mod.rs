//! Snapshots: each key's last record, kept beside a stream so that the stream can be trimmed.
//!
//! ```text
//! orders            [trimmed through V][records after V ...]
//! __snapshot/<id>   [chunk][chunk][manifest: V]
//! ```
//!
//! - Records keep their order, offsets, positions and times. The stream itself stays dense (I12).
//! - Chunks count only once a manifest lists them, and the stream is trimmed only after that.
//! - If the stream is trimmed beyond V by other means, the snapshot is obsolete: see [`Snapshot::covers`].

mod chunks;
mod compact;
pub(crate) mod deleted;
mod format;
mod garbage;
mod head;
mod history;
mod index;
pub(crate) mod keys;
mod manifest;
mod merge;
pub(crate) mod partitions;
mod progress;
mod selection;
pub(crate) mod space;
pub(crate) mod table_reader;
pub(crate) mod tables;
pub(crate) mod tombstones;

use common::internal::Selector;
use common::message::{Place, StreamState};
use common::{Code, Offset, StreamId, Version};

pub use chunks::Chunks;
pub use compact::{Compaction, compact, delete_below};
pub use tables::TableCompactor;

use self::format::Stored;
use self::head::Head;
pub use self::manifest::Snapshot;
use crate::handle::{Reader, SessionHandle};
use crate::{Error, PullFrom, RecordRun, View};

/// How often a read starts over because a newer snapshot replaced the one being read.
const RESTARTS_MAX: u32 = 4;

/// Folds the snapshots of `streams` into a state, and brings every stream to the newest snapshot's version.
/// Returns that version, which is zero if there is no snapshot. Streams are applied one after another.
///
/// # Errors
/// [`Code::Trimmed`] if records were deleted other than by compaction.
pub async fn load<S: Default>(
    handle: &SessionHandle,
    streams: &[StreamId],
    apply: impl Fn(&mut S, &RecordRun) -> Result<(), Error>,
) -> Result<(S, Version), Error> {
    restarting(|| async {
        let (snapshots, through) = latest_complete(handle, streams).await?;
        let mut state = S::default();
        for snapshot in &snapshots {
            let mut scan = Scan::new(handle, snapshot, through).await?;
            while let Some(runs) = scan.next().await? {
                runs.iter().try_for_each(|run| apply(&mut state, run))?;
            }
        }
        Ok((state, through))
    })
    .await
}

/// Whether a stream's oldest records are in its snapshot, so that a pull from its trim would miss them.
///
/// # Errors
/// As [`Snapshot::latest`].
pub async fn holds_oldest(handle: &SessionHandle, state: &StreamState) -> Result<bool, Error> {
    if state.first_offset == Offset::ZERO {
        return Ok(false);
    }
    Ok(Snapshot::latest(handle, state.stream).await?.is_some_and(|snapshot| {
        snapshot.record_count > 0
            && snapshot.start_offset < state.first_offset
            && snapshot.covers(state.first_offset)
    }))
}

/// Fails with [`Code::Trimmed`] if the snapshot [holds the oldest records](holds_oldest).
///
/// # Errors
/// Also as [`Snapshot::latest`].
pub async fn check_pull_is_whole(handle: &SessionHandle, state: &StreamState) -> Result<(), Error> {
    if !holds_oldest(handle, state).await? {
        return Ok(());
    }
    let detail = format!(
        "the oldest records of {} are in its snapshot, which this pull cannot read; \
         for the later ones, start after version {}",
        state.stream, state.trimmed_through.0
    );
    Err(Error::new(Code::Trimmed, detail))
}

/// Estimates the memory of a [`View`] of the stream, as if each record that it loads were a row.
///
/// # Errors
/// As [`Snapshot::latest`].
pub async fn view_bytes(handle: &SessionHandle, state: &StreamState) -> Result<u64, Error> {
    let snapshot = Snapshot::latest(handle, state.stream).await?.unwrap_or_default();
    let newer_count = state.next_offset.0.saturating_sub(snapshot.end_offset.0);
    let newer_bytes = bytes_from(state, snapshot.end_offset);
    Ok(View::estimate_bytes(snapshot.record_count + newer_count, snapshot.bytes + newer_bytes))
}

/// Estimates the size of a stream's records from `offset` on, by their mean size.
#[must_use]
pub fn bytes_from(state: &StreamState, offset: Offset) -> u64 {
    let count_from = |offset: Offset| u128::from(state.next_offset.0.saturating_sub(offset.0));
    let part = count_from(offset.max(state.first_offset));
    (u128::from(state.bytes) * part / count_from(state.first_offset).max(1)) as u64
}

impl Snapshot {
    /// The newest snapshot of `stream` that was committed before this call.
    ///
    /// # Errors
    /// [`Code::TimedOut`], [`Code::Corrupt`], or [`Code::Unsupported`] for a newer format.
    pub async fn latest(handle: &SessionHandle, stream: StreamId) -> Result<Option<Self>, Error> {
        let catalog = handle.look_up(vec![Selector::snapshot_of(stream)]).await?;
        let Some(store) = catalog.snapshot_stream(stream) else { return Ok(None) };
        Ok(restarting(|| Head::read(handle, &catalog, stream, store)).await?.snapshot)
    }

    /// Whether the snapshot and a stream that starts at `first_offset` leave no gap. Describe the stream
    /// before reading the manifest, or a compaction in between looks like a gap.
    #[must_use]
    pub fn covers(&self, first_offset: Offset) -> bool {
        first_offset <= self.end_offset
    }

    /// Whether it replaces all trimmed records of a stream that starts at `first_offset`.
    #[doc(hidden)]
    #[must_use]
    pub fn has_all_rows_before(&self, first_offset: Offset) -> bool {
        self.is_complete() && self.covers(first_offset)
    }

    /// Reads one chunk's records from `offset` on. Empty only at or after [`Snapshot::end_offset`].
    ///
    /// # Errors
    /// [`Code::Trimmed`] once a newer snapshot has replaced this one.
    pub async fn read(
        &self,
        handle: &SessionHandle,
        offset: Offset,
    ) -> Result<Vec<RecordRun>, Error> {
        let index = self.chunks.partition_point(|(_, end)| *end <= offset);
        let Some((version, end)) = self.chunks.get(index) else { return Ok(Vec::new()) };
        match read_stored(handle, self.stream, self.store, *version).await? {
            Stored::Chunk { mut runs, .. }
                if runs.last().map(RecordRun::end_offset) == Some(*end) =>
            {
                runs.retain(|run| run.offset >= offset);
                Ok(runs)
            }
            _ => Err(format::corrupt(self.stream)),
        }
    }
    /// The highest chunk boundary after which at least `bytes` remain, as they are stored.
    ///
    /// # Errors
    /// As [`Snapshot::read`].
    pub async fn start_keeping(
        &self,
        handle: &SessionHandle,
        mut bytes: u64,
    ) -> Result<Offset, Error> {
        let Some(&(mut position, _)) = self.chunks.last().filter(|_| bytes > 0) else {
            return Ok(self.end_offset);
        };
        // The log counts from the end, where manifests and the chunks of failed compactions follow.
        let last = describe(handle, self.store).await?.0.last_version;
        let mut reader = handle.reader(PullFrom::after(vec![self.store], position).raw()).await?;
        while position < last {
            let pulled = reader.next(last).await?;
            let bodies =
                pulled.batches.iter().flat_map(|batch| &batch.blocks).filter_map(|of| of.raw());
            bytes = bodies.fold(bytes, |sum, (body, _)| sum.saturating_add(body.len() as u64));
            position = pulled.through;
        }
        let (through, _) = handle.locate(self.store, Place::Bytes(bytes)).await?;
        let is_unchanged = describe(handle, self.store).await?.0.last_version == last;
        let dropped = self.chunks.iter().rfind(|(version, _)| is_unchanged && *version <= through);
        Ok(dropped.map_or(self.start_offset, |(_, end)| *end))
    }

    /// Trims the records and the older snapshots that this one replaces, at most through `limit`. A table
    /// needs its [`History`](history::History) instead.
    async fn trim_replaced(&self, handle: &SessionHandle, limit: Version) -> Result<(), Error> {
        let Some((first_chunk, _)) = self.chunks.first() else { return Ok(()) };
        handle.trim_up_to(self.store, first_chunk.minus_saturating(1).min(limit)).await?;
        handle.trim_up_to(self.stream, self.through.min(limit)).await
    }
}

/// Reads a snapshot, then its stream through a version.
struct Scan<'a> {
    handle: &'a SessionHandle,
    snapshot: &'a Snapshot,
    reader: Reader,
    position: ScanPosition,
    through: Version,
}

/// What a [`Scan`] has returned. The default is its start.
#[derive(Clone, Copy, Debug, Default)]
struct ScanPosition {
    /// In the snapshot.
    offset: Offset,
    /// In the stream.
    version: Version,
    next_offset: Offset,
}

impl<'a> Scan<'a> {
    async fn new(
        handle: &'a SessionHandle,
        snapshot: &'a Snapshot,
        through: Version,
    ) -> Result<Self, Error> {
        Self::resume(handle, (snapshot.stream, snapshot), ScanPosition::default(), through).await
    }

    /// The default snapshot names no stream.
    async fn resume(
        handle: &'a SessionHandle,
        (stream, snapshot): (StreamId, &'a Snapshot),
        mut position: ScanPosition,
        through: Version,
    ) -> Result<Self, Error> {
        position.version = position.version.max(snapshot.through);
        position.next_offset = position.next_offset.max(snapshot.end_offset);
        let from = PullFrom::after(vec![stream], position.version);
        let reader = handle.reader(from.expect(stream, position.next_offset)).await?;
        Ok(Self { handle, snapshot, reader, position, through })
    }

    async fn next(&mut self) -> Result<Option<Vec<RecordRun>>, Error> {
        let runs = self.snapshot.read(self.handle, self.position.offset).await?;
        if let Some(last) = runs.last() {
            self.position.offset = last.end_offset();
            return Ok(Some(runs));
        }
        if self.position.version >= self.through {
            return Ok(None);
        }
        let pulled = self.reader.next(self.through).await?;
        self.position.version = pulled.through.min(self.through);
        let batches = pulled.batches.iter().filter(|batch| batch.version <= self.through);
        let runs = Vec::from_iter(batches.flat_map(|batch| batch.runs()));
        self.position.next_offset =
            runs.last().map_or(self.position.next_offset, RecordRun::end_offset);
        Ok(Some(runs))
    }
}

/// Each stream's newest snapshot, or an empty one unless that is complete, and their highest version.
async fn latest_complete(
    handle: &SessionHandle,
    streams: &[StreamId],
) -> Result<(Vec<Snapshot>, Version), Error> {
    let mut snapshots = Vec::new();
    for stream in streams.iter().copied() {
        let snapshot = Snapshot::latest(handle, stream).await?;
        let complete = snapshot.filter(Snapshot::is_complete);
        snapshots.push(complete.unwrap_or_else(|| Snapshot { stream, ..Snapshot::default() }));
    }
    let through = snapshots.iter().map(|snapshot| snapshot.through).max().unwrap_or_default();
    Ok((snapshots, through))
}

/// The stream's state at a new read version.
async fn describe(
    handle: &SessionHandle,
    stream: StreamId,
) -> Result<(StreamState, Version), Error> {
    let version = handle.read_version().await?;
    Ok((handle.describe_at(vec![stream], version).await?[0], version))
}

async fn read_stored(
    handle: &SessionHandle,
    stream: StreamId,
    store: StreamId,
    version: Version,
) -> Result<Stored, Error> {
    let runs = handle.runs_at(store, version).await?;
    Stored::from_run(stream, runs.first().ok_or_else(|| format::corrupt(stream))?)
}

async fn restarting<T, F: Future<Output = Result<T, Error>>>(
    read: impl Fn() -> F,
) -> Result<T, Error> {
    for _ in 0..RESTARTS_MAX {
        match read().await {
            Err(error) if error.code() == Code::Trimmed => {}
            result => return result,
        }
    }
    read().await
}
