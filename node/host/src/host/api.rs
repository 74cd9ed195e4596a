//! The service of `--api`: connects the listener to the policy and the cluster.

use std::net::SocketAddr;
use std::sync::Arc;
use std::task::Context;

use anyhow::Result;
use api::Gateway;
use cli_support::exit::Failure;
use common::Knobs;
use futures_util::FutureExt;
use rustls::ServerConfig;
use status::Status;
use tokio::sync::oneshot;

use super::credentials::Credentials;
use super::network::raise_open_files_limit;
use super::service::{ListenerTls, Service, ServiceEvent};
use crate::access::ApiAuthenticator;
use crate::http::listener::{Acceptor, Listener};
use crate::own_client::OwnClient;

/// Further connections wait to be accepted.
const CONNECTIONS_MAX: usize = 4096;
/// What a pull fetches ahead from one log server. A stalled consumer keeps it in memory, decoded.
const PULL_BYTES_MAX: usize = 256 << 10;
const PULL_BYTES_MIN: usize = 64 << 10;

/// What `millrace serve` was told about the API.
#[derive(Clone, Copy)]
pub struct ApiOptions {
    /// `--api`.
    pub listen: SocketAddr,
    /// `--api-tls`.
    pub uses_tls: bool,
    /// Whether it may serve beyond loopback without TLS and authentication.
    pub allows_insecure: bool,
}

pub(super) struct Api {
    listener: Listener,
    service: Arc<api_listener::Service>,
    has_policy: bool,
    phase: Phase,
}

enum Phase {
    Serving,
    Draining(oneshot::Receiver<()>),
    Drained,
}

impl Api {
    pub(super) fn start(
        options: ApiOptions,
        mut knobs: Knobs,
        credentials: &Credentials,
        client: &OwnClient,
    ) -> Result<Self> {
        let ApiOptions { listen, uses_tls, allows_insecure } = options;
        let access = credentials.access().cloned();
        let is_secure = uses_tls && (access.is_some() || credentials.tls().client_ca.is_some());
        if !is_secure && !allows_insecure && !listen.ip().to_canonical().is_loopback() {
            let what = format!(
                "api_insecure: {listen} is not a loopback address; use --api-tls with --policy or \
                 --tls-client-ca, or pass --api-insecure"
            );
            return Err(Failure::usage(what).into());
        }
        // With a policy, a client without a certificate can log in, or is anonymous.
        let tls = uses_tls.then(|| match access {
            Some(_) => credentials.tls().tcp_config_with_optional_client_auth(),
            None => credentials.tls().tcp_config(),
        });
        let tls = tls.transpose()?.as_ref().map(with_alpn);

        let memory = knobs.memory;
        let pull_bytes_max = memory.share(PULL_BYTES_MAX).max(PULL_BYTES_MIN);
        knobs.pull_bytes_max = knobs.pull_bytes_max.min(pull_bytes_max as u64);
        let is_memory_short = move || {
            cli_support::memory::status(memory).is_some_and(|of| memory.is_short(of.resident_bytes))
        };
        let service = Arc::new(api_listener::Service::new(&knobs, Box::new(is_memory_short))?);
        let cluster = client.with_knobs(knobs);
        let connect = async move { cluster.database(Gateway::limits(cluster.knobs())).await };
        let background = service.clone().run(connect.boxed());
        let shared = service.clone();
        let serve = move |socket, peer| {
            let authenticator =
                access.clone().map(|access| Box::new(ApiAuthenticator { access, peer }) as _);
            shared.clone().serve(socket, authenticator)
        };
        let connections_max = CONNECTIONS_MAX.min(raise_open_files_limit() / 8);
        let acceptor =
            Acceptor::new(tls, credentials.revocation().clone(), connections_max, Box::new(serve));
        let listener = Listener::start("api", listen, acceptor, background)?;
        let has_policy = credentials.access().is_some();
        Ok(Self { listener, service, has_policy, phase: Phase::Serving })
    }

    /// Whether the node may shut down. The first call begins to drain the connections.
    pub(super) fn poll_stop(&mut self) -> bool {
        if matches!(self.phase, Phase::Serving) {
            self.phase = Phase::Draining(self.listener.drain());
            self.service.stop();
        }
        matches!(self.phase, Phase::Drained)
    }

    pub(super) const fn address(&self) -> SocketAddr {
        self.listener.address()
    }
}

impl Service for Api {
    fn poll_event(&mut self, cx: &mut Context<'_>) -> Option<ServiceEvent> {
        let Phase::Draining(drained) = &mut self.phase else { return None };
        drained.poll_unpin(cx).is_ready().then(|| {
            self.phase = Phase::Drained;
            ServiceEvent::Progress
        })
    }

    fn report(&self, status: &mut Status) {
        status.api = Some(self.service.status());
        if !matches!(self.phase, Phase::Serving) {
            status.ready = false;
            status.not_ready_reason = Some("stopping".to_owned());
        }
    }

    fn replace_tls(&mut self, tls: &ListenerTls) {
        let tls = if self.has_policy { &tls.optional_client_auth } else { &tls.strict };
        self.listener.replace_tls(with_alpn(tls));
    }
}

fn with_alpn(tls: &ServerConfig) -> Arc<ServerConfig> {
    let mut tls = tls.clone();
    tls.alpn_protocols = vec![b"h2".to_vec(), b"http/1.1".to_vec()];
    tls.into()
}
