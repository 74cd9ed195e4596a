//! Imports a CSV or JSON Lines file into a stream, exactly once.
//!
//! ```text
//! file --delimited, json--> rows --plan: validate all, find the resume point        first pass
//!                             `----batches--> ledger: commit with the position      second pass
//! ```
//!
//! A file is recognized by its rows, so renaming it or saving it in another form changes nothing.

mod delimited;
mod dialect;
mod file;
mod json;
mod ledger;
mod plan;
mod quoting;
mod rows;
#[cfg(test)]
mod tests;
mod time;

use std::num::NonZeroU64;
use std::path::PathBuf;
use std::time::{Duration, Instant};

use anyhow::Result;
use client::Client;
use common::{Code, Refusal, StreamId};
use tokio::sync::mpsc;
use tokio::task::spawn_blocking;

use self::ledger::Ledger;
use self::plan::{Batch, Plan};
pub use self::time::{TimeFormat, parse_offset, parse_time_us};
use crate::ensure_stream;
use crate::ingester::retry;

/// Name and value of the header of every imported record.
pub const BACKFILL: (&str, &str) = ("backfill", "true");

const QUEUED_BATCHES_MAX: usize = 2;
/// The longest pause after a slow commit, so that a failover does not delay the import twice.
const PAUSE_MAX: Duration = Duration::from_millis(500);
/// A timer that is this late shortens the following pauses.
const TIMER_SLACK: Duration = Duration::from_millis(2);

/// A file and how to read it.
#[derive(Clone, Debug, Default)]
#[non_exhaustive]
pub struct Import {
    /// A regular file: plain, gzip or zstd.
    pub path: PathBuf,
    /// The column with the records' keys.
    pub key: Option<String>,
    /// Writes puts instead of appends.
    pub puts: bool,
    /// The column with the records' event times.
    pub event_time: Option<String>,
    /// The spelling of event times.
    pub time_format: TimeFormat,
    /// The zone of times that name none. Default: UTC, with a warning.
    pub utc_offset_seconds: Option<i32>,
    /// The CSV delimiter. Default: detected.
    pub delimiter: Option<u8>,
    /// The line of the CSV header. Default: detected.
    pub header_line: Option<NonZeroU64>,
    /// Imports a file although it resembles an earlier one that it does not continue.
    pub allows_overlap: bool,
    /// A limit on rows per second.
    pub rate: Option<NonZeroU64>,
    /// Validates the file and writes nothing.
    pub is_dry_run: bool,
}

/// The state of an import, in rows.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Progress {
    /// Validated so far; after the first commit, all rows of the file.
    pub rows: u64,
    /// Imported by earlier runs.
    pub skipped: u64,
    /// Committed by this run.
    pub imported: u64,
}

/// The stream to import into.
#[derive(Clone, Copy, Debug)]
pub enum Target<'a> {
    /// An existing stream.
    Stream(StreamId),
    /// A stream to create once the file has proved valid.
    New(&'a str),
}

impl Import {
    /// Commits the rows that earlier runs have not.
    ///
    /// # Errors
    /// `malformed`, `ambiguous_input` or `input_changed` for the file; `conflict` if another process imports
    /// the same rows. Running again after any error is safe.
    pub async fn run(
        &self,
        client: &Client,
        target: Target<'_>,
        report: impl Fn(Progress) + Clone + Send + 'static,
    ) -> Result<Progress> {
        let earlier = match target {
            Target::Stream(stream) => retry(|| ledger::read(client, stream)).await?.0,
            Target::New(_) => Vec::new(),
        };
        let (import, checked) = (self.clone(), report.clone());
        let checked = move |rows| checked(Progress { rows, ..Progress::default() });
        let plan = spawn_blocking(move || Plan::new(import, earlier, &checked)).await??;
        let mut progress =
            Progress { rows: plan.whole.rows, skipped: plan.start.prefix.rows, imported: 0 };
        if self.is_dry_run {
            return Ok(progress);
        }
        let stream = match target {
            Target::Stream(stream) => stream,
            Target::New(name) => retry(|| ensure_stream(client, name)).await?,
        };
        if progress.skipped == progress.rows {
            return Ok(progress);
        }
        let mut ledger = Ledger::open(client, stream, &plan).await?;
        let (sender, mut batches) = mpsc::channel::<Batch>(QUEUED_BATCHES_MAX);
        let reader = spawn_blocking(move || plan.read(|batch| Ok(sender.blocking_send(batch)?)));
        let mut due = Instant::now();
        while let Some(batch) = batches.recv().await {
            if due > Instant::now() {
                tokio::time::sleep_until(due.into()).await;
            }
            let began = Instant::now();
            ledger.commit(&batch).await?;
            let rows = batch.prefix.rows - progress.skipped - progress.imported;
            due = due.max(began - TIMER_SLACK) + self.interval(rows, began.elapsed());
            progress.imported += rows;
            report(progress);
        }
        reader.await??;
        ledger.compact().await;
        Ok(progress)
    }

    /// From the start of a commit to the start of the next. The pause is as long as the commit took, so an
    /// import occupies the log at most half of the time, and slows down when live writers load it.
    fn interval(&self, rows: u64, latency: Duration) -> Duration {
        let by_rate = self.rate.map_or(0, |rate| rows * 1_000_000 / rate);
        (latency + latency.min(PAUSE_MAX)).max(Duration::from_micros(by_rate))
    }
}

fn malformed(detail: impl Into<String>) -> Refusal {
    Refusal::new(Code::Malformed, detail)
}

fn ambiguous(detail: impl Into<String>) -> Refusal {
    Refusal::new(Code::AmbiguousInput, detail)
}

/// A value for a message: quoted, escaped and short.
fn quoted(text: &str) -> String {
    const CHARS_MAX: usize = 60;
    match text.char_indices().nth(CHARS_MAX) {
        Some((end, _)) => format!("{:?}...", &text[..end]),
        None => format!("{text:?}"),
    }
}
