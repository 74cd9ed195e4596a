//! An archive as the source of a restore.
//!
//! With a new archive, only the pinned streams are downloaded. That archive lists the old one's objects, and
//! its archiver copies them while the restored node serves.

mod choose;
mod options;
mod prepare;

use std::collections::BTreeMap;
use std::rc::Rc;

use common::archive::{ArchivedBlock, Eviction};
use common::catalog::Fork;
use common::{Epoch, Offset, StreamId, Version, WallTime};

pub use self::choose::restorable_version;
use self::choose::{Chosen, choose};
pub use self::options::RestoreOptions;
use self::prepare::{prepare, ranges_of};
use crate::admin::{check_empty, create_successor, empty_location};
use crate::format::manifest::{History, Manifest, StreamRow, Trim};
use crate::plan::{EPOCH_MARGIN, ForkPoint, Selection};
use crate::read::Ranges;
use crate::snapshot::Snapshot;
use crate::{Error, ErrorKind, Hold, Reader, Result, Runtime};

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
    selection: Selection,
    downloaded: Ranges,
    /// The blocks after the end of each stream that ends early.
    abandoned: Ranges,
    /// Until its blocks are returned.
    fork: Option<ForkPoint>,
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
        let (plan, damage) = prepare(reader, &old, version, &options).await?;
        let now = runtime.wall().max(newest.time);
        // A restored cluster has versions above its fork before it archives any.
        let used = newest.version.max(newest.history.fork);
        let fork = used.plus(Fork::VERSION_MARGIN + Fork::versions_between(newest.time, now));
        let manifest = Manifest {
            history: History { fork, ..old.manifest.history },
            version,
            epoch: newest.epoch.plus(EPOCH_MARGIN),
            next_stream: newest.next_stream,
            origins: old.manifest.origins.clone(),
            ..Manifest::first(hold.archive, now)
        };
        let mut snapshot = Snapshot { manifest, index: old.index.clone(), ..Snapshot::default() };
        for (&stream, extent) in &plan.streams {
            let trim = extent.trim;
            let end = extent.end.expect("all ends were looked up");
            let is_pinned = old.stream(stream).is_pinned;
            snapshot.streams.insert(StreamRow {
                stream,
                is_pinned,
                end,
                trim,
                staged: trim,
                removed: trim,
                ..StreamRow::default()
            });
        }
        let is_downloaded = |stream| new_archive.is_none() || snapshot.stream(stream).is_pinned;
        let losses = || plan.losses.iter();
        Ok(Self {
            version,
            archived: newest.version,
            epoch: snapshot.manifest.epoch,
            served_at: now,
            lost: losses().map(|(stream, loss)| (*stream, loss.name.clone())).collect(),
            shortfall: Shortfall {
                fallback,
                damage,
                losses: losses().map(|(stream, loss)| (*stream, loss.detail.clone())).collect(),
            },
            reader: reader.clone(),
            runtime,
            downloaded: ranges_of(&plan, is_downloaded),
            abandoned: plan.early_ends().map(|(stream, end)| (stream, end, version)).collect(),
            selection: Selection::new(&plan, is_downloaded),
            snapshot,
            new_archive,
            position: Version::ZERO,
            fork: Some(ForkPoint {
                version: fork,
                next_stream: newest.next_stream,
                served_at: now,
                kafka_shifted_at: (!options.reuse_kafka_offsets).then_some(now),
            }),
        })
    }

    /// The next whole versions, verified, by version and then by stream. The last ones mark the fork.
    pub async fn next(&mut self) -> Result<Option<Vec<ArchivedBlock>>> {
        let Some(mut scanned) =
            self.reader.scan(&self.snapshot, &self.downloaded, &mut self.position).await?
        else {
            let blocks = self.fork.map(|fork| self.selection.finish(fork));
            let blocks = blocks.transpose().map_err(|what| ErrorKind::Missing.with(what))?;
            self.fork = None;
            return Ok(blocks);
        };
        scanned.damage.retain(|error| !self.shortfall.damage.contains(error));
        let mut blocks = Vec::from_iter(scanned.whole()?.into_iter().map(|(_, block)| block));
        blocks.sort_by_key(|block| (block.version, block.entry.stream));
        self.selection.select(blocks).map(Some).map_err(|what| ErrorKind::Missing.with(what))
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
        let rows = streams.iter().filter(|row| self.new_archive.is_some() && !row.is_pinned);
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
