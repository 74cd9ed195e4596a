//! Repeats requests to the cluster after transient errors.

use std::time::Duration;

use anyhow::Result;
use client::Error;
use common::Code;

use crate::runtime::sleep;

/// Attempts at a request. Each waits for the cluster until the client's timeout.
pub(crate) const ATTEMPTS_MAX: u32 = 50;

pub(crate) const RETRY_DELAY: Duration = Duration::from_millis(20);

/// Repeats an idempotent request while it fails with a transient error.
pub(crate) async fn retry<T, F: Future<Output = Result<T>>>(request: impl Fn() -> F) -> Result<T> {
    for _ in 1..ATTEMPTS_MAX {
        match request().await {
            Err(error) if transient(&error).is_some() => {}
            outcome => return outcome,
        }
        sleep(RETRY_DELAY).await;
    }
    request().await
}

pub(crate) fn client_code(error: &anyhow::Error) -> Option<Code> {
    error.downcast_ref().map(Error::code)
}

/// The client's error, if ingestion can continue after it.
pub(crate) fn transient(error: &anyhow::Error) -> Option<&Error> {
    let error = error.downcast_ref::<Error>()?;
    (error.is_retryable() || matches!(error, Error::Unknown(_))).then_some(error)
}
