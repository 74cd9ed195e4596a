//! The rules for tables that proxies and clients share: conflict keys, limits, and the record that truncates.
//!
//! ```text
//! conflict key = 's' | stream id, 8 bytes big-endian | key
//! ```

use super::change::{self, Change};
use crate::record::{Op, Record, RecordRef};
use crate::{Code, Knobs, Refusal, StreamId};

/// So many of the log servers that hold a table also serve its rows.
pub const TABLE_SERVERS: usize = 2;
/// Nodes serve only tables whose keys are shorter than this, and take no longer bound of a range.
pub const BOUND_BYTES_MAX: usize = 60_000;

/// The header of a put that has its row's time to live, in decimal milliseconds.
#[doc(hidden)]
pub const TTL_HEADER: &str = change::TTL;

const KEYED: u8 = b's';
/// Of a [`conflict_key`], before the record's key.
#[doc(hidden)]
pub const PREFIX_BYTES: usize = 1 + size_of::<u64>();
/// A row must still fit a transaction when compaction copies it into a snapshot.
const SNAPSHOT_OVERHEAD_BYTES: u64 = 1024;

/// The conflict key of a keyed record.
#[must_use]
pub fn conflict_key(stream: StreamId, key: &[u8]) -> Vec<u8> {
    [&[KEYED][..], &stream.0.to_be_bytes(), key].concat()
}

/// The stream of a [`conflict_key`].
#[must_use]
pub fn stream_of_conflict_key(key: &[u8]) -> Option<StreamId> {
    Some(StreamId(u64::from_be_bytes(*key.strip_prefix(&[KEYED])?.first_chunk()?)))
}

/// The end (exclusive) of all conflict keys of a stream's records.
#[must_use]
pub fn conflict_key_end(stream: StreamId) -> Vec<u8> {
    match stream.0.checked_add(1) {
        Some(next) => conflict_key(StreamId(next), b""),
        None => vec![KEYED + 1],
    }
}

/// The conflict key with which a transaction deletes truncated rows again. They may have had another key.
#[doc(hidden)]
#[must_use]
pub fn tombstones_key(table: StreamId) -> Vec<u8> {
    conflict_key(table, b"")
}

/// Whether the record removes all rows of its stream.
#[must_use]
pub fn is_truncate(record: &RecordRef<'_>) -> bool {
    is_short_append(record.op, record.value) && Change::of(record) == Change::Truncate
}

/// Like [`is_truncate`].
#[doc(hidden)]
#[must_use]
pub fn is_owned_truncate(record: &Record) -> bool {
    is_short_append(record.op, &record.value) && Change::of_owned(record) == Change::Truncate
}

/// Spares the headers of all other records from being read.
const fn is_short_append(op: Op, value: &[u8]) -> bool {
    matches!(op, Op::Append) && value.len() == "{}".len()
}

/// Checks that a table can hold the record.
///
/// # Errors
/// [`Code::Malformed`] without a key, [`Code::KeyTooLong`] or [`Code::TransactionTooLarge`].
pub fn check_record(knobs: &Knobs, table: StreamId, record: &RecordRef<'_>) -> Result<(), Refusal> {
    let refuse = |code, what: &str| Err(Refusal::new(code, format!("table {table}: {what}")));
    if record.op == Op::Append && !is_truncate(record) {
        return refuse(Code::Malformed, "every record must put or delete a key");
    }
    let (key_bytes, max) = (PREFIX_BYTES + record.key.len(), knobs.key_bytes_max);
    if key_bytes as u64 > max {
        let what = format!("a key has {key_bytes} bytes with its prefix; key_bytes_max is {max}");
        return refuse(Code::KeyTooLong, &what);
    }
    let bytes = record.encoded.len() as u64;
    let max = knobs.transaction_bytes_max.saturating_sub(SNAPSHOT_OVERHEAD_BYTES);
    if bytes > max {
        let what = format!("a row has {bytes} bytes; transaction_bytes_max allows {max}");
        return refuse(Code::TransactionTooLarge, &what);
    }
    Ok(())
}

/// What records cost a table's server: their bytes, and 200 more for each.
#[doc(hidden)]
#[must_use]
pub const fn write_cost(record_count: u64, bytes: u64) -> u64 {
    bytes + 200 * record_count
}
