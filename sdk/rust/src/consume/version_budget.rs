//! Limits the memory of the large versions that a database's readers pull, or collect from snapshots.
//!
//! A batch has a whole version. Readers that reach one together would each hold it before their caller could
//! count it.

use std::collections::BTreeMap;

use client::Pulled;

use crate::{Code, Database, Delivered, Error, Result, lock};

/// About a chunk, which each reader holds anyway.
const UNCOUNTED_BYTES: usize = 2 << 20;

/// The bytes of each version, in the order in which they became large.
#[derive(Debug, Default)]
pub(crate) struct VersionBudget(BTreeMap<u64, usize>);

/// One version's part of the budget, until this is dropped.
#[derive(Debug)]
pub(super) struct Charge {
    db: Database,
    number: Option<u64>,
    /// The number of another version of the same reader.
    sibling: Option<u64>,
    bytes: usize,
}

impl Charge {
    pub(super) fn new(db: &Database, sibling: Option<&Self>) -> Self {
        Self { db: db.clone(), number: None, sibling: sibling.and_then(|of| of.number), bytes: 0 }
    }

    /// For a response that is yet to be decoded. `None` without a limit.
    pub(super) fn of(db: &Database, pulled: &Pulled) -> Result<Option<Self>> {
        if db.0.limits.version_bytes_max == usize::MAX {
            return Ok(None);
        }
        let runs = pulled.batches.iter().flat_map(|batch| batch.runs());
        let bytes = runs.map(|run| run.encoded.len() + run.count as usize * size_of::<Delivered>());
        let mut charge = Self::new(db, None);
        charge.add(bytes.sum()).map(|()| Some(charge))
    }

    /// The reader of the earliest version never fails, so that retries cannot starve all readers.
    pub(super) fn add(&mut self, bytes: usize) -> Result<()> {
        self.bytes += bytes;
        if self.bytes <= UNCOUNTED_BYTES {
            return Ok(());
        }
        let versions = &mut lock(&self.db.0.version_budget).0;
        let next = versions.last_key_value().map_or(0, |(last, _)| last + 1);
        let number = *self.number.get_or_insert(next);
        versions.insert(number, self.bytes);
        let (total, max) = (versions.values().sum::<usize>(), self.db.0.limits.version_bytes_max);
        let earliest = versions.keys().next().copied();
        if total <= max || [self.number, self.sibling].contains(&earliest) {
            return Ok(());
        }
        let detail = format!("readers hold {total} bytes of large versions; the limit is {max}");
        Err(Error::new(Code::Overloaded, detail))
    }
}

impl Drop for Charge {
    fn drop(&mut self) {
        if let Some(number) = self.number {
            lock(&self.db.0.version_budget).0.remove(&number);
        }
    }
}
