//! Folds a table's partial puts into the last one of each key, while a compaction copies the records.

use std::collections::BTreeMap;

use bytes::BytesMut;
use common::internal::change::{Change, Columns, is_partial_header};
use common::record::{Op, RecordRef, encode_fields};

use super::keys::entry_bytes;

/// The rows that wait for a later partial put. What does not fit is left for the next compaction.
#[derive(Default)]
pub(super) struct Merger {
    rows: BTreeMap<Box<[u8]>, Row>,
    bytes: usize,
    bytes_max: usize,
    row_bytes_max: usize,
}

struct Row {
    columns: Columns,
    /// Whether it builds on no earlier record.
    is_whole: bool,
}

/// What a snapshot gets for a record.
pub(super) enum Merged {
    Unchanged,
    /// A later record will have its columns.
    Deferred,
    /// This encoded record.
    Replaced(BytesMut),
}

impl Merger {
    pub(super) fn new(bytes_max: usize, row_bytes_max: usize) -> Self {
        Self { bytes_max, row_bytes_max, ..Self::default() }
    }

    /// Takes each kept record, in order. `is_extended` if its key's next record is a partial put in place.
    pub(super) fn take(&mut self, record: &RecordRef<'_>, is_extended: bool) -> Merged {
        let bytes_of = |row: &Row| entry_bytes(record.key) + row.columns.memory_bytes();
        let earlier = if record.op == Op::Put { self.rows.remove(record.key) } else { None };
        if earlier.is_none() && !is_extended {
            return Merged::Unchanged;
        }
        self.bytes -= earlier.as_ref().map_or(0, bytes_of);
        // In a view, a value that is no object replaces the row, and is replaced by the next.
        let Some(columns) = Columns::parse(record.value) else { return Merged::Unchanged };
        let is_first = earlier.is_none();
        let mut row = earlier.unwrap_or_else(|| Row {
            columns: Columns::default(),
            is_whole: matches!(Change::of(record), Change::Put { .. }),
        });
        row.columns.extend(columns);
        let bytes = bytes_of(&row);
        if is_extended && bytes <= self.row_bytes_max && self.bytes + bytes <= self.bytes_max {
            self.bytes += bytes;
            self.rows.insert(record.key.into(), row);
            return Merged::Deferred;
        }
        if is_first {
            return Merged::Unchanged;
        }
        let is_kept = |name: &[u8]| !row.is_whole || !is_partial_header(name);
        let headers = Vec::from_iter(record.headers().filter(|(name, _)| is_kept(name)));
        let (mut encoded, value) = (BytesMut::new(), row.columns.to_json());
        encode_fields(
            &mut encoded,
            record.op,
            record.event_time_us,
            (record.key, &value),
            &headers,
        );
        Merged::Replaced(encoded)
    }

    pub(super) fn is_empty(&self) -> bool {
        self.rows.is_empty()
    }
}
