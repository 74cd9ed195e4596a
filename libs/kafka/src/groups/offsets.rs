//! OffsetCommit, OffsetFetch and OffsetDelete.
//!
//! A commit checks the member against the group's row and conflicts on that row, so it cannot land after a
//! later generation has begun. It needs nothing from the coordinator's memory.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Buf;
use common::{GatewayBug, StreamId};
use kafka_protocol::messages::offset_commit_request::OffsetCommitRequestPartition;
use kafka_protocol::messages::offset_commit_response::{
    OffsetCommitResponsePartition, OffsetCommitResponseTopic,
};
use kafka_protocol::messages::offset_delete_response::{
    OffsetDeleteResponsePartition, OffsetDeleteResponseTopic,
};
use kafka_protocol::messages::offset_fetch_response::{
    OffsetFetchResponsePartition, OffsetFetchResponseTopic,
};
use kafka_protocol::messages::{
    OffsetCommitRequest, OffsetCommitResponse, OffsetDeleteRequest, OffsetDeleteResponse,
    OffsetFetchRequest, OffsetFetchResponse, TopicName, TxnOffsetCommitRequest,
};
use kafka_protocol::protocol::StrBytes;

use super::membership::Outcome;
use super::{NAME_BYTES_MAX, check_name, identity};
use crate::delayed::{OffsetCommits, OffsetKey};
use crate::error::{Kafka, Result, group_status};
use crate::state::rows::{GroupRow, OffsetRow, Phase};
use crate::state::{Changes, State, Stored};
use crate::wire::string;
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
        for some in Vec::from_iter(all).chunks(self.rows_per_commit()) {
            let committed = self.store.commit(None, |state, changes| {
                self.check_not_removed(state, own.sent)
                    .inspect_err(|_| own.is_refused.set(true))?;
                let check =
                    |key, stored: &_, row: &_| self.may_replace_offset(key, (stored, row), own);
                commit(state, changes, &request, some, self.runtime.wall(), check)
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

    pub(crate) async fn offset_fetch(&self, request: OffsetFetchRequest) -> OffsetFetchResponse {
        let error_code = group_status(&self.store.refresh().await);
        let state = self.store.state();
        let offsets: BTreeMap<_, _> =
            state.offsets_of(&request.group_id).filter(|_| error_code == 0).collect();
        let is_checked =
            request.require_stable && error_code == 0 && !self.has_bug(GatewayBug::UnstableOffset);
        let pending = state
            .unfinished_transactions()
            .filter(|_| is_checked)
            .filter_map(|(_, row)| row.groups.get(request.group_id.as_str()));
        let unstable: BTreeSet<_> = pending.flat_map(BTreeMap::keys).collect();
        let wanted: Vec<(TopicName, Vec<i32>)> = match request.topics {
            Some(topics) => {
                topics.into_iter().map(|topic| (topic.name, topic.partition_indexes)).collect()
            }
            None => {
                let mut topics = BTreeMap::<TopicName, Vec<i32>>::new();
                for (topic, index) in
                    offsets.keys().filter_map(|stream| state.partition_of(*stream))
                {
                    topics.entry(string(topic)).or_default().push(index);
                }
                topics.into_iter().collect()
            }
        };
        let topics = wanted.into_iter().map(|(name, indexes)| {
            let partitions = indexes.into_iter().map(|partition_index| {
                let stream = state.partition(&name, partition_index).ok();
                match stream.and_then(|(stream, _)| offsets.get_key_value(&stream)) {
                    _ if stream.is_some_and(|(stream, _)| unstable.contains(&stream.0)) => {
                        let (committed_offset, error_code) =
                            (-1, Kafka::UnstableOffsetCommit.code());
                        message!(OffsetFetchResponsePartition {
                            partition_index,
                            committed_offset,
                            error_code
                        })
                    }
                    Some((stream, stored @ Stored { row, .. })) => {
                        message!(OffsetFetchResponsePartition {
                            partition_index,
                            committed_offset: state.resume_offset(*stream, stored),
                            committed_leader_epoch: row.leader_epoch,
                            metadata: StrBytes::from_utf8(row.metadata.clone()).ok(),
                        })
                    }
                    None => message!(OffsetFetchResponsePartition {
                        partition_index,
                        committed_offset: -1,
                        error_code
                    }),
                }
            });
            message!(OffsetFetchResponseTopic { partitions: partitions.collect(), name })
        });
        message!(OffsetFetchResponse { topics: topics.collect(), error_code })
    }

    pub(crate) async fn offset_delete(&self, request: OffsetDeleteRequest) -> OffsetDeleteResponse {
        let name = request.group_id.to_string();
        let deleted = self.store.transact(|state, changes| {
            check_name(&name)?;
            let group = &state.groups.get(&name).ok_or(Kafka::GroupIdNotFound)?.row;
            let subscribed = subscriptions(group).ok_or(Kafka::NonEmptyGroup)?;
            changes.depend_on::<GroupRow>(&name)?;
            let mut stored: BTreeSet<_> =
                state.offsets_of(&name).map(|(stream, _)| stream).collect();
            let mut delete = |topic: &str, index| -> Result<()> {
                let (stream, _) = state.partition(topic, index)?;
                if subscribed.contains(topic.as_bytes()) {
                    return Err(Kafka::GroupSubscribedToTopic.into());
                }
                if stored.remove(&stream) {
                    changes.delete::<OffsetRow>(&(name.clone(), stream.0))
                } else {
                    Ok(())
                }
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
        Ok(Self { offset, leader_epoch, metadata })
    }
}

impl State {
    /// A group that was ahead of a stream which a restore has cut would skip the new records.
    pub(crate) fn resume_offset(&self, stream: StreamId, stored: &Stored<OffsetRow>) -> i64 {
        let end = self.catalog.cut_end(stream, stored.position.version);
        end.map_or(stored.row.offset, |end| stored.row.offset.min(end.0 as i64))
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
    request: &OffsetCommitRequest,
    partitions: &[(&TopicName, &OffsetCommitRequestPartition)],
    now: common::WallTime,
    may_replace: impl Fn(OffsetKey, &Stored<OffsetRow>, &OffsetRow) -> Result<bool>,
) -> Result<Vec<Result<Option<OffsetKey>>>> {
    let name = request.group_id.to_string();
    let group = state.groups.get(&name).map(|stored| &stored.row);
    let (authorized, checksum) = (authorize(group, request), crc32c::crc32c(name.as_bytes()));
    let results = partitions.iter().map(|(topic, partition)| {
        let (stream, _) = state.partition(topic, partition.partition_index)?;
        authorized?;
        let row = OffsetRow::new(
            partition.committed_offset,
            partition.committed_leader_epoch,
            partition.committed_metadata.as_ref(),
        )?;
        let key = (name.clone(), stream.0);
        if let Some(stored) = state.offsets.get(&key)
            && !may_replace((checksum, stream.0), stored, &row)?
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
    Ok(group.ok_or(Kafka::IllegalGeneration)?.authorize(sender, request.generation_id)?)
}

/// A consumer that assigns partitions itself commits with generation -1, while the group has no members.
fn authorize(group: Option<&GroupRow>, request: &OffsetCommitRequest) -> Outcome<()> {
    let generation = request.generation_id_or_member_epoch;
    if request.group_id.len() > NAME_BYTES_MAX {
        return Err(Kafka::InvalidGroupId);
    }
    if generation < 0 && group.is_none_or(|group| group.phase == Phase::Empty) {
        return Ok(());
    }
    let group = group.ok_or(Kafka::IllegalGeneration)?;
    group.authorize(identity(&request.member_id, &request.group_instance_id), generation)?;
    if group.phase == Phase::CompletingRebalance { Err(Kafka::RebalanceInProgress) } else { Ok(()) }
}

/// The topics that members subscribe to, or `None` if they are not consumers.
fn subscriptions(group: &GroupRow) -> Option<BTreeSet<&[u8]>> {
    let mut topics = BTreeSet::new();
    for (_, metadata) in group.members.values().flat_map(|member| &member.protocols) {
        // Every version of a subscription starts with its version and its topics.
        let mut rest = metadata.get(2..).filter(|_| group.protocol_type == "consumer")?;
        for _ in 0..rest.try_get_u32().ok()? {
            let bytes = usize::from(rest.try_get_u16().ok()?);
            topics.insert(rest.split_off(..bytes)?);
        }
    }
    Some(topics)
}
