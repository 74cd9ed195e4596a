//! The Kafka gateway: a client of the cluster that answers Kafka requests.
//!
//! ```text
//! listener or simulator --frames--> Connection --> produce, fetch, topics, groups --> SessionHandle
//!                                                        `--> state: rows in the stream __kafka/state
//! ```
//!
//! The crate has no sockets, clock, threads or randomness of its own. They come from a [`Runtime`], so the
//! simulator runs the same code as a node.
//!
//! Leaders and coordinators only spread the load. Safety comes from conflict checks: every commit reads the
//! rows that its decision depends on, so a gateway with outdated state cannot commit.
#![forbid(unsafe_code)]

mod authorize;
mod brokers;
mod budget;
mod cluster;
mod connection;
mod delayed;
mod error;
mod fetch;
mod groups;
mod maintenance;
#[cfg(test)]
mod mutation;
mod offset_map;
mod pattern;
mod produce;
pub mod records;
pub mod report;
mod runtime;
mod software;
mod state;
mod topics;
mod transactions;
pub mod wire;

use core::time::Duration;
use std::rc::Rc;

use client::handle::SessionHandle;
use common::ages::VersionAges;
use common::{GatewayBug, Knobs};

pub use authorize::{Acl, AclGrant, Authorizer, Permission, Quota};
pub use connection::{Connection, Handled};
pub use error::{Close, Failure};
pub use kafka_protocol as protocol;
pub use runtime::Runtime;
pub use software::Software;
pub use state::STREAM_NAME as STATE_STREAM;
pub use topics::PARTITIONS_MAX;

use crate::state::Store;

/// Open pulls of one gateway: one for each waiting fetch, and some for each that reads.
const PULLERS_MAX: usize = 8192;
/// How long the manifest of one partition's snapshot may delay the requests for all others.
const SNAPSHOT_WAIT: Duration = Duration::from_secs(2);

/// A gateway's settings.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct Config {
    /// Unique among the gateways of a cluster.
    pub broker_id: i32,
    /// The advertised host.
    pub host: String,
    /// The advertised port.
    pub port: u16,
    /// Reported in Metadata.
    pub cluster_id: String,
    /// Partitions of a topic that is created without a count.
    pub default_partitions: i32,
    /// Whether Metadata creates a missing topic if the client allows it.
    pub creates_on_first_use: bool,
    /// The cluster's limits.
    pub knobs: Knobs,
    /// The period of broker heartbeats and group timers.
    pub tick: Duration,
    /// The shortest session timeout that a group member may ask for.
    pub session_timeout_min: Duration,
    /// How long an empty group waits for more members after the first.
    pub initial_rebalance_delay: Duration,
    /// A stream is not compacted for fewer new bytes, unless its topic's settings ask for it.
    pub compaction_bytes_min: u64,
    /// A larger Kafka transaction reaches its topics in several commits.
    pub atomic_bytes_max: usize,
    /// An idle producer's sequence numbers are forgotten after this long, unless its transaction is open.
    pub producer_expiration: Duration,
    /// A transactional id without an open transaction is forgotten after this long.
    pub transactional_id_expiration: Duration,
    /// Ages that were measured before this start, so that a restart does not prolong retention.
    pub ages: VersionAges,
    /// For the keys of a large compaction.
    #[doc(hidden)]
    pub temporary_directory: Option<client::internal::TemporaryDirectory>,
}

impl Config {
    /// The defaults.
    #[must_use]
    pub fn new(broker_id: i32, host: String, port: u16) -> Self {
        Self {
            broker_id,
            host,
            port,
            cluster_id: "millrace".to_owned(),
            default_partitions: 1,
            creates_on_first_use: true,
            knobs: Knobs::default(),
            tick: Duration::from_millis(100),
            session_timeout_min: Duration::from_secs(6),
            initial_rebalance_delay: Duration::from_millis(500),
            compaction_bytes_min: 4 << 20,
            atomic_bytes_max: 32 << 20,
            producer_expiration: Duration::from_hours(24),
            transactional_id_expiration: Duration::from_hours(7 * 24),
            temporary_directory: None,
            ages: VersionAges::default(),
        }
    }
}

/// One Kafka broker.
pub struct Gateway {
    config: Config,
    runtime: Rc<dyn Runtime>,
    session: SessionHandle,
    store: Rc<Store>,
    liveness: brokers::Liveness,
    /// Heartbeats cannot commit, so the list of brokers may name dead ones.
    is_disk_full: core::cell::Cell<bool>,
    ranges: Rc<fetch::Ranges>,
    truncates: Rc<fetch::Truncates>,
    cursors: fetch::Cursors,
    batches: fetch::BatchCache,
    compression_retry_at: core::cell::Cell<common::Time>,
    session_budget: budget::Budget,
    chunk_times: fetch::ChunkTimes,
    groups: groups::Coordinator,
    copies: transactions::Copies,
    produce_budget: budget::Budget,
    fetch_budget: budget::Budget,
    isolated_budget: budget::Budget,
}

/// For the crates of this workspace. Any release may change it.
#[doc(hidden)]
pub mod internal {
    pub use crate::state::{CatalogSource, Owners};
}

impl Gateway {
    /// Call it before the gateway's tasks first run. Without it, each load reads the whole catalog.
    #[doc(hidden)]
    pub fn set_catalog_source(&self, source: internal::CatalogSource) {
        self.store.catalog_source.get_or_init(|| source);
    }

    /// Divides the budgets of groups, producers and topics.
    #[doc(hidden)]
    pub fn set_owners(&self, owners: internal::Owners) {
        self.store.owners.get_or_init(|| owners);
    }

    /// What a [`internal::CatalogSource`] may return, if the state is at one version now.
    #[doc(hidden)]
    #[must_use]
    pub fn catalog(&self) -> Option<common::internal::CatalogReplica> {
        self.store.catalog()
    }

    /// Spawns the background tasks, which run until the runtime is dropped.
    pub fn start(config: Config, session: SessionHandle, runtime: Rc<dyn Runtime>) -> Rc<Self> {
        let store = Store::new(session.clone(), runtime.clone());
        let memory = config.knobs.memory;
        let budget = |full_bytes| budget::Budget::new(memory.share(full_bytes));
        let ranges = fetch::Ranges::new(store.clone(), &config.knobs, SNAPSHOT_WAIT);
        let gateway = Rc::new(Self {
            truncates: fetch::Truncates::new(store.clone(), ranges.clone(), &config.knobs),
            ranges,
            config,
            runtime,
            session,
            store,
            liveness: brokers::Liveness::default(),
            is_disk_full: false.into(),
            cursors: fetch::Cursors::new(memory),
            batches: fetch::BatchCache::new(memory),
            compression_retry_at: common::Time::ZERO.into(),
            session_budget: budget(fetch::SESSIONS_BYTES_MAX),
            chunk_times: fetch::ChunkTimes::default(),
            groups: groups::Coordinator::default(),
            copies: transactions::Copies::default(),
            produce_budget: budget(produce::IN_FLIGHT_BYTES_MAX),
            fetch_budget: budget(fetch::IN_FLIGHT_BYTES_MAX),
            isolated_budget: budget(fetch::ISOLATED_BYTES_MAX),
        });
        let session = gateway.session.clone();
        let node = common::NodeId(gateway.config.broker_id as u64);
        gateway.runtime.spawn(Box::pin(async move {
            let _closed = session
                .with(move |session, _| {
                    session.set_pullers_max(PULLERS_MAX);
                    session.prefer_replica(node);
                })
                .await;
        }));
        gateway.runtime.spawn(Box::pin(gateway.clone().run_heartbeats()));
        gateway.runtime.spawn(Box::pin(gateway.clone().run_group_timers()));
        gateway.runtime.spawn(Box::pin(gateway.clone().run_maintenance()));
        gateway.runtime.spawn(Box::pin(gateway.clone().run_transaction_timers()));
        gateway
    }

    /// Always false outside the simulator.
    const fn has_bug(&self, bug: GatewayBug) -> bool {
        self.config.knobs.plants.is_active_in_gateway(bug)
    }
}
