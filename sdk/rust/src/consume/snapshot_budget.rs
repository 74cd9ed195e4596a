//! Limits the memory of the versions that a database's readers are collecting from snapshots.
//!
//! A batch has a whole version, which can take many chunks. So readers that start together would each hold
//! most of one before their caller could count it.

use std::collections::BTreeMap;

use crate::{Code, Database, Error, Result, lock};

/// About a chunk, which each reader holds anyway.
const UNCOUNTED_BYTES: usize = 2 << 20;

/// The bytes of each version, in the order in which they became large.
#[derive(Debug, Default)]
pub(crate) struct SnapshotBudget(BTreeMap<u64, usize>);

/// One version's part of the budget, until this is dropped.
pub(super) struct Charge<'a> {
    db: &'a Database,
    number: Option<u64>,
    bytes: usize,
}

impl<'a> Charge<'a> {
    pub(super) const fn new(db: &'a Database) -> Self {
        Self { db, number: None, bytes: 0 }
    }

    /// The earliest version never fails, so that retries cannot starve all readers.
    pub(super) fn add(&mut self, bytes: usize) -> Result<()> {
        self.bytes += bytes;
        if self.bytes <= UNCOUNTED_BYTES {
            return Ok(());
        }
        let versions = &mut lock(&self.db.0.snapshot_budget).0;
        let next = versions.last_key_value().map_or(0, |(last, _)| last + 1);
        let number = *self.number.get_or_insert(next);
        versions.insert(number, self.bytes);
        let (total, max) = (versions.values().sum::<usize>(), self.db.0.limits.snapshot_bytes_max);
        if total <= max || versions.keys().next() == Some(&number) {
            return Ok(());
        }
        let detail =
            format!("readers hold {total} bytes of snapshots' large versions; the limit is {max}");
        Err(Error::new(Code::Overloaded, detail))
    }
}

impl Drop for Charge<'_> {
    fn drop(&mut self) {
        if let Some(number) = self.number {
            lock(&self.db.0.snapshot_budget).0.remove(&number);
        }
    }
}
