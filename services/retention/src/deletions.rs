//! Finds the deleted streams that the next purge must look at, by reading the catalog stream.
//!
//! It keeps no list of them. After it has read the whole catalog once, it finds each new deletion at once.
//! The earlier ones are swept in turn, because a write that was admitted before a deletion can commit after
//! the purge.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use anyhow::Result;
use client::PullFrom;
use common::catalog::{Entry, snapshot_owner};
use common::internal::{Selector, is_dropped};
use common::{StreamId, Version};

use crate::context::Context;

/// Of the catalog in one pass: for new deletions, and for the sweep.
const NEW_BYTES_MAX: u64 = 16 << 20;
const SWEPT_BYTES_MAX: u64 = 128 << 10;
/// A pull would wait for an unreachable log server for ever.
const READ_TIMEOUT: Duration = Duration::from_secs(5);

#[derive(Default)]
pub(crate) struct Deletions {
    /// New deletions were read through here.
    through: Version,
    swept_through: Version,
    /// No deletion lies at or below it, so each sweep begins there.
    first_after: Version,
}

/// The deleted streams that are not known to be purged.
#[derive(Default)]
pub(crate) struct Unpurged {
    pub(crate) streams: BTreeSet<StreamId>,
    /// The [dropped](crate::dropped) tables among them.
    pub(crate) dropped: BTreeMap<StreamId, Dropped>,
}

#[derive(Clone, Copy)]
pub(crate) struct Dropped {
    pub(crate) deletion: Version,
    /// Its snapshot stream, which the same transaction has deleted.
    pub(crate) store: Option<StreamId>,
}

impl Unpurged {
    /// The dropped tables and their snapshot streams.
    pub(crate) fn of_dropped(&self) -> BTreeSet<StreamId> {
        self.dropped.iter().flat_map(|(id, of)| of.store.into_iter().chain([*id])).collect()
    }

    pub(crate) fn remove(&mut self, stream: StreamId) {
        self.streams.remove(&stream);
        self.dropped.remove(&stream);
    }

    fn extend(&mut self, other: Self) {
        self.streams.extend(other.streams);
        self.dropped.extend(other.dropped);
    }
}

impl Deletions {
    /// Adds them to `found`, which has each of them before it is skipped for good.
    pub(crate) async fn find(&mut self, cx: Context<'_>, found: &mut Unpurged) -> Result<()> {
        let latest = cx.session.read_version().await?;
        // The log may have been rolled back.
        if self.through > latest {
            *self = Self::default();
        }
        let after = self.through;
        let (through, new) = read(cx, (after, latest), NEW_BYTES_MAX).await?;
        found.extend(new);
        self.through = through;
        let (swept_through, swept) = read(cx, (self.swept_through, after), SWEPT_BYTES_MAX).await?;
        if swept.streams.is_empty() && self.swept_through == self.first_after {
            self.first_after = swept_through;
        }
        self.swept_through = if swept_through >= after { self.first_after } else { swept_through };
        found.extend(swept);
        Ok(())
    }
}

/// The deletions after a version, and the version through which they are complete: at least `end`, unless
/// that takes more than `bytes_max`.
async fn read(
    cx: Context<'_>,
    (mut after, end): (Version, Version),
    bytes_max: u64,
) -> Result<(Version, Unpurged)> {
    let (session, mut bytes) = (cx.session, 0);
    let (mut deleted, mut reused) = (Unpurged::default(), Vec::new());
    let from = PullFrom::after(vec![StreamId::CATALOG], after).bytes_max(bytes_max.min(1 << 20));
    let mut reader = session.reader(from).await?;
    while after < end && bytes < bytes_max / 2 {
        let pulled = cx.timeout(READ_TIMEOUT, reader.next(end)).await??;
        for run in pulled.batches.iter().flat_map(|batch| batch.runs()) {
            bytes += run.encoded.len() as u64;
            for record in run.records() {
                let record = record?.1.share(&run.encoded);
                let entry = Entry::from_record(&record)?;
                deleted.streams.extend(entry.is_deletion().then_some(entry.stream));
                if entry.is_deletion() && is_dropped(&record) {
                    let table = Dropped { deletion: run.position.version, store: None };
                    deleted.dropped.insert(entry.stream, table);
                }
                let owner = snapshot_owner(&entry.key).filter(|_| entry.is_deletion());
                if let Some(table) = owner.and_then(|id| deleted.dropped.get_mut(&id)) {
                    table.store.get_or_insert(entry.stream);
                }
                reused.extend(
                    entry.reused_name().map(|name| (name.to_owned(), run.position.version)),
                );
            }
        }
        after = pulled.through;
    }
    // A salvage may have lost the deletion of a name's earlier stream.
    if !reused.is_empty() {
        let last_fork = session.look_up(Vec::new()).await?.forks().last().map(|fork| fork.version);
        for (name, version) in reused.into_iter().filter(|(_, version)| Some(*version) < last_fork)
        {
            let selector = Selector::DeletedAfter(name.clone(), version.minus_saturating(1));
            let catalog = session.look_up(vec![selector]).await?;
            deleted.streams.extend(
                catalog.deleted_with_prefix(&name).filter(|of| of.0 == name).map(|of| of.1),
            );
        }
    }
    Ok((after, deleted))
}
