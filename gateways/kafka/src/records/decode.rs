//! From a produced batch to Millrace's records.

use bytes::{Buf, Bytes, BytesMut};
use common::internal::kafka_batch::{CODEC_BITS, NO_TIMESTAMP, Record, Untranslatable};

use super::compression::{Codec, decompress};
use super::framing::is_portable;
use super::{CHECKSUM_END, HEADER_BYTES, LENGTH_END, MAGIC, Verbatim};
use crate::error::{Failure, Kafka, Result, fail};

const TRANSACTIONAL_BIT: u16 = 0x10;
const CONTROL_BIT: u16 = 0x20;
/// How much larger than Kafka's a small record's encoding is.
const GROWTH_BYTES: usize = 18;

/// A validated batch.
#[derive(Clone, Debug)]
pub struct Batch {
    /// In Millrace's encoding.
    pub records: Bytes,
    /// At least one.
    pub count: u32,
    /// Present if the producer is idempotent.
    pub sequence: Option<Sequence>,
    /// Whether any key is null, which a compacted topic refuses.
    pub has_null_key: bool,
    /// Whether it belongs to a transaction. Then it has a sequence and no expected offset.
    pub is_transactional: bool,
    /// The offset that the first record must get.
    pub expected_offset: Option<u64>,
}

/// A batch's place among those of an idempotent producer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Sequence {
    /// The producer.
    pub producer_id: i64,
    /// Its epoch.
    pub epoch: i16,
    /// The first record's sequence number.
    pub first: i32,
}

/// Decodes the one batch that a Produce request has for a partition.
///
/// # Errors
/// CORRUPT_MESSAGE, INVALID_RECORD or INVALID_TIMESTAMP; MESSAGE_TOO_LARGE if the records exceed `bytes_max`
/// once decompressed or translated.
pub fn decode(batch: &[u8], bytes_max: usize) -> Result<Batch> {
    Ok(decode_produced(batch, bytes_max)?.0)
}

/// As [`decode`]. Also returns the batch itself, if it reads exactly as the stored records will.
pub(crate) fn decode_produced(
    batch: &[u8],
    bytes_max: usize,
) -> Result<(Batch, Option<Verbatim<'_>>)> {
    let Some((mut header, compressed)) = batch.split_at_checked(HEADER_BYTES) else {
        return invalid("the record batch is missing or truncated");
    };
    let (_base_offset, length, _leader_epoch) =
        (header.get_i64(), header.get_u32(), header.get_i32());
    if header.get_u8() != MAGIC || length as usize != batch.len() - LENGTH_END {
        return invalid("a partition needs exactly one record batch, of format 2");
    }
    if header.get_u32() != crc32c::crc32c(&batch[CHECKSUM_END..]) {
        return fail(Kafka::CorruptMessage, "the record batch's checksum does not match");
    }
    let (attributes, last_delta) = (header.get_u16(), header.get_i32());
    let (base_timestamp, _max_timestamp) = (header.get_i64(), header.get_i64());
    let sequence = Sequence {
        producer_id: header.get_i64(),
        epoch: header.get_i16(),
        first: header.get_i32(),
    };
    let sequence = (sequence.producer_id >= 0).then_some(sequence);
    let count = header.get_i32();
    let is_transactional = attributes & TRANSACTIONAL_BIT != 0;
    if attributes & CONTROL_BIT != 0 || (is_transactional && sequence.is_none()) {
        return invalid("the batch is a control batch, or transactional without a producer id");
    }
    if count < 1 || last_delta != count - 1 || sequence.is_some_and(|sequence| sequence.first < 0) {
        return invalid("the record batch has an invalid count, last offset or sequence");
    }

    let too_large = || {
        Failure::new(
            Kafka::MessageTooLarge,
            format!("the uncompressed batch exceeds {bytes_max} bytes"),
        )
    };
    let data = decompress(attributes & CODEC_BITS, compressed, bytes_max)
        .or_else(|error| {
            fail(Kafka::CorruptMessage, format!("cannot decompress the batch: {error}"))
        })?
        .ok_or_else(too_large)?;
    let expected_bytes = data.len() + GROWTH_BYTES * data.len().min(count as usize);
    let mut out = BytesMut::with_capacity(expected_bytes.min(bytes_max));
    let (mut rest, mut has_null_key, mut expected_offset) = (&data[..], false, None);
    let mut is_verbatim =
        codec_of(batch).is_some_and(|codec| is_portable(codec, compressed, data.len()));
    let mut max_ms = i64::MIN;
    for index in 0..count as u64 {
        let Some(record) = Record::read(&mut rest) else { return invalid("a record is malformed") };
        has_null_key |= record.key.is_none();
        let ms = base_timestamp.saturating_add(record.timestamp_delta);
        max_ms = max_ms.max(ms);
        is_verbatim = is_verbatim && ms != NO_TIMESTAMP && record.is_canonical(index as i64);
        for text in &record.expected_offsets {
            let offset = str::from_utf8(text).ok().and_then(|text| text.parse::<u64>().ok());
            let base = offset.and_then(|offset| offset.checked_sub(index));
            if base.is_none_or(|base| *expected_offset.get_or_insert(base) != base) {
                return invalid(
                    "millrace.expected-offset is not a number, or contradicts its batch",
                );
            }
        }
        record.translate(base_timestamp, &mut out).or_else(|why| match why {
            Untranslatable::ReservedHeader => {
                invalid("header names that start with \"millrace.\" are reserved")
            }
            Untranslatable::Timestamp => Err(Kafka::InvalidTimestamp.into()),
        })?;
        if out.len() > bytes_max {
            return Err(too_large());
        }
    }
    if !rest.is_empty() {
        return invalid("the batch has more records than its count");
    }
    if is_transactional && expected_offset.is_some() {
        return invalid("millrace.expected-offset cannot be used in a transaction");
    }
    let decoded = Batch {
        records: out.freeze(),
        count: count as u32,
        sequence,
        has_null_key,
        is_transactional,
        expected_offset,
    };
    Ok((decoded, is_verbatim.then_some(Verbatim { batch, max_ms })))
}

pub(crate) fn codec_of(batch: &[u8]) -> Option<Codec> {
    Codec::from_number(batch.get(CHECKSUM_END + 1)? & CODEC_BITS as u8)
}

fn invalid<T>(message: &str) -> Result<T> {
    fail(Kafka::InvalidRecord, message)
}
