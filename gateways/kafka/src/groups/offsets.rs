//! OffsetCommit and OffsetDelete.
//!
//! A commit checks the member against the group's row and conflicts on that row, so it cannot land after a
//! later generation has begun. It needs nothing from the coordinator's memory.

use std::collections::BTreeSet;

use common::{GatewayBug, StreamId, Version};
use kafka_protocol::messages::offset_commit_request::OffsetCommitRequestPartition;
use kafka_protocol::messages::offset_commit_response::{
    OffsetCommitResponsePartition, OffsetCommitResponseTopic,
};
use kafka_protocol::messages::offset_delete_response::{
    OffsetDeleteResponsePartition, OffsetDeleteResponseTopic,
};
use kafka_protocol::messages::{
    OffsetCommitRequest, OffsetCommitResponse, OffsetDeleteRequest, OffsetDeleteResponse,
    TopicName, TxnOffsetCommitRequest,
};
use kafka_protocol::protocol::StrBytes;

use super::consumer::{PROTOCOL_TYPE, embedded};
use super::membership::Outcome;
use super::{NAME_BYTES_MAX, check_name, identity};
use crate::delayed::{OffsetCommits, OffsetKey};
use crate::error::{Kafka, Result, group_status};
use crate::fetch::REFUSED_OFFSET;
use crate::offset_map::OffsetMap;
use crate::state::rows::{GroupRow, OffsetRow, Phase};
use crate::state::{Changes, Priority, State, Stored};
use crate::{Gateway, message};

const METADATA_BYTES_MAX: usize = 4096;
/// How often commits rewrite the row of a group without members, so that it does not expire.
const RENEWAL: core::time::Duration = core::time::Duration::from_hours(1);
/// Every commit touches this offset of its group, and a deletion of the group depends on it.
pub(super) const ANY_STREAM: u64 = 0;

impl Gateway {
    pub(crate) async fn offset_commit(
        &self,
        mut request: OffsetCommitRequest,
        version: i16,
        own: &OffsetCommits,
    ) -> OffsetCommitResponse {
        if self.has_bug(GatewayBug::CommitUnfenced)
            && let Some(group) = self.store.state().groups.get(request.group_id.as_str())
        {
            request.generation_id_or_member_epoch = group.row.generation;
        }
        let all = request
            .topics
            .iter()
            .flat_map(|topic| topic.partitions.iter().map(|of| (&topic.name, of)));
        let mut codes = Vec::new();
        // Heartbeats may be queued behind many commits.
        let sender = identity(&request.member_id, &request.group_instance_id);
        self.groups.renew(
            &request.group_id,
            self.runtime.now(),
            sender,
            request.generation_id_or_member_epoch,
        );

        let is_member = request.generation_id_or_member_epoch >= 0;
        for some in Vec::from_iter(all).chunks(self.rows_per_commit()) {
            let committed = self.store.commit(None, |state, changes| {
                self.check_not_removed(state, own.sent)
                    .inspect_err(|_| own.is_refused.set(true))?;
                // A removed aiokafka consumer commits its old position without a generation.
                if !is_member
                    && state.catalog.is_restored()
                    && own.is_removed_from(&request.group_id)
                {
                    return Err(Kafka::UnknownMemberId.into());
                }
                let check = |key, stored: &_, row: &_, assigned| {
                    if own.is_admin && !is_member {
                        return Ok(true);
                    }
                    self.may_replace_offset(key, (stored, row), own, assigned)
                };
                changes.priority = Priority::Coordination;
                commit(state, changes, (&request, version), some, self.runtime.wall(), check)
            });
            match committed.await {
                Ok((results, committed)) => {
                    if let Some(committed) = committed {
                        let keys = results.iter().flatten().flatten().copied();
                        own.add(keys.collect(), committed.position);
                    }
                    codes.extend(results.into_iter().map(|result| group_status(&result.map(drop))));
                }
                Err(failure) => codes.extend(some.iter().map(|_| failure.group_code())),
            }
        }
        if is_member {
            codes.iter().for_each(|code| own.note_membership(&request.group_id, *code));
        }
        let mut codes = codes.into_iter();
        let topics = request.topics.into_iter().map(|topic| {
            let partitions = topic.partitions.iter().zip(&mut codes).map(|(of, error_code)| {
                message!(OffsetCommitResponsePartition {
                    partition_index: of.partition_index,
                    error_code
                })
            });
            message!(OffsetCommitResponseTopic {
                partitions: partitions.collect(),
                name: topic.name
            })
        });
        message!(OffsetCommitResponse { topics: topics.collect() })
    }

    pub(crate) async fn offset_delete(&self, request: OffsetDeleteRequest) -> OffsetDeleteResponse {
        let name = request.group_id.to_string();
        let successors = async {
            self.store.refresh().await?;
            self.store.successors(&[&name]).await
        };
        let successors = successors.await;
        let deleted = self.store.transact(|state, changes| {
            check_name(&name)?;
            let successors = successors.as_ref().map_err(Clone::clone)?;
            let group = &state.groups.get(&name).ok_or(Kafka::GroupIdNotFound)?.row;
            let subscribed = subscriptions(state, &name, group).ok_or(Kafka::NonEmptyGroup)?;
            changes.priority = Priority::Administration;
            changes.depend_on::<GroupRow>(&name)?;
            let mut stored: BTreeSet<_> =
                state.offsets_of(&name).map(|(stream, _)| stream).collect();
            let mut delete = |topic: &str, index| -> Result<()> {
                let (stream, _) = state.partition(topic, index)?;
                if subscribed.contains(topic) {
                    return Err(Kafka::GroupSubscribedToTopic.into());
                }
                let former = successors.iter().filter(|(_, new)| **new == stream).map(|of| *of.0);
                let mut all = former.chain([stream]).filter(|id| stored.remove(id));
                all.try_for_each(|id| changes.delete::<OffsetRow>(&(name.clone(), id.0)))
            };
            let topics = request.topics.iter().map(|topic| {
                let partitions = topic.partitions.iter().map(|of| {
                    let error_code = group_status(&delete(&topic.name, of.partition_index));
                    message!(OffsetDeleteResponsePartition {
                        partition_index: of.partition_index,
                        error_code
                    })
                });
                message!(OffsetDeleteResponseTopic {
                    name: topic.name.clone(),
                    partitions: partitions.collect()
                })
            });
            Ok(topics.collect())
        });
        let deleted = deleted.await;
        message!(OffsetDeleteResponse {
            error_code: group_status(&deleted),
            topics: deleted.unwrap_or_default()
        })
    }
}

impl OffsetRow {
    pub(crate) fn new(offset: i64, leader_epoch: i32, metadata: Option<&StrBytes>) -> Result<Self> {
        let metadata = metadata.cloned().unwrap_or_default().into_bytes();
        if metadata.len() > METADATA_BYTES_MAX {
            return Err(Kafka::OffsetMetadataTooLarge.into());
        }
        if offset == REFUSED_OFFSET {
            return Err(Kafka::PolicyViolation.into());
        }
        Ok(Self { offset, leader_epoch, metadata })
    }
}

impl State {
    /// The committed offset, but at most the end to which a later fork has truncated the stream.
    pub(crate) fn resume_offset(&self, stream: StreamId, stored: &Stored<OffsetRow>) -> i64 {
        let end = self.catalog.end_at_fork(stream, stored.position.version);
        let end = end.map(|end| OffsetMap::of(&self.catalog, stream).position(end));
        stored.row.offset.min(end.unwrap_or(i64::MAX))
    }

    /// Whether the group's members joined before a restore or salvage. What they have produced since may be
    /// lost, so they must join again and resume at the stored offsets.
    pub(super) fn has_abandoned_members(&self, group: &str) -> bool {
        self.groups.get(group).is_some_and(|stored| {
            stored.row.phase != Phase::Empty && self.is_before_fork(stored.position.version)
        })
    }

    /// Includes offsets of deleted streams until maintenance has removed them.
    pub(crate) fn offsets_of(
        &self,
        group: &str,
    ) -> impl Iterator<Item = (StreamId, &Stored<OffsetRow>)> + use<'_> {
        let rows = self.offsets.range((group.to_owned(), 0)..=(group.to_owned(), u64::MAX));
        rows.map(|((_, stream), stored)| (StreamId(*stream), stored))
    }
}

fn commit(
    state: &State,
    changes: &mut Changes,
    (request, version): (&OffsetCommitRequest, i16),
    partitions: &[(&TopicName, &OffsetCommitRequestPartition)],
    now: common::WallTime,
    may_replace: impl Fn(OffsetKey, &Stored<OffsetRow>, &OffsetRow, Version) -> Result<bool>,
) -> Result<Vec<Result<Option<OffsetKey>>>> {
    let name = request.group_id.to_string();
    let member = state.consumer(&name, &request.member_id).ok();
    let generation_start = state.generation_starts.get(&name).copied().unwrap_or(Version::ZERO);
    let (authorized, checksum) =
        (authorize(state, request, version), crc32c::crc32c(name.as_bytes()));
    let results = partitions.iter().map(|(topic, partition)| {
        let (stream, _) = state.partition(topic, partition.partition_index)?;
        authorized?;
        let row = OffsetRow::new(
            partition.committed_offset,
            partition.committed_leader_epoch,
            partition.committed_metadata.as_ref(),
        )?;
        let key = (name.clone(), stream.0);
        let assigned = member
            .and_then(|of| of.assigned_at(state, (topic, partition.partition_index)))
            .map_or(generation_start, |assigned| Version(assigned.version).max(generation_start));
        if let Some(stored) = state.offsets.get(&key)
            && !may_replace((checksum, stream.0), stored, &row, assigned)?
        {
            return changes.depend_on::<OffsetRow>(&key).map(|_| None);
        }
        changes.put(&state.offsets, &key, &row).map(|()| Some((checksum, stream.0)))
    });
    let results: Vec<Result<_>> = results.collect();
    if results.iter().any(Result::is_ok) {
        keep_group(state, changes, &name, now)?;
    }
    Ok(results)
}

/// Goes with each write of offsets: creates or renews the group's row, and conflicts with its changes.
pub(crate) fn keep_group(
    state: &State,
    changes: &mut Changes,
    name: &String,
    now: common::WallTime,
) -> Result<()> {
    changes.touch::<OffsetRow>(&(name.clone(), ANY_STREAM))?;
    match state.groups.get(name) {
        Some(of) if of.row.phase != Phase::Empty || state.age_of(of, now) < RENEWAL => {
            changes.depend_on::<GroupRow>(name)
        }
        group => changes.put(&state.groups, name, group.map_or(&GroupRow::default(), |of| &of.row)),
    }
}

/// A transaction may commit during a rebalance, and need not name a member.
pub(crate) fn authorize_transactional(
    state: &State,
    request: &TxnOffsetCommitRequest,
) -> Result<()> {
    check_name(&request.group_id)?;
    let group = state.groups.get(request.group_id.as_str()).map(|stored| &stored.row);
    let sender = identity(&request.member_id, &request.group_instance_id);
    let is_anonymous = sender.member_id.is_empty() && sender.instance_id.is_none();
    if request.generation_id < 0
        && (is_anonymous || group.is_none_or(|of| of.phase == Phase::Empty))
    {
        return Ok(());
    }
    if state.has_abandoned_members(&request.group_id) {
        return Err(Kafka::UnknownMemberId.into());
    }
    if state.consumer_group(&request.group_id).is_some() {
        let partitions = request.topics.iter().flat_map(|topic| {
            topic.partitions.iter().map(|of| (topic.name.as_str(), of.partition_index))
        });
        let member = state.consumer(&request.group_id, sender.member_id)?;
        return member
            .authorize_commit(state, request.generation_id, partitions)
            .map_err(|_| Kafka::IllegalGeneration.into());
    }
    Ok(group.ok_or(Kafka::IllegalGeneration)?.authorize(sender, request.generation_id)?)
}

/// A consumer that assigns partitions itself commits with generation -1, while the group has no members.
fn authorize(state: &State, request: &OffsetCommitRequest, version: i16) -> Outcome<()> {
    let group = state.groups.get(request.group_id.as_str()).map(|stored| &stored.row);
    let generation = request.generation_id_or_member_epoch;
    if request.group_id.len() > NAME_BYTES_MAX {
        return Err(Kafka::InvalidGroupId);
    }
    if generation < 0 && group.is_none_or(|group| group.phase == Phase::Empty) {
        return Ok(());
    }
    if state.has_abandoned_members(&request.group_id) {
        return Err(Kafka::UnknownMemberId);
    }
    let group = group.ok_or(if version >= 9 {
        Kafka::GroupIdNotFound
    } else {
        Kafka::IllegalGeneration
    })?;
    if state.consumer_group(&request.group_id).is_some() {
        let member = state.consumer(&request.group_id, &request.member_id)?;
        if version < 9 && !member.is_classic() {
            return Err(Kafka::UnsupportedVersion);
        }
        let partitions = request.topics.iter().flat_map(|topic| {
            topic.partitions.iter().map(|of| (topic.name.as_str(), of.partition_index))
        });
        return member.authorize_commit(state, generation, partitions);
    }
    group.authorize(identity(&request.member_id, &request.group_instance_id), generation)?;
    if group.phase == Phase::CompletingRebalance { Err(Kafka::RebalanceInProgress) } else { Ok(()) }
}

/// The topics that members subscribe to, or `None` if they are not consumers.
pub(super) fn subscriptions<'a>(
    state: &'a State,
    name: &'a str,
    group: &'a GroupRow,
) -> Option<BTreeSet<&'a str>> {
    let consumers = state.consumers_of(name).flat_map(|(_, member)| member.subscription.topics());
    let mut topics = BTreeSet::from_iter(consumers.map(String::as_str));
    for (_, metadata) in group.members.values().flat_map(|member| &member.protocols) {
        topics.extend(
            embedded::subscription(metadata).filter(|_| group.protocol_type == PROTOCOL_TYPE)?.0,
        );
    }
    Some(topics)
}
