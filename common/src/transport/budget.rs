//! Limits the received frames that an endpoint's owner has not handled yet.

use std::sync::Arc;

use bytes::Bytes;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

/// Bytes that some connections share. When they are used up, those connections stop reading.
#[derive(Clone, Debug)]
pub(super) struct InboundBudget {
    free: Arc<Semaphore>,
    bytes_max: u32,
    batch_bytes_min: usize,
}

impl InboundBudget {
    /// Each batch of frames counts as at least `batch_bytes_min`, which limits their number too.
    pub(super) fn new(bytes_max: usize, batch_bytes_min: usize) -> Self {
        let free = Arc::new(Semaphore::new(bytes_max));
        let bytes_max = u32::try_from(bytes_max).expect("a budget fits 32 bits");
        Self { free, bytes_max, batch_bytes_min }
    }

    pub(super) async fn acquire(&self, frames: &[Bytes]) -> OwnedSemaphorePermit {
        let permit = Arc::clone(&self.free).acquire_many_owned(self.cost(frames)).await;
        permit.expect("the semaphore is never closed")
    }

    pub(super) fn try_acquire(&self, frames: &[Bytes]) -> Option<OwnedSemaphorePermit> {
        Arc::clone(&self.free).try_acquire_many_owned(self.cost(frames)).ok()
    }

    /// A batch above the whole budget takes all of it.
    fn cost(&self, frames: &[Bytes]) -> u32 {
        let bytes = frames.iter().map(Bytes::len).sum::<usize>().max(self.batch_bytes_min);
        u32::try_from(bytes).unwrap_or(u32::MAX).min(self.bytes_max)
    }
}
