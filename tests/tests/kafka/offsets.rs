//! Offset commits through several connections, as franz-go and admin clients send them.

use kafka::message;
use kafka::wire::string;
use kafka_protocol::ResponseError as Kafka;
use kafka_protocol::messages::join_group_request::JoinGroupRequestProtocol;
use kafka_protocol::messages::offset_commit_request::{
    OffsetCommitRequestPartition, OffsetCommitRequestTopic,
};
use kafka_protocol::messages::{
    JoinGroupRequest, JoinGroupResponse, LeaveGroupRequest, OffsetCommitRequest, SyncGroupRequest,
};
use tests::SMALL_FILES;

use crate::start;
use crate::wire::Wire;

#[test]
fn a_commit_replaces_an_offset_of_an_earlier_generation_but_not_a_newer_one() {
    let (_directory, node, mut joins) = start(SMALL_FILES);
    let mut commits = Wire::connect(&node);
    assert_eq!(commits.commit_offset("t", 1), 0);
    assert_eq!(Wire::connect(&node).commit_offset("t", 2), 0);

    let member = join(&mut joins);
    assert_eq!(commit(&mut commits, &member, 3), 0);

    assert_eq!(commit(&mut Wire::connect(&node), &member, 5), 0);
    assert_eq!(commit(&mut commits, &member, 4), Kafka::CoordinatorLoadInProgress.code());
}

#[test]
fn an_old_connection_resets_a_group_whose_members_have_left() {
    let (_directory, node, mut admin) = start(SMALL_FILES);
    assert_eq!(admin.commit_offset("t", 0), 0);
    let mut wire = Wire::connect(&node);
    let member = join(&mut wire);
    assert_eq!(commit(&mut wire, &member, 5), 0);
    let leave = message!(LeaveGroupRequest { group_id: string("g"), member_id: member.member_id });
    assert_eq!(wire.call_at(2, &leave).error_code, 0);
    assert_eq!(admin.commit_offset("t", 1), 0);

    assert_eq!(Wire::connect(&node).commit_offset("t", 3), 0);
    assert_eq!(admin.commit_offset("t", 2), Kafka::CoordinatorLoadInProgress.code());
}

fn join(wire: &mut Wire) -> JoinGroupResponse {
    let request = message!(JoinGroupRequest {
        group_id: string("g"),
        session_timeout_ms: 600_000,
        rebalance_timeout_ms: 600_000,
        protocol_type: string("consumer"),
        protocols: vec![message!(JoinGroupRequestProtocol { name: string("range") })]
    });
    // Later versions need a second request, with the member's id.
    let joined = wire.call_at(3, &request);
    let request = message!(SyncGroupRequest {
        group_id: string("g"),
        member_id: joined.member_id.clone(),
        generation_id: joined.generation_id
    });
    assert_eq!(wire.call_at(3, &request).error_code, 0);
    joined
}

fn commit(wire: &mut Wire, member: &JoinGroupResponse, committed_offset: i64) -> i16 {
    let partitions = vec![message!(OffsetCommitRequestPartition { committed_offset })];
    let request = message!(OffsetCommitRequest {
        group_id: string("g"),
        member_id: member.member_id.clone(),
        generation_id_or_member_epoch: member.generation_id,
        topics: vec![message!(OffsetCommitRequestTopic { name: string("t"), partitions })]
    });
    wire.call(&request).topics[0].partitions[0].error_code
}
