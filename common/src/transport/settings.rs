//! The TLS and QUIC settings of the dialing and the accepting side.

use core::net::SocketAddr;
use std::sync::Arc;

use quinn::{ClientConfig, ServerConfig};

use super::Options;
use super::quic::tuning;
use super::tls::{self, ClientTls, CurrentClientTls, LoadedServerTls, TlsError};

pub(super) struct Dialing {
    tls: CurrentClientTls,
    pub(super) server_name: Option<String>,
}

pub(super) struct Accepting {
    pub(super) tcp: Arc<rustls::ServerConfig>,
    pub(super) loopback: Arc<ServerConfig>,
    pub(super) routed: Arc<ServerConfig>,
}

impl Dialing {
    pub(super) fn new(tls: &ClientTls) -> Result<Self, TlsError> {
        Ok(Self { tls: CurrentClientTls::open(tls)?, server_name: tls.server_name.clone() })
    }

    pub(super) fn tcp_config(&self, options: &Options) -> rustls::ClientConfig {
        tls::with_client_alpn(self.tls.loaded(), &options.protocols)
    }

    pub(super) fn config(&self, options: &Options, remote: SocketAddr) -> ClientConfig {
        let crypto = tls::client_config(self.tls.loaded(), &options.protocols);
        let mut config = ClientConfig::new(Arc::new(crypto));
        config.transport_config(tuning::transport(options, tuning::is_loopback(remote)));
        config
    }
}

impl Accepting {
    pub(super) fn new(tls: LoadedServerTls, options: &Options) -> Self {
        let tcp = Arc::new(tls::with_server_alpn(tls, &options.protocols));
        let crypto = Arc::new(tls::server_config(Arc::clone(&tcp)));
        let config = |loopback| {
            let mut config = ServerConfig::with_crypto(Arc::clone(&crypto) as _);
            config.transport_config(tuning::transport(options, loopback));
            config.max_incoming(options.connections_max);
            Arc::new(config)
        };
        Self { tcp, loopback: config(true), routed: config(false) }
    }
}
