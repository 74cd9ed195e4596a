//! Repeats read-only requests to the cluster across failovers, within a timeout.

use std::pin::pin;
use std::time::Duration;

use archive::internal::CaptureError;
use client::handle::SessionHandle;
use common::{Code, Version};
use futures_util::future::{Either, select};

use crate::{Error, Result, Target};

const RETRY_PAUSE: Duration = Duration::from_millis(100);
/// For so many pauses, one proxy's read version may lag another's.
const LAG_PAUSES_MAX: u32 = 10;

pub(crate) struct Source<'a> {
    pub(crate) session: &'a SessionHandle,
    /// For its clock.
    pub(crate) target: &'a Target,
    pub(crate) timeout: Duration,
}

/// Awaits a request until it succeeds, fails for good or times out. With an async closure in its place, the
/// future of a backup would not be `Send`.
macro_rules! retry {
    ($source:expr, $request:expr) => {
        $source
            .wait(async {
                loop {
                    match $request.await {
                        Ok(response) => return Ok(response),
                        Err(error) => $source.pause_after(error.into()).await?,
                    }
                }
            })
            .await
    };
}
pub(crate) use retry;

impl Source<'_> {
    /// A read version. It is below `earlier`, another read version, only if the cluster has lost that one.
    pub(crate) async fn read_version_reaching(&self, earlier: Version) -> Result<Version> {
        let mut pauses = 0;
        loop {
            let version = retry!(self, self.session.read_version())?;
            if version >= earlier || pauses == LAG_PAUSES_MAX {
                return Ok(version);
            }
            self.target.sleep(RETRY_PAUSE).await;
            pauses += 1;
        }
    }

    /// Fails if the cluster takes longer than the timeout.
    pub(crate) async fn wait<T>(&self, response: impl Future<Output = Result<T>>) -> Result<T> {
        if let Either::Left((result, _)) =
            select(pin!(response), self.target.sleep(self.timeout)).await
        {
            return result;
        }
        let seconds = self.timeout.as_secs();
        let what = format!("the cluster did not respond within --timeout-seconds ({seconds})");
        Err(client::Error::new(Code::TimedOut, what).into())
    }

    /// Fails unless the request may be repeated.
    pub(crate) async fn pause_after(&self, error: CaptureError) -> Result<()> {
        match error {
            CaptureError::Cluster(error) if error.is_retryable() => {
                self.target.sleep(RETRY_PAUSE).await
            }
            CaptureError::Cluster(error) => return Err(error.into()),
            CaptureError::Diverged(what) => return Err(Error::diverged(what)),
        }
        Ok(())
    }
}
