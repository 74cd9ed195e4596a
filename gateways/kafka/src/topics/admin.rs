//! CreateTopics, CreatePartitions and DeleteTopics.

use core::ops::Range;
use std::collections::{BTreeMap, BTreeSet};

use client::Transaction;
use common::StreamId;
use common::internal::skipping_ids;
use common::retention::{CHANGES_MAX, Change};
use kafka_protocol::messages::create_partitions_request::CreatePartitionsTopic;
use kafka_protocol::messages::create_partitions_response::CreatePartitionsTopicResult;
use kafka_protocol::messages::create_topics_request::CreatableTopic;
use kafka_protocol::messages::create_topics_response::{
    CreatableTopicConfigs, CreatableTopicResult,
};
use kafka_protocol::messages::delete_topics_response::DeletableTopicResult;
use kafka_protocol::messages::{
    CreatePartitionsRequest, CreatePartitionsResponse, CreateTopicsRequest, CreateTopicsResponse,
    DeleteTopicsRequest, DeleteTopicsResponse,
};
use uuid::Uuid;

use super::configs::topic_entries;
use super::{PARTITIONS_MAX, Topic, check_name, settings};
use crate::authorize::{Guard, Permission};
use crate::error::{Kafka, Result, admin_status, fail};
use crate::state::rows::TopicRow;
use crate::state::{Changes, Priority, State, exceeds_share};
use crate::{Gateway, message};

/// See [`skipped_ids`].
const DENSE_ATTEMPTS: u32 = 3;
const SKIPPED_IDS_MIN: u64 = 1024;
const SKIPPED_IDS_DOUBLINGS_MAX: u32 = 6;

/// Topics in one administrative request.
const TOPICS_MAX: usize = 1000;
/// The partitions of the topics that the gateways have created, if they have one owner.
const CLUSTER_PARTITIONS_MAX: usize = 100_000;

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Mode {
    Apply,
    Validate,
}

impl Mode {
    pub(super) const fn new(validate_only: bool) -> Self {
        if validate_only { Self::Validate } else { Self::Apply }
    }
}

impl Gateway {
    pub(crate) async fn create_topics(&self, request: CreateTopicsRequest) -> CreateTopicsResponse {
        let mut topics = Vec::new();
        for (topic, admitted) in distinct(&request.topics, |topic| &topic.name) {
            let result = async {
                admitted?;
                let (count, configs) = self.validate_new(topic)?;
                self.create_topic(&topic.name, count, &configs, Mode::new(request.validate_only))
                    .await?;
                self.warn_of_replication(topic, &configs).await;
                Ok((count, configs))
            }
            .await;
            let (error_code, error_message) = admin_status(&result);
            let mut out = message!(CreatableTopicResult {
                name: topic.name.clone(),
                error_code,
                error_message
            });
            if let Ok((count, configs)) = result {
                let entries = topic_entries(&configs).map(|(name, value, config_source)| {
                    message!(CreatableTopicConfigs {
                        name: name.into(),
                        value: Some(value),
                        config_source
                    })
                });
                (out.num_partitions, out.replication_factor, out.configs) =
                    (count, self.layout().await.replication(), Some(entries.collect()));
                out.topic_id = self
                    .store
                    .state()
                    .topic(&topic.name)
                    .map(|of| self.topic_id(of.id))
                    .unwrap_or_default();
            }
            topics.push(out);
        }
        message!(CreateTopicsResponse { topics })
    }

    pub(crate) async fn create_partitions(
        &self,
        request: CreatePartitionsRequest,
    ) -> CreatePartitionsResponse {
        let mut results = Vec::new();
        for (topic, admitted) in distinct(&request.topics, |topic| &topic.name) {
            let grown = self.update_topic(
                &topic.name,
                Mode::new(request.validate_only),
                |state, changes| admitted.clone().and_then(|()| grow(state, changes, topic)),
            );
            let (error_code, error_message) = admin_status(&grown.await);
            results.push(message!(CreatePartitionsTopicResult {
                name: topic.name.clone(),
                error_code,
                error_message
            }));
        }
        message!(CreatePartitionsResponse { results })
    }

    pub(crate) async fn delete_topics(
        &self,
        request: DeleteTopicsRequest,
        guard: &Guard,
    ) -> DeleteTopicsResponse {
        let ambiguous = BTreeSet::from_iter(
            request.topics.iter().filter(|of| of.name.is_some()).map(|of| of.topic_id),
        );
        let by_name = request.topic_names.into_iter().map(|name| (Uuid::nil(), name));
        let mut topics = Vec::from_iter(by_name.chain(
            request.topics.into_iter().map(|of| (of.topic_id, of.name.unwrap_or_default())),
        ));
        let by_id = topics.iter_mut().filter(|(id, name)| !id.is_nil() && name.is_empty());
        self.resolve_topic_ids(by_id.map(|(id, name)| (*id, name))).await;
        let mut responses = Vec::new();
        for ((id, name), admitted) in distinct(&topics, |topic| topic) {
            let given_id = Some(*id).filter(|id| !id.is_nil());
            let deleted = async {
                admitted?;
                if given_id.is_some_and(|id| ambiguous.contains(&id)) {
                    return fail(
                        Kafka::InvalidRequest,
                        "give either the name of a topic or its id",
                    );
                }
                self.delete_topic(name, given_id, guard).await
            }
            .await;
            let (error_code, error_message) = admin_status(&deleted);
            let shows_name = id.is_nil() || (!name.is_empty() && guard.shows_topic(name));
            responses.push(message!(DeletableTopicResult {
                name: shows_name.then(|| name.clone()),
                topic_id: deleted.unwrap_or(*id),
                error_code,
                error_message
            }));
        }
        message!(DeleteTopicsResponse { responses })
    }

    async fn delete_topic(&self, name: &str, id: Option<Uuid>, guard: &Guard) -> Result<Uuid> {
        if !name.is_empty() && !guard.check(Permission::AdminTopic(name)) {
            return Err(Kafka::TopicAuthorizationFailed.into());
        }
        self.store.refresh().await?;
        self.check_topic_id(&self.store.state(), name, id)?;
        let stream = self.store.state().topic(name)?.id;
        self.delete_streams_of(stream).await?;
        // A concurrent CreatePartitions may have added some.
        self.delete_streams_of(stream).await?;
        Ok(self.topic_id(stream))
    }

    pub(super) async fn create_topic(
        &self,
        name: &str,
        count: i32,
        configs: &BTreeMap<String, String>,
        mode: Mode,
    ) -> Result<()> {
        let create = |state: &State, changes: &mut Changes| {
            if state.topic(name).is_ok() {
                return fail(Kafka::TopicAlreadyExists, format!("topic {name:?} already exists"));
            }
            let mut partitions = create_streams(state, changes, name, 0..count)?;
            let id = StreamId(partitions.remove(0));
            Ok((
                id,
                TopicRow { partitions, configs: configs.clone(), policies_pending: count as usize },
            ))
        };
        self.update_topic(name, mode, create).await
    }

    /// Commits the row that `update` returns, and then the policies that it leaves pending.
    pub(super) async fn update_topic(
        &self,
        name: &str,
        mode: Mode,
        update: impl Fn(&State, &mut Changes) -> Result<(StreamId, TopicRow)>,
    ) -> Result<()> {
        let updated = self.store.transact(|state, changes| {
            let (id, row) = update(state, changes)?;
            put_topic(state, changes, id, row)?;
            if mode == Mode::Validate {
                changes.transaction = Transaction::new();
            }
            Ok(())
        });
        updated.await?;
        self.write_pending_policies(name).await
    }

    pub(crate) async fn write_pending_policies(&self, name: &str) -> Result<()> {
        while self.store.state().topic(name).is_ok_and(|topic| topic.row.policies_pending > 0) {
            let written = self.store.transact(|state, changes| {
                let topic = state.topic(name)?;
                put_topic(state, changes, topic.id, topic.row.clone())
            });
            written.await?;
        }
        Ok(())
    }

    /// Needs no free disk space. Maintenance removes the rows of deleted streams.
    async fn delete_streams_of(&self, id: StreamId) -> Result<()> {
        let streams: Vec<StreamId> = {
            let state = self.store.state();
            state.topic_of(id).streams().filter(|stream| state.catalog.contains(*stream)).collect()
        };
        if streams.is_empty() {
            return Ok(());
        }
        for (stream, retention) in self.session.retention_of(&streams).await? {
            if let Some(cursor) = client::internal::lasting_cursor(&retention) {
                return fail(
                    Kafka::PolicyViolation,
                    format!("{stream} has the native cursor {cursor:?}"),
                );
            }
        }
        self.session.call(|session, cx, call| session.delete_streams(cx, call, streams)).await?;
        self.store.refresh().await
    }

    /// Tools ask for three replicas by default, so a refusal would keep them off smaller clusters.
    async fn warn_of_replication(
        &self,
        topic: &CreatableTopic,
        configs: &BTreeMap<String, String>,
    ) {
        let in_sync = configs.get("min.insync.replicas").and_then(|count| count.parse().ok());
        let assigned = topic.assignments.iter().map(|of| of.broker_ids.len() as i64);
        let wanted = assigned.chain(in_sync).fold(topic.replication_factor.into(), i64::max);
        let actual = self.layout().await.replication();
        if wanted > actual.into() {
            tracing::warn!(
                code = "kafka_fewer_replicas",
                topic = ?topic.name.as_str(),
                "{wanted} replicas were requested, and the cluster keeps {actual}"
            );
        }
    }

    /// Replication is a cluster setting, so any replication factor or assignment is accepted.
    fn validate_new(&self, topic: &CreatableTopic) -> Result<(i32, BTreeMap<String, String>)> {
        check_name(&topic.name)?;
        let count = match (topic.assignments.len(), topic.num_partitions, topic.replication_factor)
        {
            (0, _, 0 | ..=-2) => {
                return fail(
                    Kafka::InvalidReplicationFactor,
                    "the replication factor must be positive or -1",
                );
            }
            (0, -1, _) => self.config.default_partitions,
            (0, count, _) => count,
            (count, -1, -1) => count as i32,
            _ => {
                return fail(
                    Kafka::InvalidRequest,
                    "with assignments, the partitions and factor must be -1",
                );
            }
        };
        let configs = topic.configs.iter().map(|config| {
            Ok((
                config.name.to_string(),
                settings::validate(&config.name, config.value.as_deref())?,
            ))
        });
        Ok((count, configs.collect::<Result<_>>()?))
    }
}

fn grow(
    state: &State,
    changes: &mut Changes,
    request: &CreatePartitionsTopic,
) -> Result<(StreamId, TopicRow)> {
    let topic = state.topic(&request.name)?;
    if state.is_table(topic.id) {
        return fail(Kafka::PolicyViolation, "a table has exactly one partition");
    } else if state.catalog.schema(topic.id).is_some_and(|schema| schema.is_typed) {
        return fail(Kafka::PolicyViolation, "a typed stream has exactly one partition");
    }
    let added = create_streams(
        state,
        changes,
        &request.name,
        topic.partition_count() as i32..request.count,
    )?;
    if request.assignments.as_ref().is_some_and(|all| !all.is_empty() && all.len() != added.len()) {
        return fail(
            Kafka::InvalidReplicaAssignment,
            format!("{} assignments are needed", added.len()),
        );
    }
    let mut row = topic.row.clone();
    row.policies_pending += added.len();
    row.partitions.extend(added);
    Ok((topic.id, row))
}

fn create_streams(
    state: &State,
    changes: &mut Changes,
    topic: &str,
    indexes: Range<i32>,
) -> Result<Vec<u64>> {
    if indexes.is_empty() || indexes.end > PARTITIONS_MAX {
        let (min, count) = (indexes.start + 1, indexes.end);
        let message =
            format!("the partition count ({count}) must be from {min} to {PARTITIONS_MAX}");
        return fail(Kafka::InvalidPartitions, message);
    }
    let owner = |topic| changes.owners.as_ref().and_then(|of| of(Permission::AdminTopic(topic)));
    let count = |is_counted: &dyn Fn(StreamId) -> bool| {
        let topics = state.topics.iter().filter(|(id, _)| is_counted(StreamId(**id)));
        indexes.len() + topics.map(|(_, of)| 1 + of.row.partitions.len()).sum::<usize>()
    };
    let (total, own) = (count(&|_| true), owner(topic));
    let is_own = |id| state.catalog.name(id).and_then(owner) == own;
    if total > CLUSTER_PARTITIONS_MAX
        && exceeds_share(count(&is_own), total, CLUSTER_PARTITIONS_MAX)
    {
        return fail(
            Kafka::PolicyViolation,
            format!("the cluster would have over {CLUSTER_PARTITIONS_MAX} partitions"),
        );
    }
    let next = state.catalog.next_id().0;
    let first = next.checked_add(skipped_ids(changes.conflict_count)).unwrap_or(next);
    let create = |(index, id)| {
        let name = if index == 0 { topic.to_owned() } else { format!("{topic}/{index}") };
        if state.catalog.find(&name).is_some() {
            return fail(
                Kafka::InvalidTopicException,
                format!("partition {index} collides with stream {name:?}"),
            );
        }
        let mut creation = state.catalog.creation(&name, StreamId(id));
        if id == first && first > next {
            creation = skipping_ids(creation);
        }
        changes.transaction.record(StreamId::CATALOG, &creation);
        Ok(id)
    };
    indexes.zip(first..).map(create).collect()
}

/// After repeated conflicts, a creation must get ahead of the ids that a proxy is assigning.
fn skipped_ids(conflict_count: u32) -> u64 {
    let doublings = conflict_count.checked_sub(DENSE_ATTEMPTS);
    doublings.map_or(0, |count| SKIPPED_IDS_MIN << count.min(SKIPPED_IDS_DOUBLINGS_MAX))
}

/// Writes the row with as many of its pending policies as fit one commit.
fn put_topic(state: &State, changes: &mut Changes, id: StreamId, mut row: TopicRow) -> Result<()> {
    changes.priority = Priority::Administration;
    let topic = Topic { id, row: &row };
    let pending =
        topic.streams().skip(topic.partition_count().saturating_sub(row.policies_pending));
    for stream in pending.take(CHANGES_MAX) {
        if state.catalog.contains(stream) || stream >= state.catalog.next_id() {
            let change = Change::policy(stream, topic.settings().policy());
            changes.transaction.record(StreamId::RETENTION, &change.to_record());
        }
    }
    row.policies_pending = row.policies_pending.saturating_sub(CHANGES_MAX);
    changes.put(&state.topics, &id.0, &row)
}

/// The first item of each key, with an error if the key is repeated or the request is too long.
pub(super) fn distinct<'a, T, K: Ord>(
    items: &'a [T],
    key: impl Fn(&'a T) -> K,
) -> Vec<(&'a T, Result<()>)> {
    let mut counts = BTreeMap::<K, usize>::new();
    items.iter().for_each(|item| *counts.entry(key(item)).or_default() += 1);
    let too_long = fail(Kafka::PolicyViolation, format!("a request may name {TOPICS_MAX} topics"));
    let admit = |item| match counts.remove(&key(item))? {
        _ if items.len() > TOPICS_MAX => Some((item, too_long.clone())),
        1 => Some((item, Ok(()))),
        _ => Some((item, fail(Kafka::InvalidRequest, "the request names it more than once"))),
    };
    items.iter().filter_map(admit).collect()
}
