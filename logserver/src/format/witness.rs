//! The witness: a record of how far the log was durable. It is kept outside the active segment, so that
//! opening the log can detect lost writes.
//!
//! ```text
//! off size field                              off size field
//!   0   4  magic           "MRWT"              32   8  sequence     of the last durable frame
//!   4   4  checksum        over 8..80          40   8  epoch        of that frame
//!   8   2  format version  FORMAT              48   8  version      of that frame
//!  10   6  zero                                56   8  member of    epoch
//!  16   8  node                                64   8  served at    microseconds since 1970
//!  24   8  meta generation                     72   8  known committed version
//! ```
//!
//! | where | detects |
//! |---|---|
//! | the two pages of the file `witness`, written in turn | a lost tail, rolled-back meta slots |
//! | each meta slot | segments that are older than the meta |
//! | a trailer page, at [`EMBEDDED_AT`] | a meta without the trims that the footer relies on |
//! | a compacted segment's header page, at [`EMBEDDED_AT`] | the same; `sequence` is the last frame of the file |

use bytes::Bytes;
use common::disk::PAGE_BYTES;
use common::{Epoch, NodeId, Sequence, Version, WallTime};
use zerocopy::little_endian::{U16, U32, U64};
use zerocopy::{FromBytes, Immutable, IntoBytes, KnownLayout, Unaligned};

use super::flaw::{Flaw, check, read, seal};

/// The format version that this build writes and reads.
pub const FORMAT: u16 = 1;
/// The length of an encoded witness.
pub const WITNESS_BYTES: usize = size_of::<RawWitness>();
/// Its offset in a header or trailer page: in the first sector, so that both are written together.
pub const EMBEDDED_AT: usize = 128;

const MAGIC: [u8; 4] = *b"MRWT";
const _: () = assert!(WITNESS_BYTES == 80 && EMBEDDED_AT + WITNESS_BYTES <= 512);

/// The durable state of a log at one moment. Of two witnesses of one log, the later compares greater.
#[derive(Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct Witness {
    /// The node that owns the log.
    pub node: NodeId,
    /// Both meta slots had reached this generation.
    pub meta_generation: u64,
    /// The last durable frame.
    pub sequence: Sequence,
    /// That frame's epoch.
    pub epoch: Epoch,
    /// That frame's version.
    pub version: Version,
    /// The newest published generation that this log is known to have been a member of.
    pub member_of: Epoch,
    /// When the log last served an epoch; zero if it never has.
    pub served_at: WallTime,
    /// The log's known committed version when the frame became durable.
    pub known_committed: Version,
}

impl Witness {
    /// Encodes the witness in the layout of the module header.
    #[must_use]
    pub fn encode(&self) -> [u8; WITNESS_BYTES] {
        let mut bytes: [u8; WITNESS_BYTES] = zerocopy::transmute!(RawWitness {
            magic: MAGIC,
            checksum: U32::ZERO,
            format: FORMAT.into(),
            zero: [0; 6],
            node: self.node.0.into(),
            meta_generation: self.meta_generation.into(),
            sequence: self.sequence.0.into(),
            epoch: self.epoch.0.into(),
            version: self.version.0.into(),
            member_of: self.member_of.0.into(),
            served_at: self.served_at.0.into(),
            known_committed: self.known_committed.0.into(),
        });
        seal(&mut bytes);
        bytes
    }

    /// Reads the witness at the start of `bytes`.
    ///
    /// # Errors
    /// `bytes` do not start with an intact witness of a known format.
    pub fn decode(bytes: &[u8]) -> Result<Self, Flaw> {
        check(bytes, WITNESS_BYTES, MAGIC, FORMAT)?;
        let raw = read::<RawWitness>(bytes).expect("the length was checked");
        Ok(Self {
            node: NodeId(raw.node.get()),
            meta_generation: raw.meta_generation.get(),
            sequence: Sequence(raw.sequence.get()),
            epoch: Epoch(raw.epoch.get()),
            version: Version(raw.version.get()),
            member_of: Epoch(raw.member_of.get()),
            served_at: WallTime(raw.served_at.get()),
            known_committed: Version(raw.known_committed.get()),
        })
    }

    /// `count` pages of the file `witness`.
    #[must_use]
    pub fn pages(&self, count: usize) -> Bytes {
        let mut page = self.encode().to_vec();
        page.resize(PAGE_BYTES as usize, 0);
        page.repeat(count).into()
    }

    /// A header or trailer page with this witness in it.
    #[must_use]
    pub fn embed(&self, page: &[u8]) -> Bytes {
        let mut page = page.to_vec();
        page[EMBEDDED_AT..][..WITNESS_BYTES].copy_from_slice(&self.encode());
        page.into()
    }

    /// The witness in a header or trailer page. Pages written with meta format 1 have none.
    #[must_use]
    pub fn embedded(page: &[u8]) -> Option<Self> {
        Self::decode(page.get(EMBEDDED_AT..)?).ok()
    }
}

#[derive(FromBytes, IntoBytes, Immutable, KnownLayout, Unaligned)]
#[repr(C)]
struct RawWitness {
    magic: [u8; 4],
    checksum: U32,
    format: U16,
    zero: [u8; 6],
    node: U64,
    meta_generation: U64,
    sequence: U64,
    epoch: U64,
    version: U64,
    member_of: U64,
    served_at: U64,
    known_committed: U64,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_layout_is_frozen_and_every_flipped_bit_is_detected() {
        let witness = Witness {
            node: NodeId(1),
            meta_generation: 2,
            sequence: Sequence(3),
            epoch: Epoch(4),
            version: Version(5),
            member_of: Epoch(6),
            served_at: WallTime(7),
            known_committed: Version(8),
        };
        let bytes = witness.encode();
        let fields = [1_u64, 1, 2, 3, 4, 5, 6, 7, 8].map(u64::to_le_bytes).concat();
        assert_eq!((&bytes[..4], &bytes[8..]), (&b"MRWT"[..], &fields[..]));
        assert_eq!(Witness::embedded(&witness.embed(&[9; 4096])), Some(witness));
        for bit in 0..8 * WITNESS_BYTES {
            let mut flipped = bytes;
            flipped[bit / 8] ^= 1 << (bit % 8);
            assert!(Witness::decode(&flipped).is_err(), "bit {bit}");
        }
    }
}
