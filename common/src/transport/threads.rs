//! Network threads: they run handshakes, encryption and socket calls beside the endpoint's own thread.
//!
//! Each hop between threads adds a wake-up to a request. So the first few connections stay on the endpoint's
//! thread; over TCP only until they carry bulk data or that thread is busy. A runtime runs its ready tasks in
//! turn, so a node's link shares no thread with thousands of connections: they would delay its heartbeats.

use core::sync::atomic::{AtomicUsize, Ordering};
use std::io;
use std::sync::Arc;
use std::thread::JoinHandle;

use tokio::runtime::{Builder, Handle};
use tokio::sync::{OwnedSemaphorePermit, Semaphore, oneshot};

use super::relay::Relay;

/// TCP connections that start on the endpoint's thread although there are network threads.
pub(super) const LOCAL_CONNECTIONS_MAX: usize = 16;
/// Connections that stay on that thread for good. They are QUIC's, and with an overflow thread also TCP's.
pub(super) const FIXED_CONNECTIONS_MAX: usize = 256;

/// Threads for an endpoint's connections. Dropping this ends them and their connections, so close the
/// endpoint first.
#[derive(Debug, Default)]
pub struct NetworkThreads {
    threads: Vec<Running>,
    /// For the TCP links of nodes. Present if there are others, apart from an overflow thread.
    of_nodes: Option<Running>,
    is_overflow: bool,
}

/// A thread with its runtime. Dropping this ends it.
#[derive(Debug)]
struct Running {
    runtime: Handle,
    stop: Option<(oneshot::Sender<()>, JoinHandle<()>)>,
}

impl NetworkThreads {
    /// Starts `count` threads, which may be none. If there are any, one more takes the TCP links of nodes.
    ///
    /// # Errors
    /// If the system refuses a thread or its event queue.
    pub fn start(count: usize) -> io::Result<Self> {
        let threads = (0..count).map(|index| Running::start(format!("network-{index}")));
        let threads = threads.collect::<io::Result<_>>()?;
        let of_nodes =
            (count > 0).then(|| Running::start("network-nodes".to_owned())).transpose()?;
        Ok(Self { threads, of_nodes, is_overflow: false })
    }

    /// For a host without a spare core: one thread that takes only the connections beyond a few hundred.
    ///
    /// # Errors
    /// As [`NetworkThreads::start`].
    #[doc(hidden)]
    pub fn overflow() -> io::Result<Self> {
        let threads = vec![Running::start("network-0".to_owned())?];
        Ok(Self { threads, of_nodes: None, is_overflow: true })
    }

    /// How many there are for clients, without an overflow thread.
    #[must_use]
    pub const fn count(&self) -> usize {
        if self.is_overflow { 0 } else { self.threads.len() }
    }
}

impl Running {
    fn start(name: String) -> io::Result<Self> {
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
        let thread = std::thread::Builder::new().name(name).spawn(run)?;
        let runtime = handle.recv().map_err(io::Error::other)??;
        Ok(Self { runtime, stop: Some((stop, thread)) })
    }
}

impl Drop for Running {
    fn drop(&mut self) {
        if let Some((stop, thread)) = self.stop.take() {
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
    of_nodes: Option<Thread>,
    next: AtomicUsize,
    /// `None` with an overflow thread, to which no connection moves.
    local_slots: Option<Arc<Semaphore>>,
    fixed_slots: Arc<Semaphore>,
}

/// Where a TCP connection runs, and so when it moves to [`Placement::next_of_tcp`].
pub(super) enum Place {
    /// On the endpoint's thread, until it carries bulk data or that thread is busy.
    UntilBusy {
        _slot: OwnedSemaphorePermit,
    },
    /// Until its peer turns out to be a node.
    WithClients,
    /// Unless its peer turns out to be a client.
    WithNodes,
    Fixed {
        _slot: Option<OwnedSemaphorePermit>,
    },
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
        let thread = |Running { runtime, .. }: &Running| Thread {
            runtime: runtime.clone(),
            relay: Some(Relay::start(runtime)),
        };
        Self {
            own: Thread { runtime: Handle::current(), relay: None },
            network: threads.threads.iter().map(thread).collect(),
            of_nodes: threads.of_nodes.as_ref().map(thread),
            next: AtomicUsize::new(0),
            local_slots: (!threads.is_overflow)
                .then(|| Arc::new(Semaphore::new(LOCAL_CONNECTIONS_MAX))),
            fixed_slots: Arc::new(Semaphore::new(FIXED_CONNECTIONS_MAX)),
        }
    }

    /// Where a new TCP connection runs.
    pub(super) fn first_of_tcp(&self, has_node_address: bool) -> (&Thread, Place) {
        let (thread, slot) = self.within(self.local_slots.as_ref().unwrap_or(&self.fixed_slots));
        let place = match slot {
            Some(slot) if self.local_slots.is_some() => Place::UntilBusy { _slot: slot },
            slot if slot.is_some() || self.network.is_empty() => Place::Fixed { _slot: slot },
            _ if has_node_address => return self.next_of_tcp(true),
            _ => Place::WithClients,
        };
        (thread, place)
    }

    /// Where a TCP connection moves to.
    pub(super) fn next_of_tcp(&self, is_node: bool) -> (&Thread, Place) {
        if is_node {
            (self.of_nodes(), Place::WithNodes)
        } else {
            (self.busy(), Place::WithClients)
        }
    }

    /// Where a QUIC connection runs. It cannot move.
    pub(super) fn of_quic(&self, is_node: bool) -> (&Thread, Option<OwnedSemaphorePermit>) {
        if is_node { (&self.own, None) } else { self.within(&self.fixed_slots) }
    }

    /// The next network thread, or the endpoint's own if there is none.
    pub(super) fn busy(&self) -> &Thread {
        let index = self.next.fetch_add(1, Ordering::Relaxed).checked_rem(self.network.len());
        index.map_or(&self.own, |index| &self.network[index])
    }

    /// Where handshakes run. It does not take part in the rotation, which would then skip threads.
    pub(super) fn handshake(&self, number: usize, has_node_address: bool) -> &Handle {
        if has_node_address {
            return &self.of_nodes().runtime;
        }
        &number
            .checked_rem(self.network.len())
            .map_or(&self.own, |index| &self.network[index])
            .runtime
    }

    fn of_nodes(&self) -> &Thread {
        self.of_nodes.as_ref().unwrap_or(&self.own)
    }

    fn within(&self, slots: &Arc<Semaphore>) -> (&Thread, Option<OwnedSemaphorePermit>) {
        match Arc::clone(slots).try_acquire_owned() {
            Ok(slot) if !self.network.is_empty() => (&self.own, Some(slot)),
            _ => (self.busy(), None),
        }
    }
}
