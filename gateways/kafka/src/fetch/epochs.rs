//! Leader epochs, and OffsetForLeaderEpoch.
//!
//! Clients use epochs to notice that a log was truncated. A change of leader truncates nothing here; a
//! restore or salvage does, and starts an epoch. Its number follows from its version. A count would repeat
//! when the same backup is restored again, but that version grows with the time.

use core::cmp::Ordering;
use std::rc::Rc;

use client::PullFrom;
use common::{Offset, Version};
use kafka_protocol::messages::offset_for_leader_epoch_request::OffsetForLeaderPartition;
use kafka_protocol::messages::offset_for_leader_epoch_response::{
    EpochEndOffset, OffsetForLeaderTopicResult,
};
use kafka_protocol::messages::{OffsetForLeaderEpochRequest, OffsetForLeaderEpochResponse};

use super::Range;
use crate::error::{Kafka, Result};
use crate::state::State;
use crate::{Gateway, message};

/// Above the epochs of any Kafka cluster, which arrive here in copied offsets. A consumer ignores metadata
/// with a lower epoch than its committed one, and so would never find a leader.
const FIRST_EPOCH: i32 = 1_000_000_000;

/// About a second of downtime.
const VERSIONS_PER_EPOCH: u64 = 1 << 25;

/// The epochs after the first, each with the version that started it.
#[derive(Clone)]
pub(crate) struct Epochs(Rc<[(Version, i32)]>);

impl Gateway {
    pub(crate) async fn offset_for_leader_epoch(
        &self,
        request: OffsetForLeaderEpochRequest,
    ) -> OffsetForLeaderEpochResponse {
        let names = request.topics.iter().flat_map(|topic| {
            topic.partitions.iter().map(|of| (topic.topic.as_str(), of.partition))
        });
        let mut ranges = self.ranges.of_partitions(&Vec::from_iter(names)).await.into_iter();
        let mut topics = Vec::new();
        for topic in request.topics {
            let mut partitions = Vec::new();
            for (asked, range) in topic.partitions.iter().zip(&mut ranges) {
                let end =
                    self.store.within_timeout(async { self.epoch_end(&range?.0, asked).await });
                let end = end.await.unwrap_or_else(|failure| {
                    message!(EpochEndOffset {
                        error_code: failure.code_retrying(Kafka::NotLeaderOrFollower)
                    })
                });
                partitions.push(end.with_partition(asked.partition));
            }
            topics.push(message!(OffsetForLeaderTopicResult { topic: topic.topic, partitions }));
        }
        message!(OffsetForLeaderEpochResponse { topics })
    }

    async fn epoch_end(
        &self,
        range: &Range,
        asked: &OffsetForLeaderPartition,
    ) -> Result<EpochEndOffset> {
        let (epochs, leader_epoch) = (Epochs::of(&self.store.state()), asked.leader_epoch);
        epochs.check(asked.current_leader_epoch)?;
        if !(0..=epochs.current()).contains(&leader_epoch) {
            return Ok(EpochEndOffset::default());
        }
        // Another cluster's epoch says nothing about this log, so it must not look truncated.
        let next = epochs.0.iter().find(|(_, next)| (FIRST_EPOCH..*next).contains(&leader_epoch));
        let (leader_epoch, end) = match next {
            Some((start, _)) => (epochs.at(*start), self.first_offset_after(range, *start).await?),
            None => (leader_epoch, range.end),
        };
        // A client that saw the truncation would go back by itself, and keep the lost rows.
        let end_offset = match self.store.state().may_have_lost_rows(range.state.stream) {
            true => range.offsets.record(end),
            false => range.offsets.position(end),
        };
        Ok(message!(EpochEndOffset { leader_epoch, end_offset }))
    }

    /// The offset of the first record after `version`, or the partition's end.
    async fn first_offset_after(&self, range: &Range, version: Version) -> Result<Offset> {
        let after = version.max(range.state.trimmed_through);
        if let Some(snapshot) = range.snapshot.as_ref().filter(|_| version < after)
            && let Some(run) = self
                .find_in_snapshot(snapshot, range.start, |run| run.position.version > version)
                .await?
        {
            return Ok(run.offset);
        }
        if after >= range.state.last_version {
            return Ok(range.end);
        }
        let from = PullFrom::after(vec![range.state.stream], after).bytes_max(1);
        let pulled = self.session.reader(from).await?.next(range.state.last_version).await?;
        Ok(pulled
            .batches
            .iter()
            .flat_map(|batch| batch.runs())
            .next()
            .map_or(range.end, |run| run.offset))
    }
}

impl Epochs {
    pub(crate) fn of(state: &State) -> Self {
        let mut epoch = FIRST_EPOCH;
        Self(Rc::from_iter(state.catalog.forks().map(|fork| {
            let start = fork.version;
            let elapsed = (start.0 / VERSIONS_PER_EPOCH).min(FIRST_EPOCH as u64) as i32;
            epoch = (FIRST_EPOCH + elapsed).max(epoch + 1);
            (start, epoch)
        })))
    }

    pub(crate) fn current(&self) -> i32 {
        self.at(Version::MAX)
    }

    pub(super) fn has_restores(&self) -> bool {
        !self.0.is_empty()
    }

    pub(super) fn at(&self, version: Version) -> i32 {
        self.0.iter().rfind(|(start, _)| *start < version).map_or(FIRST_EPOCH, |(_, epoch)| *epoch)
    }

    /// Checks the epoch that a client takes for the current one. Those below the first stand for none.
    pub(super) fn check(&self, epoch: i32) -> Result<()> {
        match epoch.cmp(&self.current()) {
            Ordering::Less if epoch >= FIRST_EPOCH => Err(Kafka::FencedLeaderEpoch.into()),
            Ordering::Greater => Err(Kafka::UnknownLeaderEpoch.into()),
            _ => Ok(()),
        }
    }
}
