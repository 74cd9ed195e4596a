//! Reads and verifies all blocks of some streams, and reports the parts that are missing or damaged.

use std::rc::Rc;

use common::archive::ArchivedBlock;
use common::{StreamId, Version};
use futures_util::{StreamExt, stream};

use super::objects::{Object, READS_MAX};
use super::{Ranges, Reader};
use crate::format::index::{Span, Summary};
use crate::format::manifest::Position;
use crate::format::object::Chunk;
use crate::index::Query;
use crate::snapshot::Snapshot;
use crate::{Error, Result};

/// One step of a scan reads further spans only while they fit this size.
const STEP_BYTES: u64 = 64 << 20;

#[derive(Default)]
pub(crate) struct Scanned {
    /// The intact blocks, each with the place after it. Those of one stream ascend.
    pub(crate) blocks: Vec<(Position, ArchivedBlock)>,
    /// Each has a scope.
    pub(crate) damage: Vec<Error>,
}

impl Reader {
    /// Reads the next spans above `position`, and advances it. `None` at the end.
    pub(crate) async fn scan(
        &self,
        snapshot: &Snapshot,
        ranges: &Ranges,
        position: &mut Version,
    ) -> Result<Option<Scanned>> {
        let is_wanted = |summary: &Summary| ranges.overlap(&summary.scope);
        let spans = match self.next_spans(snapshot, *position, &is_wanted).await {
            Ok(spans) => spans,
            Err(error) => {
                *position = error.damaged_scope()?.through;
                return Ok(Some(Scanned { blocks: Vec::new(), damage: vec![error] }));
            }
        };
        let Some(last) = spans.last() else { return Ok(None) };
        let rows =
            spans.iter().flat_map(|span| &span.objects).filter(|row| ranges.overlap(&row.scope));
        let range = |stream| ranges.get(stream);
        let mut parts = stream::iter(rows)
            .map(|row| self.object(snapshot, row).scan(&range))
            .buffered(READS_MAX);
        let mut all = Scanned::default();
        while let Some(mut part) = parts.next().await.transpose()? {
            all.blocks.append(&mut part.blocks);
            all.damage.append(&mut part.damage);
        }
        *position = last.through();
        Ok(Some(all))
    }

    /// The first wanted spans above `after`, as many as may be read at once.
    pub(super) async fn next_spans(
        &self,
        snapshot: &Snapshot,
        after: Version,
        is_wanted: &dyn Fn(&Summary) -> bool,
    ) -> Result<Vec<Rc<Span>>> {
        let query = Query::oldest(READS_MAX, after, Version::MAX);
        let mut spans = match snapshot.index.find(self, query, is_wanted).await {
            // Intact spans may precede the lost page.
            Err(error) if error.is_damage() => {
                snapshot.index.find(self, Query { count: 1, ..query }, is_wanted).await?
            }
            found => found?,
        };
        while spans.len() > 1
            && spans.iter().map(|span| span.summary.bytes).sum::<u64>() > STEP_BYTES
        {
            spans.pop();
        }
        Ok(spans)
    }
}

impl Object<'_> {
    /// Reads the blocks within each stream's range of versions.
    pub(crate) async fn scan(
        self,
        range: &dyn Fn(StreamId) -> (Version, Version),
    ) -> Result<Scanned> {
        let fetch = async {
            let mut chunks = self.directory(|_| true).await?;
            chunks.retain(|chunk| {
                let (after, through) = range(chunk.stream);
                after < chunk.end.version && chunk.start.version <= through
            });
            let fetched = self.fetch(chunks.iter().map(Chunk::range).collect()).await?;
            Ok::<_, Error>(chunks.into_iter().zip(fetched))
        };
        let mut scanned = Scanned::default();
        let fetched = match fetch.await {
            Err(error) if error.is_damage() => {
                return Ok(Scanned { damage: vec![error], ..scanned });
            }
            fetched => fetched?,
        };
        for (chunk, bytes) in fetched {
            let (after, through) = range(chunk.stream);
            let Some(blocks) = chunk.blocks(&bytes) else {
                scanned.damage.push(self.damaged_chunk(&chunk));
                continue;
            };
            for (end, block) in
                blocks.filter(|(end, _)| after < end.version && end.version <= through)
            {
                match self.check(&block) {
                    Ok(()) => scanned.blocks.push((end, block)),
                    Err(error) => scanned.damage.push(error),
                }
            }
        }
        Ok(scanned)
    }
}

impl Scanned {
    /// Fails if any block is missing.
    pub(crate) fn whole(self) -> Result<Vec<(Position, ArchivedBlock)>> {
        self.damage.into_iter().next().map_or(Ok(self.blocks), Err)
    }
}
