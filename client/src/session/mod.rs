//! The session: a synchronous state machine that contains all of a client's logic and none of its I/O.
//!
//! ```text
//!  call --> admit --waiting--> start --.        .-- commit     one transaction until its verdict
//!           (in flight,               |--item--+-- operation  trim, catalog, retention: several requests
//!            then a queue,            |        +-- request    one message to one role, until its response
//!            then Overloaded)         |        `-- puller     groups of streams, merged by version
//!                                     v
//!   input --> handle_* --> items become ready or are woken later --> pump: place each --> outputs
//!                                                                       `--> Response
//! ```
//!
//! An *item* is a unit of work that progresses independently. It waits for a response, waits for an alarm, or
//! is in `ready`. `pump` *places* each ready item: it runs the item's next step as soon as a target is
//! connected.
//!
//! | message | goes to | response |
//! |---|---|---|
//! | `CommitRequest`, `ReadVersionRequest` | the proxy in use | `CommitReply`, `ReadVersionReply` |
//! | `Pull`, `Trim`, `Describe` | log servers that hold the stream | `Pulled`, `Trimmed`, `Described` |
//! | `Locate`, `FindId` | one of them | `Located`, `IdFound` |
//! | `FindChanges` | log servers that together hold every stream | `Changes` |
//! | `ReadRows` | the node of one of the first two | `Rows` |
//! | `ReadCatalog`, `ReadLedger` | each connected node, from that of a proxy on | an excerpt |
//! | `FindCluster`, `Status` | any connected node | `ClusterView`, `StatusReply` |
//! | `ChangeMember`, `Configure`, `Join` | each connected node, until one leads | `MemberChanged`, `Joined` |
//!
//! The session maintains these rules:
//!
//! - I4: a read version is requested after the call was made, and so is every retry.
//! - Its read versions of one epoch never decrease, although a proxy's may. So a lookup or a read of the
//!   ledger includes every version that the session has returned before.
//! - Congestion: fewer commits are outstanding while the proxy is overloaded (module `window`).
//! - I15: a commit request is settled once, and `answered_below` is the lowest number still outstanding.
//! - I16: a commit with an unknown outcome is fenced before its transaction is resent (module `commit`).
//!
//! Each connection is a new incarnation of the client. The shell calls [`Session::connected`] with a fresh
//! `me` for each, sends as [`Session::me_at`], and drops messages addressed to an earlier incarnation.
//!
//! A commit request carries the epoch in which it was first sent, so that the proxies of another epoch never
//! accept a delayed duplicate. A trim carries the newest known epoch. Other requests carry no epoch.

mod alarms;
mod call_start;
pub(crate) mod caller;
pub(crate) mod catalog;
mod cluster;
pub(crate) mod commit;
mod completion;
mod deletion;
mod ids;
pub(crate) mod input;
mod lane;
mod operation;
mod pull;
pub(crate) mod request;
mod reservation;
pub(crate) mod results;
mod retention;
mod shared_read;
mod state;
#[cfg(test)]
mod tests;
mod timeout;
mod window;

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use common::catalog::Fork;
use common::configuration::Reconfiguration;
use common::internal::Feature;
use common::joined::NodeCard;
use common::membership::MemberChange;
use common::message::{ClusterView, FindCluster, Message, Place, ReadRows, Refused};
use common::{
    Code, Cx, DequeMap, Endpoint, Epoch, InjectedBug, NodeId, Peer, RequestId, Role, StreamId,
    Time, Version,
};

use self::alarms::{Alarms, TICK};
use self::call_start::CallStart;
use self::catalog::state::{CatalogFollower, Want};
use self::cluster::{Cluster, Learned, REQUEST_NUMBERS};
use self::commit::batch_limit::BatchLimit;
use self::commit::give_up::GivenUp;
pub use self::completion::{Answer, Completion};
pub use self::ids::{CallId, LaneId, PullerId};
use self::ids::{Item, Key, Owner};
pub(crate) use self::input::Input;
use self::operation::state::Work;
pub use self::pull::state::PullFrom;
use self::request::state::Ask;
pub(crate) use self::results::Response;
pub use self::results::{Committed, Enforced, Pulled, TrimState};
use self::retention::follower::RetentionFollower;
pub use self::retention::state::{CursorStart, NewCursor};
use self::shared_read::state::SharedReads;
pub use self::state::Session;
use self::state::{Task, Waiting};
use self::window::Window;
use crate::{Error, Transaction};

/// The queue of waiting calls holds at most this many times `client_in_flight_max`.
const WAITING_CALLS_FACTOR: u64 = 8;

/// The most passes of one `pump` over the ready items. The remaining work continues at the next tick.
const PUMP_ROUNDS_MAX: u32 = 4;
/// The default limit on a session's open pullers.
const PULLERS_MAX: usize = 1024;

impl Session {
    /// Creates a session without connections. The node of `me` names the client; the incarnation is that of
    /// the first connection.
    #[must_use]
    pub fn new(me: Endpoint) -> Self {
        assert_eq!(me.role, Role::Client, "{me:?} is no client");
        Self {
            me,
            cluster: Cluster::default(),
            window: Window::new(),
            waiting: VecDeque::new(),
            batch_limit: BatchLimit::default(),
            is_in_burst: false,
            in_flight: DequeMap::default(),
            callers: DequeMap::default(),
            given_up: GivenUp::default(),
            bytes: 0,
            commits: DequeMap::default(),
            lanes: BTreeMap::new(),
            spare_lanes: Vec::new(),
            operations: BTreeMap::new(),
            requests: BTreeMap::new(),
            asked: BTreeMap::new(),
            pullers: BTreeMap::new(),
            pullers_max: PULLERS_MAX,
            catalog: CatalogFollower::default(),
            retention: RetentionFollower::default(),
            newest: None,
            seen: Version::ZERO,
            last_read: (Epoch::ZERO, Version::ZERO),
            floor: None,
            shared_reads: SharedReads::default(),
            ready: BTreeSet::new(),
            alarms: Alarms::default(),
            // Client ids are random, so the servers share the clients.
            table_rotation: me.node.0 as usize,
            last_key: 0,
            last_request: REQUEST_NUMBERS,
            done: Vec::new(),
            drained: Vec::new(),
        }
    }

    /// This client's endpoint on its connection to the node: the sender of messages to that node.
    #[must_use]
    pub fn me_at(&self, node: NodeId) -> Endpoint {
        self.cluster.me_at(node).unwrap_or(self.me)
    }

    /// The newest view of the cluster.
    #[must_use]
    pub const fn view(&self) -> Option<&ClusterView> {
        self.cluster.view()
    }

    /// Rises with each sign that a node may have failed: a lost connection or a new epoch.
    #[doc(hidden)]
    #[must_use]
    pub fn disruption_count(&self) -> u64 {
        self.cluster.disconnect_count + self.cluster.epoch().0
    }

    /// Whether every connected node has a release that assigns stream ids.
    #[doc(hidden)]
    #[must_use]
    pub fn assigns_ids(&self) -> bool {
        self.cluster.assigns_ids()
    }

    /// Pulls from this node while it has the streams and responds.
    #[doc(hidden)]
    pub const fn prefer_replica(&mut self, node: NodeId) {
        self.cluster.preferred_replica = Some(node);
    }

    /// Whether a commit could be sent now.
    #[must_use]
    pub fn is_serving(&self) -> bool {
        self.cluster
            .view()
            .is_some_and(|view| view.proxies.iter().any(|proxy| self.cluster.reaches(*proxy)))
    }

    /// Takes the results of the calls that have completed, in order.
    #[doc(hidden)]
    pub fn take_results(&mut self) -> impl Iterator<Item = (CallId, Result<Response, Error>)> {
        self.done.drain(..)
    }

    /// The number of calls that have not completed, excluding pulls.
    #[must_use]
    pub fn open_calls(&self) -> usize {
        self.in_flight.len() + self.waiting.len() + self.shared_reads.call_count()
    }

    /// Commits a transaction.
    pub fn commit(&mut self, cx: &mut Cx<'_>, call: CallId, transaction: Transaction) {
        self.submit_commit(cx, call, transaction, None);
    }

    /// Commits transactions at consecutive positions, all or none. The result has the offsets of all.
    pub(crate) fn commit_group(
        &mut self,
        cx: &mut Cx<'_>,
        call: CallId,
        all: Vec<Transaction>,
        callers: Vec<caller::Caller>,
    ) {
        callers.iter().for_each(|caller| self.watch_caller(caller));
        let sealed: Result<Vec<_>, _> = all.into_iter().map(|of| of.seal(cx.knobs)).collect();
        match sealed.and_then(|all| commit::merge::merge_group(&all, callers)) {
            Err(error) => self.complete(call, Err(error)),
            Ok(group) => self.submit(cx, call, Task::Commit(Box::new(group), None)),
        }
    }

    /// Commits a transaction after all earlier ones of its lane. Once one has failed, no later one commits.
    pub fn commit_ordered(
        &mut self,
        cx: &mut Cx<'_>,
        call: CallId,
        lane: LaneId,
        transaction: Transaction,
    ) {
        match self.lanes.get(&lane) {
            None => self.complete(call, Err(lane::no_lane(lane))),
            Some(found) if found.is_broken() && found.is_settled() => {
                self.complete(call, Err(lane::broken(lane)));
            }
            Some(_) => self.submit_commit(cx, call, transaction, Some(lane)),
        }
    }

    /// Whether a commit of the lane has not begun yet.
    fn waits_in_lane(&self, lane: LaneId) -> bool {
        let of_lane =
            |waiting: &Waiting| matches!(waiting.task, Task::Commit(_, Some(of)) if of == lane);
        self.waiting.iter().any(of_lane)
    }

    fn submit_commit(
        &mut self,
        cx: &mut Cx<'_>,
        call: CallId,
        transaction: Transaction,
        lane: Option<LaneId>,
    ) {
        match transaction.seal(cx.knobs) {
            Err(error) => self.refuse_call(cx, call, lane, error),
            Ok(sealed) => self.submit(cx, call, Task::Commit(Box::new(sealed), lane)),
        }
    }

    /// Requests a read version, which includes every commit acknowledged before this call (I4).
    pub fn read_version(&mut self, cx: &mut Cx<'_>, call: CallId) {
        if let (true, Some((version, _))) = (cx.has_bug(InjectedBug::CachedRead), self.newest) {
            return self.complete(call, Ok(Response::ReadVersion(version)));
        }
        self.submit(cx, call, Task::Request(Ask::ReadVersion));
    }

    /// Finds the version and offset at which a seek target lies in the stream.
    pub fn find_place(&mut self, cx: &mut Cx<'_>, call: CallId, stream: StreamId, place: Place) {
        self.submit(cx, call, Task::Operation(Work::Locate { stream, place }));
    }

    /// Requests the states of these streams.
    pub fn describe(&mut self, cx: &mut Cx<'_>, call: CallId, streams: Vec<StreamId>) {
        self.describe_at(cx, call, streams, Version::ZERO);
    }

    /// Like [`Session::describe`], but includes at least every commit through `version`.
    pub fn describe_at(
        &mut self,
        cx: &mut Cx<'_>,
        call: CallId,
        streams: Vec<StreamId>,
        version: Version,
    ) {
        self.describe_replica(cx, call, streams, version, None);
    }

    pub(crate) fn describe_replica(
        &mut self,
        cx: &mut Cx<'_>,
        call: CallId,
        streams: Vec<StreamId>,
        version: Version,
        replica: Option<usize>,
    ) {
        self.submit(cx, call, Task::Operation(Work::describe(streams, version, replica)));
    }

    pub(crate) fn read_rows(&mut self, cx: &mut Cx<'_>, call: CallId, read: ReadRows) {
        self.submit(cx, call, Task::Request(Ask::Rows(Box::new(read))));
    }

    /// The connected log servers that store a stream.
    pub(crate) fn replicas_of(&self, stream: StreamId) -> Vec<NodeId> {
        self.cluster.holders(stream).iter().map(|server| server.node).collect()
    }

    /// Whether this session would ask `node` for the rows of `table`.
    #[must_use]
    pub fn is_table_server(&self, node: NodeId, table: StreamId) -> bool {
        self.cluster.table_servers(table).iter().any(|server| server.node == node)
    }

    /// Tells the session that the nodes of a view are not dialed, so that it does not poll for them.
    #[cfg(feature = "face")]
    pub(crate) const fn use_fixed_addresses(&mut self) {
        self.cluster.has_fixed_addresses = true;
    }

    #[cfg(feature = "face")]
    pub(crate) const fn has_fixed_addresses(&self) -> bool {
        self.cluster.has_fixed_addresses
    }

    /// The node that should compact a table.
    pub(crate) fn first_table_server(&self, table: StreamId) -> Option<NodeId> {
        let is_shared = self.cluster.feature_level().has(Feature::TableServers);
        self.cluster.table_servers(table).first().filter(|_| is_shared).map(|server| server.node)
    }

    /// Requests a view of the cluster: its epoch, proxies and log servers.
    pub fn find_cluster(&mut self, cx: &mut Cx<'_>, call: CallId) {
        self.submit(cx, call, Task::Request(Ask::Cluster));
    }

    /// Requests a node's status report, as JSON.
    pub fn status(&mut self, cx: &mut Cx<'_>, call: CallId) {
        self.submit(cx, call, Task::Request(Ask::Status));
    }

    /// Drains, restores or removes a node. After [`Code::TimedOut`] the change may or may not be recorded.
    pub fn change_member(
        &mut self,
        cx: &mut Cx<'_>,
        call: CallId,
        node: NodeId,
        change: MemberChange,
    ) {
        self.submit(cx, call, Task::Request(Ask::ChangeMember { node, change }));
    }

    /// Changes log servers, replication or the number of roles. The result is [`Answer::MemberChanged`].
    pub fn configure(&mut self, cx: &mut Cx<'_>, call: CallId, wanted: Reconfiguration) {
        self.submit(cx, call, Task::Request(Ask::Configure(Box::new(wanted))));
    }

    /// Requests a node id in the cluster. The connection must present the certificate that the card names.
    pub fn join(&mut self, cx: &mut Cx<'_>, call: CallId, card: NodeCard) {
        self.submit(cx, call, Task::Request(Ask::Join(Box::new(card))));
    }

    /// Creates a stream; [`Code::StreamExists`] when the name is taken.
    pub fn create_stream(&mut self, cx: &mut Cx<'_>, call: CallId, name: &str) {
        self.create_stream_of_kind(cx, call, name, common::catalog::Kind::Plain);
    }

    /// All streams, by name.
    pub fn list_streams(&mut self, cx: &mut Cx<'_>, call: CallId) {
        self.submit_catalog(cx, call, Want::List);
    }

    /// The stream of a name.
    pub fn resolve_stream(&mut self, cx: &mut Cx<'_>, call: CallId, name: &str) {
        self.submit_catalog(cx, call, Want::Resolve(name.to_owned()));
    }

    fn submit(&mut self, cx: &mut Cx<'_>, call: CallId, task: Task) {
        let calls_max = cx.knobs.client_in_flight_max * WAITING_CALLS_FACTOR;
        let bytes = match &task {
            Task::Commit(sealed, _) => sealed.bytes,
            _ => 0,
        };
        let (calls, bytes_max) = (self.waiting.len() as u64, cx.knobs.proxy_bytes_max);
        if calls >= calls_max || (self.bytes > 0 && self.bytes + bytes > bytes_max) {
            let lane = if let Task::Commit(_, lane) = task { lane } else { None };
            let detail = format!(
                "the client's queue is full: {calls} calls (limit {calls_max}), {} bytes \
                (proxy_bytes_max is {bytes_max})",
                self.bytes
            );
            return self.refuse_call(cx, call, lane, Error::new(Code::Overloaded, detail));
        }
        self.bytes += bytes;
        self.waiting.push_back(Waiting { call, began: self.call_start(cx), task });
        if !self.waits_for_burst(cx) {
            self.pump(cx);
        }
    }

    fn call_start(&self, cx: &Cx<'_>) -> CallStart {
        CallStart::new(cx.now, self.cluster.epoch(), self.seen, self.newest)
    }

    /// Fails a call that has not started. In a lane, it completes after the commits that have started.
    fn refuse_call(&mut self, cx: &mut Cx<'_>, call: CallId, lane: Option<LaneId>, error: Error) {
        match lane {
            Some(lane) => {
                self.in_flight.insert(call, ());
                self.refuse_in_lane(cx, lane, Owner::Call(call), error);
            }
            None => self.complete(call, Err(error)),
        }
    }

    /// Sets the highest protocol version of a node, after [`Session::connected`]. Without it, the node gets
    /// no batches and no lookups in the catalog.
    pub fn set_protocol(&mut self, node: NodeId, protocol: u16) {
        self.cluster.set_protocol(node, protocol);
    }

    /// Takes one event.
    #[doc(hidden)]
    pub fn handle(&mut self, cx: &mut Cx<'_>, input: Input) {
        match input {
            Input::Connected { node, me, protocol } => {
                self.handle_connected(cx, node, me, protocol)
            }
            Input::Message { from, epoch, message } => {
                if self.cluster.reaches(from) {
                    self.handle_message(cx, from, epoch, message);
                }
            }
            Input::Timer(timer) => {
                assert_eq!(timer, TICK, "the session has one timer");
                self.handle_tick(cx);
            }
            Input::Disconnected(peer) => self.handle_peer_down(cx, peer),
            Input::CertificateRefused(refusal) => {
                // These have no deadline. The other calls get the refusal at theirs.
                self.refuse_pending_pulls(&refusal);
                self.abandon_commits_in_doubt(cx, &refusal);
                self.cluster.certificate_refusal = Some(refusal);
            }
        }
        self.pump(cx);
    }

    fn handle_connected(&mut self, cx: &mut Cx<'_>, node: Peer, me: Endpoint, protocol: u16) {
        if let Some(before) = self.cluster.peer_at(node.node) {
            // Another address leads to the same node, which forgets the old connection's requests.
            self.handle_peer_down(cx, before);
        }
        self.cluster.connect(node, me);
        self.set_protocol(node.node, protocol);
        // A node sends view changes only to clients that have requested a view from it.
        let request = self.number_request();
        cx.send(node.endpoint(Role::Node), Epoch::ZERO, FindCluster { request });
        self.cluster.in_doubt = true;
        let wait = self.cluster.backoff.next(cx.knobs.client_backoff_ms_max, cx.rng);
        self.alarms.set(Item::Find, cx.now.plus(wait));
        self.reroute(cx);
    }

    fn handle_peer_down(&mut self, cx: &mut Cx<'_>, peer: Peer) {
        let lost = self.cluster.disconnect(peer);
        self.cluster.in_doubt = true;
        self.handle_lost(cx, lost);
        self.ready.insert(Item::Find);
        self.reroute(cx);
        if self.cluster.is_disconnected() {
            self.recheck_history(cx);
        }
    }

    /// The cluster may have been restored, without commits that this session has read.
    fn recheck_history(&mut self, cx: &mut Cx<'_>) {
        self.recheck_positions();
        self.recheck_catalog();
        self.forget_ledger(cx);
    }

    fn handle_message(&mut self, cx: &mut Cx<'_>, from: Endpoint, epoch: Epoch, message: Message) {
        match message {
            Message::CommitReply(reply) => self.handle_commit_reply(cx, from, epoch, reply),
            Message::Refused(Refused { request, refusal }) if request.0 < REQUEST_NUMBERS => {
                self.handle_commit_refused(cx, from, request, refusal);
            }
            Message::ClusterView(view) => self.handle_view(cx, *view),
            Message::ReadVersionReply(mut reply) => {
                self.last_read = self.last_read.max((epoch, reply.version));
                if self.last_read.0 == epoch {
                    reply.version = self.last_read.1;
                }
                self.handle_answer(cx, reply.request, reply.into());
            }
            Message::CommitProbeReply(reply) => {
                self.handle_upload_probe(cx, from.node, reply.token)
            }
            Message::UseProxy(advice) => self.cluster.follow(from, epoch, advice),
            Message::Pulling(pulling) => self.handle_pulling(cx, pulling),
            other => {
                if let Some(number) = other.answers() {
                    self.handle_answer(cx, number, other);
                }
            }
        }
    }

    fn handle_view(&mut self, cx: &mut Cx<'_>, view: ClusterView) {
        let number = view.request;
        let is_answer = number != RequestId::ZERO && self.asks(number);
        let answer = is_answer.then(|| Message::from(view.clone()));
        let recovery_version = view.recovery_version;
        let previous = self.cluster.view().filter(|old| old.epoch > Epoch::ZERO);
        let known = previous.map(|old| old.recovery_version.max(self.seen));
        match self.cluster.learn(view) {
            Learned::Nothing => {}
            Learned::Change => self.reroute(cx),
            Learned::Epoch => {
                self.retention.serves_since = (cx.wall, cx.now);
                // Older versions have left the conflict window with the jump (I5).
                if self.newest.is_some_and(|(version, _)| version <= recovery_version) {
                    self.newest = None;
                }
                let lost = self.commits_before(self.cluster.epoch());
                for (proxy, number) in lost {
                    let key = self.cluster.settle_commit(proxy, number);
                    self.handle_lost(cx, key.into_iter().collect());
                }
                self.repeat_read_versions(cx);
                self.extend_leader_requests(cx);
                self.reroute(cx);
                // Connections to lost hosts can outlast a restore, which skips about twice as many versions.
                if known
                    .is_some_and(|known| recovery_version > known.plus(Fork::VERSION_MARGIN / 2))
                {
                    self.recheck_history(cx);
                }
            }
        }
        if let Some(answer) = answer {
            self.handle_answer(cx, number, answer);
        }
    }

    fn handle_tick(&mut self, cx: &mut Cx<'_>) {
        self.alarms.fired();
        while let Some(item) = self.alarms.pop(cx.now) {
            match item {
                Item::Find | Item::Puller(_) => {
                    self.ready.insert(item);
                }
                Item::SharedRead => self.request_shared_read(cx),
                Item::Commit(key) => self.handle_commit_alarm(cx, key),
                Item::Operation(key) => self.handle_operation_alarm(cx, key),
                Item::Request(key) => self.handle_request_alarm(cx, key),
            }
        }
    }

    /// Starts calls and places items until none progresses, or for `PUMP_ROUNDS_MAX` rounds.
    pub(crate) fn pump(&mut self, cx: &mut Cx<'_>) {
        for _ in 0..PUMP_ROUNDS_MAX {
            self.admit(cx);
            let mut progress = false;
            let mut next = self.ready.first().copied();
            while let Some(item) = next {
                if self.place(cx, item) {
                    self.ready.remove(&item);
                    progress = true;
                }
                let after = (core::ops::Bound::Excluded(item), core::ops::Bound::Unbounded);
                next = self.ready.range(after).next().copied();
            }
            if !progress {
                return self.alarms.arm(cx);
            }
        }
        // The remaining work continues at the next tick.
        self.alarms.set(Item::Find, cx.now);
        self.alarms.arm(cx);
    }

    fn admit(&mut self, cx: &mut Cx<'_>) {
        while (self.in_flight.len() as u64) < cx.knobs.client_in_flight_max {
            if self.start_batch(cx) {
                continue;
            }
            let Some(waiting) = self.waiting.pop_front() else { break };
            let Waiting { call, began, task } = waiting;
            self.in_flight.insert(call, ());
            let wait = core::time::Duration::from_millis(cx.knobs.client_timeout_ms);
            self.start(cx, call, (began.at.plus(wait), began), task);
        }
    }

    fn start(
        &mut self,
        cx: &mut Cx<'_>,
        call: CallId,
        (deadline, began): (Time, CallStart),
        task: Task,
    ) {
        let owner = Owner::Call(call);
        match task {
            Task::Commit(sealed, lane) => {
                self.start_commit(cx, owner, lane, *sealed, (deadline, began))
            }
            Task::Request(ask) => {
                self.ask(cx, owner, ask, Some(deadline));
            }
            Task::Operation(work) => self.start_operation(cx, call, work, deadline),
        }
    }

    /// Runs the item's next step. Returns `false` if it cannot send yet and must stay in `ready`.
    fn place(&mut self, cx: &mut Cx<'_>, item: Item) -> bool {
        match item {
            Item::Find => self.place_find(cx),
            Item::SharedRead => true,
            Item::Commit(key) => self.place_commit(cx, key),
            Item::Operation(key) => self.place_operation(cx, key),
            Item::Puller(puller) => self.place_puller(cx, puller),
            Item::Request(key) => self.place_request(cx, key),
        }
    }

    /// Requests the view again, with backoff, for as long as it may be stale.
    fn place_find(&mut self, cx: &mut Cx<'_>) -> bool {
        if !self.cluster.in_doubt {
            return true;
        }
        if let Some(node) = self.cluster.any_node(cx.rng) {
            let request = self.number_request();
            cx.send(node, Epoch::ZERO, FindCluster { request });
        }
        let wait = self.cluster.backoff.next(cx.knobs.client_backoff_ms_max, cx.rng);
        self.alarms.set(Item::Find, cx.now.plus(wait));
        true
    }

    /// Avoids a proxy that has failed, and starts polling for a newer view.
    fn suspect(&mut self, proxy: Endpoint) {
        let asks_already = self.cluster.in_doubt;
        self.cluster.suspect(proxy);
        if !asks_already {
            self.ready.insert(Item::Find);
        }
    }

    const fn key(&mut self) -> Key {
        self.last_key += 1;
        Key(self.last_key)
    }

    const fn number_request(&mut self) -> RequestId {
        self.last_request += 1;
        RequestId(self.last_request)
    }

    fn saw(&mut self, version: Version, now: Time) {
        self.seen = self.seen.max(version);
        if self.newest.is_none_or(|(newest, _)| newest < version) {
            self.newest = Some((version, now));
        }
    }

    fn complete_owner(&mut self, cx: &mut Cx<'_>, owner: Owner, result: Result<Response, Error>) {
        match owner {
            Owner::Call(call) => self.complete(call, result),
            Owner::Operation(key) => self.handle_operation_committed(cx, key, result),
            Owner::Commit(_) | Owner::Puller(..) | Owner::Past(_) | Owner::Floor => {
                panic!("{owner:?} waits for a message, not for a result")
            }
        }
    }

    fn complete(&mut self, call: CallId, result: Result<Response, Error>) {
        self.in_flight.remove(&call);
        self.callers.remove(&call);
        for call in self.shared_reads.take_followers(call) {
            self.callers.remove(&call);
            self.done.push((call, result.clone()));
        }
        self.done.push((call, result));
    }

    /// Asserts the invariants of the session's state.
    pub fn check(&self) {
        self.cluster.check();
        assert!(self.asked.len() <= self.requests.len(), "a number without a request");
        let held: u64 = self.commits.values().map(|commit| commit.bytes()).sum();
        assert!(held <= self.bytes, "{held} bytes of commits, {} counted", self.bytes);
        for lane in self.lanes.values() {
            lane.check();
        }
        for puller in self.pullers.values() {
            puller.check();
        }
    }
}
