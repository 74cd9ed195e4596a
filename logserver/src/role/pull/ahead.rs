//! Read-ahead: what a consumer that catches up asks for next is read while the last answer is on its way.
//!
//! ```text
//! Pull after 10 --> read ...... --> answer through 20 --> read after 20, after 30 (ahead) --> kept
//! Pull after 20 --> kept: answer through 30 at once --> read after 40 (ahead) ...
//!               `-> still being read: the pull takes it over
//! ```
//! While others commit an answer is a part of what was read at once, and the rest is kept (see `pace`).
//!
//! Only pulls that were served from the disk are read ahead of, by [`ANSWERS_MAX`], and only while half of
//! those that may read at once do not. All of it is bounded in bytes (`read_ahead_bytes_max`): beyond it
//! nothing is read ahead, so that many consumers don't drive out what the others are about to ask for. An
//! answer that nobody has fetched for [`LIFE`] makes room: of a consumer that has gone to another place, too,
//! for another one of the same client may be there. What a kept answer holds was visible when it was gathered
//! and stays so (I11); a trim is judged when it is asked for.

use std::collections::VecDeque;
use std::time::Duration;

use bytes::Bytes;
use common::message::Pull;
use common::{Cx, Endpoint, Mark, Peer, Time, Version};

use super::gather::{Gathered, Room};
use crate::role::lookup::Then;
use crate::role::pull::{READING_MAX, Reading, Wanted};
use crate::role::{AHEAD, LogServer};

/// Answers of one consumer that are read or kept ahead of its pulls: while one is on its way, the disk must
/// have enough to do.
const ANSWERS_MAX: usize = 2;

/// Whoever has not fetched an answer for so long may have gone elsewhere: it makes room for others.
const LIFE: Duration = Duration::from_secs(1);

/// An answer, or a part of one, with what the disk had of it.
#[derive(Clone, Debug)]
pub(in crate::role) struct Read {
    answer: Gathered,
    /// One for each block of the answer.
    bodies: Vec<Bytes>,
    /// Of memory: as much as was read at once, for the parts share it.
    bytes: u64,
}

impl Read {
    pub(in crate::role) fn new(answer: Gathered, bodies: Vec<Bytes>) -> Self {
        assert_eq!(bodies.len(), answer.blocks.len(), "each block was read");
        Self { bytes: answer.read_bytes(), answer, bodies }
    }

    /// Keeps so much of it, and gives back the rest, if there is any.
    fn split_off(&mut self, room: Room) -> Option<Self> {
        let answer = self.answer.split_off(room)?;
        let bodies = self.bodies.split_off(self.answer.blocks.len());
        Some(Self { answer, bodies, bytes: self.bytes })
    }
}

/// What was read before anybody asked for it.
#[derive(Clone, Debug)]
struct Kept {
    from: Endpoint,
    /// As it is expected.
    pull: Pull,
    read: Read,
    since: Time,
}

/// All answers that nobody has asked for yet, the oldest first, and what will be read next.
#[derive(Clone, Debug, Default)]
pub(in crate::role) struct Ahead {
    kept: VecDeque<Kept>,
    bytes: u64,
    /// Pulls that were answered, and through where: what follows has to be looked for.
    plans: VecDeque<(Endpoint, Pull, Version)>,
}

impl Ahead {
    pub(in crate::role) const fn bytes(&self) -> u64 {
        self.bytes
    }

    /// The consumer has asked for what follows: that is looked for with its question.
    fn drop_plan(&mut self, from: Endpoint, pull: &Pull) {
        self.plans.retain(|(of, its, through)| {
            *of != from || !selects_same(its, pull) || *through != pull.after
        });
    }

    /// Takes the answer out that this pull asks for.
    fn take(&mut self, from: Endpoint, pull: &Pull) -> Option<Kept> {
        let is_it = |kept: &Kept| kept.from == from && is_expected(&kept.pull, pull);
        let place = self.kept.iter().position(is_it)?;
        let kept = self.kept.remove(place).expect("it was just found");
        self.bytes -= kept.read.bytes;
        Some(kept)
    }

    /// The peer is gone.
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

/// Whether an answer to the one is an answer to the other.
fn is_expected(expected: &Pull, pull: &Pull) -> bool {
    expected.after == pull.after
        && expected.bytes_max == pull.bytes_max
        && selects_same(expected, pull)
}

/// Whether two pulls read the same blocks.
fn selects_same(one: &Pull, other: &Pull) -> bool {
    one.streams == other.streams && one.filter.time_range() == other.filter.time_range()
}

impl LogServer {
    /// Answers a pull by what was read ahead, or lets it take over the read of it. `Some` gives it back.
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

    /// Answers a pull by what was read for it. A busy server gives a part, and keeps the rest for the next
    /// pull.
    pub(in crate::role) fn answer_read(
        &mut self,
        cx: &mut Cx<'_>,
        from: Endpoint,
        pull: Pull,
        mut read: Read,
    ) {
        let rest = read.split_off(self.pulls.pace.answer_room(cx));
        let Read { answer, bodies, .. } = read;
        let through = answer.through;
        if let Some(rest) = rest
            && pull.wait_ms > 0
            && self.has_room_ahead(cx, rest.bytes)
        {
            cx.mark(Mark::PullSplit);
            self.keep_ahead(cx, from, Pull { after: through, ..pull.clone() }, rest);
        }
        let bodies = answer.bodies(bodies);
        self.answer_pull(cx, from, &pull, answer, &bodies);
        self.plan_ahead(cx, from, pull, through);
    }

    /// Looks for what comes behind an answer, to read it. That takes as long as the answer did: while others
    /// commit it has a step of its own, so that they wait for one of the two at most.
    fn plan_ahead(&mut self, cx: &mut Cx<'_>, from: Endpoint, pull: Pull, after: Version) {
        if pull.wait_ms == 0 {
            return;
        }
        if self.pulls.pace.is_busy(cx.now) {
            self.pulls.ahead.plans.push_back((from, pull, after));
            cx.arm(AHEAD, cx.now);
        } else {
            self.read_ahead(cx, from, pull, after);
        }
    }

    pub(in crate::role) fn handle_ahead_timer(&mut self, cx: &mut Cx<'_>) {
        if let Some((from, pull, after)) = self.pulls.ahead.plans.pop_front() {
            self.read_ahead(cx, from, pull, after);
        }
        if !self.pulls.ahead.plans.is_empty() {
            cx.arm(AHEAD, cx.now);
        }
    }

    /// How many answers that follow `after` without a gap are ahead of a consumer that has asked by this
    /// pull, and where the last one ends.
    fn extent_ahead(&self, from: Endpoint, pull: &Pull, after: Version) -> (usize, Version) {
        let kept = self.pulls.ahead.kept.iter();
        let kept = kept.map(|kept| (kept.from, &kept.pull, &kept.read.answer));
        let reading = self.pulls.reading.values();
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

    /// Begins to read what the consumer will ask for behind `after`, if it is on the disk and there is room.
    pub(in crate::role) fn read_ahead(
        &mut self,
        cx: &mut Cx<'_>,
        from: Endpoint,
        pull: Pull,
        after: Version,
    ) {
        assert!(after >= pull.after, "{after} lies before the pull's {}", pull.after);
        if self.seeks.is_ahead_of(from) {
            return;
        }
        let (count, end) = self.extent_ahead(from, &pull, after);
        let next = Pull { after: end, ..pull.clone() };
        let has_place = count < ANSWERS_MAX && !self.is_reading_full(READING_MAX / 2);
        if !has_place || self.judge_trims(&next).is_err() {
            return;
        }
        let room = self.pulls.pace.read_room(cx);
        let mut answer = match self.plan_of(cx, &next, &next.streams, room.bytes) {
            Ok(answer) => answer,
            Err(missing) => {
                return self.seek(cx, missing, Then::Ahead { from, pull, after: end });
            }
        };
        // What lies too far apart is looked for again.
        answer.split_off(room);
        let is_on_disk = !answer.blocks.is_empty() && !self.has_in_tail(&answer);
        if !is_on_disk || !self.has_room_ahead(cx, answer.read_bytes()) {
            return;
        }
        let id = self.log.read(cx, answer.blocks.clone());
        let reading = Reading { from, pull: next, answer, wanted: Wanted::Ahead };
        self.pulls.reading.insert(id, reading);
        // There may be a place for one more.
        self.plan_ahead(cx, from, pull, after);
    }

    /// Whether so many bytes more may be read ahead.
    fn has_room_ahead(&mut self, cx: &Cx<'_>, bytes: u64) -> bool {
        let reading = self.pulls.reading.values();
        let reading = reading.filter(|reading| reading.wanted != Wanted::Now);
        let reading_bytes: u64 = reading.map(|reading| reading.answer.read_bytes()).sum();
        let wanted = reading_bytes + bytes;
        if self.pulls.ahead.bytes + wanted > cx.knobs.read_ahead_bytes_max {
            self.pulls.ahead.retain(|kept| kept.since.plus(LIFE) > cx.now);
        }
        self.pulls.ahead.bytes + wanted <= cx.knobs.read_ahead_bytes_max
    }

    /// Keeps what nobody has asked for yet.
    pub(in crate::role) fn keep_ahead(
        &mut self,
        cx: &Cx<'_>,
        from: Endpoint,
        pull: Pull,
        read: Read,
    ) {
        let ahead = &mut self.pulls.ahead;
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
