//! The archive options of `millrace serve`.

use std::time::Duration;

use anyhow::Result;
use backup::Store;
use clap::Args;
use cli_support::units;
use common::Knobs;
use millrace_host::host::ArchiveOptions;

use crate::cli::backup::{S3ServerArgs, with_exit_code};
use crate::cli::exit::Failure;

#[derive(Args, Clone, Debug)]
pub(super) struct ArchiveArgs {
    /// Copies the committed history to s3://BUCKET/PREFIX, or to a directory that all nodes share. Use the
    /// same location on all nodes, and on no other cluster.
    #[arg(long, value_name = "LOCATION")]
    archive: Option<String>,
    /// Frees archived records while the log's segments exceed this size, and reads them from the archive
    /// (default: everything stays on the disk).
    #[arg(long, value_name = "SIZE", requires = "archive", value_parser = units::parse_bytes)]
    disk_budget: Option<u64>,
    /// Longest time until a commit is archived, unless the archive is down or too slow.
    #[arg(long, value_name = "DURATION", default_value = "1m", value_parser = interval)]
    archive_interval: Duration,
    /// The grace period: trimmed and deleted records can be restored for this long, and leave the archive
    /// within about three times as long. The longest value of any node applies.
    #[arg(long, value_name = "DURATION", default_value = "1h", value_parser = interval)]
    archive_purge_interval: Duration,
    #[command(flatten)]
    s3: S3ServerArgs,
}

impl ArchiveArgs {
    pub(super) fn options(
        &self,
        knobs: &Knobs,
        quota_bytes: Option<u64>,
    ) -> Result<Option<ArchiveOptions>> {
        let Some(location) = &self.archive else { return Ok(None) };
        let needed =
            self.disk_budget.map(|budget| budget.saturating_add(logserver::least_bytes(knobs)));
        if let Some((quota, needed)) =
            quota_bytes.zip(needed).filter(|(quota, needed)| quota < needed)
        {
            let what =
                format!("--quota-bytes ({quota}) must be at least {needed} for this --disk-budget");
            return Err(Failure::usage(what).into());
        }
        let mut s3 = self.s3.options();
        // The archiver and the clients retry, and the status shows the error meanwhile.
        s3.retry_timeout = Some(Duration::ZERO);
        Ok(Some(ArchiveOptions {
            store: Store::create(location, &s3).map_err(|error| with_exit_code(error.into()))?,
            s3,
            budget_bytes: self.disk_budget,
            interval: self.archive_interval,
            purge_interval: self.archive_purge_interval,
        }))
    }
}

fn interval(text: &str) -> Result<Duration, String> {
    const YEAR_MS: u64 = 365 * 86_400_000;
    match units::parse_duration_ms(text)? {
        ms @ 100..=YEAR_MS => Ok(Duration::from_millis(ms)),
        _ => Err("expected a duration from 100ms to 365d".to_owned()),
    }
}
