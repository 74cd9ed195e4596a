//! Following: who hears a leader leaves the register alone; who hears none for a time takes it over.
//!
//! ```text
//!  Following --no linked node hears a leader, or HandOver--> Reading -> Claiming -> ...  leads from here,
//!     ^  ^                                                     |          |             Beat every beat_ms
//!     |  `--- the register shows an epoch never heard of ------'          |
//!     `------ a claim or a publication is lost, a newer leader's Beat ----'
//! ```
//!
//! Nothing here is needed for safety: two that lead at once are kept apart by the register's compare-and-set
//! and the locks (I8, I10). It keeps them from fencing each other for ever. A leader whose recovery does not
//! come to an end falls silent after a time, so that one who can reach what it can't gets its turn.

use std::time::Duration;

use common::connectivity::LinkState;
use common::message::{Beat, HandOver};
use common::{Cx, Endpoint, Epoch, InjectedBug, Mark, NodeId, Role};

use super::lock::whoever;
use super::replicas::Replicas;
use super::{BEAT, Leader, Phase};

/// So often the patience doubles, at most.
const DEAF_DOUBLINGS_MAX: u32 = 5;
/// A candidate that has just started may not be linked to the leader yet: it listens twice as long.
pub(super) const DEAF_AT_START: u32 = 2;

impl Leader {
    /// Whether another node could lead.
    pub(super) const fn has_rivals(&self) -> bool {
        self.topology.candidates.len() > 1
    }

    pub(super) fn rivals(&self, me: NodeId) -> impl Iterator<Item = NodeId> + '_ {
        self.topology.candidates.iter().copied().filter(move |node| *node != me)
    }

    /// Somebody else has the register: lets it lead. Alone, tries again.
    pub(super) fn give_way(&mut self, cx: &mut Cx<'_>, cause: &'static str) {
        if self.has_rivals() { self.follow(cx, cause) } else { self.recover(cx, cause) }
    }

    pub(super) fn follow(&mut self, cx: &mut Cx<'_>, cause: &'static str) {
        assert!(self.has_rivals(), "who is alone follows nobody");
        if self.is_leading {
            cx.mark(Mark::LeaderGaveWay);
        }
        self.last_cause = cause;
        (self.is_leading, self.plan) = (false, None);
        // An answer that is still on its way comes to nobody: it must not shorten the patience.
        self.register_request += 1;
        self.lives.clear();
        self.changes.clear();
        self.heard_at.clear();
        self.doubted.clear();
        self.gone.clear();
        self.overdue.clear();
        self.shunned.clear();
        self.replicas = Replicas::default();
        self.late_count = 0;
        self.beat_at = cx.now;
        self.election.end();
        cx.disarm(BEAT);
        self.enter(cx, Phase::Following);
    }

    /// How long a candidate listens before it takes over. Jitter keeps two from trying at once. One that has
    /// taken over again and again without ever hearing a leader may be cut off from one that lives: then the
    /// two would depose each other, and listens longer each time.
    pub(super) fn patience(&self, cx: &mut Cx<'_>) -> Duration {
        let doublings = self.deaf_takeovers.saturating_sub(1).min(DEAF_DOUBLINGS_MAX);
        let silence_us = (cx.knobs.leader_silence_ms * 1000) << doublings;
        Duration::from_micros(silence_us + cx.rng.below(silence_us / 2 + 1))
    }

    /// The epoch that this leader knows to be somebody's: what is newer in the register is news.
    pub(super) fn known_epoch(&self) -> Epoch {
        self.epoch.max(self.heard)
    }

    pub(super) fn handle_beat(&mut self, cx: &mut Cx<'_>, from: Endpoint, epoch: Epoch) {
        if epoch < self.known_epoch() || (self.is_leading && epoch == self.epoch) {
            return;
        }
        // A leader that has asked for a takeover leads on until the claim is made.
        let is_taken_over = self.election.handed_over == Some((from.node, epoch));
        if is_taken_over && self.has_register(cx.now, cx.knobs) {
            return;
        }
        if is_taken_over {
            self.forward_hand_over(cx, from.node);
        }
        self.beat_at = cx.now;
        self.heard = epoch;
        self.yields = 0;
        self.deaf_takeovers = 0;
        self.heard_from = Some(from.peer());
        match self.phase {
            // The answer of a claim that is on its way comes to nobody: its epoch is skipped.
            Phase::Idle => {}
            Phase::Following => self.arm_retry(cx),
            _ => self.follow(cx, "newer_leader"),
        }
    }

    /// The leader has been silent for too long.
    pub(super) fn take_over(&mut self, cx: &mut Cx<'_>) {
        if self.other_leader(cx).is_some() {
            cx.mark(Mark::LeaderHeardByOthers);
            return self.arm_retry(cx);
        }
        self.deaf_takeovers = self.deaf_takeovers.saturating_add(1);
        let leader = self.heard_from.map(|leader| leader.node);
        let is_gone = |node: &NodeId| *node != cx.me.node && !self.is_monitored(*node);
        self.gone.extend(leader.filter(is_gone));
        self.recover(cx, "leader_silent");
    }

    /// Takes over as soon as the last linked node has stopped hearing the leader.
    pub(super) fn observe_as_follower(&mut self, cx: &mut Cx<'_>, had_leader: bool) {
        if let Some(epoch) = self.other_leader(cx) {
            (self.heard, self.yields, self.deaf_takeovers) = (epoch, 0, 0);
            return;
        }
        let link = self.heard_from.map(|leader| self.connectivity.link(leader.node));
        let is_silent = cx.now.since(self.beat_at).as_millis() >= cx.knobs.leader_silence_ms.into();
        let may_lead = !cx.has_bug(InjectedBug::NobodyFollows);
        if had_leader && (is_silent || link == Some(LinkState::Dead)) && may_lead {
            self.take_over(cx);
        }
    }

    /// The leader stops, or it or another candidate finds that this one should lead.
    pub(super) fn handle_hand_over(&mut self, cx: &mut Cx<'_>, from: Endpoint, epoch: Epoch) {
        if !matches!(self.phase, Phase::Following) || epoch < self.known_epoch() {
            return;
        }
        self.heard = epoch;
        // A sender that hears the leader of this epoch asks on that leader's behalf.
        let heard = self.connectivity.heartbeat(from.node).and_then(|heartbeat| heartbeat.leader);
        let serving = heard.filter(|(_, led)| *led == epoch).map(|(leader, _)| leader);
        // The leader takes the disks that it does not hear of for fast. This candidate may know better.
        if let Some(leader) = serving.filter(|leader| self.is_slower_than(cx, *leader)) {
            return self.forward_hand_over(cx, leader);
        }
        self.election.handed_over = Some((serving.unwrap_or(from.node), epoch));
        if self.other_leader(cx).is_some() || cx.has_bug(InjectedBug::NobodyFollows) {
            self.election.handed_over = None;
            return;
        }
        if !self.is_monitored(from.node) {
            self.gone.insert(from.node);
        }
        cx.mark(Mark::LeaderHandedOver);
        self.recover(cx, "handed_over");
    }

    fn is_slower_than(&self, cx: &Cx<'_>, leader: NodeId) -> bool {
        self.connectivity.link(leader) == LinkState::Up
            && self.speed_of(cx, cx.me.node) < self.speed_of(cx, leader)
    }

    /// Lets another candidate lead, if one is known to live. Called before a stop in good order.
    pub fn hand_over(&mut self, cx: &mut Cx<'_>) {
        let stays = |node: &NodeId| !self.state.membership.is_leaving(*node);
        let can_lead = |node: &NodeId| stays(node) && self.lives.contains_key(node);
        let replacement = self.rivals(cx.me.node).find(can_lead);
        if let Some(replacement) = replacement.filter(|_| matches!(self.phase, Phase::Serving)) {
            cx.send(whoever(replacement, Role::Leader), self.epoch, HandOver {});
            self.follow(cx, "handed_over");
        }
    }

    pub(super) fn handle_beat_timer(&mut self, cx: &mut Cx<'_>) {
        if !self.is_leading {
            return;
        }
        if self.led_epoch(cx.now, cx.knobs).is_some() {
            for node in self.rivals(cx.me.node) {
                cx.send(whoever(node, Role::Leader), self.epoch, Beat {});
            }
        }
        cx.arm_after(BEAT, Duration::from_millis(cx.knobs.leader_beat_ms));
    }
}
