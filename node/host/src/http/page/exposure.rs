//! Who may see the contents of records when no policy decides it.
//!
//! `--http` is often open to a whole monitoring network, so by default only the node's own host may.

use std::net::IpAddr;
use std::sync::Arc;

use axum::extract::{Request, State};
use axum::http::uri::Authority;
use axum::http::{HeaderMap, StatusCode, header};

use super::{Failure, Page};

/// Headers by which a reverse proxy shows that the request comes from elsewhere.
const PROXY_HEADERS: [&str; 5] =
    ["forwarded", "via", "x-forwarded-for", "x-forwarded-host", "x-real-ip"];

pub(crate) enum Exposure {
    Everyone,
    /// The listener is on loopback.
    LocalRequests,
    /// With the reason.
    Nobody(&'static str),
}

/// Guards the routes that show contents.
pub(super) async fn admit(
    State(page): State<Arc<Page>>,
    request: Request,
) -> Result<Request, Failure> {
    page.exposure.check(request.headers()).map(|()| request)
}

impl Exposure {
    fn check(&self, headers: &HeaderMap) -> Result<(), Failure> {
        let why = match self {
            Self::Nobody(why) => why,
            Self::LocalRequests if !names_loopback(headers) => {
                "the Host header is not localhost or a loopback address"
            }
            Self::LocalRequests if PROXY_HEADERS.iter().any(|name| headers.contains_key(*name)) => {
                "the request came through a proxy"
            }
            Self::LocalRequests | Self::Everyone => return Ok(()),
        };
        let detail = format!("records are hidden because {why}; `serve --http-records` shows them");
        Err(Failure { status: StatusCode::FORBIDDEN, code: "records_hidden", detail })
    }
}

/// A web site can point its own name at 127.0.0.1, but the browser still sends that name.
fn names_loopback(headers: &HeaderMap) -> bool {
    let host = headers.get(header::HOST).and_then(|host| Authority::try_from(host.as_bytes()).ok());
    host.is_some_and(|authority| {
        let address = authority.host().trim_matches(['[', ']']).parse::<IpAddr>();
        authority.host().eq_ignore_ascii_case("localhost")
            || address.is_ok_and(|ip| ip.is_loopback())
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn shows(exposure: &Exposure, host: &str) -> bool {
        exposure.check(&HeaderMap::from_iter([(header::HOST, host.parse().unwrap())])).is_ok()
    }

    #[test]
    fn a_local_request_names_localhost_or_a_loopback_address() {
        let local = Exposure::LocalRequests;
        for host in ["localhost", "LOCALHOST:80", "127.0.0.1:7071", "[::1]:7071"] {
            assert!(shows(&local, host), "{host}");
        }
        for host in
            ["", "localhost.example", "127.0.0.1.example:80", "10.0.0.1", "localhost@example"]
        {
            assert!(!shows(&local, host), "{host}");
        }
    }
}
