//! When the rows of one table expire.
//!
//! If they do not fit in memory, it keeps the earliest, and the table is read again for the rest. That skips
//! the ranks that are done, or puts that a later record replaces would fill the memory again.

use core::time::Duration;
use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use common::Offset;

/// Memory beside the key.
const ROW_OVERHEAD_BYTES: usize = 320;

#[derive(Default)]
pub(crate) struct Deadlines {
    by_key: BTreeMap<Bytes, Deadline>,
    by_rank: BTreeMap<Rank, Bytes>,
    by_time: BTreeSet<Deadline>,
    bytes: usize,
    /// The earliest time and the lowest rank of those that did not fit.
    dropped: Option<Deadline>,
    /// After the last record.
    end: Offset,
    /// The puts below both this rank and this offset are replaced or deleted.
    done: (Rank, Offset),
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Deadline {
    /// By this process's clock.
    pub(crate) at: Duration,
    pub(crate) rank: Rank,
}

/// Orders puts about as their deadlines do, but alike in every reading of the table.
#[derive(Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Rank {
    /// The commit time plus the TTL.
    pub(crate) wall_ms: u64,
    pub(crate) offset: Offset,
}

impl Deadlines {
    /// Replaces the key's deadline with that of the next record.
    pub(crate) fn set(
        &mut self,
        offset: Offset,
        key: &[u8],
        deadline: Option<Deadline>,
        now: Duration,
        bytes_max: usize,
    ) {
        self.end = offset.plus(1);
        self.remove(key);
        let Some(deadline @ Deadline { rank, .. }) = deadline else { return };
        if rank < self.done.0 && rank.offset < self.done.1 {
            return;
        }
        let key = Bytes::copy_from_slice(key);
        self.bytes += ROW_OVERHEAD_BYTES + key.len();
        self.by_key.insert(key.clone(), deadline);
        self.by_rank.insert(rank, key);
        self.by_time.insert(deadline);
        while self.bytes > bytes_max && self.by_rank.len() > 1 {
            // Among rows that are all due, the times say nothing.
            let latest =
                self.by_time.last().filter(|of| of.at > now).map(|of| &self.by_rank[&of.rank]);
            let key =
                latest.or(self.by_rank.values().next_back()).expect("there are several").clone();
            let last = self.remove(&key).expect("each rank has its key");
            let Deadline { at, rank } = self.dropped.unwrap_or(last);
            self.dropped = Some(Deadline { at: at.min(last.at), rank: rank.min(last.rank) });
        }
    }

    /// The keys that have expired, the earliest first.
    pub(crate) fn due(&self, now: Duration) -> impl Iterator<Item = &Bytes> {
        self.by_time.iter().take_while(move |of| of.at <= now).map(|of| &self.by_rank[&of.rank])
    }

    pub(crate) const fn bytes(&self) -> usize {
        self.bytes
    }

    pub(crate) fn first(&self) -> Option<Duration> {
        Some(self.by_time.first()?.at)
    }

    /// From this time on, [`Self::due`] may lack keys.
    pub(crate) fn complete_until(&self) -> Option<Duration> {
        Some(self.dropped?.at)
    }

    /// Prepares for reading the table from its start.
    pub(crate) fn clear(&mut self) {
        let open =
            self.by_rank.keys().next().copied().into_iter().chain(self.dropped.map(|of| of.rank));
        // A reading that was cut short knows less than the one before it.
        let done = open.min().filter(|_| self.end >= self.done.1).map(|rank| (rank, self.end));
        *self = Self { done: done.unwrap_or(self.done), ..Self::default() };
    }

    fn remove(&mut self, key: &[u8]) -> Option<Deadline> {
        let deadline = self.by_key.remove(key)?;
        self.bytes -= ROW_OVERHEAD_BYTES + key.len();
        self.by_rank.remove(&deadline.rank);
        self.by_time.remove(&deadline);
        Some(deadline)
    }
}

#[test]
fn each_reading_of_a_log_without_compaction_expires_further_rows() {
    let mut log = Vec::from_iter([5, 1, 4, 2, 6, 3].map(|ms| (ms, Some(u64::from(ms)))));
    let mut deadlines = Deadlines::default();
    let apply = |deadlines: &mut Deadlines, offset, (key, ms): (u8, Option<u64>)| {
        let deadline = |wall_ms| Deadline {
            at: Duration::from_millis(wall_ms),
            rank: Rank { wall_ms, offset: Offset(offset) },
        };
        deadlines.set(
            Offset(offset),
            &[key],
            ms.map(deadline),
            Duration::from_millis(4),
            2 * (ROW_OVERHEAD_BYTES + 1),
        );
    };
    for (expected, next_ms) in [([1, 2], Some(3)), ([3, 4], Some(5)), ([5, 6], None)] {
        deadlines.clear();
        (0..).zip(&log).for_each(|(offset, record)| apply(&mut deadlines, offset, *record));
        assert_eq!(deadlines.due(Duration::ZERO).count(), 0);
        assert!(deadlines.due(Duration::MAX).map(|key| key[0]).eq(expected));
        assert_eq!(deadlines.complete_until(), next_ms.map(Duration::from_millis));
        for key in expected {
            apply(&mut deadlines, log.len() as u64, (key, None));
            log.push((key, None));
        }
    }
}

#[test]
fn a_new_row_displaces_one_whose_ttl_has_begun_again() {
    let mut deadlines = Deadlines::default();
    for (number, key, seconds) in [(0, "old", 1000), (1, "new", 5)] {
        let rank = Rank { wall_ms: number, offset: Offset(number) };
        let deadline = Deadline { at: Duration::from_secs(seconds), rank };
        deadlines.set(rank.offset, key.as_bytes(), Some(deadline), Duration::ZERO, 0);
    }
    assert_eq!(Vec::from_iter(deadlines.due(Duration::MAX)), ["new"]);
}
