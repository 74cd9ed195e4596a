//! First-in, first-out queues for the ranges that this process's transactions conflict on.
//!
//! Without them, N callers on one key need about N attempts each. A queue holds one entry for each caller.

use core::time::Duration;
use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, VecDeque};
use std::sync::{Arc, Mutex};

use futures_channel::oneshot;

use super::group::Invitation;
use crate::lock;
use crate::range::ConflictRange;

#[derive(Clone, Debug, Default)]
pub(crate) struct Queues(Arc<Mutex<State>>);

#[derive(Debug, Default)]
struct State {
    /// A range has a queue exactly while its [`Turn`] exists.
    waiters: BTreeMap<ConflictRange, VecDeque<Waiter>>,
    groups_paused_until: Duration,
}

#[derive(Debug)]
pub(super) struct Waiter {
    wake: oneshot::Sender<Woken>,
    grouping: Grouping,
}

/// Whether a transaction may commit in a [group](super::group).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Grouping {
    Never,
    Allowed,
    /// It has left its queue for a group, and has not committed there. It returns to its place.
    Failed,
}

#[derive(Debug)]
pub(super) enum Woken {
    Turn(Turn),
    Invited(Invitation),
}

/// Passes to the next caller when it is dropped.
#[derive(Debug)]
pub(super) struct Turn(Queues, ConflictRange);

impl Queues {
    /// The waiters of a range. `None` if nobody has its turn.
    pub(super) fn len(&self, range: &ConflictRange) -> Option<usize> {
        lock(&self.0).waiters.get(range).map(VecDeque::len)
    }

    pub(super) async fn join(&self, range: ConflictRange) -> Turn {
        match self.wait(range, Grouping::Never).await {
            Woken::Turn(turn) => turn,
            Woken::Invited(_) => unreachable!("it does not join groups"),
        }
    }

    pub(super) async fn wait(&self, range: ConflictRange, grouping: Grouping) -> Woken {
        let (wake, woken) = oneshot::channel();
        match lock(&self.0).waiters.entry(range.clone()) {
            Entry::Occupied(mut queue) => {
                let waiters = queue.get_mut();
                drop_cancelled(waiters);
                let place = match grouping {
                    Grouping::Failed => {
                        waiters.iter().take_while(|of| of.grouping == grouping).count()
                    }
                    _ => waiters.len(),
                };
                waiters.insert(place, Waiter { wake, grouping });
            }
            Entry::Vacant(queue) => {
                queue.insert(VecDeque::new());
                return Woken::Turn(Turn(self.clone(), range));
            }
        }
        woken.await.expect("a waiter is woken when it leaves its queue")
    }

    pub(super) fn pause_groups(&self, until: Duration) {
        lock(&self.0).groups_paused_until = until;
    }
}

impl Turn {
    /// Takes the next waiter out of the queue, if it may join a group.
    pub(super) fn take_groupable(&self, now: Duration) -> Option<Waiter> {
        let state = &mut *lock(&self.0.0);
        let waiters = state.waiters.get_mut(&self.1).expect("a turn has a queue");
        drop_cancelled(waiters);
        let is_allowed = state.groups_paused_until <= now;
        waiters.pop_front_if(|next| is_allowed && next.grouping == Grouping::Allowed)
    }
}

impl Waiter {
    pub(super) fn invite(self, invitation: Invitation) {
        let _left = self.wake.send(Woken::Invited(invitation));
    }
}

impl Drop for Turn {
    fn drop(&mut self) {
        let Self(queues, range) = self;
        let mut state = lock(&queues.0);
        let waiters = state.waiters.get_mut(range).expect("a turn has a queue");
        drop_cancelled(waiters);
        let Some(next) = waiters.pop_front() else {
            state.waiters.remove(range);
            return;
        };
        drop(state);
        // If the waiter has just left, dropping the turn passes it on.
        let _left = next.wake.send(Woken::Turn(Self(queues.clone(), range.clone())));
    }
}

fn drop_cancelled(waiters: &mut VecDeque<Waiter>) {
    while waiters.pop_front_if(|waiter| waiter.wake.is_canceled()).is_some() {}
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
        assert_eq!(queues.len(&range), None);
    }
}
