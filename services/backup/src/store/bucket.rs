//! A [`Store`] as the bucket of an archive.

use std::ops::Range;
use std::rc::Rc;

use archive::{Bucket, ErrorKind};
use bytes::Bytes;
use futures_util::future::LocalBoxFuture;
use futures_util::{FutureExt, TryFutureExt};

use super::mount::Threads;
use super::timeouts;
use crate::shell::Shell;
use crate::{Error, S3Options, Store};

/// Deleting a file may take as long as moving this many bytes.
const DELETE_BYTES: u64 = 4096;

type Pending<T> = LocalBoxFuture<'static, archive::Result<T>>;

#[derive(Clone)]
struct StoreBucket {
    store: Store,
    s3: S3Options,
    threads: Threads,
}

/// How much a request moves, which decides its time limit in a directory.
enum Size {
    Bytes(u64),
    /// That of the file or folder with this name.
    Stored(String),
}

impl Store {
    /// The store as an archive's bucket. `s3` also applies to the archive from which that one was restored.
    #[must_use]
    pub fn into_bucket(self, s3: &S3Options) -> Rc<dyn Bucket> {
        Rc::new(StoreBucket { store: self, s3: s3.clone(), threads: Threads::new() })
    }
}

impl StoreBucket {
    fn start<T: Send + 'static>(
        &self,
        size: Size,
        request: impl AsyncFnOnce(Store) -> Result<T, Error> + Send + 'static,
    ) -> Pending<T> {
        let result = self.clone().run(size, request);
        result.map_err(|error| convert(ErrorKind::Unavailable, error)).boxed_local()
    }

    async fn run<T: Send + 'static>(
        self,
        size: Size,
        request: impl AsyncFnOnce(Store) -> Result<T, Error> + Send + 'static,
    ) -> Result<T, Error> {
        let store = self.store.clone();
        // The HTTP client limits the requests to S3.
        let Some(directory) = self.store.directory() else { return request(store).await };
        let failed =
            |error| crate::ErrorKind::Store.with(format!("{}: {error}", directory.display()));
        let bytes = match size {
            Size::Bytes(bytes) => bytes,
            Size::Stored(name) => {
                let path = directory.join(name);
                let measure = async move || path.metadata().map_or(0, |found| found.len());
                self.threads.run(timeouts::STALL, measure).await.map_err(failed)?
            }
        };
        let request = async move || request(store).await;
        self.threads.run(timeouts::unobserved(bytes), request).await.map_err(failed)?
    }
}

impl Bucket for StoreBucket {
    fn read(&self, name: String, range: Option<Range<u64>>) -> Pending<Option<Bytes>> {
        let size = match &range {
            Some(range) => Size::Bytes(range.end - range.start),
            None => Size::Stored(name.clone()),
        };
        self.start(size, async move |store| store.read_range(&name, range).await)
    }

    fn create(&self, name: String, bytes: Bytes) -> Pending<()> {
        self.start(Size::Bytes(bytes.len() as u64), async move |store| {
            store.protect(name.split('/').next().unwrap_or_default())?;
            store.write_new(&name, bytes).await.map(drop)
        })
    }

    fn list(&self, folder: String) -> Pending<Vec<String>> {
        self.start(Size::Stored(folder.clone()), async move |store| store.children(&folder).await)
    }

    fn delete(&self, names: Vec<String>) -> Pending<()> {
        let size = Size::Bytes(names.len() as u64 * DELETE_BYTES);
        self.start(size, async move |store| store.delete(names).await)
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
        Error::Backup(crate::ErrorKind::Location, detail) => ErrorKind::Location.with(detail),
        Error::Backup(_, detail) => kind.with(detail),
        other => kind.with(other),
    }
}
