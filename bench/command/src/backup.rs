//! A full backup and a restore, each in a process of its own, against a consumer of the same records.
//!
//! The consumer runs before and after the backup, and its faster run counts.

use std::ffi::OsStr;
use std::process::{Command, Stdio};
use std::time::Instant;

use anyhow::{Context, Result, ensure};
use cli_support::child::ChildNode;
use cli_support::connect::ConnectArgs;
use cli_support::output::Output;
use common::{StreamId, Version};
use serde_json::{Value, json};

use super::pull::{self, BATCH_RECORDS, WRITES_MAX};
use super::{load_average, round};
use crate::streams::ensure_stream;

/// Keeps commits of large values within the client's queue.
const WRITING_BYTES_MAX: usize = 64 << 20;

/// What to back up, and where.
#[derive(clap::Args, Debug)]
pub struct BackupArgs {
    /// Bytes to write before the backup. The benchmark needs three times as much disk space.
    #[arg(long, default_value_t = 1 << 30, value_parser = clap::value_parser!(u64).range(1..))]
    bytes: u64,
    /// Value size in bytes.
    #[arg(long, default_value_t = 512)]
    size: usize,
    /// Number of streams.
    #[arg(long, default_value_t = 4, value_parser = clap::value_parser!(u64).range(1..=1000))]
    streams: u64,
    /// Parent of the temporary directory for the node, the backup and the restore.
    #[arg(long, value_name = "DIR")]
    scratch: Option<std::path::PathBuf>,
    /// An unused directory or S3 URL for the backup, which is left there (default: temporary).
    #[arg(long, value_name = "TARGET")]
    target: Option<String>,
}

pub(super) async fn run(args: &BackupArgs, output: Output) -> Result<()> {
    let parent = args.scratch.clone().unwrap_or_else(std::env::temp_dir);
    let scratch = tempfile::Builder::new().prefix("millrace-bench-").tempdir_in(parent)?;
    let [data, backups, restored] =
        ["data", "backups", "restored"].map(|it| scratch.path().join(it));
    let target = args.target.as_ref().map_or(backups.as_os_str(), OsStr::new);
    let node = ChildNode::start(&data)?;
    let connect = ConnectArgs::local(&data);
    let client = connect.open().await?;
    let mut streams = Vec::new();
    for number in 0..args.streams {
        streams.push(ensure_stream(&client, &format!("bench/backup/{number}")).await?);
    }
    let writes_max =
        (WRITING_BYTES_MAX / BATCH_RECORDS as usize / args.size.max(1)).clamp(1, WRITES_MAX);
    pull::write(&client, &streams, (args.bytes, args.size), (BATCH_RECORDS, writes_max)).await?;
    let end = client.read_version().await?;
    client.close().await;

    let (before_s, read) = catch_up(&connect, &streams, end).await?;
    let backup = millrace("backup", target, data.as_os_str())?;
    let (after_s, _) = catch_up(&connect, &streams, end).await?;
    node.stop()?;
    let restore = millrace("restore", target, restored.as_os_str())?;
    for result in [&backup, &restore] {
        ensure!(result["records"] == read.records, "{} records were read: {result}", read.records);
    }

    let seconds = |result: &Value| result["seconds"].as_f64().context("the result has no seconds");
    let (catch_up_s, backup_s) = (before_s.min(after_s), seconds(&backup)?);
    let mb_per_s = |seconds: f64| round(read.bytes as f64 / seconds / 1e6, 1);
    let peak_mb = |result: &Value| result["peak_rss_bytes"].as_u64().map(|bytes| bytes / 1_000_000);
    let json = json!({
        "records": read.records,
        "bytes": read.bytes,
        "catch_up_mb_per_s": mb_per_s(catch_up_s),
        "backup_mb_per_s": mb_per_s(backup_s),
        "backup_ratio": round(catch_up_s / backup_s, 2),
        "backup_peak_mb": peak_mb(&backup),
        "restore_mb_per_s": mb_per_s(seconds(&restore)?),
        "restore_peak_mb": peak_mb(&restore),
        "load_average": load_average(),
    });
    output.print(&json, || {
        format!(
            "catch-up {} MB/s; backup {} MB/s, ratio {}, peak {} MB; restore {} MB/s, peak {} MB",
            json["catch_up_mb_per_s"],
            json["backup_mb_per_s"],
            json["backup_ratio"],
            json["backup_peak_mb"],
            json["restore_mb_per_s"],
            json["restore_peak_mb"]
        )
    })
}

/// Returns the seconds, which include connecting, as those of a backup do.
async fn catch_up(
    connect: &ConnectArgs,
    streams: &[StreamId],
    end: Version,
) -> Result<(f64, pull::Read)> {
    let began = Instant::now();
    let client = connect.open().await?;
    let read = pull::consume(client.clone(), streams.to_vec(), Version::ZERO, end).await?;
    let seconds = began.elapsed().as_secs_f64();
    client.close().await;
    Ok((seconds, read))
}

fn millrace(verb: &str, location: &OsStr, directory: &OsStr) -> Result<Value> {
    let ended = Command::new(std::env::current_exe()?)
        .args([verb, "-o", "json", "--dir"])
        .args([directory, location])
        .env_remove("MILLRACE_CONNECT")
        .env_remove("MILLRACE_TLS_CA")
        .stderr(Stdio::inherit())
        .output()?;
    ensure!(ended.status.success(), "millrace {verb} ended with {}", ended.status);
    Ok(serde_json::from_slice(&ended.stdout)?)
}
