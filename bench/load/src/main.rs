//! One load generator for Millrace, Redis, PostgreSQL, etcd, Apache Kafka and the [floor].
//!
//! Every system gets the same runtime, callers, values and accounting. Each run creates a log or table of
//! its own, and prints its figures as one line of JSON.
#![forbid(unsafe_code)]
#![expect(clippy::print_stdout, reason = "the figures are the program's output")]

mod closed_loop;
#[cfg(feature = "etcd")]
mod etcd;
mod floor;
#[cfg(feature = "kafka")]
mod kafka;
mod millrace;
mod postgres;
mod pull;
mod redis;
mod resp;
mod store;
mod tail;
mod tls;
mod usage;
mod value;

use std::path::PathBuf;

use anyhow::Result;
use clap::{Parser, ValueEnum, value_parser};
use tokio::runtime::Builder;

fn main() -> Result<()> {
    let options = Options::parse();
    let runtime = match options.threads {
        1 => Builder::new_current_thread().enable_all().build(),
        count => Builder::new_multi_thread().worker_threads(count.into()).enable_all().build(),
    }?;
    println!("{}", runtime.block_on(run(&options))?);
    Ok(())
}

async fn run(options: &Options) -> Result<serde_json::Value> {
    match (options.system, options.work) {
        (System::Millrace, Work::Fill) => pull::fill(options).await,
        (System::Millrace, Work::Pull) => pull::pull(options).await,
        (_, Work::Fill | Work::Pull) => anyhow::bail!("fill and pull are only for millrace"),
        (System::Floor, Work::Serve) => floor::server::serve(options).await,
        (_, Work::Serve) => anyhow::bail!("serve is only for floor"),
        (System::Millrace, Work::Tail) => tail::run::<millrace::Millrace>(options).await,
        (System::Floor, Work::Tail) => tail::run::<floor::Floor>(options).await,
        (System::Redis, Work::Tail) => tail::run::<redis::Redis>(options).await,
        (_, Work::Tail) => anyhow::bail!("tail is only for millrace, floor and redis"),
        (System::Floor, _) => closed_loop::run::<floor::Floor>(options).await,
        (System::Millrace, _) => closed_loop::run::<millrace::Millrace>(options).await,
        (System::Redis, _) => closed_loop::run::<redis::Redis>(options).await,
        (System::Postgres, _) => closed_loop::run::<postgres::Postgres>(options).await,
        #[cfg(feature = "etcd")]
        (System::Etcd, _) => closed_loop::run::<etcd::Etcd>(options).await,
        #[cfg(feature = "kafka")]
        (System::Kafka, _) => closed_loop::run::<kafka::Kafka>(options).await,
    }
}

/// Measures one workload on one running system
#[derive(Parser, Debug)]
struct Options {
    system: System,
    work: Work,
    /// Comma-separated `host:port`; for PostgreSQL a URL, with the password in PGPASSWORD
    address: String,
    /// Callers, each with one request in flight
    #[arg(long, default_value_t = 1, value_parser = value_parser!(u32).range(1..))]
    callers: u32,
    /// Connections that the callers share (default: one each)
    #[arg(long, value_parser = value_parser!(u32).range(1..))]
    connections: Option<u32>,
    /// Records per append, or rows per insert
    #[arg(long, default_value_t = 1, value_parser = value_parser!(u32).range(1..))]
    batch: u32,
    /// Keys that transactions choose from
    #[arg(long, default_value_t = 100_000, value_parser = value_parser!(u32).range(2..))]
    keys: u32,
    /// Bytes of values that `fill` writes
    #[arg(long, default_value_t = 1_000_000_000)]
    bytes: u64,
    /// Measured seconds
    #[arg(long, default_value_t = 2.0)]
    seconds: f64,
    /// Unmeasured seconds before those
    #[arg(long, default_value_t = 0.5)]
    warm_up_seconds: f64,
    /// Comma-separated server processes, whose CPU and memory are reported with their children's
    #[arg(long, value_delimiter = ',')]
    pids: Vec<u32>,
    /// Threads of the runtime
    #[arg(long, default_value_t = 1, value_parser = value_parser!(u16).range(1..))]
    threads: u16,
    /// The CA that signed the servers' certificates (PEM); turns TLS on for Redis and PostgreSQL
    #[arg(long, required_if_eq("system", "millrace"))]
    tls_ca: Option<PathBuf>,
    /// For `floor serve`: has floor.pem and floor.key, and gets the log
    #[arg(long)]
    dir: Option<PathBuf>,
    /// Kafka: the topic's replication factor and min.insync.replicas
    #[cfg(feature = "kafka")]
    #[arg(long, default_value_t = 1)]
    replicas: u16,
    /// Kafka: the topic's partitions; each connection writes to one
    #[cfg(feature = "kafka")]
    #[arg(long, default_value_t = 1, value_parser = value_parser!(u16).range(1..))]
    partitions: u16,
}

impl Options {
    fn connections(&self) -> u32 {
        self.connections.unwrap_or(self.callers).min(self.callers)
    }
}

#[derive(ValueEnum, Clone, Copy, Debug)]
enum System {
    Millrace,
    Floor,
    Redis,
    Postgres,
    #[cfg(feature = "etcd")]
    Etcd,
    #[cfg(feature = "kafka")]
    Kafka,
}

#[derive(ValueEnum, Clone, Copy, PartialEq, Eq, Debug)]
enum Work {
    /// Appends --batch records to one log
    Append,
    /// Inserts --batch rows with random keys into one table
    Insert,
    /// Reads two values and overwrites both
    Transact,
    /// Appends 1,000 records a second for a waiting consumer
    Tail,
    /// Floor: runs the server
    Serve,
    /// Millrace: writes the stream that `pull` reads
    Fill,
    /// Millrace: reads that stream from its start
    Pull,
}
