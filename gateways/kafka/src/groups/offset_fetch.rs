//! OffsetFetch. From version 8 on, a request has several groups; an older one is handled as one of them.

use std::collections::{BTreeMap, BTreeSet};

use common::{GatewayBug, StreamId};
use kafka_protocol::messages::offset_fetch_request::{
    OffsetFetchRequestGroup, OffsetFetchRequestTopics,
};
use kafka_protocol::messages::offset_fetch_response::{
    OffsetFetchResponseGroup, OffsetFetchResponsePartition,
    OffsetFetchResponsePartitions as Fetched, OffsetFetchResponseTopic, OffsetFetchResponseTopics,
};
use kafka_protocol::messages::{OffsetFetchRequest, OffsetFetchResponse, TopicName};
use kafka_protocol::protocol::StrBytes;

use super::committed::Committed;
use super::membership::Outcome;
use crate::authorize::{Guard, Permission};
use crate::error::{Close, Kafka, loading_status};
use crate::fetch::{Epochs, REFUSED_OFFSET};
use crate::state::State;
use crate::wire::string;
use crate::{Gateway, message};

impl Gateway {
    pub(crate) async fn offset_fetch(
        &self,
        request: OffsetFetchRequest,
        version: i16,
        guard: &Guard,
    ) -> Result<OffsetFetchResponse, Close> {
        let names = request.groups.iter().map(|of| &of.group_id).chain([&request.group_id]);
        let names = Vec::from_iter(names.map(|name| name.as_str()));
        let successors = async {
            self.store.refresh().await?;
            self.store.successors(&names).await
        };
        let (successors, looked_up) = match successors.await {
            Ok(successors) => (successors, Ok(())),
            Err(failure) => (BTreeMap::new(), Err(failure)),
        };
        let state = self.store.state();
        let requires_stable = request.require_stable && !self.has_bug(GatewayBug::UnstableOffset);
        let fetch = |group: OffsetFetchRequestGroup| {
            let checked = looked_up.clone().and_then(|()| Ok(check_member(&state, &group)?));
            let error_code = guard
                .denial(Permission::DescribeGroup(&group.group_id))
                .unwrap_or(loading_status(&checked));
            // Version 1 has an error code only for each partition.
            let has_topics = error_code == 0 || (version < 8 && group.topics.is_some());
            let topics = if has_topics {
                let committed = state.committed_offsets(&group.group_id, &successors);
                offsets(&state, guard, (&group, &committed), requires_stable, error_code)
            } else {
                Vec::new()
            };
            message!(OffsetFetchResponseGroup { group_id: group.group_id, topics, error_code })
        };
        if version >= 8 {
            let mut seen = BTreeSet::new();
            let groups = request.groups.into_iter().filter(|of| seen.insert(of.group_id.clone()));
            return Ok(message!(OffsetFetchResponse { groups: groups.map(fetch).collect() }));
        }
        let topics = request.topics.map(|topics| {
            Vec::from_iter(topics.into_iter().map(|of| {
                message!(OffsetFetchRequestTopics {
                    name: of.name,
                    partition_indexes: of.partition_indexes
                })
            }))
        });
        Ok(single(fetch(message!(OffsetFetchRequestGroup { group_id: request.group_id, topics }))))
    }
}

fn check_member(state: &State, request: &OffsetFetchRequestGroup) -> Outcome<()> {
    let member_id = request.member_id.as_deref().unwrap_or_default();
    let is_anonymous = member_id.is_empty() && request.member_epoch < 0;
    if is_anonymous
        || state.consumer_group(&request.group_id).is_none()
        || state.consumer(&request.group_id, member_id)?.epoch == request.member_epoch
    {
        return Ok(());
    }
    Err(Kafka::StaleMemberEpoch)
}

fn offsets(
    state: &State,
    guard: &Guard,
    (request, offsets): (&OffsetFetchRequestGroup, &BTreeMap<StreamId, Committed<'_>>),
    requires_stable: bool,
    group_code: i16,
) -> Vec<OffsetFetchResponseTopics> {
    let pending = state
        .unfinished_transactions()
        .take_while(|_| requires_stable)
        .filter_map(|(_, row)| row.groups.get(request.group_id.as_str()));
    let unstable = BTreeSet::from_iter(pending.flat_map(BTreeMap::keys));
    let current_epoch = Epochs::of(state).current();
    // Code 0 stands for no offset.
    let fetch = |topic: &str, index| -> Result<Fetched, i16> {
        let (stream, _) = state.partition(topic, index).or(Err(0_i16))?;
        if unstable.contains(&stream.0) {
            return Err(Kafka::UnstableOffsetCommit.code());
        }
        let Some(&Committed { row, resumes }) = offsets.get(&stream) else {
            let refused =
                message!(Fetched { committed_offset: REFUSED_OFFSET, committed_leader_epoch: -1 });
            return state
                .may_have_lost_offset(&request.group_id, stream)
                .then_some(refused)
                .ok_or(0);
        };
        // A consumer would wait forever for a higher epoch, which was copied from another cluster. With the
        // epoch of a refused offset, it would move to a valid one by itself.
        let epoch = Some(row.leader_epoch).filter(|of| *of <= current_epoch && !resumes.is_refused);
        Ok(message!(Fetched {
            committed_offset: if resumes.is_refused { REFUSED_OFFSET } else { resumes.offset },
            committed_leader_epoch: epoch.unwrap_or(-1),
            metadata: StrBytes::from_utf8(row.metadata.clone()).ok()
        }))
    };
    let wanted: Vec<(TopicName, Vec<i32>)> = match &request.topics {
        Some(topics) => {
            topics.iter().map(|of| (of.name.clone(), of.partition_indexes.clone())).collect()
        }
        None => {
            let mut topics = BTreeMap::<TopicName, Vec<i32>>::new();
            for (topic, index) in offsets.keys().filter_map(|stream| state.partition_of(*stream)) {
                topics.entry(string(topic)).or_default().push(index);
            }
            topics.into_iter().filter(|(name, _)| guard.shows_topic(name)).collect()
        }
    };
    let topics = wanted.into_iter().map(|(name, indexes)| {
        let refusal = Some(group_code)
            .filter(|code| *code != 0)
            .or_else(|| guard.denial(Permission::DescribeTopic(&name)));
        let partitions = indexes.into_iter().map(|index| {
            refusal
                .map_or_else(|| fetch(&name, index), Err)
                .unwrap_or_else(|error_code| message!(Fetched { committed_offset: -1, error_code }))
                .with_partition_index(index)
        });
        message!(OffsetFetchResponseTopics { partitions: partitions.collect(), name })
    });
    topics.collect()
}

fn single(group: OffsetFetchResponseGroup) -> OffsetFetchResponse {
    let partition = |of: Fetched| {
        message!(OffsetFetchResponsePartition {
            partition_index: of.partition_index,
            committed_offset: of.committed_offset,
            committed_leader_epoch: of.committed_leader_epoch,
            metadata: of.metadata,
            error_code: of.error_code
        })
    };
    let topics = group.topics.into_iter().map(|of| {
        message!(OffsetFetchResponseTopic {
            name: of.name,
            partitions: of.partitions.into_iter().map(partition).collect()
        })
    });
    message!(OffsetFetchResponse { topics: topics.collect(), error_code: group.error_code })
}
