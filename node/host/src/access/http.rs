//! The policy for HTTP, as a layer over all routes. A route without a rule here is for cluster admins.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use axum::body::HttpBody;
use axum::extract::{Query, Request, State};
use axum::http::{HeaderValue, StatusCode, Uri, header};
use axum::middleware::{Next, from_fn_with_state};
use axum::response::{IntoResponse, Response};
use axum::{Extension, Json, Router};
use base64::prelude::{BASE64_STANDARD as BASE64, Engine};
use common::{Code, Refusal};
use rustls::pki_types::CertificateDer;
use serde::Deserialize;
use serde_json::json;
use tokio::sync::Mutex;

use super::policy::Operation;
use super::{Access, Account, Caller, Denied, Direction, Grants, Principal, Protocol, Slot};

/// Probes have no credentials.
const OPEN_ROUTES: [&str; 2] = ["/livez", "/readyz"];
/// Slows down password guessing.
pub(super) const FAILURE_DELAY: Duration = Duration::from_millis(100);
const CHALLENGE: &str = r#"Basic realm="Millrace", charset="UTF-8""#;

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

#[derive(Deserialize)]
struct RecordsQuery {
    stream: String,
}

impl Access {
    /// Covers the routes that `router` has now, and its fallback.
    pub(crate) fn protect(access: Option<&Self>, router: Router) -> Router {
        let Some(access) = access else { return router };
        router.layer(from_fn_with_state(access.clone(), authorize))
    }

    /// Asks a denied caller for a password, if that could help.
    pub(super) fn challenge(&self, peer: &Peer, principal: &Principal) -> Option<&'static str> {
        let is_anonymous = matches!(principal, Principal::Anonymous);
        (is_anonymous && peer.has_tls && self.users().is_some()).then_some(CHALLENGE)
    }

    /// The user of an `Authorization` header, or why it has none.
    pub(super) fn log_in(
        &self,
        peer: &Peer,
        authorization: &HeaderValue,
    ) -> Result<String, Denied> {
        if !peer.has_tls {
            return Err(Denied::of("log in", "with a password without --http-tls or --api-tls"));
        }
        let credentials = basic_credentials(authorization).unwrap_or_default();
        let (user, password) = credentials.split_once(':').unwrap_or_default();
        if self.users().is_some_and(|users| users.has_password(user, password)) {
            return Ok(user.to_owned());
        }
        Err(Denied::named("log in", "with these credentials as", user))
    }
}

async fn authorize(
    State(access): State<Access>,
    Extension(peer): Extension<Peer>,
    mut request: Request,
    next: Next,
) -> Response {
    if OPEN_ROUTES.contains(&request.uri().path()) {
        return next.run(request).await;
    }
    let refuse = |principal, denied| {
        let caller = Caller { principal, protocol: Protocol::Http, remote: peer.address };
        let detail = access.deny(&caller, &denied).detail;
        let body = Json(json!({"code": Code::PermissionDenied.name(), "detail": detail}));
        match access.challenge(&peer, &caller.principal) {
            Some(challenge) => {
                (StatusCode::UNAUTHORIZED, [(header::WWW_AUTHENTICATE, challenge)], body)
                    .into_response()
            }
            None => (StatusCode::FORBIDDEN, body).into_response(),
        }
    };
    let login = request.headers().get(header::AUTHORIZATION).map(|of| access.log_in(&peer, of));
    let principal = match login {
        None => access.identify(&peer.certificates),
        Some(Ok(user)) => Principal::Named(user),
        Some(Err(denied)) => {
            tokio::time::sleep(FAILURE_DELAY).await;
            return refuse(Principal::Anonymous, denied);
        }
    };
    let grants = access.grants(&principal);
    if let Err(denied) = check_route(&grants, request.uri()) {
        return refuse(principal, denied);
    }
    // The page's lists show only what these grants describe.
    request.extensions_mut().insert(grants);
    let account = access.account(&principal);
    run_within_limits(&account, &peer, request, next).await.unwrap_or_else(|refusal| {
        let seconds = refusal.retry_after_ms.div_ceil(1000).to_string();
        let headers = [(header::RETRY_AFTER, seconds), (header::CONNECTION, "close".to_owned())];
        let body = Json(json!({"code": refusal.code().name(), "detail": refusal.detail}));
        (StatusCode::TOO_MANY_REQUESTS, headers, body).into_response()
    })
}

async fn run_within_limits(
    account: &Account,
    peer: &Peer,
    request: Request,
    next: Next,
) -> Result<Response, Refusal> {
    let mut slot = peer.slot.lock().await;
    // Released first, or the connection would count against itself.
    slot.take();
    *slot = Some(account.connect()?);
    if !["/api/records", "/api/rows", "/api/commit"].contains(&request.uri().path()) {
        return Ok(next.run(request).await);
    }
    account.pause_within(Direction::Read, Duration::ZERO)?;
    let response = next.run(request).await;
    account.charge(Direction::Read, response.body().size_hint().lower());
    Ok(response)
}

fn check_route(grants: &Grants, uri: &Uri) -> Result<(), Denied> {
    let is_allowed = match uri.path() {
        // The files hold no data, and the lists are filtered.
        "/" | "/page.css" | "/page.js" | "/page.svg" | "/api/commit" | "/api/streams"
        | "/api/consumers" => grants.is_listed,
        "/status" | "/metrics" | "/api/overview" => grants.monitors(),
        "/api/records" | "/api/rows" => match Query::try_from_uri(uri) {
            Ok(Query(RecordsQuery { stream })) if grants.allows(Operation::Read, &stream) => true,
            Ok(Query(RecordsQuery { stream })) => {
                return Err(Denied::named("read", "stream", &stream));
            }
            Err(_) => grants.cluster_admin,
        },
        _ => grants.cluster_admin,
    };
    if is_allowed { Ok(()) } else { Err(Denied::named("get", "route", uri.path())) }
}

/// `USER:PASSWORD` (RFC 7617).
fn basic_credentials(authorization: &HeaderValue) -> Option<String> {
    let (scheme, encoded) = authorization.to_str().ok()?.split_once(' ')?;
    let decoded =
        BASE64.decode(encoded.trim()).ok().filter(|_| scheme.eq_ignore_ascii_case("basic"));
    String::from_utf8(decoded?).ok()
}
