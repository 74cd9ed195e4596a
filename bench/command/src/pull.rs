//! Catching up: how fast consumers get what is in the log.
//!
//! ```text
//!  write --bytes over --streams --> [--cold: SIGKILL, start again] --> each consumer pulls one stream whole
//! ```
//!
//! Without `--cold`, what the node still has in memory is served from there: that measures the way through
//! the node and the transport alone.

use std::collections::VecDeque;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};
use cli_support::output::{Output, progress};
use client::Transaction;
use client::async_client::Client;
use common::{StreamId, Version};
use serde_json::{Value, json};

use super::accounts::Costs;
use super::{Target, TargetArgs, close_clients, open_clients, round};
use crate::streams::ensure_stream;

/// Records of one commit while writing.
pub(super) const BATCH_RECORDS: u64 = 100;
/// Commits on their way while writing.
pub(super) const WRITES_MAX: usize = 32;
/// Streams that the records are spread over, at most.
const STREAMS_MAX: u64 = 1000;

/// How often a node that has just started is asked whether it is done with its own reads.
const SETTLE_LOOKS_MAX: u32 = 3000;
const SETTLE_LOOK: Duration = Duration::from_millis(20);

/// What to write and who reads it.
#[derive(clap::Args, Debug)]
pub struct PullArgs {
    #[command(flatten)]
    target: TargetArgs,
    /// Bytes to write before reading.
    #[arg(long, default_value_t = 64 << 20)]
    bytes: u64,
    /// Value size in bytes.
    #[arg(long, default_value_t = 512)]
    size: usize,
    /// Number of streams; every commit writes to all of them.
    #[arg(long, default_value_t = 1, value_parser = clap::value_parser!(u64).range(1..=STREAMS_MAX))]
    streams: u64,
    /// Concurrent consumers, each reading one stream over its own connection.
    #[arg(long, default_value_t = 1)]
    consumers: usize,
    /// Restarts the node before reading, so that all reads go to disk.
    #[arg(long)]
    cold: bool,
}

pub(super) async fn run(args: &PullArgs, output: Output) -> Result<()> {
    ensure!(args.consumers > 0, "nobody reads");
    let mut target = Target::open(&args.target)?;
    let writer = target.connect.open().await?;
    let mut streams = Vec::new();
    for number in 0..args.streams {
        streams.push(ensure_stream(&writer, &format!("bench/pull/{number}")).await?);
    }
    let start = writer.read_version().await?;
    // Each commit has a record of every stream.
    let batch_records = BATCH_RECORDS.max(streams.len() as u64);
    write(&writer, &streams, (args.bytes, args.size), (batch_records, WRITES_MAX)).await?;
    let until = writer.read_version().await?;
    writer.close().await;
    let restart_s = match args.cold {
        true => Some(restart(&mut target)?.as_secs_f64()),
        false => None,
    };
    let handles = open_clients(&target.connect, args.consumers).await?;
    if args.cold {
        settle(&handles[0]).await?;
    }
    let observers = target.observers().await?;
    let before = observers.read().await?;
    let began = Instant::now();
    let consumers: Vec<_> = handles
        .iter()
        .zip(streams.iter().cycle())
        .map(|(handle, stream)| {
            tokio::task::spawn_local(consume(handle.clone(), vec![*stream], start, until))
        })
        .collect();
    let mut read = Read::default();
    for consumer in consumers {
        read.add(consumer.await.context("a consumer")??);
    }
    let seconds = began.elapsed().as_secs_f64();
    let costs = observers.read().await?.since(&before)?;
    let json = json(args, &read, seconds, restart_s, &costs);
    output.print(&json, || {
        format!(
            "{} records, {} MB/s, {} records/s, {} bytes read for each",
            read.records, json["mb_per_s"], json["records_per_s"], json["read_amplification"]
        )
    })?;
    close_clients(handles).await;
    target.close()
}

/// Writes so many bytes in records of this size, to one stream after the other. Each commit has so many
/// records, and so many commits are on their way at once, which the node joins into few versions.
pub(super) async fn write(
    client: &Client,
    streams: &[StreamId],
    (bytes, size): (u64, usize),
    (batch_records, writes_max): (u64, usize),
) -> Result<()> {
    let record_count = bytes.div_ceil(size.max(1) as u64);
    let bar = progress("writing", record_count);
    let value = bytes::Bytes::from(vec![b'x'; size]);
    let mut streams = streams.iter().cycle();
    let mut in_flight = VecDeque::new();
    let mut written = 0;
    while written < record_count {
        let mut transaction = Transaction::new();
        let batch = batch_records.min(record_count - written);
        for stream in streams.by_ref().take(usize::try_from(batch)?) {
            transaction.append(*stream, value.clone());
        }
        written += batch;
        in_flight.push_back(client.submit(transaction).await);
        if in_flight.len() >= writes_max
            && let Some(verdict) = in_flight.pop_front()
        {
            verdict.await?;
            bar.inc(batch);
        }
    }
    for verdict in in_flight {
        verdict.await?;
    }
    bar.finish_and_clear();
    Ok(())
}

/// How long the node takes from its start until it serves.
fn restart(target: &mut Target) -> Result<Duration> {
    let began = Instant::now();
    target.restart()?;
    Ok(began.elapsed())
}

/// Waits until the log server has read back what it needs itself: for a short run that would count as the
/// consumers' share.
async fn settle(client: &Client) -> Result<()> {
    for _ in 0..SETTLE_LOOKS_MAX {
        let status: Value = serde_json::from_str(&client.status().await?)?;
        let waits = status.pointer("/log/waiting_for").and_then(Value::as_array);
        if waits.context("no /log/waiting_for in the node's status")?.is_empty() {
            return Ok(());
        }
        tokio::time::sleep(SETTLE_LOOK).await;
    }
    bail!("the node is still reading in the background after {SETTLE_LOOKS_MAX} checks")
}

/// What consumers got.
#[derive(Default)]
pub(super) struct Read {
    pub(super) records: u64,
    pub(super) bytes: u64,
    answers: u64,
}

impl Read {
    fn add(&mut self, other: Self) {
        self.records += other.records;
        self.bytes += other.bytes;
        self.answers += other.answers;
    }
}

pub(super) async fn consume(
    client: Client,
    streams: Vec<StreamId>,
    start: Version,
    until: Version,
) -> Result<Read> {
    let mut pull = client.pull(streams, start).await?;
    let (mut through, mut read) = (start, Read::default());
    while through < until {
        let pulled = pull.next_until(until).await?;
        for block in pulled.batches.iter().flat_map(|batch| &batch.blocks) {
            read.records += u64::from(block.record_count);
            read.bytes +=
                block.sections().map(|(_, section)| section.records.len() as u64).sum::<u64>();
        }
        read.answers += 1;
        through = pulled.through;
    }
    Ok(read)
}

fn json(
    args: &PullArgs,
    read: &Read,
    seconds: f64,
    restart_s: Option<f64>,
    costs: &Costs,
) -> Value {
    json!({
        "streams": args.streams,
        "consumers": args.consumers,
        "cold": args.cold,
        "restart_s": restart_s.map(|seconds| round(seconds, 3)),
        "records": read.records,
        "bytes": read.bytes,
        "answers": read.answers,
        "seconds": round(seconds, 3),
        "mb_per_s": round(read.bytes as f64 / seconds / 1e6, 1),
        "records_per_s": (read.records as f64 / seconds).round(),
        "read_mb_per_s": round(costs.bytes_read as f64 / seconds / 1e6, 1),
        "read_amplification": round(costs.bytes_read as f64 / read.bytes.max(1) as f64, 3),
        "costs": costs.json(),
    })
}
