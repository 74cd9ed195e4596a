//! The report of a failing seed.

use core::fmt;

use sim::harness::Cause;
use sim::timeline::{Event, escape_controls};

use crate::FailureKind;
use crate::environment::{HTML, assignments};
use crate::search::Trial;

/// A report lists the last so many faults and events.
const FAULTS_SHOWN_MAX: usize = 10;
const EVENTS_SHOWN_MAX: usize = 8;

/// A failing seed, shrunk to few faults. It prints as a report with the command that replays it.
pub struct Failure(Box<Report>);

struct Report {
    trial: Trial,
    cause: Cause,
    /// The number of faults before shrinking, if it removed any.
    shrunk_from: Option<usize>,
    command: String,
}

impl Failure {
    /// The seed.
    #[must_use]
    pub fn seed(&self) -> u64 {
        self.0.trial.seed
    }

    /// How the run failed.
    #[must_use]
    pub fn kind(&self) -> FailureKind {
        self.0.cause.kind
    }

    /// The text of the error or the panic.
    #[must_use]
    pub fn message(&self) -> &str {
        &self.0.cause.message
    }

    /// The number of random faults that are left after shrinking.
    #[must_use]
    pub fn fault_count(&self) -> usize {
        self.0.trial.outcome.faults.len()
    }

    /// The run's timeline as a self-contained HTML page.
    #[must_use]
    pub fn to_html(&self) -> String {
        let text = format!("{}\n\nreplay: {}", self.headline(), self.0.command);
        self.0.trial.outcome.timeline.to_html(&format!("Seed {}", self.seed()), Some(&text))
    }

    pub(crate) fn new(trial: Trial, shrunk_from: Option<usize>) -> Self {
        let cause = trial.outcome.cause.clone().expect("the run has failed");
        // Faults that never became due need not be named.
        let only = trial.only.as_ref().map(|_| &trial.outcome.faults);
        let command = format!("{} cargo test{}", assignments(trial.seed, only), test_filter());
        Self(Box::new(Report { trial, cause, shrunk_from, command }))
    }

    fn headline(&self) -> String {
        let Cause { kind, process, message } = &self.0.cause;
        let what = match kind {
            FailureKind::Panic => "panic",
            FailureKind::Hang => "hang",
            FailureKind::Nondeterminism => "the test is not deterministic",
            FailureKind::UnusedForce => "unused force",
            FailureKind::EventLimit => "too many events",
            FailureKind::Cluster => "a bug in Millrace, please report it",
            _ => "error",
        };
        let process = process.as_ref().map(|name| format!(" in {name:?}")).unwrap_or_default();
        let location = self.0.trial.panic_location.as_ref();
        let location = location.map(|location| format!(" at {location}")).unwrap_or_default();
        escape_controls(&format!("seed {}: {what}{process}{location}: {message}", self.seed()))
    }

    fn list(&self, f: &mut fmt::Formatter<'_>, events: &[&Event], max: usize) -> fmt::Result {
        let skipped = events.len().saturating_sub(max);
        let timeline = &self.0.trial.outcome.timeline;
        events[skipped..].iter().try_for_each(|event| writeln!(f, "{}", timeline.line(event)))
    }
}

impl fmt::Display for Failure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(f, "{}\n", self.headline())?;
        if self.kind() != FailureKind::Nondeterminism {
            let events = self.0.trial.outcome.timeline.events();
            let faults: Vec<_> = events.iter().copied().filter(|event| event.is_fault()).collect();
            if let Some(before) = self.0.shrunk_from {
                writeln!(f, "shrunk from {before} faults to {}", self.fault_count())?;
            }
            if !faults.is_empty() {
                writeln!(f, "last faults:")?;
                self.list(f, &faults, FAULTS_SHOWN_MAX)?;
            }
            writeln!(f, "last events:")?;
            self.list(f, &events, EVENTS_SHOWN_MAX)?;
        }
        write!(f, "replay: {}\nadd {HTML}=run.html to draw the run", self.0.command)
    }
}

/// The same as `Display`, so that `unwrap` shows the report.
impl fmt::Debug for Failure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

impl core::error::Error for Failure {}

/// The test runner names each thread after its test.
fn test_filter() -> String {
    let is_path = |name: &str| name.chars().all(|c| c.is_alphanumeric() || "_:".contains(c));
    match std::thread::current().name() {
        Some(name) if name != "main" && is_path(name) => format!(" -- --exact {name}"),
        _ => String::new(),
    }
}
