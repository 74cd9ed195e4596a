//! Leaves the register as a leader of 0.2.0 does when it begins to rebuild a log for a change of placement.
//! The leaders of the run must finish or withdraw that rebuild, as they would after an upgrade.

use common::configuration::Reconfiguration;
use common::register::RegisterState;
use common::{NodeId, Prng};

use super::{LOOK_MS, Options, Outcome, Run, run_with};
use crate::disk::Crash;
use crate::oracle::Violation;
use crate::random::Randomness;
use crate::swarm::Config;
use crate::timeline::Recorder;

/// The longest wait for a change to begin, or for an epoch without the log server.
const WAIT_MS_MAX: u64 = 2_000;
pub(super) const OLD_REBUILD: &str = "configure.old_rebuild";
/// No random change is planned at this rate, so the run's only change is the one with the rebuild.
const CONFIGURE_MS: u64 = 1 << 32;

/// Runs a seed that ends with a rebuild, which plain runs reach only once in hundreds.
#[doc(hidden)]
#[must_use]
pub fn run_old_rebuild(seed: u64, options: &Options) -> Outcome {
    run_seed(seed, options, None)
}

pub(super) fn run_seed(seed: u64, options: &Options, recorder: Option<Recorder>) -> Outcome {
    let mut seeds = Prng::derive(seed, OLD_REBUILD, 0);
    let mut configs = core::iter::repeat_with(|| Config::draw(Randomness::new(seeds.next())));
    let mut config = configs.find(allows_rebuild).expect("the draws do not end");
    config.seed = seed;
    config.rates.configure_ms = CONFIGURE_MS;
    run_with(config, options, |run| {
        run.recorder = recorder;
        run.through_warm_up()?;
        run.through_chaos()?;
        run.request_more_replicas()?;
        run.begin_old_rebuild()?;
        run.through_end()
    })
}

/// The rebuild discards one of two replicas, so the other must be intact.
fn allows_rebuild(Config { layout, rates, is_calm, .. }: &Config) -> bool {
    let keeps_data = !rates.may_rot() && rates.bad_disk_ms == 0 && rates.lose_ms == 0;
    layout.replication == 2 && layout.log_servers.len() >= 3 && keeps_data && !is_calm
}

impl Run {
    /// Gives every log server more streams, so that a rebuilt one serves while the others still copy.
    fn request_more_replicas(&mut self) -> Result<(), Violation> {
        let mut wanted = Reconfiguration::default();
        wanted.replication = Some(3);
        self.request(wanted);
        for _ in 0..WAIT_MS_MAX / LOOK_MS {
            if self.is_changing() {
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
