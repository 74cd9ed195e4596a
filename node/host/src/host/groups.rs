//! The offsets of Kafka groups, which hold back trims by cursors and the removal of deletes from tables.

use std::cell::OnceCell;
use std::collections::BTreeMap;

use anyhow::{Result, anyhow};
use client::async_client::Client;
use common::{Offset, StreamId};
use kafka::report::GroupOffsets;
use kafka_listener::TokioRuntime;

use crate::own_client::NodeCatalog;

/// Follows the gateways' state from the first pass that needs it.
pub(super) struct Groups(OnceCell<GroupOffsets>, NodeCatalog);

impl Groups {
    pub(super) const fn new(catalog: NodeCatalog) -> Self {
        Self(OnceCell::new(), catalog)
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
