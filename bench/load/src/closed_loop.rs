//! Runs callers that each send their next request when the last is answered, and checks the result.
//!
//! ```text
//!  create -> connect -> warm-up -> measured window -> drain -> compare the server's count
//! ```

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use common::Prng;
use futures_util::future::try_join_all;
use futures_util::{StreamExt, stream};
use hdrhistogram::Histogram;
use serde_json::{Value, json};
use tokio::time::sleep;

use crate::store::{Outcome, Store};
use crate::usage::{Usage, resident_mib};
use crate::{Options, Work, value};

/// Handshakes in progress, few enough for any listen backlog.
const CONNECTING_MAX: usize = 32;

pub(crate) async fn run<S: Store>(options: &Options) -> Result<Value> {
    let store = S::create(options).await?;
    let (connections, failure) = connect(&store, options.connections()).await;
    if let Some(error) = failure {
        // A limit of the server is a result, not an error of the run.
        let figures =
            json!({"connected": connections.len(), "connect_error": format!("{error:#}")});
        store.close(connections).await?;
        return Ok(figures);
    }
    let connected_mib = resident_mib(&options.pids)?;
    let tally = Tally { phase: Phase::WarmUp, committed: 0, aborted: 0, us: Histogram::new(3)? };
    let run = Arc::new(Run { store, connections, tally: Mutex::new(tally) });

    let callers = (0..options.callers).map(|index| {
        let caller = call(run.clone(), index, options.work, options.batch, options.keys);
        let task = tokio::spawn(caller);
        async { task.await? }
    });
    let (_, (seconds, usage)) = tokio::try_join!(try_join_all(callers), measure(&run, options))?;
    let loaded_mib = resident_mib(&options.pids)?;

    let Run { store, connections, tally } = Arc::into_inner(run).context("a caller still runs")?;
    let tally = tally.into_inner().unwrap_or_else(PoisonError::into_inner);
    let (stored, acknowledged) = match options.work {
        Work::Transact => (store.count_updates().await?, tally.committed * 2),
        _ => (store.count_records().await?, tally.committed * u64::from(options.batch)),
    };
    store.close(connections).await?;
    ensure!(
        stored == acknowledged,
        "the server has {stored} writes and acknowledged {acknowledged}"
    );
    ensure!(!tally.us.is_empty(), "nothing committed in {seconds:.1} s");

    let commits = tally.us.len() as f64;
    let records = if options.work == Work::Transact { 1 } else { options.batch };
    let mut figures = usage.figures(&tally.us, records, seconds);
    figures["aborted_share"] = json!(tally.aborted as f64 / (tally.aborted as f64 + commits));
    figures["connected_mib"] = json!(connected_mib);
    figures["loaded_mib"] = json!(loaded_mib);
    figures["verified_writes"] = json!(stored);
    Ok(figures)
}

struct Run<S: Store> {
    store: S,
    connections: Vec<S::Connection>,
    tally: Mutex<Tally>,
}

impl<S: Store> Run<S> {
    fn tally(&self) -> MutexGuard<'_, Tally> {
        self.tally.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

struct Tally {
    phase: Phase,
    /// In all phases.
    committed: u64,
    /// In the measured window.
    aborted: u64,
    /// Latencies of the commits that were acknowledged in the measured window.
    us: Histogram<u64>,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Phase {
    WarmUp,
    Measured,
    Drain,
}

/// Returns the connections that opened before the first failure, and that failure.
async fn connect<S: Store>(store: &S, count: u32) -> (Vec<S::Connection>, Option<anyhow::Error>) {
    let mut attempts =
        stream::iter(0..count).map(|index| store.connect(index)).buffer_unordered(CONNECTING_MAX);
    let mut connections = Vec::new();
    while let Some(attempt) = attempts.next().await {
        match attempt {
            Ok(connection) => connections.push(connection),
            Err(error) => return (connections, Some(error)),
        }
    }
    (connections, None)
}

async fn measure<S: Store>(run: &Run<S>, options: &Options) -> Result<(f64, Usage)> {
    sleep(Duration::try_from_secs_f64(options.warm_up_seconds)?).await;
    let before = Usage::read(&options.pids)?;
    let started = Instant::now();
    run.tally().phase = Phase::Measured;
    sleep(Duration::try_from_secs_f64(options.seconds)?).await;
    run.tally().phase = Phase::Drain;
    if options.work == Work::Insert {
        run.store.catch_up().await?;
    }
    Ok((started.elapsed().as_secs_f64(), Usage::read(&options.pids)?.since(&before)))
}

async fn call<S: Store>(
    run: Arc<Run<S>>,
    index: u32,
    work: Work,
    batch: u32,
    keys: u32,
) -> Result<()> {
    let connection = &run.connections[index as usize % run.connections.len()];
    let mut prng = Prng::derive(0, "caller", index.into());
    loop {
        let started = Instant::now();
        let outcome = if work == Work::Transact {
            run.store.transact(connection, two_keys(keys, &mut prng), &mut prng).await?
        } else if work == Work::Insert {
            let rows = (0..batch).map(|_| (prng.next().cast_signed(), value::random(&mut prng)));
            run.store.insert(connection, rows.collect()).await?
        } else {
            let values = (0..batch).map(|_| value::random(&mut prng)).collect();
            run.store.append(connection, values).await?
        };
        let us = u64::try_from(started.elapsed().as_micros())?;
        let mut tally = run.tally();
        tally.committed += u64::from(outcome == Outcome::Committed);
        match (tally.phase, outcome) {
            (Phase::WarmUp, _) => {}
            (Phase::Measured, Outcome::Committed) => tally.us.record(us)?,
            (Phase::Measured, Outcome::Aborted) => tally.aborted += 1,
            (Phase::Drain, _) => return Ok(()),
        }
    }
}

/// Uniform, distinct and ascending.
fn two_keys(keys: u32, prng: &mut Prng) -> [u32; 2] {
    let first = prng.below(keys.into()) as u32;
    let second = prng.below(u64::from(keys) - 1) as u32;
    if second < first { [second, first] } else { [first, second + 1] }
}
