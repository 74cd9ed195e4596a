//! An archive as the source of a restore.

use std::convert::Infallible;
use std::rc::Rc;

use anyhow::Result;
use archive::internal::{Lease, Shortfall, restorable_version};
use archive::{Bucket, ErrorKind, Reader, Restore, RestoreOptions};
use backup::Store;
use common::Version;
use common::archive::ArchivedBlock;
use logserver::format::meta::StreamTrim;
use millrace_host::host::{SystemRuntime, wall};
use serde_json::{Value, json};

use super::manage_archive::warn_unheld;
use super::new_node::{LogEnd, LogSource, write_node};
use super::restore::{RestoreArgs, add_losses};
use crate::cli::exit::Failure;
use crate::cli::output::Output;
use crate::cli::serve::stop_signal;
use crate::cli::text::counted;

/// The source as an archive, unless it has none, or its backup at `backed_up` is newer or was asked for.
pub(super) async fn open_if_preferred(
    args: &RestoreArgs,
    backed_up: Option<Version>,
) -> Result<Option<Reader>> {
    if args.archive.is_none() && args.to_version.is_some() && backed_up >= args.to_version {
        return Ok(None);
    }
    let reader = args.source.reader()?;
    let archived = restorable_version(&reader, args.to_version).await?;
    let is_preferred = archived.is_some() && (args.to_version.is_some() || backed_up <= archived);
    Ok(is_preferred.then_some(reader))
}

/// Returns the report as JSON and as text.
pub(super) async fn restore(
    args: &RestoreArgs,
    reader: &Reader,
    output: Output,
) -> Result<(Value, String)> {
    if args.archive.is_none() {
        output.say("downloading all records; --archive would leave them there");
    }
    let lease = Lease::new(reader, &*SystemRuntime::new());
    let report = tokio::select! {
        biased;
        () = stop_signal() => Err(Failure::unavailable("restore_failed: interrupted").into()),
        report = restore_held(args, &lease) => report,
    };
    if report.is_err() || args.archive.is_none() {
        // A second signal leaves the hold to expire.
        tokio::select! {
            biased;
            () = lease.0.release() => {}
            () = stop_signal() => {}
        }
    }
    report.map_err(with_advice)
}

async fn restore_held(args: &RestoreArgs, lease: &Lease) -> Result<(Value, String)> {
    let is_held = lease.renew(wall()).await.inspect_err(warn_unheld).is_ok();
    let write = async {
        let mut restore = Restore::open(&lease.0, SystemRuntime::new(), options(args)?).await?;
        let bytes = write_node(&args.dir, restore.epoch, &mut restore).await?;
        anyhow::Ok((restore, bytes))
    };
    let (restore, bytes) = tokio::select! {
        biased;
        written = write => written?,
        never = keep_renewing(lease) => match never {},
    };
    if args.archive.is_some() {
        // The warning above covers a read-only source.
        lease.keep().await.or_else(|error| if is_held { Err(error) } else { Ok(()) })?;
    }
    restore.create_archive().await?;
    Ok(report(args, &restore, bytes))
}

async fn keep_renewing(lease: &Lease) -> Infallible {
    loop {
        tokio::time::sleep(Lease::RENEWAL).await;
        lease.renew(wall()).await.unwrap_or_else(|error| warn_unheld(&error));
    }
}

fn options(args: &RestoreArgs) -> Result<RestoreOptions> {
    let s3 = args.source.s3.options();
    let open = |location: &String| -> Result<Rc<dyn Bucket>> {
        Ok(Store::create(location, &s3)?.into_bucket(&s3))
    };
    let mut options = RestoreOptions::default();
    options.version = args.to_version;
    options.accept_loss = args.accept_loss;
    options.reuse_kafka_offsets = args.reuse_kafka_offsets;
    options.new_archive = args.archive.as_ref().map(open).transpose()?;
    Ok(options)
}

impl LogSource for Restore {
    async fn next_blocks(&mut self) -> Result<Option<Vec<ArchivedBlock>>> {
        Ok(self.next().await?)
    }

    fn end(&self) -> LogEnd {
        let trims = self.trims().map(|trim| StreamTrim {
            stream: trim.stream,
            through: trim.through,
            first_offset: trim.first_offset,
            last_gone: trim.last_trimmed,
        });
        LogEnd {
            version: self.version,
            served_at: self.served_at,
            trims: trims.collect(),
            evictions: self.evictions(),
        }
    }
}

fn with_advice(error: anyhow::Error) -> anyhow::Error {
    match error.downcast_ref::<archive::Error>() {
        Some(archive::Error {
            kind: kind @ (ErrorKind::Missing | ErrorKind::Damaged),
            detail,
            ..
        }) => kind
            .with(format!("{detail}. --accept-loss without --archive restores what is intact"))
            .into(),
        _ => error,
    }
}

fn report(args: &RestoreArgs, restore: &Restore, bytes: u64) -> (Value, String) {
    let Restore { version, archived, .. } = *restore;
    let Shortfall { fallback, damage, losses } = Shortfall::of(restore);
    let records = restore.records();
    let mut json = json!({
        "version": version.0,
        "archived_version": archived.0,
        "records": records,
        "bytes": bytes,
        "fallback": fallback.as_ref().map(ToString::to_string),
    });
    if let Some(error) = fallback {
        tracing::warn!(
            code = "restore_fallback",
            "{version} is restored from an older manifest: {error}"
        );
    }
    let directory = args.dir.display();
    let records = counted(records, "record");
    let mut text =
        format!("restored {version} to {directory}: {records}, {bytes} bytes downloaded");
    let losses = restore.lost.iter().map(|(stream, name)| (*stream, name, &losses[stream]));
    add_losses(&mut json, &mut text, damage, losses);
    if args.to_version.is_none() && archived > version {
        text += &format!(
            "\nthe archive ends at {archived}, which needs --to-version and --accept-loss"
        );
    }
    if let Some(new) = &args.archive {
        text += &format!(
            "\nserve it with --archive {new}, and keep the source until `bytes_to_copy` is 0"
        );
    }
    (json, text)
}
