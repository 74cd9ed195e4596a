//! Throttles the disk reads of lagging consumers while commits are running.
//!
//! Large responses are read, verified, encoded and sent on the event loop that also handles commits. Without
//! a limit, one lagging consumer would use all of the loop's spare time, and every commit would wait for a
//! whole response. An idle server does not throttle.
//!
//! ```text
//!  a push with records --> the server is busy for BUSY
//!  a response of n bytes from disk, while busy --> the next one waits for n / rate, and then until no write
//!                                                  is in progress, but for at most GAP_WAIT more
//!
//!  rate = the largest of: pull_disk_bytes_per_second
//!                         2 x the push rate
//!                         2 x the push rate of this consumer's streams x the number of lagging consumers
//! ```
//!
//! The rate exceeds the push rate so that all lagging consumers catch up.
//!
//! A busy server limits a response to [`BUSY_ANSWER_BYTES`], or to the bytes pushed in a [`ROUND_TRIP`] if
//! that is more, so that distant consumers catch up too. It serves one queued pull per step, so a commit
//! never waits for many. Small records of many streams lie far apart and each needs its own read, which is
//! charged as [`SEEK_BYTES`].

use std::time::Duration;

use common::message::Pull;
use common::{Cx, Endpoint, Mark, Time};

use super::evicted::needs_archive;
use super::gather::Room;
use crate::log::Log;
use crate::role::LogServer;
use crate::role::pull::{Pulls, is_urgent};
use crate::timer::LogTimer;

/// A server counts as busy for this long after a push with records.
const BUSY: Duration = Duration::from_millis(20);
/// The response size limit of a busy server at low push rates: about 0.2 ms of its event loop.
const BUSY_ANSWER_BYTES: u64 = 128 << 10;
/// A consumer gets one response per round trip. It keeps up with all pushes if that takes at most this long.
const ROUND_TRIP: Duration = Duration::from_millis(125);
/// The number of responses that a busy server reads ahead at once. Locating the next blocks of fifty streams
/// takes as long as responding with them.
const BUSY_READ_ANSWERS: u64 = 4;
/// One disk read (a request, a wake-up and a completion) costs the event loop as much as this many bytes.
const SEEK_BYTES: u64 = 16 << 10;
/// The bytes between blocks are read but not processed, so they cost only disk time. This many bytes read
/// count as one byte of a response.
const UNSEEN_SHARE: u64 = 8;
/// How long a lagging consumer waits for a moment with no write in progress.
const GAP_WAIT: Duration = Duration::from_millis(5);
/// A response may be this late without delaying the next one, so that the average rate is maintained.
const CREDIT: Duration = Duration::from_millis(20);
const _: () =
    assert!(CREDIT.as_millis() >= 2 * GAP_WAIT.as_millis(), "or to wait for a gap lowers the rate");
/// The interval over which the push rate is measured.
const WINDOW: Duration = Duration::from_secs(1);

/// Decides when the next response from disk may be sent.
#[derive(Clone, Debug, Default)]
pub(in crate::role) struct Throttle {
    last_push: Option<Time>,
    window_began: Time,
    /// Pushed since `window_began`: bytes, and blocks of user streams, each of which may need its own read.
    window: Room,
    /// The same counts per second, in the last complete window.
    push_rate: Room,
    next_at: Time,
    /// From this time on, a response is sent even while a write is in progress.
    gap_until: Time,
    is_armed: bool,
}

impl Throttle {
    /// Records an accepted push with records.
    pub(in crate::role) fn pushed(&mut self, now: Time, bytes: u64, block_count: u64) {
        let passed = now.since(self.window_began);
        if passed >= WINDOW {
            let passed_ms = u64::try_from(passed.as_millis()).unwrap_or(u64::MAX);
            let a_second = |count: u64| count.saturating_mul(1000) / passed_ms.max(1);
            let Room { bytes, places, .. } = self.window;
            self.push_rate =
                Room { bytes: a_second(bytes), places: a_second(places), ..Room::default() };
            (self.window_began, self.window) = (now, Room::default());
        }
        self.window.bytes = self.window.bytes.saturating_add(bytes);
        self.window.places = self.window.places.saturating_add(block_count);
        self.last_push = Some(now);
    }

    pub(in crate::role) fn is_busy(&self, now: Time) -> bool {
        self.last_push.is_some_and(|last| last.plus(BUSY) > now)
    }

    fn holds_back(&self, cx: &Cx<'_>) -> bool {
        cx.knobs.pull_disk_bytes_per_second > 0 && self.is_busy(cx.now)
    }

    /// The budget of one response from disk. A single version may exceed it.
    pub(in crate::role) fn answer_room(&self, cx: &Cx<'_>) -> Room {
        if !self.holds_back(cx) {
            return Room::of_answer(cx.knobs.pull_bytes_max);
        }
        let share = cx.knobs.pull_bytes_max / BUSY_READ_ANSWERS;
        let places = BUSY_ANSWER_BYTES / SEEK_BYTES;
        let pushed = self.push_rate.bytes / (WINDOW.as_millis() / ROUND_TRIP.as_millis()) as u64;
        let bytes = BUSY_ANSWER_BYTES.max(pushed).min(share);
        Room { bytes, places, ..Room::of_answer(share) }
    }

    /// The budget of one read-ahead. A single version may exceed it.
    pub(in crate::role) fn read_room(&self, cx: &Cx<'_>) -> Room {
        let answer_count = if self.holds_back(cx) { BUSY_READ_ANSWERS } else { 1 };
        self.answer_room(cx).times(answer_count)
    }

    /// Delays the next response by the cost `taken` of a response from disk that spans `covered` versions.
    /// `behind` is the number of lagging consumers, including the receiver.
    pub(in crate::role) fn charge(&mut self, cx: &Cx<'_>, taken: Room, covered: u64, behind: u64) {
        let at_least = cx.knobs.pull_disk_bytes_per_second;
        if !self.holds_back(cx) {
            (self.next_at, self.gap_until) = (cx.now, cx.now);
            return;
        }
        // Estimate the push rate of this consumer's streams from the rate at which the response's records
        // were committed. It cannot exceed the current total push rate.
        let a_second =
            |count: u64| count.saturating_mul(cx.knobs.versions_per_second) / covered.max(1);
        let each = Room {
            bytes: a_second(taken.bytes).min(self.push_rate.bytes),
            places: a_second(taken.places).min(self.push_rate.places),
            ..Room::default()
        };
        let (all, each) = (self.push_rate.times(2), each.times(2 * behind));
        let (bytes_rate, places_rate) = (all.bytes.max(each.bytes), all.places.max(each.places));
        let took_us = |count: u64, rate: u64| count.saturating_mul(1_000_000) / rate.max(1);
        let bytes = taken.bytes.max(taken.read_bytes / UNSEEN_SHARE);
        let took_us = took_us(bytes, at_least.max(bytes_rate))
            .max(took_us(taken.places, (at_least / SEEK_BYTES).max(places_rate)));
        let credit = u64::try_from(CREDIT.as_nanos()).expect("it is short");
        let from = self.next_at.max(Time(cx.now.0.saturating_sub(credit)));
        self.next_at = from.plus(Duration::from_micros(took_us));
        self.gap_until = self.next_at.plus(GAP_WAIT);
    }
}

impl LogServer {
    pub(in crate::role) fn handle_pace_timer(&mut self, cx: &mut Cx<'_>) {
        self.pulls.pace.is_armed = false;
        self.serve_queued(cx);
    }
}

impl Pulls {
    /// The time until which a response from disk must wait, or `None` if it may be sent now.
    pub(super) fn held_until(&self, log: &Log, now: Time) -> Option<Time> {
        let pace = &self.pace;
        let until = if is_writing(log) { pace.gap_until } else { pace.next_at };
        (until > now).then_some(until)
    }

    /// Queues a client's pull that needs the disk before the throttle allows it. Returns any other pull.
    pub(super) fn throttle(
        &mut self,
        cx: &mut Cx<'_>,
        log: &Log,
        from: Endpoint,
        pull: Pull,
    ) -> Option<Pull> {
        if self.held_until(log, cx.now).is_none() || is_urgent(from) || !is_behind(log, &pull) {
            return Some(pull);
        }
        cx.mark(Mark::PullPaced);
        self.enqueue(from, pull);
        self.arm_pace(cx, log);
        None
    }

    pub(super) fn arm_pace(&mut self, cx: &mut Cx<'_>, log: &Log) {
        if !core::mem::replace(&mut self.pace.is_armed, true) {
            cx.arm(LogTimer::Throttle.key(), self.held_until(log, cx.now).unwrap_or(cx.now));
        }
    }

    /// Lets throttled pulls proceed sooner if no write is in progress any more.
    pub(in crate::role) fn use_gap(&mut self, cx: &mut Cx<'_>, log: &Log) {
        if self.pace.is_armed && !is_writing(log) {
            cx.arm(LogTimer::Throttle.key(), self.held_until(log, cx.now).unwrap_or(cx.now));
        }
    }
}

/// Whether the next block of any of the pull's streams is no longer in the tail.
fn is_behind(log: &Log, pull: &Pull) -> bool {
    let (index, tail, limit) = (log.index(), log.tail(), log.served_limit());
    let is_on_disk = log.store().has_on_disk_after(&pull.streams, pull.after);
    is_on_disk
        || needs_archive(log, pull)
        || pull.streams.iter().any(|stream| {
            let next = index.blocks_after(*stream, pull.after).next();
            let next = next.filter(|block| block.version <= limit);
            next.is_some_and(|block| tail.body(*stream, block.version).is_none())
        })
}

fn is_writing(log: &Log) -> bool {
    log.durable() < log.last()
}

#[cfg(test)]
mod tests {
    use common::{Knobs, NodeId, Prng, Role, WallTime};

    use super::*;

    const MS: u64 = 1_000_000;

    /// Charges a response of 1 MiB that spans 125 ms of commits. Returns the ms until the next one is due.
    fn next_after_a_mebibyte(pace: &mut Throttle, knobs: &Knobs, now_ms: u64) -> u64 {
        next_for(1, pace, knobs, now_ms)
    }

    /// The same with `behind` lagging consumers.
    fn next_for(behind: u64, pace: &mut Throttle, knobs: &Knobs, now_ms: u64) -> u64 {
        let mut rng = Prng::new(1);
        let me = common::Peer { node: NodeId(1), incarnation: common::Incarnation(1) };
        let cx = Cx {
            now: Time(now_ms * MS),
            wall: WallTime(0),
            knobs,
            rng: &mut rng,
            me: me.endpoint(Role::LogServer),
            out: &mut Vec::new(),
        };
        let taken = Room { bytes: 1 << 20, places: 1, read_bytes: 1 << 20 };
        pace.charge(&cx, taken, 125_000, behind);
        pace.next_at.0 / MS - now_ms
    }

    #[test]
    fn only_a_busy_server_holds_back_and_who_is_behind_gets_more_than_is_pushed() {
        let knobs = Knobs { pull_disk_bytes_per_second: 1 << 20, ..Knobs::small() };
        let mut pace = Throttle::default();
        assert_eq!(next_after_a_mebibyte(&mut pace, &knobs, 5), 0, "nobody commits");
        pace.pushed(Time(110 * MS), 100, 1);
        assert_eq!(next_after_a_mebibyte(&mut pace, &knobs, 115), 980, "it came late");
        assert_eq!(next_after_a_mebibyte(&mut pace, &knobs, 115), 1980, "two together");
        assert_eq!(pace.gap_until.since(pace.next_at), GAP_WAIT);
        assert_eq!(next_after_a_mebibyte(&mut pace, &knobs, 200), 0, "nobody commits any more");

        // 8 MiB/s are pushed, so a lagging consumer gets 16 MiB/s.
        for at_ms in (2000..=3010).step_by(10) {
            pace.pushed(Time(at_ms * MS), (8 << 20) / 100, 1);
        }
        let took_ms = next_after_a_mebibyte(&mut pace, &knobs, 3015);
        assert!((40..=45).contains(&took_ms), "{took_ms} ms");
        // Three consumers that each read all streams get 48 MiB/s together.
        let before_ms = next_after_a_mebibyte(&mut pace, &knobs, 3015);
        let took_ms = next_for(3, &mut pace, &knobs, 3015) - before_ms;
        assert!((20..=22).contains(&took_ms), "{took_ms} ms");
        let off = Knobs { pull_disk_bytes_per_second: 0, ..knobs };
        assert_eq!(next_after_a_mebibyte(&mut pace, &off, 3015), 0);
    }
}
