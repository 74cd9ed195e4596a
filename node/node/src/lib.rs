//! Runs all roles of one process in one event loop.
//!
//! ```text
//!  shell or simulator                       Node
//!    Input ----------> route --> Leader  Sequencer  Proxy*  Resolver*  LogServer  (and the node itself)
//!    Action <--------- route <-----'---------'--------'--------'-----------'
//!                        `--- a message for a role of this node is moved, never encoded
//! ```
//!
//! Like its roles, a node is a state machine without a clock, I/O or threads. The *shell* is the code that
//! does its I/O. The server and the simulator run the same node.
//!
//! # Routing rules
//! - A message for another incarnation of this node is dropped.
//! - The sequencer, proxies and resolvers receive only messages of their own epoch. A message of an older
//!   epoch is refused with `wrong_epoch`. So is a client's message of a newer epoch. A role's message of a
//!   newer epoch is dropped, because the role retransmits it.
//! - The log server outlives epochs. It receives the messages of all epochs and checks them itself.
//! - Clients learn of an epoch's proxies only after its generation is in the register (I10).
#![forbid(unsafe_code)]

mod detector;
mod disk_latency;
mod health;
mod hosting;
mod identity;
#[doc(hidden)]
pub mod internal;
mod overview;
mod proxies;
mod readiness;
mod register;
mod released;
mod report;
mod routing;
mod stalls;

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use common::connectivity::Connectivity;
use common::joined::JoinedNodes;
use common::message::{EpochPlan, NodeAddress};
use common::wire::Envelope;
use common::{Endpoint, Epoch, IdScope, NodeId, Output, Peer, Role, Time, Timer};
use logserver::LogServer;
use proxy::Proxy;
use proxy::internal::CatalogServer;
use resolver::role::Resolver;
use sequencer::leader::{Leader, Topology};
use sequencer::versions::Sequencer;

pub use logserver::ArchiveRequestId;
pub use proxy::LATENCY_BOUNDS_US;
pub use readiness::{NotReady, Readiness};
pub use released::{NodeEvent, NodeOutput, ProxyJob, Surroundings};
pub use routing::request_of;

/// A timer of one role of one epoch.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct TimerKey {
    /// The role that owns the timer.
    pub role: Role,
    /// The role's epoch; ZERO for roles that outlive epochs.
    pub epoch: Epoch,
    /// The timer within the role.
    pub timer: Timer,
}

/// The most messages between this node's roles that one step handles. The rest wait for another step, so that
/// they cannot starve inputs and timers.
const LOCAL_MESSAGES_MAX: usize = 1024;
/// The node's timer for handling the remaining local messages.
const CONTINUE: Timer = Timer(0);
/// The timer of the node's catalog server.
const CATALOG: Timer = Timer(2);

/// The roles of one epoch that run on this node.
#[derive(Clone, Debug)]
struct Hosted {
    plan: EpochPlan,
    sequencer: Option<Sequencer>,
    proxies: BTreeMap<u8, Proxy>,
    resolvers: BTreeMap<u8, Resolver>,
    /// The generation is in the register.
    is_serving: bool,
}

/// The state machine of one process, with all its roles.
#[derive(Clone, Debug)]
pub struct Node {
    peer: Peer,
    log_server: LogServer,
    leader: Option<Leader>,
    hosted: Option<Hosted>,
    catalog: CatalogServer,
    /// See [`internal::use_block_jobs`].
    block_job_bytes_min: Option<u64>,
    /// Of the proxies of earlier epochs.
    earlier_commits: u64,
    local: VecDeque<Envelope>,
    /// The reused buffer for the roles' outputs. It is empty between steps.
    outputs: Vec<Output>,
    /// Clients that have sent `FindCluster`. They are notified when the serving epoch changes.
    watchers: BTreeSet<Endpoint>,
    /// The id scopes of the connected clients that have chosen idempotency ids.
    id_scopes: BTreeMap<Peer, IdScope>,
    /// The checks of the request being routed.
    prepared: Option<Box<internal::Prepared>>,
    copied_bytes: u64,
    /// `None` under a shell that cannot store the cluster record.
    identity: Option<identity::Identity>,
    /// The cluster's name.
    cluster: String,
    /// The addresses of the nodes in the cluster configuration.
    addresses: Vec<NodeAddress>,
    /// The joined nodes, as far as this node knows.
    joined: JoinedNodes,
    /// The node is shutting down, so no leader should rely on it.
    is_stopping: bool,
    started: Time,
    /// `None` on a node without peers.
    detector: Option<detector::Detector>,
    /// The detector's latest view.
    connectivity: Connectivity,
    disk_latency: disk_latency::DiskLatency,
    stalls: stalls::Stalls,
}

impl Node {
    /// Creates a node. With a topology, it is a leader candidate.
    #[must_use]
    pub fn new(peer: Peer, topology: Option<Topology>) -> Self {
        let is_only_copy = topology.as_ref().is_some_and(|topology| topology.replication == 1);
        let log_server = if is_only_copy { LogServer::new } else { LogServer::replicated };
        Self {
            peer,
            log_server: log_server(peer.node),
            leader: topology.map(Leader::new),
            hosted: None,
            catalog: CatalogServer::new(CATALOG),
            block_job_bytes_min: None,
            earlier_commits: 0,
            local: VecDeque::new(),
            outputs: Vec::new(),
            watchers: BTreeSet::new(),
            id_scopes: BTreeMap::new(),
            prepared: None,
            copied_bytes: 0,
            identity: None,
            cluster: String::new(),
            addresses: Vec::new(),
            joined: JoinedNodes::default(),
            is_stopping: false,
            started: Time::ZERO,
            detector: None,
            connectivity: Connectivity::default(),
            disk_latency: disk_latency::DiskLatency::default(),
            stalls: stalls::Stalls::default(),
        }
    }

    /// Prepares the log for a cluster, whose replication can grow beyond the topology's. `owner` is the node
    /// id in the log's files. It differs from this node's id if the log once belonged to a standalone node.
    #[must_use]
    pub fn with_cluster_log(self, owner: NodeId) -> Self {
        Self { log_server: LogServer::replicated(owner), ..self }
    }

    /// See [`LogServer::use_archive`]. It must follow [`Node::with_cluster_log`].
    #[must_use]
    pub const fn with_archive(mut self, budget_bytes: Option<u64>) -> Self {
        self.log_server.use_archive(budget_bytes);
        self
    }

    /// Sets the cluster's name and the addresses of its configured nodes, which the node passes to clients.
    #[must_use]
    pub fn of_cluster(self, cluster: String, addresses: Vec<NodeAddress>) -> Self {
        Self { cluster, addresses, ..self }
    }

    /// This node's id and incarnation.
    #[must_use]
    pub const fn peer(&self) -> Peer {
        self.peer
    }

    /// The log server, for oracles and status.
    #[must_use]
    pub const fn log_server(&self) -> &LogServer {
        &self.log_server
    }

    /// The epoch of the newest plan that this node has, with or without a role in it; ZERO before the first.
    fn epoch(&self) -> Epoch {
        self.hosted.as_ref().map_or(Epoch::ZERO, |hosted| hosted.plan.epoch)
    }

    /// The epoch that this node reports to clients. `None` until that epoch is published.
    #[must_use]
    pub fn serving_epoch(&self) -> Option<Epoch> {
        self.serving_plan().map(|plan| plan.epoch)
    }

    /// The plan of [`Node::serving_epoch`].
    #[doc(hidden)]
    #[must_use]
    pub fn serving_plan(&self) -> Option<&EpochPlan> {
        self.hosted.as_ref().filter(|hosted| hosted.is_serving).map(|hosted| &hosted.plan)
    }

    /// The log servers of its newest plan, with the absent ones.
    #[doc(hidden)]
    pub fn log_server_nodes(&self) -> impl Iterator<Item = NodeId> {
        self.hosted.iter().flat_map(|hosted| {
            let present = hosted.plan.log_servers.iter().map(|server| server.node);
            present.chain(hosted.plan.absent.iter().copied())
        })
    }

    /// Whether this node's leader role needs all nodes to speak at least protocol 3.
    #[must_use]
    pub fn leads_configured_cluster(&self) -> bool {
        self.leader.as_ref().is_some_and(Leader::is_configured)
    }

    /// The lowest protocol version of a node that this node's leader can give roles to.
    #[must_use]
    pub fn protocol_needed(&self) -> u16 {
        self.leader.as_ref().map_or(common::wire::PROTOCOL_MIN, Leader::protocol_needed)
    }

    /// Asserts the invariants of every role.
    pub fn check(&self) {
        self.log_server.check();
        if let Some(leader) = &self.leader {
            leader.check();
        }
        if let Some(hosted) = &self.hosted {
            hosted.plan.check();
            hosted.sequencer.iter().for_each(Sequencer::check);
            self.proxies().for_each(Proxy::check);
            hosted.resolvers.values().for_each(Resolver::check);
        }
    }
}
