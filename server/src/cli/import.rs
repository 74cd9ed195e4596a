//! `millrace import`: loads a CSV or JSON Lines file into a stream, exactly once.

use std::num::NonZeroU64;
use std::path::PathBuf;

use anyhow::{Context, Result, bail};
use clap::Args;
use cli_support::stream_argument::StreamArgument;
use client::Client;
use common::internal::Selector;
use ingest::import::{
    Encoding, Import, Progress, Quoting, Target, TimeFormat, TimeZone, parse_offset,
};
use millrace_client::gateway::incomplete_topics;
use serde_json::json;

use super::connect::{ConnectArgs, block_on};
use super::exit::{Exit, Failure};
use super::output::{Output, progress};

/// Options of `import`.
#[derive(Args, Debug)]
#[command(after_help = "Examples:\n  \
    millrace import orders.csv.gz --stream orders --key id --event-time created_at --dir ./data\n  \
    millrace import clicks.jsonl --stream clicks --event-time ts --time-format epoch-ms --dir ./data\n\n\
    The whole file is validated before the first commit. Running again adds only the missing rows.")]
pub(crate) struct ImportArgs {
    /// CSV with a header, or JSON Lines; plain, gzip or zstd. `-` is standard input.
    file: PathBuf,
    /// Stream name, or an id such as `s17`. A missing stream is created.
    #[arg(long, value_name = "NAME")]
    stream: String,
    /// The column with the records' keys. A typed table has its own, and always gets puts.
    #[arg(long, value_name = "COLUMN")]
    key: Option<String>,
    /// Writes puts instead of appends. Stops if the stream has records of other writers.
    #[arg(long, requires = "key")]
    put: bool,
    /// Lets puts replace the values of other writers, even if those are newer.
    #[arg(long)]
    overwrite: bool,
    /// The column with the records' event times.
    #[arg(long, value_name = "COLUMN")]
    event_time: Option<String>,
    /// dmy, mdy, epoch-s, epoch-ms, epoch-us, epoch-ns or a strftime pattern (default: detected).
    #[arg(long, value_name = "FORMAT", requires = "event_time")]
    time_format: Option<TimeFormat>,
    /// Keeps the text of the event time column, instead of rewriting it as RFC 3339 in UTC.
    #[arg(long, requires = "event_time")]
    keep_time_text: bool,
    /// The zone of times that name none, such as Europe/Berlin (default: UTC).
    #[arg(long, value_name = "ZONE", allow_hyphen_values = true)]
    time_zone: Option<TimeZone>,
    /// The same as a fixed offset, such as +01:00.
    #[arg(long, value_name = "OFFSET", requires = "event_time", allow_hyphen_values = true,
        conflicts_with = "time_zone",
        value_parser = |text: &str| parse_offset(text).ok_or("expected UTC or an offset such as +01:00"))]
    utc_offset: Option<i32>,
    /// Such as windows-1252 (default: UTF-8, or UTF-16 with a byte order mark).
    #[arg(long, value_name = "NAME")]
    encoding: Option<Encoding>,
    /// csv, none, backslash or csv-backslash (default: csv, unless the file is ambiguous).
    #[arg(long, value_name = "STYLE")]
    quoting: Option<Quoting>,
    /// What an empty CSV cell without quotes is (default: text unless ambiguous; null in a typed table).
    #[arg(long, value_name = "MEANING", value_parser = ["text", "null"])]
    empty: Option<String>,
    /// The CSV delimiter: one character, or `tab` (default: detected).
    #[arg(long, value_name = "CHAR", value_parser = parse_delimiter)]
    delimiter: Option<u8>,
    /// The line of the CSV header, from 1 (default: detected).
    #[arg(long, value_name = "LINE")]
    header_line: Option<NonZeroU64>,
    /// Takes every row after the header for data, even one that looks like a header.
    #[arg(long)]
    one_header: bool,
    /// Omits the warning about a last CSV row that has no line end.
    #[arg(long)]
    allow_unterminated: bool,
    /// Imports a file that shares rows or its path with an earlier import that it does not continue.
    #[arg(long)]
    allow_overlap: bool,
    /// Commits at most this many rows per second.
    #[arg(long, value_name = "ROWS")]
    rate: Option<NonZeroU64>,
    /// Validates the file and counts its rows, without writing.
    #[arg(long)]
    dry_run: bool,
    #[command(flatten)]
    connect: ConnectArgs,
}

/// Runs `import`.
///
/// # Errors
/// When the file is refused or the cluster is unavailable.
pub(crate) fn run(args: &ImportArgs, output: Output) -> Result<Exit> {
    block_on(async {
        let client = args.connect.open().await?;
        let argument = StreamArgument::parse(&args.stream);
        let named = match argument.name {
            Some(name) => client.find_stream(name).await?,
            None => None,
        };
        // A name comes first, so that a repeated import continues in the same stream.
        let target = match named.or(argument.id) {
            Some(stream) => Target::Stream(stream),
            None => Target::New(StreamArgument::shown(&args.stream)),
        };
        if let Some(problem) = args.lacking_option()
            && !is_typed_table(&client, target).await?
        {
            bail!(Failure::usage(format!("{problem}, or a typed table")));
        }
        if let Some(name) = argument.name.filter(|_| args.key.is_some()) {
            warn_of_partitions(&client, name).await;
        }
        let bar = progress("validating", 0);
        let shown = bar.clone();
        let report = move |Progress { rows, skipped, imported, .. }| {
            if imported == 0 {
                return shown.set_position(rows);
            }
            let percent = 100 * (skipped + imported) / rows;
            shown.set_message(format!("importing {rows} rows: {percent} %"));
            shown.set_position(skipped + imported);
        };
        let outcome = args.import().run(&client, target, report).await;
        bar.finish_and_clear();
        let Progress { rows, skipped, imported, .. } =
            outcome.with_context(|| args.file.display().to_string())?;
        client.close().await;
        output.print(&json!({"rows": rows, "imported": imported, "skipped": skipped}), || {
            format!("{rows} rows: {imported} imported, {skipped} already in the log")
        })?;
        Ok(Exit::Done)
    })
}

impl ImportArgs {
    const fn lacking_option(&self) -> Option<&'static str> {
        if self.overwrite && !self.put {
            Some("--overwrite needs --put")
        } else if self.time_zone.is_some() && self.event_time.is_none() {
            Some("--time-zone needs --event-time")
        } else {
            None
        }
    }

    fn import(&self) -> Import {
        let mut import = Import::default();
        import.path = self.file.clone();
        import.key = self.key.clone();
        import.puts = self.put;
        import.overwrites = self.overwrite;
        import.event_time = self.event_time.clone();
        import.time_format = self.time_format.clone().unwrap_or_default();
        import.keeps_time_text = self.keep_time_text;
        import.utc_offset_seconds = self.utc_offset;
        import.time_zone = self.time_zone;
        import.encoding = self.encoding;
        import.quoting = self.quoting;
        import.empty_is_null = self.empty.as_ref().map(|meaning| meaning == "null");
        import.has_one_header = self.one_header;
        import.allows_unterminated = self.allow_unterminated;
        import.delimiter = self.delimiter;
        import.header_line = self.header_line;
        import.allows_overlap = self.allow_overlap;
        import.rate = self.rate;
        import.is_dry_run = self.dry_run;
        import
    }
}

async fn warn_of_partitions(client: &Client, name: &str) {
    for topic in incomplete_topics(client.handle(), &[name].into()).await.unwrap_or_default() {
        tracing::warn!(
            "all rows go to partition 0 of the topic {topic:?}. Producers may put a key into another \
             partition, where its later values and tombstones do not replace the imported one"
        );
    }
}

async fn is_typed_table(client: &Client, target: Target<'_>) -> Result<bool> {
    let Target::Stream(id) = target else { return Ok(false) };
    Ok(client.handle().look_up(vec![Selector::Id(id)]).await?.key_schema(id).is_some())
}

fn parse_delimiter(text: &str) -> Result<u8, &'static str> {
    match text.as_bytes() {
        b"tab" | b"\\t" => Ok(b'\t'),
        [byte] if !b"\"\r\n".contains(byte) => Ok(*byte),
        _ => Err("expected `tab` or one ASCII character other than a quote"),
    }
}
