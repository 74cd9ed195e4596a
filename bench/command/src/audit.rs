//! The cost of `serve --audit`, and the verifier's memory as the log grows.
//!
//! Two nodes, one with audit, take the load of `bench txn` in turns, so that both see the same machine.

use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::rc::Rc;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use clap::Args;
use cli_support::child::ChildNode;
use cli_support::connect::ConnectArgs;
use cli_support::output::Output;
use client::async_client::Client;
use common::{Prng, StreamId, Version};
use serde_json::{Value, json};

use crate::streams::ensure_stream;
use crate::{open_clients, round, txn};

/// The long log has this many times the load of the short one.
const ROUNDS: u64 = 10;
const CONNECTIONS: usize = 4;

/// Options of `bench audit`.
#[derive(Args, Debug)]
pub struct AuditArgs {
    /// Concurrent clients.
    #[arg(long, default_value_t = 256, value_parser = clap::value_parser!(u64).range(1..=4096))]
    clients: u64,
    /// Number of distinct keys.
    #[arg(long, default_value_t = 100_000, value_parser = clap::value_parser!(u64).range(2..))]
    keys: u64,
    /// Length of each node's ten turns. The short log fills the conflict window only from 5000.
    #[arg(long, default_value_t = 5000, value_parser = clap::value_parser!(u64).range(1..=600_000))]
    round_ms: u64,
    /// Parent of the nodes' temporary data directories.
    #[arg(long, value_name = "DIR")]
    scratch: Option<PathBuf>,
}

/// A node and what it has done so far.
struct Side {
    directory: PathBuf,
    node: ChildNode,
    clients: Vec<Client>,
    stream: StreamId,
    commits: Vec<u64>,
    cpu_us: u64,
}

pub(super) async fn run(args: &AuditArgs, output: Output) -> Result<()> {
    let parent = args.scratch.clone().unwrap_or_else(std::env::temp_dir);
    let scratch = tempfile::Builder::new().prefix("millrace-bench-").tempdir_in(parent)?;
    let audit = ["--audit", "--knob", "audit_bytes_max=0"];
    let mut off = Side::start(scratch.path().join("off"), &[]).await?;
    let mut on = Side::start(scratch.path().join("on"), &audit).await?;
    let mut ends = Vec::new();
    for number in 0..ROUNDS {
        let order = if number % 2 == 0 { [&mut off, &mut on] } else { [&mut on, &mut off] };
        for side in order {
            side.take_turn(args, number).await?;
        }
        ends.push(on.clients[0].read_version().await?);
    }
    let (short, long) =
        (verify(&on.directory, ends[0])?, verify(&on.directory, ends[ends.len() - 1])?);
    let mut ratios: Vec<f64> =
        on.commits.iter().zip(&off.commits).map(|(on, off)| ratio(*on, *off)).collect();
    ratios.sort_by(f64::total_cmp);
    let peak = |log: &Value| log["peak_rss_bytes"].as_u64().unwrap_or_default();
    let json = json!({
        "clients": args.clients,
        "off": off.json(args),
        "on": on.json(args),
        "throughput_on_over_off": ratio(on.total(), off.total()),
        "round_ratios": ratios,
        "node_cpu_on_over_off": round(on.cpu_us_per_commit() / off.cpu_us_per_commit(), 3),
        "short_log": short,
        "long_log": long,
        "peak_rss_long_over_short": ratio(peak(&long), peak(&short)),
    });
    output.print(&json, || {
        let log = |name: &str, log: &Value| {
            let (count, seconds) = (&log["transactions"], &log["seconds"]);
            format!(
                "{name}: {count} transactions verified in {seconds} s and {} KiB",
                peak(log) >> 10
            )
        };
        format!(
            "commits/s: {} with audit, {} without, ratio {}\nnode CPU per commit: ratio {}\n{}\n{}",
            json["on"]["commits_per_s"],
            json["off"]["commits_per_s"],
            json["throughput_on_over_off"],
            json["node_cpu_on_over_off"],
            log("short log", &short),
            log("long log", &long)
        )
    })?;
    off.node.stop()?;
    on.node.stop()
}

impl Side {
    async fn start(directory: PathBuf, options: &[&str]) -> Result<Self> {
        let options = options.iter().map(|option| (*option).to_owned()).collect();
        let node = ChildNode::start_with(&directory, options)?;
        let clients = open_clients(&ConnectArgs::local(&directory), CONNECTIONS).await?;
        let stream = ensure_stream(&clients[0], "bench/audit").await?;
        Ok(Self { directory, node, clients, stream, commits: Vec::new(), cpu_us: 0 })
    }

    async fn take_turn(&mut self, args: &AuditArgs, number: u64) -> Result<()> {
        let cpu_before = self.node_cpu_us().await?;
        let (counts, begin) = (Rc::new(txn::Counts::default()), Instant::now());
        let period = (begin, begin + Duration::from_millis(args.round_ms));
        let start = |(caller, client): (u64, &Client)| {
            let prng = Prng::derive(number, "bench.audit", caller);
            let calls =
                txn::call(client.clone(), self.stream, args.keys, prng, period, counts.clone());
            tokio::task::spawn_local(calls)
        };
        let callers: Vec<_> =
            (0..args.clients).zip(self.clients.iter().cycle()).map(start).collect();
        for caller in callers {
            caller.await??;
        }
        self.commits.push(counts.latencies.borrow().count());
        self.cpu_us += self.node_cpu_us().await? - cpu_before;
        Ok(())
    }

    async fn node_cpu_us(&self) -> Result<u64> {
        let status: Value = serde_json::from_str(&self.clients[0].status().await?)?;
        status["process"]["cpu_us"].as_u64().context("the status has no CPU time")
    }

    fn total(&self) -> u64 {
        self.commits.iter().sum()
    }

    fn cpu_us_per_commit(&self) -> f64 {
        ratio(self.cpu_us, self.total())
    }

    fn json(&self, args: &AuditArgs) -> Value {
        json!({
            "commits_per_s": self.total() * 1000 / (ROUNDS * args.round_ms),
            "node_cpu_us_per_commit": self.cpu_us_per_commit(),
        })
    }
}

/// Runs the verifier in a process of its own, which measures its peak memory.
fn verify(directory: &Path, through: Version) -> Result<Value> {
    let begin = Instant::now();
    let ended = Command::new(std::env::current_exe()?)
        .args(["audit", "verify", "--strict", "-o", "json", "--through", &through.to_string()])
        .arg("--dir")
        .arg(directory)
        .env_remove("MILLRACE_CONNECT")
        .env_remove("MILLRACE_TLS_CA")
        .stderr(Stdio::inherit())
        .output()?;
    ensure!(ended.status.success(), "`audit verify` ended with {}", ended.status);
    let report: Value = serde_json::from_slice(&ended.stdout)?;
    Ok(json!({
        "transactions": report["transactions"],
        "window_writes_max": report["window_writes_max"],
        "peak_rss_bytes": report["peak_rss_bytes"],
        "seconds": round(begin.elapsed().as_secs_f64(), 2),
    }))
}

fn ratio(numerator: u64, denominator: u64) -> f64 {
    round(numerator as f64 / denominator.max(1) as f64, 3)
}
