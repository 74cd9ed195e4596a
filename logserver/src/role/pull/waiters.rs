//! Indexes the waiting pulls by stream.
//!
//! ```text
//!  pull --enter--> waiting --answered--> resting --a pull of the same streams--> waiting, entries reused
//!                                           '- removed when its peer disconnects, or oldest first for room
//! ```
//!
//! An answered pull *rests*: its entries stay in the index, because most consumers pull the same streams
//! again at once. Inserting and removing fifty streams costs the event loop more than the response itself.

use std::collections::{BTreeMap, BTreeSet};

use common::{Endpoint, Peer, StreamId};

/// The maximum number of streams of all resting pulls together.
const RESTING_STREAMS_MAX: usize = if cfg!(test) { 3 } else { 65_536 };

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(in crate::role) struct PullId(u64);

/// Identifies a resting pull by its sender and its first stream.
type Key = (Endpoint, StreamId);

/// The waiting and resting pulls, by stream.
#[derive(Clone, Debug, Default)]
pub(in crate::role) struct WaitersByStream {
    by_stream: BTreeMap<StreamId, BTreeSet<PullId>>,
    resting: BTreeMap<Key, Rest>,
    /// The resting pulls, oldest first.
    order: BTreeMap<u64, Key>,
    resting_streams: usize,
    next: u64,
}

#[derive(Clone, Debug)]
struct Rest {
    id: PullId,
    streams: Vec<StreamId>,
    /// Its key in `order`.
    place: u64,
}

impl WaitersByStream {
    /// The waiting and resting pulls that name `stream`.
    pub(in crate::role) fn of(&self, stream: StreamId) -> impl Iterator<Item = PullId> + '_ {
        self.by_stream.get(&stream).into_iter().flatten().copied()
    }

    /// Indexes a pull and returns its id. Reuses the sender's resting pull if that has the same streams.
    pub(in crate::role) fn enter(&mut self, from: Endpoint, streams: &[StreamId]) -> PullId {
        if let Some(first) = streams.first()
            && self.resting.get(&(from, *first)).is_some_and(|rest| rest.streams == streams)
        {
            return self.take_rest((from, *first)).expect("it was just looked at").id;
        }
        let id = PullId(self.take_number());
        for stream in streams {
            self.by_stream.entry(*stream).or_default().insert(id);
        }
        id
    }

    /// Keeps an answered pull's entries, and evicts the oldest resting pulls to make room. A pull that
    /// exceeds the limit by itself is removed.
    pub(in crate::role) fn rest(&mut self, from: Endpoint, id: PullId, streams: &[StreamId]) {
        let Some(first) = streams.first() else { return };
        let key = (from, *first);
        self.end_rest(key);
        if streams.len() > RESTING_STREAMS_MAX {
            return self.leave(id, streams);
        }
        while self.resting_streams + streams.len() > RESTING_STREAMS_MAX {
            let (_, oldest) = self.order.first_key_value().expect("what is full has some");
            self.end_rest(*oldest);
        }
        let place = self.take_number();
        self.order.insert(place, key);
        self.resting_streams += streams.len();
        self.resting.insert(key, Rest { id, streams: streams.to_vec(), place });
    }

    /// Removes a pull's entries.
    pub(in crate::role) fn leave(&mut self, id: PullId, streams: &[StreamId]) {
        for stream in streams {
            let ids = self.by_stream.get_mut(stream).expect("whoever waits or rests is entered");
            ids.remove(&id);
            if ids.is_empty() {
                self.by_stream.remove(stream);
            }
        }
    }

    /// Removes the resting pulls of a disconnected peer.
    pub(in crate::role) fn forget(&mut self, peer: Peer) {
        let is_its = |(from, _): &Key| from.peer() == peer;
        let its: Vec<Key> = self.resting.keys().copied().filter(is_its).collect();
        its.into_iter().for_each(|key| self.end_rest(key));
    }

    fn end_rest(&mut self, key: Key) {
        if let Some(rest) = self.take_rest(key) {
            self.leave(rest.id, &rest.streams);
        }
    }

    fn take_rest(&mut self, key: Key) -> Option<Rest> {
        let rest = self.resting.remove(&key)?;
        self.order.remove(&rest.place);
        self.resting_streams -= rest.streams.len();
        Some(rest)
    }

    fn take_number(&mut self) -> u64 {
        self.next += 1;
        self.next
    }

    pub(in crate::role) fn check(&self) {
        let (count, max) = (self.resting_streams, RESTING_STREAMS_MAX);
        assert!(count <= max, "pulls of {count} streams rest, of {max} may");
        assert_eq!(self.order.len(), self.resting.len(), "each that rests has its place");
    }

    /// Checks that the index has exactly the entries of the waiting and resting pulls. Too slow for every
    /// step.
    pub(in crate::role) fn check_all(&self, waiting_streams: usize) {
        let resting: usize = self.resting.values().map(|rest| rest.streams.len()).sum();
        assert_eq!(resting, self.resting_streams, "what rests is counted");
        let entered: usize = self.by_stream.values().map(BTreeSet::len).sum();
        assert_eq!(entered, waiting_streams + resting, "who waits or rests is entered");
    }
}
