//! The time and memory that opening a table takes, as its history grows.
//!
//! Each opening is a process of its own, so that its peak memory is that of a new application.

use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use clap::Args;
use cli_support::child::ChildNode;
use cli_support::output::Output;
use cli_support::process::peak_rss_bytes;
use millrace_client::{Config, Database, Range};
use serde_json::{Value, json};

use super::{extend, round};

const TABLE: &str = "bench/table";
const UPDATES_PER_COMMIT: u64 = 1000;

/// Options of `bench table`.
#[derive(Args, Debug)]
pub struct TableArgs {
    /// Number of distinct keys.
    #[arg(long, default_value_t = 1000, value_parser = clap::value_parser!(u64).range(1..))]
    keys: u64,
    /// Total updates after which the table is opened, ascending and comma-separated.
    #[arg(long, value_delimiter = ',', default_values_t = [2_000_000, 20_000_000])]
    updates: Vec<u64>,
    /// Value size in bytes.
    #[arg(long, default_value_t = 100)]
    size: u16,
    /// Seconds to wait before each opening, comma-separated.
    #[arg(long, value_delimiter = ',', default_values_t = [0, 3])]
    idle_seconds: Vec<u64>,
    /// Runs as the process that opens the table.
    #[arg(long, hide = true)]
    open: Option<PathBuf>,
}

pub(super) async fn run(args: &TableArgs, output: Output) -> Result<()> {
    if let Some(directory) = &args.open {
        return output.print(&open(directory).await?, String::new);
    }
    let directory = tempfile::Builder::new().prefix("millrace-bench-").tempdir()?;
    let node = ChildNode::start(directory.path())?;
    let db = Database::connect(Config::local(directory.path())).await?;
    let (table, value, mut written) = (db.table(TABLE).await?, vec![b'v'; args.size.into()], 0);
    for updates in &args.updates {
        while written < *updates {
            let end = (written + UPDATES_PER_COMMIT).min(*updates);
            db.run(async |tx| {
                (written..end)
                    .try_for_each(|n| tx.put(&table, (n % args.keys).to_be_bytes(), &value))
            })
            .await?;
            written = end;
        }
        for idle in &args.idle_seconds {
            tokio::time::sleep(Duration::from_secs(*idle)).await;
            let mut json = open_in_new_process(directory.path())?;
            ensure!(json["rows"] == args.keys.min(written), "the table has {} rows", json["rows"]);
            extend(&mut json, json!({"updates": written, "idle_seconds": idle}));
            output.print(&json, || {
                let [rows, ms, mb] = ["rows", "open_ms", "peak_memory_mb"].map(|key| &json[key]);
                format!(
                    "{written} updates, idle {idle} s: {rows} rows in {ms} ms, peak memory {mb} MB"
                )
            })?;
        }
    }
    node.stop()
}

fn open_in_new_process(directory: &Path) -> Result<Value> {
    let mut command = Command::new(std::env::current_exe()?);
    let ended = command.args(["bench", "table", "-o", "json", "--open"]).arg(directory).output()?;
    ensure!(
        ended.status.success(),
        "opening the table: {}",
        String::from_utf8_lossy(&ended.stderr)
    );
    Ok(serde_json::from_slice(&ended.stdout)?)
}

/// Connects, and reads every row.
async fn open(directory: &Path) -> Result<Value> {
    let began = Instant::now();
    let db = Database::connect(Config::local(directory)).await?;
    let table = db.existing_table(TABLE).await?;
    let rows = db.run(async |tx| tx.scan(&table, Range::all()).await).await?.len();
    let open_ms = round(began.elapsed().as_secs_f64() * 1e3, 1);
    let peak_bytes = peak_rss_bytes().context("the system reports no peak memory")?;
    Ok(
        json!({"rows": rows, "open_ms": open_ms, "peak_memory_mb": round(peak_bytes as f64 / 1e6, 1)}),
    )
}
