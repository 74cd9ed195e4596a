//! `millrace table read`: prints the events of the SDK's table reader.

use std::time::Duration;

use anyhow::Result;
use base64::prelude::{BASE64_STANDARD, Engine};
use clap::Args;
use cli_support::escape;
use millrace_client::{
    Bytes, Database, Limits, RowChange, Schema, TableEvent, TablePosition, TableReader,
    TableReaderOptions, Version,
};
use serde_json::{Value, json};
use tokio::time::{Instant, sleep_until};

use crate::cli::connect::ConnectArgs;
use crate::cli::output::Output;

/// A checkpoint costs a commit.
const CHECKPOINT_INTERVAL: Duration = Duration::from_secs(1);

#[derive(Args, Debug)]
pub(crate) struct ReadArgs {
    /// Table names.
    #[arg(required = true)]
    tables: Vec<String>,
    /// Keeps printing new transactions.
    #[arg(long, short)]
    follow: bool,
    /// Continues after the commit with this position. After '', all rows come first.
    #[arg(long, value_name = "POSITION", conflicts_with_all = ["after", "at"])]
    resume: Option<TablePosition>,
    /// Prints only the changes after this version.
    #[arg(long, value_name = "VERSION", conflicts_with = "at")]
    after: Option<u64>,
    /// Begins with the rows at this version.
    #[arg(long, value_name = "VERSION")]
    at: Option<u64>,
    /// Keeps a cursor in each table at a recent commit that it has printed.
    // Without a position, the next run would skip what a closed pipe has discarded.
    #[arg(long, value_name = "NAME", requires = "resume")]
    consumer: Option<String>,
    /// Also prints the row that each change replaces.
    #[arg(long)]
    old_rows: bool,
    /// Joins the pending versions into one commit.
    #[arg(long)]
    merge: bool,
    /// Only the keys of one worker, such as 0/4.
    #[arg(long, value_name = "INDEX/COUNT", value_parser = parse_shard)]
    shard: Option<(u32, u32)>,
    #[command(flatten)]
    connect: ConnectArgs,
}

pub(super) async fn run(args: &ReadArgs, output: Output) -> Result<()> {
    let db = Database::on_client(args.connect.open().await?, Limits::default()).await?;
    let tables = Vec::from_iter(args.tables.iter().map(String::as_str));
    let mut reader = db.read_tables(&tables, args.options()).await?;
    let (mut printed, mut checkpoint_at) = (None, Instant::now());
    loop {
        tokio::select! {
            biased;
            () = sleep_until(checkpoint_at), if printed.is_some() => {
                checkpoint(&reader, printed.take()).await?;
                checkpoint_at = Instant::now() + CHECKPOINT_INTERVAL;
            }
            event = reader.next_event() => {
                let Some(event) = event? else { return checkpoint(&reader, printed).await };
                print(&event, output)?;
                if let TableEvent::Commit(position) = event && args.consumer.is_some() {
                    printed = Some(position);
                }
            }
        }
    }
}

async fn checkpoint(reader: &TableReader, position: Option<TablePosition>) -> Result<()> {
    if let Some(position) = position {
        reader.checkpoint(position).await?;
    }
    Ok(())
}

impl ReadArgs {
    fn options(&self) -> TableReaderOptions {
        type Options = TableReaderOptions;
        let (index, count) = self.shard.unwrap_or((0, 1));
        let options =
            self.consumer.iter().fold(Options::new().shard(index, count), Options::consumer);
        let options = self.resume.into_iter().fold(options, Options::resume);
        let options = self.after.map(Version).into_iter().fold(options, Options::after);
        let options = self.at.map(Version).into_iter().fold(options, Options::at);
        let options = if self.old_rows { options.old_rows() } else { options };
        let options = if self.merge { options.merge() } else { options };
        if self.follow { options } else { options.once() }
    }
}

fn parse_shard(text: &str) -> Result<(u32, u32), &'static str> {
    let numbers = text.split_once('/').and_then(|(a, b)| a.parse().ok().zip(b.parse().ok()));
    numbers
        .filter(|(index, count)| index < count)
        .ok_or("expected an index below a count, such as 0/4")
}

fn print(event: &TableEvent, output: Output) -> Result<()> {
    let define = |kind: &str, table: &str, schema: Option<&Schema>| {
        output.print(&json!({"event": kind, "table": table, "schema": schema}), || {
            format!("{kind} {table}")
        })
    };
    match event {
        TableEvent::Reset { table, schema, .. } => define("reset", table, schema.as_deref()),
        TableEvent::Alter { table, schema, .. } => define("alter", table, Some(schema)),
        TableEvent::Changes { table, changes, .. } => {
            changes.iter().try_for_each(|change| print_change(table, change, output))
        }
        TableEvent::Commit(position) => {
            let (version, position) = (position.version().0, position.to_string());
            let json = json!({"event": "commit", "position": position, "version": version});
            output.print(&json, || format!("commit {position}"))
        }
        other => unreachable!("the command is built with its client, and knows {other:?}"),
    }
}

fn print_change(table: &str, change: &RowChange, output: Output) -> Result<()> {
    let RowChange { key, row, old_row, .. } = change;
    let kind = if row.is_some() { "put" } else { "delete" };
    let mut json = json!({"event": kind, "table": table});
    for (field, bytes) in [("key", Some(key)), ("row", row.as_ref()), ("old_row", old_row.as_ref())]
    {
        bytes.into_iter().for_each(|bytes| add_bytes(&mut json, field, bytes));
    }
    output.print(&json, || {
        let row = row.as_ref().map(|row| format!(" = {}", escape::bytes(row))).unwrap_or_default();
        let old = old_row
            .as_ref()
            .map(|old| format!(" (was {})", escape::bytes(old)))
            .unwrap_or_default();
        format!("{kind} {table} {}{row}{old}", escape::bytes(key))
    })
}

/// As in a record's JSON form.
fn add_bytes(json: &mut Value, field: &str, bytes: &Bytes) {
    json[field] = String::from_utf8_lossy(bytes).into();
    if str::from_utf8(bytes).is_err() {
        json[format!("{field}_base64")] = BASE64_STANDARD.encode(bytes).into();
    }
}
