//! The services of one node: which of them run, and in which order they are polled and stopped.

use std::net::SocketAddr;
use std::task::Poll;

use anyhow::Result;
use common::{Knobs, NodeId};
use node::Node;
use table_store::DiskStore;

use super::ages::AgesFile;
use super::api::{Api, ApiOptions};
use super::archive::ArchiveThreads;
use super::config::Config;
use super::credentials::Credentials;
use super::enforcer::Enforcer;
use super::gateway::{Gateway, GatewayOptions};
use super::http::Http;
use super::monitor::Monitor;
use super::network::Network;
use super::restored_cursors::RestoredCursors;
use super::service::{Service, ServiceEvent};
use super::table_reads::TableReads;
use crate::access::Lookups;
use crate::own_client::OwnClient;

pub(super) struct Services {
    // The loop sends requests to these five.
    pub(super) tables: TableReads,
    pub(super) names: Option<Lookups>,
    pub(super) archive: Option<ArchiveThreads>,
    pub(super) enforcer: Option<Enforcer>,
    pub(super) restored_cursors: RestoredCursors,
    http: Option<Http>,
    gateway: Option<Gateway>,
    api: Option<Api>,
    /// Never connects. Each service gets another one.
    client: OwnClient,
}

/// Where the services listen.
#[doc(hidden)]
pub struct Listeners {
    pub http: Option<SocketAddr>,
    pub has_http_tls: bool,
    /// As advertised.
    pub kafka: Option<String>,
    pub api: Option<SocketAddr>,
}

impl Services {
    pub(super) fn start(
        node: NodeId,
        config: &Config,
        ages: AgesFile,
        credentials: &Credentials,
        monitor: &Monitor,
        client: OwnClient,
    ) -> Result<Self> {
        let http = |options| Http::start(options, credentials, monitor, client.another());
        let archive = |options| ArchiveThreads::start(node, options, config, client.another());
        let enforcer = || Enforcer::new(node, config, ages, credentials.access(), client.another());
        let store =
            DiskStore::new(&config.directory, config.disk.reserve_free_bytes, config.knobs.memory);
        Ok(Self {
            names: credentials.access().map(|_| Lookups::start(client.another())).transpose()?,
            http: config.http.map(http).transpose()?,
            archive: config.archive.as_ref().map(archive).transpose()?,
            tables: TableReads::start(node, store, client.another())?,
            enforcer: (!config.retention_pass.is_zero()).then(enforcer),
            restored_cursors: RestoredCursors::new(client.another()),
            gateway: None,
            api: None,
            client,
        })
    }

    pub(super) fn bind_gateway(
        &mut self,
        options: GatewayOptions,
        config: &Config,
        credentials: &Credentials,
        network: &Network,
    ) -> Result<String> {
        let gateway = Gateway::bind(options, config, credentials, network, &self.client)?;
        Ok(self.gateway.insert(gateway).advertised())
    }

    pub(super) fn start_api(
        &mut self,
        options: ApiOptions,
        knobs: &Knobs,
        credentials: &Credentials,
    ) -> Result<SocketAddr> {
        let api = Api::start(options, knobs.clone(), credentials, &self.client)?;
        Ok(self.api.insert(api).address())
    }

    pub(super) fn listeners(&self) -> Listeners {
        let http = self.http.as_ref().map(Http::listener);
        Listeners {
            http: http.map(|listener| listener.address()),
            has_http_tls: http.is_some_and(|listener| listener.has_tls()),
            kafka: self.gateway.as_ref().map(Gateway::advertised),
            api: self.api.as_ref().map(Api::address),
        }
    }

    pub(super) fn share_catalog(&self, node: &Node) {
        self.client.catalog().replace(node::internal::catalog(node));
    }

    pub(super) fn gateway_address(&self) -> Option<SocketAddr> {
        self.gateway.as_ref().map(Gateway::address)
    }

    /// Those with few events come first, so that a flood of reads does not delay them.
    pub(super) fn all(&mut self) -> impl Iterator<Item = &mut dyn Service> {
        fn erase(service: &mut Option<impl Service>) -> Option<&mut dyn Service> {
            Some(service.as_mut()?)
        }
        let all = [
            erase(&mut self.http),
            erase(&mut self.names),
            Some(&mut self.restored_cursors),
            Some(&mut self.tables),
            erase(&mut self.archive),
            erase(&mut self.gateway),
            erase(&mut self.api),
            erase(&mut self.enforcer),
        ];
        all.into_iter().flatten()
    }

    pub(super) async fn next_event(&mut self) -> ServiceEvent {
        std::future::poll_fn(|cx| {
            self.all().find_map(|service| service.poll_event(cx)).map_or(Poll::Pending, Poll::Ready)
        })
        .await
    }

    /// As [`Api::poll_stop`].
    pub(super) fn poll_api_stop(&mut self) -> bool {
        self.api.as_mut().is_none_or(Api::poll_stop)
    }

    /// Ends the services that commit. The others end with the shell.
    pub(super) fn stop_writers(&mut self) {
        self.enforcer = None;
        self.archive = None;
        self.gateway = None;
        self.api = None;
    }
}
