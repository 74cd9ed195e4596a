//! Example applications of `millrace-client`; see docs/src/examples.md.
#![forbid(unsafe_code)]

mod console;
mod dml;
mod ledger;
mod tables;
mod wal;

use std::num::NonZeroU64;
use std::path::PathBuf;
use std::time::Duration;

use anyhow::Result;
use clap::{Parser, Subcommand};
use millrace_client::{Config, Database};

use crate::console::Console;

/// Example applications. Each reads one request per line from stdin.
#[derive(Parser)]
struct Arguments {
    /// Directory of a local node or cluster.
    #[arg(long, global = true, default_value = "data")]
    dir: PathBuf,
    #[command(flatten)]
    console: Console,
    #[command(subcommand)]
    example: Example,
}

#[derive(Subcommand)]
enum Example {
    /// Runs transactions on tables.
    Tables,
    /// Runs a ledger service with its replica in NAME.sqlite.
    Ledger { name: String },
    /// Commits DML statements for the engine.
    Frontend,
    /// Maintains a materialized view, with its checkpoint in engine.json.
    Engine {
        /// Time between checkpoints.
        #[arg(long, default_value = "1000")]
        checkpoint_ms: NonZeroU64,
    },
    /// Stores the write-ahead logs of a database's regions.
    Wal,
}

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<()> {
    let Arguments { dir, console, example } = Arguments::parse();
    let db = Database::connect(Config::local(dir)).await?;
    match example {
        Example::Tables => tables::run(db, console).await,
        Example::Ledger { name } => ledger::run(db, console, &name).await,
        Example::Frontend => dml::frontend::run(db, console).await,
        Example::Engine { checkpoint_ms } => {
            dml::engine::run(db, console, Duration::from_millis(checkpoint_ms.get())).await
        }
        Example::Wal => wal::run(db, console).await,
    }
}
