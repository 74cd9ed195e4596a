//! Accepts the TCP connections of `--http` and `--api`, and makes their TLS handshakes.

use std::io;
use std::net::{SocketAddr, TcpListener};
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result};
use api_listener::{Served, Socket};
use futures_util::future::{BoxFuture, join};
use rustls::ServerConfig;
use tokio::net::TcpStream;
use tokio::sync::{Semaphore, oneshot, watch};
use tokio::time::timeout;
use tokio_rustls::TlsAcceptor;

use crate::access::{Peer, Revocation};
use crate::worker::Worker;

const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(10);
/// The wait before another try to accept, when the system has no room for a connection.
const ACCEPT_PAUSE: Duration = Duration::from_millis(100);
/// The longest wait for open connections at a stop.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(5);

/// The TLS settings of new connections; `None` serves plain HTTP.
pub(crate) type Tls = Option<Arc<ServerConfig>>;
type Serve = Box<dyn Fn(Box<dyn Socket>, Peer) -> Served + Send + Sync>;

/// A thread that runs an [`Acceptor`]. Dropping it closes all connections.
pub(crate) struct Listener {
    address: SocketAddr,
    tls: watch::Sender<Tls>,
    /// Takes a sender, which the thread drops when it has drained.
    drain: Option<oneshot::Sender<oneshot::Sender<()>>>,
    _worker: Worker,
}

pub(crate) struct Acceptor {
    tls: watch::Sender<Tls>,
    revocation: Revocation,
    /// Further connections wait to be accepted.
    slots: Arc<Semaphore>,
    serve: Serve,
}

impl Listener {
    /// `name` is that of the option and of the thread, which also runs `background`.
    pub(crate) fn start(
        name: &str,
        listen: SocketAddr,
        acceptor: Acceptor,
        background: BoxFuture<'static, ()>,
    ) -> Result<Self> {
        let socket = TcpListener::bind(listen)
            .with_context(|| format!("{name}_address: cannot listen on {listen}"))?;
        socket.set_nonblocking(true)?;
        let (drain, drain_request) = oneshot::channel();
        Ok(Self {
            drain: Some(drain),
            address: socket.local_addr()?,
            tls: acceptor.tls.clone(),
            _worker: Worker::start(name, async || {
                join(background, acceptor.run_and_drain(socket, drain_request)).await;
            })?,
        })
    }

    /// Closes the port. The result ends when all connections have, or after [`DRAIN_TIMEOUT`].
    pub(crate) fn drain(&mut self) -> oneshot::Receiver<()> {
        let (until_drained, drained) = oneshot::channel();
        let _has_ended = self.drain.take().map(|drain| drain.send(until_drained));
        drained
    }

    pub(crate) const fn address(&self) -> SocketAddr {
        self.address
    }

    pub(crate) fn has_tls(&self) -> bool {
        self.tls.borrow().is_some()
    }

    /// Applies to new connections. Plain HTTP stays plain.
    pub(crate) fn replace_tls(&self, tls: Arc<ServerConfig>) {
        self.tls.send_modify(|current| *current = current.take().and(Some(tls)));
    }
}

impl Acceptor {
    pub(crate) fn new(
        tls: Tls,
        revocation: Revocation,
        connections_max: usize,
        serve: Serve,
    ) -> Self {
        let slots = Semaphore::new(connections_max).into();
        Self { tls: watch::Sender::new(tls), revocation, slots, serve }
    }

    /// The box keeps other crates from compiling the loop again.
    #[inline(never)]
    pub(super) fn run(self, socket: TcpListener) -> BoxFuture<'static, ()> {
        Box::pin(Arc::new(self).accept(socket))
    }

    async fn run_and_drain(
        self,
        socket: TcpListener,
        request: oneshot::Receiver<oneshot::Sender<()>>,
    ) {
        let slots = self.slots.clone();
        let slot_count = slots.available_permits() as u32;
        let _until_drained = tokio::select! {
            () = self.run(socket) => return,
            until_drained = request => until_drained,
        };
        let _timed_out = timeout(DRAIN_TIMEOUT, slots.acquire_many(slot_count)).await;
    }

    async fn accept(self: Arc<Self>, listener: TcpListener) {
        let listener = match tokio::net::TcpListener::from_std(listener) {
            Ok(listener) => listener,
            Err(error) => return tracing::error!(%error, "the HTTP listener failed"),
        };
        loop {
            let slot =
                self.slots.clone().acquire_owned().await.expect("the semaphore is never closed");
            let (stream, peer) = match listener.accept().await {
                Ok(accepted) => accepted,
                Err(error) => {
                    tracing::info!(%error, "an HTTP connection was not accepted");
                    tokio::time::sleep(ACCEPT_PAUSE).await;
                    continue;
                }
            };
            let served = self.clone().connect(stream, peer);
            tokio::spawn(async move {
                if let Err(error) = served.await {
                    tracing::debug!(%error, "an HTTP connection ended");
                }
                drop(slot);
            });
        }
    }

    /// Serves a connection for as long as the client's certificate is valid.
    async fn connect(self: Arc<Self>, stream: TcpStream, address: SocketAddr) -> io::Result<()> {
        let Self { tls, revocation, serve, .. } = &*self;
        let tls = tls.borrow().clone();
        stream.set_nodelay(true)?;
        let peer = Peer {
            address,
            has_tls: tls.is_some(),
            certificates: Arc::new([]),
            slot: Arc::default(),
        };
        let Some(tls) = tls else { return serve(Box::new(stream), peer).await };
        let stream = timeout(HANDSHAKE_TIMEOUT, TlsAcceptor::from(tls).accept(stream)).await??;
        let certificates: Arc<[_]> =
            stream.get_ref().1.peer_certificates().unwrap_or_default().into();
        let peer = Peer { certificates: certificates.clone(), ..peer };
        tokio::select! {
            biased;
            why = revocation.wait(address, &certificates) => Err(io::Error::other(why)),
            served = serve(Box::new(stream), peer) => served,
        }
    }
}
