//! ListOffsets. A lookup by timestamp is exact: it searches the snapshot of a compacted partition, and then
//! the stream with a time-bounded pull.

use core::cell::RefCell;
use std::collections::BTreeMap;

use client::snapshot::Snapshot;
use client::{PullFrom, RecordRun};
use common::{Filter, Offset, StreamId, TimeKind, TimeRange};
use kafka_protocol::messages::list_offsets_response::{
    ListOffsetsPartitionResponse, ListOffsetsTopicResponse,
};
use kafka_protocol::messages::{ListOffsetsRequest, ListOffsetsResponse};

use super::{CHUNK_BYTES, Range};
use crate::error::{Kafka, Result};
use crate::records::Timestamps;
use crate::{Gateway, message};

const LATEST: i64 = -1;
const EARLIEST: i64 = -2;
const CACHED_CHUNKS_MAX: usize = 1 << 18;

/// The latest timestamps of snapshot chunks that were searched, by stream and first offset. They stay upper
/// bounds in later snapshots, because compaction only removes records.
#[derive(Default)]
pub(crate) struct ChunkTimes(RefCell<BTreeMap<(StreamId, Offset), ChunkTime>>);

/// The end offset, and the latest timestamp of that type.
type ChunkTime = (Offset, Timestamps, i64);

struct Lookup<'a> {
    range: &'a Range,
    timestamps: Timestamps,
    ms: i64,
}

enum Searched {
    /// The offset and timestamp.
    Found((i64, i64)),
    Earlier {
        max_ms: i64,
    },
}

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
        let lookup = Lookup { range, timestamps, ms };
        if let Some(snapshot) = &range.snapshot
            && let Some(found) = self.search_snapshot(&lookup, snapshot).await?
        {
            return Ok(found);
        }
        Ok(self.search_stream(&lookup).await?.unwrap_or((-1, -1)))
    }

    async fn search_snapshot(
        &self,
        lookup: &Lookup<'_>,
        snapshot: &Snapshot,
    ) -> Result<Option<(i64, i64)>> {
        let end = lookup.range.state.first_offset;
        let mut offset = lookup.range.start;
        while offset < end {
            if let Some(next) = self.chunk_times.skip(lookup, offset) {
                offset = next;
                continue;
            }
            let runs = self.ranges.read_snapshot(snapshot, offset).await?;
            let Some(next) = runs.last().map(|run| run.end_offset().min(end)) else { break };
            match lookup.search(runs, end)? {
                Searched::Found(found) => return Ok(Some(found)),
                Searched::Earlier { max_ms } => {
                    self.chunk_times.insert(lookup, offset, next, max_ms)
                }
            }
            offset = next;
        }
        Ok(None)
    }

    async fn search_stream(&self, lookup: &Lookup<'_>) -> Result<Option<(i64, i64)>> {
        let Range { state, end, .. } = lookup.range;
        let kind = match lookup.timestamps {
            Timestamps::CreateTime => TimeKind::Event,
            Timestamps::LogAppendTime => TimeKind::Commit,
        };
        let times = TimeRange::new(kind, Some(lookup.ms.saturating_mul(1000)), None);
        let mut position = state.trimmed_through;
        let from = PullFrom::after(vec![state.stream], position).bytes_max(CHUNK_BYTES as u64);
        let mut reader = self.session.reader(from.filter(Filter::new().within(times))).await?;
        while position < state.last_version {
            let pulled = reader.next(state.last_version).await?;
            let runs = pulled.batches.iter().flat_map(|batch| batch.runs());
            if let Searched::Found(found) = lookup.search(runs, *end)? {
                return Ok(Some(found));
            }
            position = pulled.through;
        }
        Ok(None)
    }
}

impl Lookup<'_> {
    /// Searches the records from the partition's start to `end`.
    fn search(&self, runs: impl IntoIterator<Item = RecordRun>, end: Offset) -> Result<Searched> {
        let mut max_ms = i64::MIN;
        for run in runs {
            for record in run.records() {
                let (offset, record) = record?;
                let timestamp = self.timestamps.ms_of(&record, run.commit_time);
                if timestamp >= self.ms && (self.range.start..end).contains(&offset) {
                    return Ok(Searched::Found((offset.0 as i64, timestamp)));
                }
                max_ms = max_ms.max(timestamp);
            }
        }
        Ok(Searched::Earlier { max_ms })
    }
}

impl ChunkTimes {
    /// The end of the chunk at `offset`, if all its records are known to be too early.
    fn skip(&self, lookup: &Lookup<'_>, offset: Offset) -> Option<Offset> {
        let (end, timestamps, max_ms) =
            *self.0.borrow().get(&(lookup.range.state.stream, offset))?;
        (timestamps == lookup.timestamps && max_ms < lookup.ms).then_some(end)
    }

    fn insert(&self, lookup: &Lookup<'_>, start: Offset, end: Offset, max_ms: i64) {
        let mut chunks = self.0.borrow_mut();
        if chunks.len() >= CACHED_CHUNKS_MAX {
            chunks.clear();
        }
        chunks.insert((lookup.range.state.stream, start), (end, lookup.timestamps, max_ms));
    }
}
