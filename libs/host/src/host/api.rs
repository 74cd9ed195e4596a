//! Starts the node's API listener.

use std::net::SocketAddr;
use std::sync::Arc;

use anyhow::Result;
use api::Gateway;
use cli_support::exit::Failure;
use rustls::ServerConfig;

use super::Host;
use super::network::raise_open_files_limit;
use crate::access::ApiAuthenticator;
use crate::http::listener::{Acceptor, Listener};

/// Further connections wait to be accepted.
const CONNECTIONS_MAX: usize = 4096;
/// What a pull fetches ahead from one log server. A stalled consumer keeps it in memory, decoded.
const PULL_BYTES_MAX: u64 = 256 << 10;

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

impl Host {
    /// Returns the bound address.
    #[doc(hidden)]
    pub fn start_api(&mut self, options: ApiOptions) -> Result<SocketAddr> {
        let (ApiOptions { listen, uses_tls, allows_insecure }, access) =
            (options, self.access().cloned());
        let is_secure = uses_tls && (access.is_some() || self.tls.client_ca.is_some());
        if !is_secure && !allows_insecure && !listen.ip().to_canonical().is_loopback() {
            let what = format!(
                "api_insecure: {listen} is not a loopback address; use --api-tls with --policy or \
                 --tls-client-ca, or pass --api-insecure"
            );
            return Err(Failure::usage(what).into());
        }
        // With a policy, a client without a certificate can log in, or is anonymous.
        let tls = uses_tls.then(|| match access {
            Some(_) => self.tls.tcp_config_with_optional_client_auth(),
            None => self.tls.tcp_config(),
        });
        let tls = tls.transpose()?.as_ref().map(with_alpn);
        let mut knobs = self.knobs.clone();
        knobs.pull_bytes_max = knobs.pull_bytes_max.min(PULL_BYTES_MAX);
        let service = Arc::new(api_listener::Service::new(&knobs)?);
        let cluster = self.own_client.with_knobs(knobs);
        let unconnected = service.clone();
        let connect = async move {
            let database = cluster.database(Gateway::limits(cluster.knobs())).await;
            unconnected.set_gateway(Gateway::new(database));
        };
        let serve = move |socket, peer| {
            let authenticator =
                access.clone().map(|access| Box::new(ApiAuthenticator { access, peer }) as _);
            service.clone().serve(socket, authenticator)
        };
        let connections_max = CONNECTIONS_MAX.min(raise_open_files_limit() / 8);
        let acceptor =
            Acceptor::new(tls, self.revocation.clone(), connections_max, Box::new(serve));
        let listener = Listener::start("api", listen, acceptor, Box::pin(connect))?;
        Ok(self.api.insert(listener).address())
    }
}

pub(super) fn with_alpn(tls: &ServerConfig) -> Arc<ServerConfig> {
    let mut tls = tls.clone();
    tls.alpn_protocols = vec![b"h2".to_vec(), b"http/1.1".to_vec()];
    tls.into()
}
