//! An operator's commands on an archive. They need no cluster, and one may be running.

use std::rc::Rc;

use common::archive::ArchiveId;
use common::{Version, WallTime};

use crate::format::home::Home;
use crate::format::index::Span;
use crate::format::manifest::Manifest;
use crate::format::object::ObjectRow;
use crate::index::{Index, Query};
use crate::location::Location;
use crate::read::{Checked, Ranges};
use crate::snapshot::Snapshot;
use crate::write::{Writer, rewrite};
use crate::{ErrorKind, Hold, Reader, Result, Runtime, Settings, hold};

/// How often a command races with the archiver for the next manifest.
const ATTEMPTS_MAX: usize = 32;
/// The spans that are in memory while an index is copied.
const COPIED_SPANS_MAX: usize = 4096;

/// Ends archiving in `old`, and creates an archive in `new` that refers to its objects. The cluster copies
/// them while it serves. It can be repeated after a failure.
pub async fn move_archive(old: &Reader, new: &Reader, runtime: &Rc<dyn Runtime>) -> Result<()> {
    let writer = empty_location(new, runtime).await?;
    let moved_to = new.bucket().location();
    let earlier = existing(old).await?;
    // Two successors would both look like the cluster's archive.
    if !earlier.manifest.moved_to.is_empty()
        && let Ok(successor) = old.bucket().open(&earlier.manifest.moved_to)
        && Reader::new(successor, 0).newest_number().await? > 0
    {
        old.check_not_moved(&earlier.manifest)?;
    }
    check_movable(old, &earlier, runtime.wall()).await?;
    let mut next = amend(old, runtime, |manifest| manifest.moved_to.clone_from(&moved_to)).await?;
    next.manifest.ancestors = next.manifest.lineage();
    next.manifest.archive = ArchiveId::new(runtime.random());
    create_successor(old, writer, &next, &Ranges::default()).await
}

/// Creates an empty archive in `new`, for a cluster that has evicted to `old` but cannot continue it. The
/// cluster archives its whole history there, and reads from `old` until then.
pub async fn fork_archive(old: &Reader, new: &Reader, runtime: &Rc<dyn Runtime>) -> Result<Hold> {
    let source = existing(old).await?;
    let mut writer = empty_location(new, runtime).await?;
    let hold = Hold::create(old, &**runtime).await;
    let manifest = Manifest {
        ancestors: source.manifest.lineage(),
        // They are held too.
        origins: source.manifest.origins.clone(),
        source: old.bucket().location(),
        ..Manifest::first(hold.archive, runtime.wall())
    };
    writer.commit(Snapshot { manifest, ..Snapshot::default() }).await?;
    Ok(hold)
}

/// Makes the cluster that has this data directory the only owner, unless a `cluster fork` lies between it
/// and the previous one.
pub async fn transfer_archive(
    reader: &Reader,
    runtime: &Rc<dyn Runtime>,
    directory: u64,
) -> Result<()> {
    let transfer = |manifest: &mut Manifest| {
        let fork = manifest.owner_fork().unwrap_or(0);
        manifest.owners = vec![Home { directory, address: 0, fork }];
    };
    amend(reader, runtime, transfer).await.map(drop)
}

/// Reads every object through the newest manifest's version, reports each span, and returns that version.
pub async fn verify_archive(reader: &Reader, mut report: impl FnMut(Checked)) -> Result<Version> {
    let end = existing(reader).await?.manifest.version;
    let mut position = Version::ZERO;
    loop {
        let results = reader.check_several(position, end).await?;
        let Some(last) = results.last() else { return Ok(end) };
        position = last.through;
        results.into_iter().for_each(&mut report);
    }
}

/// The other locations that have blocks of the archive, according to the newest manifest that was read.
#[must_use]
pub fn needed_locations(reader: &Reader) -> Vec<String> {
    let Snapshot { manifest, index, .. } = &*reader.snapshot();
    let origins = manifest.origins.iter().filter(|_| index.summary().bytes_to_copy > 0);
    origins.chain([&manifest.source]).filter(|location| !location.is_empty()).cloned().collect()
}

/// Commits `snapshot` as the first manifest of a new archive, which refers to the objects of `old`. Objects
/// with blocks in `abandoned` or above its version are rewritten: other records will get those offsets.
pub(crate) async fn create_successor(
    old: &Reader,
    mut writer: Writer,
    snapshot: &Snapshot,
    abandoned: &Ranges,
) -> Result<()> {
    let mut next = Snapshot { index: Index::default(), ..snapshot.clone() };
    next.streams.mark_changed();
    next.gaps.mark_changed();
    next.manifest.moved_to.clear();
    next.manifest.consistent = 0;
    next.manifest.origins.push(old.bucket().location());
    let old_origin = next.manifest.origins.len() as u32;
    let mut query = Query::oldest(COPIED_SPANS_MAX, Version::ZERO, snapshot.manifest.version);
    while let spans @ [.., last] = &snapshot.index.find(old, query, &|_| true).await?[..] {
        for span in spans {
            let mut objects = Vec::new();
            for row in span.objects.iter().filter(|row| row.scope.after < query.through) {
                if row.scope.through > query.through || abandoned.overlap(&row.scope) {
                    objects.extend(
                        rewrite(old, &writer, snapshot, &[row], Settings::default().object_bytes)
                            .await?,
                    );
                } else {
                    let origin = if row.origin == 0 { old_origin } else { row.origin };
                    objects.push(ObjectRow { origin, ..row.clone() });
                }
            }
            if let Some(span) = Span::new(span.level, objects) {
                next.index.push(&writer.reader, span).await?;
            }
        }
        writer.store_children(&mut next.index).await?;
        query.after = last.through();
    }
    writer.commit(next).await
}

/// A writer for the first manifest.
pub(crate) async fn empty_location(reader: &Reader, runtime: &Rc<dyn Runtime>) -> Result<Writer> {
    check_empty(reader).await?;
    Writer::new(reader, runtime, Rc::default()).await
}

pub(crate) async fn check_empty(reader: &Reader) -> Result<()> {
    if reader.newest_number().await? > 0 {
        let what = format!(
            "{} has an archive; the new one needs an empty location",
            reader.bucket().location()
        );
        return Err(ErrorKind::Location.with(what));
    }
    Ok(())
}

/// Finds what would fail a move after archiving has ended, or the deletion of the old location.
async fn check_movable(old: &Reader, snapshot: &Snapshot, now: WallTime) -> Result<()> {
    let location = old.bucket().location();
    if let Some(hold) = hold::list(old, now).await?.first() {
        let what =
            format!("{location}/{hold} says that a restore or another cluster needs this location");
        return Err(ErrorKind::Location.with(what));
    }
    if let Some(source) = Location(old).sources().first() {
        return Err(
            ErrorKind::Location.with(format!("{location} has not yet copied all of {source}"))
        );
    }
    let mut position = Version::ZERO;
    while let Some(span) = snapshot.index.next(old, position).await? {
        position = span.through();
    }
    Ok(())
}

/// Commits a manifest of its own term, which fences the archiver.
async fn amend(
    reader: &Reader,
    runtime: &Rc<dyn Runtime>,
    change: impl Fn(&mut Manifest),
) -> Result<Snapshot> {
    for _ in 0..ATTEMPTS_MAX {
        let snapshot = existing(reader).await?;
        let mut next = Snapshot::clone(&snapshot);
        change(&mut next.manifest);
        let mut writer = Writer::new(reader, runtime, snapshot).await?;
        match writer.commit(next).await {
            Err(error) if error.kind == ErrorKind::Fenced => {}
            committed => return committed.map(|()| Snapshot::clone(&writer.snapshot())),
        }
    }
    Err(ErrorKind::Fenced
        .with(format!("the archiver committed first {ATTEMPTS_MAX} times; repeat the command")))
}

async fn existing(reader: &Reader) -> Result<Rc<Snapshot>> {
    let snapshot = reader.listed_snapshot().await?;
    if snapshot.manifest.number == 0 {
        return Err(reader.not_found());
    }
    Ok(snapshot)
}
