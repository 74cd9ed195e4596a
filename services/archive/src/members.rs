//! What the nodes of a cluster tell each other about the archive, and the rules that follow from it.
//!
//! # Invariants
//! - I24: only the archive's owner writes to it or evicts. It evicts only versions that every live node sees
//!   in the same archive.

use common::Version;
use common::archive::ArchiveId;

use crate::format::home::Home;
use crate::format::manifest::Manifest;
use crate::{ErrorKind, Result};

/// A manifest remembers the homes that were seen last.
const OWNERS_MAX: usize = 32;

/// One live node.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Member {
    /// `None` if it runs without an archive, or has not reported yet.
    pub home: Option<Home>,
    /// The archive at its location.
    pub archive: Option<ArchiveId>,
    /// The version of the newest manifest that it has read there.
    pub archived: Version,
    /// The version of its newest evicted block.
    pub evicted: Version,
    /// It is stopping, and waits for this version to be archived.
    pub awaited: Version,
    /// The last version of each object that it has found missing or damaged.
    pub damaged: Vec<Version>,
}

/// The live nodes, this one first. A program that embeds the archiver has none, and no rule applies to it.
#[derive(Debug, Default)]
pub(crate) struct Members(pub(crate) Vec<Member>);

impl Members {
    /// Whether the manifest names one of them as an owner.
    pub(crate) fn own(&self, manifest: &Manifest) -> bool {
        let is_owner = |home: Home| {
            let mut owners = manifest.owners.iter();
            owners.any(|owner| {
                owner.directory == home.directory && [0, home.address].contains(&owner.address)
            })
        };
        self.homes().any(is_owner) && !self.is_across_fork(manifest)
    }

    /// An archive without an owner goes to the first cluster whose history it has. None passes between a
    /// fork and its original: each would purge what the other has evicted.
    pub(crate) fn check_owner(&self, manifest: &Manifest, location: &str) -> Result<()> {
        match self.homes().next() {
            Some(_) if self.is_across_fork(manifest) => {
                Err(ErrorKind::Owner.with(format!(
                    "{location} belongs to another cluster, and cannot be transferred across a \
                    `cluster fork`. Give this one its own archive: `millrace archive fork {location} NEW`"
                )))
            }
            Some(home) if !manifest.owners.is_empty() && !self.own(manifest) => {
                Err(ErrorKind::Owner.with(format!(
                    "{location} belongs to another copy of this cluster. Give a copy its own \
                    archive: `millrace archive fork {location} NEW`. Only if this cluster has replaced \
                    the other, or to undo a transfer, run \
                    `millrace archive transfer {location} --to {:016x}`",
                    home.directory
                )))
            }
            _ => Ok(()),
        }
    }

    /// Checks that a manifest, which was read after these reports, has all that the nodes rely on.
    pub(crate) fn check_location(&self, manifest: &Manifest, location: &str) -> Result<()> {
        let evicted = self.0.iter().map(|member| member.evicted).max().unwrap_or_default();
        let has_archive = self.0.iter().any(|member| member.archive.is_some());
        if manifest.number == 0 && (has_archive || evicted > Version::ZERO) {
            let what = format!("the cluster has an archive, but {location} is empty on this node");
            return Err(ErrorKind::NotFound.with(what));
        }
        if manifest.version < evicted && manifest.source.is_empty() {
            let end = manifest.version;
            let what = format!("{evicted} was evicted, but {location} ends at {end}");
            return Err(ErrorKind::Missing.with(what));
        }
        Ok(())
    }

    /// The version through which every node can read this archive.
    pub(crate) fn shared_version(&self, manifest: &Manifest) -> Version {
        let seen = |member: &Member| {
            if member.archive == Some(manifest.archive) { member.archived } else { Version::ZERO }
        };
        self.0.iter().skip(1).map(seen).fold(manifest.version, Version::min)
    }

    /// Adds the nodes to the owners, so that ownership outlasts the replacement of each.
    pub(crate) fn add_to_owners(&self, manifest: &mut Manifest) {
        manifest.owners.retain(|owner| self.homes().all(|home| home.directory != owner.directory));
        manifest.owners.splice(..0, self.homes());
        manifest.owners.truncate(OWNERS_MAX);
    }

    pub(crate) fn homes(&self) -> impl Iterator<Item = Home> {
        self.0.iter().filter_map(|member| member.home)
    }

    fn is_across_fork(&self, manifest: &Manifest) -> bool {
        // A node with an empty log reports zero until it has joined an epoch.
        let own = self.homes().map(|home| home.fork).max();
        manifest.owner_fork().is_some_and(|fork| Some(fork) != own)
    }
}
