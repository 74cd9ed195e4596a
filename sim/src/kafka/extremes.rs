//! Well-formed requests with extreme values. A gateway must not panic or fail to encode a response (K7).

use std::rc::Rc;

use kafka::message;
use kafka::wire::string;
use kafka_protocol::messages::create_partitions_request::CreatePartitionsTopic;
use kafka_protocol::messages::describe_configs_request::DescribeConfigsResource;
use kafka_protocol::messages::incremental_alter_configs_request::{
    AlterConfigsResource, AlterableConfig,
};
use kafka_protocol::messages::metadata_request::MetadataRequestTopic;
use kafka_protocol::messages::offset_delete_request::{
    OffsetDeleteRequestPartition, OffsetDeleteRequestTopic,
};
use kafka_protocol::messages::*;

use super::Workload;
use super::admin::{create_request, delete_records_request};
use super::consumer::{fetch_topic, list_request};
use super::group::{commit_request, join_request};
use super::producer::produce_request;

const INTS: [i32; 8] = [i32::MIN, -2, -1, 0, 1, 3, 100_000, i32::MAX];
const LONGS: [i64; 9] =
    [i64::MIN, i64::MIN / 1000, -3, -1, 0, 1, 1 << 32, i64::MAX / 1000, i64::MAX];
const NUMERIC_CONFIGS: [&str; 9] = [
    "retention.ms",
    "retention.bytes",
    "segment.ms",
    "segment.bytes",
    "delete.retention.ms",
    "max.message.bytes",
    "min.compaction.lag.ms",
    "max.compaction.lag.ms",
    "min.cleanable.dirty.ratio",
];

impl Workload {
    pub(super) async fn run_extremes(self: Rc<Self>) {
        while self.is_working() {
            self.send_extreme();
            self.count("kafka.extreme_requests");
            self.pause(1).await;
        }
    }

    fn send_extreme(self: &Rc<Self>) {
        let (int, long) = (|| self.pick(&INTS), || self.pick(&LONGS));
        let long_name = "x".repeat(self.pick(&[195, 1024, i16::MAX as usize]));
        let name = if self.one_in(4) {
            self.pick(&["", "..", "x/1", "\0é", "__kafka/state", &long_name])
        } else {
            "x"
        };
        let partition = (name, self.pick(&[0, 0, int()]));
        let (config, value) = (self.pick(&NUMERIC_CONFIGS), long().to_string());
        let (group_id, resource_name) = (string(name), string(name));
        let resource_type = self.pick(&[2, 2, 4, i8::MIN]);
        let mut link = self.connect();
        match self.below(32) {
            0..3 => {
                let configs = [
                    ("cleanup.policy", self.pick(&["", "delete", "compact,delete"])),
                    (config, &value),
                ];
                link.send(&create_request(name, int(), &configs));
            }
            3..6 => {
                let request = produce_request(
                    partition,
                    (long(), self.pick(&[i16::MIN, 0, i16::MAX])),
                    int(),
                    [long()],
                );
                link.send(&request.with_acks(self.pick(&[-1, 0, 1, i16::MAX])));
            }
            6..8 => {
                let topics = vec![
                    fetch_topic(partition, self.pick(&[0, long()]), int());
                    self.pick(&[0, 1, 1, 100])
                ];
                link.send(&message!(FetchRequest {
                    topics,
                    max_wait_ms: int(),
                    min_bytes: int(),
                    max_bytes: int()
                }));
            }
            8 => link.send(&list_request(partition, long())),
            9 => link.send(&delete_records_request(partition, long())),
            10 => link.send(
                &commit_request(name, partition, long()).with_generation_id_or_member_epoch(int()),
            ),
            11 => {
                let request =
                    join_request(name, int()).with_session_timeout_ms(self.pick(&[500, int()]));
                link.send(
                    &request.with_group_instance_id(self.one_in(2).then(|| string(&long_name))),
                );
            }
            12 => link.send(&message!(SyncGroupRequest { group_id, generation_id: int() })),
            13 => link.send(&message!(LeaveGroupRequest { group_id })),
            14 => link.send(&message!(OffsetFetchRequest { group_id, topics: None })),
            15 => link.send(&message!(DescribeGroupsRequest { groups: vec![group_id; 2] })),
            16 => link.send(&message!(DeleteGroupsRequest { groups_names: vec![group_id; 2] })),
            17 => {
                let partitions =
                    vec![
                        message!(OffsetDeleteRequestPartition { partition_index: partition.1 });
                        2
                    ];
                let topics =
                    vec![message!(OffsetDeleteRequestTopic { name: string(name), partitions })];
                link.send(&message!(OffsetDeleteRequest { group_id, topics }));
            }
            18 => {
                let topics =
                    vec![message!(CreatePartitionsTopic { name: string(name), count: int() })];
                link.send(&message!(CreatePartitionsRequest { topics }));
            }
            19 => link.send(&message!(DeleteTopicsRequest {
                topic_names: vec![string(name); self.pick(&[0, 1, 2])]
            })),
            20 => {
                let topic = message!(MetadataRequestTopic { name: Some(string(name)) });
                link.send(&message!(MetadataRequest {
                    topics: Some(vec![topic; self.pick(&[0, 2])])
                }));
            }
            21 => {
                let resource = message!(DescribeConfigsResource {
                    resource_type,
                    resource_name,
                    configuration_keys: None
                });
                link.send(&message!(DescribeConfigsRequest {
                    resources: vec![resource],
                    include_synonyms: true
                }));
            }
            22 => {
                let change = message!(AlterableConfig {
                    name: string(config),
                    config_operation: int() as i8,
                    value: Some(value.into())
                });
                let resource = message!(AlterConfigsResource {
                    resource_type,
                    resource_name,
                    configs: vec![change]
                });
                link.send(&message!(IncrementalAlterConfigsRequest { resources: vec![resource] }));
            }
            23 => link.send(&message!(InitProducerIdRequest {
                transactional_id: self.one_in(2).then(|| string(name)),
                transaction_timeout_ms: int(),
                producer_id: long().into()
            })),
            24 => link.send(&message!(ConsumerGroupHeartbeatRequest {
                group_id,
                member_id: string(name),
                member_epoch: self.pick(&[0, int()]),
                instance_id: self.one_in(2).then(|| string(name)),
                rebalance_timeout_ms: int(),
                subscribed_topic_regex: Some(string(self.pick(&[".*", "(", name]))),
                topic_partitions: Some(Vec::new())
            })),
            25 => {
                link.send(&message!(ConsumerGroupDescribeRequest { group_ids: vec![group_id; 2] }))
            }
            26 => link.send(&message!(DescribeClusterRequest {
                include_cluster_authorized_operations: true
            })),
            27 => link.send(&message!(DescribeLogDirsRequest { topics: None })),
            28 => link.send(&message!(DescribeTopicPartitionsRequest {
                response_partition_limit: int()
            })),
            29 => link.at_version(self.pick(&[7, 12, 18])).send(&message!(FetchRequest {
                session_epoch: self.pick(&[0, int()]),
                topics: vec![fetch_topic(partition, 0, int()); 2]
            })),
            30 => link.send(&ApiVersionsRequest::default()),
            _ => link.send(&ListGroupsRequest::default()),
        }
    }
}
