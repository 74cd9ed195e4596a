//! Checks the prefix that all structures of a log directory share: magic word, checksum and format version.
//!
//! ```text
//! off size field
//!   0   4  magic
//!   4   4  checksum        crc32c from byte 8 to the end of the structure
//!   8   2  format version
//!  10   2  zero            except in a meta slot and an index page
//! ```

use thiserror::Error;
use zerocopy::{FromBytes, Immutable, KnownLayout, Unaligned};

/// The first byte that the checksum covers.
pub(super) const CHECKED_FROM: usize = 8;

/// Why bytes are not the expected structure.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug, Error)]
pub enum Flaw {
    /// There are too few bytes: the structure is not written yet, or is truncated.
    #[error("{have} of {need} bytes")]
    Short {
        /// The available bytes.
        have: usize,
        /// The expected bytes.
        need: usize,
    },
    /// Nothing was ever written here.
    #[error("only zeros")]
    Blank,
    /// The bytes start with another magic word.
    #[error("the magic word is {found:08x}")]
    Magic {
        /// The first four bytes, read as big-endian.
        found: u32,
    },
    /// The bytes are damaged.
    #[error("checksum {stored:08x}, computed {computed:08x}")]
    Checksum {
        /// The stored checksum.
        stored: u32,
        /// The checksum of the bytes that were read.
        computed: u32,
    },
    /// Intact, and written by another release.
    #[error("format version {found} is unknown")]
    Format {
        /// The format version in the structure.
        found: u16,
    },
}

/// The start of `bytes` as a fixed structure; `None` when there are too few.
pub(super) fn read<T: FromBytes + KnownLayout + Immutable + Unaligned>(bytes: &[u8]) -> Option<&T> {
    T::ref_from_prefix(bytes).ok().map(|(raw, _)| raw)
}

/// Checks the first twelve bytes of a structure of `need` bytes, and its checksum.
pub(super) fn check(bytes: &[u8], need: usize, magic: [u8; 4], format: u16) -> Result<(), Flaw> {
    assert!(need > CHECKED_FROM + 4, "a structure of {need} bytes has more than its start");
    let Some(bytes) = bytes.get(..need) else {
        return Err(Flaw::Short { have: bytes.len(), need });
    };
    let word = |at: usize| [bytes[at], bytes[at + 1], bytes[at + 2], bytes[at + 3]];
    if word(0) != magic {
        let blank = bytes.iter().all(|byte| *byte == 0);
        let found = u32::from_be_bytes(word(0));
        return Err(if blank { Flaw::Blank } else { Flaw::Magic { found } });
    }
    let (stored, computed) = (u32::from_le_bytes(word(4)), crc32c::crc32c(&bytes[CHECKED_FROM..]));
    if stored != computed {
        return Err(Flaw::Checksum { stored, computed });
    }
    let found = u16::from_le_bytes([bytes[8], bytes[9]]);
    if found == format { Ok(()) } else { Err(Flaw::Format { found }) }
}

/// Puts the checksum into a structure that is otherwise complete.
pub(super) fn seal(bytes: &mut [u8]) {
    assert!(bytes.len() > CHECKED_FROM + 4, "{} bytes are no structure", bytes.len());
    let checksum = crc32c::crc32c(&bytes[CHECKED_FROM..]);
    bytes[4..8].copy_from_slice(&checksum.to_le_bytes());
}
