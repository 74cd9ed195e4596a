//! `millrace ingest wal2json`: loads a capture into streams, exactly once.

use std::path::{Path, PathBuf};

use anyhow::Result;
use bench::Latencies;
use clap::Args;
use ingest::Source;
use ingest::capture::{self, Capture, Report, STDIN};
use serde_json::json;

use super::signals;
use crate::cli::connect::{ConnectArgs, block_on};
use crate::cli::exit::{Exit, Failure};
use crate::cli::output::{Output, progress};

/// Ingests a capture, skipping the transactions that are already in the log.
#[derive(Args, Debug)]
#[command(after_help = "Examples:\n  \
    millrace ingest wal2json changes.jsonl.zst --source shop --dir ./data\n  \
    millrace ingest wal2json shop.jsonl.1 shop.jsonl --follow --source shop --dir ./data\n\n\
    Each table becomes a stream SCHEMA.TABLE. The position is stored in the stream ingest/SOURCE,\n\
    and a later run resumes from it. Recommended options for pg_recvlogical:\n  \
    -o format-version=2 -o include-pk=1 -o include-lsn=1 -o include-xids=1 -o include-timestamp=1")]
pub(crate) struct Wal2jsonArgs {
    /// Capture files, oldest first, plain or zstd. Use - for standard input.
    #[arg(value_name = "FILE", required = true)]
    files: Vec<PathBuf>,
    /// Keeps reading the last file as it grows or is rotated, until SIGINT or SIGTERM.
    #[arg(long)]
    follow: bool,
    /// The name under which the position is stored. Use one for each replication slot.
    #[arg(long, default_value = "default")]
    source: String,
    /// A prefix for the names of the tables' streams.
    #[arg(long, default_value = "")]
    prefix: String,
    /// Makes a new source name streams SCHEMA.TABLE even if the schema has a dot.
    #[arg(long)]
    keep_dotted_names: bool,
    /// Stores changes although their streams have them, or may have had them, from another source.
    #[arg(long)]
    allow_overlap: bool,
    #[command(flatten)]
    connect: ConnectArgs,
}

pub(super) fn run(args: &Wal2jsonArgs, output: Output) -> Result<Exit> {
    args.files.iter().try_for_each(|path| check_file(path))?;
    block_on(async {
        let client = args.connect.open().await?;
        let (name, prefix) = (args.source.clone(), args.prefix.clone());
        let source = Source { name, prefix, trims_positions: true };
        let input = Capture::new(args.files.clone())
            .follow(args.follow)
            .allow_overlap(args.allow_overlap)
            .keep_dotted_names(args.keep_dotted_names);
        let mut latencies = Latencies::default();
        let bar = progress("ingesting", 0);
        let acknowledged = |latency| {
            latencies.record(latency);
            bar.inc(1);
        };
        // The first signal waits for the commits in flight, the second does not.
        let [first, second] = [1, 2].map(|count| signals(args.follow, count));
        let report = tokio::select! {
            report = capture::ingest(&client, &source, input, first?, acknowledged) => report,
            () = second? => Err(Failure::unavailable("interrupted; run again to resume").into()),
        };
        bar.finish_and_clear();
        let Report { resumed_at, position, skipped, .. } = report?;
        client.close().await;
        let committed = latencies.count();
        let json = json!({
            "committed": committed,
            "skipped": skipped,
            "resumed_at": resumed_at,
            "position": position,
            "commit_p50_us": latencies.quantile_us(0.5),
            "commit_p99_us": latencies.quantile_us(0.99),
        });
        output.print(&json, || {
            let text =
                format!("{committed} transactions committed, position {resumed_at} to {position}");
            if skipped == 0 { text } else { format!("{text}; {skipped} already in the log") }
        })?;
        Ok(Exit::Done)
    })
}

/// Refuses a mistyped path before the source is claimed.
fn check_file(path: &Path) -> Result<(), Failure> {
    let cause = match path.metadata() {
        _ if path == Path::new(STDIN) => return Ok(()),
        Ok(metadata) if metadata.is_dir() => "it is a directory".to_owned(),
        Ok(_) => return Ok(()),
        Err(error) => error.to_string(),
    };
    Err(Failure::refused(format!("cannot read {}: {cause}", path.display())))
}
