//! The limits, event queue and registry that the connections of one endpoint share.

use core::panic::AssertUnwindSafe;
use core::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, PoisonError};

use bytes::Bytes;
use tokio::runtime::{self, Handle};
use tokio::sync::{OnceCell, OwnedSemaphorePermit, Semaphore, mpsc};

use super::close::CloseReason;
use super::event::{Event, Inbound, Inspected};
use super::frame::{self, Buffers};
use super::tcp::registry::Connections;
use super::threads::{NetworkThreads, Placement};
use super::{ConnectionId, Lane, Options};

/// What all connections of an endpoint share.
pub(super) struct Context {
    pub(super) options: Options,
    pub(super) events: mpsc::Sender<Event>,
    /// Bytes that received frames may take until their owner has them.
    inbound_budget: Arc<Semaphore>,
    pub(super) buffers: Buffers,
    pub(super) slots: Arc<Semaphore>,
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
            inbound_budget: Arc::new(Semaphore::new(options.inbound_bytes_max)),
            buffers: frame::buffers(2 * options.inbound_bytes_max.max(options.frame_bytes_max)),
            slots: Arc::new(Semaphore::new(options.connections_max)),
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

    /// Gives received frames to the owner, once there is budget and room among the events. False: the owner
    /// is gone.
    pub(super) async fn deliver(
        &self,
        connection: ConnectionId,
        lane: Lane,
        frames: Vec<Bytes>,
    ) -> bool {
        let budget = Arc::clone(&self.inbound_budget).acquire_many_owned(self.budget_for(&frames));
        let Ok(budget) = budget.await else { return false };
        self.events.send(self.event(connection, lane, frames, budget)).await.is_ok()
    }

    /// Like [`Context::deliver`], but returns the frames instead of waiting.
    pub(super) fn try_deliver(
        &self,
        connection: ConnectionId,
        lane: Lane,
        frames: Vec<Bytes>,
    ) -> Result<(), Vec<Bytes>> {
        let budget =
            Arc::clone(&self.inbound_budget).try_acquire_many_owned(self.budget_for(&frames));
        let (Ok(budget), Ok(room)) = (budget, self.events.try_reserve()) else {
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

    /// A batch above the whole budget takes all of it.
    fn budget_for(&self, frames: &[Bytes]) -> u32 {
        let bytes =
            frames.iter().map(Bytes::len).sum::<usize>().min(self.options.inbound_bytes_max);
        u32::try_from(bytes).expect("Options::check keeps the budget within 32 bits")
    }
}
