//! `millrace bench`: closed and open loops against a node in another process.
//!
//! A *client* is one caller that has one request on its way at a time. Callers share connections, as the
//! tasks of a service do. Figures depend on the machine: compare them only within one run.
#![forbid(unsafe_code)]

mod accounts;
mod append;
mod audit;
mod backup;
mod failover;
mod fanout;
mod open_loop;
mod pull;
mod resolver;
mod schedule;
mod soak;
mod streams;
mod table;
mod tail;
mod txn;
mod txn_values;

use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use anyhow::{Context, Result};
use clap::{Args, Subcommand};
use cli_support::child::ChildNode;
use cli_support::connect::{ConnectArgs, block_on};
use cli_support::exit::{Exit, Failure};
use cli_support::output::Output;
use client::async_client::Client;
use futures_util::{StreamExt, TryStreamExt, stream};
use hdrhistogram::Histogram;
use serde_json::{Value, json};
use tempfile::TempDir;
use tokio::task::JoinHandle;

use accounts::{Costs, Observers};
pub use failover::{ClusterSpec, CreateCluster};

/// Idle connections take CPU too, so thousands must open soon.
const CONCURRENT_OPENS: usize = 32;

/// Latencies in microseconds.
#[derive(Debug)]
pub struct Latencies {
    histogram: Histogram<u64>,
}

impl Default for Latencies {
    fn default() -> Self {
        let histogram = Histogram::new(3).expect("3 digits are allowed");
        Self { histogram }
    }
}

impl Latencies {
    /// Counts one.
    pub fn record(&mut self, latency: Duration) {
        let us = u64::try_from(latency.as_micros()).unwrap_or(u64::MAX);
        // A histogram that resizes takes any value.
        let _ = self.histogram.record(us.max(1));
    }

    /// How many were counted.
    #[must_use]
    pub fn count(&self) -> u64 {
        self.histogram.len()
    }

    /// A quantile in microseconds; 0 when nothing was counted.
    #[must_use]
    pub fn quantile_us(&self, quantile: f64) -> u64 {
        self.histogram.value_at_quantile(quantile)
    }

    /// Counts what another one has counted.
    pub fn add(&mut self, other: &Self) {
        // A histogram that resizes takes any value.
        let _ = self.histogram.add(&other.histogram);
    }

    /// As it stands in a result.
    #[must_use]
    pub fn json(&self) -> Value {
        json!({
            "p50_us": self.quantile_us(0.5),
            "p90_us": self.quantile_us(0.9),
            "p99_us": self.quantile_us(0.99),
            "p999_us": self.quantile_us(0.999),
            "max_us": self.histogram.max(),
        })
    }
}

/// What to measure.
#[derive(Subcommand, Debug)]
pub enum BenchVerb {
    /// Throughput and latency of single-record commits.
    #[command(
        after_help = "Example:\n  millrace bench append --clients 1,16,64,256 --size 512 -o json"
    )]
    Append {
        /// The target and the concurrency.
        #[command(flatten)]
        load: LoadArgs,
        /// Value size in bytes.
        #[arg(long, default_value_t = 512)]
        size: usize,
    },
    /// Throughput and latency of multi-record commits.
    #[command(after_help = "Example:\n  millrace bench batch --records 100 --clients 1,16 -o json")]
    Batch {
        /// The target and the concurrency.
        #[command(flatten)]
        load: LoadArgs,
        /// Records per commit.
        #[arg(long, default_value_t = 100, value_parser = clap::value_parser!(u64).range(1..=100_000))]
        records: u64,
        /// Value size in bytes.
        #[arg(long, default_value_t = 512)]
        size: usize,
    },
    /// Commit and delivery latency at a fixed rate (open loop).
    #[command(
        after_help = "Example:\n  millrace bench tail --rate 1000,5000 --duration 10 -o json"
    )]
    Tail(tail::TailArgs),
    /// Throughput and conflict rate of transactions that read and write two keys.
    #[command(
        after_help = "Example:\n  millrace bench txn --clients 64 --connections 1 --read-values"
    )]
    Txn {
        /// The target and the concurrency.
        #[command(flatten)]
        load: LoadArgs,
        /// Number of distinct keys.
        #[arg(long, default_value_t = 100_000, value_parser = clap::value_parser!(u64).range(2..))]
        keys: u64,
        /// Reads both values from a table and writes them back, as an application does. Without it, the reads
        /// are only declared, and 16 bytes are written.
        #[arg(long)]
        read_values: bool,
        /// Value size in bytes, with --read-values.
        #[arg(long, default_value_t = 512, requires = "read_values")]
        #[arg(value_parser = clap::value_parser!(u32).range(8..=1 << 20))]
        size: u32,
    },
    /// Cost of `serve --audit`, and the memory of `audit verify` for a short and a long log.
    #[command(after_help = "Example:\n  millrace bench audit -o json")]
    Audit(audit::AuditArgs),
    /// Throughput of consumers that read from the start.
    #[command(
        visible_alias = "catch-up",
        after_help = "Example:\n  \
        millrace bench pull --bytes 1073741824 --size 512 --cold -o json"
    )]
    Pull(pull::PullArgs),
    /// Speed and memory of a backup and a restore, against a consumer that catches up.
    #[command(after_help = "Example:\n  millrace bench backup --bytes 2147483648 -o json")]
    Backup(backup::BackupArgs),
    /// Time and memory to open a table, as its history grows.
    #[command(after_help = "Example:\n  millrace bench table --keys 1000 --updates 2000000")]
    Table(table::TableArgs),
    /// Latency impact of one lagging consumer.
    #[command(after_help = "Example:\n  millrace bench fanout --duration 10 --rounds 3 -o json")]
    Fanout(fanout::FanoutArgs),
    /// Failover time by role, with a check for lost and duplicated records.
    #[command(after_help = failover::HELP)]
    Failover(failover::FailoverArgs),
    /// Long mixed load with restarts; checks for loss, duplicates and memory growth.
    #[command(after_help = soak::HELP)]
    Soak(soak::SoakArgs),
    /// CPU cost of conflict detection, without a node.
    #[command(after_help = "Example:\n  millrace bench resolver --workload P1 -o json")]
    Resolver(resolver::ResolverArgs),
}

/// Which node to measure.
#[derive(Args, Debug)]
pub struct TargetArgs {
    #[command(flatten)]
    connect: ConnectArgs,
    /// Data directory of the node started without --dir or --connect (default: temporary).
    #[arg(long, value_name = "DIR")]
    scratch: Option<PathBuf>,
    /// Sets a knob on the node that the benchmark starts; see `millrace knobs`.
    #[arg(long = "knob", value_name = "NAME=VALUE")]
    knobs: Vec<String>,
    /// Sets `serve --idle-poll-us` on the node that the benchmark starts.
    #[arg(long, value_name = "MICROSECONDS")]
    idle_poll_us: Option<u64>,
}

/// How hard.
#[derive(Args, Debug)]
pub struct LoadArgs {
    #[command(flatten)]
    target: TargetArgs,
    /// Concurrent clients, comma-separated; one run per value.
    #[arg(long, value_delimiter = ',', default_values_t = [1, 16, 64, 256])]
    #[arg(value_parser = clap::builder::RangedU64ValueParser::<usize>::new().range(1..))]
    clients: Vec<usize>,
    /// Connections shared by the clients; at most one per client.
    #[arg(long, default_value_t = 4)]
    connections: usize,
    /// Connects only to the given addresses, which must include a proxy.
    #[arg(long)]
    no_discovery: bool,
    /// Measured seconds per run.
    #[arg(long, visible_alias = "duration", default_value_t = 5)]
    seconds: u64,
    /// Warm-up seconds per run.
    #[arg(long, default_value_t = 1)]
    warm_up_seconds: u64,
    /// For append and batch: puts rows with so many random keys into a table, with an id for each commit.
    #[arg(long, value_name = "COUNT", value_parser = clap::value_parser!(u64).range(1..))]
    table_keys: Option<u64>,
    /// With --table-keys: the connections take turns among so many tables.
    #[arg(long, value_name = "COUNT", default_value = "1", requires = "table_keys")]
    tables: core::num::NonZeroUsize,
}

impl LoadArgs {
    /// The connections that `clients` share.
    async fn open(&self, connect: &ConnectArgs, clients: usize) -> Result<Vec<Client>> {
        let count = self.connections.clamp(1, clients);
        match self.no_discovery {
            true => open_each(count, || connect.open_named()).await,
            false => open_clients(connect, count).await,
        }
    }
}

/// The node under measurement; one of our own ends with it.
struct Target {
    connect: ConnectArgs,
    child: Option<ChildNode>,
    /// Where the system counts what its disk does.
    device: Option<PathBuf>,
    _temporary: Option<TempDir>,
}

impl Target {
    fn open(args: &TargetArgs) -> Result<Self> {
        let connect = args.connect.clone();
        if !connect.connect.is_empty() || connect.dir.is_some() {
            if !args.knobs.is_empty() || args.idle_poll_us.is_some() {
                let what = "--knob and --idle-poll-us cannot be used with --dir or --connect";
                return Err(Failure::usage(what).into());
            }
            let device = connect.dir.as_deref().and_then(accounts::device_of);
            return Ok(Self { connect, child: None, device, _temporary: None });
        }
        let (directory, temporary) = data_directory(args.scratch.as_deref(), "millrace-bench-")?;
        let knobs = args.knobs.iter().flat_map(|knob| ["--knob".to_owned(), knob.clone()]);
        let poll = args.idle_poll_us.into_iter();
        let poll = poll.flat_map(|us| ["--idle-poll-us".to_owned(), us.to_string()]);
        let child = Some(ChildNode::start_with(&directory, knobs.chain(poll).collect())?);
        let device = accounts::device_of(&directory);
        Ok(Self { connect: ConnectArgs::local(&directory), child, device, _temporary: temporary })
    }

    /// Who tells what a run costs.
    async fn observers(&self) -> Result<Observers> {
        Observers::open(&self.connect, self.device.as_deref()).await
    }

    /// Kills the bench's own node and starts it again: its memory is empty then.
    fn restart(&mut self) -> Result<()> {
        let what = "--cold restarts the node, so it cannot be used with --dir or --connect";
        self.child.as_mut().ok_or_else(|| Failure::usage(what))?.kill_and_restart()
    }

    /// Runs `clients` closed loops to their end. `start` gets each one's index and the measured period.
    async fn measure(
        &self,
        load: &LoadArgs,
        clients: usize,
        start: impl Fn(usize, (Instant, Instant)) -> JoinHandle<Result<()>>,
    ) -> Result<Costs> {
        let observers = self.observers().await?;
        let begin = Instant::now() + Duration::from_secs(load.warm_up_seconds);
        let period = (begin, begin + Duration::from_secs(load.seconds));
        let callers: Vec<_> = (0..clients).map(|caller| start(caller, period)).collect();
        let costs = observers.costs_within(period).await?;
        for caller in callers {
            caller.await.context("a caller")??;
        }
        Ok(costs)
    }

    fn close(self) -> Result<()> {
        self.child.map_or(Ok(()), ChildNode::stop)
    }
}

async fn open_clients(connect: &ConnectArgs, count: usize) -> Result<Vec<Client>> {
    open_each(count, || connect.open()).await
}

async fn open_each<F>(count: usize, open: impl Fn() -> F) -> Result<Vec<Client>>
where
    F: Future<Output = Result<Client>>,
{
    stream::iter(0..count).map(|_| open()).buffered(CONCURRENT_OPENS).try_collect().await
}

async fn close_clients(clients: Vec<Client>) {
    for client in clients {
        client.close().await;
    }
}

/// The `--scratch` directory, or else a temporary one and its guard.
fn data_directory(scratch: Option<&Path>, prefix: &str) -> Result<(PathBuf, Option<TempDir>)> {
    if let Some(directory) = scratch {
        return Ok((directory.to_owned(), None));
    }
    let temporary = TempDir::with_prefix(prefix)?;
    Ok((temporary.path().to_owned(), Some(temporary)))
}

/// Adds the fields of one JSON object to another.
fn extend(json: &mut Value, rest: Value) {
    if let (Value::Object(json), Value::Object(rest)) = (json, rest) {
        json.extend(rest);
    }
}

/// The machine's load in the last minute, by the system; null where it does not tell.
fn load_average() -> Option<f64> {
    std::fs::read_to_string("/proc/loadavg").ok()?.split(' ').next()?.parse().ok()
}

/// A number with so many digits behind the point.
fn round(value: f64, digits: i32) -> f64 {
    let scale = 10_f64.powi(digits);
    (value * scale).round() / scale
}

/// Runs `bench`.
///
/// # Errors
/// When the node can't be reached or a request fails.
pub fn run(verb: &BenchVerb, create_cluster: CreateCluster, output: Output) -> Result<Exit> {
    match verb {
        BenchVerb::Append { load, size } => block_on(append::run(load, 1, *size, output)),
        BenchVerb::Batch { load, records, size } => {
            block_on(append::run(load, *records, *size, output))
        }
        BenchVerb::Tail(args) => block_on(tail::run(args, output)),
        BenchVerb::Txn { load, .. } if load.table_keys.is_some() => {
            Err(Failure::usage("txn takes --keys instead of --table-keys").into())
        }
        BenchVerb::Txn { load, keys, read_values, size } => {
            block_on(txn::run(load, *keys, read_values.then_some(*size as usize), output))
        }
        BenchVerb::Audit(args) => block_on(audit::run(args, output)),
        BenchVerb::Pull(args) => block_on(pull::run(args, output)),
        BenchVerb::Backup(args) => block_on(backup::run(args, output)),
        BenchVerb::Table(args) => block_on(table::run(args, output)),
        BenchVerb::Fanout(args) => block_on(fanout::run(args, output)),
        BenchVerb::Resolver(args) => resolver::run(args, output),
        BenchVerb::Failover(args) => return failover::run(args, create_cluster, output),
        BenchVerb::Soak(args) => return soak::run(args, output),
    }?;
    Ok(Exit::Done)
}
