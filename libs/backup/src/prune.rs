//! Replaces the oldest backups with a base: what a full backup at the last of them would have copied.
//!
//! The base is read back before its manifest commits it, and nothing is deleted before that. Readers take the
//! highest base, so a prune that finishes late does no harm.

use std::num::NonZeroU64;

use bytes::Bytes;
use common::Version;

use crate::manifest::{BASE_DATA, DATA, LATEST_FORMAT, MANIFESTS, random_attempt};
use crate::replay::Replay;
use crate::store::Creation;
use crate::upload::Uploader;
use crate::{Batch, Chain, ErrorKind, Gap, Manifest, Result, Store, chain};

/// The result of [`prune`].
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct Pruned {
    /// The backup that the chain now starts with.
    pub oldest: Manifest,
    /// Backups that can no longer be restored.
    pub removed_count: u64,
    /// By how much the data objects have shrunk.
    pub freed_bytes: u64,
}

/// Keeps the newest backups, and of the older ones the records that these still need.
///
/// # Errors
/// See [`ErrorKind`]. The backups to keep stay restorable, and another call finishes the work.
pub async fn prune(store: &Store, keep: NonZeroU64) -> Result<Pruned> {
    // Nothing is written to a location that has no backup.
    Chain::open(store).await?;
    let mut chain = Chain::open_for_writing(store).await?;
    let (first, last) = chain.numbers.clone().into_inner();
    let number = last.saturating_sub(keep.get() - 1).max(first);
    let (mut oldest, mut hash, mut bytes) = (Manifest::default(), String::new(), 0);
    // To the end: while a newer manifest is missing or damaged, older backups may be needed.
    while let Some(manifest) = chain.next().await? {
        if manifest.number <= number {
            bytes = manifest.bytes().saturating_add(bytes);
            (oldest, hash) = (manifest, chain.hash.clone());
        }
    }
    if number > first {
        oldest = write_base(store, chain.restart(), empty_base(oldest, hash)).await?;
    }
    if oldest.is_base() {
        let replaced = replaced_folders(store, &oldest).await?;
        // A copy of a target may have the old backups, and only a part of their base.
        if number == first && !replaced.is_empty() {
            verify(store, &oldest).await?;
        }
        // The manifest with the base's number stays, so that no slow backup can take that number.
        store
            .delete_in(MANIFESTS, |name| Manifest::number_of(name).is_none_or(|of| of >= number))
            .await?;
        for folder in replaced {
            store.delete_in(&folder, |_| false).await?;
        }
    }
    Ok(Pruned {
        removed_count: number - first,
        freed_bytes: bytes.saturating_sub(oldest.bytes()),
        oldest,
    })
}

fn empty_base(last: Manifest, hash: String) -> Manifest {
    let trimmed = last.streams.iter().filter(|(_, stream)| stream.first_offset > 0);
    let gaps = trimmed.map(|(id, stream)| Gap {
        stream: *id,
        after: 0,
        through: stream.trimmed_through,
        start_offset: 0,
        end_offset: stream.first_offset,
    });
    Manifest {
        format: LATEST_FORMAT,
        previous: String::new(),
        replaces: Some(hash),
        attempt: random_attempt(),
        after: 0,
        records: 0,
        gaps: gaps.collect(),
        objects: Vec::new(),
        ..last
    }
}

async fn write_base(store: &Store, mut chain: Chain, mut base: Manifest) -> Result<Manifest> {
    store.protect(BASE_DATA)?;
    let mut uploader = Uploader::new(store, &base);
    let filled = fill(store, &mut chain, &mut uploader, &mut base).await;
    uploader.abandon().await;
    let error = match chain.conflict_if_pruned(filled).await {
        Ok(()) if chain::create(store, &base).await? == Creation::Created => return Ok(base),
        Ok(()) => ErrorKind::Conflict
            .with(format!("a concurrent prune has written {}", store.locate(&base.own_name()))),
        Err(error) => error,
    };
    // The next prune deletes whatever remains.
    let _ = store.without_retries().delete_in(&base.folder(), |_| false).await;
    Err(error)
}

/// Copies the blocks that are not trimmed at the base's version, and verifies the copy.
async fn fill(
    store: &Store,
    chain: &mut Chain,
    uploader: &mut Uploader,
    base: &mut Manifest,
) -> Result<()> {
    let mut replay = Replay::new(store, Version::MAX);
    while let Some(manifest) = chain.next().await?.filter(|of| of.number <= base.number) {
        for gap in &manifest.gaps {
            narrow_gap(&mut base.gaps, gap.stream, gap.end_offset, gap.through);
        }
        replay.begin(manifest);
        while let Some(batches) = replay.next().await? {
            for mut batch in batches {
                drop_trimmed(&mut batch, base);
                if !batch.blocks.is_empty() {
                    uploader.push(batch).await?;
                }
            }
        }
    }
    base.objects = uploader.finish().await?;
    verify(store, base).await
}

/// Also updates the base's gaps and record count.
fn drop_trimmed(batch: &mut Batch, base: &mut Manifest) {
    for (entry, _) in &batch.blocks {
        let end = entry.base_offset.0 + u64::from(entry.record_count);
        narrow_gap(&mut base.gaps, entry.stream.0, end, batch.version.0);
    }
    let trimmed_through = |id| base.streams.get(&id).map_or(0, |of| of.trimmed_through);
    batch.blocks.retain(|(entry, _)| batch.version.0 > trimmed_through(entry.stream.0));
    for (entry, body) in &mut batch.blocks {
        // A slice would keep its whole object in memory.
        *body = Bytes::copy_from_slice(body);
        if !entry.stream.is_system() {
            base.records += u64::from(entry.record_count);
        }
    }
}

/// The record before `end_offset` has at most this version, so a reader from there has missed nothing.
fn narrow_gap(gaps: &mut [Gap], stream: u64, end_offset: u64, through: u64) {
    if let Ok(index) =
        gaps.binary_search_by_key(&(stream, end_offset), |gap| (gap.stream, gap.end_offset))
    {
        gaps[index].through = gaps[index].through.min(through);
    }
}

async fn verify(store: &Store, base: &Manifest) -> Result<()> {
    let mut replay = Replay::new(store, Version::MAX);
    replay.begin(base.clone());
    while replay.next().await?.is_some() {}
    Ok(())
}

async fn replaced_folders(store: &Store, base: &Manifest) -> Result<Vec<String>> {
    let mut folders = [store.folders(DATA).await?, store.folders(BASE_DATA).await?].concat();
    folders.retain(|folder| {
        *folder != base.folder()
            && Manifest::number_of_folder(folder).is_some_and(|number| number <= base.number)
    });
    Ok(folders)
}
