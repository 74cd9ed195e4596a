//! Rewrites and deletes objects, in steps that each commit at most one new object.
//!
//! - A *purge* removes trimmed blocks. An object without other blocks is dropped unread.
//! - A *merge* joins small objects, so that a day of a quiet cluster does not cost 1,440 reads.
//! - After a restore, objects are copied from the restored archive.
//!
//! Full objects are not merged by stream: a pull of many streams would then need all of them at once.
//!
//! Nothing happens while the archive is not consistent, because a restore then needs an earlier manifest.

use std::collections::BTreeMap;

use common::{InjectedBugs, LogBug, StreamId, Version, WallTime};

use super::{Settings, Writer};
use crate::format::manifest::{ObjectRow, Position, StreamFilter, StreamRow};
use crate::format::object::{Chunk, ObjectBuilder};
use crate::hold::release_in;
use crate::snapshot::Snapshot;
use crate::{Error, ErrorKind, Reader, Result};

/// The directories that one step of a purge reads.
const DIRECTORIES_MAX: usize = 64;
/// Merges consider the newest objects: this many times `merge_count`, which is enough for four levels.
const MERGE_WINDOW: usize = 4;
/// Objects that nearly fill one together are merged if they are at least this many.
const MERGED_MIN: usize = 4;

#[derive(Debug, Default)]
pub(super) struct Maintenance {
    has_deleted_unlisted: bool,
    /// The manifest at which nothing was left to do, or a step failed. The next commit brings a new attempt.
    idle_at: u64,
    /// Rotates, so that one kind of work which keeps failing does not block the others.
    turn: usize,
    /// Selects the object to copy, so that one which keeps failing does not block the others.
    failed_copies: usize,
    /// How far the purge has come, if it has skipped an unreadable object. The manifest's `purge_after` stays
    /// before that object, so the next purge or term tries it again.
    purged_with_skips: Option<Version>,
}

/// Whether another step is due at once.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Work {
    Done,
    More,
}

impl Maintenance {
    /// Advances the trims of `next` by one stage, if the last purge is complete and old enough.
    pub(super) fn begin_purge_if_due(
        &mut self,
        next: &mut Snapshot,
        settings: &Settings,
        now: WallTime,
        bugs: InjectedBugs,
    ) {
        let manifest = &mut next.manifest;
        let is_due =
            u128::from(now.0.abs_diff(manifest.purged_at.0)) >= settings.purge_interval.as_micros();
        let complete = manifest.purge_after;
        let has_ended = self.purged_with_skips.unwrap_or(complete) == Version::MAX;
        if !is_due || !manifest.is_consistent() || !has_ended {
            return;
        }
        self.purged_with_skips = None;
        (manifest.purged_at, manifest.purge_after, self.has_deleted_unlisted) =
            (now, Version::ZERO, false);
        for mut row in Vec::from_iter(next.streams.iter().copied()) {
            if row.staged.first_offset > row.removed.first_offset {
                row.removed = row.staged;
            }
            if row.trim.noted_at <= next.manifest.version {
                row.staged = row.trim;
            }
            row.purge_after = row.purged.through.min(complete).max(row.purge_after);
            row.purged = row.removed;
            if bugs.is_active_in_log(LogBug::EndOffsetForgotten)
                && row.removed.first_offset == row.end.offset
            {
                row.end = Position::default();
            }
            next.streams.insert(row);
        }
    }

    pub(super) async fn step(&mut self, writer: &mut Writer, settings: &Settings) -> Result<Work> {
        let snapshot = writer.snapshot();
        if !snapshot.manifest.is_consistent() || self.idle_at == snapshot.manifest.number {
            return Ok(Work::Done);
        }
        self.idle_at = snapshot.manifest.number;
        for _ in 0..3 {
            self.turn += 1;
            let work = match self.turn % 3 {
                0 => purge(writer, settings, &snapshot, &mut self.purged_with_skips).await,
                1 => copy_from_origin(writer, settings, &snapshot, &mut self.failed_copies).await,
                _ => merge(writer, settings, &snapshot).await,
            };
            match work {
                Ok(Work::Done) => {}
                Ok(Work::More) => return writer.delete_garbage().await.map(|()| Work::More),
                Err(error) if error.kind == ErrorKind::Missing => {
                    return Err(writer.unless_fenced(error).await);
                }
                Err(error) => return Err(error),
            }
        }
        writer.delete_garbage().await?;
        if !writer.holds.is_empty() {
            self.has_deleted_unlisted = false;
        } else if !self.has_deleted_unlisted {
            writer.delete_unlisted().await?;
            self.has_deleted_unlisted = true;
        }
        Ok(Work::Done)
    }
}

async fn purge(
    writer: &mut Writer,
    settings: &Settings,
    snapshot: &Snapshot,
    with_skips: &mut Option<Version>,
) -> Result<Work> {
    let mut position = with_skips.unwrap_or(snapshot.manifest.purge_after);
    if position == Version::MAX {
        return Ok(Work::Done);
    }
    let mut spans = [(Version::MAX, Version::ZERO); StreamFilter::BITS];
    for row in snapshot.streams.iter().filter(|row| row.purge_after < row.purged.through) {
        let (after, through) = &mut spans[StreamFilter::bit(row.stream)];
        (*after, *through) = (row.purge_after.min(*after), row.purged.through.max(*through));
    }
    let is_affected = |row: &&ObjectRow| {
        let overlaps =
            |(after, through): (Version, Version)| after < row.through && row.after < through;
        (0..StreamFilter::BITS).any(|bit| row.streams.has_bit(bit) && overlaps(spans[bit]))
    };
    let mut affected = snapshot.objects_in(position, Version::MAX).filter(is_affected);
    let (mut next, mut dropped, mut outcome) = (snapshot.clone(), Vec::new(), Ok(Fate::Kept));
    for row in affected.by_ref().take(DIRECTORIES_MAX) {
        position = row.through;
        outcome = purge_object(writer, settings, snapshot, row).await;
        match outcome {
            Ok(Fate::Kept) => {}
            Ok(Fate::Replaced(new)) => {
                dropped.push(*row);
                if new.is_some() {
                    break;
                }
            }
            Err(error) if error.is_transient() => return Err(error),
            // An object that is lost is reported, but must not stop all later purges.
            Err(_) => break,
        }
    }
    if affected.next().is_none() {
        position = Version::MAX;
    }
    let has_skips = with_skips.is_some() || outcome.is_err();
    if !has_skips {
        next.manifest.purge_after = position;
    }
    let new = if let Ok(Fate::Replaced(new)) = outcome { new } else { None };
    let work = replace(writer, next, &dropped, new).await?;
    *with_skips = has_skips.then_some(position);
    outcome.map(|_| work)
}

/// What a purge does with an object.
enum Fate {
    Kept,
    Replaced(Option<ObjectRow>),
}

async fn purge_object(
    writer: &Writer,
    settings: &Settings,
    snapshot: &Snapshot,
    row: &ObjectRow,
) -> Result<Fate> {
    let chunks = writer.reader.object(snapshot, row).directory(|_| true).await?;
    let removed = |chunk: &Chunk| snapshot.stream(chunk.stream).removed.through;
    let bytes = |chunk: &Chunk| chunk.range().end - chunk.range().start;
    let dead_bytes: u64 =
        chunks.iter().filter(|chunk| chunk.end.version <= removed(chunk)).map(bytes).sum();
    let all_bytes: u64 = chunks.iter().map(bytes).sum();
    // Ids and cursors expire from every object. They hold no user data, so they are no reason to write it
    // again.
    let is_urgent = |chunk: &Chunk| ![StreamId::IDS, StreamId::RETENTION].contains(&chunk.stream);
    if dead_bytes == all_bytes {
        Ok(Fate::Replaced(None))
    } else if dead_bytes > all_bytes / 2
        || chunks.iter().any(|of| of.start.version <= removed(of) && is_urgent(of))
    {
        rewrite(&writer.reader, writer, snapshot, &[*row], settings.object_bytes)
            .await
            .map(Fate::Replaced)
    } else {
        Ok(Fate::Kept)
    }
}

async fn copy_from_origin(
    writer: &mut Writer,
    settings: &Settings,
    snapshot: &Snapshot,
    failed_count: &mut usize,
) -> Result<Work> {
    if snapshot.manifest.origins.is_empty() {
        return Ok(Work::Done);
    }
    let mut next = snapshot.clone();
    let Some(row) = snapshot.objects.iter().filter(|row| row.origin > 0).cycle().nth(*failed_count)
    else {
        release_in(&writer.reader, &next.manifest.origins, next.manifest.archive).await;
        next.manifest.origins.clear();
        return replace(writer, next, &[], None).await;
    };
    let new = rewrite(&writer.reader, writer, snapshot, &[*row], settings.object_bytes).await;
    *failed_count += usize::from(new.as_ref().is_err_and(|error| !error.is_transient()));
    replace(writer, next, &[*row], new?).await
}

async fn merge(writer: &mut Writer, settings: &Settings, snapshot: &Snapshot) -> Result<Work> {
    let mut newest = Vec::from_iter(
        snapshot.objects.iter().rev().take(MERGE_WINDOW * settings.merge_count).copied(),
    );
    newest.reverse();
    let Some(rows) = mergeable(&newest, settings) else { return Ok(Work::Done) };
    let new = rewrite(&writer.reader, writer, snapshot, rows, settings.object_bytes).await?;
    replace(
        writer,
        snapshot.clone(),
        rows,
        new.map(|new| ObjectRow { level: new.level + 1, ..new }),
    )
    .await
}

/// The first consecutive objects of one level that are enough, or to which the next one would not fit.
fn mergeable<'a>(rows: &'a [ObjectRow], settings: &Settings) -> Option<&'a [ObjectRow]> {
    (0..rows.len()).map(|start| &rows[start..]).find_map(|rows| {
        let (mut bytes, level) = (0, rows[0].level);
        let alike = rows.iter().take(settings.merge_count).take_while(|row| row.level == level);
        let fits = |row: &&ObjectRow| {
            bytes += row.bytes();
            bytes <= settings.object_bytes
        };
        let count = alike.take_while(fits).count();
        let is_full = bytes > settings.object_bytes && count >= MERGED_MIN;
        (count == settings.merge_count || is_full).then(|| &rows[..count])
    })
}

/// Stores the blocks of consecutive objects as one, without those that are removed or above the snapshot's
/// version. `None` if no block is left.
pub(crate) async fn rewrite(
    source: &Reader,
    writer: &Writer,
    snapshot: &Snapshot,
    rows: &[ObjectRow],
    object_bytes: u64,
) -> Result<Option<ObjectRow>> {
    let (mut builder, mut ends) = (ObjectBuilder::default(), BTreeMap::new());
    for row in rows {
        let (object, mut blocks) = (source.object(snapshot, row), Vec::new());
        let mut chunks = object.directory(|_| true).await?;
        chunks.retain(|chunk| chunk.end.version > snapshot.stream(chunk.stream).removed.through);
        object.visit(&chunks, |end, block| blocks.push((end, block))).await?;
        for (end, block) in blocks {
            let StreamRow { stream, removed, .. } = snapshot.stream(block.entry.stream);
            if block.version <= removed.through || block.version > snapshot.manifest.version {
                continue;
            }
            object.check(&block)?;
            if ends
                .insert(stream, end.offset)
                .is_some_and(|before| before != block.entry.base_offset)
            {
                return Err(Error::damaged(
                    row.name,
                    format!("{stream} lacks records before {}", block.version),
                ));
            }
            builder.push(end, block);
        }
    }
    let new = writer.put_object(&builder, object_bytes).await?;
    Ok(new.map(|new| ObjectRow { level: rows[0].level, ..new }))
}

async fn replace(
    writer: &mut Writer,
    mut next: Snapshot,
    old: &[ObjectRow],
    new: Option<ObjectRow>,
) -> Result<Work> {
    old.iter().for_each(|row| next.objects.remove(row));
    new.into_iter().for_each(|row| next.objects.insert(row));
    let own = old.iter().filter(|row| row.origin == 0).map(|row| row.name);
    writer.commit(next, own.collect()).await.map(|()| Work::More)
}
