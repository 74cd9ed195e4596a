//! The same connections over TLS 1.3 on TCP: the same certificates, lanes, limits and events as with QUIC.
//!
//! TCP leaves acknowledgements and segmentation to the kernel, so it takes less CPU, and it passes networks
//! that block UDP. Its lanes share one byte stream: a lost packet or a stalled reader delays all of them.
//!
//! | module | job |
//! |---|---|
//! | `open` | the listener, and both sides of the handshake |
//! | `task` | sends, receives and ends one connection |
//! | `chunk` | the bytes inside TLS |
//! | `socket` | TLS on a non-blocking socket |
//! | `queue` | the send queue, between threads (loom-tested) |
//! | `threads` | network threads, and which one a connection runs on |

mod chunk;
mod open;
mod queue;
mod socket;
mod task;
#[cfg(test)]
mod tests;
mod threads;

use core::net::SocketAddr;
use core::sync::atomic::{AtomicUsize, Ordering};
use core::time::Duration;
use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, PoisonError};

use rustls::pki_types::CertificateDer;
use tokio::sync::{OwnedSemaphorePermit, watch};
use tokio::time::timeout;

use self::chunk::Control;
pub(super) use self::open::{Opened, accept, connect, dial, listen};
use self::queue::{PushError, SendQueue, State};
use self::task::Task;
pub use self::threads::NetworkThreads;
use self::threads::Placement;
use super::connection::Counters;
use super::endpoint::Context;
use super::{
    CloseCode, CloseReason, Connection, ConnectionId, Drained, Event, LANES, Lane, SendError,
};
use crate::wire::Frame;

/// What the handles and the task of a TCP connection share.
#[derive(Debug)]
pub(super) struct Link {
    pub(super) id: ConnectionId,
    pub(super) remote: SocketAddr,
    pub(super) certificates: Vec<CertificateDer<'static>>,
    /// Measured during the handshake, like the segment size.
    pub(super) rtt: Duration,
    pub(super) segment_bytes: u16,
    pub(super) frame_bytes_max: usize,
    pub(super) queue_bytes_max: AtomicUsize,
    pub(super) counters: Counters,
    queue: SendQueue<Frame, Ending, LANES>,
    /// Bytes of each lane that are not encrypted yet.
    queued: [AtomicUsize; LANES],
    /// Set when the socket is closed.
    drained: watch::Sender<Option<Drained>>,
}

/// How a connection ends.
#[derive(Clone, Debug)]
struct Ending {
    /// For the owner.
    reason: CloseReason,
    /// For the peer.
    notice: Option<Control>,
}

impl Link {
    pub(super) fn try_send(&self, lane: Lane, frame: Frame) -> Result<(), SendError> {
        let (queued, bytes) = (&self.queued[lane.index()], frame.len());
        let before = queued.fetch_add(bytes, Ordering::Relaxed);
        let pushed = if before + bytes <= self.queue_bytes_max.load(Ordering::Relaxed) {
            self.queue.push(lane.index(), frame)
        } else if matches!(self.queue.state(), State::Open) {
            Err(PushError::Full)
        } else {
            Err(PushError::Closed)
        };
        pushed.map_err(|error| {
            queued.fetch_sub(bytes, Ordering::Relaxed);
            if error == PushError::Full { SendError::Full } else { SendError::Closed }
        })
    }

    pub(super) fn queued_bytes(&self, lane: Lane) -> usize {
        self.queued[lane.index()].load(Ordering::Relaxed)
    }

    pub(super) fn is_closed(&self) -> bool {
        matches!(self.queue.state(), State::Closed(_))
    }

    pub(super) fn close(&self, code: CloseCode, reason: &str) {
        self.queue.close(Ending::local(code, reason));
    }

    pub(super) async fn drain(&self, code: CloseCode, reason: &str, deadline: Duration) -> Drained {
        self.queue.drain(Ending::local(code, reason));
        let mut drained = self.drained.subscribe();
        let ended = timeout(deadline, drained.wait_for(Option::is_some)).await;
        self.close(code, reason);
        ended.ok().and_then(|ended| *ended.ok()?).unwrap_or(Drained::Cut)
    }
}

impl Ending {
    fn local(code: CloseCode, reason: &str) -> Self {
        Self { reason: CloseReason::Local, notice: Some(Control::close(code, reason)) }
    }

    const fn silent(reason: CloseReason) -> Self {
        Self { reason, notice: None }
    }
}

/// A connection whose task has not begun: the owner hears of it before its first frame.
pub(super) struct Unstarted {
    registration: Registration,
    opened: Opened,
}

impl Unstarted {
    pub(super) fn new(
        context: &Arc<Context>,
        opened: Opened,
        slots: Vec<OwnedSemaphorePermit>,
    ) -> Self {
        let options = &context.options;
        let link = Arc::new(Link {
            id: context.next_id(),
            remote: opened.remote,
            certificates: opened.tls.peer_certificates().unwrap_or_default().to_vec(),
            rtt: opened.rtt,
            segment_bytes: opened.segment_bytes,
            frame_bytes_max: options.frame_bytes_max,
            queue_bytes_max: AtomicUsize::new(options.queue_bytes_max),
            counters: Counters::default(),
            queue: SendQueue::new(options.queue_frames_max),
            queued: Default::default(),
            drained: watch::Sender::new(None),
        });
        context.tcp.insert(&link);
        Self {
            registration: Registration { link, context: Arc::clone(context), _slots: slots },
            opened,
        }
    }

    pub(super) fn connection(&self) -> Connection {
        Connection::tcp(Arc::clone(&self.registration.link))
    }

    pub(super) fn start(self) {
        let Opened { stream, tls, idle, .. } = self.opened;
        let placement = self.registration.context.tcp.placement();
        let (runtime, local_slot) = placement.first();
        Task::new(self.registration, local_slot, idle).spawn(runtime, Ok(stream), tls);
    }
}

/// A connection's entry in its endpoint, and its share of the connection limits.
struct Registration {
    link: Arc<Link>,
    context: Arc<Context>,
    _slots: Vec<OwnedSemaphorePermit>,
}

impl Drop for Registration {
    fn drop(&mut self) {
        let reason = CloseReason::Internal("the TCP connection's task has ended".to_owned());
        self.link.queue.close(Ending::silent(reason.clone()));
        self.context.tcp.remove(self.link.id);
        // Without the event, the owner would keep using the connection.
        if std::thread::panicking() {
            let (events, connection) = (self.context.events.clone(), self.link.id);
            let report = async move { events.send(Event::Closed { connection, reason }).await };
            self.context.tcp.placement().busy().spawn(report);
        }
    }
}

/// An endpoint's TCP connections.
pub(super) struct Connections {
    links: watch::Sender<BTreeMap<ConnectionId, Arc<Link>>>,
    /// Set once the endpoint is closed.
    ending: watch::Sender<Option<Ending>>,
    placement: Mutex<Arc<Placement>>,
}

impl Connections {
    /// To be called on the endpoint's runtime.
    pub(super) fn new() -> Self {
        Self {
            links: watch::Sender::default(),
            ending: watch::Sender::new(None),
            placement: Mutex::new(Arc::new(Placement::new(&NetworkThreads::default()))),
        }
    }

    /// Applies to later connections.
    pub(super) fn use_threads(&self, threads: &NetworkThreads) {
        let placement = Arc::new(Placement::new(threads));
        *self.placement.lock().unwrap_or_else(PoisonError::into_inner) = placement;
    }

    /// Closes every connection, and each one whose handshake ends later.
    pub(super) fn close(&self, code: CloseCode, reason: &str) {
        self.ending.send_replace(Some(Ending::local(code, reason)));
        self.links.borrow().values().for_each(|link| link.close(code, reason));
    }

    /// Waits until every socket is closed.
    pub(super) async fn wait_idle(&self) {
        let _ = self.links.subscribe().wait_for(BTreeMap::is_empty).await;
    }

    pub(super) fn is_closed(&self) -> bool {
        self.ending.borrow().is_some()
    }

    async fn closed(&self) {
        let _ = self.ending.subscribe().wait_for(Option::is_some).await;
    }

    fn placement(&self) -> Arc<Placement> {
        Arc::clone(&self.placement.lock().unwrap_or_else(PoisonError::into_inner))
    }

    /// Inserts before it checks, and `close` sets before it looks: one of the two closes the link.
    fn insert(&self, link: &Arc<Link>) {
        self.links.send_modify(|links| drop(links.insert(link.id, Arc::clone(link))));
        if let Some(ending) = &*self.ending.borrow() {
            link.queue.close(ending.clone());
        }
    }

    fn remove(&self, id: ConnectionId) {
        self.links.send_if_modified(|links| links.remove(&id).is_some());
    }
}
