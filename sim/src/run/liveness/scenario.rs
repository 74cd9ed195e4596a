//! What a seed of the liveness mode does: the cluster, the faults, and the bounds that follow from them.

use common::{Knobs, NodeId, Prng};

use super::{MS, isolate};
use crate::disk::DiskProfile;
use crate::layout::Layout;
use crate::network::NetworkProfile;
use crate::random::{Randomness, log_uniform};
use crate::swarm::{Config, FaultRates};
use crate::workload::{FIRST_CLIENT, Mix};
use crate::world::{CpuBudget, Profile};

/// The bounds for any fault that leaves a connected core.
const RESUMES: Bounds = Bounds {
    pause_ms_max: 2_000,
    epochs_max: 3,
    regains_latency: false,
    rejoins: false,
    outvotes_leader: false,
    is_short: false,
};
const WAVE_MS: u64 = 4_000;

#[derive(Clone, Debug)]
pub(super) struct Scenario {
    /// Its name among the counts of a batch.
    pub(super) name: &'static str,
    pub(super) waves: Vec<Wave>,
    /// Destroyed when the last wave ends.
    pub(super) lost: Option<NodeId>,
}

/// Faults that begin together, and end only when the next wave begins.
#[derive(Clone, Debug)]
pub(super) struct Wave {
    faults: Faults,
    pub(super) ms: u64,
    pub(super) bounds: Bounds,
}

#[derive(Clone, Debug)]
enum Faults {
    Listed(Vec<Impairment>),
    /// Whichever node leads is cut off from these nodes, which pause for a while just then.
    LeaderCutOff {
        nodes: Vec<NodeId>,
        pause_ms: u64,
    },
}

#[derive(Clone, Copy, Debug)]
pub(super) struct Bounds {
    pub(super) pause_ms_max: u64,
    pub(super) epochs_max: u64,
    pub(super) regains_latency: bool,
    pub(super) rejoins: bool,
    pub(super) outvotes_leader: bool,
    pub(super) is_short: bool,
}

#[derive(Clone, Copy, Debug)]
pub(super) enum Impairment {
    /// From the first to the second.
    Cut(NodeId, NodeId),
    Limit {
        from: NodeId,
        to: NodeId,
        bytes_per_second: u64,
    },
    Kill(NodeId),
    PowerCut(NodeId),
    Restart(NodeId),
    Pause {
        node: NodeId,
        ms: u64,
    },
    Starve(NodeId, CpuBudget),
    SlowDisk {
        node: NodeId,
        factor: u64,
    },
    HungDisk(NodeId),
    NoRegister(NodeId),
}

impl Wave {
    const fn new(impairments: Vec<Impairment>, ms: u64, bounds: Bounds) -> Self {
        Self { faults: Faults::Listed(impairments), ms, bounds }
    }

    pub(super) fn impairments(&self, leader: NodeId) -> Vec<Impairment> {
        match &self.faults {
            Faults::Listed(impairments) => impairments.clone(),
            Faults::LeaderCutOff { nodes, pause_ms } => {
                let others = nodes.iter().copied().filter(|node| *node != leader);
                let pauses = others.map(|node| Impairment::Pause { node, ms: *pause_ms });
                isolate(leader, nodes).chain(pauses).collect()
            }
        }
    }
}

impl Scenario {
    pub(super) fn draw(seed: u64) -> (Config, Self) {
        let mut prng = Randomness::new(seed).stream("liveness", 0);
        let mut config = config(seed, &mut prng);
        let nodes = (1..=config.layout.nodes).map(NodeId).collect();
        let mut draw = Draw { config: &mut config, prng, nodes };
        let (name, waves) = match draw.prng.below(21) {
            0..=4 => ("liveness.links", draw.broken_links()),
            5..=9 => ("liveness.mixed", draw.mixed()),
            10..=11 => ("liveness.moving", draw.moving_partition()),
            12 => ("liveness.leader_cut_off", draw.leader_cut_off()),
            13 => ("liveness.below_minimum", draw.below_minimum()),
            14 => ("liveness.kill", draw.kill()),
            15 => ("liveness.hung_disk", draw.hung_disk()),
            16 => ("liveness.slow_disk", draw.slow_disk()),
            17 => ("liveness.overload", draw.overload()),
            18 => ("liveness.starved_node", draw.starved_node()),
            19 => ("liveness.slow_catch_up", draw.slow_catch_up()),
            _ => ("liveness.slow_links", draw.slow_links()),
        };
        let may_lose = draw.config.knobs.min_replicas > 0 && draw.prng.chance(1, 2);
        let lost = may_lose.then(|| *draw.prng.pick(&draw.nodes));
        (config, Self { name, waves, lost })
    }
}

/// Three or five nodes on a good network, with small files and the default timeouts.
pub(in crate::run) fn config(seed: u64, prng: &mut Prng) -> Config {
    let nodes = *prng.pick(&[3, 3, 5]);
    let mut layout = Layout::spread(nodes, prng);
    let (log_count, replication) =
        if nodes == 3 { (3, 3) } else { *prng.pick(&[(3, 3), (5, 3), (5, 5)]) };
    let first = prng.below(nodes);
    layout.log_servers = (0..log_count).map(|place| (first + place) % nodes + 1).collect();
    (layout.replication, layout.candidates) = (replication, nodes);
    let small = Knobs::small();
    let knobs = Knobs {
        transaction_bytes_max: small.transaction_bytes_max,
        batch_bytes_max: small.batch_bytes_max,
        segment_bytes: small.segment_bytes,
        read_bytes: small.read_bytes,
        pull_bytes_max: 1 << 20,
        replace_after_ms: 20_000,
        min_replicas: if prng.chance(3, 4) { u64::from(replication) / 2 + 1 } else { 0 },
        ..Knobs::default()
    };
    let network = NetworkProfile {
        latency_ns: log_uniform(prng, 50_000, MS),
        tail_factor: prng.between(1, 10),
        ..NetworkProfile::default()
    };
    let disk = DiskProfile {
        barrier_ns: log_uniform(prng, 200_000, 2 * MS),
        tail_factor: 5,
        ..DiskProfile::default()
    };
    let drawn = Config::draw(Randomness::new(seed));
    let mix = Mix {
        append: 2,
        transfer: 1,
        list: 1,
        read_version: 0,
        points: 0,
        ranges: 0,
        twice: 0,
        at_most_once: 0,
        ancient: 0,
        describe: 0,
        trim: 0,
        keep: 0,
        lane: 0,
        future: 0,
        skew: 0,
        keys: 500,
        record_bytes_max: 100,
        calls_max: 1,
        think_us: 25_000,
        consumer_rest_us: 100_000,
        ..drawn.mix
    };
    Config {
        is_calm: false,
        layout,
        writers: 2,
        consumers: 1,
        chaos_ms: 0,
        profile: Profile { network, disk, ..Profile::default() },
        rates: FaultRates::default(),
        mix,
        knobs_changed: [("min_replicas", knobs.min_replicas)].into(),
        knobs,
        ..drawn
    }
}

struct Draw<'a> {
    config: &'a mut Config,
    prng: Prng,
    nodes: Vec<NodeId>,
}

impl Draw<'_> {
    /// Any links are cut, in one direction or both, except those from one node to enough log servers.
    fn broken_links(&mut self) -> Vec<Wave> {
        self.config.knobs.min_replicas = self.majority();
        let (core, hub) = (self.core(), *self.prng.pick(&self.nodes));
        let cuts =
            self.cuts(|a, b| (a == hub && core.contains(&b)) || (b == hub && core.contains(&a)));
        vec![Wave::new(cuts, WAVE_MS, RESUMES)]
    }

    /// Outside the core, anything happens to links and nodes.
    fn mixed(&mut self) -> Vec<Wave> {
        let core = self.core();
        let mut impairments = self.cuts(|a, b| core.contains(&a) && core.contains(&b));
        if self.prng.chance(1, 2) {
            impairments.clear();
        }
        let mut bounds = RESUMES;
        let with_register = *self.prng.pick(&core);
        for node in self.nodes.clone() {
            if node != with_register && self.prng.chance(1, 4) {
                impairments.push(Impairment::NoRegister(node));
            }
            let impairment = match self.prng.below(6) {
                _ if core.contains(&node) => continue,
                0 => Impairment::Kill(node),
                1 => Impairment::PowerCut(node),
                2 => Impairment::HungDisk(node),
                3 => Impairment::SlowDisk { node, factor: self.slow_factor() },
                4 => Impairment::Starve(node, self.budget()),
                _ => continue,
            };
            // These are noticed later than broken links, so they can cost an epoch of their own.
            if !matches!(impairment, Impairment::Kill(_) | Impairment::PowerCut(_)) {
                bounds.epochs_max += 1;
                bounds.pause_ms_max += 1_500;
            }
            impairments.push(impairment);
        }
        vec![Wave::new(impairments, 2 * WAVE_MS, bounds)]
    }

    /// Log servers are cut off, and then others instead: the first ones are needed although they are behind.
    fn moving_partition(&mut self) -> Vec<Wave> {
        self.config.knobs.min_replicas = self.majority();
        let mut wave = || {
            let core = self.core();
            let outside = self.nodes.iter().filter(|node| !core.contains(node));
            let cuts = outside.flat_map(|node| isolate(*node, &self.nodes)).collect();
            Wave::new(cuts, WAVE_MS, RESUMES)
        };
        vec![wave(), wave()]
    }

    fn leader_cut_off(&mut self) -> Vec<Wave> {
        if self.prng.chance(1, 2) {
            self.config.knobs.min_replicas = 0;
        }
        let pause_ms = self.prng.between(1, 1_200);
        let faults = Faults::LeaderCutOff { nodes: self.nodes.clone(), pause_ms };
        let bounds = Bounds {
            pause_ms_max: RESUMES.pause_ms_max + pause_ms,
            outvotes_leader: true,
            ..RESUMES
        };
        vec![Wave { faults, ms: WAVE_MS, bounds }]
    }

    /// No node reaches another, for longer than a client waits.
    fn below_minimum(&mut self) -> Vec<Wave> {
        self.config.knobs.min_replicas = self.majority();
        // A commit that was in flight waits for its outcome, so writers need room for further ones.
        self.config.mix.calls_max = 40;
        let cuts = self.nodes.iter().flat_map(|node| isolate(*node, &self.nodes)).collect();
        let bounds = Bounds { pause_ms_max: u64::MAX, epochs_max: 0, is_short: true, ..RESUMES };
        vec![Wave::new(cuts, 2 * WAVE_MS, bounds)]
    }

    fn kill(&mut self) -> Vec<Wave> {
        let kill = Impairment::Kill(*self.prng.pick(&self.nodes));
        vec![Wave::new(
            vec![kill],
            WAVE_MS / 2,
            Bounds { pause_ms_max: 250, epochs_max: 1, ..RESUMES },
        )]
    }

    fn hung_disk(&mut self) -> Vec<Wave> {
        let hung = Impairment::HungDisk(self.log_server());
        vec![Wave::new(
            vec![hung],
            WAVE_MS,
            Bounds { pause_ms_max: 1_000, epochs_max: 1, ..RESUMES },
        )]
    }

    fn slow_disk(&mut self) -> Vec<Wave> {
        let slow = Impairment::SlowDisk { node: self.log_server(), factor: self.slow_factor() };
        let bounds =
            Bounds { pause_ms_max: 3_000, epochs_max: 1, regains_latency: true, ..RESUMES };
        vec![Wave::new(vec![slow], 2 * WAVE_MS, bounds)]
    }

    fn starved_node(&mut self) -> Vec<Wave> {
        let starved = Impairment::Starve(*self.prng.pick(&self.nodes), self.budget());
        let bounds = Bounds { pause_ms_max: 3_500, epochs_max: 4, ..RESUMES };
        vec![Wave::new(vec![starved], 2 * WAVE_MS, bounds)]
    }

    /// Every node is starved. The first wave is for learning.
    fn overload(&mut self) -> Vec<Wave> {
        let budget = self.budget();
        let starved: Vec<_> =
            self.nodes.iter().map(|node| Impairment::Starve(*node, budget)).collect();
        let wave = |epochs_max, pause_ms_max| {
            Wave::new(starved.clone(), 20_000, Bounds { pause_ms_max, epochs_max, ..RESUMES })
        };
        vec![wave(6, u64::MAX), wave(1, 19_999)]
    }

    /// A log server falls behind, and comes back over links that carry three times what is written.
    fn slow_catch_up(&mut self) -> Vec<Wave> {
        let (to, bytes_per_second) = (self.log_server(), self.prng.between(2_000_000, 3_000_000));
        self.write_bulk();
        let limits = self.others(to).map(|from| Impairment::Limit { from, to, bytes_per_second });
        let back = limits.chain([Impairment::Restart(to)]).collect();
        vec![
            Wave::new(vec![Impairment::Kill(to)], WAVE_MS, RESUMES),
            Wave::new(back, 2 * WAVE_MS, Bounds { rejoins: true, ..RESUMES }),
        ]
    }

    /// The links of one node, or of the clients, carry less than is written.
    fn slow_links(&mut self) -> Vec<Wave> {
        self.write_bulk();
        self.config.mix.calls_max = 12;
        let bytes_per_second = log_uniform(&mut self.prng, 50_000, 200_000);
        let clients =
            (0..self.config.writers + self.config.consumers).map(|of| NodeId(FIRST_CLIENT + of));
        let slow = if self.prng.chance(1, 3) { clients.collect() } else { vec![self.log_server()] };
        let pairs = slow.iter().flat_map(|a| self.others(*a).flat_map(|b| [(*a, b), (b, *a)]));
        let limits = pairs.map(|(from, to)| Impairment::Limit { from, to, bytes_per_second });
        vec![Wave::new(limits.collect(), WAVE_MS, Bounds { pause_ms_max: WAVE_MS - 1, ..RESUMES })]
    }

    /// Just enough log servers for a majority of every stream's replicas, or one more.
    fn core(&mut self) -> Vec<NodeId> {
        let layout = &self.config.layout;
        let mut core: Vec<NodeId> = layout.log_servers.iter().copied().map(NodeId).collect();
        for _ in 0..self.prng.between(1, u64::from(layout.replication) / 2) {
            core.remove(self.prng.below(core.len() as u64) as usize);
        }
        core
    }

    fn cuts(&mut self, is_spared: impl Fn(NodeId, NodeId) -> bool) -> Vec<Impairment> {
        let (mut cuts, percent) = (Vec::new(), *self.prng.pick(&[30, 60, 100]));
        for (place, a) in self.nodes.iter().copied().enumerate() {
            for b in self.nodes[place + 1..].iter().copied().filter(|b| !is_spared(a, *b)) {
                let both = [Impairment::Cut(a, b), Impairment::Cut(b, a)];
                if self.prng.chance(percent, 100) {
                    cuts.extend_from_slice(&both[self.prng.pick(&[0..2, 0..1, 1..2]).clone()]);
                }
            }
        }
        cuts
    }

    fn majority(&self) -> u64 {
        u64::from(self.config.layout.replication) / 2 + 1
    }

    fn log_server(&mut self) -> NodeId {
        NodeId(*self.prng.pick(&self.config.layout.log_servers))
    }

    fn others(&self, node: NodeId) -> impl Iterator<Item = NodeId> + '_ {
        self.nodes.iter().copied().filter(move |other| *other != node)
    }

    /// Makes a flush take 50 to 200 ms.
    fn slow_factor(&mut self) -> u64 {
        let disk = &self.config.profile.disk;
        self.prng.between(50 * MS, 200 * MS) / (disk.barrier_ns + disk.request_ns)
    }

    fn budget(&mut self) -> CpuBudget {
        let wait_ns_max = self.prng.between(400 * MS, 800 * MS);
        CpuBudget { slice_ns: 100 * MS, event_ns: 100_000, wait_ns: (wait_ns_max / 4, wait_ns_max) }
    }

    const fn write_bulk(&mut self) {
        let mix = &mut self.config.mix;
        (mix.record_bytes_max, mix.transfer, mix.list) = (4_000, 0, 0);
    }
}
