//! Carries out a change of placement (see `common::configuration`), with one epoch for each step.
//!
//! ```text
//! Serving --CatchUp--> new log servers --CaughtUp--> Serving
//! Serving --Rebuild(n)--> an epoch with n absent and prepared; n discards its log, catches up, returns
//! Serving --Switch------> an epoch of the target, whose prepared log servers copy through RV
//! ```
//!
//! A slot is *prepared* if its log gets the streams of both the old and the target placement. A step is only
//! an intention until the logs are locked. It is then checked again, and takes effect with the register write
//! that publishes its epoch (I10). Until the switch is published, the old placement is complete.

use std::collections::BTreeMap;

use common::configuration::{PlacementChange, Sources};
use common::message::{CatchUp, EpochPlan};
use common::{Cx, Endpoint, Epoch, Mark, NodeId, Peer, Role, Time, Version};

use super::lock::any_incarnation;
use super::members::Change;
use super::{Leader, Phase, doubled, list};

/// A step that had no effect is retried after this many times `finding_ms`, doubled each time.
const RETRY_FINDINGS: u64 = 4;

/// The part of a change that one epoch carries out.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Step {
    Rebuild(NodeId),
    Switch,
}

/// The state of the change that is not in the register.
#[derive(Clone, Debug, Default)]
pub(super) struct Rebalance {
    /// New log servers that have caught up in this epoch.
    near: BTreeMap<NodeId, Peer>,
    /// The step that the running recovery should carry out.
    intended: Option<Step>,
    /// The last step, how often it was tried, and when it may be tried again.
    tried: Option<(Step, u32, Time)>,
}

impl Rebalance {
    /// Called when a recovery starts or restarts.
    pub(super) fn forget_epoch(&mut self) {
        (self.near, self.intended) = (BTreeMap::new(), None);
    }

    pub(super) fn note_near(&mut self, life: Peer) {
        self.near.insert(life.node, life);
    }

    fn may_try(&mut self, cx: &Cx<'_>, step: Step) -> bool {
        let earlier = self.tried.filter(|(last, ..)| *last == step);
        let (_, count, not_before) = earlier.unwrap_or((step, 0, Time::ZERO));
        if cx.now < not_before {
            return false;
        }
        let pause = doubled(RETRY_FINDINGS * cx.knobs.finding_ms, count);
        self.tried = Some((step, count.saturating_add(1), cx.now.plus(pause)));
        true
    }
}

impl Leader {
    /// Runs while the epoch serves. Makes new log servers catch up, and begins the next step when it is due.
    pub(super) fn tend_placement(&mut self, cx: &mut Cx<'_>) {
        let (Phase::Serving, Some(change)) = (&self.phase, self.change()) else { return };
        for node in self.being_added(change) {
            let plan = self.plan.clone().expect("an epoch that serves has a plan");
            let catch_up = CatchUp {
                plan: EpochPlan { returning: Vec::new(), ..plan },
                present_in: Epoch::ZERO,
                absent_since: Epoch(1),
                absent_from: Version::ZERO,
            };
            cx.send(any_incarnation(node, Role::LogServer), self.epoch, catch_up);
        }
        let Ok(step) = self.next_step(change, &self.old_log_servers()) else { return };
        if self.rebalance.may_try(cx, step) {
            let near = self.rebalance.near.clone();
            let is_switch = step == Step::Switch;
            self.recover(cx, if is_switch { "placement_changed" } else { "log_server_rebuilds" });
            (self.rebalance.near, self.rebalance.intended) = (near, Some(step));
        }
    }

    /// Turns `plan` into the intended step, if the locked logs still allow it.
    pub(super) fn plan_step(&mut self, cx: &mut Cx<'_>, plan: &mut EpochPlan, whole: &[NodeId]) {
        let (Some(step), Some(change)) = (self.rebalance.intended.take(), self.change()) else {
            return;
        };
        if !plan.returning.is_empty() || self.next_step(change, whole) != Ok(step) {
            return;
        }
        match step {
            Step::Rebuild(node) => {
                cx.mark(Mark::RebuildPlanned);
                plan_rebuild(plan, node);
            }
            Step::Switch => self.plan_switch(plan, change),
        }
    }

    /// Handles a log server's refusal to discard a log that may be needed. Withdraws the rebuild, so that the
    /// log server returns with its existing log.
    pub(super) fn handle_rebuild_refused(&mut self, cx: &mut Cx<'_>, from: Endpoint) {
        let Some(plan) = self.catch_up_plan() else { return };
        let slot = plan.seats.slot_of(from.node);
        if plan.absent.contains(&from.node) && plan.seats.configuration().is_prepared(slot) {
            cx.mark(Mark::RebuildWithdrawn);
            self.changes.push(Change::Unprepare(slot));
            self.recover(cx, "rebuild_withdrawn");
        }
    }

    /// The change in progress.
    pub(super) fn change(&self) -> Option<&PlacementChange> {
        self.state.membership.seats.configuration().change.as_ref()
    }

    /// The nodes of the target that are not log servers yet.
    fn being_added(&self, change: &PlacementChange) -> Vec<NodeId> {
        let placed = self.placed();
        let nodes = change.target.slot_ids().map(|slot| self.node_in(slot));
        nodes.filter(|node| !placed.contains(node)).collect()
    }

    pub(super) fn is_being_added(&self, node: NodeId) -> bool {
        self.change().is_some_and(|change| self.being_added(change).contains(&node))
    }

    /// A description of the change's progress, for `status`.
    pub(super) fn progress(&self, change: &PlacementChange) -> String {
        match self.next_step(change, &self.old_log_servers()) {
            Ok(Step::Rebuild(node)) => format!("{node} is about to rebuild its log"),
            Ok(Step::Switch) => "about to switch".to_owned(),
            Err(wait) => wait,
        }
    }

    /// The next step if `whole` are the complete logs, or else the reason to wait.
    fn next_step(&self, change: &PlacementChange, whole: &[NodeId]) -> Result<Step, String> {
        let current = self.placement().ok_or("waiting for the first epoch")?;
        let (seats, placed) = (&self.state.membership.seats, self.placed());
        let is_prepared = |node: &NodeId| seats.is_prepared(*node);
        let missing = || placed.iter().copied().filter(|node| !whole.contains(node));
        if let Some(node) = missing().find(|node| change.target.contains(seats.slot_of(*node))) {
            let what = if is_prepared(&node) { "rebuild its log" } else { "return" };
            return Err(format!("waiting for {node} to {what}"));
        }
        let gaining = current.slot_ids().filter(|slot| current.gains(*slot, &change.target));
        if let Some(node) = gaining.map(|slot| self.node_in(slot)).find(|node| !is_prepared(node)) {
            let missing_max =
                seats.configuration().rebuild_missing_max(change, current.replication());
            if seats.domain_count(missing().chain([node])) <= missing_max {
                return Ok(Step::Rebuild(node));
            }
            let remedy = match change.allows_single_replica {
                _ if missing_max < change.missing_max(current.replication()) => {
                    "add a standby to replace them, or lower --min-replicas"
                }
                true => "add a standby to replace them",
                false => "add a standby to replace them, or pass --allow-single-replica",
            };
            let absent = list("log servers", missing());
            return Err(format!(
                "{node} cannot rebuild its log while {absent} are absent; {remedy}"
            ));
        }
        let mut copying = self.being_added(change);
        copying.retain(|node| {
            self.rebalance
                .near
                .get(node)
                .is_none_or(|life| self.incarnations.get(node) != Some(life))
        });
        if copying.is_empty() {
            return Ok(Step::Switch);
        }
        Err(format!("waiting for {} to copy their streams", list("nodes", copying.into_iter())))
    }

    /// Switches `plan` to the target placement. All prepared log servers are recruited as *returning*, so
    /// that new ones copy their last versions, and all learn the trims that clients sent only to the old
    /// replicas (I13).
    fn plan_switch(&self, plan: &mut EpochPlan, change: &PlacementChange) {
        let (current, mut configuration) = (plan.placement(), plan.seats.configuration().clone());
        let nodes: Vec<NodeId> = change.target.slot_ids().map(|slot| self.node_in(slot)).collect();
        let servers = nodes.iter().map(|node| self.life(*node, Role::LogServer)).collect();
        configuration.previous = Some(Sources {
            whole: core::mem::replace(&mut plan.log_servers, servers),
            others: core::mem::take(&mut plan.absent),
            replication: plan.replication,
            domains: configuration.domains.clone(),
        });
        plan.returning = change.prepared.iter().map(|(slot, _)| self.node_in(*slot)).collect();
        plan.replication = change.target.replication();
        configuration.complete_change(&current, plan.epoch);
        plan.seats.configure(configuration);
        assert_eq!(plan.placement(), change.target, "I18: the epoch has the prepared placement");
    }
}

fn plan_rebuild(plan: &mut EpochPlan, node: NodeId) {
    plan.log_servers.retain(|server| server.node != node);
    plan.absent.push(node);
    let mut configuration = plan.seats.configuration().clone();
    let change = configuration.change.as_mut().expect("a step belongs to a change");
    change.prepared.push((plan.seats.slot_of(node), plan.epoch));
    plan.seats.configure(configuration);
}
