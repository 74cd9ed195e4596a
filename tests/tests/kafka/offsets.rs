//! Offset commits through several connections, as franz-go and admin clients send them.

use kafka::message;
use kafka::wire::string;
use kafka_protocol::ResponseError as Kafka;
use kafka_protocol::messages::join_group_request::JoinGroupRequestProtocol;
use kafka_protocol::messages::offset_commit_request::{
    OffsetCommitRequestPartition, OffsetCommitRequestTopic,
};
use kafka_protocol::messages::{
    ApiVersionsRequest, FindCoordinatorRequest, JoinGroupRequest, JoinGroupResponse,
    LeaveGroupRequest, MetadataRequest, OffsetCommitRequest, OffsetFetchRequest, SyncGroupRequest,
};
use tests::{SMALL_FILES, corrupt, millrace};

use crate::kafka::wire::Wire;
use crate::kafka::{start, wait_until};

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

#[test]
fn only_the_admin_client_of_librdkafka_replaces_a_newer_offset() {
    let (_directory, node, _) = start(SMALL_FILES);
    let refused = Kafka::CoordinatorLoadInProgress.code();
    let cases = [("librdkafka", true, 0), ("librdkafka", false, refused), ("kgo", true, refused)];
    for (name, finds_coordinator, expected) in cases {
        let mut wire = Wire::connect(&node);
        wire.call_at(3, &message!(ApiVersionsRequest { client_software_name: string(name) }));
        if finds_coordinator {
            wire.call_at(2, &message!(FindCoordinatorRequest { key: string("g") }));
        }
        assert_eq!(wire.commit_offset("t", 1), 0);
        assert_eq!(Wire::connect(&node).commit_offset("t", 5), 0);
        assert_eq!(wire.commit_offset("t", 2), expected, "{name}");
    }
}

#[test]
fn a_salvage_removes_the_members_of_a_group_and_reuses_no_epoch_or_offset() {
    let (directory, mut node, mut wire) = start(SMALL_FILES);
    let member = join(&mut wire);
    node.cli(&["stream", "create", "other"]);
    node.cli(&["append", "other", "to be damaged"]);
    node.cli(&["append", "t", "kept"]);
    // As if the topic's tail had been lost without a trace.
    assert_eq!(commit(&mut wire, &member, 3), 0);
    let epoch = |wire: &mut Wire| {
        let request = message!(MetadataRequest { topics: None });
        wire.call_at(13, &request).topics[0].partitions[0].leader_epoch
    };
    let before = epoch(&mut wire);
    node.kill();
    assert!(corrupt(directory.path(), "to be damaged"));
    let path = directory.path().to_str().unwrap();
    let _ = millrace(&["cluster", "recover", "--dir", path, "--accept-loss"]).with_code(0);
    node.start_again();

    let mut wire = Wire::connect(&node);
    assert!(epoch(&mut wire) > before);
    assert_eq!(commit(&mut wire, &member, 4), Kafka::UnknownMemberId.code());
    wait_until(|| Wire::connect(&node).commit_offset("other", 1) == 0);
    assert_eq!(wire.commit_offset("t", 4), Kafka::UnknownMemberId.code());
    assert_eq!(join(&mut wire).members.len(), 1);
    assert_eq!(stored(&mut wire).0, 1);

    // A consumer that stores its own offset.
    node.cli(&["append", "t", "first", "second", "third"]);
    assert!(wire.fetch("t", 3).records.unwrap().ends_with(b"first\0"));
}

#[test]
fn a_leader_epoch_above_the_current_one_is_not_returned() {
    let (_directory, _node, mut wire) = start(SMALL_FILES);
    for (committed_leader_epoch, expected) in [(7, 7), (1_000_000_001, -1)] {
        let partitions = vec![message!(OffsetCommitRequestPartition { committed_leader_epoch })];
        let topics = vec![message!(OffsetCommitRequestTopic { name: string("t"), partitions })];
        wire.call_at(8, &message!(OffsetCommitRequest { group_id: string("g"), topics }));
        assert_eq!(stored(&mut wire), (0, expected));
    }
}

/// The offset and its leader epoch.
fn stored(wire: &mut Wire) -> (i64, i32) {
    let request = message!(OffsetFetchRequest { group_id: string("g"), topics: None });
    let topics = wire.call_at(7, &request).topics;
    let partition = &topics.iter().find(|of| of.name.as_str() == "t").unwrap().partitions[0];
    (partition.committed_offset, partition.committed_leader_epoch)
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
