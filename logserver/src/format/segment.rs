//! Encodes and decodes the header, footer and trailer of a segment file.
//!
//! ```text
//! 0        4096                frames end, padded                                   last page
//! | header | flush group | ... | footer | index pages ... | time index | unused | trailer |
//!                              ^ on a page boundary                               | points back
//!                              `--------------------------------------------------'
//! ```
//!
//! The header is written together with the segment's first flush group. Writing the footer and then the
//! trailer *seals* a segment. A segment without a trailer is read by scanning. Every structure is padded with
//! zeros to whole pages.
//!
//! ```text
//! header                                    trailer
//! off size field                            off size field
//!   0   4  magic            "MRSG"            0   4  magic           "MRTR"
//!   4   4  checksum         over 8..80        4   4  checksum        over 8..48
//!   8   2  format version   FORMAT            8   2  format version  FORMAT
//!  10   2  zero                              10   2  zero
//!  12   4  previous hash    of the last      12   4  footer checksum as the footer has it
//!                           frame before     16   8  node
//!  16   8  node                              24   8  segment
//!  24   8  segment                           32   8  footer offset   in the file
//!  32   8  segment bytes    of the file      40   8  footer bytes    without padding
//!  40   8  first sequence
//!  48   8  epoch            at the start     epoch start
//!  56   8  previous version                   0   8  epoch
//!  64   8  last sequence    of a compacted    8   8  previous version: its recovery version
//!  72   4  last hash        segment
//!  76   4  compacted        1, else 0
//!
//! footer = head (128) | epoch starts (16 each) | stream summaries | fence pointers      see `contents`
//! off size field
//!   0   4  magic            "MRFT"           56   8  last sequence
//!   4   4  checksum         over 8..end      64   8  last version
//!   8   2  format version   FORMAT           72   8  last epoch
//!  10   2  zero                              80   8  last known committed
//!  12   4  last hash                         88   8  last commit time
//!  16   8  node                              96   4  epoch starts     count
//!  24   8  segment                          100   4  entries          in the index pages
//!  32   8  footer bytes     without padding 104   4  summaries        count
//!  40   8  frames end       in the file     108   4  zero
//!  48   8  first sequence                   112   8  end              last version that no epoch dropped
//!                                           120   8  zero
//! ```
//!
//! A *compacted* segment has been rewritten without its trimmed blocks. Its frames keep their headers except
//! for length, block count and hashes, and frames that have lost all their blocks are omitted. The segment
//! header records the original last frame, because the next segment's chain continues from that frame.
//!
//! A footer lists the blocks that were live when it was written. It is written only when all of them are
//! known to be committed, so no later recovery drops a listed block.

use bytes::Bytes;
use common::disk::{PAGE_BYTES, padded};
use common::{Epoch, NodeId, SegmentId, Sequence, Version, WallTime};
use thiserror::Error;
use zerocopy::little_endian::{U16, U32, U64};
use zerocopy::{FromBytes, Immutable, IntoBytes, KnownLayout, Unaligned};

use super::contents::{Contents, contents_bytes_max, page_count};
use super::flaw::{Flaw, check, read, seal};
#[doc(hidden)]
pub use crate::released::segment::*;

/// The format version that this build writes, and the only one that it reads.
pub const FORMAT: u16 = 1;
/// Bytes in front of the first frame.
pub const SEGMENT_HEADER_BYTES: u64 = PAGE_BYTES;
/// Bytes of the trailer, at the end of the file.
pub const TRAILER_BYTES: u64 = PAGE_BYTES;

const HEADER_MAGIC: [u8; 4] = *b"MRSG";
const FOOTER_MAGIC: [u8; 4] = *b"MRFT";
const TRAILER_MAGIC: [u8; 4] = *b"MRTR";
const HEADER_BYTES: usize = size_of::<RawSegmentHeader>();
const FOOTER_HEAD_BYTES: usize = size_of::<RawFooter>();
const EPOCH_START_BYTES: usize = size_of::<RawEpochStart>();
const TRAILER_FIELD_BYTES: usize = size_of::<RawTrailer>();

const _: () = assert!(HEADER_BYTES == 80 && TRAILER_FIELD_BYTES == 48, "as drawn above");
const _: () = assert!(FOOTER_HEAD_BYTES == 128 && EPOCH_START_BYTES == 16, "as drawn above");

/// The first page of a segment. It identifies the segment and links it to the preceding frame of the log.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub struct SegmentHeader {
    /// The node that owns the log.
    pub node: NodeId,
    /// Its id.
    pub segment: SegmentId,
    /// The length of the file.
    pub segment_bytes: u64,
    /// The sequence of its first frame.
    pub first_sequence: Sequence,
    /// The hash of the frame before that; 0 for the first segment of a log.
    pub previous_hash: u32,
    /// The epoch of the frame before that.
    pub epoch: Epoch,
    /// The version of the frame before that.
    pub previous_version: Version,
    /// For a compacted segment, its last frame before compaction.
    pub condensed: Option<CompactedEnd>,
}

/// The original last frame of a compacted segment. The next segment's chain continues from it.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub struct CompactedEnd {
    /// Its sequence.
    pub sequence: Sequence,
    /// Its hash.
    pub hash: u32,
}

/// Where an epoch begins in a log.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct EpochStart {
    /// The epoch.
    pub epoch: Epoch,
    /// The version before the epoch's first: the recovery version at which the previous epoch ended.
    pub previous_version: Version,
}

/// Describes the frames of a sealed segment and indexes its blocks.
#[derive(Clone, PartialEq, Eq, Hash, Debug)]
pub struct Footer {
    /// The node that owns the log.
    pub node: NodeId,
    /// The segment's id.
    pub segment: SegmentId,
    /// The file offset after the last frame, without padding; [`SEGMENT_HEADER_BYTES`] if there are no
    /// frames.
    pub frames_end: u64,
    /// The sequence of the first frame.
    pub first_sequence: Sequence,
    /// The sequence of the last frame; one below `first_sequence` when there are no frames.
    pub last_sequence: Sequence,
    /// The hash of the last frame, which the next segment's first frame stores as its previous hash.
    pub last_hash: u32,
    /// The last frame's version.
    pub last_version: Version,
    /// The last frame's epoch.
    pub last_epoch: Epoch,
    /// The known committed version in the last frame.
    pub last_known_committed: Version,
    /// The latest commit time of its frames.
    pub last_commit_time: WallTime,
    /// Its last version that no epoch has dropped.
    pub end: Version,
    /// The epochs whose first frame lies in this segment, ascending.
    pub epoch_starts: Vec<EpochStart>,
    /// The stream summaries and fence pointers.
    pub contents: Contents,
}

/// The last page of a sealed segment.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub struct Trailer {
    /// The node that owns the log.
    pub node: NodeId,
    /// The segment's id.
    pub segment: SegmentId,
    /// The file offset of the footer, on a page boundary.
    pub footer_offset: u64,
    /// Bytes of the footer, without padding.
    pub footer_bytes: u64,
    /// The footer's checksum.
    pub footer_checksum: u32,
}

/// Why a segment's header, footer, trailer or index is unusable.
#[derive(Clone, PartialEq, Eq, Debug, Error)]
pub enum SegmentError {
    /// It isn't there, or is damaged.
    #[error("{0}")]
    Flaw(#[from] Flaw),
    /// It is intact, but its fields contradict each other.
    #[error("contradicts itself: {what}")]
    Contradiction {
        /// Which fields.
        what: &'static str,
    },
    /// It is intact, but of another segment: left over in a recycled file, or a misdirected write.
    #[error("of segment {found}")]
    OtherSegment {
        /// The segment id that was found.
        found: SegmentId,
    },
    /// It is intact, but the file belongs to another node.
    #[error("of node {found}")]
    OtherNode {
        /// The node id that was found.
        found: NodeId,
    },
    /// The header is intact, but does not continue from the log's last frame.
    #[error("follows frame {found} with hash {previous_hash:08x}, not the log's last")]
    Chain {
        /// The sequence before the segment's first frame.
        found: Sequence,
        /// The hash that the header gives for that frame.
        previous_hash: u32,
    },
}

/// The bytes to reserve after the frames for the footer and the index pages, in whole pages.
#[must_use]
pub const fn footer_bytes_max(blocks: usize, streams: usize, epoch_starts: usize) -> u64 {
    let contents = contents_bytes_max(blocks, streams);
    let footer = FOOTER_HEAD_BYTES + epoch_starts * EPOCH_START_BYTES + contents;
    padded(footer as u64) + page_count(blocks) as u64 * PAGE_BYTES
}

/// The offset of the trailer in a file of `segment_bytes`. Frames and footer must end at or before it.
#[must_use]
pub fn trailer_offset(segment_bytes: u64) -> u64 {
    assert!(segment_bytes.is_multiple_of(PAGE_BYTES), "{segment_bytes} bytes are no whole pages");
    assert!(
        segment_bytes > SEGMENT_HEADER_BYTES + TRAILER_BYTES,
        "{segment_bytes} bytes hold no frame"
    );
    segment_bytes - TRAILER_BYTES
}

impl SegmentHeader {
    /// Encodes the header as one page.
    #[must_use]
    pub fn encode(&self) -> Bytes {
        let end = self.condensed.unwrap_or(CompactedEnd { sequence: Sequence::ZERO, hash: 0 });
        let raw = RawSegmentHeader {
            magic: HEADER_MAGIC,
            checksum: U32::ZERO,
            format: FORMAT.into(),
            zero: U16::ZERO,
            previous_hash: self.previous_hash.into(),
            node: self.node.0.into(),
            segment: self.segment.0.into(),
            segment_bytes: self.segment_bytes.into(),
            first_sequence: self.first_sequence.0.into(),
            epoch: self.epoch.0.into(),
            previous_version: self.previous_version.0.into(),
            last_sequence: end.sequence.0.into(),
            last_hash: end.hash.into(),
            is_compacted: u32::from(self.condensed.is_some()).into(),
        };
        sealed_pages(raw.as_bytes().to_vec())
    }

    /// Decodes the header page. Does not check which node and segment it belongs to.
    ///
    /// # Errors
    /// [`SegmentError::Flaw`] or [`SegmentError::Contradiction`].
    pub fn decode(page: &[u8]) -> Result<Self, SegmentError> {
        check(page, HEADER_BYTES, HEADER_MAGIC, FORMAT)?;
        let raw: &RawSegmentHeader = read(page).expect("the check has seen a whole header");
        let header = Self {
            node: NodeId(raw.node.get()),
            segment: SegmentId(raw.segment.get()),
            segment_bytes: raw.segment_bytes.get(),
            first_sequence: Sequence(raw.first_sequence.get()),
            previous_hash: raw.previous_hash.get(),
            epoch: Epoch(raw.epoch.get()),
            previous_version: Version(raw.previous_version.get()),
            condensed: (raw.is_compacted.get() != 0).then_some(CompactedEnd {
                sequence: Sequence(raw.last_sequence.get()),
                hash: raw.last_hash.get(),
            }),
        };
        if header.first_sequence == Sequence::ZERO {
            return Err(SegmentError::Contradiction { what: "the first sequence is 0" });
        }
        let bytes = header.segment_bytes;
        if !bytes.is_multiple_of(PAGE_BYTES) || bytes <= SEGMENT_HEADER_BYTES + TRAILER_BYTES {
            return Err(SegmentError::Contradiction { what: "the length of the file" });
        }
        Ok(header)
    }

    /// Whether this is the header of `segment` on `node`.
    ///
    /// # Errors
    /// [`SegmentError::OtherSegment`] or [`SegmentError::OtherNode`].
    pub fn belongs(&self, node: NodeId, segment: SegmentId) -> Result<(), SegmentError> {
        belongs((self.node, self.segment), node, segment)
    }
}

impl Footer {
    /// Encodes the footer in whole pages, without the index pages that follow it.
    #[must_use]
    pub fn encode(&self) -> Bytes {
        assert_eq!(self.contradiction(), None, "footer of {}", self.segment);
        let bare = self.encoded_bytes();
        let count = |len: usize| U32::from(u32::try_from(len).expect("below the segment's bytes"));
        let raw = RawFooter {
            magic: FOOTER_MAGIC,
            checksum: U32::ZERO,
            format: FORMAT.into(),
            zero: U16::ZERO,
            last_hash: self.last_hash.into(),
            node: self.node.0.into(),
            segment: self.segment.0.into(),
            footer_bytes: (bare as u64).into(),
            frames_end: self.frames_end.into(),
            first_sequence: self.first_sequence.0.into(),
            last_sequence: self.last_sequence.0.into(),
            last_version: self.last_version.0.into(),
            last_epoch: self.last_epoch.0.into(),
            last_known_committed: self.last_known_committed.0.into(),
            last_commit_time: self.last_commit_time.0.into(),
            epoch_start_count: count(self.epoch_starts.len()),
            entry_count: self.contents.entry_count().into(),
            summary_count: count(self.contents.summary_count()),
            zero_too: U32::ZERO,
            end: self.end.0.into(),
            reserved: [0; 8],
        };
        let mut bytes = Vec::with_capacity(padded(bare as u64) as usize);
        bytes.extend_from_slice(raw.as_bytes());
        for start in &self.epoch_starts {
            bytes.extend_from_slice(RawEpochStart::from(start).as_bytes());
        }
        self.contents.encode(&mut bytes);
        assert_eq!(bytes.len(), bare, "the footer of {} has the length it claims", self.segment);
        sealed_pages(bytes)
    }

    fn encoded_bytes(&self) -> usize {
        let starts = self.epoch_starts.len() * EPOCH_START_BYTES;
        FOOTER_HEAD_BYTES + starts + self.contents.encoded_bytes()
    }

    /// Decodes the footer at the start of `bytes`, which the contents then reference without a copy. Does not
    /// check which node and segment it belongs to.
    ///
    /// # Errors
    /// [`SegmentError::Flaw`] or [`SegmentError::Contradiction`].
    pub fn decode(bytes: &Bytes) -> Result<Self, SegmentError> {
        let Some(raw) = read::<RawFooter>(bytes) else {
            return Err(Flaw::Short { have: bytes.len(), need: FOOTER_HEAD_BYTES }.into());
        };
        // Without the magic word, the length field is meaningless.
        let is_one = raw.magic == FOOTER_MAGIC;
        let claimed = usize::try_from(raw.footer_bytes.get()).unwrap_or(usize::MAX);
        let bare = if is_one { claimed.max(FOOTER_HEAD_BYTES) } else { FOOTER_HEAD_BYTES };
        check(bytes, bare, FOOTER_MAGIC, FORMAT)?;
        let starts_end = FOOTER_HEAD_BYTES
            .saturating_add(EPOCH_START_BYTES.saturating_mul(raw.epoch_start_count.get() as usize));
        let (entries, summaries) =
            (raw.entry_count.get() as usize, raw.summary_count.get() as usize);
        let lists = (starts_end <= bare).then(|| bytes.slice(starts_end..bare));
        let contents = lists.and_then(|lists| Contents::decode(&lists, entries, summaries));
        let Some(contents) = contents else {
            return Err(SegmentError::Contradiction { what: "length and counts" });
        };
        let footer = Self {
            node: NodeId(raw.node.get()),
            segment: SegmentId(raw.segment.get()),
            frames_end: raw.frames_end.get(),
            first_sequence: Sequence(raw.first_sequence.get()),
            last_sequence: Sequence(raw.last_sequence.get()),
            last_hash: raw.last_hash.get(),
            last_version: Version(raw.last_version.get()),
            last_epoch: Epoch(raw.last_epoch.get()),
            last_known_committed: Version(raw.last_known_committed.get()),
            last_commit_time: WallTime(raw.last_commit_time.get()),
            end: Version(raw.end.get()),
            epoch_starts: bytes[FOOTER_HEAD_BYTES..starts_end]
                .chunks_exact(EPOCH_START_BYTES)
                .filter_map(read::<RawEpochStart>)
                .map(EpochStart::from)
                .collect(),
            contents,
        };
        match footer.contradiction() {
            Some(what) => Err(SegmentError::Contradiction { what }),
            None if footer.encoded_bytes() != bare => {
                Err(SegmentError::Contradiction { what: "length and counts" })
            }
            None => Ok(footer),
        }
    }

    /// The file offset of the first index page, if the footer is at `footer_offset`.
    #[must_use]
    pub fn index_pages_offset(&self, footer_offset: u64) -> u64 {
        footer_offset + padded(self.encoded_bytes() as u64)
    }

    /// The trailer of a segment whose footer is written at `footer_offset`; `encoded` is [`Footer::encode`].
    #[must_use]
    pub fn trailer(&self, footer_offset: u64, encoded: &[u8]) -> Trailer {
        assert!(footer_offset.is_multiple_of(PAGE_BYTES), "a footer at {footer_offset}");
        assert!(footer_offset >= self.frames_end, "{footer_offset} in {} bytes", self.frames_end);
        let raw: &RawFooter = read(encoded).expect("an encoded footer");
        Trailer {
            node: self.node,
            segment: self.segment,
            footer_offset,
            footer_bytes: raw.footer_bytes.get(),
            footer_checksum: raw.checksum.get(),
        }
    }

    /// Whether this is the footer of `segment` on `node`.
    ///
    /// # Errors
    /// [`SegmentError::OtherSegment`] or [`SegmentError::OtherNode`].
    pub fn belongs(&self, node: NodeId, segment: SegmentId) -> Result<(), SegmentError> {
        belongs((self.node, self.segment), node, segment)
    }

    fn contradiction(&self) -> Option<&'static str> {
        if self.frames_end < SEGMENT_HEADER_BYTES {
            Some("the end of the frames")
        } else if self.first_sequence.0 > self.last_sequence.0.saturating_add(1) {
            Some("first and last sequence")
        } else if self.epoch_starts.windows(2).any(|pair| pair[0].epoch >= pair[1].epoch) {
            Some("epochs out of order")
        } else {
            None
        }
    }
}

impl Trailer {
    /// Encodes the trailer as one page.
    #[must_use]
    pub fn encode(&self) -> Bytes {
        let raw = RawTrailer {
            magic: TRAILER_MAGIC,
            checksum: U32::ZERO,
            format: FORMAT.into(),
            zero: U16::ZERO,
            footer_checksum: self.footer_checksum.into(),
            node: self.node.0.into(),
            segment: self.segment.0.into(),
            footer_offset: self.footer_offset.into(),
            footer_bytes: self.footer_bytes.into(),
        };
        sealed_pages(raw.as_bytes().to_vec())
    }

    /// Decodes the last page of a file of `segment_bytes`. Does not check its node and segment.
    ///
    /// # Errors
    /// [`SegmentError::Flaw`] (as for an unsealed segment) or [`SegmentError::Contradiction`].
    pub fn decode(page: &[u8], segment_bytes: u64) -> Result<Self, SegmentError> {
        check(page, TRAILER_FIELD_BYTES, TRAILER_MAGIC, FORMAT)?;
        let raw: &RawTrailer = read(page).expect("the check has seen a whole trailer");
        let trailer = Self {
            node: NodeId(raw.node.get()),
            segment: SegmentId(raw.segment.get()),
            footer_offset: raw.footer_offset.get(),
            footer_bytes: raw.footer_bytes.get(),
            footer_checksum: raw.footer_checksum.get(),
        };
        let end = trailer.footer_offset.checked_add(trailer.footer_bytes);
        let inside = trailer.footer_offset >= SEGMENT_HEADER_BYTES
            && trailer.footer_offset.is_multiple_of(PAGE_BYTES)
            && trailer.footer_bytes >= FOOTER_HEAD_BYTES as u64
            && end.is_some_and(|end| end <= trailer_offset(segment_bytes));
        if inside {
            Ok(trailer)
        } else {
            Err(SegmentError::Contradiction { what: "the footer lies outside" })
        }
    }

    /// Whether this is the trailer of `segment` on `node`.
    ///
    /// # Errors
    /// [`SegmentError::OtherSegment`] or [`SegmentError::OtherNode`].
    pub fn belongs(&self, node: NodeId, segment: SegmentId) -> Result<(), SegmentError> {
        belongs((self.node, self.segment), node, segment)
    }
}

fn belongs(
    found: (NodeId, SegmentId),
    node: NodeId,
    segment: SegmentId,
) -> Result<(), SegmentError> {
    if found.0 != node {
        Err(SegmentError::OtherNode { found: found.0 })
    } else if found.1 != segment {
        Err(SegmentError::OtherSegment { found: found.1 })
    } else {
        Ok(())
    }
}

pub(super) fn sealed_pages(mut bytes: Vec<u8>) -> Bytes {
    seal(&mut bytes);
    bytes.resize(padded(bytes.len() as u64) as usize, 0);
    bytes.into()
}

#[derive(FromBytes, IntoBytes, Immutable, KnownLayout, Unaligned)]
#[repr(C)]
struct RawSegmentHeader {
    magic: [u8; 4],
    checksum: U32,
    format: U16,
    zero: U16,
    previous_hash: U32,
    node: U64,
    segment: U64,
    segment_bytes: U64,
    first_sequence: U64,
    epoch: U64,
    previous_version: U64,
    last_sequence: U64,
    last_hash: U32,
    is_compacted: U32,
}

#[derive(FromBytes, IntoBytes, Immutable, KnownLayout, Unaligned)]
#[repr(C)]
struct RawFooter {
    magic: [u8; 4],
    checksum: U32,
    format: U16,
    zero: U16,
    last_hash: U32,
    node: U64,
    segment: U64,
    footer_bytes: U64,
    frames_end: U64,
    first_sequence: U64,
    last_sequence: U64,
    last_version: U64,
    last_epoch: U64,
    last_known_committed: U64,
    last_commit_time: U64,
    epoch_start_count: U32,
    entry_count: U32,
    summary_count: U32,
    zero_too: U32,
    end: U64,
    reserved: [u8; 8],
}

#[derive(FromBytes, IntoBytes, Immutable, KnownLayout, Unaligned)]
#[repr(C)]
struct RawTrailer {
    magic: [u8; 4],
    checksum: U32,
    format: U16,
    zero: U16,
    footer_checksum: U32,
    node: U64,
    segment: U64,
    footer_offset: U64,
    footer_bytes: U64,
}

#[derive(FromBytes, IntoBytes, Immutable, KnownLayout, Unaligned)]
#[repr(C)]
pub(super) struct RawEpochStart {
    epoch: U64,
    previous_version: U64,
}

impl From<&EpochStart> for RawEpochStart {
    fn from(start: &EpochStart) -> Self {
        Self { epoch: start.epoch.0.into(), previous_version: start.previous_version.0.into() }
    }
}

impl From<&RawEpochStart> for EpochStart {
    fn from(raw: &RawEpochStart) -> Self {
        Self {
            epoch: Epoch(raw.epoch.get()),
            previous_version: Version(raw.previous_version.get()),
        }
    }
}

#[cfg(test)]
#[path = "segment_tests.rs"]
mod tests;
