//! Millrace through the async client: one stream is the log or the table.

use anyhow::{Context, Result};
use bytes::Bytes;
use client::{Client, ConnectOptions, Error, LiveView, ReadTransaction, Transaction};
use common::catalog::Kind;
use common::message::{ReadRows, RowQuery};
use common::{Prng, StreamId, Version};
use futures_util::future::join_all;
use tokio::sync::Mutex;

use crate::store::{Follow, Outcome, Store, unique_name};
use crate::{Options, Work, value};

pub(crate) struct Millrace {
    address: String,
    connect_options: ConnectOptions,
    /// Also the callers' first connection, so that the view needs no extra one.
    first: Client,
    stream: StreamId,
    /// One view for all callers, as in a frontend process. Only transactions have it.
    view: Option<Mutex<LiveView>>,
}

impl Store for Millrace {
    type Connection = Client;

    async fn create(options: &Options) -> Result<Self> {
        let (address, connect_options) = (options.address.clone(), connect_options(options)?);
        let first = Client::connect(address.split(','), connect_options.clone()).await?;
        let kind = if options.work == Work::Insert { Kind::Table } else { Kind::Plain };
        let stream = first.handle().create_of_kind(unique_name()?, kind).await?;
        let mut view = None;
        if options.work == Work::Transact {
            for rows in value::initial(options.keys) {
                let mut transaction = Transaction::new();
                for (key, value) in rows {
                    transaction.put(stream, key.to_be_bytes().to_vec(), value);
                }
                first.commit(transaction).await?;
            }
            let mut live = first.live_view([stream]).await?;
            live.reach(first.read_version().await?).await?;
            view = Some(Mutex::new(live));
        }
        let store = Self { address, connect_options, first, stream, view };
        if kind == Kind::Table {
            // A node then follows the table from its start.
            store.catch_up().await?;
        }
        Ok(store)
    }

    async fn connect(&self, index: u32) -> Result<Client> {
        if index == 0 {
            return Ok(self.first.clone());
        }
        Ok(Client::connect(self.address.split(','), self.connect_options.clone()).await?)
    }

    async fn append(&self, client: &Client, values: Vec<Bytes>) -> Result<Outcome> {
        let mut transaction = Transaction::new();
        for value in values {
            transaction.append(self.stream, value);
        }
        outcome(client.commit(transaction).await)
    }

    async fn insert(&self, client: &Client, rows: Vec<(i64, Bytes)>) -> Result<Outcome> {
        let mut transaction = Transaction::new();
        for (key, value) in rows {
            transaction.put(self.stream, key.to_be_bytes().to_vec(), value);
        }
        outcome(client.commit(transaction).await)
    }

    async fn transact(&self, client: &Client, keys: [u32; 2], prng: &mut Prng) -> Result<Outcome> {
        let version = client.read_version().await?;
        let mut live = self.view.as_ref().context("no view")?.lock().await;
        live.reach(version).await?;
        // An application must prune too. A later read version serves a caller just as well.
        live.prune(version);
        let mut transaction = ReadTransaction::new(live.view().pruned_below());
        for key in keys.map(u32::to_be_bytes) {
            let old = transaction.value(live.view(), self.stream, &key)?.context("no such key")?;
            transaction.put(self.stream, key.to_vec(), value::successor(&old, prng)?);
        }
        drop(live);
        outcome(client.commit(transaction.finish()).await)
    }

    async fn catch_up(&self) -> Result<()> {
        loop {
            let read =
                ReadRows::new(self.stream, self.first.read_version().await?, RowQuery::key(b""));
            match self.first.handle().read_rows(read).await {
                Err(error) if error.is_retryable() => {}
                result => return Ok(result.map(drop)?),
            }
        }
    }

    async fn count_records(&self) -> Result<u64> {
        count_records(&self.first, self.stream).await
    }

    /// Replays the stream into a new view, so that the count does not depend on the callers' view.
    async fn count_updates(&self) -> Result<u64> {
        let version = self.first.read_version().await?;
        let mut live = self.first.live_view([self.stream]).await?;
        live.reach(version).await?;
        let rows = live.view().scan(self.stream, &[], None, live.view().through())?;
        rows.map(|(_, value)| value::updates(&value)).sum()
    }

    /// Otherwise the node would keep the connections until they time out.
    async fn close(&self, clients: Vec<Client>) -> Result<()> {
        join_all(clients.into_iter().map(|client| async move { client.close().await })).await;
        Ok(())
    }
}

impl Follow for Millrace {
    async fn follow(&self, mut received: impl FnMut(usize) -> Result<()>) -> Result<()> {
        let mut pull = self.connect(1).await?.pull([self.stream], Version::ZERO).await?;
        loop {
            let pulled = pull.next().await?;
            let blocks = pulled.batches.iter().flat_map(|batch| &batch.blocks);
            received(blocks.map(|block| block.record_count as usize).sum())?;
        }
    }
}

pub(crate) fn connect_options(options: &Options) -> Result<ConnectOptions> {
    Ok(ConnectOptions::new(options.tls_ca.as_ref().context("--tls-ca is missing")?))
}

/// Includes those that compaction has trimmed from a table.
pub(crate) async fn count_records(client: &Client, stream: StreamId) -> Result<u64> {
    let states = client.describe_at([stream], client.read_version().await?).await?;
    let state = states.first().context("the stream is not described")?;
    Ok(state.next_offset.0)
}

fn outcome<T>(result: Result<T, Error>) -> Result<Outcome> {
    match result {
        Ok(_) => Ok(Outcome::Committed),
        Err(error) if error.is_retryable() => Ok(Outcome::Aborted),
        Err(error) => Err(error.into()),
    }
}
