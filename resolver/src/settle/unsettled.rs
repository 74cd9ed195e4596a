//! The queue of batches that this resolver has decided but not yet moved into the conflict set, in chain
//! order.
//!
//! ```text
//! filter   all their writes, including aborted ones       one lookup clears most reads
//! batches  | v4 Open Out In | v5 Open In Open | v6 In |   for the other reads; sorted on first use
//! ```
//!
//! The filter is a separate conflict set, small enough for the CPU caches. It can give false positives,
//! because an aborted write stays in it until its batch leaves the queue. It gives no false negatives.

use std::collections::VecDeque;

use common::message::{ResolveTransaction, Settlement};
use common::{Cover, Endpoint, Ranges, Version};

use super::{Settled, Slips, Wait, Why};
use crate::conflict::{Candidate, ConflictSet, Touch};

/// The approximate memory of a range, excluding its keys.
const RANGE_BYTES: usize = 16;

/// The state of a transaction's writes.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum WriteState {
    /// The transaction is aborted, or writes nothing.
    Out,
    /// Pending: only the proxy knows the outcome.
    Open,
    /// The transaction commits.
    In,
}

/// An unsettled batch.
#[derive(Clone, Debug)]
pub(super) struct Batch {
    pub(super) version: Version,
    proxy: Endpoint,
    transactions: Vec<(Ranges, WriteState)>,
    is_open: bool,
    bytes: usize,
    /// Built on first use, and again after the settlement.
    sorted: Option<Sorted>,
}

/// A batch's committed and pending writes, sorted for lookups.
#[derive(Clone, Debug, Default)]
struct Sorted {
    committed: Cover,
    open: Cover,
}

impl Batch {
    /// The writes of the committed transactions.
    pub(super) fn committed(&self) -> impl Iterator<Item = &Ranges> {
        let committed = self.transactions.iter().filter(|(_, stand)| *stand == WriteState::In);
        committed.map(|(writes, _)| writes)
    }

    fn sorted(&mut self) -> &Sorted {
        self.sorted.get_or_insert_with(|| {
            let mut sorted = Sorted::default();
            for (writes, stand) in &self.transactions {
                match stand {
                    WriteState::Out => {}
                    WriteState::Open => writes.iter().for_each(|range| sorted.open.insert(range)),
                    WriteState::In => {
                        writes.iter().for_each(|range| sorted.committed.insert(range))
                    }
                }
            }
            sorted
        })
    }
}

/// The unsettled writes that a transaction's reads overlap.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Met {
    /// The reads that overlap a committed write: all of them with `report_conflicts`, otherwise at most one.
    pub(super) conflicts: Vec<u32>,
    /// The newest batch from another proxy in which a read overlaps a pending write.
    pub(super) open: Option<Wait>,
    /// A read overlaps a write in a pending batch from the same proxy.
    pub(super) is_own: bool,
}

/// The unsettled batches, and the filter over their writes.
#[derive(Clone, Debug)]
pub(super) struct Unsettled {
    filter: ConflictSet,
    batches: VecDeque<Batch>,
    bytes: usize,
}

impl Unsettled {
    pub(super) fn new(oldest: Version) -> Self {
        Self { filter: ConflictSet::new(oldest), batches: VecDeque::new(), bytes: 0 }
    }

    pub(super) fn len(&self) -> usize {
        self.batches.len()
    }

    pub(super) fn is_empty(&self) -> bool {
        self.batches.is_empty()
    }

    pub(super) const fn bytes(&self) -> usize {
        self.bytes
    }

    pub(super) fn memory_bytes(&self) -> usize {
        self.filter.memory_bytes() + self.bytes
    }

    /// Whether the batch of `version` has pending writes.
    pub(super) fn is_open(&self, version: Version) -> bool {
        self.place(version).is_some_and(|place| self.batches[place].is_open)
    }

    /// The first batch of a proxy that has pending writes.
    pub(super) fn first_open(&self, proxy: Endpoint) -> Option<Version> {
        let mut of_proxy = self.batches.iter().filter(|batch| batch.proxy == proxy);
        of_proxy.find(|batch| batch.is_open).map(|batch| batch.version)
    }

    /// A wait for the first batch, if the unsettled writes exceed `bytes_max`.
    pub(super) fn front_if_over(&self, bytes_max: u64) -> Option<Wait> {
        let front = self.batches.front().filter(|_| self.bytes as u64 > bytes_max)?;
        Some(Wait { version: front.version, proxy: front.proxy, why: Why::Full })
    }

    /// Checks a batch's reads against the filter, and adds its writes to the filter.
    pub(super) fn touch(&mut self, version: Version, batch: &[Candidate<'_>]) -> Vec<Touch> {
        self.filter.touch(version, batch)
    }

    /// Checks a transaction's reads exactly against the batches after its read version. `asker` is its proxy.
    pub(super) fn meet(&mut self, asker: Endpoint, transaction: &ResolveTransaction) -> Met {
        let mut met = Met::default();
        let seen = transaction.read_version;
        for batch in self.batches.iter_mut().rev().take_while(|batch| batch.version > seen) {
            let is_own = batch.is_open && batch.proxy == asker;
            let wait = Wait { version: batch.version, proxy: batch.proxy, why: Why::Reads };
            let sorted = batch.sorted();
            for (index, read) in (0_u32..).zip(transaction.reads.iter()) {
                if is_own {
                    met.is_own |= sorted.committed.meets(read) || sorted.open.meets(read);
                    continue;
                }
                if met.open.is_none() && sorted.open.meets(read) {
                    met.open = Some(wait);
                }
                let counts = transaction.report_conflicts || met.conflicts.is_empty();
                if counts && sorted.committed.meets(read) {
                    met.conflicts.push(index);
                }
            }
            if !met.conflicts.is_empty() && !transaction.report_conflicts {
                break;
            }
        }
        met
    }

    /// Appends a decided batch.
    pub(super) fn enter(
        &mut self,
        version: Version,
        proxy: Endpoint,
        transactions: Vec<(Ranges, WriteState)>,
    ) {
        let last = self.batches.back().map(|batch| batch.version);
        assert!(last.is_none_or(|last| last < version), "I1: {version} is decided after {last:?}");
        let is_open = transactions.iter().any(|(_, stand)| *stand == WriteState::Open);
        let bytes = |writes: &Ranges| writes.key_bytes() + writes.len() * RANGE_BYTES;
        let bytes = transactions.iter().map(|(writes, _)| bytes(writes)).sum();
        self.bytes += bytes;
        let sorted = None;
        self.batches.push_back(Batch { version, proxy, transactions, is_open, bytes, sorted });
    }

    /// Applies the settlement of a batch from `proxy`.
    pub(super) fn settle(
        &mut self,
        proxy: Endpoint,
        settlement: &Settlement,
        slips: Slips,
    ) -> Settled {
        let Some(mut place) = self.place(settlement.version) else { return Settled::Again };
        if slips.settles_next {
            let mut behind = self.batches.iter().enumerate().skip(place + 1);
            let next = behind.find(|(_, batch)| batch.proxy == proxy && batch.is_open);
            place = next.map_or(place, |(next, _)| next);
        }
        let batch = &mut self.batches[place];
        assert_eq!(batch.proxy, proxy, "{} is settled by a stranger", batch.version);
        if !batch.is_open {
            return Settled::Again;
        }
        let (bytes, count) = (settlement.committed.len(), batch.transactions.len());
        assert!(
            bytes == count.div_ceil(8) || slips.settles_next,
            "{bytes} bytes for {count} transactions of {}",
            batch.version
        );
        for (index, (_, stand)) in batch.transactions.iter_mut().enumerate() {
            let commits = settlement.has(index);
            assert!(
                *stand != WriteState::In || commits || slips.settles_next,
                "transaction {index} of {} was final and is aborted",
                batch.version
            );
            if *stand == WriteState::Open {
                *stand =
                    if commits || slips.keeps_aborted { WriteState::In } else { WriteState::Out };
            }
        }
        batch.is_open = false;
        batch.sorted = None;
        if place == 0 { Settled::Taken } else { Settled::Early }
    }

    /// Removes the first batch if it has no pending writes.
    pub(super) fn pop_settled(&mut self) -> Option<Batch> {
        let batch = self.batches.pop_front_if(|batch| !batch.is_open)?;
        self.bytes -= batch.bytes;
        self.filter.advance_oldest(batch.version);
        Some(batch)
    }

    pub(super) fn evict(&mut self, entries: usize) {
        self.filter.evict(entries);
    }

    fn place(&self, version: Version) -> Option<usize> {
        self.batches.binary_search_by_key(&version, |batch| batch.version).ok()
    }

    /// Asserts that versions ascend, the first batch is pending, and the byte count matches.
    pub(super) fn check(&self) {
        let mut below = Version::ZERO;
        for batch in &self.batches {
            assert!(below < batch.version, "I1: {} behind {below}", batch.version);
            below = batch.version;
        }
        let first = self.batches.front();
        assert!(first.is_none_or(|first| first.is_open), "{first:?} is settled and not in the set");
        let bytes: usize = self.batches.iter().map(|batch| batch.bytes).sum();
        assert_eq!(bytes, self.bytes, "bytes of what is unsettled");
    }
}
