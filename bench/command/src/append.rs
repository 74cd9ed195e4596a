//! Durable appends or puts in closed loops: one record a commit, or many.

use std::cell::RefCell;
use std::rc::Rc;
use std::time::Instant;

use anyhow::Result;
use bytes::Bytes;
use cli_support::output::{Output, progress};
use client::Transaction;
use client::async_client::Client;
use common::{Prng, StreamId};
use futures_util::{StreamExt, TryStreamExt, stream};
use millrace_client::{Database, Limits, RunOptions, Table};
use serde_json::json;

use super::accounts::Costs;
use super::{CONCURRENT_OPENS, Latencies, LoadArgs, Target, close_clients, extend, round};
use crate::streams::ensure_stream;

/// One connection, and where it writes.
#[derive(Clone)]
enum Writer {
    Stream(Client, StreamId),
    Table { db: Database, table: Table, key_count: u64 },
}

/// Runs `append`, or `batch` with many records.
pub(super) async fn run(load: &LoadArgs, records: u64, size: usize, output: Output) -> Result<()> {
    let target = Target::open(&load.target)?;
    for clients in &load.clients {
        let handles = load.open(&target.connect, *clients).await?;
        let opening = stream::iter(handles.iter().enumerate())
            .map(|(index, client)| Writer::open(client, load.table_keys, index % load.tables));
        let writers: Vec<_> = opening.buffered(CONCURRENT_OPENS).try_collect().await?;
        let (latencies, costs) =
            measure(&target, &writers, *clients, (records, size), load).await?;
        let seconds = load.seconds as f64;
        let acks_per_s = latencies.count() as f64 / seconds;
        let mb_per_s = costs.bytes_written as f64 / seconds / 1e6;
        let mut json = latencies.json();
        let rest = json!({
            "clients": clients,
            "connections": handles.len(),
            "records": records,
            "size": size,
            "seconds": seconds,
            "acks_per_s": acks_per_s.round(),
            "records_per_s": (acks_per_s * records as f64).round(),
            "flushes": costs.flushes,
            "bytes": costs.bytes_written,
            "mb_per_s": round(mb_per_s, 1),
            "costs": costs.json(),
        });
        extend(&mut json, rest);
        output.print(&json, || {
            format!(
                "{clients:5} clients  {:>8} acks/s  p50 {:>6} us  p99 {:>6} us  {} flushes  {} MB/s to disk",
                json["acks_per_s"], json["p50_us"], json["p99_us"], json["flushes"], json["mb_per_s"]
            )
        })?;
        close_clients(handles).await;
    }
    target.close()
}

async fn measure(
    target: &Target,
    writers: &[Writer],
    clients: usize,
    (records, size): (u64, usize),
    load: &LoadArgs,
) -> Result<(Latencies, Costs)> {
    let bar = progress("appending", 0);
    let value = Bytes::from(vec![b'x'; size]);
    let latencies = Rc::new(RefCell::new(Latencies::default()));
    let start = |caller: usize, (begin, end): (Instant, Instant)| {
        let writer = writers[caller % writers.len()].clone();
        let mut prng = Prng::derive(1, "bench.append", caller as u64);
        let (value, latencies, bar) = (value.clone(), Rc::clone(&latencies), bar.clone());
        tokio::task::spawn_local(async move {
            loop {
                let sent = Instant::now();
                if sent >= end {
                    return anyhow::Ok(());
                }
                writer.commit(records, &value, &mut prng).await?;
                let now = Instant::now();
                if sent >= begin && now <= end {
                    latencies.borrow_mut().record(now - sent);
                    bar.inc(1);
                }
            }
        })
    };
    let costs = target.measure(load, clients, start).await?;
    bar.finish_and_clear();
    Ok((latencies.take(), costs))
}

impl Writer {
    async fn open(client: &Client, table_keys: Option<u64>, table: usize) -> Result<Self> {
        let Some(key_count) = table_keys else {
            return Ok(Self::Stream(client.clone(), ensure_stream(client, "bench/append").await?));
        };
        let db = Database::on_client(client.clone(), Limits::default()).await?;
        let name = if table == 0 { "bench/rows".to_owned() } else { format!("bench/rows-{table}") };
        Ok(Self::Table { table: db.table(&name).await?, db, key_count })
    }

    async fn commit(&self, records: u64, value: &Bytes, prng: &mut Prng) -> Result<()> {
        match self {
            Self::Stream(client, stream) => {
                let mut transaction = Transaction::new();
                for _ in 0..records {
                    transaction.append(*stream, value.clone());
                }
                client.commit(transaction).await?;
            }
            Self::Table { db, table, key_count } => {
                let keys =
                    Vec::from_iter((0..records).map(|_| prng.below(*key_count).to_be_bytes()));
                let options = RunOptions::new().idempotency_id(db.new_idempotency_id());
                db.run_with(options, async |tx| {
                    keys.iter().try_for_each(|key| tx.put(table, key, value))
                })
                .await?;
            }
        }
        Ok(())
    }
}
