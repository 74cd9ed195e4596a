//! The cluster and the faults that a seed gives a test.
//!
//! Faults become due by the number of the user's operations, not by time: a test that lasts 20 ms gets them
//! as surely as one that sleeps for minutes.

use core::fmt;
use core::ops::BitOr;
use core::str::FromStr;
use std::collections::{BTreeSet, VecDeque};

use common::{Knobs, NodeId, Prng};

use super::Setup;
use crate::clock::{MS, Moment};
use crate::disk::DiskProfile;
use crate::faults::Fault;
use crate::layout::Layout;
use crate::network::NetworkProfile;
use crate::random::{Randomness, log_uniform};
use crate::swarm::{Config, FaultRates};
use crate::world::{Isolation, Profile};

const NODES: u64 = 3;
/// Longer than the client's default timeout of 30 s.
pub(crate) const OUTAGE_MS: u64 = 35_000;
/// No fault is planned after so many operations.
const OPERATIONS_MAX: u64 = 100_000;
const OF_A_KIND_MAX: usize = 200;
const OUTAGES_MAX: usize = 2;
/// Keeps a few full disks in a row from using up the timeout of a call.
const DISK_FULL_MS_MAX: u64 = 2_000;

/// Kinds of random faults. Combine them with `|`. Each seed uses a subset, at rates of its own.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Faults(u8);

/// Names a fault of one seed, so that a replay can leave out the others.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum FaultId {
    /// Messages are lost, duplicated and reordered, and connections break.
    Messages,
    /// Some fsyncs fail.
    Fsyncs,
    /// Some requests to the register fail.
    Register,
    /// An index in the seed's plan.
    Planned(usize),
}

/// The faults that are not due yet, in order.
pub(crate) struct Plan(VecDeque<Planned>);

pub(crate) struct Planned {
    pub(crate) id: FaultId,
    operation: u64,
    /// Spreads faults over the steps of the operation.
    pub(crate) delay_ns: u64,
    fault: Fault,
    /// Picks the victim among the user's processes. `None` if the fault names its own.
    victim: Option<usize>,
}

impl Faults {
    /// No faults. Latencies and the order of tasks still vary.
    pub const NONE: Self = Self(0);
    /// Your processes crash and pause.
    pub const CRASHES: Self = Self(1);
    /// Lost messages, broken connections, partitions, and outages that outlast a call's timeout.
    pub const NETWORK: Self = Self(2);
    /// Nodes crash and pause, disks stall, fill up and fail to sync, and the register is unavailable.
    pub const CLUSTER: Self = Self(4);
    /// All of these.
    pub const ALL: Self = Self(7);

    const fn has(self, other: Self) -> bool {
        self.0 & other.0 != 0
    }
}

/// Short waits and small files, but the production limit on keys.
#[must_use]
pub fn default_knobs() -> Knobs {
    let Knobs { key_bytes_max, scrub_rest_ms, replace_after_ms, .. } = Knobs::default();
    Knobs {
        key_bytes_max,
        scrub_rest_ms,
        replace_after_ms,
        // Long intervals make idle virtual time cheap.
        heartbeat_ms: 500,
        catalog_wait_ms: 200,
        watch_ms: 200,
        leader_beat_ms: 100,
        leader_silence_ms: 500,
        pull_wait_ms_max: 500,
        ..Knobs::small()
    }
}

/// The seed's configuration, and the continuous faults in it. `only` leaves out the faults that it lacks.
pub(crate) fn configure(
    seed: u64,
    setup: &Setup,
    only: Option<&BTreeSet<FaultId>>,
) -> (Config, BTreeSet<FaultId>) {
    let randomness = Randomness::new(seed);
    let (mut config, mut rng) = (Config::draw(randomness), randomness.stream("test", 0));
    config.layout = Layout::spread(NODES, &mut rng);
    config.layout.log_servers = (1..=NODES).collect();
    (config.layout.candidates, config.layout.replication) = (NODES, rng.between(2, NODES) as u8);
    (config.writers, config.consumers, config.knobs) = (0, 0, setup.knobs.clone());
    // The cluster's faults are planned by time, and an operation then counts as 0.2 to 20 ms.
    config.chaos_ms = OPERATIONS_MAX * log_uniform(&mut rng, 200, 20_000) / 1000;
    config.rates = rates(&config.rates, setup.faults);

    let Profile { network, disk, register, .. } = config.profile.clone();
    let mut continuous = BTreeSet::new();
    let mut is_on = |id, kind, ppm: u64| {
        let is_kept = only.is_none_or(|only| only.contains(&id));
        ppm > 0 && setup.faults.has(kind) && is_kept && continuous.insert(id)
    };
    let latency_ns = log_uniform(&mut rng, 20_000, MS);
    let NetworkProfile { loss_ppm, duplicate_ppm, reorder_ppm, reset_ppm, idle_ns, .. } = network;
    let mut profile = Profile::default();
    profile.network = NetworkProfile { latency_ns, idle_ns, ..profile.network };
    if is_on(FaultId::Messages, Faults::NETWORK, loss_ppm + duplicate_ppm + reorder_ppm + reset_ppm)
    {
        profile.network =
            NetworkProfile { loss_ppm, duplicate_ppm, reorder_ppm, reset_ppm, ..profile.network };
    }
    profile.disk = DiskProfile { barrier_ns: disk.barrier_ns, ..profile.disk };
    if is_on(FaultId::Fsyncs, Faults::CLUSTER, disk.barrier_errors_ppm) {
        profile.disk.barrier_errors_ppm = disk.barrier_errors_ppm;
    }
    if is_on(FaultId::Register, Faults::CLUSTER, register.lost_ppm + register.unavailable_ppm) {
        profile.register = register;
    }
    config.profile = profile;
    (config, continuous)
}

/// The faults that a cluster survives without an operator and without reporting damage to clients.
fn rates(drawn: &FaultRates, faults: Faults) -> FaultRates {
    let network = |mean_ms| if faults.has(Faults::NETWORK) { mean_ms } else { 0 };
    let cluster = |mean_ms| if faults.has(Faults::CLUSTER) { mean_ms } else { 0 };
    FaultRates {
        cut_ms: network(drawn.cut_ms),
        clog_ms: network(drawn.clog_ms),
        reset_ms: network(drawn.reset_ms),
        isolate_ms: network(drawn.isolate_ms),
        split_ms: network(drawn.split_ms),
        swizzle_ms: network(drawn.swizzle_ms),
        kill_ms: cluster(drawn.kill_ms),
        power_cut_ms: cluster(drawn.power_cut_ms),
        pause_ms: cluster(drawn.pause_ms),
        register_outage_ms: cluster(drawn.register_outage_ms),
        disk_stall_ms: cluster(drawn.disk_stall_ms),
        disk_full_ms: cluster(drawn.disk_full_ms),
        barrier_error_ms: cluster(drawn.barrier_error_ms),
        slow_disk_ms: cluster(drawn.slow_disk_ms),
        wall_clock_ms: cluster(drawn.wall_clock_ms),
        down_ms_max: drawn.down_ms_max,
        ..FaultRates::default()
    }
}

impl Plan {
    /// Merges the cluster's faults with those of the user's processes.
    pub(crate) fn new(
        config: &Config,
        of_cluster: Vec<(Moment, Fault)>,
        faults: Faults,
        only: Option<&BTreeSet<FaultId>>,
    ) -> Self {
        let randomness = Randomness::new(config.seed);
        let operation_ns = config.chaos_ms * MS / OPERATIONS_MAX;
        let mut all: Vec<(u64, Fault, Option<usize>)> = Vec::new();
        for (at, mut fault) in of_cluster {
            if let Fault::DiskFull { ms, .. } = &mut fault {
                *ms = DISK_FULL_MS_MAX.min(*ms);
            }
            all.push((at.0 / operation_ns, fault, None));
        }
        let mut add = |name, kind, percent, count_max, draw: fn(&mut Prng) -> Fault| {
            let mut rng = randomness.stream(name, 0);
            let (mean, mut operation) = (log_uniform(&mut rng, 8, 512), 0);
            let is_on = faults.has(kind) && rng.chance(percent, 100);
            for _ in 0..if is_on { count_max } else { 0 } {
                operation += 1 + rng.below(2 * mean);
                all.push((operation, draw(&mut rng), Some(rng.next() as usize)));
            }
        };
        add("process crash", Faults::CRASHES, 85, OF_A_KIND_MAX, |rng| Fault::Kill {
            node: 0,
            down_ms: log_uniform(rng, 1, 1_000),
        });
        add("process pause", Faults::CRASHES, 30, OF_A_KIND_MAX, |rng| Fault::Pause {
            node: 0,
            ms: log_uniform(rng, 1, 2_000),
        });
        add("process isolation", Faults::NETWORK, 40, OF_A_KIND_MAX, |rng| Fault::Isolate {
            node: 0,
            how: *rng.pick(&[Isolation::Deaf, Isolation::Mute, Isolation::Clogged]),
            ms: log_uniform(rng, 1, 1_000),
        });
        add("process outage", Faults::NETWORK, 40, OUTAGES_MAX, |rng| Fault::Isolate {
            node: 0,
            how: *rng.pick(&[Isolation::Deaf, Isolation::Mute]),
            ms: OUTAGE_MS,
        });
        all.sort_by_key(|(operation, ..)| *operation);

        let commit_ns = 6 * config.profile.network.latency_ns + config.profile.disk.barrier_ns;
        let mut rng = randomness.stream("fault delay", 0);
        let planned = all.into_iter().enumerate().map(|(index, (operation, fault, victim))| {
            let (id, delay_ns) = (FaultId::Planned(index), rng.below(commit_ns));
            Planned { id, operation, delay_ns, fault, victim }
        });
        Self(planned.filter(|next| only.is_none_or(|only| only.contains(&next.id))).collect())
    }

    pub(crate) fn next_due(&mut self, operations: u64) -> Option<Planned> {
        self.0.pop_front_if(|next| next.operation < operations)
    }
}

impl Planned {
    /// `None` if the fault needs one of the user's processes and there is none.
    pub(crate) fn aim(mut self, processes: &[NodeId]) -> Option<Fault> {
        use Fault::{Isolate, Kill, Pause};
        if let (Some(draw), Kill { node, .. } | Pause { node, .. } | Isolate { node, .. }) =
            (self.victim, &mut self.fault)
        {
            *node = processes[draw.checked_rem(processes.len())?].0;
        }
        Some(self.fault)
    }
}

impl BitOr for Faults {
    type Output = Self;

    fn bitor(self, other: Self) -> Self {
        Self(self.0 | other.0)
    }
}

impl fmt::Display for FaultId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Messages => f.write_str("messages"),
            Self::Fsyncs => f.write_str("fsyncs"),
            Self::Register => f.write_str("register"),
            Self::Planned(index) => write!(f, "{index}"),
        }
    }
}

impl FromStr for FaultId {
    type Err = core::num::ParseIntError;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let mut named = [Self::Messages, Self::Fsyncs, Self::Register].into_iter();
        named.find(|id| id.to_string() == text).map_or_else(|| text.parse().map(Self::Planned), Ok)
    }
}
