//! Metadata, which also creates topics on first use.

use std::collections::{BTreeMap, BTreeSet};

use kafka_protocol::messages::metadata_response::{MetadataResponseBroker, MetadataResponseTopic};
use kafka_protocol::messages::{MetadataRequest, MetadataResponse, TopicName};

use super::admin::Mode;
use super::check_name;
use crate::authorize::{Guard, Permission};
use crate::error::{Close, Kafka, Result};
use crate::wire::string;
use crate::{Gateway, Software, message};

/// Topics that one request creates. The client asks again for the others.
const CREATIONS_MAX: usize = 100;

impl Gateway {
    /// A gateway that cannot reach the cluster closes the connection, and the client tries another.
    pub(crate) async fn metadata(
        &self,
        request: MetadataRequest,
        version: i16,
        software: Software,
        guard: &Guard,
    ) -> Result<MetadataResponse, Close> {
        self.refresh_brokers().await.map_err(Close::outage)?;
        let mut unknown_ids = Vec::new();
        let mut names: Vec<TopicName> =
            match request.topics.filter(|all| version > 0 || !all.is_empty()) {
                Some(topics) => {
                    let names = topics.into_iter().filter_map(|topic| {
                        if version < 12 || topic.topic_id.is_nil() {
                            return topic.name;
                        }
                        let name =
                            self.topic_name(topic.topic_id).filter(|name| guard.shows_topic(name));
                        unknown_ids.extend(name.is_none().then_some(topic.topic_id));
                        name
                    });
                    names.collect()
                }
                None => {
                    let state = self.store.state();
                    let all = state.all_topics().map(|(name, _)| name);
                    all.filter(|name| guard.shows_topic(name)).map(string).collect()
                }
            };
        let mut seen = BTreeSet::new();
        names.retain(|name| seen.insert(name.clone()));
        let creates = request.allow_auto_topic_creation && self.config.creates_on_first_use;
        let is_allowed = |name: &str| {
            let is_new =
                creates && check_name(name).is_ok() && self.store.state().topic(name).is_err();
            guard.check(Permission::DescribeTopic(name))
                && (!is_new || guard.check(Permission::AdminTopic(name)))
        };
        let denied = Vec::from_iter(names.extract_if(.., |name| !is_allowed(name)).map(|name| {
            let error_code = Kafka::TopicAuthorizationFailed.code();
            message!(MetadataResponseTopic { name: Some(name), error_code })
        }));
        if creates {
            self.create_missing(&names, guard).await;
        }

        let layout = self.layout().await.for_metadata(version, software);
        let (state, brokers) = (self.store.state(), self.brokers());
        let shows_operations = request.include_topic_authorized_operations;
        let describe = |name: TopicName| match check_name(&name).and_then(|()| state.topic(&name)) {
            Ok(topic) => message!(MetadataResponseTopic {
                partitions: (0..).zip(topic.streams()).map(|of| layout.partition(of)).collect(),
                topic_authorized_operations: guard.topic_operations(shows_operations, &name),
                topic_id: self.topic_id(topic.id),
                name: Some(name)
            }),
            Err(failure) => {
                message!(MetadataResponseTopic { name: Some(name), error_code: failure.code() })
            }
        };
        let unknown = unknown_ids.into_iter().map(|topic_id| {
            let error_code = Kafka::UnknownTopicId.code();
            message!(MetadataResponseTopic { name: None, topic_id, error_code })
        });
        let listed = self.listed_brokers().into_iter().map(|(id, row)| {
            message!(MetadataResponseBroker {
                node_id: id.into(),
                rack: layout.rack(id).map(string),
                host: string(&row.host),
                port: row.port.into()
            })
        });
        Ok(message!(MetadataResponse {
            brokers: listed.collect(),
            cluster_authorized_operations: guard
                .cluster_operations(request.include_cluster_authorized_operations),
            cluster_id: Some(string(&self.config.cluster_id)),
            controller_id: brokers.controller().into(),
            topics: names.into_iter().map(describe).chain(unknown).chain(denied).collect(),
        }))
    }

    async fn create_missing(&self, names: &[TopicName], guard: &Guard) {
        let is_missing =
            |name: &&TopicName| check_name(name).is_ok() && self.store.state().topic(name).is_err();
        // A topic can be deleted while an earlier one is created.
        let is_allowed = |name: &&TopicName| guard.check(Permission::AdminTopic(name));
        for name in names.iter().filter(is_missing).filter(is_allowed).take(CREATIONS_MAX) {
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
