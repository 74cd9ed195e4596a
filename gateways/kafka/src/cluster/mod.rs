//! What admin tools ask about the cluster: DescribeCluster, DescribeLogDirs and ElectLeaders.

mod layout;
pub(crate) mod refusals;

use std::collections::BTreeSet;

use common::StreamId;
use kafka_protocol::messages::describe_cluster_response::DescribeClusterBroker;
use kafka_protocol::messages::describe_log_dirs_response::{
    DescribeLogDirsPartition, DescribeLogDirsResult, DescribeLogDirsTopic,
};
use kafka_protocol::messages::elect_leaders_response::{PartitionResult, ReplicaElectionResult};
use kafka_protocol::messages::{
    BrokerId, DescribeClusterRequest, DescribeClusterResponse, DescribeLogDirsRequest,
    DescribeLogDirsResponse, ElectLeadersRequest, ElectLeadersResponse, TopicName,
};

use self::layout::Layout;
use crate::authorize::{Guard, Permission};
use crate::error::{Close, Kafka};
use crate::wire::string;
use crate::{Gateway, message};

const BROKER_ENDPOINTS: i8 = 1;
/// Within the node's directory.
const LOG_DIR: &str = "log";

impl Gateway {
    pub(crate) async fn describe_cluster(
        &self,
        request: DescribeClusterRequest,
        guard: &Guard,
    ) -> Result<DescribeClusterResponse, Close> {
        if request.endpoint_type != BROKER_ENDPOINTS {
            let error_message = Some("Millrace has no controller endpoints".into());
            return Ok(message!(DescribeClusterResponse {
                error_code: Kafka::MismatchedEndpointType.code(),
                error_message
            }));
        }
        self.refresh_brokers().await.map_err(Close::outage)?;
        let layout = self.layout().await;
        let brokers = self.listed_brokers().into_iter().map(|(id, row)| {
            message!(DescribeClusterBroker {
                broker_id: id.into(),
                rack: layout.rack(id).map(string),
                host: string(&row.host),
                port: row.port.into()
            })
        });
        Ok(message!(DescribeClusterResponse {
            brokers: brokers.collect(),
            cluster_id: string(&self.config.cluster_id),
            controller_id: self.brokers().controller().into(),
            cluster_authorized_operations: guard
                .cluster_operations(request.include_cluster_authorized_operations),
        }))
    }

    /// A partition's size is that of its stored blocks and its snapshot.
    pub(crate) async fn describe_log_dirs(
        &self,
        request: DescribeLogDirsRequest,
        guard: &Guard,
    ) -> Result<DescribeLogDirsResponse, Close> {
        if let Some(error_code) = guard.denial(Permission::DescribeBroker) {
            return Ok(message!(DescribeLogDirsResponse { error_code }));
        }
        self.store.refresh().await.map_err(Close::outage)?;
        let mut hosted = self.hosted_partitions(&request, &self.layout().await);
        hosted.retain(|(name, partitions)| !partitions.is_empty() && guard.shows_topic(name));
        let streams =
            hosted.iter().flat_map(|(_, partitions)| partitions).map(|(_, stream)| *stream);
        let round = self.ranges.of_streams(streams).await.map_err(Close::outage)?;
        let describe = |(partition_index, stream)| {
            let range = round[&stream].as_ref().ok()?;
            let snapshot = range.snapshot.as_ref().filter(|of| range.start < of.end_offset);
            let partition_size = (range.state.bytes + snapshot.map_or(0, |of| of.bytes)) as i64;
            Some(message!(DescribeLogDirsPartition { partition_index, partition_size }))
        };
        let topics = hosted.into_iter().map(|(name, partitions)| {
            message!(DescribeLogDirsTopic {
                name,
                partitions: partitions.into_iter().filter_map(describe).collect()
            })
        });
        let result =
            message!(DescribeLogDirsResult { log_dir: LOG_DIR.into(), topics: topics.collect() });
        Ok(message!(DescribeLogDirsResponse { results: vec![result] }))
    }

    /// A partition always has its preferred leader.
    pub(crate) async fn elect_leaders(
        &self,
        request: ElectLeadersRequest,
        guard: &Guard,
    ) -> Result<ElectLeadersResponse, Close> {
        self.store.refresh().await.map_err(Close::outage)?;
        let (state, denial) = (self.store.state(), guard.denial(Permission::AlterBroker));
        let results = request.topic_partitions.into_iter().flatten().map(|of| {
            let results = of.partitions.into_iter().map(|partition_id| {
                let error = state
                    .partition(&of.topic, partition_id)
                    .map_or_else(|failure| failure.error, |_| Kafka::ElectionNotNeeded);
                message!(PartitionResult {
                    partition_id,
                    error_code: denial.unwrap_or(error.code()),
                    error_message: None
                })
            });
            message!(ReplicaElectionResult { partition_result: results.collect(), topic: of.topic })
        });
        Ok(message!(ElectLeadersResponse { replica_election_results: results.collect() }))
    }

    /// The requested partitions that this broker stores or leads.
    fn hosted_partitions(
        &self,
        request: &DescribeLogDirsRequest,
        layout: &Layout,
    ) -> Vec<(TopicName, Vec<(i32, StreamId)>)> {
        let named = request
            .topics
            .iter()
            .flatten()
            .flat_map(|of| of.partitions.iter().map(|index| (of.topic.as_str(), *index)));
        let (named, state, me) =
            (BTreeSet::from_iter(named), self.store.state(), BrokerId(self.config.broker_id));
        let topics = state.all_topics().map(|(name, topic)| {
            let wanted = (0..)
                .zip(topic.streams())
                .filter(|(index, _)| request.topics.is_none() || named.contains(&(name, *index)));
            let hosted = wanted.filter(|of| {
                let of = layout.partition(*of);
                of.leader_id == me || of.replica_nodes.contains(&me)
            });
            (string(name), hosted.collect())
        });
        topics.collect()
    }
}
