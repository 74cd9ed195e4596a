//! Pulls the committed blocks of all streams into the next objects.
//!
//! As for a backup, each round notes the trims, *then* takes a read version, and pulls through that version.
//! Whatever allowed a trim is committed by then. A trim may overtake the archiver: the stream then continues
//! at the trim, and the archive is not *consistent* until it has reached that round's version.

use std::collections::{BTreeMap, BTreeSet};

use client::MergedPull;
use client::handle::SessionHandle;
use common::archive::ArchivedBlock;
use common::catalog::{Catalog, Kind};
use common::message::{Place, StreamState};
use common::{Code, Epoch, LogBug, StreamId, Version, WallTime};
use futures_util::future::try_join_all;

use super::{Settings, Writer};
use crate::format::manifest::{History, Manifest, Position, StreamRow, Trim};
use crate::format::object::ObjectBuilder;
use crate::snapshot::Snapshot;
use crate::{Error, Result};

/// The objects of a backlog that are kept in memory and uploaded at once.
const UPLOADS_MAX: usize = 4;

/// What was pulled since the last commit.
pub(super) struct Capture {
    pub(super) history: History,
    pulled: Pulled,
    changed: BTreeMap<StreamId, StreamRow>,
    /// All but the last are full.
    objects: Vec<ObjectBuilder>,
    /// The furthest trims above the archived version that any replica has reported.
    trims: BTreeMap<StreamId, Version>,
    /// The replica to describe. It changes with each pull that was refused for an unknown trim.
    replica: usize,
}

/// The fields of the next [`Manifest`] that pulling advances.
#[derive(Clone, Copy)]
struct Pulled {
    version: Version,
    time: WallTime,
    epoch: Epoch,
    next_stream: StreamId,
    consistent_from: Version,
}

/// Whether a round has reached its version.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Progress {
    Current,
    Behind,
}

/// What a round needs of the catalog.
struct Listing {
    streams: Vec<StreamId>,
    /// What a Kafka gateway needs to start and to commit.
    of_gateway: BTreeSet<StreamId>,
    next_stream: StreamId,
    fork: Version,
}

/// Whether a stream loses its records by age or size alone, so that nothing else depends on its trims.
pub(crate) fn is_expiring(stream: StreamId) -> bool {
    [StreamId::IDS, StreamId::AUDIT].contains(&stream)
}

impl Capture {
    /// Checks that the cluster's history continues the archive.
    pub(super) async fn resume(
        session: &SessionHandle,
        settings: &Settings,
        snapshot: &Snapshot,
    ) -> Result<Self> {
        let (archived, now) = (&snapshot.manifest, session.read_version().await?);
        let listing = Listing::read(session).await?;
        let history = History { log_id: session.log_id().await?.unwrap_or(0), fork: listing.fork };
        if archived.history.log_id != 0 && archived.history != history {
            let what = if archived.history.log_id == history.log_id {
                "a restore or salvage lies between the cluster and the archive, so it needs a new location"
            } else {
                "the first streams of the cluster and of the archive differ"
            };
            return Err(Error::diverged(what));
        }
        if now < archived.version {
            return Err(Error::diverged(format!(
                "the archive is at {}, the cluster at {now}",
                archived.version
            )));
        }
        // A cluster that has lost commits, as after the rollback of its disks, lacks the newest archived
        // block.
        let states = describe(session, settings, &listing.streams, now, 0).await?;
        let rows = states.iter().map(|state| (state, snapshot.stream(state.stream)));
        // A stream may end at a trim instead, which not every replica has.
        let rows = rows.filter(|(state, row)| {
            !is_expiring(row.stream)
                && state.first_offset.max(row.trim.first_offset) < row.end.offset
        });
        if let Some((_, StreamRow { stream, end, .. })) =
            rows.max_by_key(|(_, row)| row.end.version)
        {
            let (version, offset) = session.locate(stream, Place::Offset(end.offset)).await?;
            // A trim since the description moves the result to the trim's version.
            let is_trimmed =
                session.describe_replica(vec![stream], now, 0).await?[0].first_offset >= end.offset;
            if !is_trimmed && (version, offset) != (end.version, end.offset) {
                return Err(Error::diverged(format!(
                    "the cluster lacks {} of {stream}",
                    end.version
                )));
            }
        }
        let (changed, objects, trims) = Default::default();
        let Manifest { version, time, epoch, next_stream, consistent_from, .. } = *archived;
        let pulled = Pulled { version, time, epoch, next_stream, consistent_from };
        Ok(Self { history, pulled, changed, objects, trims, replica: 0 })
    }

    pub(super) fn full_object_count(&self, settings: &Settings) -> usize {
        let has_room = self.objects.last().is_some_and(|last| last.bytes() < settings.object_bytes);
        self.objects.len() - usize::from(has_room)
    }

    /// Runs one round, until `UPLOADS_MAX` objects are full.
    pub(super) async fn advance(
        &mut self,
        session: &SessionHandle,
        settings: &Settings,
        snapshot: &Snapshot,
        now: WallTime,
    ) -> Result<Progress> {
        if self.history.log_id == 0 {
            // Until a stream exists, any cluster could take this archive for its own.
            self.history.log_id = session.log_id().await?.unwrap_or(0);
        }
        if self.history.log_id == 0 {
            self.pulled.time = now;
            return Ok(Progress::Current);
        }
        if self.full_object_count(settings) > 0 {
            return Ok(Progress::Behind);
        }
        let round = self.begin_round(session, settings, snapshot).await?;
        while self.pulled.version < round.version {
            let (groups, from) = (self.groups(snapshot, &round), self.pulled.version);
            let mut pull =
                MergedPull::open(session, &groups, settings.streams_max, from, round.version)
                    .await?;
            loop {
                let batches = match pull.next().await {
                    Ok(Some(batches)) => batches,
                    Ok(None) => break,
                    Err(error) if error.code() == Code::Trimmed => {
                        self.replica += 1;
                        return Ok(Progress::Current);
                    }
                    Err(error) => return Err(error.into()),
                };
                batches.into_iter().try_for_each(|batch| self.push(settings, snapshot, batch))?;
                self.pulled.version = pull.position();
                if self.full_object_count(settings) >= UPLOADS_MAX
                    && self.pulled.version < round.version
                {
                    return Ok(Progress::Behind);
                }
            }
        }
        self.check_ends(snapshot, &round)?;
        self.pulled.time = now;
        Ok(Progress::Current)
    }

    /// Stores the objects, and returns the snapshot to commit.
    pub(super) async fn upload(
        &mut self,
        writer: &Writer,
        settings: &Settings,
    ) -> Result<Snapshot> {
        let mut next = Snapshot::clone(&writer.snapshot());
        if writer.reader.bugs().is_active_in_log(LogBug::ArchiveSkipsBlock) {
            self.remove(self.changed.keys().next_back().copied().unwrap_or_default());
        }
        let uploads =
            self.objects.iter().map(|object| writer.put_object(object, settings.object_bytes));
        try_join_all(uploads).await?.into_iter().flatten().for_each(|row| next.objects.insert(row));
        self.changed.values().for_each(|row| next.streams.insert(*row));
        let Pulled { version, time, epoch, next_stream, consistent_from } = self.pulled;
        // The first manifest has a time although nothing is archived.
        let time = if time == WallTime(0) { next.manifest.time } else { time };
        let history = self.history;
        next.manifest = Manifest {
            history,
            version,
            time,
            epoch,
            next_stream,
            consistent_from,
            ..next.manifest
        };
        Ok(next)
    }

    /// Forgets what was uploaded.
    pub(super) fn clear(&mut self) {
        (self.changed, self.objects) = Default::default();
    }

    async fn begin_round(
        &mut self,
        session: &SessionHandle,
        settings: &Settings,
        snapshot: &Snapshot,
    ) -> Result<Round> {
        let before = Listing::read(session).await?;
        let starts =
            describe(session, settings, &before.streams, self.pulled.version, self.replica).await?;
        let trimmed = starts
            .iter()
            .map(|state| state.trimmed_through)
            .chain(self.trims.values().copied())
            .fold(self.pulled.version, Version::max);
        let version = session.read_version().await?.max(trimmed);
        let listing = Listing::read(session).await?;
        if listing.fork != self.history.fork {
            return Err(Error::diverged("the cluster was restored or salvaged"));
        }
        let ends = describe(session, settings, &listing.streams, version, self.replica).await?;
        let epoch = session.with(|session, _| session.view().map(|view| view.epoch)).await?;
        self.pulled.epoch = self.pulled.epoch.max(epoch.unwrap_or_default());
        self.pulled.next_stream = listing.next_stream;
        starts.iter().try_for_each(|state| self.note_trim(snapshot, state, version))?;
        self.trims.retain(|_, through| *through > self.pulled.version);
        for state in starts.iter().filter(|state| state.trimmed_through > self.pulled.version) {
            let known = self.trims.entry(state.stream).or_default();
            *known = state.trimmed_through.max(*known);
        }
        for state in &ends {
            let row = self.row(snapshot, state.stream);
            let is_pinned = state.stream.is_system() || listing.of_gateway.contains(&state.stream);
            if is_pinned && !row.is_pinned {
                self.changed.insert(state.stream, StreamRow { is_pinned, ..row });
            }
        }
        Ok(Round { version, ends })
    }

    fn note_trim(
        &mut self,
        snapshot: &Snapshot,
        state: &StreamState,
        noted_at: Version,
    ) -> Result<()> {
        let StreamState { stream, trimmed_through: through, first_offset, .. } = *state;
        let mut row = self.row(snapshot, stream);
        if first_offset <= row.trim.first_offset {
            return Ok(());
        }
        row.trim = Trim { through, first_offset, noted_at };
        if first_offset > row.end.offset {
            if through <= self.pulled.version {
                return Err(offsets_differ(stream, first_offset.0, &row));
            }
            self.remove(stream);
            row.end = Position { bytes: row.end.bytes, ..row.trim.position() };
            row.removed = row.trim;
            if !is_expiring(stream) {
                self.pulled.consistent_from = noted_at;
            }
        }
        self.changed.insert(stream, row);
        Ok(())
    }

    /// The streams with blocks to pull, by the version after which to pull them.
    fn groups(&self, snapshot: &Snapshot, round: &Round) -> Vec<(Version, Vec<StreamId>)> {
        let mut groups = BTreeMap::<(Version, bool), Vec<StreamId>>::new();
        for StreamState { stream, next_offset, .. } in &round.ends {
            let row = self.row(snapshot, *stream);
            if row.end.offset < *next_offset {
                let trimmed =
                    self.trims.get(stream).map_or(row.trim.through, |of| row.trim.through.max(*of));
                // Each replica trims the ids by itself. Alone, they are pulled from a random one.
                let key = (trimmed.max(self.pulled.version), *stream == StreamId::IDS);
                groups.entry(key).or_default().push(*stream);
            }
        }
        groups.into_iter().map(|((after, _), streams)| (after, streams)).collect()
    }

    fn push(
        &mut self,
        settings: &Settings,
        snapshot: &Snapshot,
        batch: client::Batch,
    ) -> Result<()> {
        if self.full_object_count(settings) == self.objects.len() {
            self.objects.push(ObjectBuilder::default());
        }
        let object = self.objects.last_mut().expect("one has room");
        for block in batch.blocks {
            let (entry, body) = block.into_raw().expect("the pull is raw");
            let row =
                self.changed.entry(entry.stream).or_insert_with(|| snapshot.stream(entry.stream));
            if entry.base_offset != row.end.offset {
                return Err(offsets_differ(entry.stream, entry.base_offset.0, row));
            }
            let block = ArchivedBlock::new(batch.version, batch.commit_time, entry, body);
            row.end = row.end.after(&block);
            object.push(row.end, block);
        }
        self.pulled.time = batch.commit_time;
        Ok(())
    }

    fn remove(&mut self, stream: StreamId) {
        self.objects.iter_mut().for_each(|object| object.remove(stream));
    }

    /// Checks that no stream ends elsewhere than in the cluster (I21).
    fn check_ends(&self, snapshot: &Snapshot, round: &Round) -> Result<()> {
        for StreamState { stream, next_offset, last_version, .. } in &round.ends {
            let row = self.row(snapshot, *stream);
            if *next_offset < row.end.offset
                || (*next_offset > row.end.offset && *last_version <= round.version)
            {
                return Err(offsets_differ(*stream, next_offset.0, &row));
            }
        }
        Ok(())
    }

    fn row(&self, snapshot: &Snapshot, stream: StreamId) -> StreamRow {
        self.changed.get(&stream).copied().unwrap_or_else(|| snapshot.stream(stream))
    }
}

/// The version that a round pulls through.
struct Round {
    version: Version,
    /// All streams, at that version or later.
    ends: Vec<StreamState>,
}

impl Listing {
    async fn read(session: &SessionHandle) -> Result<Self> {
        let list = |catalog: &Catalog| {
            let streams = catalog.all_streams().into_keys().collect();
            let fork = catalog.forks().map(|fork| fork.version).max().unwrap_or_default();
            let own = catalog.iter().filter(|(name, id)| {
                name.starts_with("__kafka/") && catalog.kind(*id) == Some(Kind::Internal)
            });
            let of_gateway =
                own.flat_map(|(_, id)| [Some(id), catalog.snapshot_stream(id)]).flatten().collect();
            Self { streams, of_gateway, next_stream: catalog.next_id(), fork }
        };
        Ok(session.catalog(list).await?)
    }
}

/// Includes at least every commit through `version`.
async fn describe(
    session: &SessionHandle,
    settings: &Settings,
    streams: &[StreamId],
    version: Version,
    replica: usize,
) -> Result<Vec<StreamState>> {
    let mut states = Vec::with_capacity(streams.len());
    for some in streams.chunks(settings.streams_max) {
        states.extend(session.describe_replica(some.to_vec(), version, replica).await?);
    }
    Ok(states)
}

fn offsets_differ(stream: StreamId, found: u64, row: &StreamRow) -> Error {
    Error::diverged(format!(
        "{stream} is at o{found} in the cluster, and at {} in the archive",
        row.end.offset
    ))
}
