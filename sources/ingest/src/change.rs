//! The model of upstream changes, independent of the format in which they arrive.

use std::collections::BTreeMap;
use std::fmt;

use serde::{Deserialize, Serialize};
use serde_json::value::RawValue;

use crate::fingerprint::fingerprint;
use crate::lsn::Lsn;

/// A transaction that the upstream has committed.
#[derive(Debug, Default)]
pub(crate) struct UpstreamTransaction {
    /// Where it begins in the input, for error messages.
    pub(crate) origin: String,
    /// The upstream's transaction id, or 0 if unknown.
    pub(crate) xid: u64,
    /// The end of its commit record.
    pub(crate) lsn: Option<Lsn>,
    pub(crate) commit_time_us: Option<i64>,
    pub(crate) changes: Vec<RowChange>,
}

/// One change to a table.
#[derive(Debug)]
pub(crate) struct RowChange {
    pub(crate) table: TableName,
    pub(crate) action: Action,
    /// The primary key's columns; empty if the table has none.
    pub(crate) key_columns: Vec<String>,
    /// The replica identity of the row before an update or delete.
    pub(crate) old: Row,
    /// The row after an insert or update. An update may omit unchanged columns.
    pub(crate) new: Row,
    pub(crate) event_time_us: Option<i64>,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Action {
    Insert,
    Update,
    Delete,
    Truncate,
}

#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
pub(crate) struct TableName {
    pub(crate) schema: String,
    pub(crate) name: String,
}

/// A JSON object with sorted column names. It is kept as text, which is compact and keeps numbers exact.
#[derive(Debug)]
pub(crate) struct Row(Box<str>);

/// The JSON text of each column of a row.
pub(crate) type Columns<'a> = BTreeMap<String, &'a RawValue>;

impl UpstreamTransaction {
    /// Identifies the transaction by its xid and changes, regardless of the input's formatting.
    pub(crate) fn fingerprint(&self) -> u128 {
        let xid = self.xid.to_le_bytes();
        let changes = self.changes.iter().flat_map(RowChange::parts).map(str::as_bytes);
        fingerprint(changes.chain([&xid[..]]))
    }
}

impl RowChange {
    /// Approximate size in memory.
    pub(crate) fn memory_bytes(&self) -> usize {
        let key = self.key_columns.iter().map(|name| size_of::<String>() + name.len());
        size_of::<Self>() + self.parts().into_iter().map(str::len).chain(key).sum::<usize>()
    }

    fn parts(&self) -> [&str; 5] {
        [
            self.action.letter(),
            &self.table.schema,
            &self.table.name,
            self.old.json(),
            self.new.json(),
        ]
    }
}

impl Action {
    pub(crate) const fn letter(self) -> &'static str {
        match self {
            Self::Insert => "I",
            Self::Update => "U",
            Self::Delete => "D",
            Self::Truncate => "T",
        }
    }
}

impl fmt::Display for TableName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:?}.{:?}", self.schema, self.name)
    }
}

impl Row {
    pub(crate) fn new(columns: &BTreeMap<String, impl Serialize>) -> Self {
        Self(serde_json::to_string(columns).expect("a map with string keys serializes").into())
    }

    pub(crate) fn json(&self) -> &str {
        &self.0
    }

    pub(crate) fn columns(&self) -> Columns<'_> {
        serde_json::from_str(&self.0).expect("`Row::new` wrote a JSON object")
    }
}
