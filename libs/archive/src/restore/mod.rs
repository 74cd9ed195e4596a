//! Chooses the blocks, trims and evictions of a log that is restored from an archive.
//!
//! With a new archive, only the pinned streams are downloaded. That archive lists the old one's objects, and
//! its archiver copies them while the restored node serves.

mod catalog;
mod choose;
mod early_ends;
mod plan;

use std::collections::BTreeMap;
use std::rc::Rc;

use common::archive::{ArchivedBlock, Eviction};
use common::catalog::Fork;
use common::{Epoch, Offset, StreamId, Version, WallTime};

use self::catalog::RestoredCatalog;
pub(crate) use self::choose::newest_readable;
pub use self::choose::restorable_version;
use self::choose::{Chosen, choose};
pub use self::early_ends::{early_ends, list_names};
use self::plan::{Plan, is_renumbered, ranges_of};
use crate::admin::{check_empty, create_successor, empty_location};
use crate::format::manifest::{History, Manifest, StreamRow, Trim};
use crate::read::Ranges;
use crate::snapshot::Snapshot;
use crate::{Bucket, Error, ErrorKind, Hold, Reader, Result, Runtime};

/// Epochs that the lost cluster may have used after its last manifest.
pub const EPOCH_MARGIN: u64 = 1000;

/// What to restore.
#[derive(Clone, Default)]
#[non_exhaustive]
pub struct RestoreOptions {
    /// The last version; by default the newest that can be restored.
    pub version: Option<Version>,
    /// Whether a stream may lack records that were trimmed after that version. Without a new archive, it
    /// may also lack those of lost objects.
    pub accept_loss: bool,
    /// Whether Kafka offsets continue without a gap.
    pub reuse_kafka_offsets: bool,
    /// The empty location of the restored cluster's archive. Without it, all records are downloaded.
    pub new_archive: Option<Rc<dyn Bucket>>,
}

/// A trim of the restored log.
#[derive(Clone, Copy, Debug)]
#[non_exhaustive]
pub struct RestoredTrim {
    /// The stream.
    pub stream: StreamId,
    /// Inclusive.
    pub through: Version,
    /// The first offset that is left.
    pub first_offset: Offset,
    /// An upper bound of the last trimmed block's version.
    pub last_trimmed: Version,
}

/// Yields the blocks of a restored log.
pub struct Restore {
    /// The last version that is restored.
    pub version: Version,
    /// The archive's last version. If it is above the default `version`, it can only be restored with loss.
    pub archived: Version,
    /// An epoch above those of the lost cluster.
    pub epoch: Epoch,
    /// The time until which the lost cluster may have served.
    pub served_at: WallTime,
    /// The names of the streams that lack records.
    pub lost: BTreeMap<StreamId, String>,
    shortfall: Shortfall,
    reader: Reader,
    runtime: Rc<dyn Runtime>,
    /// The archive as of `version`, with the id and the history of the new one.
    snapshot: Snapshot,
    new_archive: Option<Reader>,
    /// The blocks through this version were returned.
    position: Version,
    next_offsets: BTreeMap<StreamId, Offset>,
    downloaded: Ranges,
    /// The blocks after the end of each stream that ends early.
    abandoned: Ranges,
    fork: Option<Vec<ArchivedBlock>>,
}

/// How a restore falls short of the archive.
#[derive(Debug, Default)]
pub struct Shortfall {
    /// Why the newest manifest was not used.
    pub fallback: Option<Error>,
    /// The lost objects and blocks that were skipped.
    pub damage: Vec<Error>,
    /// What each stream of [`Restore::lost`] lacks.
    pub losses: BTreeMap<StreamId, String>,
}

impl Shortfall {
    /// That of a restore.
    #[must_use]
    pub const fn of(restore: &Restore) -> &Self {
        &restore.shortfall
    }
}

impl Restore {
    /// Plans a restore of the archive that is held.
    pub async fn open(
        hold: &Hold,
        runtime: Rc<dyn Runtime>,
        options: RestoreOptions,
    ) -> Result<Self> {
        let reader = &hold.reader;
        let new_archive = options.new_archive.clone().map(|bucket| Reader::new(bucket, 0));
        if let Some(new) = &new_archive {
            check_empty(new).await?;
        }
        let Chosen { snapshot: old, version, newest, fallback } = choose(reader, &options).await?;
        let (plan, catalog, damage) = plan(reader, &old, version, &options).await?;
        let now = runtime.wall().max(newest.time);
        // A restored cluster has versions above its fork before it archives any.
        let used = newest.version.max(newest.history.fork);
        let fork = used.plus(Fork::VERSION_MARGIN + Fork::versions_between(newest.time, now));
        let manifest = Manifest {
            history: History { fork, ..old.manifest.history },
            version,
            epoch: newest.epoch.plus(EPOCH_MARGIN),
            next_stream: newest.next_stream,
            origins: old.manifest.origins,
            ..Manifest::first(hold.archive, now)
        };
        let mut snapshot = Snapshot { manifest, index: old.index, ..Snapshot::default() };
        for row in plan.rows.into_values() {
            snapshot.streams.insert(StreamRow { staged: row.trim, removed: row.trim, ..row });
        }
        let end = |stream| snapshot.stream(stream).end.offset;
        let shifted_at = (!options.reuse_kafka_offsets).then_some(now);
        let fork = Fork::new(version, fork).with_offsets(&catalog.catalog, end, shifted_at);
        let fork = fork.blocks(
            catalog.catalog.clone(),
            newest.next_stream,
            end(StreamId::CATALOG),
            catalog.commit_time,
        );
        let downloaded =
            snapshot.streams.iter().filter(|row| row.is_pinned || new_archive.is_none());
        let names = catalog.catalog.all_streams();
        Ok(Self {
            version,
            archived: newest.version,
            epoch: snapshot.manifest.epoch,
            served_at: now,
            lost: plan.losses.keys().map(|stream| (*stream, names[stream].to_owned())).collect(),
            shortfall: Shortfall { fallback, damage, losses: plan.losses },
            reader: reader.clone(),
            runtime,
            downloaded: ranges_of(downloaded.clone()),
            next_offsets: downloaded.map(|row| (row.stream, row.trim.first_offset)).collect(),
            abandoned: plan
                .early_ends
                .into_iter()
                .map(|(stream, end)| (stream, end, version))
                .collect(),
            snapshot,
            new_archive,
            position: Version::ZERO,
            fork: Some(catalog.blocks_after(fork)),
        })
    }

    /// The next whole versions, verified, by version and then by stream. The last ones mark the fork.
    pub async fn next(&mut self) -> Result<Option<Vec<ArchivedBlock>>> {
        let Some(mut scanned) =
            self.reader.scan(&self.snapshot, &self.downloaded, &mut self.position).await?
        else {
            let mut ends = self.next_offsets.iter();
            return match ends
                .find(|(stream, end)| **end != self.snapshot.stream(**stream).end.offset)
            {
                Some((stream, end)) => Err(Error::missing(format!("{end} of {stream}"))),
                None => Ok(self.fork.take()),
            };
        };
        scanned.damage.retain(|error| !self.shortfall.damage.contains(error));
        let mut blocks = Vec::from_iter(scanned.whole()?.into_iter().map(|(_, block)| block));
        blocks.sort_by_key(|block| (block.version, block.entry.stream));
        for block in &mut blocks {
            let stream = block.entry.stream;
            let expected = self.next_offsets[&stream];
            if is_renumbered(stream) && !self.shortfall.damage.is_empty() {
                block.entry.base_offset = expected;
            }
            if block.entry.base_offset != expected {
                return Err(Error::missing(format!(
                    "the block of {stream} before {}",
                    block.version
                )));
            }
            self.next_offsets.insert(stream, block.end_offset());
        }
        Ok(Some(blocks))
    }

    /// The trims of the restored log.
    pub fn trims(&self) -> impl Iterator<Item = RestoredTrim> {
        let trimmed =
            self.snapshot.streams.iter().filter(|row| row.trim.first_offset > Offset::ZERO);
        trimmed.map(
            |&StreamRow { stream, trim: Trim { through, first_offset, .. }, end, .. }| {
                RestoredTrim {
                    stream,
                    through,
                    first_offset,
                    last_trimmed: through.min(end.version),
                }
            },
        )
    }

    /// The number of records, without those of system streams.
    #[must_use]
    pub fn records(&self) -> u64 {
        let rows = self.snapshot.streams.iter().filter(|row| !row.stream.is_system());
        rows.map(|row| row.end.offset.since(row.trim.first_offset)).sum()
    }

    /// Creates the new archive, if there is to be one. Call it last: its location cannot be used again.
    pub async fn create_archive(&self) -> Result<()> {
        let Some(new) = &self.new_archive else { return Ok(()) };
        let writer = empty_location(new, &self.runtime).await?;
        create_successor(&self.reader, writer, &self.snapshot, &self.abandoned).await
    }

    /// The evictions of the restored log.
    #[must_use]
    pub fn evictions(&self) -> Vec<Eviction> {
        let Snapshot { streams, index, .. } = &self.snapshot;
        let commit_time = index.summary().scope.times.last_commit;
        let rows = streams.iter().filter(|row| !self.next_offsets.contains_key(&row.stream));
        let rows = rows.filter(|row| row.trim.first_offset < row.end.offset);
        let evict = |row: &StreamRow| {
            let mut eviction = Eviction::empty(row.stream, Offset::ZERO);
            (eviction.archive, eviction.commit_time) =
                (self.snapshot.manifest.archive, commit_time);
            (eviction.last, eviction.end_offset, eviction.bytes) =
                (row.end.version, row.end.offset, row.end.bytes);
            eviction
        };
        rows.map(evict).collect()
    }
}

/// Also returns the catalog at `version`, and the damage that the plan skips.
async fn plan(
    reader: &Reader,
    old: &Snapshot,
    version: Version,
    options: &RestoreOptions,
) -> Result<(Plan, RestoredCatalog, Vec<Error>)> {
    if version < old.manifest.history.fork {
        let latest = RestoredCatalog::read(reader, old, old.manifest.version).await?;
        if latest.catalog.check_position(version).is_err() {
            return Err(
                ErrorKind::Version.with(format!("an earlier restore has abandoned {version}"))
            );
        }
    }
    let skips_damage = options.accept_loss && options.new_archive.is_none();
    let mut catalog = RestoredCatalog::read(reader, old, version).await?;
    catalog.damage.clone().filter(|_| !skips_damage).map_or(Ok(()), Err)?;
    let mut plan = Plan::new(old, &catalog.catalog, version);
    if !plan.losses.is_empty() && !options.accept_loss {
        return Err(plan.gap_error(old, &catalog.catalog));
    }
    plan.rows.retain(|stream, _| catalog.knows(*stream) || catalog.damage.is_some());
    plan.find_ends(reader, old, skips_damage).await?;
    let damage = if skips_damage { plan.skip_damage(reader, old).await? } else { Vec::new() };
    plan.rows.retain(|stream, row| {
        catalog.knows(*stream)
            || row.trim.first_offset < row.end.offset
            || plan.losses.contains_key(stream)
    });
    for stream in Vec::from_iter(plan.rows.keys().copied().filter(|stream| !catalog.knows(*stream)))
    {
        catalog.define(stream);
        plan.lose(stream, "has lost its name".to_owned());
    }
    Ok((plan, catalog, damage))
}
