//! Decides whether a candidate claims the next epoch, after the candidate has read the register.
//!
//! | the candidate | decision |
//! |---|---|
//! | hears a leader, or is linked to a node that does | follow |
//! | is linked to a better candidate: by `Fitness`, more log servers, or a lower id | let that one try first |
//! | reaches too few log servers for a recovery (I9) or for `min_replicas` (I20) | wait |
//! | is cut off from a larger side, which could continue | give that side time to claim |
//! | otherwise | claim |
//!
//! A claim fences the register writes of any other leader, and the locks that follow end that leader's epoch.
//! A candidate therefore avoids a claim if it could not complete the recovery.

use core::cmp::Reverse;
use core::time::Duration;

use common::message::HandOver;
use common::{Cx, Epoch, InjectedBug, Knobs, Mark, NodeId, Peer, Role, Time};

use super::cluster::Cluster;
use super::health::Health;
use super::lock::any_incarnation;
use super::{BEAT, Leader, Phase, list};

/// How many times `leader_silence_ms` a better candidate has for its claim.
const DEFER_SILENCES: u32 = 2;
/// The same for the larger side of a partition, which may need longer.
const MINORITY_SILENCES: u32 = 10;
/// The follower's timeout doubles at most this many times.
const DEAF_DOUBLINGS_MAX: u32 = 5;
/// The initial `takeovers_without_beat`. It doubles the timeout of a candidate that has just started, which
/// may not be linked to the leader yet.
const DEAF_AT_START: u32 = 2;
/// A drained candidate lets this many follower timeouts pass. Then it leads, because no other candidate has.
const YIELDS_MAX: u32 = 4;

/// Who leads, as far as this candidate knows, and its own attempt to lead.
#[derive(Clone, Debug, Default)]
pub(super) struct Election {
    /// Whether this node has claimed the newest epoch that it knows of, and has not stepped down. Always
    /// false if it is the only candidate.
    is_leading: bool,
    /// The newest epoch that another leader is known to have claimed.
    heard: Epoch,
    /// The sender of the last beat.
    heard_from: Option<Peer>,
    /// When the last beat came.
    beat_at: Time,
    /// How often in a row this node has let other candidates lead because it is leaving.
    yields: u32,
    /// Takeovers since this node last heard a leader. Starts at [`DEAF_AT_START`].
    takeovers_without_beat: u32,
    /// When the current attempt at a recovery began.
    since: Time,
    /// A leader that has asked this candidate to take over, and its epoch.
    handed_over: Option<(NodeId, Epoch)>,
    /// Why the last decision was to wait.
    wait: Option<Wait>,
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

impl Leader {
    pub(super) fn decide(&self, cx: &Cx<'_>) -> Decision {
        // An operator's change is written by a claim, so claim even if the recovery cannot complete.
        if !self.health.connectivity().is_known() || !self.changes.is_empty() {
            return Decision::Claim;
        }
        if self.other_leader(cx).is_some() {
            return Decision::Follow;
        }
        self.election.decide(cx, &self.cluster, &self.health)
    }

    /// Claims nothing for now, and stops leading so that another candidate can.
    pub(super) fn wait(&mut self, cx: &mut Cx<'_>, wait: Wait) {
        match wait {
            Wait::Candidate(node) => self.ask_to_take_over(cx, node),
            Wait::LogServers(_) => cx.mark(Mark::ClaimWithheld),
            Wait::LargerSide => {}
        }
        self.election.begin_wait(wait);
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
        if self.election.is_leading() {
            cx.mark(Mark::BetterCandidate);
        }
        cx.send(any_incarnation(candidate, Role::Leader), self.known_epoch(), HandOver {});
    }

    /// The epoch of a leader that this node or a linked one hears, unless that leader is outdated.
    pub(super) fn other_leader(&self, cx: &Cx<'_>) -> Option<Epoch> {
        let leaders = self.health.connectivity().leaders();
        let current = leaders.filter(|leader| {
            leader.1 >= self.known_epoch()
                && leader.1 != self.epoch
                && self.election.handed_over != Some(*leader)
        });
        let is_deaf = cx.has_bug(InjectedBug::DeposeUnasked) || !self.cluster.has_rivals();
        current.map(|(_, epoch)| epoch).max().filter(|_| !is_deaf)
    }

    /// Called when this candidate declines a `HandOver`. Forwards it to a candidate that is faster than
    /// `leader` and that `leader` cannot reach.
    pub(super) fn forward_hand_over(&self, cx: &mut Cx<'_>, leader: NodeId) {
        let is_hidden = |node: &NodeId| !self.health.connectivity().are_linked(leader, *node);
        let rivals = self
            .health
            .linked_rivals(&self.cluster, cx.me.node)
            .filter(|node| self.health.can_lead(*node));
        let best = rivals
            .filter(is_hidden)
            .max_by_key(|node| self.health.speed_of(cx, &self.cluster, *node));
        if let Some(best) = best.filter(|best| {
            self.health.speed_of(cx, &self.cluster, *best)
                > self.health.speed_of(cx, &self.cluster, leader)
        }) {
            self.ask_to_take_over(cx, best);
        }
    }

    /// The epoch that this node leads, unless another candidate should try instead.
    #[must_use]
    pub fn led_epoch(&self, now: Time, knobs: &Knobs) -> Option<Epoch> {
        let patience = self.health.scaled(knobs.recovery_patience_ms);
        let is_stuck = !self.is_progressing() && now.since(self.timeouts.progress_at()) > patience;
        let leads = self.election.is_leading() || self.leads_alone();
        (leads && !is_stuck && self.has_register(now, knobs)).then_some(self.epoch)
    }

    /// A catch-up and the return after it can take long, and no other leader could shorten them.
    pub(super) fn is_progressing(&self) -> bool {
        match (&self.phase, &self.plan) {
            (Phase::Serving, _) => true,
            (Phase::Recruiting { .. }, Some(plan)) => self.replicas.takes_back_absent(plan),
            _ => self.catch_up_plan().is_some(),
        }
    }

    /// The only candidate never sets `is_leading`, but other nodes must still learn that it leads.
    pub(super) fn leads_alone(&self) -> bool {
        !self.cluster.has_rivals() && self.epoch > Epoch::ZERO && self.election.wait.is_none()
    }

    /// Whether the register has responded in time, as far as this candidate has used it.
    #[must_use]
    pub fn has_register(&self, now: Time, knobs: &Knobs) -> bool {
        self.register.is_reachable(now, self.health.scaled(knobs.finding_ms))
    }

    /// `min_replicas` and the log servers that are missing, while this candidate waits for lack of them.
    #[must_use]
    pub fn replica_shortage(&self) -> Option<(u8, Vec<NodeId>)> {
        let minimum = self.cluster.configuration().min_replicas?;
        match (&self.election.wait, &self.phase) {
            (Some(Wait::LogServers(missing)), _) => Some((minimum, missing.clone())),
            (_, Phase::Locking { .. }) => {
                Some((minimum, self.replicas.catch_up_plan()?.absent.clone()))
            }
            _ => None,
        }
    }
}

impl Election {
    pub(super) fn new() -> Self {
        Self { takeovers_without_beat: DEAF_AT_START, ..Self::default() }
    }

    /// Records that another candidate has claimed `epoch`.
    pub(super) fn hear_of(&mut self, epoch: Epoch) {
        self.heard = self.heard.max(epoch);
    }

    /// Records that the leader of `epoch` is alive.
    pub(super) fn hear_leader(&mut self, epoch: Epoch) {
        self.hear_of(epoch);
        self.yields = 0;
        self.takeovers_without_beat = 0;
    }

    pub(super) const fn set_handed_over(&mut self, leader: Option<(NodeId, Epoch)>) {
        self.handed_over = leader;
    }

    pub(super) const fn begin_attempt(&mut self, now: Time) {
        self.since = now;
    }

    pub(super) fn hear_beat(&mut self, now: Time, leader: Peer, epoch: Epoch) {
        self.hear_leader(epoch);
        self.beat_at = now;
        self.heard_from = Some(leader);
    }

    /// Ends the attempt, because this candidate becomes a follower.
    pub(super) fn step_down(&mut self, now: Time) {
        self.is_leading = false;
        self.beat_at = now;
        self.since = Time::ZERO;
        self.handed_over = None;
        self.wait = None;
    }

    pub(super) const fn note_takeover(&mut self) {
        self.takeovers_without_beat = self.takeovers_without_beat.saturating_add(1);
    }

    pub(super) const fn end_wait(&mut self) -> Option<Wait> {
        self.wait.take()
    }

    /// Records a successful claim. Returns whether this candidate must begin to send beats.
    pub(super) const fn win(&mut self, cluster: &Cluster) -> bool {
        self.yields = 0;
        self.handed_over = None;
        cluster.has_rivals() && !core::mem::replace(&mut self.is_leading, true)
    }

    /// Whether this node should let other candidates lead because it is leaving. A removed node never leads.
    /// A drained node that already leads continues, since it could otherwise never write its decisions.
    pub(super) fn should_yield(&mut self, cluster: &Cluster, me: NodeId) -> bool {
        let membership = cluster.membership();
        if !cluster.has_rivals() || !membership.is_leaving(me) {
            return false;
        }
        self.yields += u32::from(!self.is_leading);
        let may_wait = !self.is_leading && self.yields <= YIELDS_MAX;
        membership.removed.contains(&me) || may_wait
    }

    pub(super) fn is_handed_over_by(&self, leader: NodeId, epoch: Epoch) -> bool {
        self.handed_over == Some((leader, epoch))
    }

    pub(super) fn waiting_for(&self) -> String {
        self.wait.iter().map(Wait::describe).collect()
    }

    /// The decision while no other leader is known.
    pub(super) fn decide(&self, cx: &Cx<'_>, cluster: &Cluster, health: &Health) -> Decision {
        let (me, waited) = (cx.me.node, cx.now.since(self.since));
        let silence = health.scaled(cx.knobs.leader_silence_ms);
        // A candidate that was asked to take over defers only to a third, better connected candidate.
        let may_defer = |to: &NodeId| {
            let passes_on = |(from, _)| {
                from != *to
                    && health.coverage_of(cx, cluster, *to) > health.coverage_of(cx, cluster, me)
            };
            self.handed_over.is_none_or(passes_on) && waited < DEFER_SILENCES * silence
        };
        let preferred = self.best_candidate(cx, cluster, health, |node| health.can_lead(node));
        if let Some(candidate) = preferred.filter(may_defer) {
            return Decision::Wait(Wait::Candidate(candidate));
        }
        if !health.coverage_of(cx, cluster, me).is_enough {
            let missing = cluster.uncovered(|node| health.connectivity().can_use(me, node));
            return Decision::Wait(Wait::LogServers(missing));
        }
        if waited < health.minority_rank(cx, cluster) * MINORITY_SILENCES * silence {
            return Decision::Wait(Wait::LargerSide);
        }
        Decision::Claim
    }

    /// A linked candidate that should lead instead of this node. On a tie, the current leader stays.
    pub(super) fn best_candidate(
        &self,
        cx: &Cx<'_>,
        cluster: &Cluster,
        health: &Health,
        is_eligible: impl Fn(NodeId) -> bool,
    ) -> Option<NodeId> {
        let me = cx.me.node;
        let rank = |node: NodeId| {
            let coverage = health.coverage_of(cx, cluster, node);
            let is_trusted = !(self.is_leading && health.connectivity().is_late(node));
            (
                health.fitness_of(cx, cluster, node),
                is_trusted,
                coverage,
                node == me && self.is_leading,
                Reverse(node),
            )
        };
        let rivals = health.linked_rivals(cluster, me).filter(|node| is_eligible(*node));
        let best = rivals.max_by_key(|node| rank(*node))?;
        let is_better = rank(best) > rank(me) && health.coverage_of(cx, cluster, best).is_enough;
        (is_better && !cx.has_bug(InjectedBug::LinksIgnored)).then_some(best)
    }

    /// How long a follower waits for a beat before it takes over. Jitter keeps two followers from trying at
    /// once. A candidate that takes over repeatedly without hearing a leader may be cut off from a live
    /// leader. The two would keep deposing each other, so the timeout doubles each time.
    pub(super) fn patience(&self, cx: &mut Cx<'_>) -> Duration {
        let doublings = self.takeovers_without_beat.saturating_sub(1).min(DEAF_DOUBLINGS_MAX);
        let silence_us = (cx.knobs.leader_silence_ms * 1000) << doublings;
        Duration::from_micros(silence_us + cx.rng.below(silence_us / 2 + 1))
    }

    pub(super) const fn is_leading(&self) -> bool {
        self.is_leading
    }

    pub(super) const fn heard(&self) -> Epoch {
        self.heard
    }

    pub(super) const fn heard_from(&self) -> Option<Peer> {
        self.heard_from
    }

    pub(super) const fn beat_at(&self) -> Time {
        self.beat_at
    }

    fn begin_wait(&mut self, wait: Wait) {
        self.is_leading = false;
        self.wait = Some(wait);
    }

    pub(super) fn check(&self, epoch: Epoch) {
        assert!(
            !self.is_leading || epoch >= self.heard,
            "{} is led here and {} elsewhere",
            epoch,
            self.heard
        );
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
