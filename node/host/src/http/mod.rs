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
//!                                    <--its status---------------------'
//! ```
//!
//! A scrape costs the loop what one `status` costs; the text is made on this thread. With `--http-tls`
//! connections use TLS. A request's extensions hold its `Peer`.

mod histograms;
pub(crate) mod listener;
mod metrics;
pub(crate) mod page;
mod table;

use std::net::{SocketAddr, TcpListener};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use anyhow::Result;
use axum::http::{StatusCode, header};
use axum::response::{IntoResponse, Response};
use axum::routing::get;
use axum::{Extension, Json, Router};
use serde_json::json;
use status::Status;
use tokio::sync::mpsc::error::TrySendError;
use tokio::sync::{mpsc, oneshot};

use self::listener::{Acceptor, Listener, Tls};
use self::metrics::Metrics;
use crate::access::{Access, Peer, Revocation};

/// Connections at a time; the next ones wait to be accepted.
const CONNECTIONS_MAX: usize = 64;
/// Requests that wait for the loop; more are refused.
const REQUESTS_MAX: usize = 16;
/// How long the loop is given to answer.
const LOOP_PATIENCE: Duration = Duration::from_secs(2);

/// A request to the node's loop: its status.
pub(crate) struct StatusRequest(oneshot::Sender<Status>);

impl StatusRequest {
    /// Answers it. Whoever asked may have given up.
    pub(crate) fn answer(self, status: Status) {
        let _gone = self.0.send(status);
    }
}

/// Starts the listener. The node's loop takes the requests from the receiver.
pub(crate) fn start(
    listen: SocketAddr,
    tls: Tls,
    revocation: Revocation,
    access: Option<&Access>,
    page: Router,
) -> Result<(Listener, mpsc::Receiver<StatusRequest>)> {
    let (requests, asked) = mpsc::channel(REQUESTS_MAX);
    let node = Arc::new(Desk { requests, metrics: Mutex::new(Metrics::default()) });
    let routes = Access::protect(access, router(&node).merge(page));
    let acceptor = acceptor(routes, tls, revocation);
    Ok((Listener::start("http", listen, acceptor, Box::pin(async {}))?, asked))
}

/// What a request gets at.
struct Desk {
    requests: mpsc::Sender<StatusRequest>,
    metrics: Mutex<Metrics>,
}

impl Desk {
    /// What the loop says of itself.
    async fn status(&self) -> Result<Status, Refused> {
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

/// Each route renders the node's status. They share one handler type, which axum compiles once.
fn router(desk: &Arc<Desk>) -> Router {
    let route = |render: fn(&Desk, &Status) -> Response| {
        let desk = Arc::clone(desk);
        get(move || async move { desk.status().await.map(|status| render(&desk, &status)) })
    };
    Router::new()
        .route("/livez", route(|_, _| "ok\n".into_response()))
        .route("/readyz", route(|_, status| readiness(status)))
        .route("/status", route(|_, status| Json(status.to_json()).into_response()))
        .route("/metrics", route(scrape))
}

fn readiness(status: &Status) -> Response {
    if status.ready {
        return "ok\n".into_response();
    }
    let recovery = status.recovery.as_ref();
    let why = json!({
        "code": "recovering",
        "reason": status.not_ready_reason,
        "phase": recovery.map(|recovery| &recovery.phase),
        "waiting_for": recovery.map(|recovery| &recovery.waiting_for),
    });
    (StatusCode::SERVICE_UNAVAILABLE, Json(why)).into_response()
}

fn scrape(desk: &Desk, status: &Status) -> Response {
    let text = desk.metrics.lock().unwrap_or_else(PoisonError::into_inner).render(status);
    ([(header::CONTENT_TYPE, "text/plain; version=0.0.4; charset=utf-8")], text).into_response()
}

pub async fn accept(listener: TcpListener, router: Router) {
    acceptor(router, None, Revocation::default()).run(listener).await;
}

fn acceptor(router: Router, tls: Tls, revocation: Revocation) -> Acceptor {
    let serve = move |socket, peer: Peer| {
        tracing::debug!(peer = %peer.address, certificates = peer.certificates.len(), "HTTP connection");
        api_listener::serve_router(socket, router.clone().layer(Extension(peer)))
    };
    Acceptor::new(tls, revocation, CONNECTIONS_MAX, Box::new(serve))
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
        let (http, mut asked) =
            start(([127, 0, 0, 1], 0).into(), None, Revocation::default(), None, Router::new())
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
            request.answer(Status::default());
        }
        let ready = std::thread::spawn(move || get(address, "/readyz"));
        asked.blocking_recv().unwrap().answer(Status { serving: true, ..Status::default() });
        assert_eq!(ready.join().unwrap().0, "503");
        drop(asked);
        assert!(get(address, "/livez").1.contains("is stopping"), "{address}");
    }
}
