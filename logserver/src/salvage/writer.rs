//! Writes a new log directory: sealed segments of one epoch, the meta slots and the witness.

use std::collections::BTreeMap;
use std::io::{self, Write};
use std::ops::Range;
use std::os::unix::fs::{MetadataExt, fchown};
use std::{fs, mem};

use bytes::Bytes;
use common::archive::Eviction;
use common::disk::{File, PAGE_BYTES, padded};
use common::{Epoch, Offset, SegmentId, Sequence, StreamId, Version, WallTime};

use super::Target;
use crate::format::contents::{Contents, PageEntry, encode_index_pages};
use crate::format::frame::{BlockEntry, FrameHeader, encode_head, frame_bytes, header_hash};
use crate::format::history::HistoryList;
use crate::format::manifest::Manifest;
use crate::format::meta::{Meta, StreamTrim};
use crate::format::segment::{EpochStart, Footer, SegmentHeader, footer_bytes_max};
use crate::format::time_index::TimeIndex;
use crate::format::witness::Witness;
use crate::format::zones::Zones;

const SEGMENT_BYTES_MIN: u64 = 256 << 10;
const SEGMENT_BYTES_MAX: u64 = 64 << 20;

/// A block to append.
pub(super) struct Block {
    pub(super) entry: BlockEntry,
    body: Bytes,
}

/// A log that is being written.
pub(super) struct Writer<'a> {
    target: &'a Target,
    epoch: Epoch,
    segment_bytes: u64,
    /// This field and the next four describe the current segment.
    header: SegmentHeader,
    frames: Vec<u8>,
    entries: Vec<PageEntry>,
    zones: Zones,
    commit_time: WallTime,
    /// This field and the next two describe the last frame.
    sequence: Sequence,
    hash: u32,
    version: Version,
    /// Versions that do not age idempotency ids.
    skipped: Vec<Range<Version>>,
}

impl Block {
    /// A block whose checksum is known.
    pub(super) const fn with_entry(entry: BlockEntry, body: Bytes) -> Self {
        Self { entry, body }
    }

    pub(super) fn new(
        stream: StreamId,
        base_offset: Offset,
        record_count: u32,
        body: Bytes,
    ) -> Self {
        let (bytes, checksum) = (body.len() as u32, crc32c::crc32c(&body));
        Self { entry: BlockEntry { stream, base_offset, record_count, bytes, checksum }, body }
    }
}

impl<'a> Writer<'a> {
    pub(super) fn new(target: &'a Target, epoch: Epoch, segment_bytes: u64) -> Self {
        Self {
            target,
            epoch,
            segment_bytes: segment_bytes.clamp(SEGMENT_BYTES_MIN, SEGMENT_BYTES_MAX),
            header: SegmentHeader {
                node: target.node,
                segment: SegmentId(1),
                segment_bytes: 0,
                first_sequence: Sequence(1),
                previous_hash: 0,
                epoch: Epoch::ZERO,
                previous_version: Version::ZERO,
                condensed: None,
            },
            frames: Vec::new(),
            entries: Vec::new(),
            zones: Zones::new(segment_bytes),
            commit_time: WallTime(0),
            sequence: Sequence::ZERO,
            hash: 0,
            version: Version::ZERO,
            skipped: Vec::new(),
        }
    }

    pub(super) fn append(
        &mut self,
        version: Version,
        commit_time: WallTime,
        blocks: &[&Block],
    ) -> io::Result<()> {
        let entries: Vec<BlockEntry> = blocks.iter().map(|block| block.entry).collect();
        let frame_bytes = frame_bytes(&entries);
        if !self.frames.is_empty()
            && self.file_bytes(frame_bytes, blocks.len()) > self.segment_bytes
        {
            self.seal()?;
        }
        let header = FrameHeader {
            segment: self.header.segment,
            sequence: self.sequence.plus(1),
            previous_hash: self.hash,
            durable_sequence: self.sequence,
            epoch: self.epoch,
            previous_version: self.version,
            version,
            commit_time,
            known_committed: self.version,
            block_count: entries.len() as u32,
            frame_bytes,
        };
        let head = encode_head(&header, &entries);
        if self.frames.is_empty() {
            // Growing step by step would copy the segment, and leave the smaller buffers in the heap.
            self.frames.reserve(self.segment_bytes as usize);
        }
        self.frames.extend_from_slice(&head);
        for block in blocks {
            let offset = PAGE_BYTES + self.frames.len() as u64;
            self.entries.push(PageEntry::new(&header, &block.entry, offset));
            self.zones.add(&header, block.entry.stream, core::slice::from_ref(&block.body));
            self.frames.extend_from_slice(&block.body);
        }
        (self.sequence, self.hash, self.version) = (header.sequence, header_hash(&head), version);
        self.commit_time = self.commit_time.max(commit_time);
        Ok(())
    }

    /// Makes the idempotency ids so far age from here. Their age is counted in versions, and it is unknown
    /// which of the earlier ones a recovery has skipped.
    pub(super) fn reset_id_ages(&mut self) {
        self.skipped.push(Version::ZERO..self.version);
    }

    /// Seals the last segment, and writes the meta and the witness as a clean shutdown would.
    pub(super) fn finish(
        mut self,
        trims: impl IntoIterator<Item = StreamTrim>,
        evictions: impl IntoIterator<Item = Eviction>,
        served_at: WallTime,
    ) -> io::Result<()> {
        self.seal()?;
        let mut history = HistoryList::default();
        let mut starts = BTreeMap::from_iter(trims.into_iter().map(|trim| (trim.stream, trim)));
        for eviction in evictions {
            let trim = starts.insert(eviction.stream, StreamTrim::after(&eviction));
            history.evictions.evict(trim.unwrap_or(StreamTrim::none(eviction.stream)), eviction);
        }
        let witness = Witness { served_at, ..self.witness() };
        let manifest =
            Manifest { witness, skipped: mem::take(&mut self.skipped), ..Manifest::default() };
        let mut meta = Meta {
            generation: 1,
            node: self.target.node,
            locked: self.epoch,
            epochs: vec![self.start()],
            trims: starts.into_values().collect(),
            ends: Vec::new(),
            clean_shutdown: Some(self.sequence),
        };
        for generation in [1, 2] {
            meta.generation = generation;
            self.create(File::Meta(meta.slot()), &[&meta.encode_all(&manifest, &history)])?;
        }
        self.create(File::WITNESS, &[&witness.pages(2)])?;
        fs::File::open(&self.target.path)?.sync_all()
    }

    /// The length of the current segment after an append. It has room for any footer that a server rewrites.
    fn file_bytes(&self, frame_bytes: u64, block_count: usize) -> u64 {
        let blocks = self.entries.len() + block_count;
        let frames = padded(self.frames.len() as u64 + frame_bytes);
        let times = TimeIndex::bytes_max(self.zones.rows_max(block_count));
        2 * PAGE_BYTES + frames + footer_bytes_max(blocks, blocks, 1) + times
    }

    fn seal(&mut self) -> io::Result<()> {
        self.header.segment_bytes = self.file_bytes(0, 0);
        let SegmentHeader { node, segment, first_sequence, segment_bytes, .. } = self.header;
        let (mut bytes, mut entries) = (mem::take(&mut self.frames), mem::take(&mut self.entries));
        entries.sort_unstable_by_key(|entry| (entry.stream, entry.version));
        let footer = Footer {
            node,
            segment,
            frames_end: PAGE_BYTES + bytes.len() as u64,
            first_sequence,
            last_sequence: self.sequence,
            last_hash: self.hash,
            last_version: self.version,
            last_epoch: self.epoch,
            last_known_committed: self.version,
            last_commit_time: mem::take(&mut self.commit_time),
            end: self.version,
            epoch_starts: Vec::from_iter((self.header.epoch < self.epoch).then(|| self.start())),
            contents: Contents::new(&entries),
        };
        let encoded = footer.encode();
        bytes.resize(padded(bytes.len() as u64) as usize, 0);
        bytes.extend_from_slice(&encoded);
        let owner = footer.contents.page_owner(node, segment);
        bytes.extend_from_slice(&encode_index_pages(owner, &entries));
        let zones = mem::replace(&mut self.zones, Zones::new(self.segment_bytes));
        bytes.extend_from_slice(&TimeIndex::new(&zones).encode(owner, self.hash));
        bytes.resize((segment_bytes - 2 * PAGE_BYTES) as usize, 0);
        let trailer = footer.trailer(padded(footer.frames_end), &encoded).encode();
        let trailer = self.witness().embed(&trailer);
        self.create(File::Segment(segment), &[&self.header.encode(), &bytes, &trailer])?;
        self.header = SegmentHeader {
            segment: segment.plus(1),
            first_sequence: self.sequence.plus(1),
            previous_hash: self.hash,
            epoch: self.epoch,
            previous_version: self.version,
            ..self.header
        };
        Ok(())
    }

    const fn start(&self) -> EpochStart {
        EpochStart { epoch: self.epoch, previous_version: Version::ZERO }
    }

    const fn witness(&self) -> Witness {
        Witness {
            known_committed: Version::ZERO,
            node: self.target.node,
            meta_generation: 1,
            sequence: self.sequence,
            epoch: self.epoch,
            version: self.version,
            member_of: self.epoch,
            served_at: WallTime(0),
        }
    }

    fn create(&self, file: File, parts: &[&[u8]]) -> io::Result<()> {
        let mut file = fs::File::create_new(self.target.path.join(file.name()))?;
        let owner = fs::metadata(&self.target.path)?;
        // Only root may change the owner, and only root needs to.
        let _ = fchown(&file, Some(owner.uid()), Some(owner.gid()));
        parts.iter().try_for_each(|part| file.write_all(part))?;
        file.sync_all()
    }
}
