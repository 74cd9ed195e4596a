//! Chooses the blocks, trims and evictions of a log that is restored from an archive.
//!
//! With a new archive, only the pinned streams are downloaded. That archive lists the old one's objects, and
//! its archiver copies them while the restored node serves.
//!
//! A trim applies if what allowed it is restored too. If the archive has removed the blocks of a later trim,
//! the version cannot be restored without loss.

use std::collections::BTreeMap;
use std::rc::Rc;

use common::archive::{ArchivedBlock, Eviction, Read, Response};
use common::catalog::{Catalog, Fork};
use common::{Epoch, Offset, StreamId, Version, WallTime};

use crate::format::manifest::{Manifest, ObjectRow, Position, StreamRow, Trim};
use crate::snapshot::Snapshot;
use crate::write::{Writer, is_expiring, rewrite};
use crate::{Bucket, Error, ErrorKind, Hold, Reader, Result, Runtime, Settings};

/// Epochs that the lost cluster may have used after its last manifest.
const EPOCH_MARGIN: u64 = 1000;
const READ_BYTES: u64 = 64 << 20;
const NAMED_STREAMS_MAX: usize = 5;

/// What to restore.
#[derive(Clone, Default)]
#[non_exhaustive]
pub struct RestoreOptions {
    /// The last version; by default the newest that can be restored.
    pub version: Option<Version>,
    /// Whether a stream may lack records that were trimmed after that version.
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
    /// The names of the streams that lack records which were trimmed after `version`.
    pub lost: BTreeMap<StreamId, String>,
    reader: Reader,
    runtime: Rc<dyn Runtime>,
    /// The archive as of `version`, with the id and the history of the new one.
    snapshot: Snapshot,
    new_archive: Option<Reader>,
    /// The blocks through this version were returned.
    position: Version,
    next_offsets: BTreeMap<StreamId, Offset>,
    fork: Option<[ArchivedBlock; 2]>,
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
        if let Some(new) = &new_archive
            && new.refresh_snapshot().await?.manifest.number > 0
        {
            let what = format!(
                "{} has an archive; a restored cluster needs its own",
                new.bucket().location()
            );
            return Err(ErrorKind::Location.with(what));
        }
        let newest = reader.refresh_snapshot().await?;
        let (old, version) = choose(reader, &newest, options.version).await?;
        let (catalog, commit_time) = read_catalog(reader, &old, version).await?;
        let (mut snapshot, lost) = cut(reader, &old, &catalog, version).await?;
        if !lost.is_empty() && !options.accept_loss {
            return Err(gap_error(&old, &lost, version));
        }
        let (now, newest) = (runtime.wall().max(newest.manifest.time), &newest.manifest);
        // A restored cluster has versions above its fork before it archives any.
        let used = newest.version.max(newest.history.fork);
        let fork = used.plus(Fork::VERSION_MARGIN + Fork::versions_between(newest.time, now));
        let (end, shifted_at) =
            (|id| snapshot.stream(id).end.offset, (!options.reuse_kafka_offsets).then_some(now));
        let blocks = Fork::new(version, fork).with_offsets(&catalog, end, shifted_at);
        let blocks =
            blocks.blocks(catalog, newest.next_stream, end(StreamId::CATALOG), commit_time);
        let manifest = &mut snapshot.manifest;
        (manifest.archive, manifest.history.fork) = (hold.archive, fork);
        (manifest.epoch, manifest.time) = (newest.epoch.plus(EPOCH_MARGIN), now);
        (manifest.next_stream, manifest.purged_at) = (newest.next_stream, now);
        let downloaded =
            snapshot.streams.iter().filter(|row| row.is_pinned || new_archive.is_none());
        Ok(Self {
            version,
            archived: newest.version,
            epoch: snapshot.manifest.epoch,
            served_at: now,
            lost,
            reader: reader.clone(),
            runtime,
            next_offsets: downloaded.map(|row| (row.stream, row.trim.first_offset)).collect(),
            snapshot,
            new_archive,
            position: Version::ZERO,
            fork: Some(blocks),
        })
    }

    /// The next whole versions, verified, by version and then by stream. The last ones mark the fork.
    pub async fn next(&mut self) -> Result<Option<Vec<ArchivedBlock>>> {
        let rows = self.next_offsets.keys().map(|stream| self.snapshot.stream(*stream));
        if self.position >= self.version {
            if let Some(row) =
                rows.into_iter().find(|row| self.next_offsets[&row.stream] != row.end.offset)
            {
                return Err(Error::missing(format!(
                    "{} of {}",
                    self.next_offsets[&row.stream], row.stream
                )));
            }
            return Ok(self.fork.take().map(Vec::from));
        }
        let starts = rows.map(|row| (row.stream, row.trim.through.max(self.position))).collect();
        let (through, blocks) = read(&self.reader, &self.snapshot, starts, self.version).await?;
        for block in &blocks {
            let expected = self.next_offsets.insert(block.entry.stream, block.end_offset());
            if expected != Some(block.entry.base_offset) {
                return Err(Error::missing(format!(
                    "the block of {} before {}",
                    block.entry.stream, block.version
                )));
            }
        }
        self.position = through;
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
        let mut writer = Writer::new(new, &self.runtime, Rc::default()).await?;
        let mut next = Snapshot { objects: <_>::default(), ..self.snapshot.clone() };
        next.manifest.origins.push(self.reader.bucket().location());
        for row in self.snapshot.objects.iter() {
            // The restored cluster will give other records the offsets after `version`.
            let row = if row.through > self.version {
                rewrite(
                    &self.reader,
                    &writer,
                    &self.snapshot,
                    &[*row],
                    Settings::default().object_bytes,
                )
                .await?
            } else {
                let origin =
                    if row.origin == 0 { next.manifest.origins.len() as u32 } else { row.origin };
                Some(ObjectRow { origin, ..*row })
            };
            row.into_iter().for_each(|row| next.objects.insert(row));
        }
        writer.commit(next, Vec::new()).await
    }

    /// The evictions of the restored log.
    #[must_use]
    pub fn evictions(&self) -> Vec<Eviction> {
        let Snapshot { streams, objects, .. } = &self.snapshot;
        let commit_time = objects.iter().map(|row| row.times.last_commit).max().unwrap_or_default();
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

/// The version to restore, and the snapshot to restore it from: the newest consistent one, if that has it.
async fn choose(
    reader: &Reader,
    newest: &Snapshot,
    wanted: Option<Version>,
) -> Result<(Snapshot, Version)> {
    let location = reader.bucket().location();
    if newest.manifest.number == 0 {
        return Err(ErrorKind::NotFound.with(format!("{location} has no archive")));
    }
    let manifest = reader.consistent_manifest(newest).await?;
    let (version, end) = (wanted.unwrap_or(manifest.version), newest.manifest.version);
    if version > end {
        return Err(
            ErrorKind::Version.with(format!("cannot restore {version}: the archive ends at {end}"))
        );
    }
    if wanted.is_none() && version == Version::ZERO {
        let what =
            format!("the archiver of {location} has never caught up; the archive ends at {end}");
        return Err(ErrorKind::NotFound.with(what));
    }
    if read_catalog(reader, newest, end).await?.0.check_position(version).is_err() {
        return Err(ErrorKind::Version.with(format!("an earlier restore has abandoned {version}")));
    }
    let old = if version > manifest.version {
        newest.clone()
    } else {
        reader.load(manifest, newest).await?
    };
    Ok((old, version))
}

/// The catalog at `version`, and the commit time of its last record.
async fn read_catalog(
    reader: &Reader,
    snapshot: &Snapshot,
    version: Version,
) -> Result<(Catalog, WallTime)> {
    let (mut catalog, mut commit_time, mut position) =
        (Catalog::default(), WallTime(0), Version::ZERO);
    while position < version {
        let blocks;
        (position, blocks) =
            read(reader, snapshot, vec![(StreamId::CATALOG, position)], version).await?;
        for block in blocks {
            if !catalog.apply_block(&block.body) {
                return Err(Error::damaged(
                    "the catalog",
                    format!("it is invalid at {}", block.version),
                ));
            }
            commit_time = block.commit_time;
        }
    }
    if commit_time == WallTime(0) {
        return Err(ErrorKind::Version
            .with(format!("cannot restore {version}: it precedes the first stream")));
    }
    Ok((catalog, commit_time))
}

async fn read(
    reader: &Reader,
    snapshot: &Snapshot,
    starts: Vec<(StreamId, Version)>,
    through: Version,
) -> Result<(Version, Vec<ArchivedBlock>)> {
    match reader.read(snapshot, &Read::new(starts, through, READ_BYTES)).await? {
        Response::Blocks(through, blocks) => Ok((through, blocks)),
        other => {
            unreachable!("I21: no stream is read before its removed blocks, but got {other:?}")
        }
    }
}

/// The archive as of `version`, and the streams that lack records.
async fn cut(
    reader: &Reader,
    old: &Snapshot,
    catalog: &Catalog,
    version: Version,
) -> Result<(Snapshot, BTreeMap<StreamId, String>)> {
    let manifest = Manifest {
        version,
        consistent_from: Version::ZERO,
        purge_after: Version::MAX,
        ..old.manifest.clone()
    };
    let (mut snapshot, mut lost) = (Snapshot { manifest, ..Snapshot::default() }, BTreeMap::new());
    old.objects_in(Version::ZERO, version).for_each(|row| snapshot.objects.insert(*row));
    for row in old
        .streams
        .iter()
        .filter(|row| catalog.contains(row.stream) || catalog.is_deleted(row.stream))
    {
        let stream = row.stream;
        let is_usable =
            |trim: &Trim| trim.noted_at <= version && trim.first_offset >= row.removed.first_offset;
        let trim =
            [row.trim, row.staged, row.removed].into_iter().find(is_usable).unwrap_or_else(|| {
                if !is_expiring(stream) && !catalog.is_deleted(stream) {
                    lost.insert(
                        stream,
                        catalog.name(stream).unwrap_or("(cursors and policies)").to_owned(),
                    );
                }
                Trim { through: row.removed.through.min(version), noted_at: version, ..row.removed }
            });
        let end = if row.end.version <= version {
            row.end
        } else if row.removed.through >= version {
            Position { bytes: row.end.bytes, ..trim.position() }
        } else {
            reader.last_through(old, stream, (trim.through, trim.first_offset), version).await?
        };
        let row = StreamRow {
            stream,
            is_pinned: row.is_pinned,
            end,
            trim,
            staged: trim,
            removed: trim,
            ..<_>::default()
        };
        snapshot.streams.insert(row);
    }
    Ok((snapshot, lost))
}

fn gap_error(old: &Snapshot, lost: &BTreeMap<StreamId, String>, version: Version) -> Error {
    let mut listed =
        Vec::from_iter(lost.values().map(String::as_str).take(NAMED_STREAMS_MAX)).join(", ");
    if lost.len() > NAMED_STREAMS_MAX {
        listed += &format!(" and {} more", lost.len() - NAMED_STREAMS_MAX);
    }
    let earliest =
        lost.keys().map(|stream| old.stream(*stream).removed.noted_at).fold(version, Version::max);
    let other = if earliest <= old.manifest.version {
        format!("{earliest} or a later")
    } else {
        "the default".to_owned()
    };
    ErrorKind::Gap.with(format!(
        "cannot restore {version}: records of {listed} were trimmed later, and the archive does not have \
        them. Restore {other} version, or add --accept-loss"
    ))
}
