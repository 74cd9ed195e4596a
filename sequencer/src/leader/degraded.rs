//! A log server that stays slow or full is left out like a failed one, and is kept out for a while.

use std::collections::BTreeMap;

use common::message::{Degraded, DegradedReason};
use common::{Cx, Endpoint, Mark, NodeId, Note, Time};

use super::{Leader, Phase, doubled};

/// The pause before a return grows to 16 times `degraded_after_ms`.
const PAUSE_DOUBLINGS_MAX: u32 = 4;

/// Log servers that this leader has left out: how often, and when they may return.
#[derive(Clone, Debug, Default)]
pub(super) struct Exclusions(BTreeMap<NodeId, (u32, Time)>);

impl Leader {
    pub(super) fn handle_degraded(&mut self, cx: &mut Cx<'_>, from: Endpoint, told: Degraded) {
        let (Phase::Serving, Some(plan)) = (&self.phase, &self.plan) else { return };
        if !plan.proxies.contains(&from) || !plan.log_servers.contains(&told.server) {
            return;
        }
        let node = told.server.node;
        let (cause, state) = match told.reason {
            DegradedReason::Slow => ("log_server_slow", "slow"),
            DegradedReason::Full => ("log_server_full", "full"),
        };
        if !plan.can_do_without(node) {
            let detail = format!("{node} is {state}, and stays: its streams have no other replica");
            return cx.note(Note::Warning { code: cause, detail });
        }
        let (count, until) = self.exclusions.0.entry(node).or_default();
        *count = (*count + 1).min(PAUSE_DOUBLINGS_MAX);
        *until = cx.now.plus(doubled(cx.knobs.degraded_after_ms, *count));
        let detail = format!("{node} is {state}: its streams continue with one replica fewer");
        cx.note(Note::Warning { code: cause, detail });
        cx.mark(Mark::DegradedLogLeftOut);
        self.replicas.degraded.insert(node);
        self.recover(cx, cause);
    }

    /// Whether `node` stays out for now. A slow replica is better than two missing ones.
    pub(super) fn is_excluded(&self, now: Time, node: NodeId) -> bool {
        self.plan.as_ref().is_some_and(|plan| plan.absent == [node])
            && self.exclusions.0.get(&node).is_some_and(|(_, until)| now < *until)
    }
}
