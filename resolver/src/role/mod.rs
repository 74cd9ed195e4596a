//! The resolver role: processes each (previous version, version) pair of the chain once, in order, and
//! decides its batch.
//!
//! ```text
//!  proxy 0 --12 -> 15--.     the chain is at 10
//!  proxy 1 --10 -> 12---+--> Ordered --12--> window, verdicts --Resolved--> proxy 1
//!                            15 waits for 12 --15--> ...      --Resolved--> proxy 0
//! ```
//!
//! | in | out |
//! |---|---|
//! | `Resolve {previous, version, answered, settlements, transactions}` | `Resolved {version, settled, verdicts}` to the same proxy |
//! | `Settle {settlements}` | nothing |
//! | `FindLoad`, `FindCut` from the sequencer | `Load`, `Cut`: see `load` |
//!
//! [`crate::settle`] describes how a resolver learns a batch's final outcome, and when a batch waits for one.
//!
//! # Invariants
//! - I1, I2: the chain begins at RV; a batch is decided and the chain advances in one step.
//! - I5: a read version below `max(RV, version - LIFE)` is too old, where LIFE is the conflict window. So no
//!   accepted read needs a write that was evicted. The set starts empty, which is safe because
//!   RTV - RV > 2 LIFE makes every read of an earlier epoch too old.
//! - I15: verdicts are stored until their proxy confirms them, so a resent batch gets the same verdicts. A
//!   decided batch without stored verdicts has been confirmed, and gets no second response.
//! - Settlements are applied on arrival, even if the `Resolve` that carries them is dropped or is a
//!   duplicate.
//!
//! If too many batches wait, a further one that is not next is dropped, and its proxy resends it. If the set
//! exceeds its memory limit, the window shrinks below LIFE. More reads are then refused as too old, but no
//! conflict is missed.

mod load;
#[cfg(test)]
mod tests;

use std::collections::BTreeMap;

use common::message::{
    EpochPlan, FindCut, FindLoad, Load, Resolve, ResolveTransaction, Resolved, Settle, Settlement,
    Verdict,
};
use common::{
    Cx, Endpoint, Epoch, Event, InjectedBug, Mark, Message, Note, Offer, Ordered, Ranges, Role,
    Version,
};

use load::Gauge;

use crate::conflict::Decided;
use crate::settle::{Ruling, Settled, Settling, Slips, Wait, Why};

/// A hard limit on waiting batches, regardless of the knob `resolves_waiting_max`.
const WAITING_MAX: usize = 1 << 16;
/// The eviction budget per batch while the set exceeds its memory limit, in entries.
const EVICTION_ENTRIES_UNDER_PRESSURE: usize = 1 << 16;

/// A batch that waits for its turn.
#[derive(Clone, PartialEq, Eq, Debug)]
struct Waiting {
    from: Endpoint,
    transactions: Vec<ResolveTransaction>,
}

/// The resolver of one key shard in one epoch.
#[derive(Clone, Debug)]
pub struct Resolver {
    epoch: Epoch,
    index: u8,
    recovery_version: Version,
    chain: Ordered<Waiting>,
    settling: Settling,
    /// Stored responses for resent batches, by proxy and version (I15).
    replies: BTreeMap<Endpoint, BTreeMap<Version, Resolved>>,
    is_under_pressure: bool,
    overflow_count: u64,
    /// Load statistics for shard balancing; `None` if this is the only resolver.
    gauge: Option<Gauge>,
}

/// A snapshot of the resolver's state, for operators.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct ResolverStatus {
    /// The epoch.
    pub epoch: Epoch,
    /// The last version that was decided.
    pub version: Version,
    /// Batches that wait for their predecessor, and the one that is held.
    pub waiting_count: usize,
    /// The next batch of the chain, if it is held, and the settlement that it waits for.
    pub held: Option<(Version, Wait)>,
    /// Decided batches that are not in the conflict set yet, because they or an earlier batch have pending
    /// writes.
    pub unsettled_count: usize,
    /// The approximate size of their writes.
    pub unsettled_bytes: usize,
    /// Batches that were dropped because too many waited.
    pub overflow_count: u64,
    /// Read versions below it are too old.
    pub oldest: Version,
    /// Entries of the conflict set.
    pub entry_count: usize,
    /// The approximate memory use, including unsettled batches.
    pub memory_bytes: usize,
    /// Whether the window is shortened to save memory.
    pub is_under_pressure: bool,
    /// Verdicts that are kept for retransmissions.
    pub reply_count: usize,
}

impl Resolver {
    /// The resolver of key shard `index` of `plan`, with an empty set.
    #[must_use]
    pub fn new(plan: &EpochPlan, index: u8) -> Self {
        plan.check();
        let shares = plan.resolvers.len();
        assert!(usize::from(index) < shares, "resolver {index} of {shares}");
        Self {
            epoch: plan.epoch,
            index,
            recovery_version: plan.recovery_version,
            chain: Ordered::new(plan.recovery_version, WAITING_MAX),
            settling: Settling::new(plan.recovery_version),
            replies: plan.proxies.iter().map(|proxy| (*proxy, BTreeMap::new())).collect(),
            is_under_pressure: false,
            overflow_count: 0,
            gauge: (shares > 1).then(Gauge::default),
        }
    }

    /// Arms no timers, because a resolver only responds to requests.
    pub fn start(&self, cx: &mut Cx<'_>) {
        assert_eq!(cx.me.role, Role::Resolver(self.index), "{:?} begins another's role", cx.me);
    }

    /// Handles one event. Messages of other epochs are ignored.
    pub fn step(&mut self, cx: &mut Cx<'_>, event: Event) {
        match event {
            Event::Message { from, epoch, message } if epoch == self.epoch => match message {
                Message::Resolve(resolve) => self.handle_resolve(cx, from, resolve),
                Message::Settle(settle) => self.handle_settle(cx, from, &settle),
                Message::FindLoad(find) => self.handle_find_load(cx, from, &find),
                Message::FindCut(find) => self.handle_find_cut(cx, from, &find),
                _ => {}
            },
            _ => {}
        }
    }

    fn handle_resolve(&mut self, cx: &mut Cx<'_>, from: Endpoint, resolve: Resolve) {
        let Resolve { previous_version, version, answered, settlements, transactions } = resolve;
        assert!(
            answered < version,
            "{from:?} has verdicts up to {answered} and asks for {version}"
        );
        // Ignore a sender that is not in the plan, such as another incarnation of a proxy.
        let Some(replies) = self.replies.get_mut(&from) else { return };
        *replies = replies.split_off(&answered.plus(1));
        self.settle(cx, from, &settlements);
        self.offer(cx, (previous_version, version), Waiting { from, transactions });
        self.decide_ready(cx);
    }

    fn handle_settle(&mut self, cx: &mut Cx<'_>, from: Endpoint, settle: &Settle) {
        if self.replies.contains_key(&from) {
            self.settle(cx, from, &settle.settlements);
            self.decide_ready(cx);
        }
    }

    fn handle_find_load(&mut self, cx: &mut Cx<'_>, from: Endpoint, find: &FindLoad) {
        if let Some(gauge) = &mut self.gauge {
            gauge.set_share(find);
            let (round, range_count) = (find.round, gauge.range_count());
            cx.send(from, self.epoch, Load { round, range_count });
        }
    }

    fn handle_find_cut(&self, cx: &mut Cx<'_>, from: Endpoint, find: &FindCut) {
        if let Some(gauge) = &self.gauge {
            cx.send(from, self.epoch, gauge.cut(find));
        }
    }

    /// Applies the settlements of proxy `from`, which may unblock the held batch.
    fn settle(&mut self, cx: &mut Cx<'_>, from: Endpoint, settlements: &[Settlement]) {
        let slips = slips(cx);
        for settlement in settlements {
            let (version, at) = (settlement.version, self.chain.at());
            assert!(version <= at, "{from:?} settles {version}, decided is {at}");
            match self.settling.settle(from, settlement, slips) {
                Settled::Taken => {}
                Settled::Early => cx.mark(Mark::SettledEarly),
                Settled::Again => cx.mark(Mark::SettlementAgain),
            }
        }
    }

    fn offer(&mut self, cx: &mut Cx<'_>, pair: (Version, Version), waiting: Waiting) {
        let (mut previous_version, version) = pair;
        if cx.has_bug(InjectedBug::ResolveOutOfOrder) && version > self.chain.at() {
            previous_version = self.chain.at();
        }
        let is_next = previous_version == self.chain.at();
        let is_behind = version <= self.chain.at();
        if self.chain.waiting_count() as u64 >= cx.knobs.resolves_waiting_max
            && !is_next
            && !is_behind
        {
            self.overflow_count += 1;
            return;
        }
        let from = waiting.from;
        match self.chain.offer(previous_version, version, waiting) {
            Offer::Next => {}
            Offer::Early => cx.mark(Mark::ResolveEarly),
            Offer::Again => self.answer_again(cx, from, version),
            Offer::Overflow => self.overflow_count += 1,
        }
    }

    fn answer_again(&self, cx: &mut Cx<'_>, to: Endpoint, version: Version) {
        // Without a stored response, the batch still waits for its turn, or its proxy has confirmed the
        // verdicts.
        if let Some(reply) = self.replies.get(&to).and_then(|replies| replies.get(&version)) {
            assert!(version <= self.chain.at(), "{version} was decided before its turn");
            cx.mark(Mark::ResolveAgain);
            cx.send(to, self.epoch, reply.clone());
        }
    }

    /// Decides batches in chain order, until the next one is missing or must wait for a settlement.
    fn decide_ready(&mut self, cx: &mut Cx<'_>) {
        while let Some((asker, decided)) = self.decide_next(cx) {
            let (previous, version, _) = self.chain.take_next().expect("it has just been decided");
            let count = |of: fn(&Verdict) -> bool| {
                u32::try_from(decided.verdicts.iter().filter(|verdict| of(verdict)).count())
                    .expect("a batch has at most 65,535 transactions")
            };
            let committed = count(|one| matches!(one, Verdict::Committed | Verdict::Yours));
            let refused = count(|one| matches!(one, Verdict::Conflict { .. } | Verdict::TooOld));
            cx.note(Note::Decided { epoch: self.epoch, previous, version, committed, refused });
            if decided.verdicts.contains(&Verdict::TooOld) {
                cx.mark(Mark::ResolveTooOld);
            }
            if decided.verdicts.contains(&Verdict::Yours) {
                cx.mark(Mark::LeftToProxy);
            }
            if decided.in_batch_conflicts > 0 {
                cx.mark(Mark::ConflictInBatch);
            }
            let settled = self.settling.settled(asker, version);
            let reply = Resolved { version, settled, verdicts: decided.verdicts };
            let replies = self.replies.get_mut(&asker).expect("only proxies' batches wait");
            replies.insert(version, reply.clone());
            cx.send(asker, self.epoch, reply);
        }
    }

    /// Advances the window for the next batch, decides the batch, and does a bounded step of eviction.
    /// Returns `None` if that batch has not arrived or must wait.
    fn decide_next(&mut self, cx: &mut Cx<'_>) -> Option<(Endpoint, Decided)> {
        let (version, waiting) = self.chain.peek_next_mut()?;
        let transactions = &mut waiting.transactions;
        let was_held = self.settling.held();
        if was_held.is_none() {
            // Once for each batch, however often it is offered.
            let oldest = version.minus_saturating(cx.knobs.life_versions);
            self.settling.advance_oldest(oldest.max(self.recovery_version));
            let memory_max = usize::try_from(cx.knobs.conflict_set_bytes_max).unwrap_or(usize::MAX);
            self.is_under_pressure = self.settling.memory_bytes() > memory_max;
            let oldest = self.settling.set().oldest();
            if self.is_under_pressure {
                self.settling.advance_oldest(oldest.plus(version.since(oldest) / 2));
            }
            slip(cx, transactions, oldest);
            if let Some(gauge) = &mut self.gauge {
                gauge.count(cx, transactions);
            }
        }
        let oldest = self.settling.set().oldest();
        assert!(oldest < version, "I5: oldest {oldest} at {version}");
        let bytes_max = cx.knobs.unsettled_bytes_max;
        let asker = waiting.from;
        let decided = match self.settling.decide(version, asker, transactions, bytes_max, slips(cx))
        {
            Ruling::Decided(decided) => decided,
            Ruling::Held(wait) => {
                if was_held.is_none_or(|(_, before)| before != wait) {
                    cx.mark(match wait.why {
                        Why::Reads => Mark::ResolveHeld,
                        Why::Full => Mark::UnsettledFull,
                    });
                }
                return None;
            }
        };
        let entries = if self.is_under_pressure {
            EVICTION_ENTRIES_UNDER_PRESSURE
        } else {
            cx.knobs.eviction_entries as usize
        };
        self.settling.evict(entries);
        Some((asker, decided))
    }

    /// Asserts that RV <= the chain's end, and RV <= oldest <= the last decided or the held version. Stored
    /// responses must be for decided versions, and a held batch must wait for a decided one.
    pub fn check(&self) {
        self.chain.check();
        self.settling.check();
        let (rv, oldest, at) =
            (self.recovery_version, self.settling.set().oldest(), self.chain.at());
        let held = self.settling.held();
        let offered = held.map_or(at, |(version, _)| version);
        assert!(
            rv <= at && rv <= oldest && oldest <= offered,
            "I5: RV {rv}, oldest {oldest}, chain at {at}, offered {offered}"
        );
        assert!(at <= offered, "{offered} is held behind the chain at {at}");
        if let Some((version, wait)) = held {
            assert!(wait.version <= at, "{version} waits for {}, chain at {at}", wait.version);
        }
        for (proxy, replies) in &self.replies {
            let last = replies.last_key_value().map(|(last, _)| *last);
            assert!(last.is_none_or(|last| last <= at), "{proxy:?} was told {last:?} at {at}");
        }
    }

    /// Returns the current state.
    #[must_use]
    pub fn status(&self) -> ResolverStatus {
        ResolverStatus {
            epoch: self.epoch,
            version: self.chain.at(),
            waiting_count: self.chain.waiting_count(),
            overflow_count: self.overflow_count,
            held: self.settling.held(),
            unsettled_count: self.settling.unsettled_count(),
            unsettled_bytes: self.settling.unsettled_bytes(),
            oldest: self.settling.set().oldest(),
            entry_count: self.settling.set().len(),
            memory_bytes: self.settling.memory_bytes(),
            is_under_pressure: self.is_under_pressure,
            reply_count: self.replies.values().map(BTreeMap::len).sum(),
        }
    }
}

/// The active injected bugs that affect settlements.
fn slips(cx: &mut Cx<'_>) -> Slips {
    Slips {
        decides_unsettled: cx.has_bug(InjectedBug::DecideUnsettled),
        keeps_aborted: cx.has_bug(InjectedBug::KeepAborted),
        settles_next: cx.has_bug(InjectedBug::SettleWrongBatch) && cx.rng.chance(1, 4),
    }
}

/// Applies the injected bugs that alter a batch's reads and writes.
fn slip(cx: &mut Cx<'_>, transactions: &mut [ResolveTransaction], oldest: Version) {
    for transaction in transactions {
        if cx.has_bug(InjectedBug::SkipReads) && cx.rng.chance(1, 20) {
            transaction.reads = Ranges::default();
        }
        if cx.has_bug(InjectedBug::ForgetWrites) && cx.rng.chance(1, 20) {
            transaction.writes = Ranges::default();
        }
        if cx.has_bug(InjectedBug::IgnoreTooOld) {
            transaction.read_version = transaction.read_version.max(oldest);
        }
    }
}
