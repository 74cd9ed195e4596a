//! Fills one Millrace stream, and measures the cost of reading it from the start, any number of times.

use std::time::Instant;

use anyhow::{Context, Result, ensure};
use client::{Client, ConnectOptions, Transaction};
use common::{Prng, Version};
use futures_util::{StreamExt, TryStreamExt, stream};
use serde_json::{Value, json};

use crate::Options;
use crate::millrace::{connect_options, count_records};
use crate::usage::Usage;
use crate::value::{self, VALUE_BYTES};

const STREAM: &str = "load_pull";
const FILL_BATCH_RECORDS: usize = 100;
const FILL_IN_FLIGHT: usize = 16;

pub(crate) async fn fill(options: &Options) -> Result<Value> {
    let client = connect(options).await?;
    let log = client.create_stream(STREAM).await?;
    let mut prng = Prng::new(0);
    let batches = options.bytes.div_ceil((FILL_BATCH_RECORDS * VALUE_BYTES) as u64);
    let commits = stream::iter(0..batches).map(|_| {
        let mut transaction = Transaction::new();
        for _ in 0..FILL_BATCH_RECORDS {
            transaction.append(log, value::random(&mut prng));
        }
        client.commit(transaction)
    });
    commits.buffer_unordered(FILL_IN_FLIGHT).try_for_each(async |_| Ok(())).await?;
    let records = count_records(&client, log).await?;
    client.close().await;
    Ok(json!({"records": records}))
}

pub(crate) async fn pull(options: &Options) -> Result<Value> {
    let client = connect(options).await?;
    let log = client.find_stream(STREAM).await?.context("no stream to pull: run fill first")?;
    let (stored, until) = (count_records(&client, log).await?, client.read_version().await?);

    let (before, started) = (Usage::read(&options.pids)?, Instant::now());
    let mut pull = client.pull([log], Version::ZERO).await?;
    let (mut through, mut records) = (Version::ZERO, 0);
    while through < until {
        let pulled = pull.next_until(until).await?;
        let blocks = pulled.batches.iter().flat_map(|batch| &batch.blocks);
        records += blocks.map(|block| u64::from(block.record_count)).sum::<u64>();
        through = pulled.through;
    }
    let seconds = started.elapsed().as_secs_f64();
    let usage = Usage::read(&options.pids)?.since(&before);
    drop(pull);
    client.close().await;

    ensure!(records == stored, "pulled {records} of {stored} records");
    let gb = records as f64 * VALUE_BYTES as f64 / 1e9;
    Ok(json!({
        "records": records,
        "mb_per_s": gb * 1e3 / seconds,
        "server_cpu_s_per_gb": usage.server / gb,
        "main_thread_cpu_s_per_gb": usage.busiest_main_thread() / gb,
        "client_cpu_s_per_gb": usage.client / gb,
        "other_cpu_share": usage.other_share(),
    }))
}

/// Without discovery, so that the traffic takes the route of the given address.
async fn connect(options: &Options) -> Result<Client> {
    let connect_options = ConnectOptions { discover: false, ..connect_options(options)? };
    Ok(Client::connect(options.address.split(','), connect_options).await?)
}
