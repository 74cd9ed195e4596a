//! Keeps an archiver from purging and deleting what another cluster or a restore still needs.
//!
//! A restore creates its hold and *then* reads the newest manifest. The archiver commits a manifest and
//! *then* looks for holds, before it deletes what that manifest has dropped.
//!
//! ```text
//! holds/ARCHIVE                  until that archive has copied what it needs
//! holds/ARCHIVE-until-SECONDS    a running restore, which renews it
//! holds/diverged-DIRECTORY       an owner whose history has parted from the archive's
//! ```

use core::cell::RefCell;
use core::time::Duration;

use bytes::Bytes;
use common::WallTime;
use common::archive::ArchiveId;

use crate::format::home::Home;
use crate::format::manifest::{HOLDS, Manifest};
use crate::{Error, Reader, Result, Runtime};

const TEXT: &[u8] =
    b"A restore or another cluster needs this archive's objects. Delete this file if that was abandoned.\n";
const UNTIL: &str = "-until-";
const LEASE: Duration = Duration::from_mins(15);

/// A hold on an archive, and on those from which that one has yet to copy objects.
#[non_exhaustive]
pub struct Hold {
    /// Why it could not be created everywhere, such as in a read-only location.
    pub failure: Option<Error>,
    /// It is named after the archive that the restore may create.
    pub(crate) archive: ArchiveId,
    pub(crate) reader: Reader,
    /// The objects that may exist, each with its location unless that is the reader's.
    stored: RefCell<Vec<(Option<String>, String)>>,
}

/// A hold that expires, so that a restore which is killed leaves none.
pub struct Lease(pub Hold);

impl Hold {
    /// Creates it. It lasts until [`Hold::release`], or until a new archive has copied all objects.
    pub async fn create(reader: &Reader, runtime: &dyn Runtime) -> Self {
        let lease = Lease::new(reader, runtime);
        let failure = lease.keep().await.err();
        let _restore_falls_back = reader.refresh().await;
        Self { failure, ..lease.0 }
    }

    /// Deletes it where possible. An archiver reports one that is left.
    pub async fn release(self) {
        self.delete_except("").await;
    }

    /// Creates it under a new name, and deletes the earlier ones.
    async fn store(&self, name: String) -> Result<()> {
        let bucket = self.reader.bucket();
        self.stored.borrow_mut().push((None, name.clone()));
        bucket.create(name.clone(), Bytes::from_static(TEXT)).await?;
        for location in self.reader.newest_readable().await?.unwrap_or_default().origins {
            self.stored.borrow_mut().push((Some(location.clone()), name.clone()));
            bucket.open(&location)?.create(name.clone(), Bytes::from_static(TEXT)).await?;
        }
        self.delete_except(&name).await;
        Ok(())
    }

    async fn delete_except(&self, kept: &str) {
        let others =
            Vec::from_iter(self.stored.borrow_mut().extract_if(.., |(_, name)| name != kept));
        for (location, name) in others {
            match location {
                Some(location) => delete_in(&self.reader, &location, vec![name]).await,
                None => drop(self.reader.bucket().delete(vec![name]).await),
            }
        }
    }
}

impl Lease {
    /// How often to call [`Lease::renew`].
    pub const RENEWAL: Duration = Duration::from_mins(3);

    /// It holds nothing until it is renewed.
    pub fn new(reader: &Reader, runtime: &dyn Runtime) -> Self {
        let archive = ArchiveId::new(runtime.random());
        Self(Hold { failure: None, archive, reader: reader.clone(), stored: RefCell::default() })
    }

    /// Holds the archive for 15 minutes from `now`.
    pub async fn renew(&self, now: WallTime) -> Result<()> {
        let until = Duration::from_micros(now.0) + LEASE;
        self.0.store(format!("{}{UNTIL}{}", name(self.0.archive), until.as_secs())).await
    }

    /// Holds it until the new archive has copied all objects.
    pub async fn keep(&self) -> Result<()> {
        self.0.store(name(self.0.archive)).await
    }
}

/// The holds that have not expired. The others are deleted where possible.
pub(crate) async fn list(reader: &Reader, now: WallTime) -> Result<Vec<String>> {
    let has_expired = |name: &String| {
        let until = name.split_once(UNTIL).and_then(|(_, seconds)| seconds.parse().ok());
        until.is_some_and(|until| Duration::from_secs(until) < Duration::from_micros(now.0))
    };
    let (expired, held): (Vec<_>, _) =
        reader.bucket().list(HOLDS.to_owned()).await?.into_iter().partition(has_expired);
    if !expired.is_empty() {
        let _ignored_anyway = reader.bucket().delete(expired).await;
    }
    Ok(held)
}

/// Holds the archive for an owner that cannot continue it. A copy that looks like the owner may have taken
/// over, and must not purge the evicted records of this cluster.
pub(crate) async fn hold_diverged(reader: &Reader) -> Result<()> {
    let members = reader.members();
    let Some(home) = members.homes().next().filter(|_| members.own(&reader.snapshot().manifest))
    else {
        return Ok(());
    };
    reader.bucket().create(diverged_name(home), Bytes::from_static(TEXT)).await
}

/// Deletes the holds of an archive and of its owners where possible.
pub(crate) async fn release_in(reader: &Reader, locations: &[String], manifest: &Manifest) {
    for location in locations {
        let owners = manifest.owners.iter().filter(|_| *location == manifest.source);
        let names = owners.copied().map(diverged_name).chain([name(manifest.archive)]);
        delete_in(reader, location, names.collect()).await;
    }
}

async fn delete_in(reader: &Reader, location: &str, names: Vec<String>) {
    if let Ok(bucket) = reader.bucket().open(location) {
        let _reported = bucket.delete(names).await;
    }
}

fn name(archive: ArchiveId) -> String {
    format!("{HOLDS}/{:016x}", archive.0)
}

/// A fork on a disk snapshot has the directory of its original, and must not release its hold.
fn diverged_name(Home { directory, fork, .. }: Home) -> String {
    match fork {
        0 => format!("{HOLDS}/diverged-{directory:016x}"),
        _ => format!("{HOLDS}/diverged-{directory:016x}-{fork:08x}"),
    }
}
