//! The chain of manifests in a store, and the object `latest`, which shows that none is missing at its end.
//!
//! It starts with the highest base, or with backup 1 if it was never pruned.

use std::ops::RangeInclusive;

use futures_util::StreamExt;
use futures_util::stream::{self, BoxStream};
use serde::Deserialize;

use crate::manifest::{DATA, MANIFEST_BYTES_MAX, MANIFESTS, without_bom};
use crate::shell::Creation;
use crate::{Error, ErrorKind, Manifest, Result, Target};

const LATEST: &str = "latest";
const LATEST_BYTES_MAX: u64 = 4096;
const MANIFESTS_IN_FLIGHT_MAX: usize = 4;

/// Reads the manifests in order, and checks that each follows the one before.
pub struct Chain {
    pub(crate) target: Target,
    /// As they were when it was opened.
    pub(crate) numbers: RangeInclusive<u64>,
    manifests: BoxStream<'static, Result<(Manifest, String)>>,
    /// Reported after the last manifest, so that a restore to an earlier version does not need `latest`.
    latest_error: Option<Error>,
    /// Of the last manifest returned, as are the next two.
    number: u64,
    version: u64,
    pub(crate) hash: String,
}

/// A lower bound: a backup may be interrupted between its manifest and this object.
#[derive(Deserialize)]
struct Latest {
    backup: u64,
}

impl Chain {
    /// Opens a store that has at least one backup.
    pub(crate) async fn open_for_reading(target: &Target) -> Result<Self> {
        let (numbers, latest_error) = survey(target).await?;
        if numbers.is_empty() {
            let what = format!("{} has no complete backup", target.locate(""));
            return Err(ErrorKind::NotFound.with(what));
        }
        Ok(Self::new(target, numbers, latest_error))
    }

    /// Opens a store that a backup will be added to, and checks that it honours conditional writes.
    pub(crate) async fn open_for_writing(target: &Target) -> Result<Self> {
        let (numbers, latest_error) = survey(target).await?;
        match latest_error {
            Some(error) if !numbers.is_empty() || error.kind() != Some(ErrorKind::Missing) => {
                return Err(error);
            }
            _ => {}
        }
        target.protect(MANIFESTS)?;
        for _ in 0..2 {
            if target.write_new(LATEST, latest(*numbers.end()).into()).await? == Creation::Exists {
                return Ok(Self::new(target, numbers, None));
            }
        }
        Err(ErrorKind::Store.with(format!(
            "{} was overwritten despite If-None-Match; backups need conditional writes",
            target.locate(LATEST)
        )))
    }

    /// Reads the same manifests again, whatever a prune has added since.
    pub(crate) fn restart(&self) -> Self {
        Self::new(&self.target, self.numbers.clone(), None)
    }

    fn new(target: &Target, numbers: RangeInclusive<u64>, latest_error: Option<Error>) -> Self {
        let (source, first) = (target.clone(), *numbers.start());
        let read = move |number| {
            let (target, name) = (source.clone(), name_in(first, number));
            async move { Manifest::read(&target, &name).await }
        };
        let manifests =
            stream::iter(numbers.clone()).map(read).buffered(MANIFESTS_IN_FLIGHT_MAX).boxed();
        let (target, hash) = (target.clone(), String::new());
        Self { target, numbers, manifests, latest_error, number: first - 1, version: 0, hash }
    }

    /// The highest number of a later backup that has data but no manifest. It is running, was interrupted, or
    /// has lost its manifest.
    ///
    /// # Errors
    /// If the store fails.
    pub async fn incomplete(self) -> Result<Option<u64>> {
        let folders = self.target.folders(DATA).await?;
        let highest = folders.iter().filter_map(|folder| Manifest::number_of_folder(folder)).max();
        Ok(highest.filter(|number| number > self.numbers.end()))
    }

    /// The next manifest.
    ///
    /// # Errors
    /// If it is missing or damaged, or belongs to another chain.
    pub async fn next(&mut self) -> Result<Option<Manifest>> {
        let next = self.manifests.next().await.transpose();
        let Some((manifest, hash)) = self.conflict_if_pruned(next).await? else {
            return self.latest_error.take().map_or(Ok(None), Err);
        };
        let name = name_in(*self.numbers.start(), self.number + 1);
        let object = self.target.locate(&name);
        if manifest.position.is_some() {
            return Err(Error::damaged(&object, "it is the progress of an unfinished backup"));
        }
        if manifest.own_name() != name {
            return Err(Error::damaged(&object, format!("it holds {}", manifest.own_name())));
        }
        if manifest.previous != self.hash || manifest.after != self.version {
            let previous = name_in(*self.numbers.start(), self.number);
            let what = format!("it does not follow {previous}; one of them is from another chain");
            return Err(Error::damaged(&object, what));
        }
        let hash = manifest.replaces.clone().unwrap_or(hash);
        (self.number, self.version, self.hash) = (manifest.number, manifest.version, hash);
        Ok(Some(manifest))
    }

    /// An object that a prune has deleted meanwhile is no sign of damage.
    pub(crate) async fn conflict_if_pruned<T>(&mut self, result: Result<T>) -> Result<T> {
        match result {
            Err(error)
                if error.kind() == Some(ErrorKind::Missing)
                    && listed(&self.target).await?.start() > self.numbers.start() =>
            {
                Err(ErrorKind::Conflict.with("a concurrent prune has replaced the oldest backups"))
            }
            result => result,
        }
    }
}

/// Adds a backup whose objects are durable. `Exists` means that another backup has taken its number.
pub(crate) async fn commit(target: &Target, manifest: &Manifest) -> Result<Creation> {
    // A prune may have deleted the manifest that had this number.
    if create(target, manifest).await? == Creation::Exists
        || *listed(target).await?.start() > manifest.number
    {
        return Ok(Creation::Exists);
    }
    target.write(LATEST, vec![latest(manifest.number).into()]).await?;
    Ok(Creation::Created)
}

/// Writes a manifest, unless another one has its name.
pub(crate) async fn create(target: &Target, manifest: &Manifest) -> Result<Creation> {
    let (name, bytes) = (manifest.own_name(), manifest.encode());
    if bytes.len() as u64 > MANIFEST_BYTES_MAX {
        let what = format!("{name} has {} bytes; the limit is {MANIFEST_BYTES_MAX}", bytes.len());
        return Err(ErrorKind::Store.with(what));
    }
    // A retried request can find its own first attempt.
    if target.write_new(&name, bytes.clone()).await? == Creation::Exists
        && target.read(&name, MANIFEST_BYTES_MAX).await? != bytes
    {
        return Ok(Creation::Exists);
    }
    Ok(Creation::Created)
}

/// The numbers of the backups that must exist, and what is wrong with `latest`.
async fn survey(target: &Target) -> Result<(RangeInclusive<u64>, Option<Error>)> {
    let mut latest = read_latest(target).await;
    if matches!(&latest, Err(error) if !error.is_lost()) {
        return latest.map(|count| (1..=count, None));
    }
    let (first, listed) = listed(target).await?.into_inner();
    if latest.is_err() && listed > 0 {
        // The first backup may have run between the two requests.
        latest = read_latest(target).await;
    }
    Ok((first..=listed.max(*latest.as_ref().unwrap_or(&0)), latest.err()))
}

/// From the chain's start to the highest manifest.
async fn listed(target: &Target) -> Result<RangeInclusive<u64>> {
    let names = target.list(MANIFESTS).await?;
    let numbers = || names.keys().filter_map(|name| Manifest::number_of(name));
    let bases = numbers().filter(|number| names.contains_key(&Manifest::base_name(*number)));
    Ok(bases.fold(1, u64::max)..=numbers().fold(0, u64::max))
}

/// In a chain that starts at `first`.
fn name_in(first: u64, number: u64) -> String {
    if number == first && first > 1 { Manifest::base_name(number) } else { Manifest::name(number) }
}

async fn read_latest(target: &Target) -> Result<u64> {
    let bytes = target.read(LATEST, LATEST_BYTES_MAX).await?;
    let latest: Latest = serde_json::from_slice(without_bom(&bytes))
        .map_err(|error| Error::damaged(&target.locate(LATEST), error))?;
    Ok(latest.backup)
}

fn latest(number: u64) -> String {
    format!("{{\"backup\":{number}}}\n")
}
