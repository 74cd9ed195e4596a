//! An open loop at a fixed rate: how late a record is durable, and how late a consumer has it.
//!
//! ```text
//!  begin + k * interval --> append call --> commit's verdict      commit latency of record k
//!                               '--> log --> consumer's pull      consumer latency of record k
//! ```
//!
//! Both are counted from the time at which the record was due, not from when the call was made: calls that
//! come late, since those before them were slow, count as late (no coordinated omission). The consumer has
//! a connection of its own and finds the time that a record was due by its number.

use std::cell::RefCell;
use std::rc::Rc;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use cli_support::output::{Output, progress};
use client::async_client::{Client, Pull};
use common::StreamId;
use serde_json::{Value, json};

use super::accounts::Costs;
use super::open_loop::{Board, Seen};
use super::schedule::{Pacer, STAMP_BYTES, Schedule};
use super::{Target, TargetArgs, close_clients, open_clients};
use crate::streams::ensure_stream;

/// How long the consumer may take for the last records.
const PATIENCE: Duration = Duration::from_secs(20);

/// How fast, and for how long.
#[derive(clap::Args, Debug)]
pub struct TailArgs {
    #[command(flatten)]
    target: TargetArgs,
    /// Records per second; one run per value.
    #[arg(long, value_delimiter = ',', default_values_t = [1000],
        value_parser = clap::value_parser!(u64).range(1..=1_000_000))]
    rate: Vec<u64>,
    /// Value size in bytes; at least 16.
    #[arg(long, default_value_t = 512)]
    size: usize,
    /// Measured seconds per run.
    #[arg(long, visible_alias = "duration", default_value_t = 5)]
    seconds: u64,
    /// Warm-up seconds per run.
    #[arg(long, default_value_t = 1)]
    warm_up_seconds: u64,
}

pub(super) async fn run(args: &TailArgs, output: Output) -> Result<()> {
    ensure!(args.seconds > 0, "--seconds (0) must be at least 1");
    let target = Target::open(&args.target)?;
    for (number, rate) in (1_u64..).zip(&args.rate) {
        let handles = open_clients(&target.connect, 2).await?;
        let stream = ensure_stream(&handles[0], "bench/tail").await?;
        let start = handles[1].read_version().await?;
        let pull = handles[1].pull([stream], start).await?;
        let schedule = Schedule::new(*rate, args.warm_up_seconds, args.seconds);
        let run = Run { stream, number, size: args.size.max(STAMP_BYTES), schedule };
        let (seen, costs) = measure(&target, &handles[0], pull, &run).await?;
        let json = report(*rate, &run, &seen, &costs);
        output.print(&json, || {
            format!(
                "{rate:6}/s  commit p50 {:>6} p99 {:>6} us  consumer p50 {:>6} p99 {:>6} us",
                json["commit"]["p50_us"],
                json["commit"]["p99_us"],
                json["consumer"]["p50_us"],
                json["consumer"]["p99_us"]
            )
        })?;
        close_clients(handles).await;
    }
    target.close()
}

struct Run {
    stream: StreamId,
    number: u64,
    size: usize,
    schedule: Schedule,
}

async fn measure(target: &Target, client: &Client, pull: Pull, run: &Run) -> Result<(Seen, Costs)> {
    let observers = target.observers().await?;
    let bar = progress("appending", run.schedule.total);
    let schedule = Schedule { begin: Instant::now() + run.schedule.interval, ..run.schedule };
    let board = Rc::new(RefCell::new(Board::open(run.number, schedule)?));
    let consumer = tokio::task::spawn_local(consume(pull, Rc::clone(&board)));
    let window = (schedule.due(schedule.first_measured), schedule.due(schedule.total));
    let sampler = tokio::task::spawn_local(async move { observers.costs_within(window).await });
    let pacer = Pacer::start(&schedule)?;
    let mut issued = 0;
    while issued < schedule.total {
        pacer.tick().await?;
        while issued < schedule.due_by(Instant::now()) {
            Board::append(&board, client, run.stream, issued, run.size).await;
            issued += 1;
            board.borrow().check_rate()?;
        }
        board.borrow_mut().take_failure()?;
        bar.set_position(issued);
    }
    let consumed = tokio::time::timeout(PATIENCE, consumer).await;
    board.borrow_mut().take_failure()?;
    consumed.context("the consumer timed out before receiving every record")???;
    let costs = sampler.await??;
    while board.borrow().unacknowledged() > 0 {
        tokio::time::sleep(Duration::from_millis(1)).await;
    }
    bar.finish_and_clear();
    let mut board = board.take();
    board.take_failure()?;
    Ok((board.take_seen(), costs))
}

/// Reads every record of the run, each exactly once.
async fn consume(mut pull: Pull, board: Rc<RefCell<Board>>) -> Result<()> {
    while board.borrow().undelivered() > 0 {
        Board::receive(&board, &mut pull).await?;
    }
    Ok(())
}

fn report(rate: u64, run: &Run, seen: &Seen, costs: &Costs) -> Value {
    let Seen { commit, consumer, call, .. } = seen;
    let behind = consumer.quantile_us(0.5).cast_signed() - commit.quantile_us(0.5).cast_signed();
    json!({
        "rate": rate,
        "size": run.size,
        "records": commit.count(),
        "commit": commit.json(),
        "consumer": consumer.json(),
        "consumer_behind_commit_p50_us": behind,
        "call_late": call.json(),
        "costs": costs.json(),
    })
}
