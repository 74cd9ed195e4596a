//! What the archive needs from its shell.

use core::ops::Range;
use core::time::Duration;
use std::rc::Rc;

use bytes::Bytes;
use common::WallTime;
use futures_util::FutureExt;
use futures_util::future::LocalBoxFuture;

use crate::Result;

const ATTEMPTS_MAX: usize = 3;

/// Named objects. Reads and listings see every write that has completed.
///
/// A request that fails may still take effect, also much later. Every request must end within a bounded time.
pub trait Bucket {
    /// Reads an object, or a part of it. `None` if it does not exist.
    fn read(
        &self,
        name: String,
        range: Option<Range<u64>>,
    ) -> LocalBoxFuture<'static, Result<Option<Bytes>>>;

    /// Creates an object, or succeeds without a change if it exists.
    fn create(&self, name: String, bytes: Bytes) -> LocalBoxFuture<'static, Result<()>>;

    /// The full names of the objects and folders directly in a folder.
    fn list(&self, folder: String) -> LocalBoxFuture<'static, Result<Vec<String>>>;

    /// Deletes those of the objects that exist.
    fn delete(&self, names: Vec<String>) -> LocalBoxFuture<'static, Result<()>>;

    /// Where it is, in a form that [`Bucket::open`] accepts on any node.
    fn location(&self) -> String;

    /// Another location, with the same credentials.
    fn open(&self, location: &str) -> Result<Rc<dyn Bucket>>;
}

/// Clocks and randomness.
pub trait Runtime {
    /// A monotonic time.
    fn now(&self) -> Duration;

    /// The wall clock.
    fn wall(&self) -> WallTime;

    /// A number that no other process draws.
    fn random(&self) -> u64;
}

/// Repeats failed requests, for work of many requests that would otherwise start over.
pub(crate) struct Retrying(pub(crate) Rc<dyn Bucket>);

impl Retrying {
    fn retry<T>(
        &self,
        request: impl Fn(&dyn Bucket) -> LocalBoxFuture<'static, Result<T>> + 'static,
    ) -> LocalBoxFuture<'static, Result<T>> {
        let bucket = self.0.clone();
        let attempts = async move {
            for _ in 1..ATTEMPTS_MAX {
                match request(&*bucket).await {
                    Err(error) if error.is_transient() => {}
                    result => return result,
                }
            }
            request(&*bucket).await
        };
        attempts.boxed_local()
    }
}

impl Bucket for Retrying {
    fn read(
        &self,
        name: String,
        range: Option<Range<u64>>,
    ) -> LocalBoxFuture<'static, Result<Option<Bytes>>> {
        self.retry(move |bucket| bucket.read(name.clone(), range.clone()))
    }

    fn create(&self, name: String, bytes: Bytes) -> LocalBoxFuture<'static, Result<()>> {
        self.retry(move |bucket| bucket.create(name.clone(), bytes.clone()))
    }

    fn list(&self, folder: String) -> LocalBoxFuture<'static, Result<Vec<String>>> {
        self.retry(move |bucket| bucket.list(folder.clone()))
    }

    fn delete(&self, names: Vec<String>) -> LocalBoxFuture<'static, Result<()>> {
        self.retry(move |bucket| bucket.delete(names.clone()))
    }

    fn location(&self) -> String {
        self.0.location()
    }

    fn open(&self, location: &str) -> Result<Rc<dyn Bucket>> {
        self.0.open(location)
    }
}
