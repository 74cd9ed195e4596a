//! Runs that also record a timeline.

use super::async_clients::{run_async, tables_phases};
use super::{Options, Outcome, Run, Turn, run_with};
use crate::clock::Moment;
use crate::random::Randomness;
use crate::swarm::Config;
use crate::timeline::{Recorder, Timeline};
use crate::world::Happened;

/// Which clients a run has.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub enum Clients {
    /// As in [`run`](super::run).
    Native,
    /// As in [`run_kafka`](super::run_kafka).
    #[cfg(feature = "kafka")]
    Kafka,
    /// As in [`run_tables`](super::run_tables).
    Tables,
    /// As in [`run_liveness`](super::run_liveness).
    Liveness,
    /// As in [`run_archive`](super::run_archive).
    Archive,
    /// As in `sim run --old-rebuild`.
    OldRebuild,
    /// As in `sim run --operations`.
    Operations,
    /// As in `sim run --retention`.
    #[doc(hidden)]
    Retention,
    /// As in `sim run --load`.
    #[doc(hidden)]
    Load,
}

/// Runs a seed and records its timeline.
#[must_use]
pub fn run_recorded(clients: Clients, seed: u64, options: &Options) -> (Outcome, Timeline) {
    let recorder = Recorder::default();
    let outcome = match clients {
        Clients::Native => run_with(Config::draw(Randomness::new(seed)), options, |run| {
            run.recorder = Some(recorder.clone());
            run.through_all_phases()
        }),
        Clients::Liveness => super::liveness::run_seed(seed, options, Some(recorder.clone())),
        Clients::Load => super::load::run_seed(seed, options, Some(recorder.clone())),
        Clients::OldRebuild => super::old_rebuild::run_seed(seed, options, Some(recorder.clone())),
        Clients::Operations => super::operations::run_seed(seed, options, Some(recorder.clone())),
        Clients::Archive => super::archive_mode::run_seed(seed, options, Some(&recorder)),
        #[cfg(feature = "kafka")]
        Clients::Kafka => run_async(seed, options, |run, tick, rng| {
            run.recorder = Some(recorder.clone());
            super::kafka_mode::kafka_phases(run, tick, rng, options)
        }),
        Clients::Retention => run_async(seed, options, |run, tick, rng| {
            run.recorder = Some(recorder.clone());
            super::retention_mode::retention_phases(run, tick, rng)
        }),
        Clients::Tables => run_async(seed, options, |run, tick, _| {
            run.recorder = Some(recorder.clone());
            tables_phases(run, tick)
        }),
    };
    let timeline = recorder.finish(Moment(outcome.simulated_ns));
    (outcome, timeline)
}

impl Run {
    pub(super) fn record(&self, happened: &Happened) {
        if let Some(recorder) = &self.recorder {
            recorder.observe(self.world.now(), happened);
        }
    }

    pub(super) fn record_calm(&self) {
        if let Some(recorder) = &self.recorder {
            recorder.end_faults(self.world.now());
        }
    }

    /// Takes a turn, and records it if it is a fault that had an effect.
    pub(super) fn recorded_turn(&mut self, turn: Turn) {
        let (Turn::Fault(fault), Some(recorder)) = (turn, self.recorder.clone()) else {
            return self.turn(turn);
        };
        let before = self.struck.get(fault.kind()).copied();
        self.turn(turn);
        if self.struck.get(fault.kind()).copied() > before {
            recorder.fault(self.world.now(), fault);
        }
    }
}
