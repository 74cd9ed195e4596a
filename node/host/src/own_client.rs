//! How the node's services connect to their own cluster.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use anyhow::Result;
use client::{Client, ConnectOptions};
use common::Knobs;
use common::internal::CatalogReplica;
use common::message::NodeAddress;
use common::transport::tls::ClientTls;
use millrace_client::{Database, Limits};
use tokio::sync::OnceCell;

const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);
const RETRY: Duration = Duration::from_secs(1);

/// A client that connects at its first use, on the runtime of that caller. Then it reconnects by itself.
pub(crate) struct OwnClient {
    addresses: Vec<String>,
    options: ConnectOptions,
    client: OnceCell<Client>,
    catalog: NodeCatalog,
}

/// A recent state of the node's replica of the catalog. `None` while the node loads it.
#[derive(Clone, Default)]
pub(crate) struct NodeCatalog(Arc<Mutex<Option<CatalogReplica>>>);

impl OwnClient {
    /// `listen` is used only if no nodes are `known`.
    pub(crate) fn new(
        tls: ClientTls,
        listen: SocketAddr,
        known: Vec<NodeAddress>,
        knobs: &Knobs,
    ) -> Self {
        let addresses = Vec::from_iter(known.is_empty().then(|| reachable(listen).to_string()));
        let defaults = ConnectOptions::new(tls.ca.clone());
        let mut options =
            ConnectOptions { tls, known, connect_timeout: CONNECT_TIMEOUT, ..defaults };
        // Snapshot chunks, deletes of expired rows and lists of tables must fit the node's limits.
        options.knobs.transaction_bytes_max = knobs.transaction_bytes_max;
        options.knobs.key_bytes_max = knobs.key_bytes_max;
        options.knobs.transaction_ranges_max = knobs.transaction_ranges_max;
        options.knobs.pull_streams_max = knobs.pull_streams_max;
        options.knobs.sparse_streams_min = knobs.sparse_streams_min;
        options.knobs.ledger_records_max = knobs.ledger_records_max;
        options.knobs.memory = knobs.memory;
        options.quic.inbound_bytes_max = knobs.memory.share(options.quic.inbound_bytes_max);
        Self { addresses, options, client: OnceCell::new(), catalog: NodeCatalog::default() }
    }

    /// The same settings, with a connection of its own.
    pub(crate) fn another(&self) -> Self {
        let (addresses, options) = self.settings();
        Self { addresses, options, client: OnceCell::new(), catalog: self.catalog.clone() }
    }

    /// Like [`OwnClient::another`], with other knobs.
    pub(crate) fn with_knobs(&self, knobs: Knobs) -> Self {
        let mut other = self.another();
        other.options.knobs = knobs;
        other
    }

    pub(crate) const fn knobs(&self) -> &Knobs {
        &self.options.knobs
    }

    pub(crate) const fn catalog(&self) -> &NodeCatalog {
        &self.catalog
    }

    pub(crate) fn settings(&self) -> (Vec<String>, ConnectOptions) {
        (self.addresses.clone(), self.options.clone())
    }

    /// Makes one attempt, unless it is connected.
    pub(crate) async fn try_connect(&self) -> Result<Client> {
        let connect = || Client::connect(self.addresses.clone(), self.options.clone());
        Ok(self.client.get_or_try_init(connect).await?.clone())
    }

    /// Retries until it succeeds.
    pub(crate) async fn connect(&self) -> Client {
        loop {
            match self.try_connect().await {
                Ok(client) => return client,
                Err(error) => pause_after(error).await,
            }
        }
    }

    /// Retries until it succeeds.
    pub(crate) async fn database(&self, limits: Limits) -> Database {
        loop {
            match Database::on_client(self.another().connect().await, limits).await {
                Ok(database) => return database,
                Err(error) => pause_after(error.into()).await,
            }
        }
    }
}

impl NodeCatalog {
    pub(crate) fn replace(&self, replica: Option<CatalogReplica>) {
        *self.0.lock().unwrap_or_else(PoisonError::into_inner) = replica;
    }

    pub(crate) fn source(&self) -> kafka::internal::CatalogSource {
        let shared = self.0.clone();
        Box::new(move || shared.lock().unwrap_or_else(PoisonError::into_inner).clone())
    }
}

async fn pause_after(error: anyhow::Error) {
    tracing::info!("the node cannot connect to its cluster: {error:#}");
    tokio::time::sleep(RETRY).await;
}

/// Replaces a wildcard address with loopback.
fn reachable(listen: SocketAddr) -> SocketAddr {
    let loopback = match listen.ip() {
        IpAddr::V4(ip) if ip.is_unspecified() => IpAddr::V4(Ipv4Addr::LOCALHOST),
        IpAddr::V6(ip) if ip.is_unspecified() => IpAddr::V6(Ipv6Addr::LOCALHOST),
        ip => ip,
    };
    SocketAddr::new(loopback, listen.port())
}
