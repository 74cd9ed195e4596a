//! Data objects: whole versions, with their blocks as the log stores them. Little-endian.
//!
//! ```text
//! object  = | "MRBK" | u32 format | version* |
//! version = | u64 version | u64 commit time | u32 block count | block* |
//! block   = | u64 stream | u64 base offset | u32 record count | u32 bytes | u32 crc32c | body |
//! ```

use bytes::{Buf, BufMut, Bytes, BytesMut};
use common::archive::ArchivedBlock;
use common::message::PulledBlock;
use common::{Offset, StreamId, Version, WallTime};

use crate::manifest::FORMAT;

const MAGIC: &[u8; 4] = b"MRBK";
const VERSION_HEADER_BYTES: usize = 20;
const BLOCK_HEADER_BYTES: usize = 28;
/// Small bodies are copied together, because each part of a payload costs a system call.
const COPIED_BYTES_MAX: usize = 32 << 10;
const BUFFER_BYTES: usize = 256 << 10;

/// The blocks of one version.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Batch {
    /// The version.
    pub version: Version,
    /// Its commit time.
    pub commit_time: WallTime,
    /// Entries and bodies, by stream.
    pub blocks: Vec<(PulledBlock, Bytes)>,
}

impl Batch {
    /// The versions of blocks that are in order.
    pub(crate) fn all_of(blocks: &[ArchivedBlock]) -> Vec<Self> {
        let batch = |blocks: &[ArchivedBlock]| Self {
            version: blocks[0].version,
            commit_time: blocks[0].commit_time,
            blocks: blocks.iter().map(|block| (block.entry, block.body.clone())).collect(),
        };
        blocks.chunk_by(|one, next| one.version == next.version).map(batch).collect()
    }

    pub(crate) fn into_blocks(self) -> impl Iterator<Item = ArchivedBlock> {
        let Self { version, commit_time, blocks } = self;
        blocks
            .into_iter()
            .map(move |(entry, body)| ArchivedBlock::new(version, commit_time, entry, body))
    }
}

/// An object that is being filled.
pub(crate) struct Encoder {
    parts: Vec<Bytes>,
    parts_bytes: usize,
    /// Headers and small bodies that follow the parts.
    buffer: BytesMut,
    pub(crate) first_version: Version,
}

impl Encoder {
    pub(crate) fn new(first_version: Version) -> Self {
        let mut buffer = BytesMut::with_capacity(BUFFER_BYTES);
        buffer.put_slice(MAGIC);
        buffer.put_u32_le(FORMAT);
        Self { parts: Vec::new(), parts_bytes: 0, buffer, first_version }
    }

    pub(crate) fn push(&mut self, batch: Batch) {
        self.make_room(VERSION_HEADER_BYTES);
        self.buffer.put_u64_le(batch.version.0);
        self.buffer.put_u64_le(batch.commit_time.0);
        self.buffer.put_u32_le(batch.blocks.len() as u32);
        for (entry, body) in batch.blocks {
            let is_copied = body.len() <= COPIED_BYTES_MAX;
            self.make_room(BLOCK_HEADER_BYTES + if is_copied { body.len() } else { 0 });
            self.buffer.put_u64_le(entry.stream.0);
            self.buffer.put_u64_le(entry.base_offset.0);
            self.buffer.put_u32_le(entry.record_count);
            self.buffer.put_u32_le(entry.bytes);
            self.buffer.put_u32_le(entry.checksum);
            if is_copied {
                self.buffer.put_slice(&body);
            } else {
                self.flush();
                self.parts_bytes += body.len();
                self.parts.push(body);
            }
        }
    }

    pub(crate) fn bytes(&self) -> usize {
        self.parts_bytes + self.buffer.len()
    }

    pub(crate) fn finish(mut self) -> Vec<Bytes> {
        self.flush();
        self.parts
    }

    fn make_room(&mut self, bytes: usize) {
        if self.buffer.capacity() - self.buffer.len() < bytes {
            self.flush();
            self.buffer = BytesMut::with_capacity(BUFFER_BYTES);
        }
    }

    fn flush(&mut self) {
        if !self.buffer.is_empty() {
            self.parts_bytes += self.buffer.len();
            self.parts.push(self.buffer.split().freeze());
        }
    }
}

/// Cuts an object into versions, and checks each block against the checksum that the proxy computed.
pub(crate) fn decode(mut rest: Bytes) -> Result<Vec<Batch>, String> {
    if take(&mut rest, 8)? != [*MAGIC, FORMAT.to_le_bytes()].concat() {
        return Err(format!("it is not a data object of format {FORMAT}"));
    }
    let mut batches = Vec::new();
    while !rest.is_empty() {
        let mut header = take(&mut rest, VERSION_HEADER_BYTES)?;
        let (version, commit_time) = (Version(header.get_u64_le()), WallTime(header.get_u64_le()));
        let mut blocks: Vec<(PulledBlock, Bytes)> = Vec::new();
        for _ in 0..header.get_u32_le() {
            let mut header = take(&mut rest, BLOCK_HEADER_BYTES)?;
            let entry = PulledBlock {
                stream: StreamId(header.get_u64_le()),
                base_offset: Offset(header.get_u64_le()),
                record_count: header.get_u32_le(),
                bytes: header.get_u32_le(),
                checksum: header.get_u32_le(),
            };
            let body = take(&mut rest, entry.bytes as usize)?;
            if crc32c::crc32c(&body) != entry.checksum {
                return Err(format!(
                    "the block of {} at {version} fails its checksum",
                    entry.stream
                ));
            }
            if blocks.last().is_some_and(|(last, _)| last.stream >= entry.stream) {
                return Err(format!("the streams of {version} are out of order"));
            }
            blocks.push((entry, body));
        }
        batches.push(Batch { version, commit_time, blocks });
    }
    Ok(batches)
}

fn take(rest: &mut Bytes, count: usize) -> Result<Bytes, String> {
    if rest.len() < count {
        return Err("it ends within a version".to_owned());
    }
    Ok(rest.split_to(count))
}
