//! Optimistic transactions in closed loops: read two keys, write both if nobody else has.

use std::cell::{Cell, RefCell};
use std::rc::Rc;
use std::time::Instant;

use anyhow::Result;
use cli_support::output::Output;
use client::Transaction;
use client::async_client::Client;
use common::{Code, Prng, StreamId};
use serde_json::json;
use tokio::task::spawn_local;

use super::{Latencies, LoadArgs, Target, close_clients, extend};
use crate::streams::ensure_stream;
use crate::txn_values::Tables;

#[derive(Default)]
pub(super) struct Counts {
    pub(super) latencies: RefCell<Latencies>,
    pub(super) conflicts: Cell<u64>,
}

/// With `value_bytes`, the transactions read values of that size; otherwise they only declare their reads.
pub(super) async fn run(
    load: &LoadArgs,
    keys: u64,
    value_bytes: Option<usize>,
    output: Output,
) -> Result<()> {
    let target = Target::open(&load.target)?;
    for clients in &load.clients {
        let handles = load.open(&target.connect, *clients).await?;
        let stream = ensure_stream(&handles[0], "bench/txn").await?;
        let tables = match value_bytes {
            Some(size) => Some(Rc::new(Tables::fill(&handles, keys, size).await?)),
            None => None,
        };
        let counts = Rc::new(Counts::default());
        let start = |caller: usize, period| {
            let client = handles[caller % handles.len()].clone();
            let counts = Rc::clone(&counts);
            let prng = Prng::derive(1, "bench.txn", caller as u64);
            match tables.clone() {
                Some(tables) => spawn_local(tables.call(caller, prng, period, counts)),
                None => spawn_local(call(client, stream, keys, prng, period, counts)),
            }
        };
        let costs = target.measure(load, *clients, start).await?;
        if let Some(tables) = tables {
            tables.check().await?;
        }
        let latencies = counts.latencies.replace(Latencies::default());
        let (commits, conflicts) = (latencies.count(), counts.conflicts.get());
        let mut json = latencies.json();
        let rest = json!({
            "clients": clients,
            "connections": handles.len(),
            "keys": keys,
            "value_bytes": value_bytes,
            "commits_per_s": (commits as f64 / load.seconds as f64).round(),
            "conflict_ratio": conflicts as f64 / (commits + conflicts).max(1) as f64,
            "costs": costs.json(),
        });
        extend(&mut json, rest);
        output.print(&json, || {
            format!(
                "{clients:5} clients  {:>8} commits/s  p50 {:>6} us  p99 {:>6} us  conflicts {:.4}",
                json["commits_per_s"], json["p50_us"], json["p99_us"], json["conflict_ratio"]
            )
        })?;
        close_clients(handles).await;
    }
    target.close()
}

pub(super) async fn call(
    client: Client,
    stream: StreamId,
    keys: u64,
    mut prng: Prng,
    (begin, end): (Instant, Instant),
    counts: Rc<Counts>,
) -> Result<()> {
    loop {
        let sent = Instant::now();
        if sent >= end {
            return Ok(());
        }
        let keys = two_keys(&mut prng, keys);
        let mut transaction = Transaction::new();
        transaction.conflict_on_keys().read_version(client.read_version().await?);
        for key in keys {
            transaction.read_point(&client::conflict_key(stream, &key));
            transaction.put(stream, key.to_vec(), sent.elapsed().as_nanos().to_le_bytes().to_vec());
        }
        let is_measured = sent >= begin;
        match client.commit(transaction).await {
            Ok(_) if is_measured => counts.latencies.borrow_mut().record(sent.elapsed()),
            Ok(_) => {}
            Err(error) if matches!(error.code(), Code::Conflict | Code::TooOld) => {
                counts.conflicts.set(counts.conflicts.get() + u64::from(is_measured));
            }
            Err(error) => return Err(error.into()),
        }
    }
}

pub(super) fn two_keys(prng: &mut Prng, keys: u64) -> [[u8; 8]; 2] {
    let first = prng.below(keys);
    [first, (first + 1 + prng.below(keys - 1)) % keys].map(u64::to_be_bytes)
}
