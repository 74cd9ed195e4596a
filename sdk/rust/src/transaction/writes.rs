//! The rows that an attempt has written. They are indexed only when it reads them.

use std::collections::BTreeMap;

use common::internal::StoredKey;

use crate::range::ConflictRange;
use crate::{Bytes, StreamId};

/// A row's key, and its value or `None` for a delete.
pub(super) type Write = (Bytes, Option<Bytes>);

#[derive(Clone, Default)]
pub(crate) struct Writes {
    /// By conflict key.
    indexed: BTreeMap<Vec<u8>, Write>,
    /// Oldest first. They are newer than `indexed`.
    later: Vec<(StreamId, StoredKey, Option<Bytes>)>,
}

impl Writes {
    pub(super) fn push(&mut self, table: StreamId, key: StoredKey, value: Option<Bytes>) {
        self.later.push((table, key, value));
    }

    pub(super) fn is_empty(&self) -> bool {
        self.indexed.is_empty() && self.later.is_empty()
    }

    /// `Some(None)` if the key was deleted.
    pub(super) fn get(&mut self, table: StreamId, key: &StoredKey) -> Option<Option<Bytes>> {
        if self.is_empty() {
            return None;
        }
        Some(self.index().get(&key.conflict_key(table))?.1.clone())
    }

    pub(super) fn within(&mut self, range: &ConflictRange) -> impl Iterator<Item = &Write> {
        self.index().range::<Vec<u8>, _>(range.bounds()).map(|(_, write)| write)
    }

    pub(super) fn index(&mut self) -> &BTreeMap<Vec<u8>, Write> {
        for (table, key, value) in self.later.drain(..) {
            self.indexed.insert(key.conflict_key(table), (key.into(), value));
        }
        &self.indexed
    }
}
