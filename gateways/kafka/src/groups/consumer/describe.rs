//! ConsumerGroupDescribe.

use std::collections::BTreeSet;

use common::StreamId;
use kafka_protocol::messages::consumer_group_describe_response::{
    Assignment, DescribedGroup, Member, TopicPartitions,
};
use kafka_protocol::messages::{ConsumerGroupDescribeRequest, ConsumerGroupDescribeResponse};

use super::embedded::named;
use crate::authorize::{Guard, Permission};
use crate::error::{Close, Kafka, Result, fail};
use crate::state::rows::{ConsumerGroupRow, ConsumerRow};
use crate::wire::string;
use crate::{Gateway, message};

impl Gateway {
    pub(crate) async fn consumer_group_describe(
        &self,
        request: ConsumerGroupDescribeRequest,
        guard: &Guard,
    ) -> Result<ConsumerGroupDescribeResponse, Close> {
        let (refreshed, mut seen) = (self.store.refresh().await, BTreeSet::new());
        let groups =
            request.group_ids.into_iter().filter(|name| seen.insert(name.clone())).map(|name| {
                let described = match refreshed
                    .clone()
                    .and_then(|()| self.describe_consumer_group(&name, guard))
                {
                    Ok(group) => group.with_authorized_operations(
                        guard.group_operations(request.include_authorized_operations, &name),
                    ),
                    Err(failure) => message!(DescribedGroup {
                        error_code: failure.group_code(),
                        error_message: failure.message
                    }),
                };
                described.with_group_id(name)
            });
        Ok(message!(ConsumerGroupDescribeResponse { groups: groups.collect() }))
    }

    fn describe_consumer_group(&self, name: &str, guard: &Guard) -> Result<DescribedGroup> {
        if !guard.check(Permission::DescribeGroup(name)) {
            return Err(Kafka::GroupAuthorizationFailed.into());
        }
        let state = self.store.state();
        let Some(row) = state.consumer_group(name) else {
            return fail(
                Kafka::GroupIdNotFound,
                format!("there is no group {name:?} with the consumer protocol"),
            );
        };
        if !row.topics.keys().all(|topic| guard.shows_topic(topic)) {
            return fail(
                Kafka::TopicAuthorizationFailed,
                "the group reads topics that the client may not describe",
            );
        }
        let group = &state.groups[name].row;
        Ok(message!(DescribedGroup {
            group_state: state.group_state(name, group).into(),
            group_epoch: group.generation,
            assignment_epoch: group.generation,
            assignor_name: string(&group.protocol),
            members: state
                .consumers_of(name)
                .map(|(id, of)| self.describe_consumer(row, id, of))
                .collect(),
        }))
    }

    fn describe_consumer(
        &self,
        group: &ConsumerGroupRow,
        id: &str,
        member: &ConsumerRow,
    ) -> Member {
        let assignment = |partitions: &BTreeSet<_>| {
            let topics = named(group, partitions).into_iter().map(|(name, partitions)| {
                message!(TopicPartitions {
                    topic_id: self.topic_id(StreamId(group.topics[name].0)),
                    topic_name: string(name),
                    partitions
                })
            });
            message!(Assignment { topic_partitions: topics.collect() })
        };
        message!(Member {
            member_id: string(id),
            instance_id: member.client.instance_id.as_deref().map(string),
            rack_id: member.rack.as_deref().map(string),
            member_epoch: member.epoch,
            client_id: string(&member.client.client_id),
            client_host: string(&member.client.client_host),
            subscribed_topic_names: member
                .subscription
                .names
                .iter()
                .map(|name| string(name))
                .collect(),
            subscribed_topic_regex: Some(string(&member.subscription.regex)),
            assignment: assignment(
                &member.assigned.keys().chain(member.revoking.keys()).copied().collect()
            ),
            target_assignment: assignment(&member.target),
            member_type: (!member.is_classic()).into(),
        })
    }
}
