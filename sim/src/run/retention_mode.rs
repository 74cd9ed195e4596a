//! The retention mode: the nodes' enforcers under the faults of the tables mode, judged by true time.

use core::time::Duration;
use std::rc::Rc;

use common::{NodeId, Prng};
use retention::Settings;

use super::async_clients::{run_async, tables_phases};
use super::{MS, Options, Outcome, Run};
use crate::clock::Moment;
use crate::faults::Fault;
use crate::oracle::Violation;
use crate::services::{Promises, service_of};

const PAUSES_MAX: u64 = 6;

/// Runs a seed whose clients set policies, move cursors and delete streams.
#[must_use]
pub fn run_retention(seed: u64, options: &Options) -> Outcome {
    run_async(seed, options, retention_phases)
}

pub(super) fn retention_phases(
    run: &mut Run,
    tick: Duration,
    mut rng: Prng,
) -> Result<(), Violation> {
    let age_ms = tick.as_millis() as u64 * rng.between(10, 60);
    let mut settings = Settings::new(tick * rng.between(1, 15) as u32, run.config.knobs.clone());
    settings.described_max = *rng.pick(&[2, settings.described_max]);
    settings.watched_min *= rng.below(2) as usize;
    settings.knobs.abandoned_after_ms = age_ms / 4;
    settings.knobs.abandoned_expiry_ms = age_ms;
    settings.knobs.audit = rng.chance(1, 3).into();
    run.world.spawn_mut().knobs.audit = settings.knobs.audit;
    let promises = Promises { age_ms, ..Promises::default() };
    run.services.settings.set(settings).expect("the run is new");
    run.services.promises.set(Rc::new(promises)).expect("the run is new");
    // A paused enforcer finishes its pass after another has taken over.
    for _ in 0..rng.below(PAUSES_MAX) {
        let NodeId(node) = service_of(*rng.pick(&run.nodes));
        let at = Moment(rng.below(run.config.chaos_ms * MS));
        run.plan.push((at, Fault::Pause { node, ms: rng.between(1, age_ms) }));
    }
    tables_phases(run, tick)
}
