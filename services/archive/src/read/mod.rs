//! Answers a log server's requests from the newest manifest that it has seen.
//!
//! That manifest may be outdated, so a missing object is an error only if the newest one lists it too.

mod blocks;
mod cache;
mod damage;
mod evictions;
mod findings;
mod load;
mod locate;
mod objects;
mod page_cache;
mod pages;
mod ranges;
mod scan;
mod search;

use core::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::rc::Rc;

use common::archive::{ArchiveId, Eviction, Request, Response};
use common::message::CopiedTrim;
use common::{InjectedBugs, LogBug, StreamId, Version, WallTime};

use self::cache::Cache;
pub use self::findings::Checked;
pub(crate) use self::findings::Depth;
use self::findings::Findings;
use self::page_cache::PageCache;
pub(crate) use self::ranges::Ranges;
use crate::bucket::Retrying;
use crate::format::manifest::{Manifest, Position, Trim};
use crate::index::PAGE_ENTRIES_MAX;
use crate::members::Members;
use crate::snapshot::Snapshot;
use crate::{Bucket, Error, ErrorKind, Result};

/// How often one request starts over with a newer manifest.
const ATTEMPTS_MAX: usize = 8;
/// How many manifests are tried when the newest ones are unusable.
pub(crate) const FALLBACKS_MAX: usize = 1000;
/// Lets a check read each directory with one request.
const CHECK_CACHE_BYTES: u64 = 1 << 20;
const SOURCE_CACHE_BYTES: u64 = 64 << 20;

/// Reads an archive. Clones share the manifest and the cache.
#[derive(Clone)]
pub struct Reader(Rc<Shared>);

struct Shared {
    bucket: Rc<dyn Bucket>,
    origins: Rc<RefCell<BTreeMap<String, Rc<dyn Bucket>>>>,
    /// Reads the archive from which this one was forked.
    source: RefCell<Option<Reader>>,
    /// Its manifest has the number 0 until one is found.
    snapshot: RefCell<Rc<Snapshot>>,
    cache: RefCell<Cache>,
    pages: RefCell<PageCache>,
    /// The looks for a next manifest since the last one was found.
    misses: Cell<u32>,
    findings: RefCell<Findings>,
    members: RefCell<Rc<Members>>,
    bugs: Cell<InjectedBugs>,
    page_entries_max: Cell<usize>,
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
    /// The part of that size which is still to be copied after a restore or a move.
    pub bytes_to_copy: u64,
}

impl Reader {
    /// A reader that keeps up to `cache_bytes` of objects in memory, or two spans if those are larger.
    #[must_use]
    pub fn new(bucket: Rc<dyn Bucket>, cache_bytes: u64) -> Self {
        Self(Rc::new(Shared::new(bucket, cache_bytes)))
    }

    /// Activates injected bugs, here and in an archiver that uses this reader.
    #[must_use]
    pub fn with_bugs(self, bugs: InjectedBugs) -> Self {
        self.0.bugs.set(bugs);
        self
    }

    /// Carries out a request.
    pub async fn respond(&self, request: &Request) -> Result<Response> {
        let mut earlier = None;
        for _ in 0..ATTEMPTS_MAX {
            let (reader, snapshot) = self.snapshot_for(request).await?;
            match reader.respond_from(&snapshot, request).await {
                Err(error) if error.is_damage() && earlier.as_ref() != Some(&error) => {
                    earlier = Some(error);
                    reader.refresh().await?;
                }
                Err(error) => {
                    reader.note_damage(&error);
                    return Err(error);
                }
                response => return response,
            }
        }
        Err(Error::outpaced())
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

    /// The state of the archive.
    #[must_use]
    pub fn status(&self) -> Status {
        let snapshot = self.snapshot();
        let summary = snapshot.index.summary();
        Status {
            manifest: snapshot.manifest.number,
            version: snapshot.manifest.version,
            time: snapshot.manifest.consistent_time,
            objects: summary.objects,
            bytes: summary.bytes,
            bytes_to_copy: summary.bytes_to_copy,
        }
    }

    /// The version that a restore has by default. It is below [`Status::version`] while trims overtake the
    /// archiver.
    pub async fn consistent_version(&self) -> Result<Version> {
        Ok(self.consistent_manifest(&self.snapshot().manifest).await?.version)
    }

    /// It is empty if the archive has not been consistent since its move.
    pub(crate) async fn consistent_manifest(&self, newest: &Manifest) -> Result<Manifest> {
        match newest.consistent {
            0 if newest.number > 0 => Ok(Manifest::default()),
            number => self.listed_manifest(number).await,
        }
    }

    pub(crate) fn bucket(&self) -> &dyn Bucket {
        &*self.0.bucket
    }

    pub(crate) fn retrying_bucket(&self) -> Retrying {
        Retrying(self.0.bucket.clone())
    }

    /// A reader that sees what the bucket has now, for one check.
    pub(crate) fn uncached(&self) -> Self {
        let shared = Shared::new(Rc::new(self.retrying_bucket()), CHECK_CACHE_BYTES);
        Self(Rc::new(Shared { origins: self.0.origins.clone(), ..shared }))
    }

    pub(crate) fn has_bug(&self, bug: LogBug) -> bool {
        self.0.bugs.get().is_active_in_log(bug)
    }

    pub(crate) fn members(&self) -> Rc<Members> {
        self.0.members.borrow().clone()
    }

    pub(crate) fn set_members(&self, members: Members) {
        self.0.members.replace(Rc::new(members));
    }

    pub(crate) fn page_entries_max(&self) -> usize {
        self.0.page_entries_max.get()
    }

    pub(crate) fn set_page_entries_max(&self, count: usize) {
        self.0.page_entries_max.set(count);
    }

    pub(crate) fn snapshot(&self) -> Rc<Snapshot> {
        self.0.snapshot.borrow().clone()
    }

    /// Keeps a committed snapshot, unless a newer one is known.
    pub(crate) fn install(&self, snapshot: Rc<Snapshot>) {
        let mut known = self.0.snapshot.borrow_mut();
        if snapshot.manifest.number > known.manifest.number {
            self.0.source.borrow_mut().take_if(|_| snapshot.manifest.source.is_empty());
            *known = snapshot;
        }
    }

    async fn respond_from(&self, snapshot: &Snapshot, request: &Request) -> Result<Response> {
        let located = |position: Position| Response::Located(position.version, position.offset);
        let kept = |eviction: &Eviction| {
            snapshot.unbroken_starts(|_| eviction.last)(&snapshot.stream(eviction.stream))
        };
        match *request {
            Request::Read(ref read) => self.read(snapshot, read).await,
            Request::Locate { eviction, start, place } => {
                let kept = kept(&eviction);
                if start.1 < kept.first_offset {
                    return Ok(trimmed(eviction.stream, kept));
                }
                self.locate(snapshot, &eviction, start, place).await.map(located)
            }
            Request::LastThrough { eviction, mut start, through } => {
                let kept = kept(&eviction);
                if start.1 < kept.first_offset {
                    if through < kept.through {
                        return Ok(trimmed(eviction.stream, kept));
                    }
                    start = (kept.through, kept.first_offset);
                }
                self.last_for_trim(snapshot, &eviction, start, through).await.map(located)
            }
            Request::Check(ref evictions) => {
                let last_blocks =
                    evictions.iter().map(|eviction| (eviction.last.minus_saturating(1), *eviction));
                self.verify(snapshot, &Vec::from_iter(last_blocks)).await
            }
            Request::Verify(ref planned) => self.verify(snapshot, planned).await,
            ref other => unreachable!("{other:?} is a new kind of request"),
        }
    }

    /// The archive that has the evicted blocks of a request, and a snapshot of it.
    async fn snapshot_for(&self, request: &Request) -> Result<(Self, Rc<Snapshot>)> {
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
        let Some((archive, version)) = needs else { return Ok((self.clone(), snapshot)) };
        let location = self.bucket().location();
        let manifest = &snapshot.manifest;
        if manifest.number == 0 {
            Err(ErrorKind::NotFound
                .with(format!("records were evicted, but {location} has no archive")))
        } else if !manifest.continues(archive, version) {
            Err(self.other_archive())
        } else if manifest.version >= version {
            Ok((self.clone(), snapshot))
        } else if manifest.source.is_empty() || manifest.archive == archive {
            let what =
                format!("{version} was evicted, but {location} ends at {}", manifest.version);
            Err(ErrorKind::Missing.with(what))
        } else {
            let bucket = self.origin(&manifest.source)?;
            let open = || Self::new(bucket, SOURCE_CACHE_BYTES);
            let source = self.0.source.borrow_mut().get_or_insert_with(open).clone();
            if source.manifest_number() == 0 {
                source.refresh().await?;
            }
            // A copy of this archive in its source's place would refer to itself.
            if source.snapshot().manifest.continues(manifest.archive, Version::ZERO) {
                return Err(source.other_archive());
            }
            Box::pin(source.snapshot_for(request)).await
        }
    }

    fn origin(&self, location: &str) -> Result<Rc<dyn Bucket>> {
        let mut origins = self.0.origins.borrow_mut();
        if !origins.contains_key(location) {
            origins.insert(location.to_owned(), self.bucket().open(location)?);
        }
        Ok(origins[location].clone())
    }

    pub(crate) fn check_not_moved(&self, manifest: &Manifest) -> Result<()> {
        let new = &manifest.moved_to;
        if new.is_empty() {
            return Ok(());
        }
        let location = self.bucket().location();
        Err(ErrorKind::Moved
            .with(format!("{location} was moved; restart every node with --archive {new}")))
    }

    pub(crate) fn not_found(&self) -> Error {
        ErrorKind::NotFound.with(format!("{} has no archive", self.bucket().location()))
    }

    pub(crate) fn other_archive(&self) -> Error {
        Error::diverged(format!(
            "records were evicted to another archive than {}",
            self.bucket().location()
        ))
    }
}

impl Shared {
    fn new(bucket: Rc<dyn Bucket>, cache_bytes: u64) -> Self {
        Self {
            bucket,
            origins: Rc::default(),
            source: RefCell::default(),
            snapshot: RefCell::default(),
            cache: Cache::new(cache_bytes).into(),
            pages: RefCell::default(),
            misses: Cell::default(),
            findings: RefCell::default(),
            members: RefCell::default(),
            bugs: Cell::default(),
            page_entries_max: PAGE_ENTRIES_MAX.into(),
        }
    }
}

const fn trimmed(stream: StreamId, Trim { through, first_offset, .. }: Trim) -> Response {
    Response::Trimmed(CopiedTrim { stream, through, first_offset })
}

impl From<Error> for Response {
    fn from(error: Error) -> Self {
        Self::Failed(error.refusal())
    }
}
