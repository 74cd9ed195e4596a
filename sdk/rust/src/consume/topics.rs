//! Finds the Kafka topics that a reader names but reads only in part.
//!
//! The stream `orders` is only partition 0 of its topic. Reading it alone is no error, because a program may
//! have one reader for each partition. The others are recognized by their names, `orders/1` and so on,
//! because the gateway's own record of them is not open to clients.

use std::collections::BTreeSet;

use common::catalog::{Catalog, Kind};

use crate::{Database, Result, Stream, StreamId};

impl Database {
    /// The names of the Kafka topics whose partition 0 is among `streams`, while another partition is not.
    /// A pull, subscription or service makes this check when it starts, and warns through `tracing`.
    pub async fn incomplete_topics(&self, streams: &[&Stream]) -> Result<Vec<String>> {
        let ids = self.ids(streams)?;
        let find = || {
            let ids = ids.clone();
            self.0.session.catalog(move |catalog| incomplete_topics(catalog, &ids))
        };
        self.retrying(find).await
    }

    /// Needs no request, because resolving the streams has brought the catalog up to date.
    pub(super) async fn warn_of_incomplete_topics(&self, streams: &[&Stream]) -> Result<()> {
        let ids = self.ids(streams)?;
        let topics =
            self.0.session.with(move |session, _| incomplete_topics(session.known_catalog(), &ids));
        for topic in topics.await? {
            tracing::warn!("{}", incomplete_topic_warning(&topic));
        }
        Ok(())
    }

    fn ids(&self, streams: &[&Stream]) -> Result<BTreeSet<StreamId>> {
        streams.iter().map(|stream| stream.id_in(self)).collect()
    }
}

/// [`Database::incomplete_topics`] in a given catalog.
#[must_use]
pub fn incomplete_topics(catalog: &Catalog, streams: &BTreeSet<StreamId>) -> Vec<String> {
    let is_plain = |id: &StreamId| catalog.kind(*id) == Some(Kind::Plain);
    let has_unread_partition = |topic: &str| {
        (1_u32..)
            .map_while(|index| catalog.find(&format!("{topic}/{index}")).filter(is_plain))
            .any(|partition| !streams.contains(&partition))
    };
    let names = streams.iter().copied().filter(is_plain).filter_map(|id| catalog.name(id));
    names
        .filter(|name| !name.contains('/') && has_unread_partition(name))
        .map(str::to_owned)
        .collect()
}

/// The same text for the SDKs and the command line.
#[must_use]
pub fn incomplete_topic_warning(topic: &str) -> String {
    format!(
        "{topic} is only partition 0 of its topic; to read all partitions, add the streams under {topic}/"
    )
}
