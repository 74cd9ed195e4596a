//! `millrace table`: creates tables, and reads and writes their rows.

mod read;

use std::ffi::OsString;
use std::os::unix::ffi::OsStrExt;
use std::time::Duration;

use anyhow::Result;
use clap::{Args, Subcommand};
use cli_support::{escape, units};
use common::catalog::{Catalog, Kind};
use millrace_client::{Bytes, Database, Limits, Range, Record, RunOptions, Table, Transaction};
use serde_json::{Value, json};

use super::confirm::Confirmation;
use super::connect::{ConnectArgs, block_on};
use super::exit::{Exit, Failure};
use super::loss;
use super::output::Output;
use super::record_json::add_base64;
use super::schema::{CreateArgs, create};
use super::text::counted;

#[derive(Subcommand, Debug)]
pub(crate) enum TableVerb {
    /// Creates a table. `stream delete` deletes it.
    #[command(after_help = "Example:\n  millrace table create seats --dir ./data")]
    Create(CreateArgs),
    /// Lists the names and ids of all tables.
    #[command(after_help = "Example:\n  millrace table list --dir ./data")]
    List(ConnectArgs),
    /// Prints the value of a key. Exits with 1 if there is none.
    #[command(after_help = "Example:\n  millrace table get seats 12A --dir ./data")]
    Get {
        #[command(flatten)]
        source: Source,
        /// The key.
        key: OsString,
    },
    /// Prints rows in key order, all as of one version.
    #[command(after_help = "Example:\n  millrace table scan seats --prefix 12 --dir ./data")]
    Scan(ScanArgs),
    /// Prints the rows of tables at one version, and then their changes in whole transactions.
    #[command(
        after_help = "Example:\n  millrace table read seats orders --follow --dir ./data -o json"
    )]
    Read(read::ReadArgs),
    /// Sets the value of a key.
    #[command(after_help = "Example:\n  millrace table put seats 12A booked --dir ./data")]
    Put {
        #[command(flatten)]
        target: Target,
        /// The key.
        key: OsString,
        /// The value.
        #[arg(allow_negative_numbers = true)]
        value: OsString,
        /// Deletes the row after this long, such as 30s, unless it is written again.
        #[arg(long, value_name = "DURATION", value_parser = units::parse_duration_ms)]
        ttl: Option<u64>,
    },
    /// Adds to a counter, and prints the sum. A missing row counts as 0.
    #[command(after_help = "Example:\n  millrace table add views home 1 --dir ./data")]
    Add {
        #[command(flatten)]
        target: Target,
        /// The key.
        key: OsString,
        /// A signed 64-bit integer.
        #[arg(allow_negative_numbers = true)]
        amount: i64,
    },
    /// Shows or sets how long after its last write a row is deleted.
    #[command(after_help = "Example:\n  millrace table expire requests --after 24h --dir ./data")]
    Expire(ExpireArgs),
    /// Deletes a key.
    #[command(after_help = "Example:\n  millrace table delete seats 12A --dir ./data")]
    Delete {
        #[command(flatten)]
        target: Target,
        /// The key.
        key: OsString,
    },
    /// Deletes the rows that `table scan` would print, in one transaction.
    #[command(
        after_help = "Example:\n  millrace table delete-range seats --prefix 12 --dir ./data"
    )]
    DeleteRange {
        #[command(flatten)]
        rows: ScanArgs,
        #[command(flatten)]
        confirmation: Confirmation,
    },
}

#[derive(Args, Debug)]
pub(crate) struct Target {
    /// Table name, from the characters A-Za-z0-9._/-
    name: String,
    #[command(flatten)]
    connect: ConnectArgs,
}

#[derive(Args, Debug)]
pub(crate) struct Source {
    #[command(flatten)]
    target: Target,
    /// Memory for the rows of a scan, and for a table that no node serves.
    #[arg(long, value_name = "SIZE", value_parser = units::parse_bytes)]
    #[arg(default_value_t = Limits::default().table_bytes_max as u64)]
    table_bytes_max: u64,
}

#[derive(Args, Debug)]
pub(crate) struct ScanArgs {
    #[command(flatten)]
    source: Source,
    /// Only keys that start with this; in a typed table, with these values, as in `[7]`.
    #[arg(long, conflicts_with_all = ["from", "to"])]
    prefix: Option<OsString>,
    /// First key, inclusive.
    #[arg(long, value_name = "KEY")]
    from: Option<OsString>,
    /// End key, exclusive.
    #[arg(long, value_name = "KEY")]
    to: Option<OsString>,
    /// Maximum number of rows.
    #[arg(long, value_name = "ROWS")]
    limit: Option<usize>,
    /// Starts with the highest key.
    #[arg(long)]
    reverse: bool,
}

#[derive(Args, Debug)]
pub(crate) struct ExpireArgs {
    #[command(flatten)]
    target: Target,
    /// The age, such as 10m or 24h. It applies to existing rows too.
    #[arg(long, value_name = "DURATION", value_parser = units::parse_duration_ms)]
    after: Option<u64>,
    /// Keeps rows until they are deleted.
    #[arg(long, conflicts_with = "after")]
    never: bool,
    #[command(flatten)]
    confirmation: Confirmation,
}

pub(crate) fn run(verb: &TableVerb, output: Output) -> Result<Exit> {
    block_on(async {
        match verb {
            TableVerb::Create(args) => create(args, Kind::Table, output).await?,
            TableVerb::List(connect) => list(connect, output).await?,
            TableVerb::Get { source, key } => return get(source, key.as_bytes(), output).await,
            TableVerb::Expire(args) => expire(args, output).await?,
            TableVerb::Scan(args) => scan(args, output).await?,
            TableVerb::Read(args) => read::run(args, output).await?,
            TableVerb::Put { target, key, value, ttl } => {
                let (key, value) = (key.as_bytes(), value.as_bytes());
                let put = |tx: &Transaction, table: &Table| match ttl {
                    Some(ms) => tx.put_with_ttl(table, key, value, Duration::from_millis(*ms)),
                    None => tx.put(table, key, value),
                };
                write(target, &put, output).await?
            }
            TableVerb::Add { target, key, amount } => {
                let (db, table) = target.open(Limits::default()).await?;
                let sum = db.add(&table, key.as_bytes(), *amount).await?;
                output.print(&json!({"sum": sum}), || sum.to_string())?
            }
            TableVerb::Delete { target, key } => {
                write(target, &|tx, table| tx.delete(table, key.as_bytes()), output).await?
            }
            TableVerb::DeleteRange { rows, confirmation } => {
                delete_range(rows, *confirmation, output).await?
            }
        }
        Ok(Exit::Done)
    })
}

async fn list(connect: &ConnectArgs, output: Output) -> Result<()> {
    let catalog = connect.open().await?.handle().catalog(Catalog::clone).await?;
    for (name, stream) in catalog.iter().filter(|(_, id)| catalog.kind(*id) == Some(Kind::Table)) {
        output.print(&json!({"name": name, "stream": stream.0}), || format!("{stream} {name}"))?;
    }
    Ok(())
}

async fn get(source: &Source, key: &[u8], output: Output) -> Result<Exit> {
    let (db, table) = source.open().await?;
    let Some(value) = db.run(async |tx| tx.get(&table, key).await).await? else {
        output.say(&format!("{} has no key {}", table.name(), escape::bytes(key)));
        return Ok(Exit::No);
    };
    output.print(&row_json(&Bytes::copy_from_slice(key), &value), || escape::bytes(&value))?;
    Ok(Exit::Done)
}

async fn scan(args: &ScanArgs, output: Output) -> Result<()> {
    let (db, table) = args.source.open().await?;
    for (key, value) in db.run(async |tx| tx.scan(&table, args.range()).await).await? {
        output.print(&row_json(&key, &value), || {
            format!("{} = {}", escape::bytes(&key), escape::bytes(&value))
        })?;
    }
    Ok(())
}

async fn delete_range(args: &ScanArgs, confirmation: Confirmation, output: Output) -> Result<()> {
    if args.prefix.is_none() && args.from.is_none() && args.to.is_none() {
        return Err(
            Failure::usage("give --prefix, --from or --to; --prefix '' deletes every row").into()
        );
    }
    let (db, table) = args.source.open().await?;
    let loss = async {
        let count = db.run(async |tx| tx.scan(&table, args.range()).await).await?.len() as u64;
        Ok((count > 0).then(|| format!("deletes {} of {}", counted(count, "row"), table.name())))
    };
    confirmation.ask(loss).await?;
    let count = db.run(async |tx| tx.delete_range(&table, args.range()).await).await?;
    output.print(&json!({"deleted": count}), || format!("rows deleted: {count}"))
}

async fn write(
    target: &Target,
    change: &dyn Fn(&Transaction, &Table) -> millrace_client::Result<()>,
    output: Output,
) -> Result<()> {
    let (db, table) = target.open(Limits::default()).await?;
    let committed = db.run_with(RunOptions::new(), async |tx| change(&tx, &table));
    let version = committed.await?.version;
    output.print(&json!({"version": version.0}), || format!("committed at {version}"))
}

async fn expire(args: &ExpireArgs, output: Output) -> Result<()> {
    if args.after == Some(0) {
        return Err(Failure::usage("--after 0 would delete every row; --never keeps them").into());
    }
    let (db, table) = args.target.open(Limits::default()).await?;
    if let Some(age) = args.after.map(Duration::from_millis) {
        args.confirmation.ask(loss::by_expiry(&db, &table, age)).await?;
    }
    if args.never || args.after.is_some() {
        db.expire_rows(&table, args.after.map(Duration::from_millis)).await?;
    }
    let (name, age) = (table.name(), db.row_expiry(&table).await?);
    output.print(&json!({"name": name, "age_ms": age.map(|age| age.as_millis() as u64)}), || {
        match age {
            Some(age) => format!("rows of {name} expire after {}", units::duration(age)),
            None => format!("rows of {name} do not expire"),
        }
    })
}

impl Target {
    async fn open(&self, limits: Limits) -> Result<(Database, Table)> {
        let db = Database::on_client(self.connect.open().await?, limits).await?;
        let table = db.existing_table(&self.name).await?;
        Ok((db, table))
    }
}

impl Source {
    async fn open(&self) -> Result<(Database, Table)> {
        let mut limits = Limits::default();
        limits.table_bytes_max = usize::try_from(self.table_bytes_max).unwrap_or(usize::MAX);
        self.target.open(limits).await
    }
}

impl ScanArgs {
    fn range(&self) -> Range {
        let from = self.from.as_deref().unwrap_or_default().as_bytes();
        let range = match (&self.prefix, &self.to) {
            (Some(prefix), _) => Range::prefix(prefix.as_bytes()),
            (None, Some(to)) => Range::between(from, to.as_bytes()),
            (None, None) => Range::starting_at(from),
        };
        if self.reverse { range.reverse() } else { range }.limit(self.limit.unwrap_or(usize::MAX))
    }
}

fn row_json(key: &Bytes, value: &Bytes) -> Value {
    let mut json =
        json!({"key": String::from_utf8_lossy(key), "value": String::from_utf8_lossy(value)});
    add_base64(&mut json, &Record::put(key.clone(), value.clone()));
    json
}
