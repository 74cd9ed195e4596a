//! Reads whole versions of some streams, in order.
//!
//! An object is sorted by stream, so a response takes the chunks that begin first, and ends before the first
//! chunk that it has left out.

use common::archive::{ArchivedBlock, Read, Request, Response};
use common::message::CopiedTrim;
use common::{LogBug, StreamId, Version};
use futures_util::future::join_all;

use super::Reader;
use super::objects::Object;
use crate::format::manifest::StreamRow;
use crate::format::object::Chunk;
use crate::snapshot::Snapshot;
use crate::{ErrorKind, Result};

/// The objects that one response searches. If they have no block, it only advances the watermark.
const OBJECTS_MAX: usize = 8;
/// Read-ahead covers this many responses.
const RESPONSES_AHEAD: u64 = 4;
/// A response counts this for a block's entry, as a log server does.
const ENTRY_BYTES: u64 = 32;

/// The streams of a read that have blocks left, each with the version after which they are wanted.
struct Wanted<'a> {
    read: &'a Read,
    streams: Vec<StreamId>,
    starts: Vec<Version>,
}

impl Reader {
    /// Downloads what the consumer of `request` will want after `response`. Errors are left for that request.
    pub async fn read_ahead(&self, request: &Request, through: Version) {
        let Request::Read(read @ Read { needs: Some(_), .. }) = request else { return };
        let snapshot = self.snapshot();
        let wanted = Wanted::new(&snapshot, read, through);
        let mut room_bytes = read.bytes_max * RESPONSES_AHEAD;
        for object in self.objects_for(&snapshot, &wanted).take(2) {
            let Ok(chunks) = wanted.chunks_in(object).await else { return };
            let (chunks, through) = wanted.select(chunks, room_bytes);
            let is_fetched = object.fetch(chunks.iter().map(Chunk::range).collect()).await.is_ok();
            room_bytes = room_bytes.saturating_sub(chunks.iter().map(Chunk::body_bytes).sum());
            if !is_fetched || through.is_some() || room_bytes == 0 {
                return;
            }
        }
    }

    pub(crate) async fn read(&self, snapshot: &Snapshot, read: &Read) -> Result<Response> {
        let mut removed =
            read.starts.iter().map(|(stream, after)| (*stream, *after, snapshot.stream(*stream)));
        let is_missed =
            |after: Version, row: &StreamRow| after < row.removed.through.min(row.end.version);
        if let Some((stream, _, row)) = removed.find(|(_, after, row)| is_missed(*after, row)) {
            let (through, first_offset) = (row.removed.through, row.removed.first_offset);
            return Ok(Response::Trimmed(CopiedTrim { stream, through, first_offset }));
        }
        let wanted = Wanted::new(snapshot, read, Version::ZERO);
        let mut objects = Vec::from_iter(self.objects_for(snapshot, &wanted).take(OBJECTS_MAX + 1));
        let mut through = read.through.min(snapshot.manifest.version);
        if objects.len() > OBJECTS_MAX {
            through = objects.pop().expect("there are some").row.after;
        }
        // A read of many streams needs a chunk of each for several responses.
        let largest_bytes = objects.iter().map(|object| object.row.bytes()).max().unwrap_or(0);
        self.0.cache.borrow_mut().grow_to(2 * largest_bytes);
        // Directories are read together, because those of a sparse stream have little.
        let (mut blocks, mut room_bytes) = (Vec::new(), read.bytes_max);
        let count = if objects.first().is_some_and(|first| first.row.bytes() > room_bytes) {
            2
        } else {
            OBJECTS_MAX
        };
        'objects: for objects in objects.chunks(count) {
            let directories =
                join_all(objects.iter().map(|object| wanted.chunks_in(*object))).await;
            for (object, chunks) in objects.iter().zip(directories) {
                let chunks = match chunks {
                    Err(error) if error.kind == ErrorKind::Missing && self.has_bug() => continue,
                    chunks => chunks?,
                };
                let end = wanted.take(*object, chunks, &mut room_bytes, &mut blocks).await?;
                if let Some(end) =
                    end.or((room_bytes <= read.bytes_max / 2).then_some(object.row.through))
                {
                    through = through.min(end);
                    break 'objects;
                }
            }
        }
        Ok(Response::Blocks(through, blocks))
    }

    fn objects_for<'a>(
        &'a self,
        snapshot: &'a Snapshot,
        wanted: &'a Wanted<'_>,
    ) -> impl Iterator<Item = Object<'a>> {
        let after = wanted.starts.iter().copied().min().unwrap_or(Version::MAX);
        let rows = snapshot.objects_in(after, wanted.read.through).filter(|row| {
            let mut streams = wanted.streams.iter().zip(&wanted.starts);
            streams.any(|(stream, start)| row.streams.may_have(*stream) && *start < row.through)
        });
        let rows =
            rows.filter(|row| wanted.read.time_range.is_none_or(|range| row.times.overlaps(range)));
        rows.map(|row| self.object(snapshot, row))
    }

    fn has_bug(&self) -> bool {
        self.bugs().is_active_in_log(LogBug::MissingObjectSkipped)
    }
}

impl<'a> Wanted<'a> {
    fn new(snapshot: &Snapshot, read: &'a Read, after: Version) -> Self {
        let starts = read.starts.iter().map(|(stream, start)| (*stream, after.max(*start)));
        let (streams, starts) =
            starts.filter(|(stream, start)| *start < snapshot.stream(*stream).end.version).unzip();
        Self { read, streams, starts }
    }

    fn start_of(&self, stream: StreamId) -> Version {
        self.starts[self.streams.binary_search(&stream).expect("only its streams are read")]
    }

    async fn chunks_in(&self, object: Object<'_>) -> Result<Vec<Chunk>> {
        let mut chunks = object.chunks_of(&self.streams).await?;
        chunks.retain(|chunk| {
            chunk.end.version > self.start_of(chunk.stream)
                && chunk.start.version <= self.read.through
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

    /// Appends the whole versions of one object that fit `room_bytes`, and at least one to an empty response.
    /// Returns the watermark if the object has more.
    async fn take(
        &self,
        object: Object<'_>,
        chunks: Vec<Chunk>,
        room_bytes: &mut u64,
        blocks: &mut Vec<ArchivedBlock>,
    ) -> Result<Option<Version>> {
        let (chunks, mut through) = self.select(chunks, *room_bytes);
        let (limit, mut found) =
            (through.unwrap_or(Version::MAX).min(self.read.through), Vec::new());
        let keep = |_, block: ArchivedBlock| {
            if block.version > self.start_of(block.entry.stream) && block.version <= limit {
                found.push(block);
            }
        };
        object.visit(&chunks, keep).await?;
        found.sort_by_key(|block| block.version);
        for version in found.chunk_by(|one, next| one.version == next.version) {
            let bytes: u64 =
                version.iter().map(|block| u64::from(block.entry.bytes) + ENTRY_BYTES).sum();
            if bytes > *room_bytes && !blocks.is_empty() {
                through = Some(version[0].version.minus_saturating(1));
                break;
            }
            version.iter().try_for_each(|block| object.check(block))?;
            *room_bytes = room_bytes.saturating_sub(bytes);
            blocks.extend_from_slice(version);
        }
        Ok(through)
    }
}
