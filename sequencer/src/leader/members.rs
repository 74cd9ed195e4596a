//! Drains, restores and removes nodes, and passes a log server's placement slot to a replacement node.
//!
//! ```text
//!  operator --ChangeMember--> Serving --changes--> recover: the claim's CAS holds the decision
//!  absent for replace_after_ms ---'                   |
//!                                                     v
//!  Serving: tick --CatchUp, with a plan in which the replacement is absent--> replacement
//!                <--CaughtUp, near-- recover: the replacement returns, in its predecessor's slot
//! ```
//!
//! The predecessor keeps its slot until the replacement has caught up, and stays a replica if it is alive. A
//! replacement therefore never lowers the number of replicas. An absent predecessor may even return in the
//! meantime. With replication 1, a slot cannot be passed on.
//!
//! # Invariants
//! - I9: a replacement counts as a replica only from the epoch that recruits it as a returning log server.
//! - A decision is in the register before it is acknowledged, and before a replacement copies anything. Two
//!   leaders therefore never name different replacements, and a node copies for only one slot.

use core::time::Duration;

use common::configuration::Reconfiguration;
use common::joined::NodeCard;
use common::membership::{MEMBERS_PAST_MAX, MemberChange, Membership, SlotId};
use common::message::{CatchUp, ChangeMember, EpochPlan, HandOver, MemberChanged, Refused};
use common::{Code, Cx, Endpoint, Epoch, Mark, NodeId, Refusal, Role, Time, Version};

use super::lock::any_incarnation;
use super::{Leader, Phase};

/// The most decisions that one recovery writes.
const CHANGES_MAX: usize = 16;
/// A drained candidate lets this many follower timeouts pass. Then it leads, because no other candidate has.
const YIELDS_MAX: u32 = 4;

/// A decision that the next claim writes to the register.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) enum Change {
    Member(NodeId, MemberChange),
    Replacement {
        of: NodeId,
        replacement: NodeId,
    },
    Join(Box<NodeCard>),
    Configure(Box<Reconfiguration>),
    /// Like `Configure`, but the leader's own decision.
    Heal(Box<Reconfiguration>),
    /// Cancels the rebuild of a slot that a leader of 0.2.0 has begun.
    Unprepare(SlotId),
}

/// The verdict on a request: already in the register, to be written, or refused.
pub(super) enum Judgement {
    Decided,
    New,
    No(Code, String),
}

impl Leader {
    pub(super) fn handle_change_member(
        &mut self,
        cx: &mut Cx<'_>,
        from: Endpoint,
        epoch: Epoch,
        asked: ChangeMember,
    ) {
        let ChangeMember { request, node, change } = asked;
        let refusal = match self.judge(node, change) {
            Judgement::Decided => {
                // `state` comes from the register, so the change is already durable.
                return cx.send(from, epoch, MemberChanged { request });
            }
            Judgement::No(code, detail) => Refusal::new(code, detail),
            Judgement::New => {
                self.changes.push(Change::Member(node, change));
                let cause = match change {
                    MemberChange::Drain => "node_drained",
                    MemberChange::Restore => "node_restored",
                    MemberChange::Remove => "node_removed",
                };
                self.recover(cx, cause);
                let detail = format!("{node} is about to be {}", cause.trim_start_matches("node_"));
                Refusal::new(Code::Recovering, detail)
            }
        };
        cx.send(from, epoch, Refused { request, refusal });
    }

    fn judge(&self, node: NodeId, change: MemberChange) -> Judgement {
        let membership = &self.state.membership;
        if let Some(no) = self.refuse_unless_serving() {
            return no;
        }
        if !self.nodes().contains(&node) && !self.state.placed().contains(&node) {
            let detail = format!("{node} is not in the cluster configuration and has not joined");
            return Judgement::No(Code::UnknownNode, detail);
        }
        if membership.is_decided(node, change) {
            return Judgement::Decided;
        }
        if membership.removed.contains(&node) {
            return Judgement::No(Code::NodeRemoved, format!("{node} was removed"));
        }
        if change == MemberChange::Restore {
            return Judgement::New;
        }
        self.judge_leaving(node)
    }

    /// The refusal for a request if this node is not the leader, or its epoch is not serving.
    pub(super) fn refuse_unless_serving(&self) -> Option<Judgement> {
        if !self.is_leading && self.has_rivals() {
            let leader = self.heard_from.map(|leader| leader.node.to_string());
            let detail =
                format!("the leader is {}", leader.unwrap_or_else(|| "unknown".to_owned()));
            return Some(Judgement::No(Code::NotHere, detail));
        }
        let serves = matches!(self.phase, Phase::Serving);
        (!serves).then(|| Judgement::No(Code::Recovering, self.phase().to_owned()))
    }

    /// Whether the cluster can do without a node.
    fn judge_leaving(&self, node: NodeId) -> Judgement {
        let membership = &self.state.membership;
        let stays = |other: &NodeId| *other != node && !membership.is_leaving(*other);
        let replication = self.state.generations.last().map_or(1, |last| last.replication);
        if membership.is_full() {
            return Judgement::No(
                Code::LimitExceeded,
                format!(
                    "the limit of {MEMBERS_PAST_MAX} drained, removed or replaced nodes is reached"
                ),
            );
        }
        let can_lead = |other: &NodeId| stays(other) && self.incarnations.contains_key(other);
        if !self.topology.candidates.iter().any(can_lead) {
            let detail = format!("{node} is the last live leader candidate");
            return Judgement::No(Code::NodeNeeded, detail);
        }
        if replication < 2 && self.state.placed().contains(&node) {
            let detail = format!(
                "{node} holds the only replica of its streams: replication is 1; move them with \
                 `millrace cluster configure`"
            );
            return Judgement::No(Code::NodeNeeded, detail);
        }
        if self.is_being_added(node) {
            let detail = format!(
                "{node} is becoming a log server; first run `millrace cluster configure \
                 --remove-log-server {}`",
                node.0
            );
            return Judgement::No(Code::NodeNeeded, detail);
        }
        Judgement::New
    }

    /// The membership that the claim writes: the register's, with those pending changes that are still valid.
    pub(super) fn membership_to_claim(&self, cx: &Cx<'_>) -> Membership {
        let mut membership = self.state.membership.clone();
        let placed = self.state.placed();
        for change in &self.changes {
            match change {
                Change::Configure(wanted) => {
                    if let Ok(configuration) = self.reconfigured(cx, &membership, wanted) {
                        membership.seats.configure(configuration);
                    }
                }
                Change::Heal(wanted) => {
                    if let Ok(mut configuration) = self.reconfigured(cx, &membership, wanted) {
                        // No operator has seen that the cluster file is now out of date.
                        configuration.file_checksum = None;
                        membership.seats.configure(configuration);
                    }
                }
                Change::Unprepare(slot) => {
                    let mut configuration = membership.seats.configuration().clone();
                    // Another leader may have taken the log server back meanwhile. Its log is then complete.
                    let is_absent = !self.old_log_servers().contains(&self.node_in(*slot));
                    if let Some(change) = &mut configuration.change
                        && is_absent
                        && placed.contains(&self.node_in(*slot))
                    {
                        change.prepared.retain(|(other, _)| other != slot);
                    }
                    membership.seats.configure(configuration);
                }
                _ if membership.is_full() => {}
                // A stale decision must not take a node from a change of placement.
                Change::Member(node, _) | Change::Replacement { replacement: node, .. }
                    if self.is_being_added(*node) => {}
                Change::Member(node, change) => membership.decide(*node, *change),
                Change::Join(card) => self.take_in(&mut membership, card),
                Change::Replacement { of, replacement } => {
                    let (of, replacement) = (*of, *replacement);
                    let is_free =
                        !membership.seats.has_moved(replacement) && !placed.contains(&replacement);
                    if is_free && !membership.is_leaving(replacement) && placed.contains(&of) {
                        membership.reassign_slot(of, replacement);
                    }
                }
            }
        }
        self.adopt_minimum(cx, &mut membership);
        membership.check().expect("decisions keep the order");
        membership
    }

    /// Whether this node should let other candidates lead because it is leaving. A removed node never leads.
    /// A drained node that already leads continues, since it could otherwise never write its decisions.
    pub(super) fn should_yield(&mut self, me: NodeId) -> bool {
        let membership = &self.state.membership;
        if !self.has_rivals() || !membership.is_leaving(me) {
            return false;
        }
        self.yields += u32::from(!self.is_leading);
        let may_wait = !self.is_leading && self.yields <= YIELDS_MAX;
        membership.removed.contains(&me) || may_wait
    }

    /// Runs while the epoch serves. Names replacement nodes, and hands over if this node is leaving.
    pub(super) fn tend_members(&mut self, cx: &mut Cx<'_>) {
        assert!(matches!(self.phase, Phase::Serving), "members wait in {}", self.phase.name());
        let absent = self.plan.iter().flat_map(|plan| &plan.absent).copied();
        self.overdue = absent.filter(|node| self.is_overdue(cx, *node)).collect();
        self.name_replacements(cx);
        if !self.changes.is_empty() {
            return self.recover(cx, "seat_given");
        }
        self.heal(cx);
        if !self.changes.is_empty() {
            return self.recover(cx, "healing");
        }
        let membership = &self.state.membership;
        let can_lead =
            |node: &NodeId| self.incarnations.contains_key(node) && !membership.is_leaving(*node);
        let replacement = self.topology.candidates.iter().copied().find(can_lead);
        if let Some(replacement) = replacement.filter(|_| membership.is_leaving(cx.me.node)) {
            cx.send(any_incarnation(replacement, Role::Leader), self.epoch, HandOver {});
            self.follow(cx, "leader_leaves");
        }
    }

    /// The time since `node` last responded, or since the phase began if it never has.
    pub(super) fn silence(&self, now: Time, node: NodeId) -> Duration {
        now.since(self.heard_at.get(&node).copied().unwrap_or(self.since))
    }

    fn is_overdue(&self, cx: &Cx<'_>, node: NodeId) -> bool {
        let limit_ms = cx.knobs.replace_after_ms;
        limit_ms > 0 && self.silence(cx.now, node) > Duration::from_millis(limit_ms)
    }

    pub(super) fn is_lost_replacement(&self, cx: &Cx<'_>, replacement: NodeId) -> bool {
        self.state.membership.is_leaving(replacement) || self.is_overdue(cx, replacement)
    }

    /// The log servers that are to be replaced: they are leaving, were silent for too long, or already have a
    /// replacement.
    fn slots_to_reassign(&self) -> Vec<NodeId> {
        let replication = self.state.generations.last().map_or(1, |last| last.replication);
        let membership = &self.state.membership;
        let passes = |node: &NodeId| {
            membership.is_leaving(*node)
                || membership.seats.replacement(*node).is_some()
                || (self.overdue.contains(node) && !self.is_being_removed(*node))
        };
        // With replication 1, there is no other replica to copy from.
        self.state.placed().into_iter().filter(|node| replication > 1 && passes(node)).collect()
    }

    fn name_replacements(&mut self, cx: &mut Cx<'_>) {
        for of in self.slots_to_reassign() {
            let replacement = self.state.membership.seats.replacement(of);
            let is_lost = replacement.is_some_and(|of| self.is_lost_replacement(cx, of));
            if (replacement.is_some() && !is_lost) || self.changes.len() >= CHANGES_MAX {
                continue;
            }
            if let Some(replacement) = self.spare(of) {
                if is_lost {
                    cx.mark(Mark::HeirReplaced);
                }
                if !self.state.membership.is_leaving(of) {
                    cx.mark(Mark::SeatOverdue);
                }
                self.changes.push(Change::Replacement { of, replacement });
            }
        }
    }

    /// Chooses a replacement for `of`: a live node that has no slot, and was never a replacement or replaced.
    /// Prefers a failure domain without log servers, and then the domain of `of`.
    pub(super) fn spare(&self, of: NodeId) -> Option<NodeId> {
        let membership = &self.state.membership;
        let placed = self.state.placed();
        if membership.is_full() {
            return None;
        }
        let is_named = |node: NodeId| {
            self.changes.iter().any(
                |c| matches!(c, Change::Replacement { replacement, .. } if *replacement == node),
            )
        };
        let is_free = |node: &NodeId| {
            let is_alive = self.incarnations.contains_key(node)
                && self.silent_ticks.get(node).is_some_and(|ticks| *ticks <= 1);
            let has_sat = placed.contains(node)
                || membership.seats.has_moved(*node)
                || self.is_being_added(*node);
            is_alive && !has_sat && !membership.is_leaving(*node) && !is_named(*node)
        };
        let free: Vec<NodeId> = self.nodes().into_iter().filter(is_free).collect();
        let domain = |node: NodeId| self.domain(node);
        let is_apart = |node: &&NodeId| {
            domain(**node).is_some() && !placed.iter().any(|other| domain(*other) == domain(**node))
        };
        let is_alike = |node: &&NodeId| domain(**node).is_some() && domain(**node) == domain(of);
        let (apart, alike) = (free.iter().find(is_apart), free.iter().find(is_alike));
        apart.or(alike).or(free.first()).copied()
    }

    pub(super) fn ask_replacements_to_catch_up(&self, cx: &mut Cx<'_>) {
        for of in self.slots_to_reassign() {
            let Some(replacement) = self.state.membership.seats.replacement(of) else { continue };
            if let Some(plan) = self.plan_with_replacement(of) {
                let catch_up = CatchUp {
                    plan,
                    present_in: Epoch::ZERO,
                    absent_since: Epoch(1),
                    absent_from: Version::ZERO,
                };
                cx.send(any_incarnation(replacement, Role::LogServer), self.epoch, catch_up);
            }
        }
    }

    /// The plan under which the replacement of `of` catches up: it has the slot of `of` and is absent. `None`
    /// while too many replicas are missing.
    fn plan_with_replacement(&self, of: NodeId) -> Option<EpochPlan> {
        let seats = &self.state.membership.seats;
        let mut plan = self.catch_up_plan()?.clone();
        // The epoch serves, so its returning log servers are complete.
        plan.returning.clear();
        for absent in &mut plan.absent {
            *absent = seats.replacement(*absent).unwrap_or(*absent);
        }
        if let Some(place) = plan.log_servers.iter().position(|server| server.node == of) {
            plan.log_servers.remove(place);
            plan.absent.extend(seats.replacement(of));
        }
        let present = plan.log_servers.iter().map(|server| server.node);
        plan.seats = seats.among(&present.chain(plan.absent.iter().copied()).collect::<Vec<_>>());
        let absent_count = plan.seats.domain_count(plan.absent.iter().copied());
        let can_copy = absent_count < usize::from(plan.replication);
        can_copy.then_some(plan)
    }

    /// The log server that `node` replaces.
    pub(super) fn inherits_from(&self, node: NodeId) -> Option<NodeId> {
        self.state
            .placed()
            .into_iter()
            .find(|of| self.state.membership.seats.replacement(*of) == Some(node))
    }

    /// Gives the replacements among `ready` their slots. Returns the log servers of the next generation in
    /// placement order, and those of `ready` that may return in it. `whole` are the logs that reach RV.
    pub(super) fn promote_replacements(
        &self,
        placed: &[NodeId],
        replication: u8,
        whole: &[NodeId],
        ready: Vec<NodeId>,
    ) -> (Vec<NodeId>, Vec<NodeId>) {
        let slot = |ready: &[NodeId]| -> Vec<NodeId> {
            let replacement = |node: NodeId| self.state.membership.seats.replacement(node);
            let sits = |node: NodeId| {
                replacement(node).filter(|replacement| ready.contains(replacement)).unwrap_or(node)
            };
            placed.iter().map(|node| sits(*node)).collect()
        };
        let assigned = slot(&ready);
        // A predecessor that is ready at the same time as its replacement has lost its slot.
        let has_slot = |node: &NodeId| assigned.contains(node);
        let ready: Vec<NodeId> = ready.into_iter().filter(has_slot).collect();
        let incomplete = assigned.iter().copied().filter(|node| !whole.contains(node));
        if self.state.membership.seats.domain_count(incomplete) < usize::from(replication) {
            return (assigned, ready);
        }
        // Too many logs would be incomplete (I9). So a predecessor with a complete log keeps its slot for
        // now, because its replacement has yet to copy through RV.
        let is_needed =
            |node: &NodeId| self.inherits_from(*node).is_none_or(|before| !whole.contains(&before));
        let ready: Vec<NodeId> = ready.into_iter().filter(is_needed).collect();
        (slot(&ready), ready)
    }

    /// The state of each pending replacement, for `status`.
    pub(super) fn seats_waiting(&self) -> Vec<String> {
        let membership = &self.state.membership;
        let waits = |of: NodeId| match membership.seats.replacement(of) {
            None => {
                let obstacle =
                    self.healing.obstacle.as_ref().filter(|_| self.overdue.contains(&of));
                let obstacle = obstacle.map(|obstacle| format!("; without one, {obstacle}"));
                format!(
                    "{of} needs a live standby node to replace it{}",
                    obstacle.unwrap_or_default()
                )
            }
            Some(replacement) if self.plan_with_replacement(of).is_none() => {
                format!(
                    "{replacement} is waiting to copy the streams of {of}: too many replicas are missing"
                )
            }
            Some(replacement) => format!("{replacement} is copying the streams of {of}"),
        };
        self.slots_to_reassign().into_iter().map(waits).collect()
    }
}
