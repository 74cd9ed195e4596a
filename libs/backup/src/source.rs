//! Read-only requests to the cluster, retried across failovers.

use std::time::Duration;

use client::Client;
use common::catalog::Catalog;
use common::message::{Place, StreamState};
use common::{Code, Epoch, Knobs, Offset, StreamId, Version};

use crate::Result;

const RETRY_PAUSE: Duration = Duration::from_millis(100);

pub(crate) struct Source<'a> {
    pub(crate) client: &'a Client,
    timeout: Duration,
    /// Streams per request: the nodes' `pull_streams_max`, or less.
    pub(crate) streams_max: usize,
    /// The replica to describe. A pull may be refused for a trim that only another one has.
    pub(crate) replica: usize,
}

impl<'a> Source<'a> {
    pub(crate) fn new(client: &'a Client, timeout: Duration) -> Self {
        Self {
            client,
            timeout,
            streams_max: Knobs::default().pull_streams_max as usize,
            replica: 0,
        }
    }

    pub(crate) async fn read_version(&self) -> Result<Version> {
        Ok(self.retry(|| self.client.read_version()).await?)
    }

    pub(crate) async fn epoch(&self) -> Result<Epoch> {
        Ok(self.retry(|| self.client.cluster()).await?.epoch)
    }

    /// Includes every change that was acknowledged before this call.
    pub(crate) async fn catalog(&self) -> Result<Catalog> {
        Ok(self.retry(|| self.client.handle().catalog(Catalog::clone)).await?)
    }

    /// The version of the block that ends at `offset`, unless that block is trimmed.
    pub(crate) async fn version_before(&self, stream: StreamId, offset: Offset) -> Result<Version> {
        Ok(self.retry(|| self.client.locate(stream, Place::Offset(offset))).await?.0)
    }

    /// Includes at least every commit through `version`.
    pub(crate) async fn describe(
        &mut self,
        streams: &[StreamId],
        version: Version,
    ) -> Result<Vec<StreamState>> {
        let mut states = Vec::with_capacity(streams.len());
        while let Some(some) = streams[states.len()..].chunks(self.streams_max).next() {
            let describe =
                || self.client.handle().describe_replica(some.to_vec(), version, self.replica);
            match self.retry(describe).await {
                Ok(described) => states.extend(described),
                Err(error) if error.code() == Code::LimitExceeded && some.len() > 1 => {
                    self.streams_max = some.len() / 2;
                }
                Err(error) => return Err(error.into()),
            }
        }
        Ok(states)
    }

    /// Fails if the cluster takes longer than the timeout.
    pub(crate) async fn wait<T>(
        &self,
        response: impl Future<Output = Result<T, client::Error>>,
    ) -> Result<T, client::Error> {
        tokio::time::timeout(self.timeout, response).await.unwrap_or_else(|_| {
            let seconds = self.timeout.as_secs();
            let what = format!("the cluster did not respond within --timeout-seconds ({seconds})");
            Err(client::Error::new(Code::TimedOut, what))
        })
    }

    async fn retry<T, F: Future<Output = Result<T, client::Error>>>(
        &self,
        request: impl Fn() -> F,
    ) -> Result<T, client::Error> {
        self.wait(async {
            loop {
                match request().await {
                    Err(error) if error.is_retryable() => tokio::time::sleep(RETRY_PAUSE).await,
                    result => return result,
                }
            }
        })
        .await
    }
}
