//! The rules for groups and their offsets.

use kafka_protocol::messages::delete_groups_response::DeletableGroupResult;
use kafka_protocol::messages::describe_groups_response::DescribedGroup;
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
    FindCoordinatorResponse, OffsetCommitResponse, OffsetDeleteResponse, OffsetFetchResponse,
};

use super::Permission::{
    DescribeGroup, DescribeTopic, DescribeTransactionalId, ReadTopic, UseGroup,
};
use super::rule;
use crate::groups::TRANSACTION_KEY;
use crate::message;

rule!(FindCoordinatorRequest => FindCoordinatorResponse, |request, guard, handle| {
    let needed = match request.key_type {
        TRANSACTION_KEY => DescribeTransactionalId(&request.key),
        _ => DescribeGroup(&request.key),
    };
    match guard.denial(needed) {
        Some(error_code) => {
            message!(FindCoordinatorResponse { error_code, node_id: (-1).into(), port: -1 })
        }
        None => handle(request).await,
    }
});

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

rule!(OffsetFetchRequest => OffsetFetchResponse, |request, guard, handle| {
    let whole = guard.denial(DescribeGroup(&request.group_id));
    // Version 1 has an error code only for each partition.
    let denied = guard.take_denied(
        request.topics.as_mut().unwrap_or(&mut Vec::new()),
        |topic| whole.or_else(|| guard.denial(DescribeTopic(&topic.name))),
        |topic, error_code| {
            let partitions = topic.partition_indexes.iter().map(|&partition_index| {
                let committed_offset = -1;
                message!(OffsetFetchResponsePartition { partition_index, committed_offset, error_code })
            });
            let name = topic.name.clone();
            message!(OffsetFetchResponseTopic { name, partitions: partitions.collect() })
        },
    );
    let mut response = match whole {
        Some(error_code) => message!(OffsetFetchResponse { error_code }),
        None => handle(request).await,
    };
    response.topics.retain(|topic| guard.shows_topic(&topic.name));
    response.topics.extend(denied);
    response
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
