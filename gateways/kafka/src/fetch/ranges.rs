//! The log start offsets and high watermarks of partitions.
//!
//! Requests share a round that starts after they arrive and takes a new read version (I4). So a high
//! watermark includes every acknowledged commit, through whichever gateway, and never goes back. A stale one
//! would silently shorten a client's read to the end.

use core::cell::RefCell;
use core::time::Duration;
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;

use client::RecordRun;
use client::snapshot::Snapshot;
use common::catalog::snapshot_name;
use common::message::StreamState;
use common::{Code, GatewayBug, InjectedBugs, Knobs, Offset, StreamId, Version};
use futures_util::future::{join, try_join_all};

use crate::error::{Failure, Kafka, Result};
use crate::offset_map::OffsetMap;
use crate::records::Timestamps;
use crate::runtime::Rounds;
use crate::state::Store;

#[derive(Clone)]
pub(crate) struct Range {
    pub(crate) start: Offset,
    pub(crate) end: Offset,
    /// No record at or after `end` has this version or an earlier one.
    pub(crate) version: Version,
    pub(crate) state: StreamState,
    pub(crate) offsets: OffsetMap,
    /// Has the records from `start` to the stream's first offset.
    pub(crate) snapshot: Option<Rc<Snapshot>>,
}

pub(crate) type Round = Rc<BTreeMap<StreamId, Result<Range>>>;

pub(crate) struct Ranges {
    store: Rc<Store>,
    streams_per_request: usize,
    /// A snapshot that takes longer to load counts as unreadable until it is loaded.
    snapshot_wait: Duration,
    plants: InjectedBugs,
    rounds: Rounds<BTreeSet<StreamId>, Round>,
    trimmed: RefCell<BTreeMap<StreamId, Trimmed>>,
    /// The snapshots that could not be read, as when the archive is down. No round waits for them again.
    unreadable: RefCell<BTreeMap<StreamId, Unreadable>>,
}

struct Unreadable {
    failure: Failure,
    is_loading: bool,
}

/// What precedes a stream that starts at `first_offset`.
#[derive(Clone, Default)]
struct Trimmed {
    first_offset: Offset,
    snapshot: Option<Rc<Snapshot>>,
}

impl Range {
    /// The first record at or after a Kafka offset. Fails beyond the high watermark, also within a gap:
    /// that error makes a client discard what it has derived from lost records.
    pub(super) fn locate(&self, kafka_offset: i64) -> Result<Offset> {
        let is_within = kafka_offset <= self.offsets.position(self.end);
        Ok(self
            .offsets
            .locate(kafka_offset)
            .filter(|_| is_within)
            .ok_or(Kafka::OffsetOutOfRange)?)
    }
}

impl Ranges {
    pub(crate) fn new(store: Rc<Store>, knobs: &Knobs, snapshot_wait: Duration) -> Rc<Self> {
        let streams_per_request = knobs.pull_streams_max as usize;
        Rc::new(Self {
            store,
            streams_per_request,
            snapshot_wait,
            plants: knobs.plants,
            unreadable: RefCell::default(),
            rounds: Rounds::new(),
            trimmed: RefCell::default(),
        })
    }

    /// In the order of `partitions`.
    pub(crate) async fn of_partitions(
        self: &Rc<Self>,
        partitions: &[(&str, i32)],
    ) -> Vec<Result<(Range, Timestamps)>> {
        let resolve = || -> Vec<Result<_>> {
            let state = self.store.state();
            let found = partitions.iter().map(|(topic, index)| state.partition(topic, *index));
            found
                .map(|found| found.map(|(stream, settings)| (stream, settings.timestamps())))
                .collect()
        };
        let mut resolved = resolve();
        loop {
            let round = match self.of_streams(resolved.iter().flatten().map(|found| found.0)).await
            {
                Ok(round) => round,
                Err(failure) => return vec![Err(failure); partitions.len()],
            };
            // The round has refreshed the catalog.
            resolved = resolve();
            if resolved.iter().flatten().all(|(stream, _)| round.contains_key(stream)) {
                let range = |(stream, timestamps)| Ok((round[&stream].clone()?, timestamps));
                return resolved.into_iter().map(|found| found.and_then(range)).collect();
            }
        }
    }

    pub(crate) async fn of_stream(self: &Rc<Self>, stream: StreamId) -> Result<Range> {
        self.of_streams([stream]).await?[&stream].clone()
    }

    /// The round may have other callers' streams too.
    pub(crate) async fn of_streams(
        self: &Rc<Self>,
        streams: impl IntoIterator<Item = StreamId>,
    ) -> Result<Round> {
        let ranges = self.clone();
        let run = move |streams| async move { ranges.run_round(Vec::from_iter(streams)).await };
        self.rounds.join(&*self.store.runtime, |wanted| wanted.extend(streams), run).await
    }

    /// At most the true log start offset.
    pub(crate) fn last_known_start(&self, stream: StreamId) -> Offset {
        self.start(stream, &self.cached(stream))
    }

    /// One chunk from `offset` on, of this snapshot or its successor. A round notices a successor only
    /// once the stream is trimmed, which a cursor can delay.
    pub(super) async fn read_snapshot(
        &self,
        snapshot: &Snapshot,
        offset: Offset,
    ) -> Result<Vec<RecordRun>> {
        let session = &self.store.session;
        match snapshot.read(session, offset).await.inspect_err(|_| self.forget(snapshot.stream)) {
            Err(error) if error.code() == Code::Trimmed => {
                let latest = Snapshot::latest(session, snapshot.stream).await?;
                let latest = latest.filter(|latest| latest.start_offset <= offset).ok_or(error)?;
                Ok(latest.read(session, offset).await?)
            }
            runs => Ok(runs?),
        }
    }

    /// The next round reads the stream's manifest again.
    pub(crate) fn forget(&self, stream: StreamId) {
        self.trimmed.borrow_mut().remove(&stream);
    }

    pub(crate) fn forget_deleted(&self) {
        self.trimmed.borrow_mut().retain(|stream, _| self.store.state().catalog.contains(*stream));
        self.unreadable
            .borrow_mut()
            .retain(|stream, _| self.store.state().catalog.contains(*stream));
    }

    async fn run_round(self: &Rc<Self>, streams: Vec<StreamId>) -> Result<Round> {
        let session = &self.store.session;
        let version = if self.plants.is_active_in_gateway(GatewayBug::StaleWatermark) {
            self.store.state().through
        } else {
            session.read_version().await?
        };
        let requests = streams
            .chunks(self.streams_per_request)
            .map(|some| session.describe_at(some.to_vec(), version));
        let (reached, states) = join(self.store.reach(version), try_join_all(requests)).await;
        reached?;
        let (mut round, mut is_refreshed, mut failure) = (BTreeMap::new(), false, None);
        for state in states?.into_iter().flatten() {
            let cached = self.cached(state.stream);
            let trimmed = if cached.first_offset == state.first_offset {
                Ok(cached)
            } else {
                // The trim may belong to a first compaction that began after `version`.
                if !core::mem::replace(&mut is_refreshed, true) {
                    self.store.refresh().await?;
                }
                self.load_unless_failing(state, &mut failure).await
            };
            let range = trimmed.map(|trimmed| Range {
                start: self.start(state.stream, &trimmed).min(state.next_offset),
                end: state.next_offset,
                version: version.max(state.last_version),
                state,
                offsets: OffsetMap::of(&self.store.state().catalog, state.stream),
                snapshot: trimmed.snapshot,
            });
            round.insert(state.stream, range);
        }
        Ok(Rc::new(round))
    }

    /// `failure` is the round's first one. After it, the round waits for no snapshot.
    async fn load_unless_failing(
        self: &Rc<Self>,
        state: StreamState,
        failure: &mut Option<Failure>,
    ) -> Result<Trimmed> {
        let stream = state.stream;
        let earlier = self.unreadable.borrow().get(&stream).map(|of| of.failure.clone());
        let has_snapshot = self.store.state().catalog.find(&snapshot_name(stream)).is_some();
        let found = match earlier.or_else(|| failure.clone().filter(|_| has_snapshot)) {
            Some(known) => known,
            None => match self.store.runtime.timeout(self.snapshot_wait, self.load(&state)).await {
                Some(Ok(loaded)) => return Ok(loaded),
                Some(Err(new)) => failure.insert(new).clone(),
                None => failure.insert(Failure::unavailable()).clone(),
            },
        };
        let retried = Unreadable { failure: found.clone(), is_loading: true };
        if self.unreadable.borrow_mut().insert(stream, retried).is_none_or(|of| !of.is_loading) {
            let ranges = self.clone();
            self.store.runtime.spawn(Box::pin(async move {
                match ranges.load(&state).await {
                    Ok(_) => ranges.unreadable.borrow_mut().remove(&stream),
                    Err(failure) => ranges
                        .unreadable
                        .borrow_mut()
                        .insert(stream, Unreadable { failure, is_loading: false }),
                };
            }));
        }
        Err(found)
    }

    async fn load(&self, state: &StreamState) -> Result<Trimmed> {
        let StreamState { stream, first_offset, .. } = *state;
        let mut trimmed = Trimmed { first_offset, snapshot: None };
        if self.store.state().catalog.find(&snapshot_name(stream)).is_some()
            && !self.plants.is_active_in_gateway(GatewayBug::SnapshotIgnored)
        {
            let latest =
                self.store.within_timeout(Snapshot::latest(&self.store.session, stream)).await?;
            trimmed.snapshot = latest.filter(|snapshot| snapshot.covers(first_offset)).map(Rc::new);
        }
        self.trimmed.borrow_mut().insert(stream, trimmed.clone());
        Ok(trimmed)
    }

    fn cached(&self, stream: StreamId) -> Trimmed {
        self.trimmed.borrow().get(&stream).cloned().unwrap_or_default()
    }

    fn start(&self, stream: StreamId, trimmed: &Trimmed) -> Offset {
        let stored = trimmed
            .snapshot
            .as_ref()
            .map_or(trimmed.first_offset, |snapshot| snapshot.start_offset);
        stored.max(Offset(self.store.state().starts.get(&stream.0).map_or(0, |start| start.row.0)))
    }
}
