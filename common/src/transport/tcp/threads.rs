//! Network threads: they run handshakes, encryption and socket calls beside the endpoint's own thread.
//!
//! Each hop between threads adds a wake-up to a request. So the first few connections stay on the endpoint's
//! thread, unless they carry bulk data or that thread is busy.

use core::sync::atomic::{AtomicUsize, Ordering};
use std::io;
use std::sync::Arc;
use std::thread::JoinHandle;

use tokio::runtime::{Builder, Handle};
use tokio::sync::{OwnedSemaphorePermit, Semaphore, oneshot};

use super::relay::Relay;

/// Connections that stay on the endpoint's thread although there are network threads.
pub(super) const LOCAL_CONNECTIONS_MAX: usize = 16;

/// Threads for an endpoint's TCP connections. Dropping this ends them and their connections, so close the
/// endpoint first.
#[derive(Debug, Default)]
pub struct NetworkThreads {
    threads: Vec<(Handle, oneshot::Sender<()>, JoinHandle<()>)>,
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

    /// How many there are.
    #[must_use]
    pub const fn count(&self) -> usize {
        self.threads.len()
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
    local_slots: Arc<Semaphore>,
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
            local_slots: Arc::new(Semaphore::new(LOCAL_CONNECTIONS_MAX)),
        }
    }

    /// Where a new connection runs. One with a slot moves to [`Placement::busy`] when it carries bulk data.
    pub(super) fn first(&self) -> (&Thread, Option<OwnedSemaphorePermit>) {
        match Arc::clone(&self.local_slots).try_acquire_owned() {
            Ok(slot) if !self.network.is_empty() => (&self.own, Some(slot)),
            _ => (self.busy(), None),
        }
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
}
