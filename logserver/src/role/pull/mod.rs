//! Pulls: whole versions, in order, up to the served limit (I11).
//!
//! ```text
//! Pull --> trimmed? refuse
//!      --> behind the tail, and others commit --> wait for its turn (see `pace`)
//!      --> where its blocks lie is not in memory --> look that up (see `seek`)
//!      --> something new --> all in the tail: answer
//!      |                 |-> read ahead of it: answer (see `ahead`)
//!      |                 `-> else read, then answer
//!      |                     a large answer is announced: the next pull comes while it is sent
//!      `-> nothing new   --> wait for a stream of it; for the version that it wants to know of, or the
//!                            deadline: a progress mark
//! ```
//!
//! A waiting pull is found by its streams: each version that becomes visible wakes those that asked for one
//! of its streams, not all (see `entered`). Nothing of its other streams is new then, so they are not looked
//! at: a consumer of fifty streams costs no more than one of a single stream.

mod ahead;
mod filtering;
pub(super) mod gather;
mod throttle;
mod waiters;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;

use bytes::Bytes;
use common::message::{Pull, Pulled, PulledBlock, Pulling};
use common::{
    Code, Cx, Endpoint, InjectedBug, Mark, Note, Payload, Peer, RequestId, Role, StreamId, Time,
    Version,
};

use self::ahead::{Ahead, Read};
use self::filtering::{Filtered, apply_filter};
use self::gather::{Gathered, Room, gather, gather_within};
use self::throttle::Pace;
use self::waiters::{Entered, PullId};
use super::lookup::Then;
use super::repair::block::Finder;
use super::{LogServer, NEWS, PULLS};
use crate::log::disk_index::Found;
use crate::log::index::Index;
use crate::log::{ReadFailure, ReadId};

/// A response of this size is announced. On a slow link its client would otherwise ask for it again.
const ANNOUNCED_BYTES_MIN: u64 = 64 << 10;

/// Pulls that read at once; the others wait for their turn.
pub(super) const READING_MAX: usize = 32;

/// A pull that is not answered.
#[derive(Clone, Debug)]
struct Waiting {
    from: Endpoint,
    pull: Pull,
    deadline: Time,
}

/// An answer that waits for bodies off the disk.
#[derive(Clone, Debug)]
pub(super) struct Reading {
    pub(super) from: Endpoint,
    pub(super) pull: Pull,
    pub(super) answer: Gathered,
    pub(super) wanted: Wanted,
}

/// Who waits for a read.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Wanted {
    /// The consumer, which has asked.
    Now,
    /// Nobody yet.
    Ahead,
    /// Nobody any more.
    Never,
}

/// Where a waiting pull may have something new.
#[derive(Clone, Debug)]
enum News {
    /// In these of its streams, and in no other; in none: it only wants to know how far the log is.
    In(Vec<StreamId>),
    /// In any of them.
    Anywhere,
}

/// All pulls that are not answered.
#[derive(Clone, Debug, Default)]
pub(super) struct Pulls {
    waiting: BTreeMap<PullId, Waiting>,
    /// Those that wait, by asker and number.
    numbers: BTreeMap<(Endpoint, RequestId), PullId>,
    entered: Entered,
    deadlines: BTreeSet<(Time, PullId)>,
    /// Those that a progress mark will do for.
    wants: BTreeSet<(Version, PullId)>,
    /// Have something new, and wait until they may read.
    queued: VecDeque<(Endpoint, Pull)>,
    pub(super) reading: BTreeMap<ReadId, Reading>,
    pub(super) ahead: Ahead,
    pub(super) pace: Pace,
    /// Accepted versions that are not visible yet, with their streams.
    expected: VecDeque<(Version, Vec<StreamId>)>,
    /// Versions up to this one were accepted in another life of the process, and are not among them.
    unexpected: Version,
    /// Those who wait have heard of everything up to this version, though more is visible.
    told: Option<Version>,
    armed: Option<Time>,
}

/// Pulls in the queue that are looked at to know how many consumers are behind.
const BEHIND_MAX: usize = 64;

/// Whether commits wait for it: each proxy reads the catalog when its epoch begins.
pub(super) const fn is_urgent(from: Endpoint) -> bool {
    !matches!(from.role, Role::Client)
}

impl Pulls {
    pub(super) fn count(&self) -> usize {
        self.waiting.len() + self.reading_count()
    }

    /// A question that is asked again keeps its place: else those who wait long would ask again faster than
    /// they are served.
    pub(super) fn enqueue(&mut self, from: Endpoint, pull: Pull) {
        let mut queued = self.queued.iter_mut();
        match queued.find(|(asker, old)| (*asker, old.request) == (from, pull.request)) {
            Some((_, old)) => *old = pull,
            None if is_urgent(from) => self.queued.push_front((from, pull)),
            None => self.queued.push_back((from, pull)),
        }
    }

    /// Nobody waits for this one any more.
    fn drop_queued(&mut self, from: Endpoint, request: RequestId) {
        self.queued.retain(|(asker, pull)| (*asker, pull.request) != (from, request));
    }

    pub(super) fn dequeue(&mut self) -> Option<(Endpoint, Pull)> {
        self.queued.pop_front()
    }

    pub(super) fn queue_len(&self) -> usize {
        self.queued.len()
    }

    /// How many consumers wait for their turn, with the one that asked `pull`, as far as it counts: each may
    /// have asked twice.
    fn behind_count(&self, from: Endpoint, pull: &Pull) -> u64 {
        let queued = self.queued.iter().take(BEHIND_MAX);
        let queued = queued.map(|(from, pull)| (*from, pull.streams.first()));
        let consumers = queued.chain([(from, pull.streams.first())]);
        consumers.collect::<BTreeSet<_>>().len() as u64
    }

    pub(super) fn waiting_count(&self) -> usize {
        self.waiting.len()
    }

    pub(super) fn reading_count(&self) -> usize {
        let asked = self.reading.values().filter(|reading| reading.wanted == Wanted::Now);
        self.queued.len() + asked.count()
    }

    /// A version was accepted.
    pub(super) fn expect(&mut self, version: Version, streams: impl Iterator<Item = StreamId>) {
        let streams: Vec<StreamId> = streams.collect();
        if !streams.is_empty() {
            self.expected.push_back((version, streams));
        }
    }

    /// The log was opened, and ends there.
    pub(super) const fn begin_life(&mut self, last: Version) {
        self.unexpected = last;
    }

    /// Versions above `version` will never be visible.
    pub(super) fn drop_above(&mut self, version: Version) {
        while self.expected.back().is_some_and(|(last, _)| *last > version) {
            self.expected.pop_back();
        }
    }

    /// The peer is gone: nobody waits for these answers.
    pub(super) fn forget(&mut self, peer: Peer) {
        let gone: Vec<PullId> = self
            .waiting
            .iter()
            .filter(|(_, waiting)| waiting.from.peer() == peer)
            .map(|(id, _)| *id)
            .collect();
        for id in gone {
            if let Some(waiting) = self.remove(id) {
                self.entered.leave(id, &waiting.pull.streams);
            }
        }
        self.entered.forget(peer);
        self.queued.retain(|(from, _)| from.peer() != peer);
        self.ahead.forget(peer);
        for reading in self.reading.values_mut().filter(|reading| reading.from.peer() == peer) {
            reading.wanted = Wanted::Never;
        }
    }

    fn insert(&mut self, from: Endpoint, pull: Pull, deadline: Time) {
        let id = self.entered.enter(from, &pull.streams);
        let other = self.numbers.insert((from, pull.request), id);
        assert_eq!(other, None, "{from:?} waits once under {}", pull.request);
        if pull.want > pull.after {
            self.wants.insert((pull.want, id));
        }
        self.deadlines.insert((deadline, id));
        self.waiting.insert(id, Waiting { from, pull, deadline });
    }

    /// The same question, asked before. Two consumers of one client may well ask for the same, each under a
    /// number of its own, and each gets its answer.
    fn take_earlier(&mut self, from: Endpoint, pull: &Pull) -> Option<Waiting> {
        self.take(*self.numbers.get(&(from, pull.request))?)
    }

    /// One that waits no longer; it rests.
    fn take(&mut self, id: PullId) -> Option<Waiting> {
        let waiting = self.remove(id)?;
        self.entered.rest(waiting.from, id, &waiting.pull.streams);
        Some(waiting)
    }

    /// One that waits no longer, and is still entered by its streams.
    fn remove(&mut self, id: PullId) -> Option<Waiting> {
        let waiting = self.waiting.remove(&id)?;
        self.numbers.remove(&(waiting.from, waiting.pull.request));
        self.wants.remove(&(waiting.pull.want, id));
        self.deadlines.remove(&(waiting.deadline, id));
        Some(waiting)
    }

    /// More is visible than up to `before`. Whoever waits for it is told behind this step: of many versions
    /// at once, and not before the proxies have answered for them.
    pub(super) fn raise_limit(&mut self, cx: &mut Cx<'_>, before: Version) {
        if self.told.is_none() {
            self.told = Some(before);
            cx.arm(NEWS, cx.now);
        }
    }

    /// The pulls that may have something new up to `limit`. Some of them may rest.
    fn woken(&mut self, limit: Version) -> BTreeMap<PullId, News> {
        let told = self.told.take().expect("the limit has risen");
        assert!(told < limit, "who waits has heard of {told}, and {limit} is visible");
        let mut woken: BTreeMap<PullId, Vec<StreamId>> = BTreeMap::new();
        while self.expected.front().is_some_and(|(version, _)| *version <= limit) {
            let (_, streams) = self.expected.pop_front().expect("it was just looked at");
            for stream in streams {
                self.entered.of(stream).for_each(|id| woken.entry(id).or_default().push(stream));
            }
        }
        if told < self.unexpected {
            return self.waiting.keys().map(|id| (*id, News::Anywhere)).collect();
        }
        for (_, id) in self.wants.iter().take_while(|(want, _)| *want <= limit) {
            woken.entry(*id).or_default();
        }
        let news = |mut streams: Vec<StreamId>| {
            streams.sort_unstable();
            streams.dedup();
            News::In(streams)
        };
        woken.into_iter().map(|(id, streams)| (id, news(streams))).collect()
    }

    pub(super) fn arm(&mut self, cx: &mut Cx<'_>) {
        let first = self.deadlines.first().map(|(deadline, _)| *deadline);
        if first == self.armed {
            return;
        }
        self.armed = first;
        match first {
            Some(deadline) => cx.arm(PULLS, deadline),
            None => cx.disarm(PULLS),
        }
    }

    pub(super) fn check(&self) {
        assert_eq!(self.deadlines.len(), self.waiting.len(), "each waiting pull has a deadline");
        assert_eq!(self.numbers.len(), self.waiting.len(), "each waiting pull has a number");
        let ascends = |(a, b): (&(Version, _), &(Version, _))| a.0 < b.0;
        let pairs = self.expected.iter().zip(self.expected.iter().skip(1));
        assert!(pairs.into_iter().all(ascends), "I1: what is expected ascends");
        assert!(self.reading.len() <= READING_MAX, "{} pulls read", self.reading.len());
        self.entered.check();
        self.ahead.check();
    }

    /// What takes too long for each step.
    pub(super) fn check_all(&self, index: &Index, limit: Version) {
        let waiting = self.waiting.values().map(|waiting| waiting.pull.streams.len());
        self.entered.check_all(waiting.sum());
        let limit = self.told.unwrap_or(limit);
        for Pull { streams, after, .. } in self.waiting.values().map(|waiting| &waiting.pull) {
            let blocks = |stream: &StreamId| index.stream(*stream)?.after(*after).next();
            let missed = streams.iter().filter_map(blocks).find(|block| block.version <= limit);
            assert!(
                missed.is_none(),
                "{missed:?} is visible, and who waits after {after} has not heard"
            );
        }
    }
}

impl LogServer {
    pub(super) fn handle_pull(&mut self, cx: &mut Cx<'_>, from: Endpoint, pull: Pull) {
        let earlier = self.pulls.take_earlier(from, &pull);
        if pull.bytes_max == 0 {
            return self.pulls.drop_queued(from, pull.request);
        }
        if let Err((code, detail)) = self.judge_pull(cx, from, &pull) {
            return self.refuse(cx, from, pull.request, code, detail);
        }
        let limit = self.served_limit();
        if self.has_news(&pull, limit) {
            return self.serve(cx, from, pull);
        }
        let wait_ms = u64::from(pull.wait_ms).min(cx.knobs.pull_wait_ms_max);
        if wait_ms == 0 {
            return self.serve(cx, from, pull);
        }
        cx.mark(Mark::PullWaited);
        // Asked again, it waits no longer than it would have: a consumer that asks before each answer can
        // reach it would else never get one.
        let deadline = cx.now.plus(Duration::from_millis(wait_ms));
        let deadline = earlier.map_or(deadline, |earlier| deadline.min(earlier.deadline));
        self.pulls.insert(from, pull, deadline);
    }

    fn judge_pull(&self, cx: &Cx<'_>, from: Endpoint, pull: &Pull) -> Result<(), (Code, String)> {
        let count = pull.streams.len() as u64;
        if count > cx.knobs.pull_streams_max {
            let detail = format!("{count} streams; the limit is {}", cx.knobs.pull_streams_max);
            return Err((Code::LimitExceeded, detail));
        }
        if let Some(pair) = pull.streams.windows(2).find(|pair| pair[0] >= pair[1]) {
            return Err((Code::Malformed, format!("{} after {}", pair[1], pair[0])));
        }
        pull.filter.check().map_err(|refusal| (refusal.code(), refusal.detail))?;
        let waiting = self.pulls.count() + self.repairs.held_count();
        if waiting as u64 >= cx.knobs.pulls_waiting_max && !is_urgent(from) {
            let detail = format!("{waiting} pulls wait; the limit is reached");
            return Err((Code::Overloaded, detail));
        }
        self.judge_trims(pull)
    }

    pub(super) fn judge_trims(&self, pull: &Pull) -> Result<(), (Code, String)> {
        self.judge_share(&pull.streams)?;
        let index = self.log.index();
        if pull.after >= index.newest_trim() {
            return Ok(());
        }
        for stream in &pull.streams {
            // A trim may reach beyond the last record that it took: nobody between the two has missed one.
            let Some(entry) = index.stream(*stream) else { continue };
            if pull.after < entry.last_gone() {
                let trimmed = entry.trimmed_through();
                return Err((Code::Trimmed, format!("{stream} is trimmed through {trimmed}")));
            }
        }
        Ok(())
    }

    fn has_news(&self, pull: &Pull, limit: Version) -> bool {
        if pull.after >= limit {
            return false;
        }
        if pull.wants_to_know_of(limit) {
            return true;
        }
        if self.log.has_on_disk_after(&pull.streams, pull.after) {
            return true;
        }
        let news = |stream: &StreamId| {
            let next = self.log.index().stream(*stream)?.after(pull.after).next()?;
            Some(next.version <= limit)
        };
        pull.streams.iter().any(|stream| news(stream) == Some(true))
    }

    /// What an answer to a pull will consist of.
    fn plan(&self, cx: &Cx<'_>, pull: &Pull) -> Found<Gathered> {
        self.plan_of(cx, pull, &pull.streams, self.pulls.pace.answer_room(cx).bytes)
    }

    /// The same in at most `bytes_max`, where no others of its streams have anything new.
    pub(super) fn plan_of(
        &self,
        cx: &Cx<'_>,
        pull: &Pull,
        streams: &[StreamId],
        bytes_max: u64,
    ) -> Found<Gathered> {
        let bytes_max = bytes_max.min(u64::from(pull.bytes_max)).min(cx.knobs.pull_bytes_max);
        let limit = self.served_limit();
        let limit =
            if cx.has_bug(InjectedBug::ServeUncommitted) { self.log.durable() } else { limit };
        let mut answer = match pull.filter.time_range() {
            Some(range) => gather_within(&self.log, streams, pull.after, limit, bytes_max, range)?,
            None => gather(&self.log, streams, pull.after, limit, bytes_max)?,
        };
        if cx.has_bug(InjectedBug::ThroughTooFar) {
            answer.through = limit.max(pull.after);
        }
        assert!(
            answer.through >= pull.after && answer.blocks.iter().all(|(_, b)| b.version <= limit),
            "I11: {} to {} is served below {limit}",
            pull.after,
            answer.through
        );
        Ok(answer)
    }

    /// Whether as many pulls read as may at once, places of blocks included.
    pub(super) fn is_reading_full(&self, limit: usize) -> bool {
        self.pulls.reading.len() + self.seeks.pull_count() >= limit
    }

    /// Answers with what there is, or reads what the tail does not have.
    fn serve(&mut self, cx: &mut Cx<'_>, from: Endpoint, pull: Pull) {
        let Some(pull) = self.pace(cx, from, pull) else { return };
        let Some(pull) = self.serve_ahead(cx, from, pull) else { return };
        let Some(pull) = self.seeks.take_over(from, pull) else { return };
        let mut answer = match self.plan(cx, &pull) {
            Ok(answer) => answer,
            Err(_) if self.is_reading_full(READING_MAX) => return self.pulls.enqueue(from, pull),
            Err(missing) => return self.seek(cx, missing, Then::Pull { from, pull }),
        };
        if self.has_in_tail(&answer) {
            return self.answer_from_tail(cx, from, &pull, answer);
        }
        if self.is_reading_full(READING_MAX) {
            return self.pulls.enqueue(from, pull);
        }
        cx.mark(Mark::PullFromDisk);
        // What there is no room for is looked for again when the consumer asks for it.
        answer.split_off(self.pulls.pace.answer_room(cx));
        // Read whole versions: by the time the disk answers, the tail may have lost the rest.
        let id = self.log.read(cx, answer.blocks.clone());
        self.pulls.reading.insert(id, Reading { from, pull, answer, wanted: Wanted::Now });
    }

    fn answer_from_tail(&mut self, cx: &mut Cx<'_>, from: Endpoint, pull: &Pull, answer: Gathered) {
        if !answer.blocks.is_empty() {
            cx.mark(Mark::PullFromTail);
        }
        self.answer_pull(cx, from, pull, answer, &BTreeMap::new());
    }

    pub(super) fn answer_pull(
        &mut self,
        cx: &mut Cx<'_>,
        from: Endpoint,
        pull: &Pull,
        answer: Gathered,
        bodies: &BTreeMap<(StreamId, Version), Bytes>,
    ) {
        // The streams may have moved while the answer was being read.
        if let Err((code, detail)) = self.judge_share(&pull.streams) {
            return self.refuse(cx, from, pull.request, code, detail);
        }
        let (mut blocks, payload) = self.join(&answer, bodies);
        let looked_at = payload.len() as u64;
        let bytes_max = cx.knobs.pull_bytes_max.min(self.pulls.pace.answer_room(cx).bytes);
        let Filtered { payload, unpacked_bytes } =
            apply_filter(cx, &pull.filter, bytes_max, &answer, &mut blocks, payload);
        if !bodies.is_empty() {
            let taken = Room {
                bytes: looked_at + unpacked_bytes,
                places: answer.place_count(),
                read_bytes: answer.read_bytes(),
            };
            let covered = answer.through.since(pull.after);
            let behind = self.pulls.behind_count(from, pull);
            self.pulls.pace.charge(cx, taken, covered, behind);
        }
        let (after, through) = (pull.after, answer.through);
        cx.note(Note::Delivered { to: from, after, through });
        let versions = answer.versions;
        let request = pull.request;
        let half_bytes = bytes_max.min(u64::from(pull.bytes_max)) / 2;
        let is_large = payload.len() as u64 >= half_bytes.min(ANNOUNCED_BYTES_MIN);
        let is_announced = is_large && !payload.is_empty();
        let pulled = Pulled { request, after, through, versions, blocks, payload };
        cx.send(from, self.epoch(), pulled);
        if is_announced {
            // Overtakes it, in a lane of its own; but not the refusal of an answer that there is no room for.
            cx.mark(Mark::PullAnnounced);
            cx.send(from, self.epoch(), Pulling { request, through });
        }
    }

    /// Whether no body of an answer has to be read.
    pub(super) fn has_in_tail(&self, answer: &Gathered) -> bool {
        let tail = self.log.tail();
        answer.blocks.iter().all(|(stream, block)| tail.body(*stream, block.version).is_some())
    }

    /// The blocks of an answer and their bodies: what was read, and the rest from the tail.
    pub(super) fn join(
        &self,
        answer: &Gathered,
        bodies: &BTreeMap<(StreamId, Version), Bytes>,
    ) -> (Vec<PulledBlock>, Payload) {
        let mut payload = Payload::new();
        let mut blocks = Vec::with_capacity(answer.blocks.len());
        for (stream, block) in &answer.blocks {
            blocks.push(PulledBlock {
                stream: *stream,
                base_offset: block.base_offset,
                record_count: block.record_count,
                bytes: block.bytes,
                checksum: block.checksum,
            });
            match bodies.get(&(*stream, block.version)) {
                Some(body) => payload.push(body.clone()),
                None => {
                    let body = self.log.tail().body(*stream, block.version);
                    let body = body.expect("what was not read is in the tail");
                    body.pieces().iter().for_each(|piece| payload.push(piece.clone()));
                }
            }
        }
        (blocks, payload)
    }

    /// The disk has answered a pull's read.
    pub(super) fn handle_read(
        &mut self,
        cx: &mut Cx<'_>,
        id: ReadId,
        result: Result<Vec<Bytes>, Vec<ReadFailure>>,
    ) {
        let Reading { from, pull, answer, wanted } =
            self.pulls.reading.remove(&id).expect("only pulls read an open log");
        match (result, wanted) {
            (Ok(bodies), Wanted::Ahead) => {
                self.keep_ahead(cx, from, pull, Read::new(answer, bodies));
            }
            // Whoever asks for it will read it again, and hear what is wrong.
            (_, Wanted::Never) | (Err(_), Wanted::Ahead) => {}
            (Ok(bodies), Wanted::Now) => {
                self.answer_read(cx, from, pull, Read::new(answer, bodies));
            }
            (Err(failures), Wanted::Now) => {
                self.find_damage(cx, &failures, Finder::Pull);
                let failure = &failures[0];
                // What lies before the damage is served; the next pull ends at it.
                match answer.before(failure.block.version) {
                    Some(answer) if self.log.has_segments_of(&answer.blocks) => {
                        let id = self.log.read(cx, answer.blocks.clone());
                        let wanted = Wanted::Now;
                        self.pulls.reading.insert(id, Reading { from, pull, answer, wanted });
                    }
                    // They were trimmed meanwhile.
                    Some(_) => self.serve_again(cx, from, pull),
                    None => self.hold_pull(cx, from, pull, failure),
                }
            }
        }
        self.serve_queued(cx);
    }

    /// Serves those that wait for a place to read or for their time, as long as there is one. While others
    /// commit a step serves one of them.
    pub(super) fn serve_queued(&mut self, cx: &mut Cx<'_>) {
        let is_busy = self.pulls.pace.is_busy(cx.now);
        let count = if is_busy { 1 } else { self.pulls.queue_len() };
        for _ in 0..count {
            // The end of a read brings it here again.
            if self.is_reading_full(READING_MAX) {
                return;
            }
            if self.held_until(cx.now).is_some() {
                break;
            }
            let Some((from, pull)) = self.pulls.dequeue() else { return };
            self.serve_again(cx, from, pull);
        }
        if self.pulls.queue_len() > 0 && !self.is_reading_full(READING_MAX) {
            self.arm_pace(cx);
        }
    }

    /// Serves a pull that has waited: meanwhile its streams may have been trimmed.
    pub(super) fn serve_again(&mut self, cx: &mut Cx<'_>, from: Endpoint, pull: Pull) {
        match self.judge_trims(&pull) {
            Ok(()) => self.serve(cx, from, pull),
            Err((code, detail)) => self.refuse(cx, from, pull.request, code, detail),
        }
    }

    /// Pulls that wait for streams that have moved away would only learn of it at their deadline.
    pub(super) fn refuse_moved_pulls(&mut self, cx: &mut Cx<'_>) {
        let waiting = self.pulls.waiting.iter();
        let moved = waiting.filter(|(_, of)| self.judge_share(&of.pull.streams).is_err());
        for id in moved.map(|(id, _)| *id).collect::<Vec<_>>() {
            let Waiting { from, pull, .. } = self.pulls.take(id).expect("it waits");
            self.serve_again(cx, from, pull);
        }
    }

    /// Serves the pulls that have something new.
    pub(super) fn handle_news_timer(&mut self, cx: &mut Cx<'_>) {
        let limit = self.served_limit();
        for (id, news) in self.pulls.woken(limit) {
            let Some(Waiting { pull, .. }) = self.pulls.waiting.get(&id) else { continue };
            if let Some(answer) = self.plan_news(cx, pull, &news, limit) {
                if answer.blocks.is_empty() && !pull.wants_to_know_of(limit) {
                    continue;
                }
                let Waiting { from, pull, .. } = self.pulls.take(id).expect("it waits");
                self.answer_from_tail(cx, from, &pull, answer);
            } else if self.has_news(pull, limit) {
                let Waiting { from, pull, .. } = self.pulls.take(id).expect("it waits");
                self.serve_again(cx, from, pull);
            }
        }
    }

    /// The answer to a pull that waited, if all of it is in the tail. Whatever became visible before has
    /// woken it, so only what does now has to be looked for.
    fn plan_news(&self, cx: &Cx<'_>, pull: &Pull, news: &News, limit: Version) -> Option<Gathered> {
        let News::In(streams) = news else { return None };
        // Skipped blocks move the watermark too, or a trim would overtake the pull.
        if pull.filter.time_range().is_some() {
            return None;
        }
        self.judge_trims(pull).ok()?;
        let bytes_max = self.pulls.pace.answer_room(cx).bytes;
        let answer = self.plan_of(cx, pull, streams, bytes_max).ok()?;
        // Where much lies behind the consumer, an answer may end before anything is found.
        let is_found = !answer.blocks.is_empty() || answer.through >= limit;
        (is_found && self.has_in_tail(&answer)).then_some(answer)
    }

    pub(super) fn handle_pulls_timer(&mut self, cx: &mut Cx<'_>) {
        self.pulls.armed = None;
        while let Some((deadline, id)) = self.pulls.deadlines.first().copied() {
            if deadline > cx.now {
                break;
            }
            let waiting = self.pulls.take(id).expect("a deadline is of a waiting pull");
            self.serve_again(cx, waiting.from, waiting.pull);
        }
    }
}
