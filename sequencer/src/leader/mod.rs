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
//! | ClusterView | node | FindCluster | every node; the response shows its current incarnation |
//! | Locked, LockSource, LogDamaged | log server | Lock | the log servers of the last generation (I8) |
//! | Recruited | node | Recruit | the nodes of the plan |
//! | CommitReply | proxy | CommitRequest | the first proxy, through the normal path |
//! | CaughtUp | log server | CatchUp | absent log servers, replacement nodes and log servers being added |
//! | MoveReport | log server | MovePoll | all log servers, during or before a change of placement |
//! | Join | a new node | Joined, Members | the new node once the register holds it; every node |
//! | ChangeMember, Configure | operator | MemberChanged | the operator, once the register holds it |
//! | Stalled | proxy | | a role of the epoch is alive but makes no progress |
//! | Degraded | proxy | | a log server stays slow or full |
//! | Serving | node | Serve | every live node, only after the register holds the generation (I10) |
//! | Refused | any | | usually a newer epoch exists: follow its leader, or start over if no other node can lead |
//!
//! # Invariants
//! - I9: RV covers every acknowledged version while fewer than `replication` log servers are absent, silent
//!   or damaged: see `recovery_version` and `replicas`. A silent or damaged log server is *absent* from the
//!   next generation. Its streams stay assigned to it, and have one replica fewer until it has caught up.
//! - I20: no generation is published while too few log servers respond for `min_replicas`: see `minimum`.
//! - I5: RTV - RV >= `FENCE_JUMP_VERSIONS`.
//! - I10: `Serve` is sent only after the compare-and-set of Publishing is known to have succeeded.

mod absent;
mod configure;
mod degraded;
mod election;
mod follow;
mod heal;
mod history;
mod join;
mod links;
mod lock;
mod members;
mod minimum;
mod moves;
mod prove;
mod rebalance;
mod recovery_version;
mod recruit;
mod register;
mod replicas;
mod settings;
mod watch;

use core::time::Duration;
use std::collections::{BTreeMap, BTreeSet};

use absent::Returns;
use common::connectivity::Connectivity;
use common::membership::Membership;
use common::message::{EpochPlan, Locked};
use common::register::{RegisterState, Revision};
use common::{
    Backoff, Code, Cx, Endpoint, Epoch, Event, Gather, InjectedBug, Mark, Message, NodeId, Note,
    Peer, RequestId, Time, Timer,
};
use history::History;
pub use history::Recovery;
use lock::Distance;
use members::Change;
pub use moves::MoveProgress;
use register::Published;
use replicas::Replicas;
pub use settings::ChangeStatus;

/// The configured nodes and their roles.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Topology {
    /// The nodes that may lead. The sequencer runs on the leader's node.
    pub candidates: Vec<NodeId>,
    /// The preferred node of each proxy.
    pub proxies: Vec<NodeId>,
    /// The preferred node of each resolver, and the first key of its key shard. The first shard begins with
    /// the empty key.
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
    topology: Topology,
    phase: Phase,
    since: Time,
    /// When the present recovery began.
    recovering_since: Time,
    /// The epoch that this leader has claimed; ZERO before the first claim.
    epoch: Epoch,
    /// Whether this node has claimed the newest epoch that it knows of, and has not stepped down. Always
    /// false if it is the only candidate.
    is_leading: bool,
    /// The newest epoch that another leader is known to have claimed.
    heard: Epoch,
    /// The sender of the last beat.
    heard_from: Option<Peer>,
    /// Nodes that the next recovery does not wait for, for example because they were silent or are stopping.
    gone: BTreeSet<NodeId>,
    /// The register as last read or written.
    state: RegisterState,
    revision: Revision,
    register_request: u64,
    backoff: Backoff,
    /// The number of consecutive register requests that have timed out.
    register_patience: u32,
    /// How often in a row an indeterminate write was written again.
    rewrite_count: u32,
    published: Published,
    replicas: Replicas,
    /// The backoff for resending the phase's requests. It starts short, as a peer may only be opening its
    /// log.
    pacing: Backoff,
    /// The current incarnation of each live node, from Finding on.
    incarnations: BTreeMap<NodeId, Peer>,
    distance: Distance,
    plan: Option<EpochPlan>,
    /// The id of the leader's requests to proxies and nodes.
    request: RequestId,
    /// For each node, the ticks since its last response to a poll.
    silent_ticks: BTreeMap<NodeId, u32>,
    /// The number of consecutive attempts in which a phase timed out.
    late_count: u32,
    returns: Returns,
    rebalance: rebalance::Rebalance,
    moves: moves::Moves,
    healing: heal::Healing,
    exclusions: degraded::Exclusions,
    /// Settings that were not in force when the last epoch began to serve.
    warnings: Vec<String>,
    has_warned_of_minimum: bool,
    /// Decisions that the next claim writes.
    changes: Vec<Change>,
    /// When each node last responded, since this node began to lead.
    heard_at: BTreeMap<NodeId, Time>,
    /// Nodes whose proxy has reported `Stalled`. Proxies are placed elsewhere if possible.
    shunned: BTreeSet<NodeId>,
    /// Absent log servers that had been silent for more than `replace_after_ms` at the last tick.
    overdue: BTreeSet<NodeId>,
    /// How often in a row this node has let other candidates lead because it is leaving.
    yields: u32,
    /// Takeovers since this node last heard a leader. Starts at [`follow::DEAF_AT_START`].
    takeovers_without_beat: u32,
    /// Nodes without heartbeats whose connection broke, and that have not responded since.
    doubted: BTreeSet<NodeId>,
    last_cause: &'static str,
    history: History,
    /// The failure detector's latest view.
    connectivity: Connectivity,
    election: election::Election,
    links: links::Links,
    /// When the last beat came.
    beat_at: Time,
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
        assert!(!topology.log_servers.is_empty(), "a log needs a log server");
        Self {
            topology,
            phase: Phase::Idle,
            since: Time::ZERO,
            recovering_since: Time::ZERO,
            epoch: Epoch::ZERO,
            is_leading: false,
            heard: Epoch::ZERO,
            heard_from: None,
            gone: BTreeSet::new(),
            state: RegisterState::empty(),
            revision: Revision(0),
            register_request: 0,
            backoff: Backoff::default(),
            register_patience: 0,
            rewrite_count: 0,
            published: Published::default(),
            replicas: Replicas::default(),
            pacing: Backoff::default(),
            incarnations: BTreeMap::new(),
            plan: None,
            request: RequestId::ZERO,
            silent_ticks: BTreeMap::new(),
            late_count: 0,
            distance: Distance::default(),
            returns: Returns::default(),
            rebalance: rebalance::Rebalance::default(),
            moves: moves::Moves::default(),
            healing: heal::Healing::default(),
            exclusions: degraded::Exclusions::default(),
            warnings: Vec::new(),
            has_warned_of_minimum: false,
            changes: Vec::new(),
            heard_at: BTreeMap::new(),
            shunned: BTreeSet::new(),
            overdue: BTreeSet::new(),
            yields: 0,
            takeovers_without_beat: follow::DEAF_AT_START,
            doubted: BTreeSet::new(),
            last_cause: "start",
            history: History::default(),
            connectivity: Connectivity::default(),
            election: election::Election::default(),
            links: links::Links::default(),
            beat_at: Time::ZERO,
        }
    }

    /// Begins the first recovery.
    pub fn start(&mut self, cx: &mut Cx<'_>) {
        self.recover(cx, "start");
    }

    /// Handles one event.
    pub fn step(&mut self, cx: &mut Cx<'_>, event: Event) {
        match event {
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
            Message::ClusterView(view) => {
                if epoch == self.epoch {
                    self.distance.hear(cx, from.node);
                }
                self.handle_sign_of_life(cx, from, &view);
            }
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
            self.replicas.failed_to_copy.insert(from.node);
            return self.recover(cx, "return_refused");
        }
        if code == Code::NodeNeeded {
            return self.handle_rebuild_refused(cx, from);
        }
        let has_asked = matches!(self.phase, Phase::Locking { .. } | Phase::Recruiting { .. });
        if code == Code::RegisterBehind && has_asked {
            self.published.learn(self.last_generation().plus(1));
            return self.recover(cx, "newer_generation");
        }
        let is_fenced = matches!(code, Code::WrongEpoch | Code::Locked);
        if is_fenced && self.is_past_finding() && self.incarnations.contains_key(&from.node) {
            self.give_way(cx, "fenced");
        }
    }

    /// Starts a recovery because of `cause`, or restarts the running one.
    fn recover(&mut self, cx: &mut Cx<'_>, cause: &'static str) {
        if matches!(self.phase, Phase::Idle | Phase::Following | Phase::Serving) {
            self.recovering_since = cx.now;
            self.history.begin(cx.now, cause);
        } else {
            self.history.start_over();
            cx.mark(Mark::RecoveryInterrupted);
        }
        self.note_failed_return_if_unwritten(cx);
        self.last_cause = cause;
        self.election.since = cx.now;
        self.links = links::Links::default();
        self.returns.take_ready();
        self.rebalance.forget_epoch();
        self.moves.forget_epoch();
        self.plan = None;
        self.read_register(cx, None);
    }

    fn enter(&mut self, cx: &mut Cx<'_>, phase: Phase) {
        self.phase = phase;
        self.since = cx.now;
        cx.note(Note::Phase { epoch: self.epoch, name: self.phase.name() });
        let serves = matches!(self.phase, Phase::Serving);
        self.history.enter(cx.now, self.epoch, self.phase.name(), serves);
        self.pacing.reset();
        self.arm_retry(cx);
    }

    /// Arms the phase's timer. Requests to nodes are resent soon. The register's timeout doubles each time: a
    /// new request invalidates the response to the previous one, so with a fixed timeout a slow register
    /// would never succeed.
    fn arm_retry(&mut self, cx: &mut Cx<'_>) {
        let longest_ms = cx.knobs.recovery_retry_ms;
        let wait = match self.phase {
            Phase::Reading { .. } | Phase::Claiming { .. } | Phase::Publishing { .. } => {
                let patience = doubled(longest_ms, self.register_patience);
                self.register_patience += 1;
                patience
            }
            Phase::Following => self.patience(cx),
            Phase::Serving if self.doubted.is_empty() => Duration::from_millis(cx.knobs.watch_ms),
            Phase::Serving => self.pacing.next(cx.knobs.watch_ms, cx.rng),
            Phase::Waiting => Duration::from_millis(longest_ms),
            _ if self.catch_up_plan().is_some() => Duration::from_millis(cx.knobs.watch_ms),
            // Wakes no later than the time from which the phase may continue without the silent nodes.
            Phase::Finding { .. } | Phase::Locking { .. } if !self.is_late(cx) => {
                let rest = self.late_at(cx).since(cx.now);
                self.pacing.next(longest_ms, cx.rng).min(rest)
            }
            // Nodes that the phase does not wait for are still polled as often as while the epoch serves.
            _ if self.waits_for_plan() => {
                self.pacing.next(longest_ms.min(cx.knobs.watch_ms), cx.rng)
            }
            _ => self.pacing.next(longest_ms, cx.rng),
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
        if self.is_past_finding() && !matches!(self.phase, Phase::Serving) {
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
            Phase::Following => match self.heard_from {
                Some(leader) => format!("the leader of {}, {leader:?}", self.heard),
                None => "a leader".to_owned(),
            },
            Phase::Reading { .. } | Phase::Claiming { .. } | Phase::Publishing { .. } => {
                "the register".to_owned()
            }
            Phase::Waiting => self.election.wait.iter().map(election::Wait::describe).collect(),
            Phase::Locking { .. } if self.catch_up_plan().is_some() => {
                "absent log servers to catch up, because of min_replicas".to_owned()
            }
            Phase::Finding { incarnations } => list("nodes", incarnations.silent()),
            Phase::Locking { locks } => list("log servers", self.not_locked(locks)),
            Phase::Recruiting { roles } => {
                format!("roles {:?}", roles.silent().collect::<Vec<_>>())
            }
            Phase::Proving => "the recovery transaction".to_owned(),
            Phase::Announcing { nodes } => list("nodes", nodes.silent()),
        };
        LeaderStatus {
            phase: self.phase(),
            since: self.since,
            epoch: self.epoch,
            waiting_for,
            cause: self.last_cause,
            generations: self.state.generations.len(),
            recoveries: self.history.recoveries(),
            membership: self.state.membership.clone(),
            seats_waiting: self.seats_waiting(),
        }
    }

    /// Asserts the leader's invariants.
    pub fn check(&self) {
        self.history.check();
        assert!(
            !self.is_leading || self.epoch >= self.heard,
            "{} is led here and {} elsewhere",
            self.epoch,
            self.heard
        );
        assert!(
            self.epoch <= self.state.epoch || matches!(self.phase, Phase::Reading { .. }),
            "{} was claimed but the register stands at {}",
            self.epoch,
            self.state.epoch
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
            let live = self.state.generations.last().map(|generation| generation.epoch);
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
