//! What the gateway needs from its host, and two ways of waiting that are built on it.

use core::cell::RefCell;
use core::pin::pin;
use core::time::Duration;
use std::rc::Rc;

use common::{Time, WallTime};
use futures_channel::oneshot;
use futures_util::FutureExt;
use futures_util::future::{Either, LocalBoxFuture, Shared, select};

use crate::error::{Failure, Result};

/// A single-threaded executor with clocks and randomness.
pub trait Runtime {
    /// The monotonic clock.
    fn now(&self) -> Time;
    /// The wall clock.
    fn wall(&self) -> WallTime;
    /// Random bits that differ between processes: producer and member ids are made of them.
    fn random(&self) -> u64;
    /// Completes after `duration`.
    fn sleep(&self, duration: Duration) -> LocalBoxFuture<'static, ()>;
    /// Runs `task` later, on this thread.
    fn spawn(&self, task: LocalBoxFuture<'static, ()>);
}

impl dyn Runtime {
    /// Drops `future` if it takes longer than `limit`.
    pub async fn timeout<T>(&self, limit: Duration, future: impl Future<Output = T>) -> Option<T> {
        match select(pin!(future), self.sleep(limit)).await {
            Either::Left((output, _)) => Some(output),
            Either::Right(_) => None,
        }
    }
}

/// Lets callers share rounds of an operation. One round runs at a time, and it starts after all of its
/// callers have arrived. A caller that gives up does not cancel it.
pub(crate) struct Rounds<I, O> {
    /// The input of the round that has not started yet.
    next: Rc<RefCell<Option<I>>>,
    latest: RefCell<Option<Shared<oneshot::Receiver<Result<O>>>>>,
}

impl<I: Default + 'static, O: Clone + 'static> Rounds<I, O> {
    pub(crate) fn new() -> Self {
        Self { next: Rc::default(), latest: RefCell::default() }
    }

    /// Adds to the next round's input and waits for its result. The first caller's `run` is used.
    pub(crate) async fn join<F: Future<Output = Result<O>>>(
        &self,
        runtime: &dyn Runtime,
        add: impl FnOnce(&mut I),
        run: impl FnOnce(I) -> F + 'static,
    ) -> Result<O> {
        if self.next.borrow().is_none() {
            let (sender, result) = oneshot::channel();
            let (previous, next) = (self.latest.replace(Some(result.shared())), self.next.clone());
            runtime.spawn(Box::pin(async move {
                if let Some(previous) = previous {
                    drop(previous.await);
                }
                let _cancelled = sender.send(run(next.take().unwrap_or_default()).await);
            }));
        }
        add(self.next.borrow_mut().get_or_insert_default());
        let result = self.latest.borrow().clone().expect("a round is scheduled");
        result.await.map_err(|_| Failure::unavailable())?
    }
}
