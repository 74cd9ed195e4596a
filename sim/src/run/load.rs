//! The load mode: the largest legal requests beside small ones, without a fault.
//!
//! Nodes pay CPU time for each record, range and byte, and some seeds have slow links or a
//! throttled table. The timeouts are the defaults. The limits are [`SCALE`] times lower and the costs as
//! much higher, so that a request at the limit takes as long as on a real node.
//!
//! | rule | |
//! |---|---|
//! | `O22.epochs` | the epoch never changes |
//! | `O22.finish` | every call succeeds within its timeout |
//! | `O22.pause` | on fast links, no append to another stream takes over [`APPEND_MS_MAX`] |
//! | `O22.throttle` | a throttled table takes its large commits no faster than its rate |
//! | `O20.bytes` | a slow link carries at most 1.5 bytes for each byte needed |

use core::time::Duration;
use std::rc::Rc;

use common::{Knobs, NodeId, Prng};

use super::async_clients::WARM_UP_MS;
use super::liveness::scenario;
use super::{LIVENESS_MS, Options, Outcome, Run, run_with};
use crate::costs::Costs;
use crate::oracle::{Violation, violated};
use crate::random::{Randomness, log_uniform};
use crate::tables::{Load, Phase, Workload};
use crate::timeline::Recorder;
use crate::workload::FIRST_CLIENT;

const SCALE: u64 = 48;
const COSTS: Costs =
    Costs { record_ns: 2000 * SCALE, range_ns: 500 * SCALE, byte_ns: SCALE, table_rate: None };
const APPEND_MS_MAX: u128 = 500;

/// Runs a seed of the load mode.
#[doc(hidden)]
#[must_use]
pub fn run_load(seed: u64, options: &Options) -> Outcome {
    run_seed(seed, options, None)
}

pub(super) fn run_seed(seed: u64, options: &Options, recorder: Option<Recorder>) -> Outcome {
    let mut rng = Randomness::new(seed).stream("load", 0);
    let mut config = scenario::config(seed, &mut rng);
    let default = Knobs::default();
    config.knobs = Knobs {
        transaction_bytes_max: default.transaction_bytes_max / SCALE,
        transaction_ranges_max: default.transaction_ranges_max / SCALE,
        batch_bytes_max: default.batch_bytes_max / SCALE,
        segment_bytes: 2 << 20,
        ..config.knobs
    };
    config.writers = 3 + rng.below(2);
    config.consumers = 0;
    run_with(config, options, |run| {
        run.recorder = recorder;
        run.through_load(rng)
    })
}

impl Run {
    fn through_load(&mut self, mut rng: Prng) -> Result<(), Violation> {
        // A commit of rows at the limit then takes 3 to 8 s of its table's rate.
        let table_rate = (rng.below(2) == 0).then(|| log_uniform(&mut rng, 300_000, 800_000));
        self.shared.borrow_mut().costs = Some(Costs { table_rate, ..COSTS });
        let load = Rc::new(Load::default());
        let mut workload =
            Workload::new(self.clients.len(), Duration::from_millis(10), &self.shared.borrow());
        workload.load = Some(load.clone());
        let workload = Rc::new(workload);
        self.shared.borrow_mut().tables = Some(workload.clone());
        self.start_all();
        self.until("tables", WARM_UP_MS, |_| workload.have_all_reached(Phase::Opened))?;

        let has_fast_links = self.limit_links(&mut rng);
        let epoch = self.world.register_state().epoch;
        let has_recovered = |run: &Self| run.world.register_state().epoch != epoch;
        self.until("the callers", 4 * LIVENESS_MS, |run| {
            let has_failed = has_recovered(run) || load.failure.borrow().is_some();
            has_failed || workload.have_all_reached(Phase::Written)
        })?;
        if has_recovered(self) {
            violated!("O22.epochs", "{epoch} has ended without a fault");
        }
        if let Some(failure) = load.failure.take() {
            violated!("O22.finish", "{failure}");
        }
        let longest_ms = load.longest_append.get().as_millis();
        if has_fast_links && longest_ms > APPEND_MS_MAX {
            violated!("O22.pause", "a small append took {longest_ms} ms");
        }
        if let Some((rate, (cost, took))) = table_rate.zip(load.cost_between_row_commits()) {
            self.count("load.throttled");
            if took.as_secs_f64() < cost as f64 / rate as f64 {
                violated!("O22.throttle", "a cost of {cost} took {took:?} at {rate} a second");
            }
        }
        self.struck.extend(workload.counts.take());
        self.judge_bulk_bytes()
    }

    /// Returns whether all stay fast. A request at the limit takes 3 to 7 s on a slow one.
    fn limit_links(&mut self, rng: &mut Prng) -> bool {
        let (name, senders) = match rng.below(3) {
            0 => ("load.slow_client", vec![NodeId(FIRST_CLIENT)]),
            1 => ("load.slow_nodes", self.nodes.clone()),
            _ => ("load.fast_links", Vec::new()),
        };
        self.count(name);
        let bytes_per_second = log_uniform(rng, 135_000, 300_000);
        for from in &senders {
            for to in self.nodes.iter().filter(|to| *to != from) {
                self.world.network_mut().limit(*from, *to, bytes_per_second);
            }
        }
        senders.is_empty()
    }
}
