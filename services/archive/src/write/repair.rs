//! Uploads a missing or damaged object again, with the blocks that the cluster still has on its disks.

use std::collections::{BTreeMap, BTreeSet};

use client::MergedPull;
use common::archive::ArchivedBlock;
use common::{Code, StreamId, Version};

use super::maintain::{Work, rewrite};
use super::{Context, Writer};
use crate::capture::{Capture, blocks_of};
use crate::format::index::Span;
use crate::format::object::{ObjectRow, SpanBuilder};
use crate::format::stream_set::StreamSet;
use crate::snapshot::Snapshot;
use crate::{Error, ErrorKind, Result};

#[derive(Debug, Default)]
pub(super) struct Repair {
    /// The findings that have had their turn, so that an object which is lost for good blocks no other.
    tried: BTreeSet<Version>,
}

/// The streams to pull, by the version after which to pull them and by whether they are pinned.
type Pulls = BTreeMap<(Version, bool), Vec<StreamId>>;

impl Repair {
    /// Takes the newest finding of any node, because a repair reads the next object of each stream.
    pub(super) async fn step(
        &mut self,
        cx: &Context,
        capture: &mut Capture,
        writer: &mut Writer,
    ) -> Result<Work> {
        let mut findings = BTreeSet::from_iter(cx.reader.damaged_versions());
        findings.extend(cx.reader.members().0.iter().flat_map(|member| &member.damaged));
        let Some(&version) = findings.difference(&self.tried).last() else {
            self.tried.clear();
            return Ok(Work::Done);
        };
        self.tried.insert(version);
        let mut next = Snapshot::clone(&writer.snapshot());
        if let Some(span) = next.index.next(&cx.reader, version.minus_saturating(1)).await? {
            for (at, row) in
                span.objects.iter().enumerate().filter(|(_, row)| row.scope.through == version)
            {
                let Some(new) = rebuild(cx, capture, writer, &mut next, row).await? else {
                    continue;
                };
                let mut objects = span.objects.clone();
                objects.splice(at..=at, new);
                next.index.replace(&cx.reader, &span, Span::new(span.level, objects)).await?;
                // Another object may end at the same version.
                self.tried.remove(&version);
                return writer.commit(next).await.map(|()| Work::More);
            }
        }
        cx.reader.forget_damage(version);
        Ok(Work::More)
    }
}

/// The objects that replace one; `None` if it is intact. It stays for the streams that no disk has.
async fn rebuild(
    cx: &Context,
    capture: &mut Capture,
    writer: &Writer,
    next: &mut Snapshot,
    row: &ObjectRow,
) -> Result<Option<Vec<ObjectRow>>> {
    let reader = cx.reader.uncached();
    let scanned = reader.object(next, row).scan(&|stream| next.kept_range(stream)).await?;
    let Some(damage) = scanned.damage.first().cloned() else {
        // It was put back after a partial repair, and no purge would look for those streams in it.
        if reader.object(next, row).has_moved_streams().await? {
            return rewrite(&reader, writer, next, &[row], cx.settings.object_bytes)
                .await
                .map(Some);
        }
        return Ok(None);
    };
    // The blocks before a stream's first damage may be evicted, so they come from the object.
    let mut lost = BTreeMap::<StreamId, Version>::new();
    for scope in scanned.damage.iter().flat_map(|error| &error.scope) {
        let rows = next.streams.iter();
        for row in
            rows.filter(|row| scope.may_have(row.stream, row.removed.through, row.end.version))
        {
            lost.entry(row.stream).or_insert(scope.after);
        }
    }
    // An origin may only be unmounted, and a gap cannot be undone.
    if row.origin > 0 && lost.iter().any(|(stream, after)| is_trimmed(next, *stream, *after)) {
        return Err(damage);
    }
    let mut builder = SpanBuilder::default();
    for (end, block) in scanned.blocks {
        if lost.get(&block.entry.stream).is_none_or(|after| block.version <= *after) {
            builder.push(end, block);
        }
    }
    let mut evicted = Vec::new();
    for ((after, _), streams) in plan_pulls(capture, next, &lost).await? {
        match pull(cx, &streams, after, row.scope.through).await {
            Err(error) if error.code() == Code::Corrupt => evicted.extend(streams),
            pulled => place(cx, next, pulled?, row.scope.through, &mut builder).await?,
        }
    }
    let mut rest = row.clone();
    rest.scope.streams = StreamSet::from_iter(evicted.iter().copied());
    if rest == *row {
        return Err(damage);
    }
    for (stream, after) in lost {
        if rest.scope.streams.may_have(stream) {
            builder.remove(stream);
        } else if is_trimmed(next, stream, after) {
            next.add_gap(stream, after, next.stream(stream).trim);
        }
    }
    let mut objects = writer.put_objects(&builder, cx.settings.object_bytes).await?;
    objects.extend((!evicted.is_empty()).then_some(rest));
    Ok(Some(objects))
}

/// Whether the cluster has trimmed blocks above `after` that are still in their grace period.
fn is_trimmed(snapshot: &Snapshot, stream: StreamId, after: Version) -> bool {
    let row = snapshot.stream(stream);
    row.trim.through > after && row.trim.first_offset > row.removed.first_offset
}

async fn plan_pulls(
    capture: &mut Capture,
    snapshot: &Snapshot,
    lost: &BTreeMap<StreamId, Version>,
) -> Result<Pulls> {
    let version = snapshot.manifest.version;
    let mut pulls = Pulls::new();
    for state in capture.describe(&Vec::from_iter(lost.keys().copied()), version).await? {
        let row = snapshot.stream(state.stream);
        let lost_after = lost[&row.stream];
        if is_trimmed(snapshot, row.stream, lost_after) && row.trim.noted_at > version {
            return Err(
                ErrorKind::Cluster.with(format!("a repair waits for a trim of {}", row.stream))
            );
        }
        // A trim that the archive has yet to note fails the pull.
        let is_noted = state.first_offset <= row.trim.first_offset;
        let trimmed = if is_noted { state.trimmed_through } else { Version::ZERO };
        let after = lost_after.max(row.trim.through).max(trimmed);
        pulls.entry((after, row.is_pinned)).or_default().push(row.stream);
    }
    Ok(pulls)
}

async fn pull(
    cx: &Context,
    streams: &[StreamId],
    after: Version,
    through: Version,
) -> Result<Vec<ArchivedBlock>, client::Error> {
    let groups = [(after, streams.to_vec())];
    let mut pull =
        MergedPull::open(&cx.session, &groups, cx.settings.streams_max, after, through).await?;
    let mut blocks = Vec::new();
    while let Some(batches) = pull.next().await? {
        blocks.append(&mut blocks_of(batches));
    }
    Ok(blocks)
}

/// Adds the blocks through a version. Their sizes count back from the next block of each stream, because the
/// earlier ones may be purged.
async fn place(
    cx: &Context,
    snapshot: &Snapshot,
    mut pulled: Vec<ArchivedBlock>,
    through: Version,
    builder: &mut SpanBuilder,
) -> Result<()> {
    pulled.sort_by_key(|block| block.entry.stream);
    for blocks in pulled.chunk_by(|one, next| one.entry.stream == next.entry.stream) {
        let stream = blocks[0].entry.stream;
        let later = cx.reader.first_after(snapshot, stream, through).await?;
        let end = later.unwrap_or_else(|| snapshot.stream(stream).end);
        let mut position = blocks.iter().rfold(end, |position, block| position.before(block));
        for block in blocks {
            position = position.after(block);
            builder.push(position, block.clone());
        }
        if position.offset != end.offset {
            return Err(Error::diverged(format!(
                "{stream} has other records before {}",
                end.offset
            )));
        }
    }
    Ok(())
}
