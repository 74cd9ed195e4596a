//! Records that carry changes to table rows, and how to fold them.
//!
//! A row is a JSON object. Headers express what a plain put or delete cannot, so a consumer that does not
//! know them still decodes every record.

use std::collections::BTreeMap;

use bytes::Bytes;
use common::record::{Op, Record, RecordRef};
use serde_json::value::RawValue;

/// Header of an append: `I`, `U`, `D` or `T` for insert, update, delete or truncate.
pub const ACTION: &str = "action";
/// Header of an update without a known key: the columns that identify the previous row, as a JSON object.
pub const OLD: &str = "old";
/// Header of a partial put whose key changed: the key that the preceding record of the stream deleted.
pub const OLD_KEY: &str = "old_key";
/// Name and value of the header that marks an update as partial: omitted columns keep their values.
pub const PARTIAL: (&str, &str) = ("partial", "columns");

/// The record that removes all rows of its stream.
#[must_use]
pub fn truncate() -> Record {
    Record { headers: vec![(ACTION.into(), "T".into())], ..Record::append("{}") }
}

/// Whether the record removes all rows of its stream.
#[must_use]
pub fn is_truncate(record: &Record) -> bool {
    common::table::is_owned_truncate(record)
}

/// Whether the record's value must be [merged](merge) over the previous row.
#[must_use]
pub fn is_partial(record: &Record) -> bool {
    header(record, PARTIAL.0).is_some_and(|value| value == PARTIAL.1)
}

/// [`is_partial`] for a put that is still encoded.
#[doc(hidden)]
#[must_use]
pub fn is_partial_put(record: &RecordRef<'_>) -> bool {
    record.op == Op::Put && encoded_header(record, PARTIAL.0) == Some(PARTIAL.1.as_bytes())
}

pub(crate) fn encoded_header<'a>(record: &RecordRef<'a>, name: &str) -> Option<&'a [u8]> {
    record.headers().find(|(found, _)| *found == name.as_bytes()).map(|(_, value)| value)
}

/// The value that a partial put leaves. `deleted` is the key and value that the preceding record deleted,
/// and `current` the value of the record's own key.
#[must_use]
pub fn apply_partial(
    record: &Record,
    deleted: Option<(Bytes, Bytes)>,
    current: Option<Bytes>,
) -> Bytes {
    let previous = match header(record, OLD_KEY) {
        Some(old) => deleted.filter(|(key, _)| key == old).map(|(_, value)| value),
        None => current,
    };
    let merged = previous.and_then(|previous| merge(&previous, &record.value));
    merged.unwrap_or_else(|| Bytes::copy_from_slice(&record.value))
}

/// The value of the first header with this name.
#[must_use]
pub fn header<'a>(record: &'a Record, name: &str) -> Option<&'a Bytes> {
    record.headers.iter().find(|(found, _)| found == name).map(|(_, value)| value)
}

/// Merges the columns of `update` over `previous`. Values are copied as text, so numbers stay exact.
/// Returns `None` unless both are JSON objects.
#[must_use]
pub fn merge(previous: &[u8], update: &[u8]) -> Option<Bytes> {
    let parse = |row| serde_json::from_slice::<BTreeMap<String, &RawValue>>(row).ok();
    let mut columns = parse(previous)?;
    columns.extend(parse(update)?);
    serde_json::to_vec(&columns).ok().map(Bytes::from)
}
