//! Estimates how much of a table a snapshot would free, from a sample of its keys.

use std::collections::BTreeMap;

use common::internal::change::Change;
use common::message::StreamState;
use xxhash_rust::xxh3::xxh3_64;

use super::{Scan, ScanPosition, Snapshot};
use crate::handle::SessionHandle;
use crate::{Error, RecordRun};

/// The sample has at least half as many keys, so the estimate is within about 3 %.
const SAMPLED_KEYS_MAX: usize = 2048;
/// A sampled row counts for at most so many mean records, because it stands for many others.
const ROW_FACTOR_MAX: u64 = 16;
/// A snapshot is worth writing if it frees this part.
pub(super) const GARBAGE_DIVISOR: u64 = 4;
/// Each version counts as this much garbage: small blocks are slow to read, and a snapshot joins them.
const VERSION_BYTES: u64 = 1 << 10;

/// Covers one snapshot and the records after it, as far as they were read.
#[derive(Debug, Default)]
pub(super) struct GarbageEstimate {
    position: ScanPosition,
    record_count: u64,
    bytes: u64,
    /// The size of each row whose key's hash begins with `zero_bits` zeros.
    sample: BTreeMap<u64, u64>,
    zero_bits: u32,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Verdict {
    Garbage,
    /// It has found little so far, and needs another step.
    Unfinished,
    MostlyRows,
}

impl GarbageEstimate {
    /// Reads about `bytes_max` more of the table.
    pub(super) async fn step(
        &mut self,
        handle: &SessionHandle,
        table: &StreamState,
        snapshot: &Snapshot,
        bytes_max: u64,
    ) -> Result<Verdict, Error> {
        let end_bytes = self.bytes + bytes_max;
        let mut scan =
            Scan::resume(handle, (table.stream, snapshot), self.position, table.last_version)
                .await?;
        let mut verdict = Verdict::Unfinished;
        while self.bytes < end_bytes {
            let Some(runs) = scan.next().await? else {
                verdict = Verdict::MostlyRows;
                break;
            };
            let logged = runs.chunk_by(|a, b| a.position.version == b.position.version);
            let logged = logged.filter(|of| of[0].position.version > snapshot.through);
            self.bytes += VERSION_BYTES * logged.count() as u64;
            runs.iter().try_for_each(|run| self.observe(run))?;
            self.position = scan.position;
        }
        Ok(if self.has_garbage() { Verdict::Garbage } else { verdict })
    }

    fn observe(&mut self, run: &RecordRun) -> Result<(), Error> {
        for record in run.records() {
            let (_, record) = record?;
            self.apply(&Change::of(&record), record.encoded.len() as u64);
        }
        Ok(())
    }

    fn apply(&mut self, change: &Change<'_>, bytes: u64) {
        self.record_count += 1;
        self.bytes += bytes;
        match change {
            Change::Put { key, .. } | Change::PartialPut { key, .. } => {
                let hash = xxh3_64(key);
                if hash.leading_zeros() >= self.zero_bits {
                    self.sample.insert(hash, bytes);
                }
            }
            Change::Delete { key } => drop(self.sample.remove(&xxh3_64(key))),
            Change::Truncate => self.sample.clear(),
            Change::Event(_) => {}
        }
        if self.sample.len() > SAMPLED_KEYS_MAX {
            self.zero_bits += 1;
            self.sample.retain(|hash, _| hash.leading_zeros() >= self.zero_bits);
        }
    }

    /// It estimates the rows and not the garbage, because a few hot keys may have caused all of that.
    fn has_garbage(&self) -> bool {
        let row_bytes_max = ROW_FACTOR_MAX * self.bytes / self.record_count.max(1);
        let sampled: u64 = self.sample.values().map(|bytes| row_bytes_max.min(*bytes)).sum();
        u128::from(sampled) << self.zero_bits <= (self.bytes - self.bytes / GARBAGE_DIVISOR).into()
    }
}

#[cfg(test)]
mod tests {
    use common::record::{Record, borrowed_records};

    use super::*;

    const ROWS: u32 = 100_000;

    fn has_garbage_after(later: impl IntoIterator<Item = Record>) -> bool {
        let (mut estimate, mut encoded) = (GarbageEstimate::default(), bytes::BytesMut::new());
        (0..ROWS).map(put).chain(later).for_each(|record| record.encode(&mut encoded));
        for record in borrowed_records(&encoded).flatten() {
            estimate.apply(&Change::of(&record), record.encoded.len() as u64);
        }
        assert!(estimate.sample.len() <= SAMPLED_KEYS_MAX);
        estimate.has_garbage()
    }

    fn put(key: u32) -> Record {
        Record::put(key.to_string(), vec![0; 100])
    }

    #[test]
    fn only_replaced_and_deleted_rows_are_garbage() {
        assert!(!has_garbage_after([]));
        assert!(!has_garbage_after((0..ROWS / 5).map(put)));
        assert!(has_garbage_after((0..ROWS / 2).map(put)));
        assert!(has_garbage_after((0..ROWS / 3).map(|key| Record::delete(key.to_string()))));
        assert!(has_garbage_after([common::internal::change::truncate()]));
    }

    #[test]
    fn one_hot_row_is_garbage_whether_or_not_it_is_sampled() {
        for is_sampled in [false, true] {
            let mut keys = (0..).map(|number: u32| number.to_string());
            let key = keys.find(|of| (xxh3_64(of.as_bytes()).leading_zeros() > 10) == is_sampled);
            let record = Record::put(key.unwrap(), vec![0; 1 << 20]);
            assert!(has_garbage_after(vec![record; 6]), "{is_sampled}");
        }
    }
}
