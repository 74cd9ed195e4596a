//! Stored bytes of register formats and of protocols.

use common::archive::{ArchiveId, Eviction};
use common::configuration::{Configuration, PlacementChange, Reconfiguration, Sources};
use common::internal::{ClusterId, ClusterRecord, FeatureLevel, FileNode, NodeProfile, Setting};
use common::membership::{SlotId, SlotMap};
use common::message::{
    CommitProbe, Configure, Copied, CopiedWithEvictions, Copy, Degraded, DegradedReason, MoveCopy,
    MovePoll, MoveReport, NodeHeartbeat, PullProbe, SizedCopy,
};
use common::placement::Placement;
use common::register::RegisterState;
use common::wire::{self, Envelope};
use common::{
    Epoch, Incarnation, Message, NodeId, Offset, Peer, RequestId, Role, StreamId, Version, WallTime,
};

const REGISTER: &[u8] = include_bytes!("../../data/formats/register-5");
const FRAMES: &[u8] = include_bytes!("../../data/formats/protocol-3");
const REGISTER_6: &[u8] = include_bytes!("../../data/formats/register-6");
const FRAMES_4: &[u8] = include_bytes!("../../data/formats/protocol-4");
const FRAMES_8: &[u8] = include_bytes!("../../data/formats/protocol-8");
const FRAMES_9: &[u8] = include_bytes!("../../data/formats/protocol-9");
const FRAMES_11: &[u8] = include_bytes!("../../data/formats/protocol-11");
const FRAMES_12: &[u8] = include_bytes!("../../data/formats/protocol-12");
const FRAMES_13: &[u8] = include_bytes!("../../data/formats/protocol-13");
const FRAMES_14: &[u8] = include_bytes!("../../data/formats/protocol-14");
const REGISTER_8: &[u8] = include_bytes!("../../data/formats/register-8");
const FRAMES_17: &[u8] = include_bytes!("../../data/formats/protocol-17");
const REQUESTS_17: &[u8] = include_bytes!("../../data/formats/protocol-17-requests");
const BACKLOG_17: &[u8] = include_bytes!("../../data/formats/protocol-17-backlog");
const PEER: Peer = Peer { node: NodeId(1), incarnation: Incarnation(2) };

#[test]
fn register_format_5_is_frozen_and_used_only_with_a_configuration() {
    let mut state = RegisterState { epoch: Epoch(9), ..RegisterState::empty() };
    assert_eq!(state.encode()[4], 4, "earlier releases can read it");
    state.membership.seats.configure(configuration());
    assert_eq!(RegisterState::decode(REGISTER).unwrap(), state);
    assert_eq!(state.encode(), REGISTER);
    for length in 1..REGISTER.len() {
        assert!(RegisterState::decode(&REGISTER[..length]).is_err(), "{length} bytes");
    }
}

#[test]
fn the_frames_of_protocol_3_are_frozen() {
    let mut wanted = Reconfiguration::default();
    (wanted.add, wanted.remove) = (vec![NodeId(4)], vec![NodeId(2)]);
    (wanted.replication, wanted.spread, wanted.proxy_count) = (Some(3), Some(true), Some(5));
    wanted.cancels = true;
    let mut seats = SlotMap::new();
    seats.configure(configuration());
    let server = PEER.endpoint(Role::LogServer);
    let messages: [Message; 3] = [
        Configure { request: RequestId(7), wanted }.into(),
        Degraded { server, reason: DegradedReason::Full }.into(),
        copy(seats).into(),
    ];
    assert_eq!(frames(messages, 3), FRAMES);
}

#[test]
fn register_format_6_is_frozen_and_used_only_with_min_replicas() {
    let mut state = RegisterState { epoch: Epoch(9), ..RegisterState::empty() };
    state.membership.seats = slots_with_minimum();
    assert_eq!(RegisterState::decode(REGISTER_6).unwrap(), state);
    assert_eq!((state.encode()[4], &state.encode()[..]), (6, REGISTER_6));
}

#[test]
fn the_frames_of_protocol_4_are_frozen() {
    let mut wanted = Reconfiguration::default();
    wanted.min_replicas = Some(2);
    let mut heartbeat = NodeHeartbeat::default();
    (heartbeat.tick, heartbeat.hears_receiver, heartbeat.can_lead) = (7, true, true);
    (heartbeat.unreachable, heartbeat.hung) = (vec![NodeId(2)], vec![NodeId(3)]);
    (heartbeat.leader, heartbeat.flush_us) = (Some((NodeId(4), Epoch(9))), Some(500));
    (heartbeat.disk_wait_ms, heartbeat.stalled_percent) = (50, 10);
    let copy = copy(slots_with_minimum());
    let messages = [
        Configure { request: RequestId(7), wanted }.into(),
        heartbeat.into(),
        CommitProbe::new(1).into(),
        CommitProbe::new(2).reply().into(),
        PullProbe::new(3).into(),
        PullProbe::new(4).reply().into(),
        SizedCopy::new(copy.clone(), 4096).into(),
        copy.into(),
    ];
    assert_eq!(frames(messages, 4), FRAMES_4);
}

#[test]
fn the_frames_of_protocol_8_and_the_fingerprints_of_placements_are_frozen() {
    let target = configuration().change.unwrap().target;
    let mut report = MoveReport::new(target.fingerprint(), vec![(SlotId(2), 300)], 40);
    (report.room_bytes, report.is_near) = (5000, true);
    let messages = [
        MovePoll::new(target, true).into(),
        report.into(),
        MoveCopy::new(SizedCopy::new(copy(slots_with_minimum()), 4096)).into(),
    ];
    assert_eq!(frames(messages, 8), FRAMES_8);
}

#[test]
fn the_frame_of_protocol_9_is_frozen() {
    let mut eviction = Eviction::empty(StreamId(17), Offset(2));
    (eviction.archive, eviction.last, eviction.end_offset) =
        (ArchiveId::new(7), Version(50), Offset(10));
    (eviction.bytes, eviction.commit_time) = (600, WallTime(99));
    let copied = Copied {
        round: 1,
        after: Version(5),
        through: Version(60),
        is_all: true,
        is_damaged: false,
        trims: Vec::new(),
        versions: Vec::new(),
        blocks: Vec::new(),
        payload: common::Payload::new(),
    };
    let written = frames([CopiedWithEvictions::new(copied, vec![eviction]).into()], 9);
    assert_eq!(written, FRAMES_9);
}

#[test]
fn the_frames_of_paged_copies_are_frozen() {
    use common::internal::TrimStamp;
    use common::message::{CopiedPage, CopiedTrim, PagedCopy};
    let sized = SizedCopy::new(copy(slots_with_minimum()), 4096);
    let copied = Copied {
        round: 1,
        after: Version(5),
        through: Version(5),
        is_all: false,
        is_damaged: false,
        trims: vec![CopiedTrim {
            stream: StreamId(17),
            through: Version(4),
            first_offset: Offset(2),
        }],
        versions: Vec::new(),
        blocks: Vec::new(),
        payload: common::Payload::new(),
    };
    let evictions = vec![Eviction::empty(StreamId(17), Offset(2))];
    let messages = [
        PagedCopy { sized, is_move: true, trims_after: TrimStamp(7), trims_max: 8 }.into(),
        CopiedPage { copied, evictions, trims_through: TrimStamp(9), has_more_trims: true }.into(),
    ];
    let written = frames(messages, 11);
    assert_eq!(written, FRAMES_11);
}

#[test]
fn the_frames_of_protocol_12_are_frozen() {
    use common::message::{
        VersionReply, VersionReplyWithDeletions, VersionRequest, VersionRequestWithDeletions,
    };
    let (request, streams) = (VersionRequest { number: 2, answered: 1 }, vec![StreamId(17)]);
    let reply = VersionReply {
        number: 2,
        previous_version: Version(5),
        version: Version(6),
        commit_time: WallTime(7),
        moved: None,
    };
    let deletions = common::internal::Deletions::new(Version(4), streams.clone());
    let full = [
        VersionRequestWithDeletions { request, streams }.into(),
        VersionReplyWithDeletions { reply: reply.clone(), deletions }.into(),
    ];
    assert_eq!(
        full.each_ref().map(Message::downgraded),
        [Some(request.into()), Some(reply.into())]
    );
    assert_eq!(frames(full, 12), FRAMES_12);
}

#[test]
fn a_view_has_only_the_id_and_the_level_and_older_clients_get_neither() {
    let view = |seats| {
        Message::from(common::message::ClusterView {
            request: RequestId(1),
            epoch: Epoch(2),
            recovery_version: Version(3),
            proxies: Vec::new(),
            log_servers: Vec::new(),
            absent: Vec::new(),
            replication: 1,
            seats,
            phase: String::new(),
            addresses: Vec::new(),
            cluster: String::new(),
            joined_changes: 0,
        })
    };
    for level in [4, 5].map(FeatureLevel) {
        let mut slots = SlotMap::new();
        slots.reconfigure(|configuration| {
            configuration.record.clone_from(&slots_with_record().configuration().record);
            configuration.raise_feature_level(level);
        });
        let shown = slots.for_clients();
        assert_eq!(shown.configuration().record, Some(ClusterRecord::new(ClusterId(7))));
        assert_eq!(shown.configuration().feature_level(), Some(level));
        assert_eq!(shown.protocol(), 17);
        assert_eq!(view(shown).downgraded(), Some(view(SlotMap::new())));
    }
}

#[test]
fn the_frames_of_protocol_13_are_frozen() {
    use common::message::{
        CommitKind, CommitRequest, Durable, DurableWithoutReaders, KafkaCommit, LogState, PushAck,
    };
    let acks = vec![PushAck { version: Version(5), base_offsets: vec![Offset(3)] }];
    let durable = Durable { durable: Version(6), acks, state: LogState::Open };
    let mut request = CommitRequest::empty(CommitKind::User, RequestId(7));
    request.payload.push("records".into());
    let full = [
        DurableWithoutReaders(durable.clone()).into(),
        KafkaCommit { request: request.clone(), batches: vec![(StreamId(17), "batch".into())] }
            .into(),
    ];
    assert_eq!(
        full.each_ref().map(Message::downgraded),
        [Some(durable.into()), Some(request.into())]
    );
    assert_eq!(frames(full, 13), FRAMES_13);
}

#[test]
fn the_frames_of_protocol_14_are_frozen() {
    use common::message::{CommitBatch, CommitKind, CommitRequest, SectionEntry};
    let mut request = CommitRequest::empty(CommitKind::User, RequestId(7));
    request.payload.push("records".into());
    let section = |id| SectionEntry { stream: StreamId(id), record_count: 1, bytes: 2 };
    request.sections = [16, 17, 16].map(section).into();
    let batch = |indexes| Message::from(CommitBatch { request: request.clone(), indexes });
    assert_eq!(frames([batch(vec![0, 0, 1])], 14), FRAMES_14);

    let (at, message) = (PEER.endpoint(Role::Client), batch(vec![0, 0, 1, 2]));
    let too_long = wire::encode(&Envelope { from: at, to: at, epoch: Epoch(1), message });
    assert!(wire::decode(&too_long.to_bytes(), PEER, PEER.node).is_err());
}

#[test]
fn register_format_8_is_frozen() {
    let mut state = RegisterState { epoch: Epoch(9), ..RegisterState::empty() };
    state.membership.seats = slots_with_record();
    assert_eq!(RegisterState::decode(REGISTER_8).unwrap(), state);
    assert_eq!((state.encode()[4], &state.encode()[..]), (8, REGISTER_8));
    for length in 1..REGISTER_8.len() {
        assert!(RegisterState::decode(&REGISTER_8[..length]).is_err(), "{length} bytes");
    }
}

#[test]
fn the_table_servers_of_register_format_8_are_frozen() {
    let stored = include_bytes!("../../data/formats/register-8-table-servers");
    let mut state = RegisterState { epoch: Epoch(9), ..RegisterState::empty() };
    state.membership.seats = slots_with_record();
    state.membership.seats.reconfigure(|of| of.table_servers = vec![NodeId(4), NodeId(5)]);
    assert_eq!((state.encode()[4], &state.encode()[..]), (8, &stored[..]));
    assert_eq!(RegisterState::decode(stored).unwrap(), state);
}

#[test]
fn the_frames_of_protocol_17_are_frozen() {
    use common::message::{ClusterView, NodeView};
    let view = ClusterView {
        request: RequestId(7),
        epoch: Epoch(9),
        recovery_version: Version(5),
        proxies: vec![PEER.endpoint(Role::Proxy(0))],
        log_servers: vec![PEER.endpoint(Role::LogServer)],
        absent: vec![NodeId(2)],
        replication: 2,
        seats: SlotMap::new(),
        phase: "serving".to_owned(),
        addresses: Vec::new(),
        cluster: "orders".to_owned(),
        joined_changes: 3,
    };
    let profile = NodeProfile {
        cluster: Some(ClusterId(7)),
        level: FeatureLevel(5),
        address: Some("db1:7070".to_owned()),
        settings: Setting::ALL.into_iter().zip(10..).collect(),
    };
    let mut heartbeat = NodeHeartbeat::default();
    heartbeat.cluster = Some(ClusterId(7));
    let written = [
        frames([NodeView { view, profile }.into(), copy(slots_with_record()).into()], 17),
        // Earlier releases ignore the id.
        frames([heartbeat.into()], 4),
    ];
    assert_eq!(written.concat(), FRAMES_17);
}

#[test]
fn the_requests_of_protocol_17_are_frozen() {
    use common::message::{
        CommitKind, CommitRequest, EndReservation, RepeatCommit, Reserve, Reserved,
    };
    let (request, id) = (RequestId(7), common::internal::ReservationId(8));
    let ranges = common::Ranges::from_ranges([common::KeyRange::point(b"key")]);
    let repeated = CommitRequest::empty(CommitKind::User, request);
    let all = [
        Reserve { request, id, duration_ms: 9, ranges }.into(),
        Reserved { request }.into(),
        EndReservation { id, within_ms: 9 }.into(),
        RepeatCommit { request: repeated, earlier: RequestId(6) }.into(),
    ];
    assert_eq!(frames(all, 17), REQUESTS_17);
}

#[test]
fn the_messages_of_protocol_17_for_more_nodes_are_frozen() {
    use common::message::{Configure, ProxyLoad, UseProxy};
    let configure = |table_servers: Option<Vec<NodeId>>, min_replicas| {
        let mut wanted = Reconfiguration::default();
        wanted.table_servers = table_servers;
        wanted.min_replicas = min_replicas;
        Configure { request: RequestId(1), wanted }.into()
    };
    let messages = [
        ProxyLoad { load: 7 }.into(),
        UseProxy { index: 2 }.into(),
        configure(Some(vec![NodeId(4), NodeId(5)]), Some(2)),
        configure(Some(Vec::new()), None),
    ];
    assert_eq!(frames(messages, 17), include_bytes!("../../data/formats/protocol-17-scale"));
}

#[test]
fn the_backlog_of_protocol_17_is_frozen() {
    let backlog = common::message::ProxyBacklog { oldest: 7, bytes: 8 };
    assert_eq!(frames([backlog.into()], 17), BACKLOG_17);
}

/// Encodes messages of one protocol version, and checks that they decode to themselves.
fn frames(messages: impl IntoIterator<Item = Message>, protocol: u16) -> Vec<u8> {
    let (server, mut written) = (PEER.endpoint(Role::LogServer), Vec::new());
    for message in messages {
        assert_eq!(message.protocol(), protocol);
        let envelope = Envelope { from: server, to: server, epoch: Epoch(9), message };
        let frame = wire::encode(&envelope).to_bytes();
        assert_eq!(wire::decode(&frame, PEER, PEER.node).unwrap(), envelope);
        written.extend(frame);
    }
    written
}

fn copy(seats: SlotMap) -> Copy {
    Copy {
        round: 1,
        node: NodeId(4),
        whole: vec![NodeId(1)],
        others: Vec::new(),
        replication: 2,
        seats,
        wants_all_trims: true,
        after: Version(5),
        through: Version(6),
    }
}

fn slots_with_minimum() -> SlotMap {
    let (mut seats, mut configuration) = (SlotMap::new(), configuration());
    configuration.min_replicas = Some(2);
    seats.configure(configuration);
    seats
}

fn slots_with_record() -> SlotMap {
    let mut slots = slots_with_minimum();
    let address = Some("db1:7070".to_owned());
    slots.reconfigure(|configuration| {
        configuration.raise_feature_level(FeatureLevel(5));
        configuration.record = Some(ClusterRecord {
            id: ClusterId(7),
            forked_from: Some(ClusterId(6)),
            nodes: vec![FileNode { node: NodeId(1), address, is_removed: true }],
            settings: Setting::ALL.into_iter().zip(10..).collect(),
            assigned_in: vec![(NodeId(4), Epoch(8))],
        });
    });
    slots
}

/// Every field of format 5 is set.
fn configuration() -> Configuration {
    let racks = |count| Placement::new((1..=count).map(|slot| (SlotId(slot), Some(slot % 2))), 2);
    let change_to = |target| PlacementChange {
        target,
        is_spread: true,
        prepared: Vec::new(),
        allows_single_replica: true,
    };
    let mut configuration = Configuration::default();
    configuration.begin_change(&racks(2), change_to(racks(3)), Epoch(3));
    configuration.complete_change(&racks(2), Epoch(5));
    configuration.begin_change(&racks(3), change_to(racks(4)), Epoch(8));
    configuration.previous = Some(Sources {
        whole: vec![PEER.endpoint(Role::LogServer)],
        others: vec![NodeId(2)],
        replication: 2,
        domains: racks(3).shared_domains(),
    });
    (configuration.proxy_count, configuration.resolver_count) = (Some(3), Some(2));
    configuration.file_checksum = Some(0x0102_0304);
    configuration
}
