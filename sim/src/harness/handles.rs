//! What a test and its processes call.

use core::fmt;
use core::pin::{Pin, pin};
use core::task::{Context, Poll};
use core::time::Duration;
use std::rc::Rc;

use client::handle::SessionHandle;
use futures_channel::oneshot;
use futures_util::FutureExt;
use futures_util::future::{Either, select};
use millrace_client::{Clock, Database};

use super::context::ProcessClock;
use super::state::{Action, RESTART_MS, Slot, State, TEST};
use super::{Body, Result, Store};
use crate::tasks::Executor;
use crate::timeline::Kind;

/// The simulation as the test or one process sees it. Cheap to clone, and valid only in that process.
#[derive(Clone)]
pub struct Sim {
    pub(super) me: Process,
    pub(super) db: Database,
    pub(super) session: SessionHandle,
    pub(super) executor: Rc<Executor>,
    pub(super) clock: ProcessClock,
}

/// Controls a process that [`Sim::start`] started. Dropping it leaves the process running.
#[derive(Clone)]
pub struct Process {
    pub(super) state: Rc<State>,
    pub(super) slot: Rc<Slot>,
}

/// Resolves to the output of a task. Dropping it leaves the task running.
#[derive(Debug)]
pub struct JoinHandle<T>(oneshot::Receiver<T>);

/// An outcome to force on a transaction. Checkpoints and changes to the catalog are not affected.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Force {
    /// Another client commits a write conflict range on something that the transaction read, without
    /// changing any data. This waits for a transaction that reads or takes a read lock.
    Conflict,
    /// The transaction commits, but the reply is lost and the connections break. The client finds out
    /// the outcome by itself.
    LostReply,
    /// The transaction commits, but the reply is lost and the cluster is unreachable for 35 s. With the
    /// default timeout, the call fails with
    /// [`is_outcome_unknown`](millrace_client::Error::is_outcome_unknown).
    UnknownOutcome,
    /// The leader is killed while the transaction is on its way, and restarts after a second.
    Failover,
    /// The transaction commits, and the process crashes before it gets the reply. Not for the test itself.
    CrashAfterCommit,
}

impl Sim {
    /// This process's connection to the cluster.
    #[must_use]
    pub const fn db(&self) -> &Database {
        &self.db
    }

    /// This process's durable store.
    #[must_use]
    pub fn store(&self) -> &Store {
        self.me.store()
    }

    /// Starts a process with its own connection and store.
    ///
    /// `body` runs again after each crash, and after it returns a [`millrace_client::Error`] that is
    /// retryable or has an unknown outcome. Any other error fails the test. The process ends when `body`
    /// returns `Ok`.
    ///
    /// # Panics
    /// If the name is taken, or 256 processes have been started.
    pub fn start(&self, name: &str, body: impl AsyncFn(Self) -> Result + 'static) -> Process {
        let state = self.me.state.clone();
        Process { slot: state.add(name, Body::new(body)), state }
    }

    /// Runs a task in this process. It ends with the process.
    pub fn spawn<T: 'static>(&self, task: impl Future<Output = T> + 'static) -> JoinHandle<T> {
        let (sender, output) = oneshot::channel();
        self.executor.spawn(Box::pin(task.map(|output| drop(sender.send(output)))));
        JoinHandle(output)
    }

    /// Waits in virtual time.
    pub fn sleep(&self, duration: Duration) -> impl Future<Output = ()> + Send + use<> {
        self.clock.sleep(duration)
    }

    /// The output of `future`, or `None` if it takes longer than `duration` of virtual time and is dropped.
    pub fn timeout<F: Future>(
        &self,
        duration: Duration,
        future: F,
    ) -> impl Future<Output = Option<F::Output>> + use<F> {
        let timer = self.clock.sleep(duration);
        async move {
            match select(pin!(future), timer).await {
                Either::Left((output, _)) => Some(output),
                Either::Right(_) => None,
            }
        }
    }

    /// The virtual time since the cluster was started. All processes see the same.
    #[must_use]
    pub fn now(&self) -> Duration {
        Duration::from_nanos(self.clock.context.now().0)
    }

    /// A random number that the seed determines.
    #[must_use]
    pub fn random(&self) -> u64 {
        self.executor.random()
    }

    /// Adds a line to the timeline and to the report of a failure.
    pub fn log(&self, text: impl fmt::Display) {
        let text = text.to_string();
        self.clock.context.record(Kind::Operation, &text, &text);
    }

    /// Ends the random faults for the rest of the run, and restarts whatever is down.
    pub fn end_faults(&self) {
        self.me.state.push(Action::EndFaults);
    }

    /// Forces an outcome on this process's next transaction. Several apply in order, one per attempt.
    pub fn force(&self, force: Force) {
        self.me.force(force);
    }
}

impl Process {
    /// The process's durable store.
    #[must_use]
    pub fn store(&self) -> &Store {
        &self.slot.store
    }

    /// Waits until the process has returned `Ok` or has been stopped.
    pub async fn join(&self) {
        let _always_cancelled = self.slot.ended.clone().await;
    }

    /// Crashes the process if it is running. It restarts after 100 ms.
    pub fn crash(&self) {
        self.state.push(Action::Crash { node: self.slot.node, down_ms: RESTART_MS });
    }

    /// Crashes the process for good.
    pub fn stop(&self) {
        self.state.end(&self.slot);
    }

    /// Like [`Sim::force`]. It also applies after a restart.
    pub fn force(&self, force: Force) {
        assert!(
            force != Force::CrashAfterCommit || self.slot.node != TEST,
            "the test itself cannot crash: force CrashAfterCommit on a process from Sim::start"
        );
        self.slot.forces.borrow_mut().push_back(force);
    }
}

impl<T> Future for JoinHandle<T> {
    type Output = T;

    /// The task of a crashed process never completes.
    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<T> {
        match self.0.poll_unpin(cx) {
            Poll::Ready(Ok(output)) => Poll::Ready(output),
            _ => Poll::Pending,
        }
    }
}

impl fmt::Debug for Sim {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Sim").field(&self.me.slot.name).finish()
    }
}

impl fmt::Debug for Process {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Process").field(&self.slot.name).finish()
    }
}
