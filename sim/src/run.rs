//! One run: a seed's cluster through its phases, judged all the way.
//!
//! ```text
//! warm-up            chaos                    calm                    end
//! streams created    faults from the list,    faults off, everybody   clients stop; every open call ends,
//!                    everyone comes back      back: liveness bound    every consumer reads all; the final
//!                                                                     oracles
//! ```

mod archive_mode;
mod async_clients;
mod audit;
mod bad_disks;
mod end;
pub(crate) mod harness;
mod judge;
#[cfg(feature = "kafka")]
mod kafka_mode;
mod liveness;
mod load;
mod move_faults;
mod old_rebuild;
mod old_register;
mod operations;
mod quorums;
mod reconfigure;
#[cfg(test)]
mod reconfigure_tests;
mod recorded;
mod retention_mode;
mod scrub_rate;
mod services;
#[cfg(test)]
mod verify_tests;

use std::collections::{BTreeMap, BTreeSet};
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::rc::Rc;

use common::disk::File;
use common::joined::{DiskId, NodeCard};
use common::message::{ChangeMember, Join, Message};
use common::register::RegisterState;
use common::{Code, Incarnation, InjectedBugs, Mark, NodeId, Peer, Prng, RequestId, Role};

pub use self::archive_mode::run_archive;
pub use self::async_clients::run_tables;
#[doc(hidden)]
pub use self::bad_disks::BEYOND_PROMISE;
use self::bad_disks::BadDisks;
#[cfg(feature = "kafka")]
pub use self::kafka_mode::run_kafka;
pub use self::liveness::run_liveness;
pub use self::load::run_load;
#[doc(hidden)]
pub use self::old_rebuild::run_old_rebuild;
#[doc(hidden)]
pub use self::operations::run_operations;
pub use self::recorded::{Clients, run_recorded};
#[doc(hidden)]
pub use self::retention_mode::run_retention;
use crate::atlas::Atlas;
use crate::clock::{MS, Moment};
use crate::cluster::Spawner;
use crate::edits::Edits;
use crate::faults::{self, Decision, Fault, Later, Struck};
use crate::observe::ConsumerId;
use crate::oracle::{Oracles, Probe, Violation, violated};
use crate::random::Randomness;
use crate::services::Services;
use crate::swarm::Config;
use crate::workload::{FIRST_CLIENT, Shared, SharedHandle};
use crate::world::{Happened, World};

/// The streams are there within this, or something is stuck; ms.
const WARM_UP_MS_MAX: u64 = 30_000;
/// How long clients go on after the faults have stopped, ms.
const AFTER_CHAOS_MS: u64 = 200;
/// After the faults have stopped and the clients as well, everything ends within this, ms.
const LIVENESS_MS: u64 = 60_000;
/// Phases look around this often, ms.
const LOOK_MS: u64 = 5;
/// A read that began before a repair may find its damage this long afterwards, ms.
const LATE_READ_MS: u64 = 5_000;
/// Events in so many ms, at most: more is a storm.
const WINDOW_MS: u64 = 100;
const WINDOW_EVENTS_MAX: u64 = 200_000;
/// What stalled while there were faults may be told for so long.
const STALL_CALM_MS: u64 = 1_500;
/// An operator asks again after this long, and gives up after so many times.
const ASK_AGAIN_MS: u64 = 100;
const ASKS_MAX: u64 = 100;
/// Nodes read the register this often.
const PROBE_MS: u64 = 250;
/// Whose number is nobody's.
const OPERATOR: Peer = Peer { node: NodeId(FIRST_CLIENT - 1), incarnation: Incarnation(1) };
/// The directory of the node that joins.
const NEW_DISK: DiskId = DiskId(0xd15c);
/// Events of a run, at most.
const EVENTS_MAX: u64 = 20_000_000;

/// What is wanted beside the verdict.
#[derive(Clone, Default, Debug)]
pub struct Options {
    /// Keep the text of the trace.
    pub with_text: bool,
    /// Bugs that the roles have.
    pub plants: InjectedBugs,
    /// What is left out of the run.
    pub edits: Edits,
    /// No bit rot, latent errors and misdirected writes.
    pub without_damage: bool,
}

/// How a run ended.
#[derive(Clone, Debug)]
pub struct Outcome {
    /// The seed.
    pub seed: u64,
    /// The drawn configuration, as one JSON line.
    pub config: String,
    /// The trace's hash.
    pub trace_hash: u128,
    /// How many events there were.
    pub events: u64,
    /// Virtual time, ns.
    pub simulated_ns: u64,
    /// Commits that were acknowledged to clients.
    pub acknowledged: u64,
    /// How often each mark was hit.
    pub marks: BTreeMap<Mark, u64>,
    /// What was broken, if anything.
    pub failure: Option<Violation>,
    /// How many faults the run's list had.
    pub faults: usize,
    /// How often each kind of fault struck; and how often damage was noticed, by what noticed it.
    pub struck: BTreeMap<&'static str, u64>,
    /// How many operations each client began.
    pub operations: BTreeMap<u64, u64>,
    /// The first and the last lines of the trace, when they were wanted.
    pub text: Vec<String>,
}

/// Runs a seed.
#[must_use]
pub fn run(seed: u64, options: &Options) -> Outcome {
    run_config(Config::draw(Randomness::new(seed)), options)
}

/// Runs a seed with a configuration of its own.
#[must_use]
pub fn run_config(config: Config, options: &Options) -> Outcome {
    run_with(config, options, Run::through_all_phases)
}

fn run_with(
    mut config: Config,
    options: &Options,
    phases: impl FnOnce(&mut Run) -> Result<(), Violation>,
) -> Outcome {
    let (seed, randomness) = (config.seed, Randomness::new(config.seed));
    options.edits.simplify(&mut config);
    if options.without_damage {
        config.rates.spare_what_is_durable();
    }
    config.knobs.plants = options.plants;
    let json = config.to_json();
    let mut run = Run::new(config, randomness, options);
    let judged = catch_panic(|| phases(&mut run));
    #[cfg(feature = "kafka")]
    if let Some(workload) = &run.kafka {
        workload.stop();
        run.struck.extend(workload.counts.take());
    }
    let failure = match judged {
        Err(violation) if run.left_promise(&violation) => {
            run.world.say(|| format!("beyond the promise: {violation:?}"));
            run.count(BEYOND_PROMISE);
            None
        }
        judged => judged.err(),
    };
    Outcome {
        seed,
        config: json,
        trace_hash: run.world.trace().hash(),
        events: run.world.trace().event_count(),
        simulated_ns: run.world.now().0,
        acknowledged: run.oracles.acknowledged_count(),
        struck: run.all_struck(),
        marks: run.marks,
        failure,
        faults: run.fault_count,
        operations: run.shared.borrow().begun.clone(),
        text: run.world.trace().lines().to_vec(),
    }
}

/// Turns a panic into a violation.
pub(crate) fn catch_panic<T>(run: impl FnOnce() -> Result<T, Violation>) -> Result<T, Violation> {
    catch_unwind(AssertUnwindSafe(run)).unwrap_or_else(|panic| {
        Err(Violation { rule: "panic", detail: panic_text(panic.as_ref()) })
    })
}

pub(crate) fn panic_text(panic: &(dyn std::any::Any + Send)) -> String {
    let text = panic.downcast_ref::<String>().map(String::as_str);
    text.or_else(|| panic.downcast_ref::<&str>().copied()).unwrap_or("no message").to_owned()
}

struct Run {
    config: Config,
    world: World<Spawner>,
    oracles: Oracles,
    shared: SharedHandle,
    services: Rc<Services>,
    #[cfg(feature = "kafka")]
    kafka: Option<Rc<crate::kafka::Workload>>,
    archive: Option<Rc<crate::archive::Archive>>,
    driver: Option<harness::Driver>,
    recorder: Option<crate::timeline::Recorder>,
    nodes: Vec<NodeId>,
    clients: Vec<NodeId>,
    plan: Vec<(Moment, Fault)>,
    fault_count: usize,
    atlas: Atlas,
    bad_disks: BadDisks,
    reconfigurations: reconfigure::Reconfigurations,
    /// Nodes that have begun to discard a damaged log: it is incomplete until they have opened it again.
    discarding: BTreeSet<NodeId>,
    /// The node that runs on another cluster's disk.
    stranger: Option<NodeId>,
    /// The register after each recovery.
    register_backups: Vec<RegisterState>,
    struck: BTreeMap<&'static str, u64>,
    /// Where reads that are under way may bring what was damaged.
    repaired: BTreeSet<NodeId>,
    /// The time of each node's last block repair.
    block_repaired_at: BTreeMap<NodeId, Moment>,
    /// The present window of the storm rule: its start, and the events before it.
    window: (Moment, u64),
    /// What a wake-up number stands for.
    later: BTreeMap<u64, Turn>,
    next_turn: u64,
    next_probe: Moment,
    /// Since when there are no faults, nor requests that one has slowed down.
    calm_since: Option<Moment>,
    /// Empty between events.
    happened: Vec<Happened>,
    marks: BTreeMap<Mark, u64>,
    restarts: Prng,
    /// The codes with which commits have failed.
    refusals: BTreeSet<Code>,
}

#[derive(Clone, Copy, Debug)]
enum Turn {
    Fault(Fault),
    /// A fault that may also strike after the others have ended.
    Aimed(Fault),
    Archive(archive_mode::ArchiveFault),
    Later(Later),
    /// An operator has asked so often.
    Asked(NodeId, Decision, u64),
    /// A new node has asked so often.
    Joining(u64),
    /// An operator has sent the request of this number so often.
    Configuring(u64, u64),
}

struct Eyes<'a>(&'a World<Spawner>);

impl Probe for Eyes<'_> {
    fn would_survive(&self, node: NodeId, file: File, offset: u64, bytes: u64) -> bool {
        self.0.disk(node).would_survive(file, offset, bytes)
    }

    fn register(&self) -> RegisterState {
        self.0.register_state()
    }
}

impl Run {
    fn new(config: Config, randomness: Randomness, options: &Options) -> Self {
        let nodes: Vec<NodeId> = (1..=config.layout.nodes).map(NodeId).collect();
        let clients: Vec<NodeId> = (0..config.writers + config.consumers)
            .map(|place| NodeId(FIRST_CLIENT + place))
            .collect();
        let consumers = config.writers..config.writers + config.consumers;
        let consumers = consumers.map(ConsumerId);
        let shared =
            Shared::new(config.mix.clone(), config.knobs.clone(), nodes.clone(), consumers);
        {
            let mut shared = shared.borrow_mut();
            shared.seed = config.seed;
            shared.may_rot = config.rates.may_rot();
            if config.rates.join_ms > 0 {
                shared.nodes.push(config.layout.newcomer());
            }
            shared.skipped.clone_from(&options.edits.operations);
        }
        let topology = config.layout.topology();
        let cluster = Spawner::new(topology, config.knobs.clone(), config.writers, shared.clone());
        let mut cluster = if config.rates.configure_ms > 0 { cluster.growing() } else { cluster };
        cluster.joined_nodes_lead = config.layout.nodes > 1
            && (config.rates.join_ms == 0 || !config.seed.is_multiple_of(4));
        let services = shared.borrow().services.clone();
        cluster.lookups = Some(services.inbox.clone());
        cluster.identities.holds_feature_level = config.seed % 7 == 3;
        let mut world = World::new(config.profile.clone(), randomness, cluster, options.with_text);
        if config.rates.register_failover_ms > 0 {
            world.register_mut().lag_standby();
        }
        let mut plan = faults::plan(&config, &nodes, &clients, randomness);
        let fault_count = plan.len();
        options.edits.thin(&mut plan);
        let oracles = Oracles::new(config.layout.resolvers.len().max(1));
        let atlas = Atlas::new(config.layout.replication);
        Self {
            config,
            world,
            oracles,
            shared,
            services,
            #[cfg(feature = "kafka")]
            kafka: None,
            archive: None,
            driver: None,
            recorder: None,
            nodes,
            clients,
            plan,
            fault_count,
            atlas,
            bad_disks: BadDisks::default(),
            reconfigurations: reconfigure::Reconfigurations::default(),
            discarding: BTreeSet::new(),
            stranger: None,
            register_backups: Vec::new(),
            struck: BTreeMap::new(),
            repaired: BTreeSet::new(),
            block_repaired_at: BTreeMap::new(),
            window: (Moment::ZERO, 0),
            later: BTreeMap::new(),
            next_turn: 0,
            next_probe: Moment::ZERO,
            calm_since: None,
            happened: Vec::new(),
            marks: BTreeMap::new(),
            restarts: randomness.stream("restarts", 0),
            refusals: BTreeSet::new(),
        }
    }

    fn start_all(&mut self) {
        self.world.say(|| "warm-up".to_owned());
        for node in self.nodes.iter().chain(&self.clients) {
            self.world.start(*node);
        }
    }

    fn through_chaos(&mut self) -> Result<(), Violation> {
        self.world.say(|| "chaos".to_owned());
        let begin = self.world.now();
        for (at, fault) in core::mem::take(&mut self.plan) {
            self.at(begin.plus_ns(at.0), Turn::Fault(fault));
        }
        self.plan_archive_faults();
        self.advance(self.config.chaos_ms)?;

        self.world.say(|| "calm".to_owned());
        self.calm();
        self.advance(AFTER_CHAOS_MS)
    }

    fn through_warm_up(&mut self) -> Result<(), Violation> {
        self.start_audit();
        self.start_all();
        self.until("streams", WARM_UP_MS_MAX, |run| run.shared.borrow().has_streams())
    }

    fn through_all_phases(&mut self) -> Result<(), Violation> {
        self.through_warm_up()?;
        self.through_chaos()?;
        if self.config.seed.is_multiple_of(3) {
            self.begin_old_rebuild()?;
        }
        self.through_end()
    }

    /// Goes on until something holds; a violation when it never does.
    fn until(
        &mut self,
        what: &str,
        ms_max: u64,
        holds: impl Fn(&Self) -> bool,
    ) -> Result<(), Violation> {
        let deadline = self.world.now().plus_ns(ms_max * MS);
        self.return_last_replica();
        while !holds(self) {
            if self.world.now() >= deadline {
                violated!(
                    "O16.liveness",
                    "{what} not within {ms_max} ms: {}",
                    self.lines().join("; ")
                );
            }
            self.advance(LOOK_MS)?;
        }
        Ok(())
    }

    fn lines(&self) -> Vec<String> {
        use crate::process::Process as _;
        let all = self.nodes.iter().chain(&self.clients);
        let lines = all.map(|node| match self.world.process(*node) {
            Some(process) => process.line(),
            None => format!("{node} is down"),
        });
        lines.collect()
    }

    fn advance(&mut self, ms: u64) -> Result<(), Violation> {
        let until = self.world.now().plus_ns(ms * MS);
        // A wake-up at the end, so that time moves even when nothing happens.
        self.world.wake(until, u64::MAX);
        while self.world.step(until) {
            self.shared.borrow_mut().expiry.now = self.world.now();
            self.step_archive()?;
            self.step_services();
            if self.world.now() >= self.next_probe {
                self.next_probe = self.world.now().plus_ns(PROBE_MS * MS);
                self.nodes.iter().for_each(|node| self.world.probe_register(*node));
            }
            self.judge()?;
            for number in self.world.take_woken() {
                if let Some(turn) = self.later.remove(&number) {
                    self.recorded_turn(turn);
                    self.judge()?;
                }
            }
            #[cfg(feature = "kafka")]
            if let Some(workload) = &self.kafka {
                workload.step(&mut self.world)?;
                if let Some(kill) = workload.take_kill().filter(|_| !self.config.is_calm) {
                    self.recorded_turn(Turn::Fault(kill));
                    self.judge()?;
                }
            }
            self.drive_test()?;
            // The oracles must find an injected bug, and a role's own check would fail first.
            if self.config.knobs.plants == InjectedBugs::NONE {
                self.world.check_states();
            }
            self.judge_pace()?;
        }
        Ok(())
    }

    const fn has_bad_disks(&self) -> bool {
        self.config.rates.bad_disk_ms > 0
    }

    fn all_struck(&self) -> BTreeMap<&'static str, u64> {
        let mut all = self.struck.clone();
        let nodes = self.nodes.iter().filter(|node| self.world.knows(**node));
        let misled = nodes.map(|node| self.world.disk(*node).misdirected_count()).sum();
        all.insert("misdirect", misled);
        all
    }

    fn at(&mut self, at: Moment, turn: Turn) {
        self.next_turn += 1;
        self.later.insert(self.next_turn, turn);
        self.world.wake(at, self.next_turn);
    }

    fn turn(&mut self, turn: Turn) {
        match turn {
            Turn::Fault(Fault::Lose { node, .. }) if !self.can_lead_without(NodeId(node)) => {}
            Turn::Fault(_) if self.calm_since.is_some() => {}
            Turn::Fault(Fault::Backup { node }) => self.back_up(NodeId(node)),
            Turn::Fault(Fault::BadDisk { node, draw, down_ms }) => {
                self.damage_disk(NodeId(node), draw, down_ms)
            }
            Turn::Fault(Fault::RegisterRollback { draw }) => self.roll_register_back(draw),
            Turn::Fault(Fault::Configure { draw }) => self.reconfigure(draw),
            Turn::Fault(fault) => {
                if self.strike(fault) != Struck::Missed {
                    self.count(fault.kind());
                    if let Fault::Lose { node, .. } = fault {
                        self.count_loss_during_change(NodeId(node));
                    }
                }
            }
            Turn::Aimed(fault) => self.strike_aimed(fault),
            Turn::Archive(fault) => self.strike_archive(fault),
            Turn::Later(later) => self.carry_out(later),
            Turn::Asked(node, what, tries) => self.ask(node, what, tries),
            Turn::Joining(tries) => self.join(tries),
            Turn::Configuring(number, tries) => self.ask_to_configure(number, tries),
        }
    }

    /// Injects a fault, and schedules its end.
    fn strike(&mut self, fault: Fault) -> Struck {
        let struck = faults::strike(&mut self.world, &mut self.atlas, fault);
        if let (Fault::DiskFull { .. }, Some(promises)) = (fault, self.services.promises.get()) {
            promises.may_be_full.set(true);
        }
        if let Struck::Then(at, later) = struck {
            self.at(at, Turn::Later(later));
        }
        struck
    }

    fn carry_out(&mut self, later: Later) {
        match later {
            Later::Start(node) => self.world.start_if_down(node),
            Later::Unlimit(node) => self.world.unlimit_disk(node),
            Later::Ask(node, what) => self.ask(node, what, 0),
            Later::Join => self.join(0),
        }
    }

    /// Whether another node may lead.
    fn can_lead_without(&self, node: NodeId) -> bool {
        let removed = self.world.register_state().membership.removed;
        let mut candidates = (1..=self.config.layout.candidates).map(NodeId);
        candidates.any(|other| other != node && !removed.contains(&other))
    }

    /// An operator asks every node for a decision, and again until the register holds it.
    fn ask(&mut self, node: NodeId, what: Decision, tries: u64) {
        let membership = self.world.register_state().membership;
        if membership.is_decided(node, what.change()) || tries >= ASKS_MAX {
            return;
        }
        let request = ChangeMember { request: RequestId(tries + 1), node, change: what.change() };
        self.ask_candidates(&request.into(), Turn::Asked(node, what, tries + 1));
    }

    /// A new node asks every node for its number, and again until the register holds it; then it starts.
    fn join(&mut self, tries: u64) {
        let newcomer = self.config.layout.newcomer();
        let joined = self.world.register_state().membership.joined;
        if self.world.knows(newcomer) || tries >= ASKS_MAX {
            return;
        }
        if let Some(joined) = joined.of_disk(NEW_DISK) {
            assert_eq!(joined.node, newcomer, "the next free number");
            self.nodes.push(newcomer);
            return self.world.start(newcomer);
        }
        let card = NodeCard {
            disk: NEW_DISK,
            address: format!("n{}:1", newcomer.0),
            label: crate::layout::label_of(newcomer),
            tls_name: "new".to_owned(),
        };
        let request = Join { request: RequestId(tries + 1), card };
        self.ask_candidates(&request.into(), Turn::Joining(tries + 1));
    }

    /// Sends an operator's request to every leader candidate, and schedules the retry.
    fn ask_candidates(&mut self, request: &Message, retry: Turn) {
        self.tell_candidates(request);
        self.at(self.world.now().plus_ns(ASK_AGAIN_MS * MS), retry);
    }

    fn tell_candidates(&mut self, request: &Message) {
        let layout = &self.config.layout;
        for node in
            self.nodes.iter().filter(|node| node.0 <= layout.candidates || node.0 > layout.nodes)
        {
            self.world.tell(*node, OPERATOR.endpoint(Role::Client), request.clone());
        }
    }

    /// Ends all faults; what has to be done later is done now.
    fn calm(&mut self) {
        let known = self.nodes.iter().filter(|node| self.world.knows(**node));
        let slow = known.map(|node| self.world.disk(*node).busy_until()).max();
        self.calm_since = Some(self.world.now().max(slow.unwrap_or(Moment::ZERO)));
        self.world.calm();
        self.calm_archive();
        self.record_calm();
        // With one copy only an operator can bring back what was harmed.
        if !self.atlas.is_survivable() {
            for node in self.nodes.clone() {
                self.world.repair(node);
                self.repaired.insert(node);
            }
        }
        for (_, turn) in core::mem::take(&mut self.later) {
            match turn {
                Turn::Later(_) | Turn::Asked(..) | Turn::Joining(_) => self.turn(turn),
                Turn::Fault(_) | Turn::Aimed(_) | Turn::Archive(_) | Turn::Configuring(..) => {}
            }
        }
        for node in self.nodes.iter().chain(&self.clients) {
            self.world.start_if_down(*node);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn one_seed_is_one_trace_and_another_seed_another() {
        let hash = |seed, with_text| {
            let mut config = Config::draw(Randomness::new(seed));
            (config.chaos_ms, config.writers) = (100, 2);
            let outcome = run_config(config, &Options { with_text, ..Options::default() });
            (outcome.trace_hash, outcome.events)
        };
        let first = hash(3, false);
        assert_eq!(first, hash(3, true), "the text changes nothing");
        assert_ne!(first, hash(5, false));
    }
}
