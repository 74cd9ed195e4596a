//! What proxies and clients must agree on about tables: conflict keys, and the record that truncates.
//!
//! ```text
//! conflict key = 's' | stream id, 8 bytes big-endian | key
//! ```

use crate::StreamId;
use crate::record::{Op, RecordRef};

const KEYED: u8 = b's';

/// The conflict key of a keyed record.
#[must_use]
pub fn conflict_key(stream: StreamId, key: &[u8]) -> Vec<u8> {
    [&[KEYED][..], &stream.0.to_be_bytes(), key].concat()
}

/// The end (exclusive) of all conflict keys of a stream's records.
#[must_use]
pub fn conflict_key_end(stream: StreamId) -> Vec<u8> {
    match stream.0.checked_add(1) {
        Some(next) => conflict_key(StreamId(next), b""),
        None => vec![KEYED + 1],
    }
}

/// Whether the record removes all rows of its stream.
#[must_use]
pub fn is_truncate(record: &RecordRef<'_>) -> bool {
    let action = record.headers().find(|(name, _)| *name == b"action");
    record.op == Op::Append
        && record.key.is_empty()
        && record.value == b"{}"
        && action.is_some_and(|(_, action)| action == b"T")
}
