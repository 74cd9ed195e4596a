//! `bugs`: tests the oracles. Each injected bug must be found by the oracle that is meant for it.

use std::process::ExitCode;
use std::sync::Mutex;
use std::sync::atomic::{AtomicUsize, Ordering};

use clap::Args;
use common::{GatewayBug, InjectedBug, InjectedBugs, LogBug};
use serde::Serialize;
use sim::oracle::Violation;
use sim::run::Options;

use super::{FAILED, Mode, Output, run_placed, say};

#[derive(Args, Debug)]
pub(super) struct BugsArgs {
    /// Seeds for each bug, at most
    #[arg(long, default_value_t = 2_000)]
    seeds_max: u64,
    /// Go on until each is found so often; the seeds needed are the mean
    #[arg(long, default_value_t = 1, value_parser = clap::value_parser!(u64).range(1..))]
    finds: u64,
    /// Only these, e.g. P04
    #[arg(long)]
    only: Vec<String>,
    /// Threads
    #[arg(long, default_value_t = 2)]
    jobs: u64,
    /// How to print the result
    #[arg(short, long, value_enum, default_value_t = Output::Text)]
    output: Output,
}

#[derive(Serialize, Clone, Debug)]
struct Found {
    id: &'static str,
    text: &'static str,
    expected_oracle: &'static str,
    /// The rule that the seed breaks which the expected oracle found, or any other found.
    found_by: Option<String>,
    /// How many seeds it took until the expected oracle found it; the mean, if it had to more than once.
    seeds_needed: Option<u64>,
    /// What found it before that.
    also_found_by: Vec<String>,
}

/// An injected bug of a role or of the gateway.
#[derive(Clone, Copy)]
struct Bug {
    id: &'static str,
    text: &'static str,
    expected: &'static [&'static str],
    plants: InjectedBugs,
}

/// Wrong verdicts that the audit's verifier must find too, from the log alone.
const AUDITED: [(&str, InjectedBug); 9] = [
    ("V02", InjectedBug::SkipReads),
    ("V03", InjectedBug::IgnoreTooOld),
    ("V04", InjectedBug::ForgetWrites),
    ("V05", InjectedBug::FirstVerdict),
    ("V06", InjectedBug::DecideUnsettled),
    ("V07", InjectedBug::KeepAborted),
    ("V08", InjectedBug::SettleWrongBatch),
    ("V09", InjectedBug::OwnIgnored),
    ("V10", InjectedBug::NewestOwnerAlone),
];

fn all_bugs() -> impl Iterator<Item = Bug> {
    let bug = |id, text, expected, plants| Bug { id, text, expected, plants };
    let roles = InjectedBug::ALL
        .iter()
        .map(move |of| bug(of.id(), of.text(), of.expected(), InjectedBugs::only(*of)));
    let gateway = GatewayBug::ALL
        .iter()
        .map(move |of| bug(of.id(), of.text(), of.expected(), InjectedBugs::only_in_gateway(*of)));
    let log = LogBug::ALL
        .iter()
        .map(move |of| bug(of.id(), of.text(), of.expected(), InjectedBugs::only_in_log(*of)));
    let audited = AUDITED.map(|(id, of)| bug(id, of.text(), &["I19"], InjectedBugs::only(of)));
    roles.chain(gateway).chain(log).chain(audited)
}

/// The switch for the injected bug with this id, or no bugs if there is no id.
pub(super) fn bug_named(id: Option<&str>) -> Result<InjectedBugs, String> {
    let Some(id) = id else { return Ok(InjectedBugs::NONE) };
    let found = all_bugs().find(|bug| bug.id == id);
    let bug = found.ok_or_else(|| format!("no injected bug is called {id}"))?;
    if !cfg!(feature = "plants") {
        return Err("this build has no injected bugs; build with --features plants".to_owned());
    }
    Ok(bug.plants)
}

pub(super) fn find_bugs(args: &BugsArgs) -> Result<ExitCode, String> {
    if !cfg!(feature = "plants") {
        return run_with_bugs();
    }
    args.only.iter().try_for_each(|id| bug_named(Some(id)).map(drop))?;
    let wanted: Vec<Bug> = all_bugs()
        .filter(|bug| args.only.is_empty() || args.only.iter().any(|id| id == bug.id))
        .collect();
    let (next, all) = (AtomicUsize::new(0), Mutex::new(Vec::new()));
    std::thread::scope(|scope| {
        for _ in 0..args.jobs {
            scope.spawn(|| {
                while let Some(bug) = wanted.get(next.fetch_add(1, Ordering::Relaxed)) {
                    let found = find(*bug, args.seeds_max, args.finds);
                    if args.output == Output::Text {
                        say(&line(&found));
                    }
                    all.lock().expect("no thread panics with it").push(found);
                }
            });
        }
    });
    let mut all = all.into_inner().expect("all threads have ended");
    all.sort_by_key(|found| found.id);
    if args.output == Output::Json {
        say(&serde_json::to_string(&all).expect("plain data serializes"));
    }
    let missed = all.iter().filter(|found| found.seeds_needed.is_none()).count();
    if args.output == Output::Text {
        say(&format!("{} of {} found by the expected oracle", all.len() - missed, all.len()));
    }
    Ok(if missed == 0 { ExitCode::SUCCESS } else { ExitCode::from(FAILED) })
}

fn line(found: &Found) -> String {
    let Found { id, text, expected_oracle, found_by, seeds_needed, also_found_by } = found;
    let seeds = seeds_needed.map_or("-".to_owned(), |seeds| seeds.to_string());
    let by = found_by.as_deref().unwrap_or("nothing");
    format!(
        "{id} {seeds:>5} seeds, expected {expected_oracle:8} found by {by:24} {also_found_by:?} {text}"
    )
}

fn find(bug: Bug, seeds_max: u64, finds: u64) -> Found {
    let options = Options { plants: bug.plants, ..Options::default() };
    let mut found = Found {
        id: bug.id,
        text: bug.text,
        expected_oracle: bug.expected[0],
        found_by: None,
        seeds_needed: None,
        also_found_by: Vec::new(),
    };
    let mode = match found.expected_oracle {
        _ if bug.id.starts_with('E') => Mode::Archive,
        _ if bug.id == InjectedBug::PreparedNotPushed.id() => Mode::OldRebuild,
        _ if bug.id == InjectedBug::SeatByNumber.id() => Mode::Operations,
        "I17" | "I26" | "I30" | "I31" | "I32" | "I34" | "I42" | "I43" | "I45" => Mode::Tables,
        oracle if oracle.starts_with("O22") => Mode::Load,
        "I38" | "I39" => Mode::Retention,
        oracle if oracle.starts_with("O20") => Mode::Liveness,
        oracle if ["O21", "I36", "I37"].iter().any(|rule| oracle.starts_with(rule)) => {
            Mode::Operations
        }
        oracle if oracle.starts_with('K') => Mode::Kafka,
        _ => Mode::Native,
    };
    let mut times = 0;
    for seed in 0..seeds_max {
        let Some(failure) = run_placed(mode, seed, &options).failure else { continue };
        let rule = bitten_by(&failure);
        if bug.expected.iter().any(|expected| is_of(&rule, expected)) {
            times += 1;
            found.found_by = Some(rule);
            found.seeds_needed = Some((seed + 1).div_ceil(times));
            if times == finds {
                break;
            }
            continue;
        }
        if !found.also_found_by.contains(&rule) {
            found.also_found_by.push(rule);
        }
    }
    if found.found_by.is_none() {
        found.found_by = found.also_found_by.first().cloned();
    }
    found
}

/// The rule that was broken; for a role's own assertion, the invariant that it cites.
fn bitten_by(failure: &Violation) -> String {
    let cited = failure.detail.split_once(':').map_or("", |(cited, _)| cited);
    let is_cited = cited.strip_prefix('I').is_some_and(|number| number.parse::<u8>().is_ok());
    if failure.rule == "panic" && is_cited {
        return format!("{cited}.asserted");
    }
    failure.rule.to_owned()
}

/// `I1` is the oracle of `I1.chain`, but not of `I12.dense`.
fn is_of(rule: &str, oracle: &str) -> bool {
    rule.strip_prefix(oracle).is_some_and(|rest| rest.is_empty() || rest.starts_with('.'))
}

/// Injected bugs need the feature `plants`, so that no other build has them. If cargo started this process,
/// runs the same command again with that feature.
fn run_with_bugs() -> Result<ExitCode, String> {
    let cargo = std::env::var_os("CARGO").ok_or(
        "this build has no injected bugs: cargo run --profile sim -p sim --features plants -- bugs",
    )?;
    let mut command = std::process::Command::new(cargo);
    command.args(["run", "--quiet", "--profile", "sim", "-p", "sim", "--features", "plants", "--"]);
    command.args(std::env::args_os().skip(1));
    let status = command.status().map_err(|error| format!("cargo: {error}"))?;
    Ok(ExitCode::from(u8::try_from(status.code().unwrap_or(1)).unwrap_or(1)))
}
