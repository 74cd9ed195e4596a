//! A deterministic executor on virtual time. The seed decides the order of ready tasks.

use core::cell::{Cell, RefCell};
use core::time::Duration;
use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard};
use std::task::{Context, Wake, Waker};

use common::{Prng, Time, WallTime};
use futures_channel::oneshot;
use futures_util::FutureExt;
use futures_util::future::LocalBoxFuture;
use kafka::Runtime;

/// More polls at one moment are a busy loop.
const POLLS_MAX: u32 = 100_000;

pub(super) struct Executor {
    pub(super) rng: RefCell<Prng>,
    clocks: Cell<(Time, WallTime)>,
    last_id: Cell<u64>,
    tasks: RefCell<BTreeMap<u64, (LocalBoxFuture<'static, ()>, Waker)>>,
    timers: RefCell<BTreeMap<(Time, u64), oneshot::Sender<()>>>,
    ready: Ready,
}

#[derive(Clone, Default)]
struct Ready(Arc<Mutex<Vec<u64>>>);

struct TaskWaker(u64, Ready);

impl Executor {
    pub(super) fn new(rng: Prng) -> Self {
        let (last_id, tasks, timers, ready) = Default::default();
        let clocks = Cell::new((Time::ZERO, WallTime(0)));
        Self { rng: rng.into(), clocks, last_id, tasks, timers, ready }
    }

    /// Polls until every task waits. Returns whether any was ready.
    pub(super) fn run(&self, now: Time, wall: WallTime) -> bool {
        self.clocks.set((now, wall));
        while self.next_timer().is_some_and(|at| at <= now) {
            self.timers.borrow_mut().pop_first();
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

    pub(super) fn next_timer(&self) -> Option<Time> {
        let mut timers = self.timers.borrow_mut();
        while timers.first_key_value()?.1.is_canceled() {
            timers.pop_first();
        }
        timers.keys().next().map(|(at, _)| *at)
    }

    pub(super) fn has_ready_tasks(&self) -> bool {
        !self.ready.ids().is_empty()
    }

    /// Tasks hold their executor, so they must be dropped explicitly.
    pub(super) fn stop(&self) {
        self.tasks.take();
    }

    fn new_id(&self) -> u64 {
        self.last_id.replace(self.last_id.get() + 1)
    }
}

impl Runtime for Executor {
    fn now(&self) -> Time {
        self.clocks.get().0
    }

    fn wall(&self) -> WallTime {
        self.clocks.get().1
    }

    fn random(&self) -> u64 {
        self.rng.borrow_mut().next()
    }

    fn sleep(&self, duration: Duration) -> LocalBoxFuture<'static, ()> {
        let (sender, dropped) = oneshot::channel();
        self.timers.borrow_mut().insert((self.now().plus(duration), self.new_id()), sender);
        Box::pin(dropped.map(drop))
    }

    fn spawn(&self, task: LocalBoxFuture<'static, ()>) {
        let id = self.new_id();
        let waker = Waker::from(Arc::new(TaskWaker(id, self.ready.clone())));
        waker.wake_by_ref();
        self.tasks.borrow_mut().insert(id, (task, waker));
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
