//! Pullers: whole versions of some streams, in order, from several log servers.
//!
//! ```text
//!  group A {s16, s17} from n1   [v5][v9]........through 12     asked: after 12
//!  group B {s20}      from n3   [v9][v11]..through 11          asked: after 11
//!                                      merged ---^ v5, v9 (both blocks), v11 -> Pulled {.., through 11}
//! ```
//!
//! 1. Everything at or below `position` has been delivered, once; nothing above it has.
//! 2. A version is delivered when every group is known through it, with all its blocks.
//! 3. An offset that is not the one expected is a gap or a duplicate: the puller ends as corrupt (I12).
//! 4. When a source goes away or refuses, all groups are formed anew from `position`; what was fetched above
//!    it is fetched again. So sources never have to agree on anything but the log.
//!
//! Fetching runs ahead of the consumer, by two answers at most, and then stops until the next call. How far
//! a large answer reaches is told in a lane of its own, which overtakes it: then the next question is on its
//! way at once.
//!
//! ```text
//!  after 10 -->  <-- Pulling through 20  <-- Pulled (10, 20]  ............  taken, delivered
//!                     after 20 -->              <-- Pulling through 30  <-- Pulled (20, 30]
//! ```
//!
//! A log server keeps a question until one of its streams has news, or until it is known through the version
//! that the consumer wants to read at, or that another group has fetched: until then it can't be delivered.
//!
//! With a filter, log servers send the entries of some blocks without their records. Those count for all of
//! the above like any other. With a time range they also skip entries, so offsets only have to ascend.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;

use common::message::{Message, Pulled as PulledMessage, Pulling};
use common::{
    Backoff, Class, Code, Cx, Endpoint, Filter, NodeId, Offset, Refusal, StreamId, Version,
};

use super::catalog::StartCheck;
use super::request::{Ask, Reply, unexpected};
use super::{Answer, CallId, Item, Key, Owner, Pulled, Session};
use crate::{Batch, Block, Error};

/// Answers that are damaged are asked for at another replica, in a row at most.
const DAMAGED_ANSWERS_MAX: u32 = 3;

/// A puller of one session; never used twice.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct PullerId(u64);

/// What to pull from where.
#[derive(Clone, Debug, Default)]
pub struct PullFrom {
    streams: Vec<StreamId>,
    after: Version,
    expected: BTreeMap<StreamId, Offset>,
    filter: Filter,
    bytes_max: Option<u64>,
    is_raw: bool,
    ends_at_deletion: bool,
}

impl PullFrom {
    /// All versions above `after` (exclusive) of these streams.
    #[must_use]
    pub fn after(mut streams: Vec<StreamId>, after: Version) -> Self {
        streams.sort_unstable();
        streams.dedup();
        Self { streams, after, ..Self::default() }
    }

    /// Turns prefetching off, and asks each log server for at most `bytes` at a time. A single version is
    /// delivered whatever its size.
    #[must_use]
    pub fn bytes_max(mut self, bytes: u64) -> Self {
        self.bytes_max = Some(bytes.max(1));
        self
    }

    /// The offset of the stream's next record, as the consumer has kept it: another one is a gap.
    #[must_use]
    pub fn expect(mut self, stream: StreamId, offset: Offset) -> Self {
        self.expected.insert(stream, offset);
        self
    }

    /// Only records that the filter wants, instead of all. Log servers leave out whole blocks, which are all
    /// records of one stream in one version, and [`Block::records`] the rest. Versions and offsets go on as
    /// without it, unless it has a time range ([`Filter::within`]).
    #[must_use]
    pub fn filter(mut self, filter: Filter) -> Self {
        self.filter = filter;
        self
    }

    /// Delivers blocks as they are stored, for copying: they have [`Block::raw`] instead of records, and
    /// are not decompressed. A filter is ignored.
    #[must_use]
    pub const fn raw(mut self) -> Self {
        self.is_raw = true;
        self
    }

    /// Fails with [`Code::UnknownStream`] on reaching the deletion of one of the streams, instead of waiting
    /// for ever, and with [`Code::AbandonedVersion`] if a restore has taken back its start. The session
    /// follows the catalog for this, so the pull also needs one of the catalog's log servers. A
    /// [raw](PullFrom::raw) pull ignores it.
    #[must_use]
    pub const fn until_deleted(mut self) -> Self {
        self.ends_at_deletion = true;
        self
    }
}

/// Who waits for the next versions.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Waiter {
    Call(CallId),
    Catalog,
    Retention,
}

/// Streams that come from one log server.
#[derive(Clone, Debug)]
struct Group {
    source: Endpoint,
    streams: Vec<StreamId>,
    /// Known through here.
    through: Version,
    fetched: VecDeque<Batch>,
    fetched_bytes: u64,
    /// What lies behind `through`.
    request: Option<Asked>,
    /// What lies behind its answer, which is on its way.
    next: Option<Asked>,
    /// What the question wants to know of; see [`Puller::want`].
    asked_want: Version,
}

/// A question that is not answered yet.
#[derive(Clone, Copy, Debug)]
struct Asked {
    key: Key,
    /// How far its answer reaches, once that is on its way.
    announced: Option<Version>,
}

/// One consumer's place in the log.
#[derive(Clone, Debug)]
pub(super) struct Puller {
    streams: Vec<StreamId>,
    filter: Arc<Filter>,
    /// See [`PullFrom::bytes_max`].
    bytes_max: Option<u64>,
    is_raw: bool,
    position: Version,
    /// A progress mark through here will do: the consumer reads at this version.
    want: Version,
    /// The next offset of each stream, once one is known.
    expected: BTreeMap<StreamId, Offset>,
    /// Whether streams without an expected offset begin with 0.
    is_from_start: bool,
    /// Formed anew whenever that is in doubt; empty until somebody can be asked.
    groups: Vec<Group>,
    /// Counts the formations: an answer for an earlier one passes by.
    rotation: u32,
    waiter: Option<Waiter>,
    /// The next three are about what lies behind the position.
    backoff: Backoff,
    /// Answers that took too long, in a row.
    timeouts: u32,
    damaged: u32,
    /// Log servers whose copy is damaged somewhere behind the position.
    avoided: BTreeSet<Endpoint>,
    /// Those that refused or did not answer: asked again when there is no other.
    busy: BTreeSet<Endpoint>,
    failed: Option<Error>,
    pub(super) ends_at_deletion: bool,
    /// The first known deletion of one of its streams, if it ends there.
    deletion: Option<(Version, StreamId)>,
    pub(super) start_check: StartCheck,
}

impl Puller {
    /// Returns whether this ends the puller earlier.
    pub(super) fn note_deletion(&mut self, version: Version, stream: StreamId) -> bool {
        let is_read = self.ends_at_deletion && self.streams.binary_search(&stream).is_ok();
        let is_first = is_read && self.deletion.is_none();
        if is_first {
            (self.deletion, self.want) = (Some((version, stream)), self.want.max(version));
        }
        is_first
    }

    pub(super) fn check(&self) {
        for group in &self.groups {
            let first = group.fetched.front().map_or(group.through, |batch| batch.version);
            let last = group.fetched.back().map_or(first, |batch| batch.version);
            assert!(
                group.next.is_none() || group.request.is_some(),
                "what comes behind an answer is asked for, and the answer is not"
            );
            assert!(
                self.position <= first && first <= last && last <= group.through,
                "{} <= {first} <= {last} <= {}",
                self.position,
                group.through
            );
        }
        let streams: usize = self.groups.iter().map(|group| group.streams.len()).sum();
        assert!(streams <= self.streams.len(), "{streams} streams in groups");
    }
}

impl Session {
    /// Replaces the limit of 1,024 open pullers, for a session that serves many consumers.
    pub const fn set_pullers_max(&mut self, count: usize) {
        self.pullers_max = count;
    }

    /// Opens a puller. It fetches nothing before the first [`Session::pull`].
    ///
    /// # Errors
    /// [`Code::LimitExceeded`] for too many pullers or streams, or a filter beyond its limits
    /// ([`Filter::check`]); [`Code::UnknownStream`] for no stream.
    pub fn open_puller(&mut self, cx: &mut Cx<'_>, from: PullFrom) -> Result<PullerId, Error> {
        if self.pullers.len() >= self.pullers_max {
            return Err(Error::new(
                Code::LimitExceeded,
                format!("the client has reached its limit of {} open pulls", self.pullers_max),
            ));
        }
        let (count, max) = (from.streams.len(), cx.knobs.pull_streams_max);
        if count as u64 > max {
            return Err(Error::new(
                Code::LimitExceeded,
                format!("the pull names {count} streams; pull_streams_max is {max}"),
            ));
        }
        if count == 0 {
            return Err(Error::new(Code::UnknownStream, "a pull needs at least one stream"));
        }
        from.filter.check()?;
        Ok(self.insert_puller(cx, from))
    }

    pub(super) fn insert_puller(&mut self, cx: &mut Cx<'_>, from: PullFrom) -> PullerId {
        let puller = PullerId(self.key().0);
        let PullFrom { streams, after, expected, filter, bytes_max, is_raw, ends_at_deletion } =
            from;
        let filter = if is_raw { Filter::default() } else { filter };
        self.pullers.insert(
            puller,
            Puller {
                streams,
                filter: Arc::new(filter),
                bytes_max,
                is_raw,
                position: after,
                want: Version::ZERO,
                expected,
                is_from_start: after == Version::ZERO,
                groups: Vec::new(),
                // Clients spread over the replicas.
                rotation: cx.rng.below(1 << 16) as u32,
                waiter: None,
                backoff: Backoff::default(),
                timeouts: 0,
                damaged: 0,
                avoided: BTreeSet::new(),
                busy: BTreeSet::new(),
                failed: None,
                ends_at_deletion: ends_at_deletion && !is_raw,
                deletion: None,
                start_check: StartCheck::new(ends_at_deletion && !is_raw && after > Version::ZERO),
            },
        );
        if let Some(new) = self.pullers.get_mut(&puller).filter(|new| new.ends_at_deletion) {
            for (version, stream) in &self.catalog.deletions {
                new.note_deletion(*version, *stream);
            }
        }
        puller
    }

    /// Asks for the next versions; waits for news of the streams, for the log to be known through `want`, or
    /// for a progress mark now and then. One call a puller at a time.
    pub fn pull(&mut self, cx: &mut Cx<'_>, call: CallId, puller: PullerId, want: Version) {
        match self.pullers.get(&puller) {
            None => self.complete(call, Err(Error::new(Code::Internal, "the puller is closed"))),
            Some(found) if found.waiter.is_some() => {
                let error =
                    Error::new(Code::LimitExceeded, "this puller already has a pending pull");
                self.complete(call, Err(error));
            }
            Some(found) => {
                if found.ends_at_deletion {
                    self.watch_catalog(cx);
                }
                self.want_pull(puller, Waiter::Call(call), want);
                self.pump(cx);
            }
        }
    }

    /// A call that waits will be content with a progress mark through `want`, too.
    pub fn raise_pull(&mut self, cx: &mut Cx<'_>, puller: PullerId, want: Version) {
        if let Some(found) = self.pullers.get_mut(&puller)
            && found.waiter.is_some()
        {
            found.want = found.want.max(want);
            self.ready.insert(Item::Puller(puller));
            self.pump(cx);
        }
    }

    /// The puller's place: everything at or below has been delivered.
    #[must_use]
    pub fn pull_position(&self, puller: PullerId) -> Option<Version> {
        self.pullers.get(&puller).map(|puller| puller.position)
    }

    /// Ends a puller; a call that waits ends as timed out.
    pub fn close_puller(&mut self, cx: &mut Cx<'_>, puller: PullerId) {
        self.scatter(cx, puller);
        let Some(found) = self.pullers.remove(&puller) else { return };
        self.alarms.clear(Item::Puller(puller));
        self.ready.remove(&Item::Puller(puller));
        if let Some(Waiter::Call(call)) = found.waiter {
            self.complete(call, Err(Error::new(Code::TimedOut, "the puller was closed")));
        }
    }

    pub(super) fn is_pulling(&self, puller: PullerId) -> bool {
        self.pullers.get(&puller).is_some_and(|found| found.waiter.is_some())
    }

    pub(super) fn want_pull(&mut self, puller: PullerId, waiter: Waiter, want: Version) {
        let found = self.pullers.get_mut(&puller).expect("the caller has looked it up");
        found.waiter = Some(waiter);
        found.want = found.want.max(want);
        self.ready.insert(Item::Puller(puller));
    }

    /// Delivers what can be, then fetches what is missing; `false` when nobody can be asked now.
    pub(super) fn place_puller(&mut self, cx: &mut Cx<'_>, puller: PullerId) -> bool {
        let Some(found) = self.pullers.get_mut(&puller) else { return true };
        if found.failed.is_some() {
            self.deliver_pulled(cx, puller);
            return true;
        }
        if let Some((version, stream)) = found.deletion.filter(|(at, _)| found.position >= *at) {
            let detail = format!("stream {stream} was deleted at {version}");
            self.fail_puller(cx, puller, Error::new(Code::UnknownStream, detail));
            return true;
        }
        if found.groups.is_empty() && (found.waiter.is_none() || !self.gather_groups(puller)) {
            return self.pullers[&puller].waiter.is_none();
        }
        match self.check_start(cx, puller) {
            Ok(true) => self.deliver_pulled(cx, puller),
            Ok(false) => {}
            Err(refusal) => self.fail_puller(cx, puller, refusal.into()),
        }
        self.fetch(cx, puller);
        true
    }

    /// Spreads the streams over as few connected log servers as will do.
    fn gather_groups(&mut self, puller: PullerId) -> bool {
        let found = self.pullers.get_mut(&puller).expect("the caller has looked it up");
        let sound = |stream: &StreamId| {
            let without = |all: Vec<Endpoint>, some: &BTreeSet<Endpoint>| {
                let left = all.iter().copied().filter(|holder| !some.contains(holder));
                let left: Vec<Endpoint> = left.collect();
                if left.is_empty() { all } else { left }
            };
            let sound = without(self.cluster.holders(*stream), &found.avoided);
            (*stream, without(sound, &found.busy))
        };
        let mut left: Vec<(StreamId, Vec<Endpoint>)> = found.streams.iter().map(sound).collect();
        if left.iter().any(|(_, holders)| holders.is_empty()) {
            return false;
        }
        let mut groups = Vec::new();
        while !left.is_empty() {
            let mut covers: BTreeMap<Endpoint, usize> = BTreeMap::new();
            for holder in left.iter().flat_map(|(_, holders)| holders) {
                *covers.entry(*holder).or_default() += 1;
            }
            let most = covers.values().max().copied().expect("every stream has a holder");
            let best: Vec<Endpoint> =
                covers.iter().filter(|(_, count)| **count == most).map(|(at, _)| *at).collect();
            let source = best[found.rotation as usize % best.len()];
            let (here, rest): (Vec<_>, Vec<_>) =
                left.into_iter().partition(|(_, holders)| holders.contains(&source));
            assert!(!here.is_empty(), "{source:?} covers {most} streams");
            left = rest;
            groups.push(Group {
                source,
                streams: here.into_iter().map(|(stream, _)| stream).collect(),
                through: found.position,
                fetched: VecDeque::new(),
                fetched_bytes: 0,
                request: None,
                next: None,
                asked_want: Version::ZERO,
            });
        }
        found.groups = groups;
        true
    }

    /// Lets go of all sources; what was fetched and not delivered is fetched again.
    fn scatter(&mut self, cx: &mut Cx<'_>, puller: PullerId) {
        let Some(found) = self.pullers.get_mut(&puller) else { return };
        found.rotation = found.rotation.wrapping_add(1);
        let groups = core::mem::take(&mut found.groups);
        for request in groups.into_iter().flat_map(|mut group| group.take_requests()) {
            self.withdraw_pull(cx, request);
        }
        self.ready.insert(Item::Puller(puller));
    }

    /// Pullers with a source that is gone look for another.
    pub(super) fn reroute_pullers(&mut self, cx: &mut Cx<'_>) {
        let servers: Vec<NodeId> = self
            .cluster
            .view()
            .map(|view| view.log_servers.iter().map(|server| server.node).collect())
            .unwrap_or_default();
        let is_good =
            |source: &Endpoint| self.cluster.reaches(*source) && servers.contains(&source.node);
        let cut: Vec<PullerId> = self
            .pullers
            .iter()
            .filter(|(_, puller)| !puller.groups.iter().all(|group| is_good(&group.source)))
            .map(|(puller, _)| *puller)
            .collect();
        cut.into_iter().for_each(|puller| self.scatter(cx, puller));
    }

    fn fetch(&mut self, cx: &mut Cx<'_>, puller: PullerId) {
        let Some(found) = self.pullers.get_mut(&puller) else { return };
        let (position, wanted) = (found.position, found.waiter.is_some());
        let (want, timeouts) = (found.want.max(found.newest_fetched()), found.timeouts);
        let (mut asks, mut late) = (Vec::new(), Vec::new());
        for (place, group) in found.groups.iter_mut().enumerate() {
            // A question that waits for records does not know that a mark will do by now. One that knows of
            // another mark is answered first: or the mark would run ahead of a server that lags.
            if wanted && group.through < want && group.asked_want <= group.through {
                late.extend(group.waiting());
                group.asked_want = want;
            }
            let is_drained = group.through <= position;
            let is_due = match found.bytes_max {
                Some(_) => wanted && is_drained && group.request.is_none(),
                None => wanted || is_drained,
            };
            let has_room = group.fetched_bytes < cx.knobs.pull_bytes_max;
            if let Some(after) = group.unasked().filter(|_| is_due && has_room) {
                group.asked_want = want;
                let ask = Ask::Pull {
                    at: group.source,
                    streams: group.streams.clone(),
                    after,
                    bytes_max: found.bytes_max.unwrap_or(cx.knobs.pull_bytes_max),
                    wait_ms: cx.knobs.pull_wait_ms_max,
                    want,
                    filter: found.filter.clone(),
                };
                asks.push((place, ask));
            }
        }
        for request in late {
            self.raise_want(request, want);
        }
        for (place, ask) in asks {
            let owner = Owner::Puller(puller, place as u32);
            let request = self.ask(cx, owner, ask, None);
            self.lengthen_patience(request, timeouts);
            let found = self.pullers.get_mut(&puller).expect("looked up above");
            let group = &mut found.groups[place];
            let free = if group.request.is_none() { &mut group.request } else { &mut group.next };
            let replaced = free.replace(Asked { key: request, announced: None });
            assert!(replaced.is_none(), "two questions at once");
        }
    }

    /// A large answer is on its way, behind others perhaps: what lies behind it can be asked for.
    pub(super) fn handle_pulling(&mut self, cx: &Cx<'_>, pulling: Pulling) {
        let Some((key, Owner::Puller(puller, place))) = self.asker(pulling.request) else { return };
        let Some(found) = self.pullers.get_mut(&puller) else { return };
        let group = &mut found.groups[place as usize];
        let is_next = group.next.is_some_and(|next| next.key == key);
        let asked = if is_next { &mut group.next } else { &mut group.request };
        // Of two announcements the first one counts: what lies behind it may have been asked for.
        let asked = asked.as_mut().filter(|asked| asked.key == key && asked.announced.is_none());
        if let Some(asked) = asked.filter(|_| pulling.through > group.through) {
            asked.announced = Some(pulling.through);
            self.ready.insert(Item::Puller(puller));
            self.await_announced(cx, key);
        }
    }

    /// An answer to a group's question.
    pub(super) fn handle_pulled(
        &mut self,
        cx: &mut Cx<'_>,
        puller: PullerId,
        group: u32,
        key: Key,
        reply: Reply,
    ) {
        let Some(found) = self.end_request(cx, puller, group, key, &reply) else { return };
        let group = &mut found.groups[group as usize];
        let (source, is_late) = (group.source, matches!(reply, Reply::Late));
        let error = match reply {
            Reply::Message(Message::Pulled(pulled)) => {
                match group.take(&pulled, &found.filter, found.is_raw) {
                    Ok(true) => {
                        self.ready.insert(Item::Puller(puller));
                        return;
                    }
                    // Nothing new, and perhaps without a wait: don't ask in a circle.
                    Ok(false) => return self.rest_puller(cx, puller),
                    Err(error) => error,
                }
            }
            Reply::Refused(refusal) if is_final(&refusal) => refusal.into(),
            Reply::Refused(_) | Reply::Lost | Reply::Late => {
                found.busy.insert(source);
                found.timeouts = found.timeouts.saturating_add(u32::from(is_late));
                return self.scatter_for_a_while(cx, puller);
            }
            other @ Reply::Message(_) => unexpected(other),
        };
        let is_damage = matches!(error, Error::Corrupt(_));
        if is_damage {
            found.avoided.insert(source);
        }
        found.damaged += u32::from(is_damage);
        if is_damage && found.damaged < DAMAGED_ANSWERS_MAX {
            return self.scatter_for_a_while(cx, puller);
        }
        self.fail_puller(cx, puller, error);
    }

    /// Takes a question out that has been answered, and lets the next one take its place; `None` when the
    /// one in front of it waits. The next one goes, too, when the answer does not reach where it begins: a
    /// question that was sent twice may have two answers.
    fn end_request(
        &mut self,
        cx: &mut Cx<'_>,
        puller: PullerId,
        group: u32,
        key: Key,
        reply: &Reply,
    ) -> Option<&mut Puller> {
        let group = &mut self.pullers.get_mut(&puller)?.groups[group as usize];
        let request = group.request.as_mut().expect("a group with a question is answered");
        let announced = request.announced.take();
        if group.next.take_if(|next| next.key == key).is_some() {
            // Refused, or lost with its source: it is asked again in its turn.
            return None;
        }
        assert_eq!(request.key, key, "a group has two questions at most");
        group.request = group.next.take();
        let reaches = match reply {
            Reply::Message(Message::Pulled(pulled)) => Some(pulled.through),
            _ => None,
        };
        if let Some(stray) = group.request.take_if(|_| announced != reaches) {
            self.withdraw_pull(cx, stray.key);
        } else if let Some(next) = group.request {
            // Its answer could not come before this one: it has waited for nothing yet.
            self.renew_patience(cx, next.key);
        }
        self.pullers.get_mut(&puller)
    }

    fn rest_puller(&mut self, cx: &mut Cx<'_>, puller: PullerId) {
        let found = self.pullers.get_mut(&puller).expect("the caller has looked it up");
        let wait = found.backoff.next(cx.knobs.client_backoff_ms_max, cx.rng);
        self.alarms.set(Item::Puller(puller), cx.now.plus(wait));
    }

    fn scatter_for_a_while(&mut self, cx: &mut Cx<'_>, puller: PullerId) {
        self.scatter(cx, puller);
        self.ready.remove(&Item::Puller(puller));
        self.rest_puller(cx, puller);
    }

    fn fail_puller(&mut self, cx: &mut Cx<'_>, puller: PullerId, error: Error) {
        self.scatter(cx, puller);
        let found = self.pullers.get_mut(&puller).expect("the caller has looked it up");
        found.failed = Some(error);
        self.deliver_pulled(cx, puller);
    }

    /// Gives the waiter what every group is known through.
    fn deliver_pulled(&mut self, cx: &mut Cx<'_>, puller: PullerId) {
        let found = self.pullers.get_mut(&puller).expect("the caller has looked it up");
        let Some(waiter) = found.waiter else { return };
        let result = match &found.failed {
            Some(error) => Err(error.clone()),
            None => match found.merge() {
                Ok(None) => return,
                Ok(Some(pulled)) => Ok(pulled),
                Err(error) => {
                    found.failed = Some(error.clone());
                    self.scatter(cx, puller);
                    Err(error)
                }
            },
        };
        self.pullers.get_mut(&puller).expect("looked up above").waiter = None;
        match waiter {
            Waiter::Call(call) => self.complete(call, result.map(Answer::Pulled)),
            Waiter::Catalog => self.handle_catalog(cx, result),
            Waiter::Retention => self.handle_ledger(cx, result),
        }
    }
}

/// Whether it makes an error: another log server would refuse as well, or this one's copy is damaged.
fn is_final(refusal: &Refusal) -> bool {
    matches!(refusal.code().class(), Class::FixRequest | Class::Internal | Class::Corrupt)
}

impl Group {
    fn take_requests(&mut self) -> impl Iterator<Item = Key> + use<> {
        let asked = [self.request.take(), self.next.take()];
        asked.into_iter().flatten().map(|asked| asked.key)
    }

    /// The question whose answer is not known to be on its way.
    fn waiting(&self) -> Option<Key> {
        let mut asked = [self.request, self.next].into_iter().flatten();
        asked.find(|asked| asked.announced.is_none()).map(|asked| asked.key)
    }

    /// What nobody has asked for yet lies behind here; `None` until that is known.
    fn unasked(&self) -> Option<Version> {
        match (self.request, self.next) {
            (None, _) => Some(self.through),
            (Some(request), None) => request.announced,
            (Some(_), Some(_)) => None,
        }
    }

    /// Takes an answer in; says whether it brought the group forward.
    fn take(
        &mut self,
        pulled: &PulledMessage,
        filter: &Arc<Filter>,
        is_raw: bool,
    ) -> Result<bool, Error> {
        let check = if is_raw { Block::check_raw } else { Block::check };
        let corrupt = |what: String| {
            Error::new(Code::Corrupt, format!("{:?} after {}: {what}", self.source, self.through))
        };
        if pulled.after != self.through || pulled.through < self.through {
            return Err(corrupt(format!("answer {}..={}", pulled.after, pulled.through)));
        }
        let (mut at, mut entries, mut last) = (0_usize, pulled.blocks.iter(), self.through);
        let mut batches = Vec::with_capacity(pulled.versions.len());
        for version in &pulled.versions {
            if version.version <= last || version.version > pulled.through {
                return Err(corrupt(format!(
                    "version {} is out of order after {last}",
                    version.version
                )));
            }
            last = version.version;
            let mut blocks: Vec<Block> = Vec::with_capacity(version.block_count as usize);
            for _ in 0..version.block_count {
                let entry =
                    entries.next().ok_or_else(|| corrupt("a block is missing".to_owned()))?;
                let body = pulled.payload.slice(at, entry.bytes as usize);
                let body = body.ok_or_else(|| corrupt("a block body is truncated".to_owned()))?;
                at += body.len();
                let in_order = blocks.last().is_none_or(|before| before.stream < entry.stream);
                if !in_order || self.streams.binary_search(&entry.stream).is_err() {
                    return Err(corrupt(format!("{} was not requested", entry.stream)));
                }
                blocks.push(check(version.version, version.commit_time, entry, &body, filter)?);
            }
            batches.push(Batch {
                version: version.version,
                commit_time: version.commit_time,
                blocks,
            });
        }
        if entries.next().is_some() || at != pulled.payload.len() {
            return Err(corrupt("trailing bytes after the last block".to_owned()));
        }
        let is_progress = pulled.through > self.through;
        self.through = pulled.through;
        // A block that came without its records takes room, too.
        self.fetched_bytes += (at + pulled.blocks.len() * size_of::<Block>()) as u64;
        self.fetched.extend(batches);
        Ok(is_progress)
    }
}

impl Puller {
    /// The position, and the later version through which a delivery would reach now.
    pub(super) fn deliverable(&self) -> Option<(Version, Version)> {
        let through = self.groups.iter().map(|group| group.through).min()?;
        (through > self.position).then_some((self.position, through))
    }

    /// The last version that has come and is not delivered: the other groups must be known through it first.
    fn newest_fetched(&self) -> Version {
        let fetched = self.groups.iter().filter_map(|group| group.fetched.back());
        fetched.map(|batch| batch.version).max().unwrap_or_default()
    }

    /// Takes out what every group is known through; checks the offsets of all of it.
    fn merge(&mut self) -> Result<Option<Pulled>, Error> {
        let Some((_, through)) = self.deliverable() else { return Ok(None) };
        let mut merged: BTreeMap<Version, Batch> = BTreeMap::new();
        for group in &mut self.groups {
            while let Some(batch) = group.fetched.pop_front_if(|batch| batch.version <= through) {
                match merged.get_mut(&batch.version) {
                    Some(same) => same.blocks.extend(batch.blocks),
                    None => drop(merged.insert(batch.version, batch)),
                }
            }
            if group.fetched.is_empty() {
                group.fetched_bytes = 0;
            }
        }
        let mut batches: Vec<Batch> = merged.into_values().collect();
        for batch in &mut batches {
            batch.blocks.sort_by_key(|block| block.stream);
            batch.blocks.iter().try_for_each(|block| self.expect(block))?;
        }
        let after = core::mem::replace(&mut self.position, through);
        self.avoided.clear();
        self.busy.clear();
        self.backoff.reset();
        (self.damaged, self.timeouts) = (0, 0);
        Ok(Some(Pulled { after, through, batches }))
    }

    /// Offsets are dense (I12).
    fn expect(&mut self, block: &Block) -> Result<(), Error> {
        let Block { stream, version, base_offset, .. } = *block;
        let may_skip = self.filter.time_range().is_some();
        let is_cut = self.is_from_start && !may_skip && base_offset != Offset::ZERO;
        match self.expected.insert(stream, block.end_offset()) {
            Some(expected) if may_skip && expected < base_offset => Ok(()),
            Some(expected) if expected != base_offset => Err(Error::new(
                Code::Corrupt,
                format!("{stream} at {version}: {base_offset} where {expected} was expected"),
            )),
            None if is_cut => Err(Error::new(
                Code::Trimmed,
                format!("{stream} begins with {base_offset} at {version}"),
            )),
            _ => Ok(()),
        }
    }
}
