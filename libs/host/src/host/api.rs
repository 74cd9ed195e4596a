//! Starts the node's API listener.

use std::net::SocketAddr;

use anyhow::Result;
use cli_support::exit::Failure;

use super::Host;
use super::network::raise_open_files_limit;
use crate::api::{ApiListener, CONNECTIONS_MAX, Options};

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
        let mut cluster = self.own_client.clone();
        cluster.1.knobs = self.knobs.clone();
        let listener = ApiListener::start(Options {
            listen,
            tls: tls.transpose()?,
            revocation: self.revocation.clone(),
            access,
            cluster,
            connections_max: CONNECTIONS_MAX.min(raise_open_files_limit() / 8),
        })?;
        Ok(self.api.insert(listener).address)
    }
}
