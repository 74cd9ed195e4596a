//! Kafka's record batches (format 2), as the gateway receives them and a compressed block may store them.
//!
//! The translation is part of block codec 3, so its result for a valid batch must never change.

pub mod compression;
mod record;
pub mod varint;

use bytes::{Buf, Bytes, BytesMut};

pub use self::record::{Record, Untranslatable};

pub const NULLS: &[u8] = b"millrace.nulls";
pub const EXPECTED_OFFSET: &[u8] = b"millrace.expected-offset";
pub const COMMIT_VERSION: &[u8] = b"millrace.commit-version";

pub const HEADER_BYTES: usize = 61;
/// The batch's length field counts from here.
pub const LENGTH_END: usize = 12;
/// The checksum covers the batch from here.
pub const CHECKSUM_END: usize = 21;
const BASE_TIMESTAMP_START: usize = 27;
pub const COUNT_START: usize = 57;
pub const CODEC_BITS: u16 = 0x07;
pub const NO_TIMESTAMP: i64 = -1;

/// Splits consecutive batches, and ends before one that is truncated.
pub fn split(mut batches: Bytes) -> impl Iterator<Item = Bytes> {
    core::iter::from_fn(move || {
        let bytes = LENGTH_END + batches.get(LENGTH_END - 4..LENGTH_END)?.get_u32() as usize;
        (HEADER_BYTES..=batches.len()).contains(&bytes).then(|| batches.split_to(bytes))
    })
}

/// For a result of [`split`].
#[must_use]
pub fn record_count(batch: &[u8]) -> u64 {
    (&batch[COUNT_START..]).get_u32().into()
}

/// Appends the records of a result of [`split`]. `None` if it is invalid, or `out` exceeds `bytes_max`.
pub(crate) fn translate(batch: &[u8], out: &mut BytesMut, bytes_max: usize) -> Option<()> {
    let codec = (&batch[CHECKSUM_END..]).get_u16() & CODEC_BITS;
    let base_timestamp = (&batch[BASE_TIMESTAMP_START..]).get_i64();
    // A record with long varints can be a few bytes larger than its translation.
    let records = compression::decompress(codec, &batch[HEADER_BYTES..], 2 * bytes_max).ok()??;
    let mut rest = &records[..];
    while !rest.is_empty() && out.len() <= bytes_max {
        Record::read(&mut rest)?.translate(base_timestamp, out).ok()?;
    }
    (out.len() <= bytes_max).then_some(())
}
