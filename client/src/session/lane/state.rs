//! The state of one ordered lane.

use std::collections::VecDeque;

use common::message::LaneOrder;
use common::{Endpoint, Epoch};

use crate::Error;
use crate::session::ids::{Key, LaneId, Owner};
use crate::session::results::Response;

#[derive(Clone, Debug)]
pub(super) struct Element {
    pub(super) key: Key,
    pub(super) owner: Owner,
    pub(super) result: Option<Result<Response, Error>>,
}

/// Elements in the order of their calls.
#[derive(Clone, Debug, Default)]
pub(in crate::session) struct Lane {
    pub(super) elements: VecDeque<Element>,
    pub(super) unsent: VecDeque<Key>,
    pub(super) bound: Option<Bound>,
    pub(super) next_sequence: u64,
    pub(super) is_broken: bool,
    pub(super) is_closed: bool,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) struct Bound {
    pub(super) proxy: Endpoint,
    pub(super) me: Endpoint,
    pub(super) epoch: Epoch,
}

/// Whether it is an element's turn.
#[must_use]
pub(in crate::session) enum Turn {
    Now(Endpoint),
    Later,
    /// The lane has just been broken; the element has its result.
    Broken,
}

impl Lane {
    pub(in crate::session) const fn is_broken(&self) -> bool {
        self.is_broken
    }

    /// Whether every element's result has been delivered.
    pub(in crate::session) fn is_settled(&self) -> bool {
        self.elements.is_empty()
    }

    /// Marks the next element as sent, and returns its sequence number in the lane.
    pub(in crate::session) fn send(&mut self, key: Key, lane: LaneId) -> LaneOrder {
        let first = self.unsent.pop_front();
        assert_eq!(first, Some(key), "elements go out in order");
        let sequence = self.next_sequence;
        self.next_sequence += 1;
        LaneOrder { lane: lane.0, sequence }
    }

    pub(in crate::session) fn check(&self) {
        assert!(self.unsent.len() <= self.elements.len(), "an unsent element without a place");
        assert!(!self.is_broken || self.unsent.is_empty(), "a broken lane still wants to send");
        let front = self.elements.front();
        assert!(front.is_none_or(|front| front.result.is_none()), "an answer waits for nothing");
    }
}
