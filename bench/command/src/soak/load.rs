//! Writers: appends and conflicting transactions, each commit under an idempotency id.
//!
//! ```text
//!  due --> commit under a fresh id --ok--> told: the series go on
//!              |          |  conflict --> fresh id, new read version
//!              |          '- any error --> counted; again under the same id
//! ```
//!
//! A writer has one commit on its way and goes on only when that is acknowledged, so that its sequences are
//! dense whatever happens to the node. What is due while the node is down is passed over.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::{Duration, Instant};

use client::async_client::Client;
use client::{Error, Transaction, conflict_key};
use common::{Code, IdempotencyId, Prng, StreamId, Version};

use super::check::Told;
use crate::Latencies;
use crate::schedule::stamped;

/// After an error a writer rests this long.
pub(super) const REST: Duration = Duration::from_millis(50);
/// A writer that is late by more starts its schedule anew.
const LATE_MAX: Duration = Duration::from_millis(100);
/// One of so many writers runs transactions; the others append.
const TRANSACTIONS_ONE_OF: u64 = 4;
/// Keys that transactions read and write two of: few, so that some conflict.
const KEYS: u64 = 8;
/// One of so many appends is large and goes to two streams.
const LARGE_ONE_OF: u64 = 8;
/// Records for each stream of a large append.
const LARGE_RECORDS: u64 = 4;
/// Attempts at one commit after the end of the load.
const LAST_ATTEMPTS_MAX: u32 = 100;

/// What all tasks of a run have seen.
#[derive(Default)]
pub(super) struct Ledger {
    pub(super) told: Told,
    pub(super) commits: u64,
    pub(super) records: u64,
    pub(super) record_bytes: u64,
    pub(super) conflicts: u64,
    pub(super) latencies: Latencies,
    pub(super) errors: u64,
    pub(super) first_error: Option<String>,
    /// The longest time without an acknowledgement.
    pub(super) longest_gap: Duration,
    last: Option<Instant>,
}

impl Ledger {
    pub(super) fn error(&mut self, what: &str, error: &dyn core::fmt::Display) {
        self.errors += 1;
        self.first_error.get_or_insert_with(|| format!("{what}: {error}"));
    }

    fn acknowledge(&mut self, writer: u64, parts: &[(StreamId, u64)], size: usize, took: Duration) {
        let now = Instant::now();
        if let Some(last) = self.last.replace(now) {
            self.longest_gap = self.longest_gap.max(now - last);
        }
        self.commits += 1;
        self.latencies.record(took);
        for (stream, count) in parts {
            *self.told.entry((*stream, writer)).or_default() += count;
            self.records += count;
            self.record_bytes += count * size as u64;
        }
    }
}

/// One caller in a loop.
pub(super) struct Writer {
    /// From 0; what its records begin with.
    pub(super) number: u64,
    pub(super) client: Client,
    pub(super) streams: Rc<[StreamId]>,
    pub(super) size: usize,
    /// Between two commits.
    pub(super) interval: Duration,
    pub(super) ledger: Rc<RefCell<Ledger>>,
    pub(super) is_over: Rc<Cell<bool>>,
    /// The next sequence of each stream.
    pub(super) next: BTreeMap<StreamId, u64>,
    pub(super) ids: u64,
}

impl Writer {
    /// Commits until the load is over and the last commit has its verdict.
    pub(super) async fn run(mut self) {
        let mut prng = Prng::derive(1, "bench.soak", self.number);
        let mut due = Instant::now() + self.interval.mul_f64(prng.below(1000) as f64 / 1000.0);
        for number in 0_u64.. {
            tokio::time::sleep_until(due.into()).await;
            if self.is_over.get() {
                return;
            }
            let parts = self.parts(number);
            let keys = self.number.is_multiple_of(TRANSACTIONS_ONE_OF).then(|| {
                let first = prng.below(KEYS);
                [first, (first + 1 + prng.below(KEYS - 1)) % KEYS]
            });
            if !self.commit(&parts, keys).await {
                return;
            }
            let now = Instant::now();
            due += self.interval;
            if due + LATE_MAX < now {
                due = now;
            }
        }
    }

    /// Streams of a commit and how many records of each.
    fn parts(&self, number: u64) -> Vec<(StreamId, u64)> {
        let count = self.streams.len() as u64;
        let stream = |step: u64| {
            let place = (self.number + number + step) % count;
            self.streams[usize::try_from(place).expect("a place in a slice")]
        };
        if number % LARGE_ONE_OF != LARGE_ONE_OF - 1 {
            return vec![(stream(0), 1)];
        }
        match count {
            1 => vec![(stream(0), LARGE_RECORDS)],
            _ => vec![(stream(0), LARGE_RECORDS), (stream(1), LARGE_RECORDS)],
        }
    }

    fn fresh_id(&mut self) -> IdempotencyId {
        self.ids += 1;
        let mut id = [0; 16];
        id[..8].copy_from_slice(&self.number.to_be_bytes());
        id[8..].copy_from_slice(&self.ids.to_be_bytes());
        IdempotencyId(id)
    }

    /// Commits this, whatever it takes; `false` when the load is over and it could not be.
    async fn commit(&mut self, parts: &[(StreamId, u64)], keys: Option<[u64; 2]>) -> bool {
        let began = Instant::now();
        let mut last_attempts = 0;
        'attempt: loop {
            let read_version = match keys {
                Some(_) => self.client.read_version().await.map(Some),
                None => Ok(None),
            };
            let id = self.fresh_id();
            let mut is_fresh = true;
            loop {
                let committed = match &read_version {
                    Ok(at) => {
                        let mut transaction = self.transaction(parts, keys.zip(*at));
                        match std::mem::take(&mut is_fresh) {
                            true => transaction.fresh_idempotency_id(id),
                            false => transaction.idempotency_id(id),
                        };
                        self.client.commit(transaction).await.map(drop)
                    }
                    Err(error) => Err(error.clone()),
                };
                match committed {
                    Ok(()) => {
                        self.acknowledge(parts, began.elapsed());
                        return true;
                    }
                    Err(error) if keys.is_some() && is_conflict(&error) => {
                        self.ledger.borrow_mut().conflicts += 1;
                        continue 'attempt;
                    }
                    Err(error) => {
                        let what = format!("writer {}", self.number);
                        self.ledger.borrow_mut().error(&what, &error);
                    }
                }
                last_attempts += u32::from(self.is_over.get());
                if last_attempts > LAST_ATTEMPTS_MAX {
                    return false;
                }
                tokio::time::sleep(REST).await;
                if read_version.is_err() {
                    continue 'attempt;
                }
            }
        }
    }

    fn transaction(
        &self,
        parts: &[(StreamId, u64)],
        reads: Option<([u64; 2], Version)>,
    ) -> Transaction {
        let mut transaction = Transaction::new();
        for (stream, count) in parts {
            let next = self.next.get(stream).copied().unwrap_or(0);
            for sequence in next..next + count {
                transaction.append(*stream, stamped(self.number, sequence, self.size));
            }
        }
        if let Some((keys, read_version)) = reads {
            transaction.read_version(read_version);
            for key in keys {
                let key = conflict_key(self.streams[0], &key.to_be_bytes());
                transaction.read_point(&key).write_point(&key);
            }
        }
        transaction
    }

    fn acknowledge(&mut self, parts: &[(StreamId, u64)], took: Duration) {
        for (stream, count) in parts {
            *self.next.entry(*stream).or_default() += count;
        }
        self.ledger.borrow_mut().acknowledge(self.number, parts, self.size, took);
    }
}

fn is_conflict(error: &Error) -> bool {
    matches!(error.code(), Code::Conflict | Code::TooOld)
}
