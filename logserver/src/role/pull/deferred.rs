//! Limits the responses from the tail between two turns of the event loop.
//!
//! One commit can wake thousands of pulls, and each may filter all its records. So after `pull_bytes_max` of
//! records, further pulls wait for a timer, and commits and heartbeats come between. Clients take turns.

use std::collections::BTreeMap;
use std::time::Duration;

use common::message::Pull;
use common::{Cx, Endpoint, Mark, Peer, RequestId, Time};

use super::is_urgent;
use crate::role::LogServer;
use crate::timer::LogTimer;

/// What a response costs beside its records.
const RESPONSE_BYTES: u64 = 1 << 10;
/// A full turn is followed by a pause of this part of its time. A commit takes several steps, and would
/// otherwise wait for a turn before each.
const PAUSE_DIVISOR: u32 = 4;
const PAUSE_MAX: Duration = Duration::from_millis(20);

#[derive(Clone, Debug, Default)]
pub(in crate::role) struct Deferred {
    /// Since the timer last fired, however long ago that is. An early deferral costs only a turn.
    spent_bytes: u64,
    /// By sender and arrival.
    pulls: BTreeMap<(Endpoint, u64), Pull>,
    arrivals: BTreeMap<(Endpoint, RequestId), u64>,
    next_arrival: u64,
    last_served: Option<Endpoint>,
    /// Of a full turn, until the next step shows how long it took.
    turn_began: Option<Time>,
}

impl LogServer {
    pub(in crate::role) fn handle_deferred_timer(&mut self, cx: &mut Cx<'_>) {
        if let Some(began) = self.pulls.deferred.turn_began.take() {
            let pause = (cx.now.since(began) / PAUSE_DIVISOR).min(PAUSE_MAX);
            return cx.arm(LogTimer::Deferred.key(), cx.now.plus(pause));
        }
        self.pulls.deferred.spent_bytes = 0;
        while !self.pulls.deferred.is_spent(cx) {
            let Some((from, pull)) = self.pulls.deferred.take_next() else { return };
            self.serve_again(cx, from, pull);
            self.pulls.deferred.charge(0);
        }
        if self.pulls.deferred.len() > 0 {
            self.pulls.deferred.turn_began = Some(cx.now);
            cx.arm(LogTimer::Deferred.key(), cx.now);
        }
    }
}

impl Deferred {
    pub(super) fn must_wait(&self, cx: &Cx<'_>, from: Endpoint) -> bool {
        self.is_spent(cx) && !is_urgent(from)
    }

    /// For a response with records of this size, uncompressed.
    pub(super) const fn charge(&mut self, raw_bytes: u64) {
        self.spent_bytes = self.spent_bytes.saturating_add(raw_bytes + RESPONSE_BYTES);
    }

    /// A retransmitted pull keeps its position.
    pub(super) fn insert(&mut self, cx: &mut Cx<'_>, from: Endpoint, pull: Pull) {
        cx.mark(Mark::PullDeferred);
        if self.pulls.is_empty() {
            cx.arm(LogTimer::Deferred.key(), cx.now);
        }
        self.next_arrival += 1;
        let arrival = *self.arrivals.entry((from, pull.request)).or_insert(self.next_arrival);
        self.pulls.insert((from, arrival), pull);
    }

    pub(super) fn contains(&self, from: Endpoint, request: RequestId) -> bool {
        self.arrivals.contains_key(&(from, request))
    }

    pub(super) fn remove(&mut self, from: Endpoint, request: RequestId) -> Option<Pull> {
        let arrival = self.arrivals.remove(&(from, request))?;
        self.pulls.remove(&(from, arrival))
    }

    pub(super) fn forget(&mut self, peer: Peer) {
        self.pulls.retain(|(from, _), _| from.peer() != peer);
        self.arrivals.retain(|(from, _), _| from.peer() != peer);
    }

    pub(super) fn len(&self) -> usize {
        self.pulls.len()
    }

    const fn is_spent(&self, cx: &Cx<'_>) -> bool {
        self.spent_bytes >= cx.knobs.pull_bytes_max
    }

    /// The oldest pull of the next client.
    fn take_next(&mut self) -> Option<(Endpoint, Pull)> {
        let later = self.last_served.and_then(|last| self.pulls.range((last, u64::MAX)..).next());
        let (&(from, _), pull) = later.or(self.pulls.first_key_value())?;
        self.last_served = Some(from);
        Some((from, self.remove(from, pull.request)?))
    }
}
