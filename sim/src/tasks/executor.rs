//! A deterministic executor on virtual time. The seed decides the order of ready tasks.

use core::cell::{Cell, RefCell};
use core::time::Duration;
use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard};
use std::task::{Context, Wake, Waker};

use common::{Prng, Time, WallTime};
use futures_channel::oneshot;
use futures_util::FutureExt;
use futures_util::future::{BoxFuture, LocalBoxFuture};
use millrace_client::Clock;

use crate::random::log_uniform;

/// More polls at one moment are a busy loop.
const POLLS_MAX: u32 = 100_000;

pub(crate) struct Executor {
    pub(crate) rng: RefCell<Prng>,
    pub(crate) clock: VirtualClock,
    wall: Cell<WallTime>,
    last_id: Cell<u64>,
    tasks: RefCell<BTreeMap<u64, (LocalBoxFuture<'static, ()>, Waker)>>,
    ready: Ready,
}

#[derive(Clone, Default)]
pub(crate) struct VirtualClock(Arc<Mutex<Timers>>);

#[derive(Default)]
struct Timers {
    now: Time,
    count: u64,
    /// A timer fires by being dropped.
    waiting: BTreeMap<(Time, u64), oneshot::Sender<()>>,
}

#[derive(Clone, Default)]
struct Ready(Arc<Mutex<Vec<u64>>>);

struct TaskWaker(u64, Ready);

impl Executor {
    pub(crate) fn new(rng: Prng) -> Self {
        let (clock, last_id, tasks, ready) = Default::default();
        Self { rng: rng.into(), clock, wall: Cell::new(WallTime(0)), last_id, tasks, ready }
    }

    /// Polls until every task waits. Returns whether any was ready.
    pub(crate) fn run(&self, now: Time, wall: WallTime) -> bool {
        self.clock.timers().now = now;
        self.wall.set(wall);
        while self.next_timer().is_some_and(|at| at <= now) {
            self.clock.timers().waiting.pop_first();
        }
        for poll in 0..POLLS_MAX {
            let count = self.ready.ids().len();
            if count == 0 {
                return poll > 0;
            }
            let id = self.ready.ids().swap_remove(self.random() as usize % count);
            let Some((mut task, waker)) = self.tasks.borrow_mut().remove(&id) else { continue };
            if task.poll_unpin(&mut Context::from_waker(&waker)).is_pending() {
                self.tasks.borrow_mut().insert(id, (task, waker));
            }
        }
        panic!("tasks are still ready after {POLLS_MAX} polls");
    }

    pub(crate) fn next_timer(&self) -> Option<Time> {
        let timers = &mut self.clock.timers().waiting;
        while timers.first_key_value()?.1.is_canceled() {
            timers.pop_first();
        }
        timers.keys().next().map(|(at, _)| *at)
    }

    pub(crate) fn has_ready_tasks(&self) -> bool {
        !self.ready.ids().is_empty()
    }

    /// Tasks hold their executor, so they must be dropped explicitly.
    pub(crate) fn stop(&self) {
        self.tasks.take();
    }

    /// Sleeps for a uniformly random time.
    pub(crate) async fn pause(&self, max: Duration) {
        let thousandths = 1 + self.rng.borrow_mut().below(1000) as u32;
        self.sleep(max * thousandths / 1000).await;
    }

    /// A log-uniform duration.
    pub(crate) fn ticks(&self, tick: Duration, ticks_max: u64) -> Duration {
        tick * log_uniform(&mut self.rng.borrow_mut(), 1, 100 * ticks_max) as u32 / 100
    }

    pub(crate) fn now(&self) -> Time {
        self.clock.timers().now
    }

    pub(crate) fn wall(&self) -> WallTime {
        self.wall.get()
    }

    pub(crate) fn random(&self) -> u64 {
        self.rng.borrow_mut().next()
    }

    pub(crate) fn sleep(&self, duration: Duration) -> LocalBoxFuture<'static, ()> {
        self.clock.sleep(duration)
    }

    pub(crate) fn spawn(&self, task: LocalBoxFuture<'static, ()>) {
        let id = self.last_id.replace(self.last_id.get() + 1);
        let waker = Waker::from(Arc::new(TaskWaker(id, self.ready.clone())));
        waker.wake_by_ref();
        self.tasks.borrow_mut().insert(id, (task, waker));
    }
}

impl Clock for VirtualClock {
    fn now(&self) -> Duration {
        self.timers().now.since(Time::ZERO)
    }

    fn sleep(&self, duration: Duration) -> BoxFuture<'static, ()> {
        let (sender, dropped) = oneshot::channel();
        let Timers { now, count, waiting } = &mut *self.timers();
        *count += 1;
        waiting.insert((now.plus(duration), *count), sender);
        Box::pin(dropped.map(drop))
    }
}

impl VirtualClock {
    fn timers(&self) -> MutexGuard<'_, Timers> {
        self.0.lock().expect("nothing panics with the lock")
    }
}

impl Ready {
    fn ids(&self) -> MutexGuard<'_, Vec<u64>> {
        self.0.lock().expect("nothing panics with the lock")
    }
}

impl Wake for TaskWaker {
    fn wake(self: Arc<Self>) {
        self.1.ids().push(self.0);
    }
}
