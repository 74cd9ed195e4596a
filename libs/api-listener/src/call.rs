//! Admits one call, reads its request and runs it.

use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use api::{Caller, Encoding, Gateway, Method, Unrestricted};
use axum::Router;
use axum::http::{HeaderValue, Request, header};
use axum::response::Response;
use bytes::Bytes;
use common::{Knobs, Refusal};
use futures_util::{FutureExt, StreamExt, TryStreamExt};
use http_body_util::BodyExt;
use hyper::body::{Body, Incoming};
use hyper::service::Service as _;
use hyper_util::service::TowerToHyperService;
use millrace_client::{Code, Error, Result};
use tokio::sync::{Mutex, Semaphore, SetOnce};
use tokio::time::{sleep, timeout};

use crate::budget::{Budget, Charge};
use crate::http::{Served, Socket, serve_calls};
use crate::login::{Authenticator, Direction, Login};
use crate::response::{self, Messages};

const PULLS_MAX: usize = 1024;
/// What a call counts for beside its request, and how often the commit path copies a request.
const CALL_BYTES: usize = 32 << 10;
const REQUEST_COPIES: usize = 3;
const REFLECTION_BYTES_MAX: usize = 4096;
/// A connection is closed if it has had no permitted request by then.
const FIRST_REQUEST_TIMEOUT: Duration = Duration::from_mins(1);
const BODY_TIMEOUT: Duration = Duration::from_secs(30);
/// How long a call waits for the node to start, and for its principal's byte rate.
const DELAY_MAX: Duration = Duration::from_secs(2);
const BUDGET_POLL_INTERVAL: Duration = Duration::from_millis(50);

/// What all connections share.
pub struct Service {
    gateway: SetOnce<Gateway>,
    knobs: Knobs,
    reflection: TowerToHyperService<Router>,
    budget: Budget,
    /// Apart, so that stalled consumers do not stop other calls.
    pull_budget: Budget,
    pulls: Arc<Semaphore>,
}

struct Connection {
    service: Arc<Service>,
    authenticator: Option<Box<dyn Authenticator>>,
    budget: Budget,
    pull_budget: Budget,
    login: Mutex<Option<Arc<dyn Login>>>,
    was_admitted: AtomicBool,
}

impl Service {
    pub fn new(knobs: &Knobs) -> anyhow::Result<Self> {
        let builder = || {
            tonic_reflection::server::Builder::configure()
                .register_encoded_file_descriptor_set(api::DESCRIPTOR)
        };
        let path =
            |version| format!("/grpc.reflection.{version}.ServerReflection/ServerReflectionInfo");
        let v1 = builder().build_v1()?.max_decoding_message_size(REFLECTION_BYTES_MAX);
        let alpha = builder().build_v1alpha()?.max_decoding_message_size(REFLECTION_BYTES_MAX);
        let reflection =
            Router::new().route_service(&path("v1"), v1).route_service(&path("v1alpha"), alpha);
        Ok(Self {
            gateway: SetOnce::new(),
            knobs: knobs.clone(),
            reflection: TowerToHyperService::new(reflection),
            budget: Budget::default(),
            pull_budget: Budget::default(),
            pulls: Semaphore::new(PULLS_MAX).into(),
        })
    }

    /// Until this is called, calls wait briefly and are then refused.
    pub fn set_gateway(&self, gateway: Gateway) {
        assert!(self.gateway.set(gateway).is_ok(), "the gateway is set once");
    }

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
        let mut served = serve_calls(socket, Box::new(handle));
        Box::pin(async move {
            match timeout(FIRST_REQUEST_TIMEOUT, &mut served).await {
                Ok(result) => result,
                Err(_) if connection.was_admitted.load(Ordering::Relaxed) => served.await,
                Err(_) => Err(io::ErrorKind::TimedOut.into()),
            }
        })
    }
}

impl Connection {
    async fn handle(&self, request: Request<Incoming>) -> Response {
        let kind = request
            .headers()
            .get(header::CONTENT_TYPE)
            .and_then(|kind| kind.to_str().ok()?.split(';').next());
        let encoding = match kind.map(str::trim) {
            Some("application/grpc" | "application/grpc+proto") => Some(Encoding::Protobuf),
            Some(kind) if kind.eq_ignore_ascii_case("application/json") => Some(Encoding::Json),
            _ => None,
        };
        let result = match encoding {
            // A browser sends it with every POST, also for a site that has pointed its name at this node.
            _ if request.headers().contains_key(header::ORIGIN) => {
                Err(Error::new(Code::PermissionDenied, "requests from web pages are refused"))
            }
            Some(encoding) if request.method() == "POST" => self.call(encoding, request).await,
            _ => Err(Error::new(
                Code::Malformed,
                "send a POST with the content type application/json, or use gRPC",
            )),
        };
        result.unwrap_or_else(|error| response::error(encoding.unwrap_or(Encoding::Json), &error))
    }

    async fn call(&self, encoding: Encoding, request: Request<Incoming>) -> Result<Response> {
        let login = self.log_in(request.headers().get(header::AUTHORIZATION)).await?;
        self.was_admitted.store(true, Ordering::Relaxed);
        let path = request.uri().path();
        if path.starts_with("/grpc.reflection.") {
            let Ok(response) = self.service.reflection.call(request).await;
            return Ok(response);
        }
        let method = Method::at(path, encoding)
            .ok_or_else(|| Error::new(Code::Unsupported, format!("there is no call {path:?}")))?;
        let writes = matches!(method, Method::Append | Method::Commit | Method::Transact);
        if writes {
            check_rate(login.as_deref(), Direction::Write)?;
        }
        if method == Method::Read {
            check_rate(login.as_deref(), Direction::Read)?;
        } else if method == Method::Transact {
            throttle(login.as_deref(), Direction::Read, DELAY_MAX).await?;
        }

        let mut charge = self.budget.charge(CALL_BYTES);
        let body = timeout(BODY_TIMEOUT, self.read_body(request.into_body(), &mut charge)).await;
        let late = |_| {
            Error::new(
                Code::TimedOut,
                format!("the request did not arrive within {BODY_TIMEOUT:?}"),
            )
        };
        let body = response::unframe(encoding, body.map_err(late)??)?;
        charge.try_add(encoding.decoded_bytes(&body)? + REQUEST_COPIES * body.len())?;
        admit(login.as_deref().filter(|_| writes), Direction::Write, &body).await?;

        let gateway = timeout(DELAY_MAX, self.service.gateway.wait()).await;
        let gateway = gateway.map_err(|_| Error::new(Code::Recovering, "the node is starting"))?;
        let caller: Arc<dyn Caller> = match login.clone() {
            Some(login) => login,
            None => Arc::new(Unrestricted),
        };
        if method == Method::Pull {
            let responses = self.pull(login, gateway.call_pull(caller, encoding, body)).await?;
            return Ok(response::stream(encoding, self.pull_budget.clone(), responses));
        }
        let caller = self.budget.meter(caller);
        let message = gateway.call(&caller, method, encoding, body).await?;
        // The outcome of a write must reach its caller.
        if matches!(method, Method::Read | Method::ListStreams) {
            drop(charge);
            self.budget.check()?;
        }
        if method == Method::Read {
            admit(login.as_deref(), Direction::Read, &message).await?;
        } else {
            count(login.as_deref(), Direction::Read, &message);
        }
        Ok(response::single(encoding, &self.budget, &message))
    }

    /// `None` without a policy.
    async fn log_in(&self, authorization: Option<&HeaderValue>) -> Result<Option<Arc<dyn Login>>> {
        let Some(authenticator) = &self.authenticator else { return Ok(None) };
        let mut last = self.login.lock().await;
        if last.as_ref().is_none_or(|login| !login.covers(authorization)) {
            *last = None;
            *last = Some(authenticator.log_in(authorization).await.map_err(refused)?);
        }
        Ok(last.clone())
    }

    async fn read_body(&self, mut body: Incoming, charge: &mut Charge) -> Result<Bytes> {
        let (mut bytes, max) = (Vec::new(), self.service.knobs.transaction_bytes_max);
        while body.size_hint().lower().saturating_add(bytes.len() as u64) <= max {
            let Some(frame) = body.frame().await else { return Ok(bytes.into()) };
            let frame = frame.map_err(|error| Error::new(Code::Malformed, error.to_string()))?;
            let data = frame.into_data().unwrap_or_default();
            charge.try_add(data.len())?;
            bytes.extend_from_slice(&data);
        }
        Err(Error::new(
            Code::TransactionTooLarge,
            format!("the request exceeds transaction_bytes_max ({max})"),
        ))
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
        let held = Arc::new((login, self.pull_budget.clone(), slots, permit));
        let responses = open.await?.and_then(move |message| {
            let held = held.clone();
            async move {
                let (login, budget, ..) = &*held;
                while budget.check().is_err() {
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
        Ok(responses.boxed())
    }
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
fn check_rate(login: Option<&dyn Login>, direction: Direction) -> Result<()> {
    let Some(login) = login else { return Ok(()) };
    login.pause_within(direction, DELAY_MAX).map(drop).map_err(refused)
}

/// Counts a message before it waits for the principal's rate, so that concurrent calls cannot all pass.
async fn admit(login: Option<&dyn Login>, direction: Direction, message: &[u8]) -> Result<()> {
    let Some(login) = login else { return Ok(()) };
    let pause = login.pause_within(direction, DELAY_MAX).map_err(refused)?;
    login.charge(direction, message.len() as u64);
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
