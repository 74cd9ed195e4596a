//! Network threads: they run handshakes, encryption and socket calls beside the endpoint's own thread.
//!
//! Each hop between threads adds a wake-up to a request. So the first few connections stay on the endpoint's
//! thread; over TCP only until they carry bulk data or that thread is busy. A runtime runs its ready tasks in
//! turn, so thousands of connections on that thread would delay the heartbeats between nodes.

use core::net::SocketAddr;
use core::sync::atomic::{AtomicUsize, Ordering};
use std::collections::BTreeSet;
use std::io;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::thread::JoinHandle;

use tokio::runtime::{Builder, Handle};
use tokio::sync::{OwnedSemaphorePermit, Semaphore, oneshot};

use super::relay::Relay;

/// TCP connections that start on the endpoint's thread although there are network threads.
pub(super) const LOCAL_CONNECTIONS_MAX: usize = 16;
/// Connections that stay on that thread for good. They are QUIC's, and with an overflow thread also TCP's.
pub(super) const FIXED_CONNECTIONS_MAX: usize = 256;
/// The addresses that an endpoint remembers having dialed. Beyond that, it starts anew.
const DIALED_ADDRESSES_MAX: usize = 1024;

/// Threads for an endpoint's connections. Dropping this ends them and their connections, so close the
/// endpoint first.
#[derive(Debug, Default)]
pub struct NetworkThreads {
    threads: Vec<(Handle, oneshot::Sender<()>, JoinHandle<()>)>,
    is_overflow: bool,
}

impl NetworkThreads {
    /// Starts `count` threads, which may be none.
    ///
    /// # Errors
    /// If the system refuses a thread or its event queue.
    pub fn start(count: usize) -> io::Result<Self> {
        let mut started = Self::default();
        for index in 0..count {
            let (stop, stopped) = oneshot::channel();
            // A runtime must not be dropped inside another one, so its own thread builds it.
            let (built, handle) = std::sync::mpsc::channel();
            let run = move || match Builder::new_current_thread().enable_all().build() {
                Ok(runtime) => {
                    let _ = built.send(Ok(runtime.handle().clone()));
                    let _ = runtime.block_on(stopped);
                }
                Err(error) => drop(built.send(Err(error))),
            };
            let thread = std::thread::Builder::new().name(format!("network-{index}")).spawn(run)?;
            started.threads.push((handle.recv().map_err(io::Error::other)??, stop, thread));
        }
        Ok(started)
    }

    /// For a host without a spare core: one thread that takes only the connections beyond a few hundred.
    ///
    /// # Errors
    /// As [`NetworkThreads::start`].
    #[doc(hidden)]
    pub fn overflow() -> io::Result<Self> {
        let mut started = Self::start(1)?;
        started.is_overflow = true;
        Ok(started)
    }

    /// How many there are, without an overflow thread.
    #[must_use]
    pub const fn count(&self) -> usize {
        if self.is_overflow { 0 } else { self.threads.len() }
    }
}

impl Drop for NetworkThreads {
    fn drop(&mut self) {
        for (_, stop, thread) in self.threads.drain(..) {
            drop(stop);
            let _ = thread.join();
        }
    }
}

/// Chooses the thread of each connection.
#[derive(Debug)]
pub(super) struct Placement {
    own: Thread,
    network: Vec<Thread>,
    next: AtomicUsize,
    /// `None` with an overflow thread, to which no connection moves.
    local_slots: Option<Arc<Semaphore>>,
    fixed_slots: Arc<Semaphore>,
    /// Over QUIC, a node's connections come from the address that it listens on.
    dialed: Mutex<BTreeSet<SocketAddr>>,
}

/// The place of a TCP connection on the endpoint's thread.
pub(super) enum Slot {
    /// It moves to [`Placement::busy`] when it carries bulk data, or that thread is busy.
    UntilBusy(OwnedSemaphorePermit),
    Fixed(OwnedSemaphorePermit),
}

#[derive(Clone, Debug)]
pub(super) struct Thread {
    pub(super) runtime: Handle,
    /// `None` for the endpoint's own.
    pub(super) relay: Option<Relay>,
}

impl Placement {
    /// To be called on the endpoint's runtime.
    pub(super) fn new(threads: &NetworkThreads) -> Self {
        let network = threads.threads.iter().map(|(runtime, ..)| Thread {
            runtime: runtime.clone(),
            relay: Some(Relay::start(runtime)),
        });
        Self {
            own: Thread { runtime: Handle::current(), relay: None },
            network: network.collect(),
            next: AtomicUsize::new(0),
            local_slots: (!threads.is_overflow)
                .then(|| Arc::new(Semaphore::new(LOCAL_CONNECTIONS_MAX))),
            fixed_slots: Arc::new(Semaphore::new(FIXED_CONNECTIONS_MAX)),
            dialed: Mutex::default(),
        }
    }

    /// Where a new TCP connection runs.
    pub(super) fn first_of_tcp(&self) -> (&Thread, Option<Slot>) {
        let (slots, slot): (_, fn(_) -> _) = match &self.local_slots {
            Some(slots) => (slots, Slot::UntilBusy),
            None => (&self.fixed_slots, Slot::Fixed),
        };
        let (thread, permit) = self.within(slots);
        (thread, permit.map(slot))
    }

    /// Where a client's QUIC connection runs.
    pub(super) fn of_quic(&self) -> (&Thread, Option<OwnedSemaphorePermit>) {
        self.within(&self.fixed_slots)
    }

    /// Whether a QUIC connection from this address is another node's.
    pub(super) fn was_dialed(&self, remote: SocketAddr) -> bool {
        self.dialed().contains(&canonical(remote))
    }

    pub(super) fn note_dialed(&self, remote: SocketAddr) {
        let mut dialed = self.dialed();
        if dialed.len() == DIALED_ADDRESSES_MAX {
            dialed.clear();
        }
        dialed.insert(canonical(remote));
    }

    /// The next network thread, or the endpoint's own if there is none.
    pub(super) fn busy(&self) -> &Thread {
        let index = self.next.fetch_add(1, Ordering::Relaxed).checked_rem(self.network.len());
        index.map_or(&self.own, |index| &self.network[index])
    }

    /// Where handshakes run. It does not take part in the rotation, which would then skip threads.
    pub(super) fn handshake(&self, number: usize) -> &Handle {
        &number
            .checked_rem(self.network.len())
            .map_or(&self.own, |index| &self.network[index])
            .runtime
    }

    fn within(&self, slots: &Arc<Semaphore>) -> (&Thread, Option<OwnedSemaphorePermit>) {
        match Arc::clone(slots).try_acquire_owned() {
            Ok(slot) if !self.network.is_empty() => (&self.own, Some(slot)),
            _ => (self.busy(), None),
        }
    }

    fn dialed(&self) -> MutexGuard<'_, BTreeSet<SocketAddr>> {
        self.dialed.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// A socket for both families reports IPv4 addresses as IPv6.
fn canonical(address: SocketAddr) -> SocketAddr {
    SocketAddr::new(address.ip().to_canonical(), address.port())
}
