//! The connection to an S3 server, and the retries that outlast an outage.
//!
//! `object_store` retries with the first attempt's signature, which expires. It does not retry a 409, a 400
//! `RequestTimeout` or a conditional put without a response. So it only gets a few quick attempts.

mod credentials;
mod http;

use std::error::Error as StdError;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use object_store::aws::{AmazonS3Builder, AmazonS3ConfigKey, Checksum};
use object_store::client::HttpError;
use object_store::path::Path;
use object_store::prefix::PrefixStore;
use object_store::{ClientConfigKey, ObjectStore, PutMode, PutPayload, RetryConfig};
use tokio::time::Instant;

use super::invalid;
use crate::Result;

const DEFAULT_RETRY_TIMEOUT: Duration = Duration::from_mins(15);
/// A server that has never responded probably has another address.
const FIRST_RESPONSE_TIMEOUT: Duration = Duration::from_secs(10);
/// Those of `object_store`, which continue a listing or a download where it has failed.
const QUICK_RETRIES_MAX: usize = 3;
const PAUSE_MIN: Duration = Duration::from_millis(200);
const PAUSE_MAX: Duration = Duration::from_secs(15);
/// Transient errors with the status 400, or within the response to a bulk delete.
const TRANSIENT_CODES: [&str; 6] = [
    "RequestTimeout",
    "IncompleteBody",
    "BadDigest",
    "XAmzContentSHA256Mismatch",
    "InternalError",
    "SlowDown",
];

/// S3 settings beyond the `AWS_*` environment variables.
#[derive(Clone, Debug, Default)]
#[non_exhaustive]
pub struct S3Options {
    /// The URL of a server other than AWS.
    pub endpoint: Option<String>,
    /// The bucket's region.
    pub region: Option<String>,
    /// Without an access key, ask the host's metadata service or identity provider for one.
    pub instance_credentials: bool,
    /// How long a failed request is retried. Default: 15 minutes, but 10 s until the server has responded.
    pub retry_timeout: Option<Duration>,
}

/// A prefix in a bucket. Clones share what they learn about the server.
#[derive(Clone, Debug)]
pub(crate) struct Bucket {
    pub(crate) objects: Arc<dyn ObjectStore>,
    pub(crate) retry_timeout: Duration,
    /// Object Lock needs a checksum header in each put, which some other servers refuse.
    with_checksums: Arc<dyn ObjectStore>,
    refuses_checksums: Arc<AtomicBool>,
    /// Whether `retry_timeout` applies: it was given, or the server has responded.
    uses_full_timeout: Arc<AtomicBool>,
}

impl Bucket {
    pub(crate) fn open(bucket_and_prefix: &str, options: &S3Options) -> Result<Self> {
        let (bucket, prefix) = bucket_and_prefix.split_once('/').unwrap_or((bucket_and_prefix, ""));
        let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || b".-_".contains(&byte);
        if bucket.is_empty() || !bucket.bytes().all(is_allowed) {
            return Err(invalid("the bucket in s3://BUCKET/PREFIX must consist of A-Za-z0-9._-"));
        }
        let prefix = Path::parse(prefix).map_err(invalid)?;
        // Fails only if a provider is installed already.
        let _ = rustls::crypto::ring::default_provider().install_default();
        let builder = configure(options)?.with_bucket_name(bucket);
        Ok(Self {
            objects: build(builder.clone(), &prefix)?,
            retry_timeout: options.retry_timeout.unwrap_or(DEFAULT_RETRY_TIMEOUT),
            with_checksums: build(builder.with_checksum_algorithm(Checksum::SHA256), &prefix)?,
            refuses_checksums: Arc::default(),
            uses_full_timeout: Arc::new(options.retry_timeout.is_some().into()),
        })
    }

    pub(crate) async fn put(
        &self,
        path: &Path,
        payload: &PutPayload,
        mode: &PutMode,
    ) -> object_store::Result<()> {
        let is_refused = |result: &Result<_, _>| {
            result.as_ref().is_err_and(|error| {
                matches!(status(error), Some(400 | 501)) && !is_transient(error)
            })
        };
        if !self.refuses_checksums.load(Relaxed) {
            let result =
                self.with_checksums.put_opts(path, payload.clone(), mode.clone().into()).await;
            if !is_refused(&result) {
                return result.map(drop);
            }
        }
        let result = self.objects.put_opts(path, payload.clone(), mode.clone().into()).await;
        self.refuses_checksums.fetch_or(
            matches!(result, Ok(_) | Err(object_store::Error::AlreadyExists { .. })),
            Relaxed,
        );
        result.map(drop)
    }

    /// The request must be safe to repeat.
    pub(crate) async fn retry<T, F: Future<Output = object_store::Result<T>>>(
        &self,
        request: impl Fn() -> F,
    ) -> object_store::Result<T> {
        let (mut failing_since, mut pause) = (None, PAUSE_MIN);
        loop {
            let result = request().await;
            self.uses_full_timeout.fetch_or(
                result.as_ref().err().is_none_or(|error| status(error).is_some()),
                Relaxed,
            );
            let timeout = if self.uses_full_timeout.load(Relaxed) {
                self.retry_timeout
            } else {
                self.retry_timeout.min(FIRST_RESPONSE_TIMEOUT)
            };
            let left =
                timeout.saturating_sub(failing_since.get_or_insert_with(Instant::now).elapsed());
            match result {
                Err(error) if is_transient(&error) && !left.is_zero() => tracing::warn!(
                    code = "backup_store",
                    "retrying for {} s more: {}",
                    left.as_secs(),
                    describe(&error)
                ),
                result => return result,
            }
            tokio::time::sleep(pause.min(left)).await;
            pause = PAUSE_MAX.min(pause * 2);
        }
    }
}

/// The HTTP status, which `object_store` shows only in its message.
pub(crate) fn status(error: &object_store::Error) -> Option<u16> {
    error.to_string().split_once("non-2xx status code: ")?.1.get(..3)?.parse().ok()
}

/// Whether a range starts at or after the end of its object. A directory has no status for that.
pub(crate) fn is_beyond_end(error: &object_store::Error) -> bool {
    status(error) == Some(416) || describe(error).contains("Wanted range starting at")
}

/// One line with the root cause, such as a refused connection or certificate.
pub(crate) fn describe(error: &object_store::Error) -> String {
    let (text, root) = (error.to_string(), causes(error).last().unwrap_or(error).to_string());
    let text = if text.contains(&root) { text } else { format!("{text}: {root}") };
    text.replace(char::is_control, " ")
}

fn is_transient(error: &object_store::Error) -> bool {
    let text = error.to_string();
    let has_code = |code| {
        [format!("<Code>{code}<"), format!("(code: {code})")].iter().any(|of| text.contains(of))
    };
    matches!(status(error), Some(408 | 409 | 429 | 500 | 502..))
        || TRANSIENT_CODES.into_iter().any(has_code)
        || causes(error).any(<dyn StdError>::is::<HttpError>)
}

fn causes(error: &object_store::Error) -> impl Iterator<Item = &(dyn StdError + 'static)> {
    std::iter::successors(error.source(), |cause| (*cause).source())
}

fn configure(options: &S3Options) -> Result<AmazonS3Builder> {
    let mut builder = AmazonS3Builder::from_env()
        .with_retry(RetryConfig { max_retries: QUICK_RETRIES_MAX, ..RetryConfig::default() })
        .with_http_connector(http::Connector);
    if let Some(region) = &options.region {
        builder = builder.with_region(region);
    }
    builder = credentials::configure(builder, options)?;
    let setting = |key| builder.get_config_value(&key);
    let endpoint = options.endpoint.clone().or_else(|| setting(AmazonS3ConfigKey::S3Endpoint));
    if let Some(endpoint) = endpoint.or_else(|| setting(AmazonS3ConfigKey::Endpoint)) {
        let url = reqwest::Url::parse(&endpoint).ok();
        let Some(url) = url.filter(|url| matches!(url.scheme(), "http" | "https")) else {
            return Err(invalid(format!("the S3 endpoint {endpoint:?} is not an http(s):// URL")));
        };
        builder = builder
            .with_allow_http(url.scheme() == "http")
            .with_config(AmazonS3ConfigKey::S3Endpoint, url);
    }
    Ok(builder)
}

/// The client loads the host's CA certificates even for plain HTTP, and fails if there are none.
fn build(builder: AmazonS3Builder, prefix: &Path) -> Result<Arc<dyn ObjectStore>> {
    let endpoint = builder.get_config_value(&AmazonS3ConfigKey::S3Endpoint).unwrap_or_default();
    let built = builder.clone().build().or_else(|error| {
        let key = AmazonS3ConfigKey::Client(ClientConfigKey::NoSystemCertificates);
        match builder.with_config(key, "true").build() {
            Ok(built) if endpoint.starts_with("http:") => Ok(built),
            Ok(_) => Err(invalid(
                "this host has no CA certificates: install ca-certificates, or set SSL_CERT_FILE",
            )),
            Err(_) => Err(invalid(describe(&error))),
        }
    });
    Ok(Arc::new(PrefixStore::new(built?, prefix.clone())))
}
