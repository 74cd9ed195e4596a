//! Metadata, which also creates topics on first use.

use std::collections::{BTreeMap, BTreeSet};

use kafka_protocol::messages::metadata_response::{
    MetadataResponseBroker, MetadataResponsePartition, MetadataResponseTopic,
};
use kafka_protocol::messages::{MetadataRequest, MetadataResponse, TopicName};

use super::admin::Mode;
use super::{Topic, check_name};
use crate::brokers::Brokers;
use crate::error::{Close, Kafka, Result};
use crate::wire::string;
use crate::{Gateway, message};

/// Topics that one request creates. The client asks again for the others.
const CREATIONS_MAX: usize = 100;

impl Gateway {
    /// The response has no error code, so a gateway that cannot reach the cluster closes the connection, and
    /// the client tries another.
    pub(crate) async fn metadata(
        &self,
        request: MetadataRequest,
        version: i16,
    ) -> Result<MetadataResponse, Close> {
        self.refresh_brokers().await.map_err(|error| Close(format!("Metadata: {error}")))?;
        let mut names: Vec<TopicName> =
            match request.topics.filter(|all| version > 0 || !all.is_empty()) {
                Some(topics) => topics.into_iter().filter_map(|topic| topic.name).collect(),
                None => self.store.state().all_topics().map(|(name, _)| string(name)).collect(),
            };
        let mut seen = BTreeSet::new();
        names.retain(|name| seen.insert(name.clone()));
        if request.allow_auto_topic_creation && self.config.creates_on_first_use {
            self.create_missing(&names).await;
        }

        let (state, brokers) = (self.store.state(), self.brokers());
        let describe = |name: TopicName| match check_name(&name).and_then(|()| state.topic(&name)) {
            Ok(topic) => message!(MetadataResponseTopic {
                partitions: partitions(topic, &brokers),
                name: Some(name)
            }),
            Err(failure) => {
                message!(MetadataResponseTopic { name: Some(name), error_code: failure.code() })
            }
        };
        let listed = brokers.0.iter().map(|(id, row)| {
            message!(MetadataResponseBroker {
                node_id: (*id).into(),
                host: string(&row.host),
                port: row.port.into()
            })
        });
        Ok(message!(MetadataResponse {
            brokers: listed.collect(),
            cluster_id: Some(string(&self.config.cluster_id)),
            controller_id: brokers.controller().into(),
            topics: names.into_iter().map(describe).collect(),
        }))
    }

    async fn create_missing(&self, names: &[TopicName]) {
        let is_missing =
            |name: &&TopicName| check_name(name).is_ok() && self.store.state().topic(name).is_err();
        for name in names.iter().filter(is_missing).take(CREATIONS_MAX) {
            match self
                .create_topic(name, self.config.default_partitions, &BTreeMap::new(), Mode::Apply)
                .await
            {
                Err(failure) if failure.error != Kafka::TopicAlreadyExists => {
                    return tracing::warn!(
                        topic = name.as_str(),
                        "cannot create a topic: {failure}"
                    );
                }
                _ => {}
            }
        }
    }
}

/// Replication is the cluster's, so only the leader is listed as a replica.
fn partitions(topic: Topic<'_>, brokers: &Brokers) -> Vec<MetadataResponsePartition> {
    let describe = |(partition_index, stream)| {
        let leader_id = brokers.leader(stream).into();
        let (replica_nodes, isr_nodes) = (vec![leader_id], vec![leader_id]);
        message!(MetadataResponsePartition { partition_index, leader_id, replica_nodes, isr_nodes })
    };
    (0..).zip(topic.streams()).map(describe).collect()
}
