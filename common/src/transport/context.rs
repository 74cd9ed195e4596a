//! The limits, event queue and registry that the connections of one endpoint share.

use core::panic::AssertUnwindSafe;
use core::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, PoisonError};

use bytes::Bytes;
use tokio::runtime::{self, Handle};
use tokio::sync::{OnceCell, OwnedSemaphorePermit, Semaphore, mpsc};

use super::budget::InboundBudget;
use super::close::CloseReason;
use super::event::{Event, Inbound, Inspected};
use super::frame::{self, Buffers};
use super::handshakes::Handshakes;
use super::tcp::registry::Connections;
use super::threads::{NetworkThreads, Placement};
use super::{ConnectionId, Lane, Options};

/// Two for each node of the largest cluster, so that a link can be replaced.
const NODE_SLOTS: usize = 256;

/// What all connections of an endpoint share.
pub(super) struct Context {
    pub(super) options: Options,
    pub(super) events: mpsc::Sender<Event>,
    /// For the connections that the owner has given no other.
    inbound_budget: InboundBudget,
    pub(super) buffers: Buffers,
    pub(super) slots: Arc<Semaphore>,
    /// For nodes, when all other slots are taken.
    pub(super) node_slots: Arc<Semaphore>,
    pub(super) dials: Arc<Semaphore>,
    pub(super) handshakes: Handshakes,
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
            buffers: frame::buffers(2 * options.inbound_bytes_max.max(options.frame_bytes_max)),
            slots: Arc::new(Semaphore::new(options.connections_max)),
            node_slots: Arc::new(Semaphore::new(NODE_SLOTS)),
            dials: Arc::new(Semaphore::new(options.connections_max)),
            handshakes: Handshakes::new(options.attempt_deadline / 2),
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

    /// Gives received frames to the owner, once there is budget and room among the events. False: the owner
    /// is gone.
    pub(super) async fn deliver(
        &self,
        connection: ConnectionId,
        lane: Lane,
        frames: Vec<Bytes>,
        budget: Option<&InboundBudget>,
    ) -> bool {
        let budget = budget.unwrap_or(&self.inbound_budget).acquire(&frames).await;
        self.events.send(self.event(connection, lane, frames, budget)).await.is_ok()
    }

    /// Like [`Context::deliver`], but returns the frames instead of waiting.
    pub(super) fn try_deliver(
        &self,
        connection: ConnectionId,
        lane: Lane,
        frames: Vec<Bytes>,
        budget: Option<&InboundBudget>,
    ) -> Result<(), Vec<Bytes>> {
        let budget = budget.unwrap_or(&self.inbound_budget).try_acquire(&frames);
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
