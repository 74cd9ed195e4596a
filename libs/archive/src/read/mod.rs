//! Answers a log server's requests from the newest manifest that it has seen.
//!
//! The archiver deletes an object as soon as a manifest has dropped it. So a missing object is an error only
//! if no newer manifest exists.

mod blocks;
mod cache;
mod load;
mod locate;
mod objects;

use core::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::rc::Rc;

use common::archive::{ArchiveId, Request, Response};
use common::{InjectedBugs, Version, WallTime};

use self::cache::Cache;
use crate::format::manifest::{Manifest, Position};
use crate::snapshot::Snapshot;
use crate::{Bucket, Error, ErrorKind, Result};

/// How often one request starts over with a newer manifest.
const ATTEMPTS_MAX: usize = 8;

/// Reads an archive. Clones share the manifest and the cache.
#[derive(Clone)]
pub struct Reader(Rc<Shared>);

struct Shared {
    bucket: Rc<dyn Bucket>,
    origins: RefCell<BTreeMap<String, Rc<dyn Bucket>>>,
    /// Its manifest has the number 0 until one is found.
    snapshot: RefCell<Rc<Snapshot>>,
    cache: RefCell<Cache>,
    bugs: Cell<InjectedBugs>,
}

/// The state of the archive, according to the newest manifest that was read.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Status {
    /// The manifest's number; 0 if there is none.
    pub manifest: u64,
    /// The archive is complete through this version.
    pub version: Version,
    /// The archive can restore the cluster as it was at this time.
    pub time: WallTime,
    /// The number of data objects.
    pub objects: u64,
    /// Their size.
    pub bytes: u64,
    /// The part of that size which is still to be copied from the archive of a restore.
    pub bytes_to_copy: u64,
}

impl Reader {
    /// A reader that keeps up to `cache_bytes` of objects in memory, or two objects if those are larger.
    #[must_use]
    pub fn new(bucket: Rc<dyn Bucket>, cache_bytes: u64) -> Self {
        let (origins, snapshot, bugs) = Default::default();
        Self(Rc::new(Shared {
            bucket,
            origins,
            snapshot,
            cache: Cache::new(cache_bytes).into(),
            bugs,
        }))
    }

    /// Activates injected bugs, here and in an archiver that uses this reader.
    #[must_use]
    pub fn with_bugs(self, bugs: InjectedBugs) -> Self {
        self.0.bugs.set(bugs);
        self
    }

    /// Carries out a request.
    pub async fn respond(&self, request: &Request) -> Result<Response> {
        for _ in 0..ATTEMPTS_MAX {
            let snapshot = self.snapshot_for(request).await?;
            match self.respond_from(&snapshot, request).await {
                Err(error) if error.kind == ErrorKind::Missing => {
                    if self.refresh_snapshot().await?.manifest.number == snapshot.manifest.number {
                        return Err(error);
                    }
                }
                result => return result,
            }
        }
        Err(ErrorKind::Unavailable.with("objects were replaced faster than they were read"))
    }

    /// Looks for a newer manifest.
    pub async fn refresh(&self) -> Result<()> {
        self.refresh_snapshot().await.map(drop)
    }

    /// The number of the newest manifest that was read; 0 if there is none.
    #[must_use]
    pub fn manifest_number(&self) -> u64 {
        self.snapshot().manifest.number
    }

    /// The state of the archive. It visits the row of every object.
    #[must_use]
    pub fn status(&self) -> Status {
        let snapshot = self.snapshot();
        let (manifest, version, time) = (
            snapshot.manifest.number,
            snapshot.manifest.version,
            snapshot.manifest.consistent_time,
        );
        let mut status = Status { manifest, version, time, ..Status::default() };
        for object in snapshot.objects.iter() {
            status.objects += 1;
            status.bytes += object.bytes();
            status.bytes_to_copy += if object.origin > 0 { object.bytes() } else { 0 };
        }
        status
    }

    /// The version that a restore has by default. It is below [`Status::version`] while trims overtake the
    /// archiver.
    pub async fn consistent_version(&self) -> Result<Version> {
        Ok(self.consistent_manifest(&self.snapshot()).await?.version)
    }

    pub(crate) async fn consistent_manifest(&self, newest: &Snapshot) -> Result<Manifest> {
        let number = newest.manifest.consistent;
        self.manifest(number).await?.ok_or_else(|| Error::missing(Manifest::name(number)))
    }

    pub(crate) fn bucket(&self) -> &dyn Bucket {
        &*self.0.bucket
    }

    pub(crate) fn bugs(&self) -> InjectedBugs {
        self.0.bugs.get()
    }

    pub(crate) fn snapshot(&self) -> Rc<Snapshot> {
        self.0.snapshot.borrow().clone()
    }

    /// Keeps a committed snapshot, unless a newer one is known.
    pub(crate) fn install(&self, snapshot: Rc<Snapshot>) {
        let mut known = self.0.snapshot.borrow_mut();
        if snapshot.manifest.number > known.manifest.number {
            *known = snapshot;
        }
    }

    async fn respond_from(&self, snapshot: &Snapshot, request: &Request) -> Result<Response> {
        let located = |position: Position| Response::Located(position.version, position.offset);
        match request {
            Request::Read(read) => self.read(snapshot, read).await,
            Request::Locate { eviction, start, place } => {
                self.locate(snapshot, eviction, *start, *place).await.map(located)
            }
            Request::LastThrough { eviction, start, through } => {
                self.last_through(snapshot, eviction.stream, *start, *through).await.map(located)
            }
            Request::Check(evictions) => Ok(Response::Checked(
                snapshot.manifest.version,
                self.check(snapshot, evictions).await?,
            )),
            other => unreachable!("{other:?} is a new kind of request"),
        }
    }

    /// A snapshot of the archive that has the evicted blocks of a request.
    async fn snapshot_for(&self, request: &Request) -> Result<Rc<Snapshot>> {
        let needs: Option<(ArchiveId, Version)> = match request {
            Request::Read(read) => read.needs,
            Request::Locate { eviction, .. } | Request::LastThrough { eviction, .. } => {
                Some((eviction.archive, eviction.last))
            }
            _ => None,
        };
        let wanted = match (needs, request) {
            (Some((_, version)), _) => version,
            // The block that a repair reads may have been archived since the last look.
            (None, Request::Read(read)) => read.through,
            (None, _) => Version::ZERO,
        };
        let mut snapshot = self.snapshot();
        if snapshot.manifest.version < wanted {
            snapshot = self.refresh_snapshot().await?;
        }
        let Some((archive, version)) = needs else { return Ok(snapshot) };
        let (location, manifest) = (self.bucket().location(), &snapshot.manifest);
        if manifest.number == 0 {
            Err(ErrorKind::NotFound
                .with(format!("records were evicted, but {location} has no archive")))
        } else if manifest.archive != archive {
            Err(Error::diverged(format!("records were evicted to another archive than {location}")))
        } else if manifest.version < version {
            Err(Error::missing(format!("a manifest for {version} in {location}")))
        } else {
            Ok(snapshot)
        }
    }
}

impl From<Error> for Response {
    fn from(error: Error) -> Self {
        Self::Failed(error.refusal())
    }
}
