//! Validates and records an operator's request to change the log servers, the replication, `min_replicas`,
//! the table servers, or the number of proxies and resolvers.
//!
//! ```text
//! operator --Configure--> Serving --changes--> recover: the claim's CAS holds the new configuration
//! ```
//!
//! New role counts apply from the claimed epoch on. `rebalance` carries out a change of placement.

use common::message::{Configure, MemberChanged, Refused};
use common::{Code, Cx, Endpoint, Epoch, Refusal};

use super::members::{Change, Judgement};
use super::{Leader, Phase};

impl Leader {
    pub(super) fn handle_configure(
        &mut self,
        cx: &mut Cx<'_>,
        from: Endpoint,
        epoch: Epoch,
        asked: Configure,
    ) {
        let Configure { request, wanted } = asked;
        let membership = self.cluster.membership();
        // A cluster below `min_replicas` has no serving epoch, but must accept a request to lower it.
        let is_short = matches!(self.phase, Phase::Waiting) || self.catch_up_plan().is_some();
        let minimum = membership.seats.configuration().min_replicas;
        let lowers = is_short && wanted.min_replicas.is_some() && wanted.min_replicas < minimum;
        let refusal = if let Some(Judgement::No(code, detail)) =
            self.refuse_unless_serving().filter(|_| !lowers)
        {
            Refusal::new(code, detail)
        } else {
            match self.cluster.reconfigured(cx, membership, &wanted) {
                // The membership is from the register, so this configuration is already durable.
                Ok(new) if new == membership.seats => {
                    self.healing.defer_to_operator(cx, &self.liveness, &wanted);
                    return cx.send(from, epoch, MemberChanged { request });
                }
                Ok(_) => {
                    self.healing.defer_to_operator(cx, &self.liveness, &wanted);
                    self.changes.push(Change::Configure(Box::new(wanted)));
                    self.recover(cx, "configured");
                    Refusal::new(Code::Recovering, "the configuration is being changed")
                }
                Err(refusal) => refusal,
            }
        };
        cx.send(from, epoch, Refused { request, refusal });
    }
}
