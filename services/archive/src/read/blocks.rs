//! Reads whole versions of some streams, in order.
//!
//! A span is grouped by stream, so a response takes the chunks that begin first, and ends before the first
//! chunk that it has left out.

use std::rc::Rc;

use common::archive::{ArchivedBlock, Read, Request, Response};
use common::{LogBug, StreamId, Version};
use futures_util::future::{join_all, try_join_all};

use super::{Reader, trimmed};
use crate::format::index::{Span, Summary};
use crate::format::object::Chunk;
use crate::index::Query;
use crate::snapshot::Snapshot;
use crate::{Error, ErrorKind, Result};

/// The spans that one response searches. If they have no block, it only advances the watermark.
const SPANS_MAX: usize = 8;
/// Read-ahead covers this many responses.
const RESPONSES_AHEAD: u64 = 4;
/// A response counts this for a block's entry, as a log server does.
const ENTRY_BYTES: u64 = 32;

/// The streams of a read that have blocks left, each with the version after which they are wanted.
struct Wanted<'a> {
    reader: &'a Reader,
    snapshot: &'a Snapshot,
    read: &'a Read,
    streams: Vec<StreamId>,
    starts: Vec<Version>,
}

impl Reader {
    /// Downloads what the consumer of `request` will want after `response`. Errors are left for that request.
    pub async fn read_ahead(&self, request: &Request, through: Version) {
        let Request::Read(read @ Read { needs: Some((_, last)), .. }) = request else { return };
        let read = &mut read.clone();
        read.through = *last;
        let snapshot = self.snapshot();
        let wanted = Wanted::new(self, &snapshot, read, through);
        let mut room_bytes = read.bytes_max * RESPONSES_AHEAD;
        for span in wanted.spans(2).await.unwrap_or_default() {
            let Ok(chunks) = wanted.chunks_in(&span).await else { return };
            let (chunks, through) = wanted.select(chunks, room_bytes);
            let objects = self.objects_with(&snapshot, &span, &chunks);
            let fetches = objects
                .map(|(object, chunks)| object.fetch(chunks.iter().map(Chunk::range).collect()));
            let is_fetched = try_join_all(fetches).await.is_ok();
            room_bytes = room_bytes.saturating_sub(chunks.iter().map(Chunk::body_bytes).sum());
            if !is_fetched || through.is_some() || room_bytes == 0 {
                return;
            }
        }
    }

    pub(crate) async fn read(&self, snapshot: &Snapshot, read: &Read) -> Result<Response> {
        if let Some(response) = lacking_blocks(snapshot, read) {
            return Ok(response);
        }
        let wanted = Wanted::new(self, snapshot, read, Version::ZERO);
        let mut spans = wanted.spans(SPANS_MAX + 1).await?;
        let mut through = read.through.min(snapshot.manifest.version);
        if spans.len() > SPANS_MAX {
            through = spans.pop().expect("there are some").after();
        }
        // A read of many streams needs a chunk of each for several responses.
        let largest_bytes = spans.iter().map(|span| span.summary.bytes).max().unwrap_or(0);
        self.0.cache.borrow_mut().grow_to(2 * largest_bytes);
        // Directories are read together, because those of a sparse stream have little.
        let mut blocks = Vec::new();
        let mut room_bytes = read.bytes_max;
        let is_large = spans.first().is_some_and(|first| first.summary.bytes > room_bytes);
        'spans: for spans in spans.chunks(if is_large { 2 } else { SPANS_MAX }) {
            let directories = join_all(spans.iter().map(|span| wanted.chunks_in(span))).await;
            for (span, chunks) in spans.iter().zip(directories) {
                let is_missing =
                    chunks.as_ref().is_err_and(|error| error.kind == ErrorKind::Missing);
                if is_missing && self.has_bug(LogBug::MissingObjectSkipped) {
                    continue;
                }
                let end = wanted.take(span, chunks?, &mut room_bytes, &mut blocks).await?;
                if let Some(end) =
                    end.or((room_bytes <= read.bytes_max / 2).then_some(span.through()))
                {
                    through = through.min(end);
                    break 'spans;
                }
            }
        }
        Ok(Response::Blocks(through, blocks))
    }
}

/// The response to a read of blocks that were purged, or are in a gap.
fn lacking_blocks(snapshot: &Snapshot, read: &Read) -> Option<Response> {
    let starts = snapshot.unbroken_starts(|stream| end_of(read, stream));
    read.starts.iter().find_map(|&(stream, after)| {
        let row = snapshot.stream(stream);
        let start = starts(&row);
        (after < start.through.min(row.end.version)).then(|| trimmed(stream, start))
    })
}

/// The version through which a stream is read.
fn end_of(read: &Read, stream: StreamId) -> Version {
    let found = read.ends.binary_search_by_key(&stream, |(stream, _)| *stream);
    found.map_or(read.through, |index| read.ends[index].1.min(read.through))
}

impl<'a> Wanted<'a> {
    fn new(reader: &'a Reader, snapshot: &'a Snapshot, read: &'a Read, after: Version) -> Self {
        let starts = read.starts.iter().map(|(stream, start)| (*stream, after.max(*start)));
        let (streams, starts) =
            starts.filter(|(stream, start)| *start < snapshot.stream(*stream).end.version).unzip();
        Self { reader, snapshot, read, streams, starts }
    }

    /// The first spans that have wanted blocks.
    async fn spans(&self, count: usize) -> Result<Vec<Rc<Span>>> {
        let is_wanted = |Summary { scope, .. }: &Summary| {
            let mut streams = self.streams.iter().zip(&self.starts);
            self.read.time_range.is_none_or(|range| scope.times.overlaps(range))
                && streams.any(|(stream, start)| {
                    scope.may_have(*stream, *start, end_of(self.read, *stream))
                })
        };
        let after = self.starts.iter().copied().min().unwrap_or(Version::MAX);
        let query = Query::oldest(count, after, self.read.through);
        self.snapshot.index.find(self.reader, query, &is_wanted).await
    }

    fn start_of(&self, stream: StreamId) -> Version {
        self.starts[self.streams.binary_search(&stream).expect("only its streams are read")]
    }

    async fn chunks_in(&self, span: &Span) -> Result<Vec<Chunk>> {
        // An object whose blocks are all trimmed may be lost, so it is not read.
        let has_blocks = |stream: &StreamId| {
            let mut scopes = span.objects.iter().map(|row| &row.scope);
            scopes.any(|scope| {
                scope.may_have(*stream, self.start_of(*stream), end_of(self.read, *stream))
            })
        };
        let streams = Vec::from_iter(self.streams.iter().copied().filter(has_blocks));
        let mut chunks = self.reader.chunks_in(self.snapshot, span, &streams).await?;
        chunks.retain(|chunk| {
            chunk.end.version > self.start_of(chunk.stream)
                && chunk.start.version <= end_of(self.read, chunk.stream)
                && self.read.time_range.is_none_or(|range| chunk.times.overlaps(range))
        });
        Ok(chunks)
    }

    /// The chunks for about `room_bytes`, and the version through which they are complete, if any is left
    /// out.
    fn select(&self, mut chunks: Vec<Chunk>, room_bytes: u64) -> (Vec<Chunk>, Option<Version>) {
        // A chunk that was read in part is needed in any case, and does not count.
        let is_new = |chunk: &&Chunk| chunk.start.version > self.start_of(chunk.stream);
        let mut new = Vec::from_iter(
            chunks.iter().filter(is_new).map(|of| (of.start.version, of.body_bytes())),
        );
        new.sort_unstable();
        let mut bytes = 0;
        let is_last = |pair: &&[(Version, u64)]| {
            bytes += pair[0].1;
            bytes >= room_bytes && pair[0].0 < pair[1].0
        };
        let through = new.windows(2).find(is_last).map(|pair| pair[1].0.minus_saturating(1));
        chunks.retain(|chunk| through.is_none_or(|through| chunk.start.version <= through));
        (chunks, through)
    }

    /// Appends the whole versions of one span that fit `room_bytes`, and at least one to an empty response.
    /// Returns the watermark if the span has more.
    async fn take(
        &self,
        span: &Span,
        chunks: Vec<Chunk>,
        room_bytes: &mut u64,
        blocks: &mut Vec<ArchivedBlock>,
    ) -> Result<Option<Version>> {
        let (chunks, mut through) = self.select(chunks, *room_bytes);
        let limit = through.unwrap_or(Version::MAX);
        let objects = self.reader.objects_with(self.snapshot, span, &chunks);
        let parts = objects.map(|(object, chunks)| async move {
            let mut found = Vec::new();
            let keep = |_, block: ArchivedBlock| {
                let stream = block.entry.stream;
                if block.version > self.start_of(stream)
                    && block.version <= limit.min(end_of(self.read, stream))
                {
                    found.push((object, block));
                }
            };
            object.visit(chunks, keep).await?;
            Ok::<_, Error>(found)
        });
        let mut found = Vec::from_iter(try_join_all(parts).await?.into_iter().flatten());
        found.sort_by_key(|(_, block)| (block.version, block.entry.stream));
        for version in found.chunk_by(|(_, one), (_, next)| one.version == next.version) {
            let bytes: u64 =
                version.iter().map(|(_, block)| u64::from(block.entry.bytes) + ENTRY_BYTES).sum();
            if bytes > *room_bytes && !blocks.is_empty() {
                through = Some(version[0].1.version.minus_saturating(1));
                break;
            }
            version.iter().try_for_each(|(object, block)| object.check(block))?;
            *room_bytes = room_bytes.saturating_sub(bytes);
            blocks.extend(version.iter().map(|(_, block)| block.clone()));
        }
        Ok(through)
    }
}
