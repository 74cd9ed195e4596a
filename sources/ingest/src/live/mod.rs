//! Change capture from a running PostgreSQL or MySQL.
//!
//! ```text
//! database --postgres, mysql--> events, snapshot rows --session--> sink --pipeline--> cluster
//! ```
//!
//! The invariant: the stream of each *synced* table folds to that table's rows at the stored checkpoint. A
//! table becomes synced through a snapshot that is taken exactly at a checkpoint and compared with the
//! stream. That serves the first run, an interrupted snapshot, a new table, and every change that the
//! database does not log as rows.

mod coalesce;
mod connect;
mod database;
mod debezium;
mod errors;
mod filter;
mod follow;
mod metrics;
mod mysql;
mod old_rows;
mod options;
mod postgres;
mod properties;
mod reconcile;
mod row_index;
mod session;
#[cfg(test)]
mod simulation;
mod sink;
mod socket;
mod state;
mod values;

use std::time::Duration;

use anyhow::Result;
use client::async_client::Client;
use common::Code;
use common::internal::Feature;

use self::database::{Database, is_interruption};
pub use self::filter::TableFilter;
pub use self::metrics::{Metrics, Progress};
pub use self::mysql::MysqlSource;
pub use self::options::{Format, Options};
pub use self::postgres::PostgresSource;
use self::session::Session;
use self::sink::Sink;
use self::state::Settings;
pub use self::state::remove_source;
use crate::retry::client_code;
use crate::runtime::sleep;

const RECONNECT_DELAY_MIN: Duration = Duration::from_millis(100);
const RECONNECT_DELAY_MAX: Duration = Duration::from_secs(5);

/// Takes over the source, and runs one session for each connection to the database.
async fn run<D: Database>(
    client: &Client,
    options: &Options,
    metrics: &Metrics,
    connect: impl AsyncFn() -> Result<D>,
) -> Result<()> {
    let mut database = connect().await?;
    let settings = check(client, options, &mut database).await?;
    let mut sink = Sink::claim(client, options, &settings, metrics).await?;
    let (mut first, mut delay) = (Some(database), RECONNECT_DELAY_MIN);
    loop {
        let commits_before = sink.commits();
        let session = async {
            let database = match first.take() {
                Some(database) => database,
                None => connect().await?,
            };
            settings.check_origin(database.origin())?;
            metrics.update(|progress| progress.is_connected = true);
            Session::new(database, &mut sink, options).run().await
        };
        let Err(error) = session.await else { return Ok(()) };
        metrics.update(|progress| progress.is_connected = false);
        if is_interruption(&error) {
            // Keeps what was read, so that a step which outlasts each connection still makes progress.
            sink.flush().await.or_else(|error| sink.adopt_commit_limit(error))?;
            if sink.commits() > commits_before {
                delay = RECONNECT_DELAY_MIN;
            }
            tracing::warn!("{error:#}; reconnecting in {delay:?}");
            metrics.update(|progress| progress.reconnects += 1);
            sleep(delay).await;
            delay = RECONNECT_DELAY_MAX.min(delay * 2);
        } else {
            // Explains a commit that failed because its stream is gone.
            if client_code(&error) == Some(Code::UnknownStream) {
                sink.check_streams().await?;
            }
            sink.adopt_commit_limit(error)?;
        }
        sink.rewind().await?;
    }
}

/// Refuses wrong options before a running ingester is fenced or anything is created.
async fn check(
    client: &Client,
    options: &Options,
    database: &mut impl Database,
) -> Result<Settings> {
    if options.creates_typed && options.format != Format::Rows {
        return errors::refuse(Code::Malformed, "--typed needs --format rows");
    } else if options.creates_typed || options.embeds_schemas {
        client.handle().require(Feature::Schemas).await?;
    }
    let settings = Settings::new(options, database.origin());
    if let Some(stored) = state::stored_settings(client, &options.source.name).await? {
        stored.check(&settings, options.resnapshot)?;
        return Ok(settings);
    }
    if !options.resnapshot {
        database.check_unused().await?;
    }
    let mut tables = database.tables().await?;
    options.tables.check_matches(&tables)?;
    tables.retain(|table| options.tables.selects(&table.name, &table.definition.parents));
    session::refuse_blocked(&tables)?;
    Ok(settings)
}
