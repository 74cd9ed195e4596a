//! Reads the directory and the chunks of an object, or of a span's objects. Nearby parts share one request.

use core::ops::Range;
use std::rc::Rc;

use bytes::Bytes;
use common::archive::ArchivedBlock;
use common::{StreamId, Version};
use futures_util::future::try_join_all;
use futures_util::{FutureExt, StreamExt, TryStreamExt, stream};

use super::Reader;
use super::cache::Download;
use crate::format::index::Span;
use crate::format::manifest::Position;
use crate::format::object::{Chunk, DirectoryPage, Extent, ObjectRow, Scope};
use crate::format::{Codec, decode};
use crate::snapshot::Snapshot;
use crate::{Bucket, Error, Result};

/// The requests that one read has in flight.
pub(crate) const READS_MAX: usize = 8;
/// The end of an object is read with its head. It usually has the whole directory.
const TAIL_BYTES: u64 = if cfg!(test) { 64 } else { 64 << 10 };
/// Two parts share a request if at most this many bytes lie between them.
const GAP_BYTES_MAX: u64 = if cfg!(test) { 100 } else { 256 << 10 };
/// A request is not extended beyond this size, so that a large read uses several connections.
const REQUEST_BYTES: u64 = 4 << 20;

/// A data object of a snapshot.
#[derive(Clone, Copy)]
pub(crate) struct Object<'a> {
    reader: &'a Reader,
    origins: &'a [String],
    pub(crate) row: &'a ObjectRow,
}

impl Reader {
    pub(crate) fn object<'a>(&'a self, snapshot: &'a Snapshot, row: &'a ObjectRow) -> Object<'a> {
        Object { reader: self, origins: &snapshot.manifest.origins, row }
    }

    /// The chunks of these streams, which ascend, by object, by stream and then by version.
    pub(crate) async fn chunks_in(
        &self,
        snapshot: &Snapshot,
        span: &Span,
        streams: &[StreamId],
    ) -> Result<Vec<Chunk>> {
        let directories =
            span.objects.iter().map(|row| self.object(snapshot, row).chunks_of(streams));
        Ok(try_join_all(directories).await?.concat())
    }

    /// The objects of a span that have these chunks, each with its own.
    pub(crate) fn objects_with<'a>(
        &'a self,
        snapshot: &'a Snapshot,
        span: &'a Span,
        mut chunks: &'a [Chunk],
    ) -> impl Iterator<Item = (Object<'a>, &'a [Chunk])> {
        span.objects.iter().filter_map(move |row| {
            let count =
                chunks.iter().take_while(|chunk| row.scope.streams.may_have(chunk.stream)).count();
            let own = chunks.split_off(..count).filter(|own| !own.is_empty())?;
            Some((self.object(snapshot, row), own))
        })
    }
}

impl Object<'_> {
    async fn chunks_of(self, streams: &[StreamId]) -> Result<Vec<Chunk>> {
        let has_any = |first: StreamId, last: StreamId| {
            streams
                .get(streams.partition_point(|stream| *stream < first))
                .is_some_and(|next| *next <= last)
        };
        if !streams.iter().any(|stream| self.row.scope.streams.may_have(*stream)) {
            return Ok(Vec::new());
        }
        let mut chunks =
            self.directory(|page| has_any(page.first_stream, page.last_stream)).await?;
        chunks.retain(|chunk| has_any(chunk.stream, chunk.stream));
        Ok(chunks)
    }

    /// The chunks in the selected pages of the directory.
    pub(crate) async fn directory(
        self,
        is_wanted: impl Fn(&DirectoryPage) -> bool,
    ) -> Result<Vec<Chunk>> {
        let mut chunks = self.stored_chunks(is_wanted).await?;
        chunks.retain(|chunk| self.row.scope.streams.may_have(chunk.stream));
        Ok(chunks)
    }

    /// Whether it has streams that a repair has moved to other objects.
    pub(crate) async fn has_moved_streams(self) -> Result<bool> {
        let chunks = self.stored_chunks(|_| true).await?;
        Ok(chunks.iter().any(|chunk| !self.row.scope.streams.may_have(chunk.stream)))
    }

    async fn stored_chunks(self, is_wanted: impl Fn(&DirectoryPage) -> bool) -> Result<Vec<Chunk>> {
        let (head, end) = (self.row.head, self.row.bytes());
        let start = end.saturating_sub(TAIL_BYTES).min(head.at);
        let tail = self.fetch(core::iter::once(start..end).collect()).await?.remove(0);
        let mut pages: Vec<DirectoryPage> =
            self.decode(head, &tail[(head.at - start) as usize..])?;
        pages.retain(is_wanted);
        let fetched = self.fetch(pages.iter().map(|page| page.extent.range()).collect()).await?;
        let mut chunks = Vec::new();
        for (page, bytes) in pages.iter().zip(fetched) {
            chunks.append(&mut self.decode(page.extent, &bytes)?);
        }
        Ok(chunks)
    }

    /// Visits the blocks of chunks that are in the order of the directory, each with the place after it.
    /// The caller must [check](Object::check) the bodies that it uses.
    pub(crate) async fn visit(
        self,
        chunks: &[Chunk],
        mut visit: impl FnMut(Position, ArchivedBlock),
    ) -> Result<()> {
        let fetched = self.fetch(chunks.iter().map(Chunk::range).collect()).await?;
        for (chunk, bytes) in chunks.iter().zip(&fetched) {
            let blocks = chunk.blocks(bytes).ok_or_else(|| self.damaged_chunk(chunk))?;
            blocks.for_each(|(end, block)| visit(end, block));
        }
        Ok(())
    }

    pub(crate) fn check(self, block: &ArchivedBlock) -> Result<()> {
        if crc32c::crc32c(&block.body) == block.entry.checksum {
            return Ok(());
        }
        let stream = block.entry.stream;
        Err(self.damaged_in(
            stream,
            block.version,
            &format!("the block of {stream} at {}", block.version),
        ))
    }

    pub(super) fn damaged_chunk(self, chunk: &Chunk) -> Error {
        self.damaged_in(chunk.stream, chunk.start.version, &format!("a chunk of {}", chunk.stream))
    }

    /// The bytes of ranges that ascend.
    pub(crate) async fn fetch(self, ranges: Vec<Range<u64>>) -> Result<Vec<Bytes>> {
        let (downloads, indexes) = self.plan(&ranges)?;
        let starts = Vec::from_iter(downloads.iter().map(|(start, _)| *start));
        let fetched = stream::iter(downloads).map(|(_, download)| download).buffered(READS_MAX);
        let fetched: Vec<Bytes> = fetched.try_collect().await.map_err(|error: Error| {
            self.forget();
            error.within(&self.row.scope)
        })?;
        let part = |(range, index): (&Range<u64>, usize)| {
            fetched[index]
                .slice((range.start - starts[index]) as usize..(range.end - starts[index]) as usize)
        };
        Ok(ranges.iter().zip(indexes).map(part).collect())
    }

    /// Returns the downloads with their starts, and for each range the index of its download.
    #[expect(clippy::type_complexity, reason = "it has one caller")]
    fn plan(self, ranges: &[Range<u64>]) -> Result<(Vec<(u64, Download)>, Vec<usize>)> {
        let (bucket, cache) = (self.bucket()?, &mut *self.reader.0.cache.borrow_mut());
        let (mut downloads, mut indexes) = (Vec::<(u64, Download)>::new(), Vec::new());
        while let Some(first) = ranges.get(indexes.len()) {
            let rest = &ranges[indexes.len() + 1..];
            let (found, count) =
                cache.get(self.row.name, first).map(|found| (found, 1)).unwrap_or_else(|| {
                    let (mut joined, mut count) = (first.clone(), 1);
                    for next in rest {
                        let is_near = (joined.end..=joined.end.saturating_add(GAP_BYTES_MAX))
                            .contains(&next.start);
                        if !is_near
                            || next.end - joined.start > REQUEST_BYTES
                            || cache.get(self.row.name, next).is_some()
                        {
                            break;
                        }
                        (joined.end, count) = (next.end, count + 1);
                    }
                    let download = self.download(bucket.clone(), joined.clone());
                    cache.insert(self.row.name, &joined, download.clone());
                    ((joined.start, download), count)
                });
            if downloads.last().is_none_or(|(_, last)| !last.ptr_eq(&found.1)) {
                downloads.push(found);
            }
            indexes.resize(indexes.len() + count, downloads.len() - 1);
        }
        Ok((downloads, indexes))
    }

    fn download(self, bucket: Rc<dyn Bucket>, range: Range<u64>) -> Download {
        let name = self.row.name;
        let download = async move {
            let place = || format!("{}/{name}", bucket.location());
            match bucket.read(name.to_string(), Some(range.clone())).await? {
                Some(bytes) if bytes.len() as u64 == range.end - range.start => Ok(bytes),
                Some(_) => {
                    Err(Error::damaged(place(), format!("it ends before byte {}", range.end)))
                }
                None => Err(Error::missing(place())),
            }
        };
        download.boxed_local().shared()
    }

    fn bucket(self) -> Result<Rc<dyn Bucket>> {
        let shared = &self.reader.0;
        let Some(index) = self.row.origin.checked_sub(1) else { return Ok(shared.bucket.clone()) };
        let location = self
            .origins
            .get(index as usize)
            .ok_or_else(|| Error::missing("the origin of an object"))?;
        self.reader.origin(location)
    }

    fn decode<T: Codec>(self, extent: Extent, bytes: &[u8]) -> Result<T> {
        decode(bytes, extent.checksum).ok_or_else(|| self.damaged("its directory"))
    }

    /// The damage may have happened in transit, so the next request reads the object again.
    fn damaged(self, part: &str) -> Error {
        self.forget();
        Error::damaged(self.row.name, format!("{part} fails its checksum")).within(&self.row.scope)
    }

    /// The scope ends where the object does, which is how a repair finds that object.
    fn damaged_in(self, stream: StreamId, first: Version, part: &str) -> Error {
        let streams = [stream].into_iter().collect();
        self.damaged(part).within(&Scope {
            after: first.minus_saturating(1),
            streams,
            ..self.row.scope
        })
    }

    fn forget(self) {
        self.reader.0.cache.borrow_mut().remove(self.row.name);
    }
}
