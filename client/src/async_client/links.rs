//! Keeps one connection for each node address, and dials it again when it breaks.
//!
//! ```text
//!  idle --dial--> dialling --lanes open--> greeting --Hello--> linked to n1
//!   ^                |                        |                  |
//!   '--- after a growing backoff -------------'------------------'--- closed
//!                                             '--> shadow: another address has linked n1 later
//! ```
//!
//! Each connection is a new incarnation of the client, and a node accepts only a client's newest one. So an
//! address whose node is linked through another address (a *shadow*) is not dialled until that link breaks.
//! Every view lists the addresses of the whole cluster.

use std::collections::BTreeMap;
use std::time::Instant;

use bytes::Bytes;
use common::internal::is_forgotten_among;
use common::message::{Hello, NodeAddress};
use common::transport::{CloseCode, Connection, ConnectionId, QuicEndpoint, Transport};
use common::wire::{self, CLIENT_PROTOCOL, Envelope, PROTOCOL_MIN, WireError};
use common::{Backoff, Endpoint, Epoch, Incarnation, Message, NodeId, Peer, Prng, Role};

/// The longest backoff between dials, in ms.
const DIAL_BACKOFF_MS_MAX: u64 = 2000;
/// Discovery adds no address once it has this many.
const ADDRESSES_MAX: usize = 256;

#[derive(Debug)]
enum State {
    Idle(Instant),
    Dialling,
    Greeting(Connection, Endpoint),
    Linked(Connection, Endpoint, Peer),
    /// Another address leads to the same node.
    Shadow(NodeId),
}

#[derive(Debug)]
struct Slot {
    address: String,
    transport: Transport,
    /// The name in its certificate, if a view has listed it.
    server_name: Option<String>,
    state: State,
    backoff: Backoff,
    /// The last node that a view has listed here. `None` for a given address.
    node: Option<NodeId>,
    /// The cluster has forgotten that node, so the slot is not dialed, and can be reused.
    is_forgotten: bool,
    /// Why the last attempt failed.
    failure: Option<String>,
    /// The highest protocol version of the node that was linked last.
    protocol: u16,
}

impl Slot {
    fn new(transport: Transport, address: &str, now: Instant) -> Self {
        let (state, backoff) = (State::Idle(now), Backoff::default());
        let (address, protocol) = (address.to_owned(), PROTOCOL_MIN);
        Self {
            address,
            transport,
            node: None,
            is_forgotten: false,
            server_name: None,
            state,
            backoff,
            failure: None,
            protocol,
        }
    }
}

/// The result of handling a frame.
pub(super) enum Heard {
    Nothing,
    /// A node has identified itself. The endpoint is this client's on that connection.
    Linked(Hello, Endpoint),
    Message(Envelope),
}

/// All known addresses and their connections.
pub(super) struct Links {
    me: NodeId,
    incarnation: u64,
    /// Whether certificates must have the names that views list. False if one name is configured for all
    /// nodes.
    uses_discovered_tls_names: bool,
    /// For discovered addresses: that of the first given or known address.
    transport: Transport,
    slots: Vec<Slot>,
    by_connection: BTreeMap<ConnectionId, usize>,
    by_node: BTreeMap<NodeId, usize>,
}

impl Links {
    pub(super) fn new(
        me: NodeId,
        addresses: Vec<String>,
        uses_discovered_tls_names: bool,
        now: Instant,
    ) -> Self {
        let split = addresses.iter().map(|address| Transport::split(address));
        let slots: Vec<Slot> =
            split.map(|(transport, address)| Slot::new(transport, address, now)).collect();
        Self {
            me,
            incarnation: 0,
            uses_discovered_tls_names,
            transport: slots.first().map_or(Transport::Auto, |slot| slot.transport),
            slots,
            by_connection: BTreeMap::new(),
            by_node: BTreeMap::new(),
        }
    }

    /// Adds the addresses of a view. An address whose node is already linked becomes a shadow.
    pub(super) fn learn(&mut self, addresses: &[NodeAddress], now: Instant) {
        for slot in &mut self.slots {
            slot.is_forgotten |= slot.node.is_some_and(|node| is_forgotten_among(node, addresses));
        }
        for NodeAddress { node, address, tls_name, .. } in addresses {
            let (transport, address) = Transport::split(address);
            if self.slots.is_empty() {
                self.transport = transport;
            }
            let server_name = Some(tls_name.clone()).filter(|name| !name.is_empty());
            if let Some(known) = self.slots.iter_mut().find(|slot| slot.address == address) {
                known.node = known.node.and(Some(*node));
                known.is_forgotten = false;
                // A new node may reuse the address of a removed one, with another certificate name.
                if known.server_name.is_some() {
                    known.server_name = server_name;
                }
                continue;
            }
            let mut slot = Slot::new(self.transport, address, now);
            slot.server_name = server_name;
            slot.node = Some(*node);
            if self.by_node.contains_key(node) {
                slot.state = State::Shadow(*node);
            }
            self.add_discovered(slot);
        }
    }

    fn add_discovered(&mut self, new: Slot) {
        let is_free = |slot: &&mut Slot| slot.is_forgotten && matches!(slot.state, State::Idle(_));
        if let Some(free) = self.slots.iter_mut().find(is_free) {
            *free = new;
        } else if self.slots.iter().filter(|slot| slot.node.is_some()).count() < ADDRESSES_MAX {
            self.slots.push(new);
        }
    }

    /// Dials the addresses that are due, and returns the time of the next dial.
    pub(super) fn dial(&mut self, endpoint: &QuicEndpoint, now: Instant) -> Option<Instant> {
        let mut next = None;
        for (token, slot) in
            self.slots.iter_mut().enumerate().filter(|(_, slot)| !slot.is_forgotten)
        {
            let State::Idle(at) = slot.state else { continue };
            if at <= now {
                slot.state = State::Dialling;
                let told = slot.server_name.clone().filter(|_| self.uses_discovered_tls_names);
                endpoint.dial_over(slot.transport, token as u64, vec![slot.address.clone()], told);
            } else {
                next = Some(next.map_or(at, |next: Instant| next.min(at)));
            }
        }
        next
    }

    /// Each address with its last failure, for an error message.
    pub(super) fn failures(&self) -> String {
        let describe = |slot: &Slot| {
            let failure = match slot.state {
                State::Linked(..) => "connected, but it has not described its cluster in time",
                _ => slot.failure.as_deref().unwrap_or("no response in time"),
            };
            format!("{}: {failure}", slot.address)
        };
        self.slots.iter().map(describe).collect::<Vec<_>>().join("; ")
    }

    pub(super) fn connections(&self) -> impl Iterator<Item = &Connection> {
        self.slots.iter().filter_map(|slot| match &slot.state {
            State::Linked(connection, ..) => Some(connection),
            _ => None,
        })
    }

    pub(super) fn handle_dialled(
        &mut self,
        token: u64,
        outcome: Result<Connection, String>,
        now: Instant,
        rng: &mut Prng,
    ) {
        let place = usize::try_from(token).expect("tokens are places");
        match outcome {
            Ok(connection) => {
                self.incarnation += 1;
                let peer = Peer { node: self.me, incarnation: Incarnation(self.incarnation) };
                let me = peer.endpoint(Role::Client);
                let hello = Hello {
                    peer,
                    protocol_min: PROTOCOL_MIN,
                    protocol_max: CLIENT_PROTOCOL,
                    is_client: true,
                };
                let nobody = Peer { node: NodeId::ZERO, incarnation: Incarnation::ZERO };
                let to = nobody.endpoint(Role::Node);
                let message = hello.into();
                send_on(&connection, &Envelope { from: me, to, epoch: Epoch::ZERO, message });
                self.by_connection.insert(connection.id(), place);
                self.slots[place].state = State::Greeting(connection, me);
            }
            Err(failure) => self.rest(place, failure, now, rng),
        }
    }

    fn rest(&mut self, place: usize, failure: String, now: Instant, rng: &mut Prng) {
        let slot = &mut self.slots[place];
        slot.failure = Some(failure);
        slot.state = State::Idle(now + slot.backoff.next(DIAL_BACKOFF_MS_MAX, rng));
    }

    /// Handles a closed connection. Returns the node that it was linked to, if any.
    pub(super) fn handle_closed(
        &mut self,
        id: ConnectionId,
        reason: String,
        now: Instant,
        rng: &mut Prng,
    ) -> Option<Peer> {
        let place = self.by_connection.remove(&id)?;
        let State::Linked(_, _, peer) = self.slots[place].state else {
            self.rest(place, reason, now, rng);
            return None;
        };
        self.rest(place, reason, now, rng);
        self.by_node.remove(&peer.node);
        for slot in &mut self.slots {
            if matches!(slot.state, State::Shadow(node) if node == peer.node) {
                slot.state = State::Idle(now);
            }
        }
        Some(peer)
    }

    /// Decodes one frame. A malformed or out-of-order frame closes its connection.
    pub(super) fn handle_frame(&mut self, id: ConnectionId, frame: &Bytes) -> Heard {
        let Some(place) = self.by_connection.get(&id).copied() else { return Heard::Nothing };
        let (connection, me, peer) = match &self.slots[place].state {
            State::Greeting(connection, me) => (connection, *me, None),
            State::Linked(connection, me, peer) => (connection, *me, Some(*peer)),
            State::Idle(_) | State::Dialling | State::Shadow(_) => return Heard::Nothing,
        };
        let nobody = Peer { node: NodeId::ZERO, incarnation: Incarnation::ZERO };
        let envelope = match wire::decode(frame, peer.unwrap_or(nobody), self.me) {
            Ok(envelope) => envelope,
            // A message of a newer protocol, which this client cannot have requested.
            Err(WireError::Unsupported { .. }) => return Heard::Nothing,
            Err(error @ WireError::Malformed(_)) => {
                connection.close(CloseCode::PROTOCOL, &error.to_string());
                return Heard::Nothing;
            }
        };
        match (envelope.message, peer) {
            (Message::Hello(hello), None) => self.link(place, connection.clone(), me, hello),
            (_, None) | (Message::Hello(_), Some(_)) => {
                connection
                    .close(CloseCode::PROTOCOL, "expected exactly one hello, as the first message");
                Heard::Nothing
            }
            (message, Some(_)) => {
                let incarnation = envelope.to.incarnation;
                if incarnation != Incarnation::ZERO && incarnation != me.incarnation {
                    return Heard::Nothing;
                }
                Heard::Message(Envelope { message, ..envelope })
            }
        }
    }

    fn link(&mut self, place: usize, connection: Connection, me: Endpoint, hello: Hello) -> Heard {
        if hello.is_client
            || hello.protocol_max < PROTOCOL_MIN
            || hello.protocol_min > CLIENT_PROTOCOL
        {
            connection.close(CloseCode::PROTOCOL_MISMATCH, "no common protocol");
            return Heard::Nothing;
        }
        let slot = &mut self.slots[place];
        slot.backoff.reset();
        slot.failure = None;
        slot.protocol = hello.protocol_max;
        slot.state = State::Linked(connection, me, hello.peer);
        if let Some(old) = self.by_node.insert(hello.peer.node, place)
            && let State::Linked(connection, ..) = &self.slots[old].state
        {
            assert!(old != place, "a connection is linked once");
            connection.close(CloseCode::REPLACED, "another address leads to the same node");
            self.by_connection.remove(&connection.id());
            self.slots[old].state = State::Shadow(hello.peer.node);
        }
        Heard::Linked(hello, me)
    }

    /// Sends to a node. A full queue drops the message, as a network might, and the session retries.
    pub(super) fn send(&self, to: Endpoint, epoch: Epoch, message: Message) {
        // An older node would ignore a payload that it does not know, and report success.
        let place = self.by_node.get(&to.node);
        let place = place.filter(|place| message.protocol() <= self.slots[**place].protocol);
        if let Some(State::Linked(connection, from, peer)) =
            place.map(|place| &self.slots[*place].state)
            && *peer == to.peer()
        {
            send_on(connection, &Envelope { from: *from, to, epoch, message });
        }
    }
}

fn send_on(connection: &Connection, envelope: &Envelope) {
    // A full queue drops the message. A closed connection is reported by an event.
    let _ = connection.try_send_message(envelope);
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn told_addresses_are_added_once_and_within_the_limit() {
        let now = Instant::now();
        let mut links = Links::new(NodeId(9), vec!["quic://a:1".to_owned()], true, now);
        links.by_node.insert(NodeId(3), 0);
        let told = |node: u64, address: &str| NodeAddress {
            node: NodeId(node),
            address: address.to_owned(),
            label: String::new(),
            tls_name: "n".to_owned(),
        };
        let all = [told(1, "a:1"), told(2, "b:1"), told(3, "c:1")];
        links.learn(&all, now);
        links.learn(&all, now);
        let slots: Vec<&str> = links.slots.iter().map(|slot| slot.address.as_str()).collect();
        assert_eq!(slots, ["a:1", "b:1", "c:1"]);
        assert!(links.slots.iter().all(|slot| slot.transport == Transport::Quic));
        assert!(matches!(links.slots[1].state, State::Idle(_)));
        assert!(matches!(links.slots[2].state, State::Shadow(NodeId(3))), "it is linked already");
        let later = NodeAddress { tls_name: "m".to_owned(), ..told(7, "b:1") };
        links.learn(&[told(1, "b:1"), later], now);
        let name = |slot: usize| links.slots[slot].server_name.as_deref();
        assert_eq!((name(0), name(1)), (None, Some("m")), "the later node is there");
        let many: Vec<_> = (0..1000).map(|n| told(n, &format!("d:{n}"))).collect();
        links.learn(&many, now);
        assert_eq!(links.slots.len(), 1 + ADDRESSES_MAX);
        links.learn(&many[990..], now);
        let dialed = links.slots.iter().filter(|slot| !slot.is_forgotten);
        assert_eq!(dialed.filter(|slot| slot.node >= Some(NodeId(990))).count(), 10);
        assert_eq!(links.slots.iter().filter(|slot| !slot.is_forgotten).count(), 11);
    }
}
