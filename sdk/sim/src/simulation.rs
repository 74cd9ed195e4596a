//! The settings of a test, and the loop over its seeds.

use core::ops::Range;
use core::time::Duration;
use std::path::Path;

use sim::harness::{Body, Setup, default_knobs};

use crate::environment::{Environment, HTML};
use crate::search::Search;
use crate::{Failure, Faults, Result, Sim};

/// The first seeds run twice, and then one in so many.
const FIRST_REPEATED: u64 = 3;
const REPEAT_STRIDE: u64 = 10;

/// Runs a test with many seeds.
///
/// | Environment variable | Effect |
/// |---|---|
/// | `MILLRACE_SIM_SEEDS=0..1000` | replaces [`Simulation::seeds`] |
/// | `MILLRACE_SIM_SEED=7` | runs only this seed |
/// | `MILLRACE_SIM_FAULTS=3,messages` | with one seed: only these faults, or `none`; does not shrink |
/// | `MILLRACE_SIM_HTML=run.html` | writes the timeline of the failure, or else of the last seed |
#[derive(Clone, Debug)]
#[must_use]
pub struct Simulation {
    seeds: Range<u64>,
    pub(crate) setup: Setup,
}

/// The totals of a simulation that passed.
#[derive(Clone, Copy, Debug, Default)]
#[non_exhaustive]
pub struct Summary {
    /// The number of seeds.
    pub seeds: u64,
    /// The virtual time of all seeds together.
    pub simulated: Duration,
}

impl Simulation {
    /// Seeds 0 to 99, all faults, and a time limit of ten minutes.
    pub fn new() -> Self {
        let time_limit = Duration::from_secs(600);
        Self {
            seeds: 0..100,
            setup: Setup { faults: Faults::ALL, time_limit, knobs: default_knobs() },
        }
    }

    /// The seeds to run.
    pub const fn seeds(mut self, seeds: Range<u64>) -> Self {
        self.seeds = seeds;
        self
    }

    /// The kinds of random faults.
    pub const fn faults(mut self, faults: Faults) -> Self {
        self.setup.faults = faults;
        self
    }

    /// The virtual time after which a run fails as hung. Random faults end after half of it at the latest.
    pub const fn time_limit(mut self, time_limit: Duration) -> Self {
        self.setup.time_limit = time_limit;
        self
    }

    /// Raises or lowers the size limit of a transaction from 64 KiB. Larger limits make runs slower.
    ///
    /// # Panics
    /// If `bytes` is above the limit of a real cluster's default configuration, 48 MiB.
    pub fn transaction_bytes_max(mut self, bytes: u64) -> Self {
        let max = common::Knobs::default().transaction_bytes_max;
        assert!(bytes <= max, "transaction_bytes_max ({bytes}) must be at most {max}");
        let (knobs, small) = (&mut self.setup.knobs, default_knobs());
        knobs.transaction_bytes_max = bytes;
        knobs.segment_bytes = small.segment_bytes + (2 * bytes).next_multiple_of(4096);
        knobs.unflushed_bytes_max = small.unflushed_bytes_max + 2 * bytes;
        self
    }

    /// Runs `test` once for each seed. The test itself never crashes.
    ///
    /// # Panics
    /// With the report of the first [`Failure`], and as [`Simulation::check`] does.
    #[track_caller]
    pub fn run(&self, test: impl AsyncFn(Sim) -> Result + 'static) -> Summary {
        match self.check(test) {
            Ok(summary) => summary,
            Err(failure) => panic!("{failure}"),
        }
    }

    /// Like [`Simulation::run`], but returns the failure.
    ///
    /// # Panics
    /// If there are no seeds, or an environment variable is invalid.
    #[track_caller]
    pub fn check(&self, test: impl AsyncFn(Sim) -> Result + 'static) -> Result<Summary, Failure> {
        let environment = match Environment::read() {
            Ok(environment) => environment,
            Err(message) => panic!("{message}"),
        };
        let seeds = environment.seeds(&self.seeds);
        assert!(!seeds.is_empty(), "seeds ({:?}) must include at least one seed", self.seeds);
        let search = Search::new(&self.setup, Body::new(test), environment.seed.is_some());
        let (html, mut summary) = (environment.html.as_deref(), Summary::default());
        for seed in seeds.clone() {
            let is_repeated =
                summary.seeds < FIRST_REPEATED || summary.seeds.is_multiple_of(REPEAT_STRIDE);
            let passed = search
                .check_seed(seed, environment.faults.as_ref(), is_repeated)
                .inspect_err(|failure| write_html(html, || failure.to_html()))?;
            if seed == *seeds.end() {
                write_html(html, || passed.timeline.to_html(&format!("Seed {seed}"), None));
            }
            summary.seeds += 1;
            summary.simulated += passed.simulated;
        }
        Ok(summary)
    }
}

impl Default for Simulation {
    fn default() -> Self {
        Self::new()
    }
}

/// An unwritable file must not hide the result of the test.
#[expect(clippy::print_stderr, reason = "the test runner shows it")]
fn write_html(path: Option<&Path>, page: impl FnOnce() -> String) {
    let Some(path) = path else { return };
    match std::fs::write(path, page()) {
        Ok(()) => eprintln!("timeline: {:?}", path.canonicalize().as_deref().unwrap_or(path)),
        Err(error) => crate::watchdog::warn(&format!("{HTML}: cannot write {path:?}: {error}")),
    }
}
