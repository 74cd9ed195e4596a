//! `millrace ingest postgres` and `millrace ingest mysql`.

use std::net::SocketAddr;
use std::path::PathBuf;
use std::time::Duration;

use anyhow::Result;
use clap::{Args, ValueEnum, value_parser};
use cli_support::Secret;
use client::async_client::Client;
use common::Refusal;
use ingest::Source;
use ingest::live::{Format, Metrics, MysqlSource, Options, PostgresSource, Progress, TableFilter};
use serde_json::json;

use super::{metrics, signals};
use crate::cli::connect::{ConnectArgs, block_on};
use crate::cli::exit::{Exit, Failure};
use crate::cli::output::{Output, progress};

const PASSWORD_VARIABLE: &str = "MILLRACE_SOURCE_PASSWORD";
const PROGRESS_INTERVAL: Duration = Duration::from_millis(200);

#[derive(Args, Debug)]
#[command(after_help = "Example:\n  \
    millrace ingest postgres postgres://cdc@localhost/shop --source shop --dir ./data\n\n\
    Needs PostgreSQL 14 or later with wal_level = logical. Each table becomes a stream SCHEMA.TABLE.\n\
    Run the same command again to resume. The slot retains WAL until it is dropped.")]
pub(crate) struct PostgresArgs {
    /// The database, as postgres://USER@HOST:PORT/DATABASE with libpq's options and variables.
    url: Secret,
    /// The replication slot to create (default: millrace_SOURCE).
    #[arg(long, value_name = "NAME")]
    slot: Option<String>,
    /// Reads this existing publication instead of maintaining one.
    #[arg(long, value_name = "NAME")]
    publication: Option<String>,
    /// Captures tables without the generated columns that PostgreSQL does not replicate.
    #[arg(long)]
    ignore_generated_columns: bool,
    #[command(flatten)]
    live: LiveArgs,
}

#[derive(Args, Debug)]
#[command(after_help = "Example:\n  \
    millrace ingest mysql mysql://cdc@localhost/shop --source shop --dir ./data\n\n\
    Needs a row binlog with GTIDs and binlog_row_metadata = FULL. Each table becomes a stream\n\
    DATABASE.TABLE. Run the same command again to resume.")]
pub(crate) struct MysqlArgs {
    /// The database, as mysql://USER@HOST:PORT/DATABASE. Options: sslmode, sslrootcert, sslcert, sslkey.
    url: Secret,
    /// Captures tables whose cascading foreign keys the server does not log, and misses those changes.
    #[arg(long)]
    ignore_cascades: bool,
    #[command(flatten)]
    live: LiveArgs,
}

#[derive(Args, Debug)]
#[command(after_help = "Example:\n  millrace ingest remove shop --dir ./data\n\n\
    The tables' streams stay. Drop PostgreSQL's slot and publication yourself.")]
pub(crate) struct RemoveArgs {
    /// The name that was given as --source.
    source: String,
    #[command(flatten)]
    connect: ConnectArgs,
}

#[derive(Args, Debug)]
struct LiveArgs {
    /// The name under which the position is stored. A second ingester with this name replaces the first.
    #[arg(long, default_value = "default")]
    source: String,
    /// A prefix for the names of the tables' streams.
    #[arg(long, default_value = "")]
    prefix: String,
    /// Captures only these tables: TABLE or SCHEMA.TABLE, with * as a wildcard. Repeatable.
    #[arg(long, value_name = "PATTERN", value_delimiter = ',')]
    table: Vec<String>,
    /// Leaves these tables out. Repeatable.
    #[arg(long, value_name = "PATTERN", value_delimiter = ',')]
    exclude: Vec<String>,
    /// The format of the records.
    #[arg(long, value_enum, default_value = "rows")]
    format: RecordFormat,
    /// Creates new tables as typed: only this source writes them, and their keys sort by value.
    #[arg(long)]
    typed: bool,
    /// File with the database password (default: the variable MILLRACE_SOURCE_PASSWORD).
    #[arg(long, value_name = "FILE")]
    password_file: Option<PathBuf>,
    /// Exits after catching up, instead of following until SIGINT or SIGTERM.
    #[arg(long)]
    once: bool,
    /// Discards the position, compares each table with its stream, and writes the differences.
    #[arg(long)]
    resnapshot: bool,
    /// Does not update the existing rows of a table with a key after its columns change.
    #[arg(long)]
    ignore_column_changes: bool,
    /// How often to look for new, altered and dropped tables.
    #[arg(long, value_name = "MS", default_value_t = 5000, value_parser = value_parser!(u64).range(10..))]
    catalog_interval_ms: u64,
    /// Serves /metrics on this address, without TLS or authentication.
    #[arg(long, value_name = "ADDRESS")]
    http: Option<SocketAddr>,
    #[command(flatten)]
    connect: ConnectArgs,
}

#[derive(Clone, Copy, Debug, ValueEnum)]
enum RecordFormat {
    /// Puts and deletes of JSON rows.
    Rows,
    /// Debezium's JSON envelope, without a schema.
    Debezium,
    /// The same with a Kafka Connect schema in each key and value, as JDBC sinks need.
    DebeziumSchema,
}

pub(super) fn postgres(args: &PostgresArgs, output: Output) -> Result<Exit> {
    let mut source = args.live.resolve(&args.url, PostgresSource::new)?;
    source.slot.clone_from(&args.slot);
    source.publication.clone_from(&args.publication);
    source.ignores_generated_columns = args.ignore_generated_columns;
    args.live
        .run(output, async |client, options, metrics| source.ingest(client, options, metrics).await)
}

pub(super) fn mysql(args: &MysqlArgs, output: Output) -> Result<Exit> {
    let mut source = args.live.resolve(&args.url, MysqlSource::new)?;
    source.ignores_cascades = args.ignore_cascades;
    args.live
        .run(output, async |client, options, metrics| source.ingest(client, options, metrics).await)
}

pub(super) fn remove(args: &RemoveArgs, output: Output) -> Result<Exit> {
    block_on(async {
        let client = args.connect.open().await?;
        ingest::live::remove_source(&client, &args.source).await?;
        client.close().await;
        output.print(&json!({"removed": args.source}), || {
            format!("removed source {}", args.source)
        })?;
        Ok(Exit::Done)
    })
}

impl LiveArgs {
    fn resolve<T>(
        &self,
        url: &Secret,
        new: fn(&str, Option<&Secret>) -> Result<T, Refusal>,
    ) -> Result<T, Failure> {
        let password = Secret::load(self.password_file.as_deref(), PASSWORD_VARIABLE)
            .map_err(|error| Failure::usage(format!("--password-file {error:#}")))?;
        new(url.reveal(), password.as_ref()).map_err(|refusal| Failure::usage(refusal.to_string()))
    }

    fn run(
        &self,
        output: Output,
        ingest: impl AsyncFnOnce(&Client, &Options, &Metrics) -> Result<()>,
    ) -> Result<Exit> {
        let (options, metrics) = (self.options(), Metrics::default());
        block_on(async {
            if let Some(address) = self.http {
                let address = metrics::serve(address, self.source.clone(), metrics.clone())?;
                output.print(&json!({"http": address}), || {
                    format!("metrics at http://{address}/metrics")
                })?;
            }
            let client = self.connect.open().await?;
            tokio::select! {
                outcome = Box::pin(ingest(&client, &options, &metrics)) => outcome?,
                () = signals(!self.once, 1)? => {}
                () = show_progress(&metrics) => {}
            }
            client.close().await;
            let Progress { snapshot_rows, changes, position, .. } = metrics.progress();
            let json =
                json!({"snapshot_rows": snapshot_rows, "changes": changes, "position": position});
            output.print(&json, || {
                format!("{snapshot_rows} snapshot rows, {changes} changes, position {position}")
            })?;
            Ok(Exit::Done)
        })
    }

    fn options(&self) -> Options {
        let (name, prefix) = (self.source.clone(), self.prefix.clone());
        let mut options = Options::new(Source { name, prefix, trims_positions: true });
        options.format = match self.format {
            RecordFormat::Rows => Format::Rows,
            RecordFormat::Debezium | RecordFormat::DebeziumSchema => Format::Debezium,
        };
        options.tables = TableFilter::new(self.table.clone(), self.exclude.clone());
        options.embeds_schemas = matches!(self.format, RecordFormat::DebeziumSchema);
        options.creates_typed = self.typed;
        options.once = self.once;
        options.resnapshot = self.resnapshot;
        options.ignores_column_changes = self.ignore_column_changes;
        options.catalog_interval = Duration::from_millis(self.catalog_interval_ms);
        options
    }
}

async fn show_progress(metrics: &Metrics) {
    let bar = progress("ingesting", 0);
    loop {
        let Progress { snapshot_rows, changes, .. } = metrics.progress();
        bar.set_position(snapshot_rows + changes);
        tokio::time::sleep(PROGRESS_INTERVAL).await;
    }
}
