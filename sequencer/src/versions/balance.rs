//! Balances the resolvers' load by moving the borders between their key shards.
//!
//! ```text
//!  every balance_ms   FindLoad --> all resolvers --Load--> since the last round: 900 | 100 | 120
//!                     neighbours that differ most, by more than the knobs allow: 900 | 100
//!                     FindCut {444 of 1000, High} --> resolver 0 --Cut k--> border 1 moves to k
//!  the next pairs     VersionReply {.., moved} to each proxy, once: it splits its batches at k from then on
//! ```
//!
//! A move takes effect at the version after the chain's end, so every pair issued later is at or above it.
//! Each proxy learns of the move with its first such pair, before it splits that batch's ranges among the
//! resolvers. Every batch is therefore split by the key shards of its own version (I6), and no role has to
//! wait. The next move is made only after every proxy has been sent this one.
//!
//! # Stability
//! - A border moves only if two neighbours differ by more than `balance_percent` of their combined load, and
//!   by more than `balance_ranges_min`.
//! - It moves half of the difference, as estimated from the resolver's sample. Load reaches a resolver that
//!   is not a neighbour in several moves.
//! - If a split would leave the two as uneven as before, because one key has all the load, the next border is
//!   tried instead.
//! - After a move, loads are counted afresh. Each resolver counts only ranges in its own key shard, because
//!   reads from before the move go to both resolvers.
//!
//! Balancing affects only performance. The next round makes up for lost messages, and each epoch starts with
//! the key shards of its plan.

use core::time::Duration;
use std::collections::BTreeSet;

use common::message::{Cut, CutSide, EpochPlan, FindCut, FindLoad, Load};
use common::{
    Cx, Endpoint, Gather, Gathered, LIFE_VERSIONS_MAX, Mark, Note, SHARE_MOVES_MAX, ShareMove,
    Shares, Timer, Version,
};

use super::Sequencer;

/// Starts a round that compares the loads.
pub(super) const BALANCE: Timer = Timer(0);

/// Why no border moves now.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Rest {
    /// There is one resolver, or `balance_ms` is 0.
    Off,
    /// The loads are still being gathered.
    Gathering,
    /// The loads are even enough.
    Even,
    /// A resolver was asked for a split key.
    Cutting,
    /// No split key would make the loads more even.
    NoCut,
    /// A resolver has not reported its load in time.
    Silent,
    /// A proxy has not been sent the last move yet.
    Untold,
    /// There were too many moves within the longest conflict window.
    Full,
    /// A border has just moved.
    Moved,
}

impl Rest {
    /// The name in status.
    #[must_use]
    pub const fn name(self) -> &'static str {
        match self {
            Self::Off => "off",
            Self::Gathering => "gathering loads",
            Self::Even => "even",
            Self::Cutting => "asking where to cut",
            Self::NoCut => "no cut helps",
            Self::Silent => "a resolver does not tell its load",
            Self::Untold => "a proxy has not been told of the last move",
            Self::Full => "too many moves",
            Self::Moved => "moved",
        }
    }
}

/// An intended move: the border at the start of key shard `share` moves into the shard of `giver`.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
struct Wanted {
    share: usize,
    giver: usize,
    load: u64,
    /// The giver's load minus its neighbour's.
    difference: u64,
}

impl Wanted {
    fn side(self) -> CutSide {
        if self.giver == self.share { CutSide::Low } else { CutSide::High }
    }

    /// The part of the giver's load, in thousandths, that must move to make both loads equal.
    fn permille(self) -> u16 {
        let half = u128::from(self.difference) * 500 / u128::from(self.load.max(1));
        u16::try_from(half.min(500)).expect("at most 500")
    }
}

/// The resolvers' key shards and loads, and the state of the current round.
#[derive(Clone, Debug)]
pub(super) struct Balance {
    resolvers: Vec<Endpoint>,
    shares: Shares,
    round: u64,
    /// The counts of this round, by resolver.
    answers: Gather<usize, u64>,
    /// The counts of the last complete round; `None` at the start and after a move.
    before: Option<Vec<u64>>,
    /// Each resolver's number of ranges between the last two rounds.
    loads: Vec<u64>,
    wanted: Option<Wanted>,
    /// Borders for which no split key helped in this round.
    tried: BTreeSet<usize>,
    /// Resolvers that did not respond in the previous round.
    silent: Vec<Endpoint>,
    /// The last move, and the proxies that have not been sent it yet.
    untold: Option<(ShareMove, BTreeSet<Endpoint>)>,
    move_count: u64,
    rest: Rest,
}

impl Balance {
    pub(super) fn new(plan: &EpochPlan) -> Self {
        Self {
            resolvers: plan.resolvers.iter().map(|share| share.resolver).collect(),
            shares: Shares::new(&plan.resolvers),
            round: 0,
            answers: Gather::new([], 0),
            before: None,
            loads: vec![0; plan.resolvers.len()],
            wanted: None,
            tried: BTreeSet::new(),
            silent: Vec::new(),
            untold: None,
            move_count: 0,
            rest: Rest::Off,
        }
    }

    /// The move to send to `proxy` with its next pair, if any.
    pub(super) fn tell(&mut self, proxy: Endpoint, version: Version) -> Option<ShareMove> {
        let (moved, untold) = self.untold.as_mut()?;
        assert!(moved.at <= version, "I6: a move at {} comes with {version}", moved.at);
        let told = untold.remove(&proxy).then(|| moved.clone());
        self.untold.take_if(|(_, untold)| untold.is_empty());
        told
    }

    /// Of the untried borders, the one whose neighbours differ most, if they differ by enough.
    fn choose(&self, loads: &[u64], percent: u64, ranges_min: u64) -> Option<Wanted> {
        let pairs = loads.windows(2).enumerate().map(|(low, pair)| {
            let giver = if pair[0] > pair[1] { low } else { low + 1 };
            let difference = pair[0].abs_diff(pair[1]);
            (pair[0] + pair[1], Wanted { share: low + 1, giver, load: loads[giver], difference })
        });
        let uneven = pairs.filter(|(both, wanted)| {
            let share = u128::from(wanted.difference) * 100;
            !self.tried.contains(&wanted.share)
                && wanted.difference > ranges_min
                && share > u128::from(*both) * u128::from(percent)
        });
        uneven.map(|(_, wanted)| wanted).max_by_key(|wanted| wanted.difference)
    }

    pub(super) fn check(&self, last: Version) {
        self.shares.check();
        let moved_at = self.shares.moved_at();
        assert!(moved_at <= last.plus(1), "I6: a move at {moved_at}, the chain's end is {last}");
        if let Some((moved, untold)) = &self.untold {
            assert!(
                !untold.is_empty() && moved.at == moved_at,
                "I6: {moved:?} untold to {untold:?}"
            );
        }
        assert!(self.shares.move_count() <= SHARE_MOVES_MAX, "{:?}", self.shares);
    }
}

/// One key shard, for `status`.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct ShareStatus {
    /// The resolver that owns it.
    pub resolver: Endpoint,
    /// Its first key.
    pub begin: Vec<u8>,
    /// Ranges between the last two rounds.
    pub load: u64,
}

/// The state of balancing, for `status`.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct BalanceStatus {
    /// The key shards since the last move.
    pub shares: Vec<ShareStatus>,
    /// Moves in this epoch.
    pub move_count: u64,
    /// The version of the last move; zero before the first.
    pub moved_at: Version,
    /// Why nothing moves now.
    pub rest: Rest,
    /// Proxies that have not been sent the last move yet.
    pub untold: Vec<Endpoint>,
    /// Resolvers that have not reported their load in time.
    pub silent: Vec<Endpoint>,
}

impl Balance {
    pub(super) fn status(&self) -> BalanceStatus {
        let shares = self.resolvers.iter().enumerate();
        let share = |(index, resolver): (usize, &Endpoint)| ShareStatus {
            resolver: *resolver,
            begin: self.shares.now(index).begin.to_vec(),
            load: self.loads[index],
        };
        BalanceStatus {
            shares: shares.map(share).collect(),
            move_count: self.move_count,
            moved_at: self.shares.moved_at(),
            rest: self.rest,
            untold: self.untold.iter().flat_map(|(_, untold)| untold).copied().collect(),
            silent: self.silent.clone(),
        }
    }
}

impl Sequencer {
    pub(super) fn start_balance(&mut self, cx: &mut Cx<'_>) {
        if self.balance.resolvers.len() > 1 && cx.knobs.balance_ms > 0 {
            self.balance.rest = Rest::Gathering;
            cx.arm_after(BALANCE, Duration::from_millis(cx.knobs.balance_ms));
        }
    }

    /// Starts the next round, and abandons the previous round's pending requests.
    pub(super) fn handle_balance(&mut self, cx: &mut Cx<'_>) {
        let balance = &mut self.balance;
        assert!(balance.resolvers.len() > 1, "a single share can't be balanced");
        let silent = balance.answers.silent();
        balance.silent = silent.map(|place| balance.resolvers[place]).collect();
        if !balance.silent.is_empty() {
            balance.rest = Rest::Silent;
        }
        balance.round += 1;
        let count = balance.resolvers.len();
        balance.answers = Gather::new(0..count, count);
        balance.wanted = None;
        balance.tried.clear();
        for (place, resolver) in balance.resolvers.iter().enumerate() {
            let share = balance.shares.now(place);
            let (begin, end) = (share.begin.to_vec(), share.end.map(<[u8]>::to_vec));
            cx.send(*resolver, self.epoch, FindLoad { round: balance.round, begin, end });
        }
        cx.arm_after(BALANCE, Duration::from_millis(cx.knobs.balance_ms));
    }

    pub(super) fn handle_load(&mut self, cx: &mut Cx<'_>, from: Endpoint, load: Load) {
        let balance = &mut self.balance;
        let Some(place) = balance.resolvers.iter().position(|other| *other == from) else { return };
        if load.round != balance.round
            || balance.answers.answer(place, load.range_count) != Gathered::Enough
        {
            return;
        }
        let counts: Vec<u64> = balance.answers.answered().map(|(_, count)| *count).collect();
        let Some(before) = balance.before.replace(counts.clone()) else {
            balance.rest = Rest::Gathering;
            return;
        };
        let pairs = counts.iter().zip(&before);
        let grown = pairs.map(|(now, before)| {
            assert!(now >= before, "{from:?} and others have decided {counts:?} after {before}");
            now - before
        });
        balance.loads = grown.collect();
        self.judge_loads(cx);
    }

    fn judge_loads(&mut self, cx: &mut Cx<'_>) {
        let balance = &mut self.balance;
        let (percent, ranges_min) = (cx.knobs.balance_percent, cx.knobs.balance_ranges_min);
        let Some(wanted) = balance.choose(&balance.loads, percent, ranges_min) else {
            balance.rest = if balance.tried.is_empty() { Rest::Even } else { Rest::NoCut };
            return;
        };
        balance.shares.forget(self.last.minus_saturating(LIFE_VERSIONS_MAX));
        if balance.untold.is_some() {
            cx.mark(Mark::MoveUntold);
            balance.rest = Rest::Untold;
            return;
        }
        if balance.shares.move_count() >= SHARE_MOVES_MAX {
            balance.rest = Rest::Full;
            return;
        }
        let share = balance.shares.now(wanted.giver);
        let message = FindCut {
            round: balance.round,
            begin: share.begin.to_vec(),
            end: share.end.map(<[u8]>::to_vec),
            permille: wanted.permille(),
            side: wanted.side(),
        };
        cx.send(balance.resolvers[wanted.giver], self.epoch, message);
        (balance.wanted, balance.rest) = (Some(wanted), Rest::Cutting);
    }

    pub(super) fn handle_cut(&mut self, cx: &mut Cx<'_>, from: Endpoint, cut: Cut) {
        let balance = &mut self.balance;
        let is_asked = |wanted: &mut Wanted| {
            cut.round == balance.round && balance.resolvers[wanted.giver] == from
        };
        let Some(wanted) = balance.wanted.take_if(is_asked) else { return };
        let part = u128::from(wanted.load) * u128::from(cut.permille) / 1000;
        // Moving `part` changes the difference by twice as much, so it helps only if it is below the
        // difference. The limit of nine tenths skips moves that overshoot and gain little.
        let helps = part > 0 && part * 10 < u128::from(wanted.difference) * 9;
        let key = cut.key.filter(|key| helps && balance.shares.can_move(wanted.share, key));
        let Some(begin) = key else {
            cx.mark(Mark::NoCut);
            balance.tried.insert(wanted.share);
            return self.judge_loads(cx);
        };
        self.move_share(cx, wanted.share, begin);
    }

    /// Moves a border, from the version after the chain's end on. No pair at or above that has been issued.
    fn move_share(&mut self, cx: &mut Cx<'_>, share: usize, begin: Vec<u8>) {
        let at = self.last.plus(1);
        let share = u8::try_from(share).expect("at most 256 resolvers");
        let moved = ShareMove { at, share, begin };
        let balance = &mut self.balance;
        assert!(balance.untold.is_none(), "I6: {:?} is not told yet", balance.untold);
        balance.shares.take(moved.clone());
        balance.untold = Some((moved, self.askers.keys().copied().collect()));
        balance.before = None;
        balance.move_count += 1;
        balance.rest = Rest::Moved;
        cx.mark(Mark::ShareMoved);
        cx.note(Note::ShareMoved { epoch: self.epoch, at });
    }
}
