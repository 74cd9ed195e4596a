//! Fetch. Any gateway serves any partition.
//!
//! ```text
//! ranges --> cursors --> some partition is behind: pull those with a common position together --> encode
//!               ^        all are at their end:     one pull, which the log server holds     ------'
//!               `------------------------ until min_bytes or max_wait_ms -------------------------'
//! ```
//!
//! Batches in the [cache] need no pull and no encoding. Partitions that are slow to read are [isolated].

mod cache;
mod cursor;
mod delete_records;
mod epochs;
mod isolated;
mod list_offsets;
mod part;
mod ranges;
mod resets;
mod session;
mod tombstones;

use core::cell::{Cell, OnceCell};
use core::pin::pin;
use core::time::Duration;
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;

use common::{StreamId, Time};
use futures_channel::oneshot;
use futures_util::future::{join_all, select};
use kafka_protocol::messages::fetch_response::{FetchableTopicResponse, PartitionData};
use kafka_protocol::messages::{BrokerId, FetchRequest, FetchResponse};

pub(crate) use self::cache::{BatchCache, Encoding};
pub(crate) use self::cursor::Cursors;
pub(crate) use self::epochs::Epochs;
pub(crate) use self::isolated::ISOLATED_BYTES_MAX;
use self::isolated::Isolated;
pub(crate) use self::list_offsets::ChunkTimes;
use self::part::Part;
pub(crate) use self::ranges::{Range, Ranges};
pub(crate) use self::resets::REFUSED_OFFSET;
pub(crate) use self::session::{SESSIONS_BYTES_MAX, Session};
pub(crate) use self::tombstones::Truncates;
use crate::error::{Failure, Kafka, Result};
use crate::records::Codec;
use crate::state::READ_TIMEOUT;
use crate::topics::TOPIC_ID_VERSION;
use crate::{Gateway, message};

/// While reads and unsent responses hold this many bytes, further fetches are cut to [`BYTES_MIN`].
pub(crate) const IN_FLIGHT_BYTES_MAX: usize = 64 << 20;
const BYTES_MIN: usize = 64 << 10;
/// The records of one response, unless its first record is larger.
const BYTES_MAX: usize = 8 << 20;
const WAIT_MAX: Duration = Duration::from_secs(30);
/// Index lookups of one fetch. Further partitions wait for the next.
const LOOKUPS_MAX: usize = 64;
/// Concurrent pulls of one fetch.
const PULLS_MAX: usize = 4;
/// How long a read may delay the other partitions of its connection.
const SHARED_READ_TICKS: u32 = 10;
/// The size of a snapshot chunk, which is read whole.
const CHUNK_BYTES: usize = 1 << 20;

/// What a connection remembers between fetches.
pub(crate) struct Fetcher {
    id: u64,
    /// Completes when the read-ahead has returned its cursors to the cache.
    reading_ahead: Cell<Option<oneshot::Receiver<()>>>,
    /// Unset until a fetch has several partitions: a consumer of only one may as well wait for it.
    isolated: OnceCell<Rc<Isolated>>,
    /// It has asked for an offset from before a reset.
    was_refused: Cell<bool>,
}

impl Gateway {
    pub(crate) async fn fetch(
        self: &Rc<Self>,
        request: FetchRequest,
        version: i16,
        fetcher: &Fetcher,
    ) -> FetchResponse {
        let wait = Duration::from_millis(request.max_wait_ms.max(0) as u64).min(WAIT_MAX);
        let deadline = self.runtime.now().plus(wait);
        let mut parts = self.open_parts(&request, version, fetcher).await;
        if parts.len() > 1 {
            fetcher.isolated.get_or_init(Rc::default);
        }
        let isolated = fetcher.isolated.get().map(Rc::as_ref);
        let replicas = self.read_replicas(&parts, &request.rack_id).await;
        let is_served = |part: &Part| !replicas.contains_key(&part.range.state.stream);
        let bytes_min = if parts.iter().any(Result::is_err) || !replicas.is_empty() {
            0
        } else {
            request.min_bytes.max(0) as usize
        };
        let bytes_max = self.fetch_budget.free_bytes().clamp(BYTES_MIN, BYTES_MAX);
        let bytes_max = bytes_max.min(request.max_bytes.max(0) as usize);
        self.fill(
            &mut Vec::from_iter(parts.iter_mut().flatten().filter(|part| is_served(part))),
            isolated,
            bytes_min,
            bytes_max,
            deadline,
        )
        .await;

        let mut results = parts.iter_mut().map(|part| {
            let part = part.as_mut().map_err(|failure| failure.clone())?;
            let replica = replicas.get(&part.range.state.stream).copied();
            Ok(part.respond(self)?.with_preferred_read_replica(replica.unwrap_or(BrokerId(-1))))
        });
        let responses = request.topics.into_iter().map(|topic| {
            let partitions =
                topic.partitions.iter().zip(&mut results).map(|(partition, result)| {
                    let failed = |failure: Failure| {
                        message!(PartitionData {
                            error_code: failure.code_retrying(Kafka::NotLeaderOrFollower),
                            high_watermark: -1
                        })
                    };
                    result.unwrap_or_else(failed).with_partition_index(partition.partition)
                });
            message!(FetchableTopicResponse {
                partitions: partitions.collect(),
                topic: topic.topic,
                topic_id: topic.topic_id
            })
        });
        let response = message!(FetchResponse { responses: responses.collect() });
        self.read_ahead(
            parts.into_iter().flatten().filter(is_served).collect(),
            fetcher,
            bytes_max,
        );
        response
    }

    /// The partitions that a consumer in `rack` should fetch from another broker.
    async fn read_replicas(
        &self,
        parts: &[Result<Part>],
        rack: &str,
    ) -> BTreeMap<StreamId, BrokerId> {
        if rack.is_empty() {
            return BTreeMap::new();
        }
        let layout = self.layout().await;
        let replica =
            |stream| Some((stream, layout.read_replica(self.config.broker_id, stream, rack)?));
        parts.iter().flatten().filter_map(|part| replica(part.range.state.stream)).collect()
    }

    /// A consumer has one fetch in flight, so a lagging one's next records are pulled while it handles these.
    fn read_ahead(self: &Rc<Self>, mut parts: Vec<Part>, fetcher: &Fetcher, bytes_max: usize) {
        parts.retain(|part| part.failure.is_none());
        let held_bytes: usize = parts.iter().map(|part| part.cursor.held_bytes).sum();
        let has_room =
            self.fetch_budget.is_half_empty_with(held_bytes) && self.cursors.is_half_empty();
        if !has_room || !parts.iter().any(Part::is_behind) {
            return self.keep_cursors(parts, fetcher.id);
        }
        let ((done, reading), gateway, id) = (oneshot::channel(), self.clone(), fetcher.id);
        fetcher.reading_ahead.set(Some(reading));
        let reservation = self.fetch_budget.reserve(held_bytes);
        let isolated = fetcher.isolated.get().cloned();
        self.runtime.spawn(Box::pin(async move {
            let mut all = Vec::from_iter(&mut parts);
            gateway.read_or_isolate(&mut all, isolated.as_deref(), bytes_max.max(BYTES_MIN)).await;
            gateway.keep_cursors(parts, id);
            drop((done, reservation));
        }));
    }

    async fn open_parts(
        &self,
        request: &FetchRequest,
        version: i16,
        fetcher: &Fetcher,
    ) -> Vec<Result<Part>> {
        let all = || {
            request
                .topics
                .iter()
                .flat_map(|topic| topic.partitions.iter().map(move |of| (topic, of)))
        };
        let names: Vec<_> =
            all().map(|(topic, partition)| (topic.topic.as_str(), partition.partition)).collect();
        let (ranges, mut seen) = (self.ranges.of_partitions(&names).await, BTreeSet::new());
        if let Some(reading) = fetcher.reading_ahead.take() {
            let _done = reading.await;
        }
        if ranges.iter().flatten().any(|(range, _)| self.store.state().is_table(range.state.stream))
        {
            self.note_table_reader().await;
        }
        let state = self.store.state();
        let epochs = Epochs::of(&state);
        let parts = all().zip(ranges).map(|((topic, partition), range)| {
            // In an outage, the state may lack a new topic.
            if version >= TOPIC_ID_VERSION && !range.as_ref().is_err_and(Failure::is_outage) {
                self.check_topic_id(&state, &topic.topic, Some(topic.topic_id))?;
            }
            let (range, timestamps) = range?;
            epochs.check(partition.current_leader_epoch)?;
            state.check_not_reset(&range, partition.fetch_offset).inspect_err(|failure| {
                // A Fetch response has no room for a message, and some clients retry at once.
                if !fetcher.was_refused.replace(true) {
                    tracing::warn!(code = "kafka_table_reset", "{failure}");
                }
            })?;
            let (stream, offset) = (range.state.stream, range.locate(partition.fetch_offset)?);
            if offset < range.start {
                return Err(Kafka::OffsetOutOfRange.into());
            }
            if !seen.insert(stream) {
                return Err(Kafka::InvalidRequest.into());
            }
            let cursor = self.cursors.take((fetcher.id, stream), offset);
            let bytes_max = partition.partition_max_bytes.max(0) as usize;
            let shows_versions = state.topic(&topic.topic)?.settings().shows_versions();
            let encoding = Encoding { codec: Codec::Uncompressed, timestamps, shows_versions };
            Ok(Part::new(range, cursor, encoding, epochs.clone(), bytes_max, version))
        });
        parts.collect()
    }

    async fn fill(
        self: &Rc<Self>,
        parts: &mut [&mut Part],
        isolated: Option<&Isolated>,
        bytes_min: usize,
        bytes_max: usize,
        deadline: Time,
    ) {
        let mut bytes = 0;
        loop {
            if let Some(isolated) = isolated {
                isolated.update(self, parts);
            }
            for part in parts.iter_mut() {
                bytes += part.add_compressed(self, bytes, bytes_max);
                // The first partition with records must start the response: its record may exceed the limits.
                if bytes == 0 && (part.is_behind() || part.has_records()) {
                    break;
                }
            }
            parts.iter_mut().for_each(|part| part.cursor.orient(&part.range));
            let left = deadline.since(self.runtime.now());
            if parts.iter().any(|part| part.is_behind()) {
                let room = bytes_max.saturating_sub(bytes).max(BYTES_MIN);
                self.read_or_isolate(parts, isolated, room).await;
            } else if bytes < bytes_min
                && !left.is_zero()
                && !parts.iter().any(|part| part.has_records())
            {
                self.runtime.timeout(left, self.wait_for_records(parts, isolated)).await;
            }
            for part in parts.iter_mut() {
                bytes += part.add_pulled(self, bytes, bytes_max);
            }
            let is_cut = parts.iter().any(|part| part.failure.is_some() || part.has_records());
            // An empty response for a partition that has records looks like its end to some clients.
            let is_owed = bytes == 0 && parts.iter().any(|part| part.is_behind());
            let is_due = bytes >= bytes_min || self.runtime.now() >= deadline || parts.is_empty();
            if is_cut || (is_due && !is_owed) {
                return;
            }
        }
    }

    async fn wait_for_records(&self, parts: &mut [&mut Part], isolated: Option<&Isolated>) {
        let (slow, mut at_end): (Vec<_>, Vec<_>) =
            parts.iter_mut().map(|part| &mut **part).partition(|part| part.is_isolated);
        at_end.truncate(self.config.knobs.pull_streams_max as usize);
        let pull = pin!(self.pull_parts(at_end, BYTES_MIN));
        let Some(isolated) = isolated else { return pull.await };
        select(pull, pin!(isolated.wait_for_result(&slow))).await;
    }

    async fn read_or_isolate(
        &self,
        parts: &mut [&mut Part],
        isolated: Option<&Isolated>,
        bytes_max: usize,
    ) {
        let Some(isolated) = isolated else { return self.read_behind(parts, bytes_max).await };
        let limit = self.config.tick * SHARED_READ_TICKS;
        let is_slow =
            self.runtime.timeout(limit, self.read_behind(parts, bytes_max)).await.is_none();
        for part in parts {
            if part.is_behind() && (is_slow || part.failure.is_some()) {
                isolated.insert(part, self.runtime.now());
            }
        }
    }

    /// Reads about `bytes_max` in all, oldest positions first.
    async fn read_behind(&self, parts: &mut [&mut Part], bytes_max: usize) {
        let _reservation = self.fetch_budget.reserve(bytes_max);
        let mut held_bytes: usize =
            parts.iter().map(|part| part.cursor.held_bytes.min(part.bytes_max)).sum();
        let mut behind: Vec<&mut Part> =
            parts.iter_mut().map(|part| &mut **part).filter(|of| of.is_behind()).collect();
        let unplaced = behind.iter_mut().filter(|part| part.cursor.resume.is_none());
        let (chunks, lookups): (Vec<_>, Vec<_>) =
            unplaced.partition(|part| part.cursor.offset < part.range.state.first_offset);
        let seeks = chunks
            .into_iter()
            .take(bytes_max.div_ceil(CHUNK_BYTES))
            .chain(lookups)
            .take(LOOKUPS_MAX);
        join_all(seeks.map(|part| async move {
            part.failure =
                self.store.within_timeout(self.seek(&mut part.cursor, &part.range)).await.err();
        }))
        .await;

        let mut groups = self.group_by_position(behind);
        groups.truncate(bytes_max / BYTES_MIN);
        let share = bytes_max / groups.len().max(1);
        // A pull returns a whole version whatever its size, so only a few run at a time.
        for some in groups.chunks_mut(PULLS_MAX) {
            if held_bytes >= bytes_max {
                break;
            }
            join_all(some.iter_mut().map(|group| self.pull_group(group, share))).await;
            held_bytes += some.iter().flatten().map(|part| part.cursor.held_bytes).sum::<usize>();
        }
    }

    async fn pull_group(&self, group: &mut [&mut Part], bytes_max: usize) {
        let wanted: usize = group.iter().map(|part| part.bytes_max).sum();
        let parts = group.iter_mut().map(|part| &mut **part).collect();
        let pull = self.pull_parts(parts, wanted.clamp(BYTES_MIN, bytes_max));
        if self.runtime.timeout(READ_TIMEOUT, pull).await.is_none() {
            group.iter_mut().for_each(|part| part.failure = Some(Failure::unavailable()));
        }
    }

    fn group_by_position<'a>(&self, parts: Vec<&'a mut Part>) -> Vec<Vec<&'a mut Part>> {
        let mut placed: Vec<_> = parts
            .into_iter()
            .filter_map(|part| Some((part.cursor.resume.clone()?, part)))
            .collect();
        placed.sort_by_key(|(resume, _)| *resume.end());
        let (mut groups, mut after) = (Vec::<Vec<_>>::new(), common::Version::ZERO);
        for (resume, part) in placed {
            let has_room =
                |group: &Vec<_>| (group.len() as u64) < self.config.knobs.pull_streams_max;
            match groups.last_mut() {
                Some(group) if resume.contains(&after) && has_room(group) => group.push(part),
                _ => {
                    after = *resume.end();
                    groups.push(vec![part]);
                }
            }
        }
        groups
    }

    async fn pull_parts(&self, mut parts: Vec<&mut Part>, bytes_max: usize) {
        parts.retain(|part| part.cursor.resume.is_some());
        if parts.is_empty() {
            return self.runtime.sleep(self.config.tick).await;
        }
        let cursors =
            parts.iter_mut().map(|part| (part.range.state.stream, &mut part.cursor)).collect();
        if let Err(failure) = self.pull(cursors, bytes_max).await {
            parts.iter_mut().for_each(|part| part.failure = Some(failure.clone()));
        }
    }

    fn keep_cursors(&self, parts: Vec<Part>, fetcher_id: u64) {
        for part in parts.into_iter().filter(|part| part.failure.is_none()) {
            self.cursors.keep(
                (fetcher_id, part.range.state.stream),
                part.cursor,
                self.runtime.now(),
            );
        }
    }
}

impl Fetcher {
    pub(crate) const fn new(id: u64) -> Self {
        Self {
            id,
            reading_ahead: Cell::new(None),
            isolated: OnceCell::new(),
            was_refused: Cell::new(false),
        }
    }
}
