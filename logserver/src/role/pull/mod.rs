//! Serves pulls: returns whole versions, in order, through the served limit (I11).
//!
//! The *tail* is the cache of recent block bodies. A response's *watermark* is the version through which it
//! is complete.
//!
//! ```text
//! Pull --> trimmed --> refuse
//!      --> needs the disk while commits are running --> wait in the queue (see `throttle`)
//!      --> evicted blocks --> read them from the archive (see `evicted`)
//!      --> block locations not in memory --> look them up (see `lookup`)
//!      --> new records --> all in the tail: respond, in turns (see `deferred`)
//!      |               |-> already read ahead: respond (see `ahead`)
//!      |               `-> otherwise read, then respond
//!      |                   a large response is announced, so that the next pull overlaps its transfer
//!      `-> no new records --> wait for records; at the version `want` or the deadline, send the watermark
//! ```
//!
//! Waiting pulls are indexed by stream (see `waiters`), so a newly visible version wakes only the pulls that
//! name one of its streams. Their other streams have no new records and are not examined. A consumer of fifty
//! streams thus costs no more than a consumer of one.

pub(super) mod ahead;
mod deferred;
pub(super) mod evicted;
mod filtering;
pub(super) mod gather;
mod throttle;
mod waiters;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;

use bytes::Bytes;
use common::archive::{self, ArchivedBlock};
use common::message::{Pull, Pulled, Pulling};
use common::packed::unpacked_bytes;
use common::{
    Code, Cx, Endpoint, InjectedBug, LogBug, Mark, Note, Peer, RequestId, Role, StreamId, Time,
    Version,
};

use self::ahead::{Ahead, Read};
use self::deferred::Deferred;
use self::filtering::{Filtered, apply_filter};
use self::gather::{Gathered, Room, gather, gather_within, has_in_tail, join};
use self::throttle::Throttle;
use self::waiters::{PullId, WaitersByStream};
use super::LogServer;
use super::epoch::Epochs;
use super::lookup::{IndexLookups, Then};
use super::repair::block::Finder;
use crate::log::index::BlockRef;
use crate::log::store::disk_index::Found;
use crate::log::{Log, ReadFailure, ReadId};
use crate::timer::LogTimer;
use evicted::needs_archive;

/// Responses of this size or more are announced. On a slow link the client would otherwise repeat its
/// request.
const ANNOUNCED_BYTES_MIN: u64 = 64 << 10;

/// The maximum number of pulls that read from disk at once. Further pulls are queued.
pub(super) const READING_MAX: usize = 32;
/// Pulls with a response from the archive have further slots, because they would lose it in the queue.
pub(super) const READING_WITH_ARCHIVE_MAX: usize = READING_MAX + archive::REQUESTS_MAX;

/// A pull that waits for new records.
#[derive(Clone, Debug)]
struct Waiting {
    from: Endpoint,
    pull: Pull,
    deadline: Time,
}

/// A response whose bodies are being read from disk.
#[derive(Clone, Debug)]
pub(super) struct Reading {
    pub(super) from: Endpoint,
    pub(super) pull: Pull,
    pub(super) answer: Gathered,
    /// The evicted blocks of the same versions.
    pub(super) archived: Vec<ArchivedBlock>,
    pub(super) wanted: Wanted,
}

/// Whether a request is waiting for a read.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Wanted {
    /// The consumer has requested it.
    Now,
    /// A read-ahead that is not requested yet.
    Ahead,
    /// The consumer has disconnected.
    Never,
}

/// The streams in which a waiting pull may have new records.
#[derive(Clone, Debug)]
enum News {
    /// Only these streams. If the list is empty, the pull needs only the watermark.
    In(Vec<StreamId>),
    /// Any of its streams.
    Anywhere,
}

/// All unanswered pulls.
#[derive(Clone, Debug, Default)]
pub(super) struct Pulls {
    waiting: BTreeMap<PullId, Waiting>,
    /// The waiting pulls, by sender and request id.
    numbers: BTreeMap<(Endpoint, RequestId), PullId>,
    entered: WaitersByStream,
    deadlines: BTreeSet<(Time, PullId)>,
    /// The waiting pulls that need a response, even an empty one, once this version is visible.
    wants: BTreeSet<(Version, PullId)>,
    /// Pulls that need the disk, and wait for a read slot or for the throttle.
    queued: VecDeque<(Endpoint, Pull)>,
    deferred: Deferred,
    pub(super) reading: BTreeMap<ReadId, Reading>,
    pub(super) ahead: Ahead,
    pub(super) pace: Throttle,
    /// Accepted versions that are not visible yet, with their streams.
    expected: VecDeque<(Version, Vec<StreamId>)>,
    /// Versions through this one were accepted by an earlier incarnation, and are not in `expected`.
    unexpected: Version,
    /// Set while a wake-up is pending: the waiting pulls have been checked only through this version.
    told: Option<Version>,
    armed: Option<Time>,
}

/// The maximum number of queued pulls examined to count the lagging consumers.
const BEHIND_MAX: usize = 64;

/// Whether commits may be waiting for the pull: they need the catalog, which proxies and nodes pull.
pub(super) const fn is_urgent(from: Endpoint) -> bool {
    !matches!(from.role, Role::Client)
}

pub(super) fn bytes_max_of(cx: &Cx<'_>, pull: &Pull) -> u64 {
    u64::from(pull.bytes_max).min(cx.knobs.pull_bytes_max)
}

impl Pulls {
    pub(super) fn count(&self) -> usize {
        self.waiting.len() + self.reading_count()
    }

    /// Queues a pull. A retransmitted pull keeps its position, or it would starve whenever the queue takes
    /// longer than the retransmission interval.
    pub(super) fn enqueue(&mut self, from: Endpoint, pull: Pull) {
        let mut queued = self.queued.iter_mut();
        match queued.find(|(asker, old)| (*asker, old.request) == (from, pull.request)) {
            Some((_, old)) => *old = pull,
            None if is_urgent(from) => self.queued.push_front((from, pull)),
            None => self.queued.push_back((from, pull)),
        }
    }

    /// Removes a cancelled pull from the queue.
    fn drop_queued(&mut self, from: Endpoint, request: RequestId) {
        self.queued.retain(|(asker, pull)| (*asker, pull.request) != (from, request));
    }

    pub(super) fn dequeue(&mut self) -> Option<(Endpoint, Pull)> {
        self.queued.pop_front()
    }

    pub(super) fn queue_len(&self) -> usize {
        self.queued.len()
    }

    /// Estimates the number of lagging consumers, including the sender of `pull`. A consumer may have two
    /// pulls queued, so pulls with the same sender and first stream count once.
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
        self.queued.len() + self.deferred.len() + asked.count()
    }

    /// Records the streams of an accepted version, to wake their pulls when it becomes visible.
    pub(super) fn expect(&mut self, version: Version, streams: impl Iterator<Item = StreamId>) {
        let streams: Vec<StreamId> = streams.collect();
        if !streams.is_empty() {
            self.expected.push_back((version, streams));
        }
    }

    /// The versions through `limit` whose pulls have not been woken yet, with their streams.
    pub(super) fn newly_visible(
        &self,
        limit: Version,
    ) -> impl Iterator<Item = &(Version, Vec<StreamId>)> {
        self.expected.iter().take_while(move |(version, _)| *version <= limit)
    }

    /// Whether a waiting pull wants a watermark, or has a block through `version` that is not visible yet.
    pub(super) fn awaits(&self, version: Version) -> bool {
        let streams = self.newly_visible(version).flat_map(|(_, streams)| streams);
        let mut pulls = streams.flat_map(|stream| self.entered.of(*stream));
        !self.wants.is_empty() || pulls.any(|id| self.waiting.contains_key(&id))
    }

    /// Records the log's last version when it is opened.
    pub(super) const fn begin_life(&mut self, last: Version) {
        self.unexpected = last;
    }

    /// Forgets the versions above `version`, which were dropped from the log.
    pub(super) fn drop_above(&mut self, version: Version) {
        while self.expected.back().is_some_and(|(last, _)| *last > version) {
            self.expected.pop_back();
        }
    }

    /// Drops the pulls of a disconnected peer.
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
        self.deferred.forget(peer);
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

    /// Removes the waiting pull of which `pull` is a retransmission. Matches by request id, not by content:
    /// two consumers of one client may send equal pulls, and each needs a response.
    fn take_earlier(&mut self, from: Endpoint, pull: &Pull) -> Option<Waiting> {
        self.take(*self.numbers.get(&(from, pull.request))?)
    }

    /// Removes a waiting pull, and keeps its entries in the stream index for reuse (see `waiters`).
    fn take(&mut self, id: PullId) -> Option<Waiting> {
        let waiting = self.remove(id)?;
        self.entered.rest(waiting.from, id, &waiting.pull.streams);
        Some(waiting)
    }

    /// Removes a waiting pull. The caller must deal with its entries in the stream index.
    fn remove(&mut self, id: PullId) -> Option<Waiting> {
        let waiting = self.waiting.remove(&id)?;
        self.numbers.remove(&(waiting.from, waiting.pull.request));
        self.wants.remove(&(waiting.pull.want, id));
        self.deadlines.remove(&(waiting.deadline, id));
        Some(waiting)
    }

    /// Notes that the served limit has risen above `before`. The waiting pulls are woken after this step, so
    /// that one wake-up covers many versions and the proxies respond to their commits first.
    pub(super) fn raise_limit(&mut self, cx: &mut Cx<'_>, before: Version) {
        if self.told.is_none() {
            self.told = Some(before);
            cx.arm(LogTimer::News.key(), cx.now);
        }
    }

    /// The pulls that may have new records through `limit`. The result may include resting pulls. History
    /// files reach through `moved_through`, and their versions are not in `expected`.
    fn woken(&mut self, limit: Version, moved_through: Version) -> BTreeMap<PullId, News> {
        let told = self.told.take().expect("the limit has risen");
        assert!(told < limit, "who waits has heard of {told}, and {limit} is visible");
        let mut woken: BTreeMap<PullId, Vec<StreamId>> = BTreeMap::new();
        while self.expected.front().is_some_and(|(version, _)| *version <= limit) {
            let (_, streams) = self.expected.pop_front().expect("it was just looked at");
            for stream in streams {
                self.entered.of(stream).for_each(|id| woken.entry(id).or_default().push(stream));
            }
        }
        if told < self.unexpected.max(moved_through) {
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
            Some(deadline) => cx.arm(LogTimer::Pulls.key(), deadline),
            None => cx.disarm(LogTimer::Pulls.key()),
        }
    }

    /// Selects the blocks of the response to a pull.
    pub(super) fn plan(&self, cx: &Cx<'_>, log: &Log, pull: &Pull) -> Found<Gathered> {
        plan_of(cx, log, pull, &pull.streams, self.pace.answer_room(cx).bytes)
    }

    /// Also reads the blocks that are in the tail, which may drop them before the read completes.
    fn begin_read(&mut self, cx: &mut Cx<'_>, log: &mut Log, reading: Reading) {
        let id = log.read(cx, reading.answer.blocks.clone());
        self.reading.insert(id, reading);
    }

    /// Whether at least `limit` pulls are reading, including those in an index lookup.
    fn is_reading_full(&self, lookups: &IndexLookups, limit: usize) -> bool {
        self.reading.len() + lookups.pull_count() >= limit
    }

    pub(super) fn check(&self) {
        assert_eq!(self.deadlines.len(), self.waiting.len(), "each waiting pull has a deadline");
        assert_eq!(self.numbers.len(), self.waiting.len(), "each waiting pull has a number");
        let ascends = |(a, b): (&(Version, _), &(Version, _))| a.0 < b.0;
        let pairs = self.expected.iter().zip(self.expected.iter().skip(1));
        assert!(pairs.into_iter().all(ascends), "I1: what is expected ascends");
        assert!(
            self.reading.len() <= READING_WITH_ARCHIVE_MAX,
            "{} pulls read",
            self.reading.len()
        );
        self.entered.check();
        self.ahead.check();
    }

    /// The checks that are too slow for every step.
    pub(super) fn check_all(&self, log: &Log, limit: Version) {
        let waiting = self.waiting.values().map(|waiting| waiting.pull.streams.len());
        self.entered.check_all(waiting.sum());
        let limit = self.told.unwrap_or(limit);
        for Pull { streams, after, .. } in self.waiting.values().map(|waiting| &waiting.pull) {
            let in_log = |stream| Some(log.index().blocks_after(stream, *after).next()?.version);
            let in_history = |stream| Some(log.store().history_of(stream)?.last_on_disk()?.0);
            let versions = streams.iter().flat_map(|stream| [in_log(*stream), in_history(*stream)]);
            let missed = versions.flatten().find(|version| after < version && *version <= limit);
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
            self.archive.withdraw(from, pull.request);
            self.pulls.deferred.remove(from, pull.request);
            return self.pulls.drop_queued(from, pull.request);
        }
        if let Err((code, detail)) = self.judge_pull(cx, from, &pull) {
            return self.epochs.refuse(cx, from, pull.request, code, detail);
        }
        if self.pulls.deferred.contains(from, pull.request) {
            return self.pulls.deferred.insert(cx, from, pull);
        }
        let limit = self.log.served_limit();
        if has_news(&self.log, &pull, limit) {
            return self.serve(cx, from, pull);
        }
        let wait_ms = u64::from(pull.wait_ms).min(cx.knobs.pull_wait_ms_max);
        if wait_ms == 0 {
            return self.serve(cx, from, pull);
        }
        cx.mark(Mark::PullWaited);
        // A retransmitted pull keeps its deadline. Otherwise a consumer that retransmits before each deadline
        // would never get a response.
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
        let (waiting, max) =
            ((self.pulls.count() + self.repairs.held_count()) as u64, cx.knobs.pulls_waiting_max);
        // Idle consumers renew their pulls at once, and would starve the reads of tables and the catalog.
        let is_ready = || {
            waiting < max.saturating_mul(2) && has_news(&self.log, pull, self.log.served_limit())
        };
        if waiting >= max && !is_urgent(from) && !is_ready() {
            let detail = format!("{waiting} pulls wait; the limit is reached");
            return Err((Code::Overloaded, detail));
        }
        judge_trims(&self.log, &self.epochs, pull)
    }

    /// Responds from memory if possible. Otherwise starts a read or queues the pull.
    fn serve(&mut self, cx: &mut Cx<'_>, from: Endpoint, pull: Pull) {
        let Some(pull) = self.pulls.throttle(cx, &self.log, from, pull) else { return };
        let Some(pull) = self.serve_ahead(cx, from, pull) else { return };
        let Some(pull) = self.lookups.take_over(from, pull) else { return };
        if needs_archive(&self.log, &pull) {
            return self.pull_from_archive(cx, from, pull);
        }
        let mut answer = match self.pulls.plan(cx, &self.log, &pull) {
            Ok(answer) => answer,
            Err(_) if self.pulls.is_reading_full(&self.lookups, READING_MAX) => {
                return self.pulls.enqueue(from, pull);
            }
            Err(missing) => {
                return self.lookups.seek(cx, &mut self.log, missing, Then::Pull { from, pull });
            }
        };
        if has_in_tail(&self.log, &answer) {
            return self.answer_from_tail(cx, from, pull, answer);
        }
        if self.pulls.is_reading_full(&self.lookups, READING_MAX) {
            return self.pulls.enqueue(from, pull);
        }
        cx.mark(Mark::PullFromDisk);
        if answer.has_history() {
            cx.mark(Mark::HistoryRead);
        }
        // The versions that do not fit are gathered again for the next pull.
        answer.split_off(self.pulls.pace.answer_room(cx));
        self.pulls.begin_read(
            cx,
            &mut self.log,
            Reading { from, pull, answer, archived: Vec::new(), wanted: Wanted::Now },
        );
    }

    fn answer_from_tail(
        &mut self,
        cx: &mut Cx<'_>,
        from: Endpoint,
        pull: Pull,
        mut answer: Gathered,
    ) {
        if self.pulls.deferred.must_wait(cx, from) {
            return self.pulls.deferred.insert(cx, from, pull);
        }
        let unpacked = |(stream, block): &(StreamId, BlockRef)| {
            let body = self.log.tail().body(*stream, block.version);
            body.and_then(|body| body.pieces().first()).map_or(0, |first| unpacked_bytes(first))
        };
        answer.split_off_unpacked(Room::of_bytes(bytes_max_of(cx, &pull)), |_, of| unpacked(of));
        let raw_bytes = answer.blocks.iter().map(|of| unpacked(of).max(of.1.bytes.into())).sum();
        self.pulls.deferred.charge(raw_bytes);
        if !answer.blocks.is_empty() {
            cx.mark(Mark::PullFromTail);
        }
        self.answer_pull(cx, from, &pull, answer, &BTreeMap::new());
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
        if let Err((code, detail)) = self.epochs.check_assigned(&pull.streams) {
            return self.epochs.refuse(cx, from, pull.request, code, detail);
        }
        let (mut blocks, payload) = join(&self.log, &answer, bodies);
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
        cx.send(from, self.epochs.current(), pulled);
        if is_announced {
            // The announcement overtakes the response in another lane of the connection. It is sent second so
            // that it cannot overtake the refusal that replaces a response for which there is no room.
            cx.mark(Mark::PullAnnounced);
            cx.send(from, self.epochs.current(), Pulling { request, through });
        }
    }

    /// Handles the completion of a pull's read.
    pub(super) fn handle_read(
        &mut self,
        cx: &mut Cx<'_>,
        id: ReadId,
        result: Result<Vec<Bytes>, Vec<ReadFailure>>,
    ) {
        let Reading { from, pull, answer, archived, wanted } =
            self.pulls.reading.remove(&id).expect("only pulls read an open log");
        match (result, wanted) {
            (Ok(bodies), Wanted::Ahead) => {
                self.pulls.keep_ahead(cx, from, pull, Read::new(answer, bodies));
            }
            // No request is waiting. A later pull repeats the read and gets any error.
            (_, Wanted::Never) | (Err(_), Wanted::Ahead) => {}
            (Ok(bodies), Wanted::Now) => {
                self.answer_read(cx, from, pull, evicted::merge(answer, bodies, archived));
            }
            (Err(failures), Wanted::Now) => {
                self.repairs.find_damage(cx, &self.log, &failures, Finder::Pull);
                let failure = &failures[0];
                // Serve the versions before the corrupt block. The next pull then starts at it.
                let corrupt = failure.block.version;
                match answer.before(corrupt) {
                    Some(answer) if self.log.has_segments_of(&answer.blocks) => {
                        self.pulls.begin_read(
                            cx,
                            &mut self.log,
                            Reading { from, pull, answer, archived, wanted },
                        );
                    }
                    // The earlier blocks were trimmed meanwhile.
                    Some(_) => self.serve_again(cx, from, pull),
                    None if archived.first().is_some_and(|first| first.version < corrupt) => {
                        let empty = Gathered {
                            through: corrupt.minus_saturating(1),
                            ..Gathered::default()
                        };
                        self.answer_read(
                            cx,
                            from,
                            pull,
                            evicted::merge(empty, Vec::new(), archived),
                        );
                    }
                    None => self.hold_pull(cx, from, pull, failure),
                }
            }
        }
        self.serve_queued(cx);
    }

    /// Serves queued pulls while read slots and the throttle allow. While commits are running, it serves only
    /// one pull per step.
    pub(super) fn serve_queued(&mut self, cx: &mut Cx<'_>) {
        let is_busy = self.pulls.pace.is_busy(cx.now);
        let count = if is_busy { 1 } else { self.pulls.queue_len() };
        for _ in 0..count {
            // This function runs again when a read completes.
            if self.pulls.is_reading_full(&self.lookups, READING_MAX) {
                return;
            }
            if self.pulls.held_until(&self.log, cx.now).is_some() {
                break;
            }
            let Some((from, pull)) = self.pulls.dequeue() else { return };
            self.serve_again(cx, from, pull);
        }
        if self.pulls.queue_len() > 0 && !self.pulls.is_reading_full(&self.lookups, READING_MAX) {
            self.pulls.arm_pace(cx, &self.log);
        }
    }

    /// Serves a pull that has waited. Its streams may have been trimmed or moved meanwhile.
    pub(super) fn serve_again(&mut self, cx: &mut Cx<'_>, from: Endpoint, pull: Pull) {
        match judge_trims(&self.log, &self.epochs, &pull) {
            Ok(()) => self.serve(cx, from, pull),
            Err((code, detail)) => self.epochs.refuse(cx, from, pull.request, code, detail),
        }
    }

    /// Refuses the waiting pulls whose streams have moved. They would otherwise learn of it only at their
    /// deadline.
    pub(super) fn refuse_moved_pulls(&mut self, cx: &mut Cx<'_>) {
        let waiting = self.pulls.waiting.iter();
        let moved = waiting.filter(|(_, of)| self.epochs.check_assigned(&of.pull.streams).is_err());
        for id in moved.map(|(id, _)| *id).collect::<Vec<_>>() {
            let Waiting { from, pull, .. } = self.pulls.take(id).expect("it waits");
            self.serve_again(cx, from, pull);
        }
    }

    /// Serves the waiting pulls that have new records or have reached their `want`.
    pub(super) fn handle_news_timer(&mut self, cx: &mut Cx<'_>) {
        let limit = self.log.served_limit();
        for (id, news) in self.pulls.woken(limit, self.log.store().newest_history()) {
            let Some(Waiting { pull, .. }) = self.pulls.waiting.get(&id) else { continue };
            if let Some(answer) = self.plan_news(cx, pull, &news, limit) {
                if answer.blocks.is_empty() && !pull.wants_to_know_of(limit) {
                    continue;
                }
                let Waiting { from, pull, .. } = self.pulls.take(id).expect("it waits");
                self.answer_from_tail(cx, from, pull, answer);
            } else if has_news(&self.log, pull, limit) {
                let Waiting { from, pull, .. } = self.pulls.take(id).expect("it waits");
                self.serve_again(cx, from, pull);
            }
        }
    }

    /// The response to a woken pull, if it is entirely in the tail. Earlier records would have woken the pull
    /// before, so only the streams in `news` are searched.
    fn plan_news(&self, cx: &Cx<'_>, pull: &Pull, news: &News, limit: Version) -> Option<Gathered> {
        let News::In(streams) = news else { return None };
        // A time range needs the general path: skipped blocks must advance the watermark too, or a trim would
        // overtake the pull.
        if pull.filter.time_range().is_some() || needs_archive(&self.log, pull) {
            return None;
        }
        judge_trims(&self.log, &self.epochs, pull).ok()?;
        let bytes_max = self.pulls.pace.answer_room(cx).bytes;
        let answer = plan_of(cx, &self.log, pull, streams, bytes_max).ok()?;
        // If much of the log follows the pull's position, gathering may stop before it finds a block.
        let is_found = !answer.blocks.is_empty() || answer.through >= limit;
        (is_found && has_in_tail(&self.log, &answer)).then_some(answer)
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

fn has_news(log: &Log, pull: &Pull, limit: Version) -> bool {
    if pull.after >= limit {
        return false;
    }
    if pull.wants_to_know_of(limit) {
        return true;
    }
    if log.store().has_on_disk_after(&pull.streams, pull.after) || needs_archive(log, pull) {
        return true;
    }
    let news = |stream: &StreamId| {
        let next = log.index().blocks_after(*stream, pull.after).next()?;
        Some(next.version <= limit)
    };
    pull.streams.iter().any(|stream| news(stream) == Some(true))
}

/// Selects the blocks on the disk through `limit`.
fn gather_for(
    cx: &Cx<'_>,
    log: &Log,
    pull: &Pull,
    streams: &[StreamId],
    limit: Version,
    bytes_max: u64,
) -> Found<Gathered> {
    let bytes_max = bytes_max.min(bytes_max_of(cx, pull));
    let mut answer = match pull.filter.time_range() {
        Some(range) => gather_within(log, streams, pull.after, limit, bytes_max, range)?,
        None => gather(log, streams, pull.after, limit, bytes_max)?,
    };
    if cx.knobs.plants.is_active_in_log(LogBug::HistorySkipped) && answer.has_history() {
        answer = Gathered { through: answer.through, ..Gathered::default() };
    }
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

/// Like `plan`, but within `bytes_max` and only from `streams`. The pull's other streams must have no new
/// records.
fn plan_of(
    cx: &Cx<'_>,
    log: &Log,
    pull: &Pull,
    streams: &[StreamId],
    bytes_max: u64,
) -> Found<Gathered> {
    assert!(!needs_archive(log, pull), "I23: blocks after {} are evicted", pull.after);
    let limit = log.served_limit();
    let limit = if cx.has_bug(InjectedBug::ServeUncommitted) { log.durable() } else { limit };
    gather_for(cx, log, pull, streams, limit, bytes_max)
}

fn judge_trims(log: &Log, epochs: &Epochs, pull: &Pull) -> Result<(), (Code, String)> {
    epochs.check_assigned(&pull.streams)?;
    if pull.after >= log.index().newest_trim() {
        return Ok(());
    }
    for stream in &pull.streams {
        // A trim may reach past the last record that it removed. A pull from between the two has missed
        // no record.
        if let Some(trim) = log.store().trim_of(*stream).filter(|trim| pull.after < trim.last_gone)
        {
            let trimmed = trim.through;
            return Err((Code::Trimmed, format!("{stream} is trimmed through {trimmed}")));
        }
    }
    Ok(())
}
