//! Reads ahead for a lagging consumer: reads its next responses while the previous one is in transit.
//!
//! ```text
//! Pull after 10 --> read ...... --> response through 20 --> read after 20, after 30 (ahead) --> kept
//! Pull after 20 --> kept: respond through 30 at once --> read after 40 (ahead) ...
//!               `-> still being read: the pull takes over the read
//! ```
//!
//! While commits are running, a response is only a part of one read, and the rest is kept (see `throttle`).
//!
//! Read-ahead follows only pulls that were served from disk. It runs at most [`ANSWERS_MAX`] responses ahead,
//! and only while fewer than half of the read slots are in use. It stops at `read_ahead_bytes_max` in total,
//! so that consumers do not evict responses that others are about to request. Only a response that has not
//! been requested for [`LIFE`] is evicted to make room. A pull from another position does not evict it,
//! because another consumer of the same client may still be at the old position.
//!
//! A kept response stays valid: its versions were visible when it was gathered, and visible versions never
//! change (I11). Trims are checked when the pull arrives.

use std::collections::VecDeque;
use std::time::Duration;

use bytes::Bytes;
use common::message::Pull;
use common::packed::unpacked_bytes;
use common::{Cx, Endpoint, Mark, Peer, Time, Version};

use super::evicted::needs_archive;
use super::gather::{Gathered, Room, has_in_tail};
use crate::role::LogServer;
use crate::role::lookup::Then;
use crate::role::pull::{Pulls, READING_MAX, Reading, Wanted, bytes_max_of, judge_trims, plan_of};
use crate::timer::LogTimer;

/// The maximum number of responses being read or kept ahead for one consumer. The disk needs enough work
/// while a response is in transit.
const ANSWERS_MAX: usize = 2;

/// A response that has not been requested for this long may be evicted. Its consumer has probably moved on.
const LIFE: Duration = Duration::from_secs(1);

/// A response, or a part of one, with the bodies read from disk.
#[derive(Clone, Debug)]
pub(in crate::role) struct Read {
    answer: Gathered,
    /// One body for each block of the response.
    bodies: Vec<Bytes>,
    /// The memory of the whole original read, because its parts share the buffers.
    bytes: u64,
}

impl Read {
    pub(in crate::role) fn new(answer: Gathered, bodies: Vec<Bytes>) -> Self {
        assert_eq!(bodies.len(), answer.blocks.len(), "each block was read");
        Self { bytes: answer.read_bytes(), answer, bodies }
    }

    /// Counts further memory that its bodies keep allocated.
    pub(super) const fn with_buffers(mut self, bytes: u64) -> Self {
        self.bytes += bytes;
        self
    }

    /// Keeps the versions that fit `room`. Returns the rest, if any.
    fn split_off(&mut self, room: Room) -> Option<Self> {
        let answer =
            self.answer.split_off_unpacked(room, |at, _| unpacked_bytes(&self.bodies[at]))?;
        let bodies = self.bodies.split_off(self.answer.blocks.len());
        Some(Self { answer, bodies, bytes: self.bytes })
    }
}

/// A response that was read before it was requested.
#[derive(Clone, Debug)]
struct Kept {
    from: Endpoint,
    /// The pull that is expected to request it.
    pull: Pull,
    read: Read,
    since: Time,
}

/// The kept responses, oldest first, and the deferred read-aheads.
#[derive(Clone, Debug, Default)]
pub(in crate::role) struct Ahead {
    kept: VecDeque<Kept>,
    bytes: u64,
    /// Deferred read-aheads: an answered pull, and the version after which to read.
    plans: VecDeque<(Endpoint, Pull, Version)>,
}

impl Ahead {
    pub(in crate::role) const fn bytes(&self) -> u64 {
        self.bytes
    }

    /// Cancels the deferred read-ahead of the versions that `pull` requests, since the pull reads them
    /// itself.
    fn drop_plan(&mut self, from: Endpoint, pull: &Pull) {
        self.plans.retain(|(of, its, through)| {
            *of != from || !selects_same(its, pull) || *through != pull.after
        });
    }

    /// Removes and returns the kept response that matches `pull`.
    fn take(&mut self, from: Endpoint, pull: &Pull) -> Option<Kept> {
        let is_it = |kept: &Kept| kept.from == from && is_expected(&kept.pull, pull);
        let place = self.kept.iter().position(is_it)?;
        let kept = self.kept.remove(place).expect("it was just found");
        self.bytes -= kept.read.bytes;
        Some(kept)
    }

    /// Drops the kept responses and deferred read-aheads of a disconnected peer.
    pub(in crate::role) fn forget(&mut self, peer: Peer) {
        self.retain(|kept| kept.from.peer() != peer);
        self.plans.retain(|(from, ..)| from.peer() != peer);
    }

    fn retain(&mut self, is_wanted: impl Fn(&Kept) -> bool) {
        self.kept.retain(is_wanted);
        self.bytes = self.kept.iter().map(|kept| kept.read.bytes).sum();
    }

    pub(in crate::role) fn check(&self) {
        let bytes: u64 = self.kept.iter().map(|kept| kept.read.bytes).sum();
        assert_eq!(bytes, self.bytes, "what is kept counts its bytes");
    }
}

/// Whether a response to `expected` is also a response to `pull`, once it is cut to that pull's limit.
fn is_expected(expected: &Pull, pull: &Pull) -> bool {
    expected.after == pull.after && selects_same(expected, pull)
}

/// Whether two pulls read the same blocks.
fn selects_same(one: &Pull, other: &Pull) -> bool {
    one.streams == other.streams && one.filter.time_range() == other.filter.time_range()
}

impl LogServer {
    /// Serves a pull from a kept response, or attaches it to a read-ahead in progress. Returns the pull if
    /// neither exists.
    pub(in crate::role) fn serve_ahead(
        &mut self,
        cx: &mut Cx<'_>,
        from: Endpoint,
        pull: Pull,
    ) -> Option<Pull> {
        self.pulls.ahead.drop_plan(from, &pull);
        if let Some(Kept { read, .. }) = self.pulls.ahead.take(from, &pull) {
            assert!(
                read.answer.through > pull.after,
                "an answer through {} was read for a pull after {}",
                read.answer.through,
                pull.after
            );
            cx.mark(Mark::PullReadAhead);
            self.answer_read(cx, from, pull, read);
            return None;
        }
        let is_it = |reading: &&mut Reading| {
            reading.wanted == Wanted::Ahead
                && reading.from == from
                && is_expected(&reading.pull, &pull)
        };
        match self.pulls.reading.values_mut().find(is_it) {
            Some(reading) => {
                (reading.pull, reading.wanted) = (pull, Wanted::Now);
                None
            }
            None => Some(pull),
        }
    }

    /// Responds to a pull with a completed read. If the server is busy or the blocks are compressed, it sends
    /// a part and keeps the rest for the next pull.
    pub(in crate::role) fn answer_read(
        &mut self,
        cx: &mut Cx<'_>,
        from: Endpoint,
        pull: Pull,
        mut read: Read,
    ) {
        let room = self.pulls.pace.answer_room(cx);
        let rest = read.split_off(Room { bytes: room.bytes.min(bytes_max_of(cx, &pull)), ..room });
        let Read { answer, bodies, .. } = read;
        let through = answer.through;
        if let Some(rest) = rest
            && pull.wait_ms > 0
            && self.pulls.has_room_ahead(cx, rest.bytes)
        {
            cx.mark(Mark::PullSplit);
            self.pulls.keep_ahead(cx, from, Pull { after: through, ..pull.clone() }, rest);
        }
        let bodies = answer.bodies(bodies);
        self.answer_pull(cx, from, &pull, answer, &bodies);
        self.plan_ahead(cx, from, pull, through);
    }

    /// Starts or defers the read-ahead after a response. Gathering takes as long as responding, so a busy
    /// server does it in a separate step. A commit then waits for at most one of the two.
    fn plan_ahead(&mut self, cx: &mut Cx<'_>, from: Endpoint, pull: Pull, after: Version) {
        if pull.wait_ms == 0 {
            return;
        }
        if self.pulls.pace.is_busy(cx.now) {
            self.pulls.ahead.plans.push_back((from, pull, after));
            cx.arm(LogTimer::Ahead.key(), cx.now);
        } else {
            self.read_ahead(cx, from, pull, after);
        }
    }

    pub(in crate::role) fn handle_ahead_timer(&mut self, cx: &mut Cx<'_>) {
        if let Some((from, pull, after)) = self.pulls.ahead.plans.pop_front() {
            self.read_ahead(cx, from, pull, after);
        }
        if !self.pulls.ahead.plans.is_empty() {
            cx.arm(LogTimer::Ahead.key(), cx.now);
        }
    }

    /// Begins to read the consumer's next response after `after`, if it needs the disk and the limits allow.
    pub(in crate::role) fn read_ahead(
        &mut self,
        cx: &mut Cx<'_>,
        from: Endpoint,
        pull: Pull,
        after: Version,
    ) {
        assert!(after >= pull.after, "{after} lies before the pull's {}", pull.after);
        if self.lookups.is_ahead_of(from) {
            return;
        }
        let (count, end) = self.pulls.extent_ahead(from, &pull, after);
        let next = Pull { after: end, ..pull.clone() };
        let has_place =
            count < ANSWERS_MAX && !self.pulls.is_reading_full(&self.lookups, READING_MAX / 2);
        if !has_place
            || judge_trims(&self.log, &self.epochs, &next).is_err()
            || needs_archive(&self.log, &next)
        {
            return;
        }
        let room = self.pulls.pace.read_room(cx);
        let mut answer = match plan_of(cx, &self.log, &next, &next.streams, room.bytes) {
            Ok(answer) => answer,
            Err(missing) => {
                return self.lookups.seek(
                    cx,
                    &mut self.log,
                    missing,
                    Then::Ahead { from, pull, after: end },
                );
            }
        };
        // The versions that exceed the read budget are gathered again later.
        answer.split_off(room);
        let is_on_disk = !answer.blocks.is_empty() && !has_in_tail(&self.log, &answer);
        if !is_on_disk || !self.pulls.has_room_ahead(cx, answer.read_bytes()) {
            return;
        }
        self.pulls.begin_read(
            cx,
            &mut self.log,
            Reading { from, pull: next, answer, archived: Vec::new(), wanted: Wanted::Ahead },
        );
        // The limits may allow one more response.
        self.plan_ahead(cx, from, pull, after);
    }
}

impl Pulls {
    /// The number of consecutive responses after `after` that are kept or being read for this consumer, and
    /// the version at which the last one ends.
    fn extent_ahead(&self, from: Endpoint, pull: &Pull, after: Version) -> (usize, Version) {
        let kept = self.ahead.kept.iter();
        let kept = kept.map(|kept| (kept.from, &kept.pull, &kept.read.answer));
        let reading = self.reading.values();
        let reading = reading.filter(|reading| reading.wanted == Wanted::Ahead);
        let all = kept.chain(reading.map(|reading| (reading.from, &reading.pull, &reading.answer)));
        let its =
            all.filter(|(of, its, _)| *of == from && its.after >= after && selects_same(its, pull));
        let mut its: Vec<(Version, Version)> =
            its.map(|(_, its, answer)| (its.after, answer.through)).collect();
        its.sort_unstable();
        let follow = |(count, end), (after, through): &(Version, Version)| {
            if *after == end { (count + 1, *through) } else { (count, end) }
        };
        its.iter().fold((0, after), follow)
    }

    /// Whether `bytes` more may be read ahead. Evicts expired responses if they do not fit.
    fn has_room_ahead(&mut self, cx: &Cx<'_>, bytes: u64) -> bool {
        let reading = self.reading.values();
        let reading = reading.filter(|reading| reading.wanted != Wanted::Now);
        let reading_bytes: u64 = reading.map(|reading| reading.answer.read_bytes()).sum();
        let wanted = reading_bytes + bytes;
        if self.ahead.bytes + wanted > cx.knobs.read_ahead_bytes_max {
            self.ahead.retain(|kept| kept.since.plus(LIFE) > cx.now);
        }
        self.ahead.bytes + wanted <= cx.knobs.read_ahead_bytes_max
    }

    /// Keeps a response until it is requested.
    pub(super) fn keep_ahead(&mut self, cx: &Cx<'_>, from: Endpoint, pull: Pull, read: Read) {
        let ahead = &mut self.ahead;
        assert!(
            ahead.bytes + read.bytes <= cx.knobs.read_ahead_bytes_max
                && read.answer.through > pull.after,
            "{} bytes through {} are kept beside {}, {} may be",
            read.bytes,
            read.answer.through,
            ahead.bytes,
            cx.knobs.read_ahead_bytes_max
        );
        ahead.bytes += read.bytes;
        ahead.kept.push_back(Kept { from, pull, read, since: cx.now });
    }
}
