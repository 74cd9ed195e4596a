//! Decides which batches go into a commit, from the gateway's state alone.

use std::collections::BTreeMap;

use common::{GatewayBug, Offset, StreamId, Version};

use super::sequences::Admission;
use super::validate::TypedKey;
use super::{Failed, Progress};
use crate::Gateway;
use crate::error::{Failure, Kafka, Result, fail};
use crate::offset_map::OffsetMap;
use crate::records::{Batch, Codec, Sequence, Timestamps, Verbatim};
use crate::state::rows::{BatchRow, Producer, ProducerRow, Status, TransactionRow};
use crate::state::{Changes, State};

/// A Kafka transaction may stage this many times the knob `transaction_bytes_max`.
const STAGED_COMMITS_MAX: u64 = 64;

/// One partition's part of a request.
pub(super) struct Incoming<'a> {
    pub(super) transactional_id: Option<&'a str>,
    pub(super) topic: &'a str,
    pub(super) index: i32,
    pub(super) topic_id: Option<uuid::Uuid>,
    pub(super) codec: Option<Codec>,
    pub(super) version: i16,
    /// Why the partition could not be added to the transaction.
    pub(super) refusal: Option<Failure>,
    pub(super) wire_bytes: usize,
    pub(super) batch: Result<Batch>,
    /// The one for which the batch's keys were converted.
    pub(super) typed_key: Option<TypedKey>,
    pub(super) verbatim: Option<Verbatim<'a>>,
}

/// Where a batch's records are.
#[derive(Clone, Copy)]
pub(super) struct Planned {
    pub(super) stream: StreamId,
    /// The transaction that has them, if it is not the planned one.
    pub(super) earlier: Option<(u64, u16)>,
    /// Records of that transaction and stream that precede them.
    pub(super) preceding: u32,
    /// For a batch of a Kafka transaction: a lower bound of its offset.
    pub(super) staged_offset: Option<u64>,
    pub(super) timestamps: Timestamps,
    pub(super) is_duplicate: bool,
}

pub(super) type Producers = BTreeMap<(u64, i64), ProducerRow>;
/// End offsets, each with a version through which it holds.
pub(super) type Ends = BTreeMap<StreamId, (Offset, Version)>;

pub(super) struct Plan<'a> {
    gateway: &'a Gateway,
    state: &'a State,
    changes: &'a mut Changes,
    failed: Failed,
    record_counts: BTreeMap<StreamId, u32>,
    ends: Ends,
    /// By transactional producer, with earlier commits.
    staged_bytes: BTreeMap<i64, u64>,
    producers: Producers,
    /// The read version is ahead of `state`, so only the rows that `producers` began with are known at it.
    is_ahead: bool,
}

impl<'a> Plan<'a> {
    pub(super) fn new(
        gateway: &'a Gateway,
        state: &'a State,
        changes: &'a mut Changes,
        progress: &Progress,
        ends: Ends,
    ) -> Self {
        let (is_ahead, mut producers) = (progress.version > state.through, Producers::new());
        if is_ahead {
            changes.transaction.read_version(progress.version);
            producers.clone_from(&progress.producers);
        }
        if let Some(version) = ends.values().map(|(_, version)| *version).min() {
            changes.transaction.read_version(version);
        }
        Self {
            gateway,
            ends,
            staged_bytes: BTreeMap::new(),
            state,
            changes,
            failed: progress.failed.clone(),
            record_counts: BTreeMap::new(),
            producers,
            is_ahead,
        }
    }

    /// Each batch's result, and the rows that the commit writes.
    pub(super) fn build(
        mut self,
        incoming: &[Incoming<'_>],
    ) -> Result<(Vec<Result<Planned>>, Producers)> {
        let mut plans = Vec::with_capacity(incoming.len());
        for batch in incoming {
            let planned = self.add(batch);
            self.changes.needs_fresh_state |=
                !planned.as_ref().is_ok_and(|of| of.earlier.is_none());
            batch.track(&mut self.failed, &planned);
            plans.push(planned);
        }
        self.producers
            .retain(|_, row| row.batches.last().is_some_and(|last| last.position.is_none()));
        for (key, row) in &self.producers {
            self.changes.put(&self.state.producers, key, row)?;
        }
        Ok((plans, self.producers))
    }

    fn add(&mut self, incoming: &Incoming<'_>) -> Result<Planned> {
        self.gateway.check_topic_id(self.state, incoming.topic, incoming.topic_id)?;
        let (stream, settings) = self.state.partition(incoming.topic, incoming.index)?;
        let (bytes, bytes_max) = (incoming.wire_bytes as u64, settings.number("max.message.bytes"));
        if bytes > bytes_max {
            return fail(
                Kafka::MessageTooLarge,
                format!("the batch has {bytes} bytes; max.message.bytes is {bytes_max}"),
            );
        }
        let batch = incoming.batch.as_ref().map_err(Clone::clone)?;
        if incoming.typed_key != TypedKey::of(self.state, stream) {
            return fail(
                Kafka::UnknownTopicOrPartition,
                "the topic has just been created, or has a new key",
            );
        }
        if let Some((_, failure)) =
            self.gateway.invalid_records(self.state, (stream, settings), batch).next()
        {
            return Err(failure);
        }
        let planned = Planned {
            stream,
            earlier: None,
            preceding: 0,
            staged_offset: None,
            timestamps: settings.timestamps(),
            is_duplicate: false,
        };
        match batch.sequence.filter(|_| batch.is_transactional) {
            Some(sequence) => self.stage(incoming, batch, sequence, planned),
            None => self.append(incoming, batch, planned),
        }
    }

    fn append(
        &mut self,
        incoming: &Incoming<'_>,
        batch: &Batch,
        mut planned: Planned,
    ) -> Result<Planned> {
        let stream = planned.stream;
        planned.preceding = *self.record_counts.entry(stream).or_default();
        let mut producer = None;
        if let Some(sequence) = batch.sequence {
            let mut row = self.producer_row(incoming, stream, sequence)?;
            if let Admission::Duplicate(original) =
                row.admit(sequence, batch.count, planned.preceding)?
            {
                return Ok(planned.duplicate_of(original));
            }
            producer = Some(((stream.0, sequence.producer_id), row));
        }
        if let Some(expected) = batch.expected_offset {
            self.check_offset(planned, expected)?;
        }
        self.producers.extend(producer);
        self.record_counts.insert(stream, planned.preceding + batch.count);
        self.changes.append(stream, batch.records.clone());
        if let Some(verbatim) = incoming.as_fetched(self.state, stream) {
            self.changes.transaction.offer_kafka_batch(stream, &verbatim.at(Offset::ZERO, 0).0);
        }
        Ok(planned)
    }

    fn stage(
        &mut self,
        incoming: &Incoming<'_>,
        batch: &Batch,
        sequence: Sequence,
        planned: Planned,
    ) -> Result<Planned> {
        let id =
            incoming.transactional_id.ok_or(Kafka::TransactionalIdAuthorizationFailed)?.to_owned();
        let (stream, producer) =
            (planned.stream, Producer { id: sequence.producer_id, epoch: sequence.epoch });
        incoming.refusal.clone().map_or(Ok(()), Err)?;
        let transaction = self.gateway.transaction_of(self.state, &id, producer)?;
        let end = match (transaction.status, transaction.partitions.get(&stream.0)) {
            (Status::Ongoing, Some(end)) => *end,
            (Status::OverLimit, _) => {
                return fail(Kafka::RecordListTooLarge, "the transaction was aborted for its size");
            }
            _ => {
                let error = if incoming.version == 11 {
                    Kafka::TransactionAbortable
                } else {
                    Kafka::InvalidTxnState
                };
                return fail(error, "the partition is not in an open transaction");
            }
        };
        let mut row = self.producer_row(incoming, stream, sequence)?;
        if let Admission::Duplicate(original) = row.admit(sequence, batch.count, 0)? {
            return Ok(planned.duplicate_of(original));
        }
        let bytes = batch.records.len() as u64;
        self.grow(&id, transaction, bytes)?;
        transaction.stage(self.changes, stream, batch.records.clone())?;
        let staged_offset = Some(row.count_staged(transaction.begun, end, bytes));
        self.producers.insert((stream.0, producer.id), row);
        Ok(Planned { staged_offset, ..planned })
    }

    /// Makes the commit depend on the transaction, or aborts it if these bytes are too many.
    fn grow(&mut self, id: &String, transaction: &TransactionRow, bytes: u64) -> Result<()> {
        let total = self
            .staged_bytes
            .entry(transaction.producer.id)
            .or_insert_with(|| transaction.staged_bytes(self.state));
        *total += bytes;
        let total_max = STAGED_COMMITS_MAX * self.gateway.config.knobs.transaction_bytes_max;
        if *total <= total_max {
            return self.changes.depend_on::<TransactionRow>(id);
        }
        self.changes.put_transaction(self.state, id, &transaction.closed(Status::OverLimit))?;
        fail(
            Kafka::RecordListTooLarge,
            format!("the transaction has {total} bytes; the limit is {total_max}"),
        )
    }

    /// A copy, because the batch may still be refused.
    fn producer_row(
        &mut self,
        incoming: &Incoming<'_>,
        stream: StreamId,
        sequence: Sequence,
    ) -> Result<ProducerRow> {
        let key = (stream.0, sequence.producer_id);
        self.changes.needs_fresh_state |= self.is_ahead && !self.producers.contains_key(&key);
        let row = self
            .producers
            .get(&key)
            .cloned()
            .or_else(|| self.state.producers.get(&key).map(ProducerRow::resume));
        if row.is_none() && !self.gateway.has_bug(GatewayBug::FirstBatchOvertaken) {
            incoming.check_first(&self.failed, sequence)?;
        }
        Ok(row.unwrap_or_default())
    }

    fn check_offset(&mut self, planned: Planned, expected: u64) -> Result<()> {
        let (end, _) = self.ends.get(&planned.stream).ok_or_else(Failure::unavailable)?;
        let end = end.plus(planned.preceding.into());
        let offsets = OffsetMap::of(&self.state.catalog, planned.stream);
        if !offsets.is_end(end, expected) {
            let next = offsets.record(end);
            return fail(
                Kafka::InvalidRecord,
                format!("millrace.expected-offset is {expected}, but the next offset is {next}"),
            );
        }
        if !self.gateway.has_bug(GatewayBug::EndUnread) {
            self.changes.transaction.read_end(planned.stream);
        }
        Ok(())
    }
}

impl Planned {
    const fn duplicate_of(self, original: BatchRow) -> Self {
        let BatchRow { position, preceding, staged_offset, .. } = original;
        Self { earlier: position, preceding, staged_offset, is_duplicate: true, ..self }
    }
}

impl Incoming<'_> {
    /// Whether it needs nothing of the state beyond these producer rows.
    pub(super) fn is_covered(&self, state: &State, producers: &Producers) -> bool {
        if self.batch.as_ref().is_ok_and(|of| of.is_transactional || of.expected_offset.is_some()) {
            return false;
        }
        self.sequence().is_none_or(|sequence| {
            let partition = state.partition(self.topic, self.index);
            partition
                .is_ok_and(|(stream, _)| producers.contains_key(&(stream.0, sequence.producer_id)))
        })
    }

    fn sequence(&self) -> Option<Sequence> {
        self.batch.as_ref().ok()?.sequence
    }

    pub(super) fn track(&self, failed: &mut Failed, planned: &Result<Planned>) {
        let Some(sequence) = self.sequence() else { return };
        if planned.is_err() && !self.overtakes(failed, sequence) {
            failed.insert(self.key(sequence), sequence);
        } else if planned.is_ok() && !failed.is_empty() {
            failed.remove(&self.key(sequence));
        }
    }

    /// A producer without a row starts at 0, unless its row has expired or its topic was re-created. Clients
    /// resend in order, so a batch that comes again with no earlier one ahead of it has overtaken nothing.
    /// Refusing it for good would be fatal to librdkafka.
    fn check_first(&self, failed: &Failed, sequence: Sequence) -> Result<()> {
        if self.overtakes(failed, sequence) {
            fail(Kafka::OutOfOrderSequenceNumber, "an earlier batch of the producer has failed")
        } else if sequence.first != 0 && failed.get(&self.key(sequence)) != Some(&sequence) {
            fail(
                Kafka::NotEnoughReplicas,
                "the producer's earlier batches are unknown; resend in order",
            )
        } else {
            Ok(())
        }
    }

    fn overtakes(&self, failed: &Failed, sequence: Sequence) -> bool {
        let earlier = failed.get(&self.key(sequence));
        earlier.is_some_and(|earlier| {
            earlier.epoch == sequence.epoch && earlier.first < sequence.first
        })
    }

    fn key(&self, sequence: Sequence) -> (u32, i32, i64) {
        (crc32c::crc32c(self.topic.as_bytes()), self.index, sequence.producer_id)
    }
}
