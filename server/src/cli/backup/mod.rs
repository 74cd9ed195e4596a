//! `millrace backup`, `millrace restore` and `millrace archive`.

mod manage_archive;
mod new_node;
mod restore;
mod restore_archive;

use std::num::NonZeroU64;
use std::time::{Duration, Instant};

use anyhow::Result;
use archive::Reader;
use backup::{Chain, ErrorKind, Manifest, Pruned, S3Options, Store};
use clap::{Args, Subcommand};
use cli_support::process::peak_rss_bytes;
use serde_json::{Value, json};
use time::OffsetDateTime;

pub(super) use self::manage_archive::{ArchiveVerb, run as manage_archive};
pub(super) use self::restore::{RestoreArgs, run as restore};
use super::confirm::Confirmation;
use super::connect::{ConnectArgs, block_on};
use super::exit::{Exit, Failure};
use super::output::Output;
use super::text::counted;

/// Gaps that text output lists for one backup; JSON has all.
const GAPS_SHOWN_MAX: usize = 10;
/// For the directories of an archive's objects, which a restore reads for each stream.
const CACHE_BYTES: u64 = 32 << 20;

/// The cluster to back up, and the target.
#[derive(Args, Debug)]
#[command(
    subcommand_negates_reqs = true,
    override_usage = "millrace backup [OPTIONS] <TARGET>\n       millrace backup <COMMAND>",
    after_help = "Examples:\n  millrace backup ./backups --dir ./data\n  \
    millrace backup s3://backups/orders --connect db1:4500 --tls-ca ca.pem\n  \
    millrace backup verify ./backups"
)]
pub(super) struct BackupArgs {
    #[command(subcommand)]
    verb: Option<BackupVerb>,
    /// A directory or s3://BUCKET/PREFIX. Only commits after its last backup are copied.
    #[arg(required = true)]
    target: Option<String>,
    /// Seconds without a response from the cluster before the backup fails.
    #[arg(long, value_name = "SECONDS", default_value_t = 60)]
    #[arg(value_parser = clap::value_parser!(u64).range(1..=86_400))]
    timeout_seconds: u64,
    #[command(flatten)]
    s3: S3Args,
    #[command(flatten)]
    connect: ConnectArgs,
}

#[derive(Subcommand, Debug)]
enum BackupVerb {
    /// Lists the backups, with their versions and gaps. Needs no cluster.
    #[command(after_help = "Example:\n  millrace backup list ./backups -o json")]
    List(SourceArgs),
    /// Reads and checks all backups and the archive at a location. Needs no cluster.
    #[command(after_help = "Example:\n  millrace backup verify ./backups")]
    Verify(SourceArgs),
    /// Removes the oldest backups, and the records that only they need. Needs no cluster.
    #[command(after_help = "Example:\n  millrace backup prune ./backups --keep 14")]
    Prune {
        #[command(flatten)]
        source: SourceArgs,
        /// How many of the newest backups stay. The oldest of them is rewritten as a full backup.
        #[arg(long, value_name = "COUNT")]
        keep: NonZeroU64,
        #[command(flatten)]
        confirmation: Confirmation,
    },
}

#[derive(Args, Debug)]
struct SourceArgs {
    /// A directory or s3://BUCKET/PREFIX.
    source: String,
    #[command(flatten)]
    s3: S3Args,
}

#[derive(Args, Debug, Default, PartialEq, Eq)]
struct S3Args {
    #[command(flatten)]
    server: S3ServerArgs,
    /// Seconds for which a failed request is retried (default: 900).
    #[arg(long, value_name = "SECONDS")]
    s3_retry_seconds: Option<u64>,
}

#[derive(Args, Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct S3ServerArgs {
    /// URL of an S3 server other than AWS (default: AWS_ENDPOINT_URL).
    #[arg(long, value_name = "URL")]
    s3_endpoint: Option<String>,
    /// Region of the bucket (default: AWS_REGION, or us-east-1).
    #[arg(long, value_name = "REGION")]
    s3_region: Option<String>,
    /// Uses the role of this instance, task or pod if AWS_ACCESS_KEY_ID is not set.
    #[arg(long)]
    s3_instance_credentials: bool,
}

pub(super) fn run(args: &BackupArgs, output: Output) -> Result<Exit> {
    let result = block_on(async {
        match (&args.verb, &args.target) {
            (None, Some(target)) => back_up(args, target, output).await,
            (Some(_), _) if args.s3 != S3Args::default() => {
                Err(Failure::usage("give the --s3 options after `list`, `verify` or `prune`")
                    .into())
            }
            (Some(BackupVerb::List(source)), None) => list(&source.open()?, output).await,
            (Some(BackupVerb::Verify(source)), None) => verify(source, output).await,
            (Some(BackupVerb::Prune { source, keep, confirmation }), None) => {
                let store = source.open()?;
                confirmation.ask(prune_loss(&store, *keep)).await?;
                prune(&store, *keep, output).await
            }
            _ => Err(Failure::usage("give either a target, or `list`, `verify` or `prune`").into()),
        }
    });
    result.map(|()| Exit::Done).map_err(with_exit_code)
}

async fn back_up(args: &BackupArgs, target: &str, output: Output) -> Result<()> {
    let began = Instant::now();
    let store = Store::create(target, &args.s3.options())?;
    let client = args.connect.open().await?;
    let timeout = Duration::from_secs(args.timeout_seconds);
    let manifest = backup::back_up(&client, &store, timeout).await?;
    output.print(&with_costs(json(&manifest), began), || text(&manifest))?;
    client.close().await;
    Ok(())
}

async fn list(store: &Store, output: Output) -> Result<()> {
    let mut chain = Chain::open(store).await?;
    while let Some(manifest) = chain.next().await? {
        output.print(&json(&manifest), || text(&manifest))?;
    }
    warn_of_incomplete(store).await.map(drop)
}

async fn verify(source: &SourceArgs, output: Output) -> Result<()> {
    let store = &source.open()?;
    let report = |manifest: &Manifest| {
        // The exit code must tell the result even if nobody reads stdout.
        let _ = output.print(&json(manifest), || format!("verified {}", text(manifest)));
    };
    let no_backup = match backup::verify(store, report).await {
        Ok(_) => warn_of_incomplete(store).await.map(|_| None)?,
        Err(error) if error.kind() == Some(ErrorKind::NotFound) => Some(error),
        Err(error) => return Err(error.into()),
    };
    let has_archive = manage_archive::verify(&source.reader()?, output).await?;
    no_backup.filter(|_| !has_archive).map_or(Ok(()), |error| Err(error.into()))
}

async fn prune(store: &Store, keep: NonZeroU64, output: Output) -> Result<()> {
    let began = Instant::now();
    let Pruned { oldest, removed_count, freed_bytes, .. } = backup::prune(store, keep).await?;
    let json =
        json!({"removed": removed_count, "freed_bytes": freed_bytes, "oldest": json(&oldest)});
    output.print(&with_costs(json, began), || {
        format!(
            "removed {removed_count} backups and {freed_bytes} bytes; the oldest is {}",
            text(&oldest)
        )
    })
}

async fn prune_loss(store: &Store, keep: NonZeroU64) -> Result<Option<String>> {
    let mut chain = match Chain::open(store).await {
        Err(error) if error.kind() == Some(ErrorKind::NotFound) => return Ok(None),
        opened => opened?,
    };
    let mut copied_count = 0;
    // For each backup, the records that only earlier ones can restore.
    let mut trimmed_counts = Vec::new();
    while let Some(manifest) = chain.next().await? {
        copied_count = manifest.records.saturating_add(copied_count);
        trimmed_counts.push(copied_count.saturating_sub(manifest.retained_records()));
    }
    let removed_count = (trimmed_counts.len() as u64).saturating_sub(keep.get());
    Ok((removed_count > 0).then(|| {
        let backups = counted(removed_count, "backup");
        let records = counted(trimmed_counts[removed_count as usize], "record");
        format!("removes {backups}, with {records} that no later backup can restore")
    }))
}

async fn warn_of_incomplete(store: &Store) -> Result<Option<u64>> {
    let incomplete = Chain::open(store).await?.incomplete().await?;
    if let Some(number) = incomplete {
        tracing::warn!(
            code = "backup_incomplete",
            "backup {number} has data but no manifest, and cannot be restored: it is running, was \
            interrupted, or its manifest is lost"
        );
    }
    Ok(incomplete)
}

impl SourceArgs {
    fn reader(&self) -> Result<Reader> {
        Ok(Reader::new(self.open()?.into_bucket(&self.s3.options()), CACHE_BYTES))
    }

    fn open(&self) -> Result<Store> {
        Ok(Store::open(&self.source, &self.s3.options())?)
    }
}

impl S3Args {
    fn options(&self) -> S3Options {
        let mut options = self.server.options();
        options.retry_timeout = self.s3_retry_seconds.map(Duration::from_secs);
        options
    }
}

impl S3ServerArgs {
    pub(super) fn options(&self) -> S3Options {
        let mut options = S3Options::default();
        options.endpoint.clone_from(&self.s3_endpoint);
        options.region.clone_from(&self.s3_region);
        options.instance_credentials = self.s3_instance_credentials;
        options
    }
}

fn json(manifest: &Manifest) -> Value {
    let gap = |gap: &backup::Gap| {
        let mut json = json!(gap);
        json["name"] = manifest.stream_name(gap.stream).into();
        json
    };
    json!({
        "backup": manifest.number,
        "is_base": manifest.is_base(),
        "after": manifest.after,
        "version": manifest.version,
        "complete_through": manifest.complete_through().0,
        "time_us": manifest.time_us,
        "records": manifest.records,
        "bytes": manifest.bytes(),
        "resumed_bytes": manifest.resumed_bytes(),
        "gaps": Vec::from_iter(manifest.record_gaps().map(gap)),
    })
}

fn text(manifest: &Manifest) -> String {
    let Manifest { number, version, records, .. } = *manifest;
    let time = OffsetDateTime::from_unix_timestamp((manifest.time_us / 1_000_000) as i64);
    let time = time.unwrap_or(OffsetDateTime::UNIX_EPOCH);
    let (date, (hour, minute, second)) = (time.date(), time.to_hms());
    let mut text = format!(
        "backup {number} at v{version} ({date} {hour:02}:{minute:02}:{second:02} UTC): {records} \
        records, {} bytes",
        manifest.bytes()
    );
    if manifest.is_base() {
        return text + "; earlier versions are pruned";
    }
    if manifest.resumed_bytes() > 0 {
        text += &format!(", {} of them from an interrupted attempt", manifest.resumed_bytes());
    }
    for gap in manifest.record_gaps().take(GAPS_SHOWN_MAX) {
        let (name, start, end) =
            (manifest.stream_name(gap.stream), gap.start_offset, gap.end_offset);
        text += &format!("\n  {name}: offsets {start}..{end} were trimmed before they were copied");
    }
    match manifest.record_gaps().count().saturating_sub(GAPS_SHOWN_MAX) {
        0 => text,
        more => format!("{text}\n  {more} more gaps; see -o json"),
    }
}

fn with_costs(mut json: Value, began: Instant) -> Value {
    json["seconds"] = began.elapsed().as_secs_f64().into();
    json["peak_rss_bytes"] = peak_rss_bytes().into();
    json
}

pub(super) fn with_exit_code(error: anyhow::Error) -> anyhow::Error {
    if let Some(error) = error.downcast_ref::<archive::Error>() {
        return match error.kind {
            archive::ErrorKind::Location => Failure::usage(error.to_string()),
            archive::ErrorKind::Missing | archive::ErrorKind::Damaged => {
                Failure::corrupt(error.to_string())
            }
            _ if error.is_transient() => Failure::unavailable(error.to_string()),
            _ => Failure::refused(error.to_string()),
        }
        .into();
    }
    let error = match error.downcast::<backup::Error>() {
        Ok(backup::Error::Cluster(error)) => return error.into(),
        Ok(error) => error,
        Err(other) => return other,
    };
    let what = error.to_string();
    match error.kind() {
        Some(ErrorKind::Location | ErrorKind::Credentials) => Failure::usage(what),
        Some(ErrorKind::Store | ErrorKind::Conflict | ErrorKind::Overtaken) => {
            Failure::unavailable(what)
        }
        Some(ErrorKind::Missing | ErrorKind::Damaged) => Failure::corrupt(what),
        _ => Failure::refused(what),
    }
    .into()
}
