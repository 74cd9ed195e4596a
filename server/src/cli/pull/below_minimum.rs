//! Reads a cluster that is below `min_replicas`.
//!
//! It has no read versions, because nodes that are out of reach may be committing. What a log server serves
//! is committed all the same, so `pull` prints that, and then fails to say that it may not be everything.

use std::collections::BTreeMap;

use anyhow::Result;
use cli_support::stream_argument::StreamArgument;
use client::async_client::Client;
use common::catalog::Catalog;
use common::{Code, Offset, StreamId, Version};

use crate::cli::output::complain;

pub(super) fn is_cause_of(error: &anyhow::Error) -> bool {
    error.downcast_ref().map(client::Error::code) == Some(Code::NotEnoughReplicas)
}

/// The streams by id, and the version through which a reachable log server has served the catalog.
pub(super) async fn look_up<'a>(
    client: &Client,
    names: &'a [String],
    cause: &anyhow::Error,
) -> Result<(BTreeMap<StreamId, &'a str>, Version)> {
    let described = client.describe_streams([StreamId::CATALOG]).await.ok();
    let Some(end) = described.and_then(|states| Some(states.first()?.next_offset)) else {
        return Err(client::Error::new(Code::NotEnoughReplicas, "no log server can be read").into());
    };
    let mut pull = client.pull(vec![StreamId::CATALOG], Version::ZERO).await?;
    let (mut catalog, mut through, mut next) = (Catalog::default(), Version::ZERO, Offset::ZERO);
    while next < end {
        let pulled = pull.next().await?;
        for batch in &pulled.batches {
            for delivered in batch.records()? {
                catalog.apply(&delivered.record)?;
                next = delivered.offset.plus(1);
            }
        }
        through = pulled.through;
    }
    let mut streams = BTreeMap::new();
    for name in names {
        let Some(stream) = StreamArgument::parse(name).find_in(&catalog)? else {
            let detail = format!("the reachable log servers know no stream named {name:?}");
            return Err(client::Error::new(Code::NotEnoughReplicas, detail).into());
        };
        streams.entry(stream).or_insert(StreamArgument::shown(name));
    }
    complain(&format!("millrace: warning: reading what the reachable replicas have: {cause:#}"));
    Ok((streams, through))
}
