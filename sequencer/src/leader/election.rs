//! Decides whether a candidate claims the next epoch, after the candidate has read the register.
//!
//! | the candidate | decision |
//! |---|---|
//! | hears a leader, or is linked to a node that does | follow |
//! | is linked to a better candidate: by [`Fitness`], more log servers, or a lower id | let that one try first |
//! | reaches too few log servers for a recovery (I9) or for `min_replicas` (I20) | wait |
//! | is cut off from a larger side, which could continue | give that side time to claim |
//! | otherwise | claim |
//!
//! A claim fences the register writes of any other leader, and the locks that follow end that leader's epoch.
//! A candidate therefore avoids a claim if it could not complete the recovery.

use core::cmp::Reverse;
use core::time::Duration;

use common::connectivity::LinkState;
use common::message::HandOver;
use common::{Cx, Epoch, InjectedBug, Knobs, Mark, NodeId, Role, Time};

use super::lock::any_incarnation;
use super::{BEAT, Leader, Phase, list};

/// How many times `leader_silence_ms` a better candidate has for its claim.
const DEFER_SILENCES: u32 = 2;
/// The same for the larger side of a partition, which may need longer.
const MINORITY_SILENCES: u32 = 10;
/// The register counts as unreachable after this many times `finding_ms`, or after `REGISTER_RESPONSES` times
/// its last response time if that is longer.
const REGISTER_FINDINGS: u32 = 2;
const REGISTER_RESPONSES: u32 = 4;

/// This candidate's state while no leader is established.
#[derive(Clone, Debug, Default)]
pub(super) struct Election {
    /// When the current attempt at a recovery began.
    pub(super) since: Time,
    /// A leader that has asked this candidate to take over, and its epoch.
    pub(super) handed_over: Option<(NodeId, Epoch)>,
    /// Why the last decision was to wait.
    pub(super) wait: Option<Wait>,
    /// When the oldest register request without a response was sent. This is kept across elections, because a
    /// leader that is heard intermittently may end each election before the register times out.
    register_asked_at: Option<Time>,
    register_took: Duration,
}

/// The outcome of an election for this candidate.
#[derive(Clone, PartialEq, Eq, Debug)]
#[must_use]
pub(super) enum Decision {
    Claim,
    Follow,
    Wait(Wait),
}

/// The reason why a candidate does not claim yet.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) enum Wait {
    Candidate(NodeId),
    LogServers(Vec<NodeId>),
    LargerSide,
}

/// How well the reachable log servers suffice for an epoch. Greater is better.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(super) struct Coverage {
    pub(super) is_enough: bool,
    missing_count: Reverse<usize>,
}

/// How fast a candidate's epochs could commit. Greater is better.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(super) struct Fitness {
    has_enough_replicas: bool,
    has_cpu: bool,
    can_avoid_slow_replicas: bool,
}

impl Leader {
    pub(super) fn decide(&self, cx: &Cx<'_>) -> Decision {
        // An operator's change is written by a claim, so claim even if the recovery cannot complete.
        if !self.connectivity.is_known() || !self.changes.is_empty() {
            return Decision::Claim;
        }
        if self.other_leader(cx).is_some() {
            return Decision::Follow;
        }
        let (me, waited) = (cx.me.node, cx.now.since(self.election.since));
        let silence = self.scaled(cx.knobs.leader_silence_ms);
        // A candidate that was asked to take over defers only to a third, better connected candidate.
        let may_defer = |to: &NodeId| {
            let passes_on =
                |(from, _)| from != *to && self.coverage_of(cx, *to) > self.coverage_of(cx, me);
            self.election.handed_over.is_none_or(passes_on) && waited < DEFER_SILENCES * silence
        };
        let preferred = self.best_candidate(cx, |node| self.can_lead(node));
        if let Some(candidate) = preferred.filter(may_defer) {
            return Decision::Wait(Wait::Candidate(candidate));
        }
        if !self.coverage_of(cx, me).is_enough {
            let missing = self.uncovered(|node| self.connectivity.can_use(me, node));
            return Decision::Wait(Wait::LogServers(missing));
        }
        if waited < self.minority_rank(cx) * MINORITY_SILENCES * silence {
            return Decision::Wait(Wait::LargerSide);
        }
        Decision::Claim
    }

    /// Claims nothing for now, and stops leading so that another candidate can.
    pub(super) fn wait(&mut self, cx: &mut Cx<'_>, wait: Wait) {
        match wait {
            Wait::Candidate(node) => self.ask_to_take_over(cx, node),
            Wait::LogServers(_) => cx.mark(Mark::ClaimWithheld),
            Wait::LargerSide => {}
        }
        self.is_leading = false;
        self.election.wait = Some(wait);
        cx.disarm(BEAT);
        self.enter(cx, Phase::Waiting);
    }

    /// Reads the register again once the reason to wait has changed.
    pub(super) fn reconsider(&mut self, cx: &mut Cx<'_>) {
        match self.decide(cx) {
            Decision::Wait(wait) if self.election.wait.as_ref() == Some(&wait) => {}
            Decision::Follow => self.follow(cx, "newer_leader"),
            Decision::Wait(_) | Decision::Claim => self.read_register(cx, None),
        }
    }

    pub(super) fn ask_to_take_over(&self, cx: &mut Cx<'_>, candidate: NodeId) {
        if self.is_leading {
            cx.mark(Mark::BetterCandidate);
        }
        cx.send(any_incarnation(candidate, Role::Leader), self.known_epoch(), HandOver {});
    }

    /// The epoch of a leader that this node or a linked one hears, unless that leader is outdated.
    pub(super) fn other_leader(&self, cx: &Cx<'_>) -> Option<Epoch> {
        let leaders = self.connectivity.leaders();
        let current = leaders.filter(|leader| {
            leader.1 >= self.known_epoch()
                && leader.1 != self.epoch
                && self.election.handed_over != Some(*leader)
        });
        let is_deaf = cx.has_bug(InjectedBug::DeposeUnasked) || !self.has_rivals();
        current.map(|(_, epoch)| epoch).max().filter(|_| !is_deaf)
    }

    /// A linked candidate that should lead instead of this node. On a tie, the current leader stays.
    pub(super) fn best_candidate(
        &self,
        cx: &Cx<'_>,
        is_eligible: impl Fn(NodeId) -> bool,
    ) -> Option<NodeId> {
        let me = cx.me.node;
        let rank = |node: NodeId| {
            let coverage = self.coverage_of(cx, node);
            let is_trusted = !(self.is_leading && self.connectivity.is_late(node));
            (
                self.fitness_of(cx, node),
                is_trusted,
                coverage,
                node == me && self.is_leading,
                Reverse(node),
            )
        };
        let rivals = self.linked_rivals(me).filter(|node| is_eligible(*node));
        let best = rivals.max_by_key(|node| rank(*node))?;
        let is_better = rank(best) > rank(me) && self.coverage_of(cx, best).is_enough;
        (is_better && !cx.has_bug(InjectedBug::LinksIgnored)).then_some(best)
    }

    /// Called when this candidate declines a `HandOver`. Forwards it to a candidate that is faster than
    /// `leader` and that `leader` cannot reach.
    pub(super) fn forward_hand_over(&self, cx: &mut Cx<'_>, leader: NodeId) {
        let is_hidden = |node: &NodeId| !self.connectivity.are_linked(leader, *node);
        let rivals = self.linked_rivals(cx.me.node).filter(|node| self.can_lead(*node));
        let best = rivals.filter(is_hidden).max_by_key(|node| self.speed_of(cx, *node));
        if let Some(best) = best.filter(|best| self.speed_of(cx, *best) > self.speed_of(cx, leader))
        {
            self.ask_to_take_over(cx, best);
        }
    }

    /// Ranks a candidate by speed without needing the register, of which a follower has at most an old value.
    pub(super) fn speed_of(&self, cx: &Cx<'_>, candidate: NodeId) -> impl Ord + use<> {
        (!self.is_starved(cx, candidate), Reverse(self.slow_or_uncovered(cx, candidate).len()))
    }

    pub(super) fn fitness_of(&self, cx: &Cx<'_>, candidate: NodeId) -> Fitness {
        Fitness {
            has_enough_replicas: self.coverage_of(cx, candidate).is_enough,
            has_cpu: !self.is_starved(cx, candidate),
            can_avoid_slow_replicas: self
                .can_leave_out_all(cx, &self.slow_or_uncovered(cx, candidate)),
        }
    }

    fn slow_or_uncovered(&self, cx: &Cx<'_>, candidate: NodeId) -> Vec<NodeId> {
        self.uncovered(|node| self.connectivity.can_use(candidate, node) && !self.is_slow(cx, node))
    }

    fn linked_rivals(&self, me: NodeId) -> impl Iterator<Item = NodeId> + '_ {
        self.rivals(me).filter(|node| {
            self.connectivity.link(*node) == LinkState::Up
                && !self.state.membership.is_leaving(*node)
        })
    }

    pub(super) fn can_lead(&self, node: NodeId) -> bool {
        self.connectivity.heartbeat(node).is_some_and(|heartbeat| heartbeat.can_lead)
    }

    pub(super) fn coverage_of(&self, cx: &Cx<'_>, candidate: NodeId) -> Coverage {
        self.coverage(cx, |node| self.connectivity.can_use(candidate, node))
    }

    pub(super) fn coverage(&self, cx: &Cx<'_>, is_usable: impl Fn(NodeId) -> bool) -> Coverage {
        let missing = self.uncovered(&is_usable);
        let mut members = self.old_log_servers();
        members.retain(|node| !is_usable(*node));
        let is_enough = match self.state.generations.last() {
            Some(_) => self.can_do_without(cx, &members) && self.keeps_minimum(cx, &missing),
            None => missing.is_empty(),
        };
        Coverage { is_enough, missing_count: Reverse(missing.len()) }
    }

    /// The log servers that are unusable and have no usable replacement node.
    pub(super) fn uncovered(&self, is_usable: impl Fn(NodeId) -> bool) -> Vec<NodeId> {
        let mut nodes = self.state.placed();
        if nodes.is_empty() {
            nodes.clone_from(&self.topology.log_servers);
        }
        let seats = &self.state.membership.seats;
        nodes.retain(|node| !is_usable(*node) && !seats.replacement(*node).is_some_and(&is_usable));
        nodes
    }

    /// Scales the time that this candidate leaves to the other side of a partition. It is 0 unless the
    /// unreachable nodes may be a larger side: with more log servers, or as many and more nodes. Those nodes
    /// may also be partitioned among themselves, so the rank grows as this side shrinks.
    fn minority_rank(&self, cx: &Cx<'_>) -> u32 {
        let is_cut_off = |node: NodeId| self.connectivity.link(node) == LinkState::Broken;
        let mut nodes = self.nodes();
        nodes.retain(|node| !self.state.membership.removed.contains(node));
        let size = |is_on_side: &dyn Fn(NodeId) -> bool| {
            let node_count = nodes.iter().filter(|node| is_on_side(**node)).count();
            (self.uncovered(|_| false).len() - self.uncovered(is_on_side).len(), node_count)
        };
        let (here, there) =
            (size(&|node| !self.connectivity.link(node).is_down()), size(&is_cut_off));
        let is_smaller = here < there
            && self.rivals(cx.me.node).any(is_cut_off)
            && self.coverage(cx, is_cut_off).is_enough
            && !cx.has_bug(InjectedBug::MinorityClaims);
        if is_smaller { (there.0 - here.0).div_ceil(2).max(1) as u32 } else { 0 }
    }

    /// The epoch that this node leads, unless another candidate should try instead.
    #[must_use]
    pub fn led_epoch(&self, now: Time, knobs: &Knobs) -> Option<Epoch> {
        // A catch-up can take long, and no other leader could shorten it.
        let is_progressing = matches!(self.phase, Phase::Serving) || self.catch_up_plan().is_some();
        let patience = self.scaled(knobs.recovery_patience_ms);
        let is_stuck = !is_progressing && now.since(self.recovering_since) > patience;
        // The only candidate never sets `is_leading`, but other nodes must still learn that it leads.
        let leads_alone =
            !self.has_rivals() && self.epoch > Epoch::ZERO && self.election.wait.is_none();
        let leads = self.is_leading || leads_alone;
        (leads && !is_stuck && self.has_register(now, knobs)).then_some(self.epoch)
    }

    /// Whether the register has responded in time, as far as this candidate has used it.
    #[must_use]
    pub fn has_register(&self, now: Time, knobs: &Knobs) -> bool {
        let election = &self.election;
        let patience = (REGISTER_FINDINGS * self.scaled(knobs.finding_ms))
            .max(REGISTER_RESPONSES * election.register_took);
        election.register_asked_at.is_none_or(|at| now.since(at) <= patience)
    }

    /// `min_replicas` and the log servers that are missing, while this candidate waits for lack of them.
    #[must_use]
    pub fn replica_shortage(&self) -> Option<(u8, Vec<NodeId>)> {
        let minimum = self.state.membership.seats.configuration().min_replicas?;
        let Some(Wait::LogServers(missing)) = &self.election.wait else { return None };
        Some((minimum, missing.clone()))
    }
}

impl Election {
    pub(super) fn note_register_request(&mut self, now: Time) {
        self.register_asked_at.get_or_insert(now);
    }

    pub(super) fn note_register_response(&mut self, now: Time, asked_at: Time) {
        (self.register_asked_at, self.register_took) = (None, now.since(asked_at));
    }

    /// Records a register response that arrived after its election had ended.
    pub(super) const fn note_late_register_response(&mut self) {
        self.register_asked_at = None;
    }

    /// Resets the election when this candidate becomes a follower. Keeps the register's timing.
    pub(super) fn end(&mut self) {
        let Self { register_asked_at, register_took, .. } = *self;
        *self = Self { register_asked_at, register_took, ..Self::default() };
    }
}

impl Wait {
    /// For `status`.
    pub(super) fn describe(&self) -> String {
        match self {
            Self::Candidate(node) => format!("{node} to take over"),
            Self::LogServers(nodes) => list("log servers", nodes.iter().copied()),
            Self::LargerSide => "the larger side of a partition to take over".to_owned(),
        }
    }
}
