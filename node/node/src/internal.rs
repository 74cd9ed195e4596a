//! How Millrace's own shells drive a node: all inputs and actions pass through [`step`]. This may change in
//! any release.

use core::time::Duration;
use std::collections::{BTreeMap, BTreeSet};

use common::archive::{Request, Response};
use common::disk::{DiskCompletion, DiskRequest};
use common::internal::{CatalogReplica, CatalogSnapshot};
use common::joined::JoinedNodes;
use common::message::NodeAddress;
use common::register::{RegisterAnswer, RegisterRequest, RegisterState};
use common::wire::Envelope;
use common::{
    Endpoint, Event, Halt, IdScope, InjectedBug, Knobs, Mark, NodeId, Note, Peer, Prng, SegmentId,
    Time, WallTime,
};

pub use proxy::internal::{
    BlockJob, BuiltBlocks, Prepared, SpaceReport, prepare, request_to_prepare,
};
pub use sequencer::leader::LogSize;

pub use crate::identity::{Identity, check_feature_level};
pub use crate::overview::{Overview, POLICY_DIFFERS};
pub use crate::report::status;
use crate::{ArchiveRequestId, Node, TimerKey};

/// The node's replica of the catalog, to be stored for [`resume_catalog`].
#[must_use]
pub fn catalog_snapshot(node: &Node) -> Option<CatalogSnapshot> {
    node.catalog.snapshot()
}

/// The node's replica of the catalog, once it is loaded.
#[must_use]
pub fn catalog(node: &Node) -> Option<CatalogReplica> {
    node.catalog.loaded_replica().cloned()
}

/// `None` unless the node's log is open.
#[must_use]
pub fn space(node: &Node, knobs: &Knobs) -> Option<::status::Space> {
    let (used_bytes, free_bytes) = node.log_server.used_and_writable_bytes(knobs.segment_bytes)?;
    Some(::status::Space { used_bytes, free_bytes })
}

/// Saves a node that has not started yet from reading the whole catalog. Any snapshot is safe.
pub fn resume_catalog(node: &mut Node, snapshot: CatalogSnapshot) {
    node.catalog.resume(snapshot);
}

/// Has a node that has not started yet make a job for each batch whose requests have `bytes_min`.
pub const fn use_block_jobs(node: &mut Node, bytes_min: u64) {
    node.block_job_bytes_min = Some(bytes_min);
}

/// The commits that the node's proxies have taken and not answered, without those that are held back.
#[must_use]
pub fn open_commit_count(node: &Node) -> usize {
    node.proxies().map(|proxy| proxy.load().0).sum()
}

/// See [`logserver::LogServer::suspect_segments`].
pub fn suspect_segments(node: &mut Node, segments: BTreeSet<SegmentId>) {
    node.log_server.suspect_segments(segments);
}

/// Gives a node that has not started yet its identity. Its shell must then carry out [`Action::Store`].
pub fn identify(node: &mut Node, identity: Identity) {
    node.identity = Some(identity);
}

#[must_use]
pub const fn identity(node: &Node) -> Option<&Identity> {
    node.identity.as_ref()
}

/// The nodes to connect to. They can change with [`Action::Members`] and [`Action::Store`].
#[must_use]
pub fn addresses(node: &Node) -> Vec<NodeAddress> {
    node.known_addresses()
}

/// Handles one input, and the messages between local roles that follow from it.
pub fn step(node: &mut Node, s: &mut Context<'_>, input: Input) {
    match input {
        Input::Start => {
            node.started = s.now;
            node.with_log_server(s, |log_server, cx| log_server.open(cx));
            node.handle_tick(s);
            node.with_leader(s, |leader, cx| leader.start(cx));
        }
        Input::ShutDown => {
            node.is_stopping = true;
            node.with_leader(s, |leader, cx| leader.hand_over(cx));
            node.update_health(s);
            node.with_log_server(s, |log_server, cx| log_server.shut_down(cx));
        }
        Input::Message(envelope) => node.route(s, envelope),
        Input::Prepared(envelope, prepared) => {
            node.prepared = Some(prepared);
            node.route(s, envelope);
            node.prepared = None;
        }
        Input::Timer(key) => node.handle_timer(s, key),
        Input::Disk(completion) => {
            node.disk_latency.complete(s.now, completion.id);
            node.with_log_server(s, |log_server, cx| log_server.step(cx, Event::Disk(completion)));
        }
        Input::Register(answer) => node.handle_register(s, answer),
        Input::RegisterProbe(value) => node.handle_register_probe(s, &value),
        Input::Archive(id, response) => node.with_log_server(s, |log_server, cx| {
            log_server.handle_archive_response(cx, id, response)
        }),
        Input::Blocks(built) => node.finish_block_job(s, *built),
        Input::PeerDown(peer) => node.handle_peer_down(s, peer),
        Input::PeerDead(_) if s.knobs.plants.is_active(InjectedBug::DeathUnnoticed) => return,
        Input::PeerDead(peer) => {
            node.with_detector(s, |detector, _| detector.note_dead(peer));
            node.update_health(s);
        }
        Input::OldPeer(peer) => {
            node.with_detector(s, |detector, _| detector.note_unmonitored(peer));
            node.update_health(s);
        }
        Input::WaitingForSpace(is_waiting) => node
            .with_log_server(s, |log_server, cx| log_server.set_waiting_for_space(cx, is_waiting)),
        Input::MeasureSpace => {
            node.with_log_server(s, |log_server, cx| log_server.measure_space(cx))
        }
        // The remaining inputs step no role.
        Input::Space(report) => return node.report_space(s.now, &report),
        Input::LogSizes(sizes) => {
            return node.with_leader(s, |leader, _| leader.set_log_sizes(sizes));
        }
        Input::CpuTime(cpu_time) => return node.stalls.cpu_time = cpu_time,
        Input::IdScope(client, scope) => {
            node.id_scopes.insert(client, scope);
            return;
        }
        Input::DispatchArchiveRequests => {
            while let Some((id, request)) = node.log_server.take_archive_request() {
                s.out.push(Action::Archive(id, Box::new(request)));
            }
            return;
        }
        Input::DispatchBlockJobs => {
            while let Some(job) = node.take_block_job(s.knobs) {
                s.out.push(Action::BlockJob(Box::new(job)));
            }
            return;
        }
    }
    node.drain_local(s);
}

#[derive(Debug)]
pub enum Input {
    /// The first input: opens the log, and starts the heartbeats and the leader role.
    Start,
    /// Makes accepted writes durable and closes the log. The node then halts with the reason `stopped`.
    ShutDown,
    Message(Envelope),
    /// A commit, with the result of [`prepare`].
    Prepared(Envelope, Box<Prepared>),
    Timer(TimerKey),
    Disk(DiskCompletion),
    Register(RegisterAnswer),
    /// The value from a periodic read, which began after the previous one was passed in.
    RegisterProbe(Vec<u8>),
    Archive(ArchiveRequestId, Response),
    Blocks(Box<BuiltBlocks>),
    /// The connection to a peer is gone.
    PeerDown(Peer),
    /// There is evidence that a peer's process has ended.
    PeerDead(Peer),
    /// A peer has connected with a protocol below 4, which has no heartbeats and no probes.
    OldPeer(Peer),
    /// While the disk driver waits for space, writers get `disk_full`.
    WaitingForSpace(bool),
    /// Lets the log notice space that was freed or taken since it has created a file.
    MeasureSpace,
    /// For the proxies, about once a second.
    Space(SpaceReport),
    /// Of the live nodes, about once a second.
    LogSizes(BTreeMap<NodeId, LogSize>),
    /// The CPU time of the process. It precedes each timer of the node itself.
    CpuTime(Duration),
    /// The scope of a client's idempotency ids, until it disconnects.
    IdScope(Peer, IdScope),
    /// Follows a burst of inputs. Until then, queued requests can be cancelled or overtaken by urgent ones.
    DispatchArchiveRequests,
    /// Follows a burst of inputs, after [`use_block_jobs`].
    DispatchBlockJobs,
}

/// What the node needs from its shell.
#[derive(Debug)]
pub enum Action {
    Send(Envelope),
    /// Arming a timer again replaces its deadline.
    Arm {
        key: TimerKey,
        at: Time,
    },
    Disarm(TimerKey),
    Disk(DiskRequest),
    Register(RegisterRequest),
    /// Needs one [`Input::Archive`].
    Archive(ArchiveRequestId, Box<Request>),
    /// Run it on any thread. Needs one [`Input::Blocks`].
    BlockJob(Box<BlockJob>),
    Halt(Halt),
    Note(Endpoint, Note),
    Mark(Mark),
    /// Connect to these joined nodes, besides the configured ones. The list is always complete.
    Members(JoinedNodes),
    /// Persist the log's copy of the register before the next action, for the next start's [`Identity`].
    Store(Box<RegisterState>),
}

/// The clocks, knobs and randomness of one step, and the buffer for its actions.
#[derive(Debug)]
pub struct Context<'a> {
    pub now: Time,
    pub wall: WallTime,
    pub knobs: &'a Knobs,
    pub rng: &'a mut Prng,
    pub out: &'a mut Vec<Action>,
}
