//! What a topic requires of each record.
//!
//! A table's limits are checked here although the proxy does so too. Its refusal would fail the other batches
//! of the commit, and would leave a decided transaction unable to finish.

use bytes::Bytes;
use common::internal::KeyCodec;
use common::record::{Op, borrowed_records, records};
use common::schema::DataType;
use common::schema::key::is_stored;
use common::{Code, StreamId, table};
use kafka_protocol::messages::produce_response::BatchIndexAndErrorMessage;

use super::plan::Incoming;
use crate::Gateway;
use crate::error::{Failure, Kafka};
use crate::records::Batch;
use crate::state::State;
use crate::topics::Settings;

/// Invalid records that a response names for one batch.
const RECORD_ERRORS_MAX: usize = 16;

/// A typed table, and the types of its key.
#[derive(PartialEq, Eq)]
pub(super) struct TypedKey(StreamId, Vec<DataType>);

impl TypedKey {
    pub(super) fn of(state: &State, stream: StreamId) -> Option<Self> {
        let schema = state.catalog.key_schema(stream)?;
        let columns = schema.key.iter().filter_map(|name| schema.column(name));
        Some(Self(stream, columns.map(|of| of.data_type.clone()).collect()))
    }
}

impl Gateway {
    /// The index of each record that the partition refuses, with the reason.
    pub(super) fn invalid_records(
        &self,
        state: &State,
        (stream, settings): (StreamId, Settings<'_>),
        batch: &Batch,
    ) -> impl Iterator<Item = (i32, Failure)> {
        let is_table = state.is_table(stream);
        let needs_keys = is_table || (batch.has_null_key && settings.compacts());
        let schema = state.catalog.schema(stream).filter(|of| of.is_typed).cloned();
        let is_checked = needs_keys || schema.is_some();
        let records = borrowed_records(if is_checked { &batch.records } else { &[] }).flatten();
        (0..).zip(records).filter_map(move |(index, record)| {
            if needs_keys && record.op == Op::Append {
                let message = "a compacted topic needs a key in every record";
                return Some((index, Failure::new(Kafka::InvalidRecord, message)));
            }
            if let Some(schema) = &schema {
                // This explains a key that could not be converted.
                let is_converted = !is_table || is_stored(record.key);
                let key = (!is_converted).then(|| Bytes::copy_from_slice(record.key));
                let key =
                    key.map_or(Ok(()), |key| KeyCodec::of_table(Some(schema)).store(key).map(drop));
                if let Err(refusal) = key.and_then(|()| schema.check_record(&record)) {
                    return Some((index, Failure::new(Kafka::InvalidRecord, refusal.detail)));
                }
            }
            let refusal = is_table
                .then(|| table::check_record(&self.config.knobs, stream, &record))?
                .err()?;
            // After MESSAGE_TOO_LARGE the Java client splits the batch by size, which a long key survives.
            let error = if refusal.code() == Code::KeyTooLong {
                Kafka::InvalidRecord
            } else {
                Kafka::MessageTooLarge
            };
            Some((index, Failure::new(error, refusal.detail)))
        })
    }

    /// Converts the keys of a batch for a typed table, and returns what that has depended on.
    pub(super) fn store_keys(
        &self,
        topic: &str,
        index: i32,
        batch: &mut Batch,
    ) -> Option<TypedKey> {
        let state = self.store.state();
        let table = state.partition(topic, index).ok()?.0;
        let codec = Some(state.catalog.codec(table)).filter(|codec| codec.is_typed())?;
        let mut converted = bytes::BytesMut::with_capacity(batch.records.len());
        for mut record in records(&batch.records).flatten() {
            record.key = codec.store(record.key.clone()).map_or(record.key, Bytes::from);
            record.encode(&mut converted);
        }
        batch.records = converted.freeze();
        TypedKey::of(&state, table)
    }

    /// For a response with INVALID_RECORD.
    pub(super) fn record_errors(&self, incoming: &Incoming<'_>) -> Vec<BatchIndexAndErrorMessage> {
        let state = self.store.state();
        let (Ok(partition), Ok(batch)) =
            (state.partition(incoming.topic, incoming.index), &incoming.batch)
        else {
            return Vec::new();
        };
        self.invalid_records(&state, partition, batch)
            .take(RECORD_ERRORS_MAX)
            .map(|(index, _)| BatchIndexAndErrorMessage::default().with_batch_index(index))
            .collect()
    }
}
