//! Finds a place in a stream, for seeks and for trims.

use std::rc::Rc;

use common::archive::{ArchivedBlock, Eviction};
use common::message::Place;
use common::{Offset, StreamId, Version};

use super::Reader;
use crate::Result;
use crate::format::index::{Span, Summary};
use crate::format::manifest::Position;
use crate::format::object::Chunk;
use crate::index::Query;
use crate::snapshot::Snapshot;

/// The blocks of one stream in `(start.version, through]`.
#[derive(Clone, Copy)]
struct Search<'a> {
    reader: &'a Reader,
    snapshot: &'a Snapshot,
    stream: StreamId,
    start: Position,
    through: Version,
}

impl Reader {
    /// The place after the stream's last block through a version. `start` is the caller's trim.
    pub(crate) async fn last_through(
        &self,
        snapshot: &Snapshot,
        stream: StreamId,
        start: (Version, Offset),
        through: Version,
    ) -> Result<Position> {
        self.search(snapshot, stream, start, through).last().await
    }

    /// Like [`Reader::last_through`], but also if that block is lost: a trim is how an operator gives it up.
    pub(super) async fn last_for_trim(
        &self,
        snapshot: &Snapshot,
        eviction: &Eviction,
        start: (Version, Offset),
        through: Version,
    ) -> Result<Position> {
        match self.last_through(snapshot, eviction.stream, start, through).await {
            Err(error) if error.is_damage() => {
                let next = self.first_after(snapshot, eviction.stream, through).await?;
                next.map(|next| Position { version: through, ..next }).ok_or(error)
            }
            found => found,
        }
    }

    /// The place before the stream's first block above a version.
    pub(crate) async fn first_after(
        &self,
        snapshot: &Snapshot,
        stream: StreamId,
        after: Version,
    ) -> Result<Option<Position>> {
        let search = self.search(snapshot, stream, (after, Offset::ZERO), Version::MAX);
        let mut query = Query::oldest(1, after, snapshot.stream(stream).end.version);
        while let Some(span) = search.span(query).await? {
            match search.chunks_in(&span).await?.first() {
                Some(chunk) if chunk.start.version > after => return Ok(Some(chunk.start)),
                Some(chunk) => {
                    let blocks = search.blocks_of(&span, chunk).await?;
                    return Ok(blocks.first().map(|(end, block)| end.before(block)));
                }
                None => query.after = span.through(),
            }
        }
        Ok(None)
    }

    /// The place after the last evicted block before a seek target.
    pub(super) async fn locate(
        &self,
        snapshot: &Snapshot,
        eviction: &Eviction,
        start: (Version, Offset),
        place: Place,
    ) -> Result<Position> {
        let search = self.search(snapshot, eviction.stream, start, eviction.last);
        match place {
            Place::Offset(offset) => search.bisect(|end| end.offset <= offset).await,
            Place::Bytes(kept) => {
                let last = search.last().await?;
                search.bisect(|end| end.bytes.saturating_add(kept) <= last.bytes).await
            }
            // Like a log server, it stops at the first later time, because a clock may have been set back.
            Place::Time(time) => {
                let is_later = |summary: &Summary| summary.scope.times.last_commit >= time;
                let query = Query::oldest(1, search.start.version, search.through);
                let Some(span) = snapshot.index.find(self, query, &is_later).await?.pop() else {
                    return search.last().await;
                };
                let chunks = search.chunks_in(&span).await?;
                let mut through = span.through();
                if let Some(chunk) = chunks.iter().find(|chunk| chunk.times.last_commit >= time) {
                    let later = search
                        .blocks_of(&span, chunk)
                        .await?
                        .into_iter()
                        .find(|(_, of)| of.commit_time >= time);
                    through =
                        later.map_or(chunk.end.version, |(end, _)| end.version.minus_saturating(1));
                }
                Search { through: through.min(search.through), ..search }.last().await
            }
        }
    }

    fn search<'a>(
        &'a self,
        snapshot: &'a Snapshot,
        stream: StreamId,
        (version, offset): (Version, Offset),
        through: Version,
    ) -> Search<'a> {
        let start = Position { version, offset, bytes: 0 };
        Search { reader: self, snapshot, stream, start, through }
    }
}

impl Search<'_> {
    /// The place after the last block, or the start if there is none.
    async fn last(self) -> Result<Position> {
        let Some((span, chunks)) = self.last_chunks(self.through).await? else {
            return Ok(self.start);
        };
        self.last_in(&span, &chunks, |_| true).await
    }

    /// Like [`Search::last`], among the blocks whose ends satisfy `is_before`. These must come first.
    async fn bisect(self, is_before: impl Fn(&Position) -> bool) -> Result<Position> {
        let (mut found, mut low, mut high) = (self.start, self.start.version, self.through);
        while low < high {
            let middle = low.plus(high.since(low).div_ceil(2));
            // The whole span at the middle, so that every step rules out at least one.
            let Some(next) = self.span(Query::oldest(1, middle.minus_saturating(1), high)).await?
            else {
                high = middle.minus_saturating(1);
                continue;
            };
            let rest = Self { start: Position { version: low, ..found }, ..self };
            let Some((span, chunks)) = rest.last_chunks(next.through().min(high)).await? else {
                low = next.through();
                continue;
            };
            let last = rest.last_in(&span, &chunks, &is_before).await?;
            if last == chunks[chunks.len() - 1].end {
                found = last;
                low = next.through();
            } else if last != rest.start {
                return Ok(last);
            } else {
                high = span.after();
            }
        }
        Ok(found)
    }

    /// The span of the query that may have the stream.
    async fn span(self, query: Query) -> Result<Option<Rc<Span>>> {
        let has_stream = |summary: &Summary| summary.scope.streams.may_have(self.stream);
        Ok(self.snapshot.index.find(self.reader, query, &has_stream).await?.pop())
    }

    /// The last span with chunks that begin at or below `through`, and those chunks.
    async fn last_chunks(self, through: Version) -> Result<Option<(Rc<Span>, Vec<Chunk>)>> {
        let mut through = through.min(self.snapshot.stream(self.stream).end.version);
        while let Some(span) = self.span(Query::newest(1, self.start.version, through)).await? {
            let chunks = Self { through, ..self }.chunks_in(&span).await?;
            if !chunks.is_empty() {
                return Ok(Some((span, chunks)));
            }
            through = span.after();
        }
        Ok(None)
    }

    /// The last end within these chunks that satisfies `is_before`, or the start if there is none.
    async fn last_in(
        self,
        span: &Span,
        chunks: &[Chunk],
        is_before: impl Fn(&Position) -> bool,
    ) -> Result<Position> {
        let is_before = |end: &Position| end.version <= self.through && is_before(end);
        let (whole, rest) = chunks.split_at(chunks.partition_point(|chunk| is_before(&chunk.end)));
        let mut last = whole.last().map(|chunk| chunk.end);
        if let Some(chunk) = rest.first().filter(|chunk| is_before(&chunk.start)) {
            let ends = self.blocks_of(span, chunk).await?.into_iter().map(|(end, _)| end);
            last = ends.take_while(is_before).last().or(last);
        }
        Ok(last.filter(|last| last.version > self.start.version).unwrap_or(self.start))
    }

    async fn chunks_in(self, span: &Span) -> Result<Vec<Chunk>> {
        let mut scopes = span.objects.iter().map(|row| &row.scope);
        if !scopes.any(|scope| scope.may_have(self.stream, self.start.version, self.through)) {
            return Ok(Vec::new());
        }
        let mut chunks = self.reader.chunks_in(self.snapshot, span, &[self.stream]).await?;
        chunks.retain(|chunk| {
            chunk.end.version > self.start.version && chunk.start.version <= self.through
        });
        Ok(chunks)
    }

    /// Without those that the start has passed.
    async fn blocks_of(self, span: &Span, chunk: &Chunk) -> Result<Vec<(Position, ArchivedBlock)>> {
        let mut blocks = Vec::new();
        for (object, chunks) in
            self.reader.objects_with(self.snapshot, span, core::slice::from_ref(chunk))
        {
            object.visit(chunks, |end, block| blocks.push((end, block))).await?;
        }
        blocks.retain(|(end, _)| end.version > self.start.version);
        Ok(blocks)
    }
}
