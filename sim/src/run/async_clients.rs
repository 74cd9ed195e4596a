//! Runs with async clients: the seed's cluster and faults, with applications or gateways as its clients.

use core::time::Duration;
use std::rc::Rc;

use common::Prng;

use super::{LIVENESS_MS, MS, Options, Outcome, Run, WARM_UP_MS_MAX, run_with};
use crate::faults::Fault;
use crate::oracle::{Violation, violated};
use crate::random::Randomness;
use crate::swarm::Config;
use crate::tables;
use crate::workload::FIRST_CLIENT;

/// Creating topics or tables takes several times the commits of the native warm-up.
pub(super) const WARM_UP_MS: u64 = 4 * WARM_UP_MS_MAX;
/// The longest pause between two passes of retention.
const PASS_TICKS_MAX: u64 = 20;

/// Runs a seed with applications of `millrace-client`. `Outcome::struck` also counts what they did.
#[must_use]
pub fn run_tables(seed: u64, options: &Options) -> Outcome {
    run_async(seed, options, |run, tick, _| tables_phases(run, tick))
}

pub(super) fn tables_phases(run: &mut Run, tick: Duration) -> Result<(), Violation> {
    let workload = Rc::new(tables::Workload::new(run.clients.len(), tick, &run.shared.borrow()));
    run.shared.borrow_mut().tables = Some(workload.clone());
    let pass_ticks =
        Randomness::new(run.config.seed).stream("retention", 0).between(1, PASS_TICKS_MAX);
    run.enforce_retention(tick * pass_ticks as u32);
    run.start_all();
    run.until("tables", WARM_UP_MS, |_| workload.have_all_reached(tables::Phase::Opened))?;
    run.through_chaos()?;
    workload.is_stopping.set(true);
    for phase in [tables::Phase::Written, tables::Phase::Checked] {
        let ended =
            run.until(&format!("{phase:?}"), LIVENESS_MS, |_| workload.have_all_reached(phase));
        if let (Err(Violation { rule: "O16.liveness", detail }), Some(awaited)) =
            (&ended, &*workload.awaited.borrow())
        {
            violated!("I39.kept", "{awaited}; {:?}; {detail}", run.services.errors.borrow());
        }
        ended?;
    }
    run.struck.extend(workload.counts.take());
    Ok(())
}

/// `phases` gets the workload's unit of time, which is about one commit.
pub(super) fn run_async(
    seed: u64,
    options: &Options,
    phases: impl FnOnce(&mut Run, Duration, Prng) -> Result<(), Violation>,
) -> Outcome {
    let randomness = Randomness::new(seed);
    let (mut config, mut rng) = (Config::draw(randomness), randomness.stream("kafka", 0));
    let network = &config.profile.network;
    let tick_ms = rng.between(10, 30) + 4 * (network.latency_ns + network.pair_extra_ns) / MS;
    (config.writers, config.consumers) = (rng.between(1, 3), 0);
    config.chaos_ms = tick_ms * rng.between(60, 200);
    if !config.is_calm {
        config.rates.client_kill_ms = tick_ms * rng.pick(&[0, 15, 60]);
        config.rates.pause_ms = tick_ms * rng.pick(&[0, 10, 40]);
    }
    run_with(config, options, |run| {
        // A rebalance or a compaction takes many commits, so most runs get fewer faults in the cluster.
        let one_in = *rng.pick(&[1, 4, 16]);
        run.plan.retain(|(_, fault)| match fault {
            Fault::Kill { node, .. } | Fault::Pause { node, .. } | Fault::Isolate { node, .. }
                if *node >= FIRST_CLIENT =>
            {
                true
            }
            _ => rng.chance(1, one_in),
        });
        run.oracles.allow_all_trims();
        phases(run, Duration::from_millis(tick_ms), rng)
    })
}
