//! While the node lacks memory, it closes the connections that do not take their responses. Otherwise a few
//! stalled consumers would keep all others waiting.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use tokio::sync::Notify;
use tokio::time::{Instant, sleep};

/// A response that waits for this long counts as stalled.
const STALL_TIME: Duration = Duration::from_secs(2);
const CHECK_INTERVAL: Duration = Duration::from_millis(500);
/// A measurement takes system calls.
const MEASUREMENT_INTERVAL: Duration = Duration::from_millis(10);

/// Whether the process is near its memory budget.
pub(crate) type MemoryProbe = Box<dyn Fn() -> bool + Send + Sync>;

/// Measures the whole process, and so also the memory that no limit counts.
pub(crate) struct ProcessMemory {
    probe: MemoryProbe,
    measured: Mutex<(Instant, bool)>,
}

/// A lack of memory for one kind of responses.
#[derive(Default)]
pub(crate) struct Shortage {
    noticed: Notify,
}

/// The responses that wait for one connection, counted by when they began to.
#[derive(Clone, Default)]
pub(crate) struct Backlog(Arc<Mutex<BTreeMap<Instant, usize>>>);

/// Is part of a backlog until it is dropped.
pub(crate) struct Unsent(Backlog, Instant);

impl ProcessMemory {
    pub(crate) fn new(probe: MemoryProbe) -> Self {
        Self { probe, measured: (Instant::now(), false).into() }
    }

    pub(crate) fn is_short(&self) -> bool {
        let mut measured = lock(&self.measured);
        if measured.0.elapsed() > MEASUREMENT_INTERVAL {
            *measured = (Instant::now(), (self.probe)());
        }
        measured.1
    }
}

impl Shortage {
    /// A call is refused or delayed for lack of memory.
    pub(crate) fn report(&self) {
        self.noticed.notify_waiters();
    }

    /// Returns when the backlog's connection must close.
    pub(crate) async fn evicts(&self, backlog: &Backlog) {
        loop {
            self.noticed.notified().await;
            if lock(&backlog.0).keys().next().is_some_and(|since| since.elapsed() > STALL_TIME) {
                return;
            }
            sleep(CHECK_INTERVAL).await;
        }
    }
}

impl Backlog {
    pub(crate) fn add(&self) -> Unsent {
        let now = Instant::now();
        *lock(&self.0).entry(now).or_default() += 1;
        Unsent(self.clone(), now)
    }
}

impl Drop for Unsent {
    fn drop(&mut self) {
        let mut counts = lock(&self.0.0);
        if let Some(count @ 2..) = counts.remove(&self.1) {
            counts.insert(self.1, count - 1);
        }
    }
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().expect("nothing panics with the lock")
}
