//! Passes the network's events on: hellos to the peers, and other messages to a service or the node.

use bytes::Bytes;
use common::internal::{Feature, FeatureLevel};
use common::message::{CommitKind, CommitRequest, Hello, Refused};
use common::transport::{CloseCode, CloseReason, ConnectionId, Event};
use common::wire::{self, Envelope, WireError};
use common::{Code, Epoch, IdScope, Message, Refusal, RequestId, Role};
use node::internal::{Input, request_to_prepare};

use super::{Phase, Shell, released_readers};
use crate::access::Principal;
use crate::host::client_queue::{ClientEvent, Received};
use crate::host::decoder::{Checks, Decoded, Request};
use crate::host::guard::{Judged, Lookup};
use crate::host::mesh::is_shutdown;
use crate::host::monitor::SUMMARY_REQUEST;
use crate::host::peers::{Known, nobody, send_on};

/// One log filter selects both directions of the traffic.
const TARGET: &str = "millrace_host::host::peers";
/// The events of clients that the loop takes before it lets their commits go on.
const CLIENT_EVENTS_PER_TURN: usize = 64;
/// From this protocol on, clients mark the idempotency ids that they generate.
const GENERATED_IDS_PROTOCOL: u16 = 4;

impl Shell {
    /// Handles the events of nodes and of new connections, and then those of clients.
    pub(super) fn take_events(&mut self) {
        if !self.network.events.is_empty() {
            let phase = Phase::begin();
            while let Ok(event) = self.network.events.try_recv() {
                self.handle_event(event);
                if phase.is_over() {
                    break;
                }
            }
        }
        if !self.client_queue.is_empty() {
            self.take_client_events();
        }
    }

    fn take_client_events(&mut self) {
        let phase = Phase::begin();
        self.machine.freeze_clocks();
        for _ in 0..CLIENT_EVENTS_PER_TURN {
            match self.client_queue.pop_front() {
                Some(ClientEvent::Frames(received)) => self.take_client_frames(received, &phase),
                Some(ClientEvent::Closed(id, reason)) => self.handle_closed(id, &reason),
                None => {}
            }
            if self.client_queue.is_empty() || phase.is_over() {
                break;
            }
        }
        self.machine.resume_clocks();
    }

    /// Those that the phase has no time for return to the queue's front.
    fn take_client_frames(&mut self, mut received: Received, phase: &Phase) {
        while let Some((id, frame, decoded)) = received.next() {
            self.handle_frame(id, &frame, decoded);
            // A small request can take long, so the clock is read after each.
            if received.has_frames() && phase.is_over() {
                return self.client_queue.push_front(ClientEvent::Frames(received));
            }
        }
    }

    /// A client's event is only queued.
    pub(super) fn handle_event(&mut self, event: Event) {
        match event {
            Event::Opened(connection) => {
                self.peers.insert(Known::new(connection, self.credentials.revocation()));
            }
            Event::Frames(inbound) if self.peers.is_client(inbound.connection) => {
                self.client_queue.push_back(ClientEvent::Frames(Received::new(inbound)));
            }
            Event::Closed { connection, reason } if self.peers.is_client(connection) => {
                self.client_queue.push_back(ClientEvent::Closed(connection, reason));
            }
            Event::Frames(inbound) => {
                let mut received = Received::new(inbound);
                self.machine.freeze_clocks();
                for (id, frame, decoded) in received.by_ref() {
                    self.handle_frame(id, &frame, decoded);
                    if self.peers.is_client(id) {
                        break;
                    }
                }
                self.machine.resume_clocks();
                // What has followed a client's hello.
                if received.has_frames() {
                    self.client_queue.push_back(ClientEvent::Frames(received));
                }
            }
            Event::Closed { connection, reason } => self.handle_closed(connection, &reason),
            Event::Refused { remote, reason } => {
                tracing::info!(target: TARGET, %remote, %reason, "refused");
                if let (Some(mesh), CloseReason::Tls(_)) = (&mut self.mesh, &reason) {
                    mesh.count_refused();
                }
            }
            Event::Dialed { token, outcome } => self.handle_dialed(token, outcome),
        }
    }

    pub(super) fn handle_closed(&mut self, id: ConnectionId, reason: &CloseReason) {
        tracing::debug!(target: TARGET, connection = %id, %reason, "closed");
        self.decoder.remove_caller(id);
        let Some((known, gone)) = self.peers.remove(id) else {
            if let Some(mesh) = &self.mesh {
                self.watches.handle_closed(id, reason, mesh, &self.network);
            }
            return;
        };
        self.handle_node_closed(&known, reason);
        if let Some(peer) = gone {
            self.step(Input::PeerDown(peer));
            if !known.is_client && is_shutdown(reason) {
                self.step(Input::PeerDead(peer));
            }
        }
    }

    pub(super) fn handle_frame(
        &mut self,
        id: ConnectionId,
        frame: &Bytes,
        decoded: Option<Decoded>,
    ) {
        let Some(known) = self.peers.get(id) else { return };
        // A peer that has not said who it is can only say that.
        let peer = known.peer.unwrap_or_else(nobody);
        let waits_for_hello = known.dialed.is_some() && known.peer.is_none();
        let (envelope, checks) = match decoded {
            Some(Decoded { envelope, checks }) => {
                (envelope.map(|of| Envelope { from: peer.endpoint(of.from.role), ..of }), checks)
            }
            None => (wire::decode(frame, peer, self.peers.me.node), Checks::default()),
        };
        match envelope {
            Ok(envelope)
                if waits_for_hello && !matches!(envelope.message, Message::NodeHello(_)) =>
            {
                self.hold_back(id, frame);
            }
            Ok(envelope) => self.handle_request(Request { connection: id, envelope, checks }),
            Err(error @ WireError::Malformed(_)) => {
                tracing::info!(target: TARGET, connection = %id, %error, "closing");
                known.connection.close(CloseCode::PROTOCOL, &error.to_string());
            }
            Err(error @ WireError::Unsupported { from, .. }) => {
                let to = peer.endpoint(from);
                let refused = Refused { request: RequestId::ZERO, refusal: error.refusal() };
                let from = self.peers.me.endpoint(Role::Node);
                let message = refused.into();
                send_on(&known.connection, &Envelope { from, to, epoch: Epoch::ZERO, message });
            }
        }
    }

    fn handle_request(&mut self, Request { connection: id, mut envelope, mut checks }: Request) {
        let Some(known) = self.peers.get(id) else { return };
        let Envelope { from, to, epoch, message } = &envelope;
        tracing::trace!(target: TARGET, ?from, ?to, %epoch, message = message.name(), "in");
        match &envelope.message {
            Message::Hello(hello) => return self.handle_hello(id, *hello),
            Message::NodeHello(_) if !self.peers.may_be_node(&known.connection) => {
                return self.peers.refuse_node_hello(&known.connection);
            }
            Message::NodeHello(hello) => return self.handle_node_hello(id, hello),
            _ => {}
        }
        if known.peer.is_none() {
            return known
                .connection
                .close(CloseCode::PROTOCOL, "the first message must be a hello");
        }
        if known.is_client && envelope.from.role != Role::Client {
            let role = envelope.from.role;
            return known
                .connection
                .close(CloseCode::IDENTITY, &format!("a client cannot send as {role:?}"));
        }
        // The proxy does not decompress the batches, so only an unrestricted client may supply them. And
        // every node must be able to translate them for earlier clients.
        let is_level_known = || {
            self.stored_feature_level().is_some()
                || self.peers.has_met(self.machine.node().log_server_nodes())
        };
        if let Message::KafkaCommit(commit) = &envelope.message
            && !(known.caller.is_none()
                && is_level_known()
                && self.feature_level().has(Feature::KafkaBlocks))
        {
            envelope.message = commit.request.clone().into();
            checks.permission = None;
            // It may have blocks that were made of the batches.
            checks.prepared.take_if(|prepared| prepared.has_blocks());
        }
        let request = Request { connection: id, envelope, checks };
        if known.caller.is_some() {
            return self.authorize([(request, None)]);
        }
        self.dispatch(request);
    }

    /// Dispatches, refuses or holds messages that the policy applies to.
    pub(super) fn authorize(
        &mut self,
        requests: impl IntoIterator<Item = (Request, Option<Lookup>)>,
    ) {
        for (request, lookup) in requests {
            match self.peers.judge(request, lookup, &self.machine) {
                Judged::Dispatch(request) => self.dispatch(request),
                Judged::Large(request, lookup, policy) => {
                    self.check_permission(request, lookup, policy)
                }
                Judged::Done => {}
            }
        }
        if let (Some(guard), Some(lookups)) = (&mut self.peers.guard, &self.services.names) {
            guard.start_lookup(lookups);
        }
    }

    /// Hands a message of a known peer to its receiver.
    fn dispatch(&mut self, Request { connection: id, envelope, checks }: Request) {
        let Some(known) = self.peers.get(id) else { return };
        let may_move_cursors = known.is_client
            && released_readers::is_released(known.protocol)
            && matches!(envelope.message, Message::CommitRequest(_));
        let checked = match may_move_cursors.then(|| node::internal::catalog(self.machine.node())) {
            Some(Some(catalog)) => self.services.restored_cursors.hold(&catalog, id, envelope),
            _ => Some(envelope),
        };
        if let Some(envelope) = checked {
            self.dispatch_checked(Request { connection: id, envelope, checks });
        }
    }

    pub(super) fn dispatch_checked(
        &mut self,
        Request { connection, mut envelope, checks }: Request,
    ) {
        let Some(known) = self.peers.get(connection) else { return };
        if let Message::Join(join) = &envelope.message {
            let chain = known.connection.peer_certificates();
            let vouched = match &self.mesh {
                Some(mesh) => mesh.vouch_for(&chain, &join.card),
                None => Err("a standalone node cannot be joined".to_owned()),
            };
            if let Err(why) = vouched {
                let refusal = Refusal::new(Code::NotVouched, why);
                return self.peers.refuse(envelope.from, join.request, refusal);
            }
        }
        if let Message::Configure(asked) = &envelope.message {
            let feature = match asked.wanted.min_replicas {
                Some(_) => Feature::MinReplicas,
                None => Feature::Reconfiguration,
            };
            if let Err(refusal) = self.feature_level().require(feature) {
                return self.peers.refuse(envelope.from, asked.request, refusal);
            }
        }
        if let Message::CommitRequest(request) = &mut envelope.message
            && let Err(refusal) = check_features(self.feature_level(), request)
        {
            **request = common::transaction::refused(request, &refusal);
        }
        if self.services.archive.as_ref().is_some_and(|archive| archive.refuses_commits())
            && let Some(request) = envelope.message.commit_request()
            && !request.sections.is_empty()
        {
            let refusal = Refusal::new(Code::Overloaded, "the node is stopping");
            envelope.message = common::transaction::refused(request, &refusal).into();
        }
        // It would load the rows under their stored keys, and silently find none by its own.
        if let Message::Pull(pull) = &envelope.message
            && known.is_client
            && !FeatureLevel::of_protocol(known.protocol).has(Feature::Schemas)
            && let Some(replica) = node::internal::catalog(self.machine.node())
            && let Some(id) =
                pull.streams.iter().find(|id| replica.catalog.key_schema(**id).is_some())
        {
            let why = format!("{id} is a typed table; upgrade this client to read it");
            return self.peers.refuse(
                envelope.from,
                pull.request,
                Refusal::new(Code::Malformed, why),
            );
        }
        if let Message::ReadRows(read) = &envelope.message {
            if let Err(refusal) = self.services.tables.submit(envelope.from, read) {
                self.peers.refuse(envelope.from, read.request, refusal);
            }
            return;
        }
        if let (Message::ReadLedger(read), Some(enforcer)) =
            (&envelope.message, &mut self.services.enforcer)
        {
            if let Err(refusal) = enforcer.submit(envelope.from, read) {
                self.peers.refuse(envelope.from, read.request, refusal);
            }
            return;
        }
        if let (Message::Status(status), Role::Node) = (&envelope.message, envelope.to.role) {
            return self.handle_status(envelope.from, status.request);
        }
        if let (Message::StatusReply(reply), Role::Node) = (&envelope.message, envelope.from.role) {
            return match reply.request {
                SUMMARY_REQUEST => self.monitor.handle_summary(envelope.from.node, reply),
                _ => self.machine.handle_readiness_reply(reply),
            };
        }
        let is_too_old = !known.is_client && known.protocol < self.machine.node().protocol_needed();
        if is_too_old && envelope.to.role == Role::Leader {
            // If the leader heard of it, it would be given roles that it cannot be told of.
            let why = "the cluster is reconfigured, and this node's release is too old; upgrade it";
            return known.connection.close(CloseCode::PROTOCOL_MISMATCH, why);
        }
        let id = match &envelope.message {
            Message::FindId(find) => Some(find.id),
            other => other.commit_request().and_then(|request| request.id),
        };
        let is_client = known.is_client;
        let is_old_node = !is_client && known.protocol == 1;
        if is_client && id.is_some_and(|id| !id.is_generated()) {
            let principal = match &known.caller {
                Some(caller) => caller.principal.id_owner(),
                None if self.peers.guard.is_some() => Principal::Node.id_owner(),
                None => 0,
            };
            let scope = IdScope::new(principal, known.protocol >= GENERATED_IDS_PROTOCOL);
            self.step(Input::IdScope(envelope.from.peer(), scope));
        }
        if !is_client {
            self.greet_waiting_clients();
        }
        if is_old_node && matches!(envelope.message, Message::Locked(_)) {
            let message = common::message::LockSource::OldRelease.into();
            self.step(Input::Message(Envelope { message, ..envelope }));
        }
        // A refusal replaces a request with one of another kind.
        let is_user =
            envelope.message.commit_request().is_some_and(|of| of.kind == CommitKind::User);
        if let Some(prepared) = checks.prepared.filter(|_| is_user) {
            self.step(Input::Prepared(envelope, prepared));
        } else if request_to_prepare(self.machine.knobs(), &envelope.message).is_some() {
            self.prepare(Request::unchecked(connection, envelope));
        } else {
            self.step(Input::Message(envelope));
        }
    }

    /// Answers the client hellos that have waited since the start.
    pub(super) fn greet_waiting_clients(&mut self) {
        for (id, hello) in self.peers.take_waiting_hellos() {
            self.handle_hello(id, hello);
        }
    }

    fn handle_hello(&mut self, id: ConnectionId, hello: Hello) {
        let Some(protocol) = self.peers.check_hello(id, hello, self.mesh.is_some()) else { return };
        // First, so that a client's earlier connection does not count against its limits.
        self.end_lives_before(hello.peer);
        let Some(known) = self.peers.admit_client(id, hello, protocol) else { return };
        if let Some(caller) = &known.caller {
            self.decoder.add_caller(id, caller.principal.clone());
        }
    }
}

/// Refuses a commit that turns on a feature above `level`.
fn check_features(level: FeatureLevel, request: &CommitRequest) -> Result<(), Refusal> {
    let check = |feature, is_used: fn(&CommitRequest) -> bool| {
        if level.has(feature) || !is_used(request) { Ok(()) } else { level.require(feature) }
    };
    check(Feature::Compression, common::transaction::changes_compression)?;
    check(Feature::Schemas, common::internal::creates_typed)
}
