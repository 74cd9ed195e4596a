//! The released inputs and outputs of a node, as adapters of [`step`].

use core::time::Duration;

use common::archive::{Request, Response};
use common::disk::{DiskCompletion, DiskRequest};
use common::joined::JoinedNodes;
use common::register::{RegisterAnswer, RegisterRequest};
use common::wire::Envelope;
use common::{Endpoint, Halt, IdScope, Knobs, Mark, Note, Peer, Prng, Time, WallTime};
use serde_json::Value;

use crate::internal::{
    Action, BlockJob, BuiltBlocks, Context, Input, status, step, use_block_jobs,
};
use crate::{ArchiveRequestId, Node, TimerKey};

/// An input of a node.
#[derive(Clone, Debug)]
pub enum NodeEvent {
    /// A message came from another process.
    Message(Envelope),
    /// A timer has expired.
    Timer(TimerKey),
    /// A request to the log's disk has completed.
    Disk(DiskCompletion),
    /// The register has responded.
    Register(RegisterAnswer),
    /// The connection to a peer is gone.
    PeerDown(Peer),
}

/// An action that the node needs from its shell.
#[derive(Clone, Debug)]
pub enum NodeOutput {
    /// Deliver a message to another process.
    Send(Envelope),
    /// Set a timer.
    Arm {
        /// The timer. Arming it again replaces its deadline.
        key: TimerKey,
        /// The deadline.
        at: Time,
    },
    /// Cancel a timer.
    Disarm(TimerKey),
    /// Submit a request to the log's disk.
    Disk(DiskRequest),
    /// Send a request to the register.
    Register(RegisterRequest),
    /// End the process.
    Halt(Halt),
    /// Record an event of a role.
    Note(Endpoint, Note),
    /// A rare branch was taken.
    Mark(Mark),
    /// Connect to these joined nodes, besides those of the cluster configuration. The list is always
    /// complete.
    Members(JoinedNodes),
}

/// The clocks, knobs and randomness of one step, and the buffer for its outputs.
#[derive(Debug)]
pub struct Surroundings<'a> {
    /// The process' monotonic clock.
    pub now: Time,
    /// The process' wall clock.
    pub wall: WallTime,
    /// Limits and intervals.
    pub knobs: &'a Knobs,
    /// The process' randomness.
    pub rng: &'a mut Prng,
    /// Where outputs go, in order.
    pub out: &'a mut Vec<NodeOutput>,
}

/// Work of a proxy that can run on any thread: building the blocks of a batch.
#[derive(Debug)]
#[must_use = "the proxy waits for its job"]
pub struct ProxyJob {
    index: u8,
    job: Option<BlockJob>,
    built: Option<BuiltBlocks>,
}

impl ProxyJob {
    /// The proxy's index in its epoch.
    #[must_use]
    pub const fn index(&self) -> u8 {
        self.index
    }

    /// Does the work.
    pub fn run(&mut self, knobs: &Knobs) {
        if let Some(job) = self.job.take() {
            self.built = Some(job.run(knobs));
        }
    }
}

impl Node {
    /// Makes a job for each batch whose requests have `load_bytes_min`. The shell must then ask for the jobs
    /// after its steps.
    #[must_use]
    pub const fn with_proxy_jobs(mut self, load_bytes_min: u64) -> Self {
        use_block_jobs(&mut self, load_bytes_min);
        self
    }

    /// Always false: `proxy_bytes_max` limits what waits for jobs.
    #[must_use]
    pub const fn has_proxy_backlog(&self) -> bool {
        false
    }

    /// Opens the log, and starts the heartbeats and the leader role. Call it once, before any step.
    pub fn start(&mut self, s: &mut Surroundings<'_>) {
        self.adapt(s, Input::Start);
    }

    /// Handles one event, and the messages between local roles that follow from it.
    pub fn step(&mut self, s: &mut Surroundings<'_>, event: NodeEvent) {
        let input = match event {
            NodeEvent::Message(envelope) => Input::Message(envelope),
            NodeEvent::Timer(key) => Input::Timer(key),
            NodeEvent::Disk(completion) => Input::Disk(completion),
            NodeEvent::Register(answer) => Input::Register(answer),
            NodeEvent::PeerDown(peer) => Input::PeerDown(peer),
        };
        self.adapt(s, input);
    }

    /// Shuts down gracefully: accepted writes become durable and the log is marked as cleanly closed. The
    /// node then halts with the reason `stopped`.
    pub fn shut_down(&mut self, s: &mut Surroundings<'_>) {
        self.adapt(s, Input::ShutDown);
    }

    /// Records the shell's evidence that the process of `peer` has ended.
    pub fn note_dead_peer(&mut self, s: &mut Surroundings<'_>, peer: Peer) {
        self.adapt(s, Input::PeerDead(peer));
    }

    /// Records that `peer` has connected with a protocol below 4, which has no heartbeats and no probes.
    pub fn note_old_peer(&mut self, s: &mut Surroundings<'_>, peer: Peer) {
        self.adapt(s, Input::OldPeer(peer));
    }

    /// Sets whether the disk driver is waiting for space. While it is, writers get `disk_full`.
    pub fn set_waiting_for_space(&mut self, s: &mut Surroundings<'_>, is_waiting: bool) {
        self.adapt(s, Input::WaitingForSpace(is_waiting));
    }

    /// Sets the CPU time of the process. The shell calls this before a timer of the node itself fires.
    pub const fn set_cpu_time(&mut self, cpu_time: Duration) {
        self.stalls.cpu_time = cpu_time;
    }

    /// Sets the scope of a client's idempotency ids, until the client disconnects.
    pub fn set_id_scope(&mut self, client: Peer, scope: IdScope) {
        self.id_scopes.insert(client, scope);
    }

    /// The next job, if any. A proxy can have several, which may finish in any order.
    pub fn take_proxy_job(&mut self, s: &mut Surroundings<'_>) -> Option<ProxyJob> {
        let job = self.take_block_job(s.knobs)?;
        Some(ProxyJob { index: job.batch().proxy, job: Some(job), built: None })
    }

    /// Takes the result of a job that has run.
    pub fn finish_proxy_job(&mut self, s: &mut Surroundings<'_>, job: ProxyJob) {
        self.adapt(s, Input::Blocks(Box::new(job.built.expect("the job has run"))));
    }

    /// The next request to the archive. Any step can add one, and each needs one response.
    pub fn take_archive_request(&mut self) -> Option<(ArchiveRequestId, Request)> {
        self.log_server.take_archive_request()
    }

    /// Handles the response to a request.
    pub fn handle_archive_response(
        &mut self,
        s: &mut Surroundings<'_>,
        id: ArchiveRequestId,
        response: Response,
    ) {
        self.adapt(s, Input::Archive(id, response));
    }

    /// The node's status, for people and scripts. `serving` only means that an epoch was published. The shell
    /// combines it with [`Readiness`](crate::Readiness).
    #[must_use]
    pub fn status_json(&self, now: Time) -> Value {
        const KEYS: &str = "schema node incarnation up_ms epoch serving roles plan recovery sequencer \
            proxies resolvers log connectivity replica_shortage";
        let mut all = status(self, now).to_json();
        KEYS.split(' ').map(|key| (key, all[key].take())).collect()
    }

    fn adapt(&mut self, s: &mut Surroundings<'_>, input: Input) {
        let mut actions = Vec::new();
        step(self, &mut s.context(&mut actions), input);
        s.out.extend(actions.into_iter().map(|action| match action {
            Action::Send(envelope) => NodeOutput::Send(envelope),
            Action::Arm { key, at } => NodeOutput::Arm { key, at },
            Action::Disarm(key) => NodeOutput::Disarm(key),
            Action::Disk(request) => NodeOutput::Disk(request),
            Action::Register(request) => NodeOutput::Register(request),
            Action::Halt(halt) => NodeOutput::Halt(halt),
            Action::Note(by, note) => NodeOutput::Note(by, note),
            Action::Mark(mark) => NodeOutput::Mark(mark),
            Action::Members(joined) => NodeOutput::Members(joined),
            Action::Store(_) => unreachable!("no adapter gives a node an identity"),
            Action::Archive(..) | Action::BlockJob(_) => unreachable!("no adapter dispatches"),
        }));
    }
}

impl Surroundings<'_> {
    const fn context<'a>(&'a mut self, out: &'a mut Vec<Action>) -> Context<'a> {
        Context { now: self.now, wall: self.wall, knobs: self.knobs, rng: self.rng, out }
    }
}
