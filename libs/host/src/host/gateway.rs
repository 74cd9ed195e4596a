//! The node's Kafka gateway. Its address is bound at start, and served from the first epoch on.

use std::net::SocketAddr;
use std::sync::Arc;

use anyhow::{Context, Result};
use cli_support::exit::Failure;
use common::Halt;
use kafka_listener::{Bound, CONNECTIONS_MAX, Listener, Options, Policy, Users};

use super::ages::AgesFile;
use super::network::raise_open_files_limit;
use super::{Host, HostOptions};
use crate::access::KafkaAdmission;

/// What `millrace serve` was told about the gateway.
#[derive(Clone)]
pub struct GatewayOptions {
    /// The address of the Kafka listener.
    pub listen: SocketAddr,
    /// Port 0 stands for the bound one. The host fills in the broker id, cluster id and knobs.
    pub config: kafka::Config,
    /// Whether it requires TLS.
    pub uses_tls: bool,
    /// The SASL users, if it requires authentication.
    pub users: Option<Users>,
    /// Whether it may serve beyond loopback without TLS and authentication.
    pub allows_insecure: bool,
}

impl Host {
    /// Returns the advertised address.
    pub fn bind_gateway(&mut self, gateway: GatewayOptions, host: &HostOptions) -> Result<String> {
        let GatewayOptions { listen, mut config, uses_tls, users, allows_insecure } = gateway;
        let is_secure = uses_tls && (users.is_some() || self.tls.client_ca.is_some());
        if !is_secure && !allows_insecure && !listen.ip().is_loopback() {
            let what = format!(
                "kafka_insecure: {listen} is not a loopback address; use --kafka-tls with --kafka-users or \
                 --tls-client-ca, or pass --kafka-insecure"
            );
            return Err(Failure::usage(what).into());
        }
        let socket = Bound::new(listen).with_context(|| format!("kafka_address: {listen}"))?;
        if config.port == 0 {
            config.port = socket.address()?.port();
        }
        if let Some(place) = &host.place {
            let too_large =
                |_| Failure::usage("kafka_address: a Kafka broker needs a node id below 2^31");
            config.broker_id = place.node.0.try_into().map_err(too_large)?;
            config.cluster_id.clone_from(&place.cluster);
        }
        let mut cluster = self.own_client.with_knobs(host.knobs.clone()).settings();
        if self.is_native_address(socket.address()?) {
            // Over TCP, the gateway would dial itself and wait for the timeout.
            let known = cluster.1.known.iter_mut().map(|known| &mut known.address);
            cluster.0.iter_mut().chain(known).for_each(|address| address.insert_str(0, "quic://"));
        }
        config.knobs = host.knobs.clone();
        config.ages = Arc::unwrap_or_clone(AgesFile::open(&host.directory)?.ages());
        let advertised = match config.host.parse() {
            Ok(ip) => SocketAddr::new(ip, config.port).to_string(),
            Err(_) => format!("{}:{}", config.host, config.port),
        };
        let tls = uses_tls.then(|| self.tls.tcp_config()).transpose()?.map(Arc::new);
        let options = Options { config, cluster, tls, users, connections_max: connections_max() };
        self.bound_gateway = Some((socket, options));
        Ok(advertised)
    }

    /// Has no effect on a gateway without TLS.
    pub(super) fn replace_kafka_tls(&mut self, tls: Arc<rustls::ServerConfig>) {
        if let Some((_, Options { tls: Some(current), .. })) = &mut self.bound_gateway {
            *current = tls;
        } else if let Some(gateway) = &self.gateway {
            gateway.replace_tls(tls);
        }
    }

    /// Has no effect on a gateway without SASL.
    pub(super) fn replace_kafka_users(&mut self, users: Users) {
        if let Some((_, Options { users: Some(current), .. })) = &mut self.bound_gateway {
            *current = users;
        } else if let Some(gateway) = &self.gateway {
            gateway.replace_users(users);
        }
    }

    pub(super) fn start_gateway(&mut self) {
        let Some((socket, options)) = self.bound_gateway.take() else { return };
        let access = self.access().cloned();
        let policy = access.clone().map(|access| Arc::new(access) as Arc<dyn Policy>);
        let admission = Arc::new(KafkaAdmission {
            access,
            revocation: self.revocation.clone(),
            pulls_waiting_max: self.knobs.pulls_waiting_max,
        });
        match Listener::start_with(socket, options, policy, Some(admission)) {
            Ok(listener) => self.gateway = Some(listener),
            Err(error) => {
                self.halt = Some(Halt { reason: "kafka_address", detail: error.to_string() })
            }
        }
    }
}

/// Half of the file descriptors stay with the log.
fn connections_max() -> usize {
    CONNECTIONS_MAX.min(raise_open_files_limit() / 2)
}
