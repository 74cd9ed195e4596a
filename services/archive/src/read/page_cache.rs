//! Keeps decoded index pages in memory.

use std::collections::BTreeMap;
use std::rc::Rc;

use crate::format::index::IndexPage;
use crate::format::manifest::Name;

/// The index pages that were used last, in two generations.
#[derive(Default)]
pub(super) struct PageCache {
    recent: BTreeMap<Name, (Rc<IndexPage>, u64)>,
    older: BTreeMap<Name, (Rc<IndexPage>, u64)>,
    recent_bytes: u64,
}

/// The stored size of one generation.
const GENERATION_BYTES: u64 = 2 << 20;

impl PageCache {
    pub(super) fn get(&mut self, name: Name) -> Option<Rc<IndexPage>> {
        if let Some((page, bytes)) = self.older.remove(&name) {
            self.insert(name, page, bytes);
        }
        Some(self.recent.get(&name)?.0.clone())
    }

    pub(super) fn insert(&mut self, name: Name, page: Rc<IndexPage>, bytes: u64) {
        if self.recent_bytes > GENERATION_BYTES {
            *self = Self { older: core::mem::take(&mut self.recent), ..Self::default() };
        }
        self.recent_bytes += bytes;
        self.recent.insert(name, (page, bytes));
    }
}
