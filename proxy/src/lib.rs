//! The commit proxy: groups transactions into batches, takes each batch through the commit pipeline, and
//! serves read versions.
//!
//! ```text
//!            admission    catalog                                 one batch = one version
//! client --> control: --> check   --> Batching -> Versioning -> Resolving -> Pushing -> Replying --> client
//!            limits, lanes,                       |  ^          |  ^         |  ^
//!            duplicates                      sequencer      resolvers     log servers
//!
//! client --> read version: liveness check (Confirm to the log servers) --> the minimum of the responses
//! ```
//!
//! | file | contents |
//! |---|---|
//! | `admission` | admission control: limits, duplicate requests, ordered lanes |
//! | `outcomes` | the memory budget for stored outcomes |
//! | `catalog` | the catalog check; the proxy's replica of the catalog, and the node's |
//! | `tables` | the rules for writes to tables and internal streams |
//! | `ends` | the conflict keys that Kafka's conditional produce needs |
//! | `prepare` | the checks and compression of records, for another thread |
//! | `uploads` | the records of large requests that have failed, for their retries |
//! | `reservations` | the keys that transactions which keep losing have reserved |
//! | `throttle` | the rates of tables whose servers lag |
//! | `delay` | the writers that wait for a reservation or a throttle |
//! | `batch` | Batching: when a batch closes; the batch and its phases |
//! | `pace` | Batching: how long a small batch fills |
//! | `version` | Versioning: the version pair from the sequencer |
//! | `deletions` | Versioning: refusing writes to streams that an earlier version deletes |
//! | `cut` | Resolving: splitting a batch's ranges by key shard |
//! | `resolve` | Resolving: combining the resolvers' verdicts |
//! | `settle` | Resolving: reporting outcomes to the resolvers |
//! | `blocks` | Pushing: encoding a batch as one block per stream, on another thread if it is large |
//! | `audit` | Pushing: the audit record, if the knob `audit` is set |
//! | `push` | Pushing: sending the blocks, and tracking the log servers' durable versions |
//! | `reply` | Replying: responding to clients and releasing their requests' memory |
//! | `announce` | telling log servers what is committed, when no push does |
//! | `read_version` | read versions and the epoch liveness check |
//! | `full_disk` | the transactions that a full disk admits |
//! | `heartbeat` | the empty batch of an idle proxy, and the periodic checks |
//! | `resend` | retransmitting a batch's requests |
//! | `backlog` | the bytes that the other proxies have in flight |
//! | `spread` | moving clients from the busiest proxy to others |
//! | `stall` | reporting a role that blocks the pipeline to the leader |
//! | `degraded` | reporting a slow or full log server to the leader |
//! | `status` | a snapshot of the proxy's state, for operators |
//! | `timing` | latency histograms by phase |
//! | `tests/` | tests of whole pipelines on a simulated network |
//!
//! # Invariants
//! - I1: batches keep the order of their numbers in every phase, so each is pushed in chain order.
//! - I3: a commit is acknowledged only after every log server has reported the batch's version durable.
//! - I4: a liveness check starts after the requests that it serves, and needs responses from more log servers
//!   than a recovery can leave unlocked.
//! - I6: a batch is split by the key shards in effect at its version. A read goes to every resolver that has
//!   owned part of it since the read version.
//! - I12: the replicas of a stream agree on a block's first offset, or the process halts.
//! - I15: a request without a response is resent, and says which responses have arrived. An outcome is kept
//!   for duplicate requests until the client confirms it.
//! - I20: an epoch with fewer replicas than `min_replicas` commits nothing for clients.
//! - I16: an idempotency id is a key that its transaction reads and writes.
//! - I27: no write commits at a higher version than its stream's deletion.
//!
//! After every event but a request, `pump` advances each batch as far as it can, oldest first.
#![forbid(unsafe_code)]

mod admission;
mod announce;
mod audit;
mod backlog;
mod batch;
mod blocks;
mod catalog;
mod cut;
mod degraded;
mod delay;
mod deletions;
mod ends;
mod full_disk;
mod heartbeat;
mod outcomes;
mod pace;
mod prepare;
mod push;
mod read_version;
mod reply;
mod resend;
mod reservations;
mod resolve;
mod schemas;
mod settle;
mod spread;
mod stall;
mod status;
mod table_space;
mod tables;
#[cfg(test)]
mod tests;
mod throttle;
mod timing;
mod typed_keys;
mod uploads;
mod version;

use std::collections::{BTreeMap, VecDeque};

use common::message::{CommitOutcome, EpochPlan};
use common::{
    Code, Cx, Endpoint, Epoch, Event, IdScope, InjectedBug, Message, NodeId, Refusal, Role,
    ShareMove, Shares, Time, Timer, Version,
};

pub use batch::Phase;
pub use status::{BatchStatus, LogServerStatus, ProxyStatus};
pub use timing::{CommitStats, Histogram, LATENCY_BOUNDS_US};

use admission::AdmissionControl;
use announce::Announcements;
use batch::{Batch, Form, Gathering};
use catalog::CatalogView;
use deletions::ToldDeletions;
use pace::Pace;
use push::LogServer;
use read_version::ReadVersions;
use settle::Settlements;

/// For the crates of this workspace. Any release may change it.
#[doc(hidden)]
pub mod internal {
    pub use crate::blocks::{BatchId, BlockJob, BuiltBlocks};
    pub use crate::catalog::server::CatalogServer;
    pub use crate::prepare::{Prepared, prepare, request_to_prepare};
    pub use crate::status::Contention;
    pub use crate::table_space::SpaceReport;
}

/// A zero-delay timer: it fires after the current burst of requests, and lets the next batch close.
const BATCH: Timer = Timer(0);
/// Drives retransmissions and the other periodic checks.
const TICK: Timer = Timer(1);
/// Commits an empty batch if the proxy is idle.
const HEARTBEAT: Timer = Timer(2);
/// Sends the deferred announcements.
const ANNOUNCE: Timer = Timer(3);
/// Ends reservations and delays.
const DELAY: Timer = Timer(4);

/// How long a client should wait before it retries, for example after `overloaded`.
const RETRY_AFTER_MS: u32 = 100;

/// A commit proxy of one epoch.
#[derive(Clone, Debug)]
pub struct Proxy {
    plan: EpochPlan,
    index: u8,
    /// The generation is published in the register, so clients may be served (I10).
    is_serving: bool,
    /// A log server has refused a request as locked, so the epoch is over for this proxy.
    is_fenced: bool,
    /// The scope of the idempotency id in the request being handled.
    id_scope: IdScope,
    /// The checks of the request being handled, if another thread has made them.
    prepared: Option<Box<prepare::Prepared>>,
    /// `None` if the shell runs no jobs.
    block_job_bytes_min: Option<u64>,
    /// The recovery transaction's commit. It outlasts the leader's connection, unlike other outcomes: log
    /// servers would take a second version of the epoch as proof that it was published (I10).
    recovery_outcome: Option<CommitOutcome>,
    admission: AdmissionControl,
    gathering: Gathering,
    pace: Pace,
    /// The batches in flight, from Versioning until the reply, oldest first. Their numbers are consecutive.
    batches: VecDeque<Batch>,
    next_number: u64,
    /// The version of the last batch whose outcomes were decided; zero before the first.
    judged: Version,
    settlements: Settlements,
    /// The resolvers' key shards, with the history that the batches in flight need.
    shares: Shares,
    /// A shard move that the injected bug `MoveTakenLate` delays. Otherwise `None`.
    late_move: Option<ShareMove>,
    /// The version of the last batch that was replied to; zero before the first.
    replied: Version,
    replied_at: Time,
    log_servers: Vec<LogServer>,
    /// The minimum of the log servers' durable versions.
    known_committed: Version,
    announcements: Announcements,
    reads: ReadVersions,
    /// When a stall was last reported to the leader; zero before the first report.
    stall_told_at: Time,
    /// When the oldest batch last waited for a link or an earlier version.
    queued_at: Time,
    backlogs: backlog::Backlogs,
    degraded: degraded::Window,
    stats: CommitStats,
    catalog: CatalogView,
    deletions: ToldDeletions,
    /// For the write ranges that it extends.
    key_arena: bytes::BytesMut,
    /// For each node, the send time of the latest probe to which it has responded.
    probed_at: BTreeMap<NodeId, Time>,
    /// Set while this node reaches fewer replicas than `min_replicas`.
    replica_shortage: Option<Refusal>,
    table_space: table_space::TableSpace,
    reservations: reservations::Reservations,
    throttles: throttle::Throttles,
    delays: delay::Delays,
    uploads: uploads::Uploads,
    spread: spread::Spread,
}

impl Proxy {
    /// Proxy `index` of `plan`.
    #[must_use]
    pub fn new(plan: &EpochPlan, index: u8) -> Self {
        plan.check();
        let count = plan.proxies.len();
        assert!(usize::from(index) < count, "proxy {index} of {count}");
        Self {
            plan: plan.clone(),
            index,
            is_serving: false,
            is_fenced: false,
            id_scope: IdScope::default(),
            prepared: None,
            block_job_bytes_min: None,
            recovery_outcome: None,
            admission: AdmissionControl::default(),
            gathering: Gathering::default(),
            pace: Pace::new(plan.log_servers.len()),
            batches: VecDeque::new(),
            next_number: 1,
            judged: Version::ZERO,
            settlements: Settlements::new(plan.resolvers.len()),
            shares: Shares::new(&plan.resolvers),
            late_move: None,
            replied: Version::ZERO,
            replied_at: Time::ZERO,
            queued_at: Time::ZERO,
            log_servers: plan
                .log_servers
                .iter()
                .map(|server| LogServer::new(*server, plan.recovery_version))
                .collect(),
            known_committed: plan.recovery_version,
            announcements: Announcements::default(),
            reads: ReadVersions::default(),
            stall_told_at: Time::ZERO,
            backlogs: Default::default(),
            degraded: degraded::Window::default(),
            stats: CommitStats::default(),
            catalog: CatalogView::new(plan),
            deletions: ToldDeletions::default(),
            key_arena: bytes::BytesMut::new(),
            probed_at: BTreeMap::new(),
            replica_shortage: None,
            table_space: Default::default(),
            reservations: Default::default(),
            throttles: Default::default(),
            delays: Default::default(),
            uploads: Default::default(),
            spread: Default::default(),
        }
    }

    /// Arms the timers and starts to pull the catalog.
    pub fn start(&mut self, cx: &mut Cx<'_>) {
        let me = self.plan.proxies[usize::from(self.index)];
        assert_eq!(cx.me, me, "{:?} begins another's role", cx.me);
        self.gathering.closed_at = cx.now;
        self.arm_tick(cx);
        self.arm_heartbeat(cx);
        self.pull_catalog(cx);
    }

    /// Handles one event, then advances the pipeline as far as possible.
    pub fn step(&mut self, cx: &mut Cx<'_>, event: Event) {
        // A request cannot advance a batch that is already in flight.
        let is_request = matches!(&event, Event::Message { message, .. }
            if message.commit_request().is_some() || matches!(message, Message::ReadVersionRequest(_)));
        match event {
            Event::Message { from, epoch, message } => {
                self.handle_message(cx, from, epoch, message)
            }
            Event::Timer(BATCH) => self.handle_burst_over(),
            Event::Timer(TICK) => self.handle_tick(cx),
            Event::Timer(HEARTBEAT) => self.handle_heartbeat(cx),
            Event::Timer(ANNOUNCE) => self.handle_announce_timer(),
            Event::Timer(DELAY) => self.handle_delay_timer(),
            Event::PeerDown(peer) => self.handle_peer_down(cx, peer),
            Event::Timer(_) | Event::Disk(_) | Event::Register(_) => {}
        }
        if !is_request {
            self.pump(cx);
        }
        self.prepared = None;
        self.start_ready(cx);
    }

    /// Releases delayed writers, closes batches, and sends due announcements and liveness checks.
    fn start_ready(&mut self, cx: &mut Cx<'_>) {
        self.review_delays(cx);
        self.answer_reservations(cx);
        self.close_ready(cx);
        self.announce_ready(cx);
        self.settle_alone(cx);
        self.begin_round(cx);
    }

    /// While a refusal is set, new requests get it at once instead of waiting for unreachable log servers.
    pub fn set_replica_shortage(&mut self, refusal: Option<Refusal>) {
        self.replica_shortage = refusal;
    }

    /// The refusal for commits of an epoch that has fewer replicas than `min_replicas` (I20).
    fn below_minimum(&self, cx: &Cx<'_>) -> Option<Refusal> {
        let minimum = self.plan.seats.configuration().min_replicas?;
        if self.plan.absent.is_empty()
            || self.plan.keeps_minimum(None)
            || cx.has_bug(InjectedBug::MinimumIgnored)
        {
            return None;
        }
        let absent: Vec<String> = self.plan.absent.iter().map(ToString::to_string).collect();
        let detail = format!("min_replicas is {minimum}, and {} are absent", absent.join(", "));
        Some(Refusal::later(Code::NotEnoughReplicas, detail, RETRY_AFTER_MS))
    }

    /// The requests that are in a batch or wait for the next, and the bytes of all open requests.
    #[must_use]
    pub fn load(&self) -> (usize, u64) {
        let in_flight: usize = self.batches.iter().map(|batch| batch.transactions.len()).sum();
        (in_flight + self.gathering.transactions.len(), self.admission.bytes())
    }

    /// Sets the scope of the next request's idempotency id.
    pub const fn set_id_scope(&mut self, scope: IdScope) {
        self.id_scope = scope;
    }

    /// Sets the checks of the next request.
    #[doc(hidden)]
    pub fn set_prepared(&mut self, prepared: Option<Box<prepare::Prepared>>) {
        self.prepared = prepared;
    }

    /// A message must carry this proxy's epoch, or it is dropped. Only a client may send epoch zero instead.
    fn handle_message(&mut self, cx: &mut Cx<'_>, from: Endpoint, epoch: Epoch, message: Message) {
        let is_client = from.role == Role::Client && epoch == Epoch::ZERO;
        if !is_client && epoch != self.plan.epoch {
            return;
        }
        match message {
            Message::ReadVersionRequest(request) => self.handle_read_version(cx, from, request),
            Message::RepeatCommit(repeat) => self.handle_repeat(cx, from, *repeat),
            Message::Reserve(reserve) => self.handle_reserve(cx, from, &reserve),
            Message::EndReservation(end) => self.handle_end_reservation(cx, end),
            _ if message.commit_request().is_some() => {
                let (request, form) = Form::split(message).expect("it is not a repeat");
                self.handle_commit(cx, from, request, form);
            }
            _ if is_client => {}
            Message::VersionReply(reply) => self.handle_version_reply(from, reply, None),
            Message::VersionReplyWithDeletions(full) => {
                self.handle_version_reply(from, full.reply, Some(full.deletions))
            }
            Message::Resolved(resolved) => self.handle_resolved(from, resolved),
            Message::Durable(durable) => self.handle_durable(cx, from, durable, true),
            Message::DurableWithoutReaders(full) => self.handle_durable(cx, from, full.0, false),
            Message::Confirmed(confirmed) => self.handle_confirmed(cx, from, confirmed),
            Message::CommitProbeReply(reply) => self.handle_probe_reply(from, reply),
            Message::ProxyBacklog(backlog) if self.plan.proxies.contains(&from) => {
                self.backlogs.note(cx.now, from, backlog)
            }
            Message::ProxyLoad(load) => self.handle_load(cx, from, load),
            Message::Pulled(pulled) => self.handle_pulled(cx, from, &pulled),
            Message::Refused(refused) => self.handle_refused(cx, from, refused.refusal.code()),
            Message::Serve(serve) if from == self.plan.leader => {
                assert_eq!(serve.plan, self.plan, "an epoch has one plan");
                self.begin_audit(cx);
                self.is_serving = true;
            }
            _ => {}
        }
    }

    /// A locked log server ends the epoch for this proxy. Transactions that are not in a batch yet are
    /// refused. Those in a batch are not, because the recovery decides whether they commit.
    fn handle_refused(&mut self, cx: &mut Cx<'_>, from: Endpoint, code: Code) {
        if code == Code::Locked && self.log_server_place(from).is_some() && !self.is_fenced {
            self.is_fenced = true;
            self.refuse_waiting_reads(cx);
            self.refuse_unversioned(cx);
        }
    }

    /// Each stage finds its own work, and stops at the first batch that cannot advance.
    fn pump(&mut self, cx: &mut Cx<'_>) {
        self.release_gate(cx);
        self.judge_ready(cx);
        self.resolve_ready(cx);
        self.push_ready(cx);
        self.reply_ready(cx);
    }

    fn log_server_place(&self, server: Endpoint) -> Option<usize> {
        self.log_servers.iter().position(|known| known.endpoint == server)
    }

    /// The index in `batches` of the batch with this version.
    fn batch_place(&self, version: Version) -> Option<usize> {
        self.batches.iter().position(|batch| batch.version() == Some(version))
    }

    /// The version through which every batch of this proxy satisfies `is_answered`. The next request carries
    /// it, so that the receiver can drop its stored responses (I15).
    fn answered_through(&self, is_answered: impl Fn(&Batch) -> bool) -> Version {
        let answered = self.batches.iter().take_while(|batch| is_answered(batch));
        answered.last().and_then(Batch::version).unwrap_or(self.replied)
    }

    /// Asserts the invariants that hold between events.
    pub fn check(&self) {
        let durable = self.log_servers.iter().map(|server| server.durable).min();
        let rv = self.plan.recovery_version;
        assert!(
            durable.is_some_and(
                |durable| rv <= self.known_committed && self.known_committed <= durable
            ),
            "RV {rv} <= KCV {} <= durable everywhere {durable:?}",
            self.known_committed
        );
        assert!(self.replied <= self.known_committed, "I3: replied to {}", self.replied);
        assert!(self.replied <= self.judged, "{} <= judged {}", self.replied, self.judged);
        self.settlements.check(self.judged);
        self.shares.check();
        self.check_batches();
        self.check_admission();
        self.check_reads();
        self.check_catalog();
    }
}
