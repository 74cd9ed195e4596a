//! `millrace serve --http ADDRESS`: health, status and metrics for what only speaks HTTP.
//!
//! ```text
//!  GET /livez    200: the node's loop turns                        503: it did not within LOOP_PATIENCE
//!  GET /readyz   200: the node's epoch commits, with its replica   503: why not, as JSON
//!  GET /status   what `millrace status -o json` prints
//!  GET /metrics  the same numbers, for Prometheus
//!  GET /         the read-only page: see `page`
//!
//!  connections, CONNECTIONS_MAX --> a thread and runtime of their own
//!                                    --request---> [REQUESTS_MAX] --> the node's loop
//!                                    <--its status, one JSON value-----'
//! ```
//!
//! A scrape costs the loop what one `status` costs; the text is made on this thread. With `--http-tls`
//! connections use TLS. A request's extensions hold its `connection::Peer`.

pub(crate) mod connection;
mod histograms;
mod metrics;
pub(crate) mod page;
mod table;

use std::net::{SocketAddr, TcpListener};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use anyhow::{Context, Result};
use axum::extract::State;
use axum::http::{StatusCode, header};
use axum::response::{IntoResponse, Response};
use axum::routing::get;
use axum::{Json, Router};
use rustls::ServerConfig;
use serde_json::{Value, json};
use tokio::sync::mpsc::error::TrySendError;
use tokio::sync::{Semaphore, mpsc, oneshot, watch};

use self::metrics::Metrics;
use crate::access::{Access, Revocation};
use crate::worker::Worker;

/// Connections at a time; the next ones wait to be accepted.
const CONNECTIONS_MAX: usize = 64;
/// Requests that wait for the loop; more are refused.
const REQUESTS_MAX: usize = 16;
/// How long the loop is given to answer.
const LOOP_PATIENCE: Duration = Duration::from_secs(2);
/// The wait before another try to accept, when the system has no room for a connection.
const ACCEPT_PAUSE: Duration = Duration::from_millis(100);

/// The TLS settings of new connections; `None` serves plain HTTP.
pub(crate) type Tls = Option<Arc<ServerConfig>>;

/// A request to the node's loop: its status.
pub(crate) struct StatusRequest(oneshot::Sender<Value>);

impl StatusRequest {
    /// Answers it. Whoever asked may have given up.
    pub(crate) fn answer(self, status: Value) {
        let _gone = self.0.send(status);
    }
}

/// The thread that serves HTTP. Dropping it ends it and its connections.
pub(crate) struct HttpThread {
    address: SocketAddr,
    tls: watch::Sender<Tls>,
    _worker: Worker,
}

impl HttpThread {
    /// Listens, and serves from a thread of its own. The loop takes the requests from the receiver.
    ///
    /// # Errors
    /// When the address can't be listened on.
    pub(crate) fn start(
        listen: SocketAddr,
        tls: Tls,
        revocation: Revocation,
        access: Option<&Access>,
        page: Router,
    ) -> Result<(Self, mpsc::Receiver<StatusRequest>)> {
        let listener = TcpListener::bind(listen)
            .with_context(|| format!("http_address: cannot listen on {listen}"))?;
        listener.set_nonblocking(true)?;
        let address = listener.local_addr()?;
        let (requests, asked) = mpsc::channel(REQUESTS_MAX);
        let (tls, current_tls) = watch::channel(tls);
        let node = Arc::new(Desk { requests, metrics: Mutex::new(Metrics::default()) });
        let routes = Access::protect(access, router(node).merge(page));
        let accept = async || accept_with(listener, routes, current_tls, revocation).await;
        Ok((Self { address, tls, _worker: Worker::start("http", accept)? }, asked))
    }

    /// Where it listens.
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

/// What a request gets at.
struct Desk {
    requests: mpsc::Sender<StatusRequest>,
    metrics: Mutex<Metrics>,
}

impl Desk {
    /// What the loop says of itself.
    async fn status(&self) -> Result<Value, Refused> {
        let (answer, answered) = oneshot::channel();
        let asked = self.requests.try_send(StatusRequest(answer));
        asked.map_err(|error| match error {
            TrySendError::Full(_) => Refused("too many status requests are pending"),
            TrySendError::Closed(_) => Refused("the node is stopping"),
        })?;
        match tokio::time::timeout(LOOP_PATIENCE, answered).await {
            Ok(Ok(status)) => Ok(status),
            Ok(Err(_)) => Err(Refused("the node is stopping")),
            Err(_) => Err(Refused("the node's event loop is not responding")),
        }
    }
}

/// Why there is no answer.
struct Refused(&'static str);

impl IntoResponse for Refused {
    fn into_response(self) -> Response {
        let body = json!({"code": "recovering", "detail": self.0});
        (StatusCode::SERVICE_UNAVAILABLE, Json(body)).into_response()
    }
}

fn router(desk: Arc<Desk>) -> Router {
    Router::new()
        .route("/livez", get(livez))
        .route("/readyz", get(readyz))
        .route("/status", get(status))
        .route("/metrics", get(scrape))
        .with_state(desk)
}

async fn livez(State(desk): State<Arc<Desk>>) -> Result<&'static str, Refused> {
    desk.status().await?;
    Ok("ok\n")
}

async fn readyz(State(desk): State<Arc<Desk>>) -> Result<Response, Refused> {
    let status = desk.status().await?;
    if status["ready"] == true {
        return Ok("ok\n".into_response());
    }
    let recovery = &status["recovery"];
    let why = json!({
        "code": "recovering",
        "reason": status["not_ready_reason"],
        "phase": recovery["phase"],
        "waiting_for": recovery["waiting_for"],
    });
    Ok((StatusCode::SERVICE_UNAVAILABLE, Json(why)).into_response())
}

async fn status(State(desk): State<Arc<Desk>>) -> Result<Json<Value>, Refused> {
    Ok(Json(desk.status().await?))
}

async fn scrape(State(desk): State<Arc<Desk>>) -> Result<Response, Refused> {
    let status = desk.status().await?;
    let mut metrics = desk.metrics.lock().unwrap_or_else(PoisonError::into_inner);
    let text = metrics.render(&status);
    Ok(([(header::CONTENT_TYPE, "text/plain; version=0.0.4; charset=utf-8")], text).into_response())
}

pub async fn accept(listener: TcpListener, router: Router) {
    accept_with(listener, router, watch::channel(None).1, Revocation::default()).await;
}

async fn accept_with(
    listener: TcpListener,
    router: Router,
    tls: watch::Receiver<Tls>,
    revocation: Revocation,
) {
    let serve = |stream, peer| {
        connection::serve(stream, peer, tls.borrow().clone(), revocation.clone(), router.clone())
    };
    accept_each(listener, CONNECTIONS_MAX, serve).await;
}

/// Serves each connection in a task. Further ones wait to be accepted.
pub(crate) async fn accept_each<F>(
    listener: TcpListener,
    connections_max: usize,
    serve: impl Fn(tokio::net::TcpStream, SocketAddr) -> F,
) where
    F: Future<Output = std::io::Result<()>> + Send + 'static,
{
    let listener = match tokio::net::TcpListener::from_std(listener) {
        Ok(listener) => listener,
        Err(error) => return tracing::error!(%error, "the HTTP listener failed"),
    };
    let room = Arc::new(Semaphore::new(connections_max));
    loop {
        let slot = Arc::clone(&room).acquire_owned().await.expect("the semaphore is never closed");
        let (stream, peer) = match listener.accept().await {
            Ok(accepted) => accepted,
            Err(error) => {
                tracing::info!(%error, "an HTTP connection was not accepted");
                tokio::time::sleep(ACCEPT_PAUSE).await;
                continue;
            }
        };
        let served = serve(stream, peer);
        tokio::spawn(async move {
            if let Err(error) = served.await {
                tracing::debug!(%error, "an HTTP connection ended");
            }
            drop(slot);
        });
    }
}

#[cfg(test)]
mod tests {
    use std::io::{Read, Write};
    use std::net::TcpStream;

    use super::*;

    fn get(address: SocketAddr, path: &str) -> (String, String) {
        let mut stream = TcpStream::connect(address).unwrap();
        let text = format!("GET {path} HTTP/1.1\r\nHost: x\r\nConnection: close\r\n\r\n");
        stream.write_all(text.as_bytes()).unwrap();
        let mut answer = String::new();
        stream.read_to_string(&mut answer).unwrap();
        let (head, body) = answer.split_once("\r\n\r\n").unwrap();
        (head.split(' ').nth(1).unwrap().to_owned(), body.to_owned())
    }

    #[test]
    fn a_loop_that_hangs_or_ends_is_not_alive_and_requests_are_bounded() {
        let (http, mut asked) = HttpThread::start(
            ([127, 0, 0, 1], 0).into(),
            None,
            Revocation::default(),
            None,
            Router::new(),
        )
        .unwrap();
        let address = http.address();
        let askers: Vec<_> = (0..REQUESTS_MAX + 4)
            .map(|_| std::thread::spawn(move || get(address, "/livez")))
            .collect();
        let answers: Vec<_> = askers.into_iter().map(|asker| asker.join().unwrap()).collect();
        assert!(answers.iter().all(|(code, _)| code == "503"), "{answers:?}");
        let count = |why: &str| answers.iter().filter(|(_, body)| body.contains(why)).count();
        assert_eq!(count("not responding"), REQUESTS_MAX, "{answers:?}");
        assert_eq!(count("too many status requests"), 4, "{answers:?}");
        // The loop goes on: what nobody waits for any more does no harm.
        while let Ok(request) = asked.try_recv() {
            request.answer(json!({"serving": false}));
        }
        let ready = std::thread::spawn(move || get(address, "/readyz"));
        asked.blocking_recv().unwrap().answer(json!({"serving": true, "ready": false}));
        assert_eq!(ready.join().unwrap().0, "503");
        drop(asked);
        assert!(get(address, "/livez").1.contains("is stopping"), "{address}");
    }
}
