//! Runs the Kafka gateway on a thread of its own: TCP, TLS, SASL, and limits on connections and requests.
#![forbid(unsafe_code)]

mod admission;
mod connection;
mod frames;
mod optional_sasl;
mod runtime;
mod sasl;
mod tcp;
mod users;

use std::io;
use std::net::SocketAddr;
use std::rc::Rc;
use std::sync::Arc;
use std::thread::JoinHandle;
use std::time::Duration;

use client::{Client, ConnectOptions};
use futures_util::future::join;
use kafka::Gateway;
use rustls::pki_types::CertificateDer;
use serde::Serialize;
use socket2::{Domain, Socket, TcpKeepalive, Type};
use tokio::net::TcpListener;
use tokio::sync::{Semaphore, oneshot, watch};
use tokio::task::{LocalSet, spawn_local};
use tokio::time::sleep;

pub use admission::{Admission, Admitted};
pub use runtime::TokioRuntime;
pub use users::Users;

/// The default for [`Options::connections_max`].
pub const CONNECTIONS_MAX: usize = 4096;
/// Groups in the status and in metrics: those with the highest lag.
const GROUPS_REPORTED_MAX: usize = 1000;
const FREED_BYTES_KEPT: usize = 16 << 20;
const STATUS_PERIOD: Duration = Duration::from_secs(2);
const RETRY: Duration = Duration::from_millis(100);
const KEEPALIVE: Duration = Duration::from_mins(1);

/// How to run a gateway.
pub struct Options {
    /// The gateway's own settings.
    pub config: kafka::Config,
    /// Where and how it connects to the cluster.
    pub cluster: (Vec<String>, ConnectOptions),
    /// Requires TLS.
    pub tls: Option<Arc<rustls::ServerConfig>>,
    /// Requires SASL.
    pub users: Option<Users>,
    /// Further connections are closed at once.
    pub connections_max: usize,
}

/// Decides what authenticated clients may do.
pub trait Policy: Send + Sync {
    /// The permissions of one connection. `certificates` were verified by TLS, and `user` by SASL.
    fn authorizer(
        &self,
        peer: SocketAddr,
        certificates: &[CertificateDer<'_>],
        user: Option<&str>,
    ) -> Box<dyn kafka::Authorizer>;
}

/// What a node adds to its gateway.
#[doc(hidden)]
pub struct Node {
    pub policy: Option<Arc<dyn Policy>>,
    pub admission: Option<Arc<dyn Admission>>,
    /// Runs before the gateway's tasks.
    pub prepare: Box<dyn FnOnce(&Gateway) + Send>,
}

/// A socket that is bound, and refuses connections until a [`Listener`] takes it.
pub struct Bound(Socket);

/// The thread. Dropping it closes all connections.
pub struct Listener {
    status: watch::Receiver<status::Kafka>,
    credentials: watch::Sender<Credentials>,
    running: Option<(oneshot::Sender<()>, JoinHandle<()>)>,
}

/// What new connections are authenticated with. It starts as in [`Options`].
#[derive(Clone)]
struct Credentials {
    tls: Option<Arc<rustls::ServerConfig>>,
    users: Option<Arc<Users>>,
}

/// The `kafka` object of a node's status.
#[derive(Clone, Debug, Default, Serialize)]
#[serde(transparent)]
pub struct Status {
    kafka: status::Kafka,
}

#[doc(hidden)]
impl From<Status> for status::Kafka {
    fn from(status: Status) -> Self {
        status.kafka
    }
}

/// What all connections use.
struct Server {
    gateway: Rc<Gateway>,
    options: Options,
    credentials: watch::Receiver<Credentials>,
    policy: Option<Arc<dyn Policy>>,
    admission: Option<Arc<dyn Admission>>,
    connections: Semaphore,
    request_bytes: Semaphore,
}

impl Bound {
    /// Binds `address`.
    pub fn new(address: SocketAddr) -> io::Result<Self> {
        let socket = Socket::new(Domain::for_address(address), Type::STREAM.nonblocking(), None)?;
        socket.set_reuse_address(true)?;
        // Accepted connections inherit these two.
        socket.set_tcp_nodelay(true)?;
        socket.set_tcp_keepalive(&TcpKeepalive::new().with_time(KEEPALIVE))?;
        socket.bind(&address.into())?;
        Ok(Self(socket))
    }

    /// With the port that was picked.
    pub fn address(&self) -> io::Result<SocketAddr> {
        self.0.local_addr()?.as_socket().ok_or(io::ErrorKind::InvalidInput.into())
    }
}

impl Listener {
    /// Clients can connect as soon as this returns.
    pub fn start(socket: Bound, options: Options) -> io::Result<Self> {
        Self::start_with(socket, options, None, None)
    }

    /// Like [`Listener::start`], and refuses what `policy` does not allow.
    pub fn start_with_policy(
        socket: Bound,
        options: Options,
        policy: Arc<dyn Policy>,
    ) -> io::Result<Self> {
        Self::start_with(socket, options, Some(policy), None)
    }

    /// Like [`Listener::start_with_policy`], and serves a connection only while `admission` allows it.
    pub fn start_with(
        socket: Bound,
        options: Options,
        policy: Option<Arc<dyn Policy>>,
        admission: Option<Arc<dyn Admission>>,
    ) -> io::Result<Self> {
        Self::start_in_node(socket, options, Node { policy, admission, prepare: Box::new(|_| {}) })
    }

    #[doc(hidden)]
    pub fn start_in_node(Bound(socket): Bound, options: Options, node: Node) -> io::Result<Self> {
        keep_freed_memory();
        socket.listen(CONNECTIONS_MAX as i32)?;
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
        let listener = {
            let _entered = runtime.enter();
            TcpListener::from_std(socket.into())?
        };
        let ((stop, stopped), (report, status)) =
            (oneshot::channel(), watch::channel(status::Kafka::default()));
        let (tls, users) = (options.tls.clone(), options.users.clone().map(Arc::new));
        let (credentials, current) = watch::channel(Credentials { tls, users });
        let thread = std::thread::Builder::new().name("kafka".to_owned()).spawn(move || {
            let _stopped = LocalSet::new().block_on(&runtime, async {
                spawn_local(run(listener, options, current, node, report));
                stopped.await
            });
            runtime.shutdown_background();
        })?;
        Ok(Self { status, credentials, running: Some((stop, thread)) })
    }

    /// Applies to new connections, if the listener requires TLS.
    pub fn replace_tls(&self, tls: Arc<rustls::ServerConfig>) {
        self.credentials.send_modify(|now| now.tls = now.tls.take().and(Some(tls)));
    }

    /// If the listener requires SASL, also closes the connections of removed users and changed passwords.
    pub fn replace_users(&self, users: Users) {
        self.credentials.send_modify(|now| now.users = now.users.take().and(Some(Arc::new(users))));
    }

    /// Refreshed every two seconds.
    #[must_use]
    pub fn status(&self) -> Status {
        Status { kafka: self.status.borrow().clone() }
    }
}

impl Drop for Listener {
    fn drop(&mut self) {
        if let Some((stop, thread)) = self.running.take() {
            drop(stop);
            let _panicked = thread.join();
        }
    }
}

async fn run(
    listener: TcpListener,
    options: Options,
    credentials: watch::Receiver<Credentials>,
    Node { policy, admission, prepare }: Node,
    report: watch::Sender<status::Kafka>,
) {
    let client = loop {
        let (addresses, connect) = options.cluster.clone();
        match Client::connect(addresses, connect).await {
            Ok(client) => break client,
            Err(error) => report.send_modify(|status| status.last_error = Some(error.to_string())),
        }
        sleep(RETRY).await;
    };
    let request_bytes = options.config.knobs.memory.share(frames::ALL_BYTES_MAX);
    let server = Rc::new(Server {
        gateway: Gateway::start(
            options.config.clone(),
            client.handle().clone(),
            TokioRuntime::new(),
        ),
        connections: Semaphore::new(options.connections_max),
        request_bytes: Semaphore::new(request_bytes.max(kafka::wire::REQUEST_BYTES_MAX)),
        options,
        credentials,
        policy,
        admission,
    });
    prepare(&server.gateway);
    join(accept(&listener, &server), publish_status(&server, &report)).await;
}

async fn accept(listener: &TcpListener, server: &Rc<Server>) {
    loop {
        let Ok((socket, peer)) = listener.accept().await else {
            sleep(RETRY).await;
            continue;
        };
        let server = server.clone();
        spawn_local(async move {
            match connection::serve(&server, socket, peer).await {
                Err(error) if error.kind() == io::ErrorKind::InvalidData => {
                    tracing::warn!(code = "kafka_connection_closed", %peer, reason = ?error.to_string());
                }
                ended => tracing::debug!(%peer, ?ended, "a Kafka connection ended"),
            }
        });
    }
}

async fn publish_status(server: &Server, report: &watch::Sender<status::Kafka>) {
    loop {
        let groups = server.gateway.coordinated_groups().await;
        let last_error = groups.as_ref().err().map(ToString::to_string);
        let groups = groups.into_iter().flatten();
        let mut groups: Vec<_> = groups
            .map(|group| status::Group {
                lag: group.lag(),
                members: group.members,
                group: group.group,
            })
            .collect();
        groups.sort_by_key(|group| std::cmp::Reverse(group.lag));
        groups.truncate(GROUPS_REPORTED_MAX);
        let (budget, budget_used_percent) = server.gateway.fullest_budget();
        report.send_replace(status::Kafka {
            connections: server.options.connections_max - server.connections.available_permits(),
            brokers: server.gateway.broker_count(),
            state_bytes: server.gateway.state_bytes(),
            fullest_budget: budget.to_owned(),
            budget_used_percent,
            groups,
            last_error,
        });
        sleep(STATUS_PERIOD).await;
    }
}

/// glibc returns free heap to the kernel above twice the largest mapped block that was freed so far. Without
/// this, each fetch would fault its buffers in again.
fn keep_freed_memory() {
    drop(std::hint::black_box(Vec::<u8>::with_capacity(FREED_BYTES_KEPT / 2)));
}

/// Closes a connection for a reason that is logged as a warning.
fn refuse(reason: impl Into<String>) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, reason.into())
}
