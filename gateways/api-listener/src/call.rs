//! Admits one call, reads its request and runs it.

use std::io;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use api::{Caller, Method, Unrestricted};
use axum::http::{HeaderValue, Request, header};
use axum::response::Response;
use bytes::Bytes;
use common::Refusal;
use futures_util::{FutureExt, StreamExt, TryStreamExt, stream};
use http_body_util::BodyExt;
use hyper::body::{Body, Incoming};
use hyper::service::Service as _;
use millrace_client::{Code, Error, Result};
use tokio::sync::Mutex;
use tokio::time::{sleep, timeout};

use crate::budget::{Budget, Charge};
use crate::framing::{Framing, OVERHEAD_BYTES_MAX};
use crate::http::{Served, Socket, discard_body, serve_calls};
use crate::login::{Authenticator, Direction, Login, LoginError};
use crate::response::{self, Messages};
use crate::service::{HEALTH_PATH, PULLS_MAX, REFLECTION_PATH, Service};

/// What a call counts for beside its request, and how often the commit path copies a request.
const CALL_BYTES: usize = 32 << 10;
const REQUEST_COPIES: usize = 3;
/// A connection is closed if it has had no permitted request by then.
const FIRST_REQUEST_TIMEOUT: Duration = Duration::from_mins(1);
/// For the health checks that such a connection may have open.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(5);
const BODY_TIMEOUT: Duration = Duration::from_secs(30);
/// How long a call waits for the node to start, and for its principal's byte rate.
const DELAY_MAX: Duration = Duration::from_secs(2);
const BUDGET_POLL_INTERVAL: Duration = Duration::from_millis(50);

struct Connection {
    service: Arc<Service>,
    authenticator: Option<Box<dyn Authenticator>>,
    budget: Budget,
    pull_budget: Budget,
    login: Mutex<Option<Arc<dyn Login>>>,
    was_admitted: AtomicBool,
}

enum Reply {
    Single(Bytes),
    Stream(Messages),
    /// Health or reflection, which have their own handlers.
    Standard,
}

impl Service {
    /// Without an authenticator, every caller may do everything.
    pub fn serve(
        self: Arc<Self>,
        socket: Box<dyn Socket>,
        authenticator: Option<Box<dyn Authenticator>>,
    ) -> Served {
        let connection = Arc::new(Connection {
            budget: self.budget.for_connection(),
            pull_budget: self.pull_budget.for_connection(),
            service: self,
            authenticator,
            login: Mutex::default(),
            was_admitted: false.into(),
        });
        let shared = connection.clone();
        let handle = move |request| {
            let connection = shared.clone();
            async move { Ok(connection.handle(request).await) }.boxed()
        };
        let shared = connection.clone();
        let stop = async move {
            tokio::select! {
                () = shared.service.availability.stopping() => {}
                () = shared.unadmitted_for(FIRST_REQUEST_TIMEOUT) => {}
            }
        };
        let served = serve_calls(socket, Box::new(handle), stop.boxed());
        Box::pin(async move {
            tokio::select! {
                result = served => result,
                () = connection.budget.eviction() => Err(evicted()),
                () = connection.pull_budget.eviction() => Err(evicted()),
                () = connection.unadmitted_for(FIRST_REQUEST_TIMEOUT + CLOSE_TIMEOUT) => {
                    Err(io::ErrorKind::TimedOut.into())
                }
            }
        })
    }
}

impl Connection {
    async fn handle(&self, mut request: Request<Incoming>) -> Response {
        let known = Framing::of(request.headers());
        let framing = known.unwrap_or(Framing::JSON);
        let encoding = framing.encoding;
        let method = Method::at(request.uri().path(), encoding);
        let open = self.service.counts.begin(method);
        let (reply, challenge) = match self.authenticate(&request, known).await {
            Ok(login) => {
                let challenge = login.as_ref().and_then(|login| login.challenge());
                let call = pin!(self.call(login, method, framing, &mut request));
                let Some(reply) = framing.in_time(call).await else {
                    return response::deadline_exceeded();
                };
                (reply, challenge)
            }
            Err(LoginError { refusal, challenge }) => (Err(refused(refusal)), challenge),
        };
        match reply {
            Ok(Reply::Single(message)) => {
                open.end(None);
                response::single(framing, &self.budget, &message)
            }
            Ok(Reply::Stream(messages)) => {
                response::stream(framing, self.pull_budget.clone(), messages, open)
            }
            Ok(Reply::Standard) => {
                open.end(None);
                let Ok(response) = self.service.standard_services.call(request).await;
                response
            }
            Err(error) => {
                open.end(Some(&error));
                discard_body(request, BODY_TIMEOUT);
                response::error(encoding, &error, challenge)
            }
        }
    }

    /// `None` without a policy, and for a health check: probes have no credentials.
    async fn authenticate(
        &self,
        request: &Request<Incoming>,
        framing: Option<Framing>,
    ) -> Result<Option<Arc<dyn Login>>, LoginError> {
        // A browser sends it with every POST, also for a site that has pointed its name at this node.
        if request.headers().contains_key(header::ORIGIN) {
            return Err(Refusal::new(
                Code::PermissionDenied,
                "requests from web pages are refused",
            )
            .into());
        }
        if request.method() != "POST" || framing.is_none() {
            let detail = "send a POST with the content type application/json, or use gRPC";
            return Err(Refusal::new(Code::Malformed, detail).into());
        }
        if self.authenticator.is_some() && request.uri().path().starts_with(HEALTH_PATH) {
            return Ok(None);
        }
        let login = self.log_in(request.headers().get(header::AUTHORIZATION)).await?;
        self.was_admitted.store(true, Ordering::Relaxed);
        Ok(login)
    }

    async fn call(
        &self,
        login: Option<Arc<dyn Login>>,
        method: Option<Method>,
        framing: Framing,
        request: &mut Request<Incoming>,
    ) -> Result<Reply> {
        let path = request.uri().path();
        if path.starts_with(HEALTH_PATH) || path.starts_with(REFLECTION_PATH) {
            return Ok(Reply::Standard);
        }
        let method = method
            .ok_or_else(|| Error::new(Code::Unsupported, format!("there is no call {path:?}")))?;
        let writes = matches!(method, Method::Append | Method::Commit | Method::Transact);
        let reads = matches!(method, Method::Read | Method::ReadStream);
        if reads {
            check_read_rate(login.as_deref())?;
        } else if method == Method::Transact {
            throttle(login.as_deref(), Direction::Read, DELAY_MAX).await?;
        }

        let mut charge = self.budget.charge(CALL_BYTES);
        let body = timeout(BODY_TIMEOUT, self.read_body(request.body_mut(), &mut charge)).await;
        let late = |_| {
            Error::new(
                Code::TimedOut,
                format!("the request did not arrive within {BODY_TIMEOUT:?}"),
            )
        };
        let (encoding, bytes_max) = (framing.encoding, self.service.knobs.transaction_bytes_max);
        let body = framing.unframe(body.map_err(late)??, bytes_max)?;
        if body.len() as u64 > bytes_max {
            return Err(too_large(bytes_max));
        }
        let decoded_bytes = encoding.decoded_bytes(&self.service.schema, method, &body)?;
        charge.try_add(decoded_bytes + REQUEST_COPIES * body.len())?;
        admit(login.as_deref().filter(|_| writes), Direction::Write, &body).await?;

        let gateway = timeout(DELAY_MAX, self.service.gateway.wait()).await;
        let gateway = gateway.map_err(|_| Error::new(Code::Recovering, "the node is starting"))?;
        let caller: Arc<dyn Caller> = match login.clone() {
            Some(login) => login,
            None => Arc::new(Unrestricted),
        };
        if method.streams() {
            // Only the node's limit applies, because a client may read its pulls in turn.
            let caller =
                Arc::new(self.service.version_budget.for_connection().charge(0).meter(caller));
            let open = gateway.call_streaming(caller, method, encoding, body);
            return Box::pin(self.pull(login, open)).await.map(Reply::Stream);
        }
        let caller = charge.meter(caller);
        let message = gateway.call(&caller, method, encoding, body).await?;
        // The outcome of a write must reach its caller.
        if reads || method == Method::ListStreams {
            drop(caller);
            self.budget.check(message.len() + OVERHEAD_BYTES_MAX)?;
        }
        if reads {
            admit(login.as_deref(), Direction::Read, &message).await?;
        } else {
            count(login.as_deref(), Direction::Read, &message);
        }
        Ok(Reply::Single(message))
    }

    /// Ends only if there is no permitted request within that time.
    async fn unadmitted_for(&self, time: Duration) {
        sleep(time).await;
        if self.was_admitted.load(Ordering::Relaxed) {
            std::future::pending().await
        }
    }

    async fn log_in(
        &self,
        authorization: Option<&HeaderValue>,
    ) -> Result<Option<Arc<dyn Login>>, LoginError> {
        let Some(authenticator) = &self.authenticator else { return Ok(None) };
        let mut last = self.login.lock().await;
        if last.as_ref().is_none_or(|login| !login.covers(authorization)) {
            *last = None;
            *last = Some(authenticator.log_in(authorization).await?);
        }
        Ok(last.clone())
    }

    async fn read_body(&self, body: &mut Incoming, charge: &mut Charge) -> Result<Bytes> {
        let (mut bytes, max) = (Vec::new(), self.service.knobs.transaction_bytes_max);
        while body.size_hint().lower().saturating_add(bytes.len() as u64) <= max {
            let Some(frame) = body.frame().await else { return Ok(bytes.into()) };
            let frame = frame.map_err(|error| Error::new(Code::Malformed, error.to_string()))?;
            let data = frame.into_data().unwrap_or_default();
            charge.try_add(data.len())?;
            bytes.extend_from_slice(&data);
        }
        Err(too_large(max))
    }

    /// Opens a pull, and holds it to the limits of the node and its principal.
    async fn pull(
        &self,
        login: Option<Arc<dyn Login>>,
        open: impl Future<Output = Result<Messages>>,
    ) -> Result<Messages> {
        let Service { pulls, knobs, .. } = &*self.service;
        let node_max = knobs.pulls_waiting_max.min(PULLS_MAX as u64);
        let slots =
            login.as_ref().map(|login| login.begin_pull(node_max)).transpose().map_err(refused)?;
        let full = |_| {
            Error::new(Code::Overloaded, format!("the node has its limit of {PULLS_MAX} pulls"))
        };
        let permit = pulls.clone().try_acquire_owned().map_err(full)?;
        let held = Arc::new((login, self.pull_budget.clone(), self.service.clone(), slots, permit));
        let service = self.service.clone();
        let mut end = async move { service.availability.end_of_pulls().await }.boxed();
        let responses = tokio::select! {
            opened = open => opened?,
            error = &mut end => return Err(error),
        };
        // The database counts large versions too, and stalled consumers hold theirs.
        let budget = self.pull_budget.clone();
        let responses = responses.inspect_err(move |error| {
            if error.code() == Code::Overloaded {
                budget.report_shortage();
            }
        });
        let responses = responses.and_then(move |message| {
            let held = held.clone();
            async move {
                let (login, budget, service, ..) = &*held;
                let framed_bytes = message.len() + OVERHEAD_BYTES_MAX;
                if !budget.is_small(framed_bytes) {
                    service.check_memory_for_pull()?;
                }
                while budget.check(framed_bytes).is_err() {
                    sleep(BUDGET_POLL_INTERVAL).await;
                }
                throttle(login.as_deref(), Direction::Read, Duration::MAX).await?;
                if login.as_ref().is_some_and(|login| !login.is_current()) {
                    return Err(Error::new(
                        Code::Recovering,
                        "the users or the policy have changed",
                    ));
                }
                count(login.as_deref(), Direction::Read, &message);
                Ok(message)
            }
        });
        let mut responses = responses.boxed().take_until(end);
        let with_reason = stream::poll_fn(move |cx| {
            responses
                .poll_next_unpin(cx)
                .map(|next| next.or_else(|| responses.take_result().map(Err)))
        });
        Ok(with_reason.boxed())
    }
}

fn evicted() -> io::Error {
    tracing::warn!(code = "api_stalled", "closing a connection that takes no responses");
    io::ErrorKind::OutOfMemory.into()
}

fn too_large(bytes_max: u64) -> Error {
    Error::new(
        Code::TransactionTooLarge,
        format!("the request exceeds transaction_bytes_max ({bytes_max})"),
    )
}

/// Waits until the principal is within its rate.
async fn throttle(
    login: Option<&dyn Login>,
    direction: Direction,
    longest: Duration,
) -> Result<()> {
    let Some(login) = login else { return Ok(()) };
    let pause = login.pause_within(direction, longest).map_err(refused)?;
    if !pause.is_zero() {
        sleep(pause).await;
    }
    Ok(())
}

/// Spares the work for a call that [`admit`] would refuse.
fn check_read_rate(login: Option<&dyn Login>) -> Result<()> {
    let Some(login) = login else { return Ok(()) };
    login.pause_within(Direction::Read, DELAY_MAX).map(drop).map_err(refused)
}

/// Counts a message before it waits for the principal's rate, so that concurrent calls cannot all pass.
async fn admit(login: Option<&dyn Login>, direction: Direction, message: &[u8]) -> Result<()> {
    let Some(login) = login else { return Ok(()) };
    let pause = login.admit(direction, message.len() as u64, DELAY_MAX).map_err(refused)?;
    if !pause.is_zero() {
        let refund = Refund { login, direction, bytes: message.len() as u64 };
        sleep(pause).await;
        std::mem::forget(refund);
    }
    Ok(())
}

/// Takes back the charge of a call that is cancelled while it waits, or its retries would never pass.
struct Refund<'a> {
    login: &'a dyn Login,
    direction: Direction,
    bytes: u64,
}

impl Drop for Refund<'_> {
    fn drop(&mut self) {
        self.login.refund(self.direction, self.bytes);
    }
}

fn count(login: Option<&dyn Login>, direction: Direction, message: &[u8]) {
    if let Some(login) = login {
        login.charge(direction, message.len() as u64);
    }
}

fn refused(refusal: Refusal) -> Error {
    client::Error::from(refusal).into()
}
