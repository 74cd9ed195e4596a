//! The operations of Kafka clients: every API that the gateway has.

use std::collections::BTreeSet;

use common::record::Record;
use kafka::message;
use kafka::protocol::ResponseError::{self, *};
use kafka::protocol::messages::add_partitions_to_txn_request::AddPartitionsToTxnTopic;
use kafka::protocol::messages::create_partitions_request::CreatePartitionsTopic;
use kafka::protocol::messages::create_topics_request::CreatableTopic;
use kafka::protocol::messages::delete_records_request::{
    DeleteRecordsPartition, DeleteRecordsTopic,
};
use kafka::protocol::messages::describe_configs_request::DescribeConfigsResource;
use kafka::protocol::messages::describe_producers_request::TopicRequest;
use kafka::protocol::messages::list_offsets_request::{ListOffsetsPartition, ListOffsetsTopic};
use kafka::protocol::messages::metadata_request::MetadataRequestTopic;
use kafka::protocol::messages::offset_commit_request::{
    OffsetCommitRequestPartition, OffsetCommitRequestTopic,
};
use kafka::protocol::messages::offset_delete_request::{
    OffsetDeleteRequestPartition, OffsetDeleteRequestTopic,
};
use kafka::protocol::messages::offset_fetch_request::OffsetFetchRequestTopic;
use kafka::protocol::messages::offset_for_leader_epoch_request::OffsetForLeaderTopic;
use kafka::protocol::messages::txn_offset_commit_request::{
    TxnOffsetCommitRequestPartition, TxnOffsetCommitRequestTopic,
};
use kafka::protocol::messages::*;
use kafka::protocol::protocol::Request;
use kafka::wire::{APIS, string};

use super::matrix::Row;
use super::rig::Kafka;
use crate::kafka::wire::{batch, fetch_request, produce_request};

const TOPIC: &str = "a.log";
const GROUP: &str = "a-group";
const TRANSACTION: &str = "a-transaction";
const RESOURCE_TOPIC: i8 = 2;
const RESOURCE_BROKER: i8 = 4;
const DENIALS: [ResponseError; 4] = [
    TopicAuthorizationFailed,
    GroupAuthorizationFailed,
    TransactionalIdAuthorizationFailed,
    ClusterAuthorizationFailed,
];

struct Cells<'a, 'b> {
    row: &'a mut Row<'b>,
    wire: &'a mut Kafka,
    keys: BTreeSet<i16>,
}

pub(super) fn check(row: &mut Row<'_>, wire: &mut Kafka) {
    let mut cells = Cells { row, wire, keys: BTreeSet::new() };
    cells.records();
    cells.groups();
    cells.transactions();
    cells.topics();
    cells.current_protocols();
    cells.cluster();
    let missing = APIS.iter().map(|api| api.key).filter(|key| !cells.keys.contains(&(*key as i16)));
    assert_eq!(
        Vec::from_iter(missing),
        [
            ApiKey::SaslHandshake,
            ApiKey::ApiVersions,
            ApiKey::SaslAuthenticate,
            // These get the same response whoever asks.
            ApiKey::CreateAcls,
            ApiKey::DeleteAcls,
            ApiKey::AlterPartitionReassignments,
            ApiKey::ListPartitionReassignments,
            ApiKey::AlterClientQuotas
        ]
    );
}

impl Cells<'_, '_> {
    /// An allowed request must end with `outcome`, and a refused one with one of `denials`.
    #[track_caller]
    fn cell<R: Request>(
        &mut self,
        (operation, allowed): (&str, &str),
        (outcome, denials): (Option<ResponseError>, &[ResponseError]),
        request: R,
        code: impl FnOnce(R::Response) -> i16,
    ) {
        self.keys.insert(R::KEY);
        let error = ResponseError::try_from_code(code(self.wire.call(&request)));
        let is_denied = error.is_some_and(|error| denials.contains(&error));
        assert!(is_denied || error == outcome, "{} x {operation}: {error:?}", self.row.name);
        self.row.cell(operation, allowed, !is_denied);
    }

    /// An entry that a listing leaves out counts as refused.
    #[track_caller]
    fn listing<R: Request>(
        &mut self,
        cell: (&str, &str),
        request: R,
        has: impl FnOnce(R::Response) -> bool,
    ) {
        let code = |response| if has(response) { 0 } else { DENIALS[0].code() };
        self.cell(cell, (None, &DENIALS), request, code);
    }

    fn records(&mut self) {
        let topic = (None, &[TopicAuthorizationFailed][..]);
        let records = batch(&[Record::append(self.row.name.to_owned())], None);
        let produced = |of: ProduceResponse| of.responses[0].partition_responses[0].error_code;
        self.cell(("Produce", "CAW"), topic, produce_request(TOPIC, records.clone()), produced);
        self.cell(("Produce to __audit", ""), topic, produce_request("__audit", records), produced);
        self.cell(("Fetch", "CAR"), topic, fetch_request(TOPIC, 0), |of| {
            let data = &of.responses[0].partitions[0];
            assert_eq!(
                data.error_code == 0,
                data.records.as_ref().is_some_and(|all| !all.is_empty())
            );
            data.error_code
        });
        let unknown = (Some(UnknownTopicOrPartition), topic.1);
        self.cell(("Fetch from no topic", "C"), unknown, fetch_request("z.none", 0), |of| {
            of.responses[0].partitions[0].error_code
        });
        let partitions = vec![message!(ListOffsetsPartition { timestamp: -1 })];
        let topics = vec![message!(ListOffsetsTopic { name: string(TOPIC), partitions })];
        self.cell(("ListOffsets", "CMAWR"), topic, message!(ListOffsetsRequest { topics }), |of| {
            of.topics[0].partitions[0].error_code
        });
        let topics =
            vec![message!(TopicRequest { name: string(TOPIC), partition_indexes: vec![0] })];
        self.cell(
            ("DescribeProducers", "CAR"),
            topic,
            message!(DescribeProducersRequest { topics }),
            |of| of.topics[0].partitions[0].error_code,
        );
    }

    fn groups(&mut self) {
        let group = |outcome| (outcome, &[GroupAuthorizationFailed][..]);
        let id = || string::<GroupId>(GROUP);
        let request = message!(FindCoordinatorRequest { key: string(GROUP) });
        self.cell(("FindCoordinator", "CMR"), group(None), request, |of| of.error_code);
        let (request, no_member) =
            (message!(JoinGroupRequest { group_id: id() }), group(Some(UnknownMemberId)));
        self.cell(("JoinGroup", "CR"), group(Some(InvalidSessionTimeout)), request, |of| {
            of.error_code
        });
        self.cell(
            ("SyncGroup", "CR"),
            no_member,
            message!(SyncGroupRequest { group_id: id() }),
            |of| of.error_code,
        );
        self.cell(
            ("Heartbeat", "CR"),
            no_member,
            message!(HeartbeatRequest { group_id: id() }),
            |of| of.error_code,
        );
        self.cell(
            ("LeaveGroup", "CR"),
            group(None),
            message!(LeaveGroupRequest { group_id: id() }),
            |of| of.error_code,
        );

        let commit = |group: &str| {
            let partitions = vec![OffsetCommitRequestPartition::default()];
            let topics =
                vec![message!(OffsetCommitRequestTopic { name: string(TOPIC), partitions })];
            message!(OffsetCommitRequest { group_id: string(group), topics })
        };
        let committed = |of: OffsetCommitResponse| of.topics[0].partitions[0].error_code;
        let either = (None, &DENIALS[..2]);
        self.cell(("OffsetCommit", "CR"), group(None), commit(GROUP), committed);
        self.cell(("OffsetCommit in another group", "C"), either, commit("b-group"), committed);
        let fetch = |group: &str| {
            let topic = message!(OffsetFetchRequestTopic {
                name: string(TOPIC),
                partition_indexes: vec![0]
            });
            message!(OffsetFetchRequest { group_id: string(group), topics: Some(vec![topic]) })
        };
        let fetched = |of: OffsetFetchResponse| of.topics[0].partitions[0].error_code;
        self.cell(("OffsetFetch", "CMR"), group(None), fetch(GROUP), fetched);
        self.cell(("OffsetFetch in another group", "CM"), either, fetch("b-group"), fetched);
        self.listing(
            ("OffsetFetch of all topics", "CM"),
            fetch("b-group").with_topics(None),
            |of| !of.topics.is_empty(),
        );
        self.listing(("ListGroups", "CMR"), ListGroupsRequest::default(), |of| {
            of.groups.iter().any(|group| group.group_id.as_str() == GROUP)
        });
        let request = message!(DescribeGroupsRequest { groups: vec![id()] });
        self.cell(("DescribeGroups", "CMR"), group(None), request, |of| of.groups[0].error_code);
        let partitions = vec![OffsetDeleteRequestPartition::default()];
        let topics = vec![message!(OffsetDeleteRequestTopic { name: string(TOPIC), partitions })];
        self.cell(
            ("OffsetDelete", "CR"),
            group(None),
            message!(OffsetDeleteRequest { group_id: id(), topics }),
            |of| of.error_code,
        );
        let request = message!(DeleteGroupsRequest { groups_names: vec![string("a-none")] });
        self.cell(("DeleteGroups", "CR"), group(Some(GroupIdNotFound)), request, |of| {
            of.results[0].error_code
        });
    }

    fn transactions(&mut self) {
        let (by_id, id) = ((None, &DENIALS[2..3]), || string::<TransactionalId>(TRANSACTION));
        let request = message!(InitProducerIdRequest { transactional_id: None });
        self.cell(("InitProducerId", "CAWO"), (None, &DENIALS[3..]), request, |of| of.error_code);
        let request = message!(FindCoordinatorRequest { key: string(TRANSACTION), key_type: 1 });
        self.cell(("FindCoordinator of a transaction", "CMW"), by_id, request, |of| of.error_code);
        let (mut producer_id, mut producer_epoch) = Default::default();
        let request = message!(InitProducerIdRequest {
            transactional_id: Some(id()),
            transaction_timeout_ms: 600_000
        });
        self.cell(("InitProducerId of a transaction", "CW"), by_id, request, |of| {
            (producer_id, producer_epoch) = (of.producer_id, of.producer_epoch);
            of.error_code
        });
        let add = |topic: &str| {
            let topic =
                message!(AddPartitionsToTxnTopic { name: string(topic), partitions: vec![0] });
            message!(AddPartitionsToTxnRequest {
                v3_and_below_transactional_id: id(),
                v3_and_below_producer_id: producer_id,
                v3_and_below_producer_epoch: producer_epoch,
                v3_and_below_topics: vec![topic],
            })
        };
        let added = |of: AddPartitionsToTxnResponse| {
            of.results_by_topic_v3_and_below[0].results_by_partition[0].partition_error_code
        };
        self.cell(("AddPartitionsToTxn", "CW"), by_id, add(TOPIC), added);
        let unknown = (Some(UnknownTopicOrPartition), &DENIALS[..3]);
        self.cell(("AddPartitionsToTxn of another topic", "C"), unknown, add("z.none"), added);
        let request = produce_request("a.none", batch(&[Record::append("x")], None))
            .with_transactional_id(Some(id()));
        self.cell(("Produce in a transaction", "CW"), (unknown.0, by_id.1), request, |of| {
            of.responses[0].partition_responses[0].error_code
        });
        let (by_group, group_id) = ((None, &DENIALS[1..3]), string::<GroupId>(GROUP));
        let request = message!(AddOffsetsToTxnRequest {
            transactional_id: id(),
            producer_id,
            producer_epoch,
            group_id: group_id.clone()
        });
        self.cell(("AddOffsetsToTxn", "C"), by_group, request, |of| of.error_code);
        let partitions = vec![TxnOffsetCommitRequestPartition::default()];
        let topics =
            vec![message!(TxnOffsetCommitRequestTopic { name: string(TOPIC), partitions })];
        let request = message!(TxnOffsetCommitRequest {
            transactional_id: id(),
            producer_id,
            producer_epoch,
            group_id,
            topics
        });
        self.cell(("TxnOffsetCommit", "C"), by_group, request, |of| {
            of.topics[0].partitions[0].error_code
        });
        self.listing(("ListTransactions", "CMW"), ListTransactionsRequest::default(), |of| {
            !of.transaction_states.is_empty()
        });
        let request = message!(DescribeTransactionsRequest { transactional_ids: vec![id()] });
        self.cell(("DescribeTransactions", "CMW"), by_id, request, |of| {
            of.transaction_states[0].error_code
        });
        let request =
            message!(EndTxnRequest { transactional_id: id(), producer_id, producer_epoch });
        self.cell(("EndTxn", "CW"), by_id, request, |of| of.error_code);
    }

    fn current_protocols(&mut self) {
        let (topic, group) = ((None, &DENIALS[..1]), |outcome| (Some(outcome), &DENIALS[1..2]));
        let topics = vec![message!(OffsetForLeaderTopic {
            topic: string(TOPIC),
            partitions: vec![Default::default()]
        })];
        self.cell(
            ("OffsetForLeaderEpoch", "CMAWR"),
            topic,
            message!(OffsetForLeaderEpochRequest { topics }),
            |of| of.topics[0].partitions[0].error_code,
        );
        let request = message!(ConsumerGroupHeartbeatRequest { group_id: string(GROUP) });
        self.cell(("ConsumerGroupHeartbeat", "CR"), group(InvalidRequest), request.clone(), |of| {
            of.error_code
        });
        let request = request.with_subscribed_topic_names(Some(vec![string("z.none")]));
        self.cell(
            ("ConsumerGroupHeartbeat for another topic", "C"),
            (Some(InvalidRequest), &DENIALS),
            request,
            |of| of.error_code,
        );
        let request = message!(ConsumerGroupDescribeRequest { group_ids: vec![string(GROUP)] });
        self.cell(("ConsumerGroupDescribe", "CMR"), group(GroupIdNotFound), request, |of| {
            of.groups[0].error_code
        });
        let topics = vec![
            describe_topic_partitions_request::TopicRequest::default().with_name(string(TOPIC)),
        ];
        let request = message!(DescribeTopicPartitionsRequest { topics });
        self.cell(("DescribeTopicPartitions", "CMAWR"), topic, request.clone(), |of| {
            of.topics[0].error_code
        });
        let (described, mut fetch) =
            (self.wire.call(&request).topics.remove(0), fetch_request("", 0));
        fetch.topics[0].topic_id = described.topic_id;
        let error_code = self.wire.call_at(18, &fetch).responses[0].partitions[0].error_code;
        self.row.cell("Fetch by id", "CAR", error_code == 0);
        self.row.cell(
            "the operation READ",
            "CAR",
            described.topic_authorized_operations & 1 << 3 != 0,
        );
    }

    fn cluster(&mut self) {
        let cluster = (None, &DENIALS[3..]);
        let request =
            message!(DescribeClusterRequest { include_cluster_authorized_operations: true });
        self.listing(("the operation ALTER", "C"), request, |of| {
            of.cluster_authorized_operations & 1 << 7 != 0
        });
        self.listing(
            ("DescribeLogDirs", "CMAWR"),
            message!(DescribeLogDirsRequest { topics: None }),
            |of| of.results.iter().flat_map(|of| &of.topics).any(|of| of.name.as_str() == TOPIC),
        );
        self.listing(
            ("ListConfigResources", "CMAWR"),
            ListConfigResourcesRequest::default(),
            |of| of.config_resources.iter().any(|of| of.resource_name.as_str() == TOPIC),
        );
        let readers = message!(DescribeAclsRequest {
            resource_type_filter: RESOURCE_TOPIC,
            resource_name_filter: Some(string(TOPIC)),
            pattern_type_filter: 2,
            principal_filter: None,
            host_filter: None,
            operation: 3,
            permission_type: 1
        });
        self.listing(("DescribeAcls", "CR"), readers, |of| !of.resources.is_empty());
        self.cell(
            ("DescribeClientQuotas", "CMAWROI"),
            cluster,
            DescribeClientQuotasRequest::default(),
            |of| of.error_code,
        );
        let partition = elect_leaders_request::TopicPartitions::default()
            .with_topic(string(TOPIC))
            .with_partitions(vec![0]);
        let request = message!(ElectLeadersRequest { topic_partitions: Some(vec![partition]) });
        self.cell(("ElectLeaders", "C"), (Some(ElectionNotNeeded), cluster.1), request, |of| {
            of.replica_election_results[0].partition_result[0].error_code
        });
    }

    fn topics(&mut self) {
        let (topic, name) = ((None, &[TopicAuthorizationFailed][..]), self.row.name);
        let doomed = format!("a.kafka-{name}");
        let metadata = |name: &str| {
            let topics = Some(vec![message!(MetadataRequestTopic { name: Some(string(name)) })]);
            message!(MetadataRequest { topics, allow_auto_topic_creation: true })
        };
        self.cell(("Metadata", "CMAWR"), topic, metadata(TOPIC), |of| of.topics[0].error_code);
        let request = metadata(&format!("a.auto-{name}"));
        self.cell(("Metadata that creates", "CA"), topic, request, |of| of.topics[0].error_code);
        self.cell(("Metadata that creates __snapshot", ""), topic, metadata("__snapshot"), |of| {
            of.topics[0].error_code
        });
        self.listing(
            ("Metadata of all", "CMAWR"),
            message!(MetadataRequest { topics: None }),
            |of| !of.topics.is_empty(),
        );
        let created = string(&format!("a.created-{name}"));
        let topics = vec![message!(CreatableTopic {
            name: created,
            num_partitions: 2,
            replication_factor: 1
        })];
        self.cell(("CreateTopics", "CA"), topic, message!(CreateTopicsRequest { topics }), |of| {
            of.topics[0].error_code
        });
        let topics = vec![message!(CreatePartitionsTopic { name: string(&doomed), count: 2 })];
        self.cell(
            ("CreatePartitions", "CA"),
            topic,
            message!(CreatePartitionsRequest { topics }),
            |of| of.results[0].error_code,
        );

        let cluster = |outcome| (outcome, &[ClusterAuthorizationFailed][..]);
        for (resource_type, resource, describe, alter) in [
            (RESOURCE_TOPIC, &doomed[..], ("CMAWR", topic), ("CA", topic)),
            (
                RESOURCE_BROKER,
                "1",
                ("CMAWROI", cluster(None)),
                ("C", cluster(Some(InvalidRequest))),
            ),
        ] {
            let resources = vec![message!(DescribeConfigsResource {
                resource_type,
                resource_name: string(resource)
            })];
            self.cell(
                ("DescribeConfigs", describe.0),
                describe.1,
                message!(DescribeConfigsRequest { resources }),
                |of| of.results[0].error_code,
            );
            let of = alter_configs_request::AlterConfigsResource::default();
            let resources =
                vec![of.with_resource_type(resource_type).with_resource_name(string(resource))];
            self.cell(
                ("AlterConfigs", alter.0),
                alter.1,
                message!(AlterConfigsRequest { resources }),
                |of| of.responses[0].error_code,
            );
            let of = incremental_alter_configs_request::AlterConfigsResource::default();
            let resources =
                vec![of.with_resource_type(resource_type).with_resource_name(string(resource))];
            self.cell(
                ("IncrementalAlterConfigs", alter.0),
                alter.1,
                message!(IncrementalAlterConfigsRequest { resources }),
                |of| of.responses[0].error_code,
            );
        }

        let partitions = vec![message!(DeleteRecordsPartition { offset: 1 })];
        let topics = vec![message!(DeleteRecordsTopic { name: string(&doomed), partitions })];
        self.cell(
            ("DeleteRecords", "CA"),
            topic,
            message!(DeleteRecordsRequest { topics }),
            |of| of.topics[0].partitions[0].error_code,
        );
        let request = message!(DeleteTopicsRequest { topic_names: vec![string(&doomed)] });
        self.cell(("DeleteTopics", "CA"), topic, request, |of| of.responses[0].error_code);
    }
}
