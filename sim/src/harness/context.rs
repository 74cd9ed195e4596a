//! The part of a test's state that `Send` types need: the running process, its clock and the run's digest.

use core::hash::Hash;
use core::time::Duration;
use std::sync::{Arc, Mutex, MutexGuard};

use common::{NodeId, Prng};
use futures_util::future::BoxFuture;
use millrace_client::Clock;

use crate::clock::Moment;
use crate::random::log_uniform;
use crate::tasks::VirtualClock;
use crate::timeline::{Kind, Recorder, Row};
use crate::trace::Trace;

/// Longer sleeps would overflow the clock. No test lasts this long.
const SLEEP_MAX: Duration = Duration::from_secs(100 * 365 * 86_400);
/// The range of the delays before and after a write to a store takes effect.
const WRITE_DELAY_NS: (u64, u64) = (50_000, 3_000_000);

#[derive(Clone)]
pub(super) struct Context {
    inner: Arc<Mutex<Inner>>,
    pub(super) recorder: Recorder,
}

struct Inner {
    /// Stays set after a panic, which tells whose it was.
    running: Option<(NodeId, VirtualClock)>,
    now: Moment,
    operations: u64,
    delays: Prng,
    digest: Trace,
}

/// The clock of one process.
#[derive(Clone)]
pub(super) struct ProcessClock {
    pub(super) context: Context,
    pub(super) node: NodeId,
    pub(super) clock: VirtualClock,
}

impl Context {
    pub(super) fn new(recorder: Recorder, delays: Prng) -> Self {
        let digest = Trace::new(false);
        let inner = Inner { running: None, now: Moment::ZERO, operations: 0, delays, digest };
        Self { inner: Arc::new(inner.into()), recorder }
    }

    pub(super) fn enter(&self, node: NodeId, clock: VirtualClock, now: Moment) {
        let mut inner = self.inner();
        (inner.running, inner.now) = (Some((node, clock)), now);
    }

    pub(super) fn leave(&self) {
        self.inner().running = None;
    }

    pub(super) fn running(&self) -> Option<NodeId> {
        self.inner().running.as_ref().map(|(node, _)| *node)
    }

    pub(super) fn now(&self) -> Moment {
        self.inner().now
    }

    pub(super) fn operations(&self) -> u64 {
        self.inner().operations
    }

    pub(super) fn count_operation(&self) {
        self.inner().operations += 1;
    }

    /// Adds `content` to the digest, and `text` to the running process's row of the timeline.
    pub(super) fn record(&self, kind: Kind, content: &impl Hash, text: &str) {
        let mut inner = self.inner();
        // Destructors also run when a process crashes. A real crash would leave no trace of them.
        let Some((node, _)) = inner.running else { return };
        inner.digest.value(content);
        self.recorder.record(inner.now, Row::Process(node), kind, text);
    }

    pub(super) fn digest(&self) -> u128 {
        self.inner().digest.hash()
    }

    /// Suspends the running process for half of a write.
    pub(super) fn write_delay(&self) -> BoxFuture<'static, ()> {
        let (clock, ns) = {
            let mut inner = self.inner();
            let ns = log_uniform(&mut inner.delays, WRITE_DELAY_NS.0, WRITE_DELAY_NS.1);
            (inner.running.as_ref().map(|(_, clock)| clock.clone()), ns)
        };
        clock.expect("a Store is written only inside its own run").sleep(Duration::from_nanos(ns))
    }

    fn inner(&self) -> MutexGuard<'_, Inner> {
        self.inner.lock().expect("nothing panics with the lock")
    }
}

impl Clock for ProcessClock {
    fn now(&self) -> Duration {
        self.clock.now()
    }

    /// Every call of a database sets a timer, so this also catches a database that another process uses.
    fn sleep(&self, duration: Duration) -> BoxFuture<'static, ()> {
        assert!(
            self.context.running() == Some(self.node),
            "a Sim and its Database work only in their own process: use the closure's argument"
        );
        self.clock.sleep(duration.min(SLEEP_MAX))
    }
}
