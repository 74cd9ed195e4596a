//! Removes trimmed blocks after the grace period.
//!
//! ```text
//! trim noted --a purge--> staged --the next purge--> removed from the objects --grace period--> deleted
//! ```
//!
//! # Invariants
//! - I25: a block is removed only if every serving replica has trimmed it, at least one grace period after
//!   the trim, and while nothing holds the archive.

use core::time::Duration;
use std::collections::BTreeMap;

use common::{LogBug, StreamId, Version};

use super::maintain::{Revision, Work};
use super::{Context, Settings, Writer};
use crate::capture::Capture;
use crate::format::manifest::{Position, Trim};
use crate::format::object::Chunk;
use crate::read::Ranges;
use crate::snapshot::Snapshot;
use crate::{Result, hold};

#[derive(Debug, Default)]
pub(super) struct Purge {
    /// On the monotonic clock, so that a jump of the wall clock does not shorten the grace period.
    not_before: Duration,
    /// How far the purge has come, if it has skipped an unreadable object. The manifest's `purge_after` stays
    /// before that object, so the next purge or term tries it again.
    position_with_skips: Option<Version>,
}

impl Purge {
    /// Advances the trims of `next` by one stage, if the last purge is complete and old enough.
    pub(super) async fn begin_if_due(
        &mut self,
        cx: &Context,
        capture: &mut Capture,
        next: &mut Snapshot,
    ) -> Result<()> {
        let now = cx.runtime.wall();
        let grace = cx.settings.purge_interval;
        next.manifest.purged_at = next.manifest.purged_at.min(now);
        let complete = next.manifest.purge_after;
        let is_due = Duration::from_micros(now.0 - next.manifest.purged_at.0) >= grace
            && cx.runtime.now() >= self.not_before
            && self.position_with_skips.unwrap_or(complete) == Version::MAX
            && next.manifest.is_consistent();
        if !is_due || !hold::list(&cx.reader, now).await?.is_empty() {
            return Ok(());
        }
        let confirmed = confirm_staged(capture, next).await?;
        *self = Self { not_before: cx.runtime.now() + grace, position_with_skips: None };
        next.manifest.purged_at = now;
        next.manifest.purge_after = Version::ZERO;
        for mut row in Vec::from_iter(next.streams.iter().copied()) {
            row.removed = confirmed.get(&row.stream).copied().unwrap_or(row.removed);
            if row.trim.noted_at <= next.manifest.version {
                row.staged = row.trim;
            }
            row.purge_after = row.purged.through.min(complete).max(row.purge_after);
            row.purged = row.removed;
            if cx.reader.has_bug(LogBug::EndOffsetForgotten)
                && row.removed.first_offset == row.end.offset
            {
                row.end = Position::default();
            }
            next.streams.insert(row);
        }
        next.gaps.retain(|gap| {
            confirmed.get(&gap.stream).is_none_or(|trim| trim.first_offset < gap.trim.first_offset)
        });
        Ok(())
    }

    pub(super) async fn step(&mut self, writer: &mut Writer, settings: &Settings) -> Result<Work> {
        let snapshot = writer.snapshot();
        let position = self.position_with_skips.unwrap_or(snapshot.manifest.purge_after);
        if position == Version::MAX {
            return Ok(Work::Done);
        }
        let rows = snapshot.streams.iter();
        let purged =
            Ranges::from_iter(rows.map(|row| (row.stream, row.purge_after, row.purged.through)));
        let revision = Revision {
            is_affected: &|summary| purged.overlap(&summary.scope),
            needs_rewrite: &|_, chunks| needs_rewrite(&snapshot, chunks),
        };
        let mut revised = revision.step(writer, settings, position).await?;
        let has_skips = revised.has_skips || self.position_with_skips.is_some();
        if !has_skips {
            revised.next.manifest.purge_after = revised.position;
        }
        writer.commit(revised.next).await?;
        self.position_with_skips = has_skips.then_some(revised.position);
        Ok(Work::More)
    }
}

/// The staged trims that every replica has. One that lacks a trim may need the archive for its records.
async fn confirm_staged(
    capture: &mut Capture,
    snapshot: &Snapshot,
) -> Result<BTreeMap<StreamId, Trim>> {
    let rows =
        snapshot.streams.iter().filter(|row| row.staged.first_offset > row.removed.first_offset);
    let mut trims = BTreeMap::from_iter(rows.map(|row| (row.stream, row.staged)));
    // System streams are never evicted.
    let streams = Vec::from_iter(trims.keys().copied().filter(|stream| !stream.is_system()));
    for state in capture.describe_replicas(&streams).await?.into_iter().flatten() {
        match trims.get_mut(&state.stream) {
            Some(trim) if state.first_offset >= trim.first_offset => {
                trim.through = trim.through.min(state.trimmed_through);
            }
            _ => drop(trims.remove(&state.stream)),
        }
    }
    Ok(trims)
}

fn needs_rewrite(snapshot: &Snapshot, chunks: &[Chunk]) -> bool {
    let removed = |chunk: &Chunk| snapshot.stream(chunk.stream).removed.through;
    let bytes = |chunk: &Chunk| chunk.range().end - chunk.range().start;
    let dead_bytes: u64 =
        chunks.iter().filter(|chunk| chunk.end.version <= removed(chunk)).map(bytes).sum();
    // Ids and cursors expire from every span. They hold no user data, so they are no reason to write it
    // again.
    let is_urgent = |chunk: &Chunk| ![StreamId::IDS, StreamId::RETENTION].contains(&chunk.stream);
    dead_bytes > chunks.iter().map(bytes).sum::<u64>() / 2
        || chunks.iter().any(|chunk| chunk.start.version <= removed(chunk) && is_urgent(chunk))
}
