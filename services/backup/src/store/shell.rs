//! Runs backups on a [`Store`] and tokio.

use std::collections::BTreeMap;
use std::num::NonZeroU64;
use std::sync::Arc;
use std::time::{Duration, SystemTime, UNIX_EPOCH};
use std::{fs, io};

use async_trait::async_trait;
use bytes::Bytes;
use client::Client;
use common::{Version, WallTime};
use futures_util::TryStreamExt;
use futures_util::future::BoxFuture;
use object_store::path::Path;
use object_store::{ObjectStoreExt, PutMode, PutPayload};
use ring::rand::{SystemRandom, generate};

use super::{Kind, ignore_missing, invalid, restrict, s3};
use crate::shell::{Creation, Shell, Target};
use crate::{Chain, Error, Manifest, Pruned, Restore, Result, Store, internal};

const OBJECT_BYTES: usize = 8 << 20;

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
    Arc::new(store.clone())
}

#[async_trait]
impl Shell for Store {
    fn locate(&self, name: &str) -> String {
        format!("{}/{name}", self.location)
    }

    fn object_bytes(&self) -> usize {
        OBJECT_BYTES
    }

    fn without_retries(&self) -> Target {
        let mut store = self.clone();
        if let Kind::S3(bucket) = &mut store.kind {
            bucket.retry_timeout = Duration::ZERO;
        }
        Arc::new(store)
    }

    /// Creates a folder that other users cannot enter. `object_store` creates its files with the umask.
    fn protect(&self, folder: &str) -> Result<()> {
        let Kind::Directory(directory) = &self.kind else { return Ok(()) };
        let path = directory.join(folder);
        common::durable::create_dir_all(&path).map_err(|error| self.failed_io(folder, &error))?;
        if let Err(error) = restrict(&path, directory) {
            tracing::warn!(
                code = "backup_store",
                "other users can read {}: {error}",
                path.display()
            );
        }
        Ok(())
    }

    async fn read(&self, name: &str, bytes_max: u64) -> Result<Bytes> {
        self.request(name, || async {
            let found = match self.objects.get(&Path::from(name)).await {
                Err(object_store::Error::NotFound { .. }) => {
                    return Ok(Err(Error::missing(&self.locate(name))));
                }
                found => found?,
            };
            if found.meta.size > bytes_max {
                let what =
                    format!("it has {} bytes; at most {bytes_max} are expected", found.meta.size);
                return Ok(Err(Error::damaged(&self.locate(name), what)));
            }
            found.bytes().await.map(Ok)
        })
        .await?
    }

    async fn write(&self, name: &str, parts: Vec<Bytes>) -> Result<()> {
        let payload = PutPayload::from_iter(parts);
        self.request(name, || self.put(name, &payload, PutMode::Overwrite)).await
    }

    async fn write_new(&self, name: &str, bytes: Bytes) -> Result<Creation> {
        let payload = PutPayload::from(bytes);
        self.request(name, || async {
            match self.put(name, &payload, PutMode::Create).await {
                // A 409 only means that another request was in progress.
                Err(error @ object_store::Error::AlreadyExists { .. })
                    if s3::status(&error) != Some(409) =>
                {
                    Ok(Ok(Creation::Exists))
                }
                Err(error) if s3::status(&error) == Some(501) => {
                    let what = s3::describe(&error);
                    Ok(Err(invalid(format!(
                        "the server of {} does not support If-None-Match: {what}",
                        self.location
                    ))))
                }
                result => result.map(|()| Ok(Creation::Created)),
            }
        })
        .await?
    }

    async fn list(&self, folder: &str) -> Result<BTreeMap<String, u64>> {
        self.request(folder, || {
            let listed = self.objects.list(Some(&Path::from(folder)));
            listed.map_ok(|object| (object.location.to_string(), object.size)).try_collect()
        })
        .await
    }

    async fn folders(&self, parent: &str) -> Result<Vec<String>> {
        let path = Path::from(parent);
        let listed = self.request(parent, || self.objects.list_with_delimiter(Some(&path))).await?;
        Ok(listed.common_prefixes.iter().map(Path::to_string).collect())
    }

    async fn delete_in(
        &self,
        folder: &str,
        keep: &(dyn for<'a> Fn(&'a str) -> bool + Sync),
    ) -> Result<()> {
        if let Kind::Directory(directory) = &self.kind {
            let deleted =
                delete_files(&directory.join(folder), |file| keep(&format!("{folder}/{file}")));
            return ignore_missing(deleted).map_err(|error| self.failed_io(folder, &error));
        }
        self.delete(self.list(folder).await?.into_keys().filter(|name| !keep(name)).collect()).await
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

/// A listing of `object_store` would omit the temporary files of a killed process.
fn delete_files(folder: &std::path::Path, keep: impl Fn(&str) -> bool) -> io::Result<()> {
    let mut is_empty = true;
    for entry in fs::read_dir(folder)? {
        let entry = entry?;
        if keep(&entry.file_name().to_string_lossy()) {
            is_empty = false;
        } else {
            ignore_missing(fs::remove_file(entry.path()))?;
        }
    }
    if is_empty { fs::remove_dir(folder) } else { Ok(()) }
}

/// Programs spawn these on a runtime with several threads.
const _: fn(&Client, &Store, &mut Restore) = |client, store, restore| {
    let _: &dyn Send = &back_up(client, store, Duration::ZERO);
    let _: &dyn Send = &(prune(store, NonZeroU64::MIN), verify(store, |_| {}));
    let _: &dyn Send = &(Restore::open(store, None, false), restore.next());
};
