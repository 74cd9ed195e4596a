//! Topics are streams: partition 0 of `orders` is the stream `orders`, and partition 3 is `orders/3`.
//!
//! Topic names cannot contain `/`, so topics never collide, and every stream with a legal name is a topic,
//! unless it is internal.

mod admin;
mod configs;
mod ids;
mod metadata;
mod partitions;
mod settings;
mod tables;

use std::collections::BTreeMap;

use common::StreamId;
use common::catalog::Kind;

pub(crate) use self::configs::{RESOURCE_GROUP, RESOURCE_TOPIC};
pub(crate) use self::ids::TOPIC_ID_VERSION;
pub(crate) use self::settings::Settings;
use crate::error::{Kafka, Result, fail};
use crate::state::State;
use crate::state::rows::TopicRow;

/// Partitions of one topic: as many streams as one commit can create.
pub const PARTITIONS_MAX: i32 = 4096;
/// Leaves room for `/4095` in a stream's name.
const NAME_BYTES_MAX: usize = 195;
/// Monitors read these on Kafka. An ordinary topic of such a name would tell them that nothing lags.
const KAFKA_INTERNAL_TOPICS: [&str; 2] = ["__consumer_offsets", "__transaction_state"];

static PLAIN: TopicRow =
    TopicRow { partitions: Vec::new(), configs: BTreeMap::new(), policies_pending: 0 };

#[derive(Clone, Copy)]
pub(crate) struct Topic<'a> {
    /// The stream of partition 0.
    pub(crate) id: StreamId,
    pub(crate) row: &'a TopicRow,
}

impl<'a> Topic<'a> {
    /// In partition order.
    pub(crate) fn streams(self) -> impl Iterator<Item = StreamId> + 'a {
        [self.id].into_iter().chain(self.row.partitions.iter().copied().map(StreamId))
    }

    pub(crate) const fn partition_count(self) -> usize {
        1 + self.row.partitions.len()
    }

    pub(crate) const fn settings(self) -> Settings<'a> {
        Settings(&self.row.configs)
    }
}

impl State {
    pub(crate) fn topic(&self, name: &str) -> Result<Topic<'_>> {
        let id = self
            .catalog
            .find(name)
            .filter(|id| is_legal(name) && self.catalog.kind(*id) != Some(Kind::Internal))
            .ok_or(Kafka::UnknownTopicOrPartition)?;
        Ok(self.topic_of(id))
    }

    pub(crate) fn topic_of(&self, id: StreamId) -> Topic<'_> {
        let default = if self.is_table(id) {
            self.default_table_row.get_or_init(tables::default_row)
        } else {
            &PLAIN
        };
        Topic { id, row: self.topics.get(&id.0).map_or(default, |stored| &stored.row) }
    }

    pub(crate) fn is_table(&self, stream: StreamId) -> bool {
        self.catalog.kind(stream) == Some(Kind::Table)
    }

    pub(crate) fn all_topics(&self) -> impl Iterator<Item = (&str, Topic<'_>)> {
        self.catalog.iter().filter_map(|(name, _)| Some((name, self.topic(name).ok()?)))
    }

    pub(crate) fn partition(&self, name: &str, index: i32) -> Result<(StreamId, Settings<'_>)> {
        let topic = self.topic(name)?;
        let stream = match index {
            ..0 => None,
            0 => Some(topic.id),
            _ => topic.row.partitions.get(index as usize - 1).copied().map(StreamId),
        };
        let live = stream.filter(|stream| self.catalog.contains(*stream));
        Ok((live.ok_or(Kafka::UnknownTopicOrPartition)?, topic.settings()))
    }

    /// The topic that has `stream` as one of its partitions.
    pub(crate) fn topic_containing(&self, stream: StreamId) -> Option<Topic<'_>> {
        self.topic(self.partition_of(stream)?.0).ok()
    }

    /// The inverse of [`State::partition`].
    pub(crate) fn partition_of(&self, stream: StreamId) -> Option<(&str, i32)> {
        let name = self.catalog.name(stream)?;
        let (topic, index) = name.split_once('/').unwrap_or((name, "0"));
        let index = index.parse().ok()?;
        (self.partition(topic, index).ok()?.0 == stream).then_some((topic, index))
    }
}

fn check_name(name: &str) -> Result<()> {
    if is_legal(name) {
        return Ok(());
    }
    if KAFKA_INTERNAL_TOPICS.contains(&name) {
        return fail(
            Kafka::InvalidTopicException,
            format!("Millrace has no topic {name}; use the admin API"),
        );
    }
    let message = format!("a topic name needs 1 to {NAME_BYTES_MAX} characters from A-Za-z0-9._-");
    fail(Kafka::InvalidTopicException, message)
}

fn is_legal(name: &str) -> bool {
    let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || b"._-".contains(&byte);
    !matches!(name, "" | "." | "..")
        && !KAFKA_INTERNAL_TOPICS.contains(&name)
        && name.len() <= NAME_BYTES_MAX
        && name.bytes().all(is_allowed)
}
