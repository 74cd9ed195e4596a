//! Writes upstream transactions exactly once, across recoveries and pauses.
//!
//! A pipe cannot be read twice, so each transaction is kept until it is acknowledged. After a failed commit
//! the writer claims the source again, drops what the stored position covers, and resubmits the rest.

use std::collections::VecDeque;
use std::pin::pin;
use std::time::{Duration, Instant};

use anyhow::{Context, Result};
use client::face::Client;
use common::record::Record;
use common::{Code, Refusal, StreamId, Version};

use crate::change::{Action, RowChange, UpstreamTransaction};
use crate::encode::Encoders;
use crate::identity::IdentityIndex;
use crate::ingester::{
    ATTEMPTS_MAX, Ingester, PIPELINE_MAX, RETRY_DELAY, Source, retry, transient,
};
use crate::layout::KeyLayout;
use crate::position::Position;
use crate::streams::{first_row, last_row, scan, warn_of_renaming};

/// Record bytes in flight. A larger transaction is sent alone.
const PIPELINE_BYTES_MAX: usize = 4 << 20;
/// Commits between trims of the position stream. It bounds what the next claim has to read.
const TRIM_INTERVAL_COMMITS: u64 = 1 << 14;

pub(crate) struct Writer<'a, F> {
    client: &'a Client,
    prefix: &'a str,
    /// Stored with each position, so that later runs use the same stream names.
    dotted_names: bool,
    ingester: Ingester<'a>,
    encoders: Encoders,
    pending: VecDeque<Pending>,
    /// Called with the latency of each committed transaction.
    acknowledged: F,
    submitted: u64,
}

/// A transaction that is not acknowledged yet.
struct Pending {
    origin: String,
    records: Vec<(StreamId, Record)>,
    bytes: usize,
    position: Position,
    sent: Instant,
    failures: u32,
}

impl<'a, F: FnMut(Duration)> Writer<'a, F> {
    pub(crate) async fn claim(
        client: &'a Client,
        source: &'a Source,
        keeps_dotted_names: bool,
        acknowledged: F,
    ) -> Result<Self> {
        let ingester = Ingester::claim(client, source).await?;
        let stored = ingester.stored();
        if keeps_dotted_names
            && stored.ordinal > 0
            && !stored.dotted_names
            && !stored.began_in_format_1()
        {
            let detail = "the source was started without --keep-dotted-names, and adding it could split a \
                          table over two streams; use a new --source";
            return Err(Refusal::new(Code::Malformed, detail).into());
        }
        let dotted_names = keeps_dotted_names || stored.dotted_names;
        let encoders = Encoders::new(dotted_names || stored.began_in_format_1());
        Ok(Self {
            client,
            prefix: &source.prefix,
            dotted_names,
            ingester,
            encoders,
            pending: VecDeque::new(),
            acknowledged,
            submitted: 0,
        })
    }

    /// The last position known to be durable.
    pub(crate) const fn stored(&self) -> &Position {
        self.ingester.stored()
    }

    /// Submits a transaction. If it is refused, the earlier ones are committed first.
    pub(crate) async fn write(
        &mut self,
        transaction: UpstreamTransaction,
        position: Position,
    ) -> Result<()> {
        let UpstreamTransaction { origin, changes, .. } = transaction;
        let position = Position { dotted_names: self.dotted_names, ..position };
        for change in &changes {
            if let Err(error) = self.prepare_table(change).await {
                return self.flush().await.and(Err(error.context(origin)));
            }
            self.load_index(change, &origin).await?;
        }
        let records = match self.encode(changes).await {
            Ok(records) => records,
            Err(error) => return self.flush().await.and(Err(error.context(origin))),
        };
        let bytes = records.iter().map(|(_, record)| record.encoded_bytes()).sum();
        while !self.has_room(bytes) {
            self.wait_for_oldest().await?;
        }
        let sent = Instant::now();
        self.ingester.submit(&records, position.clone()).await;
        self.pending.push_back(Pending { origin, records, bytes, position, sent, failures: 0 });
        self.submitted += 1;
        if self.submitted.is_multiple_of(TRIM_INTERVAL_COMMITS) {
            self.ingester.trim_positions().await;
        }
        Ok(())
    }

    /// Waits for `input`, and handles acknowledgements and retries meanwhile.
    pub(crate) async fn drive_until<T>(&mut self, input: impl Future<Output = T>) -> Result<T> {
        let mut input = pin!(input);
        while !self.pending.is_empty() {
            tokio::select! {
                biased;
                outcome = self.ingester.next_acknowledgement() => self.handle(outcome).await?,
                value = &mut input => return Ok(value),
            }
        }
        Ok(input.await)
    }

    /// Waits until all submitted transactions are durable.
    pub(crate) async fn flush(&mut self) -> Result<()> {
        while !self.pending.is_empty() {
            self.wait_for_oldest().await?;
        }
        Ok(())
    }

    /// Learns the table's key. An update may not list all of it, so a run that begins with one asks the log.
    async fn prepare_table(&mut self, change: &RowChange) -> Result<()> {
        if self.encoders.will_rename(&change.table) {
            let (client, prefix) = (self.client, self.prefix);
            retry(|| warn_of_renaming(client, prefix, &change.table)).await?;
        }
        let (client, encoder) = (self.client, self.encoders.of(&change.table)?);
        if encoder.layout.is_none() && change.action == Action::Update {
            let stream = self.ingester.stream_of(&encoder.stream).await?;
            let mut record = retry(|| first_row(client, stream)).await?;
            // The key may have been redefined since the first row.
            if record.as_ref().is_some_and(|first| KeyLayout::of_record(first).is_shortened(change))
            {
                record = retry(|| last_row(client, stream)).await?;
            }
            encoder.layout = record.as_ref().map(KeyLayout::of_record);
        }
        encoder.learn_key(change);
        Ok(())
    }

    /// Builds the identity index that a change needs, if any, from its table's stream.
    async fn load_index(&mut self, change: &RowChange, origin: &str) -> Result<()> {
        let Some(columns) = self.encoders.of(&change.table)?.missing_index(change) else {
            return Ok(());
        };
        self.flush().await?;
        let context = || format!("{origin}: table {}", change.table);
        let (client, encoder) = (self.client, self.encoders.of(&change.table)?);
        let stream = self.ingester.stream_of(&encoder.stream).await.with_context(context)?;
        let index = retry(|| async {
            let mut index = IdentityIndex::new(columns.clone());
            let through = client.read_version().await?;
            scan(client, stream, Version::ZERO, through, |found| Ok(index.apply(&found.record)?))
                .await?;
            Ok(index)
        });
        encoder.add_index(index.await.with_context(context)?);
        Ok(())
    }

    async fn encode(&mut self, changes: Vec<RowChange>) -> Result<Vec<(StreamId, Record)>> {
        let mut records = Vec::with_capacity(changes.len());
        for change in changes {
            let encoder = self.encoders.of(&change.table)?;
            let stream = self.ingester.stream_of(&encoder.stream).await?;
            if self.ingester.stored().began_in_format_1() {
                encoder.warn_of_rounded_key(&change);
            }
            records.extend(encoder.encode(&change)?.into_iter().map(|record| (stream, record)));
        }
        Ok(records)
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
        tokio::time::sleep(RETRY_DELAY * oldest.failures).await;
        oldest.failures = ATTEMPTS_MAX.min(oldest.failures + 1);
        self.resubmit().await.context(origin)
    }

    async fn resubmit(&mut self) -> Result<()> {
        let before = self.stored().clone();
        self.ingester.reclaim().await?;
        let stored = self.stored();
        match self.pending.iter().position(|pending| pending.position == *stored) {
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
            self.ingester.submit(&pending.records, pending.position.clone()).await;
        }
        Ok(())
    }

    fn acknowledge(&mut self, count: usize) {
        for pending in self.pending.drain(..count).filter(|pending| !pending.records.is_empty()) {
            (self.acknowledged)(pending.sent.elapsed());
        }
    }
}
