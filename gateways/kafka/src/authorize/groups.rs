//! The rules for groups and their offsets.

use kafka_protocol::messages::delete_groups_response::DeletableGroupResult;
use kafka_protocol::messages::describe_groups_response::DescribedGroup;
use kafka_protocol::messages::offset_commit_response::{
    OffsetCommitResponsePartition, OffsetCommitResponseTopic,
};
use kafka_protocol::messages::offset_delete_response::{
    OffsetDeleteResponsePartition, OffsetDeleteResponseTopic,
};
use kafka_protocol::messages::{OffsetCommitResponse, OffsetDeleteResponse};

use super::Permission::{DescribeGroup, DescribeTopic, ReadTopic, UseGroup};
use super::rule;
use crate::message;

macro_rules! membership_rule {
    ($request:ident => $response:ident) => {
        rule!($request => $response, |request, guard, handle| {
            match guard.denial(UseGroup(&request.group_id)) {
                Some(code) => Self::Response::default().with_error_code(code),
                None => handle(request).await,
            }
        });
    };
}

membership_rule!(JoinGroupRequest => JoinGroupResponse);
membership_rule!(SyncGroupRequest => SyncGroupResponse);
membership_rule!(HeartbeatRequest => HeartbeatResponse);
membership_rule!(LeaveGroupRequest => LeaveGroupResponse);

rule!(OffsetCommitRequest => OffsetCommitResponse, |request, guard, handle| {
    let whole = guard.denial(UseGroup(&request.group_id));
    let denied = guard.take_denied(
        &mut request.topics,
        |topic| whole.or_else(|| guard.denial(ReadTopic(&topic.name))),
        |topic, error_code| {
            let partitions = topic.partitions.iter().map(|of| {
                let partition_index = of.partition_index;
                message!(OffsetCommitResponsePartition { partition_index, error_code })
            });
            let name = topic.name.clone();
            message!(OffsetCommitResponseTopic { name, partitions: partitions.collect() })
        },
    );
    // Even an empty commit renews the member's session.
    let mut response =
        if whole.is_some() { OffsetCommitResponse::default() } else { handle(request).await };
    response.topics.extend(denied);
    response
});

rule!(ConsumerGroupHeartbeatRequest => ConsumerGroupHeartbeatResponse, |request, guard, handle| {
    let mut topics = request.subscribed_topic_names.iter().flatten();
    let denial = guard.denial(UseGroup(&request.group_id));
    match denial.or_else(|| topics.find_map(|topic| guard.denial(DescribeTopic(topic)))) {
        Some(code) => Self::Response::default().with_error_code(code),
        None => handle(request).await,
    }
});

rule!(OffsetDeleteRequest => OffsetDeleteResponse, |request, guard, handle| {
    if let Some(error_code) = guard.denial(UseGroup(&request.group_id)) {
        return message!(OffsetDeleteResponse { error_code });
    }
    let denied = guard.take_denied(
        &mut request.topics,
        |topic| guard.denial(ReadTopic(&topic.name)),
        |topic, error_code| {
            let partitions = topic.partitions.iter().map(|of| {
                let partition_index = of.partition_index;
                message!(OffsetDeleteResponsePartition { partition_index, error_code })
            });
            let name = topic.name.clone();
            message!(OffsetDeleteResponseTopic { name, partitions: partitions.collect() })
        },
    );
    let mut response = handle(request).await;
    response.topics.extend(denied);
    response
});

rule!(ListGroupsRequest => ListGroupsResponse, |request, guard, handle| {
    let mut response = handle(request).await;
    response.groups.retain(|group| guard.shows(DescribeGroup(&group.group_id)));
    response
});

rule!(DescribeGroupsRequest => DescribeGroupsResponse, |request, guard, handle| {
    let denied = guard.take_denied(
        &mut request.groups,
        |group| guard.denial(DescribeGroup(group)),
        |group, error_code| message!(DescribedGroup { group_id: group.clone(), error_code }),
    );
    let mut response = handle(request).await;
    response.groups.extend(denied);
    response
});

rule!(DeleteGroupsRequest => DeleteGroupsResponse, |request, guard, handle| {
    let denied = guard.take_denied(
        &mut request.groups_names,
        |group| guard.denial(UseGroup(group)),
        |group, error_code| message!(DeletableGroupResult { group_id: group.clone(), error_code }),
    );
    let mut response = handle(request).await;
    response.results.extend(denied);
    response
});
