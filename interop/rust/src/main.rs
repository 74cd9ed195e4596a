//! Runs one client pattern against a gateway: `client-patterns greptimedb|risingwave BOOTSTRAP`.
//!
//! The parent process owns the cluster. Each line on stdout is a request to it, which it acknowledges with
//! a line on stdin. The last line is `passed FIGURES`.

mod greptimedb;
mod risingwave;

use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};

/// Only detects hangs.
const RUN_TIME_MAX: Duration = Duration::from_secs(600);

#[tokio::main]
async fn main() -> Result<()> {
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    let pattern = async {
        match &arguments[..] {
            [name, bootstrap] if name == "greptimedb" => greptimedb::run(bootstrap).await,
            [name, bootstrap] if name == "risingwave" => risingwave::run(bootstrap).await,
            _ => bail!("usage: client-patterns greptimedb|risingwave BOOTSTRAP"),
        }
    };
    let figures =
        tokio::time::timeout(RUN_TIME_MAX, pattern).await.context("the pattern hangs")??;
    println!("passed {figures}");
    Ok(())
}

/// Returns once the parent process has carried out `request`.
async fn ask_parent(request: &str) -> Result<()> {
    println!("{request}");
    let bytes =
        tokio::task::spawn_blocking(|| std::io::stdin().read_line(&mut String::new())).await??;
    ensure!(bytes > 0, "stdin closed during {request:?}");
    Ok(())
}
