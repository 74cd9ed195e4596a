//! Rewrites objects, in steps that each upload about one span.
//!
//! Full spans are not merged by stream: a pull of many streams would then need all of them at once.

use std::rc::Rc;

use common::{StreamId, Version};

use super::{Settings, Writer};
use crate::format::index::{Span, Summary};
use crate::format::object::{Chunk, ObjectRow, SpanBuilder};
use crate::index::Query;
use crate::snapshot::Snapshot;
use crate::{Reader, Result, hold};

/// The spans that one step of a revision visits.
const REVISED_MAX: usize = 16;
/// Merges consider the newest spans: this many times `merge_count`, which is enough for four levels.
const MERGE_WINDOW: usize = 4;
/// Spans that nearly fill one together are merged if they are at least this many.
const MERGED_MIN: usize = 4;

/// Whether another step is due at once.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Work {
    Done,
    More,
}

/// A pass over some objects. It drops those without a live block, and rewrites or indexes the others.
pub(super) struct Revision<'a> {
    pub(super) is_affected: &'a dyn Fn(&Summary) -> bool,
    pub(super) needs_rewrite: &'a dyn Fn(&ObjectRow, &[Chunk]) -> bool,
}

pub(super) struct Revised {
    pub(super) next: Snapshot,
    /// `Version::MAX` at the end of the pass.
    pub(super) position: Version,
    /// An object that is lost is left to the repair, and must not stop the pass.
    pub(super) has_skips: bool,
}

/// Copies the objects that are still in an origin, and indexes those of format 1.
pub(super) async fn adopt(
    writer: &mut Writer,
    settings: &Settings,
    position: &mut Version,
) -> Result<Work> {
    let revision = Revision {
        is_affected: &|summary| summary.bytes_to_copy > 0 || !summary.scope.streams.is_exact(),
        needs_rewrite: &|row, _| row.origin > 0,
    };
    let Revised { mut next, position: reached, .. } =
        revision.step(writer, settings, *position).await?;
    if next.index.stored.is_none() {
        writer.commit(next).await?;
    } else if next.index.summary().bytes_to_copy == 0
        && !next.manifest.origins.is_empty()
        && next.manifest.source.is_empty()
    {
        let origins = core::mem::take(&mut next.manifest.origins);
        hold::release_in(&writer.reader, &origins, &next.manifest).await;
        writer.commit(next).await?;
    }
    let is_done = reached == Version::MAX;
    *position = if is_done { Version::ZERO } else { reached };
    Ok(if is_done { Work::Done } else { Work::More })
}

/// Joins small spans, so that a day of a quiet cluster does not cost 1,440 reads.
pub(super) async fn merge(writer: &mut Writer, settings: &Settings) -> Result<Work> {
    let mut next = Snapshot::clone(&writer.snapshot());
    let reader = &writer.reader;
    let after = reader.damaged_versions().into_iter().max().unwrap_or_default();
    let query = Query::newest(MERGE_WINDOW * settings.merge_count, after, Version::MAX);
    let mut newest = next.index.find(reader, query, &|_| true).await?;
    newest.retain(|span| span.after() >= after);
    newest.reverse();
    let Some(spans) = mergeable(&newest, settings) else { return Ok(Work::Done) };
    let rows = Vec::from_iter(spans.iter().flat_map(|span| &span.objects));
    let objects = rewrite(reader, writer, &next, &rows, settings.object_bytes).await?;
    for span in &spans[1..] {
        next.index.replace(reader, span, None).await?;
    }
    next.index.replace(reader, &spans[0], Span::new(spans[0].level + 1, objects)).await?;
    writer.commit(next).await.map(|()| Work::More)
}

/// Stores the blocks of objects again, as far as the snapshot keeps them. Objects of one stream must ascend.
pub(crate) async fn rewrite(
    source: &Reader,
    writer: &Writer,
    snapshot: &Snapshot,
    rows: &[&ObjectRow],
    span_bytes: u64,
) -> Result<Vec<ObjectRow>> {
    let source = source.uncached();
    let mut builder = SpanBuilder::default();
    for row in rows {
        let scanned =
            source.object(snapshot, row).scan(&|stream| snapshot.kept_range(stream)).await?;
        scanned.whole()?.into_iter().for_each(|(end, block)| builder.push(end, block));
    }
    writer.put_objects(&builder, span_bytes).await
}

impl Revision<'_> {
    /// Visits the next spans above `position`.
    pub(super) async fn step(
        &self,
        writer: &Writer,
        settings: &Settings,
        position: Version,
    ) -> Result<Revised> {
        let reader = &writer.reader;
        let snapshot = writer.snapshot();
        let mut revised = Revised { next: Snapshot::clone(&snapshot), position, has_skips: false };
        let mut uploaded_bytes = 0;
        for _ in 0..REVISED_MAX {
            let query = Query::oldest(1, revised.position, Version::MAX);
            let span = match snapshot.index.find(reader, query, self.is_affected).await {
                Ok(mut found) => found.pop(),
                Err(error) => {
                    revised.position = error.damaged_scope()?.through;
                    revised.has_skips = true;
                    continue;
                }
            };
            revised.position = span.as_deref().map_or(Version::MAX, Span::through);
            let Some(span) = span else { break };
            let mut objects = Vec::new();
            for row in &span.objects {
                match self.revise(writer, settings, &snapshot, row).await {
                    Ok(new) => {
                        uploaded_bytes += new
                            .iter()
                            .filter(|new| new.name != row.name)
                            .map(ObjectRow::bytes)
                            .sum::<u64>();
                        objects.extend(new);
                    }
                    Err(error) if error.is_damage() => {
                        reader.note_damage(&error);
                        revised.has_skips = true;
                        objects.push(row.clone());
                    }
                    Err(error) => return Err(error),
                }
            }
            if objects != span.objects {
                revised.next.index.replace(reader, &span, Span::new(span.level, objects)).await?;
            }
            if uploaded_bytes >= settings.object_bytes {
                break;
            }
        }
        Ok(revised)
    }

    /// The objects that take the place of one.
    async fn revise(
        &self,
        writer: &Writer,
        settings: &Settings,
        snapshot: &Snapshot,
        row: &ObjectRow,
    ) -> Result<Vec<ObjectRow>> {
        if !(self.is_affected)(&row.summary()) {
            return Ok(vec![row.clone()]);
        }
        let is_removed =
            |stream| snapshot.stream(StreamId(stream)).removed.through >= row.scope.through;
        if row.scope.streams.is_exact() && row.scope.streams.exact.iter().all(is_removed) {
            return Ok(Vec::new());
        }
        let chunks = writer.reader.uncached().object(snapshot, row).directory(|_| true).await?;
        if (self.needs_rewrite)(row, &chunks) {
            return rewrite(&writer.reader, writer, snapshot, &[row], settings.object_bytes).await;
        }
        let mut indexed = row.clone();
        indexed.scope.streams = chunks.iter().map(|chunk| chunk.stream).collect();
        Ok(vec![indexed])
    }
}

/// The first consecutive spans of one level that are enough, or to which the next one would not fit.
fn mergeable<'a>(spans: &'a [Rc<Span>], settings: &Settings) -> Option<&'a [Rc<Span>]> {
    (0..spans.len()).map(|start| &spans[start..]).find_map(|spans| {
        let mut bytes = 0;
        let alike =
            spans.iter().take(settings.merge_count).take_while(|span| span.level == spans[0].level);
        let fits = |span: &&Rc<Span>| {
            bytes += span.summary.bytes;
            bytes <= settings.object_bytes
        };
        let count = alike.take_while(fits).count();
        let is_full = bytes > settings.object_bytes && count >= MERGED_MIN;
        (count == settings.merge_count || is_full).then(|| &spans[..count])
    })
}
