//! Writes the data directory of a standalone node from a backup or an archive.
//!
//! The marker file is created first and removed last. While it exists no node starts, and another restore
//! starts over.

use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};
use std::time::Instant;

use anyhow::{Context, Result};
use backup::internal::Blocks;
use backup::{ErrorKind, RESTORE_MARKER, Restore, RestorePoint};
use clap::Args;
use common::archive::ArchivedBlock;
use common::durable::{create_dir_all, sync_parent};
use common::internal::LOSS_ADVICE;
use common::{StreamId, Version};
use logserver::format::meta::StreamTrim;
use serde_json::{Value, json};

use super::new_node::{LogEnd, LogSource, write_node};
use super::{SourceArgs, restore_archive, warn_of_incomplete, with_costs, with_exit_code};
use crate::cli::connect::block_on;
use crate::cli::exit::{Exit, Failure};
use crate::cli::output::Output;
use crate::cli::text::counted;

/// The backup or archive to restore, and the new data directory.
#[derive(Args, Debug)]
#[command(after_help = "Examples:\n  millrace restore ./backups --dir ./restored\n  \
    millrace restore s3://backups/orders --dir ./restored --to-version 24041935\n  \
    millrace restore s3://history/orders --dir ./restored --archive s3://history/orders-2")]
pub(crate) struct RestoreArgs {
    #[command(flatten)]
    pub(super) source: SourceArgs,
    /// The new data directory; it must be empty or missing.
    #[arg(long, value_name = "DIR")]
    pub(super) dir: PathBuf,
    /// Restores the commits through this version (default: the last one of the backups or the archive).
    #[arg(long, value_name = "VERSION", value_parser = version)]
    pub(super) to_version: Option<Version>,
    /// Restores what the source has, and lists the streams that lack records: those that were trimmed after
    /// --to-version, or were in a lost object.
    #[arg(long)]
    pub(super) accept_loss: bool,
    /// Continues Kafka offsets without a gap. A consumer that has read a lost record may then skip new ones.
    #[arg(long)]
    pub(super) reuse_kafka_offsets: bool,
    /// Leaves an archive's records in the bucket, and creates the restored node's archive at this location.
    /// The node copies them there while it serves.
    #[arg(long, value_name = "LOCATION")]
    pub(super) archive: Option<String>,
}

pub(crate) fn run(args: &RestoreArgs, output: Output) -> Result<Exit> {
    let (began, directory) = (Instant::now(), &args.dir);
    let _lock = claim(directory)?;
    let (json, text) =
        block_on(restore(args, output)).map_err(with_exit_code).inspect_err(|_| {
            // Frees the space. The marker stays, so that no empty node starts here.
            let _ = clear(directory);
        })?;
    let marker = directory.join(RESTORE_MARKER);
    fs::remove_file(&marker).and_then(|()| sync_parent(&marker)).context("restore_failed")?;
    output.print(&with_costs(json, began), || {
        text + "\nif readers store native offsets, see `millrace cluster reused-offsets --help`\
                \nif consumers read tables, see `millrace cluster accept-restore --help`"
    })?;
    Ok(Exit::Done)
}

/// Returns the report as JSON and as text.
async fn restore(args: &RestoreArgs, output: Output) -> Result<(Value, String)> {
    let store = args.source.open()?;
    let backup = match Restore::open(&store, args.to_version, args.accept_loss).await {
        Err(error)
            if !matches!(
                error.kind(),
                Some(ErrorKind::NotFound | ErrorKind::Version | ErrorKind::Gap)
            ) =>
        {
            return Err(error.into());
        }
        opened => opened,
    };
    let backed_up = backup.as_ref().ok().map(|of| of.point.version);
    if let Some(reader) = restore_archive::open_if_preferred(args, backed_up).await? {
        return restore_archive::restore(args, &reader, output).await;
    }
    let incomplete = warn_of_incomplete(&store).await?;
    restore_backup(args, backup?, incomplete).await
}

async fn restore_backup(
    args: &RestoreArgs,
    mut restore: Restore,
    incomplete: Option<u64>,
) -> Result<(Value, String)> {
    if args.archive.is_some() {
        return Err(Failure::usage(
            "--archive needs an archive as the source, but its newest data is in a backup",
        )
        .into());
    }
    let now = crate::host::wall();
    restore.abandon_until(now);
    if !args.reuse_kafka_offsets {
        restore.shift_kafka_offsets(now);
    }
    let mut source = Blocks(restore);
    let damage = if args.accept_loss { source.skip_damage().await? } else { Vec::new() };
    write_node(&args.dir, source.0.point.epoch, &mut source).await.map_err(with_advice)?;

    let Restore { point: RestorePoint { version, backup, cut, .. }, records, bytes, .. } =
        &source.0;
    let cut = Vec::from_iter(cut.iter().filter(|(_, cut)| !cut.name.is_empty()));
    let mut json = json!({
        "backup": backup,
        "version": version.0,
        "records": records,
        "bytes": bytes,
        "incomplete_backup": incomplete,
        "cut": Vec::from_iter(cut.iter().map(|(stream, cut)| {
            json!({"stream": stream.0, "name": cut.name, "through": cut.through.0})
        })),
    });
    let directory = args.dir.display();
    let records = counted(*records, "record");
    let mut text =
        format!("restored {version} of backup {backup} to {directory}: {records}, {bytes} bytes");
    let losses =
        source.plan().losses.iter().map(|(stream, loss)| (*stream, &loss.name, &loss.detail));
    add_losses(&mut json, &mut text, &damage, losses);
    Ok((json, text))
}

/// Adds the lost objects to a report, and each incomplete stream with its name and what it lacks.
pub(super) fn add_losses<'a>(
    json: &mut Value,
    text: &mut String,
    damage: &[impl std::fmt::Display],
    losses: impl Iterator<Item = (StreamId, &'a String, &'a String)> + Clone,
) {
    let lost = losses
        .clone()
        .map(|(stream, name, detail)| json!({"stream": stream.0, "name": name, "detail": detail}));
    if let Some(first) = damage.first() {
        let objects = counted(damage.len() as u64, "lost object");
        tracing::warn!("the restore lacks the records of {objects}; the first is {first}");
    }
    json["lost"] = lost.collect();
    json["damage"] = damage.iter().map(ToString::to_string).collect();
    text.extend(damage.iter().map(|error| format!("\n  {error}")));
    text.extend(losses.clone().map(|(_, name, detail)| format!("\n  {name} {detail}")));
    if losses.clone().any(|(stream, ..)| stream == StreamId::RETENTION) {
        *text += "\nstreams without a retention policy are now retained forever";
    }
    if losses.count() > 0 {
        text.extend(["\n", LOSS_ADVICE]);
    }
}

fn with_advice(mut error: anyhow::Error) -> anyhow::Error {
    if let Some(backup::Error::Backup(ErrorKind::Missing | ErrorKind::Damaged, detail)) =
        error.downcast_mut()
    {
        *detail += ". --accept-loss restores what is intact";
    }
    error
}

impl LogSource for Blocks {
    async fn next_blocks(&mut self) -> Result<Option<Vec<ArchivedBlock>>> {
        Ok(self.next().await?)
    }

    fn end(&self) -> LogEnd {
        let trims = self.0.trims.iter().map(|(stream, trim)| StreamTrim {
            stream: *stream,
            through: trim.through,
            first_offset: trim.first_offset,
            last_gone: trim.last_trimmed,
        });
        let RestorePoint { version, served_at, .. } = self.0.point;
        LogEnd { version, served_at, trims: trims.collect(), evictions: Vec::new() }
    }
}

/// Marks the directory and locks it against another restore.
fn claim(directory: &Path) -> Result<File> {
    let refused = |what: &dyn std::fmt::Display| {
        Failure::refused(format!("restore_directory: {}: {what}", directory.display()))
    };
    let marker = directory.join(RESTORE_MARKER);
    create_dir_all(directory).map_err(|error| refused(&error))?;
    let lock = File::open(directory).map_err(|error| refused(&error))?;
    lock.try_lock().map_err(|error| refused(&format!("another restore is running ({error})")))?;
    if marker.try_exists()? {
        clear(directory).map_err(|error| refused(&error))?;
    }
    if let Some(found) = first_entry(directory).map_err(|error| refused(&error))? {
        return Err(refused(&format!("it is not empty: found {}", found.display())).into());
    }
    let marked = File::create(&marker).and_then(|_| sync_parent(&marker));
    marked.map_err(|error| refused(&error))?;
    Ok(lock)
}

/// An empty `log` is allowed: it may be a mount point or a link to another disk.
fn first_entry(directory: &Path) -> io::Result<Option<PathBuf>> {
    for path in entries(directory)? {
        if path.ends_with("log") && path.is_dir() {
            if let Some(inner) = entries(&path)?.pop() {
                return Ok(Some(inner));
            }
        } else if !path.ends_with(RESTORE_MARKER) {
            return Ok(Some(path));
        }
    }
    Ok(None)
}

/// Removes only what a restore writes.
fn clear(directory: &Path) -> io::Result<()> {
    let log = directory.join("log");
    let inner = if log.is_dir() { entries(&log)? } else { Vec::new() };
    for path in inner.into_iter().chain(entries(directory)?) {
        let name = path.file_name().unwrap_or_default().to_string_lossy();
        let is_ours = common::disk::File::parse(&name).is_some()
            || matches!(name.split('.').next(), Some("identity" | "register"));
        if is_ours {
            fs::remove_file(&path)?;
        }
    }
    Ok(())
}

fn entries(directory: &Path) -> io::Result<Vec<PathBuf>> {
    let paths = fs::read_dir(directory)?.map(|entry| Ok(entry?.path()));
    paths
        .filter(|path| !matches!(path, Ok::<PathBuf, _>(path) if path.ends_with("lost+found")))
        .collect()
}

fn version(text: &str) -> Result<Version, String> {
    let number = text.strip_prefix('v').unwrap_or(text).parse();
    number.map(Version).map_err(|_| "expected a version, such as 24041935".to_owned())
}
