//! Batches of seeds on some threads: their failures, their marks, their pace.

use std::collections::BTreeMap;
use std::process::ExitCode;
use std::sync::Mutex;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use clap::Args;
use common::{Mark, Rarity};
use serde::Serialize;
use sim::faults::Fault;
use sim::random::Randomness;
use sim::run::{Options, Outcome, run, run_config};
use sim::swarm::{Config, FaultRates};

use super::{FAILED, Mode, ModeArgs, Output, commit, run_placed, say};

/// Seeds of a batch after which a common mark must have been hit.
const COMMON_SEEDS: u64 = 2_000;
/// The same for an uncommon one.
const UNCOMMON_SEEDS: u64 = 20_000;
/// Seeds of a batch after which every kind of fault must have struck.
const FAULT_SEEDS: u64 = 200;
/// Seeds after which each count of the batch's mode must be positive.
const COUNTED_SEEDS: u64 = 50;
const TABLE_COUNTS: [&str; 20] = [
    "api.commits",
    "api.offsets_held",
    "api.offsets_taken",
    "api.partial_responses",
    "api.refusals",
    "tables.adds",
    "tables.definition_changes",
    "tables.engine_errors",
    "tables.engines_resumed",
    "tables.expired_leases",
    "tables.expired_rows",
    "tables.loads_after_trim",
    "tables.prefix_checkpoints",
    "tables.retried_transactions",
    "tables.served_scans",
    "tables.service_commits",
    "tables.snapshot_batches",
    "tables.snapshot_scans",
    "tables.unknown_outcomes",
    "tables.unseen_streams",
];
/// Some of these are marks.
const ARCHIVE_COUNTS: [&str; 21] = [
    "archive.duties",
    "archive.restored",
    "archive.restored_after_fallback",
    "archive.restored_with_loss",
    "backup.pruned",
    "backup.restored",
    "backup.restored_with_damage",
    "bucket.deleted",
    "bucket.late",
    "bucket.outage",
    "bucket.response_lost",
    "bucket.wrong_bytes",
    "logserver.archive_read",
    "logserver.archive_read_merged",
    "logserver.evicted",
    "logserver.eviction_adopted",
    "logserver.trimmed_in_archive",
    "mistake.clone",
    "mistake.damage",
    "mistake.lagging_copy",
    "mistake.unmounted",
];
const KAFKA_COUNTS: [&str; 12] = [
    "kafka.conditional_losses",
    "kafka.coordinator_kills",
    "kafka.delayed_ends",
    "kafka.extreme_requests",
    "kafka.fetched_after_gap",
    "kafka.gateway_kills",
    "kafka.producer_reconnects",
    "kafka.record_deletions",
    "kafka.state_trims",
    "kafka.topic_recreations",
    "kafka.transaction_commits",
    "kafka.transaction_timeouts",
];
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
}

pub(super) fn run_seeds(args: &RunArgs) -> ExitCode {
    let deadline = args.minutes.map(|minutes| Instant::now() + Duration::from_secs(60 * minutes));
    let options = Options { without_damage: !args.damage, ..Options::default() };
    let how = (Mode::new(args.clients), args.twice, args.output);
    let summary = run_all(args.seeds, &args.with, deadline, args.jobs, &options, how);
    report(&summary, args.output)
}

pub(super) fn soak(args: &SoakArgs) -> ExitCode {
    let since_epoch = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    let from = args.from.unwrap_or(since_epoch.as_secs() << 20);
    if args.output == Output::Text {
        say(&format!("seeds from {from}, {} minutes, commit {}", args.minutes, commit()));
    }
    let deadline = Instant::now() + Duration::from_secs(60 * args.minutes);
    let (options, how) = (Options::default(), (Mode::Native, true, args.output));
    let summary = run_all((from, u64::MAX), &[], Some(deadline), args.jobs, &options, how);
    report(&summary, args.output)
}

fn run_all(
    (from, to): (u64, u64),
    with: &[String],
    deadline: Option<Instant>,
    jobs: u64,
    options: &Options,
    (mode, twice, output): (Mode, bool, Output),
) -> Summary {
    let (next, summary) = (AtomicU64::new(from), Mutex::new(Summary::default()));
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
    summary.close(options);
    if !with.is_empty() || mode != Mode::Native {
        // A selection of seeds is not expected to cover everything.
        summary.marks_unhit.clear();
        summary.faults_unhit.clear();
    }
    if summary.seeds >= COUNTED_SEEDS {
        let counts: &[&str] = match mode {
            Mode::Native | Mode::Liveness => &[],
            Mode::Kafka => &KAFKA_COUNTS,
            Mode::Tables => &TABLE_COUNTS,
            Mode::Archive => &ARCHIVE_COUNTS,
            Mode::OldRebuild => &["configure.old_rebuild"],
            Mode::Operations => &[
                "noticed.register_repaired",
                "operations.copy_started",
                "operations.drained_in_turn",
                "operations.foreign_disk",
                "operations.register_rebuilt",
                "operations.rejoined",
                "operations.settings_mixed",
                "operations.joined_emptied",
                "operations.joined_leader_lost",
                "operations.lost_while_impaired",
            ],
        };
        let is_hit =
            |name: &str| summary.faults.contains_key(name) || summary.marks.contains_key(name);
        summary.marks_unhit.extend(counts.iter().filter(|name| !is_hit(name)));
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
            if let Some(count) = summary.faults.get("beyond_promise") {
                say(&format!("{count} runs ended early with `replication` log servers faulty"));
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
    let is_hit = summary.marks_unhit.is_empty() && summary.faults_unhit.is_empty();
    let is_good = summary.failed == 0 && is_hit;
    if is_good { ExitCode::SUCCESS } else { ExitCode::from(FAILED) }
}

pub(super) fn count_marks(seeds: (u64, u64), jobs: u64) -> BTreeMap<&'static str, u64> {
    run_all(seeds, &[], None, jobs, &Options::default(), (Mode::Native, false, Output::Json)).marks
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
    fn close(&mut self, options: &Options) {
        self.simulated_seconds /= 1_000;
        let due = |rarity| match rarity {
            Rarity::Common => self.seeds >= COMMON_SEEDS,
            Rarity::Uncommon => self.seeds >= UNCOMMON_SEEDS,
            Rarity::Rare => false,
        };
        self.marks_unhit = Mark::ALL
            .iter()
            .filter(|mark| due(mark.rarity()) && !self.marks.contains_key(mark.name()))
            .map(|mark| mark.name())
            .collect();
        let is_due = self.seeds >= FAULT_SEEDS;
        let is_drawn = |kind: &&str| !(options.without_damage && Fault::DAMAGE.contains(kind));
        let kinds = Fault::KINDS.iter().copied().filter(is_drawn);
        self.faults_unhit = kinds
            .filter(|kind| is_due && self.faults.get(kind).is_none_or(|count| *count == 0))
            .collect();
        self.failures.truncate(FAILURES_PRINTED_MAX);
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
