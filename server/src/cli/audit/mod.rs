//! `millrace audit`: checks the recorded verdicts, explains conflicts, and trims the audit stream.

mod conflicts;

use anyhow::Result;
use audit::{Batch, Conflict, Gap, GapReason, Mismatch, Report, Verifier};
use clap::{Args, Subcommand};
use client::async_client::Client;
use client::{AuditItem, Error};
use common::{Code, LIFE_VERSIONS_MAX, Version};
use serde_json::json;

use super::confirm::Confirmation;
use super::connect::{ConnectArgs, block_on};
use super::exit::{Exit, Failure};
use super::loss;
use super::output::{Output, complain};

/// Gaps that the text output lists.
const GAPS_SHOWN_MAX: usize = 10;

#[derive(Subcommand, Debug)]
pub(crate) enum AuditVerb {
    /// Decides every recorded transaction again. Exits with 1 on a mismatch, if proxies audited differently,
    /// or if nothing was recorded.
    #[command(after_help = "Example:\n  millrace audit verify --dir ./data -o json")]
    Verify {
        #[command(flatten)]
        scope: Scope,
        /// Also exits with 1 if any transaction could not be checked.
        #[arg(long)]
        strict: bool,
    },
    /// Lists the keys with the most conflicts, and aborted transactions with the commits that beat them.
    #[command(after_help = "Examples:\n  millrace audit conflicts --dir ./data\n  \
        millrace audit conflicts --at 20483911 --dir ./data")]
    Conflicts(conflicts::ConflictsArgs),
    /// Deletes audit records ahead of their retention, or after audit was turned off.
    #[command(after_help = "Example:\n  millrace audit trim --all --dir ./data")]
    Trim {
        /// Deletes the records through this version.
        #[arg(long, value_name = "VERSION", value_parser = version, required_unless_present = "all")]
        through: Option<Version>,
        /// Deletes all records.
        #[arg(long, conflicts_with = "through")]
        all: bool,
        #[command(flatten)]
        confirmation: Confirmation,
        #[command(flatten)]
        connect: ConnectArgs,
    },
}

/// The versions to examine.
#[derive(Args, Clone, Debug)]
pub(crate) struct Scope {
    /// Only versions above this one.
    #[arg(long, value_name = "VERSION", value_parser = version)]
    after: Option<Version>,
    /// Only versions through this one (default: the latest committed version).
    #[arg(long, value_name = "VERSION", value_parser = version)]
    through: Option<Version>,
    #[command(flatten)]
    connect: ConnectArgs,
}

pub(crate) fn run(verb: &AuditVerb, output: Output) -> Result<Exit> {
    block_on(async {
        match verb {
            AuditVerb::Verify { scope, strict } => verify(scope, *strict, output).await,
            AuditVerb::Conflicts(args) => conflicts::run(args, output).await,
            AuditVerb::Trim { through, confirmation, connect, .. } => {
                trim(connect, *through, *confirmation, output).await
            }
        }
    })
}

async fn verify(scope: &Scope, is_strict: bool, output: Output) -> Result<Exit> {
    let report = replay(&scope.connect.open().await?, scope, |_| {}).await?;
    let mut json = serde_json::to_value(&report)?;
    json["peak_rss_bytes"] = json!(cli_support::process::peak_rss_bytes());
    output.print(&json, || summary(&report))?;
    let failure = if report.mismatches > 0 {
        format!("audit_mismatch: {} verdicts contradict the log", report.mismatches)
    } else if report.gaps.contains_key(&GapReason::AuditDiffers) {
        "audit_differs: only some proxies recorded; --audit must be the same on all nodes"
            .to_owned()
    } else if report.batches == 0 {
        "audit_empty: these versions have no audit records; see `serve --audit`".to_owned()
    } else if is_strict && !report.complete {
        "audit_incomplete: some transactions could not be checked".to_owned()
    } else {
        return Ok(Exit::Done);
    };
    complain(&format!("millrace: {failure}"));
    Ok(Exit::No)
}

async fn trim(
    connect: &ConnectArgs,
    through: Option<Version>,
    confirmation: Confirmation,
    output: Output,
) -> Result<Exit> {
    let client = connect.open().await?;
    let committed = client.read_version().await?;
    let through = committed_through(through, committed)?;
    confirmation.ask(loss::by_audit_trim(&client, through)).await?;
    // A log server trims no further than what it knows to be committed.
    client.describe_at([common::StreamId::AUDIT], through).await?;
    let trimmed = client.handle().trim_audit(through).await?.through;
    output
        .print(&json!({"trimmed_through": trimmed.0}), || format!("trimmed through {trimmed}"))?;
    Ok(Exit::Done)
}

async fn replay(
    client: &Client,
    scope: &Scope,
    mut on_conflict: impl FnMut(Conflict<'_>),
) -> Result<Report> {
    let committed = client.read_version().await?;
    let after = scope.after.unwrap_or_default();
    let through = committed_through(scope.through, committed)?;
    if after > through {
        let what = format!("--after ({after}) is above the last version to examine ({through})");
        return Err(Failure::usage(what).into());
    }
    let mut verifier = Verifier::new(after.0, through.0);
    let visit = |item: AuditItem<'_>| match item {
        AuditItem::Trimmed(version) => {
            verifier.skip_trimmed(version.0);
            Ok(())
        }
        AuditItem::Record(version, value) => Batch::decode(version.0, value)
            .and_then(|batch| verifier.check(&batch, &mut on_conflict))
            .map_err(|error| match error {
                audit::Error::Unsupported { .. } => {
                    Error::new(Code::Unsupported, error.to_string())
                }
                _ => Error::new(Code::Corrupt, error.to_string()),
            }),
    };
    // The first verdicts depend on the writes of the conflict window before them.
    let versions = (after.minus_saturating(LIFE_VERSIONS_MAX), through);
    client.handle().read_audit(versions, committed, visit).await?;
    Ok(verifier.finish())
}

fn committed_through(wanted: Option<Version>, committed: Version) -> Result<Version, Error> {
    let through = wanted.unwrap_or(committed);
    if through > committed {
        let detail = format!("{through} is above the latest committed version, {committed}");
        return Err(Error::new(Code::FutureVersion, detail));
    }
    Ok(through)
}

fn summary(report: &Report) -> String {
    let Report { after, through, transactions, batches, epochs, .. } = report;
    let mut lines = vec![format!(
        "after v{after} through v{through}: {transactions} transactions in {batches} batches and \
        {epochs} epochs"
    )];
    let counts = [
        ("committed", report.committed),
        ("conflicts", report.conflicts),
        ("too old", report.too_old),
        ("refused", report.refused),
        ("false conflicts", report.false_conflicts),
        ("mismatches", report.mismatches),
        ("unchecked", report.unchecked),
    ];
    lines.extend(counts.map(|(name, count)| format!("  {name:16}{count:>12}")));
    for Mismatch { position, read_version, recorded, expected, winner, .. } in
        &report.first_mismatches
    {
        let winner = winner.map(|winner| format!(" with {winner}")).unwrap_or_default();
        lines.push(format!(
            "mismatch: {position} read at v{read_version}; recorded {}, expected {}{winner}",
            json!(recorded),
            json!(expected)
        ));
    }
    lines.extend(gap_lines(report));
    lines.join("\n")
}

fn gap_lines(report: &Report) -> Vec<String> {
    let line = |Gap { after, through, reason }: &Gap| {
        format!("not checked after v{after} through v{through}: {reason}")
    };
    let mut lines: Vec<String> = report.first_gaps.iter().take(GAPS_SHOWN_MAX).map(line).collect();
    let more = report.gaps.values().sum::<u64>() - lines.len() as u64;
    lines.extend((more > 0).then(|| format!("and {more} more gaps")));
    lines
}

/// Accepts `17` and, as errors print it, `v17`.
fn version(text: &str) -> Result<Version, std::num::ParseIntError> {
    text.strip_prefix('v').unwrap_or(text).parse().map(Version)
}
