//! A snapshot of the proxy's state for operators, with the reason for every wait.

use common::message::LogState;
use common::{Endpoint, Epoch, Time, Version};

use crate::Proxy;
use crate::batch::{Batch, Phase};

/// The state of a proxy.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct ProxyStatus {
    /// The epoch.
    pub epoch: Epoch,
    /// The proxy's index in the epoch's plan.
    pub index: u8,
    /// Whether clients are served.
    pub is_serving: bool,
    /// Whether a locked log server has ended the epoch.
    pub is_fenced: bool,
    /// Clients for which the proxy keeps state.
    pub client_count: usize,
    /// Requests that have no outcome yet.
    pub pending_count: usize,
    /// The bytes of those requests.
    pub bytes: u64,
    /// Transactions that wait for the next batch.
    pub gathering_count: usize,
    /// Transactions that wait for the catalog.
    pub catalog_waiting_count: usize,
    /// The version through which the proxy knows the catalog.
    pub catalog_through: Version,
    /// Batches in flight, the oldest first.
    pub batches: Vec<BatchStatus>,
    /// Settlements that a resolver has not confirmed.
    pub unconfirmed_count: usize,
    /// The highest version known to be durable on all log servers.
    pub known_committed: Version,
    /// The log servers.
    pub log_servers: Vec<LogServerStatus>,
    /// Requests for a read version that wait for the next liveness check.
    pub read_versions_waiting: usize,
    /// The running liveness check: its number, request count and response count.
    pub round: Option<(u64, usize, usize)>,
}

/// What holds writers back.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Contention {
    /// Granted and waiting ones.
    pub reservation_count: usize,
    /// The requests that are delayed now.
    pub delayed_count: usize,
    /// How often a request has waited for a reservation.
    pub reserved_count: u64,
    /// How often a throttle has delayed or refused one.
    pub throttled_count: u64,
}

/// The state of a batch in flight.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct BatchStatus {
    /// Its number.
    pub number: u64,
    /// Its phase.
    pub phase: Phase,
    /// When the phase began; in Pushing, when the batch was first pushed, once it has been.
    pub since: Time,
    /// Its version, once it has one.
    pub version: Option<Version>,
    /// The number of its transactions.
    pub transaction_count: usize,
    /// What it waits for.
    pub waits_for: String,
}

/// The state of a log server, as the proxy knows it.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct LogServerStatus {
    /// The server.
    pub endpoint: Endpoint,
    /// Its durable version.
    pub durable: Version,
    /// Whether it accepts more data.
    pub state: LogState,
    /// When its last response arrived.
    pub heard_at: Time,
}

impl Proxy {
    #[doc(hidden)]
    #[must_use]
    pub fn contention(&self) -> Contention {
        Contention {
            reservation_count: self.reservations.count(),
            delayed_count: self.delays.waiting().count(),
            reserved_count: self.delays.reserved_count,
            throttled_count: self.delays.throttled_count,
        }
    }

    /// Returns the current state.
    #[must_use]
    pub fn status(&self) -> ProxyStatus {
        let servers = self.log_servers.iter();
        ProxyStatus {
            epoch: self.plan.epoch,
            index: self.index,
            is_serving: self.is_serving,
            is_fenced: self.is_fenced,
            client_count: self.admission.client_count(),
            pending_count: self.admission.pending_count(),
            bytes: self.admission.bytes(),
            gathering_count: self.gathering.transactions.len(),
            catalog_waiting_count: self.catalog.waiting().count(),
            catalog_through: self.catalog.through(),
            batches: self.batches.iter().map(|batch| self.batch_status(batch)).collect(),
            unconfirmed_count: self.settlements.len(),
            known_committed: self.known_committed,
            log_servers: servers
                .map(|server| LogServerStatus {
                    endpoint: server.endpoint,
                    durable: server.durable,
                    state: server.state,
                    heard_at: server.heard_at,
                })
                .collect(),
            read_versions_waiting: self.reads.waiting_count(),
            round: self.reads.round(),
        }
    }

    fn batch_status(&self, batch: &Batch) -> BatchStatus {
        BatchStatus {
            number: batch.number,
            phase: batch.phase,
            since: batch.since,
            version: batch.version(),
            transaction_count: batch.transactions.len(),
            waits_for: self.waits_for(batch),
        }
    }

    fn waits_for(&self, batch: &Batch) -> String {
        match batch.phase {
            Phase::Versioning if batch.pair.is_some() => "an earlier batch's version".to_owned(),
            Phase::Versioning => format!("a version of {:?}", self.plan.sequencer),
            Phase::Resolving => {
                let resolution = batch.resolution.iter();
                let silent: Vec<usize> =
                    resolution.flat_map(|resolution| resolution.silent()).collect();
                match silent.is_empty() {
                    true => "the verdicts of an earlier batch".to_owned(),
                    false => format!("resolvers {silent:?}"),
                }
            }
            Phase::Pushing => match (&batch.pushed, batch.version()) {
                (Some(pushed), Some(version)) => {
                    let silent = self.silent_servers(pushed, version);
                    let silent: Vec<Endpoint> =
                        silent.map(|server| self.log_servers[server].endpoint).collect();
                    format!("log servers {silent:?}")
                }
                (None, Some(version)) if batch.is_held => format!(
                    "{version} is more than LIFE ahead of known committed {}",
                    self.known_committed
                ),
                _ => "its turn to be pushed".to_owned(),
            },
            Phase::Batching | Phase::Replying => String::new(),
        }
    }
}
