//! What the listener needs of the node's policy.

use std::sync::Arc;
use std::time::Duration;

use axum::http::HeaderValue;
use common::Refusal;
use futures_util::future::BoxFuture;

/// Identifies the callers on one connection.
pub trait Authenticator: Send + Sync {
    fn log_in<'a>(
        &'a self,
        authorization: Option<&'a HeaderValue>,
    ) -> BoxFuture<'a, Result<Arc<dyn Login>, LoginError>>;
}

pub struct LoginError {
    pub refusal: Refusal,
    /// As [`Login::challenge`].
    pub challenge: Option<&'static str>,
}

impl From<Refusal> for LoginError {
    fn from(refusal: Refusal) -> Self {
        Self { refusal, challenge: None }
    }
}

/// An authenticated caller. A connection keeps its last one, because passwords are slow to check.
pub trait Login: api::Caller {
    /// Whether a request with this header has the same login.
    fn covers(&self, authorization: Option<&HeaderValue>) -> bool;

    /// The `WWW-Authenticate` header of a denial, if the caller is anonymous and could send a password.
    fn challenge(&self) -> Option<&'static str>;

    /// False once the user's password has changed, or the principal has left the policy.
    fn is_current(&self) -> bool;

    /// Counts a pull against the principal's limit, until the result is dropped.
    fn begin_pull(&self, node_max: u64) -> Result<Box<dyn Send + Sync>, Refusal>;

    /// The wait until the principal is within its byte rate, or a refusal if that exceeds `longest`.
    fn pause_within(&self, direction: Direction, longest: Duration) -> Result<Duration, Refusal>;

    /// Counts a message and returns its wait, or refuses it.
    fn admit(
        &self,
        direction: Direction,
        bytes: u64,
        longest: Duration,
    ) -> Result<Duration, Refusal>;

    fn charge(&self, direction: Direction, bytes: u64);

    fn refund(&self, direction: Direction, bytes: u64);
}

/// Selects one of a principal's byte rates.
#[derive(Clone, Copy, Debug)]
pub enum Direction {
    Read,
    Write,
}
