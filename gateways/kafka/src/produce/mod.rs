//! Produce.
//!
//! A connection has one commit in flight, and the requests that arrive meanwhile share the next. That keeps
//! their order through retries and recoveries.
//!
//! An idempotent batch commits together with its producer's row, and conflicts on it. So if a retry through
//! another connection or gateway races with the original, one of them is planned again and found a duplicate.

mod compression;
mod plan;
mod sequences;
mod validate;

use std::collections::BTreeMap;

use bytes::BytesMut;
use client::Committed;
use common::{GatewayBug, Offset, StreamId, Version, WallTime};
use kafka_protocol::messages::produce_response::{PartitionProduceResponse, TopicProduceResponse};
use kafka_protocol::messages::{ProduceRequest, ProduceResponse, TopicName};
use uuid::Uuid;

use self::plan::{Ends, Incoming, Plan, Planned, Producers};
use crate::authorize::Guard;
use crate::error::{Close, Failure, Kafka, Result, fail};
use crate::offset_map::OffsetMap;
use crate::records::{self, Codec, Sequence, Timestamps};
use crate::state::READ_TIMEOUT;
use crate::state::rows::Producer;
use crate::topics::TOPIC_ID_VERSION;
use crate::wire::Request;
use crate::{Gateway, message};

/// While all connections together hold this many bytes of translated records, the next one waits.
pub(crate) const IN_FLIGHT_BYTES_MAX: usize = 64 << 20;
/// One batch, decompressed and translated.
const BATCH_BYTES_MAX: u64 = 32 << 20;
/// A connection is closed when it has more entries in [`Progress::failed`].
const FAILED_MAX: usize = 4096;

/// From this version on, a batch adds its partition to the transaction (KIP-890).
const JOINING_VERSION: i16 = 12;

/// What a connection remembers between Produce requests.
#[derive(Default)]
pub(crate) struct Progress {
    /// Of its last commit that wrote producer rows.
    version: Version,
    /// Those rows, as of `version`. A commit that needs no others does not wait for the state to show them.
    producers: Producers,
    failed: Failed,
}

/// The first failed batch, by topic hash, partition and producer. It decides where a producer without a row
/// may start.
type Failed = BTreeMap<(u32, i32, i64), Sequence>;

/// A batch before decoding.
struct Raw<'a> {
    version: i16,
    acks: i16,
    transactional_id: Option<&'a str>,
    topic: &'a TopicName,
    topic_id: Option<Uuid>,
    index: i32,
    data: &'a [u8],
}

impl Gateway {
    pub(crate) async fn produce(
        &self,
        progress: &mut Progress,
        guard: &Guard,
        mut requests: Vec<(ProduceRequest, Request)>,
        throttle_time_ms: i32,
        out: &mut BytesMut,
    ) -> Result<(), Close> {
        let by_id = requests.iter_mut().filter(|(_, frame)| frame.version >= TOPIC_ID_VERSION);
        let topics = by_id.flat_map(|(request, _)| &mut request.topic_data);
        self.resolve_topic_ids(topics.map(|of| (of.topic_id, &mut of.name))).await;
        let denied = Vec::from_iter(
            requests.iter_mut().map(|(request, _)| guard.take_denied_batches(request)),
        );
        let mut batches = Vec::new();
        for (request, frame) in &requests {
            for topic in &request.topic_data {
                let partitions = topic.partition_data.iter();
                batches.extend(partitions.map(|of| Raw {
                    version: frame.version,
                    acks: request.acks,
                    transactional_id: request.transactional_id.as_ref().map(|id| id.as_str()),
                    topic: &topic.name,
                    topic_id: (frame.version >= TOPIC_ID_VERSION).then_some(topic.topic_id),
                    index: of.index,
                    data: of.records.as_deref().unwrap_or_default(),
                }));
            }
        }
        let mut results = Vec::with_capacity(batches.len());
        while results.len() < batches.len() {
            self.wait_for_produce_memory().await;
            let (mut incoming, bytes) = self.decode_some(&batches[results.len()..]);
            let _reservation = self.produce_budget.reserve(bytes);
            self.join_transactions(&mut incoming).await;
            self.adjust_compression(&incoming).await;
            results.extend(self.append(progress, &incoming).await);
            if progress.failed.len() > FAILED_MAX {
                return Err(Close(format!(
                    "Produce: batches of over {FAILED_MAX} partitions have failed"
                )));
            }
        }

        let mut results = results.into_iter();
        for ((request, frame), denied) in requests.into_iter().zip(denied) {
            let responses = request.topic_data.into_iter().map(|topic| {
                let partition_responses =
                    results.by_ref().take(topic.partition_data.len()).collect();
                message!(TopicProduceResponse {
                    name: topic.name,
                    topic_id: topic.topic_id,
                    partition_responses
                })
            });
            let response = message!(ProduceResponse {
                responses: responses.chain(denied).collect(),
                throttle_time_ms
            });
            let mut partitions =
                response.responses.iter().flat_map(|topic| &topic.partition_responses);
            if request.acks != 0 {
                frame.respond(out, &response)?;
            } else if let Some(failed) = partitions.find(|partition| partition.error_code != 0) {
                // The only way to tell a client that expects no response.
                return Err(Close(format!(
                    "Produce with acks=0 failed with error {}",
                    failed.error_code
                )));
            }
        }
        Ok(())
    }

    pub(crate) async fn wait_for_produce_memory(&self) {
        while self.produce_budget.free_bytes() == 0 {
            self.runtime.sleep(self.config.tick / 20).await;
        }
    }

    /// Leaves room in a commit for rows.
    pub(crate) fn batch_bytes_max(&self) -> usize {
        BATCH_BYTES_MAX.min(self.config.knobs.transaction_bytes_max / 3 * 2) as usize
    }

    /// Decodes the batches of the next commit. A bad batch is the last, so that a request full of highly
    /// compressed ones does not hold the thread.
    fn decode_some<'a>(&self, batches: &[Raw<'a>]) -> (Vec<Incoming<'a>>, usize) {
        let bytes_max = self.batch_bytes_max();
        let (mut incoming, mut bytes) = (Vec::new(), 0);
        for &Raw { version, acks, transactional_id, topic, topic_id, index, data } in
            batches.iter().take(self.rows_per_commit())
        {
            let codec = records::codec_of(data);
            let decoded = match acks {
                _ if version < 7 && codec == Some(Codec::Zstd) => {
                    Err(Kafka::UnsupportedCompressionType.into())
                }
                -1..=1 => records::decode_produced(data, bytes_max),
                _ => fail(Kafka::InvalidRequiredAcks, "acks must be -1, 0 or 1"),
            };
            let verbatim = decoded.as_ref().ok().and_then(|(_, verbatim)| *verbatim);
            let mut batch = decoded.map(|(batch, _)| batch);
            let typed_key =
                batch.as_mut().ok().and_then(|batch| self.store_keys(topic, index, batch));
            bytes += batch.as_ref().map_or(0, |batch| batch.records.len());
            let is_last = batch.is_err() || bytes >= bytes_max / 8;
            incoming.push(Incoming {
                transactional_id,
                topic,
                index,
                topic_id,
                codec,
                version,
                refusal: None,
                wire_bytes: data.len(),
                batch,
                verbatim: verbatim.filter(|_| typed_key.is_none()),
                typed_key,
            });
            if is_last {
                break;
            }
        }
        (incoming, bytes)
    }

    async fn join_transactions(&self, incoming: &mut [Incoming<'_>]) {
        let mut joining = BTreeMap::<_, Vec<_>>::new();
        for of in incoming.iter_mut().filter(|of| of.version >= JOINING_VERSION) {
            if let (Some(id), Ok(batch)) = (of.transactional_id, &of.batch)
                && let Some(sequence) = batch.sequence.filter(|_| batch.is_transactional)
            {
                joining.entry((id, sequence.producer_id, sequence.epoch)).or_default().push(of);
            }
        }
        for ((id, producer_id, epoch), batches) in joining {
            let names = Vec::from_iter(batches.iter().map(|of| (of.topic, of.index)));
            let joined = Box::pin(self.add_partitions_on_produce(
                id,
                Producer { id: producer_id, epoch },
                &names,
            ));
            if let Err(failure) = joined.await {
                batches.into_iter().for_each(|of| of.refusal = Some(failure.clone()));
            }
        }
    }

    async fn append(
        &self,
        progress: &mut Progress,
        incoming: &[Incoming<'_>],
    ) -> Vec<PartitionProduceResponse> {
        let mut unread = Version::ZERO;
        if self.has_bug(GatewayBug::StaleProducerRow) {
            unread = self.session.read_version().await.unwrap_or_default();
        }
        let is_known =
            incoming.iter().all(|batch| batch.is_covered(&self.store.state(), &progress.producers));
        let needed = if is_known { Version::ZERO } else { progress.version };
        let read_ends = async || self.read_ends(incoming).await;
        let outcome =
            self.store.read_and_commit(Some(needed), read_ends, |state, changes, ends| {
                if self.has_bug(GatewayBug::StaleProducerRow) {
                    changes.transaction.read_version(unread.max(state.through));
                }
                Plan::new(self, state, changes, progress, ends).build(incoming)
            });
        let ((plans, mut producers), committed) = outcome.await.unwrap_or_else(|failure| {
            ((vec![Err(failure); incoming.len()], Producers::new()), None)
        });
        if let Some(committed) = committed.as_ref().filter(|_| !producers.is_empty()) {
            producers.values_mut().for_each(|row| row.written_at(committed.position));
            (progress.version, progress.producers) = (committed.position.version, producers);
        }
        let mut responses = Vec::with_capacity(incoming.len());
        for (batch, planned) in incoming.iter().zip(plans) {
            batch.track(&mut progress.failed, &planned);

            let response =
                async { self.acknowledge(batch, planned?, committed.as_ref()).await }.await;
            let response = response.unwrap_or_else(|failure| {
                let (error_code, error_message) = (failure.code(), failure.message);
                let record_errors = if failure.error == Kafka::InvalidRecord {
                    self.record_errors(batch)
                } else {
                    Vec::new()
                };
                message!(PartitionProduceResponse {
                    error_code,
                    error_message,
                    record_errors,
                    base_offset: -1
                })
            });
            responses.push(response.with_index(batch.index));
        }
        responses
    }

    /// The ends of the partitions that have conditional batches.
    async fn read_ends(&self, incoming: &[Incoming<'_>]) -> Result<Ends> {
        let conditional = incoming
            .iter()
            .filter(|of| of.batch.as_ref().is_ok_and(|batch| batch.expected_offset.is_some()));
        let names = Vec::from_iter(conditional.map(|of| (of.topic, of.index)));
        let mut ends = Ends::new();
        if !names.is_empty() {
            for (range, _) in self.ranges.of_partitions(&names).await.into_iter().flatten() {
                // A retry must be seen as a duplicate if it is the original that has moved the end.
                self.store.reach(range.version).await?;
                ends.insert(range.state.stream, (range.end, range.version));
            }
        }
        Ok(ends)
    }

    async fn acknowledge(
        &self,
        batch: &Incoming<'_>,
        planned: Planned,
        committed: Option<&Committed>,
    ) -> Result<PartitionProduceResponse> {
        let Planned { stream, preceding, earlier, staged_offset, timestamps, is_duplicate } =
            planned;
        let preceding = if self.has_bug(GatewayBug::SharedBaseOffset) { 0 } else { preceding };
        let (base, commit_time) = match (staged_offset, earlier) {
            (Some(offset), _) => (Some(Offset(offset)), self.runtime.wall()),
            (None, Some(position)) => self.find_transaction(stream, position).await?,
            (None, None) => {
                let committed = committed.expect("the plan appended records");
                let index = committed.offsets.binary_search_by_key(&stream, |(stream, _)| *stream);
                (index.ok().and_then(|index| committed.offsets[index].1), committed.commit_time)
            }
        };
        let base = base.map(|base| base.plus(preceding.into()));
        // A duplicate may have other records than the original.
        if let Some(base) = base.filter(|_| !is_duplicate && staged_offset.is_none()) {
            self.cache_produced(batch, stream, base);
        }
        let offsets = OffsetMap::of(&self.store.state().catalog, stream);
        Ok(message!(PartitionProduceResponse {
            base_offset: base.map_or(-1, |base| offsets.record(base)),
            log_start_offset: offsets.position(self.ranges.last_known_start(stream)),
            log_append_time_ms: match timestamps {
                Timestamps::LogAppendTime => commit_time.0 as i64 / 1000,
                Timestamps::CreateTime => -1,
            },
        }))
    }

    /// Clients take DUPLICATE_SEQUENCE_NUMBER as success without an offset.
    async fn find_transaction(
        &self,
        stream: StreamId,
        (version, index): (u64, u16),
    ) -> Result<(Option<Offset>, WallTime)> {
        let runs = self
            .runtime
            .timeout(READ_TIMEOUT, self.session.runs_at(stream, Version(version)))
            .await;
        let runs = runs.ok_or_else(|| Failure::from(Kafka::RequestTimedOut))?.unwrap_or_default();
        let run = runs
            .iter()
            .find(|run| run.position.index == index)
            .ok_or(Kafka::DuplicateSequenceNumber)?;
        Ok((Some(run.offset), run.commit_time))
    }
}
