//! Notices at once that another node's process has ended.
//!
//! QUIC cannot tell a dead peer from a silent one, so each node keeps an idle TCP connection to every peer.
//! The peer's kernel closes it when the process ends, and then refuses a new one. Nothing less counts as
//! evidence: a port that never accepted the connection, or a host that is silent, is left to the
//! heartbeats.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use common::transport::{
    CloseCode, CloseReason, ConnectError, ConnectFailure, Connection, ConnectionId, Transport,
};
use common::{NodeId, Peer};
use rustix::io::Errno;

use super::mesh::Mesh;
use super::network::Network;
use super::peers::Peers;

/// Marks the token of a watch connection's dial.
pub(super) const WATCH: u64 = 1 << 62;
/// An ending process can still accept a connection for a moment, so the dial is repeated.
const REDIALS_MAX: u32 = 3;
/// The pause after a failed dial, doubled each time. The peer may serve no TCP at all.
const PAUSE: Duration = Duration::from_secs(1);
const PAUSE_DOUBLINGS_MAX: u32 = 9;

/// One watch for each linked node.
#[derive(Default)]
pub(super) struct Watches(BTreeMap<NodeId, Watch>);

struct Watch {
    peer: Peer,
    state: State,
    failure_count: u32,
}

enum State {
    Paused {
        until: Instant,
    },
    Dialing,
    Open(Connection),
    /// The connection was open and has closed; so many dials are left.
    Redialing(u32),
}

impl Watches {
    /// Watches a node that has just been linked.
    pub(super) fn add(&mut self, peer: Peer) {
        let state = State::Paused { until: Instant::now() };
        let old = self.0.insert(peer.node, Watch { peer, state, failure_count: 0 });
        if let Some(Watch { state: State::Open(connection), .. }) = old {
            connection.close(CloseCode::REPLACED, "replaced by a newer connection");
        }
    }

    /// Drops the watches of nodes that are gone for good.
    pub(super) fn retain(&mut self, mesh: &Mesh) {
        self.0.retain(|node, watch| {
            !matches!(watch.state, State::Paused { .. })
                || mesh.nodes().any(|known| known.id == *node)
        });
    }

    pub(super) fn dial_due(&mut self, now: Instant, peers: &Peers, mesh: &Mesh, network: &Network) {
        let is_due = |watch: &&Watch| {
            matches!(watch.state, State::Paused { until } if until <= now)
                && peers.connection_of(watch.peer).is_some()
        };
        let due: Vec<NodeId> =
            self.0.values().filter(is_due).map(|watch| watch.peer.node).collect();
        due.into_iter().for_each(|node| self.dial(node, State::Dialing, mesh, network));
    }

    /// Returns the peer, if the outcome shows that its process has ended.
    pub(super) fn handle_dialed(
        &mut self,
        node: NodeId,
        outcome: Result<Connection, ConnectError>,
        mesh: &Mesh,
        network: &Network,
    ) -> Option<Peer> {
        let watch = self.0.get_mut(&node)?;
        match (outcome, &watch.state) {
            (Ok(connection), State::Open(_)) => connection.close(CloseCode::REPLACED, "not needed"),
            (Ok(connection), _) => watch.state = State::Open(connection),
            (Err(_), State::Open(_) | State::Paused { .. }) => {}
            (Err(error), State::Redialing(_)) if is_refused(&error) => {
                watch.pause();
                return Some(watch.peer);
            }
            (Err(_), &State::Redialing(left @ 1..)) => {
                self.dial(node, State::Redialing(left - 1), mesh, network)
            }
            (Err(_), _) => watch.pause(),
        }
        None
    }

    pub(super) fn handle_closed(
        &mut self,
        id: ConnectionId,
        reason: &CloseReason,
        mesh: &Mesh,
        network: &Network,
    ) {
        let is_it = |watch: &&mut Watch| matches!(&watch.state, State::Open(of) if of.id() == id);
        let Some(watch) = self.0.values_mut().find(is_it) else { return };
        if matches!(reason, CloseReason::PeerGone) {
            let node = watch.peer.node;
            self.dial(node, State::Redialing(REDIALS_MAX), mesh, network);
        } else {
            watch.failure_count = 0;
            watch.pause();
        }
    }

    fn dial(&mut self, node: NodeId, state: State, mesh: &Mesh, network: &Network) {
        let known = mesh.nodes().find(|known| known.id == node);
        let (Some(known), Some(watch)) = (known, self.0.get_mut(&node)) else { return };
        watch.state = state;
        let (address, name) = (known.address.clone(), known.tls_name.clone());
        network.endpoint().dial_over(Transport::Tcp, WATCH | node.0, vec![address], Some(name));
    }
}

impl Watch {
    fn pause(&mut self) {
        let pause = PAUSE * (1 << self.failure_count.min(PAUSE_DOUBLINGS_MAX));
        self.failure_count = self.failure_count.saturating_add(1);
        self.state = State::Paused { until: Instant::now() + pause };
    }
}

/// Whether every address has refused the connection.
fn is_refused(error: &ConnectError) -> bool {
    let refused = ConnectFailure::Local(std::io::Error::from(Errno::CONNREFUSED).to_string());
    let failures = error.attempts.iter().map(|(_, failure)| failure);
    let mut dialed =
        failures.filter(|failure| !matches!(failure, ConnectFailure::Name(_))).peekable();
    dialed.peek().is_some() && dialed.all(|failure| *failure == refused)
}
