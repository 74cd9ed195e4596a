//! Finds a place in a stream: for seeks, for trims, and to check an eviction.

use std::collections::BTreeMap;

use common::archive::{ArchivedBlock, Eviction};
use common::message::Place;
use common::{Offset, StreamId, Version};
use futures_util::future::try_join_all;

use super::Reader;
use super::objects::READS_MAX;
use crate::format::manifest::{ObjectRow, Position};
use crate::format::object::Chunk;
use crate::snapshot::Snapshot;
use crate::{Error, Result};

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
                let mut objects = search.objects();
                let Some(row) = objects.find(|row| row.times.last_commit >= time) else {
                    return search.last().await;
                };
                let chunks = search.chunks_in(row).await?;
                let mut through = row.through;
                if let Some(chunk) = chunks.iter().find(|chunk| chunk.times.last_commit >= time) {
                    let later = search
                        .blocks_of(row, chunk)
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

    /// Those of the evictions whose last block the archive has (I23). A pinned stream is left out, and so is
    /// one that the archive knows to be trimmed further.
    pub(super) async fn check(
        &self,
        snapshot: &Snapshot,
        evictions: &[Eviction],
    ) -> Result<Vec<Eviction>> {
        let differs = |of: &Eviction| {
            Error::diverged(format!(
                "{} ends at {} in {} here, but not there",
                of.stream, of.end_offset, of.last
            ))
        };
        let mut by_object = BTreeMap::<Version, (&ObjectRow, Vec<Eviction>)>::new();
        for mut eviction in evictions.iter().copied() {
            let row = snapshot.stream(eviction.stream);
            if row.is_pinned
                || eviction.last > snapshot.manifest.version
                || eviction.last <= row.removed.through
            {
                continue;
            }
            let object =
                snapshot.objects_in(eviction.last.minus_saturating(1), eviction.last).next();
            let object = object.ok_or_else(|| differs(&eviction))?;
            eviction.archive = snapshot.manifest.archive;
            by_object.entry(object.through).or_insert((object, Vec::new())).1.push(eviction);
        }
        for (row, evictions) in by_object.values() {
            let streams = Vec::from_iter(evictions.iter().map(|eviction| eviction.stream));
            let chunks = self.object(snapshot, row).chunks_of(&streams).await?;
            if let Some(absent) = evictions.iter().find(|eviction| !has_end(&chunks, eviction)) {
                return Err(differs(absent));
            }
        }
        let checked = Vec::from_iter(by_object.into_values().flat_map(|(_, evictions)| evictions));
        // Reading every last block would download most of the archive again. Another history has other
        // versions from some point on, so the newest block tells.
        if let Some(newest) = checked.iter().max_by_key(|eviction| eviction.last) {
            let start = (newest.last.minus_saturating(1), Offset::ZERO);
            let found = self.last_through(snapshot, newest.stream, start, newest.last).await?;
            if (found.version, found.offset) != (newest.last, newest.end_offset) {
                return Err(differs(newest));
            }
        }
        Ok(checked)
    }

    fn search<'a>(
        &'a self,
        snapshot: &'a Snapshot,
        stream: StreamId,
        (version, offset): (Version, Offset),
        through: Version,
    ) -> Search<'a> {
        let removed = snapshot.stream(stream).removed.position();
        let start =
            if removed.offset > offset { removed } else { Position { version, offset, bytes: 0 } };
        Search { reader: self, snapshot, stream, start, through }
    }
}

impl<'a> Search<'a> {
    /// The place after the last block, or the start if there is none.
    async fn last(self) -> Result<Position> {
        let Some((row, chunks)) = self.last_chunks(self.through).await? else {
            return Ok(self.start);
        };
        self.last_in(row, &chunks, |_| true).await
    }

    /// Like [`Search::last`], among the blocks whose ends satisfy `is_before`. These must come first.
    async fn bisect(self, is_before: impl Fn(&Position) -> bool) -> Result<Position> {
        let (mut found, mut low, mut high) = (self.start, self.start.version, self.through);
        while low < high {
            let middle = low.plus(high.since(low).div_ceil(2));
            // The whole object at the middle, so that every step rules out at least one.
            let Some(next) =
                self.snapshot.objects_in(middle.minus_saturating(1), Version::MAX).next()
            else {
                high = middle.minus_saturating(1);
                continue;
            };
            let rest = Self { start: Position { version: low, ..found }, ..self };
            let Some((row, chunks)) = rest.last_chunks(next.through.min(high)).await? else {
                low = next.through;
                continue;
            };
            let last = rest.last_in(row, &chunks, &is_before).await?;
            if last == chunks[chunks.len() - 1].end {
                (found, low) = (last, next.through);
            } else if last != rest.start {
                return Ok(last);
            } else {
                high = row.after;
            }
        }
        Ok(found)
    }

    fn objects(self) -> impl Iterator<Item = &'a ObjectRow> {
        self.snapshot.objects_in(self.start.version, self.through)
    }

    /// The last object with chunks that begin at or below `through`, and those chunks.
    async fn last_chunks(self, through: Version) -> Result<Option<(&'a ObjectRow, Vec<Chunk>)>> {
        let through = through.min(self.snapshot.stream(self.stream).end.version);
        let within =
            self.snapshot.objects.from(through.0).next().map_or(through, |row| row.through);
        let rows = self.snapshot.objects.down_from(within.0);
        let rows = rows.take_while(|row| row.through > self.start.version);
        let mut rows = rows.filter(|row| row.after < through && row.streams.may_have(self.stream));
        // The first object usually has the stream. If it is sparse, many may not.
        let mut count = 1;
        while let some @ [_, ..] = &Vec::from_iter(rows.by_ref().take(count))[..] {
            let found =
                try_join_all(some.iter().map(|row| Self { through, ..self }.chunks_in(row)))
                    .await?;
            if let Some(last) =
                some.iter().copied().zip(found).find(|(_, chunks)| !chunks.is_empty())
            {
                return Ok(Some(last));
            }
            count = READS_MAX.min(count * 2);
        }
        Ok(None)
    }

    /// The last end within these chunks that satisfies `is_before`, or the start if there is none.
    async fn last_in(
        self,
        row: &ObjectRow,
        chunks: &[Chunk],
        is_before: impl Fn(&Position) -> bool,
    ) -> Result<Position> {
        let is_before = |end: &Position| end.version <= self.through && is_before(end);
        let (whole, rest) = chunks.split_at(chunks.partition_point(|chunk| is_before(&chunk.end)));
        let mut last = whole.last().map(|chunk| chunk.end);
        if let Some(chunk) = rest.first().filter(|chunk| is_before(&chunk.start)) {
            let ends = self.blocks_of(row, chunk).await?.into_iter().map(|(end, _)| end);
            last = ends.take_while(is_before).last().or(last);
        }
        Ok(last.filter(|last| last.version > self.start.version).unwrap_or(self.start))
    }

    async fn chunks_in(self, row: &ObjectRow) -> Result<Vec<Chunk>> {
        let mut chunks = self.reader.object(self.snapshot, row).chunks_of(&[self.stream]).await?;
        chunks.retain(|chunk| {
            chunk.end.version > self.start.version && chunk.start.version <= self.through
        });
        Ok(chunks)
    }

    /// Without those that the start has passed.
    async fn blocks_of(
        self,
        row: &ObjectRow,
        chunk: &Chunk,
    ) -> Result<Vec<(Position, ArchivedBlock)>> {
        let mut blocks = Vec::new();
        let object = self.reader.object(self.snapshot, row);
        object.visit(core::slice::from_ref(chunk), |end, block| blocks.push((end, block))).await?;
        blocks.retain(|(end, _)| end.version > self.start.version);
        Ok(blocks)
    }
}

/// Whether an object's directory agrees with the end of an eviction.
fn has_end(chunks: &[Chunk], eviction: &Eviction) -> bool {
    let key = (eviction.stream, eviction.last);
    chunks.get(chunks.partition_point(|chunk| (chunk.stream, chunk.end.version) < key)).is_some_and(
        |chunk| {
            chunk.stream == eviction.stream
                && chunk.start.version <= eviction.last
                && chunk.start.offset < eviction.end_offset
                && chunk.end.offset.cmp(&eviction.end_offset)
                    == chunk.end.version.cmp(&eviction.last)
        },
    )
}
