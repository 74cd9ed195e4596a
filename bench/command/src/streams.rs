//! Many streams at once: one transaction defines hundreds.
//!
//! ```text
//!  names --> catalog at R --> those that are missing, in chunks --> commits at R, side by side
//!              ^                                                        |
//!              '---- again, until none is missing ----------------------'
//! ```
//!
//! Ten thousand definitions one by one would each wait for the view of the catalog to catch up with the one
//! before. Names and ids are conflict keys, so whoever defines streams meanwhile only costs another turn.

use std::collections::BTreeMap;

use anyhow::{Result, bail};
use client::Transaction;
use client::async_client::Client;
use common::catalog::StreamDefinition;
use common::{Code, StreamId};

/// Definitions in one transaction.
const CHUNK_STREAMS: usize = 500;
/// Turns until every stream exists; each but the first means that somebody else has defined some.
const TURNS_MAX: u32 = 32;

/// The stream of this name, created if it is missing.
pub(super) async fn ensure_stream(client: &Client, name: &str) -> Result<StreamId> {
    Ok(ensure_streams(client, &[name.to_owned()]).await?[0])
}

/// The streams of these names, in their order; those that are missing are created.
pub(super) async fn ensure_streams(client: &Client, names: &[String]) -> Result<Vec<StreamId>> {
    for _ in 0..TURNS_MAX {
        // What comes after it conflicts, or is in the list already.
        let read_version = client.read_version().await?;
        let known: BTreeMap<_, _> = client.list_streams().await?.into_iter().collect();
        let missing: Vec<&String> =
            names.iter().filter(|name| !known.contains_key(*name)).collect();
        if missing.is_empty() {
            return Ok(names.iter().map(|name| known[name]).collect());
        }
        // Ascending by id, so each name keeps its highest.
        let deleted: BTreeMap<_, _> = client.list_deleted_streams().await?.into_iter().collect();
        let (reused, missing): (Vec<_>, Vec<_>) =
            missing.into_iter().partition(|name| deleted.contains_key(*name));
        let last = known.values().chain(deleted.values()).max().copied();
        let first = last.map_or(StreamId::FIRST_USER, |last| last.plus(1));
        let ids = (0..).map(|place| first.plus(place));
        let definitions: Vec<_> = missing.into_iter().zip(ids).collect();
        let mut verdicts = Vec::new();
        for chunk in definitions.chunks(CHUNK_STREAMS) {
            let mut transaction = Transaction::new();
            transaction.read_version(read_version);
            for (name, stream) in chunk {
                let definition = StreamDefinition { name: (*name).clone(), stream: *stream };
                transaction.record(StreamId::CATALOG, &definition.to_record());
            }
            verdicts.push(client.submit(transaction).await);
        }
        for verdict in verdicts {
            match verdict.await {
                Err(error) if !is_race(error.code()) => return Err(error.into()),
                Ok(_) | Err(_) => {}
            }
        }
        for name in reused {
            match client.create_stream(name).await {
                Err(error) if !is_race(error.code()) => return Err(error.into()),
                Ok(_) | Err(_) => {}
            }
        }
    }
    bail!("creating streams conflicted with other clients {TURNS_MAX} times");
}

const fn is_race(code: Code) -> bool {
    matches!(code, Code::Conflict | Code::TooOld | Code::StreamExists)
}
