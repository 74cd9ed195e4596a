//! Reads several streams in commit order, each from a version of its own.
//!
//! A pull has one start, so a stream joins it when the others have reached that stream's start.

use std::collections::{BTreeMap, BTreeSet};

use client::handle::Reader;
use client::{PullFrom, snapshot};
use common::catalog::{Catalog, Kind};

use super::{Batch, Start};
use crate::{Code, Database, Error, Filter, Result, Stream, StreamId, Version};

/// For each stream, the last version that is not read.
pub(super) type Starts = BTreeMap<StreamId, Version>;

#[derive(Debug)]
pub(super) struct Follower {
    db: Database,
    starts: Starts,
    filter: Filter,
    /// Everything through here has been returned.
    pub(super) through: Version,
    reader: Option<Reader>,
}

impl Follower {
    pub(super) fn new(db: &Database, starts: Starts, filter: Filter) -> Self {
        let through = starts.values().copied().min().unwrap_or_default();
        Self { db: db.clone(), starts, filter, through, reader: None }
    }

    /// Waits for records, or until the log is known through `want`. Dropping the future loses nothing.
    pub(super) async fn next(&mut self, want: Option<Version>) -> Result<Vec<Batch>> {
        let next_start = self.starts.values().copied().filter(|start| *start > self.through).min();
        let reader = match &mut self.reader {
            Some(reader) => reader,
            None => {
                let reader = self.open().await?;
                self.reader.insert(reader)
            }
        };
        let pulled =
            reader.next(want.into_iter().chain(next_start).min().unwrap_or_default()).await;
        // After an error, the next call starts again from `through`.
        let pulled = pulled.inspect_err(|_| self.reader = None)?;
        let through = pulled.through.min(next_start.unwrap_or(Version::MAX));
        let mut batches = Vec::new();
        for batch in pulled.batches.iter().take_while(|batch| batch.version <= through) {
            let records = batch.records().inspect_err(|_| self.reader = None)?;
            if !records.is_empty() {
                batches.push(Batch {
                    version: batch.version,
                    commit_time: batch.commit_time,
                    records,
                    may_be_partial: next_start.is_some(),
                });
            }
        }
        self.through = through;
        self.reader.take_if(|_| next_start == Some(through));
        Ok(batches)
    }

    async fn open(&self) -> Result<Reader> {
        let started = self.starts.iter().filter(|(_, start)| **start <= self.through);
        let from = PullFrom::after(started.map(|(stream, _)| *stream).collect(), self.through);
        Ok(self.db.0.session.reader(from.filter(self.filter.clone()).until_deleted()).await?)
    }
}

/// A [`Start`], resolved for each stream.
pub(super) struct Resolved {
    pub(super) starts: Starts,
    /// Tables, and streams with a snapshot. Their trim is not the [`Start::Oldest`] of their records.
    pub(super) compacted: BTreeSet<StreamId>,
    pub(super) latest: Version,
}

pub(super) async fn resolve(db: &Database, streams: &[&Stream], start: Start) -> Result<Resolved> {
    if streams.is_empty() {
        return Err(Error::new(Code::UnknownStream, "at least one stream is needed"));
    }
    let given = if let Start::After(version) = start { version } else { Version::ZERO };
    let (latest, mut starts) = (db.latest_at_least(given).await?, Starts::new());
    let ledger = match start {
        Start::Oldest => super::cursors::ledger(db).await?,
        _ => BTreeMap::new(),
    };
    let compacted = compacted(db, streams, start).await?;
    for stream in streams {
        let after = match start {
            Start::Oldest if compacted.contains(&stream.id) => Version::ZERO,
            Start::Oldest => {
                ledger.get(&stream.id).map_or(Version::ZERO, |retention| retention.floor)
            }
            Start::Newest => latest,
            Start::After(version) => version,
        };
        starts.insert(stream.id_in(db)?, after);
    }
    // Afterwards: a purged stream would start at its end, and its transactions would come in part.
    db.0.session.check_not_deleted(starts.keys().copied().collect()).await?;
    Ok(Resolved { starts, compacted, latest })
}

async fn compacted(db: &Database, streams: &[&Stream], start: Start) -> Result<BTreeSet<StreamId>> {
    let tables = streams.iter().filter(|stream| stream.kind == Kind::Table);
    let mut compacted = BTreeSet::from_iter(tables.map(|table| table.id));
    if start != Start::Oldest {
        return Ok(compacted);
    }
    let plain = streams.iter().map(|stream| stream.id).filter(|id| !compacted.contains(id));
    let (plain, session) = (Vec::from_iter(plain), &db.0.session);
    let with_store = || {
        let mut plain = plain.clone();
        session.catalog(move |catalog: &Catalog| {
            plain.retain(|id| catalog.snapshot_stream(*id).is_some());
            plain
        })
    };
    for id in db.retrying(with_store).await? {
        let holds_oldest = || async {
            let state =
                session.describe_at(vec![id], session.read_version().await?).await?.remove(0);
            snapshot::holds_oldest(session, &state).await
        };
        compacted.extend(db.retrying(holds_oldest).await?.then_some(id));
    }
    Ok(compacted)
}
