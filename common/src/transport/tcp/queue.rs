//! The send queue between the handles of a TCP connection and its task, which may be on different threads.
//!
//! ```text
//!  push, drain, close --> [ a queue for each lane | state | waker ] --take--> the connection's task
//! ```
//!
//! `take` leaves the task's waker under the lock that every change takes, so no wake-up is lost. The module
//! uses only `std`, so that `tests/loom` can compile it alone.

use core::task::Waker;
use std::collections::VecDeque;
use std::sync::PoisonError;
#[cfg(not(loom))]
use std::sync::{Mutex, MutexGuard};

#[cfg(loom)]
use loom::sync::{Mutex, MutexGuard};

/// Items `T` in `N` lanes, and the reason `R` for closing.
#[derive(Debug)]
pub(super) struct SendQueue<T, R, const N: usize> {
    inner: Mutex<Inner<T, R, N>>,
    /// The limit of each lane.
    pushes_max: usize,
}

#[derive(Debug)]
struct Inner<T, R, const N: usize> {
    lanes: [VecDeque<T>; N],
    /// Pushes since each lane was taken. Several may share an item.
    pushes: [usize; N],
    state: State<R>,
    waker: Option<Waker>,
}

/// Changes only in this order.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) enum State<R> {
    Open,
    /// What is queued is still sent.
    Draining(R),
    /// What was queued has been dropped.
    Closed(R),
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum PushError {
    Full,
    Closed,
}

/// What [`SendQueue::take`] left behind.
#[derive(PartialEq, Eq, Debug)]
pub(super) struct Rest<R> {
    pub(super) has_items: bool,
    pub(super) state: State<R>,
}

impl<T, R: Clone, const N: usize> SendQueue<T, R, N> {
    pub(super) fn new(pushes_max: usize) -> Self {
        let lanes = core::array::from_fn(|_| VecDeque::new());
        Self {
            inner: Mutex::new(Inner { lanes, pushes: [0; N], state: State::Open, waker: None }),
            pushes_max,
        }
    }

    /// Lets `add` append an item to the lane or extend its last one. On an error it must change nothing.
    pub(super) fn push_with<E: From<PushError>>(
        &self,
        lane: usize,
        add: impl FnOnce(&mut VecDeque<T>) -> Result<(), E>,
    ) -> Result<(), E> {
        let mut inner = self.lock();
        if !matches!(inner.state, State::Open) {
            return Err(PushError::Closed.into());
        }
        let pushes = if inner.lanes[lane].is_empty() { 0 } else { inner.pushes[lane] };
        if pushes >= self.pushes_max {
            return Err(PushError::Full.into());
        }
        add(&mut inner.lanes[lane])?;
        inner.pushes[lane] = pushes + 1;
        Self::wake(inner);
        Ok(())
    }

    /// Refuses further items.
    pub(super) fn drain(&self, reason: R) {
        let mut inner = self.lock();
        if matches!(inner.state, State::Open) {
            inner.state = State::Draining(reason);
            Self::wake(inner);
        }
    }

    /// Refuses further items and drops the queued ones. The first reason stays.
    pub(super) fn close(&self, reason: R) {
        let mut inner = self.lock();
        if !matches!(inner.state, State::Closed(_)) {
            inner.state = State::Closed(reason);
            inner.lanes.iter_mut().for_each(VecDeque::clear);
            Self::wake(inner);
        }
    }

    pub(super) fn state(&self) -> State<R> {
        self.lock().state.clone()
    }

    /// Moves each lane's items to `taken`, unless items of that lane still wait there: otherwise the limit
    /// would not hold. The next change calls `waker`.
    pub(super) fn take(&self, taken: &mut [VecDeque<T>; N], waker: &Waker) -> Rest<R> {
        let mut inner = self.lock();
        for (lane, taken) in inner.lanes.iter_mut().zip(taken) {
            if taken.is_empty() {
                core::mem::swap(lane, taken);
            }
        }
        if !inner.waker.as_ref().is_some_and(|known| known.will_wake(waker)) {
            inner.waker = Some(waker.clone());
        }
        let has_items = inner.lanes.iter().any(|lane| !lane.is_empty());
        Rest { has_items, state: inner.state.clone() }
    }

    fn lock(&self) -> MutexGuard<'_, Inner<T, R, N>> {
        self.inner.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Unlocks first: the woken thread takes the lock at once.
    fn wake(mut inner: MutexGuard<'_, Inner<T, R, N>>) {
        let waker = inner.waker.take();
        drop(inner);
        if let Some(waker) = waker {
            waker.wake();
        }
    }
}

#[cfg(all(test, loom))]
mod loom_tests {
    use std::sync::Arc;
    use std::task::Wake;

    use loom::sync::Condvar;
    use loom::thread;

    use super::*;

    type Queue = SendQueue<u8, &'static str, 2>;

    impl Queue {
        fn push(&self, lane: usize, item: u8) -> Result<(), PushError> {
            self.push_with(lane, |items| {
                items.push_back(item);
                Ok(())
            })
        }
    }

    /// Loom reports a deadlock if a sleeper is never woken.
    #[derive(Default)]
    struct Sleeper(Mutex<bool>, Condvar);

    impl Wake for Sleeper {
        fn wake(self: Arc<Self>) {
            *self.0.lock().unwrap() = true;
            self.1.notify_one();
        }
    }

    impl Sleeper {
        fn sleep(&self) {
            let mut is_woken = self.0.lock().unwrap();
            while !*is_woken {
                is_woken = self.1.wait(is_woken).unwrap();
            }
            *is_woken = false;
        }
    }

    /// Acts as the connection's task, one item a turn, until `count` items are sent or the queue has ended.
    fn send(queue: &Queue, count: usize) -> Vec<u8> {
        let sleeper = Arc::new(Sleeper::default());
        let waker = Waker::from(Arc::clone(&sleeper));
        let (mut taken, mut sent) = ([VecDeque::new(), VecDeque::new()], Vec::new());
        while sent.len() < count {
            let rest = queue.take(&mut taken, &waker);
            match (taken.iter_mut().find_map(VecDeque::pop_front), rest.state) {
                (_, State::Closed(_)) | (None, State::Draining(_)) => break,
                (Some(item), _) => sent.push(item),
                (None, State::Open) => sleeper.sleep(),
            }
        }
        sent
    }

    fn spawn<V: 'static>(queue: &Arc<Queue>, act: fn(&Queue) -> V) -> thread::JoinHandle<V> {
        let queue = Arc::clone(queue);
        thread::spawn(move || act(&queue))
    }

    #[test]
    fn loom_every_item_is_sent_in_its_lanes_order() {
        loom::model(|| {
            let queue = Arc::new(Queue::new(2));
            spawn(&queue, |queue| [1, 2].map(|item| queue.push(0, item).unwrap()));
            spawn(&queue, |queue| queue.push(1, 9).unwrap());
            let mut sent = send(&queue, 3);
            sent.retain(|item| *item != 9);
            assert_eq!(sent, [1, 2]);
        });
    }

    #[test]
    fn loom_a_drain_sends_exactly_what_was_accepted() {
        loom::model(|| {
            let queue = Arc::new(Queue::new(2));
            let pushed = spawn(&queue, |queue| queue.push(0, 1));
            spawn(&queue, |queue| queue.drain("drained"));
            let sent = send(&queue, usize::MAX);
            assert_eq!(sent, Vec::from_iter(pushed.join().unwrap().ok().map(|()| 1)));
        });
    }

    #[test]
    fn loom_a_close_wakes_the_task_and_overrides_a_drain() {
        loom::model(|| {
            let queue = Arc::new(Queue::new(2));
            let closed = spawn(&queue, |queue| queue.close("closed"));
            let drained = spawn(&queue, |queue| queue.drain("drained"));
            assert!(send(&queue, usize::MAX).is_empty());
            closed.join().unwrap();
            drained.join().unwrap();
            assert_eq!(queue.state(), State::Closed("closed"));
            assert_eq!(queue.push(0, 1), Err(PushError::Closed));
        });
    }
}
