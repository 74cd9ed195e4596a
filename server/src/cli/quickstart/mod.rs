//! `millrace quickstart`: the main job on real input, in two steps on a node of its own.
//!
//! ```text
//! step 1, ingest    capture --Ingester--> node --SIGKILL, restart--> node --pull--> engine: rows = the
//!                   database's
//! step 2, frontends 8 frontends: read at a version, add, commit if nobody wrote, else again --> four sums,
//!                   equal
//! ```

mod frontends;
mod ingest;
mod tpcb;

use std::path::{Path, PathBuf};

use anyhow::Result;
use clap::Args;
use serde_json::json;

use self::tpcb::Capture;
use super::child::ChildNode;
use super::connect::{ConnectArgs, block_on};
use super::exit::Exit;
use super::output::{Output, complain};

const PASSED: &str = "passed: each transaction is stored once, every row matches, and the four sums agree\n\
    next: start your own node with `millrace serve --dir ./data`";
const FAILED: &str = "failed: the log differs from the capture or from the expected rows";

/// Replays PostgreSQL transactions on a temporary node, kills the node midway, and verifies the result.
#[derive(Args, Debug)]
#[command(after_help = "Example:\n  millrace quickstart -o json\n  \
    millrace quickstart --input capture.jsonl.zst --expect rows.csv\n\n\
    Without --input a sample of 1,000 TPC-B transactions is used. A wrong row or sum is exit code 1.")]
pub(crate) struct QuickstartArgs {
    /// A wal2json capture of pgbench's TPC-B-like transactions, plain or zstd.
    #[arg(long, value_name = "FILE", requires = "expect")]
    input: Option<PathBuf>,
    /// The database's final rows as table,key,balance lines, plain or zstd.
    #[arg(long, value_name = "FILE", requires = "input")]
    expect: Option<PathBuf>,
    /// A new or empty directory for the node's data. Defaults to a temporary one.
    #[arg(long, value_name = "DIR")]
    dir: Option<PathBuf>,
    /// The number of concurrent clients that re-execute the transactions.
    #[arg(long, default_value_t = 8, value_parser = clap::value_parser!(u32).range(1..=256))]
    frontends: u32,
}

fn is_fresh(directory: &Path) -> bool {
    std::fs::read_dir(directory).map_or(true, |mut entries| entries.next().is_none())
}

/// Runs `quickstart`.
///
/// # Errors
/// When the capture is damaged or the node can't be run.
pub(crate) fn run(args: &QuickstartArgs, output: Output) -> Result<Exit> {
    let capture = match (&args.input, &args.expect) {
        (Some(input), Some(expect)) => Capture::open(input, expect)?,
        _ => Capture::sample()?,
    };
    if let Some(directory) = args.dir.as_ref().filter(|directory| !is_fresh(directory)) {
        // What an earlier run has left would be counted again.
        complain(&format!(
            "millrace: {} is not empty; --dir needs a new or empty directory",
            directory.display()
        ));
        return Ok(Exit::Refused);
    }
    let temporary;
    let directory = match &args.dir {
        Some(directory) => directory.as_path(),
        None => {
            temporary = tempfile::Builder::new().prefix("millrace-quickstart-").tempdir()?;
            temporary.path()
        }
    };
    block_on(async {
        let mut node = ChildNode::start(directory)?;
        let connect = ConnectArgs::local(directory);
        output.say(&format!(
            "step 1: ingesting {} transactions, killing the node (SIGKILL) halfway",
            capture.transactions.len()
        ));
        let ingested = ingest::run(&capture, &mut node, &connect).await?;
        output
            .say(&format!("step 2: re-executing them from {} concurrent clients", args.frontends));
        let executed = frontends::run(&capture, &connect, args.frontends).await?;
        node.stop()?;

        let is_right = ingested.is_right() && executed.is_right();
        let json = json!({
            "ingest": ingested.json(),
            "frontends": executed.json(),
            "right": is_right,
        });
        output.print(&json, || format!("{}\n{}", ingested.text(), executed.text()))?;
        output.say(if is_right { PASSED } else { FAILED });
        Ok(if is_right { Exit::Done } else { Exit::No })
    })
}
