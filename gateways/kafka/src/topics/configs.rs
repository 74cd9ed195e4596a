//! The requests that list, describe and alter configs. Broker configs are read-only.

use std::collections::{BTreeMap, BTreeSet};

use common::StreamId;
use common::retention::{Policy, Retention};
use kafka_protocol::messages::describe_configs_request::DescribeConfigsResource;
use kafka_protocol::messages::describe_configs_response::{
    DescribeConfigsResourceResult, DescribeConfigsResult, DescribeConfigsSynonym,
};
use kafka_protocol::messages::list_config_resources_response::ConfigResource;
use kafka_protocol::messages::{
    AlterConfigsRequest, AlterConfigsResponse, DescribeConfigsRequest, DescribeConfigsResponse,
    IncrementalAlterConfigsRequest, IncrementalAlterConfigsResponse, ListConfigResourcesRequest,
    ListConfigResourcesResponse, alter_configs_response, incremental_alter_configs_response,
};
use kafka_protocol::protocol::StrBytes;

use super::admin::{Mode, distinct};
use super::settings::{
    DEFINITIONS, KAFKA_3_CONFIGS, Kind, definition, has_effect, items, type_of, validate,
};
use super::{Settings, Topic, check_name, tables};
use crate::authorize::{Guard, Permission};
use crate::error::{Close, Kafka, Result, admin_status, fail};
use crate::groups::validate_config;
use crate::state::State;
use crate::state::rows::TopicRow;
use crate::wire::string;
use crate::{Gateway, message, transactions};

pub(crate) const RESOURCE_TOPIC: i8 = 2;
const RESOURCE_BROKER: i8 = 4;
pub(crate) const RESOURCE_GROUP: i8 = 32;
const SOURCE_GROUP: i8 = 8;
const SOURCE_TOPIC: i8 = 1;
const SOURCE_DEFAULT: i8 = 5;
const SET: i8 = 0;
const DELETE: i8 = 1;
const APPEND: i8 = 2;
const SUBTRACT: i8 = 3;
const RETENTION_CONFIGS: [&str; 3] = ["cleanup.policy", "retention.bytes", "retention.ms"];

type Configs = BTreeMap<String, String>;
type Ledger = BTreeMap<StreamId, Retention>;
/// Name, value and source.
type Entry = (&'static str, StrBytes, i8);

impl Gateway {
    pub(crate) async fn describe_configs(
        &self,
        request: DescribeConfigsRequest,
    ) -> DescribeConfigsResponse {
        // The connection has just refreshed the state.
        let ledger =
            self.ledger_of(request.resources.iter().map(|of| of.resource_name.as_str())).await;
        let describe = |resource: &DescribeConfigsResource| {
            let entries = ledger
                .as_ref()
                .map_err(Clone::clone)
                .and_then(|ledger| self.entries(resource, ledger));
            let (error_code, error_message) = admin_status(&entries);
            let keys = resource.configuration_keys.as_deref().unwrap_or_default();
            let is_wanted = |entry: &Entry| keys.is_empty() || keys.contains(&entry.0.into());
            let configs =
                entries.into_iter().flatten().filter(is_wanted).map(|(name, value, source)| {
                    let own = message!(DescribeConfigsSynonym {
                        name: name.into(),
                        value: Some(value.clone()),
                        source
                    });
                    message!(DescribeConfigsResourceResult {
                        name: name.into(),
                        config_type: type_of(name, &value),
                        documentation: remark(resource.resource_type, name)
                            .filter(|_| request.include_documentation),
                        value: Some(value),
                        read_only: resource.resource_type == RESOURCE_BROKER,
                        config_source: source,
                        synonyms: Vec::from_iter(request.include_synonyms.then_some(own)),
                    })
                });
            message!(DescribeConfigsResult {
                error_code,
                error_message,
                resource_type: resource.resource_type,
                resource_name: resource.resource_name.clone(),
                configs: configs.collect(),
            })
        };
        let mut seen = BTreeSet::new();
        let resources = request
            .resources
            .iter()
            .filter(|of| seen.insert((of.resource_type, &of.resource_name)));
        message!(DescribeConfigsResponse { results: resources.map(describe).collect() })
    }

    pub(crate) async fn alter_configs(&self, request: AlterConfigsRequest) -> AlterConfigsResponse {
        use alter_configs_response::AlterConfigsResourceResponse as Response;
        let (mode, mut responses) = (Mode::new(request.validate_only), Vec::new());
        for (resource, admitted) in
            distinct(&request.resources, |of| (of.resource_type, &of.resource_name))
        {
            let (resource_type, resource_name) =
                (resource.resource_type, resource.resource_name.clone());
            let named = resource.configs.iter().map(|config| &config.name);
            let altered = self.alter(resource_type, &resource_name, mode, named, |configs| {
                admitted.clone()?;
                configs.clear();
                let mut given = resource.configs.iter().filter(|config| config.value.is_some());
                given.try_for_each(|config| {
                    edit(resource_type, configs, SET, &config.name, config.value.as_deref())
                })
            });
            let (error_code, error_message) = admin_status(&altered.await);
            responses.push(message!(Response {
                error_code,
                error_message,
                resource_type,
                resource_name
            }));
        }
        message!(AlterConfigsResponse { responses })
    }

    pub(crate) async fn incremental_alter_configs(
        &self,
        request: IncrementalAlterConfigsRequest,
    ) -> IncrementalAlterConfigsResponse {
        use incremental_alter_configs_response::AlterConfigsResourceResponse as Response;
        let (mode, mut responses) = (Mode::new(request.validate_only), Vec::new());
        for (resource, admitted) in
            distinct(&request.resources, |of| (of.resource_type, &of.resource_name))
        {
            let (resource_type, resource_name) =
                (resource.resource_type, resource.resource_name.clone());
            let named = resource.configs.iter().map(|config| &config.name);
            let altered = self.alter(resource_type, &resource_name, mode, named, |configs| {
                admitted.clone()?;
                distinct(&resource.configs, |of| &of.name).into_iter().try_for_each(
                    |(config, admitted)| {
                        admitted?;
                        edit(
                            resource_type,
                            configs,
                            config.config_operation,
                            &config.name,
                            config.value.as_deref(),
                        )
                    },
                )
            });
            let (error_code, error_message) = admin_status(&altered.await);
            responses.push(message!(Response {
                error_code,
                error_message,
                resource_type,
                resource_name
            }));
        }
        message!(IncrementalAlterConfigsResponse { responses })
    }

    /// Version 0 lists only subscriptions to client metrics, of which there are none.
    pub(crate) async fn list_config_resources(
        &self,
        request: ListConfigResourcesRequest,
        version: i16,
        guard: &Guard,
    ) -> Result<ListConfigResourcesResponse, Close> {
        if let Some(error_code) = guard.denial(Permission::DescribeBroker) {
            return Ok(message!(ListConfigResourcesResponse { error_code }));
        }
        self.store.refresh().await.map_err(Close::outage)?;
        let (state, types) = (self.store.state(), request.resource_types);
        let topics =
            state.all_topics().map(|(name, _)| name).filter(|name| guard.shows_topic(name));
        let groups =
            state.group_configs.keys().filter(|name| guard.shows(Permission::DescribeGroup(name)));
        let resources = topics
            .map(|name| (RESOURCE_TOPIC, string(name)))
            .chain(groups.map(|name| (RESOURCE_GROUP, string(name))))
            .chain(self.brokers().0.into_keys().map(|id| (RESOURCE_BROKER, id.to_string().into())))
            .filter(|(kind, _)| version > 0 && (types.is_empty() || types.contains(kind)))
            .map(|(resource_type, resource_name)| {
                message!(ConfigResource { resource_type, resource_name })
            });
        Ok(message!(ListConfigResourcesResponse { config_resources: resources.collect() }))
    }

    async fn alter(
        &self,
        kind: i8,
        name: &str,
        mode: Mode,
        mut named: impl Iterator<Item = &StrBytes>,
        edit: impl Fn(&mut Configs) -> Result<()>,
    ) -> Result<()> {
        if kind == RESOURCE_GROUP {
            return self.alter_group_configs(name, mode == Mode::Apply, edit).await;
        }
        if kind != RESOURCE_TOPIC {
            return fail(Kafka::InvalidRequest, "only topic and group configs can be altered");
        }
        let position =
            |state: &State, topic: Topic<'_>| state.topics.get(&topic.id.0).map(|of| of.position);
        let seen =
            self.store.state().topic(name).map(|topic| position(&self.store.state(), topic))?;
        let ledger = self.ledger_of([name]).await?;
        let names_retention = named.any(|name| RETENTION_CONFIGS.contains(&name.as_str()));
        self.update_topic(name, mode, |state, _| {
            let topic = state.topic(name)?;
            // A concurrent change has written its own policy, which `ledger` may not show.
            let is_current = position(state, topic) == seen;
            let mut configs =
                if is_current { effective(topic, &ledger) } else { topic.row.configs.clone() };
            let retention =
                |configs: &Configs| (Settings(configs).policy(), Settings(configs).compacts());
            let before = retention(&configs);
            edit(&mut configs)?;
            if state.is_table(topic.id) {
                return Ok((topic.id, tables::row_with(configs)?));
            }
            // The reported value may not be in effect: a partition can have no policy, or its own.
            let is_unchanged = !names_retention && retention(&configs) == before;
            let policies_pending =
                if is_unchanged { topic.row.policies_pending } else { topic.partition_count() };
            let partitions = topic.row.partitions.clone();
            Ok((topic.id, TopicRow { partitions, configs, policies_pending }))
        })
        .await
    }

    /// The entries of the partitions of those of the topics that exist.
    async fn ledger_of(&self, topics: impl IntoIterator<Item = &str>) -> Result<Ledger> {
        let streams = {
            let state = self.store.state();
            let topics =
                BTreeSet::from_iter(topics).into_iter().filter_map(|name| state.topic(name).ok());
            Vec::from_iter(topics.flat_map(|topic| Vec::from_iter(topic.streams())))
        };
        Ok(self.session.retention_of(&streams).await?)
    }

    fn entries(&self, resource: &DescribeConfigsResource, ledger: &Ledger) -> Result<Vec<Entry>> {
        let name = resource.resource_name.as_str();
        match resource.resource_type {
            RESOURCE_TOPIC => {
                check_name(name)?;
                Ok(described_entries(self.store.state().topic(name)?, ledger))
            }
            RESOURCE_GROUP => {
                let entries = self.group_configs(name).map(|(name, value, is_set)| {
                    (
                        name,
                        value.as_millis().to_string().into(),
                        if is_set { SOURCE_GROUP } else { SOURCE_DEFAULT },
                    )
                });
                Ok(entries.into())
            }
            RESOURCE_BROKER if name.is_empty() => Ok(Vec::new()),
            RESOURCE_BROKER if name == self.config.broker_id.to_string() => {
                Ok(self.broker_entries())
            }
            _ => fail(Kafka::InvalidRequest, "only topics, groups and this broker have configs"),
        }
    }

    fn broker_entries(&self) -> Vec<Entry> {
        let default = |name| Settings(&Configs::new()).text(name).to_owned();
        let entries = [
            ("auto.create.topics.enable", self.config.creates_on_first_use.to_string()),
            ("broker.id", self.config.broker_id.to_string()),
            ("compression.type", default("compression.type")),
            ("delete.topic.enable", true.to_string()),
            (
                "group.initial.rebalance.delay.ms",
                self.config.initial_rebalance_delay.as_millis().to_string(),
            ),
            (
                "group.min.session.timeout.ms",
                self.config.session_timeout_min.as_millis().to_string(),
            ),
            ("log.cleanup.policy", default("cleanup.policy")),
            ("log.retention.bytes", default("retention.bytes")),
            ("log.retention.ms", default("retention.ms")),
            ("message.max.bytes", default("max.message.bytes")),
            ("num.partitions", self.config.default_partitions.to_string()),
            ("transaction.max.timeout.ms", transactions::TIMEOUT_MAX.as_millis().to_string()),
        ];
        entries.map(|(name, value)| (name, value.into(), SOURCE_DEFAULT)).into()
    }
}

/// What a console should say of a config that differs from Kafka's.
fn remark(resource_type: i8, name: &str) -> Option<StrBytes> {
    match resource_type {
        RESOURCE_BROKER => {
            Some("Read-only: fixed, or set by the options of `millrace serve`.".into())
        }
        RESOURCE_TOPIC if !has_effect(name) => Some("Stored, with no effect on Millrace.".into()),
        _ => None,
    }
}

pub(super) fn topic_entries(configs: &Configs) -> impl Iterator<Item = Entry> {
    let shown = DEFINITIONS
        .iter()
        .filter(|of| !KAFKA_3_CONFIGS.contains(&of.0) || configs.contains_key(of.0));
    shown.map(|(name, default, _)| match configs.get(*name) {
        Some(value) => (*name, string(value), SOURCE_TOPIC),
        None => (*name, (*default).into(), SOURCE_DEFAULT),
    })
}

/// A stream with cursors and no policy keeps nothing that they have passed, so it reports `retention.ms=0`.
/// The source is the default, because tools copy a topic's own configs and write them back.
fn described_entries(topic: Topic<'_>, ledger: &Ledger) -> Vec<Entry> {
    let mut retentions = topic.streams().filter_map(|stream| ledger.get(&stream));
    let follows_cursors = retentions.any(|of| of.policy.is_none() && !of.cursors.is_empty());
    let describe = |entry: Entry| match entry.0 {
        "retention.ms" if follows_cursors => (entry.0, "0".into(), SOURCE_DEFAULT),
        _ => entry,
    };
    topic_entries(&effective(topic, ledger)).map(describe).collect()
}

/// The topic's configs, with the retention of partition 0 if a native client has set it.
fn effective(topic: Topic<'_>, ledger: &Ledger) -> Configs {
    let mut configs = topic.row.configs.clone();
    let policy = ledger.get(&topic.id).map_or(Policy::UNLIMITED, |retention| retention.policy);
    if policy != topic.settings().policy() {
        for (name, bound) in [("retention.ms", policy.age_ms), ("retention.bytes", policy.bytes)] {
            match i64::try_from(bound) {
                Ok(1..) => configs.insert(name.to_owned(), bound.to_string()),
                _ => configs.remove(name),
            };
        }
    }
    configs
}

fn edit(
    resource_type: i8,
    configs: &mut Configs,
    operation: i8,
    name: &str,
    value: Option<&str>,
) -> Result<()> {
    let value = match (operation, value) {
        (DELETE, _) => {
            configs.remove(name);
            return Ok(());
        }
        (SET, Some(value)) => value.to_owned(),
        (APPEND | SUBTRACT, Some(value)) => {
            if !matches!(definition(name)?.1, Kind::ListOf(_) | Kind::List) {
                return fail(Kafka::InvalidConfig, format!("{name} is not a list"));
            }
            let old = Settings(configs).text(name);
            let has = |list, item: &str| items(list).any(|other| other == item);
            let kept = items(old).filter(|item| operation == APPEND || !has(value, item));
            let added = items(value).filter(|item| operation == APPEND && !has(old, item));
            kept.chain(added).collect::<Vec<_>>().join(",")
        }
        _ => {
            return fail(
                Kafka::InvalidRequest,
                format!("{name:?} has a null value or an unknown operation"),
            );
        }
    };
    let value = match resource_type {
        RESOURCE_GROUP => validate_config(name, &value)?,
        _ => validate(name, Some(&value))?,
    };
    configs.insert(name.to_owned(), value);
    Ok(())
}
