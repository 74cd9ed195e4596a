//! Connections to other nodes: dialed or accepted, and believed before anything else is heard.

use std::time::Instant;

use bytes::Bytes;
use common::internal::FeatureLevel;
use common::message::NodeHello;
use common::transport::{CloseCode, CloseReason, ConnectError, Connection, ConnectionId};
use common::wire::Envelope;
use common::{Code, Epoch, Halt, NodeId, Peer, Refusal, Role};
use node::internal::Input;

use super::Shell;
use crate::host::mesh::{Believed, Dialed};
use crate::host::peers::{HEARTBEAT_PROTOCOL, Known, send_on};
use crate::host::watch::WATCH;

/// Marks the token of a knock; ids of nodes are below.
const KNOCK: u64 = 1 << 63;
/// Frames that overtake the answer to a hello, at most.
const HELD_FRAMES_MAX: usize = 1024;

impl Shell {
    /// `cluster configure` can add proxies beyond those of the cluster file.
    pub(super) fn make_room_for_proxy(&mut self, index: u8) {
        let Some(mesh) = &mut self.mesh else { return };
        if mesh.raise_proxy_count(usize::from(index) + 1) {
            let bytes_max = mesh.link_queue_bytes_max(self.machine.knobs());
            self.peers.nodes().for_each(|connection| connection.limit_queues(bytes_max));
        }
    }

    /// Dials the nodes that are due.
    pub(super) fn dial_nodes(&mut self) {
        let Some(mesh) = &mut self.mesh else { return };
        for dial in mesh.take_due(Instant::now()) {
            assert!(dial.node.0 < WATCH, "{} is beyond the ids of nodes", dial.node);
            let token = dial.node.0 | if dial.is_knock { KNOCK } else { 0 };
            self.network.endpoint().dial_over(
                self.network.options().node_transport,
                token,
                vec![dial.address],
                Some(dial.tls_name),
            );
        }
    }

    pub(super) fn handle_dialed(&mut self, token: u64, outcome: Result<Connection, ConnectError>) {
        let mesh = self.mesh.as_mut().expect("only nodes of a cluster are dialed");
        if token & WATCH != 0 {
            let node = NodeId(token & !WATCH);
            if let Some(dead) = self.watches.handle_dialed(node, outcome, mesh, &self.network) {
                self.handle_dead_node(dead);
            }
            return;
        }
        let (node, is_knock) = (NodeId(token & !KNOCK), token & KNOCK != 0);
        let connection = match outcome {
            Ok(connection) if !mesh.has(node) => {
                return connection.close(CloseCode::REPLACED, "the node is no member any more");
            }
            Err(_) if !mesh.has(node) => return,
            Ok(connection) => connection,
            Err(error) if is_knock => return mesh.fail_to_knock(node, &error),
            Err(error) => return mesh.fail(node, &error, self.machine.rng()),
        };
        if !is_knock && mesh.greet(node) == Dialed::Superfluous {
            return connection.close(CloseCode::REPLACED, "replaced by a faster connection");
        }
        self.say_hello(&connection, node);
        let known = Known::new(connection, self.credentials.revocation());
        self.peers.insert(Known { dialed: Some(node), is_knock, ..known });
    }

    pub(super) fn dial_due_watches(&mut self, now: Instant) {
        if let Some(mesh) = &self.mesh {
            self.watches.dial_due(now, &self.peers, mesh, &self.network);
        }
    }

    /// The link is closed first, so that no heartbeat that is still queued revives the node.
    fn handle_dead_node(&mut self, peer: Peer) {
        if let Some(connection) = self.peers.connection_of(peer).cloned() {
            connection.close(CloseCode::REPLACED, "its TCP port refuses connections");
            self.handle_closed(connection.id(), &CloseReason::PeerGone);
        }
        self.step(Input::PeerDead(peer));
    }

    fn say_hello(&self, connection: &Connection, node: NodeId) {
        let mesh = self.mesh.as_ref().expect("a node of a cluster");
        let me = self.peers.me.endpoint(Role::Node);
        let to = crate::host::peers::nobody().endpoint(Role::Node);
        let message = mesh.hello(node).into();
        // The peer's frames can follow at once.
        self.network.endpoint().treat_as_node(connection);
        send_on(connection, &Envelope { from: me, to, epoch: Epoch::ZERO, message });
    }

    /// Holds back a frame that came before the answer to this node's hello.
    pub(super) fn hold_back(&mut self, id: ConnectionId, frame: &Bytes) {
        let Some(known) = self.peers.get_mut(id) else { return };
        if known.held.len() < HELD_FRAMES_MAX {
            known.held.push(frame.clone());
        } else {
            known.connection.close(CloseCode::PROTOCOL, "the first message must be a hello");
        }
    }

    pub(super) fn handle_node_hello(&mut self, id: ConnectionId, hello: &NodeHello) {
        let Some(known) = self.peers.get(id) else { return };
        let (connection, dialed) = (known.connection.clone(), known.dialed);
        if known.peer.is_some() {
            return connection.close(CloseCode::PROTOCOL, "duplicate hello");
        }
        let theirs = FeatureLevel::of_protocol(hello.protocol_max);
        if let Some(level) = self.stored_feature_level().filter(|level| *level > theirs) {
            let why = format!(
                "the cluster has feature level {level}, and the release of {} supports {theirs}; \
                 upgrade it",
                hello.peer.node
            );
            return connection.close(CloseCode::PROTOCOL_MISMATCH, &why);
        }
        let believed = match &mut self.mesh {
            Some(mesh) => mesh.believe(hello, dialed, &connection.peer_certificates()),
            None => Err(Refusal::new(Code::NotVouched, "a standalone node accepts no peers")),
        };
        let protocol = match believed {
            Ok(Believed::Linked { protocol }) => protocol,
            Ok(Believed::Knocked) => {
                return connection
                    .close(CloseCode::REPLACED, "the node with the lower id opens the connection");
            }
            Err(refusal) => {
                let code = CloseCode::refusal(refusal.code());
                return connection.close(code, &refusal.detail);
            }
        };
        tracing::info!(peer = ?hello.peer, protocol, "a node is linked");
        if let Some(mesh) = &self.mesh {
            connection.limit_queues(mesh.link_queue_bytes_max(self.machine.knobs()));
        }
        self.end_lives_before(hello.peer);
        if dialed.is_none() {
            self.say_hello(&connection, hello.peer.node);
        }
        let held = self.peers.name(id, hello.peer, false, protocol);
        if protocol < HEARTBEAT_PROTOCOL {
            self.step(Input::OldPeer(hello.peer));
        }
        self.watches.add(hello.peer);
        self.dial_due_watches(Instant::now());
        for frame in held {
            self.handle_frame(id, &frame, None);
        }
        // It came from an unknown address, and was taken for a client's. The next one is not.
        if connection.is_bound_to_other_thread()
            && self
                .mesh
                .as_mut()
                .is_some_and(|mesh| mesh.has(hello.peer.node) && mesh.take_relink(hello.peer))
        {
            connection
                .close(CloseCode::REPLACED, "connect again, for a link apart from the clients");
        }
    }

    /// Earlier lives of a peer, and an earlier connection of this one: nothing of them is heard from here on.
    pub(super) fn end_lives_before(&mut self, peer: Peer) {
        for (other, connection) in self.peers.take_lives_until(peer) {
            connection.close(CloseCode::REPLACED, "replaced by a newer connection from this peer");
            self.step(Input::PeerDown(other));
        }
    }

    /// A connection to a node, or one that was meant to become one, is over.
    pub(super) fn handle_node_closed(&mut self, known: &Known, reason: &CloseReason) {
        let Some(mesh) = &mut self.mesh else { return };
        let accepted = known.peer.filter(|_| !known.is_client).map(|peer| peer.node);
        let Some(node) = known.dialed.or(accepted).filter(|node| mesh.has(*node)) else { return };
        let refusal = match reason {
            CloseReason::PeerClosed { code, reason } => {
                code.code().map(|code| Refusal::new(code, reason.clone()))
            }
            _ => None,
        };
        match &refusal {
            _ if !known.is_knock => mesh.close(node, reason, self.machine.rng()),
            Some(refusal) => mesh.knock_in_vain(node, refusal.clone()),
            None => {}
        }
        // That node is authenticated, whichever side dialed, and knows another incarnation of this one.
        let clash = refusal.filter(|refusal| refusal.code() == Code::IdentityClash);
        if let Some(refusal) = clash {
            let detail = format!("{node} says: {}", refusal.detail);
            self.halt.get_or_insert(Halt { reason: "identity_clash", detail });
        }
    }
}
