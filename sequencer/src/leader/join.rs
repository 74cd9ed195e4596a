//! Admits new nodes: assigns their ids in the register, and sends their addresses to all nodes.
//!
//! ```text
//!  new node --Join--> Serving --changes--> recover: the claim's CAS holds its card and its id
//!           --Join--> Serving: in the register --Joined--> new node
//!
//!  node --ClusterView: has an older list--> leader --Members--> node: connects to the new node
//! ```
//!
//! A *card* describes a node: its disk, address and failure domain. A joined node is a standby. It runs roles
//! whose configured node is unavailable, and may take over a placement slot. With the cluster file, it is
//! also a leader candidate. The other candidates learn that from its heartbeats, beats and claims.

use common::connectivity::LinkState;
use common::joined::{JOINED_MAX, NODE_ID_MAX, NodeCard};
use common::membership::MEMBERS_PAST_MAX;
use common::message::{Join, Joined, Refused};
use common::{Code, Cx, Endpoint, Epoch, NodeId, Refusal};

use super::members::{Change, Judgement, removed};
use super::{Leader, Phase};

impl Leader {
    pub(super) fn handle_join(
        &mut self,
        cx: &mut Cx<'_>,
        from: Endpoint,
        epoch: Epoch,
        asked: Join,
    ) {
        let Join { request, card } = asked;
        let refusal = match self.judge_card(cx, &card) {
            Judgement::Decided => {
                // The membership is from the register, so the join is already durable.
                let joined = self.cluster.membership().joined.of_disk(card.disk);
                let node = joined.expect("what is decided is in the register").node;
                return cx.send(from, epoch, Joined { request, node });
            }
            Judgement::No(code, detail) => Refusal::new(code, detail),
            Judgement::New => {
                let detail = format!("{} is about to join", card.address);
                self.changes.push(Change::Join(Box::new(card)));
                self.recover(cx, "node_joined");
                Refusal::new(Code::Recovering, detail)
            }
        };
        cx.send(from, epoch, Refused { request, refusal });
    }

    /// Records that `node` may lead. A leader that has been the only candidate begins to send beats.
    pub(super) fn note_candidate(&mut self, cx: &mut Cx<'_>, node: NodeId) {
        let leads_alone = self.leads_alone() && self.epoch >= self.election.heard();
        self.cluster.add_candidate(node);
        if leads_alone && self.cluster.has_rivals() && self.election.win(&self.cluster) {
            self.handle_beat_timer(cx);
        }
    }

    /// The live candidates that are not leaving. A joined one may have restarted without the cluster file.
    pub(super) fn staying_candidates(&self) -> impl Iterator<Item = NodeId> {
        let membership = self.cluster.membership();
        self.candidates().iter().copied().filter(move |node| {
            self.liveness.is_live(*node)
                && !membership.is_leaving(*node)
                && (membership.joined.of_node(*node).is_none() || self.health.can_lead(*node))
        })
    }

    fn judge_card(&self, cx: &Cx<'_>, card: &NodeCard) -> Judgement {
        let membership = self.cluster.membership();
        // A known node may have a new address, and the recovery may be waiting for that very node. Its
        // request is therefore also accepted while the leader waits for nodes.
        let is_known = membership.joined.of_disk(card.disk).is_some();
        let is_missed = match self.phase {
            Phase::Finding { .. } => self.timeouts.is_late(cx, &self.health),
            _ => matches!(self.phase, Phase::Waiting),
        };
        if let Some(no) = self.refuse_unless_serving().filter(|_| !(is_known && is_missed)) {
            return no;
        }
        if let Err(what) = card.check() {
            return Judgement::No(Code::Malformed, what);
        }
        match membership.joined.of_disk(card.disk) {
            Some(known) if membership.removed.contains(&known.node) => removed(known.node),
            Some(known) if known.card == *card => Judgement::Decided,
            Some(known)
                if known.card.address != card.address
                    && self.health.connectivity().link(known.node) == LinkState::Up =>
            {
                let detail = format!(
                    "this directory is a copy of {}, which is running at {}",
                    known.node, known.card.address
                );
                Judgement::No(Code::IdentityClash, detail)
            }
            _ if membership.is_full() => Judgement::No(
                Code::LimitExceeded,
                format!(
                    "the limit of {MEMBERS_PAST_MAX} drained, removed or replaced nodes is reached"
                ),
            ),
            None if membership.joined.is_full() || self.cluster.last_number() >= NODE_ID_MAX => {
                let detail = format!(
                    "the limit of {JOINED_MAX} joined nodes or of id {NODE_ID_MAX} is reached; run \
                     `millrace node remove` for the nodes that are gone"
                );
                Judgement::No(Code::LimitExceeded, detail)
            }
            _ => Judgement::New,
        }
    }
}
