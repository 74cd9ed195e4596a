//! Leaves the register as a leader of 0.2.0 does when it begins to rebuild a log for a change of placement.
//! The leaders of the run must finish or withdraw that rebuild, as they would after an upgrade.

use common::configuration::Reconfiguration;
use common::register::RegisterState;
use common::{NodeId, Prng};

use super::{LOOK_MS, Run};
use crate::disk::Crash;
use crate::oracle::Violation;
use crate::swarm::Config;

/// The longest wait for a change to begin, or for an epoch without the log server.
const WAIT_MS_MAX: u64 = 2_000;
pub(super) const OLD_REBUILD: &str = "configure.old_rebuild";
/// No random change is planned at this rate, so the run's only change is the one with the rebuild.
pub(super) const CONFIGURE_MS: u64 = 1 << 32;

/// Makes some runs fit for a rebuild, which random layouts and faults almost never are.
pub(super) fn sometimes_prepare(config: &mut Config) {
    let layout = &config.layout;
    let is_fit = layout.replication == 2 && layout.log_servers.len() >= 3;
    if is_fit && !config.is_calm && Prng::derive(config.seed, OLD_REBUILD, 0).chance(1, 4) {
        config.rates.spare_what_is_durable();
        config.rates.lose_ms = 0;
        config.rates.configure_ms = CONFIGURE_MS;
    }
}

impl Run {
    /// Gives every log server more streams, so that a rebuilt one serves while the others still copy.
    pub(super) fn request_more_replicas(&mut self) -> Result<(), Violation> {
        let mut wanted = Reconfiguration::default();
        wanted.replication = Some(3);
        self.request(wanted);
        for _ in 0..WAIT_MS_MAX / LOOK_MS {
            if self.world.register_state().membership.seats.configuration().change.is_some() {
                break;
            }
            self.advance(LOOK_MS)?;
        }
        Ok(())
    }

    /// Does nothing unless a change has a receiver, and the other replicas can be relied on.
    pub(super) fn begin_old_rebuild(&mut self) -> Result<(), Violation> {
        let is_harmed =
            self.config.rates.may_rot() || self.has_bad_disks() || self.world.lost().is_some();
        let receiver = first_receiver(&self.world.register_state()).filter(|_| !is_harmed);
        let Some(node) = receiver.filter(|node| self.world.live(*node).is_some()) else {
            return Ok(());
        };
        self.world.crash(node, Crash::Kill);
        for _ in 0..WAIT_MS_MAX / LOOK_MS {
            self.advance(LOOK_MS)?;
            let mut state = self.world.register_state();
            let is_left_out = state.generations.last().is_some_and(|last| last.absent == [node]);
            if is_left_out && first_receiver(&state) == Some(node) {
                self.count(OLD_REBUILD);
                self.nodes.iter().for_each(|node| self.world.crash(*node, Crash::Kill));
                prepare(&mut state, node);
                self.world.register_mut().replace(state.encode());
                break;
            }
        }
        for node in &self.nodes {
            self.world.start_if_down(*node);
        }
        self.calm_since = self.calm_since.map(|since| since.max(self.world.now()));
        Ok(())
    }
}

/// The log server that 0.2.0 would rebuild next.
fn first_receiver(state: &RegisterState) -> Option<NodeId> {
    let (seats, last) = (&state.membership.seats, state.generations.last()?);
    let slot = seats.configuration().receivers(&state.placement()?).next()?;
    let may_rebuild = last.replication > 1 && seats.configuration().min_replicas.is_none();
    state.placed().into_iter().find(|node| may_rebuild && seats.slot_of(*node) == slot)
}

fn prepare(state: &mut RegisterState, node: NodeId) {
    state.epoch = state.epoch.plus(1);
    let seats = &mut state.membership.seats;
    let mut configuration = seats.configuration().clone();
    let change = configuration.change.as_mut().expect("it has a receiver");
    change.prepared.push((seats.slot_of(node), state.epoch));
    change.allows_single_replica |= state.generations.last().is_some_and(|of| of.replication == 2);
    seats.configure(configuration);
}
