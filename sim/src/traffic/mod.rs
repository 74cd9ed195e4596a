//! Counts the messages and encoded bytes of a fault-free cluster with default knobs, under several loads.
//!
//! Every node is a log server and a leader candidate, the first nodes have the proxies, and n1 has the
//! resolver. n1 also leads. Messages between the roles of one node are not counted, because they are never
//! encoded.

mod caller;
#[doc(hidden)]
pub mod ceiling;
mod meter;

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::rc::Rc;

use common::{Knobs, NodeId, Note};
use serde::Serialize;

use self::caller::{Calls, START};
use self::meter::{Counts, MeteredCluster};
use crate::clock::MS;
use crate::disk::DiskProfile;
use crate::layout::Layout;
use crate::network::NetworkProfile;
use crate::random::Randomness;
use crate::workload::FIRST_CLIENT;
use crate::world::{Happened, Profile, World};

/// Replicas of each stream.
pub const REPLICATION: u8 = 3;
/// The size of the one record of each commit.
pub const RECORD_BYTES: usize = 512;
/// The base of a one-way network delay. The simulator adds jitter, but no long tail.
pub const NETWORK_US: u64 = 100;
/// The same for an fsync.
pub const FSYNC_US: u64 = 500;

const LEADER: NodeId = NodeId(1);
/// Long enough to fill or drain the commit pipeline.
const WARM_UP_MS: u64 = 20;
/// Several periods of the slowest periodic message.
const IDLE_MS: u64 = 10_000;
const START_MS_MAX: u64 = 60_000;

/// The cluster and its clients.
#[derive(Clone, Debug)]
pub struct Setup {
    /// Nodes, each with a log server; at least [`REPLICATION`] and at least `proxies`.
    pub log_servers: u64,
    /// Proxies. Callers are spread evenly over them, from the last one down.
    pub proxies: u64,
    /// Streams; each commit appends to a random one.
    pub streams: u64,
    /// The numbers of callers to measure. Each caller is a client with one call in flight.
    pub callers: Vec<u64>,
    /// Virtual time for which each load is counted.
    pub duration_ms: u64,
}

/// What the callers do.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum Load {
    /// Nothing, but they stay connected.
    #[default]
    Idle,
    /// Append one record, with an idempotency id.
    Commit,
    /// Request a read version.
    ReadVersion,
}

/// A number of messages and their size.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize)]
pub struct Volume {
    /// Messages.
    pub messages: u64,
    /// Bytes of their frames, without QUIC, UDP and IP.
    pub bytes: u64,
}

/// The totals of one load.
#[derive(Clone, Debug, Serialize)]
pub struct Measurement {
    /// As in [`Setup`].
    pub log_servers: u64,
    /// What the callers did.
    pub load: Load,
    /// Active callers.
    pub callers: u64,
    /// Virtual time that was counted.
    pub duration_ms: u64,
    /// Calls that completed.
    pub calls: u64,
    /// Versions that were issued; for read versions, epoch liveness checks.
    pub batches: u64,
    /// Traffic between nodes, by message type.
    pub between_nodes: BTreeMap<&'static str, Volume>,
    /// Traffic between clients and nodes, by message type.
    pub with_clients: BTreeMap<&'static str, Volume>,
    /// What each node sent and received, clients included.
    pub by_node: BTreeMap<u64, Volume>,
}

/// Measures the idle cluster, then commits and read versions for each number of callers.
///
/// # Errors
/// If the cluster does not start, a call fails, a node halts or a recovery occurs.
pub fn measure(setup: &Setup) -> Result<Vec<Measurement>, String> {
    let layout = Layout {
        nodes: setup.log_servers,
        candidates: setup.log_servers,
        proxies: (1..=setup.proxies).collect(),
        log_servers: (1..=setup.log_servers).collect(),
        replication: REPLICATION,
        ..Layout::single()
    };
    let clients = setup.callers.iter().copied().max().unwrap_or(1);
    let calls = Calls::new(setup.streams, RECORD_BYTES, None);
    let mut run = TrafficRun::start(&layout, calls, clients, false)?;
    let mut all = vec![run.measure(Load::Idle, 0, IDLE_MS)?.0];
    for load in [Load::Commit, Load::ReadVersion] {
        for callers in &setup.callers {
            all.push(run.measure(load, *callers, setup.duration_ms)?.0);
        }
    }
    Ok(all)
}

impl Volume {
    /// The sum of `volumes`.
    pub fn total<'a>(volumes: impl IntoIterator<Item = &'a Self>) -> Self {
        volumes.into_iter().fold(Self::default(), |sum, volume| sum.plus(*volume))
    }

    const fn plus(self, other: Self) -> Self {
        Self { messages: self.messages + other.messages, bytes: self.bytes + other.bytes }
    }
}

impl Measurement {
    /// The node that sent and received the most messages.
    #[must_use]
    pub fn busiest_node(&self) -> (NodeId, Volume) {
        let busiest = self.by_node.iter().max_by_key(|(_, volume)| volume.messages);
        busiest.map_or((LEADER, Volume::default()), |(node, volume)| (NodeId(*node), *volume))
    }
}

struct TrafficRun {
    world: World<MeteredCluster>,
    log_servers: u64,
    calls: Rc<RefCell<Calls>>,
    counts: Rc<RefCell<Counts>>,
    has_started: bool,
}

impl TrafficRun {
    fn start(layout: &Layout, calls: Calls, clients: u64, has_costs: bool) -> Result<Self, String> {
        let (latency_ns, barrier_ns) = (NETWORK_US * 1000, FSYNC_US * 1000);
        let profile = Profile {
            network: NetworkProfile { latency_ns, tail_factor: 1, ..NetworkProfile::default() },
            disk: DiskProfile { barrier_ns, tail_factor: 1, ..DiskProfile::default() },
            ..Profile::default()
        };
        let calls = Rc::new(RefCell::new(calls));
        let counts = Rc::<RefCell<Counts>>::default();
        let cluster =
            MeteredCluster::new(layout.topology(), calls.clone(), counts.clone(), has_costs);
        let world = World::new(profile, Randomness::new(0), cluster, false);
        let log_servers = layout.log_servers.len() as u64;
        let mut run = Self { world, log_servers, calls, counts, has_started: false };

        // The head start exceeds the jitter of the first election timeout, so n1 leads at every size.
        run.world.start(LEADER);
        run.advance(Knobs::default().leader_silence_ms + WARM_UP_MS)?;
        for node in (2..=layout.nodes).chain(FIRST_CLIENT..FIRST_CLIENT + clients) {
            run.world.start(NodeId(node));
        }
        while run.calls.borrow().ready_clients < clients {
            if run.world.now().0 > START_MS_MAX * MS {
                return Err(format!("the clients are not ready after {START_MS_MAX} ms"));
            }
            run.advance(WARM_UP_MS)?;
        }
        run.has_started = true;
        Ok(run)
    }

    /// Also returns the CPU time of each node.
    fn measure(
        &mut self,
        load: Load,
        callers: u64,
        ms: u64,
    ) -> Result<(Measurement, BTreeMap<u64, u64>), String> {
        self.calls.borrow_mut().load = load;
        for client in FIRST_CLIENT..FIRST_CLIENT + callers {
            self.world.fire(NodeId(client), START);
        }
        self.advance(WARM_UP_MS)?;
        self.counts.take();
        self.calls.borrow_mut().completed = 0;
        self.advance(ms)?;
        let (counts, calls) = (self.counts.take(), self.calls.borrow().completed);
        self.calls.borrow_mut().load = Load::Idle;
        self.advance(WARM_UP_MS)?;
        let checks = counts.liveness_checks.len() as u64;
        let measurement = Measurement {
            log_servers: self.log_servers,
            load,
            callers,
            duration_ms: ms,
            calls,
            batches: if load == Load::ReadVersion { checks } else { counts.versions },
            between_nodes: counts.between_nodes,
            with_clients: counts.with_clients,
            by_node: counts.by_node,
        };
        Ok((measurement, counts.busy_ns))
    }

    fn advance(&mut self, ms: u64) -> Result<(), String> {
        let until = self.world.now().plus_ns(ms * MS);
        // Moves the clock even if no event is due.
        self.world.wake(until, 0);
        while self.world.step(until) {
            for happened in self.world.take_happened() {
                match happened {
                    Happened::Halted(peer, halt) => return Err(format!("{peer:?}: {halt:?}")),
                    Happened::Note(from, Note::GenerationWritten { .. })
                        if self.has_started || from.node != LEADER =>
                    {
                        return Err(format!("{} ran an unexpected recovery", from.node));
                    }
                    _ => {}
                }
            }
        }
        self.world.take_woken();
        self.calls.borrow_mut().failure.take().map_or(Ok(()), Err)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[track_caller]
    fn assert_near(total: u64, count: u64, expected: u64) {
        let is_near = total.abs_diff(expected * count) * 10 <= expected * count;
        assert!(count > 0 && is_near, "{total} / {count} is not within 10 % of {expected}");
    }

    #[test]
    fn the_clients_of_one_proxy_spread_over_all_and_then_stay() {
        let nodes = vec![1, 2, 3];
        let (proxies, log_servers) = (nodes.clone(), nodes);
        let layout = Layout { nodes: 3, proxies, log_servers, replication: 3, ..Layout::single() };
        let mut calls = Calls::new(1, 10, Some(1));
        calls.is_uneven = true;
        let mut run = TrafficRun::start(&layout, calls, 6, false).unwrap();
        let moves = [8000, 3000].map(|ms| {
            let (measured, _) = run.measure(Load::Commit, 6, ms).unwrap();
            measured.with_clients.get("UseProxy").map_or(0, |of| of.messages)
        });
        assert!(matches!(moves, [4..=6, 0]), "{moves:?}");
    }

    #[test]
    fn messages_grow_with_log_servers_and_record_copies_do_not() {
        for log_servers in [3, 9] {
            let callers = vec![1, 64];
            let setup = Setup { log_servers, proxies: 1, streams: 16, callers, duration_ms: 40 };
            let [idle, one, many, read, _] = &measure(&setup).unwrap()[..] else { panic!() };
            // The proxy shares n1 with one log server.
            let remote = log_servers - 1;
            // Heartbeats grow with time, not with calls.
            let messages = |of: &Measurement| {
                let heartbeats = of.between_nodes.get("NodeHeartbeat").map_or(0, |of| of.messages);
                Volume::total(of.between_nodes.values()).messages - heartbeats
            };

            // Push and Durable for each remote log server. The next push announces the version.
            assert_near(messages(one), one.calls, 2 * remote);
            // Confirm and Confirmed.
            assert_near(messages(read), read.calls, 2 * remote);
            let beats = IDLE_MS / Knobs::default().leader_beat_ms;
            assert_near(idle.between_nodes["Beat"].messages, beats, remote);
            let ticks = IDLE_MS / Knobs::default().watch_ms;
            assert_near(idle.between_nodes["NodeHeartbeat"].messages, ticks, log_servers * remote);

            // A batch pays for its pushes once, however many commits it has.
            assert_near(many.between_nodes["Push"].messages, many.batches, remote);
            assert!(many.calls > 3 * many.batches, "{many:?}");
            assert!(messages(many) < remote * many.calls, "{many:?}");

            // Only the replicas receive a record.
            let copies = many.between_nodes["Push"].bytes / many.calls / RECORD_BYTES as u64;
            assert!((2..=4).contains(&copies), "{copies} copies at {log_servers} log servers");
            for commits in [one, many] {
                assert_near(
                    Volume::total(commits.with_clients.values()).messages,
                    commits.calls,
                    2,
                );
                assert_eq!(commits.busiest_node().0, LEADER);
            }
        }
    }
}
