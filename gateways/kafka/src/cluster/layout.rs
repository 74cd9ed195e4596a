//! Replicas in Kafka's terms. They are the log servers that hold a stream, and in sync unless absent.

use common::message::ClusterView;
use common::{NodeId, StreamId, placement};
use kafka_protocol::messages::BrokerId;
use kafka_protocol::messages::metadata_response::MetadataResponsePartition;

use crate::brokers::Brokers;
use crate::fetch::Epochs;
use crate::{Gateway, Software, message};

/// With earlier versions of Metadata, only the Java client gets a leader epoch. Ours does not rise when the
/// leader changes, and then librdkafka 2.4 to 2.6, which use version 12, would stay with the old leader.
const EPOCH_METADATA_VERSION: i16 = 13;

pub(crate) struct Layout {
    brokers: Brokers,
    leader_epoch: i32,
    /// `None` for a standalone node, whose random node id is not its broker id.
    view: Option<ClusterView>,
}

impl Gateway {
    pub(crate) async fn layout(&self) -> Layout {
        let view = self.session.with(|session, _| session.view().cloned()).await.ok().flatten();
        Layout {
            brokers: self.brokers(),
            leader_epoch: Epochs::of(&self.store.state()).current(),
            view: view.filter(|view| {
                view.log_servers.first().is_some_and(|of| i32::try_from(of.node.0).is_ok())
            }),
        }
    }
}

impl Layout {
    pub(crate) fn for_metadata(mut self, version: i16, software: Software) -> Self {
        if version < EPOCH_METADATA_VERSION && software != Software::Java {
            self.leader_epoch = -1;
        }
        self
    }

    /// The failure domain of a broker's node.
    pub(crate) fn rack(&self, broker: i32) -> Option<&str> {
        let known =
            self.view.as_ref()?.addresses.iter().find(|known| known.node.0 == broker as u64)?;
        Some(known.label.as_str()).filter(|label| !label.is_empty())
    }

    /// The live replica in `rack` to which the leader `me` sends a consumer (KIP-392).
    pub(crate) fn read_replica(&self, me: i32, stream: StreamId, rack: &str) -> Option<BrokerId> {
        let view = self.view.as_ref().filter(|_| self.rack(me) != Some(rack))?;
        let (in_sync, _) = replicas(view, stream);
        let is_near = |id: &i32| self.rack(*id) == Some(rack) && self.brokers.0.contains_key(id);
        let is_leader = self.brokers.leader_among(stream, &in_sync) == me;
        in_sync.into_iter().find(is_near).filter(|_| is_leader).map(BrokerId)
    }

    pub(crate) fn replication(&self) -> i16 {
        self.view.as_ref().map_or(1, |view| view.replication.into())
    }

    pub(crate) fn partition(
        &self,
        (partition_index, stream): (i32, StreamId),
    ) -> MetadataResponsePartition {
        let (mut in_sync, absent) = match &self.view {
            Some(view) => replicas(view, stream),
            None => (vec![self.brokers.maintainer(stream)], Vec::new()),
        };
        let leader = self.brokers.leader_among(stream, &in_sync);
        in_sync.sort_by_key(|id| *id != leader);
        let offline = absent.iter().filter(|id| !self.brokers.0.contains_key(id));
        message!(MetadataResponsePartition {
            partition_index,
            leader_id: leader.into(),
            leader_epoch: self.leader_epoch,
            replica_nodes: in_sync.iter().chain(&absent).copied().map(BrokerId).collect(),
            isr_nodes: in_sync.into_iter().map(BrokerId).collect(),
            offline_replicas: offline.copied().map(BrokerId).collect(),
        })
    }
}

/// The present ones and the absent ones.
fn replicas(view: &ClusterView, stream: StreamId) -> (Vec<i32>, Vec<i32>) {
    let present = Vec::from_iter(view.log_servers.iter().map(|server| server.node));
    let among = |some: &[NodeId], others: &[NodeId]| {
        let holders = placement::holders(stream, &view.seats, some, others, view.replication);
        holders.into_iter().map(|index| some[index].0 as i32).collect()
    };
    (among(&present, &view.absent), among(&view.absent, &present))
}
