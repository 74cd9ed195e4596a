//! A table's older snapshots, which give its rows at every version from its floor on (I45).
//!
//! ```text
//! orders            [trimmed      ]....cursor..........|.........
//! __snapshot/<id>   [trimmed][snapshot]       [snapshot]
//! ```
//!
//! So the floor rises only to the end of a snapshot, and together with the floor of the snapshots.

use std::collections::BTreeMap;

use common::internal::{LedgerReplica, LedgerScope};
use common::retention::Change;
use common::{Code, LogBug, StreamId, Version};

use super::format::{self, Stored};
use super::{Snapshot, read_stored};
use crate::handle::SessionHandle;
use crate::{Error, Transaction};

/// A consumer may create a cursor between two attempts.
const TRIM_ATTEMPTS_MAX: u32 = 4;

/// The known snapshots of one table.
#[derive(Debug, Default)]
pub(super) struct History {
    /// The version before each one's chunks, by its end.
    starts: BTreeMap<Version, Version>,
    /// `starts` has the snapshot for each version from this one on, up to its last.
    known_from: Option<Version>,
    /// The first chunk of the snapshot before which nothing is left to trim.
    oldest: Option<Version>,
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
        let mut found = Self::latest(handle, stream).await?;
        while let Some(later) = found.take_if(|of| of.through > version) {
            found = later.previous(handle).await?;
        }
        Ok(found)
    }

    /// The one that it has replaced, unless that is trimmed.
    async fn previous(&self, handle: &SessionHandle) -> Result<Option<Self>, Error> {
        let Self { stream, store, .. } = *self;
        let read = async {
            let Some((first, _)) = self.chunks.first() else { return Ok(None) };
            let manifest = match read_stored(handle, stream, store, *first).await? {
                Stored::Chunk { manifest: Version::ZERO, .. } => return Ok(None),
                Stored::Chunk { manifest, .. } if manifest < *first => manifest,
                _ => return Err(format::corrupt(stream)),
            };
            match read_stored(handle, stream, store, manifest).await? {
                Stored::Manifest(snapshot) => Ok(Some(Self { store, ..snapshot })),
                Stored::Chunk { .. } => Err(format::corrupt(stream)),
            }
        };
        match read.await {
            Err(error) if error.code() == Code::Trimmed => Ok(None),
            found => found,
        }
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
        if latest.chunks.first().is_none_or(|(first, _)| self.oldest == Some(*first)) {
            return Ok(());
        }
        let has_bug = handle.with(|_, cx| cx.knobs.plants.is_active_in_log(LogBug::RowsUnretained));
        // After a salvage, the rows may be lost at any version.
        if !latest.is_complete() || has_bug.await? {
            let floor = handle.retention(latest.stream).await?.floor;
            let is_due = latest.through.min(limit) > floor;
            return if is_due { latest.trim_replaced(handle, limit).await } else { Ok(()) };
        }
        // Most passes come before the next snapshot is old enough.
        self.extend(handle, latest, limit).await?;
        let due = self.starts.range(..=limit).next_back();
        if due.is_none_or(|(_, before)| self.oldest == Some(before.plus(1))) {
            return Ok(());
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
        self.extend(handle, latest, allowed).await?;
        let Some((&through, &before)) = self.starts.range(..=allowed).next_back() else {
            return Ok(());
        };
        let floors = [
            (latest.store, store.floor, store.allowed(Some(before))),
            (latest.stream, table.floor, through),
        ];
        let mut transaction = Transaction::new();
        for (stream, _, floor) in floors.iter().filter(|(_, old, new)| new > old) {
            let record = Change::floor(*stream, *floor).to_managed_record();
            transaction.record(StreamId::RETENTION, &record);
        }
        if !transaction.is_empty() {
            transaction.read_version(read_version);
            handle.commit(transaction).await?;
            for (stream, _, floor) in floors {
                handle.trim_up_to(stream, floor).await?;
            }
        }
        self.starts = self.starts.split_off(&through);
        self.oldest = (floors[0].2 >= before).then_some(before.plus(1));
        Ok(())
    }

    /// Adds the snapshots from `latest` back to one that ends by `version`, or to the oldest.
    async fn extend(
        &mut self,
        handle: &SessionHandle,
        latest: &Snapshot,
        version: Version,
    ) -> Result<(), Error> {
        let is_covered = self.known_from.is_some_and(|from| from <= version);
        let (mut found, mut snapshot) = (Vec::new(), latest.clone());
        let known_from = loop {
            let Some((_, before)) = snapshot.position() else { break Some(Version::ZERO) };
            if is_covered && self.starts.get(&snapshot.through) >= Some(&before) {
                break self.known_from;
            }
            found.push((snapshot.through, before));
            if snapshot.through <= version {
                break Some(snapshot.through);
            }
            match snapshot.previous(handle).await? {
                Some(previous) => snapshot = previous,
                None => break Some(Version::ZERO),
            }
        };
        self.starts.extend(found.into_iter().rev());
        self.known_from = known_from;
        Ok(())
    }
}
