//! `millrace ingest`: loads database changes into streams, exactly once.

mod live;
mod metrics;
mod wal2json;

use anyhow::Result;
use clap::Subcommand;
use tokio::signal::unix::{SignalKind, signal};

use super::exit::Exit;
use super::output::Output;

/// The kind of input.
#[derive(Subcommand, Debug)]
pub(crate) enum IngestVerb {
    /// Copies the tables of a PostgreSQL database, then follows their changes.
    Postgres(live::PostgresArgs),
    /// Copies the tables of a MySQL or MariaDB database, then follows their changes.
    Mysql(live::MysqlArgs),
    /// Ingests PostgreSQL changes captured with wal2json.
    Wal2json(wal2json::Wal2jsonArgs),
    /// Deletes the stored position of a source, so that its name can be used anew.
    Remove(live::RemoveArgs),
}

/// Runs `ingest`.
///
/// # Errors
/// When the input is invalid or the cluster is unavailable.
pub(crate) fn run(verb: &IngestVerb, output: Output) -> Result<Exit> {
    match verb {
        IngestVerb::Postgres(args) => live::postgres(args, output),
        IngestVerb::Mysql(args) => live::mysql(args, output),
        IngestVerb::Wal2json(args) => wal2json::run(args, output),
        IngestVerb::Remove(args) => live::remove(args, output),
    }
}

/// When following, completes after `count` stop signals. Otherwise a signal kills the process, so an
/// incomplete run never exits with 0.
fn signals(follows: bool, count: u32) -> Result<impl Future<Output = ()>> {
    let listen = |kind| follows.then(|| signal(kind)).transpose();
    let listeners = listen(SignalKind::interrupt())?.zip(listen(SignalKind::terminate())?);
    Ok(async move {
        let Some((mut interrupt, mut terminate)) = listeners else {
            return std::future::pending().await;
        };
        for _ in 0..count {
            tokio::select! {
                _ = interrupt.recv() => {}
                _ = terminate.recv() => {}
            }
        }
    })
}
