//! The listener of the API: gRPC and JSON on one port, on a thread of its own.
//!
//! ```text
//! connection --request--> call: login, limits, body --> api::Gateway --> response: framing, errors
//! ```

mod budget;
mod call;
mod response;

use std::convert::Infallible;
use std::io;
use std::net::{SocketAddr, TcpListener};
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result};
use api::Gateway;
use client::ConnectOptions;
use hyper::service::service_fn;
use hyper_util::rt::{TokioExecutor, TokioIo, TokioTimer};
use hyper_util::server::conn::auto::Builder;
use rustls::ServerConfig;
use tokio::sync::watch;

use self::call::{Connection, Service};
use crate::access::{Access, Revocation};
use crate::http::connection::{HEADER_PATIENCE, Socket, secure};
use crate::http::{Tls, accept_each};
use crate::worker::{self, Worker};

/// Further connections wait to be accepted.
pub(crate) const CONNECTIONS_MAX: usize = 4096;
/// Open calls on one connection.
const CALLS_MAX: u32 = 1024;
/// What a pull fetches ahead from one log server. A stalled consumer keeps it in memory, decoded.
const PULL_BYTES_MAX: u64 = 256 << 10;
const HEADER_BYTES_MAX: usize = 64 << 10;
/// A connection is closed if it has had no permitted request by then.
const FIRST_REQUEST_TIMEOUT: Duration = Duration::from_mins(1);
const PING_INTERVAL: Duration = Duration::from_secs(30);

pub(crate) struct Options {
    pub(crate) listen: SocketAddr,
    pub(crate) tls: Option<ServerConfig>,
    pub(crate) revocation: Revocation,
    pub(crate) access: Option<Access>,
    pub(crate) cluster: (Vec<String>, ConnectOptions),
    pub(crate) connections_max: usize,
}

/// Dropping it closes all connections.
pub(crate) struct ApiListener {
    pub(crate) address: SocketAddr,
    tls: watch::Sender<Tls>,
    _worker: Worker,
}

impl ApiListener {
    pub(crate) fn start(options: Options) -> Result<Self> {
        let Options { listen, tls, revocation, access, mut cluster, connections_max } = options;
        cluster.1.knobs.pull_bytes_max = cluster.1.knobs.pull_bytes_max.min(PULL_BYTES_MAX);
        let listener = TcpListener::bind(listen)
            .with_context(|| format!("api_address: cannot listen on {listen}"))?;
        listener.set_nonblocking(true)?;
        let (address, (tls, current_tls)) =
            (listener.local_addr()?, watch::channel(tls.as_ref().map(with_alpn)));
        let service = Arc::new(Service::new(access, &cluster.1.knobs)?);
        let _worker = Worker::start("api", async move || {
            let connect = async {
                let db = worker::connect(&cluster, Gateway::limits(&cluster.1.knobs)).await;
                assert!(service.gateway.set(Gateway::new(db)).is_ok(), "it connects once");
            };
            let accept = accept_each(listener, connections_max, |stream, address| {
                let (service, tls) = (service.clone(), current_tls.borrow().clone());
                secure(stream, address, tls, revocation.clone(), |socket, peer| {
                    serve(socket, Connection::new(service, peer))
                })
            });
            tokio::join!(connect, accept);
        })?;
        Ok(Self { address, tls, _worker })
    }

    /// Applies to new connections. Without TLS it has no effect.
    pub(crate) fn replace_tls(&self, tls: &ServerConfig) {
        self.tls.send_modify(|current| *current = current.take().map(|_| with_alpn(tls)));
    }
}

async fn serve(socket: Box<dyn Socket>, connection: Arc<Connection>) -> io::Result<()> {
    let mut builder = Builder::new(TokioExecutor::new());
    builder
        .http1()
        .timer(TokioTimer::new())
        .header_read_timeout(HEADER_PATIENCE)
        .max_buf_size(HEADER_BYTES_MAX);
    builder
        .http2()
        .timer(TokioTimer::new())
        .max_concurrent_streams(CALLS_MAX)
        .keep_alive_interval(PING_INTERVAL);
    let shared = connection.clone();
    let service = service_fn(move |request| {
        let connection = shared.clone();
        async move { Ok::<_, Infallible>(connection.handle(request).await) }
    });
    let mut served = std::pin::pin!(builder.serve_connection(TokioIo::new(socket), service));
    if let Ok(result) = tokio::time::timeout(FIRST_REQUEST_TIMEOUT, &mut served).await {
        return result.map_err(io::Error::other);
    }
    if connection.was_admitted() {
        served.await.map_err(io::Error::other)
    } else {
        Err(io::ErrorKind::TimedOut.into())
    }
}

fn with_alpn(tls: &ServerConfig) -> Arc<ServerConfig> {
    let mut tls = tls.clone();
    tls.alpn_protocols = vec![b"h2".to_vec(), b"http/1.1".to_vec()];
    tls.into()
}
