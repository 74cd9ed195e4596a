//! A node's view of its archive location: what it checks there, and what it tells the other nodes.

use common::Version;
use common::archive::{ArchiveId, Eviction, Request, Response};

use crate::index::Query;
use crate::members::{Member, Members};
use crate::read::Depth;
use crate::write::probe;
use crate::{Error, ErrorKind, Reader, Result, Runtime};

/// The location of a reader.
#[derive(Clone, Copy)]
pub struct Location<'a>(pub &'a Reader);

impl Location<'_> {
    /// Checks that it has the node's newest evicted block, and the archive that the node last saw there.
    pub async fn check(self, expected: Option<ArchiveId>, newest: Option<Eviction>) -> Result<()> {
        let snapshot = self.0.refresh_snapshot().await?;
        let location = self.0.bucket().location();
        if let Some(eviction) = newest {
            let start = (eviction.last.minus_saturating(1), eviction.base_offset);
            match self
                .0
                .respond(&Request::LastThrough { eviction, start, through: eviction.last })
                .await
            {
                Ok(Response::Located(_, offset)) if offset != eviction.end_offset => {
                    return Err(self.0.other_archive());
                }
                Err(error) if !error.is_damage() => return Err(error),
                // A lost object or a purge fails only the reads that need it.
                _ => {}
            }
        }
        match expected {
            Some(_) if snapshot.manifest.number == 0 => Err(ErrorKind::NotFound
                .with(format!("{location} had this node's archive, and is now empty"))),
            Some(archive) if !snapshot.manifest.continues(archive, Version::ZERO) => {
                Err(ErrorKind::Diverged
                    .with(format!("{location} had this node's archive, and now has another")))
            }
            _ => Ok(()),
        }
    }

    /// Checks that the node may write there, and that the server can keep an archive.
    pub async fn probe(self, runtime: &dyn Runtime) -> Result<()> {
        probe(self.0.bucket(), runtime).await
    }

    /// Checks that this node could archive there, as far as the newest known manifest tells.
    pub fn check_current(self) -> Result<()> {
        self.0.check_not_moved(&self.0.snapshot().manifest)
    }

    /// Sets the live nodes, this one first, for the reader and for an archiver that uses it.
    pub fn set_members(self, members: Vec<Member>) {
        self.0.set_members(Members(members));
    }

    /// The part of this node's report that the reader knows.
    #[must_use]
    pub fn member(self) -> Member {
        let manifest = &self.0.snapshot().manifest;
        Member {
            archive: (manifest.number > 0).then_some(manifest.archive),
            archived: manifest.version,
            damaged: self.0.damaged_versions(),
            ..Member::default()
        }
    }

    /// Whether the archive belongs to the cluster.
    #[must_use]
    pub fn is_owned(self) -> bool {
        self.0.members().own(&self.0.snapshot().manifest)
    }

    /// Whether a restore has all archived versions.
    #[must_use]
    pub fn is_consistent(self) -> bool {
        self.0.snapshot().manifest.is_consistent()
    }

    /// The other locations that the archive still needs.
    #[must_use]
    pub fn sources(self) -> Vec<String> {
        let manifest = &self.0.snapshot().manifest;
        manifest
            .origins
            .iter()
            .chain([&manifest.source])
            .filter(|text| !text.is_empty())
            .cloned()
            .collect()
    }

    /// The error of an object that was found missing or damaged, and is not repaired.
    #[must_use]
    pub fn damage(self) -> Option<Error> {
        self.0.first_damage()
    }

    /// The last version of the object that an error reports as missing or damaged.
    #[must_use]
    pub fn damaged_version(error: &Error) -> Option<Version> {
        error.scope.as_ref().map(|scope| scope.through)
    }

    /// Reads the objects that have `version`, and remembers their damage.
    pub async fn check_version(self, version: Version) -> Result<()> {
        self.0.check_next(version.minus_saturating(1), Depth::Blocks).await.map(drop)
    }

    /// Forgets the damage that is repaired, and fails if some is not.
    pub async fn recheck_damage(self) -> Result<()> {
        self.0.recheck_damage().await
    }

    /// For the simulator, whose archives are too small for an index of several levels.
    pub fn set_page_entries_max(self, count: usize) {
        self.0.set_page_entries_max(count);
    }

    /// For the simulator: the objects of the newest span, and the version before their blocks.
    pub async fn newest_objects(self) -> Result<Option<(Vec<String>, Version)>> {
        let snapshot = self.0.refresh_snapshot().await?;
        let mut found = snapshot
            .index
            .find(self.0, Query::newest(1, Version::ZERO, Version::MAX), &|_| true)
            .await?;
        Ok(found.pop().map(|span| {
            (span.objects.iter().map(|row| row.name.to_string()).collect(), span.after())
        }))
    }
}
