//! ListOffsets. A lookup by timestamp is exact: it searches the snapshot of a compacted partition, and then
//! the stream with a time-bounded pull.

use core::cell::RefCell;
use std::collections::BTreeMap;

use client::snapshot::Snapshot;
use client::{PullFrom, RecordRun};
use common::{Filter, Offset, StreamId, TimeKind, TimeRange, Version};
use kafka_protocol::messages::list_offsets_response::{
    ListOffsetsPartitionResponse, ListOffsetsTopicResponse,
};
use kafka_protocol::messages::{ListOffsetsRequest, ListOffsetsResponse};

use super::{CHUNK_BYTES, Epochs, Range};
use crate::error::{Kafka, Result};
use crate::records::Timestamps;
use crate::{Gateway, message};

const LATEST: i64 = -1;
const EARLIEST: i64 = -2;
const MAX_TIMESTAMP: i64 = -3;
const EARLIEST_LOCAL: i64 = -4;
const LATEST_TIERED: i64 = -5;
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
    pub(crate) async fn list_offsets(
        &self,
        request: ListOffsetsRequest,
        version: i16,
    ) -> ListOffsetsResponse {
        let names = request.topics.iter().flat_map(|topic| {
            topic
                .partitions
                .iter()
                .map(|partition| (topic.name.as_str(), partition.partition_index))
        });
        let mut ranges = self.ranges.of_partitions(&Vec::from_iter(names)).await.into_iter();
        let epochs = Epochs::of(&self.store.state());
        let mut topics = Vec::new();
        for topic in request.topics {
            let mut partitions = Vec::new();
            for (partition, range) in topic.partitions.iter().zip(&mut ranges) {
                let range = range
                    .and_then(|range| epochs.check(partition.current_leader_epoch).map(|()| range));
                let found = match (range, partition.timestamp) {
                    (Err(failure), _) => Err(failure),
                    (Ok((range, _)), LATEST) => Ok((range.offsets.position(range.end), -1)),
                    (Ok((range, _)), EARLIEST) => Ok((range.offsets.position(range.start), -1)),
                    (Ok((range, kind)), MAX_TIMESTAMP) if version >= 7 => {
                        self.store.within_timeout(self.find_max_timestamp(&range, kind)).await
                    }
                    (Ok((range, _)), EARLIEST_LOCAL) if version >= 8 => {
                        Ok((range.offsets.position(range.start), -1))
                    }
                    (Ok(_), LATEST_TIERED) if version >= 9 => Ok((-1, -1)),
                    (Ok(_), ..0) => Err(Kafka::UnsupportedVersion.into()),
                    (Ok((range, kind)), ms) => {
                        self.store.within_timeout(self.find_timestamp(&range, kind, ms)).await
                    }
                };
                let response = match found {
                    Ok((offset, timestamp)) => {
                        // After a restore, only the end's epoch is known without a read.
                        let is_known = !epochs.has_restores() || partition.timestamp == LATEST;
                        let leader_epoch = if version >= 4 && offset >= 0 && is_known {
                            epochs.current()
                        } else {
                            -1
                        };
                        message!(ListOffsetsPartitionResponse { offset, timestamp, leader_epoch })
                    }
                    Err(failure) => {
                        message!(ListOffsetsPartitionResponse {
                            error_code: failure.code_retrying(Kafka::LeaderNotAvailable)
                        })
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

    /// The first record with the highest timestamp. That is usually near the end, so the last version gives a
    /// bound with which the time index skips most of the stream.
    async fn find_max_timestamp(
        &self,
        range: &Range,
        timestamps: Timestamps,
    ) -> Result<(i64, i64)> {
        let (state, mut lookup) = (&range.state, Lookup { range, timestamps, ms: i64::MIN });
        if state.first_offset < range.end {
            lookup.raise_to_max(self.session.runs_at(state.stream, state.last_version).await?)?;
        }
        let mut offset = range.start;
        while let Some(snapshot) = range.snapshot.as_ref().filter(|_| offset < state.first_offset) {
            if let Some(next) = self.chunk_times.skip(&lookup, offset) {
                offset = next;
                continue;
            }
            let runs = self.ranges.read_snapshot(snapshot, offset).await?;
            let Some(next) = runs.last().map(RecordRun::end_offset) else { break };
            let max_ms = lookup.raise_to_max(runs)?;
            if next <= range.end {
                self.chunk_times.insert(&lookup, offset, next, max_ms);
            }
            offset = next;
        }
        let mut position = state.trimmed_through;
        while position < state.last_version {
            let pulled = self
                .session
                .reader(lookup.pull_after(position))
                .await?
                .next(state.last_version)
                .await?;
            lookup.raise_to_max(pulled.batches.iter().flat_map(|batch| batch.runs()))?;
            position = pulled.through;
        }
        self.find_timestamp(range, timestamps, lookup.ms).await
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
        let mut position = state.trimmed_through;
        let mut reader = self.session.reader(lookup.pull_after(position)).await?;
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
    fn pull_after(&self, position: Version) -> PullFrom {
        let kind = match self.timestamps {
            Timestamps::CreateTime => TimeKind::Event,
            Timestamps::LogAppendTime => TimeKind::Commit,
        };
        let times = TimeRange::new(kind, Some(self.ms.saturating_mul(1000)), None);
        let from =
            PullFrom::after(vec![self.range.state.stream], position).bytes_max(CHUNK_BYTES as u64);
        from.filter(Filter::new().within(times))
    }

    /// Returns the highest timestamp of these records within the partition, and looks for nothing lower.
    fn raise_to_max(&mut self, runs: impl IntoIterator<Item = RecordRun>) -> Result<i64> {
        let mut max_ms = i64::MIN;
        for run in runs {
            for record in run.records() {
                let (offset, record) = record?;
                if (self.range.start..self.range.end).contains(&offset) {
                    max_ms = max_ms.max(self.timestamps.ms_of(&record, run.commit_time));
                }
            }
        }
        self.ms = self.ms.max(max_ms);
        Ok(max_ms)
    }

    /// Searches the records from the partition's start to `end`.
    fn search(&self, runs: impl IntoIterator<Item = RecordRun>, end: Offset) -> Result<Searched> {
        let mut max_ms = i64::MIN;
        for run in runs {
            for record in run.records() {
                let (offset, record) = record?;
                let timestamp = self.timestamps.ms_of(&record, run.commit_time);
                if timestamp >= self.ms && (self.range.start..end).contains(&offset) {
                    return Ok(Searched::Found((self.range.offsets.record(offset), timestamp)));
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
