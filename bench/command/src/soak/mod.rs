//! Mixed load for long, on a node that is killed and stopped and starts again: nothing lost, memory flat.
//!
//! ```text
//!  writers --appends, conflicting transactions--> node (child process) --> tail consumers, one that
//!     |  told what is acknowledged                 ^       |               comes from time to time
//!     |                        SIGKILL, SIGTERM ---'       '<-- trims behind the slowest ---'  |
//!     '--------------------------- at the end: compared with what was delivered <--------------'
//! ```
//!
//! The bench's own memory does not grow with the length of the run but by a sample of the node's memory
//! every two seconds: consumers check records as they come and keep one number for each writer and stream.

mod check;
mod follow;
mod load;
mod memory;
mod node;
mod report;

use std::cell::{Cell, RefCell};
use std::path::{Path, PathBuf};
use std::rc::Rc;
use std::time::{Duration, Instant};

use anyhow::{Context, Result};
use clap::Args;
use cli_support::connect::{ConnectArgs, block_on};
use cli_support::exit::{Exit, Failure};
use cli_support::output::{Output, complain, progress};
use client::Transaction;
use client::async_client::Client;
use common::{StreamId, Version};
use tokio::task::{JoinHandle, spawn_local};

use self::check::END;
use self::follow::Follower;
use self::load::{Ledger, REST, Writer};
use self::node::Soaked;
use super::schedule::stamped;
use super::streams::ensure_streams;
use super::{data_directory, open_clients};

pub(super) const HELP: &str = "Examples:\n  \
    millrace bench soak -o json\n  \
    millrace bench soak --duration 180 --restart-every 40 --scratch DIR -o json\n\n\
    Starts a local node. Exits with 1 if a record is lost, duplicated or out of order,\n\
    or a client sees an error.";

/// Streams that one tail consumer follows.
const STREAMS_OF_CONSUMER: usize = 4;
/// Connections that the writers share.
const WRITER_CONNECTIONS: usize = 4;
/// How long the last commit, and consumers for what is left at the end, may take.
const PATIENCE: Duration = Duration::from_secs(120);
/// The node remembers idempotency ids for so long by default: until then its memory grows.
const SETTLE_SECONDS_MAX: u64 = 600;

/// How long, how hard, and how often the node starts again.
#[derive(Args, Debug)]
pub struct SoakArgs {
    /// Run time in seconds.
    #[arg(long, visible_alias = "duration", default_value_t = 1800,
        value_parser = clap::value_parser!(u64).range(1..=2_592_000))]
    seconds: u64,
    /// Seconds between restarts, which alternate between SIGKILL and SIGTERM.
    #[arg(long, value_name = "SECONDS", default_value_t = 120,
        value_parser = clap::value_parser!(u64).range(1..))]
    restart_every: u64,
    /// Maximum total commits per second.
    #[arg(long, default_value_t = 2000, value_parser = clap::value_parser!(u64).range(1..=1_000_000))]
    rate: u64,
    /// Concurrent writers; every fourth runs conflicting transactions.
    #[arg(long, default_value_t = 16, value_parser = clap::value_parser!(u64).range(1..=4096))]
    writers: u64,
    /// Number of streams.
    #[arg(long, default_value_t = 16, value_parser = clap::value_parser!(u64).range(1..=1000))]
    streams: u64,
    /// Value size in bytes; at least 16.
    #[arg(long, default_value_t = 1024)]
    size: usize,
    /// Seconds between runs of the catch-up consumer.
    #[arg(long, value_name = "SECONDS", default_value_t = 60,
        value_parser = clap::value_parser!(u64).range(1..))]
    catch_up_every: u64,
    /// Seconds before memory is compared (default: a third of the run, at most 600).
    #[arg(long, value_name = "SECONDS")]
    settle_seconds: Option<u64>,
    /// Sets a knob on the node that the benchmark starts; see `millrace knobs`.
    #[arg(long = "knob", value_name = "NAME=VALUE")]
    knobs: Vec<String>,
    /// New or empty data directory (default: temporary, removed on exit).
    #[arg(long, value_name = "DIR")]
    scratch: Option<PathBuf>,
    /// Reports each restart on stderr.
    #[arg(long)]
    verbose: bool,
}

impl SoakArgs {
    fn settled(&self) -> Duration {
        let settled = self.settle_seconds.unwrap_or((self.seconds / 3).min(SETTLE_SECONDS_MAX));
        Duration::from_secs(settled)
    }
}

/// Runs `bench soak`.
///
/// # Errors
/// When the node does not start, or start again.
pub(super) fn run(args: &SoakArgs, output: Output) -> Result<Exit> {
    let (directory, _temporary) = data_directory(args.scratch.as_deref(), "millrace-soak-")?;
    common::durable::create_dir_all(&directory)?;
    if std::fs::read_dir(&directory)?.next().is_some() {
        return Err(Failure::usage("the --scratch directory must be empty").into());
    }
    block_on(async {
        let mut node = Soaked::start(&directory, &args.knobs)?;
        let soaked = soak(args, &directory, &mut node).await?;
        let watch = Rc::clone(&node.watch);
        node.stop()?;
        let json = report::json(args, &soaked, &watch.borrow());
        output.print(&json, || report::text(&json))?;
        Ok(if report::is_sound(&json) { Exit::Done } else { Exit::No })
    })
}

/// What the run has shown, but for the node's process.
struct Run {
    ledger: Rc<RefCell<Ledger>>,
    tails: Vec<Rc<Follower>>,
    catching_up: Rc<Follower>,
    trims: u64,
    took: Duration,
}

async fn soak(args: &SoakArgs, directory: &Path, node: &mut Soaked) -> Result<Run> {
    let connect = ConnectArgs::local(directory);
    let client = connect.open().await?;
    let names: Vec<_> = (0..args.streams).map(|number| format!("bench/soak/{number}")).collect();
    let streams: Rc<[StreamId]> = ensure_streams(&client, &names).await?.into();
    let ledger = Rc::new(RefCell::new(Ledger::default()));
    let end = Rc::new(Cell::new(None));
    let is_over = Rc::new(Cell::new(false));

    let mut tails = Vec::new();
    for (number, own) in streams.chunks(STREAMS_OF_CONSUMER).enumerate() {
        let client = connect.open().await?;
        tails.push(follower(format!("consumer {number}"), client, own, &ledger, &end));
    }
    let name = "catching up".to_owned();
    let catching_up = follower(name, connect.open().await?, &streams, &ledger, &end);
    let mut consumers: Vec<_> =
        tails.iter().map(|tail| spawn_local(Rc::clone(tail).follow())).collect();
    let every = Duration::from_secs(args.catch_up_every);
    consumers.push(spawn_local(Rc::clone(&catching_up).catch_up(every)));

    let trims = Rc::new(Cell::new(0));
    let all = tails.iter().chain([&catching_up]).cloned().collect();
    let counted = (Rc::clone(&ledger), Rc::clone(&trims));
    let trimming = spawn_local(follow::trim(connect.open().await?, all, counted));
    let watch = Rc::clone(&node.watch);
    let sampling = spawn_local(node::sample(directory.to_owned(), Rc::clone(&node.life), watch));

    let began = Instant::now();
    let writers = writers(args, &connect, &streams, (&ledger, &is_over)).await?;
    restarts(args, node, began).await?;
    is_over.set(true);
    for writer in writers {
        writer.await.context("a writer")?;
    }
    trimming.abort();
    end.set(Some(mark_end(&client, &streams).await?));
    for consumer in consumers {
        // What did not come in time is lost, as far as anybody can tell.
        let late = tokio::time::timeout(PATIENCE, consumer).await;
        if late.is_err() {
            ledger.borrow_mut().error("a consumer", &"timed out before the end of the log");
        }
    }
    sampling.abort();
    Ok(Run { ledger, tails, catching_up, trims: trims.get(), took: began.elapsed() })
}

fn follower(
    name: String,
    client: Client,
    streams: &[StreamId],
    ledger: &Rc<RefCell<Ledger>>,
    end: &Rc<Cell<Option<Version>>>,
) -> Rc<Follower> {
    Rc::new(Follower {
        name,
        client,
        streams: streams.to_vec(),
        checker: RefCell::default(),
        position: Cell::new(Version::ZERO),
        ledger: Rc::clone(ledger),
        end: Rc::clone(end),
        visits: Cell::new(0),
        has_end: Cell::new(false),
    })
}

async fn writers(
    args: &SoakArgs,
    connect: &ConnectArgs,
    streams: &Rc<[StreamId]>,
    (ledger, is_over): (&Rc<RefCell<Ledger>>, &Rc<Cell<bool>>),
) -> Result<Vec<JoinHandle<()>>> {
    let clients = open_clients(connect, WRITER_CONNECTIONS).await?;
    let interval = Duration::from_secs_f64(args.writers as f64 / args.rate as f64);
    let writers = (0..args.writers).zip(clients.iter().cycle()).map(|(number, client)| {
        let writer = Writer {
            number,
            client: client.clone(),
            streams: Rc::clone(streams),
            size: args.size,
            interval,
            ledger: Rc::clone(ledger),
            is_over: Rc::clone(is_over),
            next: Default::default(),
            ids: 0,
        };
        spawn_local(writer.run())
    });
    Ok(writers.collect())
}

/// Restarts the node until the time is over.
async fn restarts(args: &SoakArgs, node: &mut Soaked, began: Instant) -> Result<()> {
    let end = began + Duration::from_secs(args.seconds);
    let bar = progress("restarts", args.seconds / args.restart_every);
    for number in 1_u32.. {
        let at = began + Duration::from_secs(args.restart_every) * number;
        tokio::time::sleep_until(at.min(end).into()).await;
        if at >= end {
            break;
        }
        node.restart().await?;
        bar.inc(1);
        if args.verbose {
            let watch = node.watch.borrow();
            let took = watch.took.last().copied().unwrap_or_default();
            complain(&format!(
                "{:.0?}: killed {}, stopped {}, serves again after {took:.3?}",
                began.elapsed(),
                watch.killed,
                watch.stopped
            ));
        }
    }
    bar.finish_and_clear();
    Ok(())
}

/// A record in each stream that ends the run: whoever waits at the tail wakes up.
async fn mark_end(client: &Client, streams: &[StreamId]) -> Result<Version> {
    let began = Instant::now();
    loop {
        let mut transaction = Transaction::new();
        for stream in streams {
            transaction.append(*stream, stamped(END, 0, 0));
        }
        match client.commit(transaction).await {
            Ok(committed) => return Ok(committed.position.version),
            Err(error) if began.elapsed() > PATIENCE => return Err(error.into()),
            Err(_) => tokio::time::sleep(REST).await,
        }
    }
}
