//! Reads several streams in commit order, each from a version of its own.
//!
//! A pull has one start, so a stream joins it when the others have reached that stream's start.

use std::collections::BTreeMap;

use client::PullFrom;
use client::handle::Reader;

use super::oldest::{self, Oldest};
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
        let mut users = self.starts.range(StreamId::FIRST_USER..);
        let may_be_partial = next_start.is_some() && users.any(|(_, start)| *start > self.through);
        let mut batches = Vec::new();
        for batch in pulled.batches.iter().take_while(|batch| batch.version <= through) {
            let records = batch.records().inspect_err(|_| self.reader = None)?;
            if !records.is_empty() {
                batches.push(Batch {
                    records,
                    may_be_partial,
                    ..Batch::new(batch.version, batch.commit_time)
                });
            }
        }
        self.through = through;
        self.reader.take_if(|_| next_start == Some(through));
        Ok(batches)
    }

    pub(super) fn reads(&self, stream: StreamId) -> bool {
        self.starts.contains_key(&stream)
    }

    /// Returns the versions after `through` again, now with these streams.
    pub(super) fn rewind_with(&mut self, streams: &[StreamId], through: Version) {
        assert!(through <= self.through, "a rewind from {} to {through}", self.through);
        self.starts.extend(streams.iter().map(|stream| (*stream, through)));
        (self.through, self.reader) = (through, None);
    }

    async fn open(&self) -> Result<Reader> {
        let started = self.starts.iter().filter(|(_, start)| **start <= self.through);
        let from = PullFrom::after(started.map(|(stream, _)| *stream).collect(), self.through);
        Ok(self.db.0.session.reader(from.filter(self.filter.clone()).until_deleted()).await?)
    }
}

/// A [`Start`], resolved for each stream.
#[derive(Default)]
pub(super) struct Resolved {
    pub(super) starts: Starts,
    pub(super) latest: Version,
}

pub(super) async fn resolve(db: &Database, streams: &[&Stream], start: Start) -> Result<Resolved> {
    if streams.is_empty() {
        return Err(Error::new(Code::UnknownStream, "at least one stream is needed"));
    }
    let latest = db.latest_at_least(start.given()).await?;
    let after = if start == Start::Newest { latest } else { start.given() };
    let mut starts =
        streams.iter().map(|stream| Ok((stream.id_in(db)?, after))).collect::<Result<Starts>>()?;
    if start == Start::Oldest {
        // Compacted streams start at zero, and so fail if they are trimmed.
        for (id, oldest) in oldest::find(db, starts.keys().copied()).await? {
            if let Oldest::After(floor) = oldest {
                starts.insert(id, floor);
            }
        }
    }
    // Afterwards: a purged stream would start at its end, and its transactions would come in part.
    db.0.session.check_not_deleted(starts.keys().copied().collect()).await?;
    Ok(Resolved { starts, latest })
}
