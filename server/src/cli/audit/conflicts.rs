//! `millrace audit conflicts`: the hottest keys, and the commit that beat each aborted transaction.

use std::collections::VecDeque;

use anyhow::Result;
use audit::{Conflict, HotKeys, Kind, Position};
use clap::Args;
use cli_support::escape;
use common::catalog::Catalog;
use common::table::conflict_key;
use common::{StreamId, Version};
use serde_json::{Value, json};

use super::{Exit, Output, Scope, gap_lines, replay, version};

const LISTED_MAX: i64 = 10_000;
/// Lists every aborted transaction of a batch.
const BATCH_TRANSACTIONS_MAX: usize = 65_535;

#[derive(Args, Debug)]
pub(crate) struct ConflictsArgs {
    /// Number of keys to list.
    #[arg(long, value_name = "COUNT", default_value_t = 10)]
    #[arg(value_parser = clap::value_parser!(u16).range(..=LISTED_MAX))]
    top: u16,
    /// Number of the latest aborted transactions to list.
    #[arg(long, value_name = "COUNT", default_value_t = 10)]
    #[arg(value_parser = clap::value_parser!(u16).range(..=LISTED_MAX))]
    last: u16,
    /// Lists all conflicts of this version, which a client's `conflict` error names.
    #[arg(long, value_name = "VERSION", value_parser = version)]
    #[arg(conflicts_with_all = ["after", "through", "last"])]
    at: Option<Version>,
    #[command(flatten)]
    scope: Scope,
}

/// An aborted transaction, with the latest write that it did not see.
struct Aborted {
    position: Position,
    kind: Kind,
    read_version: u64,
    key: Vec<u8>,
    winner: Position,
    is_false: bool,
}

pub(super) async fn run(args: &ConflictsArgs, output: Output) -> Result<Exit> {
    let (mut scope, mut listed_max) = (args.scope.clone(), usize::from(args.last));
    if let Some(at) = args.at {
        (scope.after, scope.through) = (Some(at.minus_saturating(1)), Some(at));
        listed_max = BATCH_TRANSACTIONS_MAX;
    }
    let client = scope.connect.open().await?;
    let (mut hot_keys, mut aborted) = (HotKeys::default(), VecDeque::new());
    let on_conflict = |conflict: Conflict<'_>| {
        hot_keys.add(conflict);
        aborted.extend(Aborted::of(conflict));
        if aborted.len() > listed_max {
            aborted.pop_front();
        }
    };
    let report = replay(&client, &scope, on_conflict).await?;
    let catalog = client.handle().catalog(Catalog::clone).await?;
    let top = hot_keys.top(args.top.into());
    let hot = |(key, count): &(&[u8], u64)| with_key(json!({"conflicts": count}), &catalog, key);
    let json = json!({
        "after": report.after,
        "through": report.through,
        "complete": report.complete,
        "conflicts": report.conflicts,
        "false_conflicts": report.false_conflicts,
        "mismatches": report.mismatches,
        "unchecked": report.unchecked,
        "gaps": report.gaps,
        "undercount_max": hot_keys.undercount_max(),
        "hot_keys": Value::from_iter(top.iter().map(hot)),
        "aborted": Value::from_iter(aborted.iter().map(|one| one.json(&catalog))),
    });
    output.print(&json, || {
        let mut lines = vec![format!(
            "{} conflicts, {} false conflicts, {} mismatches, {} unchecked",
            report.conflicts, report.false_conflicts, report.mismatches, report.unchecked
        )];
        lines
            .extend(top.iter().map(|(key, count)| format!("{count:>10}  {}", show(&catalog, key))));
        let undercount = hot_keys.undercount_max();
        lines.extend((undercount > 0).then(|| format!("counts may be up to {undercount} too low")));
        lines.extend(aborted.iter().map(|one| one.text(&catalog)));
        lines.extend(gap_lines(&report));
        lines.join("\n")
    })?;
    Ok(if report.mismatches == 0 { Exit::Done } else { Exit::No })
}

impl Aborted {
    fn of(conflict: Conflict<'_>) -> Option<Self> {
        let latest = conflict.overlaps.iter().max_by_key(|overlap| overlap.writer)?;
        Some(Self {
            position: conflict.position,
            kind: conflict.transaction.kind,
            read_version: conflict.transaction.read_version,
            key: latest.key().to_vec(),
            winner: latest.writer,
            is_false: conflict.is_false,
        })
    }

    fn json(&self, catalog: &Catalog) -> Value {
        let json = json!({
            "version": self.position.version,
            "index": self.position.index,
            "kind": self.kind,
            "read_version": self.read_version,
            "winner": self.winner,
            "false_conflict": self.is_false,
        });
        with_key(json, catalog, &self.key)
    }

    fn text(&self, catalog: &Catalog) -> String {
        let Self { position, read_version, winner, .. } = self;
        let note = if self.is_false { ", which was aborted with its lane," } else { "" };
        let key = show(catalog, &self.key);
        format!("{position} read at v{read_version} and lost to {winner}{note} on {key}")
    }
}

/// The stream and the record key, if this is the conflict key of a record.
fn split<'a>(catalog: &'a Catalog, key: &'a [u8]) -> Option<(&'a str, &'a [u8])> {
    let stream = StreamId(u64::from_be_bytes(*key.get(1..)?.first_chunk()?));
    Some((catalog.name(stream)?, key.strip_prefix(&conflict_key(stream, b"")[..])?))
}

fn with_key(mut json: Value, catalog: &Catalog, key: &[u8]) -> Value {
    let parts = split(catalog, key);
    json["key"] = json!(escape::bytes(key));
    json["stream"] = json!(parts.map(|(stream, _)| stream));
    json["record_key"] = json!(parts.map(|(_, key)| escape::bytes(key)));
    json
}

fn show(catalog: &Catalog, key: &[u8]) -> String {
    match split(catalog, key) {
        Some((stream, key)) => format!("stream {stream}, key {}", escape::bytes(key)),
        None => format!("key {}", escape::bytes(key)),
    }
}
