//! First-in, first-out queues for the ranges that this process's transactions conflict on.
//!
//! Without them, N callers on one key need about N attempts each. A queue holds one entry for each caller.

use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, VecDeque};
use std::sync::{Arc, Mutex};

use futures_channel::oneshot;

use crate::lock;
use crate::range::ConflictRange;

/// A range has a queue exactly while its [`Turn`] exists.
#[derive(Clone, Debug, Default)]
pub(crate) struct Queues(Arc<Mutex<BTreeMap<ConflictRange, Waiters>>>);

type Waiters = VecDeque<oneshot::Sender<Turn>>;

/// Passes to the next caller when it is dropped.
#[derive(Debug)]
pub(super) struct Turn(Queues, ConflictRange);

impl Queues {
    pub(super) fn exists(&self, range: &ConflictRange) -> bool {
        lock(&self.0).contains_key(range)
    }

    pub(super) async fn join(&self, range: ConflictRange) -> Turn {
        let (waiter, turn) = oneshot::channel();
        match lock(&self.0).entry(range.clone()) {
            Entry::Occupied(mut queue) => {
                let waiters = queue.get_mut();
                drop_cancelled(waiters);
                waiters.push_back(waiter);
            }
            Entry::Vacant(queue) => {
                queue.insert(Waiters::new());
                return Turn(self.clone(), range);
            }
        }
        turn.await.expect("a waiter leaves its queue only with the turn")
    }
}

impl Drop for Turn {
    fn drop(&mut self) {
        let Self(queues, range) = self;
        let mut all = lock(&queues.0);
        let waiters = all.get_mut(range).expect("a turn has a queue");
        drop_cancelled(waiters);
        let Some(next) = waiters.pop_front() else {
            all.remove(range);
            return;
        };
        drop(all);
        // If the waiter has just left, dropping the turn passes it on.
        let _left = next.send(Self(queues.clone(), range.clone()));
    }
}

fn drop_cancelled(waiters: &mut Waiters) {
    while waiters.pop_front_if(|waiter| waiter.is_canceled()).is_some() {}
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt;

    use super::*;

    #[test]
    fn turns_come_in_order_and_skip_callers_that_left() {
        let (queues, range) = (Queues::default(), ConflictRange::point(vec![1]));
        let first = queues.join(range.clone()).now_or_never().unwrap();
        let mut waiting = [(); 4].map(|()| queues.join(range.clone()).boxed());
        assert!(waiting.iter_mut().all(|join| join.now_or_never().is_none()));
        let [leaves_early, leaves_with_turn, next, mut last] = waiting;
        drop((leaves_early, first, leaves_with_turn));
        assert!((&mut last).now_or_never().is_none());
        assert!(next.now_or_never().is_some());
        assert!(last.now_or_never().is_some());
        assert!(!queues.exists(&range));
    }
}
