//! The positions that each subscription or feed has written to its cursors, to detect a second consumer.
//!
//! A call without a subscription, such as `mark_applied` or the last checkpoint of a dropped one, counts for
//! all those of its name on this connection.

use std::collections::BTreeMap;
use std::sync::atomic::AtomicBool;
use std::sync::{Arc, Mutex, Weak};

use super::follower::Starts;
use crate::{StreamId, Version, lock};

/// The subscriptions of a connection.
#[derive(Debug, Default)]
pub(crate) struct Subscriptions(Mutex<Vec<(String, Weak<CursorWrites>)>>);

/// The writes of one subscription.
#[derive(Debug, Default)]
pub(super) struct CursorWrites {
    cursors: Mutex<BTreeMap<StreamId, Positions>>,
    /// Only a [`Checkpointer`](super::Checkpointer) is left of it.
    pub(super) is_dropped: AtomicBool,
}

#[derive(Debug, Default)]
struct Positions {
    /// The highest one that has committed.
    committed: Version,
    /// Later ones whose commits are in flight or have an unknown outcome.
    open: Vec<Version>,
}

impl Subscriptions {
    pub(super) fn add(&self, name: &str, streams: &[StreamId]) -> Arc<CursorWrites> {
        let writes = Arc::new(CursorWrites::default());
        writes.add(streams);
        let mut all = lock(&self.0);
        all.retain(|(_, other)| other.strong_count() > 0);
        all.push((name.to_owned(), Arc::downgrade(&writes)));
        writes
    }

    pub(super) fn named(&self, name: &str) -> Vec<Arc<CursorWrites>> {
        let all = lock(&self.0);
        all.iter().filter(|(of, _)| of == name).filter_map(|(_, writes)| writes.upgrade()).collect()
    }
}

impl CursorWrites {
    pub(super) fn add(&self, streams: &[StreamId]) {
        lock(&self.cursors).extend(streams.iter().map(|id| (*id, Positions::default())));
    }

    pub(super) fn remove(&self, stream: StreamId) {
        lock(&self.cursors).remove(&stream);
    }

    pub(super) fn has(&self, stream: StreamId) -> bool {
        lock(&self.cursors).contains_key(&stream)
    }

    /// Whether another consumer has advanced the cursor to `position`.
    pub(super) fn is_foreign(&self, stream: StreamId, position: Version) -> bool {
        let cursors = lock(&self.cursors);
        let own = cursors.get(&stream);
        own.is_some_and(|own| position > own.committed && !own.open.contains(&position))
    }

    /// Before the commit. Without a call of [`CursorWrites::end`], its outcome counts as unknown.
    pub(super) fn begin(&self, targets: &Starts) {
        self.update(targets, |own, target| own.open.push(target));
    }

    pub(super) fn end(&self, targets: &Starts, is_committed: bool) {
        self.update(targets, |own, target| {
            if is_committed {
                own.committed = target.max(own.committed);
                own.open.retain(|open| *open > target);
            } else if let Some(at) = own.open.iter().position(|open| *open == target) {
                own.open.swap_remove(at);
            }
        });
    }

    fn update(&self, targets: &Starts, change: impl Fn(&mut Positions, Version)) {
        let mut cursors = lock(&self.cursors);
        for (stream, target) in targets {
            if let Some(own) = cursors.get_mut(stream) {
                change(own, *target);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_position_is_a_subscriptions_own_until_its_commit_is_refused() {
        let (all, stream) = (Subscriptions::default(), StreamId(17));
        let own = all.add("c", &[stream]);
        let at = |version| Starts::from([(stream, Version(version))]);
        let foreign = || Vec::from_iter((1..5).filter(|v| own.is_foreign(stream, Version(*v))));
        own.end(&at(1), true);
        own.begin(&at(3));
        own.begin(&at(3));
        own.end(&at(3), false);
        assert_eq!(foreign(), [2, 4]);
        own.end(&at(3), false);
        assert_eq!(foreign(), [2, 3, 4]);
        own.begin(&at(3));
        own.end(&at(3), true);
        assert_eq!(foreign(), [4]);
    }

    #[test]
    fn a_dropped_subscription_is_forgotten() {
        let all = Subscriptions::default();
        drop(all.add("c", &[]));
        let _kept = [all.add("c", &[]), all.add("d", &[])];
        assert_eq!((all.named("c").len(), lock(&all.0).len()), (1, 2));
    }
}
