//! Incompressible values. A table's values count their updates, so that a lost update shows in the sum.
//!
//! ```text
//!  | updates: u64, big-endian | random bytes |
//! ```

use anyhow::{Context, Result, ensure};
use bytes::Bytes;
use common::Prng;

pub(crate) const VALUE_BYTES: usize = 512;
/// Rows per request while a table is loaded.
const LOAD_ROWS: u32 = 1000;

pub(crate) fn random(prng: &mut Prng) -> Bytes {
    starting_with(prng.next(), prng)
}

/// The rows of a new table, in groups of one request each.
pub(crate) fn initial(keys: u32) -> impl Iterator<Item = Vec<(u32, Bytes)>> {
    let mut prng = Prng::new(0);
    (0..keys).step_by(LOAD_ROWS as usize).map(move |first| {
        let end = keys.min(first.saturating_add(LOAD_ROWS));
        (first..end).map(|key| (key, starting_with(0, &mut prng))).collect()
    })
}

pub(crate) fn successor(old: &[u8], prng: &mut Prng) -> Result<Bytes> {
    Ok(starting_with(updates(old)? + 1, prng))
}

pub(crate) fn updates(value: &[u8]) -> Result<u64> {
    ensure!(value.len() == VALUE_BYTES, "read {} bytes, expected {VALUE_BYTES}", value.len());
    Ok(u64::from_be_bytes(*value.first_chunk().context("the value has no counter")?))
}

fn starting_with(first: u64, prng: &mut Prng) -> Bytes {
    let mut value = Vec::with_capacity(VALUE_BYTES);
    value.extend_from_slice(&first.to_be_bytes());
    while value.len() < VALUE_BYTES {
        value.extend_from_slice(&prng.next().to_le_bytes());
    }
    value.into()
}
