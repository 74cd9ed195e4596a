//! Runs HTTP on one socket. The node's other routes use this too, and sockets and handlers are boxed, so
//! that hyper's large connection type is compiled once.

use std::convert::Infallible;
use std::future::pending;
use std::io;
use std::pin::pin;
use std::time::Duration;

use axum::Router;
use axum::http::Request;
use axum::response::Response;
use futures_util::future::BoxFuture;
use http_body_util::BodyExt;
use hyper::body::Incoming;
use hyper::service::{Service, service_fn};
use hyper_util::rt::{TokioExecutor, TokioIo, TokioTimer};
use hyper_util::server::conn::auto::Builder;
use hyper_util::service::TowerToHyperService;
use tokio::io::{AsyncRead, AsyncWrite};

/// The longest wait for the headers of a connection's next request.
const HEADER_TIMEOUT: Duration = Duration::from_secs(10);
/// The same for the API. Load balancers reuse a connection for 60 s, and cannot repeat a POST that meets
/// its close.
const CALL_HEADER_TIMEOUT: Duration = Duration::from_secs(75);
const HEADER_BYTES_MAX: usize = 64 << 10;
/// Open calls on one connection.
const CALLS_MAX: u32 = 1024;
/// Calls that were cancelled before the node has seen them. More close the connection.
const CANCELLED_CALLS_MAX: usize = CALLS_MAX as usize;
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
    let mut builder = Builder::new(TokioExecutor::new()).http1_only();
    builder.http1().header_read_timeout(HEADER_TIMEOUT);
    serve(
        builder,
        socket,
        Box::new(move |request| Box::pin(router.call(request))),
        Box::pin(pending()),
    )
}

/// Serves HTTP/1 and HTTP/2, with the API's limits. After `stop`, it only finishes the open calls.
pub(crate) fn serve_calls(
    socket: Box<dyn Socket>,
    handler: Handler,
    stop: BoxFuture<'static, ()>,
) -> Served {
    let mut builder = Builder::new(TokioExecutor::new());
    builder.http1().max_buf_size(HEADER_BYTES_MAX).header_read_timeout(CALL_HEADER_TIMEOUT);
    builder
        .http2()
        .timer(TokioTimer::new())
        .max_concurrent_streams(CALLS_MAX)
        // After a pause of the node, all calls may arrive together with their cancellations.
        .max_pending_accept_reset_streams(CANCELLED_CALLS_MAX)
        .keep_alive_interval(PING_INTERVAL);
    serve(builder, socket, handler, stop)
}

/// Reads the rest of a refused request in the background. Otherwise a client that is still sending
/// gets a reset instead of the response.
pub(crate) fn discard_body(mut request: Request<Incoming>, longest: Duration) {
    tokio::spawn(tokio::time::timeout(longest, async move {
        while let Some(Ok(_)) = request.body_mut().frame().await {}
    }));
}

fn serve(
    mut builder: Builder<TokioExecutor>,
    socket: Box<dyn Socket>,
    handler: Handler,
    stop: BoxFuture<'static, ()>,
) -> Served {
    builder.http1().timer(TokioTimer::new());
    let connection =
        builder.serve_connection(TokioIo::new(socket), service_fn(handler)).into_owned();
    Box::pin(async move {
        let mut connection = pin!(connection);
        tokio::select! {
            biased;
            ended = &mut connection => return ended.map_err(io::Error::other),
            () = stop => connection.as_mut().graceful_shutdown(),
        }
        connection.await.map_err(io::Error::other)
    })
}
