//! DeleteRecords: trims the whole versions below the offset, and keeps the exact log start offset in a row.
//!
//! The trim comes first, because a full disk always accepts trims, and only a few rows.

use common::message::Place;
use common::{Offset, StreamId};
use kafka_protocol::messages::delete_records_response::{
    DeleteRecordsPartitionResult, DeleteRecordsTopicResult,
};
use kafka_protocol::messages::{DeleteRecordsRequest, DeleteRecordsResponse};

use crate::error::{Kafka, Result};
use crate::offset_map::OffsetMap;
use crate::state::Priority;
use crate::state::rows::StartRow;
use crate::{Gateway, message};

const HIGH_WATERMARK: i64 = -1;
/// How many ticks the row waits for the trim to free disk space.
const FULL_DISK_TICKS: u32 = 30;

impl Gateway {
    pub(crate) async fn delete_records(
        &self,
        request: DeleteRecordsRequest,
    ) -> DeleteRecordsResponse {
        let mut trimmed = Vec::new();
        for topic in &request.topics {
            for partition in &topic.partitions {
                trimmed.push(
                    self.trim_partition(&topic.name, partition.partition_index, partition.offset)
                        .await,
                );
            }
        }
        let deadline = self.runtime.now().plus(self.config.tick * FULL_DISK_TICKS);
        let (mut trimmed, mut topics) = (trimmed.into_iter(), Vec::new());
        for topic in request.topics {
            let mut partitions = Vec::new();
            for (partition, trimmed) in topic.partitions.iter().zip(&mut trimmed) {
                let (low_watermark, error_code) = loop {
                    match async { self.raise_low_watermark(trimmed.clone()?).await }.await {
                        Ok(start) => break (start, 0),
                        Err(full)
                            if full.error == Kafka::KafkaStorageError
                                && self.runtime.now() < deadline =>
                        {
                            self.runtime.sleep(self.config.tick).await;
                        }
                        Err(failure) => break (-1, failure.code()),
                    }
                };
                let partition_index = partition.partition_index;
                partitions.push(message!(DeleteRecordsPartitionResult {
                    partition_index,
                    low_watermark,
                    error_code
                }));
            }
            topics.push(message!(DeleteRecordsTopicResult { name: topic.name, partitions }));
        }
        message!(DeleteRecordsResponse { topics })
    }

    /// Trims as far as native cursors allow. Returns the first offset that a complete trim leaves.
    pub(crate) async fn trim_below(&self, range: &super::Range, offset: Offset) -> Result<Offset> {
        let (version, first_offset) =
            self.session.locate(range.state.stream, Place::Offset(offset)).await?;
        if first_offset > range.state.first_offset {
            self.session.trim_up_to(range.state.stream, version).await?;
        }
        Ok(first_offset)
    }

    async fn trim_partition(
        &self,
        topic: &str,
        index: i32,
        offset: i64,
    ) -> Result<(StreamId, Offset)> {
        let (range, _) = self.ranges.of_partitions(&[(topic, index)]).await.remove(0)?;
        if !self.store.state().topic(topic)?.settings().deletes() {
            return Err(Kafka::PolicyViolation.into());
        }
        let offset = if offset == HIGH_WATERMARK { range.end } else { range.locate(offset)? };
        self.trim_below(&range, offset).await?;
        Ok((range.state.stream, offset))
    }

    async fn raise_low_watermark(&self, (stream, offset): (StreamId, Offset)) -> Result<i64> {
        let start = self.raise_start((stream, offset), Priority::Administration).await?;
        Ok(OffsetMap::of(&self.store.state().catalog, stream).position(start))
    }

    pub(crate) async fn raise_start(
        &self,
        (stream, offset): (StreamId, Offset),
        priority: Priority,
    ) -> Result<Offset> {
        let start = self.ranges.of_stream(stream).await?.start;
        let raised = self.store.transact(|state, changes| {
            changes.priority = priority;
            if state.starts.get(&stream.0).map_or(0, |stored| stored.row.0) < offset.0 {
                changes.put(&state.starts, &stream.0, &StartRow(offset.0))?;
            }
            Ok(())
        });
        match raised.await {
            // The trim alone has moved the start far enough.
            Err(full) if full.error == Kafka::KafkaStorageError && start >= offset => Ok(start),
            raised => raised.map(|()| start.max(offset)),
        }
    }
}
