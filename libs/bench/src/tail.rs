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

use anyhow::{Context, Result, bail, ensure};
use cli_support::output::{Output, progress};
use client::Transaction;
use client::async_client::{Client, Pull};
use common::StreamId;
use serde_json::{Value, json};

use super::accounts::{Costs, Observers};
use super::schedule::{OPEN_MAX, Pacer, STAMP_BYTES, Schedule, stamp, stamped};
use super::{Latencies, Target, TargetArgs};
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
        let handles = target.connections(2).await?;
        let stream = ensure_stream(&handles[0], "bench/tail").await?;
        let start = handles[1].read_version().await?;
        let pull = handles[1].pull([stream], start).await?;
        let schedule = Schedule::new(*rate, args.warm_up_seconds, args.seconds);
        let run = Run { stream, number, size: args.size.max(STAMP_BYTES), schedule };
        let measured = run.measure(&handles[0], pull, &target).await?;
        let json = measured.json(*rate, &run);
        output.print(&json, || {
            format!(
                "{rate:6}/s  commit p50 {:>6} p99 {:>6} us  consumer p50 {:>6} p99 {:>6} us",
                json["commit"]["p50_us"],
                json["commit"]["p99_us"],
                json["consumer"]["p50_us"],
                json["consumer"]["p99_us"]
            )
        })?;
        for handle in handles {
            handle.close().await;
        }
    }
    target.close()
}

struct Run {
    stream: StreamId,
    number: u64,
    size: usize,
    schedule: Schedule,
}

#[derive(Default)]
struct Seen {
    commit: Latencies,
    consumer: Latencies,
    /// How late the append was called.
    call: Latencies,
    open: u64,
    failure: Option<anyhow::Error>,
}

struct Measured {
    seen: Seen,
    costs: Costs,
}

impl Run {
    async fn measure(&self, client: &Client, pull: Pull, target: &Target) -> Result<Measured> {
        let observers = target.observers().await?;
        let bar = progress("appending", self.schedule.total);
        let seen = Rc::new(RefCell::new(Seen::default()));
        let schedule = Schedule { begin: Instant::now() + self.schedule.interval, ..self.schedule };
        let consumer =
            tokio::task::spawn_local(consume(pull, schedule, self.number, Rc::clone(&seen)));
        let sampler = tokio::task::spawn_local(sample(observers, schedule));
        let pacer = Pacer::start(&schedule)?;
        let mut issued = 0;
        while issued < schedule.total {
            pacer.tick().await?;
            while issued < schedule.due_by(Instant::now()) {
                self.append(client, issued, schedule, &seen).await;
                issued += 1;
                if seen.borrow().open > OPEN_MAX {
                    bail!(
                        "--rate is too high for the node: the limit of {OPEN_MAX} open commits is \
                        reached"
                    );
                }
            }
            bar.set_position(issued);
        }
        let consumed = tokio::time::timeout(PATIENCE, consumer).await;
        consumed.context("the consumer timed out before receiving every record")???;
        let costs = sampler.await??;
        while seen.borrow().open > 0 {
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
        bar.finish_and_clear();
        let mut seen = seen.take();
        match seen.failure.take() {
            Some(failure) => Err(failure),
            None => Ok(Measured { seen, costs }),
        }
    }

    /// Calls, and leaves the verdict to a task of its own.
    async fn append(
        &self,
        client: &Client,
        record: u64,
        schedule: Schedule,
        seen: &Rc<RefCell<Seen>>,
    ) {
        let mut transaction = Transaction::new();
        transaction.append(self.stream, stamped(self.number, record, self.size));
        let (due, is_measured) = (schedule.due(record), record >= schedule.first_measured);
        if is_measured {
            seen.borrow_mut().call.record(due.elapsed());
        }
        seen.borrow_mut().open += 1;
        let verdict = client.submit(transaction).await;
        let seen = Rc::clone(seen);
        tokio::task::spawn_local(async move {
            let outcome = verdict.await;
            let mut seen = seen.borrow_mut();
            seen.open -= 1;
            match outcome {
                Ok(_) if is_measured => seen.commit.record(due.elapsed()),
                Ok(_) => {}
                Err(error) => drop(seen.failure.get_or_insert(error.into())),
            }
        });
    }
}

/// Reads every record of the run, each exactly once.
async fn consume(
    mut pull: Pull,
    schedule: Schedule,
    number: u64,
    seen: Rc<RefCell<Seen>>,
) -> Result<()> {
    let mut is_there = vec![false; usize::try_from(schedule.total)?];
    let mut missing = schedule.total;
    while missing > 0 {
        let pulled = pull.next().await?;
        let now = Instant::now();
        for block in pulled.batches.iter().flat_map(|batch| &batch.blocks) {
            for delivered in block.records()? {
                let Some((run, record)) = stamp(&delivered.record.value) else { continue };
                if run != number || record >= schedule.total {
                    continue;
                }
                let place = &mut is_there[usize::try_from(record)?];
                ensure!(!std::mem::replace(place, true), "record {record} was delivered twice");
                missing -= 1;
                if record >= schedule.first_measured {
                    seen.borrow_mut().consumer.record(now - schedule.due(record));
                }
            }
        }
    }
    Ok(())
}

async fn sample(observers: Observers, schedule: Schedule) -> Result<Costs> {
    tokio::time::sleep_until(schedule.due(schedule.first_measured).into()).await;
    let before = observers.read().await?;
    tokio::time::sleep_until(schedule.due(schedule.total).into()).await;
    observers.read().await?.since(&before)
}

impl Measured {
    fn json(&self, rate: u64, run: &Run) -> Value {
        let Seen { commit, consumer, call, .. } = &self.seen;
        let behind =
            consumer.quantile_us(0.5).cast_signed() - commit.quantile_us(0.5).cast_signed();
        json!({
            "rate": rate,
            "size": run.size,
            "records": commit.count(),
            "commit": commit.json(),
            "consumer": consumer.json(),
            "consumer_behind_commit_p50_us": behind,
            "call_late": call.json(),
            "costs": self.costs.json(),
        })
    }
}
