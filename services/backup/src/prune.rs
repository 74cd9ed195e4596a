//! Replaces the oldest backups with a base: what a full backup at the last of them would have copied.
//!
//! The base is read back before its manifest commits it, and nothing is deleted before that. Readers take the
//! highest base, so a prune that finishes late does no harm.

use std::num::NonZeroU64;

use bytes::Bytes;
use common::Version;

use crate::manifest::{BASE_DATA, BASE_FORMAT, DATA, MANIFESTS};
use crate::replay::Replay;
use crate::shell::Creation;
use crate::upload::Uploader;
use crate::{Batch, Chain, ErrorKind, Gap, Manifest, Result, Target, chain};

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
pub async fn prune(target: &Target, keep: NonZeroU64) -> Result<Pruned> {
    // Nothing is written to a location that has no backup.
    Chain::open_for_reading(target).await?;
    let mut chain = Chain::open_for_writing(target).await?;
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
        oldest =
            write_base(target, chain.restart(), empty_base(oldest, hash, target.random_attempt()))
                .await?;
    }
    if oldest.is_base() {
        let replaced = replaced_folders(target, &oldest).await?;
        // A copy of a target may have the old backups, and only a part of their base.
        if number == first && !replaced.is_empty() {
            verify(target, &oldest).await?;
        }
        // The manifest with the base's number stays, so that no slow backup can take that number.
        target
            .delete_in(MANIFESTS, &|name| Manifest::number_of(name).is_none_or(|of| of >= number))
            .await?;
        for folder in replaced {
            target.delete_in(&folder, &|_| false).await?;
        }
    }
    Ok(Pruned {
        removed_count: number - first,
        freed_bytes: bytes.saturating_sub(oldest.bytes()),
        oldest,
    })
}

fn empty_base(last: Manifest, hash: String, attempt: u64) -> Manifest {
    let trimmed = last.streams.iter().filter(|(_, stream)| stream.first_offset > 0);
    let gaps = trimmed.map(|(id, stream)| Gap {
        stream: *id,
        after: 0,
        through: stream.trimmed_through,
        start_offset: 0,
        end_offset: stream.first_offset,
    });
    Manifest {
        format: BASE_FORMAT,
        previous: String::new(),
        replaces: Some(hash),
        attempt,
        after: 0,
        records: 0,
        gaps: gaps.collect(),
        objects: Vec::new(),
        ..last
    }
}

async fn write_base(target: &Target, mut chain: Chain, mut base: Manifest) -> Result<Manifest> {
    target.protect(BASE_DATA)?;
    let mut uploader = Uploader::new(target, &base);
    let filled = fill(target, &mut chain, &mut uploader, &mut base).await;
    uploader.abandon().await;
    let error = match chain.conflict_if_pruned(filled).await {
        Ok(()) if chain::create(target, &base).await? == Creation::Created => return Ok(base),
        Ok(()) => ErrorKind::Conflict
            .with(format!("a concurrent prune has written {}", target.locate(&base.own_name()))),
        Err(error) => error,
    };
    // The next prune deletes whatever remains.
    let _ = target.without_retries().delete_in(&base.folder(), &|_| false).await;
    Err(error)
}

/// Copies the blocks that are not trimmed at the base's version, and verifies the copy.
async fn fill(
    target: &Target,
    chain: &mut Chain,
    uploader: &mut Uploader,
    base: &mut Manifest,
) -> Result<()> {
    let mut replay = Replay::new(target, Version::MAX);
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
    verify(target, base).await
}

/// Also updates the base's format, gaps and record count.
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
        base.require_codec_of(body);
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

async fn verify(target: &Target, base: &Manifest) -> Result<()> {
    let mut replay = Replay::new(target, Version::MAX);
    replay.begin(base.clone());
    while replay.next().await?.is_some() {}
    Ok(())
}

async fn replaced_folders(target: &Target, base: &Manifest) -> Result<Vec<String>> {
    let mut folders = [target.folders(DATA).await?, target.folders(BASE_DATA).await?].concat();
    folders.retain(|folder| {
        *folder != base.folder()
            && Manifest::number_of_folder(folder).is_some_and(|number| number <= base.number)
    });
    Ok(folders)
}
