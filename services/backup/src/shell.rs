//! What backups need from their shell: named objects, a clock, randomness and tasks.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use bytes::Bytes;
use common::WallTime;
use futures_channel::oneshot;
use futures_util::future::BoxFuture;

use crate::Result;

/// The shell of one location.
pub type Target = Arc<dyn Shell>;

/// Reads and listings see every write that has completed. A request that fails may still take effect.
#[async_trait]
pub trait Shell: Send + Sync {
    /// The object's path or URL, for messages.
    fn locate(&self, name: &str) -> String;

    /// A data object ends with the version that reaches this size.
    fn object_bytes(&self) -> usize;

    /// For cleaning up, which must not wait out an outage.
    fn without_retries(&self) -> Target;

    /// Closes a folder to other users.
    fn protect(&self, folder: &str) -> Result<()>;

    /// Reads an object, unless it is larger than `bytes_max`.
    async fn read(&self, name: &str, bytes_max: u64) -> Result<Bytes>;

    /// Replaces an object atomically and durably.
    async fn write(&self, name: &str, parts: Vec<Bytes>) -> Result<()>;

    /// Never replaces an object. A retried request can find its own.
    async fn write_new(&self, name: &str, bytes: Bytes) -> Result<Creation>;

    /// The names and sizes of the objects under a folder.
    async fn list(&self, folder: &str) -> Result<BTreeMap<String, u64>>;

    /// The names of the folders directly under a folder.
    async fn folders(&self, parent: &str) -> Result<Vec<String>>;

    /// Deletes the objects of a folder, except those whose names `keep` accepts.
    async fn delete_in(
        &self,
        folder: &str,
        keep: &(dyn for<'a> Fn(&'a str) -> bool + Sync),
    ) -> Result<()>;

    /// The wall clock.
    async fn wall(&self) -> WallTime;

    /// Waits.
    async fn sleep(&self, duration: Duration);

    /// A number that no other process draws.
    fn random(&self) -> u64;

    /// Runs a task in the background.
    fn spawn(&self, task: BoxFuture<'static, ()>);

    /// Runs a computation without holding up the tasks.
    fn spawn_blocking(&self, work: Box<dyn FnOnce() + Send>);
}

/// The outcome of a conditional write.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[must_use]
pub enum Creation {
    /// The object is new.
    Created,
    /// It is unchanged.
    Exists,
}

/// Work in the background. It continues if this is dropped.
pub(crate) struct Task<T> {
    receiver: oneshot::Receiver<T>,
    result: Option<T>,
}

impl dyn Shell {
    pub(crate) fn start<T: Send + 'static>(
        &self,
        work: impl Future<Output = T> + Send + 'static,
    ) -> Task<T> {
        let (sender, receiver) = oneshot::channel();
        self.spawn(Box::pin(async move { drop(sender.send(work.await)) }));
        Task { receiver, result: None }
    }

    pub(crate) fn compute<T: Send + 'static>(
        &self,
        work: impl FnOnce() -> T + Send + 'static,
    ) -> Task<T> {
        let (sender, receiver) = oneshot::channel();
        self.spawn_blocking(Box::new(move || drop(sender.send(work()))));
        Task { receiver, result: None }
    }

    /// JSON readers that use doubles keep 53 bits.
    pub(crate) fn random_attempt(&self) -> u64 {
        self.random() >> 11
    }
}

impl<T> Task<T> {
    pub(crate) fn is_finished(&mut self) -> bool {
        self.result = self.result.take().or_else(|| self.receiver.try_recv().ok()?);
        self.result.is_some()
    }

    pub(crate) async fn join(self) -> T {
        match self.result {
            Some(result) => result,
            None => self.receiver.await.expect("a task does not panic"),
        }
    }
}
