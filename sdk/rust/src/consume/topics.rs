//! Finds the Kafka topics that a reader names but reads only in part.
//!
//! The stream `orders` is only partition 0 of its topic. Reading it alone is no error, because a program may
//! have one reader for each partition. The others are recognized by their names, `orders/1` and so on,
//! because the gateway's own record of them is not open to clients.

use std::collections::BTreeSet;

use client::handle::SessionHandle;
use common::catalog::Kind;
use common::internal::Selector;

use crate::{Database, Result, Stream};

impl Database {
    /// The names of the Kafka topics whose partition 0 is among `streams`, while another partition is not.
    /// A pull, subscription or service makes this check when it starts, and warns through `tracing`.
    pub async fn incomplete_topics(&self, streams: &[&Stream]) -> Result<Vec<String>> {
        streams.iter().try_for_each(|stream| stream.id_in(self).map(drop))?;
        let names = streams.iter().map(|stream| stream.name()).collect();
        self.retrying(|| incomplete_topics(&self.0.session, &names)).await
    }

    pub(super) async fn warn_of_incomplete_topics(&self, streams: &[&Stream]) {
        let names = streams.iter().map(|stream| stream.name()).collect();
        // A warning must not fail a reader whose cursors exist already.
        for topic in incomplete_topics(&self.0.session, &names).await.unwrap_or_default() {
            tracing::warn!("{}", incomplete_topic_warning(&topic));
        }
    }
}

/// [`Database::incomplete_topics`] for the streams of these names.
pub async fn incomplete_topics(
    session: &SessionHandle,
    names: &BTreeSet<&str>,
) -> Result<Vec<String>, client::Error> {
    let first_unread = |topic: &str| {
        (1_u32..).map(|index| format!("{topic}/{index}")).find(|name| !names.contains(&**name))
    };
    let topics = names.iter().filter(|name| !name.contains('/'));
    let unread = Vec::from_iter(topics.filter_map(|topic| first_unread(topic)));
    let unread = plain_streams(session, unread).await?;
    let topics =
        unread.iter().filter_map(|name| Some(name.split_once('/')?.0.to_owned())).collect();
    plain_streams(session, topics).await
}

async fn plain_streams(
    session: &SessionHandle,
    mut names: Vec<String>,
) -> Result<Vec<String>, client::Error> {
    if !names.is_empty() {
        let selectors = names.iter().cloned().map(Selector::Name).collect();
        let catalog = session.look_up(selectors).await?;
        names
            .retain(|name| catalog.find(name).and_then(|id| catalog.kind(id)) == Some(Kind::Plain));
    }
    Ok(names)
}

/// The same text for the SDKs and the command line.
#[must_use]
pub fn incomplete_topic_warning(topic: &str) -> String {
    format!(
        "{topic} is only partition 0 of its topic; to read all partitions, add the streams under {topic}/"
    )
}
