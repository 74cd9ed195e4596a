//! Translates between Kafka's record batches (format 2) and Millrace's records.
//!
//! | Kafka key | Kafka value | stored as |
//! |---|---|---|
//! | null | present | append with an empty key |
//! | present | present | put |
//! | present | null | delete |
//! | null | null | append with the header [`NULLS`] |
//!
//! The batch codec of `kafka-protocol` is not used: it drops repeated header names, and decompresses without
//! a limit.

mod compression;
mod decode;
mod encode;
mod fetched;
mod framing;
#[cfg(test)]
mod tests;
pub(crate) mod varint;

pub(crate) use compression::Codec;
pub use decode::{Batch, Sequence, decode};
pub(crate) use decode::{codec_of, decode_produced};
pub use encode::{BatchWriter, Timestamps};
pub(crate) use fetched::{FetchedBatch, Verbatim};

/// A record's last header, present if something is null that the op cannot express. Its value is a bitmap,
/// lowest bit first: bit 0 for the record's value, and bit 1 + n for the value of header n.
pub const NULLS: &[u8] = b"millrace.nulls";

/// A produced record with this header must get that offset, in decimal. The header is not stored.
pub const EXPECTED_OFFSET: &[u8] = b"millrace.expected-offset";
/// Fetch adds this header, in decimal, where the topic asks for it. Produce drops it, because stream
/// processors forward the headers that they consume.
pub const COMMIT_VERSION: &[u8] = b"millrace.commit-version";

const MAGIC: u8 = 2;
const HEADER_BYTES: usize = 61;
/// The batch's length field counts from here.
const LENGTH_END: usize = 12;
/// The checksum covers the batch from here.
const CHECKSUM_END: usize = 21;
