//! The limits, event queue and registry that the connections of one endpoint share.

use core::panic::AssertUnwindSafe;
use core::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, PoisonError};

use bytes::Bytes;
use tokio::runtime::{self, Handle};
use tokio::sync::{OnceCell, OwnedSemaphorePermit, Semaphore, mpsc};

use super::admission::Admission;
use super::budget::InboundBudget;
use super::close::CloseReason;
use super::event::{Event, Inbound, Inspected};
use super::frame::{self, Buffers};
use super::stats::Counters;
use super::tcp::registry::Connections;
use super::threads::{NetworkThreads, Placement};
use super::{ConnectionId, Lane, Options};

/// No hello is longer.
const HELLO_BYTES_MAX: usize = 4096;

/// What all connections of an endpoint share.
pub(super) struct Context {
    pub(super) options: Options,
    pub(super) events: mpsc::Sender<Event>,
    inbound_budget: InboundBudget,
    /// If the owner has set it, it replaces the other one for every peer that is not known to be a node.
    pub(super) client_budget: OnceCell<InboundBudget>,
    pub(super) buffers: Buffers,
    pub(super) admission: Admission,
    pub(super) dials: Arc<Semaphore>,
    pub(super) tcp: Connections,
    /// With the endpoint's own runtime, which does not call it.
    pub(super) inspect: OnceCell<(Inspect, runtime::Id)>,
    placement: Mutex<Arc<Placement>>,
    next_id: AtomicU64,
}

pub(super) type Inspect = Box<dyn Fn(ConnectionId, &[Bytes]) -> Inspected + Send + Sync>;

impl Context {
    /// To be called on the endpoint's runtime.
    pub(super) fn new(options: Options, events: mpsc::Sender<Event>) -> Self {
        Self {
            events,
            inbound_budget: InboundBudget::new(options.inbound_bytes_max, 0),
            client_budget: OnceCell::new(),
            buffers: frame::buffers(2 * options.inbound_bytes_max.max(options.frame_bytes_max)),
            admission: Admission::new(&options),
            dials: Arc::new(Semaphore::new(options.connections_max)),
            tcp: Connections::new(),
            inspect: OnceCell::new(),
            placement: Mutex::new(Arc::new(Placement::new(&NetworkThreads::default()))),
            next_id: AtomicU64::new(1),
            options,
        }
    }

    /// Applies to later connections.
    pub(super) fn use_threads(&self, threads: &NetworkThreads) {
        let placement = Arc::new(Placement::new(threads));
        *self.placement.lock().unwrap_or_else(PoisonError::into_inner) = placement;
    }

    pub(super) fn placement(&self) -> Arc<Placement> {
        Arc::clone(&self.placement.lock().unwrap_or_else(PoisonError::into_inner))
    }

    pub(super) fn next_id(&self) -> ConnectionId {
        ConnectionId(self.next_id.fetch_add(1, Ordering::Relaxed))
    }

    pub(super) fn reason(&self, error: &quinn::ConnectionError) -> CloseReason {
        CloseReason::from_quinn(error, &self.options.protocols)
    }

    /// The budget of a connection's latest frames. A node's hello must not wait for the clients' budget.
    pub(super) fn budget(&self, is_node: &AtomicBool, received: &Counters) -> &InboundBudget {
        let may_be_hello = received.frames_received.load(Ordering::Relaxed) == 1
            && received.bytes_received.load(Ordering::Relaxed) <= HELLO_BYTES_MAX as u64;
        let is_client = !(may_be_hello || is_node.load(Ordering::Relaxed));
        self.client_budget.get().filter(|_| is_client).unwrap_or(&self.inbound_budget)
    }

    /// Gives received frames to the owner, once there is budget and room among the events. False: the owner
    /// is gone.
    pub(super) async fn deliver(
        &self,
        connection: ConnectionId,
        lane: Lane,
        frames: Vec<Bytes>,
        budget: &InboundBudget,
    ) -> bool {
        let budget = budget.acquire(&frames).await;
        self.events.send(self.event(connection, lane, frames, budget)).await.is_ok()
    }

    /// Like [`Context::deliver`], but returns the frames instead of waiting.
    pub(super) fn try_deliver(
        &self,
        connection: ConnectionId,
        lane: Lane,
        frames: Vec<Bytes>,
        budget: &InboundBudget,
    ) -> Result<(), Vec<Bytes>> {
        let budget = budget.try_acquire(&frames);
        let (Some(budget), Ok(room)) = (budget, self.events.try_reserve()) else {
            return Err(frames);
        };
        room.send(self.event(connection, lane, frames, budget));
        Ok(())
    }

    fn event(
        &self,
        connection: ConnectionId,
        lane: Lane,
        frames: Vec<Bytes>,
        budget: OwnedSemaphorePermit,
    ) -> Event {
        let inspect = self.inspect.get().filter(|(_, own)| *own != Handle::current().id());
        let inspected = AssertUnwindSafe(inspect.map(|(inspect, _)| inspect(connection, &frames)));
        Event::Frames(Inbound { connection, lane, frames, budget: Some(budget), inspected })
    }
}
