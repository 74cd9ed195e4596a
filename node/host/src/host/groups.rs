//! The offsets of Kafka groups, which hold back trims by cursors and the removal of deletes from tables.

use std::cell::OnceCell;
use std::collections::BTreeMap;

use anyhow::{Result, anyhow};
use client::async_client::Client;
use common::message::Place;
use common::{Offset, StreamId, Version};
use kafka::report::GroupOffsets;
use kafka_listener::TokioRuntime;

use crate::own_client::NodeCatalog;

/// Follows the gateways' state from the first pass that needs it.
pub(super) struct Groups(OnceCell<GroupOffsets>, NodeCatalog);

impl Groups {
    pub(super) const fn new(catalog: NodeCatalog) -> Self {
        Self(OnceCell::new(), catalog)
    }

    /// For each of the streams, the last version that all of its groups have passed, if that is known.
    pub(super) async fn passed(
        &self,
        client: &Client,
        streams: &[StreamId],
    ) -> Result<BTreeMap<StreamId, Version>> {
        let mut passed = BTreeMap::new();
        if streams.is_empty() {
            return Ok(passed);
        }
        let lowest = self.lowest(client).await?;
        for stream in streams {
            let Some(offset) = lowest.get(stream) else {
                passed.insert(*stream, Version::MAX);
                continue;
            };
            match client.handle().locate(*stream, Place::Offset(*offset)).await {
                Ok((version, _)) => drop(passed.insert(*stream, version)),
                Err(error) => tracing::warn!("cursors do not trim {stream} in this pass: {error}"),
            }
        }
        Ok(passed)
    }

    /// The lowest committed offset of each stream that has one.
    pub(super) async fn lowest(&self, client: &Client) -> Result<BTreeMap<StreamId, Offset>> {
        if self.0.get().is_none() && client.find_stream(kafka::STATE_STREAM).await?.is_none() {
            return Ok(BTreeMap::new());
        }
        let open = || {
            let offsets = GroupOffsets::new(client.handle().clone(), TokioRuntime::new());
            offsets.set_catalog_source(self.1.source());
            offsets
        };
        let lowest = self.0.get_or_init(open).lowest().await;
        lowest.map_err(|failure| anyhow!("the offsets of Kafka groups: {failure}"))
    }
}
