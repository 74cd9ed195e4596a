//! The processes of a run: real nodes and real client state machines, with one common interface.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};

use common::internal::{CatalogSnapshot, Setting};
use common::message::EpochPlan;
use common::register::{RegisterAnswer, RegisterOutcome};
use common::wire::Envelope;
use common::{
    Endpoint, Epoch, Incarnation, Knobs, Message, NodeId, Peer, Prng, Role, Time, Timer, WallTime,
};
use node::Node;
use node::internal::{
    Action, BlockJob, Context, Input as NodeInput, catalog_snapshot, identify, identity, prepare,
    request_to_prepare, resume_catalog, step as step_node, use_block_jobs,
};
use sequencer::leader::Topology;

use crate::archive::Reads;
use crate::costs::{Costs, Preparing};
use crate::identities::{CopyFile, Identities};
use crate::lags::TableLags;
use crate::process::{Effect, Input, Process, Spawn, Step, TimerKey};
use crate::register::PROBE;
pub use crate::released::cluster::{Cluster, Member};
use crate::services::Inbox;
use crate::tasks::WAKE;
use crate::workload::{Actor, FIRST_CLIENT, SharedHandle};

/// Ends one of the running block jobs. A node has no timers of a client.
const JOB_TIMER: TimerKey = TimerKey { role: Role::Client, epoch: Epoch::ZERO, timer: Timer(0) };
const PREPARED_TIMER: TimerKey = TimerKey { timer: Timer(1), ..JOB_TIMER };
const JOB_US_MAX: u64 = 200;
/// Long enough for an epoch to end meanwhile.
const SLOW_JOB_US_MAX: u64 = 10_000;
/// Shorter steps are charged together, which saves events.
const BUSY_NS_MIN: u64 = 500_000;

/// A process of a run.
#[derive(Debug)]
pub(crate) enum RunProcess {
    /// With its reads of the archive, if the run has one.
    Node(NodeProcess, Option<Reads>),
    Client(Actor),
}

/// A node as a process.
#[derive(Debug)]
pub struct NodeProcess {
    node: Node,
    pub(crate) knobs: Knobs,
    out: Vec<Action>,
    jobs: Vec<BlockJob>,
    catalog_file: Option<CatalogFile>,
    lookups: Option<Inbox>,
    copy_file: Option<CopyFile>,
    costs: Costs,
    table_lags: TableLags,
    preparing: Preparing,
    /// The main thread's time that the world has not charged yet.
    busy_ns: u64,
}

/// The last snapshot of a node's catalog. It outlasts even the loss of the disk, which the node must notice.
type CatalogFile = Arc<Mutex<Option<CatalogSnapshot>>>;

/// Makes the processes of a run.
#[derive(Debug)]
pub(crate) struct Spawner {
    topology: Topology,
    pub(crate) knobs: Knobs,
    writers: u64,
    shared: SharedHandle,
    may_grow: bool,
    /// Whether they have the cluster file.
    pub(crate) joined_nodes_lead: bool,
    pub(crate) identities: Identities,
    catalog_files: BTreeMap<NodeId, CatalogFile>,
    /// Without it, nodes refuse lookups in the ledger.
    pub(crate) lookups: Option<Inbox>,
}

impl Spawner {
    /// A cluster with static roles, but for the leader's: any candidate may have that.
    #[must_use]
    pub(crate) const fn new(
        topology: Topology,
        knobs: Knobs,
        writers: u64,
        shared: SharedHandle,
    ) -> Self {
        let catalog_files = BTreeMap::new();
        Self {
            topology,
            knobs,
            writers,
            shared,
            may_grow: false,
            joined_nodes_lead: false,
            identities: Identities::new(),
            catalog_files,
            lookups: None,
        }
    }

    /// The same, whose only node may get company.
    #[must_use]
    pub(crate) fn growing(self) -> Self {
        Self { may_grow: true, ..self }
    }
}

impl Spawn for Spawner {
    type Process = RunProcess;

    fn spawn(&mut self, me: Peer, rng: &mut Prng) -> RunProcess {
        if me.node.0 >= FIRST_CLIENT {
            return RunProcess::Client(Actor::new(me, &self.shared, self.writers, rng));
        }
        let mut topology = self.topology.clone();
        if self.joined_nodes_lead && !topology.nodes().contains(&me.node) {
            topology.candidates.push(me.node);
        }
        let node = Node::new(me, topology.candidates.contains(&me.node).then_some(topology));
        let is_standalone = self.topology.nodes().len() == 1 && !self.may_grow;
        let mut node = match is_standalone {
            true => node,
            false => node.with_cluster_log(me.node).with_peers(self.topology.nodes()),
        };
        // Jobs build no batch, every batch, or those of a few requests.
        if self.shared.borrow().has_batches_and_jobs() && rng.chance(2, 3) {
            use_block_jobs(&mut node, rng.below(2 << 10).saturating_sub(1 << 10));
        }
        identify(&mut node, self.identities.at_start(me, &self.topology.nodes()));
        let copy_file = Some(self.identities.file(me.node));
        let catalog_file = Some(self.catalog_files.entry(me.node).or_default().clone());
        let stored = catalog_file.iter().find_map(|file| file.lock().ok()?.as_ref()?.encode());
        if let Some(bytes) = stored {
            resume_catalog(
                &mut node,
                CatalogSnapshot::decode(&bytes).expect("it was just encoded"),
            );
        }
        let mut knobs = self.knobs.clone();
        let lookups = self.lookups.clone();
        if let Some(auditor) = &self.shared.borrow().auditor {
            auditor.configure(me, &mut knobs);
        }
        let shared = self.shared.borrow();
        let process = |node, knobs| NodeProcess {
            catalog_file,
            lookups,
            copy_file,
            costs: shared.costs.unwrap_or_default(),
            table_lags: shared.table_lags.clone(),
            ..NodeProcess::new(node, knobs)
        };
        let Some(archive) = shared.archive.clone() else {
            return RunProcess::Node(process(node, knobs), None);
        };
        let budget_bytes = rng
            .pick(&[None, Some(0), Some(1), Some(2), Some(4)])
            .map(|of| of * knobs.segment_bytes);
        let reads = Reads::new(archive, me.node, rng);
        RunProcess::Node(process(node.with_archive(budget_bytes), knobs), Some(reads))
    }
}

impl Process for RunProcess {
    fn step(&mut self, step: &mut Step<'_>, input: Input) {
        match self {
            Self::Node(node, reads) => node.step_with(step, input, reads.as_ref()),
            Self::Client(client) => client.step(step, input),
        }
    }

    fn take_busy_ns(&mut self) -> u64 {
        match self {
            Self::Node(node, _) if node.busy_ns >= BUSY_NS_MIN => {
                core::mem::take(&mut node.busy_ns)
            }
            _ => 0,
        }
    }

    fn check(&self) {
        match self {
            Self::Node(node, _) => node.check(),
            Self::Client(client) => client.check(),
        }
    }

    fn line(&self) -> String {
        match self {
            Self::Node(node, _) => node.line(),
            Self::Client(client) => client.line(),
        }
    }
}

impl NodeProcess {
    pub(crate) fn new(node: Node, knobs: Knobs) -> Self {
        Self {
            node,
            knobs,
            out: Vec::new(),
            jobs: Vec::new(),
            catalog_file: None,
            lookups: None,
            copy_file: None,
            costs: Costs::default(),
            table_lags: TableLags::default(),
            preparing: Preparing::default(),
            busy_ns: 0,
        }
    }

    /// As if the node had just seen a commit, which is the most that it can report.
    pub(crate) fn status(&self) -> status::Status {
        node::Readiness::default().status(&self.node, Time(u64::MAX), &self.knobs)
    }

    pub(crate) fn serving_plan(&self) -> Option<&EpochPlan> {
        self.node.serving_plan()
    }

    pub(crate) fn setting(&self, setting: Setting) -> Option<u64> {
        identity(&self.node)?.settings_in_force().value(setting)
    }

    /// What the log server would answer at once. The node itself is not changed.
    pub(crate) fn ask_log_server(&self, from: Endpoint, message: Message) -> Option<Message> {
        let (mut node, mut rng, mut out) = (self.node.clone(), Prng::new(0), Vec::new());
        let to = node.peer().endpoint(Role::LogServer);
        let (now, wall, knobs) = (Time::ZERO, WallTime(0), &self.knobs);
        let mut s = Context { now, wall, knobs, rng: &mut rng, out: &mut out };
        step_node(
            &mut node,
            &mut s,
            NodeInput::Message(Envelope { from, to, epoch: Epoch::ZERO, message }),
        );
        out.into_iter().find_map(|output| match output {
            Action::Send(envelope) if envelope.to == from => Some(envelope.message),
            _ => None,
        })
    }

    fn step_with(&mut self, step: &mut Step<'_>, input: Input, archive: Option<&Reads>) {
        if let (Input::Message(envelope), Some(inbox)) = (&input, &self.lookups)
            && let Message::ReadLedger(read) = &envelope.message
        {
            let lookup = (envelope.from, (**read).clone());
            return inbox.lock().expect("a run has one thread").push((step.me.node, lookup));
        }
        let Self {
            node,
            knobs,
            out,
            jobs,
            catalog_file,
            costs,
            table_lags,
            preparing,
            busy_ns,
            ..
        } = self;
        let armed_at =
            preparing.next_done_at().filter(|_| !matches!(input, Input::Timer(PREPARED_TIMER)));
        // At about one step in sixty.
        if let Some(file) = catalog_file.as_ref().filter(|_| step.now.0.is_multiple_of(61))
            && let (Some(snapshot), Ok(mut file)) = (catalog_snapshot(node), file.lock())
        {
            *file = Some(snapshot);
        }
        let mut is_timer_armed = !jobs.is_empty();
        let mut s = Context { now: step.now, wall: step.wall, knobs, rng: step.rng, out };
        match input {
            Input::Boot => step_node(node, &mut s, NodeInput::Start),
            Input::Message(mut envelope) => {
                // One life in four is a source of an earlier release.
                if let Message::PagedCopy(paged) = &envelope.message
                    && (step.me.node.0 + step.me.incarnation.0).is_multiple_of(4)
                {
                    envelope.message = paged.clone().without_pages();
                }
                if envelope.from.role == Role::Client {
                    let principal = crate::workload::principal(envelope.from.node).into();
                    let scope = common::IdScope::new(principal, true);
                    step_node(node, &mut s, NodeInput::IdScope(envelope.from.peer(), scope));
                }
                archive
                    .iter()
                    .for_each(|reads| reads.note_message(envelope.to.node, &envelope.message));
                let check = |message| {
                    let catalog = node::internal::catalog(node).map(|of| of.catalog);
                    prepare(knobs, &catalog.unwrap_or_default(), message)
                };
                let large = request_to_prepare(knobs, &envelope.message);
                // Every other connection is on a network thread, except where steps are charged.
                let has_thread =
                    envelope.from.incarnation.0.is_multiple_of(2) && costs.record_ns == 0;
                let is_prepared =
                    envelope.message.commit_request().is_some() && (large.is_some() || has_thread);
                match (large, is_prepared.then(|| check(&envelope.message)).flatten()) {
                    (Some(request), Some(prepared)) => {
                        let takes_ns = costs.of_checks_ns(request) + s.rng.below(JOB_US_MAX * 1000);
                        *busy_ns += costs.of_bytes_ns(&envelope);
                        preparing.add(step.now, takes_ns, *envelope, prepared);
                    }
                    (_, Some(prepared)) => {
                        step_node(node, &mut s, NodeInput::Prepared(*envelope, Box::new(prepared)));
                    }
                    (_, None) => {
                        *busy_ns += costs.of_message_ns(&envelope);
                        step_node(node, &mut s, NodeInput::Message(*envelope));
                    }
                }
            }
            Input::Timer(PREPARED_TIMER) => {
                if let Some((envelope, prepared)) = preparing.take_next() {
                    step_node(node, &mut s, NodeInput::Prepared(envelope, Box::new(prepared)));
                }
            }
            Input::PeerDown(peer) => {
                preparing.forget(peer);
                step_node(node, &mut s, NodeInput::PeerDown(peer));
            }
            Input::Timer(WAKE) => {}
            Input::Timer(JOB_TIMER) => {
                let job = jobs.swap_remove(s.rng.below(jobs.len() as u64) as usize);
                step_node(node, &mut s, NodeInput::Blocks(Box::new(job.run(knobs))));
                is_timer_armed = false;
            }
            Input::Timer(TimerKey { role, epoch, timer }) => {
                if let Some(report) = costs.lag_report(node).or_else(|| table_lags.report()) {
                    step_node(node, &mut s, NodeInput::Space(report));
                }
                step_node(node, &mut s, NodeInput::Timer(node::TimerKey { role, epoch, timer }));
            }
            Input::Disk(completion) => step_node(node, &mut s, NodeInput::Disk(completion)),
            Input::Register(RegisterAnswer {
                id: PROBE,
                outcome: RegisterOutcome::Value(_, value),
            }) => {
                step_node(node, &mut s, NodeInput::RegisterProbe(value.into()));
            }
            Input::Register(answer) => step_node(node, &mut s, NodeInput::Register(answer)),
            Input::DialFailed(dead) => {
                let peer = Peer { node: dead, incarnation: Incarnation::MAX };
                step_node(node, &mut s, NodeInput::PeerDead(peer));
            }
            Input::Connected { .. } => panic!("a node dials nobody"),
        }
        archive.iter().for_each(|reads| reads.run(node, &mut s));
        let earlier_count = s.out.len();
        step_node(node, &mut s, NodeInput::DispatchBlockJobs);
        for action in s.out.drain(earlier_count..) {
            let Action::BlockJob(job) = action else { unreachable!("{action:?}") };
            jobs.push(*job);
        }
        if !jobs.is_empty() && !is_timer_armed {
            let us_max = if s.rng.chance(1, 20) { SLOW_JOB_US_MAX } else { JOB_US_MAX };
            let at = step.now.plus(core::time::Duration::from_micros(s.rng.between(1, us_max)));
            step.out.push(Effect::Arm { key: JOB_TIMER, at });
        }
        if let Some(at) = preparing.next_done_at().filter(|at| Some(*at) != armed_at) {
            step.out.push(Effect::Arm { key: PREPARED_TIMER, at });
        }
        step.out.extend(
            self.out.drain(..).filter_map(|action| effect(action, self.copy_file.as_ref())),
        );
    }
}

impl Process for NodeProcess {
    fn step(&mut self, step: &mut Step<'_>, input: Input) {
        self.step_with(step, input, None);
    }

    fn check(&self) {
        self.node.check();
    }

    fn line(&self) -> String {
        format!("node {:?}: serves {:?}", self.node.peer(), self.node.serving_epoch())
    }
}

fn effect(output: Action, copy_file: Option<&CopyFile>) -> Option<Effect> {
    Some(match output {
        Action::Send(envelope) => Effect::Send(Box::new(envelope)),
        Action::Arm { key, at } => Effect::Arm { key: own(key), at },
        Action::Disarm(key) => Effect::Disarm(own(key)),
        Action::Disk(request) => Effect::Disk(request),
        Action::Register(request) => Effect::Register(request),
        Action::Halt(halt) => Effect::Halt(halt),
        Action::Note(from, note) => Effect::Note(from, note),
        Action::Mark(mark) => Effect::Mark(mark),
        // Everybody is reachable here: addresses are the world's.
        Action::Members(_) => return None,
        Action::Store(copy) => {
            copy_file?.write(Some(*copy));
            return None;
        }
        Action::Archive(..) | Action::BlockJob(_) => unreachable!("taken at their dispatch"),
    })
}

const fn own(key: node::TimerKey) -> TimerKey {
    TimerKey { role: key.role, epoch: key.epoch, timer: key.timer }
}
