//! Data objects: the blocks of some streams in a range of versions, by stream and then by version.
//!
//! ```text
//! object         = | "MRAO" | chunk* | directory page* | head |
//! chunk          = | BlockHeader* | bodies |         consecutive blocks of one stream
//! directory page = | list of Chunk |
//! head           = | list of DirectoryPage |
//! ```
//!
//! One stream's blocks are found with three small reads, however many streams the object has.

use core::ops::Range;
use std::collections::BTreeMap;

use bytes::Bytes;
use common::archive::ArchivedBlock;
use common::message::PulledBlock;
use common::record::sections;
use common::{Offset, StreamId, TimeKind, TimeRange, Version, WallTime};

use super::codec::stored;
use super::manifest::{Name, Position};
use super::stream_set::StreamSet;
use super::{Codec, encode};

const MAGIC: &[u8; 4] = b"MRAO";
/// An object with several streams has at most a span's nominal size divided by this number. That bounds what
/// a purge of one stream rewrites.
const OBJECTS_PER_SPAN: u64 = 8;
/// A chunk ends when it has a span's nominal size divided by this number, or `CHUNK_BYTES`.
const CHUNKS_PER_SPAN: u64 = 256;
const CHUNK_BYTES: u64 = 256 << 10;
const PAGE_CHUNKS: usize = if cfg!(test) { 4 } else { 512 };
const BLOCK_HEADER_BYTES: u64 = 28;

stored! {
    /// A data object.
    struct ObjectRow {
        scope: Scope,
        name: Name,
        /// Zero, or its place in the manifest's `origins`, counted from 1.
        origin: u32,
        /// The end of its head is the end of the object.
        head: Extent,
    }
}

stored! {
    /// Bounds on some blocks.
    struct Scope {
        /// The first block is above this version.
        after: Version,
        through: Version,
        times: Times,
        streams: StreamSet,
    }
}

stored! {
    /// A part of an object.
    #[derive(Copy)]
    struct Extent {
        at: u64,
        bytes: u32,
        checksum: u32,
    }
}

stored! {
    #[derive(Copy)]
    struct DirectoryPage {
        first_stream: StreamId,
        last_stream: StreamId,
        extent: Extent,
    }
}

stored! {
    #[derive(Copy)]
    struct Chunk {
        stream: StreamId,
        /// The place before its first block, with that block's own version.
        start: Position,
        end: Position,
        times: Times,
        /// Its block headers. Each body has a checksum of its own.
        headers: Extent,
    }
}

stored! {
    /// The lowest and highest times of some records. A clock may have been set back between them.
    #[derive(Copy)]
    struct Times {
        first_commit: WallTime,
        last_commit: WallTime,
        first_event_us: i64,
        last_event_us: i64,
    }
}

stored! {
    #[derive(Copy)]
    struct BlockHeader {
        version: Version,
        commit_time: WallTime,
        record_count: u32,
        bytes: u32,
        checksum: u32,
    }
}

impl ObjectRow {
    pub(crate) const fn bytes(&self) -> u64 {
        self.head.range().end
    }
}

impl Scope {
    /// Whether it shares a version with `(after, through]`.
    pub(crate) fn overlaps(&self, after: Version, through: Version) -> bool {
        self.after.max(after) < self.through.min(through)
    }

    /// Whether it may have a block of `stream` in `(after, through]`.
    pub(crate) fn may_have(&self, stream: StreamId, after: Version, through: Version) -> bool {
        self.overlaps(after, through) && self.streams.may_have(stream)
    }
}

impl Extent {
    pub(crate) const fn range(&self) -> Range<u64> {
        self.at..self.at.saturating_add(self.bytes as u64)
    }

    /// Appends `bytes` to an object.
    fn append(object: &mut Vec<u8>, bytes: &[u8]) -> Self {
        let at = object.len() as u64;
        object.extend_from_slice(bytes);
        Self {
            at,
            bytes: u32::try_from(bytes.len()).expect("it is small"),
            checksum: crc32c::crc32c(bytes),
        }
    }
}

impl Chunk {
    /// Its headers and bodies.
    pub(crate) const fn range(&self) -> Range<u64> {
        self.headers.at..self.headers.range().end.saturating_add(self.body_bytes())
    }

    pub(crate) const fn body_bytes(&self) -> u64 {
        self.end.bytes.saturating_sub(self.start.bytes)
    }

    /// Cuts the bytes of [`Chunk::range`] into blocks, each with the place after it. `None` if the headers
    /// are damaged. The bodies are not checked.
    pub(crate) fn blocks(
        &self,
        bytes: &Bytes,
    ) -> Option<impl Iterator<Item = (Position, ArchivedBlock)>> {
        let headers = bytes.get(..self.headers.bytes as usize)?;
        let parse = |mut rest| core::iter::from_fn(move || BlockHeader::take(&mut rest));
        let body_bytes: u64 = parse(headers).map(|header| u64::from(header.bytes)).sum();
        let is_intact = crc32c::crc32c(headers) == self.headers.checksum
            && headers.len() as u64 + body_bytes == bytes.len() as u64;
        let (mut position, mut at) = (self.start, headers.len());
        is_intact.then_some(parse(headers).map(move |header| {
            let BlockHeader { version, commit_time, record_count, bytes: length, checksum } =
                header;
            let base_offset = position.offset;
            let entry = PulledBlock {
                stream: self.stream,
                base_offset,
                record_count,
                bytes: length,
                checksum,
            };
            let block = ArchivedBlock::new(
                version,
                commit_time,
                entry,
                bytes.slice(at..at + length as usize),
            );
            at += length as usize;
            position = position.after(&block);
            (position, block)
        }))
    }
}

impl Times {
    pub(crate) fn overlaps(&self, range: TimeRange) -> bool {
        match range.kind() {
            TimeKind::Commit => {
                range.overlaps(self.first_commit.0 as i64, self.last_commit.0 as i64)
            }
            TimeKind::Event => range.overlaps(self.first_event_us, self.last_event_us),
        }
    }

    /// A block that cannot be parsed matches every time, so that a pull gets it and reports the error.
    fn of(block: &ArchivedBlock) -> Self {
        let time = block.commit_time;
        let with_events = |(first_event_us, last_event_us)| Self {
            first_commit: time,
            last_commit: time,
            first_event_us,
            last_event_us,
        };
        let Ok(sections) = sections(&block.body) else { return with_events((i64::MIN, i64::MAX)) };
        let bounds = sections.iter().map(|of| TimeKind::Event.bounds_us(&of.records, time));
        bounds.map(with_events).fold(with_events((i64::MAX, i64::MIN)), Self::union)
    }

    pub(crate) fn union(self, other: Self) -> Self {
        Self {
            first_commit: self.first_commit.min(other.first_commit),
            last_commit: self.last_commit.max(other.last_commit),
            first_event_us: self.first_event_us.min(other.first_event_us),
            last_event_us: self.last_event_us.max(other.last_event_us),
        }
    }
}

impl Position {
    /// The place after `block`, which begins here.
    pub(crate) const fn after(self, block: &ArchivedBlock) -> Self {
        let bytes = self.bytes.saturating_add(block.entry.bytes as u64);
        Self { version: block.version, offset: block.end_offset(), bytes }
    }

    /// The place before `block`, which ends here.
    pub(crate) const fn before(self, block: &ArchivedBlock) -> Self {
        let bytes = self.bytes.saturating_sub(block.entry.bytes as u64);
        Self { version: block.version, offset: block.entry.base_offset, bytes }
    }
}

/// The blocks of the next span.
#[derive(Debug, Default)]
pub(crate) struct SpanBuilder {
    /// Each with the place after it.
    streams: BTreeMap<StreamId, Vec<(Position, ArchivedBlock)>>,
    bytes: u64,
}

impl SpanBuilder {
    /// Adds a stream's next block, which ends at `end`. A gap may precede it.
    pub(crate) fn push(&mut self, end: Position, block: ArchivedBlock) {
        let blocks = self.streams.entry(block.entry.stream).or_default();
        let expected: Option<Offset> = blocks.last().map(|(end, _)| end.offset);
        assert!(
            expected.is_none_or(|at| at <= block.entry.base_offset),
            "I12: {block:?} after {expected:?}"
        );
        self.bytes += stored_bytes(&block);
        blocks.push((end, block));
    }

    /// Drops the blocks of a stream.
    pub(crate) fn remove(&mut self, stream: StreamId) {
        let blocks = self.streams.remove(&stream).unwrap_or_default();
        self.bytes -= blocks.iter().map(|(_, block)| stored_bytes(block)).sum::<u64>();
    }

    pub(crate) const fn bytes(&self) -> u64 {
        self.bytes
    }

    /// The objects and their rows, still without names.
    pub(crate) fn encode(&self, span_bytes: u64) -> impl Iterator<Item = (Bytes, ObjectRow)> {
        let mut objects = Vec::<(u64, Vec<&[_]>)>::new();
        for blocks in self.streams.values() {
            let added: u64 = blocks.iter().map(|(_, block)| stored_bytes(block)).sum();
            match objects.last_mut() {
                Some((bytes, streams)) if *bytes + added <= span_bytes / OBJECTS_PER_SPAN => {
                    *bytes += added;
                    streams.push(blocks);
                }
                _ => objects.push((added, vec![blocks])),
            }
        }
        let chunk_bytes = CHUNK_BYTES.min(span_bytes / CHUNKS_PER_SPAN);
        objects
            .into_iter()
            .filter_map(move |(bytes, streams)| encode_object(&streams, bytes, chunk_bytes))
    }
}

fn encode_object(
    streams: &[&[(Position, ArchivedBlock)]],
    block_bytes: u64,
    chunk_bytes: u64,
) -> Option<(Bytes, ObjectRow)> {
    let mut object = Vec::with_capacity((block_bytes + block_bytes / 16) as usize);
    object.extend_from_slice(MAGIC);
    let mut chunks = Vec::new();
    for blocks in streams {
        let mut bytes = 0;
        let runs = blocks.chunk_by(|(end, block), (_, next)| {
            bytes += stored_bytes(block);
            let continues = bytes < chunk_bytes && end.offset == next.entry.base_offset;
            bytes = if continues { bytes } else { 0 };
            continues
        });
        chunks.extend(runs.map(|blocks| append_chunk(&mut object, blocks)));
    }
    let head = Vec::from_iter(chunks.chunks(PAGE_CHUNKS).map(|page| DirectoryPage {
        first_stream: page[0].stream,
        last_stream: page[page.len() - 1].stream,
        extent: Extent::append(&mut object, &encode(&page.to_vec())),
    }));
    let scope = Scope {
        after: chunks.iter().map(|chunk| chunk.start.version).min()?.minus_saturating(1),
        through: chunks.iter().map(|chunk| chunk.end.version).max()?,
        times: chunks.iter().map(|chunk| chunk.times).reduce(Times::union)?,
        streams: chunks.iter().map(|chunk| chunk.stream).collect(),
    };
    let head = Extent::append(&mut object, &encode(&head));
    Some((object.into(), ObjectRow { scope, head, ..ObjectRow::default() }))
}

fn stored_bytes(block: &ArchivedBlock) -> u64 {
    BLOCK_HEADER_BYTES + u64::from(block.entry.bytes)
}

fn append_chunk(object: &mut Vec<u8>, blocks: &[(Position, ArchivedBlock)]) -> Chunk {
    let mut headers = Vec::new();
    for (_, ArchivedBlock { version, commit_time, entry, .. }) in blocks {
        let PulledBlock { record_count, bytes, checksum, .. } = *entry;
        BlockHeader { version: *version, commit_time: *commit_time, record_count, bytes, checksum }
            .put(&mut headers);
    }
    let headers = Extent::append(object, &headers);
    blocks.iter().for_each(|(_, block)| object.extend_from_slice(&block.body));
    let (first_end, first) = &blocks[0];
    Chunk {
        stream: first.entry.stream,
        start: first_end.before(first),
        end: blocks[blocks.len() - 1].0,
        times: blocks[1..]
            .iter()
            .map(|(_, block)| Times::of(block))
            .fold(Times::of(first), Times::union),
        headers,
    }
}
