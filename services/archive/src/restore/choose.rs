//! Finds the manifest to restore from. If the newest ones are damaged, or a copy of the bucket lacks their
//! objects, it falls back to an older one.

use std::collections::BTreeSet;

use common::Version;

use super::RestoreOptions;
use crate::format::manifest::{Manifest, Name};
use crate::read::FALLBACKS_MAX;
use crate::snapshot::Snapshot;
use crate::{Error, ErrorKind, Reader, Result};

pub(super) struct Chosen {
    pub(super) snapshot: Snapshot,
    pub(super) version: Version,
    /// The newest readable manifest.
    pub(super) newest: Manifest,
    /// Why the newest manifest is not used.
    pub(super) fallback: Option<Error>,
}

/// The version that a restore would have; `None` if the location has no archive.
pub async fn restorable_version(
    reader: &Reader,
    wanted: Option<Version>,
) -> Result<Option<Version>> {
    if reader.newest_number().await? == 0 {
        return Ok(None);
    }
    if wanted.is_some() {
        return Ok(wanted);
    }
    match choose(reader, &RestoreOptions::default()).await {
        Err(error) if error.kind == ErrorKind::NotFound => Ok(Some(Version::ZERO)),
        chosen => Ok(Some(chosen?.version)),
    }
}

pub(super) async fn choose(reader: &Reader, options: &RestoreOptions) -> Result<Chosen> {
    let last_number = reader.newest_number().await?;
    let newest = reader.newest_readable().await?.ok_or_else(|| reader.not_found())?;
    if options.version.is_none() {
        check_is_latest(&newest, &reader.bucket().location())?;
    }
    let mut fallback = None;
    let mut incomplete = None;
    for number in (1..=last_number).rev().take(FALLBACKS_MAX) {
        let snapshot = match load(reader, number, options.version).await {
            Err(error) if error.is_lost() => {
                fallback.get_or_insert(error);
                continue;
            }
            loaded => loaded?,
        };
        let version = options.version.unwrap_or(snapshot.manifest.version);
        if snapshot.manifest.version < version.max(Version(1)) {
            break;
        }
        let lacking = first_lacking(reader, &snapshot.manifest).await?;
        let chosen =
            Chosen { snapshot, version, newest: newest.clone(), fallback: fallback.clone() };
        let takes_newest = options.accept_loss && options.version.is_none();
        let Some(name) = lacking.filter(|_| !takes_newest) else { return Ok(chosen) };
        fallback.get_or_insert(Error::missing(name));
        incomplete.get_or_insert(chosen);
    }
    let end = newest.version;
    // The restore may not need what is lacking.
    incomplete.ok_or_else(|| match (fallback, options.version) {
        (Some(error), _) => error,
        (None, Some(version)) => {
            ErrorKind::Version.with(format!("cannot restore {version}: the archive ends at {end}"))
        }
        (None, None) => {
            let location = reader.bucket().location();
            ErrorKind::NotFound.with(format!(
                "the archiver of {location} has never caught up; the archive ends at {end}"
            ))
        }
    })
}

/// Another location may have later commits.
fn check_is_latest(manifest: &Manifest, location: &str) -> Result<()> {
    let Manifest { source, moved_to, version, .. } = manifest;
    let what = match (source.is_empty(), moved_to.is_empty()) {
        (true, true) => return Ok(()),
        (_, false) => format!("was moved to {moved_to}"),
        (false, _) => format!("has not yet copied all of {source}"),
    };
    Err(ErrorKind::Version
        .with(format!("{location} {what}. Restore from there, or add --to-version {}", version.0)))
}

/// The newest consistent snapshot as of a manifest, unless the wanted version is later.
async fn load(reader: &Reader, number: u64, wanted: Option<Version>) -> Result<Snapshot> {
    let mut manifest = reader.listed_manifest(number).await?;
    if manifest.consistent != number {
        let consistent = reader.consistent_manifest(&manifest).await?;
        if wanted <= Some(consistent.version) {
            manifest = consistent;
        }
    }
    reader.load(manifest, &reader.snapshot()).await
}

/// An object or page that the manifest has added, and that does not exist.
async fn first_lacking(reader: &Reader, manifest: &Manifest) -> Result<Option<Name>> {
    if manifest.added.is_empty() {
        return Ok(None);
    }
    let listed = reader.bucket().list(Name::folder(manifest.number)).await?;
    let mut known = BTreeSet::from_iter(listed.iter().filter_map(|name| Name::parse(name)));
    known.extend(&manifest.dropped);
    Ok(manifest
        .added
        .iter()
        .copied()
        .find(|name| !known.contains(name) && !known.contains(&name.other_copy())))
}
