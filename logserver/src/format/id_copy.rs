//! A copy of a sealed segment's blocks of idempotency ids, in the pages before its trailer. With it, a
//! restart need not read the records between those blocks.
//!
//! ```text
//! entry ... entry | zeros | end (16)        entry: version 8 | length 4 | the block's body
//!
//! end: magic "MRID" 4 | format version 4 | length of the entries 8
//! ```
//!
//! The copy is optional, and has no checksum of its own: a body counts only if it has the checksum that the
//! index has for its version.

use std::collections::BTreeMap;

use bytes::{Buf, BufMut, Bytes};
use common::Version;
use common::disk::padded;

const MAGIC: [u8; 4] = *b"MRID";
const FORMAT: u32 = 1;
const END_BYTES: usize = 16;
/// Ids that fill more than this fraction of a segment get no copy. Reading them in place then costs at most
/// so many times their size.
const SEGMENT_FRACTION: u64 = 32;

/// The entries of an unsealed segment. `None` once they are too large.
#[derive(Clone, Debug)]
pub(crate) struct IdCopy(Option<Vec<u8>>);

impl IdCopy {
    pub(crate) const EMPTY: Self = Self(Some(Vec::new()));

    /// Adds a block whose body is the concatenation of `pieces`.
    pub(crate) fn add(&mut self, version: Version, pieces: &[Bytes], segment_bytes: u64) {
        let Some(entries) = &mut self.0 else { return };
        let bytes: usize = pieces.iter().map(Bytes::len).sum();
        if (entries.len() + bytes) as u64 > segment_bytes / SEGMENT_FRACTION {
            self.0 = None;
            return;
        }
        entries.put_u64_le(version.0);
        entries.put_u32_le(u32::try_from(bytes).expect("a block is smaller than a frame"));
        pieces.iter().for_each(|piece| entries.extend_from_slice(piece));
    }

    /// The encoded size, in whole pages.
    pub(crate) fn bytes(&self) -> u64 {
        let entries = self.0.as_ref().filter(|entries| !entries.is_empty());
        entries.map_or(0, |entries| padded((entries.len() + END_BYTES) as u64))
    }

    /// Empty if there is nothing to store.
    pub(crate) fn encode(self) -> Bytes {
        let bytes = self.bytes() as usize;
        let Some(mut pages) = self.0.filter(|_| bytes > 0) else { return Bytes::new() };
        let length = pages.len() as u64;
        pages.resize(bytes - END_BYTES, 0);
        pages.put_slice(&MAGIC);
        pages.put_u32_le(FORMAT);
        pages.put_u64_le(length);
        pages.into()
    }

    /// The encoded size of the copy with which `pages` end, if there is one.
    pub(crate) fn stored_bytes(pages: &[u8]) -> Option<u64> {
        Some(padded(u64::from(entries_length(pages)?) + END_BYTES as u64))
    }

    /// The unverified bodies, as far as they can be parsed. `pages` must start with the copy.
    pub(crate) fn decode(pages: &Bytes) -> BTreeMap<Version, Bytes> {
        let mut rest = pages.clone();
        rest.truncate(entries_length(pages).unwrap_or(0) as usize);
        let next = || {
            let version = Version(rest.try_get_u64_le().ok()?);
            let bytes = rest.try_get_u32_le().ok()? as usize;
            (bytes <= rest.len()).then(|| (version, rest.split_to(bytes)))
        };
        core::iter::from_fn(next).collect()
    }
}

fn entries_length(pages: &[u8]) -> Option<u32> {
    let mut end = pages.last_chunk::<END_BYTES>()?.strip_prefix(&MAGIC)?;
    let (format, length) = (end.get_u32_le(), end.get_u64_le());
    u32::try_from(length).ok().filter(|_| format == FORMAT)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    /// Logs hold such bytes: never change them.
    const ENTRIES: &[u8] = b"\x07\0\0\0\0\0\0\0\x03\0\0\0abc\x09\0\0\0\0\0\0\0\x01\0\0\0d";
    const END: &[u8] = b"MRID\x01\0\0\0\x1c\0\0\0\0\0\0\0";

    #[test]
    fn the_bytes_of_a_copy_are_frozen() {
        let stored = Bytes::from([ENTRIES, &[0; 4096 - 28 - 16], END].concat());
        let mut copy = IdCopy::EMPTY;
        copy.add(Version(7), &["a".into(), "bc".into()], 1 << 20);
        copy.add(Version(9), &["d".into()], 1 << 20);
        assert_eq!((copy.bytes(), IdCopy::stored_bytes(&stored)), (4096, Some(4096)));
        assert_eq!(copy.encode(), stored);
        let expected = [(Version(7), "abc".into()), (Version(9), "d".into())];
        assert_eq!(IdCopy::decode(&stored), expected.into());
    }

    #[test]
    fn no_ids_and_dense_ids_take_no_space() {
        let mut copy = IdCopy::EMPTY;
        assert_eq!(copy.clone().encode(), "");
        for (version, bytes) in [(1, 1000), (2, 100), (3, 1)] {
            copy.add(Version(version), &[vec![0; bytes].into()], 32 << 10);
            assert_eq!(copy.bytes(), if version == 1 { 4096 } else { 0 });
        }
    }

    proptest! {
        #[test]
        fn any_bytes_decode_to_no_more_than_they_are(
            entries in prop::collection::vec(prop_oneof![Just(0), any::<u8>()], 0..100),
            length in prop_oneof![0..120_u64, any::<u64>()],
        ) {
            let pages = Bytes::from([&entries, &END[..8], &length.to_le_bytes()].concat());
            prop_assert!(IdCopy::decode(&pages).values().map(Bytes::len).sum::<usize>() <= pages.len());
        }
    }
}
