//! Where this connection has put the cursors of its subscriptions, which tells its own moves from a rival's.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};

use super::follower::Starts;
use crate::{StreamId, Version, lock};

/// One entry for each cursor that has a [`Watch`].
#[derive(Clone, Debug, Default)]
pub(crate) struct OwnMoves(Arc<Mutex<BTreeMap<String, BTreeMap<StreamId, Moves>>>>);

/// Keeps the entries of one subscription.
#[derive(Debug)]
pub(super) struct Watch {
    moves: OwnMoves,
    name: String,
    streams: Vec<StreamId>,
}

#[derive(Debug, Default)]
struct Moves {
    watch_count: usize,
    /// The highest target that has committed.
    committed: Version,
    /// Later targets whose commits are in flight or have an unknown outcome.
    open: Vec<Version>,
}

impl OwnMoves {
    pub(super) fn watch(&self, name: &str, streams: &[StreamId]) -> Watch {
        let mut all = lock(&self.0);
        let cursors = all.entry(name.to_owned()).or_default();
        streams.iter().for_each(|id| cursors.entry(*id).or_default().watch_count += 1);
        Watch { moves: self.clone(), name: name.to_owned(), streams: streams.to_vec() }
    }

    /// Whether another connection has advanced a watched cursor to `position`.
    pub(super) fn is_foreign(&self, name: &str, stream: StreamId, position: Version) -> bool {
        let all = lock(&self.0);
        let moves = all.get(name).and_then(|cursors| cursors.get(&stream));
        moves.is_some_and(|own| position > own.committed && !own.open.contains(&position))
    }

    /// Before the commit. Without a call of [`OwnMoves::end`], its outcome counts as unknown.
    pub(super) fn begin(&self, name: &str, targets: &Starts) {
        self.update(name, targets, |moves, target| moves.open.push(target));
    }

    pub(super) fn end(&self, name: &str, targets: &Starts, is_committed: bool) {
        self.update(name, targets, |moves, target| {
            if is_committed {
                moves.committed = target.max(moves.committed);
                moves.open.retain(|open| *open > target);
            } else if let Some(at) = moves.open.iter().position(|open| *open == target) {
                moves.open.swap_remove(at);
            }
        });
    }

    fn update(&self, name: &str, targets: &Starts, change: impl Fn(&mut Moves, Version)) {
        for (stream, moves) in lock(&self.0).get_mut(name).into_iter().flatten() {
            if let Some(target) = targets.get(stream) {
                change(moves, *target);
            }
        }
    }
}

impl Drop for Watch {
    fn drop(&mut self) {
        let mut all = lock(&self.moves.0);
        let Some(cursors) = all.get_mut(&self.name) else { return };
        cursors.retain(|stream, moves| {
            moves.watch_count -= usize::from(self.streams.contains(stream));
            moves.watch_count > 0
        });
        if cursors.is_empty() {
            all.remove(&self.name);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_target_is_this_connections_until_its_commit_is_refused() {
        let (own, stream) = (OwnMoves::default(), StreamId(17));
        let at = |version| Starts::from([(stream, Version(version))]);
        let foreign =
            || Vec::from_iter((1..5).filter(|v| own.is_foreign("c", stream, Version(*v))));
        let watch = own.watch("c", &[stream]);
        own.end("c", &at(1), true);
        own.begin("c", &at(3));
        own.begin("c", &at(3));
        own.end("c", &at(3), false);
        assert_eq!(foreign(), [2, 4]);
        own.end("c", &at(3), false);
        assert_eq!(foreign(), [2, 3, 4]);
        own.begin("c", &at(3));
        own.end("c", &at(3), true);
        assert_eq!(foreign(), [4]);
        drop(own.watch("c", &[stream]));
        assert_eq!(foreign(), [4]);
        drop(watch);
        assert!(lock(&own.0).is_empty());
    }
}
