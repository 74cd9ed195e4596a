//! Messages about the links between nodes (protocol 4): heartbeats, and probes that follow bulk data.

use rkyv::{Archive, Deserialize, Serialize};

use crate::internal::ClusterId;
use crate::{Epoch, NodeId};

/// Node to every other node, each `watch_ms` and when its contents change.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash, Archive, Serialize, Deserialize)]
#[non_exhaustive]
pub struct NodeHeartbeat {
    /// Counts the sender's intervals, so that the receiver can tell lost heartbeats from late ones.
    pub tick: u64,
    /// Whether the receiver's heartbeats reach the sender.
    pub hears_receiver: bool,
    /// Nodes with which the sender has no link that works in both directions.
    pub unreachable: Vec<NodeId>,
    /// Nodes that the sender knows to have a hung disk, itself included.
    pub hung: Vec<NodeId>,
    /// The sender if it leads, or a leader that it is linked to, with the epoch.
    pub leader: Option<(NodeId, Epoch)>,
    /// Whether the sender is a leader candidate whose last use of the register succeeded.
    pub can_lead: bool,
    /// Whether the sender is shutting down.
    pub is_stopping: bool,
    /// The fastest of the sender's last few log flushes, if they are recent.
    pub flush_us: Option<u64>,
    /// How long the sender's log has been waiting for its disk.
    pub disk_wait_ms: u64,
    /// The percentage of the last seconds in which the sender was runnable but got no CPU, if that recurred.
    pub stalled_percent: u8,
    /// The cluster that the sender's log belongs to. It is the payload, which earlier releases ignore.
    #[doc(hidden)]
    #[rkyv(with = rkyv::with::Skip)]
    pub cluster: Option<ClusterId>,
}

/// Proxy to the other proxies, each second while one of them is busy (protocol 17).
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Archive, Serialize, Deserialize)]
pub struct ProxyLoad {
    /// Its work in the last second, in small transactions.
    pub load: u64,
}

/// Proxy to client: later requests should go to a less busy proxy (protocol 17).
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Archive, Serialize, Deserialize)]
pub struct UseProxy {
    /// Among the proxies of the epoch.
    pub index: u8,
}

/// Proxy to the other proxies, while its oldest batch is overdue (protocol 17).
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Archive, Serialize, Deserialize)]
pub struct ProxyBacklog {
    /// The number of that batch.
    pub oldest: u64,
    /// The size of all its batches in flight.
    pub bytes: u64,
}

/// Any role to a node. The reply shows that everything sent earlier on the commit lane has arrived or is
/// lost.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Archive, Serialize, Deserialize)]
#[non_exhaustive]
pub struct CommitProbe {
    /// Returned in the reply.
    pub token: u64,
}

/// The reply to [`CommitProbe`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Archive, Serialize, Deserialize)]
#[non_exhaustive]
pub struct CommitProbeReply {
    /// The probe's token.
    pub token: u64,
}

/// Any role to a node. The reply follows every response that the node has already queued on the pull lane.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Archive, Serialize, Deserialize)]
#[non_exhaustive]
pub struct PullProbe {
    /// Returned in the reply.
    pub token: u64,
}

/// The reply to [`PullProbe`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Archive, Serialize, Deserialize)]
#[non_exhaustive]
pub struct PullProbeReply {
    /// The probe's token.
    pub token: u64,
}

macro_rules! probe {
    ($probe:ident, $reply:ident) => {
        impl $probe {
            /// A probe with this token.
            #[must_use]
            pub const fn new(token: u64) -> Self {
                Self { token }
            }

            /// Its reply.
            #[must_use]
            pub const fn reply(self) -> $reply {
                $reply { token: self.token }
            }
        }
    };
}

probe!(CommitProbe, CommitProbeReply);
probe!(PullProbe, PullProbeReply);
