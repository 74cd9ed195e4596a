//! The node's transports: the TCP listener, the network threads and the connection limits.

use std::net::{SocketAddr, TcpListener};
use std::num::NonZero;
use std::time::Duration;

use anyhow::{Context, Result};
use common::transport::{self, BindError, Event, NetworkThreads, QuicEndpoint, Transport};
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use status::Status;
use tokio::sync::mpsc;

use super::config::Config;
use super::credentials::Certificates;

/// The default of `serve --connections-max`.
pub const CONNECTIONS_MAX: u32 = 8192;
/// The lowest connection limit that can be set.
pub const CONNECTIONS_MIN: u32 = 128;
/// How long one dial of a node takes at most. A node that starts meanwhile is not heard before the next.
pub(super) const NODE_DIAL_DEADLINE: Duration = Duration::from_secs(1);
/// Cores left to the node's loop and the log's thread.
const RESERVED_CORES: usize = 2;
/// More threads than this would wait for the loop.
const DEFAULT_THREADS_MAX: usize = 4;
/// The others are left to the network threads.
const CORES_PER_PROXY_THREAD: usize = 4;
const PORT_ATTEMPTS_MAX: usize = 16;
/// What a client's waiting frames count as at least, because they can keep a receive buffer alive.
const CLIENT_BATCH_BYTES_MIN: usize = 16 << 10;

/// A node's transports and threads.
#[derive(Clone, Copy)]
pub struct NetworkOptions {
    /// Whether clients can use TCP besides QUIC.
    pub listens_on_tcp: bool,
    /// How this node dials other nodes.
    pub node_transport: Transport,
    /// Without it, the number follows from the cores.
    pub threads: Option<usize>,
    /// Likewise, for the blocks of large batches.
    pub proxy_threads: Option<usize>,
    /// The limit on connections of clients and nodes.
    pub connections_max: usize,
}

impl Default for NetworkOptions {
    fn default() -> Self {
        Self {
            listens_on_tcp: true,
            node_transport: Transport::Quic,
            threads: None,
            proxy_threads: None,
            connections_max: CONNECTIONS_MAX as usize,
        }
    }
}

impl NetworkOptions {
    /// Nodes on TCP cannot fall back to QUIC, so the connections kept for them need file descriptors too.
    fn within_open_files(mut self) -> Self {
        if self.node_transport == Transport::Tcp {
            let sockets_max = raise_open_files_limit() / 4;
            self.connections_max =
                self.connections_max.min(sockets_max.max(CONNECTIONS_MIN as usize));
        }
        self
    }

    /// Calls `bind` until the port that the system picks for UDP is also free for TCP.
    fn bind<T>(
        &self,
        listen: SocketAddr,
        bind: impl Fn() -> Result<(QuicEndpoint, T), BindError>,
    ) -> Result<(QuicEndpoint, T), BindError> {
        let attempts =
            if self.listens_on_tcp && listen.port() == 0 { PORT_ATTEMPTS_MAX } else { 1 };
        for _ in 1..attempts {
            let bound = bind()?;
            if bound.0.local_addr().and_then(TcpListener::bind).is_ok() {
                return Ok(bound);
            }
        }
        bind()
    }

    pub(super) fn proxy_thread_count(&self) -> usize {
        self.proxy_threads
            .unwrap_or_else(|| (spare_cores() / CORES_PER_PROXY_THREAD).min(DEFAULT_THREADS_MAX))
    }

    fn start_threads(&self, endpoint: &QuicEndpoint) -> std::io::Result<NetworkThreads> {
        let default = spare_cores().min(DEFAULT_THREADS_MAX);
        let threads = match self.threads.unwrap_or(default) {
            0 => NetworkThreads::overflow()?,
            count => NetworkThreads::start(count)?,
        };
        endpoint.use_threads(&threads);
        Ok(threads)
    }
}

/// The endpoint for clients and nodes, with its threads.
pub(super) struct Network {
    endpoint: QuicEndpoint,
    pub(super) events: mpsc::Receiver<Event>,
    threads: NetworkThreads,
    options: NetworkOptions,
    /// The node's address in its cluster's configuration.
    advertised: Option<String>,
}

impl Network {
    pub(super) fn bind(config: &Config, tls: &Certificates) -> Result<Self> {
        let options = config.network.within_open_files();
        let place = config.place.as_ref();
        let mut limits =
            transport::Options { connections_max: options.connections_max, ..Default::default() };
        limits.inbound_bytes_max = config.knobs.memory.share(limits.inbound_bytes_max);
        let client_bytes_max = limits.inbound_bytes_max / 2;
        // Room for all that the clients can cause, so that a node's frames find room too. Each connection
        // also opens, says hello and closes.
        limits.events_max +=
            client_bytes_max / CLIENT_BATCH_BYTES_MIN + 3 * options.connections_max;
        if place.is_some() {
            limits.attempt_deadline = NODE_DIAL_DEADLINE;
        }
        let dialing = tls.dialing.as_ref();
        let bind = || QuicEndpoint::server(config.listen, &tls.accepting, dialing, limits.clone());
        let (endpoint, events) = options.bind(config.listen, bind)?;
        endpoint.limit_clients(client_bytes_max, CLIENT_BATCH_BYTES_MIN);
        let threads = options.start_threads(&endpoint).context("network threads")?;
        let advertised = place.and_then(|place| Some(place.known(place.node)?.address.clone()));
        Ok(Self { endpoint, events, threads, options, advertised })
    }

    pub(super) const fn endpoint(&self) -> &QuicEndpoint {
        &self.endpoint
    }

    pub(super) const fn options(&self) -> &NetworkOptions {
        &self.options
    }

    /// Whether connections can move from the main thread.
    pub(super) const fn has_threads(&self) -> bool {
        self.threads.count() > 0
    }

    pub(super) fn address(&self) -> std::io::Result<String> {
        self.advertised.clone().map_or_else(|| Ok(self.endpoint.local_addr()?.to_string()), Ok)
    }

    pub(super) fn report(&self, status: &mut Status) {
        status.network.connections_max = self.options.connections_max;
        status.network.threads = self.threads.count();
    }

    /// Binds after HTTP and Kafka, which may have been given the same port number. A port that is taken is no
    /// reason to stop, because clients fall back to QUIC.
    pub(super) fn listen_on_tcp(&self, kafka: Option<SocketAddr>) {
        if !self.options.listens_on_tcp {
            return;
        }
        // The gateway's socket does not listen yet, so the bind would succeed and take its port.
        if kafka.is_some_and(|kafka| self.is_native_address(kafka)) {
            return tracing::warn!(
                code = "tcp_address",
                "--kafka has the TCP port, so only QUIC is served"
            );
        }
        // The Kafka gateway may take half of the file descriptors, and the log needs some.
        let share = if kafka.is_some() { 4 } else { 2 };
        if let Err(error) = self.endpoint.listen_tcp(raise_open_files_limit() / share) {
            tracing::warn!(
                code = "tcp_address",
                "cannot listen on TCP, so only QUIC is served: {error}"
            );
        }
    }

    pub(super) fn is_native_address(&self, other: SocketAddr) -> bool {
        self.endpoint.local_addr().is_ok_and(|own| {
            let is_any = own.ip().is_unspecified() || other.ip().is_unspecified();
            own.port() == other.port() && (is_any || own.ip() == other.ip())
        })
    }
}

fn spare_cores() -> usize {
    std::thread::available_parallelism().map_or(1, NonZero::get).saturating_sub(RESERVED_CORES)
}

/// Raises the soft limit to the hard one if the system allows it, and returns the limit.
pub(super) fn raise_open_files_limit() -> usize {
    let Rlimit { maximum, .. } = getrlimit(Resource::Nofile);
    let _not_raised = setrlimit(Resource::Nofile, Rlimit { current: maximum, maximum });
    getrlimit(Resource::Nofile).current.map_or(usize::MAX, |limit| limit as usize)
}
