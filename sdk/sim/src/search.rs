//! Checks one seed: runs it, repeats it to detect nondeterminism, and shrinks a failure.

use std::collections::BTreeSet;

use sim::harness::{Body, Cause, FaultId, Setup, TestOutcome, run_test};
use sim::shrink::ddmin;
use sim::timeline::Timeline;

use crate::watchdog::Watchdog;
use crate::{Failure, FailureKind, panics};

/// Shrinking stops after so many runs or events. Neither depends on the speed of the host.
const SHRINK_RUNS_MAX: u32 = 300;
const SHRINK_EVENTS_MAX: u64 = 3_000_000;

pub(crate) type Selection = BTreeSet<FaultId>;

pub(crate) struct Search<'a> {
    setup: &'a Setup,
    test: Body,
    /// Lets the first run's panic reach the usual hook, for its backtrace.
    is_replay: bool,
    watchdog: Watchdog,
}

/// One run, and what replays it.
pub(crate) struct Trial {
    pub(crate) seed: u64,
    pub(crate) only: Option<Selection>,
    pub(crate) outcome: TestOutcome,
    pub(crate) panic_location: Option<String>,
}

impl<'a> Search<'a> {
    pub(crate) fn new(setup: &'a Setup, test: Body, is_replay: bool) -> Self {
        Self { setup, test, is_replay, watchdog: Watchdog::start() }
    }

    pub(crate) fn check_seed(
        &self,
        seed: u64,
        only: Option<&Selection>,
        is_repeated: bool,
    ) -> Result<TestOutcome, Failure> {
        let mut trial = self.run(seed, only.cloned(), self.is_replay);
        if is_repeated || trial.outcome.cause.is_some() {
            trial = self.repeat(trial)?;
        }
        if trial.outcome.cause.is_none() {
            return Ok(trial.outcome);
        }
        if only.is_some() || trial.outcome.faults.is_empty() {
            return Err(Failure::new(trial, None));
        }
        let before = trial.outcome.faults.len();
        Err(match self.shrink(&trial) {
            Some(shrunk) => Failure::new(self.repeat(shrunk)?, Some(before)),
            None => Failure::new(trial, None),
        })
    }

    fn run(&self, seed: u64, only: Option<Selection>, prints_panics: bool) -> Trial {
        self.watchdog.begin_run(seed);
        let (outcome, location) =
            panics::locate(prints_panics, || run_test(seed, self.setup, &self.test, only.as_ref()));
        let kind = outcome.cause.as_ref().map(|cause| cause.kind);
        let may_have_panicked = matches!(kind, Some(FailureKind::Panic | FailureKind::Cluster));
        Trial { seed, only, outcome, panic_location: location.filter(|_| may_have_panicked) }
    }

    fn repeat(&self, mut first: Trial) -> Result<Trial, Failure> {
        let second = self.run(first.seed, first.only.clone(), false);
        let (one, two) = (&first.outcome, &second.outcome);
        if (one.digest, &one.cause) == (two.digest, &two.cause) {
            return Ok(first);
        }
        let message = format!(
            "two runs of this seed differ.\n{}\nLook for HashMap iteration, real clocks, random \
             numbers that are not from Sim::random, tokio::select! without `biased`, threads, and \
             state that outlives a run.",
            difference(one, two)
        );
        first.outcome.cause =
            Some(Cause { kind: FailureKind::Nondeterminism, process: None, message });
        first.panic_location = None;
        Err(Failure::new(first, None))
    }

    /// The run with the fewest faults that fails in the same way, if any has fewer.
    fn shrink(&self, whole: &Trial) -> Option<Trial> {
        let (mut runs, mut events, mut best) = (0, 0, None);
        ddmin(&Vec::from_iter(whole.outcome.faults.iter().copied()), |left| {
            if runs >= SHRINK_RUNS_MAX || events >= SHRINK_EVENTS_MAX {
                return false;
            }
            let trial = self.run(whole.seed, Some(left.iter().copied().collect()), false);
            (runs, events) = (runs + 1, events + trial.outcome.events);
            let fails = trial.signature() == whole.signature();
            if fails {
                best = Some(trial);
            }
            fails
        });
        best
    }
}

impl Trial {
    /// Messages of panics hold values, which change with the faults. Their locations do not.
    fn signature(&self) -> Option<(FailureKind, &Option<String>, &Option<String>, String)> {
        let Cause { kind, process, message } = self.outcome.cause.as_ref()?;
        let words = match kind {
            FailureKind::Error => message.replace(|c: char| c.is_ascii_digit(), ""),
            FailureKind::Cluster => message.split(':').take(1).collect(),
            _ => String::new(),
        };
        Some((*kind, process, &self.panic_location, words))
    }
}

fn difference(one: &TestOutcome, two: &TestOutcome) -> String {
    let lines = |timeline: &Timeline| -> Vec<String> {
        timeline.events().into_iter().map(|event| timeline.line(event)).collect()
    };
    let [one, two] = [one, two].map(|outcome| {
        let end = outcome.cause.as_ref().map_or("passes", |cause| &cause.message);
        [lines(&outcome.timeline), vec![end.to_owned()]].concat()
    });
    match one.iter().zip(&two).find(|(one, two)| one != two) {
        Some((one, two)) => format!("  first run:  {}\n  second run: {}", one.trim(), two.trim()),
        None => "  Their reads or timers differ. Use Sim::log to find where.".to_owned(),
    }
}
