//! Runs HTTP on one socket. The node's other routes use this too, and sockets and handlers are boxed, so
//! that hyper's large connection type is compiled once.

use std::convert::Infallible;
use std::io;
use std::time::Duration;

use axum::Router;
use axum::http::Request;
use axum::response::Response;
use futures_util::future::BoxFuture;
use hyper::body::Incoming;
use hyper::service::{Service, service_fn};
use hyper_util::rt::{TokioExecutor, TokioIo, TokioTimer};
use hyper_util::server::conn::auto::Builder;
use hyper_util::service::TowerToHyperService;
use tokio::io::{AsyncRead, AsyncWrite};

/// The longest wait for the headers of a connection's next request.
const HEADER_TIMEOUT: Duration = Duration::from_secs(10);
const HEADER_BYTES_MAX: usize = 64 << 10;
/// Open calls on one connection.
const CALLS_MAX: u32 = 1024;
const PING_INTERVAL: Duration = Duration::from_secs(30);

pub trait Socket: AsyncRead + AsyncWrite + Unpin + Send {}

impl<T: AsyncRead + AsyncWrite + Unpin + Send> Socket for T {}

/// Serves a connection until it ends.
pub type Served = BoxFuture<'static, io::Result<()>>;
type Handler =
    Box<dyn Fn(Request<Incoming>) -> BoxFuture<'static, Result<Response, Infallible>> + Send>;

/// Serves HTTP/1 only.
pub fn serve_router(socket: Box<dyn Socket>, router: Router) -> Served {
    let router = TowerToHyperService::new(router);
    let builder = Builder::new(TokioExecutor::new()).http1_only();
    serve(builder, socket, Box::new(move |request| Box::pin(router.call(request))))
}

/// Serves HTTP/1 and HTTP/2, with the API's limits.
pub(crate) fn serve_calls(socket: Box<dyn Socket>, handler: Handler) -> Served {
    let mut builder = Builder::new(TokioExecutor::new());
    builder.http1().max_buf_size(HEADER_BYTES_MAX);
    builder
        .http2()
        .timer(TokioTimer::new())
        .max_concurrent_streams(CALLS_MAX)
        .keep_alive_interval(PING_INTERVAL);
    serve(builder, socket, handler)
}

fn serve(mut builder: Builder<TokioExecutor>, socket: Box<dyn Socket>, handler: Handler) -> Served {
    builder.http1().timer(TokioTimer::new()).header_read_timeout(HEADER_TIMEOUT);
    let connection =
        builder.serve_connection(TokioIo::new(socket), service_fn(handler)).into_owned();
    Box::pin(futures_util::TryFutureExt::map_err(connection, io::Error::other))
}
