//! The keys that the result of a read depends on.

use common::message::{Row, RowQuery};

use crate::Bytes;

/// Keys of one table that a commit must find unchanged.
#[derive(Clone, Debug)]
pub enum ReadRange {
    /// One key.
    Key(Bytes),
    /// From a key (inclusive) to another (exclusive), or to the end of the table.
    Between(Bytes, Option<Bytes>),
}

impl ReadRange {
    /// The query's range through the key at which it has stopped, or all of it.
    pub fn of(query: &RowQuery, stopped_at: Option<&Bytes>) -> Vec<Self> {
        let (begin, end) = (query.begin.clone(), query.end.clone());
        match stopped_at.cloned() {
            _ if query.rows_max == 0 => Vec::new(),
            _ if query.is_key() => vec![Self::Key(begin)],
            None => vec![Self::Between(begin, end)],
            Some(last) if query.is_reverse => vec![Self::Between(last, end)],
            // The key's successor may exceed `key_bytes_max`.
            Some(last) => vec![Self::Between(begin, Some(last.clone())), Self::Key(last)],
        }
    }

    /// How many of these rows it has.
    pub fn count(&self, rows: &[Row]) -> usize {
        let has = |row: &&Row| match self {
            Self::Key(key) => row.key == key,
            Self::Between(begin, end) => {
                row.key >= begin && end.as_ref().is_none_or(|end| row.key < end)
            }
        };
        rows.iter().filter(has).count()
    }
}
