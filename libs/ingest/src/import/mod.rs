//! Imports a CSV or JSON Lines file into a stream, exactly once.
//!
//! ```text
//! file --delimited, json--> rows --plan: validate all, find the resume point        first pass
//!                             |----overlap: look new rows up in the stream
//!                             `----batches--> ledger: commit with the position      last pass
//! ```
//!
//! A file is recognized by its rows, so renaming it or saving it in another form changes nothing.

mod delimited;
mod dialect;
mod digests;
mod encoding;
mod file;
mod json;
mod ledger;
mod overlap;
mod plan;
mod quoting;
mod rows;
mod splitter;
mod target;
#[cfg(test)]
mod tests;
mod throttle;
mod time;

use std::fs::File;
use std::num::NonZeroU64;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Instant;

use anyhow::Result;
use client::Client;
use common::{Code, Refusal, StreamId};
use tokio::sync::mpsc;
use tokio::task::spawn_blocking;

pub use self::encoding::Encoding;
use self::ledger::Ledger;
use self::plan::{Batch, Plan};
pub use self::quoting::Quoting;
use self::throttle::{BATCHES_MAX, Throttle};
pub use self::time::{TimeFormat, TimeZone, parse_offset, parse_time_us};
use crate::ensure_stream;
use crate::ingester::{client_code, retry};

/// Name and value of the header of every imported record.
pub const BACKFILL: (&str, &str) = ("backfill", "true");

/// A file and how to read it.
#[derive(Clone, Debug, Default)]
#[non_exhaustive]
pub struct Import {
    /// A file, a pipe, or `-` for standard input: plain, gzip or zstd.
    pub path: PathBuf,
    /// The column with the records' keys.
    pub key: Option<String>,
    /// Writes puts instead of appends.
    pub puts: bool,
    /// Writes puts although the stream has other writers, whose newer values they replace.
    pub overwrites: bool,
    /// The column with the records' event times.
    pub event_time: Option<String>,
    /// The spelling of event times.
    pub time_format: TimeFormat,
    /// Keeps the text of the event time column, instead of rewriting it as RFC 3339 in UTC.
    pub keeps_time_text: bool,
    /// The zone of times that name none. Default: UTC, with a warning.
    pub utc_offset_seconds: Option<i32>,
    /// The same, with daylight saving time. It takes precedence.
    pub time_zone: Option<TimeZone>,
    /// Default: UTF-8, or UTF-16 with a byte order mark.
    pub encoding: Option<Encoding>,
    /// Default: CSV's, unless the file is as valid with another, and differs.
    pub quoting: Option<Quoting>,
    /// Whether an empty CSV cell without quotes is null. Default: no, unless the file is ambiguous.
    pub empty_is_null: Option<bool>,
    /// Takes every row after the header for data, even one that looks like a header.
    pub has_one_header: bool,
    /// Imports a last CSV row that has no line end, although it may be cut off.
    pub allows_unterminated: bool,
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
    /// The content of `path`, if that cannot be read twice.
    spooled: Option<Arc<File>>,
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
    /// the same file. `input_changed` also follows a complete import if another one has stored some of its
    /// rows meanwhile, in every run until one allows the overlap. Running again after any error is safe.
    pub async fn run(
        &self,
        client: &Client,
        target: Target<'_>,
        report: impl Fn(Progress) + Clone + Send + 'static,
    ) -> Result<Progress> {
        let checked = report.clone();
        let checked = move |rows| checked(Progress { rows, ..Progress::default() });
        let plan = self.plan(client, target, checked).await?;
        let mut progress =
            Progress { rows: plan.whole.rows, skipped: plan.start.prefix.rows, imported: 0 };
        if self.is_dry_run {
            return Ok(progress);
        }
        let stream = match target {
            Target::Stream(stream) => stream,
            Target::New(name) => retry(|| ensure_stream(client, name)).await?,
        };
        let has_new_rows = progress.skipped < progress.rows;
        if !has_new_rows && plan.start.unchecked.is_none() {
            return Ok(progress);
        }
        let mut ledger = Ledger::open(client, stream, &plan, self).await?;
        if has_new_rows {
            let (sender, batches) = mpsc::channel(BATCHES_MAX);
            let read = Arc::clone(&plan);
            let reader =
                spawn_blocking(move || read.read(|batch| Ok(sender.blocking_send(batch)?)));
            let committed = |rows| {
                progress.imported += rows;
                report(progress);
            };
            self.commit_all(&mut ledger, batches, committed).await?;
            reader.await??;
            ledger.check_last_commit().await?;
        }
        if let Some(unchecked) = ledger.concurrent_rows().await? {
            overlap::check_after(client, stream, &plan, unchecked).await?;
        }
        ledger.mark_checked().await?;
        ledger.compact().await;
        Ok(progress)
    }

    fn default_zone(&self) -> Option<TimeZone> {
        self.time_zone.or(self.utc_offset_seconds.map(TimeZone::fixed))
    }

    async fn plan(
        &self,
        client: &Client,
        target: Target<'_>,
        report: impl Fn(u64) + Send + 'static,
    ) -> Result<Arc<Plan>> {
        let path = self.path.clone();
        let spooled = spawn_blocking(move || file::spool(&path)).await??.map(Arc::new);
        let import = Self { spooled, ..self.clone() };
        let validate = |earlier| spawn_blocking(move || Plan::new(import, earlier, &report));
        let Target::Stream(stream) = target else { return Ok(validate(Vec::new()).await??.into()) };
        target::check_kind(client, stream, self).await?;
        let plan = Arc::new(validate(retry(|| ledger::read(client, stream)).await?).await??);
        if !self.allows_overlap {
            overlap::check_before(client, stream, &plan).await?;
        }
        Ok(plan)
    }

    async fn commit_all(
        &self,
        ledger: &mut Ledger<'_>,
        mut batches: mpsc::Receiver<Batch>,
        mut committed: impl FnMut(u64),
    ) -> Result<()> {
        let (mut throttle, mut ready) = (Throttle::new(self.rate, Instant::now()), Vec::new());
        loop {
            if throttle.due > Instant::now() {
                tokio::time::sleep_until(throttle.due.into()).await;
            }
            if ready.is_empty() && batches.recv_many(&mut ready, throttle.batches()).await == 0 {
                return Ok(());
            }
            let (count, began) = (ready.len().min(throttle.batches()), Instant::now());
            match ledger.commit(&Batch::join(&ready[..count])).await {
                Ok(rows) => {
                    throttle.committed(rows, began, began.elapsed());
                    ready.drain(..count);
                    committed(rows);
                }
                Err(error)
                    if count > 1 && client_code(&error) == Some(Code::TransactionTooLarge) =>
                {
                    throttle.too_large(count)
                }
                Err(error) => return Err(error),
            }
        }
    }
}

/// The rows that imports have put into a stream, trimmed or not.
pub(crate) async fn imported_rows(client: &Client, stream: StreamId) -> Result<u64> {
    Ok(ledger::total_rows(&retry(|| ledger::read(client, stream)).await?))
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
