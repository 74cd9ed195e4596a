//! Computes the membership that a claim writes, and the placement slots of the next generation.

use common::joined::NodeCard;
use common::membership::{MEMBERS_PAST_MAX, Membership};
use common::message::{ClusterView, Members};
use common::{Code, Cx, Endpoint, Epoch, NodeId};

use super::Cluster;
use crate::leader::health::Health;
use crate::leader::liveness::Liveness;
use crate::leader::members::{Change, Judgement};
use crate::leader::minimum::adopt_minimum;

impl Cluster {
    /// The membership that the claim writes: the register's, with those pending changes that are still valid.
    pub(in crate::leader) fn membership_to_claim(
        &self,
        cx: &Cx<'_>,
        health: &Health,
        changes: &[Change],
    ) -> Membership {
        let mut membership = self.state.membership.clone();
        let placed = self.state.placed();
        for change in changes {
            match change {
                Change::Configure(wanted) => {
                    if let Ok(seats) = self.reconfigured(cx, &membership, wanted) {
                        membership.seats = seats;
                    }
                }
                Change::Heal(wanted) => {
                    if let Ok(mut seats) = self.reconfigured(cx, &membership, wanted) {
                        // No operator has seen that the cluster file is now out of date.
                        seats.reconfigure(|configuration| configuration.file_checksum = None);
                        membership.seats = seats;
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
                    if self.is_being_added(*node) || self.has_forgotten(*node) => {}
                Change::Member(node, change) => membership.decide(*node, *change),
                Change::Join(card) => self.take_in(&mut membership, card),
                Change::Replacement { of, replacement } => {
                    let (of, replacement) = (*of, *replacement);
                    let is_free = membership.seats.is_assignable(replacement)
                        && !placed.contains(&replacement);
                    if is_free && !membership.is_leaving(replacement) && placed.contains(&of) {
                        membership.reassign_slot(of, replacement);
                        membership.seats.note_assigned(replacement, self.last_generation());
                    }
                }
            }
        }
        adopt_minimum(cx, self, health, &mut membership);
        membership.check().expect("decisions keep the order");
        membership
    }

    /// Adds or updates a card in the membership for the next claim, unless there is no room for it.
    fn take_in(&self, membership: &mut Membership, card: &NodeCard) {
        let known = membership.joined.of_disk(card.disk);
        let has_room = known.is_some() || !membership.joined.is_full();
        let is_news = known.is_none_or(|known| known.card != *card);
        if has_room && is_news {
            let others = [self.nodes(), self.state.placed()].concat();
            membership.join(card.clone(), &others);
        }
    }

    /// Sends the list of joined nodes to a node whose response shows that its list is outdated.
    pub(in crate::leader) fn tell_members(
        &self,
        cx: &mut Cx<'_>,
        epoch: Epoch,
        to: Endpoint,
        view: &ClusterView,
    ) {
        let joined = &self.state.membership.joined;
        if view.joined_changes < joined.changes {
            cx.send(to, epoch, Members { joined: joined.clone() });
        }
    }

    /// Whether the cluster can do without a node.
    pub(in crate::leader) fn judge_leaving(&self, node: NodeId) -> Judgement {
        let membership = &self.state.membership;
        let replication = self.state.generations.last().map_or(1, |last| last.replication);
        if membership.is_full() {
            return Judgement::No(
                Code::LimitExceeded,
                format!(
                    "the limit of {MEMBERS_PAST_MAX} drained, removed or replaced nodes is reached"
                ),
            );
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

    /// The log server that `node` replaces.
    pub(in crate::leader) fn inherits_from(&self, node: NodeId) -> Option<NodeId> {
        self.state
            .placed()
            .into_iter()
            .find(|of| self.state.membership.seats.replacement(*of) == Some(node))
    }

    /// The log servers that are to be replaced: they are leaving, were silent for too long, have lost their
    /// address to a new node, or already have a replacement.
    pub(in crate::leader) fn slots_to_reassign(&self, liveness: &Liveness) -> Vec<NodeId> {
        let replication = self.state.generations.last().map_or(1, |last| last.replication);
        let membership = &self.state.membership;
        let is_lost = |node: &NodeId| {
            liveness.overdue().contains(node)
                || (!liveness.is_live(*node)
                    && self.successor(*node).is_some_and(|new| liveness.is_responsive(new)))
        };
        let passes = |node: &NodeId| {
            membership.is_leaving(*node)
                || membership.seats.replacement(*node).is_some()
                || (is_lost(node) && !self.is_being_removed(*node))
        };
        // With replication 1, there is no other replica to copy from.
        self.state.placed().into_iter().filter(|node| replication > 1 && passes(node)).collect()
    }

    /// Gives the replacements among `ready` their slots. Returns the log servers of the next generation in
    /// placement order, and those of `ready` that may return in it. `whole` are the logs that reach RV.
    pub(in crate::leader) fn promote_replacements(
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
}
