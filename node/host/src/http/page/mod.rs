//! The read-only page: its files, and the JSON routes that it polls.
//!
//! ```text
//!  GET /, /page.js, /page.css      the page; it holds no data
//!  GET /api/overview               health, recoveries and plots, from the monitor's last snapshot
//!  GET /api/streams?prefix=P       streams and their offsets       \
//!  GET /api/consumers?prefix=P     cursors and Kafka groups         |
//!  GET /api/records?stream=NAME    a stream's records               > through a client of the cluster
//!  GET /api/rows?stream=NAME       a table's rows                   |
//!  GET /api/commit?version=V       a commit across its streams     /
//! ```

mod commit;
mod exposure;
mod records;
mod rows;
mod streams;

use std::sync::Arc;
use std::time::{Duration, Instant};

use axum::extract::{Query, Request};
use axum::http::{HeaderValue, StatusCode, Uri, header};
use axum::response::{IntoResponse, Response};
use axum::routing::{MethodRouter, get};
use axum::{Json, Router};
use client::async_client::Client;
use common::Code;
use futures_util::FutureExt;
use futures_util::future::BoxFuture;
use serde::de::DeserializeOwned;
use serde_json::{Value, json};
use status::Health;
use tokio::sync::{Semaphore, watch};

pub(crate) use self::exposure::Exposure;
use crate::access::Grants;
use crate::health::{Overview, Sample};
use crate::own_client::OwnClient;

/// Requests that read from the cluster at the same time; more wait.
const READS_MAX: usize = 4;
/// How long such a request may take, including that wait.
const READ_TIMEOUT: Duration = Duration::from_secs(5);
const RECOVERIES_MAX: usize = 16;
/// Only the page's own files may load or run, and no script may turn text into markup.
const CONTENT_SECURITY_POLICY: &str = "default-src 'none'; script-src 'self'; style-src 'self'; \
    connect-src 'self'; img-src 'self'; base-uri 'none'; form-action 'none'; frame-ancestors 'none'; \
    require-trusted-types-for 'script'; trusted-types 'none'";

/// One observation of the cluster.
pub(crate) struct Snapshot {
    pub(crate) taken: Instant,
    pub(crate) cluster: Overview,
    pub(crate) health: Health,
    pub(crate) samples: Vec<Sample>,
}

/// What the page's routes share.
pub(crate) struct Page {
    snapshots: watch::Receiver<Option<Arc<Snapshot>>>,
    cluster: OwnClient,
    reads: Semaphore,
    exposure: Exposure,
}

/// A request to a JSON route.
struct Call {
    page: Arc<Page>,
    uri: Uri,
    /// `None` without a policy.
    grants: Option<Arc<Grants>>,
}

type Reply = BoxFuture<'static, Result<Value, Failure>>;

impl Page {
    pub(crate) fn new(
        snapshots: watch::Receiver<Option<Arc<Snapshot>>>,
        cluster: OwnClient,
        exposure: Exposure,
    ) -> Arc<Self> {
        Arc::new(Self { snapshots, cluster, reads: Semaphore::new(READS_MAX), exposure })
    }

    pub(crate) fn routes(self: &Arc<Self>) -> Router {
        let file = |kind: &'static str, text: &'static str| {
            get(move || std::future::ready(([(header::CONTENT_TYPE, kind)], text)))
        };
        let contents = Router::new()
            .route("/api/records", self.json(|call| records::list(call).boxed()))
            .route("/api/rows", self.json(|call| rows::list(call).boxed()))
            .route("/api/commit", self.json(|call| commit::show(call).boxed()))
            .route_layer(axum::middleware::map_request_with_state(
                Arc::clone(self),
                exposure::admit,
            ));
        Router::new()
            .route("/", file("text/html; charset=utf-8", include_str!("index.html")))
            .route("/page.css", file("text/css; charset=utf-8", include_str!("page.css")))
            .route("/page.js", file("text/javascript; charset=utf-8", include_str!("page.js")))
            .route("/page.svg", file("image/svg+xml", include_str!("page.svg")))
            .route("/api/overview", self.json(|call| overview(call).boxed()))
            .route("/api/streams", self.json(|call| streams::list(call).boxed()))
            .route("/api/consumers", self.json(|call| streams::consumers(call).boxed()))
            .merge(contents)
            .layer(axum::middleware::map_response(add_security_headers))
    }

    /// The routes share one handler type, because axum compiles its layers again for each.
    fn json(self: &Arc<Self>, handle: fn(Call) -> Reply) -> MethodRouter {
        let page = Arc::clone(self);
        get(move |request: Request| {
            let grants = request.extensions().get::<Arc<Grants>>().cloned();
            handle(Call { page, uri: request.uri().clone(), grants }).map(|reply| reply.map(Json))
        })
    }

    fn snapshot(&self) -> Result<Arc<Snapshot>, Failure> {
        let snapshot = self.snapshots.borrow().clone();
        snapshot.ok_or_else(|| Failure::of(Code::Recovering, "the node is starting".to_owned()))
    }

    /// Reads from the cluster, within [`READS_MAX`] and [`READ_TIMEOUT`].
    async fn read<F>(&self, read: impl FnOnce(Client) -> F) -> Result<Value, Failure>
    where
        F: Future<Output = Result<Value, Failure>>,
    {
        let bounded = async {
            let _permit = self.reads.acquire().await;
            let client = self.cluster.try_connect().await;
            read(client.map_err(|error| Failure::of(Code::Recovering, error.to_string()))?).await
        };
        tokio::time::timeout(READ_TIMEOUT, bounded).await.unwrap_or_else(|_| {
            let detail = format!("the cluster did not respond within {READ_TIMEOUT:?}");
            Err(Failure::of(Code::TimedOut, detail))
        })
    }
}

impl Call {
    fn query<T: DeserializeOwned>(&self) -> Result<T, Failure> {
        let query = Query::try_from_uri(&self.uri);
        Ok(query.map_err(|rejection| Failure::of(Code::Malformed, rejection.body_text()))?.0)
    }
}

async fn overview(call: Call) -> Result<Value, Failure> {
    let snapshot = call.page.snapshot()?;
    let Snapshot { taken, cluster, health, samples } = snapshot.as_ref();
    let mut recoveries = Vec::new();
    for node in cluster.live() {
        for recovery in node.recovery.iter().flat_map(|state| &state.recoveries) {
            // The others were given up, or are in progress and shown by the verdict.
            if recovery.took_ms.is_some() {
                recoveries.push(json!({
                    "epoch": recovery.epoch,
                    "cause": recovery.cause,
                    "ago_ms": recovery.ago_ms,
                    "took_ms": recovery.took_ms,
                    "attempts": recovery.attempts,
                    "leader": node.node,
                }));
            }
        }
    }
    recoveries.sort_by_key(|entry| std::cmp::Reverse(entry["epoch"].as_u64()));
    recoveries.truncate(RECOVERIES_MAX);
    let own = &cluster.own;
    Ok(json!({
        "age_ms": taken.elapsed().as_millis() as u64,
        "version": env!("CARGO_PKG_VERSION"),
        "cluster": own.cluster.as_ref().map(|cluster| &cluster.name),
        "node": own.node,
        "up_ms": own.up_ms,
        "epoch": own.epoch,
        "replication": own.plan.as_ref().map(|plan| plan.replication),
        "health": health,
        "recoveries": recoveries,
        "samples": samples,
    }))
}

async fn add_security_headers(mut response: Response) -> Response {
    for (name, value) in [
        (header::CONTENT_SECURITY_POLICY, CONTENT_SECURITY_POLICY),
        (header::X_CONTENT_TYPE_OPTIONS, "nosniff"),
        (header::REFERRER_POLICY, "no-referrer"),
        (header::CACHE_CONTROL, "no-store"),
    ] {
        response.headers_mut().insert(name, HeaderValue::from_static(value));
    }
    response
}

/// An error response: JSON with `code` and `detail`.
struct Failure {
    status: StatusCode,
    code: &'static str,
    detail: String,
}

impl Failure {
    fn of(code: Code, detail: String) -> Self {
        let status = match code {
            Code::UnknownStream => StatusCode::NOT_FOUND,
            Code::Trimmed => StatusCode::GONE,
            Code::WrongKind
            | Code::KeyTooLong
            | Code::BadName
            | Code::Malformed
            | Code::LimitExceeded
            | Code::SchemaMismatch
            | Code::SystemStream => StatusCode::BAD_REQUEST,
            _ => StatusCode::SERVICE_UNAVAILABLE,
        };
        Self { status, code: code.name(), detail }
    }
}

impl From<client::Error> for Failure {
    fn from(error: client::Error) -> Self {
        Self::of(error.code(), error.to_string())
    }
}

impl IntoResponse for Failure {
    fn into_response(self) -> Response {
        (self.status, Json(json!({"code": self.code, "detail": self.detail}))).into_response()
    }
}
