//! Encodes the transactions of a capture and submits them, one commit each.

use std::pin::pin;
use std::time::Duration;

use anyhow::{Context, Result};
use client::Transaction;
use client::async_client::Client;
use common::record::Record;
use common::{Code, Refusal, StreamId};

use crate::change::{Action, RowChange, UpstreamTransaction};
use crate::encode::Encoders;
use crate::history::{Fact, History, Recorded};
use crate::identity::IdentityIndex;
use crate::ingester::{Ingester, Source};
use crate::layout::KeyLayout;
use crate::overlap::OverlapCheck;
use crate::pipeline::Pipeline;
use crate::position::{Gap, Position};
use crate::retry::retry;
use crate::sources::Sources;
use crate::streams::{first_row, fold_retained, last_row, warn_of_renaming};

pub(crate) struct Writer<'a, F> {
    client: &'a Client,
    prefix: &'a str,
    /// Stored with each position, so that later runs use the same stream names.
    dotted_names: bool,
    history: History<'a>,
    pipeline: Pipeline<'a, F>,
    encoders: Encoders,
    overlap: Option<OverlapCheck>,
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
            history: History::new(client, &source.name, ingester.stored_in().0),
            pipeline: Pipeline::new(ingester, acknowledged),
            encoders,
            overlap: None,
        })
    }

    /// Learns what this and other sources have stored before. Returns the gaps that precede the position's.
    pub(crate) async fn load_history(&mut self, allows_overlap: bool) -> Result<Vec<Gap>> {
        let (own, stored_at) = self.pipeline.ingester.stored_in();
        let recorded = self.history.load().await?;
        self.history.compact(&recorded, &self.pipeline.ingester.as_owner(Transaction::new())).await;
        let Recorded { gaps, idle } = recorded;
        let sources = retry(|| Sources::load(self.client, own, stored_at, &idle)).await?;
        self.history.add(sources.idle_before_run().map(Fact::Idle));
        self.overlap = (!allows_overlap).then(|| OverlapCheck::new(sources));
        Ok(gaps)
    }

    /// The last position known to be durable.
    pub(crate) const fn stored(&self) -> &Position {
        self.pipeline.ingester.stored()
    }

    /// Submits a transaction. If it is refused, the earlier ones are committed first.
    pub(crate) async fn write(
        &mut self,
        transaction: UpstreamTransaction,
        position: Position,
    ) -> Result<()> {
        let UpstreamTransaction { origin, changes, .. } = transaction;
        let mut position = Position { dotted_names: self.dotted_names, ..position };
        for change in &changes {
            if let Err(error) = self.prepare_table(change).await {
                return self.flush().await.and(Err(error.context(origin)));
            }
            self.load_index(change, &origin).await?;
        }
        let records = match self.encode(changes, &position).await {
            Ok(records) => records,
            Err(error) => return self.flush().await.and(Err(error.context(origin))),
        };
        let bytes = records.iter().map(|(_, record)| record.encoded_bytes()).sum();
        let mut commit = Transaction::new();
        for (stream, record) in records {
            commit.record(stream, &record);
        }
        self.history.add(position.take_excess_gaps().into_iter().map(Fact::Gap));
        if let Err(error) = self.history.write_into(&mut commit).await {
            return self.flush().await.and(Err(error.context(origin)));
        }
        self.pipeline.submit(origin, commit, bytes, position).await
    }

    /// Waits for `input`, and handles acknowledgements and retries meanwhile.
    pub(crate) async fn drive_until<T>(&mut self, input: impl Future<Output = T>) -> Result<T> {
        let mut input = pin!(input);
        match self.pipeline.drive_while_busy(input.as_mut()).await? {
            Some(value) => Ok(value),
            None => Ok(input.await),
        }
    }

    pub(crate) async fn flush(&mut self) -> Result<()> {
        self.pipeline.flush().await
    }

    /// Learns the table's key. An update may not list all of it, so a run that begins with one asks the log.
    async fn prepare_table(&mut self, change: &RowChange) -> Result<()> {
        if self.encoders.will_rename(&change.table) {
            let (client, prefix) = (self.client, self.prefix);
            retry(|| warn_of_renaming(client, prefix, &change.table)).await?;
        }
        let (client, encoder) = (self.client, self.encoders.of(&change.table)?);
        if encoder.layout.is_none() && change.action == Action::Update {
            let stream = self.pipeline.ingester.stream_of(&encoder.stream).await?;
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
        let stream =
            self.pipeline.ingester.stream_of(&encoder.stream).await.with_context(context)?;
        let new = || IdentityIndex::new(columns.clone());
        let index =
            retry(|| fold_retained(client, stream, new, |index, row| Ok(index.apply(row)?)));
        encoder.add_index(index.await.with_context(context)?);
        Ok(())
    }

    async fn encode(
        &mut self,
        changes: Vec<RowChange>,
        position: &Position,
    ) -> Result<Vec<(StreamId, Record)>> {
        let mut records = Vec::with_capacity(changes.len());
        for change in changes {
            let encoder = self.encoders.of(&change.table)?;
            let stream = self.pipeline.ingester.stream_of(&encoder.stream).await?;
            if self.pipeline.ingester.stored().began_in_format_1() {
                encoder.warn_of_rounded_key(&change);
            }
            let encoded = encoder.encode(&change)?;
            if let Some(overlap) = &mut self.overlap {
                let checked = overlap.check(self.client, stream, &encoded, position).await;
                checked.with_context(|| format!("table {}", change.table))?;
            }
            records.extend(encoded.into_iter().map(|record| (stream, record)));
        }
        Ok(records)
    }
}
