//! Which accepted connections get a slot, and when their handshakes start.
//!
//! Before its handshake, only its address tells a node from a client. Over QUIC, a node's connections come
//! from the address that it listens on. Over TCP they have any port, so the clients on its host pass for it.
//! TCP peers on the endpoint's own host count as clients, since nearly all of them are.

use core::net::{IpAddr, SocketAddr};
use std::collections::BTreeSet;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use super::handshakes::Handshakes;
use super::{Options, Transport};

/// Two for each node of the largest cluster, so that a link can be replaced.
const NODE_SLOTS: usize = 256;
/// The addresses of nodes that an endpoint remembers. Beyond that, it starts anew.
const NODE_ADDRESSES_MAX: usize = 1024;

pub(super) struct Admission {
    slots: Arc<Semaphore>,
    handshakes: Handshakes,
    /// Apart, so that the clients on a node's host take nothing from the links over QUIC.
    quic_nodes: Reserve,
    tcp_nodes: Reserve,
    node_addresses: Mutex<BTreeSet<SocketAddr>>,
}

/// What nodes do not share with clients.
struct Reserve {
    /// For when all other slots or sockets are taken.
    slots: Arc<Semaphore>,
    handshakes: Handshakes,
}

/// A connection that may begin its handshake.
pub(super) struct Admitted<'a> {
    pub(super) slots: Vec<OwnedSemaphorePermit>,
    pub(super) handshakes: &'a Handshakes,
    pub(super) has_node_address: bool,
}

impl Admission {
    pub(super) fn new(options: &Options) -> Self {
        let handshakes = || Handshakes::new(options.attempt_deadline / 2);
        let reserve =
            || Reserve { slots: Arc::new(Semaphore::new(NODE_SLOTS)), handshakes: handshakes() };
        Self {
            slots: Arc::new(Semaphore::new(options.connections_max)),
            handshakes: handshakes(),
            quic_nodes: reserve(),
            tcp_nodes: reserve(),
            node_addresses: Mutex::default(),
        }
    }

    /// `None` if no slot is free.
    pub(super) fn admit_quic(&self, remote: SocketAddr) -> Option<Admitted<'_>> {
        let is_known = self.node_addresses().contains(&source(Transport::Quic, remote));
        self.admit(&[&self.slots], is_known.then_some(&self.quic_nodes))
    }

    /// Also takes one of `sockets`.
    pub(super) fn admit_tcp(
        &self,
        remote: SocketAddr,
        local: IpAddr,
        sockets: &Arc<Semaphore>,
    ) -> Option<Admitted<'_>> {
        let is_known =
            remote.ip() != local && self.node_addresses().contains(&source(Transport::Tcp, remote));
        self.admit(&[&self.slots, sockets], is_known.then_some(&self.tcp_nodes))
    }

    /// The endpoint dials this address, or a node has connected from it.
    pub(super) fn note_node(&self, transport: Transport, remote: SocketAddr) {
        let source = source(transport, remote);
        let mut addresses = self.node_addresses();
        if addresses.insert(source) && addresses.len() > NODE_ADDRESSES_MAX {
            *addresses = [source].into();
        }
    }

    fn admit<'a>(
        &'a self,
        limits: &[&Arc<Semaphore>],
        reserve: Option<&'a Reserve>,
    ) -> Option<Admitted<'a>> {
        let take = |limits: &[&Arc<Semaphore>]| -> Option<Vec<_>> {
            limits.iter().map(|&limit| Arc::clone(limit).try_acquire_owned().ok()).collect()
        };
        let slots = take(limits).or_else(|| take(&[&reserve?.slots]))?;
        let handshakes = reserve.map_or(&self.handshakes, |reserve| &reserve.handshakes);
        Some(Admitted { slots, handshakes, has_node_address: reserve.is_some() })
    }

    fn node_addresses(&self) -> MutexGuard<'_, BTreeSet<SocketAddr>> {
        self.node_addresses.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// What all connections of a peer have in common. A socket for both families reports IPv4 addresses as IPv6.
fn source(transport: Transport, remote: SocketAddr) -> SocketAddr {
    let port = if transport == Transport::Tcp { 0 } else { remote.port() };
    SocketAddr::new(remote.ip().to_canonical(), port)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn nodes_have_their_own_slots_and_handshakes_on_each_transport() {
        let admission = Admission::new(&Options { connections_max: 1, ..Options::default() });
        let address = |text: &str| text.parse::<SocketAddr>().unwrap();
        let (local, sockets) = (address("192.0.2.9:7070"), Arc::new(Semaphore::new(1)));
        let tcp = |remote| admission.admit_tcp(address(remote), local.ip(), &sockets);
        for over in [Transport::Tcp, Transport::Quic] {
            admission.note_node(over, address("192.0.2.1:7070"));
            admission.note_node(over, address("192.0.2.9:7071"));
        }
        let client = tcp("192.0.2.2:7070").unwrap();
        assert!(tcp("192.0.2.2:7071").is_none());
        assert!(tcp("192.0.2.9:7071").is_none());
        assert!(admission.admit_quic(address("192.0.2.1:7071")).is_none());

        let of_host = Vec::from_iter(core::iter::from_fn(|| tcp("[::ffff:192.0.2.1]:40000")));
        assert_eq!(of_host.len(), NODE_SLOTS);
        let node = admission.admit_quic(address("192.0.2.1:7070")).unwrap();
        let queues = [&client, &of_host[0], &node].map(|of| core::ptr::from_ref(of.handshakes));
        assert_eq!(BTreeSet::from(queues).len(), 3);
    }
}
