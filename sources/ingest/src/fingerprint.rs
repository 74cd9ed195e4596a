//! Fingerprints for stored positions and stream names. They are persistent: the algorithm must not change.

use ring::digest::{Context, SHA256};

/// The first 128 bits of the SHA-256 of the length-prefixed parts.
pub(crate) fn fingerprint<'a>(parts: impl IntoIterator<Item = &'a [u8]>) -> u128 {
    let mut hash = Context::new(&SHA256);
    for part in parts {
        hash.update(&(part.len() as u64).to_le_bytes());
        hash.update(part);
    }
    u128::from_be_bytes(*hash.finish().as_ref().first_chunk().expect("SHA-256 has 32 bytes"))
}
