//! The processes of a run: real nodes and real client state machines, with one common interface.

use common::wire::Envelope;
use common::{
    Endpoint, Epoch, Incarnation, Knobs, Message, Peer, Prng, Role, Time, Timer, WallTime,
};
use node::{Node, NodeEvent, NodeOutput, ProxyJob, Surroundings};
use sequencer::leader::Topology;

use crate::archive::{Reads, ReadsKey};
use crate::process::{Effect, Input, Process, Spawn, Step, TimerKey};
use crate::tasks::WAKE;
use crate::workload::{Actor, FIRST_CLIENT, SharedHandle};

/// Ends one of the running proxy jobs. A node has no timers of a client.
const JOB_TIMER: TimerKey = TimerKey { role: Role::Client, epoch: Epoch::ZERO, timer: Timer(0) };
const JOB_US_MAX: u64 = 200;

/// A process of a run.
#[derive(Debug)]
pub enum Member {
    /// A node.
    Node(NodeProcess),
    /// A client.
    Client(Actor),
}

/// A node as a process.
#[derive(Debug)]
pub struct NodeProcess {
    node: Node,
    pub(crate) knobs: Knobs,
    out: Vec<NodeOutput>,
    jobs: Vec<ProxyJob>,
    archive: Option<ReadsKey>,
}

/// Makes the processes of a run.
#[derive(Debug)]
pub struct Cluster {
    topology: Topology,
    knobs: Knobs,
    writers: u64,
    shared: SharedHandle,
    may_grow: bool,
}

impl Cluster {
    /// A cluster with static roles, but for the leader's: any candidate may have that.
    #[must_use]
    pub const fn new(topology: Topology, knobs: Knobs, writers: u64, shared: SharedHandle) -> Self {
        Self { topology, knobs, writers, shared, may_grow: false }
    }

    /// The same, whose only node may get company.
    #[must_use]
    pub(crate) fn growing(self) -> Self {
        Self { may_grow: true, ..self }
    }
}

impl Spawn for Cluster {
    type Process = Member;

    fn spawn(&mut self, me: Peer, rng: &mut Prng) -> Member {
        if me.node.0 >= FIRST_CLIENT {
            return Member::Client(Actor::new(me, &self.shared, self.writers, rng));
        }
        let may_lead = self.topology.candidates.contains(&me.node);
        let node = Node::new(me, may_lead.then(|| self.topology.clone()));
        let is_standalone = self.topology.nodes().len() == 1 && !self.may_grow;
        let node = match is_standalone {
            true => node,
            false => node.with_cluster_log(me.node).with_peers(self.topology.nodes()),
        };
        // Proxies run as jobs never, always, or from a few open requests on.
        let has_jobs = self.shared.borrow().has_batches_and_jobs() && rng.chance(2, 3);
        let node = if has_jobs { node.with_proxy_jobs(rng.below(16 << 10)) } else { node };
        let mut knobs = self.knobs.clone();
        if let Some(auditor) = &self.shared.borrow().auditor {
            auditor.configure(me, &mut knobs);
        }
        let Some(archive) = self.shared.borrow().archive.clone() else {
            return Member::Node(NodeProcess::new(node, knobs));
        };
        let budget_bytes = rng
            .pick(&[None, Some(0), Some(1), Some(2), Some(4)])
            .map(|of| of * knobs.segment_bytes);
        let archive = Some(ReadsKey::new(Reads::new(archive, me.node, rng)));
        Member::Node(NodeProcess {
            archive,
            ..NodeProcess::new(node.with_archive(budget_bytes), knobs)
        })
    }
}

impl Process for Member {
    fn step(&mut self, step: &mut Step<'_>, input: Input) {
        match self {
            Self::Node(node) => node.step(step, input),
            Self::Client(client) => client.step(step, input),
        }
    }

    fn check(&self) {
        match self {
            Self::Node(node) => node.check(),
            Self::Client(client) => client.check(),
        }
    }

    fn line(&self) -> String {
        match self {
            Self::Node(node) => node.line(),
            Self::Client(client) => client.line(),
        }
    }
}

impl NodeProcess {
    pub(crate) const fn new(node: Node, knobs: Knobs) -> Self {
        Self { node, knobs, out: Vec::new(), jobs: Vec::new(), archive: None }
    }

    /// What the log server would answer at once. The node itself is not changed.
    pub(crate) fn ask_log_server(&self, from: Endpoint, message: Message) -> Option<Message> {
        let (mut node, mut rng, mut out) = (self.node.clone(), Prng::new(0), Vec::new());
        let to = node.peer().endpoint(Role::LogServer);
        let (now, wall, knobs) = (Time::ZERO, WallTime(0), &self.knobs);
        let mut s = Surroundings { now, wall, knobs, rng: &mut rng, out: &mut out };
        node.step(&mut s, NodeEvent::Message(Envelope { from, to, epoch: Epoch::ZERO, message }));
        out.into_iter().find_map(|output| match output {
            NodeOutput::Send(envelope) if envelope.to == from => Some(envelope.message),
            _ => None,
        })
    }
}

impl Process for NodeProcess {
    fn step(&mut self, step: &mut Step<'_>, input: Input) {
        let Self { node, knobs, out, jobs, archive } = self;
        let archive = archive.as_ref().map(ReadsKey::get);
        let mut is_timer_armed = !jobs.is_empty();
        let mut s = Surroundings { now: step.now, wall: step.wall, knobs, rng: step.rng, out };
        match input {
            Input::Boot => node.start(&mut s),
            Input::Message(envelope) => {
                if envelope.from.role == Role::Client {
                    let principal = crate::workload::principal(envelope.from.node).into();
                    node.set_id_scope(envelope.from.peer(), common::IdScope::new(principal, true));
                }
                archive
                    .iter()
                    .for_each(|reads| reads.note_message(envelope.to.node, &envelope.message));
                node.step(&mut s, NodeEvent::Message(*envelope));
            }
            Input::PeerDown(peer) => node.step(&mut s, NodeEvent::PeerDown(peer)),
            Input::Timer(WAKE) => {}
            Input::Timer(JOB_TIMER) => {
                let mut job = jobs.swap_remove(s.rng.below(jobs.len() as u64) as usize);
                job.run(knobs);
                node.finish_proxy_job(&mut s, job);
                is_timer_armed = false;
            }
            Input::Timer(TimerKey { role, epoch, timer }) => {
                node.step(&mut s, NodeEvent::Timer(node::TimerKey { role, epoch, timer }));
            }
            Input::Disk(completion) => node.step(&mut s, NodeEvent::Disk(completion)),
            Input::Register(answer) => node.step(&mut s, NodeEvent::Register(answer)),
            Input::DialFailed(dead) => {
                node.note_dead_peer(&mut s, Peer { node: dead, incarnation: Incarnation::MAX });
            }
            Input::Connected { .. } => panic!("a node dials nobody"),
        }
        archive.iter().for_each(|reads| reads.run(node, &mut s));
        jobs.extend(core::iter::from_fn(|| node.take_proxy_job(&mut s)));
        if !jobs.is_empty() && !is_timer_armed {
            let at = step.now.plus(core::time::Duration::from_micros(s.rng.between(1, JOB_US_MAX)));
            step.out.push(Effect::Arm { key: JOB_TIMER, at });
        }
        step.out.extend(self.out.drain(..).filter_map(effect));
    }

    fn check(&self) {
        self.node.check();
    }

    fn line(&self) -> String {
        format!("node {:?}: serves {:?}", self.node.peer(), self.node.serving_epoch())
    }
}

fn effect(output: NodeOutput) -> Option<Effect> {
    Some(match output {
        NodeOutput::Send(envelope) => Effect::Send(Box::new(envelope)),
        NodeOutput::Arm { key, at } => Effect::Arm { key: own(key), at },
        NodeOutput::Disarm(key) => Effect::Disarm(own(key)),
        NodeOutput::Disk(request) => Effect::Disk(request),
        NodeOutput::Register(request) => Effect::Register(request),
        NodeOutput::Halt(halt) => Effect::Halt(halt),
        NodeOutput::Note(from, note) => Effect::Note(from, note),
        NodeOutput::Mark(mark) => Effect::Mark(mark),
        // Everybody is reachable here: addresses are the world's.
        NodeOutput::Members(_) => return None,
    })
}

const fn own(key: node::TimerKey) -> TimerKey {
    TimerKey { role: key.role, epoch: key.epoch, timer: key.timer }
}

/// Released programs may rely on these traits.
const _: fn() = || {
    const fn has_traits<T: Send + Sync + core::panic::UnwindSafe + core::panic::RefUnwindSafe>() {}
    has_traits::<NodeProcess>();
};
