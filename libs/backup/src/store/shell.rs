//! Runs backups on a [`Store`] and tokio.

use std::collections::BTreeMap;
use std::num::NonZeroU64;
use std::sync::Arc;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use async_trait::async_trait;
use bytes::Bytes;
use client::Client;
use common::{Version, WallTime};
use futures_util::future::BoxFuture;
use ring::rand::{SystemRandom, generate};

use crate::shell::{Creation, Shell, Target};
use crate::{Chain, Manifest, Pruned, Restore, Result, Store, internal};

const OBJECT_BYTES: usize = 8 << 20;

struct StoreShell(Store);

/// Adds a backup to `store`. It includes every commit that was acknowledged before this call.
///
/// # Errors
/// See [`crate::ErrorKind`]. `timeout` limits each wait for the cluster. Earlier backups stay as they are.
pub async fn back_up(client: &Client, store: &Store, timeout: Duration) -> Result<Manifest> {
    internal::back_up(client.handle(), &target(store), timeout).await
}

/// Keeps the newest backups, and of the older ones the records that these still need.
///
/// # Errors
/// See [`crate::ErrorKind`]. The backups to keep stay restorable, and another call finishes the work.
pub async fn prune(store: &Store, keep: NonZeroU64) -> Result<Pruned> {
    internal::prune(&target(store), keep).await
}

/// Reads every object of every backup, and calls `verified` after each backup.
///
/// # Errors
/// Names the first object that is missing or damaged.
pub async fn verify(store: &Store, verified: impl FnMut(&Manifest)) -> Result<()> {
    internal::verify(&target(store), verified).await
}

impl Chain {
    /// Opens a store that has at least one backup.
    ///
    /// # Errors
    /// [`crate::ErrorKind::NotFound`] if it has none.
    pub async fn open(store: &Store) -> Result<Self> {
        Self::open_for_reading(&target(store)).await
    }
}

impl Restore {
    /// Reads the manifests, and plans a restore to `version` or to the last backup. With `accept_loss`, a
    /// stream with a gap before `version` ends where its gap starts.
    ///
    /// # Errors
    /// See [`crate::ErrorKind`].
    pub async fn open(store: &Store, version: Option<Version>, accept_loss: bool) -> Result<Self> {
        internal::plan_restore(&target(store), version, accept_loss).await
    }
}

fn target(store: &Store) -> Target {
    Arc::new(StoreShell(store.clone()))
}

#[async_trait]
impl Shell for StoreShell {
    fn locate(&self, name: &str) -> String {
        self.0.locate(name)
    }

    fn object_bytes(&self) -> usize {
        OBJECT_BYTES
    }

    fn without_retries(&self) -> Target {
        target(&self.0.without_retries())
    }

    fn protect(&self, folder: &str) -> Result<()> {
        self.0.protect(folder)
    }

    async fn read(&self, name: &str, bytes_max: u64) -> Result<Bytes> {
        self.0.read(name, bytes_max).await
    }

    async fn write(&self, name: &str, parts: Vec<Bytes>) -> Result<()> {
        self.0.write(name, parts.into_iter().collect()).await
    }

    async fn write_new(&self, name: &str, bytes: Bytes) -> Result<Creation> {
        self.0.write_new(name, bytes).await
    }

    async fn list(&self, folder: &str) -> Result<BTreeMap<String, u64>> {
        self.0.list(folder).await
    }

    async fn folders(&self, parent: &str) -> Result<Vec<String>> {
        self.0.folders(parent).await
    }

    async fn delete_in(
        &self,
        folder: &str,
        keep: &(dyn for<'a> Fn(&'a str) -> bool + Sync),
    ) -> Result<()> {
        self.0.delete_in(folder, keep).await
    }

    async fn wall(&self) -> WallTime {
        WallTime(SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default().as_micros() as u64)
    }

    async fn sleep(&self, duration: Duration) {
        tokio::time::sleep(duration).await;
    }

    fn random(&self) -> u64 {
        let random = generate(&SystemRandom::new()).expect("the system has random numbers");
        u64::from_le_bytes(random.expose())
    }

    fn spawn(&self, task: BoxFuture<'static, ()>) {
        tokio::spawn(task);
    }

    fn spawn_blocking(&self, work: Box<dyn FnOnce() + Send>) {
        tokio::task::spawn_blocking(work);
    }
}

/// Programs spawn these on a runtime with several threads.
const _: fn(&Client, &Store, &mut Restore) = |client, store, restore| {
    let _: &dyn Send = &back_up(client, store, Duration::ZERO);
    let _: &dyn Send = &(prune(store, NonZeroU64::MIN), verify(store, |_| {}));
    let _: &dyn Send = &(Restore::open(store, None, false), restore.next());
};
