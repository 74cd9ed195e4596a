//! DescribeTopicPartitions: what Metadata says of topics, in pages.

use std::collections::BTreeSet;

use kafka_protocol::messages::describe_topic_partitions_response::{
    Cursor, DescribeTopicPartitionsResponsePartition as Partition,
    DescribeTopicPartitionsResponseTopic as Described,
};
use kafka_protocol::messages::metadata_response::MetadataResponsePartition;
use kafka_protocol::messages::{DescribeTopicPartitionsRequest, DescribeTopicPartitionsResponse};

use super::check_name;
use crate::authorize::{Guard, Permission};
use crate::error::{Close, Kafka};
use crate::wire::string;
use crate::{Gateway, message};

/// Partitions in one response.
const PAGE_MAX: i32 = 2000;

impl Gateway {
    pub(crate) async fn describe_topic_partitions(
        &self,
        request: DescribeTopicPartitionsRequest,
        guard: &Guard,
    ) -> Result<DescribeTopicPartitionsResponse, Close> {
        self.refresh_brokers().await.map_err(Close::outage)?;
        let (layout, state) = (self.layout().await, self.store.state());
        let mut names = BTreeSet::from_iter(request.topics.iter().map(|of| of.name.as_str()));
        if names.is_empty() {
            names.extend(
                state.all_topics().map(|(name, _)| name).filter(|name| guard.shows_topic(name)),
            );
        }
        let cursor = request.cursor.unwrap_or_default();
        let mut room = request.response_partition_limit.clamp(1, PAGE_MAX) as usize;
        let mut response = DescribeTopicPartitionsResponse::default();
        for name in names.into_iter().filter(|name| *name >= cursor.topic_name.as_str()) {
            let mut described = message!(Described { name: Some(string(name)) });
            match check_name(name).and_then(|()| state.topic(name)) {
                _ if !guard.check(Permission::DescribeTopic(name)) => {
                    described.error_code = Kafka::TopicAuthorizationFailed.code()
                }
                Err(failure) => described.error_code = failure.code(),
                Ok(_) if room == 0 => {
                    return Ok(response
                        .with_next_cursor(Some(message!(Cursor { topic_name: string(name) }))));
                }
                Ok(topic) => {
                    let first =
                        if name == cursor.topic_name.as_str() { cursor.partition_index } else { 0 };
                    let mut rest = (0..).zip(topic.streams()).filter(|(index, _)| *index >= first);
                    described.partitions =
                        rest.by_ref().take(room).map(|of| convert(layout.partition(of))).collect();
                    described.topic_id = self.topic_id(topic.id);
                    described.topic_authorized_operations = guard.topic_operations(true, name);
                    room -= described.partitions.len();
                    response.next_cursor = rest.next().map(|(partition_index, _)| {
                        message!(Cursor { topic_name: string(name), partition_index })
                    });
                }
            }
            response.topics.push(described);
            if response.next_cursor.is_some() {
                break;
            }
        }
        Ok(response)
    }
}

fn convert(of: MetadataResponsePartition) -> Partition {
    message!(Partition {
        partition_index: of.partition_index,
        leader_id: of.leader_id,
        leader_epoch: of.leader_epoch,
        replica_nodes: of.replica_nodes,
        isr_nodes: of.isr_nodes,
        offline_replicas: of.offline_replicas,
        eligible_leader_replicas: Some(Vec::new()),
        last_known_elr: Some(Vec::new())
    })
}
