//! Deletes each truncated row again by its key, because a truncate means nothing to a Kafka consumer (I43).
//!
//! The table's own records tell which tombstones are missing. So a run that is interrupted, repeated or
//! concurrent with another needs no state, as long as compaction keeps those records until one has ended.

use core::ops::Range;
use std::collections::BTreeSet;

use bytes::Bytes;
use common::internal::Selector;
use common::internal::change::Change;
use common::schema::source_key;
use common::table::tombstones_key;
use common::{Code, LogBug, Offset, Version};
use xxhash_rust::xxh3::xxh3_64;

use super::{Compaction, Snapshot};
use crate::handle::SessionHandle;
use crate::{Error, PullFrom, RecordRun, Transaction, conflict_key};

const KEYS_PER_COMMIT_MAX: usize = 1024;
const KEY_OVERHEAD_BYTES: usize = 80;
/// Of one commit. A bulk write conflicts with all keys.
const CONFLICTS_MAX: u32 = 100;

/// The records of a table as a consumer gets them: those of a snapshot, and then those of the log.
#[derive(Clone, Debug)]
pub struct Served<'a> {
    /// It may be empty, and may reach into `offsets`.
    pub snapshot: &'a Snapshot,
    /// The log's records follow this version.
    pub after: Version,
    /// Their offsets. Later truncates are left to a later run.
    pub offsets: Range<Offset>,
}

/// The keys of one pass: those whose hashes are in `first..=last`.
struct Keys {
    first: u64,
    last: u64,
    end: Offset,
    /// The rows since the last truncate.
    live: BTreeSet<Bytes>,
    /// The truncated rows that have no later record.
    truncated: BTreeSet<Bytes>,
    bytes: usize,
    bytes_max: usize,
}

/// Writes the tombstones that these records lack, within the memory and the commit size of `settings`.
/// Returns a version through which they are committed.
///
/// # Errors
/// [`Code::Trimmed`] if a compaction interferes. Calling again is safe after any error.
pub async fn write_tombstones(
    handle: &SessionHandle,
    served: &Served<'_>,
    settings: &Compaction,
) -> Result<Version, Error> {
    let mut first_hash = 0;
    loop {
        let mut keys = Keys::new(first_hash, served.offsets.end, settings.key_bytes_max);
        let mut next = Offset::ZERO;
        while next < served.offsets.start {
            let runs = served.snapshot.read(handle, next).await?;
            next = runs.last().map_or(served.offsets.start, RecordRun::end_offset);
            keys.apply_below(served.offsets.start, &runs)?;
        }
        let version = follow_log(handle, served, &mut keys, settings.chunk_bytes).await?;
        match keys.last.checked_add(1) {
            Some(hash) => first_hash = hash,
            None => return Ok(version),
        }
    }
}

/// Reads the log and commits in turns, until none of the keys lacks its tombstone.
async fn follow_log(
    handle: &SessionHandle,
    served: &Served<'_>,
    keys: &mut Keys,
    commit_bytes_max: usize,
) -> Result<Version, Error> {
    let table = served.snapshot.stream;
    let catalog = handle.look_up(vec![Selector::Id(table)]).await?;
    let source = catalog.key_schema(table).and_then(|of| of.source.as_deref());
    let privilege = source.map_or_else(|| tombstones_key(table), source_key);
    let knobs = handle.with(|_, cx| cx.knobs.clone()).await?;
    let count_max = (knobs.transaction_ranges_max as usize / 4).clamp(1, KEYS_PER_COMMIT_MAX);
    let from = PullFrom::after(vec![table], served.after).expect(table, served.offsets.start);
    let (mut reader, mut through) = (handle.reader(from).await?, served.after);
    let mut conflict_count = 0;
    loop {
        // This also reads the earlier deletes, which takes their keys out.
        let version = handle.read_version().await?;
        while through < version {
            let pulled = reader.next(version).await?;
            let runs = Vec::from_iter(pulled.batches.iter().flat_map(|batch| batch.runs()));
            keys.apply_below(Offset(u64::MAX), &runs)?;
            through = pulled.through;
        }
        if keys.truncated.is_empty() {
            return Ok(through);
        }
        let mut transaction = Transaction::new();
        transaction.read_version(version).write_point(&privilege);
        let mut bytes = 0;
        for key in keys.truncated.iter().take(count_max) {
            // A row that is written meanwhile must stay.
            if !knobs.plants.is_active_in_log(LogBug::TombstonesBlind) {
                transaction.read_point(&conflict_key(table, key));
            }
            transaction.delete(table, key.clone());
            bytes += key.len();
            if bytes >= commit_bytes_max {
                break;
            }
        }
        match handle.commit(transaction).await {
            Ok(_) => conflict_count = 0,
            Err(error)
                if [Code::Conflict, Code::TooOld].contains(&error.code())
                    && conflict_count < CONFLICTS_MAX =>
            {
                conflict_count += 1;
            }
            Err(error) => return Err(error),
        }
    }
}

impl Keys {
    fn new(first: u64, end: Offset, bytes_max: usize) -> Self {
        let (live, truncated) = (BTreeSet::new(), BTreeSet::new());
        Self { first, last: u64::MAX, end, live, truncated, bytes: 0, bytes_max }
    }

    fn apply_below(&mut self, end: Offset, runs: &[RecordRun]) -> Result<(), Error> {
        for record in runs.iter().flat_map(RecordRun::records) {
            let (offset, record) = record?;
            if offset < end {
                self.apply(offset, Change::of(&record));
            }
        }
        Ok(())
    }

    fn apply(&mut self, offset: Offset, change: Change<'_>) {
        match change {
            Change::Put { key, .. } | Change::PartialPut { key, .. } => {
                self.remove(key);
                if offset < self.end && (self.first..=self.last).contains(&xxh3_64(key)) {
                    self.insert(key);
                }
            }
            Change::Delete { key } => self.remove(key),
            Change::Truncate if offset < self.end => {
                self.truncated.extend(core::mem::take(&mut self.live))
            }
            Change::Truncate | Change::Event(_) => {}
        }
    }

    fn remove(&mut self, key: &[u8]) {
        if self.live.remove(key) || self.truncated.remove(key) {
            self.bytes -= key.len() + KEY_OVERHEAD_BYTES;
        }
    }

    /// Leaves half of the hashes to the next pass while the keys take too much memory.
    fn insert(&mut self, key: &[u8]) {
        self.live.insert(Bytes::copy_from_slice(key));
        self.bytes += key.len() + KEY_OVERHEAD_BYTES;
        while self.bytes > self.bytes_max
            && self.first < self.last
            && self.live.len() + self.truncated.len() > 1
        {
            self.last = self.first.midpoint(self.last);
            self.live.retain(|key| xxh3_64(key) <= self.last);
            self.truncated.retain(|key| xxh3_64(key) <= self.last);
            let kept = self.live.iter().chain(&self.truncated);
            self.bytes = kept.map(|key| key.len() + KEY_OVERHEAD_BYTES).sum();
        }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        /// 0 is a truncate, a positive number puts that key, and its negative deletes it.
        #[test]
        fn the_passes_together_find_what_a_kafka_consumer_has_and_the_table_lacks(
            steps in prop::collection::vec(-12_i8..24, 0..80),
            kept_max in 1_usize..30,
        ) {
            let (mut consumer, mut table) = (BTreeSet::new(), BTreeSet::new());
            for step in &steps {
                let key = Bytes::from(vec![step.unsigned_abs()]);
                match step.signum() {
                    0 => table.clear(),
                    1 => drop((consumer.insert(key.clone()), table.insert(key))),
                    _ => drop((consumer.remove(&key), table.remove(&key))),
                }
            }
            let bytes_max = kept_max * (1 + KEY_OVERHEAD_BYTES);
            let (mut found, mut first) = (Vec::new(), Some(0));
            while let Some(hash) = first {
                let mut keys = Keys::new(hash, Offset(u64::MAX), bytes_max);
                for step in &steps {
                    let key = &[step.unsigned_abs()];
                    keys.apply(Offset::ZERO, match step.signum() {
                        0 => Change::Truncate,
                        1 => Change::Put { key, row: b"", ttl_ms: None },
                        _ => Change::Delete { key },
                    });
                    prop_assert!(keys.bytes <= bytes_max);
                }
                first = keys.last.checked_add(1);
                found.extend(keys.truncated);
            }
            found.sort();
            prop_assert_eq!(found, Vec::from_iter(&consumer - &table));
        }
    }
}
