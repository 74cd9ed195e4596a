//! Keeps the [`Reads`] of nodes outside their `NodeProcess`, which was released as `Send` and `Sync`.
//!
//! Only a run with an archive makes keys, and a run never leaves its thread.

use core::cell::RefCell;
use std::collections::BTreeMap;
use std::rc::Rc;

use super::Reads;

thread_local! {
    static READS: RefCell<BTreeMap<u64, Rc<Reads>>> = RefCell::default();
}

/// Owns the reads of one node.
#[derive(Debug)]
pub(crate) struct ReadsKey(u64);

impl ReadsKey {
    pub(crate) fn new(reads: Reads) -> Self {
        READS.with_borrow_mut(|all| {
            let key = all.last_key_value().map_or(0, |(last, _)| last + 1);
            all.insert(key, Rc::new(reads));
            Self(key)
        })
    }

    pub(crate) fn get(&self) -> Rc<Reads> {
        READS.with_borrow(|all| all[&self.0].clone())
    }
}

impl Drop for ReadsKey {
    fn drop(&mut self) {
        drop(READS.with_borrow_mut(|all| all.remove(&self.0)));
    }
}
