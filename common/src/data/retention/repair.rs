//! Reads the ledger that a salvage or restore keeps, and repairs it if it may be incomplete.
//!
//! Cursors trim a stream that has no policy. So a lost policy would delete records that were saved.

use std::collections::{BTreeMap, BTreeSet};

use bytes::{Bytes, BytesMut};

use super::{Change, Expiry, Policy, Subject, Value};
use crate::catalog::{Catalog, Kind};
use crate::internal::ConsumerHash;
use crate::record::{Section, decode_block};
use crate::{StreamId, Version};

const CHANGES_PER_BLOCK: usize = 1000;

/// The policies, floors and cursors in the ledger's remaining blocks.
#[derive(Debug, Default)]
pub struct LedgerRepair {
    policies: BTreeSet<StreamId>,
    floors: BTreeMap<StreamId, Version>,
    /// Without those that a lease may drop before their consumers are refused.
    cursors: BTreeSet<(StreamId, ConsumerHash)>,
}

impl LedgerRepair {
    /// Takes the body of the next block, and returns the streams that it refers to.
    pub fn apply(&mut self, body: &Bytes) -> Vec<StreamId> {
        let records = decode_block(body).unwrap_or_default();
        let apply = |Change { stream, subject, value }| {
            match (subject, value) {
                (Subject::Policy, Some(_)) => drop(self.policies.insert(stream)),
                (Subject::Policy, None) => drop(self.policies.remove(&stream)),
                (Subject::Cursor(name), Some(Value::Cursor(cursor) | Value::Begin(cursor)))
                    if cursor.expiry == Expiry::Hold =>
                {
                    self.cursors.insert((stream, ConsumerHash::of(&name)));
                }
                (Subject::Cursor(name), _) => {
                    self.cursors.remove(&(stream, ConsumerHash::of(&name)));
                }
                (_, Some(Value::Floor(floor))) => drop(self.floors.insert(stream, floor)),
                _ => {}
            }
            stream
        };
        records.iter().flat_map(Change::from_record).map(apply).collect()
    }

    /// The cursors on tables.
    #[must_use]
    pub fn table_cursors(&self, catalog: &Catalog) -> Vec<(StreamId, ConsumerHash)> {
        let on_tables =
            self.cursors.iter().filter(|(id, _)| catalog.kind(*id) == Some(Kind::Table));
        on_tables.copied().collect()
    }

    /// Retains each of the live streams forever if it has no policy, and raises its floor to its trim.
    pub fn changes(&self, trims: impl Iterator<Item = (StreamId, Version)>) -> Vec<Change> {
        let mut changes = Vec::new();
        for (stream, trim) in trims {
            if !self.policies.contains(&stream) {
                changes.push(Change::policy(stream, Policy::UNLIMITED));
            }
            changes.extend(self.raise(stream, trim));
        }
        changes
    }

    /// Raises a stream's floor to its trim, unless it is there.
    #[must_use]
    pub fn raise(&self, stream: StreamId, trim: Version) -> Option<Change> {
        (trim > self.floors.get(&stream).copied().unwrap_or_default())
            .then(|| Change::floor(stream, trim))
    }

    /// The bodies of the blocks with these changes, each with its record count.
    pub fn bodies(changes: &[Change]) -> impl Iterator<Item = (Bytes, u32)> {
        changes.chunks(CHANGES_PER_BLOCK).map(|some| {
            let (mut records, count) = (BytesMut::new(), some.len() as u32);
            some.iter().for_each(|change| change.to_record().encode(&mut records));
            ([&Section::header(0, count, records.len())[..], &records].concat().into(), count)
        })
    }
}
