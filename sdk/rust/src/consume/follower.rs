//! Reads several streams in commit order, each from a version of its own.
//!
//! A pull has one start, so a stream joins it when the others have reached that stream's start. With many
//! streams under a prefix, it reads in *rounds*: each pulls only the streams with records through its end.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use client::PullFrom;
use client::handle::Reader;
use common::LIFE_VERSIONS_MAX;
use futures_util::future::BoxFuture;

use super::changes::Changes;
use super::oldest::{self, Oldest};
use super::positions::Positions;
use super::version_budget::Charge;
use super::{Batch, OnDeletion, Start};
use crate::schema::TypedTables;
use crate::{
    Code, Database, Delivered, Error, Filter, Offset, Result, Stream, StreamId, Version, WallTime,
};

/// For each stream, the last version that is not read.
pub(super) type Starts = BTreeMap<StreamId, Version>;

#[derive(Debug)]
pub(super) struct Follower {
    db: Database,
    starts: Starts,
    /// See [`Positions::whole_after`].
    pub(super) whole_after: Version,
    filter: Filter,
    /// Earlier records of its first version are left out.
    first_offset: Offset,
    pub(super) typed: TypedTables,
    /// Everything through here has been returned.
    pub(super) through: Version,
    changes: Option<Changes>,
    on_deletion: OnDeletion,
    /// Its deleted streams, with the versions of their deletions.
    deletions: VecDeque<(Version, StreamId)>,
    deleted: BTreeSet<StreamId>,
    round: Option<Round>,
    /// The next offsets, so that a gap between two rounds is an error (I12).
    offsets: BTreeMap<StreamId, Offset>,
    /// With the version at which further streams join it.
    reader: Option<(Reader, Version)>,
    /// For the batches that it has returned last, until the next call.
    pub(super) charge: Option<Charge>,
}

#[derive(Debug)]
struct Round {
    streams: BTreeSet<StreamId>,
    end: Version,
}

impl Follower {
    pub(super) fn new(db: &Database, streams: &[&Stream], positions: &Positions) -> Self {
        let starts = positions.starts.clone();
        Self {
            db: db.clone(),
            whole_after: positions.whole_after().unwrap_or_default(),
            through: starts.values().copied().min().unwrap_or_default(),
            starts,
            filter: Filter::new(),
            first_offset: Offset::ZERO,
            typed: TypedTables::among(streams),
            changes: None,
            on_deletion: OnDeletion::Fail,
            deletions: VecDeque::new(),
            deleted: BTreeSet::new(),
            round: None,
            offsets: BTreeMap::new(),
            reader: None,
            charge: None,
        }
    }

    pub(super) fn with_filter(self, filter: Filter, first_offset: Offset) -> Self {
        Self { filter, first_offset, ..self }
    }

    /// Lets it read in rounds once it has many streams.
    pub(super) fn with_changes(self, changes: Option<Changes>) -> Self {
        Self { changes, ..self }
    }

    pub(super) fn with_deletions(self, on_deletion: OnDeletion) -> Self {
        Self { on_deletion, ..self }
    }

    /// Waits for records, or until the log is known through `want`. Dropping the future loses nothing.
    pub(super) fn next(&mut self, want: Option<Version>) -> BoxFuture<'_, Result<Vec<Batch>>> {
        Box::pin(async move {
            self.charge = None;
            if self.reader.is_none() {
                self.open(want.unwrap_or_default()).await?;
            }
            let Some((reader, end)) = &mut self.reader else { return Ok(Vec::new()) };
            let end = *end;
            let want = want.into_iter().chain((end < Version::MAX).then_some(end)).min();
            // A reader of tables has the catalog among its streams.
            let pulled = match self.starts.contains_key(&StreamId::CATALOG) {
                true => reader.next_in_same_history(want.unwrap_or_default()).await,
                false => reader.next(want.unwrap_or_default()).await,
            };
            // After an error, the next call starts again from `through`.
            let pulled = pulled.inspect_err(|_| self.reader = None)?;
            self.charge = Charge::of(&self.db, &pulled).inspect_err(|_| self.reader = None)?;
            let through = pulled.through.min(end);
            let (mut batches, mut offsets) = (Vec::new(), Vec::new());
            for batch in pulled.batches.iter().take_while(|batch| batch.version <= through) {
                let mut records = batch.records().inspect_err(|_| self.reader = None)?;
                self.typed.show_keys(&mut records);
                if self.filters_here() || self.first_offset > Offset::ZERO {
                    records.retain(|of| self.selects(of, batch.commit_time));
                }
                if self.changes.is_some() {
                    offsets.extend(
                        batch.blocks.iter().map(|block| (block.stream, block.end_offset())),
                    );
                }
                if !records.is_empty() {
                    batches.push(Batch {
                        records,
                        may_be_partial: batch.version <= self.whole_after,
                        ..Batch::new(batch.version, batch.commit_time)
                    });
                }
            }
            self.offsets.extend(offsets);
            self.through = through;
            self.reader.take_if(|_| through == end);
            Ok(batches)
        })
    }

    /// For a record whose key is as the caller sees it.
    pub(super) fn selects(&self, delivered: &Delivered, commit_time: WallTime) -> bool {
        delivered.stream == StreamId::CATALOG
            || (delivered.offset >= self.first_offset
                && self.filter.matches_at(&delivered.record, commit_time))
    }

    pub(super) fn reads(&self, stream: StreamId) -> bool {
        self.starts.contains_key(&stream)
    }

    /// Stops pulling a stream some time after its deletion, because nodes up to 0.3.0 can still commit a
    /// write to it.
    pub(super) fn note_deletion(&mut self, stream: StreamId, version: Version) {
        self.deletions.push_back((version, stream));
        self.deleted.insert(stream);
    }

    /// Fails if such a write is in the batch. The consumer may have forgotten the stream.
    pub(super) fn check_not_deleted(&self, batch: &Batch) -> Result<()> {
        let mut streams = batch.records.iter().map(|record| record.stream);
        let Some(stream) = streams.find(|id| self.deleted.contains(id)) else { return Ok(()) };
        let detail =
            format!("stream {stream} was written at {}, after its deletion", batch.version);
        Err(Error::new(Code::UnknownStream, detail))
    }

    /// Returns the versions after `through` again, now with these streams. It is within the last pull.
    pub(super) fn rewind_with(&mut self, streams: &[StreamId], through: Version) {
        assert!(through <= self.through, "a rewind from {} to {through}", self.through);
        self.starts.extend(streams.iter().map(|stream| (*stream, through)));
        match &mut self.round {
            Some(round) => {
                round.streams.extend(streams);
                for stream in &round.streams {
                    self.offsets.remove(stream);
                }
            }
            None => self.offsets.clear(),
        }
        (self.through, self.reader) = (through, None);
    }

    /// Only advances `through` if no stream has to be pulled.
    async fn open(&mut self, want: Version) -> Result<()> {
        self.forget_deleted();
        let Self { db, starts, through, changes, round, .. } = self;
        round.take_if(|round| round.end <= *through);
        let is_sparse = starts.len() as u64 >= db.0.knobs.sparse_streams_min;
        if let Some(finder) = changes.as_mut().filter(|_| is_sparse && round.is_none()) {
            match finder.next(db, starts, (*through, want)).await? {
                Some((end, streams)) => *round = Some(Round { streams, end }),
                None => *changes = None,
            }
        }
        let (streams, end) = match round {
            Some(Round { streams, end }) => (Vec::from_iter(streams.iter().copied()), *end),
            None => (Vec::from_iter(starts.keys().copied()), Version::MAX),
        };
        let (started, later): (Vec<_>, Vec<_>) =
            streams.into_iter().partition(|id| starts[id] <= *through);
        let end = later.iter().map(|id| starts[id]).fold(end, Version::min);
        if started.is_empty() {
            *through = end;
            return Ok(());
        }
        let known =
            Vec::from_iter(started.iter().filter_map(|id| Some((*id, *self.offsets.get(id)?))));
        let from = PullFrom::after(started, self.through);
        let from = if self.filters_here() { from } else { from.filter(self.filter.clone()) };
        let from =
            known.into_iter().fold(from, |from, (stream, offset)| from.expect(stream, offset));
        let from = if self.reads(StreamId::CATALOG) { from.unlimited() } else { from };
        let from = match self.on_deletion {
            OnDeletion::Fail => from.until_deleted(),
            OnDeletion::Continue => from.until_deleted().past_deletions(),
        };
        self.reader = Some((self.db.0.session.reader(from).await?, end));
        Ok(())
    }

    /// A log server would compare stored keys, and leave out the catalog's records.
    fn filters_here(&self) -> bool {
        !self.filter.is_empty() && (!self.typed.0.is_empty() || self.reads(StreamId::CATALOG))
    }

    fn forget_deleted(&mut self) {
        let before = self.through.minus_saturating(LIFE_VERSIONS_MAX);
        while let Some((_, stream)) = self.deletions.pop_front_if(|(at, _)| *at <= before) {
            self.deleted.remove(&stream);
            self.starts.remove(&stream);
            self.typed.0.remove(&stream);
            self.offsets.remove(&stream);
            if let Some(round) = &mut self.round {
                round.streams.remove(&stream);
            }
        }
    }
}

/// A [`Start`], resolved for each stream.
pub(super) struct Resolved {
    pub(super) positions: Positions,
    pub(super) latest: Version,
}

pub(super) async fn resolve(db: &Database, streams: &[&Stream], start: Start) -> Result<Resolved> {
    if streams.is_empty() {
        return Err(Error::new(Code::UnknownStream, "at least one stream is needed"));
    }
    let latest = db.latest_at_least(start.given()).await?;
    let after = if start == Start::Newest { latest } else { start.given() };
    let starts =
        streams.iter().map(|stream| Ok((stream.id_in(db)?, after))).collect::<Result<Starts>>()?;
    let mut positions = Positions { starts, ..Positions::default() };
    if start == Start::Oldest {
        for (id, oldest) in oldest::find(db, positions.starts.keys().copied()).await? {
            let (after, snapshot) = match oldest {
                Oldest::After(floor) => (floor, None),
                Oldest::Snapshot(through, cursor) => (through, Some((id, cursor))),
                // So that the first pull fails.
                Oldest::Unreadable => (Version::ZERO, None),
            };
            positions.starts.insert(id, after);
            positions.snapshots.extend(snapshot);
        }
    }
    // Afterwards: a purged stream would start at its end, and its transactions would come in part.
    db.0.session.check_not_deleted(positions.starts.keys().copied().collect()).await?;
    Ok(Resolved { positions, latest })
}
