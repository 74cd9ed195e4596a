//! The command line.

mod batch;
mod bugs;
mod ceiling;
mod coverage;
mod explore;
mod minimize;
mod timeline;
mod traffic;

use std::collections::BTreeMap;
use std::io::Write as _;
use std::path::PathBuf;
use std::process::ExitCode;
use std::sync::{Mutex, OnceLock};

use clap::{Parser, Subcommand, ValueEnum};
use common::Mark;
use sim::edits::Edits;
use sim::run::{
    Options, Outcome, run, run_archive, run_kafka, run_liveness, run_load, run_old_rebuild,
    run_operations, run_retention, run_tables,
};

/// The exit code when a seed has failed.
const FAILED: u8 = 10;
/// The exit code when a command cannot run.
const USAGE: u8 = 2;
/// Lines of a trace that a replay prints when it fails, without `--trace`.
const TAIL_LINES: usize = 60;

/// Millrace's simulator: one seed, one run, every fault.
#[derive(Parser, Debug)]
#[command(name = "sim", version)]
pub(crate) struct Command {
    #[command(subcommand)]
    verb: Verb,
}

#[derive(Subcommand, Debug)]
enum Verb {
    /// Run a range of seeds, e.g. `sim run --seeds 0..10000 --minutes 5 -o json`
    Run(batch::RunArgs),
    /// Run fresh seeds until the time is over; the first one is drawn and printed
    Soak(batch::SoakArgs),
    /// Run one seed again and say what happens, e.g. `sim replay 4711 --html`
    Replay {
        /// The seed
        seed: u64,
        /// Print the whole trace
        #[arg(long)]
        trace: bool,
        /// Draw the run as a timeline in one HTML file [default: seed-SEED.html]
        #[arg(long, value_name = "FILE")]
        html: Option<Option<PathBuf>>,
        /// What to leave out, as `shrink` prints it
        #[arg(long)]
        edits: Option<String>,
        /// The injected bug to switch on, e.g. P04
        #[arg(long, alias = "plant")]
        bug: Option<String>,
        /// As in `run`
        #[arg(long, default_value_t = true, action = clap::ArgAction::Set)]
        damage: bool,
        #[command(flatten)]
        clients: ModeArgs,
    },
    /// Find the fewest faults and operations with which a failing seed still fails
    Shrink(minimize::ShrinkArgs),
    /// Switch on each injected bug and run seeds until its oracle finds it
    Bugs(bugs::BugsArgs),
    /// Go all ways that a small configuration can take, and check each state
    Explore(explore::ExploreArgs),
    /// Run a five-node cluster under the load of 20 clients and say how fast that goes
    Bench {
        /// How many seeds
        #[arg(long, default_value_t = 20)]
        seeds: u64,
        /// Time between two operations of a client, ms, on average
        #[arg(long, default_value_t = 100)]
        think_ms: u64,
    },
    /// Count messages and bytes per commit without faults, e.g. `sim traffic --log-servers 3,9,27`
    Traffic(traffic::TrafficArgs),
    /// Measure the commits a second of saturated clusters in virtual time, e.g. `sim ceiling --nodes 3,9`
    Ceiling(ceiling::CeilingArgs),
    /// Print each seed's trace hash, to compare processes and builds
    Hashes {
        /// The seeds, `from..to`, to excluded
        #[arg(long, value_parser = batch::parse_range)]
        seeds: (u64, u64),
    },
    /// List all marks and how often they must be hit; with seeds, how often they are
    Marks {
        /// The seeds, `from..to`, to excluded
        #[arg(long, value_parser = batch::parse_range)]
        seeds: Option<(u64, u64)>,
        /// Threads
        #[arg(long, default_value_t = 2)]
        jobs: u64,
    },
}

#[derive(ValueEnum, Clone, Copy, PartialEq, Eq, Debug)]
enum Output {
    Text,
    Json,
}

/// Which clients a run has.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Mode {
    Native,
    Kafka,
    Tables,
    Liveness,
    Archive,
    OldRebuild,
    Operations,
    Retention,
    Load,
}

#[derive(clap::Args, Clone, Copy, Debug)]
#[group(multiple = false)]
struct ModeArgs {
    /// Run Kafka gateways and clients instead of native clients
    #[arg(long)]
    kafka: bool,
    /// Run applications with tables, feeds and subscriptions instead of native clients
    #[arg(long)]
    tables: bool,
    /// Keep faults in place, and require the healthy nodes to go on committing
    #[arg(long)]
    liveness: bool,
    /// Add an archive in a faulty bucket, two archivers, and small disk budgets
    #[arg(long)]
    archive: bool,
    /// End with the rebuild of a log that a leader of 0.2.0 has begun
    #[arg(long)]
    old_rebuild: bool,
    /// Restart and replace nodes, and stop one whenever the status or readiness allows it
    #[arg(long)]
    operations: bool,
    /// Set policies, move cursors and delete streams, and check what the nodes trim
    #[arg(long)]
    retention: bool,
    /// Mix the largest legal requests with small ones, at a cost in CPU and over slow links
    #[arg(long)]
    load: bool,
}

impl Mode {
    const fn new(args: ModeArgs) -> Self {
        match args {
            ModeArgs { kafka: true, .. } => Self::Kafka,
            ModeArgs { tables: true, .. } => Self::Tables,
            ModeArgs { liveness: true, .. } => Self::Liveness,
            ModeArgs { archive: true, .. } => Self::Archive,
            ModeArgs { old_rebuild: true, .. } => Self::OldRebuild,
            ModeArgs { operations: true, .. } => Self::Operations,
            ModeArgs { retention: true, .. } => Self::Retention,
            ModeArgs { load: true, .. } => Self::Load,
            _ => Self::Native,
        }
    }

    const fn flag(self) -> &'static str {
        match self {
            Self::Native => "",
            Self::Kafka => " --kafka",
            Self::Tables => " --tables",
            Self::Liveness => " --liveness",
            Self::Archive => " --archive",
            Self::OldRebuild => " --old-rebuild",
            Self::Operations => " --operations",
            Self::Retention => " --retention",
            Self::Load => " --load",
        }
    }

    fn run(self, seed: u64, options: &Options) -> Outcome {
        match self {
            Self::Native => run(seed, options),
            Self::Kafka => run_kafka(seed, options),
            Self::Tables => run_tables(seed, options),
            Self::Liveness => run_liveness(seed, options),
            Self::Archive => run_archive(seed, options),
            Self::OldRebuild => run_old_rebuild(seed, options),
            Self::Operations => run_operations(seed, options),
            Self::Retention => run_retention(seed, options),
            Self::Load => run_load(seed, options),
        }
    }
}

impl Command {
    pub(crate) fn carry_out(self) -> ExitCode {
        // The failure itself says what a panic said; the hook's text would only mix threads.
        std::panic::set_hook(Box::new(remember_panic));
        self.run().unwrap_or_else(|error| {
            say(&error);
            ExitCode::from(USAGE)
        })
    }

    fn run(self) -> Result<ExitCode, String> {
        Ok(match self.verb {
            Verb::Run(args) => batch::run_seeds(&args),
            Verb::Soak(args) => batch::soak(&args),
            Verb::Replay { seed, trace, html, edits, bug, damage, clients } => {
                let options = replay_options(edits.as_deref(), bug.as_deref(), damage)?;
                let html =
                    html.map(|path| path.unwrap_or_else(|| format!("seed-{seed}.html").into()));
                replay(Mode::new(clients), seed, trace, html, &options)?
            }
            Verb::Shrink(args) => minimize::shrink_seed(&args)?,
            Verb::Bugs(args) => bugs::find_bugs(&args)?,
            Verb::Explore(args) => explore::explore_scopes(&args)?,
            Verb::Bench { seeds, think_ms } => batch::bench(seeds, think_ms),
            Verb::Ceiling(args) => ceiling::measure_ceilings(&args),
            Verb::Traffic(args) => traffic::count_traffic(&args)?,
            Verb::Hashes { seeds } => batch::print_hashes(seeds),
            Verb::Marks { seeds, jobs } => list_marks(seeds, jobs),
        })
    }
}

fn replay_options(edits: Option<&str>, bug: Option<&str>, damage: bool) -> Result<Options, String> {
    let edits: Edits = match edits {
        Some(text) => serde_json::from_str(text).map_err(|error| format!("edits: {error}"))?,
        None => Edits::default(),
    };
    let plants = bugs::bug_named(bug)?;
    Ok(Options { edits, plants, with_text: true, without_damage: !damage })
}

static LAST_PANIC: Mutex<BTreeMap<String, String>> = Mutex::new(BTreeMap::new());

fn remember_panic(info: &std::panic::PanicHookInfo<'_>) {
    let at = info.location().map(ToString::to_string).unwrap_or_default();
    let thread = format!("{:?}", std::thread::current().id());
    if let Ok(mut last) = LAST_PANIC.lock() {
        last.insert(thread, at);
    }
}

/// Where the last panic of this thread was.
fn panic_place() -> String {
    let thread = format!("{:?}", std::thread::current().id());
    let last = LAST_PANIC.lock().ok();
    last.and_then(|mut last| last.remove(&thread)).unwrap_or_default()
}

/// Runs a seed; says where it panicked if it did.
fn run_placed(mode: Mode, seed: u64, options: &Options) -> Outcome {
    let mut outcome = mode.run(seed, options);
    if let Some(failure) = outcome.failure.as_mut().filter(|failure| failure.rule == "panic") {
        failure.detail = format!("{} at {}", failure.detail, panic_place());
    }
    outcome
}

fn replay(
    mode: Mode,
    seed: u64,
    trace: bool,
    html: Option<PathBuf>,
    options: &Options,
) -> Result<ExitCode, String> {
    let outcome = match html {
        None => mode.run(seed, options),
        Some(path) => timeline::draw(mode, seed, options, &path)
            .map_err(|error| format!("--html: cannot write {path:?}: {error}"))?,
    };
    say(&outcome.config);
    let skip = match (trace, &outcome.failure) {
        (true, _) => 0,
        (false, Some(_)) => outcome.text.len().saturating_sub(TAIL_LINES),
        (false, None) => outcome.text.len(),
    };
    outcome.text.iter().skip(skip).for_each(|line| say(line));
    say(&format!(
        "seed {seed}: {} events, {} ms simulated, {} commits, trace {:032x}",
        outcome.events,
        outcome.simulated_ns / 1_000_000,
        outcome.acknowledged,
        outcome.trace_hash
    ));
    match outcome.failure {
        None => Ok(ExitCode::SUCCESS),
        Some(failure) => {
            say(&format!("FAIL {}: {} {}", failure.rule, failure.detail, panic_place()));
            Ok(ExitCode::from(FAILED))
        }
    }
}

fn list_marks(seeds: Option<(u64, u64)>, jobs: u64) -> ExitCode {
    let counts: BTreeMap<&str, u64> =
        seeds.map(|seeds| batch::count_marks(seeds, jobs)).unwrap_or_default();
    for mark in Mark::ALL {
        let rarity = format!("{:?}", mark.rarity());
        match seeds {
            None => say(&format!("{rarity:10} {}", mark.name())),
            Some(_) => {
                let count = counts.get(mark.name()).copied().unwrap_or(0);
                say(&format!("{count:10} {rarity:10} {}", mark.name()));
            }
        }
    }
    ExitCode::SUCCESS
}

/// The commit of the checkout that this runs in, for reports.
fn commit() -> &'static str {
    static COMMIT: OnceLock<String> = OnceLock::new();
    COMMIT.get_or_init(|| {
        let asked =
            std::process::Command::new("git").args(["rev-parse", "--short", "HEAD"]).output();
        let answer = asked.ok().filter(|answer| answer.status.success());
        let text = answer.and_then(|answer| String::from_utf8(answer.stdout).ok());
        text.map_or_else(|| "unknown".to_owned(), |text| text.trim().to_owned())
    })
}

fn say(line: &str) {
    // A closed pipe is the reader's business.
    let _ = writeln!(std::io::stdout().lock(), "{line}");
}
