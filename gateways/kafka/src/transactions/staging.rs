//! Staging format 1: the batches of unfinished transactions, in the streams `__kafka/staged/N`.
//!
//! ```text
//! key = i64 producer id | u8 format | u64 stream of the partition      big-endian
//! value = the batch's records, as they go into that stream
//! ```
//!
//! A transaction's batches are those of its producer after the version that opened it.

use std::collections::BTreeMap;

use bytes::Bytes;
use client::PullFrom;
use common::catalog::Kind;
use common::retention::{Change, Policy};
use common::{Filter, StreamId, Version};

use crate::Gateway;
use crate::error::{Kafka, Result, fail};
use crate::maintenance::PASS_TICKS;
use crate::state::rows::{Producer, ProducerRow, TransactionRow};
use crate::state::{Changes, State};

const FORMAT: u8 = 1;
/// An open transaction holds back the trim of its stream only.
const STREAM_COUNT: i64 = 16;
const PULL_BYTES: u64 = 2 << 20;

/// Consecutive batches of a transaction.
#[derive(Default)]
pub(super) struct Part {
    pub(super) batches: Vec<(StreamId, Bytes)>,
    /// The new [`TransactionRow::uncopied`], unless these are the last.
    pub(super) rest: Option<(u64, u64)>,
}

/// Creates the stream in this commit if it is missing.
pub(super) fn stream_for(state: &State, changes: &mut Changes, producer: Producer) -> StreamId {
    let name = stream_name(producer.id % STREAM_COUNT);
    state.catalog.find(&name).unwrap_or_else(|| {
        let stream = state.catalog.next_id();
        changes
            .transaction
            .record(
                StreamId::CATALOG,
                &state.catalog.creation_of_kind(&name, stream, Kind::Internal),
            )
            .record(StreamId::RETENTION, &Change::policy(stream, Policy::UNLIMITED).to_record());
        stream
    })
}

impl TransactionRow {
    pub(crate) fn stage(
        &self,
        changes: &mut Changes,
        stream: StreamId,
        records: Bytes,
    ) -> Result<()> {
        changes.touch::<ProducerRow>(&(self.staging, self.producer.id))?;
        changes.transaction.put(
            StreamId(self.staging),
            encode_key(self.producer.id, stream),
            records,
        );
        Ok(())
    }

    /// The commit fails if another batch is staged first.
    pub(super) fn depend_on_staged(&self, changes: &mut Changes) -> Result<()> {
        changes.depend_on::<ProducerRow>(&(self.staging, self.producer.id))
    }
}

impl Gateway {
    /// The next batches through a version: at most `bytes_max`, unless the first is larger.
    pub(super) async fn read_staged(
        &self,
        row: &TransactionRow,
        through: Version,
        bytes_max: usize,
    ) -> Result<Part> {
        let (mut after, first_offset) = (Version(row.uncopied.0), row.uncopied.1);
        let prefix = row.producer.id.to_be_bytes();
        let from = PullFrom::after(vec![StreamId(row.staging)], after)
            .filter(Filter::new().key_prefix(prefix));
        let mut reader = self.session.reader(from.bytes_max(PULL_BYTES)).await?;
        let (mut part, mut bytes) = (Part::default(), 0);
        while after < through {
            let pulled = self.store.within_timeout(reader.next(through)).await?;
            after = pulled.through;
            for run in
                pulled.batches.iter().filter(|of| of.version <= through).flat_map(|of| of.runs())
            {
                for record in run.records() {
                    let (offset, record) = record?;
                    if offset.0 < first_offset || !record.key.starts_with(&prefix) {
                        continue;
                    }
                    bytes += record.value.len();
                    if bytes > bytes_max && !part.batches.is_empty() {
                        return Ok(Part {
                            rest: Some((run.position.version.0 - 1, offset.0)),
                            ..part
                        });
                    }
                    // A slice would keep other producers' batches in memory.
                    part.batches
                        .push((decode_key(record.key)?, Bytes::copy_from_slice(record.value)));
                }
            }
        }
        Ok(part)
    }

    pub(crate) async fn run_staging_trims(&self) {
        loop {
            self.runtime.sleep(self.config.tick * PASS_TICKS).await;
            if let Err(error) = self.trim_staging().await {
                tracing::debug!("cannot trim staged batches: {error}");
            }
        }
    }

    async fn trim_staging(&self) -> Result<()> {
        let obsolete = obsolete_versions(&self.store.state());
        if obsolete.is_empty() || self.brokers().controller() != self.config.broker_id {
            return Ok(());
        }
        let round = self.ranges.of_streams(obsolete.keys().copied()).await?;
        for (stream, version) in obsolete {
            let state = round[&stream].clone()?.state;
            if version.min(state.last_version) > state.trimmed_through {
                self.session.trim_up_to(stream, version).await?;
            }
        }
        Ok(())
    }
}

/// How far each stream may be trimmed. A transaction that `state` does not show begins after its version.
fn obsolete_versions(state: &State) -> BTreeMap<StreamId, Version> {
    let streams = (0..STREAM_COUNT).filter_map(|index| state.catalog.find(&stream_name(index)));
    let mut versions: BTreeMap<_, _> = streams.map(|stream| (stream, state.through)).collect();
    for (_, row) in state.unfinished_transactions() {
        versions
            .entry(StreamId(row.staging))
            .and_modify(|version| *version = Version(row.uncopied.0).min(*version));
    }
    versions
}

fn stream_name(index: i64) -> String {
    format!("__kafka/staged/{index}")
}

fn encode_key(producer_id: i64, stream: StreamId) -> Vec<u8> {
    [&producer_id.to_be_bytes()[..], &[FORMAT], &stream.0.to_be_bytes()].concat()
}

fn decode_key(key: &[u8]) -> Result<StreamId> {
    match key[size_of::<i64>()..].split_last_chunk() {
        Some(([FORMAT], stream)) => Ok(StreamId(u64::from_be_bytes(*stream))),
        _ => fail(Kafka::KafkaStorageError, format!("a staged batch is not in format {FORMAT}")),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn format_1_is_frozen() {
        let mut stored = *b"\0\0\0\0\0\0\0\x07\x01\0\0\0\0\0\0\0\x11";
        assert_eq!(encode_key(7, StreamId(17)), stored);
        assert_eq!(decode_key(&stored), Ok(StreamId(17)));
        stored[8] = 2;
        assert!(decode_key(&stored).is_err());
    }
}
