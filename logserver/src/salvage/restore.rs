//! Writes the log of a standalone node from the blocks of a backup or an archive.

use std::io;

use bytes::Bytes;
use common::archive::Eviction;
use common::message::PulledBlock;
use common::{Epoch, Version, WallTime};

use super::Target;
use super::writer::{Block, Writer};
use crate::format::frame::BlockEntry;
use crate::format::meta::StreamTrim;

/// Half the default, to save memory. A node opens segments of any size.
const SEGMENT_BYTES: u64 = 32 << 20;

/// A new log of one epoch. It holds one segment in memory.
pub struct RestoredLog<'a> {
    writer: Writer<'a>,
    last: Version,
    evictions: Vec<Eviction>,
}

impl<'a> RestoredLog<'a> {
    /// Starts a log in an empty directory.
    #[must_use]
    pub fn new(target: &'a Target, epoch: Epoch) -> Self {
        Self {
            writer: Writer::new(target, epoch, SEGMENT_BYTES),
            last: Version::ZERO,
            evictions: Vec::new(),
        }
    }

    /// Appends a version. The caller has verified the checksums, and the order of streams and offsets.
    ///
    /// # Errors
    /// If a segment cannot be written.
    pub fn append(
        &mut self,
        version: Version,
        commit_time: WallTime,
        blocks: Vec<(PulledBlock, Bytes)>,
    ) -> io::Result<()> {
        assert!(self.last < version, "I1: {version} after {}", self.last);
        self.last = version;
        let convert = |(entry, body)| {
            let PulledBlock { stream, base_offset, record_count, bytes, checksum } = entry;
            Block::with_entry(
                BlockEntry { stream, base_offset, record_count, bytes, checksum },
                body,
            )
        };
        let blocks: Vec<Block> = blocks.into_iter().map(convert).collect();
        self.writer.append(version, commit_time, &Vec::from_iter(&blocks))
    }

    /// Leaves these blocks in the archive. None of them may be appended.
    pub fn set_evictions(&mut self, evictions: Vec<Eviction>) {
        self.evictions = evictions;
    }

    /// Makes the log durable and returns its last version, which is after `restored`. Idempotency ids age
    /// from there. The first recovery skips versions for the time since `served_at`.
    ///
    /// # Errors
    /// If a file cannot be written.
    pub fn finish(
        mut self,
        trims: Vec<StreamTrim>,
        restored: Version,
        served_at: WallTime,
    ) -> io::Result<Version> {
        assert!(restored < self.last, "the log ends at {}, not after {restored}", self.last);
        self.writer.reset_id_ages();
        self.writer.finish(trims, self.evictions, served_at)?;
        Ok(self.last)
    }
}
