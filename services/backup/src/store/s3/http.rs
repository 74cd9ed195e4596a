//! An HTTP client that limits each phase of a request, instead of its total time.
//!
//! ```text
//! sending      a lowest rate; `reqwest` sets TCP_USER_TIMEOUT, which ends a stall
//! waiting      the time for what may still be in the socket's buffer
//! receiving    a lowest rate, and no stall
//! ```

use std::pin::pin;
use std::time::Duration;

use async_trait::async_trait;
use bytes::Bytes;
use futures_util::future::{Either, select};
use futures_util::stream;
use http_body_util::{BodyExt, StreamBody};
use object_store::client::{
    HttpClient, HttpConnector, HttpError, HttpErrorKind, HttpRequest, HttpRequestBody,
    HttpResponse, HttpResponseBody, HttpService, ReqwestConnector,
};
use object_store::{ClientOptions, PutPayload};
use tokio::sync::watch;
use tokio::time::{Instant, timeout};

use crate::store::timeouts;

/// The default limit of Linux.
const SEND_BUFFER_BYTES_MAX: u64 = 4 << 20;
/// The HTTP client may copy a whole chunk into a buffer of its own.
const CHUNK_BYTES_MAX: usize = 256 << 10;

#[derive(Debug)]
pub(super) struct Connector;

#[derive(Debug)]
struct Client(HttpClient);

/// A part of an upload. The HTTP client drops the last one when it has written them all to the socket.
struct Chunk {
    bytes: Bytes,
    _unsent: watch::Receiver<()>,
}

impl HttpConnector for Connector {
    fn connect(&self, options: &ClientOptions) -> object_store::Result<HttpClient> {
        let inner =
            ReqwestConnector::default().connect(&options.clone().with_timeout_disabled())?;
        Ok(HttpClient::new(Client(inner)))
    }
}

#[async_trait]
impl HttpService for Client {
    async fn call(&self, mut request: HttpRequest) -> Result<HttpResponse, HttpError> {
        let bytes = request.body().content_length() as u64;
        let unsent = track(request.body_mut()).await?;
        let sent = pin!(unsent.closed());
        let response = pin!(self.0.execute(request));
        let response =
            match within(timeouts::observed(bytes), "sending the request", select(response, sent))
                .await?
            {
                Either::Left((response, _)) => response?,
                Either::Right(((), response)) => {
                    let limit = timeouts::unobserved(bytes.min(SEND_BUFFER_BYTES_MAX));
                    within(limit, "waiting for the response", response).await??
                }
            };
        Ok(response.map(limit_download))
    }
}

/// Returns a channel that closes when the body has been written to the socket.
async fn track(body: &mut HttpRequestBody) -> Result<watch::Sender<()>, HttpError> {
    let unsent = watch::Sender::new(());
    // Only an upload has the Content-Length header that a body in several chunks needs.
    if body.as_bytes().is_none() {
        let mut chunks = Vec::new();
        while let Some(frame) = body.frame().await {
            let data = frame?.into_data().unwrap_or_default();
            chunks.extend(data.chunks(CHUNK_BYTES_MAX).map(|chunk| {
                Bytes::from_owner(Chunk {
                    bytes: data.slice_ref(chunk),
                    _unsent: unsent.subscribe(),
                })
            }));
        }
        *body = PutPayload::from_iter(chunks).into();
    }
    Ok(unsent)
}

fn limit_download(body: HttpResponseBody) -> HttpResponseBody {
    let began = Instant::now();
    let frames = stream::try_unfold((body, 0), move |(mut body, bytes)| async move {
        let limit = timeouts::observed(bytes).saturating_sub(began.elapsed()).min(timeouts::STALL);
        let frame = within(limit, "receiving the response", body.frame()).await?.transpose()?;
        Ok(frame.map(|frame| {
            let bytes = bytes + frame.data_ref().map_or(0, Bytes::len) as u64;
            (frame, (body, bytes))
        }))
    });
    HttpResponseBody::new(StreamBody::new(frames))
}

async fn within<T>(
    limit: Duration,
    phase: &str,
    step: impl Future<Output = T>,
) -> Result<T, HttpError> {
    // With the kind `Timeout`, the retries of `object_store` would multiply the limit.
    timeout(limit, step).await.map_err(|_| {
        HttpError::new_boxed(HttpErrorKind::Unknown, format!("timed out while {phase}").into())
    })
}

impl AsRef<[u8]> for Chunk {
    fn as_ref(&self) -> &[u8] {
        &self.bytes
    }
}
