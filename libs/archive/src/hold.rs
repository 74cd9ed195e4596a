//! Keeps an archiver from deleting the objects that a restore still needs.
//!
//! The restore creates its hold and *then* reads the newest manifest. The archiver commits a manifest and
//! *then* looks for holds, before it deletes what that manifest has dropped.

use bytes::Bytes;
use common::archive::ArchiveId;

use crate::format::manifest::HOLDS;
use crate::{Error, Reader, Result, Runtime};

const TEXT: &[u8] =
    b"A restore needs this archive's objects. Delete this file if it was abandoned.\n";

/// A hold on an archive, and on those from which that one has yet to copy objects.
#[non_exhaustive]
pub struct Hold {
    /// Why it could not be created everywhere, such as in a read-only location.
    pub failure: Option<Error>,
    /// It is named after the archive that the restore may create.
    pub(crate) archive: ArchiveId,
    pub(crate) reader: Reader,
    origins: Vec<String>,
}

impl Hold {
    /// Creates it. It lasts until [`Hold::release`], or until a new archive has copied all objects.
    pub async fn create(reader: &Reader, runtime: &dyn Runtime) -> Self {
        let archive = ArchiveId::new(runtime.random());
        let mut hold = Self { failure: None, archive, reader: reader.clone(), origins: Vec::new() };
        hold.failure = hold.store().await.err();
        hold
    }

    /// Deletes it where possible. An archiver reports one that is left.
    pub async fn release(self) {
        let _reported = self.reader.bucket().delete(vec![name(self.archive)]).await;
        release_in(&self.reader, &self.origins, self.archive).await;
    }

    async fn store(&mut self) -> Result<()> {
        let (bucket, text) = (self.reader.bucket(), Bytes::from_static(TEXT));
        bucket.create(name(self.archive), text.clone()).await?;
        self.origins.clone_from(&self.reader.refresh_snapshot().await?.manifest.origins);
        for location in &self.origins {
            bucket.open(location)?.create(name(self.archive), text.clone()).await?;
        }
        Ok(())
    }
}

/// Deletes the holds of `archive` where possible.
pub(crate) async fn release_in(reader: &Reader, origins: &[String], archive: ArchiveId) {
    for bucket in origins.iter().filter_map(|location| reader.bucket().open(location).ok()) {
        let _reported = bucket.delete(vec![name(archive)]).await;
    }
}

fn name(archive: ArchiveId) -> String {
    format!("{HOLDS}/{:016x}", archive.0)
}
