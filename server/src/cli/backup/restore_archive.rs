//! Writes the log of a standalone node from an archive.

use std::rc::Rc;

use anyhow::{Context, Result};
use archive::{Bucket, Hold, Reader, Restore, RestoreOptions};
use backup::Store;
use common::Version;
use common::archive::ArchivedBlock;
use logserver::format::meta::StreamTrim;
use logserver::salvage::RestoredLog;
use millrace_host::host::SystemRuntime;
use serde_json::{Value, json};

use super::restore::{NewNode, RestoreArgs};
use crate::cli::output::Output;

/// A wide read needs one whole object, and a directory beside it.
const CACHE_BYTES: u64 = 128 << 20;

/// The source as an archive, unless it has none, or its backup at `backed_up` is newer or was asked for.
pub(super) async fn open_if_preferred(
    args: &RestoreArgs,
    store: &Store,
    backed_up: Option<Version>,
) -> Result<Option<Reader>> {
    if args.archive.is_none() && args.to_version.is_some() && backed_up >= args.to_version {
        return Ok(None);
    }
    let reader = Reader::new(store.clone().into_bucket(&args.source.s3.options()), CACHE_BYTES);
    reader.refresh().await?;
    let is_preferred = reader.manifest_number() > 0
        && (args.to_version.is_some() || backed_up <= Some(reader.consistent_version().await?));
    Ok(is_preferred.then_some(reader))
}

/// Returns the report as JSON and as text.
pub(super) async fn restore(
    args: &RestoreArgs,
    reader: &Reader,
    output: Output,
) -> Result<(Value, String)> {
    let hold = Hold::create(reader, &*SystemRuntime::new()).await;
    if let Some(error) = &hold.failure {
        tracing::warn!(
            code = "archive_unheld",
            "the source's cluster must stay stopped, or it deletes objects that are needed: {error}"
        );
    }
    if args.archive.is_none() {
        output.say(&format!(
            "downloading up to {} bytes; --archive would leave them there",
            reader.status().bytes
        ));
    }
    let report = write_node(args, &hold).await;
    if report.is_err() || args.archive.is_none() {
        hold.release().await;
    }
    report
}

async fn write_node(args: &RestoreArgs, hold: &Hold) -> Result<(Value, String)> {
    let s3 = args.source.s3.options();
    let open = |location: &String| -> Result<Rc<dyn Bucket>> {
        Ok(Store::create(location, &s3)?.into_bucket(&s3))
    };
    let mut options = RestoreOptions::default();
    (options.version, options.accept_loss) = (args.to_version, args.accept_loss);
    options.reuse_kafka_offsets = args.reuse_kafka_offsets;
    options.new_archive = args.archive.as_ref().map(open).transpose()?;
    let mut restore = Restore::open(hold, SystemRuntime::new(), options).await?;

    let node = NewNode::create(&args.dir)?;
    let (mut log, mut bytes) = (RestoredLog::new(&node.target, restore.epoch), 0);
    while let Some(blocks) = restore.next().await? {
        for version in blocks.chunk_by(|one, next| one.version == next.version) {
            let ArchivedBlock { version: number, commit_time, .. } = version[0];
            bytes += version.iter().map(|block| block.body.len()).sum::<usize>();
            let blocks = version.iter().map(|block| (block.entry, block.body.clone())).collect();
            log.append(number, commit_time, blocks).with_context(|| node.failed())?;
        }
    }
    log.set_evictions(restore.evictions());
    let trims = restore.trims().map(|trim| StreamTrim {
        stream: trim.stream,
        through: trim.through,
        first_offset: trim.first_offset,
        last_gone: trim.last_trimmed,
    });
    let end = node.finish_log(log, trims.collect(), restore.version, restore.served_at)?;
    node.write_register(restore.epoch, end).await?;
    restore.create_archive().await?;
    Ok(report(args, &restore, bytes))
}

fn report(args: &RestoreArgs, restore: &Restore, bytes: usize) -> (Value, String) {
    let (version, archived, records) = (restore.version, restore.archived, restore.records());
    let lost = restore.lost.iter().map(|(stream, name)| json!({"stream": stream.0, "name": name}));
    let json = json!({
        "version": version.0,
        "archived_version": archived.0,
        "records": records,
        "bytes": bytes,
        "lost": Vec::from_iter(lost),
    });
    let mut text = format!(
        "restored {version} to {}: {records} records, {bytes} bytes downloaded",
        args.dir.display()
    );
    text.extend(
        restore
            .lost
            .values()
            .map(|name| format!("\n  {name} lacks records that were trimmed later")),
    );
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
