//! Many streams, many consumers, and one of them far behind: whether those at the tail feel it.
//!
//! ```text
//!  open loop --one record a commit--> s0 s1 s2 .. --> consumer 0: s0, s200 ..   each with a connection
//!   at a rate                                    '--> consumer 1: s1, s201 ..   of its own, at the tail
//!
//!  backlog: written first, to consumer 0's streams; then phases by turns
//!    without |----|      |----|      |----|
//!    with         |----|      |----|      |----|   one more consumer reads the backlog, over and over
//! ```
//!
//! The lagging consumer reads as fast as it can, on a thread of the lowest priority and a connection of its
//! own: it takes the node's time and the disk's, not this process'. Ratios are of two phases that follow one
//! another.

mod backlog;
mod lagging;
mod phase;
mod report;

use std::cell::RefCell;
use std::rc::Rc;
use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use cli_support::exit::Failure;
use cli_support::output::Output;
use client::async_client::{Client, Pull};
use common::{Knobs, StreamId};

use self::lagging::{Backlog, Lagging};
use self::phase::Phase;
use self::report::{Round, SetUp};
use super::open_loop::Board;
use super::schedule::STAMP_BYTES;
use super::streams::ensure_streams;
use super::{Target, TargetArgs, close_clients, open_clients, pull};

/// How long the consumers may take to be at the tail, and for the last records of a phase.
const PATIENCE: Duration = Duration::from_secs(60);

/// How many, how fast, and how far behind.
#[derive(clap::Args, Debug)]
pub struct FanoutArgs {
    #[command(flatten)]
    target: TargetArgs,
    /// Number of streams, written round-robin.
    #[arg(long, default_value_t = 10_000, value_parser = clap::value_parser!(u64).range(1..=1_000_000))]
    streams: u64,
    /// Tailing consumers, each with its own connection and an equal part of the streams.
    #[arg(long, default_value_t = 200, value_parser = clap::value_parser!(u64).range(1..=10_000))]
    consumers: u64,
    /// Single-record commits per second.
    #[arg(long, default_value_t = 1000, value_parser = clap::value_parser!(u64).range(1..=1_000_000))]
    rate: u64,
    /// Value size in bytes; at least 16.
    #[arg(long, default_value_t = 512)]
    size: usize,
    /// Lag of the extra consumer, in seconds of this load.
    #[arg(long, default_value_t = 3600, value_parser = clap::value_parser!(u64).range(1..=86_400))]
    behind_seconds: u64,
    /// Sets the lag in contiguous bytes of the consumer's own streams instead.
    #[arg(long, value_name = "BYTES", conflicts_with = "behind_seconds")]
    backlog_bytes: Option<u64>,
    /// Bytes written to another stream to evict the backlog from the cache.
    #[arg(long, value_name = "BYTES", default_value_t = default_cover_bytes())]
    cover_bytes: u64,
    /// Measured seconds per phase.
    #[arg(long, visible_alias = "duration", default_value_t = 10,
        value_parser = clap::value_parser!(u64).range(1..=86_400))]
    seconds: u64,
    /// Warm-up seconds per phase.
    #[arg(long, default_value_t = 1, value_parser = clap::value_parser!(u64).range(0..=3600))]
    warm_up_seconds: u64,
    /// Number of rounds, each one phase without and one with the lagging consumer.
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u64).range(1..=1000))]
    rounds: u64,
}

/// More than what log servers keep in memory for consumers of the tail.
fn default_cover_bytes() -> u64 {
    Knobs::default().tail_bytes_max / 4 * 5
}

/// Runs `bench fanout`.
///
/// # Errors
/// When the node can't be reached, does not keep up, or a request fails.
pub(super) async fn run(args: &FanoutArgs, output: Output) -> Result<()> {
    check(args)?;
    let target = Target::open(&args.target)?;
    let writer = target.connect.open().await?;
    let began = Instant::now();
    let names: Vec<_> = (0..args.streams).map(|number| format!("bench/fanout/{number}")).collect();
    let streams = ensure_streams(&writer, &names).await?;
    let create_s = began.elapsed().as_secs_f64();
    let shares = shares(&streams, args.consumers);

    let began = Instant::now();
    let backlog = backlog::write(&writer, args, &streams, &shares[0]).await?;
    let write_s = began.elapsed().as_secs_f64();

    let began = Instant::now();
    let board = Rc::new(RefCell::new(Board::default()));
    let handles = open_clients(&target.connect, shares.len()).await?;
    let pulls = pulls(&handles, &shares).await?;
    let consumers = pulls.into_iter().map(|pull| phase::consume(pull, Rc::clone(&board)));
    let consumers: Vec<_> = consumers.map(tokio::task::spawn_local).collect();
    let set_up = SetUp { create_s, write_s, connect_s: began.elapsed().as_secs_f64() };

    let rounds = measure(args, (&target, &writer), (&streams, &board), &backlog).await?;
    consumers.iter().for_each(tokio::task::JoinHandle::abort);
    let json = report::json(args, &set_up, &rounds);
    output.print(&json, || report::text(&json))?;
    close_clients(handles).await;
    writer.close().await;
    target.close()
}

/// Refuses what can't be measured.
fn check(args: &FanoutArgs) -> Result<()> {
    let (each, max) = (args.streams.div_ceil(args.consumers), Knobs::default().pull_streams_max);
    let refuse = |what: String| Err(Failure::usage(what).into());
    if args.consumers > args.streams {
        return refuse(format!(
            "--consumers ({}) must be at most --streams ({})",
            args.consumers, args.streams
        ));
    }
    if each > max {
        return refuse(format!(
            "each consumer would pull {each} streams; pull_streams_max is {max}"
        ));
    }
    let record_bytes = args.size.max(STAMP_BYTES) as u64;
    if let Some(bytes) = args.backlog_bytes.filter(|bytes| *bytes < record_bytes) {
        return refuse(format!("the backlog ({bytes} bytes) is too small to measure"));
    }
    Ok(())
}

/// Each consumer's streams: those that follow one another go to different consumers.
fn shares(streams: &[StreamId], consumers: u64) -> Vec<Vec<StreamId>> {
    let consumers = usize::try_from(consumers).expect("its range is limited");
    let share = |first: usize| streams.iter().copied().skip(first).step_by(consumers).collect();
    (0..consumers).map(share).collect()
}

/// A pull at the tail for each share.
async fn pulls(handles: &[Client], shares: &[Vec<StreamId>]) -> Result<Vec<Pull>> {
    let mut pulls = Vec::new();
    for (handle, share) in handles.iter().zip(shares) {
        let now = handle.read_version().await?;
        pulls.push(handle.pull(share.iter().copied(), now).await?);
    }
    Ok(pulls)
}

async fn measure(
    args: &FanoutArgs,
    (target, writer): (&Target, &Client),
    (streams, board): (&[StreamId], &Rc<RefCell<Board>>),
    backlog: &Backlog,
) -> Result<Vec<Round>> {
    let observers = target.observers().await?;
    let run_phase = async |number: u64, lagging: Option<Lagging>| {
        let phase = Phase { args, number, streams, writer, observers: &observers };
        let measured = phase.run(board, lagging.as_ref()).await;
        let stopped = lagging.map_or(Ok(()), Lagging::stop);
        measured.and_then(|measured| stopped.map(|()| measured))
    };
    let mut rounds = Vec::new();
    for round in 0..args.rounds {
        let without = run_phase(2 * round + 1, None).await?;
        let lagging = Lagging::start(target.connect.clone(), backlog.clone())?;
        let with = run_phase(2 * round + 2, Some(lagging)).await?;
        rounds.push(Round { without, with });
    }
    ensure!(!rounds.is_empty(), "no round was run");
    Ok(rounds)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_stream_has_one_consumer() {
        let streams: Vec<_> = (16..26).map(StreamId).collect();
        let shares = shares(&streams, 3);
        assert_eq!(shares.iter().map(Vec::len).collect::<Vec<_>>(), [4, 3, 3]);
        let mut all = shares.concat();
        all.sort_unstable();
        assert_eq!(all, streams);
    }
}
