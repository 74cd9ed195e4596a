//! Applies retention to the records in snapshots. The nodes trim only the streams themselves.
//!
//! The log start offset is raised first, so that every gateway stops serving the records before their chunks
//! are freed. That also frees what DeleteRecords or a trim has left in a snapshot.

use core::time::Duration;
use std::collections::{BTreeMap, BTreeSet};

use client::snapshot::{self, Snapshot};
use common::ages::VersionAges;
use common::retention::Policy;
use common::{GatewayBug, Offset, StreamId, Version};

use crate::Gateway;
use crate::error::{Kafka, Result};
use crate::fetch::Range;
use crate::state::Priority;

#[derive(Default)]
pub(super) struct Progress {
    /// No record that is left has a lower version.
    oldest: Version,
    /// The snapshot that was last cut to a size, and that size.
    sized: (Version, u64),
    freed_below: Offset,
}

impl Gateway {
    /// Runs between compactions, because a new manifest would fail the one in progress.
    pub(super) async fn retain_snapshots(
        &self,
        streams: &mut BTreeMap<StreamId, Progress>,
        ages: &VersionAges,
    ) -> Result<()> {
        let owned = self.streams_with_snapshots();
        streams.retain(|stream, _| owned.contains(stream));
        if owned.is_empty() {
            return Ok(());
        }
        // The ledger has the policy in force, also if a native client has set it.
        let ledger = self.session.retention_of(&Vec::from_iter(owned.iter().copied())).await?;
        let round = self.ranges.of_streams(owned.iter().copied()).await?;
        for stream in owned {
            let Ok(range) = &round[&stream] else { continue };
            let policy =
                ledger.get(&stream).filter(|_| self.has_retention(stream)).map(|of| of.policy);
            let progress = streams.entry(stream).or_default();
            if let Err(error) = self.retain_snapshot(range, policy, ages, progress).await {
                tracing::warn!(code = "kafka_retention_delayed", %stream, "{error}");
            }
        }
        Ok(())
    }

    async fn retain_snapshot(
        &self,
        range: &Range,
        policy: Option<Policy>,
        ages: &VersionAges,
        progress: &mut Progress,
    ) -> Result<()> {
        let (stream, mut start) = (range.state.stream, range.start);
        if let (Some(snapshot), Some(Policy { age_ms, bytes })) = (&range.snapshot, policy) {
            let room_bytes =
                bytes.saturating_sub(snapshot::bytes_from(&range.state, snapshot.end_offset));
            let sized = (snapshot.through, room_bytes);
            if bytes > 0 && room_bytes < snapshot.bytes && sized != progress.sized {
                let kept = self
                    .store
                    .within_timeout(snapshot.start_keeping(&self.session, room_bytes))
                    .await;
                start = start.max(kept.inspect_err(|_| self.ranges.forget(stream))?);
            }
            let age_ms = if self.has_bug(GatewayBug::SnapshotExpiredEarly) { 1 } else { age_ms };
            let (expired, mut oldest) =
                (ages.older_than(Duration::from_millis(age_ms)), progress.oldest);
            if age_ms > 0 && oldest <= expired && start < snapshot.end_offset {
                (start, oldest) = self.first_unexpired(snapshot, start, expired).await?;
            }
            let raised = if start > range.start {
                self.raise_start((stream, start), Priority::Ordinary).await
            } else {
                Ok(start)
            };
            match raised {
                Ok(_) => (progress.oldest, progress.sized) = (oldest, sized),
                // The reserve of a full disk is for the operator. The new manifest has the start too.
                Err(full) if full.error == Kafka::KafkaStorageError => {}
                Err(failure) => return Err(failure),
            }
        }
        if start > progress.freed_below {
            let freed = snapshot::delete_below(&self.session, stream, start).await;
            self.ranges.forget(stream);
            progress.freed_below = freed.map(|()| start)?;
        }
        Ok(())
    }

    async fn first_unexpired(
        &self,
        snapshot: &Snapshot,
        start: Offset,
        expired: Version,
    ) -> Result<(Offset, Version)> {
        let end = (snapshot.end_offset, snapshot.through);
        if snapshot.through <= expired {
            return Ok(end);
        }
        let first =
            self.find_in_snapshot(snapshot, start, |run| run.position.version > expired).await?;
        Ok(first.map_or(end, |run| (run.offset, run.position.version)))
    }

    fn streams_with_snapshots(&self) -> BTreeSet<StreamId> {
        let (state, brokers) = (self.store.state(), self.brokers());
        let streams = state.topics.keys().flat_map(|id| state.topic_of(StreamId(*id)).streams());
        streams
            .filter(|stream| brokers.maintainer(*stream) == self.config.broker_id)
            .filter(|stream| {
                !state.is_table(*stream) && state.catalog.snapshot_stream(*stream).is_some()
            })
            .collect()
    }

    fn has_retention(&self, stream: StreamId) -> bool {
        self.store.state().topic_containing(stream).is_some_and(|topic| {
            topic.row.policies_pending == 0 && topic.settings().policy() != Policy::UNLIMITED
        })
    }
}
