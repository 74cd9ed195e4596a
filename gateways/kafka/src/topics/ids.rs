//! Topic ids. Requests that carry ids get their names filled in, so that permissions and handlers see names.

use common::StreamId;
use kafka_protocol::messages::TopicName;
use uuid::Uuid;

use crate::Gateway;
use crate::error::{Failure, Kafka, Result};
use crate::state::State;
use crate::wire::string;

/// From this version on, Produce and Fetch have ids instead of names.
pub(crate) const TOPIC_ID_VERSION: i16 = 13;

impl Gateway {
    /// The name of an unknown id stays empty.
    pub(crate) async fn resolve_topic_ids(
        &self,
        topics: impl Iterator<Item = (Uuid, &mut TopicName)>,
    ) {
        let mut is_refreshed = false;
        for (id, name) in topics {
            let mut found = self.topic_name(id);
            if found.is_none() && !core::mem::replace(&mut is_refreshed, true) {
                // If this fails, the handler returns a retriable error.
                let _outage = self.store.refresh().await;
                found = self.topic_name(id);
            }
            *name = found.unwrap_or_default();
        }
    }

    /// The topic may have been deleted and created again since its id was resolved.
    pub(crate) fn check_topic_id(&self, state: &State, name: &str, id: Option<Uuid>) -> Result<()> {
        let Some(id) = id else { return Ok(()) };
        if state.topic(name).is_ok_and(|topic| self.topic_id(topic.id) == id) {
            return Ok(());
        }
        // An outage can leave an existing topic's id unresolved.
        Err(self.topic_name(id).map_or(Kafka::UnknownTopicId.into(), |_| Failure::unavailable()))
    }

    /// Stream ids are not reused. librdkafka lowers a topic's partition count only when this id changes.
    pub(crate) fn topic_id(&self, stream: StreamId) -> Uuid {
        Uuid::from_u64_pair(crc32c::crc32c(self.config.cluster_id.as_bytes()).into(), stream.0)
    }

    /// The inverse of [`Gateway::topic_id`].
    pub(crate) fn topic_stream(&self, id: Uuid) -> Option<StreamId> {
        Some(StreamId(id.as_u64_pair().1)).filter(|stream| self.topic_id(*stream) == id)
    }

    pub(super) fn topic_name(&self, id: Uuid) -> Option<TopicName> {
        let state = self.store.state();
        let (name, index) = state.partition_of(self.topic_stream(id)?)?;
        (index == 0).then(|| string(name))
    }
}
