//! A table's older snapshots, which give its rows at every version from its floor on (I45).
//!
//! ```text
//! orders            [trimmed      ]....cursor..........|.........
//! __snapshot/<id>   [trimmed][snapshot]       [snapshot]
//! ```
//!
//! So the floor rises only to the end of a snapshot, and together with the floor of the snapshots.

use common::internal::{LedgerReplica, LedgerScope};
use common::retention::Change;
use common::{Code, LogBug, StreamId, Version};

use super::format::{self, Stored};
use super::{Snapshot, read_stored};
use crate::handle::SessionHandle;
use crate::{Error, PullFrom, Transaction};

/// A consumer may create a cursor between two attempts.
const TRIM_ATTEMPTS_MAX: u32 = 4;

/// What the trims of one table have learned, so that most passes need no request.
#[derive(Debug, Default)]
pub(super) struct History {
    /// The first chunk of the snapshot before which nothing is left to trim.
    oldest: Option<Version>,
    /// The end of the snapshot after that one, if it is known.
    next_end: Version,
    /// A cursor retains a snapshot that is due, so a further one would free nothing.
    pub(super) is_held: bool,
}

impl Snapshot {
    /// The newest snapshot of `stream` that ends at or before `version`, unless that is trimmed.
    ///
    /// # Errors
    /// As [`Snapshot::latest`].
    #[doc(hidden)]
    pub async fn at(
        handle: &SessionHandle,
        stream: StreamId,
        version: Version,
    ) -> Result<Option<Self>, Error> {
        match Self::latest(handle, stream).await? {
            Some(latest) => Ok(latest.search(handle, version).await?.0),
            None => Ok(None),
        }
    }

    /// Like [`Snapshot::at`], among this one and the earlier ones. Also returns the end of the next, or zero.
    /// It bisects, because a cursor may lag by thousands of snapshots.
    pub(super) async fn search(
        self,
        handle: &SessionHandle,
        version: Version,
    ) -> Result<(Option<Self>, Version), Error> {
        if self.through <= version {
            return Ok((Some(self), Version::ZERO));
        }
        // The snapshot in force at `low` ends by `version`, and `later` does not.
        let (mut low, mut later) = (version, self);
        loop {
            match later.in_force_after(handle, later.before_chunks()).await? {
                Some(previous) if previous.through > version => later = previous,
                previous => return Ok((previous, later.through)),
            }
            let middle = Version(low.0.midpoint(later.before_chunks().0));
            if middle < later.before_chunks() {
                match later.in_force_after(handle, middle).await? {
                    Some(found) if found.through > version => later = found,
                    _ => low = middle,
                }
            }
        }
    }

    /// The snapshot in force at the next record after a version before this one's chunks, unless trimmed.
    async fn in_force_after(
        &self,
        handle: &SessionHandle,
        after: Version,
    ) -> Result<Option<Self>, Error> {
        let Self { stream, store, .. } = *self;
        let read = async {
            let mut reader =
                handle.reader(PullFrom::after(vec![store], after).bytes_max(1)).await?;
            let pulled = reader.next(self.before_chunks().plus(1)).await?;
            let run = pulled.batches.iter().flat_map(|batch| batch.runs()).next();
            let run = run.ok_or_else(|| format::corrupt(stream))?;
            let stored = match Stored::from_run(stream, &run)? {
                Stored::Chunk { manifest: Version::ZERO, .. } => return Ok(None),
                Stored::Chunk { manifest, .. } => {
                    read_stored(handle, stream, store, manifest).await?
                }
                manifest => manifest,
            };
            match stored {
                Stored::Manifest(found) if found.before_chunks() < self.before_chunks() => {
                    Ok(Some(Self { store, ..found }))
                }
                _ => Err(format::corrupt(stream)),
            }
        };
        match read.await {
            Err(error) if error.code() == Code::Trimmed => Ok(None),
            found => found,
        }
    }

    fn before_chunks(&self) -> Version {
        self.chunks.first().map_or(Version::ZERO, |(first, _)| first.minus_saturating(1))
    }
}

impl History {
    /// Trims a table to its newest snapshot that neither `limit` nor a cursor precedes.
    pub(super) async fn trim(
        &mut self,
        handle: &SessionHandle,
        latest: &Snapshot,
        limit: Version,
    ) -> Result<(), Error> {
        let is_trimmed = latest.chunks.first().is_none_or(|(first, _)| self.oldest == Some(*first));
        if is_trimmed || limit < self.next_end {
            return Ok(());
        }
        let has_bug = handle.with(|_, cx| cx.knobs.plants.is_active_in_log(LogBug::RowsUnretained));
        // After a salvage, the rows may be lost at any version.
        if !latest.is_complete() || has_bug.await? {
            let floor = handle.retention(latest.stream).await?.floor;
            let is_due = latest.through.min(limit) > floor;
            return if is_due { latest.trim_replaced(handle, limit).await } else { Ok(()) };
        }
        for _ in 1..TRIM_ATTEMPTS_MAX {
            match self.try_trim(handle, latest, limit).await {
                Err(error) if matches!(error.code(), Code::Conflict | Code::TooOld) => {}
                result => return result,
            }
        }
        self.try_trim(handle, latest, limit).await
    }

    async fn try_trim(
        &mut self,
        handle: &SessionHandle,
        latest: &Snapshot,
        limit: Version,
    ) -> Result<(), Error> {
        let streams = [latest.stream, latest.store];
        // No record lies between a cursor's stored position and the one that it inherits.
        let read = move |ledger: &LedgerReplica| streams.map(|id| ledger.stored(id));
        let (read_version, [table, store]) =
            handle.ledger_of(LedgerScope::streams(streams), read).await?;
        let allowed = table.allowed(Some(limit));
        self.is_held = allowed < self.next_end;
        if self.is_held {
            return Ok(());
        }
        let (found, next_end) = latest.clone().search(handle, allowed).await?;
        if let Some(snapshot) = found {
            let before = snapshot.before_chunks();
            let floors =
                [(store.floor, store.allowed(Some(before))), (table.floor, snapshot.through)];
            let raised = [latest.store, latest.stream].into_iter().zip(floors);
            let raised =
                raised.filter_map(|(stream, (old, new))| (new > old).then_some((stream, new)));
            raise_floors(handle, &Vec::from_iter(raised), read_version).await?;
            self.oldest = (floors[0].1 >= before).then_some(before.plus(1));
        }
        self.next_end = next_end;
        self.is_held = (Version(1)..=limit).contains(&next_end);
        Ok(())
    }
}

/// In one commit, which conflicts with any cursor that was created after `read_version` (I13).
async fn raise_floors(
    handle: &SessionHandle,
    floors: &[(StreamId, Version)],
    read_version: Version,
) -> Result<(), Error> {
    if floors.is_empty() {
        return Ok(());
    }
    let mut transaction = Transaction::new();
    transaction.read_version(read_version);
    for (stream, floor) in floors {
        transaction
            .record(StreamId::RETENTION, &Change::floor(*stream, *floor).to_managed_record());
    }
    handle.commit(transaction).await?;
    for (stream, floor) in floors {
        handle.trim_up_to(*stream, *floor).await?;
    }
    Ok(())
}
