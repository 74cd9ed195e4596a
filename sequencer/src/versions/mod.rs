//! Issues versions: one unbroken chain of (previous, version) pairs for all proxies of an epoch.
//!
//! The chain starts at the recovery version (RV), and its first version is RTV. Each proxy numbers its
//! requests:
//!
//! ```text
//!  request              pair
//!  proxy 0, number 1    RV -> RTV
//!  proxy 0, number 3    waits for number 2
//!  proxy 1, number 1    RTV -> v1
//!  proxy 0, number 2    v1 -> v2, and then v2 -> v3 for number 3
//! ```
//!
//! | in | out |
//! |---|---|
//! | `VersionRequest {number, answered}` | `VersionReply {number, previous_version, version, commit_time, moved}` |
//! | `VersionRequestWithDeletions` | the same, and `VersionReplyWithDeletions` as each proxy's next reply |
//! | `Load`, `Cut` | `FindLoad`, `FindCut` to resolvers: see `balance` |
//!
//! # Invariants
//! - I1: each pair begins where the previous one ended; the first is (RV, RTV).
//! - I2: reading and advancing the chain's end is one step.
//! - I6: a border between key shards moves at one version. Each proxy learns of the move with its first pair
//!   at or above that version.
//! - I15: a reply is kept until its proxy confirms it, so a retransmitted request gets the same pair.
//! - I27: a proxy learns of a deletion with its first pair above that version.
//! - A proxy's requests are served in the order of their numbers. After a gap, at most [`REQUESTS_EARLY_MAX`]
//!   requests wait. Further ones are dropped, and the proxy retransmits them.
//!
//! A pair that was issued and never pushed blocks the chain, so the loss of a proxy ends the epoch.

mod balance;
#[cfg(test)]
mod balance_tests;
#[cfg(test)]
mod tests;

use core::time::Duration;
use std::collections::BTreeMap;

use common::internal::Deletions;
use common::message::{EpochPlan, VersionReply, VersionReplyWithDeletions, VersionRequest};
use common::{
    Cx, Endpoint, Epoch, Event, InjectedBug, Mark, Message, Note, Role, StreamId, Time, Version,
};

use balance::{BALANCE, Balance};
pub use balance::{BalanceStatus, Rest, ShareStatus};

/// The most requests of one proxy that may wait for an earlier request.
pub const REQUESTS_EARLY_MAX: usize = 1024;
/// The most replies that are kept for one proxy. It gets no more pairs until it confirms some.
pub const REPLIES_KEPT_MAX: usize = 4096;

/// The version that follows `current`, if `elapsed` has passed since `current` was issued.
///
/// Versions follow the clock, so that a number of versions corresponds to a duration. The step is at least
/// one, so that versions are unique. It is at most `step_max`, so that a pause does not push every reader out
/// of the conflict window.
#[must_use]
pub fn figure_version(
    current: Version,
    elapsed: Duration,
    versions_per_second: u64,
    step_max: u64,
) -> Version {
    let due = elapsed.as_nanos().saturating_mul(u128::from(versions_per_second)) / 1_000_000_000;
    let step = u64::try_from(due).unwrap_or(u64::MAX).clamp(1, step_max.max(1));
    current.plus(step)
}

/// The largest step between two versions of an epoch: half of the conflict window, in versions.
#[must_use]
pub const fn step_max(life_versions: u64) -> u64 {
    life_versions / 2
}

/// The state of one proxy's requests.
#[derive(Clone, PartialEq, Eq, Hash, Debug, Default)]
struct ProxyRequests {
    /// The last number that was served.
    served: u64,
    /// Numbers that wait for an earlier one, with the streams that their batches delete.
    early: BTreeMap<u64, Vec<StreamId>>,
    /// Replies that the proxy may ask for again (I15).
    replies: BTreeMap<u64, Reply>,
    /// For its next reply.
    untold: Option<Deletions>,
}

#[derive(Clone, PartialEq, Eq, Hash, Debug)]
struct Reply {
    pair: VersionReply,
    deletions: Option<Deletions>,
}

impl Reply {
    fn to_message(&self) -> Message {
        let reply = self.pair.clone();
        match self.deletions.clone() {
            Some(deletions) => VersionReplyWithDeletions { reply, deletions }.into(),
            None => reply.into(),
        }
    }
}

/// The state machine that issues versions.
#[derive(Clone, Debug)]
pub struct Sequencer {
    epoch: Epoch,
    recovery_version: Version,
    first_version: Version,
    /// The chain's end: RV before the first pair.
    last: Version,
    last_at: Time,
    askers: BTreeMap<Endpoint, ProxyRequests>,
    balance: Balance,
}

/// The sequencer's part of `status`.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct SequencerStatus {
    /// The epoch.
    pub epoch: Epoch,
    /// The last version that was issued; RV before the first.
    pub last_version: Version,
    /// When it was issued.
    pub last_at: Time,
    /// For each proxy: the last number served, numbers that wait, replies kept.
    pub proxies: Vec<(Endpoint, u64, usize, usize)>,
    /// The resolvers' key shards.
    pub balance: BalanceStatus,
}

impl Sequencer {
    /// The sequencer of `plan`.
    #[must_use]
    pub fn new(plan: &EpochPlan) -> Self {
        plan.check();
        Self {
            epoch: plan.epoch,
            recovery_version: plan.recovery_version,
            first_version: plan.first_version,
            last: plan.recovery_version,
            last_at: Time::ZERO,
            askers: plan.proxies.iter().map(|proxy| (*proxy, ProxyRequests::default())).collect(),
            balance: Balance::new(plan),
        }
    }

    /// Starts the sequencer, and the balancing if there are several resolvers.
    pub fn start(&mut self, cx: &mut Cx<'_>) {
        assert_eq!(cx.me.role, Role::Sequencer, "{:?} begins another's role", cx.me);
        self.last_at = cx.now;
        self.start_balance(cx);
    }

    /// Handles one event. Messages of other epochs are ignored.
    pub fn step(&mut self, cx: &mut Cx<'_>, event: Event) {
        match event {
            Event::Message { from, epoch, message } if epoch == self.epoch => match message {
                Message::VersionRequest(request) => {
                    self.handle_version_request(cx, from, request, Vec::new())
                }
                Message::VersionRequestWithDeletions(full) => {
                    self.handle_version_request(cx, from, full.request, full.streams)
                }
                Message::Load(load) => self.handle_load(cx, from, load),
                Message::Cut(cut) => self.handle_cut(cx, from, cut),
                _ => {}
            },
            Event::Timer(BALANCE) => self.handle_balance(cx),
            _ => {}
        }
    }

    fn handle_version_request(
        &mut self,
        cx: &mut Cx<'_>,
        from: Endpoint,
        request: VersionRequest,
        deleted: Vec<StreamId>,
    ) {
        let VersionRequest { number, answered } = request;
        // Only the proxy incarnations in the plan get versions.
        let Some(asker) = self.askers.get_mut(&from) else { return };
        assert!(answered < number, "{from:?} asks for {number} and has replies up to {answered}");
        assert!(
            answered <= asker.served,
            "{from:?} has replies up to {answered} of {} served",
            asker.served
        );
        asker.replies = asker.replies.split_off(&(answered + 1));

        if number <= asker.served {
            // A duplicate. If its reply is no longer kept, the proxy has confirmed it and needs no response.
            if cx.has_bug(InjectedBug::FreshPairAgain) {
                let reply = self.assign(cx, number);
                return cx.send(from, self.epoch, reply);
            }
            if let Some(reply) = asker.replies.get(&number) {
                cx.mark(Mark::VersionRequestAgain);
                cx.send(from, self.epoch, reply.to_message());
            }
            return;
        }
        if number > asker.served + 1 {
            cx.mark(Mark::VersionRequestEarly);
        }
        if number == asker.served + 1 || asker.early.len() < REQUESTS_EARLY_MAX {
            asker.early.insert(number, deleted);
        }
        self.serve(cx, from);
    }

    /// Serves the waiting requests of one proxy, up to the first missing number.
    fn serve(&mut self, cx: &mut Cx<'_>, proxy: Endpoint) {
        loop {
            let asker = self.askers.get_mut(&proxy).expect("the caller has found it");
            let number = asker.served + 1;
            if asker.replies.len() >= REPLIES_KEPT_MAX {
                return;
            }
            let Some(deleted) = asker.early.remove(&number) else { return };
            let mut pair = self.assign(cx, number);
            pair.moved = self.balance.tell(proxy, pair.version);
            let (previous, version) = (pair.previous_version, pair.version);
            let asker = self.askers.get_mut(&proxy).expect("the caller has found it");
            asker.served = number;
            let reply = Reply { pair, deletions: asker.untold.take() };
            cx.note(Note::Assigned { epoch: self.epoch, previous, version, proxy });
            cx.send(proxy, self.epoch, reply.to_message());
            asker.replies.insert(number, reply);
            if !deleted.is_empty() && !cx.has_bug(InjectedBug::DeletionsUntold) {
                self.add_deletions(&Deletions::new(version, deleted));
            }
        }
    }

    fn add_deletions(&mut self, deletions: &Deletions) {
        for asker in self.askers.values_mut() {
            match &mut asker.untold {
                Some(untold) => untold.extend(deletions.clone()),
                None => asker.untold = Some(deletions.clone()),
            }
        }
    }

    /// The next pair of the chain: check and advance in one step (I2).
    fn assign(&mut self, cx: &Cx<'_>, number: u64) -> VersionReply {
        let previous_version = self.last;
        let version = if previous_version == self.recovery_version {
            if cx.has_bug(InjectedBug::FirstVersionLow) {
                previous_version.plus(1)
            } else {
                self.first_version
            }
        } else {
            let elapsed = cx.now.since(self.last_at);
            let step_max = step_max(cx.knobs.life_versions);
            figure_version(previous_version, elapsed, cx.knobs.versions_per_second, step_max)
        };
        assert!(version > previous_version, "I1: {previous_version} -> {version}");
        assert!(
            version >= self.first_version || cx.has_bug(InjectedBug::FirstVersionLow),
            "I5: {version} < RTV {}",
            self.first_version
        );
        self.last = version;
        self.last_at = cx.now;
        let previous_version = if cx.has_bug(InjectedBug::ChainSkips) && number.is_multiple_of(50) {
            self.recovery_version
        } else {
            previous_version
        };
        VersionReply { number, previous_version, version, commit_time: cx.wall, moved: None }
    }

    /// Asserts that RV < RTV <= last, or RV = last before the first pair. For each proxy, kept replies have
    /// numbers through `served`, and waiting requests have higher ones.
    pub fn check(&self) {
        assert!(self.recovery_version < self.first_version);
        assert!(
            self.last == self.recovery_version || self.last >= self.first_version,
            "the chain's end {} lies between RV {} and RTV {}",
            self.last,
            self.recovery_version,
            self.first_version
        );
        self.balance.check(self.last);
        for (proxy, asker) in &self.askers {
            let ProxyRequests { served, early, replies, .. } = asker;
            assert!(
                early.keys().next().is_none_or(|first| first > served)
                    && replies.last_key_value().is_none_or(|(last, _)| last <= served),
                "{proxy:?} is served up to {served}: waiting {early:?}, kept {replies:?}"
            );
            assert!(early.len() <= REQUESTS_EARLY_MAX + 1 && replies.len() <= REPLIES_KEPT_MAX);
            let pairs = || replies.values().map(|reply| &reply.pair);
            for (one, next) in pairs().zip(pairs().skip(1)) {
                assert!(one.version <= next.previous_version, "I1: {one:?} before {next:?}");
            }
        }
    }

    /// The sequencer's part of `status`.
    #[must_use]
    pub fn status(&self) -> SequencerStatus {
        let proxies = self.askers.iter();
        SequencerStatus {
            epoch: self.epoch,
            last_version: self.last,
            last_at: self.last_at,
            balance: self.balance.status(),
            proxies: proxies
                .map(|(proxy, asker)| {
                    (*proxy, asker.served, asker.early.len(), asker.replies.len())
                })
                .collect(),
        }
    }
}
