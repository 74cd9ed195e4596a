//! Remembers which columns form a table's primary key.
//!
//! wal2json omits an unchanged TOAST column not only from an update's row, but also from its `pk` list. So
//! an update alone does not show whether its key is complete. An insert, a delete or a stored put does.

use bytes::Bytes;
use common::record::Record;
use serde_json::value::RawValue;

use crate::change::{Action, Columns, RowChange};
use crate::key::spelling;

/// For each part of the key, the columns that it may come from.
#[derive(Default)]
pub(crate) struct KeyLayout(Vec<Vec<String>>);

impl KeyLayout {
    /// A stored key has no column names, so its parts are matched with the row by value.
    pub(crate) fn of_record(record: &Record) -> Self {
        let row: Columns<'_> = serde_json::from_slice(&record.value).unwrap_or_default();
        let names = |part: &RawValue| {
            let equal = row.iter().filter(|(_, value)| spelling(value.get()) == part.get());
            equal.map(|(name, _)| name.clone()).collect()
        };
        Self(parts(&record.key).into_iter().map(names).collect())
    }

    /// Adopts the change's key columns, unless they are the known ones without omitted columns.
    pub(crate) fn learn(&mut self, change: &RowChange) {
        let names = change.key_columns.chunks(1);
        let is_known = self.0.iter().map(Vec::as_slice).eq(names.clone())
            || (self.is_shortened(change) && self.align(change, &change.new.columns()).is_some());
        if !is_known {
            self.0 = names.map(<[String]>::to_vec).collect();
        }
    }

    /// Whether the change lists fewer key columns than the table has.
    pub(crate) fn is_shortened(&self, change: &RowChange) -> bool {
        change.action == Action::Update && change.key_columns.len() < self.0.len()
    }

    /// The key of an updated row, with the parts that the row lacks taken from its old key.
    pub(crate) fn complete(
        &self,
        change: &RowChange,
        row: &Columns<'_>,
        old_key: &[u8],
    ) -> Option<Bytes> {
        let old = parts(old_key);
        let names = if old.len() == change.key_columns.len() {
            change.key_columns.iter().map(Some).collect()
        } else {
            self.align(change, row).filter(|names| names.len() == old.len())?
        };
        let values = names.into_iter().zip(old).map(|(name, old)| {
            let new = name.and_then(|name| row.get(name));
            new.map_or_else(|| old.get().to_owned(), |new| spelling(new.get()))
        });
        Some(format!("[{}]", values.collect::<Vec<_>>().join(",")).into())
    }

    /// The change's column for each part of the key, if it lists one. `None` if the key was redefined.
    fn align<'a>(
        &self,
        change: &'a RowChange,
        row: &Columns<'_>,
    ) -> Option<Vec<Option<&'a String>>> {
        let mut listed = change.key_columns.iter().peekable();
        let mut names = Vec::new();
        for candidates in &self.0 {
            let name = listed.next_if(|name| candidates.contains(name));
            let is_omitted =
                candidates.is_empty() || candidates.iter().any(|name| !row.contains_key(name));
            if name.is_none() && !is_omitted {
                return None;
            }
            names.push(name);
        }
        listed.next().is_none().then_some(names)
    }
}

fn parts(key: &[u8]) -> Vec<&RawValue> {
    serde_json::from_slice(key).unwrap_or_default()
}
