//! ListOffsets.
//!
//! The log is indexed by commit time, and Kafka asks by record time. So a small partition is scanned whole,
//! which is exact. In a large one the scan starts [`CLOCK_SKEW_MS`] before the timestamp's commit time, and
//! after [`SCAN_BYTES_MAX`] it returns the offset reached, which may be early.

use common::WallTime;
use common::message::Place;
use kafka_protocol::messages::list_offsets_response::{
    ListOffsetsPartitionResponse, ListOffsetsTopicResponse,
};
use kafka_protocol::messages::{ListOffsetsRequest, ListOffsetsResponse};

use super::cursor::Cursor;
use super::{CHUNK_BYTES, Range};
use crate::error::{Kafka, Result};
use crate::records::Timestamps;
use crate::{Gateway, message};

const LATEST: i64 = -1;
const EARLIEST: i64 = -2;
const SCAN_BYTES_MAX: u64 = 16 << 20;
/// In a large partition, a record dated further ahead of its commit may be missed.
const CLOCK_SKEW_MS: u64 = 10_000;

impl Gateway {
    pub(crate) async fn list_offsets(&self, request: ListOffsetsRequest) -> ListOffsetsResponse {
        let names = request.topics.iter().flat_map(|topic| {
            topic
                .partitions
                .iter()
                .map(|partition| (topic.name.as_str(), partition.partition_index))
        });
        let mut ranges = self.ranges.of_partitions(&Vec::from_iter(names)).await.into_iter();
        let mut topics = Vec::new();
        for topic in request.topics {
            let mut partitions = Vec::new();
            for (partition, range) in topic.partitions.iter().zip(&mut ranges) {
                let found = match (range, partition.timestamp) {
                    (Err(failure), _) => Err(failure),
                    (Ok((range, _)), LATEST) => Ok((range.end.0 as i64, -1)),
                    (Ok((range, _)), EARLIEST) => Ok((range.start.0 as i64, -1)),
                    (Ok(_), ..0) => Err(Kafka::UnsupportedVersion.into()),
                    (Ok((range, kind)), ms) => {
                        self.store.within_timeout(self.find_timestamp(&range, kind, ms)).await
                    }
                };
                let response = match found {
                    Ok((offset, timestamp)) => {
                        message!(ListOffsetsPartitionResponse { offset, timestamp })
                    }
                    Err(failure) => {
                        message!(ListOffsetsPartitionResponse { error_code: failure.code() })
                    }
                };
                partitions.push(response.with_partition_index(partition.partition_index));
            }
            topics.push(message!(ListOffsetsTopicResponse { name: topic.name, partitions }));
        }
        message!(ListOffsetsResponse { topics })
    }

    /// The offset and timestamp of the first record at or after `ms`, or -1 for both.
    async fn find_timestamp(
        &self,
        range: &Range,
        timestamps: Timestamps,
        ms: i64,
    ) -> Result<(i64, i64)> {
        let (stream, mut cursor) = (range.state.stream, Cursor::at(range.start));
        let is_large =
            range.state.bytes + range.snapshot.as_ref().map_or(0, |of| of.bytes) > SCAN_BYTES_MAX;
        if is_large {
            let time = WallTime((ms as u64).saturating_sub(CLOCK_SKEW_MS).saturating_mul(1000));
            let (_, offset) = self.session.locate(stream, Place::Time(time)).await?;
            if offset > range.state.first_offset {
                cursor.offset = cursor.offset.max(offset);
            }
        }
        let (mut found, mut bytes) = (None, 0);
        while found.is_none() && cursor.offset < range.end {
            cursor.orient(range);
            match cursor.resume {
                Some(_) => self.pull([(stream, &mut cursor)].into(), CHUNK_BYTES).await?,
                None => self.seek(&mut cursor, range).await?,
            }
            cursor.drain(|offset, commit_time, record| {
                let timestamp = timestamps.ms_of(record, commit_time);
                bytes += record.encoded.len() as u64;
                let is_found = timestamp >= ms || (is_large && bytes > SCAN_BYTES_MAX);
                found = is_found.then_some((offset.0 as i64, timestamp.max(0)));
                !is_found
            })?;
        }
        Ok(found.unwrap_or((-1, -1)))
    }
}
