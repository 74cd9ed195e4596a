//! A directory or an S3 prefix, as a flat set of named objects.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::TryStreamExt;
use object_store::aws::{AmazonS3Builder, AmazonS3ConfigKey};
use object_store::local::LocalFileSystem;
use object_store::path::Path;
use object_store::prefix::PrefixStore;
use object_store::{ClientConfigKey, ObjectStore, ObjectStoreExt, PutMode, PutPayload};

use crate::{Error, ErrorKind, Result};

/// Long enough for four objects in flight on a link of 1 Mbit/s.
const REQUEST_TIMEOUT: Duration = Duration::from_mins(5);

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
}

/// Where backups are kept. Cheap to clone.
#[derive(Clone, Debug)]
pub struct Store {
    objects: Arc<dyn ObjectStore>,
    location: String,
    directory: Option<PathBuf>,
}

/// The outcome of a conditional write.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[must_use]
pub(crate) enum Creation {
    Created,
    Exists,
}

impl Store {
    /// Like [`Store::open`], but creates a missing directory.
    ///
    /// # Errors
    /// If the location or the S3 settings are invalid.
    pub fn create(location: &str, s3: &S3Options) -> Result<Self> {
        if !is_url(location) {
            common::durable::create_dir_all(location.as_ref())
                .map_err(|error| ErrorKind::Location.with(format!("{location:?}: {error}")))?;
        }
        Self::open(location, s3)
    }

    /// Opens a directory or `s3://BUCKET/PREFIX`.
    ///
    /// # Errors
    /// If the location or the S3 settings are invalid.
    pub fn open(location: &str, s3: &S3Options) -> Result<Self> {
        let (objects, directory): (Arc<dyn ObjectStore>, _) = match location.split_once("://") {
            Some(("s3", rest)) => (open_s3(rest, s3)?, None),
            _ if is_url(location) => {
                let what = format!("{location:?} is neither a directory nor s3://BUCKET/PREFIX");
                return Err(ErrorKind::Location.with(what));
            }
            _ if !std::path::Path::new(location).is_dir() => {
                return Err(ErrorKind::NotFound.with(format!("{location:?} is not a directory")));
            }
            _ => {
                let files = LocalFileSystem::new_with_prefix(location).map_err(invalid)?;
                (Arc::new(files.with_fsync(true)), Some(location.into()))
            }
        };
        Ok(Self { objects, location: location.trim_end_matches('/').to_owned(), directory })
    }

    /// The object's path or URL, for messages.
    pub(crate) fn locate(&self, name: &str) -> String {
        format!("{}/{name}", self.location)
    }

    /// Reads an object, unless it is larger than `bytes_max`.
    pub(crate) async fn read(&self, name: &str, bytes_max: u64) -> Result<Bytes> {
        let failed = |error| match error {
            object_store::Error::NotFound { .. } => Error::missing(&self.locate(name)),
            error => self.failed(name, &error),
        };
        let found = self.objects.get(&Path::from(name)).await.map_err(failed)?;
        if found.meta.size > bytes_max {
            let what =
                format!("it has {} bytes; at most {bytes_max} are expected", found.meta.size);
            return Err(Error::damaged(&self.locate(name), what));
        }
        found.bytes().await.map_err(failed)
    }

    /// Replaces an object atomically and durably.
    pub(crate) async fn write(&self, name: &str, payload: PutPayload) -> Result<()> {
        let written = self.objects.put(&Path::from(name), payload).await;
        written.map(drop).map_err(|error| self.failed(name, &error))
    }

    /// Like [`Store::write`], but never replaces an object.
    pub(crate) async fn write_new(&self, name: &str, bytes: Bytes) -> Result<Creation> {
        match self.objects.put_opts(&Path::from(name), bytes.into(), PutMode::Create.into()).await {
            Ok(_) => Ok(Creation::Created),
            Err(object_store::Error::AlreadyExists { .. }) => Ok(Creation::Exists),
            Err(error) => Err(self.failed(name, &error)),
        }
    }

    /// The names and sizes of the objects under a folder.
    pub(crate) async fn list(&self, folder: &str) -> Result<BTreeMap<String, u64>> {
        let listed = self.objects.list(Some(&Path::from(folder)));
        let listed = listed.map_ok(|object| (object.location.to_string(), object.size));
        listed.try_collect().await.map_err(|error| self.failed(folder, &error))
    }

    /// The names of the folders directly under a folder.
    pub(crate) async fn folders(&self, parent: &str) -> Result<Vec<String>> {
        let listed = self.objects.list_with_delimiter(Some(&Path::from(parent))).await;
        let listed = listed.map_err(|error| self.failed(parent, &error))?;
        Ok(listed.common_prefixes.iter().map(Path::to_string).collect())
    }

    pub(crate) async fn delete_folder(&self, folder: &str) -> Result<()> {
        if let Some(directory) = &self.directory {
            // A listing omits the temporary files of a killed process.
            return match std::fs::remove_dir_all(directory.join(folder)) {
                Err(error) if error.kind() != std::io::ErrorKind::NotFound => {
                    Err(ErrorKind::Store.with(format!("{}: {error}", self.locate(folder))))
                }
                _ => Ok(()),
            };
        }
        for name in self.list(folder).await?.keys() {
            let deleted = self.objects.delete(&Path::from(name.as_str())).await;
            deleted.map_err(|error| self.failed(name, &error))?;
        }
        Ok(())
    }

    fn failed(&self, name: &str, error: &object_store::Error) -> Error {
        let kind = match error {
            object_store::Error::PermissionDenied { .. }
            | object_store::Error::Unauthenticated { .. } => ErrorKind::Credentials,
            _ => ErrorKind::Store,
        };
        kind.with(format!("{}: {error}", self.locate(name)))
    }
}

fn open_s3(bucket_and_prefix: &str, options: &S3Options) -> Result<Arc<dyn ObjectStore>> {
    let (bucket, prefix) = bucket_and_prefix.split_once('/').unwrap_or((bucket_and_prefix, ""));
    let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || b".-_".contains(&byte);
    if bucket.is_empty() || !bucket.bytes().all(is_allowed) {
        return Err(invalid("the bucket in s3://BUCKET/PREFIX must consist of A-Za-z0-9._-"));
    }
    let prefix = Path::parse(prefix).map_err(invalid)?;
    let timeout = format!("{}s", REQUEST_TIMEOUT.as_secs());
    let mut builder = AmazonS3Builder::from_env()
        .with_bucket_name(bucket)
        .with_config(AmazonS3ConfigKey::Client(ClientConfigKey::Timeout), timeout);
    if let Some(region) = &options.region {
        builder = builder.with_region(region);
    }
    let setting = |key| builder.get_config_value(&key);
    check_credentials(setting, options)?;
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
    // Fails only if a provider is installed already.
    let _ = rustls::crypto::ring::default_provider().install_default();
    Ok(Arc::new(PrefixStore::new(builder.build().map_err(invalid)?, prefix)))
}

/// Without a key, `object_store` would ask the cloud's metadata address.
fn check_credentials(
    setting: impl Fn(AmazonS3ConfigKey) -> Option<String>,
    options: &S3Options,
) -> Result<()> {
    let keys = [AmazonS3ConfigKey::AccessKeyId, AmazonS3ConfigKey::SecretAccessKey];
    let has_key = keys.iter().all(|key| setting(*key).is_some_and(|value| !value.is_empty()));
    if !has_key && !options.instance_credentials {
        let what =
            "set AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY, or use --s3-instance-credentials";
        return Err(ErrorKind::Credentials.with(what));
    }
    // `object_store` panics on a value that does not fit an HTTP header, such as one from a CRLF file.
    for key in keys.into_iter().chain([AmazonS3ConfigKey::Token, AmazonS3ConfigKey::Region]) {
        if setting(key).is_some_and(|value| !value.bytes().all(|byte| byte.is_ascii_graphic())) {
            let name = key.as_ref().to_ascii_uppercase();
            let what = format!("{name} has a space, a line break or a non-ASCII character");
            return Err(ErrorKind::Credentials.with(what));
        }
    }
    Ok(())
}

/// A mistyped URL must not become a local directory.
fn is_url(location: &str) -> bool {
    location.contains("://") || location.starts_with("s3:")
}

fn invalid(what: impl ToString) -> Error {
    ErrorKind::Location.with(what.to_string())
}
