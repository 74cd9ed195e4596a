//! The open connections of clients and nodes: their identities, and sending on them.
//!
//! The first message identifies the peer: `Hello` for a client, or `NodeHello` for a node, which `mesh`
//! verifies. Any other first message, a false identity or an unsupported protocol closes the connection.
//!
//! The loop never waits for a peer. Each send queue has a limit of frames and of bytes, and a connection is
//! closed when it exceeds one. Clients have the transport's limits, and nodes have
//! [`Mesh::link_queue_bytes_max`](super::mesh::Mesh::link_queue_bytes_max).
//!
//! A healthy client can request more records or rows than its queue holds. Such a response is replaced with
//! the refusal `overloaded`, and the client retries after it has read the earlier ones.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Instant;

use bytes::Bytes;
use common::internal::{FeatureLevel, MemoryBudget};
use common::joined::NODE_ID_MAX;
use common::message::{CommitOutcome, CommitReply, Hello, Refused};
use common::transport::{CloseCode, Connection, ConnectionId, Lane, SendError, Transport};
use common::wire::{self, Envelope, PROTOCOL, PROTOCOL_MIN};
use common::{
    Code, Endpoint, Epoch, Incarnation, Message, NodeId, Peer, Refusal, RequestId, Role, Version,
};
use status::Status;
use tokio::task::JoinSet;

use super::guard::Guard;
use super::throttle::{Outbound, Throttle};
use crate::access::{Caller, Revocation};

/// Answers to pulls that wait to be sent, of all clients together: there may be many on slow links. The
/// second half is for those that have nothing waiting, so that a few can't take all of it.
const ANSWERS_BYTES_MAX: usize = 1 << 30;
/// Smaller answers are sent in any case: those who are at the tail don't wait for others.
const SMALL_ANSWER_BYTES: usize = 64 << 10;

/// One connection in so many is reserved for nodes, and as many for peers that have sent no hello yet.
const RESERVED_ONE_IN: usize = 16;

/// The first protocol with heartbeats, probes and `min_replicas`.
pub(super) const HEARTBEAT_PROTOCOL: u16 = 4;

/// An open connection.
pub(super) struct Known {
    pub(super) connection: Connection,
    /// Whom this node has dialed.
    pub(super) dialed: Option<NodeId>,
    /// Only so that it dials back.
    pub(super) is_knock: bool,
    /// Who is there, once it has said so.
    pub(super) peer: Option<Peer>,
    pub(super) is_client: bool,
    /// Who a client is to the policy. `None` without a policy, and for nodes and their own clients.
    pub(super) caller: Option<Caller>,
    /// Present with `caller`.
    pub(super) throttle: Option<Throttle>,
    /// The task that closes the connection when its certificate is no longer valid. Dropping ends it.
    pub(super) _revocation: JoinSet<()>,
    /// The negotiated protocol version.
    pub(super) protocol: u16,
    /// Frames that wait until it has.
    pub(super) held: Vec<Bytes>,
    /// What each proxy of this node has pushed on it since its queue was last empty.
    pub(super) pushed: BTreeMap<Role, (Epoch, BTreeSet<Version>)>,
}

impl Known {
    pub(super) fn new(connection: Connection, revocation: &Revocation) -> Self {
        let (mut task, revocation, open) = (JoinSet::new(), revocation.clone(), connection.clone());
        task.spawn(async move {
            let why = revocation.wait(open.remote(), &open.peer_certificates()).await;
            open.close(CloseCode::refusal(Code::NotVouched), &why);
        });
        Self {
            connection,
            dialed: None,
            is_knock: false,
            peer: None,
            is_client: true,
            caller: None,
            throttle: None,
            _revocation: task,
            protocol: PROTOCOL_MIN,
            held: Vec::new(),
            pushed: BTreeMap::new(),
        }
    }

    const fn is_named_client(&self) -> bool {
        self.peer.is_some() && self.is_client
    }

    fn queued_response_bytes(&self) -> usize {
        if self.is_client { self.connection.queued_bytes(Lane::Pull) } else { 0 }
    }

    /// Whether this is pushed a second time while the first may still wait in the queue. Only for peers that
    /// answer no probes: the proxy resends to them blindly, which would make a slow link slower.
    fn is_pushed_in_vain(&mut self, envelope: &Envelope) -> bool {
        let (Message::Push(push), ..HEARTBEAT_PROTOCOL) = (&envelope.message, self.protocol) else {
            return false;
        };
        if self.connection.queued_bytes(Lane::Commit) == 0 {
            self.pushed.clear();
        }
        let (epoch, versions) = self.pushed.entry(envelope.from.role).or_default();
        if *epoch != envelope.epoch {
            (*epoch, *versions) = (envelope.epoch, BTreeSet::new());
        }
        // What is acknowledged is not pushed again.
        *versions = versions.split_off(&push.answered);
        !versions.insert(push.version)
    }
}

/// Every open connection.
pub(super) struct Peers {
    pub(super) me: Peer,
    /// `None` without a policy.
    pub(super) guard: Option<Guard>,
    connections: BTreeMap<ConnectionId, Known>,
    by_peer: BTreeMap<Peer, ConnectionId>,
    /// The protocol of each node's latest link.
    last_protocols: BTreeMap<NodeId, u16>,
    /// Throttled responses, by when they are due.
    delayed: BTreeMap<(Instant, ConnectionId, Role, RequestId), Envelope>,
    /// Includes every client for which records or rows are queued.
    receivers: BTreeSet<ConnectionId>,
    response_bytes_max: usize,
    answers_refused: u64,
    client_count: usize,
    clients_max: usize,
    /// Accepted connections without a hello; the oldest makes room.
    nameless: BTreeSet<ConnectionId>,
    nameless_max: usize,
    /// Client hellos wait here until a node has accepted this incarnation or the first dial is over, so that
    /// clients do not see one that is about to be refused. At most one for each open connection.
    waiting_hellos: Option<BTreeMap<ConnectionId, Hello>>,
}

impl Peers {
    pub(super) fn new(
        me: Peer,
        has_other_nodes: bool,
        guard: Option<Guard>,
        connections_max: usize,
        memory: MemoryBudget,
    ) -> Self {
        let nameless_max = connections_max / RESERVED_ONE_IN;
        Self {
            me,
            guard,
            connections: BTreeMap::new(),
            by_peer: BTreeMap::new(),
            last_protocols: BTreeMap::new(),
            delayed: BTreeMap::new(),
            receivers: BTreeSet::new(),
            response_bytes_max: memory.share(ANSWERS_BYTES_MAX),
            answers_refused: 0,
            client_count: 0,
            clients_max: connections_max - 2 * nameless_max,
            nameless: BTreeSet::new(),
            nameless_max,
            waiting_hellos: has_other_nodes.then(BTreeMap::new),
        }
    }

    pub(super) fn report(&self, status: &mut Status) {
        status.connections = self.by_peer.len();
        status.network.tcp_connections = self.count_over(Transport::Tcp);
        status.network.quic_connections = self.count_over(Transport::Quic);
        status.answers_waiting_bytes =
            self.connections.values().map(Known::queued_response_bytes).sum();
        status.counters.answers_refused = self.answers_refused;
    }

    fn count_over(&self, transport: Transport) -> usize {
        let named = self.connections.values().filter(|known| known.peer.is_some());
        named.filter(|known| known.connection.transport() == transport).count()
    }

    /// Connections of nodes.
    pub(super) fn nodes(&self) -> impl Iterator<Item = &Connection> {
        let named = self.connections.values().filter(|known| known.peer.is_some());
        named.filter(|known| !known.is_client).map(|known| &known.connection)
    }

    pub(super) fn connection_of(&self, peer: Peer) -> Option<&Connection> {
        Some(&self.connections.get(self.by_peer.get(&peer)?)?.connection)
    }

    pub(super) fn insert(&mut self, known: Known) {
        let id = known.connection.id();
        if known.dialed.is_none() {
            self.nameless.insert(id);
        }
        let twin = self.connections.insert(id, known);
        assert!(twin.is_none(), "connections have names of their own");
        if self.nameless.len() > self.nameless_max
            && let Some(oldest) = self.nameless.first().and_then(|oldest| self.get(*oldest))
        {
            oldest.connection.close(CloseCode::PROTOCOL, "timed out waiting for a hello");
        }
    }

    /// Returns the protocol for a client's hello, unless it waits or is refused.
    pub(super) fn check_hello(
        &mut self,
        id: ConnectionId,
        hello: Hello,
        is_in_cluster: bool,
    ) -> Option<u16> {
        if let Some(waiting) = &mut self.waiting_hellos {
            waiting.insert(id, hello);
            return None;
        }
        let known = self.get(id)?;
        let connection = known.connection.clone();
        let Some(protocol) = wire::negotiate(hello.protocol_min, hello.protocol_max) else {
            let (low, high) = (hello.protocol_min, hello.protocol_max);
            let why = format!(
                "the client supports protocols {low} to {high}; this node supports \
                    {PROTOCOL_MIN} to {PROTOCOL}"
            );
            connection.close(CloseCode::PROTOCOL_MISMATCH, &why);
            return None;
        };
        let node = hello.peer.node;
        // Also a number that no node has yet: one that joins may get it.
        let is_node = is_in_cluster && node.0 <= NODE_ID_MAX;
        let is_lie = node == self.me.node || is_node || known.peer.is_some();
        if is_lie || known.dialed.is_some() || self.by_peer.contains_key(&hello.peer) {
            connection
                .close(CloseCode::IDENTITY, "the peer claims an identity that is not its own");
            return None;
        }
        // Roles trust each other: a node says so by another hello, and proves it.
        if !hello.is_client {
            connection.close(CloseCode::IDENTITY, "a node must use the node hello");
            return None;
        }
        Some(protocol)
    }

    /// Answers a checked hello and names its connection, unless a limit is reached.
    pub(super) fn admit_client(
        &mut self,
        id: ConnectionId,
        hello: Hello,
        protocol: u16,
    ) -> Option<&Known> {
        let (connection, clients_max) = (self.get(id)?.connection.clone(), self.clients_max);
        if self.client_count >= clients_max {
            let why = format!(
                "the limit of {clients_max} client connections is reached; see --connections-max"
            );
            connection.close(CloseCode::refusal(Code::Overloaded), &why);
            return None;
        }
        let caller = self.caller_on(&connection);
        let account = self
            .access()
            .zip(caller.as_ref())
            .map(|(access, caller)| access.account(&caller.principal));
        let throttle = match account.map(Throttle::connect).transpose() {
            Ok(throttle) => throttle,
            Err(refusal) => {
                connection.close(CloseCode::refusal(refusal.code()), &refusal.detail);
                return None;
            }
        };
        let reply = Hello {
            peer: self.me,
            protocol_min: PROTOCOL_MIN,
            protocol_max: PROTOCOL,
            is_client: false,
        };
        let from = self.me.endpoint(Role::Node);
        let to = hello.peer.endpoint(Role::Client);
        send_on(&connection, &Envelope { from, to, epoch: Epoch::ZERO, message: reply.into() });
        self.name(id, hello.peer, true, protocol);
        let known = self.get_mut(id)?;
        known.caller = caller;
        known.throttle = throttle;
        Some(known)
    }

    /// After this, no hello waits.
    pub(super) fn take_waiting_hellos(&mut self) -> BTreeMap<ConnectionId, Hello> {
        self.waiting_hellos.take().unwrap_or_default()
    }

    /// That of the oldest release that a node has last been linked with.
    pub(super) fn lowest_feature_level(&self) -> FeatureLevel {
        FeatureLevel::of_protocol(self.last_protocols.values().copied().fold(PROTOCOL, u16::min))
    }

    /// Whether [`Self::lowest_feature_level`] covers these nodes.
    pub(super) fn has_met(&self, mut nodes: impl Iterator<Item = NodeId>) -> bool {
        nodes.all(|node| node == self.me.node || self.last_protocols.contains_key(&node))
    }

    /// Whether a client has sent its hello on this connection.
    pub(super) fn is_client(&self, id: ConnectionId) -> bool {
        self.get(id).is_some_and(Known::is_named_client)
    }

    pub(super) fn get(&self, id: ConnectionId) -> Option<&Known> {
        self.connections.get(&id)
    }

    /// `None` unless a connected client has this endpoint.
    pub(super) fn client_protocol(&self, of: Endpoint) -> Option<u16> {
        self.get(self.find(of)?).filter(|known| known.is_client).map(|known| known.protocol)
    }

    pub(super) fn get_mut(&mut self, id: ConnectionId) -> Option<&mut Known> {
        self.connections.get_mut(&id)
    }

    pub(super) fn all_mut(&mut self) -> impl Iterator<Item = &mut Known> {
        self.connections.values_mut()
    }

    pub(super) fn throttle(&mut self, id: ConnectionId) -> Option<&mut Throttle> {
        self.guard.as_ref()?;
        self.connections.get_mut(&id)?.throttle.as_mut()
    }

    /// A connection has turned out to lead to this peer; returns the frames that waited for that.
    pub(super) fn name(
        &mut self,
        id: ConnectionId,
        peer: Peer,
        is_client: bool,
        protocol: u16,
    ) -> Vec<Bytes> {
        let known = self.connections.get_mut(&id).expect("the caller found it");
        assert!(known.peer.is_none(), "{id} led to {:?}, now to {peer:?}", known.peer);
        (known.peer, known.is_client, known.protocol) = (Some(peer), is_client, protocol);
        self.nameless.remove(&id);
        if is_client {
            self.client_count += 1;
        } else {
            self.last_protocols.insert(peer.node, protocol);
        }
        let twin = self.by_peer.insert(peer, id);
        assert!(twin.is_none(), "{peer:?} has two connections, {twin:?} and {id}");
        std::mem::take(&mut known.held)
    }

    /// Forgets the connections of a peer's lives up to and including this one.
    pub(super) fn take_lives_until(&mut self, peer: Peer) -> Vec<(Peer, Connection)> {
        let first = Peer { node: peer.node, incarnation: Incarnation::ZERO };
        let lives: Vec<_> = self.by_peer.range(first..=peer).map(|(of, id)| (*of, *id)).collect();
        let take = |(of, id)| Some((of, self.remove(id)?.0.connection));
        lives.into_iter().filter_map(take).collect()
    }

    /// Forgets a connection; says whether it was the one of its peer.
    pub(super) fn remove(&mut self, id: ConnectionId) -> Option<(Known, Option<Peer>)> {
        let known = self.connections.remove(&id)?;
        self.nameless.remove(&id);
        self.receivers.remove(&id);
        self.client_count -= usize::from(known.is_named_client());
        if let Some(waiting) = &mut self.waiting_hellos {
            waiting.remove(&id);
        }
        let gone = known.peer.filter(|peer| self.by_peer.get(peer) == Some(&id));
        if let Some(peer) = gone {
            self.by_peer.remove(&peer);
        }
        Some((known, gone))
    }

    /// Sends to a peer; to one that is gone, or that doesn't take what it asked for, nothing is sent.
    pub(super) fn send(&mut self, envelope: &Envelope) {
        let Some(id) = self.find(envelope.to) else { return };
        match self.throttle(id).map(|throttle| throttle.handle_response(envelope)) {
            None | Some(Outbound::Send) => self.send_now(id, envelope),
            Some(Outbound::Delay(request, delay)) => {
                let key = (Instant::now() + delay, id, envelope.from.role, request);
                self.delayed.insert(key, envelope.clone());
            }
            Some(Outbound::Replace(refused)) => {
                self.send_now(id, &Envelope { message: refused.into(), ..*envelope });
            }
        }
    }

    pub(super) fn refuse(&mut self, to: Endpoint, request: RequestId, refusal: Refusal) {
        let from = self.me.endpoint(Role::Node);
        let message = Refused { request, refusal }.into();
        self.send(&Envelope { from, to, epoch: Epoch::ZERO, message });
    }

    /// Sends the throttled responses that are due, and returns when the next one is.
    pub(super) fn send_delayed(&mut self, now: Instant) -> Option<Instant> {
        while let Some(due) = self.delayed.first_entry().filter(|first| first.key().0 <= now) {
            let ((_, id, from, request), envelope) = due.remove_entry();
            let Some(throttle) = self.throttle(id) else { continue };
            throttle.release(from, request);
            self.send_now(id, &envelope);
        }
        self.delayed.keys().next().map(|(due, ..)| *due)
    }

    fn send_now(&mut self, id: ConnectionId, envelope: &Envelope) {
        let Some(known) = self.connections.get_mut(&id) else { return };
        if envelope.message.protocol() > known.protocol {
            if let Some(message) = envelope.message.downgraded() {
                return self.send_now(id, &Envelope { message, ..*envelope });
            }
            let (name, protocol) = (envelope.message.name(), known.protocol);
            tracing::debug!(to = ?envelope.to, protocol, "dropped {name}: too new for the link");
            if known.is_client && !envelope.message.is_optional() {
                let why = format!(
                    "the cluster's configuration needs protocol {}, and the peer supports {protocol}; \
                     upgrade it",
                    envelope.message.protocol()
                );
                known.connection.close(CloseCode::PROTOCOL_MISMATCH, &why);
            }
            return;
        }
        if known.is_pushed_in_vain(envelope) {
            return;
        }
        if known.protocol < HEARTBEAT_PROTOCOL
            && let Some(message) = with_known_code(&envelope.message)
        {
            return send_on(&known.connection, &Envelope { message, ..*envelope });
        }
        match &envelope.message {
            Message::Pulled(pulled) if known.is_client => {
                let connection = known.connection.clone();
                if let (Some(guard), Some(caller)) = (&self.guard, &known.caller)
                    && let Err(refusal) = guard.check_pulled(caller, pulled)
                {
                    let message = Refused { request: pulled.request, refusal }.into();
                    return send_on(&connection, &Envelope { message, ..*envelope });
                }
                let lz4 = pulled
                    .for_protocol(known.protocol)
                    .map(|lz4| (lz4.payload.len(), Envelope { message: lz4.into(), ..*envelope }));
                let (bytes, envelope) = lz4
                    .as_ref()
                    .map_or((pulled.payload.len(), envelope), |(bytes, lz4)| (*bytes, lz4));
                self.send_or_refuse(&connection, envelope, pulled.request, bytes);
            }
            Message::Rows(rows) => {
                let connection = known.connection.clone();
                self.send_or_refuse(&connection, envelope, rows.request, rows.bytes());
            }
            Message::CatalogExcerpt(excerpt) => {
                let connection = known.connection.clone();
                self.send_or_refuse(&connection, envelope, excerpt.request, excerpt.bytes());
            }
            Message::LedgerExcerpt(excerpt) => {
                let connection = known.connection.clone();
                self.send_or_refuse(&connection, envelope, excerpt.request, excerpt.records.len());
            }
            _ => send_on(&known.connection, envelope),
        }
    }

    fn send_or_refuse(
        &mut self,
        connection: &Connection,
        envelope: &Envelope,
        request: RequestId,
        bytes: usize,
    ) {
        if let Err(detail) = self.send_if_room(connection, envelope, bytes) {
            self.answers_refused += 1;
            let message =
                Refused { request, refusal: Refusal::new(Code::Overloaded, detail) }.into();
            send_on(connection, &Envelope { message, ..*envelope });
        }
    }

    /// Queues a response with records or rows for a client.
    fn send_if_room(
        &mut self,
        connection: &Connection,
        envelope: &Envelope,
        bytes: usize,
    ) -> Result<(), String> {
        let mut waiting = 0;
        if bytes > SMALL_ANSWER_BYTES {
            self.receivers.retain(|id| {
                let queued = self.connections[id].queued_response_bytes();
                waiting += queued;
                queued > 0
            });
        }
        self.receivers.insert(connection.id());
        let has_more = connection.queued_bytes(Lane::Pull) > 0;
        let share = if has_more { self.response_bytes_max / 2 } else { self.response_bytes_max };
        if waiting > 0 && waiting + bytes > share {
            return Err(format!("{waiting} bytes of responses are queued for slow connections"));
        }
        trace_sent(envelope);
        match connection.try_send_message(envelope) {
            Ok(()) | Err(SendError::Closed) => Ok(()),
            Err(error) => Err(error.to_string()),
        }
    }

    /// The connection of that life; without one, of the newest.
    fn find(&self, to: Endpoint) -> Option<ConnectionId> {
        let peer = to.peer();
        if peer.incarnation != Incarnation::ZERO {
            return self.by_peer.get(&peer).copied();
        }
        let last = Peer { node: peer.node, incarnation: Incarnation::MAX };
        self.by_peer.range(peer..=last).next_back().map(|(_, id)| *id)
    }
}

/// Queues a frame, or ends the connection of who takes too little.
pub(super) fn send_on(connection: &Connection, envelope: &Envelope) {
    trace_sent(envelope);
    match connection.try_send_message(envelope) {
        Ok(()) | Err(SendError::Closed) => {}
        // Whoever lets what it is sent pile up loses the connection, not the others their memory.
        Err(error) => {
            tracing::warn!(to = ?envelope.to, %error, "closing the connection: the peer is not reading");
            connection.close(CloseCode::PROTOCOL, &format!("cannot send responses: {error}"));
        }
    }
}

/// Replaces `not_enough_replicas`, which an earlier release would take for an internal error and not retry.
fn with_known_code(message: &Message) -> Option<Message> {
    let replace = |refusal: &Refusal| {
        let is_new = refusal.code() == Code::NotEnoughReplicas;
        is_new.then(|| Refusal::later(Code::Recovering, &refusal.detail, refusal.retry_after_ms))
    };
    match message {
        Message::Refused(Refused { request, refusal }) => {
            Some(Refused { request: *request, refusal: replace(refusal)? }.into())
        }
        Message::CommitReply(CommitReply { request, outcome: CommitOutcome::Refused(refusal) }) => {
            let outcome = CommitOutcome::Refused(replace(refusal)?);
            Some(CommitReply { request: *request, outcome }.into())
        }
        _ => None,
    }
}

fn trace_sent(envelope: &Envelope) {
    let Envelope { from, to, epoch, message } = envelope;
    tracing::trace!(?from, ?to, %epoch, message = message.name(), "out");
}

/// Who has not said who it is.
pub(super) const fn nobody() -> Peer {
    Peer { node: NodeId::ZERO, incarnation: Incarnation::ZERO }
}
