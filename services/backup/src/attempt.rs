//! One attempt to add a backup: where it starts, its commit, and the objects that are left over.
//!
//! It continues from the progress of an earlier attempt, which may still be running. So each writes only to
//! its own folder, and objects that a progress lists stay until a manifest has their backup's number.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use client::handle::SessionHandle;

use crate::capture::capture;
use crate::manifest::{BASE_DATA, DATA, FORMAT};
use crate::shell::Creation;
use crate::source::Source;
use crate::upload::{PROGRESS, Uploader};
use crate::{Chain, Error, ErrorKind, Manifest, Result, Target, chain};

/// Of the data objects, by name.
type Sizes = BTreeMap<String, u64>;

/// Adds a backup to `target`. `timeout` limits each wait for the cluster.
pub async fn back_up(
    session: &SessionHandle,
    target: &Target,
    timeout: Duration,
) -> Result<Manifest> {
    let mut chain = Chain::open_for_writing(target).await?;
    target.protect(DATA)?;
    let mut sizes = target.list(DATA).await?;
    if *chain.numbers.start() > 1 {
        sizes.append(&mut target.list(BASE_DATA).await?);
    }
    let (next, committed) = continue_chain(target, &mut chain, &sizes).await?;
    match chain.incomplete().await? {
        // A backup starts only after the previous manifest exists. This fails if that manifest is lost.
        Some(number) if number > next.number => {
            drop(Manifest::read(target, &next.own_name()).await?)
        }
        Some(number) => tracing::warn!(
            code = "backup_incomplete",
            "backup {number} has data but no manifest; this backup takes its place"
        ),
        None => {}
    }
    let run = |start| attempt(Source { session, target, timeout }, target, start, &committed);
    if let Some(progress) = find_progress(target, &next, sizes).await? {
        match run(progress).await {
            Err(error) if error.kind() == Some(ErrorKind::Diverged) => tracing::warn!(
                "starting over, because the interrupted backup is of another history"
            ),
            result => return result,
        }
    }
    run(next).await
}

/// Checks that the earlier backups have all their objects. Returns the start of the next manifest, and
/// their folders.
async fn continue_chain(
    target: &Target,
    chain: &mut Chain,
    sizes: &Sizes,
) -> Result<(Manifest, BTreeSet<String>)> {
    let (mut last, mut folders) = (Manifest::default(), BTreeSet::new());
    while let Some(manifest) = chain.next().await? {
        chain.conflict_if_pruned(check_sizes(target, &manifest, sizes)).await?;
        folders.append(&mut manifest.folders());
        last = manifest;
    }
    let next = Manifest {
        format: FORMAT,
        number: last.number + 1,
        previous: chain.hash.clone(),
        attempt: target.random_attempt(),
        after: last.version,
        restores: last.restores,
        streams: last.streams,
        ..Manifest::default()
    };
    Ok((next, folders))
}

/// The furthest intact progress towards `next`, as the start of a new attempt.
async fn find_progress(target: &Target, next: &Manifest, sizes: Sizes) -> Result<Option<Manifest>> {
    let mut best = Manifest::default();
    for name in sizes.keys() {
        let Some((folder, PROGRESS)) = name.rsplit_once('/') else { continue };
        if Manifest::number_of_folder(folder) != Some(next.number) {
            continue;
        }
        let read = Manifest::read(target, name).await;
        match read.and_then(|(found, _)| check_sizes(target, &found, &sizes).map(|()| found)) {
            Ok(found) if found.previous == next.previous && found.position > best.position => {
                best = found
            }
            Ok(_) => {}
            Err(error) if error.kind() == Some(ErrorKind::Store) => return Err(error),
            Err(error) => tracing::warn!("an interrupted backup cannot be continued: {error}"),
        }
    }
    for object in &mut best.objects {
        object.attempt.get_or_insert(best.attempt);
    }
    Ok(best.position.is_some().then(|| Manifest { attempt: target.random_attempt(), ..best }))
}

fn check_sizes(target: &Target, manifest: &Manifest, sizes: &Sizes) -> Result<()> {
    for (index, object) in manifest.objects.iter().enumerate() {
        let name = manifest.object_name(index);
        let size = *sizes.get(&name).ok_or_else(|| Error::missing(&target.locate(&name)))?;
        if size != object.bytes {
            let what = format!("it has {size} bytes instead of {}", object.bytes);
            return Err(Error::damaged(&target.locate(&name), what));
        }
    }
    Ok(())
}

/// `committed` has the folders of the earlier backups.
async fn attempt(
    source: Source<'_>,
    target: &Target,
    start: Manifest,
    committed: &BTreeSet<String>,
) -> Result<Manifest> {
    let (name, folder) = (start.own_name(), start.folder());
    let (mut uploader, cleanup) = (Uploader::new(target, &start), target.without_retries());
    let captured = capture(source, &mut uploader, start).await;
    uploader.abandon().await;
    let conflict = || {
        ErrorKind::Conflict
            .with(format!("a concurrent backup has written {}", target.locate(&name)))
    };
    let error = match captured {
        Ok(manifest) if chain::commit(target, &manifest).await? == Creation::Created => {
            if let Err(error) = delete_abandoned(&cleanup, &manifest, committed).await {
                tracing::warn!("objects of interrupted backups remain: {error}");
            }
            return Ok(manifest);
        }
        Ok(_) => conflict(),
        Err(error) => error,
    };
    let winner = Manifest::read(&cleanup, &name).await.ok();
    if winner.is_some() || !uploader.has_stored_progress {
        let is_used =
            |name: &str| winner.as_ref().is_some_and(|(winner, _)| winner.has_object(name));
        // A later backup or prune deletes whatever remains.
        let _ = cleanup.delete_in(&folder, &is_used).await;
    }
    // The winner deletes this attempt's folder, which can fail an upload.
    Err(if winner.is_some() && error.kind() == Some(ErrorKind::Store) { conflict() } else { error })
}

/// Deletes the objects that no manifest can list any more, because their number is taken.
async fn delete_abandoned(
    target: &Target,
    last: &Manifest,
    committed: &BTreeSet<String>,
) -> Result<()> {
    for folder in target.folders(DATA).await? {
        let is_decided =
            Manifest::number_of_folder(&folder).is_some_and(|number| number <= last.number);
        if is_decided && !committed.contains(&folder) {
            target.delete_in(&folder, &|name| last.has_object(name)).await?;
        }
    }
    Ok(())
}
