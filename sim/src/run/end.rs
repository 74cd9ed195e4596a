//! The end of a run: the clients stop, the cluster must become whole, and the history is checked.

use common::NodeId;

use super::{LIVENESS_MS, Run};
use crate::cluster::RunProcess;
use crate::faults;
use crate::oracle::Violation;

impl Run {
    pub(super) fn through_end(&mut self) -> Result<(), Violation> {
        self.work_during_change()?;
        self.world.say(|| "end".to_owned());
        self.shared.borrow_mut().is_stopping = true;
        self.until("open calls", LIVENESS_MS, |run| {
            run.shared.borrow().open_calls.values().all(|open| *open == 0)
        })?;
        // The checks below read the register, which may still have a generation from before the faults.
        self.until("a serving epoch", LIVENESS_MS, Self::is_serving)?;
        self.until_reconfigured()?;
        // Everybody is back and well: the log is whole on as many log servers as it should be, or as there
        // are nodes for.
        self.until("absent log servers", LIVENESS_MS, |run| {
            let last = run.world.register_state().generations.pop();
            let absent = last.map_or_else(Vec::new, |last| last.absent);
            let is_given_up = |node: &NodeId| {
                run.world.lost() == Some(*node) && !faults::can_replace(&run.world, *node)
            };
            absent.iter().all(is_given_up)
        })?;
        self.raise_slow_scrubs();
        if self.has_bad_disks() {
            self.until_disks_are_repaired()?;
        }
        // The scrub reads every log, and corrupt blocks are repaired from intact replicas.
        let repaired = self.until("mends", LIVENESS_MS, |run| run.unrepaired().is_none());
        repaired.map_err(|violation| match self.unrepaired() {
            Some(detail) => Violation { rule: "O7.rotten", detail },
            None => violation,
        })?;
        let acknowledged = self.oracles.acknowledged();
        self.shared.borrow_mut().want = acknowledged;
        self.until("consumers", LIVENESS_MS, |run| run.shared.borrow().consumed() >= acknowledged)?;
        self.until_replicas_agree()?;
        self.verify_audit()?;
        self.oracles.finish()
    }

    /// Whether all roles of the register's last epoch serve it.
    pub(super) fn is_serving(&self) -> bool {
        let Some(last) = self.world.register_state().generations.pop() else { return false };
        let plan_of = |node| match self.world.process(node) {
            Some(RunProcess::Node(process, _)) => {
                process.serving_plan().filter(|plan| plan.epoch == last.epoch)
            }
            _ => None,
        };
        let plan = last.log_servers.first().and_then(|node| plan_of(*node));
        plan.is_some_and(|plan| plan.roles().iter().all(|role| plan_of(role.node).is_some()))
    }

    /// A recovery may leave out a stream's other replicas just as a node that it has recruited is lost. The
    /// cluster must then wait for that node, and continue without a loss once it is back.
    pub(super) fn return_last_replica(&mut self) {
        let Some(lost) = self.world.lost().filter(|_| self.calm_since.is_some()) else { return };
        let mut state = self.world.register_state();
        let Some(last) = state.generations.pop() else { return };
        let missing = last.absent.iter().copied().chain([lost]);
        if last.log_servers.contains(&lost)
            && !last.absent.is_empty()
            && state.membership.seats.domain_count(missing) >= usize::from(last.replication)
        {
            self.count("last_replica_returned");
            self.world.return_lost();
        }
    }
}
