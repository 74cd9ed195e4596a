//! Decides which batches go into a commit, from the gateway's state alone.

use std::collections::BTreeMap;

use common::record::{Op, borrowed_records};
use common::{GatewayPlant, StreamId};
use kafka_protocol::messages::produce_response::BatchIndexAndErrorMessage;

use super::sequences::Admission;
use super::{Failed, Progress};
use crate::Gateway;
use crate::error::{Kafka, Result, fail};
use crate::records::{Batch, Sequence, Timestamps};
use crate::state::rows::{BatchRow, ProducerRow};
use crate::state::{Changes, State};

/// Invalid records that a response names for one batch.
const RECORD_ERRORS_MAX: usize = 16;

/// One partition's part of a request.
pub(super) struct Incoming<'a> {
    pub(super) topic: &'a str,
    pub(super) index: i32,
    pub(super) wire_bytes: usize,
    pub(super) batch: Result<Batch>,
}

/// Where a batch's records are.
#[derive(Clone, Copy)]
pub(super) struct Planned {
    pub(super) stream: StreamId,
    /// The transaction that has them, if it is not the planned one.
    pub(super) earlier: Option<(u64, u16)>,
    /// Records of that transaction and stream that precede them.
    pub(super) preceding: u32,
    pub(super) timestamps: Timestamps,
}

pub(super) type Producers = BTreeMap<(u64, i64), ProducerRow>;

pub(super) struct Plan<'a> {
    gateway: &'a Gateway,
    state: &'a State,
    changes: &'a mut Changes,
    failed: Failed,
    record_counts: BTreeMap<StreamId, u32>,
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
    ) -> Self {
        let (is_ahead, mut producers) = (progress.version > state.through, Producers::new());
        if is_ahead {
            changes.transaction.read_version(progress.version);
            producers.clone_from(&progress.producers);
        }
        Self {
            gateway,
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
        let (stream, settings) = self.state.partition(incoming.topic, incoming.index)?;
        let (bytes, bytes_max) = (incoming.wire_bytes as u64, settings.number("max.message.bytes"));
        if bytes > bytes_max {
            return fail(
                Kafka::MessageTooLarge,
                format!("the batch has {bytes} bytes; max.message.bytes is {bytes_max}"),
            );
        }
        let batch = incoming.batch.as_ref().map_err(Clone::clone)?;
        if batch.has_null_key && settings.compacts() {
            return fail(Kafka::InvalidRecord, "a compacted topic needs a key in every record");
        }
        let record_count = self.record_counts.entry(stream).or_default();
        let planned = Planned {
            stream,
            earlier: None,
            preceding: *record_count,
            timestamps: settings.timestamps(),
        };
        if let Some(sequence) = batch.sequence {
            let key = (stream.0, sequence.producer_id);
            self.changes.needs_fresh_state |= self.is_ahead && !self.producers.contains_key(&key);
            let stored =
                || self.state.producers.get(&key).map(ProducerRow::resume).unwrap_or_default();
            let row = self.producers.entry(key).or_insert_with(stored);
            if row.batches.is_empty() && !self.gateway.planted(GatewayPlant::FirstBatchOvertaken) {
                incoming.check_first(&self.failed, sequence)?;
            }
            if let Admission::Duplicate(BatchRow { position, preceding, .. }) =
                row.admit(sequence, batch.count, *record_count)?
            {
                return Ok(Planned { earlier: position, preceding, ..planned });
            }
        }
        *record_count += batch.count;
        self.changes.transaction.append_encoded(stream, batch.records.clone());
        Ok(planned)
    }
}

impl Incoming<'_> {
    /// Whether it needs no producer row beyond these.
    pub(super) fn is_covered(&self, state: &State, producers: &Producers) -> bool {
        self.sequence().is_none_or(|sequence| {
            let partition = state.partition(self.topic, self.index);
            partition
                .is_ok_and(|(stream, _)| producers.contains_key(&(stream.0, sequence.producer_id)))
        })
    }

    fn sequence(&self) -> Option<Sequence> {
        self.batch.as_ref().ok()?.sequence
    }

    /// The records for which a compacted topic refuses a well-formed batch.
    pub(super) fn null_keys(&self) -> Vec<BatchIndexAndErrorMessage> {
        let records =
            self.batch.iter().flat_map(|batch| borrowed_records(&batch.records)).flatten();
        let keyless = (0..)
            .zip(records)
            .filter(|(_, record)| record.op == Op::Append)
            .take(RECORD_ERRORS_MAX);
        keyless
            .map(|(index, _)| BatchIndexAndErrorMessage::default().with_batch_index(index))
            .collect()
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
