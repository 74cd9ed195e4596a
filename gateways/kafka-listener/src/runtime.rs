//! The gateway's clocks, randomness and tasks on tokio.

use std::rc::Rc;
use std::time::{Duration, Instant, UNIX_EPOCH};

use common::{Time, WallTime};
use futures_util::future::LocalBoxFuture;
use passwords::random_bytes;

/// Must be used inside a [`tokio::task::LocalSet`].
pub struct TokioRuntime(Instant);

impl TokioRuntime {
    /// Starts the monotonic clock.
    #[must_use]
    pub fn new() -> Rc<Self> {
        Rc::new(Self(Instant::now()))
    }
}

impl kafka::Runtime for TokioRuntime {
    fn now(&self) -> Time {
        Time::ZERO.plus(self.0.elapsed())
    }

    fn wall(&self) -> WallTime {
        WallTime(UNIX_EPOCH.elapsed().unwrap_or_default().as_micros() as u64)
    }

    fn random(&self) -> u64 {
        u64::from_le_bytes(random_bytes())
    }

    fn sleep(&self, duration: Duration) -> LocalBoxFuture<'static, ()> {
        Box::pin(tokio::time::sleep(duration))
    }

    fn spawn(&self, task: LocalBoxFuture<'static, ()>) {
        tokio::task::spawn_local(task);
    }
}
