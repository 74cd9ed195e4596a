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

mod decode;
mod encode;
mod fetched;
mod framing;
#[cfg(test)]
mod tests;

use common::internal::kafka_batch::{self, CHECKSUM_END, HEADER_BYTES, LENGTH_END, compression};
pub(crate) use common::internal::kafka_batch::{compression::Codec, varint};
pub use decode::{Batch, Sequence, decode};
pub(crate) use decode::{codec_of, decode_produced};
pub use encode::{BatchWriter, Timestamps};
pub(crate) use fetched::{FetchedBatch, Verbatim};

/// A record's last header, present if something is null that the op cannot express. Its value is a bitmap,
/// lowest bit first: bit 0 for the record's value, and bit 1 + n for the value of header n.
pub const NULLS: &[u8] = kafka_batch::NULLS;

/// A produced record with this header must get that offset, in decimal. The header is not stored.
pub const EXPECTED_OFFSET: &[u8] = kafka_batch::EXPECTED_OFFSET;
/// Fetch adds this header, in decimal, where the topic asks for it. Produce drops it, because stream
/// processors forward the headers that they consume.
pub const COMMIT_VERSION: &[u8] = kafka_batch::COMMIT_VERSION;

const MAGIC: u8 = 2;
