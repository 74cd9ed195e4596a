//! What the other sources of a cluster, existing or removed, may have written to a stream.
//!
//! Nothing records which source wrote a change. But the catalog shows when each position stream was created
//! and deleted, and its last commit shows when the source last wrote. So the sources that ran at the version
//! of a stream's last commit are its possible last writers, and their positions say how far they got.

use std::collections::BTreeMap;

use anyhow::Result;
use client::{Batch, Client};
use common::catalog::{Entry, Kind};
use common::message::StreamState;
use common::{Code, StreamId, Version, WallTime};

use crate::history::{HISTORY_SUFFIX, Period};
use crate::position::{FORMAT, Position, STREAM_PREFIX};
use crate::resume::CLOCK_SKEW_US_MAX;
use crate::retry::{client_code, retry};
use crate::streams::{describe, scan_batches};

const DESCRIBED_STREAMS_MAX: usize = 256;

#[derive(Default)]
pub(crate) struct Sources {
    /// From this source's creation to its last commit before this run.
    own: Period,
    /// The parts of that in which it did not run.
    own_idle: Vec<Period>,
    /// The start of this run.
    loaded_at: u64,
    others: BTreeMap<StreamId, OtherSource>,
    /// The version at which each stream was created.
    created: BTreeMap<StreamId, u64>,
}

/// Whether another source has stored a transaction. The variants have its name.
pub(crate) enum Coverage {
    New,
    Covered(String),
    /// The source may have written the stream, and has no position to compare with.
    Unknown(String),
}

struct OtherSource {
    name: String,
    /// From its creation to its last commit, or to a later version if that is unknown.
    active: Period,
    progress: Progress,
}

enum Progress {
    Unread,
    At(Box<Position>),
    /// It is removed, or has a position of another kind. It wrote nothing after this time.
    Until(WallTime),
    /// This principal may not read the position, or it is trimmed.
    Unreadable,
}

impl Sources {
    /// `own` is this source's position stream, last written at `stored_at`.
    pub(crate) async fn load(
        client: &Client,
        own: StreamId,
        stored_at: Version,
        own_idle: &[Period],
    ) -> Result<Self> {
        let now = client.read_version().await?;
        let mut sources = Self { own_idle: own_idle.to_vec(), loaded_at: now.0, ..Self::default() };
        scan_batches(client, StreamId::CATALOG, Version::ZERO, now, |batch| {
            for found in batch.records()? {
                sources.apply(Entry::from_record(&found.record)?, batch);
            }
            Ok(())
        })
        .await?;
        let created = sources.others.remove(&own).map_or(0, |own| own.active.0);
        sources.own = (created, stored_at.0.max(created));
        sources.find_last_commits(client, now).await?;
        Ok(sources)
    }

    /// The time since this source's last commit, if another one has run in it.
    pub(crate) fn idle_before_run(&self) -> Option<Period> {
        let has_run = |other: &OtherSource| other.active.1 > self.own.1;
        self.others.values().any(has_run).then_some((self.own.1, self.loaded_at))
    }

    /// Whether another source may have made the stream's last commit while this one was not running.
    pub(crate) fn may_end_with_others(&self, state: &StreamState) -> bool {
        let last = state.last_version.0;
        let is_own =
            contains(self.own, last) && !self.own_idle.iter().any(|idle| contains(*idle, last));
        !is_own && self.others.values().any(|other| other.active.0 < last)
    }

    /// Judges the transaction that leads to `next`, for one of its streams.
    pub(crate) async fn coverage(
        &mut self,
        client: &Client,
        state: &StreamState,
        next: &Position,
    ) -> Result<Coverage> {
        let last = state.last_version.0;
        let created = self.created.get(&state.stream).copied().unwrap_or(self.loaded_at);
        let may_have_written =
            |other: &OtherSource| other.active.0 < last && other.active.1 > created;
        // If none ran then, the last commit is an import's or an application's.
        let mut readable =
            self.others.values().filter(|other| !matches!(other.progress, Progress::Unreadable));
        let is_last_writer_known = readable.any(|other| contains(other.active, last));
        let mut coverage = Coverage::New;
        for (stream, other) in self.others.iter_mut().filter(|(_, other)| may_have_written(other)) {
            let has_run =
                contains(other.active, last) && !matches!(other.progress, Progress::Unreadable);
            let may_be_last = has_run || !is_last_writer_known;
            // Without LSNs, any earlier writer may have had the same file.
            if !may_be_last && next.lsn.is_some() {
                continue;
            }
            if matches!(other.progress, Progress::Unread) {
                other.progress = retry(|| read_progress(client, *stream)).await?;
            }
            match &other.progress {
                Progress::At(at)
                    if has_same_start(at, next) || (may_be_last && has_passed(at, next)) =>
                {
                    return Ok(Coverage::Covered(other.name.clone()));
                }
                Progress::Until(end) if is_later(next, *end) => {}
                Progress::Until(_) | Progress::Unreadable if may_be_last => {
                    coverage = Coverage::Unknown(other.name.clone())
                }
                _ => {}
            }
        }
        Ok(coverage)
    }

    fn apply(&mut self, entry: Entry, batch: &Batch) {
        if entry.compression.is_some() {
            return;
        }
        let version = batch.version.0;
        let Some(name) = entry.name else {
            if let Some(removed) = self.others.get_mut(&entry.stream) {
                (removed.active.1, removed.progress) =
                    (version, Progress::Until(batch.commit_time));
            }
            return;
        };
        self.created.insert(entry.stream, version);
        let is_state = [HISTORY_SUFFIX, "/state"].iter().any(|suffix| name.ends_with(suffix));
        let is_position = !(is_state && entry.kind == Kind::Internal);
        if let Some(name) = name.strip_prefix(STREAM_PREFIX).filter(|_| is_position) {
            let (name, active) = (name.to_owned(), (version, self.loaded_at));
            self.others
                .insert(entry.stream, OtherSource { name, active, progress: Progress::Unread });
        }
    }

    async fn find_last_commits(&mut self, client: &Client, now: Version) -> Result<()> {
        let existing = self.others.iter().filter(|(_, of)| matches!(of.progress, Progress::Unread));
        let existing = Vec::from_iter(existing.map(|(stream, _)| *stream));
        let mut requests = Vec::from_iter(existing.chunks(DESCRIBED_STREAMS_MAX));
        while let Some(streams) = requests.pop() {
            match client.describe_at(streams.to_vec(), now).await {
                Ok(states) => states.iter().for_each(|state| self.set_last_commit(state)),
                Err(error) if streams.len() > 1 => {
                    tracing::debug!("describing sources one by one: {error}");
                    requests.extend(streams.chunks(1));
                }
                Err(error) if is_unreadable(error.code()) => {
                    self.others
                        .entry(streams[0])
                        .and_modify(|other| other.progress = Progress::Unreadable);
                }
                Err(error) => return Err(error.into()),
            }
        }
        Ok(())
    }

    fn set_last_commit(&mut self, positions: &StreamState) {
        if positions.last_version == Version::ZERO {
            self.others.remove(&positions.stream);
        } else if let Some(other) = self.others.get_mut(&positions.stream) {
            other.active.1 = positions.last_version.0;
        }
    }
}

async fn read_progress(client: &Client, stream: StreamId) -> Result<Progress> {
    let mut progress = Progress::Unreadable;
    let read = async {
        let last = describe(client, stream).await?.last_version;
        scan_batches(client, stream, last.minus_saturating(1), last, |batch| {
            let stored =
                batch.records()?.pop().and_then(|found| Position::decode(&found.record.value).ok());
            progress = match stored.filter(|position| position.format == Some(FORMAT)) {
                Some(position) => Progress::At(Box::new(position)),
                None => Progress::Until(batch.commit_time),
            };
            Ok(())
        })
        .await
    };
    match read.await {
        Err(error) if !client_code(&error).is_some_and(is_unreadable) => Err(error),
        _ => Ok(progress),
    }
}

const fn is_unreadable(code: Code) -> bool {
    matches!(code, Code::PermissionDenied | Code::UnknownStream | Code::Trimmed)
}

/// Every measure that both positions have must agree, because another database has unrelated LSNs.
fn has_passed(other: &Position, next: &Position) -> bool {
    let by_lsn = other.lsn.zip(next.lsn).map(|(other, next)| next <= other);
    let by_time = other.time_us.zip(next.time_us).map(|(other, next)| next <= other);
    by_lsn.or(by_time).is_some() && by_lsn != Some(false) && by_time != Some(false)
}

/// Whether the database committed the transaction after `end`, a time of the cluster's clock.
fn is_later(next: &Position, end: WallTime) -> bool {
    next.time_us.is_some_and(|time_us| time_us > (end.0 as i64).saturating_add(CLOCK_SKEW_US_MAX))
}

/// Whether two captures without LSNs begin with the same transaction, and the other one is longer.
fn has_same_start(other: &Position, next: &Position) -> bool {
    next.lsn.is_none()
        && other.first_fingerprint == next.first_fingerprint
        && other.chain_length() >= next.chain_length()
}

const fn contains((after, through): Period, version: u64) -> bool {
    after < version && version <= through
}
