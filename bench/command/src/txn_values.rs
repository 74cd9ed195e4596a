//! `bench txn --read-values`: the SDK's transactions on a table, which read two values and write both back.
//!
//! Each value begins with a counter that the transaction increments. Their sum is checked after each run, so
//! a stale read that commits fails the benchmark. Each connection keeps its own copy of the table.

use std::cell::Cell;
use std::rc::Rc;
use std::time::Instant;

use anyhow::{Context, Result, ensure};
use client::async_client::Client;
use common::Prng;
use millrace_client::{Database, Limits, Range, RunOptions, Table};

use crate::txn::{Counts, two_keys};

const COUNTER_BYTES: usize = size_of::<u64>();
/// Bytes of rows in one transaction while the table is filled.
const LOAD_BYTES: usize = 1 << 20;

/// The table, as each connection has it.
pub(super) struct Tables {
    connections: Vec<(Database, Table)>,
    keys: u64,
    commits: Cell<u64>,
}

impl Tables {
    /// Sets every counter to zero, and loads the table on each connection.
    pub(super) async fn fill(clients: &[Client], keys: u64, size: usize) -> Result<Self> {
        let mut connections = Vec::new();
        for client in clients {
            let db = Database::on_client(client.clone(), Limits::default()).await?;
            let table = db.table("bench/txn-values").await?;
            connections.push((db, table));
        }
        let ((db, table), value) = (&connections[0], vec![0; size]);
        let rows = (LOAD_BYTES / size).clamp(1, 1000);
        for first in (0..keys).step_by(rows) {
            let range = first..keys.min(first + rows as u64);
            db.run(async |tx| {
                range.clone().try_for_each(|key| tx.put(table, key.to_be_bytes(), &value))
            })
            .await?;
        }
        for (db, table) in &connections {
            db.run(async |tx| tx.get(table, []).await).await?;
        }
        Ok(Self { connections, keys, commits: Cell::new(0) })
    }

    /// One caller's closed loop.
    pub(super) async fn call(
        self: Rc<Self>,
        caller: usize,
        mut prng: Prng,
        (begin, end): (Instant, Instant),
        counts: Rc<Counts>,
    ) -> Result<()> {
        let (db, table) = &self.connections[caller % self.connections.len()];
        loop {
            let sent = Instant::now();
            if sent >= end {
                return Ok(());
            }
            let keys = two_keys(&mut prng, self.keys);
            let committed = db.run_with(RunOptions::new(), async |tx| {
                for (key, value) in keys.iter().zip(tx.get_many(table, keys).await?) {
                    let mut value = Vec::from(value.unwrap_or_default());
                    if let Some(counter) = value.first_chunk_mut() {
                        *counter = (u64::from_le_bytes(*counter) + 1).to_le_bytes();
                    }
                    tx.put(table, key, value)?;
                }
                Ok(())
            });
            let attempts = committed.await?.attempts;
            self.commits.set(self.commits.get() + 1);
            if sent >= begin {
                counts.latencies.borrow_mut().record(sent.elapsed());
                counts.conflicts.set(counts.conflicts.get() + u64::from(attempts - 1));
            }
        }
    }

    /// Fails unless each commit has added two to the counters.
    pub(super) async fn check(&self) -> Result<()> {
        let (db, table) = &self.connections[0];
        let mut sum = 0;
        // An earlier run may have left more keys.
        for (_, value) in db
            .run(async |tx| tx.scan(table, Range::all()).await)
            .await?
            .iter()
            .take(self.keys as usize)
        {
            sum += u64::from_le_bytes(
                *value.first_chunk::<COUNTER_BYTES>().context("a value is too short")?,
            );
        }
        let commits = self.commits.get();
        ensure!(sum == 2 * commits, "the counters sum to {sum} after {commits} commits");
        Ok(())
    }
}
