//! The node's Kafka gateway. Its address is bound at start, and served from the first epoch on.

use std::net::SocketAddr;
use std::sync::Arc;

use anyhow::{Context, Result};
use cli_support::exit::Failure;
use common::Halt;
use common::transport::tls::ServerTls;
use kafka_listener::{Bound, CONNECTIONS_MAX, Listener, Options, Policy, Users};
use status::Status;

use super::ages::AgesFile;
use super::config::Config;
use super::credentials::Credentials;
use super::network::{Network, raise_open_files_limit};
use super::service::{ListenerTls, Service};
use crate::access::KafkaAdmission;
use crate::own_client::{NodeCatalog, OwnClient};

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

pub(super) struct Gateway {
    address: SocketAddr,
    advertised: String,
    admission: Arc<KafkaAdmission>,
    catalog: NodeCatalog,
    state: State,
}

enum State {
    Bound(Bound, Options),
    Serving(Listener),
    Failed,
}

impl Gateway {
    pub(super) fn bind(
        gateway: GatewayOptions,
        host: &Config,
        credentials: &Credentials,
        network: &Network,
        client: &OwnClient,
    ) -> Result<Self> {
        let GatewayOptions { listen, mut config, uses_tls, users, allows_insecure } = gateway;
        let is_secure = uses_tls && (users.is_some() || credentials.tls().client_ca.is_some());
        if !is_secure && !allows_insecure && !listen.ip().is_loopback() {
            let what = format!(
                "kafka_insecure: {listen} is not a loopback address; use --kafka-tls with --kafka-users or \
                 --tls-client-ca, or pass --kafka-insecure"
            );
            return Err(Failure::usage(what).into());
        }
        let socket = Bound::new(listen).with_context(|| format!("kafka_address: {listen}"))?;
        let address = socket.address()?;
        if config.port == 0 {
            config.port = address.port();
        }
        if let Some(place) = &host.place {
            let too_large =
                |_| Failure::usage("kafka_address: a Kafka broker needs a node id below 2^31");
            config.broker_id = place.node.0.try_into().map_err(too_large)?;
            config.cluster_id.clone_from(&place.cluster);
        }
        let mut cluster = client.with_knobs(host.knobs.clone()).settings();
        if network.is_native_address(address) {
            // Over TCP, the gateway would dial itself and wait for the timeout.
            let known = cluster.1.known.iter_mut().map(|known| &mut known.address);
            cluster.0.iter_mut().chain(known).for_each(|address| address.insert_str(0, "quic://"));
        }
        config.knobs = host.knobs.clone();
        config.temporary_directory = Some(super::tables::temporary_directory(host));
        config.ages = Arc::unwrap_or_clone(AgesFile::open(&host.directory)?.ages());
        let advertised = match config.host.parse() {
            Ok(ip) => SocketAddr::new(ip, config.port).to_string(),
            Err(_) => format!("{}:{}", config.host, config.port),
        };
        let takes_either =
            host.kafka_takes_either && users.is_some() && credentials.tls().client_ca.is_some();
        let load = if takes_either {
            ServerTls::tcp_config_with_optional_client_auth
        } else {
            ServerTls::tcp_config
        };
        let tls = uses_tls.then(|| load(credentials.tls())).transpose()?.map(Arc::new);
        let options = Options { config, cluster, tls, users, connections_max: connections_max() };
        let admission = Arc::new(KafkaAdmission {
            access: credentials.access().cloned(),
            revocation: credentials.revocation().clone(),
            takes_either,
            pulls_waiting_max: host.knobs.pulls_waiting_max,
        });
        let catalog = client.catalog().clone();
        Ok(Self { address, advertised, admission, catalog, state: State::Bound(socket, options) })
    }

    pub(super) const fn address(&self) -> SocketAddr {
        self.address
    }

    pub(super) fn advertised(&self) -> String {
        self.advertised.clone()
    }
}

impl Service for Gateway {
    fn serve(&mut self) -> Result<(), Halt> {
        let State::Bound(socket, options) = std::mem::replace(&mut self.state, State::Failed)
        else {
            unreachable!("the gateway is started once")
        };
        let policy =
            self.admission.access.clone().map(|access| Arc::new(access) as Arc<dyn Policy>);
        let (catalog, access) = (self.catalog.clone(), self.admission.access.clone());
        let prepare = Box::new(move |gateway: &kafka::Gateway| {
            gateway.set_catalog_source(catalog.source());
            access.into_iter().for_each(|access| gateway.set_owners(access.kafka_owners()));
        });
        let node =
            kafka_listener::Node { policy, admission: Some(self.admission.clone()), prepare };
        let listener = Listener::start_in_node(socket, options, node)
            .map_err(|error| Halt { reason: "kafka_address", detail: error.to_string() })?;
        self.state = State::Serving(listener);
        Ok(())
    }

    fn replace_tls(&mut self, tls: &ListenerTls) {
        let tls = if self.admission.takes_either { &tls.optional_client_auth } else { &tls.strict };
        match &mut self.state {
            State::Bound(_, Options { tls: Some(current), .. }) => *current = tls.clone(),
            State::Serving(listener) => listener.replace_tls(tls.clone()),
            _ => {}
        }
    }

    fn replace_users(&mut self, users: &Users) {
        match &mut self.state {
            State::Bound(_, Options { users: Some(current), .. }) => *current = users.clone(),
            State::Serving(listener) => listener.replace_users(users.clone()),
            _ => {}
        }
    }

    fn report(&self, status: &mut Status) {
        if let State::Serving(listener) = &self.state {
            status.kafka = Some(listener.status().into());
        }
    }
}

/// Half of the file descriptors stay with the log.
fn connections_max() -> usize {
    CONNECTIONS_MAX.min(raise_open_files_limit() / 2)
}
