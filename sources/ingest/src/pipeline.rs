//! Commits records exactly once, across recoveries and pauses.
//!
//! A pipe cannot be read twice, so each commit is kept until it is acknowledged. After a failure the
//! pipeline claims the source again, drops what the stored position covers, and resubmits the rest.

use std::collections::VecDeque;
use std::pin::Pin;
use std::time::{Duration, Instant};

use anyhow::{Context, Result};
use client::Transaction;
use common::{Code, Refusal};

use crate::ingester::{Ingester, PIPELINE_MAX};
use crate::position::Position;
use crate::retry::{ATTEMPTS_MAX, RETRY_DELAY, client_code, transient};
use crate::runtime::{has_bug, sleep};

/// Record bytes in flight. A larger transaction is sent alone.
const PIPELINE_BYTES_MAX: usize = 4 << 20;
/// Commits between trims of the position stream. It bounds what the next claim has to read.
const TRIM_INTERVAL_COMMITS: u64 = 1 << 14;

pub(crate) struct Pipeline<'a, F = fn(Duration)> {
    pub(crate) ingester: Ingester<'a>,
    pending: VecDeque<Pending>,
    /// Called with the latency of each commit that has changes.
    acknowledged: F,
    submitted: u64,
}

/// A transaction that is not acknowledged yet.
struct Pending {
    origin: String,
    records: Transaction,
    bytes: usize,
    position: Position,
    sent: Instant,
    failures: u32,
}

impl<'a, F: FnMut(Duration)> Pipeline<'a, F> {
    pub(crate) const fn new(ingester: Ingester<'a>, acknowledged: F) -> Self {
        Self { ingester, pending: VecDeque::new(), acknowledged, submitted: 0 }
    }

    /// Waits for room and submits a commit. `origin` names it in errors.
    pub(crate) async fn submit(
        &mut self,
        origin: String,
        records: Transaction,
        bytes: usize,
        position: Position,
    ) -> Result<()> {
        while !self.has_room(bytes) {
            self.wait_for_oldest().await?;
        }
        let sent = Instant::now();
        self.ingester.submit(records.clone(), position.clone()).await;
        self.pending.push_back(Pending { origin, records, bytes, position, sent, failures: 0 });
        self.submitted += 1;
        if self.submitted.is_multiple_of(TRIM_INTERVAL_COMMITS) {
            self.ingester.trim_positions().await;
        }
        Ok(())
    }

    /// Handles acknowledgements and retries until `input` is ready or no commit is in flight.
    pub(crate) async fn drive_while_busy<T>(
        &mut self,
        mut input: Pin<&mut impl Future<Output = T>>,
    ) -> Result<Option<T>> {
        while !self.pending.is_empty() {
            tokio::select! {
                biased;
                outcome = self.ingester.next_acknowledgement() => self.handle(outcome).await?,
                value = &mut input => return Ok(Some(value)),
            }
        }
        Ok(None)
    }

    /// Waits until all submitted transactions are durable.
    pub(crate) async fn flush(&mut self) -> Result<()> {
        while !self.pending.is_empty() {
            self.wait_for_oldest().await?;
        }
        Ok(())
    }

    /// Fences the commits in flight. The stored position then says which of them succeeded.
    pub(crate) async fn abandon(&mut self) -> Result<()> {
        self.pending.clear();
        self.ingester.reclaim().await
    }

    fn has_room(&self, bytes: usize) -> bool {
        let in_flight: usize = self.pending.iter().map(|pending| pending.bytes).sum();
        self.pending.is_empty()
            || (self.pending.len() < PIPELINE_MAX && in_flight + bytes <= PIPELINE_BYTES_MAX)
    }

    async fn wait_for_oldest(&mut self) -> Result<()> {
        let outcome = self.ingester.next_acknowledgement().await;
        self.handle(outcome).await
    }

    /// Handles the outcome of the oldest commit.
    async fn handle(&mut self, outcome: Result<Duration>) -> Result<()> {
        let Err(error) = outcome else {
            self.acknowledge(1);
            return Ok(());
        };
        let oldest = self.pending.front_mut().expect("each commit in flight is pending");
        let origin = oldest.origin.clone();
        // A full disk or an outage can end. A commit that never fits the conflict window cannot succeed.
        let is_hopeless = |code| code == Code::TooOld && oldest.failures >= ATTEMPTS_MAX;
        if transient(&error).is_none_or(|error| is_hopeless(error.code())) {
            return Err(error.context(origin));
        }
        if oldest.failures == 2 {
            tracing::warn!("{origin}: retrying the commit: {error}");
        }
        sleep(RETRY_DELAY * oldest.failures).await;
        oldest.failures = ATTEMPTS_MAX.min(oldest.failures + 1);
        self.resubmit().await.context(origin)
    }

    async fn resubmit(&mut self) -> Result<()> {
        let before = self.ingester.stored().clone();
        // A claim is a commit too, so it waits for room like the others.
        while let Err(error) = self.ingester.reclaim().await {
            if client_code(&error) != Some(Code::DiskFull) {
                return Err(error);
            }
            tracing::warn!("waiting for disk space: {error}");
            sleep(RETRY_DELAY * ATTEMPTS_MAX).await;
        }
        let stored = self.ingester.stored();
        match self.pending.iter().position(|pending| pending.position == *stored) {
            Some(_) if has_bug("stored_commits_resent") => {}
            Some(index) => self.acknowledge(index + 1),
            None if *stored == before => {}
            None => {
                let detail = format!(
                    "another ingester has taken over the source and moved its position from {} to {}",
                    before.ordinal, stored.ordinal
                );
                return Err(Refusal::new(Code::Locked, detail).into());
            }
        }
        for pending in &self.pending {
            self.ingester.submit(pending.records.clone(), pending.position.clone()).await;
        }
        Ok(())
    }

    fn acknowledge(&mut self, count: usize) {
        for pending in self.pending.drain(..count).filter(|pending| pending.bytes > 0) {
            (self.acknowledged)(pending.sent.elapsed());
        }
    }
}
