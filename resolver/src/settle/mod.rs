//! Keeps the writes of an aborted transaction from causing conflicts when there are several resolvers.
//!
//! This module sits between the role, which handles the chain and the messages, and the conflict set.
//!
//! A transaction commits only if every resolver accepts it and its ordered lane is unbroken. Only its proxy
//! knows all of that, so a resolver that accepts a transaction does not know whether it commits. The resolver
//! holds the writes as *pending* (*open* in identifiers) until the proxy sends the batch's *settlement*,
//! which has one bit per transaction. A decided batch is *unsettled* until it enters the conflict set.
//!
//! ```text
//!             proxy P                       resolver                                proxy Q
//!  v10        --Resolve 10----------------> yes; k is pending
//!             <-Resolved 10, settled 8----                        <----Resolve 11-- v11 reads j
//!                                           j is not pending      --Resolved 11-->
//!  P decides                                k is pending in v10   <----Resolve 12-- v12 reads k
//!  v10        --Resolve 13 {10: no}-------> v10 settled: k is free --Resolved 12-->
//!             <-Resolved 13, settled 10---                                          P forgets v10
//! ```
//!
//! | message | meaning |
//! |---|---|
//! | `Resolve.settlements` | the settlements that the proxy has not sent before |
//! | `Settle {settlements}` | the same, if no batch is due; or settlements that remain unconfirmed |
//! | `Resolved.settled` | the proxy has nothing pending here through this version, so it need not resend those settlements |
//! | `Verdict::Yours` | no conflict is known here, but a read overlaps a pending write from the same proxy |
//! | `ResolveTransaction.is_final` | the writes need no settlement: the resolver is the only one, or has all of a transaction that is in no lane |
//!
//! The result for a read that overlaps a write after its read version:
//!
//! ```text
//!  chain     v1 .. v3      | v4 pending | v5 (P) pending | v6 settled | next: v7 of P, v8 of Q
//!            conflict set  | `------------- unsettled ---------------'
//!
//!  a committed write, in the set or unsettled     conflict
//!  an aborted write                               no conflict
//!  pending, same proxy (v7 reads v5 or v7)        Yours: the proxy decides its batches in order, so it
//!                                                 knows the outcome of v5 before it decides v7
//!  pending, another proxy (v8 reads v5)           the batch, and thus the chain, waits for the settlement
//! ```
//!
//! # No round trip is added
//! A settlement is a one-way message, and travels with the proxy's next batch if one is due. A read waits
//! only if it overlaps a pending write from another proxy. It then waits for that batch's remaining verdicts,
//! plus one message delay.
//!
//! The writes of a final transaction are never pending. With a single resolver every transaction is final, so
//! each batch goes straight into the conflict set, and no settlement is sent or kept. In that case, a
//! transaction aborted by an earlier failure in its lane leaves its write ranges in the conflict set. No
//! other aborted transaction can cause a conflict; see the proxy's `admission`.
//!
//! # Reordered, duplicated and lost settlements
//! A settlement is applied on arrival, even while batches wait for their turn. Its batch has already been
//! decided here, because the proxy sends it only when it has all verdicts. A duplicate finds nothing pending
//! and changes nothing. If an earlier batch is still pending, the settled batch stays in the queue, and
//! enters the set after all earlier ones. A lost settlement is resent until `settled` confirms it.
//!
//! # Invariants
//! - I1, I2: batches are decided in chain order. Each is decided in one step, once none of its verdicts
//!   depends on another proxy's pending write.
//! - The set holds the committed writes of the batches before the first pending one, in chain order. So the
//!   first unsettled batch is always pending.
//! - Every conflict is with a committed write, and every committed write is checked against every later read
//!   with an older read version. So any number of resolvers give the same outcomes as a single one.
//! - There is no deadlock. A batch waits, for a settlement or for room, only on a pending batch with a lower
//!   version; this is asserted. Let v be the lowest version that its proxy has not decided. All lower
//!   versions are decided, and their settlements arrive because they are resent until confirmed. So
//!   eventually nothing below v is pending at any resolver, and v waits nowhere. Its proxy then gets all
//!   verdicts for v and, having decided its earlier batches, decides v.
//! - Memory is bounded. While more than `unsettled_bytes_max` bytes are unsettled, the next batch waits for
//!   the first pending one.

#[cfg(test)]
mod tests;
mod unsettled;

use common::message::{ResolveTransaction, Settlement, Verdict};
use common::{Endpoint, Ranges, Version};

use crate::conflict::{Candidate, ConflictSet, Decided, Touch};
use unsettled::{Unsettled, WriteState};

/// The eviction budget for the filter of unsettled writes, in entries.
const EVICTION_ENTRIES: usize = 256;

/// Why a batch waits.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Why {
    /// One of its reads overlaps a pending write from another proxy.
    Reads,
    /// The unsettled writes exceed `unsettled_bytes_max`.
    Full,
}

/// What a batch waits for.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Wait {
    /// The batch whose settlement is needed.
    pub version: Version,
    /// Its proxy.
    pub proxy: Endpoint,
    /// The reason for the wait.
    pub why: Why,
}

impl core::fmt::Display for Wait {
    fn fmt(&self, f: &mut core::fmt::Formatter<'_>) -> core::fmt::Result {
        let Self { version, proxy, why } = self;
        let why = match why {
            Why::Reads => "it reads what that may have written",
            Why::Full => "too much is unsettled",
        };
        write!(f, "the settlement of {version} by {proxy:?}: {why}")
    }
}

/// The result of offering a batch for decision.
#[derive(Clone, PartialEq, Eq, Debug)]
#[must_use]
pub enum Ruling {
    /// The batch is decided, and its writes are recorded.
    Decided(Decided),
    /// The batch cannot be decided yet, and must be offered again after a settlement.
    Held(Wait),
}

/// The effect of a settlement.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[must_use]
pub enum Settled {
    /// It settled the first pending batch.
    Taken,
    /// It settled a batch while an earlier one is still pending.
    Early,
    /// It changed nothing: it is a duplicate, or its batch had no pending writes.
    Again,
}

/// Injected bugs.
#[derive(Clone, Copy, Default, PartialEq, Eq, Debug)]
pub struct Slips {
    /// Decides a batch without waiting for another proxy's pending writes.
    pub decides_unsettled: bool,
    /// Treats aborted writes as committed.
    pub keeps_aborted: bool,
    /// Applies a settlement to the proxy's next pending batch.
    pub settles_next: bool,
}

/// A batch that was offered and waits.
#[derive(Clone, Debug)]
struct HeldBatch {
    version: Version,
    wait: Wait,
    /// The filter's result for each transaction. It stays valid, because no writes are added while the batch
    /// waits.
    touches: Vec<Touch>,
}

/// The conflict set, together with the unsettled batches.
#[derive(Clone, Debug)]
pub struct Settling {
    set: ConflictSet,
    unsettled: Unsettled,
    held: Option<HeldBatch>,
}

impl Settling {
    /// An empty state whose window begins at `oldest`.
    #[must_use]
    pub fn new(oldest: Version) -> Self {
        let (set, unsettled) = (ConflictSet::new(oldest), Unsettled::new(oldest));
        Self { set, unsettled, held: None }
    }

    /// The conflict set: the committed writes of the batches before the first pending one.
    #[must_use]
    pub const fn set(&self) -> &ConflictSet {
        &self.set
    }

    /// Batches that are not in the set yet.
    #[must_use]
    pub fn unsettled_count(&self) -> usize {
        self.unsettled.len()
    }

    /// The approximate size of their writes.
    #[must_use]
    pub const fn unsettled_bytes(&self) -> usize {
        self.unsettled.bytes()
    }

    /// The approximate memory use of the set and the unsettled batches.
    #[must_use]
    pub fn memory_bytes(&self) -> usize {
        self.set.memory_bytes() + self.unsettled.memory_bytes()
    }

    /// The batch that was offered and waits, and what it waits for.
    #[must_use]
    pub fn held(&self) -> Option<(Version, Wait)> {
        self.held.as_ref().map(|held| (held.version, held.wait))
    }

    /// See [`ConflictSet::advance_oldest`].
    pub fn advance_oldest(&mut self, oldest: Version) {
        self.set.advance_oldest(oldest);
    }

    /// See [`ConflictSet::evict`].
    pub fn evict(&mut self, entries: usize) {
        self.set.evict(entries);
    }

    /// The version through which `proxy` has no pending batch. `decided` is its latest decided batch.
    #[must_use]
    pub fn settled(&self, proxy: Endpoint, decided: Version) -> Version {
        self.unsettled
            .first_open(proxy)
            .map_or(decided, |open| open.minus_saturating(1).min(decided))
    }

    /// Decides the next batch of the chain and records its writes, or returns the settlement that it waits
    /// for. A held batch must be offered again, unchanged, before any other.
    pub fn decide(
        &mut self,
        version: Version,
        asker: Endpoint,
        transactions: &mut [ResolveTransaction],
        bytes_max: u64,
        slips: Slips,
    ) -> Ruling {
        if let Some(HeldBatch { version: held, wait, .. }) = &self.held {
            assert_eq!(*held, version, "I2: another batch waits for its verdicts");
            if self.unsettled.is_open(wait.version) {
                return Ruling::Held(*wait);
            }
        } else if self.unsettled.is_empty() && transactions.iter().all(needs_no_settlement) {
            let candidates: Vec<Candidate<'_>> = transactions.iter().map(candidate).collect();
            return Ruling::Decided(self.set.decide(version, &candidates));
        }
        let nothing = Ranges::default();
        let candidates: Vec<Candidate<'_>> = transactions.iter().map(candidate).collect();
        let known = self.set.look(version, &candidates);
        let touches = match self.held.take() {
            Some(held) => held.touches,
            None => self.touch(version, candidates, (&known, &nothing)),
        };
        let ruled = match self.unsettled.front_if_over(bytes_max) {
            Some(full) => Err(full),
            None => self.rule(asker, transactions, (known, &touches), slips),
        };
        match ruled {
            Ok(verdicts) => {
                self.enter(version, asker, transactions, &verdicts);
                Ruling::Decided(Decided { verdicts, in_batch_conflicts: 0 })
            }
            Err(wait) => {
                assert!(wait.version < version, "{version} waits for {}", wait.version);
                self.held = Some(HeldBatch { version, wait, touches });
                Ruling::Held(wait)
            }
        }
    }

    /// Checks the reads against the filter of unsettled writes. Also adds to the filter the writes of every
    /// transaction that the conflict set has not refused.
    fn touch<'a>(
        &mut self,
        version: Version,
        mut candidates: Vec<Candidate<'a>>,
        (known, nothing): (&[Verdict], &'a Ranges),
    ) -> Vec<Touch> {
        for (one, verdict) in candidates.iter_mut().zip(known) {
            if is_enough(verdict, one.report_conflicts) {
                one.reads = nothing;
            }
            if *verdict != Verdict::Committed {
                one.writes = nothing;
            }
        }
        self.unsettled.touch(version, &candidates)
    }

    /// Returns the verdicts, or the newest pending batch on which one depends. `known` has the verdicts of
    /// the conflict set alone.
    fn rule(
        &mut self,
        asker: Endpoint,
        transactions: &[ResolveTransaction],
        (known, touches): (Vec<Verdict>, &[Touch]),
        slips: Slips,
    ) -> Result<Vec<Verdict>, Wait> {
        let mut hangs_on: Option<Wait> = None;
        let mut verdicts = Vec::with_capacity(known.len());
        for ((transaction, known), touch) in transactions.iter().zip(known).zip(touches) {
            let is_reported = transaction.report_conflicts;
            if *touch == Touch::Nothing || is_enough(&known, is_reported) {
                verdicts.push(known);
                continue;
            }
            let met = self.unsettled.meet(asker, transaction);
            let mut ranges = met.conflicts;
            let is_conflict = !ranges.is_empty() || known != Verdict::Committed;
            if let Some(open) = met.open
                && (is_reported || !is_conflict)
                && !slips.decides_unsettled
                && hangs_on.is_none_or(|wait| wait.version < open.version)
            {
                hangs_on = Some(open);
            }
            verdicts.push(if is_conflict {
                if let Verdict::Conflict { ranges: known } = known {
                    ranges.extend(known);
                }
                if !is_reported {
                    ranges.clear();
                }
                ranges.sort_unstable();
                ranges.dedup();
                Verdict::Conflict { ranges }
            } else if met.is_own || *touch == Touch::Batch {
                Verdict::Yours
            } else {
                Verdict::Committed
            });
        }
        hangs_on.map_or(Ok(verdicts), Err)
    }

    /// Records the writes of a decided batch.
    fn enter(
        &mut self,
        version: Version,
        asker: Endpoint,
        transactions: &mut [ResolveTransaction],
        verdicts: &[Verdict],
    ) {
        assert_eq!(transactions.len(), verdicts.len(), "a verdict for each of {version}");
        let stands = transactions.iter_mut().zip(verdicts).map(|(one, verdict)| {
            let writes = core::mem::take(&mut one.writes);
            let stand = match verdict {
                Verdict::Conflict { .. } | Verdict::TooOld => WriteState::Out,
                _ if writes.is_empty() => WriteState::Out,
                Verdict::Committed if one.is_final => WriteState::In,
                Verdict::Committed | Verdict::Yours => WriteState::Open,
            };
            (writes, stand)
        });
        self.unsettled.enter(version, asker, stands.collect());
        self.drain();
    }

    /// Applies a proxy's settlement of one of its batches.
    pub fn settle(&mut self, proxy: Endpoint, settlement: &Settlement, slips: Slips) -> Settled {
        let settled = self.unsettled.settle(proxy, settlement, slips);
        self.drain();
        settled
    }

    /// Moves the batches before the first pending one into the conflict set, in chain order.
    fn drain(&mut self) {
        let nothing = Ranges::default();
        while let Some(batch) = self.unsettled.pop_settled() {
            let write = |writes| Candidate {
                read_version: batch.version,
                reads: &nothing,
                writes,
                report_conflicts: false,
            };
            let writes: Vec<Candidate<'_>> = batch.committed().map(write).collect();
            // A batch that has left the window in the meantime can cause no conflict.
            if !writes.is_empty() && batch.version > self.set.oldest() {
                let decided = self.set.decide(batch.version, &writes);
                let is_taken = decided.verdicts.iter().all(|one| *one == Verdict::Committed);
                assert!(is_taken, "{} was settled and is refused", batch.version);
            }
        }
        self.unsettled.evict(EVICTION_ENTRIES);
    }

    /// Asserts that the unsettled batches are in order, and that a held batch waits for an earlier one.
    pub fn check(&self) {
        self.unsettled.check();
        if let Some((version, wait)) = self.held() {
            assert!(wait.version < version, "{version} waits for {}, not below it", wait.version);
        }
    }
}

/// Whether the transaction needs no settlement: this resolver's verdict is final, or it writes nothing here.
fn needs_no_settlement(transaction: &ResolveTransaction) -> bool {
    transaction.is_final || transaction.writes.is_empty()
}

/// Whether the verdict stays the same, whatever else the reads overlap.
const fn is_enough(verdict: &Verdict, is_reported: bool) -> bool {
    match verdict {
        Verdict::TooOld => true,
        Verdict::Conflict { .. } => !is_reported,
        Verdict::Committed | Verdict::Yours => false,
    }
}

const fn candidate(transaction: &ResolveTransaction) -> Candidate<'_> {
    Candidate {
        read_version: transaction.read_version,
        reads: &transaction.reads,
        writes: &transaction.writes,
        report_conflicts: transaction.report_conflicts,
    }
}
