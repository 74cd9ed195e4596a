//! A minimal fold of a stream into a table.

use std::collections::BTreeMap;

use anyhow::{Result, bail};
use common::record::Op;

/// The last value of each key. It sees no headers: use [`client::View`] for partial puts and truncates.
#[derive(Debug, Default)]
pub struct Table {
    /// Key to value.
    pub rows: BTreeMap<Vec<u8>, Vec<u8>>,
    /// Events without a key, in order.
    pub events: Vec<Vec<u8>>,
}

impl Table {
    /// Applies a record.
    ///
    /// # Errors
    /// When the record deletes a key that does not exist.
    pub fn fold(&mut self, op: Op, key: &[u8], value: &[u8]) -> Result<()> {
        match op {
            Op::Append => self.events.push(value.to_vec()),
            Op::Put => drop(self.rows.insert(key.to_vec(), value.to_vec())),
            Op::Delete if self.rows.remove(key).is_none() => {
                bail!("cannot delete key {}: it does not exist", String::from_utf8_lossy(key))
            }
            Op::Delete => {}
        }
        Ok(())
    }
}
