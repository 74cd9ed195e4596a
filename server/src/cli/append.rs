//! `millrace append`: one commit per value or input line.
//!
//! Lines are pipelined through an ordered lane, so the log always holds a prefix of the input.

use std::collections::VecDeque;

use anyhow::{Context, Result, ensure};
use bytes::Bytes;
use clap::Args;
use client::{Client, CommitFuture, Committed, Error, Lane, Transaction};
use common::record::Record;
use common::{Code, StreamId};
use ingest::import::parse_time_us;
use millrace_client::RunOptions;
use serde_json::json;

use super::connect::{ConnectArgs, block_on, find_stream};
use super::exit::Exit;
use super::lines::{Line, Lines, check_size, malformed};
use super::output::Output;
use super::record_json;
use super::writer::Writer;

/// JSON takes up to six bytes to escape a byte, and repeats binary fields in base64.
const JSON_EXPANSION: usize = 8;

/// Options of `append`.
#[derive(Args, Debug)]
#[command(after_help = "Examples:\n  echo hello | millrace append orders --dir ./data\n  \
    millrace append orders 'one' 'two' --key customer-7 --dir ./data\n  \
    millrace pull orders -o json --dir ./data | millrace append copy --from-json --dir ./data\n\n\
    Commits in input order, prints one line per commit, and stops at the first error.")]
pub(crate) struct AppendArgs {
    /// Stream name, or an id such as `s17`.
    stream: String,
    /// Values to append (default: the lines of stdin).
    values: Vec<String>,
    /// Writes each record as a put of this key.
    #[arg(long)]
    key: Option<String>,
    /// Adds a header to each record; repeatable.
    #[arg(long = "header", value_name = "NAME=VALUE", value_parser = parse_header)]
    headers: Vec<(String, String)>,
    /// Sets each record's event time, such as 2024-03-01T12:30:00Z.
    #[arg(long, value_name = "TIME", value_parser = parse_time_us)]
    event_time: Option<i64>,
    /// Reads whole records from stdin, in the format of `pull -o json`.
    #[arg(long, conflicts_with_all = ["values", "key", "headers", "event_time"])]
    from_json: bool,
    /// Commits the VALUES together, and only if the first gets this offset; otherwise exits with 1. It reads
    /// no stdin, and takes no table.
    #[arg(long, value_name = "OFFSET", requires = "values", conflicts_with = "from_json")]
    expected_offset: Option<u64>,
    #[command(flatten)]
    connect: ConnectArgs,
}

/// Runs `append`.
///
/// # Errors
/// The first record that fails; all earlier ones are committed.
pub(crate) fn run(args: &AppendArgs, output: Output) -> Result<Exit> {
    block_on(async {
        let client = args.connect.open().await?;
        if let Some(expected) = args.expected_offset {
            return append_at(client, args, expected, output).await.map(|()| Exit::Done);
        }
        let stream = find_stream(&client, &args.stream).await?;
        let mut writer = Writer::new(&client).await?;
        if args.values.is_empty() {
            let lines = Lines::open(None, if args.from_json { JSON_EXPANSION } else { 1 })?;
            let lane = client.ordered_lane().await?;
            let pipeline = Pipeline { client: &client, stream, lines, lane, open: VecDeque::new() };
            pipeline.run(args, &mut writer, output).await?;
        }
        for (index, value) in args.values.iter().enumerate() {
            let at = || format!("value {}", index + 1);
            let record =
                writer.prepare(stream, args.record(value.clone().into())).await.with_context(at)?;
            let outcome = client.commit(transaction(stream, &record)).await;
            print(&outcome.with_context(at)?, stream, output)?;
        }
        client.close().await;
        Ok(Exit::Done)
    })
}

async fn append_at(client: Client, args: &AppendArgs, expected: u64, output: Output) -> Result<()> {
    let (db, stream) = &super::stream::open_stream(&client, &args.stream).await?;
    // Readers may also open a source's state.
    db.find(stream.name()).await?;
    let append = |tx: millrace_client::Transaction| async move {
        let next = tx.next_offset(stream).await?.0;
        for value in args.values.iter().filter(|_| next == expected) {
            tx.append_record(stream, &args.record(value.clone().into()))?;
        }
        Ok(next)
    };
    let committed = db.run_with(RunOptions::new(), append).await?;
    let Some(position) = committed.position() else {
        let detail =
            format!("--expected-offset is {expected}, but the next offset is {}", committed.value);
        return Err(Error::new(Code::Conflict, detail).into());
    };
    let json = json!({
        "version": position.version.0,
        "index": position.index,
        "stream": stream.id().0,
        "offset": expected,
    });
    output.print(&json, || format!("{position} offset {expected}"))
}

struct Pipeline<'a> {
    client: &'a Client,
    stream: StreamId,
    lines: Lines,
    lane: Lane,
    /// In input order. Each entry holds its line, so the window of [`Lines`] bounds the queue.
    open: VecDeque<OpenCommit>,
}

struct OpenCommit {
    line: Line,
    record: Record,
    outcome: CommitFuture,
}

impl Pipeline<'_> {
    async fn run(mut self, args: &AppendArgs, writer: &mut Writer, output: Output) -> Result<()> {
        // Bad input is reported only after the lines before it are acknowledged.
        let mut input_end = None;
        loop {
            tokio::select! {
                biased;
                Some((commit, outcome)) = oldest(&mut self.open) => {
                    let committed = match outcome {
                        Ok(committed) => Ok(committed),
                        Err(error) => self.recover(&commit.record, error).await,
                    };
                    let at = || self.lines.locate(commit.line.number);
                    print(&committed.with_context(at)?, self.stream, output)?;
                }
                line = self.lines.next(), if input_end.is_none() => {
                    input_end = match line {
                        Ok(Some(line)) => self.submit(args, writer, line).await.err().map(Err),
                        Ok(None) => Some(Ok(())),
                        Err(error) => Some(Err(error)),
                    };
                }
                else => return input_end.expect("input is read until it ends"),
            }
        }
    }

    async fn submit(&mut self, args: &AppendArgs, writer: &mut Writer, line: Line) -> Result<()> {
        let at = || self.lines.locate(line.number);
        let record = if args.from_json {
            record_json::decode(&line.bytes).map_err(malformed).with_context(at)?
        } else {
            Some(args.record(line.bytes.clone()))
        };
        let Some(record) = record else { return Ok(()) };
        check_size(record.encoded_bytes()).with_context(at)?;
        let record = writer.prepare(self.stream, record).await.with_context(at)?;
        let outcome = self.lane.submit(transaction(self.stream, &record)).await;
        self.open.push_back(OpenCommit { line, record, outcome });
        Ok(())
    }

    /// Continues after a failover or an overload has broken the lane. The failed record commits alone, with
    /// the client's usual retries and timeout, so each call either makes progress or ends the command.
    async fn recover(&mut self, failed: &Record, error: Error) -> Result<Committed> {
        if let (Error::Unknown(_), Some(last)) = (&error, self.open.back()) {
            return Err(error).context(format!("through line {}", last.line.number));
        }
        if !error.is_retryable() || error.code() == Code::TimedOut {
            return Err(error.into());
        }
        for later in &mut self.open {
            let outcome = (&mut later.outcome).await;
            ensure!(outcome.is_err(), "line {} committed on a broken lane", later.line.number);
        }
        self.lane = self.client.ordered_lane().await?;
        let committed = self.client.commit(transaction(self.stream, failed)).await?;
        for later in &mut self.open {
            later.outcome = self.lane.submit(transaction(self.stream, &later.record)).await;
        }
        Ok(committed)
    }
}

/// Removes the oldest commit once it has an outcome. Cancel safe.
async fn oldest(open: &mut VecDeque<OpenCommit>) -> Option<(OpenCommit, Result<Committed, Error>)> {
    let outcome = (&mut open.front_mut()?.outcome).await;
    Some((open.pop_front()?, outcome))
}

impl AppendArgs {
    fn record(&self, value: Bytes) -> Record {
        let mut record = match &self.key {
            Some(key) => Record::put(key.clone(), value),
            None => Record::append(value),
        };
        let headers = self.headers.iter().cloned();
        record.headers = headers.map(|(name, value)| (name.into(), value.into())).collect();
        record.event_time_us = self.event_time;
        record
    }
}

fn transaction(stream: StreamId, record: &Record) -> Transaction {
    let mut transaction = Transaction::new();
    transaction.record(stream, record);
    transaction
}

fn print(committed: &Committed, stream: StreamId, output: Output) -> Result<()> {
    let offset = committed.offsets.first().and_then(|(_, offset)| *offset);
    let json = json!({
        "version": committed.position.version.0,
        "index": committed.position.index,
        "stream": stream.0,
        "offset": offset.map(|offset| offset.0),
        "commit_time_us": committed.commit_time.0,
    });
    output.print(&json, || {
        let offset = offset.map_or_else(|| "?".to_owned(), |offset| offset.0.to_string());
        format!("{} offset {offset}", committed.position)
    })
}

fn parse_header(text: &str) -> Result<(String, String), String> {
    let (name, value) = text.split_once('=').ok_or("expected NAME=VALUE")?;
    Ok((name.to_owned(), value.to_owned()))
}
