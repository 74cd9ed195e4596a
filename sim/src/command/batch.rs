//! Batches of seeds on some threads: their failures, their marks, their pace.

use std::collections::BTreeMap;
use std::process::ExitCode;
use std::sync::Mutex;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use clap::Args;
use serde::Serialize;
use sim::random::Randomness;
use sim::run::{BEYOND_PROMISE, Options, Outcome, run, run_config};
use sim::swarm::{Config, FaultRates};

use super::coverage;
use super::{FAILED, Mode, ModeArgs, Output, commit, run_placed, say};

/// Failures that are printed in full, at most.
const FAILURES_PRINTED_MAX: usize = 50;

#[derive(Args, Debug)]
pub(super) struct RunArgs {
    /// The seeds, `from..to`, to excluded
    #[arg(long, value_parser = parse_range)]
    seeds: (u64, u64),
    /// Stop after so many minutes
    #[arg(long)]
    minutes: Option<u64>,
    /// Threads
    #[arg(long, default_value_t = 2)]
    jobs: u64,
    /// Run one seed in twenty twice and compare
    #[arg(long, default_value_t = true, action = clap::ArgAction::Set)]
    twice: bool,
    /// Harm what is durable, too: bit rot, latent errors, misdirected writes
    #[arg(long, default_value_t = true, action = clap::ArgAction::Set)]
    damage: bool,
    /// Skip seeds that have none of these faults, named by their rates, e.g. bad_disk_ms
    #[arg(long, value_delimiter = ',', value_parser = parse_rate)]
    with: Vec<String>,
    /// Fail unless a seed hits all of these marks or faults, and print the seeds that do
    #[arg(long, value_delimiter = ',', value_name = "PROBES")]
    require: Vec<String>,
    #[command(flatten)]
    clients: ModeArgs,
    /// How to print the result
    #[arg(short, long, value_enum, default_value_t = Output::Text)]
    output: Output,
}

#[derive(Args, Debug)]
pub(super) struct SoakArgs {
    /// For how long
    #[arg(long)]
    minutes: u64,
    /// The first seed; drawn from the clock when it is not given
    #[arg(long)]
    from: Option<u64>,
    /// Threads
    #[arg(long, default_value_t = 2)]
    jobs: u64,
    /// How to print the result
    #[arg(short, long, value_enum, default_value_t = Output::Text)]
    output: Output,
}

pub(super) fn parse_range(text: &str) -> Result<(u64, u64), String> {
    let (from, to) = text.split_once("..").ok_or("expected from..to")?;
    let number = |text: &str| text.parse::<u64>().map_err(|error| format!("{text:?}: {error}"));
    Ok((number(from)?, number(to)?))
}

#[derive(Serialize, Debug)]
struct Failure {
    seed: u64,
    rule: String,
    detail: String,
    replay: String,
    commit: &'static str,
    config: serde_json::Value,
}

#[derive(Serialize, Debug, Default)]
struct Summary {
    seeds: u64,
    failed: u64,
    simulated_seconds: u64,
    cpu_seconds: u64,
    events: u64,
    acknowledged: u64,
    marks_unhit: Vec<&'static str>,
    /// Kinds of faults that never struck.
    faults_unhit: Vec<&'static str>,
    marks: BTreeMap<&'static str, u64>,
    /// How often each kind of fault struck, and what noticed damage.
    faults: BTreeMap<&'static str, u64>,
    /// Failing seeds by the rule that they break.
    by_rule: BTreeMap<String, Vec<u64>>,
    failures: Vec<Failure>,
    /// The probes of `--require`, and the seeds that have hit all of them.
    required: Vec<String>,
    required_hit_by: Vec<u64>,
}

/// Which seeds to run, and how.
struct Batch<'a> {
    /// The end is excluded.
    seeds: (u64, u64),
    jobs: u64,
    output: Output,
    mode: Mode,
    options: Options,
    with: &'a [String],
    required: &'a [String],
    deadline: Option<Instant>,
    twice: bool,
}

pub(super) fn run_seeds(args: &RunArgs) -> ExitCode {
    let deadline = args.minutes.map(|minutes| Instant::now() + Duration::from_secs(60 * minutes));
    let options = Options { without_damage: !args.damage, ..Options::default() };
    let batch = Batch {
        mode: Mode::new(args.clients),
        options,
        with: &args.with,
        required: &args.require,
        deadline,
        twice: args.twice,
        ..Batch::native(args.seeds, args.jobs, args.output)
    };
    report(&run_all(&batch), args.output)
}

pub(super) fn soak(args: &SoakArgs) -> ExitCode {
    let since_epoch = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    let from = args.from.unwrap_or(since_epoch.as_secs() << 20);
    if args.output == Output::Text {
        say(&format!("seeds from {from}, {} minutes, commit {}", args.minutes, commit()));
    }
    let deadline = Instant::now() + Duration::from_secs(60 * args.minutes);
    let batch = Batch {
        deadline: Some(deadline),
        twice: true,
        ..Batch::native((from, u64::MAX), args.jobs, args.output)
    };
    report(&run_all(&batch), args.output)
}

fn run_all(batch: &Batch<'_>) -> Summary {
    let Batch {
        seeds: (from, to),
        jobs,
        output,
        mode,
        ref options,
        with,
        required,
        deadline,
        twice,
    } = *batch;
    let next = AtomicU64::new(from);
    let summary = Mutex::new(Summary { required: required.to_vec(), ..Summary::default() });
    let cpu_before = cpu_seconds();
    std::thread::scope(|scope| {
        for _ in 0..jobs {
            scope.spawn(|| {
                loop {
                    let seed = next.fetch_add(1, Ordering::Relaxed);
                    if seed >= to || deadline.is_some_and(|deadline| Instant::now() > deadline) {
                        break;
                    }
                    if !with.is_empty() && !has_any(seed, with) {
                        continue;
                    }
                    let outcome =
                        run_checked(mode, seed, options, twice && seed.is_multiple_of(20));
                    let mut summary = summary.lock().expect("no thread panics with it");
                    summary.add(mode, outcome, output);
                }
            });
        }
    });
    let mut summary = summary.into_inner().expect("all threads have ended");
    summary.cpu_seconds = cpu_seconds() - cpu_before;
    summary.close();
    // A selection of seeds is not expected to cover everything.
    if with.is_empty() && mode == Mode::Native {
        summary.marks_unhit = summary.unhit(coverage::due_marks(summary.seeds));
        summary.faults_unhit = summary.unhit(coverage::due_faults(summary.seeds, options));
    } else {
        summary.marks_unhit =
            summary.unhit(coverage::due_counts(summary.seeds, mode).iter().copied());
    }
    summary
}

fn has_any(seed: u64, names: &[String]) -> bool {
    let rates = serde_json::json!(Config::draw(Randomness::new(seed)).rates);
    names.iter().any(|name| rates[name] != 0)
}

fn parse_rate(name: &str) -> Result<String, String> {
    let rates = serde_json::json!(FaultRates::default());
    rates.get(name).map(|_| name.to_owned()).ok_or_else(|| format!("not one of {rates}"))
}

fn report(summary: &Summary, output: Output) -> ExitCode {
    match output {
        Output::Json => say(&serde_json::to_string(summary).expect("plain data serializes")),
        Output::Text => {
            for (rule, seeds) in &summary.by_rule {
                let some: Vec<u64> = seeds.iter().copied().take(10).collect();
                say(&format!("{:6} x {rule}: {some:?}", seeds.len()));
            }
            if let Some(count) = summary.faults.get(BEYOND_PROMISE) {
                let count_max = coverage::beyond_promise_max(summary.seeds);
                say(&format!(
                    "{count} runs ended early with `replication` log servers faulty; {count_max} may"
                ));
            }
            if !summary.required.is_empty() {
                say(&format!(
                    "seeds that hit {:?}: {:?}",
                    summary.required, summary.required_hit_by
                ));
            }
            say(&format!(
                "{} seeds, {} failed, {} simulated s in {} CPU s, {} commits, {} events, \
                 {} marks unhit {:?}, \
                 faults unhit {:?}",
                summary.seeds,
                summary.failed,
                summary.simulated_seconds,
                summary.cpu_seconds,
                summary.acknowledged,
                summary.events,
                summary.marks_unhit.len(),
                summary.marks_unhit,
                summary.faults_unhit
            ));
        }
    }
    if summary.has_passed() { ExitCode::SUCCESS } else { ExitCode::from(FAILED) }
}

pub(super) fn count_marks(seeds: (u64, u64), jobs: u64) -> BTreeMap<&'static str, u64> {
    run_all(&Batch::native(seeds, jobs, Output::Json)).marks
}

/// The figure to compare with other simulators: five nodes, 20 clients, faults as ever.
pub(super) fn bench(seeds: u64, think_ms: u64) -> ExitCode {
    let (mut simulated_ns, mut events, mut commits, mut failed) = (0, 0, 0, 0);
    let started = Instant::now();
    let cpu_before = cpu_ticks();
    for seed in 0..seeds {
        let outcome = run_config(Config::bench(seed, think_ms), &Options::default());
        simulated_ns += outcome.simulated_ns;
        events += outcome.events;
        commits += outcome.acknowledged;
        failed += u64::from(outcome.failure.is_some());
    }
    let cpu_ticks = (cpu_ticks() - cpu_before).max(1);
    let simulated = simulated_ns / 1_000_000_000;
    let per_cpu_second = |count: u64| count * TICKS_PER_SECOND / cpu_ticks;
    let cpu_ms = cpu_ticks * 1000 / TICKS_PER_SECOND;
    say(&format!(
        "{seeds} seeds of 5 nodes and 20 clients, {failed} failed: \
         {simulated} simulated s in {cpu_ms} CPU ms ({} s wall): \
         {} simulated s/CPU s, {} events/CPU s, {} commits/simulated s, {} events/commit",
        started.elapsed().as_secs(),
        per_cpu_second(simulated),
        per_cpu_second(events),
        commits / simulated.max(1),
        events / commits.max(1)
    ));
    ExitCode::SUCCESS
}

pub(super) fn print_hashes((from, to): (u64, u64)) -> ExitCode {
    for seed in from..to {
        let outcome = run(seed, &Options::default());
        say(&format!("{seed} {:032x} {}", outcome.trace_hash, outcome.events));
    }
    ExitCode::SUCCESS
}

/// Runs a seed, some of them twice: the trace must be the same.
fn run_checked(mode: Mode, seed: u64, options: &Options, twice: bool) -> Outcome {
    let mut outcome = run_placed(mode, seed, options);
    if twice && outcome.failure.is_none() {
        let again = mode.run(seed, &Options { with_text: true, ..options.clone() });
        if again.trace_hash != outcome.trace_hash || again.events != outcome.events {
            let detail = format!(
                "{:032x} after {} events, then {:032x} after {}",
                outcome.trace_hash, outcome.events, again.trace_hash, again.events
            );
            outcome.failure = Some(sim::oracle::Violation { rule: "O18.determinism", detail });
        }
    }
    outcome
}

impl Batch<'_> {
    fn native(seeds: (u64, u64), jobs: u64, output: Output) -> Self {
        Self {
            seeds,
            jobs,
            output,
            mode: Mode::Native,
            options: Options::default(),
            with: &[],
            required: &[],
            deadline: None,
            twice: false,
        }
    }
}

impl Summary {
    fn add(&mut self, mode: Mode, outcome: Outcome, output: Output) {
        self.seeds += 1;
        self.simulated_seconds += outcome.simulated_ns / 1_000_000;
        self.events += outcome.events;
        self.acknowledged += outcome.acknowledged;
        for (mark, count) in &outcome.marks {
            *self.marks.entry(mark.name()).or_default() += count;
        }
        for (kind, count) in &outcome.struck {
            *self.faults.entry(kind).or_default() += count;
        }
        if !self.required.is_empty()
            && self.required.iter().all(|probe| coverage::has_hit(&outcome, probe))
        {
            self.required_hit_by.push(outcome.seed);
        }
        let Some(failure) = outcome.failure else { return };
        self.failed += 1;
        self.by_rule.entry(failure.rule.to_owned()).or_default().push(outcome.seed);
        let flag = mode.flag();
        let replay = format!("cargo run --profile sim -p sim -- replay {}{flag}", outcome.seed);
        if output == Output::Text && self.failures.len() < FAILURES_PRINTED_MAX {
            say(&format!("FAIL seed={} {}: {}", outcome.seed, failure.rule, failure.detail));
            say(&format!("     commit={} {replay}", commit()));
        }
        self.failures.push(Failure {
            seed: outcome.seed,
            rule: failure.rule.to_owned(),
            detail: failure.detail,
            replay,
            commit: commit(),
            config: serde_json::from_str(&outcome.config).unwrap_or_default(),
        });
    }

    /// Turns sums into what is printed.
    fn close(&mut self) {
        self.simulated_seconds /= 1_000;
        self.required_hit_by.sort_unstable();
        self.failures.truncate(FAILURES_PRINTED_MAX);
    }

    fn has_passed(&self) -> bool {
        self.failed == 0
            && self.marks_unhit.is_empty()
            && self.faults_unhit.is_empty()
            && (self.required.is_empty() || !self.required_hit_by.is_empty())
            && self.count(BEYOND_PROMISE) <= coverage::beyond_promise_max(self.seeds)
    }

    fn unhit(&self, due: impl Iterator<Item = &'static str>) -> Vec<&'static str> {
        due.filter(|name| self.count(name) == 0).collect()
    }

    fn count(&self, name: &str) -> u64 {
        self.marks.get(name).or(self.faults.get(name)).copied().unwrap_or(0)
    }
}

/// CPU time of this process so far, by the kernel's account.
fn cpu_seconds() -> u64 {
    cpu_ticks() / TICKS_PER_SECOND
}

const TICKS_PER_SECOND: u64 = 100;

fn cpu_ticks() -> u64 {
    let Ok(stat) = std::fs::read_to_string("/proc/self/stat") else { return 0 };
    let behind_name = stat.rsplit(')').next().unwrap_or_default();
    let fields: Vec<&str> = behind_name.split_whitespace().collect();
    let ticks = |at: usize| fields.get(at).and_then(|text| text.parse::<u64>().ok()).unwrap_or(0);
    ticks(11) + ticks(12)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_batch_fails_if_too_many_runs_are_beyond_the_promise() {
        for (count, has_passed) in [(22, true), (23, false)] {
            let faults = BTreeMap::from([(BEYOND_PROMISE, count)]);
            assert_eq!(
                Summary { seeds: 2_000, faults, ..Summary::default() }.has_passed(),
                has_passed
            );
        }
    }

    #[test]
    fn a_pinned_seed_fails_without_its_probe() {
        for (probe, has_passed) in [("proxy.heartbeat", true), ("kafka.batches", false)] {
            let mut summary = Summary { required: vec![probe.to_owned()], ..Summary::default() };
            summary.add(Mode::Native, run(1, &Options::default()), Output::Json);
            assert_eq!(summary.has_passed(), has_passed, "{probe}");
        }
    }
}
