//! One HTTP connection: TLS if it is configured, then requests.

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use axum::{Extension, Router};
use hyper_util::rt::{TokioIo, TokioTimer};
use hyper_util::service::TowerToHyperService;
use rustls::ServerConfig;
use rustls::pki_types::CertificateDer;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::TcpStream;
use tokio::sync::Mutex;
use tokio::time::timeout;
use tokio_rustls::TlsAcceptor;

use crate::access::{Revocation, Slot};

/// How long a connection may take to ask, also the next time.
pub(crate) const HEADER_PATIENCE: Duration = Duration::from_secs(10);
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(10);

pub(crate) trait Socket: AsyncRead + AsyncWrite + Unpin + Send {}

impl<T: AsyncRead + AsyncWrite + Unpin + Send> Socket for T {}

/// Who sent a request. It is in the extensions of every request.
#[derive(Clone, Debug)]
pub(crate) struct Peer {
    pub(crate) address: SocketAddr,
    pub(crate) has_tls: bool,
    /// The chain that TLS has verified, the client's own certificate first. Empty if it presented none.
    pub(crate) certificates: Arc<[CertificateDer<'static>]>,
    /// Counts the connection for the principal of its latest request.
    pub(crate) slot: Arc<Mutex<Option<Slot>>>,
}

pub(super) async fn serve(
    stream: TcpStream,
    address: SocketAddr,
    tls: Option<Arc<ServerConfig>>,
    revocation: Revocation,
    router: Router,
) -> io::Result<()> {
    secure(stream, address, tls, revocation, |stream, peer| serve_requests(stream, peer, router))
        .await
}

/// Makes the TLS handshake, if any, and runs `serve` for as long as the client's certificate is valid.
pub(crate) async fn secure<F: Future<Output = io::Result<()>>>(
    stream: TcpStream,
    address: SocketAddr,
    tls: Option<Arc<ServerConfig>>,
    revocation: Revocation,
    serve: impl FnOnce(Box<dyn Socket>, Peer) -> F,
) -> io::Result<()> {
    stream.set_nodelay(true)?;
    let peer =
        Peer { address, has_tls: tls.is_some(), certificates: Arc::new([]), slot: Arc::default() };
    let Some(tls) = tls else { return serve(Box::new(stream), peer).await };
    let stream = timeout(HANDSHAKE_TIMEOUT, TlsAcceptor::from(tls).accept(stream)).await??;
    let certificates: Arc<[_]> = stream.get_ref().1.peer_certificates().unwrap_or_default().into();
    let peer = Peer { certificates: certificates.clone(), ..peer };
    tokio::select! {
        biased;
        why = revocation.wait(address, &certificates) => Err(io::Error::other(why)),
        served = serve(Box::new(stream), peer) => served,
    }
}

async fn serve_requests(stream: Box<dyn Socket>, peer: Peer, router: Router) -> io::Result<()> {
    tracing::debug!(peer = %peer.address, certificates = peer.certificates.len(), "HTTP connection");
    let service = TowerToHyperService::new(router.layer(Extension(peer)));
    hyper::server::conn::http1::Builder::new()
        .timer(TokioTimer::new())
        .header_read_timeout(HEADER_PATIENCE)
        .serve_connection(TokioIo::new(stream), service)
        .await
        .map_err(io::Error::other)
}
