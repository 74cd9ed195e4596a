//! Settling: reports to the resolvers which transactions of each batch committed. That report is the batch's
//! *settlement*. Until it arrives, a resolver holds the batch's writes as pending (*open* in identifiers).
//!
//! ```text
//!  batch 7  decided --settlement, unsent---.
//!  batch 8  Versioning ....................'--> Resolve 8 {7: ...} to every resolver that has 7 pending
//!  batch 9  none is due: Settle {8: ...}        is sent alone, at once
//!           unconfirmed for long: Settle again  until Resolved.settled of a decided batch has reached it
//! ```
//!
//! The resolver's module `settle` describes the protocol and shows that it cannot deadlock.
//!
//! For each batch that may be pending at a resolver, the proxy keeps the settlement and the committed writes.
//! If a read overlaps a pending write from the same proxy, the resolver responds `Yours`. The proxy decides
//! its batches in order, so it can check that read against the writes kept here.
//!
//! Both are dropped once every resolver's `settled` has reached the batch. The proxy takes `settled` only
//! from the responses for the last decided batch. Resolvers process later batches after that one, so no
//! `Yours` for an undecided batch can refer to dropped writes.
//!
//! With one resolver no write is pending, so nothing is kept or sent.

use core::time::Duration;
use std::collections::VecDeque;

use common::message::{Settle, Settlement};
use common::{Cx, InjectedBug, Mark, OwnWrites, Time, Version};

use crate::Proxy;
use crate::batch::Phase;

/// A settlement that some resolver has not confirmed.
#[derive(Clone, Debug)]
struct Unconfirmed {
    settlement: Settlement,
    /// When it was last sent; before that, when it was created.
    since: Time,
    is_sent: bool,
}

/// The unconfirmed settlements, and the committed writes of their batches.
#[derive(Clone, Debug)]
pub(crate) struct Settlements {
    /// For each resolver, the version through which no batch of this proxy is pending there. It comes from
    /// the responses for the last decided batch.
    settled: Vec<Version>,
    /// Versions ascend.
    unconfirmed: VecDeque<Unconfirmed>,
    /// The writes of the same batches, and those of the batch that is being decided.
    pub(crate) own: OwnWrites,
}

impl Settlements {
    pub(crate) fn new(resolver_count: usize) -> Self {
        Self {
            settled: vec![Version::ZERO; resolver_count],
            unconfirmed: VecDeque::new(),
            own: OwnWrites::default(),
        }
    }

    pub(crate) fn len(&self) -> usize {
        self.unconfirmed.len()
    }

    /// Whether there are several resolvers. With a single one, no write is ever pending.
    pub(crate) const fn are_needed(&self) -> bool {
        self.settled.len() > 1
    }

    /// Records a decided batch. `commits` has each transaction's outcome, and `settled` has that field of
    /// each resolver's response.
    pub(crate) fn take(
        &mut self,
        version: Version,
        commits: impl Iterator<Item = bool>,
        settled: impl Iterator<Item = Version>,
        now: Time,
    ) {
        for (resolver, (before, settled)) in self.settled.iter_mut().zip(settled).enumerate() {
            assert!(
                *before <= settled && settled <= version,
                "resolver {resolver} had settled {before}, with {version} {settled}"
            );
            *before = settled;
        }
        let through = self.settled.iter().copied().min().expect("an epoch has resolvers");
        if through < version {
            assert!(self.are_needed(), "{version} is open at a resolver that is alone");
            let settlement = Settlement::new(version, commits);
            self.unconfirmed.push_back(Unconfirmed { settlement, since: now, is_sent: false });
        }
        let is_settled = |one: &mut Unconfirmed| one.settlement.version <= through;
        while self.unconfirmed.pop_front_if(is_settled).is_some() {}
        self.own.forget(through);
    }

    /// The settlements that a resolver needs and that have never been sent.
    pub(crate) fn unsent(&self, resolver: usize) -> Vec<Settlement> {
        self.chosen(resolver, |one| !one.is_sent)
    }

    fn chosen(&self, resolver: usize, of: impl Fn(&Unconfirmed) -> bool) -> Vec<Settlement> {
        let settled = self.settled[resolver];
        let open = self.unconfirmed.iter().filter(|one| one.settlement.version > settled);
        open.filter(|one| of(one)).map(|one| one.settlement.clone()).collect()
    }

    /// Marks all settlements as sent.
    pub(crate) fn sent(&mut self, now: Time) {
        // The unsent settlements are the newest.
        for one in self.unconfirmed.iter_mut().rev().take_while(|one| !one.is_sent) {
            (one.is_sent, one.since) = (true, now);
        }
    }

    /// Asserts that the settlements ascend and are unconfirmed, and that their batches' writes are kept.
    pub(crate) fn check(&self, judged: Version) {
        let through = self.settled.iter().copied().min().unwrap_or_default();
        let mut below = through;
        for one in &self.unconfirmed {
            let version = one.settlement.version;
            assert!(below < version && version <= judged, "{below}, {version}, judged {judged}");
            below = version;
        }
        assert_eq!(self.own.len(), self.unconfirmed.len(), "writes of what is unconfirmed");
    }
}

impl Proxy {
    /// Sends the unsent settlements, unless a batch in Versioning is about to carry them.
    pub(crate) fn settle_alone(&mut self, cx: &mut Cx<'_>) {
        let is_unsent = self.settlements.unconfirmed.back().is_some_and(|one| !one.is_sent);
        let is_near = self.batches.back().is_some_and(|batch| batch.phase == Phase::Versioning);
        if is_unsent && !is_near {
            cx.mark(Mark::SettleAlone);
            self.send_settlements(cx, |one| !one.is_sent);
            self.settlements.sent(cx.now);
        }
    }

    /// Sends the settlements that have waited `retransmit_ms`, for a confirmation or for a batch to carry
    /// them.
    pub(crate) fn settle_again(&mut self, cx: &mut Cx<'_>) {
        let patience = Duration::from_millis(cx.knobs.retransmit_ms);
        let now = cx.now;
        let is_late = |one: &Unconfirmed| now.since(one.since) >= patience;
        if !self.settlements.unconfirmed.iter().any(is_late)
            || cx.has_bug(InjectedBug::NeverSettleAgain)
        {
            return;
        }
        cx.mark(Mark::SettleAgain);
        self.send_settlements(cx, is_late);
        for one in self.settlements.unconfirmed.iter_mut().filter(|one| is_late(one)) {
            (one.is_sent, one.since) = (true, now);
        }
    }

    fn send_settlements(&self, cx: &mut Cx<'_>, of: impl Fn(&Unconfirmed) -> bool) {
        for (resolver, share) in self.plan.resolvers.iter().enumerate() {
            let settlements = self.settlements.chosen(resolver, &of);
            if !settlements.is_empty() {
                cx.send(share.resolver, self.plan.epoch, Settle { settlements });
            }
        }
    }
}
