//! The leader, which runs recoveries and monitors the serving epoch.
//!
//! A recovery claims a new epoch in the register, locks the old log servers and chooses the recovery version
//! (RV). It then recruits the roles of the new epoch's *plan*, commits one transaction through them, and
//! publishes the new generation in the register. RTV is the first version of the new epoch.
//!
//! ```text
//!  Following: hears a leader, or waits for one; see `follow`
//!     |  silence
//!     |  .--> Waiting: too few nodes are linked, or another candidate should lead; see `election`
//!     v  v
//!  Reading -> Claiming -> Finding -> Locking -> Recruiting -> Proving -> Publishing -> Announcing -> Serving
//!  register   CAS e+1     live       log        roles of      recovery   CAS: commit   Serve to      watch
//!                         nodes      servers    the plan      commit     point (I10)   nodes
//!     ^______________________________________________________________________________________________|
//!                     a newer epoch, a failed node of the plan, a phase that cannot complete
//! ```
//!
//! | message in | from | message out | to, or meaning |
//! |---|---|---|---|
//! | Beat, HandOver | leader | Beat, HandOver | the other candidates |
//! | NodeView, ClusterView | node | FindCluster | every node; the response shows its current incarnation |
//! | Locked, LockSource, LogDamaged | log server | Lock | the log servers of the last generation (I8) |
//! | Recruited | node | Recruit | the nodes of the plan |
//! | CommitReply | proxy | CommitRequest | the first proxy, through the normal path |
//! | CaughtUp | log server | CatchUp, repeated Recruit | absent log servers, replacement nodes and log servers being added |
//! | MoveReport | log server | MovePoll | all log servers, during or before a change of placement |
//! | Join | a new node | Joined, Members | the new node once the register holds it; every node |
//! | ChangeMember, Configure | operator | MemberChanged | the operator, once the register holds it |
//! | Confirmed | log server | Confirm | the log servers, before a repair of the register (I33) |
//! | Stalled | proxy | | a role of the epoch is alive but makes no progress |
//! | Degraded | proxy | | a log server stays slow or full |
//! | Serving | node | Serve | every live node, only after the register holds the generation (I10) |
//! | Refused | any | | usually a newer epoch exists: follow its leader, or start over if no other node can lead |
//!
//! # Parts
//! [`Leader`] holds the phase, the epoch and the plan, and makes every transition. Its parts never do.
//!
//! | part | state |
//! |---|---|
//! | `Cluster` | the cluster file, and the register's value |
//! | `RegisterClient` | the register's revision, and the request in flight |
//! | `RegisterRepair` | whether the register has lost the serving generation |
//! | `Health`, `Liveness` | the nodes, by their heartbeats and by the leader's polls |
//! | `Election` | who leads |
//! | `Timeouts` | how long a phase waits |
//! | `Replicas`, `Returns`, `Exclusions` | the log servers that the next epoch leaves out or takes back |
//! | `Rebalance`, `Moves`, `Healing` | a change of placement |
//!
//! # Invariants
//! - I9: RV covers every acknowledged version while fewer than `replication` log servers are absent, silent
//!   or damaged: see `recovery_version` and `replicas`. A silent or damaged log server is *absent* from the
//!   next generation. Its streams stay assigned to it, and have one replica fewer until it has caught up.
//! - I20: no generation is published while too few log servers respond for `min_replicas`: see `minimum`.
//! - I5: RTV - RV >= `FENCE_JUMP_VERSIONS`.
//! - I10: `Serve` is sent only after the compare-and-set of Publishing is known to have succeeded.

mod absent;
mod cluster;
mod configure;
mod degraded;
mod election;
mod follow;
mod heal;
mod health;
mod history;
mod join;
mod links;
mod liveness;
mod lock;
mod members;
mod minimum;
mod moves;
mod prove;
mod rebalance;
mod record;
mod recovery_version;
mod recruit;
mod register;
mod register_client;
mod register_repair;
mod replicas;
mod settings;
mod stalls;
mod timeouts;
mod watch;

use core::time::Duration;
use std::collections::BTreeMap;

use common::membership::Membership;
use common::message::{EpochPlan, Locked};
use common::register::RegisterState;
use common::{
    Code, Cx, Endpoint, Epoch, Event, Gather, InjectedBug, Mark, Message, NodeId, Note, RequestId,
    Time, Timer,
};

use absent::Returns;
use cluster::Cluster;
use election::Election;
use health::Health;
use history::History;
use liveness::Liveness;
use members::Change;
use register_client::RegisterClient;
use register_repair::RegisterRepair;
use replicas::Replicas;
use settings::Warnings;
use stalls::Stalls;
use timeouts::Timeouts;

pub use history::Recovery;
#[doc(hidden)]
pub use members::LogSize;
pub use moves::MoveProgress;
pub use settings::ChangeStatus;

/// The configured nodes and their roles.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Topology {
    /// The nodes that may lead. The sequencer runs on the leader's node.
    pub candidates: Vec<NodeId>,
    /// The preferred node of each proxy. If it is empty, one proxy runs on the leader's node.
    pub proxies: Vec<NodeId>,
    /// The preferred node of each resolver, and the first key of its key shard. The first shard begins with
    /// the empty key. If it is empty, one resolver runs on the leader's node.
    pub resolvers: Vec<(NodeId, Vec<u8>)>,
    /// The nodes with a log server, in placement order and without duplicates.
    pub log_servers: Vec<NodeId>,
    /// How many log servers hold each stream.
    pub replication: u8,
    /// Standby nodes. They have no role of their own, direct clients to the roles, and take over the roles of
    /// unavailable nodes.
    pub spares: Vec<NodeId>,
    /// The failure domain of each node, such as a rack or zone. A node without an entry is its own domain.
    pub domains: BTreeMap<NodeId, String>,
}

impl Topology {
    /// A topology with all roles on one node.
    #[must_use]
    pub fn single(node: NodeId) -> Self {
        Self {
            candidates: vec![node],
            proxies: vec![node],
            resolvers: vec![(node, Vec::new())],
            log_servers: vec![node],
            replication: 1,
            spares: Vec::new(),
            domains: BTreeMap::new(),
        }
    }

    /// The numbers of proxies and of resolvers.
    fn role_counts(&self) -> [usize; 2] {
        [self.proxies.len().max(1), self.resolvers.len().max(1)]
    }

    /// All nodes of the topology, sorted and without duplicates.
    #[must_use]
    pub fn nodes(&self) -> Vec<NodeId> {
        let resolvers = self.resolvers.iter().map(|(node, _)| *node);
        let all = self.proxies.iter().chain(&self.log_servers).chain(&self.spares).copied();
        let mut nodes: Vec<NodeId> =
            all.chain(resolvers).chain(self.candidates.iter().copied()).collect();
        nodes.sort_unstable();
        nodes.dedup();
        nodes
    }
}

/// The phase of a recovery. Names are stable: they appear in `status`, notes and metrics.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
enum Phase {
    /// Not started.
    Idle,
    /// Another candidate leads, or this one waits for a leader to appear.
    Following,
    /// No leader is known, and this candidate may not claim an epoch yet.
    Waiting,
    /// Waiting for the register's value. With `checking`, to learn the outcome of an indeterminate write.
    Reading { checking: Option<Checking> },
    /// Waiting for the compare-and-set that claims the new epoch.
    Claiming { wanted: RegisterState },
    /// Waiting for each node to report its incarnation.
    Finding { incarnations: Gather<NodeId, Endpoint> },
    /// Waiting for the old log servers to lock.
    Locking { locks: Gather<NodeId, Locked> },
    /// Waiting for the roles of the plan.
    Recruiting { roles: Gather<Endpoint, ()> },
    /// Waiting for the recovery transaction.
    Proving,
    /// Waiting for the compare-and-set that publishes the generation.
    Publishing { wanted: RegisterState },
    /// Waiting for the nodes to serve.
    Announcing { nodes: Gather<NodeId, ()> },
    /// The epoch serves, and the leader monitors its nodes.
    Serving,
}

/// The value of a register write whose outcome is indeterminate.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
enum Checking {
    Claim(RegisterState),
    Publish(RegisterState),
}

impl Phase {
    const fn name(&self) -> &'static str {
        match self {
            Self::Idle => "idle",
            Self::Following => "following",
            Self::Waiting => "waiting_for_nodes",
            Self::Reading { .. } => "reading_register",
            Self::Claiming { .. } => "claiming_epoch",
            Self::Finding { .. } => "finding_nodes",
            Self::Locking { .. } => "locking_logs",
            Self::Recruiting { .. } => "recruiting",
            Self::Proving => "recovery_transaction",
            Self::Publishing { .. } => "writing_register",
            Self::Announcing { .. } => "announcing",
            Self::Serving => "serving",
        }
    }

    /// Whether the phase waits for the nodes of the plan.
    const fn waits_for_plan(&self) -> bool {
        matches!(self, Self::Recruiting { .. } | Self::Proving | Self::Announcing { .. })
    }

    const fn is_before_recruiting(&self) -> bool {
        matches!(self, Self::Finding { .. } | Self::Locking { .. })
    }

    const fn is_past_finding(&self) -> bool {
        !matches!(
            self,
            Self::Idle
                | Self::Following
                | Self::Waiting
                | Self::Reading { .. }
                | Self::Claiming { .. }
                | Self::Finding { .. }
        )
    }
}

/// Retries the current phase, or polls the nodes while the epoch serves.
const RETRY: Timer = Timer(0);
/// Sends `Beat` to the other candidates.
const BEAT: Timer = Timer(1);
/// A delay that grows with each failure doubles at most this many times.
const DOUBLINGS_MAX: u32 = 6;

/// The leader's state machine. Every candidate runs one.
#[derive(Clone, Debug)]
pub struct Leader {
    cluster: Cluster,
    phase: Phase,
    timeouts: Timeouts,
    stalls: Stalls,
    /// The epoch that this leader has claimed; ZERO before the first claim.
    epoch: Epoch,
    register: RegisterClient,
    repair: RegisterRepair,
    /// By node, as far as the shell has reported it.
    log_sizes: BTreeMap<NodeId, LogSize>,
    replicas: Replicas,
    liveness: Liveness,
    plan: Option<EpochPlan>,
    /// The id of the leader's requests to proxies and nodes.
    request: RequestId,
    returns: Returns,
    rebalance: rebalance::Rebalance,
    moves: moves::Moves,
    healing: heal::Healing,
    exclusions: degraded::Exclusions,
    warnings: Warnings,
    /// Decisions that the next claim writes.
    changes: Vec<Change>,
    last_cause: &'static str,
    history: History,
    health: Health,
    election: Election,
    links: links::Links,
}

/// The leader's part of `status`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LeaderStatus {
    /// The phase's stable name.
    pub phase: &'static str,
    /// When it was entered.
    pub since: Time,
    /// The epoch that is being recovered or is serving.
    pub epoch: Epoch,
    /// A description of what the phase waits for; empty if it waits for nothing.
    pub waiting_for: String,
    /// Why the recovery began.
    pub cause: &'static str,
    /// How many generations the register holds.
    pub generations: usize,
    /// The last recoveries that this node led, oldest first.
    pub recoveries: Vec<Recovery>,
    /// The placement slots, and the drained, removed and joined nodes.
    pub membership: Membership,
    /// The state of each pending replacement of a log server.
    pub seats_waiting: Vec<String>,
}

impl Leader {
    /// Creates an idle leader for this topology.
    #[must_use]
    pub fn new(topology: Topology) -> Self {
        Self {
            cluster: Cluster::new(topology),
            phase: Phase::Idle,
            timeouts: Timeouts::default(),
            stalls: Stalls::default(),
            epoch: Epoch::ZERO,
            register: RegisterClient::default(),
            repair: RegisterRepair::default(),
            log_sizes: BTreeMap::new(),
            replicas: Replicas::default(),
            liveness: Liveness::default(),
            plan: None,
            request: RequestId::ZERO,
            returns: Returns::default(),
            rebalance: rebalance::Rebalance::default(),
            moves: moves::Moves::default(),
            healing: heal::Healing::default(),
            exclusions: degraded::Exclusions::default(),
            warnings: Warnings::default(),
            changes: Vec::new(),
            last_cause: "start",
            history: History::default(),
            health: Health::default(),
            election: Election::new(),
            links: links::Links::default(),
        }
    }

    /// Begins the first recovery.
    pub fn start(&mut self, cx: &mut Cx<'_>) {
        self.recover(cx, "start");
    }

    /// Handles one event.
    pub fn step(&mut self, cx: &mut Cx<'_>, event: Event) {
        match event {
            Event::Register(answer) if answer.id == self.repair.request() => {
                self.handle_repair_response(cx, answer)
            }
            Event::Register(answer) => self.handle_register(cx, answer),
            Event::Timer(RETRY) => self.handle_retry(cx),
            Event::Timer(BEAT) => self.handle_beat_timer(cx),
            Event::Message { from, epoch, message } => {
                self.handle_message(cx, from, epoch, message)
            }
            Event::PeerDown(peer) => self.handle_peer_down(cx, peer),
            Event::Timer(_) | Event::Disk(_) => {}
        }
        if !cx.has_bug(InjectedBug::ServeUnwritten) && !cx.has_bug(InjectedBug::LostIsWritten) {
            self.check();
        }
    }

    fn handle_message(&mut self, cx: &mut Cx<'_>, from: Endpoint, epoch: Epoch, message: Message) {
        match message {
            Message::NodeView(node) => {
                self.liveness.note_profile(from.peer(), node.profile);
                self.handle_sign_of_life(cx, from, epoch, &node.view);
            }
            Message::ClusterView(view) => self.handle_sign_of_life(cx, from, epoch, &view),
            Message::Beat(_) => self.handle_beat(cx, from, epoch),
            Message::HandOver(_) => self.handle_hand_over(cx, from, epoch),
            Message::Join(asked) => self.handle_join(cx, from, epoch, *asked),
            Message::ChangeMember(asked) => self.handle_change_member(cx, from, epoch, asked),
            Message::Configure(asked) => self.handle_configure(cx, from, epoch, *asked),
            // Responses and refusals of another epoch say nothing about this one. If old refusals counted,
            // each recovery would cause the next.
            _ if epoch != self.epoch => {}
            Message::Refused(refused) => self.handle_refused(cx, from, refused.refusal.code()),
            Message::Locked(locked) => self.handle_locked(cx, from, locked),
            Message::LockSource(source) => self.handle_lock_source(from, source),
            Message::LogDamaged(damage) => self.handle_log_damaged(cx, from, damage),
            Message::Recruited(recruited) => self.handle_recruited(cx, from, recruited.role),
            Message::CommitReply(reply) => self.handle_proof(cx, reply),
            Message::Confirmed(confirmed) => self.handle_confirmed(cx, from, confirmed),
            Message::CaughtUp(caught_up) => self.handle_caught_up(cx, from, caught_up),
            Message::MoveReport(report) => self.handle_move_report(from, *report),
            Message::Stalled(_) => self.handle_stalled(cx, from),
            Message::Degraded(told) => self.handle_degraded(cx, from, told),
            Message::Serving(_) => self.handle_serving(cx, from),
            _ => {}
        }
    }

    /// Handles a refusal. A log server may be unable to return or rebuild, or know a newer generation.
    /// Otherwise `wrong_epoch` and `locked` show that a newer leader exists.
    fn handle_refused(&mut self, cx: &mut Cx<'_>, from: Endpoint, code: Code) {
        if code == Code::NotHere && self.is_returning(from) {
            self.replicas.note_failed_copy(from.node);
            return self.recover(cx, "return_refused");
        }
        if code == Code::NodeNeeded {
            return self.handle_rebuild_refused(cx, from);
        }
        let has_asked = matches!(self.phase, Phase::Locking { .. } | Phase::Recruiting { .. });
        if code == Code::RegisterBehind && has_asked {
            self.register.learn_published(self.cluster.last_generation().plus(1));
            return self.recover(cx, "newer_generation");
        }
        let is_fenced = matches!(code, Code::WrongEpoch | Code::Locked);
        if is_fenced && self.phase.is_past_finding() && self.liveness.is_live(from.node) {
            self.give_way(cx, "fenced");
        }
    }

    /// Starts a recovery because of `cause`, or restarts the running one.
    fn recover(&mut self, cx: &mut Cx<'_>, cause: &'static str) {
        if matches!(self.phase, Phase::Idle | Phase::Following | Phase::Serving) {
            self.timeouts.note_progress(cx.now);
            self.history.begin(cx.now, cause);
        } else {
            self.history.start_over();
            cx.mark(Mark::RecoveryInterrupted);
        }
        self.note_failed_return_if_unwritten(cx);
        self.last_cause = cause;
        self.election.begin_attempt(cx.now);
        self.links = links::Links::default();
        self.returns.take_ready();
        self.rebalance.forget_epoch();
        self.moves.forget_epoch();
        self.plan = None;
        self.read_register(cx, None);
    }

    fn enter(&mut self, cx: &mut Cx<'_>, phase: Phase) {
        self.phase = phase;
        self.repair.cancel();
        self.timeouts.begin_phase(cx.now);
        cx.note(Note::Phase { epoch: self.epoch, name: self.phase.name() });
        let serves = matches!(self.phase, Phase::Serving);
        self.history.enter(cx.now, self.epoch, self.phase.name(), serves);
        self.arm_retry(cx);
    }

    /// Arms the phase's timer. Requests to nodes are resent soon. The register's timeout doubles each time: a
    /// new request invalidates the response to the previous one, so with a fixed timeout a slow register
    /// would never succeed.
    fn arm_retry(&mut self, cx: &mut Cx<'_>) {
        let longest_ms = cx.knobs.recovery_retry_ms;
        let wait = match self.phase {
            Phase::Reading { .. } | Phase::Claiming { .. } | Phase::Publishing { .. } => {
                self.register.next_timeout(longest_ms)
            }
            Phase::Following => self.election.patience(cx),
            Phase::Serving if self.liveness.doubted().is_empty() => {
                Duration::from_millis(cx.knobs.watch_ms)
            }
            Phase::Serving => self.timeouts.next_pause(cx, cx.knobs.watch_ms),
            Phase::Waiting => Duration::from_millis(longest_ms),
            _ if self.catch_up_plan().is_some() => Duration::from_millis(cx.knobs.watch_ms),
            // Wakes no later than the time from which the phase may continue without the silent nodes.
            Phase::Finding { .. } | Phase::Locking { .. }
                if !self.timeouts.is_late(cx, &self.health) =>
            {
                let rest = self.timeouts.late_at(cx, &self.health).since(cx.now);
                self.timeouts.next_pause(cx, longest_ms).min(rest)
            }
            // Nodes that the phase does not wait for are still polled as often as while the epoch serves.
            _ if self.phase.waits_for_plan() => {
                self.timeouts.next_pause(cx, longest_ms.min(cx.knobs.watch_ms))
            }
            _ => self.timeouts.next_pause(cx, longest_ms),
        };
        cx.arm_after(RETRY, wait);
    }

    /// Handles the phase's timer, usually by resending its requests.
    fn handle_retry(&mut self, cx: &mut Cx<'_>) {
        match &self.phase {
            Phase::Idle => {}
            Phase::Following if cx.has_bug(InjectedBug::NobodyFollows) => {}
            Phase::Following => return self.take_over(cx),
            // Another leader may have changed the log servers or `min_replicas` meanwhile.
            Phase::Waiting => self.read_register(cx, None),
            // The register's response may have been lost with its connection, so read the current value.
            Phase::Reading { checking } => {
                let checking = checking.clone();
                self.read_register(cx, checking);
            }
            Phase::Claiming { wanted } => {
                let checking = Checking::Claim(wanted.clone());
                self.read_register(cx, Some(checking));
            }
            Phase::Publishing { wanted } => {
                let checking = Checking::Publish(wanted.clone());
                self.read_register(cx, Some(checking));
            }
            Phase::Finding { .. } => {
                self.ask_for_signs_of_life(cx);
                self.end_finding_on_timeout(cx);
            }
            Phase::Locking { .. } => {
                self.ask_for_locks(cx);
                self.ask_to_catch_up(cx);
                self.end_locking_on_timeout(cx);
            }
            Phase::Recruiting { .. } => self.ask_for_roles(cx),
            Phase::Proving => self.ask_for_proof(cx),
            Phase::Announcing { .. } => self.ask_to_serve(cx),
            Phase::Serving => self.watch(cx),
        }
        if self.phase.is_past_finding() && !matches!(self.phase, Phase::Serving) {
            self.poll_nodes(cx);
            self.start_over_when_late(cx);
        }
        if !matches!(self.phase, Phase::Idle) {
            self.arm_retry(cx);
        }
    }

    /// The phase's name.
    #[must_use]
    pub const fn phase(&self) -> &'static str {
        self.phase.name()
    }

    /// The leader's part of `status`.
    #[must_use]
    pub fn status(&self) -> LeaderStatus {
        let waiting_for = match &self.phase {
            Phase::Idle | Phase::Serving => String::new(),
            Phase::Following => match self.election.heard_from() {
                Some(leader) => format!("the leader of {}, {leader:?}", self.election.heard()),
                None => "a leader".to_owned(),
            },
            Phase::Reading { .. } | Phase::Claiming { .. } | Phase::Publishing { .. } => {
                "the register".to_owned()
            }
            Phase::Waiting => self.election.waiting_for(),
            Phase::Locking { .. } if self.catch_up_plan().is_some() => {
                "absent log servers to catch up, because of min_replicas".to_owned()
            }
            Phase::Finding { incarnations } => list("nodes", incarnations.silent()),
            Phase::Locking { locks } => list("log servers", self.cluster.not_locked(locks)),
            Phase::Recruiting { roles } => {
                format!("roles {:?}", roles.silent().collect::<Vec<_>>())
            }
            Phase::Proving => "the recovery transaction".to_owned(),
            Phase::Announcing { nodes } => list("nodes", nodes.silent()),
        };
        LeaderStatus {
            phase: self.phase(),
            since: self.timeouts.since(),
            epoch: self.epoch,
            waiting_for,
            cause: self.last_cause,
            generations: self.cluster.generations().len(),
            recoveries: self.history.recoveries(),
            membership: self.cluster.membership().clone(),
            seats_waiting: self.seats_waiting(),
        }
    }

    /// Asserts the leader's invariants.
    pub fn check(&self) {
        self.history.check();
        self.election.check(self.epoch);
        self.liveness.check();
        self.register.check();
        assert!(
            self.epoch <= self.cluster.state().epoch || matches!(self.phase, Phase::Reading { .. }),
            "{} was claimed but the register stands at {}",
            self.epoch,
            self.cluster.state().epoch
        );
        if let Some(plan) = &self.plan {
            assert_eq!(plan.epoch, self.epoch, "the plan is for the claimed epoch");
            plan.check();
        }
        assert!(
            self.changes.is_empty()
                || !matches!(self.phase, Phase::Serving | Phase::Following | Phase::Waiting),
            "{:?} are decided, and nobody writes them in {}",
            self.changes,
            self.phase.name()
        );
        if matches!(self.phase, Phase::Serving | Phase::Announcing { .. }) {
            let live = self.cluster.generations().last().map(|generation| generation.epoch);
            assert_eq!(live, Some(self.epoch), "I10: the register holds what serves");
        }
    }
}

/// `first_ms`, doubled for each consecutive failure up to `DOUBLINGS_MAX` times.
fn doubled(first_ms: u64, failures: u32) -> Duration {
    Duration::from_millis(first_ms << failures.min(DOUBLINGS_MAX))
}

fn list(what: &str, nodes: impl Iterator<Item = NodeId>) -> String {
    let names: Vec<String> = nodes.map(|node| node.to_string()).collect();
    format!("{what} {}", names.join(", "))
}

#[cfg(test)]
mod tests;
