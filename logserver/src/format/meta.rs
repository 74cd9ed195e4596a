//! Encodes and decodes the meta: the lock, epochs and trims that a log server keeps outside its log.
//!
//! The meta has two files, called *slots*, which are written alternately. Its *generation* counts the writes,
//! and is unrelated to a generation of log servers.
//!
//! ```text
//! meta-0: generation 6        meta-1: generation 7        the next write: generation 8 to meta-0
//!
//! slot = head (80) | epoch starts (16 each) | trims (32 each) | ends (16 each) | manifest | history
//!      | evictions | zeros
//! off size field                             trim
//!   0   4  magic           "MRMT"            off size field
//!   4   4  checksum        over 8..end         0   8  stream
//!   8   2  format version  1 to 6              8   8  through          version, inclusive
//!  10   2  clean           1 = shut down      16   8  first offset     that is left
//!  12   4  length          0 in format 1      24   8  last gone        version <= through
//!  16   8  generation
//!  24   8  node                              epoch start: as in `segment`
//!  32   8  locked          epoch
//!  40   8  clean shutdown  last sequence,    end
//!                          when clean         0   8  segment
//!  48   4  epoch starts    count              8   8  last sequence
//!  52   4  trims           count
//!  56   4  ends            count
//!  60   4  history         length
//!  64   4  evictions       length
//!  68   4  packed trims    length
//!  72   4  entries         length
//!  76   4  zero
//! ```
//!
//! Format 2 adds the manifest, format 3 the history, and format 4 the evictions. In format 5 the trims come
//! first, as a journal. Format 6 has packed trims and tagged entries there instead. Every later format
//! keeps the first 16 bytes, so that a build can tell a newer slot from a damaged one.
//!
//! A write replaces the older slot, so a torn write cannot damage the newer one, and the newest intact slot
//! has the last durable state. These actions depend on the meta:
//!
//! - A trim is persisted before its data is removed (I13).
//! - A lock is persisted before the log server responds to it (I8).
//! - A segment's end is persisted before the segment after it is recycled. Otherwise only the footer, which
//!   may get damaged, would record where the remaining segment ends.

pub(crate) mod journal;
pub(crate) mod trim_map;

use bytes::Bytes;
use common::disk::padded;
use common::{Epoch, NodeId, Offset, SegmentId, Sequence, StreamId, Version};
use thiserror::Error;
use zerocopy::little_endian::{U16, U32, U64};
use zerocopy::{FromBytes, Immutable, IntoBytes, KnownLayout, Unaligned};

use self::trim_map::TrimMap;
use super::evictions::Evictions;
use super::flaw::{Flaw, check, read, seal};
use super::history::HistoryList;
use super::manifest::Manifest;
use super::packed::PackedMap;
use super::segment::{EpochStart, RawEpochStart};

/// The format version of a slot without a manifest.
pub const FORMAT: u16 = 1;
/// The format version of a slot with a manifest, which log servers write.
pub const FORMAT_WITH_MANIFEST: u16 = 2;
/// The format version of a slot that lists history files. It is written only while there are any.
pub const FORMAT_WITH_HISTORY: u16 = 3;
/// The format version of a slot that lists evicted streams. It is written only while there are any.
pub const FORMAT_WITH_EVICTIONS: u16 = 4;
/// The format version of a slot with a journal of trims.
const FORMAT_WITH_JOURNAL: u16 = 5;
/// The format version of a slot whose journal begins with packed trims.
const FORMAT_WITH_PACKED_TRIMS: u16 = 6;

/// The `through` of a stream that has moved to other log servers. Such an entry does not say how far the
/// stream is trimmed, and must not be copied to another log.
pub const RELEASED: Version = Version::MAX;

const MAGIC: [u8; 4] = *b"MRMT";
const HEAD_BYTES: usize = size_of::<RawMeta>();
const EPOCH_START_BYTES: usize = size_of::<RawEpochStart>();
const TRIM_BYTES: usize = size_of::<RawTrim>();

const END_BYTES: usize = size_of::<RawEnd>();

const _: () = assert!(HEAD_BYTES == 80 && TRIM_BYTES == 32 && END_BYTES == 16, "as drawn above");

/// The state that a log server persists outside its log.
#[derive(Clone, PartialEq, Eq, Hash, Debug)]
pub struct Meta {
    /// Counts the writes, from 1; its parity is the slot's number.
    pub generation: u64,
    /// The node that owns the log.
    pub node: NodeId,
    /// Pushes of older epochs are refused permanently.
    pub locked: Epoch,
    /// The epochs that this server was recruited for and still holds, ascending; the last one is the latest.
    pub epochs: Vec<EpochStart>,
    /// The trim of each trimmed stream, ascending by stream.
    pub trims: Vec<StreamTrim>,
    /// The ends of the segments whose successor has been recycled, ascending by segment.
    pub ends: Vec<SegmentEnd>,
    /// The log's last sequence, if it was shut down cleanly and nothing has been written since.
    pub clean_shutdown: Option<Sequence>,
}

/// What a slot has beside its [`Meta`].
#[derive(Clone, Debug, Default)]
pub(crate) struct Extensions {
    pub(crate) manifest: Option<Manifest>,
    pub(crate) history: HistoryList,
    /// The meta's own trims are later than these.
    pub(crate) packed: TrimMap,
}

/// A slot whose packed trims are still packed.
pub(crate) type Decoded = Result<(Meta, Extensions), MetaError>;

/// How far a stream has been trimmed.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct StreamTrim {
    /// The stream.
    pub stream: StreamId,
    /// Blocks through this version may be removed.
    pub through: Version,
    /// The first offset that is left.
    pub first_offset: Offset,
    /// The last removed block is at or below this version, which may be below `through`. A consumer that has
    /// read through `last_gone` has missed nothing.
    pub last_gone: Version,
}

/// Where a segment ends.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct SegmentEnd {
    /// The segment.
    pub segment: SegmentId,
    /// Its last frame.
    pub last_sequence: Sequence,
}

/// Why a slot is unusable.
#[derive(Clone, PartialEq, Eq, Debug, Error)]
pub enum MetaError {
    /// It isn't there, or is damaged.
    #[error("{0}")]
    Flaw(#[from] Flaw),
    /// It is intact, but its fields contradict each other.
    #[error("contradicts itself: {what}")]
    Contradiction {
        /// Which fields.
        what: &'static str,
    },
}

/// The result of comparing the two slots.
#[derive(Clone, PartialEq, Eq, Debug)]
#[must_use]
pub enum MetaChoice {
    /// Nothing was ever written.
    Fresh,
    /// One slot is blank and the other is damaged. Without segments, the very first write was torn and the
    /// directory is fresh. With segments, the meta is corrupt.
    FirstTorn {
        /// What is wrong with the damaged one.
        flaw: MetaError,
    },
    /// At least one slot is intact.
    Found {
        /// The contents of the newest intact slot.
        meta: Meta,
        /// Set if the other slot is damaged, by corruption or by a torn write that was never acknowledged.
        other: Option<MetaError>,
    },
    /// Both slots are damaged.
    Corrupt {
        /// What is wrong with each.
        flaws: [MetaError; 2],
    },
}

/// The slot that a generation goes to: 0 or 1.
#[must_use]
pub const fn slot_of(generation: u64) -> u8 {
    (generation % 2) as u8
}

impl Meta {
    /// The slot that this generation goes to: 0 or 1.
    #[must_use]
    pub const fn slot(&self) -> u8 {
        slot_of(self.generation)
    }

    /// The slot's bytes in whole pages, in format 1.
    ///
    /// Panics if a list is not ascending or the generation is 0.
    #[must_use]
    pub fn encode(&self) -> Bytes {
        self.encode_as(FORMAT, [&[]; 3])
    }

    /// Like [`Meta::encode`], but in format 2, with a manifest.
    #[must_use]
    pub fn encode_with(&self, manifest: &Manifest) -> Bytes {
        self.encode_as(FORMAT_WITH_MANIFEST, [&manifest.encode(), &[], &[]])
    }

    /// Like [`Meta::encode_with`], but in the first format that can hold the history.
    pub(crate) fn encode_all(&self, manifest: &Manifest, history: &HistoryList) -> Bytes {
        let format = match (history.is_empty(), history.evictions.is_empty()) {
            (true, true) => return self.encode_with(manifest),
            (false, true) => FORMAT_WITH_HISTORY,
            (_, false) => FORMAT_WITH_EVICTIONS,
        };
        self.encode_as(format, [&manifest.encode(), &history.encode(), &history.evictions.encode()])
    }

    fn encode_as(&self, format: u16, [manifest, history, evictions]: [&[u8]; 3]) -> Bytes {
        assert_eq!(self.contradiction(), None, "{self:?}");
        let count = |len: usize| U32::from(u32::try_from(len).expect("below the limit of streams"));
        let bare = bare_bytes(self.epochs.len(), self.trims.len(), self.ends.len())
            + manifest.len()
            + history.len()
            + evictions.len();
        let raw = RawMeta {
            magic: MAGIC,
            checksum: U32::ZERO,
            format: format.into(),
            clean: u16::from(self.clean_shutdown.is_some()).into(),
            length: if format == FORMAT { U32::ZERO } else { count(bare) },
            generation: self.generation.into(),
            node: self.node.0.into(),
            locked: self.locked.0.into(),
            clean_shutdown: self.clean_shutdown.unwrap_or_default().0.into(),
            epoch_start_count: count(self.epochs.len()),
            trim_count: count(self.trims.len()),
            end_count: count(self.ends.len()),
            history_bytes: count(history.len()),
            eviction_bytes: count(evictions.len()),
            packed_bytes: U32::ZERO,
            entry_bytes: U32::ZERO,
            reserved: [0; 4],
        };
        let mut bytes = Vec::with_capacity(padded(bare as u64) as usize);
        bytes.extend_from_slice(raw.as_bytes());
        for start in &self.epochs {
            bytes.extend_from_slice(RawEpochStart::from(start).as_bytes());
        }
        for trim in &self.trims {
            bytes.extend_from_slice(RawTrim::from(trim).as_bytes());
        }
        for end in &self.ends {
            bytes.extend_from_slice(RawEnd::from(end).as_bytes());
        }
        bytes.extend_from_slice(manifest);
        bytes.extend_from_slice(history);
        bytes.extend_from_slice(evictions);
        assert_eq!(bytes.len(), bare, "generation {} has the length it claims", self.generation);
        seal(&mut bytes);
        bytes.resize(padded(bare as u64) as usize, 0);
        bytes.into()
    }

    /// Reads a slot; `bytes` start with it and may be longer.
    ///
    /// # Errors
    /// [`MetaError`]; [`Flaw::Blank`] and an empty file mean that it was never written.
    pub fn decode(bytes: &[u8]) -> Result<Self, MetaError> {
        Self::decode_with_manifest(bytes).map(|(meta, _)| meta)
    }

    /// Decodes a slot, and its manifest if it has one.
    ///
    /// # Errors
    /// As [`Meta::decode`].
    pub fn decode_with_manifest(bytes: &[u8]) -> Result<(Self, Option<Manifest>), MetaError> {
        Self::decode_all(bytes).map(|(meta, manifest, _)| (meta, manifest))
    }

    /// Decodes a slot with its manifest and its history.
    pub(crate) fn decode_all(
        bytes: &[u8],
    ) -> Result<(Self, Option<Manifest>, HistoryList), MetaError> {
        let (mut meta, Extensions { manifest, history, packed }) = Self::decode_packed(bytes)?;
        meta.unpack(&packed);
        Ok((meta, manifest, history))
    }

    /// Like [`Meta::decode_all`], but leaves the packed trims out of the meta.
    pub(crate) fn decode_packed(bytes: &[u8]) -> Decoded {
        let Some(raw) = read::<RawMeta>(bytes) else {
            return Err(Flaw::Short { have: bytes.len(), need: HEAD_BYTES }.into());
        };
        let (starts, trims) = (raw.epoch_start_count.get() as usize, raw.trim_count.get() as usize);
        // Without the magic word the counts mean nothing.
        let ends = raw.end_count.get() as usize;
        let is_packed = raw.format.get() == FORMAT_WITH_PACKED_TRIMS;
        let [packed_bytes, entry_bytes] = [raw.packed_bytes, raw.entry_bytes]
            .map(|of| if is_packed { of.get() as usize } else { 0 });
        let bare = bare_bytes(starts, trims, ends) + packed_bytes + entry_bytes;
        let bare = if raw.magic == MAGIC { bare } else { bytes.len() };
        let mut history = HistoryList::default();
        let manifest = if raw.magic != MAGIC || raw.format.get() == FORMAT || raw.length.get() == 0
        {
            check(bytes, bare, MAGIC, FORMAT)?;
            None
        } else {
            let mut length = (raw.length.get() as usize).max(HEAD_BYTES);
            if let format @ FORMAT_WITH_HISTORY..=FORMAT_WITH_PACKED_TRIMS = raw.format.get() {
                check(bytes, length, MAGIC, format)?;
                let end = length.saturating_sub(raw.eviction_bytes.get() as usize);
                let start = end.saturating_sub(raw.history_bytes.get() as usize);
                history = HistoryList::decode(&bytes[start..end])
                    .ok_or(MetaError::Contradiction { what: "the history" })?;
                history.evictions = Evictions::decode(&bytes[end..length])
                    .ok_or(MetaError::Contradiction { what: "the evictions" })?;
                length = start;
            } else {
                check(bytes, length, MAGIC, FORMAT_WITH_MANIFEST)?;
            }
            let manifest = bytes.get(bare..length).and_then(Manifest::decode);
            Some(manifest.ok_or(MetaError::Contradiction { what: "the manifest" })?)
        };
        let (packed, lists) = bytes[HEAD_BYTES..bare].split_at(packed_bytes);
        let packed = PackedMap::decode(packed)
            .map(TrimMap)
            .ok_or(MetaError::Contradiction { what: "the packed trims" })?;
        let (entries, lists) = lists.split_at(entry_bytes);
        let journaled = journal::replay(entries, &mut history)
            .ok_or(MetaError::Contradiction { what: "the journal" })?;
        let (lists, end_bytes) = lists.split_at(starts * EPOCH_START_BYTES + trims * TRIM_BYTES);
        let decode_trims = |bytes: &[u8]| {
            bytes
                .chunks_exact(TRIM_BYTES)
                .filter_map(read::<RawTrim>)
                .map(StreamTrim::from)
                .collect()
        };
        let (start_bytes, trims) = if is_packed {
            (&lists[..starts * EPOCH_START_BYTES], journal::latest(journaled))
        } else if raw.format.get() == FORMAT_WITH_JOURNAL {
            let (trim_bytes, start_bytes) = lists.split_at(trims * TRIM_BYTES);
            (start_bytes, journal::latest(decode_trims(trim_bytes)))
        } else {
            let (start_bytes, trim_bytes) = lists.split_at(starts * EPOCH_START_BYTES);
            (start_bytes, decode_trims(trim_bytes))
        };
        let clean_shutdown = match raw.clean.get() {
            0 => None,
            1 => Some(Sequence(raw.clean_shutdown.get())),
            _ => return Err(MetaError::Contradiction { what: "neither clean nor not" }),
        };
        let meta = Self {
            generation: raw.generation.get(),
            node: NodeId(raw.node.get()),
            locked: Epoch(raw.locked.get()),
            epochs: start_bytes
                .chunks_exact(EPOCH_START_BYTES)
                .filter_map(read::<RawEpochStart>)
                .map(EpochStart::from)
                .collect(),
            trims,
            ends: end_bytes
                .chunks_exact(END_BYTES)
                .filter_map(read::<RawEnd>)
                .map(SegmentEnd::from)
                .collect(),
            clean_shutdown,
        };
        match meta.contradiction() {
            Some(what) => Err(MetaError::Contradiction { what }),
            None => Ok((meta, Extensions { manifest, history, packed })),
        }
    }

    fn unpack(&mut self, packed: &TrimMap) {
        if packed.len() > 0 {
            self.trims = journal::latest(packed.iter().chain(self.trims.drain(..)).collect());
        }
    }

    fn contradiction(&self) -> Option<&'static str> {
        if self.generation == 0 {
            Some("the generation is 0")
        } else if self.epochs.windows(2).any(|pair| pair[0].epoch >= pair[1].epoch) {
            Some("epochs out of order")
        } else if self.trims.windows(2).any(|pair| pair[0].stream >= pair[1].stream) {
            Some("streams out of order")
        } else if self.ends.windows(2).any(|pair| pair[0].segment >= pair[1].segment) {
            Some("ends out of order")
        } else {
            None
        }
    }
}

/// Chooses the newest intact slot. Pass an empty slice for a missing file.
pub fn choose(slot0: &[u8], slot1: &[u8]) -> MetaChoice {
    choose_with_history([slot0, slot1]).0
}

/// Like [`choose`], with the history of the chosen slot.
pub(crate) fn choose_with_history(slots: [&[u8]; 2]) -> (MetaChoice, HistoryList) {
    let (mut choice, extensions) = choose_decoded(slots, slots.map(Meta::decode_packed));
    if let MetaChoice::Found { meta, .. } = &mut choice {
        meta.unpack(&extensions.packed);
    }
    (choice, extensions.history)
}

/// The newer of two intact slots with packed trims. Decoding the other would take as long again.
pub(crate) fn decode_newer(slots: [&[u8]; 2]) -> Option<(Meta, Extensions)> {
    let [zero, one] = slots.map(|slot| Some(packed_head(slot)?.generation.get()));
    Meta::decode_packed(slots[usize::from(one? >= zero?)]).ok()
}

/// The node of an intact slot.
#[doc(hidden)]
#[must_use]
pub fn node_of(slot: &[u8]) -> Option<NodeId> {
    let decoded = || Some(Meta::decode(slot).ok()?.node);
    packed_head(slot).map(|head| NodeId(head.node.get())).or_else(decoded)
}

/// The head of a slot in format 6, if the checksum is right.
fn packed_head(slot: &[u8]) -> Option<&RawMeta> {
    let head = read::<RawMeta>(slot)?;
    let length = (head.length.get() as usize).max(HEAD_BYTES);
    check(slot, length, MAGIC, FORMAT_WITH_PACKED_TRIMS).ok().map(|()| head)
}

/// Like [`choose`], for slots that are decoded already.
pub(crate) fn choose_decoded(slots: [&[u8]; 2], decoded: [Decoded; 2]) -> (MetaChoice, Extensions) {
    let blank = |slot: usize| slots[slot].iter().all(|byte| *byte == 0);
    let ((meta, extensions), other) = match decoded {
        [Ok(zero), Ok(one)] => {
            (if zero.0.generation > one.0.generation { zero } else { one }, None)
        }
        [Ok(zero), Err(flaw)] => (zero, (!blank(1)).then_some(flaw)),
        [Err(flaw), Ok(one)] => (one, (!blank(0)).then_some(flaw)),
        [Err(zero), Err(one)] => {
            let choice = match (blank(0), blank(1)) {
                (true, true) => MetaChoice::Fresh,
                (true, false) => MetaChoice::FirstTorn { flaw: one },
                (false, true) => MetaChoice::FirstTorn { flaw: zero },
                (false, false) => MetaChoice::Corrupt { flaws: [zero, one] },
            };
            return (choice, Extensions::default());
        }
    };
    (MetaChoice::Found { meta, other }, extensions)
}

/// The length of the slot that begins with `start`, or `u64::MAX` if its head does not tell.
pub(crate) fn slot_bytes(start: &[u8]) -> u64 {
    let head = read::<RawMeta>(start).filter(|head| head.magic == MAGIC && head.length.get() > 0);
    head.map_or(u64::MAX, |head| head.length.get().into())
}

const fn bare_bytes(epoch_start_count: usize, trim_count: usize, end_count: usize) -> usize {
    let lists = epoch_start_count * EPOCH_START_BYTES + trim_count * TRIM_BYTES;
    HEAD_BYTES + lists + end_count * END_BYTES
}

#[derive(FromBytes, IntoBytes, Immutable, KnownLayout, Unaligned)]
#[repr(C)]
struct RawMeta {
    magic: [u8; 4],
    checksum: U32,
    format: U16,
    clean: U16,
    length: U32,
    generation: U64,
    node: U64,
    locked: U64,
    clean_shutdown: U64,
    epoch_start_count: U32,
    trim_count: U32,
    end_count: U32,
    history_bytes: U32,
    eviction_bytes: U32,
    packed_bytes: U32,
    entry_bytes: U32,
    reserved: [u8; 4],
}

#[derive(FromBytes, IntoBytes, Immutable, KnownLayout, Unaligned)]
#[repr(C)]
struct RawTrim {
    stream: U64,
    through: U64,
    first_offset: U64,
    last_gone: U64,
}

#[derive(FromBytes, IntoBytes, Immutable, KnownLayout, Unaligned)]
#[repr(C)]
struct RawEnd {
    segment: U64,
    last_sequence: U64,
}

impl From<&SegmentEnd> for RawEnd {
    fn from(end: &SegmentEnd) -> Self {
        Self { segment: end.segment.0.into(), last_sequence: end.last_sequence.0.into() }
    }
}

impl From<&RawEnd> for SegmentEnd {
    fn from(raw: &RawEnd) -> Self {
        Self {
            segment: SegmentId(raw.segment.get()),
            last_sequence: Sequence(raw.last_sequence.get()),
        }
    }
}

impl From<&StreamTrim> for RawTrim {
    fn from(trim: &StreamTrim) -> Self {
        Self {
            stream: trim.stream.0.into(),
            through: trim.through.0.into(),
            first_offset: trim.first_offset.0.into(),
            last_gone: trim.last_gone.0.into(),
        }
    }
}

impl From<&RawTrim> for StreamTrim {
    fn from(raw: &RawTrim) -> Self {
        Self {
            stream: StreamId(raw.stream.get()),
            through: Version(raw.through.get()),
            first_offset: Offset(raw.first_offset.get()),
            last_gone: Version(raw.last_gone.get()),
        }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn meta(generation: u64) -> Meta {
        Meta {
            generation,
            node: NodeId(0x0102),
            locked: Epoch(5),
            epochs: vec![
                EpochStart { epoch: Epoch(3), previous_version: Version(0x0304) },
                EpochStart { epoch: Epoch(4), previous_version: Version(0x0506) },
            ],
            trims: vec![StreamTrim {
                stream: StreamId(20),
                through: Version(0x0708),
                first_offset: Offset(0x090a),
                last_gone: Version(0x0605),
            }],
            ends: vec![SegmentEnd { segment: SegmentId(2), last_sequence: Sequence(0x0f10) }],
            clean_shutdown: Some(Sequence(0x0d0e)),
        }
    }

    #[test]
    fn the_bytes_of_a_slot_are_frozen() {
        let fields: &[&[u8]] = &[
            b"MRMT\0\0\0\0",
            &[1, 0, 1, 0, 0, 0, 0, 0],
            &[6, 0, 0, 0, 0, 0, 0, 0, 2, 1, 0, 0, 0, 0, 0, 0],
            &[5, 0, 0, 0, 0, 0, 0, 0, 0x0e, 0x0d, 0, 0, 0, 0, 0, 0],
            &[2, 0, 0, 0, 1, 0, 0, 0, 1, 0, 0, 0],
            &[0; 20],
            &[3, 0, 0, 0, 0, 0, 0, 0, 4, 3, 0, 0, 0, 0, 0, 0],
            &[4, 0, 0, 0, 0, 0, 0, 0, 6, 5, 0, 0, 0, 0, 0, 0],
            &[20, 0, 0, 0, 0, 0, 0, 0, 8, 7, 0, 0, 0, 0, 0, 0],
            &[0x0a, 9, 0, 0, 0, 0, 0, 0, 5, 6, 0, 0, 0, 0, 0, 0],
            &[2, 0, 0, 0, 0, 0, 0, 0, 0x10, 0x0f, 0, 0, 0, 0, 0, 0],
        ];
        let mut golden = fields.concat();
        golden[4..8].copy_from_slice(&GOLDEN_CHECKSUM.to_le_bytes());
        let slot = meta(6).encode();
        assert_eq!(slot[..golden.len()], golden);
        assert_eq!(slot.len(), 4096);
        let endless = Meta { ends: vec![], ..meta(6) }.encode();
        assert_eq!(endless[4..8], ENDLESS_CHECKSUM.to_le_bytes());
        assert_eq!(meta(6).slot(), 0);
    }

    const GOLDEN_CHECKSUM: u32 = 0xecc3_45cb;
    /// The checksum of the same slot with an empty list of ends. It must equal that of a slot without the
    /// list.
    const ENDLESS_CHECKSUM: u32 = 0xfec5_5c2c;

    #[test]
    fn the_newest_good_slot_wins() {
        let (old, new) = (meta(6).encode(), meta(7).encode());
        let found = |generation| MetaChoice::Found { meta: meta(generation), other: None };
        assert_eq!(choose(&old, &new), found(7));
        assert_eq!(choose(&new, &old), found(7));
        assert_eq!(choose(&old, &[]), found(6));
        assert_eq!(choose(&[0; 4096], &new), found(7));
    }

    #[test]
    fn a_torn_write_anywhere_leaves_the_older_slot() {
        let (old, new) = (meta(6).encode(), meta(7).encode());
        let used = bare_bytes(2, 1, 1);
        for at in 0..used {
            let mut flipped = new.to_vec();
            flipped[at] ^= 1 << (at % 8);
            let MetaChoice::Found { meta: found, other } = choose(&old, &flipped) else {
                panic!("byte {at}")
            };
            assert_eq!((found, other.is_some()), (meta(6), true), "byte {at}");
            assert!(matches!(choose(&flipped, &flipped), MetaChoice::Corrupt { .. }), "byte {at}");
            assert!(matches!(choose(&[], &flipped), MetaChoice::FirstTorn { .. }), "byte {at}");
        }
    }

    #[test]
    fn blank_slots_are_a_fresh_directory() {
        assert_eq!(choose(&[], &[]), MetaChoice::Fresh);
        assert_eq!(choose(&[0; 8192], &[0; 10]), MetaChoice::Fresh);
    }

    #[test]
    fn a_slot_may_hold_leftovers_of_a_longer_one() {
        let bare = || Meta { trims: vec![], ends: vec![], ..meta(6) };
        let mut slot = bare().encode().to_vec();
        let end = bare_bytes(2, 0, 0);
        slot[end..].fill(0xee);
        assert_eq!(Meta::decode(&slot), Ok(bare()));
    }

    proptest! {
        #[test]
        fn slots_round_trip(
            generation in 1..u64::MAX,
            clean in any::<Option<u64>>(),
            epochs in prop::collection::btree_map(any::<u64>(), any::<u64>(), 0..4),
            trims in prop::collection::btree_map(any::<u64>(), prop::array::uniform3(any::<u64>()), 0..200),
            ends in prop::collection::btree_map(any::<u64>(), any::<u64>(), 0..300),
        ) {
            let end = |(segment, last)| SegmentEnd {
                segment: SegmentId(segment),
                last_sequence: Sequence(last),
            };
            let written = Meta {
                clean_shutdown: clean.map(Sequence),
                ends: ends.into_iter().map(end).collect(),
                epochs: epochs
                    .into_iter()
                    .map(|(epoch, version)| EpochStart {
                        epoch: Epoch(epoch),
                        previous_version: Version(version),
                    })
                    .collect(),
                trims: trims
                    .into_iter()
                    .map(|(stream, [first, a, b])| StreamTrim {
                        stream: StreamId(stream),
                        through: Version(a.max(b)),
                        first_offset: Offset(first),
                        last_gone: Version(a.min(b)),
                    })
                    .collect(),
                ..meta(generation)
            };
            prop_assert_eq!(Meta::decode(&written.encode()), Ok(written));
        }

        #[test]
        fn hostile_bytes_never_panic(
            mut bytes in prop::collection::vec(any::<u8>(), 0..300),
            counts in (0_u32..8, 0_u32..8, 0_u32..8),
        ) {
            let _ = Meta::decode(&bytes);
            if bytes.len() >= HEAD_BYTES {
                bytes[..4].copy_from_slice(&MAGIC);
                let _ = Meta::decode(&bytes);
                bytes[48..52].copy_from_slice(&counts.0.to_le_bytes());
                bytes[52..56].copy_from_slice(&counts.1.to_le_bytes());
                bytes[56..60].copy_from_slice(&counts.2.to_le_bytes());
                let [starts, trims, ends] = [counts.0, counts.1, counts.2].map(|one| one as usize);
                let end = bare_bytes(starts, trims, ends).min(bytes.len());
                bytes[8..10].copy_from_slice(&[1, 0]);
                seal(&mut bytes[..end]);
                let _ = choose(&bytes, &bytes);
            }
        }
    }
}
