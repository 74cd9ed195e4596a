//! A [`Store`] as the bucket of an archive.

use std::ops::Range;
use std::rc::Rc;
use std::time::Duration;

use archive::{Bucket, ErrorKind};
use bytes::Bytes;
use futures_util::FutureExt;
use futures_util::future::LocalBoxFuture;

use crate::s3::DEFAULT_RETRY_TIMEOUT;
use crate::{Error, S3Options, Store};

/// A consumer waits for a read of a part, so it may take only this long and a microsecond for each byte.
const PART_TIMEOUT: Duration = Duration::from_secs(20);

type Pending<T> = LocalBoxFuture<'static, archive::Result<T>>;

#[derive(Clone)]
struct StoreBucket {
    store: Store,
    s3: S3Options,
}

impl Store {
    /// The store as an archive's bucket. `s3` also applies to the archive from which that one was restored.
    #[must_use]
    pub fn into_bucket(self, s3: &S3Options) -> Rc<dyn Bucket> {
        Rc::new(StoreBucket { store: self, s3: s3.clone() })
    }
}

impl StoreBucket {
    fn start<T>(
        &self,
        request: impl AsyncFnOnce(Store) -> Result<T, Error> + 'static,
    ) -> Pending<T> {
        let store = self.store.clone();
        async move { request(store).await.map_err(|error| convert(ErrorKind::Unavailable, error)) }
            .boxed_local()
    }
}

impl Bucket for StoreBucket {
    fn read(&self, name: String, range: Option<Range<u64>>) -> Pending<Option<Bytes>> {
        let retries = self.s3.retry_timeout.unwrap_or(DEFAULT_RETRY_TIMEOUT);
        self.start(async move |store| {
            let Some(range) = range else { return store.read_range(&name, None).await };
            let timeout = retries
                .saturating_add(PART_TIMEOUT + Duration::from_micros(range.end - range.start));
            let read = tokio::time::timeout(timeout, store.read_range(&name, Some(range))).await;
            read.map_err(|_| {
                crate::ErrorKind::Store.with(format!("{}: timed out", store.locate(&name)))
            })?
        })
    }

    fn create(&self, name: String, bytes: Bytes) -> Pending<()> {
        self.start(async move |store| {
            store.protect(name.split('/').next().unwrap_or_default())?;
            store.write_new(&name, bytes).await.map(drop)
        })
    }

    fn list(&self, folder: String) -> Pending<Vec<String>> {
        self.start(async move |store| store.children(&folder).await)
    }

    fn delete(&self, names: Vec<String>) -> Pending<()> {
        self.start(async move |store| store.delete(names).await)
    }

    fn location(&self) -> String {
        self.store.absolute_location()
    }

    fn open(&self, location: &str) -> archive::Result<Rc<dyn Bucket>> {
        let store =
            Store::open(location, &self.s3).map_err(|error| convert(ErrorKind::Location, error))?;
        Ok(store.into_bucket(&self.s3))
    }
}

fn convert(kind: ErrorKind, error: Error) -> archive::Error {
    match error {
        Error::Backup(_, detail) => kind.with(detail),
        other => kind.with(other),
    }
}
