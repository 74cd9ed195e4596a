//! Chooses the blocks and trims of a restored log.
//!
//! At a backup's own version, its trims apply. At a version between two backups, the trims of the earlier one
//! apply, because what allowed the later trims may not be committed yet. The later backup must then have no
//! gap before that version.

use std::collections::{BTreeMap, BTreeSet};

use archive::internal::{EPOCH_MARGIN, early_ends, list_names};
use common::catalog::{Catalog, Fork};
use common::{Epoch, Offset, StreamId, Version, WallTime};

use crate::replay::Replay;
use crate::{Batch, Chain, Error, ErrorKind, Manifest, Result, Store};

/// What a restore produces.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct RestorePoint {
    /// The last version that is restored.
    pub version: Version,
    /// The number of the backup that has it.
    pub backup: u64,
    /// An epoch above those of the lost cluster.
    pub epoch: Epoch,
    /// When the newest known backup was taken, or the time given to [`Restore::abandon_until`].
    pub served_at: WallTime,
    /// Streams that end before `version`.
    pub cut: BTreeMap<StreamId, CutStream>,
}

/// A stream that is restored to an earlier version than the others.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct CutStream {
    /// Its name.
    pub name: String,
    /// Its last restored version.
    pub through: Version,
}

/// A trim of the restored log.
#[derive(Clone, Copy, Debug)]
#[non_exhaustive]
pub struct Trim {
    /// Inclusive.
    pub through: Version,
    /// The first offset that is left.
    pub first_offset: Offset,
    /// The version of the last trimmed block, or an upper bound if no backup has that block.
    pub last_trimmed: Version,
}

/// Yields the versions of a restored log.
pub struct Restore {
    /// What is restored.
    pub point: RestorePoint,
    /// Final once [`Restore::next`] has returned `None`.
    pub trims: BTreeMap<StreamId, Trim>,
    /// Records returned so far, without those of system streams.
    pub records: u64,
    /// Bytes of the blocks returned so far.
    pub bytes: u64,
    chain: Chain,
    replay: Replay,
    next_offsets: BTreeMap<StreamId, Offset>,
    catalog: Catalog,
    commit_time: WallTime,
    /// The fork's version and the chain's next stream id, until the fork is returned.
    fork: Option<(Version, StreamId)>,
    shifted_at: Option<WallTime>,
}

impl Restore {
    /// Reads the manifests, and plans a restore to `version` or to the last backup. With `accept_loss`, a
    /// stream with a gap before `version` ends where its gap starts.
    ///
    /// # Errors
    /// See [`ErrorKind`].
    pub async fn open(store: &Store, version: Option<Version>, accept_loss: bool) -> Result<Self> {
        let mut chain = Chain::open(store).await?;
        let (previous, target, newest) = find(&mut chain, version).await?;
        let version = version.unwrap_or(Version(target.version));
        let is_between = version.0 < target.version;
        let cut = if is_between { cut_streams(&target, version) } else { BTreeMap::new() };
        if is_between && target.is_base() {
            let what = format!(
                "cannot restore {version}: the backups before v{} are pruned",
                target.version
            );
            return Err(ErrorKind::Version.with(what));
        }
        if !cut.is_empty() && !accept_loss {
            return Err(gap_error(&target, version));
        }
        let mut trims = trims_of(if is_between { &previous } else { &target });
        for stream in crate::manifest::EXPIRING {
            let lost = target.gaps.iter().filter(|gap| gap.stream == stream.0);
            if let Some(gap) = lost.rev().find(|gap| is_between && gap.after < version.0) {
                // Lookups then report an unknown outcome instead of "not committed", and the verifier a trim.
                trims.insert(stream, Trim::new(gap.through.min(version.0), gap.end_offset));
            }
        }
        let (epoch, served_at) = (Epoch(newest.epoch + EPOCH_MARGIN), WallTime(newest.time_us));
        Ok(Self {
            point: RestorePoint { version, backup: target.number, epoch, served_at, cut },
            trims,
            records: 0,
            bytes: 0,
            chain: chain.restart(),
            replay: Replay::new(store, version),
            next_offsets: BTreeMap::new(),
            catalog: Catalog::default(),
            commit_time: WallTime(0),
            fork: Some((
                Version(newest.version + Fork::VERSION_MARGIN),
                StreamId(newest.next_stream),
            )),
            shifted_at: None,
        })
    }

    /// Puts the fork above the versions that the lost cluster may have reached by `now`, so that readers of
    /// those are refused too. Call it before [`Restore::next`].
    pub fn abandon_until(&mut self, now: WallTime) {
        let served_at = &mut self.point.served_at;
        if let Some((version, _)) = &mut self.fork {
            *version = version.plus(Fork::versions_between(*served_at, now));
            *served_at = now.max(*served_at);
        }
    }

    /// Makes Kafka offsets continue above all that the lost cluster may have used by `now`.
    pub fn shift_kafka_offsets(&mut self, now: WallTime) {
        self.shifted_at = Some(now.max(self.point.served_at));
    }

    /// The next versions, verified. The last ones mark the fork, above every version of the chain.
    ///
    /// # Errors
    /// Names an object that is missing or damaged.
    pub async fn next(&mut self) -> Result<Option<Vec<Batch>>> {
        while self.fork.is_some() {
            if let Some(mut batches) =
                self.chain.conflict_if_pruned(self.replay.next().await).await?
            {
                batches.retain(|batch| batch.version <= self.point.version);
                batches.iter_mut().try_for_each(|batch| self.select(batch))?;
                batches.retain(|batch| !batch.blocks.is_empty());
                return Ok(Some(batches));
            }
            if self.replay.manifest.number == self.point.backup {
                return Ok(self
                    .fork
                    .take()
                    .map(|(version, stream)| self.mark_fork(version, stream)));
            }
            let missing = || Error::missing(&Manifest::name(self.point.backup));
            self.replay.begin(self.chain.next().await?.ok_or_else(missing)?);
            for gap in &self.replay.manifest.gaps {
                if let Some(trim) = self.trims.get_mut(&StreamId(gap.stream))
                    && trim.first_offset.0 == gap.end_offset
                {
                    trim.last_trimmed = trim.last_trimmed.min(Version(gap.through));
                }
            }
        }
        Ok(None)
    }

    /// Drops the blocks that are trimmed or cut off.
    fn select(&mut self, batch: &mut Batch) -> Result<()> {
        let version = batch.version;
        self.commit_time = self.commit_time.max(batch.commit_time);
        batch.blocks.retain(|(entry, _)| match self.trims.get_mut(&entry.stream) {
            Some(trim) if version <= trim.through => {
                if entry.base_offset.plus(u64::from(entry.record_count)) == trim.first_offset {
                    trim.last_trimmed = version;
                }
                false
            }
            _ => self.point.cut.get(&entry.stream).is_none_or(|cut| version <= cut.through),
        });
        let damaged = |what: String| Error::damaged(&Manifest::name(self.point.backup), what);
        for (entry, body) in &batch.blocks {
            let (stream, count) = (entry.stream, u64::from(entry.record_count));
            let next = self.next_offset(stream);
            if entry.base_offset != next {
                return Err(damaged(format!("{stream} lacks {next}, which is not trimmed")));
            }
            self.next_offsets.insert(stream, next.plus(count));
            self.records += if stream.is_system() { 0 } else { count };
            self.bytes += body.len() as u64;
            if stream == StreamId::CATALOG && !self.catalog.apply_block(body) {
                return Err(damaged(format!("the catalog is invalid at {version}")));
            }
        }
        Ok(())
    }

    fn next_offset(&self, stream: StreamId) -> Offset {
        let first = || self.trims.get(&stream).map_or(Offset::ZERO, |trim| trim.first_offset);
        self.next_offsets.get(&stream).copied().unwrap_or_else(first)
    }

    fn mark_fork(&mut self, version: Version, stream: StreamId) -> Vec<Batch> {
        let (fork, end) = (Fork::new(self.point.version, version), |id| self.next_offset(id));
        let fork = fork.with_offsets(&self.catalog, end, self.shifted_at);
        let first = self.next_offset(StreamId::CATALOG);
        let blocks =
            fork.blocks(std::mem::take(&mut self.catalog), stream, first, self.commit_time);
        Batch::all_of(&blocks)
    }
}

impl Trim {
    const fn new(through: u64, first_offset: u64) -> Self {
        let last_trimmed = Version(if first_offset == 0 { 0 } else { through });
        Self { through: Version(through), first_offset: Offset(first_offset), last_trimmed }
    }
}

/// How many restores and salvages a cluster's history has.
pub(crate) fn restore_count(catalog: &Catalog) -> u64 {
    catalog.deleted().filter(|(name, _)| name.starts_with(Fork::NAME_PREFIX)).count() as u64
}

/// The backup before the one with `version`, that backup, and the newest readable one.
async fn find(
    chain: &mut Chain,
    version: Option<Version>,
) -> Result<(Manifest, Manifest, Manifest)> {
    let (mut previous, mut target) = (Manifest::default(), Manifest::default());
    while let Some(manifest) = chain.next().await? {
        previous = std::mem::replace(&mut target, manifest);
        if version.is_some_and(|version| version.0 <= target.version) {
            break;
        }
    }
    if let Some(version) = version.filter(|version| version.0 > target.version) {
        let what = format!("cannot restore {version}: the last backup is at v{}", target.version);
        return Err(ErrorKind::Version.with(what));
    }
    let mut newest = target.clone();
    // Later backups only tighten the margins, so damage in them is no obstacle.
    while let Ok(Some(manifest)) = chain.next().await {
        newest = manifest;
    }
    Ok((previous, target, newest))
}

fn trims_of(manifest: &Manifest) -> BTreeMap<StreamId, Trim> {
    let trimmed = manifest.streams.iter().filter(|(_, stream)| stream.trimmed_through > 0);
    trimmed
        .map(|(id, it)| (StreamId(*id), Trim::new(it.trimmed_through, it.first_offset)))
        .collect()
}

/// Streams with a gap before `version`, and those that must not be ahead of them.
fn cut_streams(manifest: &Manifest, version: Version) -> BTreeMap<StreamId, CutStream> {
    let names = manifest.streams.iter().map(|(id, stream)| (StreamId(*id), stream.name.as_str()));
    let mut first_gaps = BTreeMap::new();
    for gap in manifest.record_gaps() {
        first_gaps.entry(StreamId(gap.stream)).or_insert(Version(gap.after));
    }
    let gap_before =
        |stream, version| first_gaps.get(&stream).copied().filter(|after| *after < version);
    let cut = |(stream, through): (StreamId, _)| {
        (stream, CutStream { name: manifest.stream_name(stream.0).to_owned(), through })
    };
    early_ends(&names.collect(), version, gap_before).into_iter().map(cut).collect()
}

fn gap_error(manifest: &Manifest, version: Version) -> Error {
    let gaps = manifest.record_gaps().filter(|gap| gap.after < version.0);
    let names = BTreeSet::from_iter(gaps.map(|gap| manifest.stream_name(gap.stream)));
    let listed = list_names(names.into_iter());
    let earlier = match manifest.complete_through() {
        Version::ZERO => String::new(),
        earlier => format!("{earlier} or "),
    };
    ErrorKind::Gap.with(format!(
        "cannot restore {version}: records of {listed} were trimmed before backup {} copied them. \
        Restore {earlier}v{}, or add --accept-loss",
        manifest.number, manifest.version
    ))
}
