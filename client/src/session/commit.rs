//! Drives one transaction to its verdict, and commits it at most once (I16).
//!
//! ```text
//!              version        (check)       send --> sent --verdict--> done
//!  start --> of the id ----> id unused? -----^         | outcome unknown
//!                 ^  ^                                  v
//!                 |  '-- too old, blind              fence --> fence sent
//!                 |                                     ^          | any verdict, at v
//!                 |                                     '--lost----|
//!                 '-- absent, safe to send again <--- find id, at least v
//!                                                       | found
//!                                                       v
//!                                          locate missing offsets --> done
//! ```
//!
//! A transaction normally carries an idempotency id, which the proxy adds to its read and write ranges.
//! Without one, a lost response fails as unknown. A caller's id is looked up before the first send, unless it
//! is declared fresh. The outcome is *unknown* if the request was sent and the connection broke, the epoch
//! changed or the request timed out before a verdict arrived. The session then sends a *fence*, an empty
//! transaction with the same id and read version, until the fence gets a verdict at some version v. The
//! original cannot commit after v:
//!
//! - If the fence committed, the original's read of the id conflicts with the fence's write.
//! - If the fence conflicted, the id was written after the read version, so the original conflicts too.
//! - If the fence was too old, the original is too old at every version after v.
//!
//! A lookup in an id index that is complete through v is therefore final, unless the id may have expired;
//! then the commit fails as unknown. If the id is absent, the session resends the transaction where that is
//! safe:
//!
//! - A *blind* transaction, which has no reads and writes no system stream, keeps its id and takes the
//!   lookup's version as its read version. The lookup has shown the id to be unused through that version, and
//!   the resolvers check the later ones.
//! - Any other transaction must keep its read version, at which the old id would conflict with the fence.
//!   It gets a new id if the session chose the old one. With a caller's id, it fails as a conflict.
//!   If that version has left the conflict window, it fails as too old.
//! - A transaction in an ordered lane is not resent, and fails with `lane_broken`.
//! - A transaction whose caller has given up is not sent at all any more (module `give_up`).
//!
//! A request carries the epoch in which it was first sent. A refusal for the wrong epoch, or a negative
//! verdict from a later epoch, proves nothing about an earlier transmission: proxies of two epochs can have
//! the same address, and the older proxy may have accepted the original. The session therefore treats both as
//! an unknown outcome.

pub(crate) mod batch;
pub(super) mod batch_limit;
mod find;
pub(super) mod give_up;
pub(crate) mod merge;
mod open_writes;
pub(super) mod state;
pub(super) mod upload;
mod written_keys;

use core::time::Duration;

use common::message::{CommitOutcome, CommitReply, Message};
use common::{
    Class, Code, Cx, Endpoint, Epoch, IdempotencyId, InjectedBug, LIFE_VERSIONS_MAX, Refusal,
    RequestId, Time, Version,
};

use self::state::{Commit, Phase, Sent};
use super::call_start::CallStart;
use super::ids::{Item, Key, LaneId, Owner};
use super::lane::state::Turn;
use super::request::state::{Ask, Reply};
use super::request::unexpected;
use super::results::{Committed, Response};
use super::state::Session;
use super::timeout::patience_ms;
use crate::Error;
use crate::transaction::{IdChoice, Sealed};

/// The most attempts of one commit. Refusals, proven absences and failed offset lookups all count.
const ATTEMPTS_MAX: u32 = 16;
/// A commit that another call began this many versions before a read version either commits below that
/// version or fails as too old. The bound is two conflict windows: one for its wait after the read, and one
/// for its push.
const OTHER_CALL_VERSIONS: u64 = 2 * LIFE_VERSIONS_MAX;
/// Larger requests are not sent again on the same connection, where they would flood a slow link.
const RESEND_BYTES_MAX: u64 = 1 << 10;
/// A request's timeout grows by the time that its bytes take at this rate.
const BYTES_PER_SECOND_MIN: u64 = 4 << 20;

impl Session {
    pub(super) fn start_commit(
        &mut self,
        cx: &mut Cx<'_>,
        owner: Owner,
        lane: Option<LaneId>,
        sealed: Sealed,
        (deadline, began): (Time, CallStart),
    ) {
        let commit = Commit::new(cx, owner, lane, sealed, (deadline, began));
        self.insert_commit(cx, commit);
    }

    fn insert_commit(&mut self, cx: &mut Cx<'_>, commit: Commit) {
        let Commit { owner, lane, deadline, .. } = commit;
        let key = self.key();

        self.commits.insert(key, Box::new(commit));
        if let Some(lane) = lane
            && !self.enter_lane(cx, lane, key, owner)
        {
            return;
        }
        self.alarms.set(Item::Commit(key), deadline);
        self.begin_attempt(cx, key);
    }

    /// Starts an attempt: gets a read version if the id needs one, checks a caller's id, then queues the
    /// send.
    fn begin_attempt(&mut self, cx: &mut Cx<'_>, key: Key) {
        let life_ms = cx.knobs.life_versions * 1000 / cx.knobs.versions_per_second.max(1);
        let fresh = self.newest.filter(|(_, since)| {
            cx.now.since(*since) < Duration::from_millis((life_ms / 2).max(1))
        });
        let commit = self.commits.get_mut(&key).expect("an attempt of a commit that is there");
        assert!(commit.cannot_have_committed(), "{key:?} begins again in {:?}", commit.phase);
        if commit.request.id.is_some() && !commit.pinned && !commit.is_checked {
            let Some((version, _)) = fresh else {
                commit.phase = Phase::Version;
                return self.request_id_read_version(cx);
            };
            commit.request.read_version = version;
        }
        self.check_id(cx, key);
    }

    fn request_id_read_version(&mut self, cx: &mut Cx<'_>) {
        if self.floor.is_none() {
            self.floor = Some(self.ask(cx, Owner::Floor, Ask::ReadVersion, None));
        }
    }

    pub(super) fn handle_id_read_version(&mut self, cx: &mut Cx<'_>, reply: Reply) {
        self.floor = None;
        let waiting: Vec<Key> = self
            .commits
            .iter()
            .filter(|(_, commit)| matches!(commit.phase, Phase::Version))
            .map(|(key, _)| *key)
            .collect();
        if let Reply::Message(Message::ReadVersionReply(reply)) = reply {
            for key in waiting {
                let Some(commit) = self.commits.get_mut(&key) else { continue };
                commit.request.read_version = reply.version;
                self.check_id(cx, key);
            }
            return;
        }
        for key in waiting {
            self.finish_commit(cx, key, Err(unexpected(reply.clone())));
        }
    }

    fn check_id(&mut self, cx: &mut Cx<'_>, key: Key) {
        let commit = self.commits.get_mut(&key).expect("the caller has looked it up");
        let read_version = commit.request.read_version;
        let unused_through = match commit.id {
            // A new id is unused at every version issued so far, and any earlier attempt was refused.
            IdChoice::Session | IdChoice::CallerFresh(_) | IdChoice::None => read_version,
            // A concurrent call may be using the caller's id. If ids that recent have expired, the outcome is
            // unknown. For older uses, the caller is responsible for staying within the id TTL.
            IdChoice::Caller(_) | IdChoice::CallerUnused(..) if commit.attempts == 0 => {
                let began = commit.began.version(cx, self.cluster.epoch(), read_version);
                began.minus_saturating(OTHER_CALL_VERSIONS)
            }
            IdChoice::Caller(_) | IdChoice::CallerUnused(..) => commit.absent_through,
        };
        commit.absent_through = commit.absent_through.max(unused_through);
        if let (IdChoice::Caller(id) | IdChoice::CallerUnused(id, _), false) =
            (commit.id, commit.is_checked)
        {
            commit.phase = Phase::Check;
            let at_least = commit.request.read_version;
            let deadline = Some(commit.deadline);
            self.ask_log(cx, key, Ask::FindId { id, at_least }, deadline);
        } else {
            commit.phase = Phase::Send;
            self.ready.insert(Item::Commit(key));
        }
    }

    pub(super) fn place_commit(&mut self, cx: &mut Cx<'_>, key: Key) -> bool {
        let Some(commit) = self.commits.get(&key) else { return true };
        let Commit { owner, lane, attempts, .. } = **commit;
        let is_open = || self.window.is_open(self.cluster.outstanding_count());
        match commit.phase {
            Phase::Send | Phase::Fence if !is_open() => false,
            Phase::Send => {
                let is_next = lane.is_none_or(|lane| self.is_next_in_lane(lane, key));
                if !is_next || self.must_follow_given_up(cx, key) {
                    return false;
                }
                let proxy = match lane {
                    Some(lane) => match self.lane_proxy(cx, lane) {
                        Turn::Now(proxy) => Some(proxy),
                        Turn::Later => None,
                        Turn::Broken => return true,
                    },
                    // After a failure, the usual proxy is the better guess.
                    None => self.proxy_for(cx, owner, attempts == 0),
                };
                proxy.map(|proxy| self.send_commit(cx, key, proxy)).is_some()
            }
            Phase::Fence => {
                let proxy = self.cluster.pick_proxy(cx.rng);
                proxy.map(|proxy| self.send_commit(cx, key, proxy)).is_some()
            }
            _ => true,
        }
    }

    fn send_commit(&mut self, cx: &mut Cx<'_>, key: Key, proxy: Endpoint) {
        let commit = &self.commits[&key];
        if commit.cannot_have_committed() && self.is_given_up(cx, key) {
            return self.finish_given_up(cx, key);
        }
        if commit.cannot_have_committed() && commit.batching() > self.cluster.batching(proxy) {
            let error = Error::new(Code::Unsupported, "the proxy takes no such batch");
            return self.finish_commit(cx, key, Err(error));
        }
        let (number, answered_below) = self.cluster.number_commit(proxy, key);
        let epoch = self.cluster.epoch();
        let commit = self.commits.get_mut(&key).expect("the caller has looked it up");
        let is_fence = matches!(commit.phase, Phase::Fence);
        if let (Some(lane), false) = (commit.lane, is_fence) {
            let found = self.lanes.get_mut(&lane).expect("a commit's lane is there");
            commit.request.lane = Some(found.send(key, lane));
        }
        if !self.cluster.takes_kafka_batches(proxy) {
            commit.kafka_batches.clear();
        }
        let request = commit.request(number, answered_below);
        let wait = Duration::from_millis(cx.knobs.retransmit_ms);
        let probe = self.upload(cx, (proxy, epoch), request);
        let commit = self.commits.get_mut(&key).expect("the caller has looked it up");
        let sent = Sent { proxy, number, answered_below, epoch, since: cx.now, wait, probe };
        commit.phase = if is_fence { Phase::FenceSent(sent) } else { Phase::Sent(sent) };
        commit.refusal = None;
        commit.fenced |= is_fence;
        commit.is_in_doubt |= is_fence;
        self.wake_sent(cx, key);
    }

    /// Sets the alarm for the next retransmission, or for the timeout.
    fn wake_sent(&mut self, cx: &Cx<'_>, key: Key) {
        let commit = &self.commits[&key];
        let sent = commit.sent().expect("a request that was sent");
        let given_up = sent.since.plus(patience(cx, commit));
        let resends = commit.request.id.is_some() && commit.bytes <= RESEND_BYTES_MAX;
        let at = if resends { cx.now.plus(sent.wait).min(given_up) } else { given_up };
        self.alarms.set(Item::Commit(key), at);
    }

    pub(super) fn handle_commit_alarm(&mut self, cx: &mut Cx<'_>, key: Key) {
        let is_serving = self.is_serving();
        let Some(commit) = self.commits.get_mut(&key) else { return };
        if commit.cannot_have_committed() {
            if commit.deadline <= cx.now {
                let ms = cx.knobs.client_timeout_ms;
                let awaited = match commit.phase {
                    _ if !is_serving => "a connection to a proxy",
                    Phase::Version => "a read version",
                    Phase::Check => "the lookup of its id",
                    _ if commit.attempts > 0 => "another attempt",
                    _ => "earlier commits",
                };
                let detail = format!(
                    "no proxy accepted the transaction within client_timeout_ms ({ms}); it waited \
                    for {awaited}"
                );
                // A retry that is due just before the deadline can wake after it.
                let refusal = commit.refusal.take().filter(|_| is_serving);
                let refusal = refusal.unwrap_or_else(|| Refusal::new(Code::TimedOut, detail));
                let refusal = self.cluster.explain(refusal);
                return self.finish_commit(cx, key, Err(refusal.into()));
            }
            self.alarms.set(Item::Commit(key), commit.deadline);
        }
        let Some(sent) = commit.sent().copied() else {
            match commit.phase.clone() {
                Phase::Send | Phase::Fence => {
                    self.ready.insert(Item::Commit(key));
                }
                Phase::Find(at_least) => self.find_id(cx, key, at_least),
                Phase::Locate(found, place) => self.locate(cx, key, found, place),
                Phase::Version | Phase::Check | Phase::Sent(_) | Phase::FenceSent(_) => {}
            }
            return;
        };
        if cx.now.since(sent.since) >= patience(cx, commit) {
            if self.awaits_upload(cx, key, sent) {
                return;
            }
            let commit = self.commits.get_mut(&key).expect("it was sent");
            let settled = self.cluster.settle_commit(sent.proxy, sent.number);
            assert_eq!(settled, Some(key), "{} of {:?} was outstanding", sent.number, sent.proxy);
            commit.timeouts += 1;
            self.window.shrink(self.cluster.outstanding_count());
            self.suspect(sent.proxy);
            return self.handle_lost(cx, vec![key]);
        }
        let request = commit.request(sent.number, sent.answered_below);
        if let Phase::Sent(sent) | Phase::FenceSent(sent) = &mut commit.phase {
            sent.wait *= 2;
        }
        let is_fence = matches!(commit.phase, Phase::FenceSent(_));
        self.require_callers(key);
        if is_fence || !self.is_given_up(cx, key) {
            cx.send(sent.proxy, sent.epoch, request);
        }
        self.wake_sent(cx, key);
    }

    /// Commits that were sent in an epoch before `epoch`, with their numbers.
    pub(super) fn commits_before(&self, epoch: Epoch) -> Vec<(Endpoint, RequestId)> {
        let sent = self.commits.values().filter_map(|commit| commit.sent());
        sent.filter(|sent| sent.epoch < epoch).map(|sent| (sent.proxy, sent.number)).collect()
    }

    /// Handles commits whose requests will get no verdict: fences them, or fails those without an id.
    pub(super) fn handle_lost(&mut self, cx: &mut Cx<'_>, keys: Vec<Key>) {
        for key in keys {
            let Some(commit) = self.commits.get_mut(&key) else { continue };
            assert!(commit.sent().is_some(), "{key:?} was not sent: {:?}", commit.phase);
            if commit.request.id.is_none() {
                let refusal = Refusal::new(Code::TimedOut, "no response and no idempotency id");
                self.finish_commit(cx, key, Err(Error::Unknown(refusal)));
                continue;
            }
            if cx.has_bug(InjectedBug::NewIdOnRetry) && matches!(commit.phase, Phase::Sent(_)) {
                commit.request.id = Some(IdempotencyId::generated(cx.rng.bytes16()));
                commit.phase = Phase::Send;
                self.alarms.clear(Item::Commit(key));
                self.ready.insert(Item::Commit(key));
                continue;
            }
            commit.phase = Phase::Fence;
            let lane = commit.lane;
            self.require_callers(key);
            self.alarms.clear(Item::Commit(key));
            self.ready.insert(Item::Commit(key));
            if let Some(lane) = lane {
                self.break_lane(cx, lane);
            }
        }
    }

    pub(super) fn handle_commit_reply(
        &mut self,
        cx: &mut Cx<'_>,
        from: Endpoint,
        epoch: Epoch,
        reply: CommitReply,
    ) {
        let Some(key) = self.cluster.settle_commit(from, reply.request) else { return };
        match &reply.outcome {
            // A table's throttle must not hold back the session's other commits.
            CommitOutcome::Refused(refusal) if refusal.is_congestion() => {
                self.window.shrink(self.cluster.outstanding_count());
            }
            _ => self.window.grow(cx.knobs.client_in_flight_max),
        }
        let commit = &self.commits[&key];
        let sent = *commit.sent().expect("outstanding requests belong to sent commits");
        assert_eq!(sent.number, reply.request, "{key:?} has one request outstanding");
        if let CommitOutcome::Committed { position, .. } = &reply.outcome {
            self.cluster.replica_shortage = None;
            self.saw(position.version, cx.now);
        }
        let is_fence = matches!(self.commits[&key].phase, Phase::FenceSent(_));
        match (is_fence, reply.outcome) {
            (true, outcome) => self.settle_fence(cx, key, sent, outcome),
            (false, CommitOutcome::Committed { position, commit_time, base_offsets }) => {
                let sections = &self.commits[&key].request.sections;
                let offsets = sections
                    .iter()
                    .zip(base_offsets)
                    .map(|(section, offset)| (section.stream, Some(offset)))
                    .collect();
                let committed = Committed { position, commit_time, offsets };
                self.finish_commit(cx, key, Ok(committed));
            }
            (false, _) if epoch > sent.epoch && self.commits[&key].request.id.is_some() => {
                self.handle_lost(cx, vec![key]);
            }
            (false, outcome) => {
                // After a refusal that names no delay, the proxy may not have the records.
                if !matches!(&outcome, CommitOutcome::Refused(of) if of.retry_after_ms == 0) {
                    self.note_failed_upload(cx, key, sent);
                }
                self.settle(cx, key, sent, outcome);
            }
        }
    }

    /// Handles a definite verdict other than `Committed`.
    fn settle(&mut self, cx: &mut Cx<'_>, key: Key, sent: Sent, outcome: CommitOutcome) {
        let commit = self.commits.get_mut(&key).expect("the caller has looked it up");
        match outcome {
            CommitOutcome::Committed { .. } => panic!("the caller takes what committed"),
            CommitOutcome::Conflict { version, ranges } => {
                let read_count = commit.request.reads.len() as u32;
                let on_id = ranges.iter().any(|range| *range >= read_count);
                let may_be_id = commit.has_callers_id() || commit.fenced;
                let is_id = !commit.pinned || (on_id && may_be_id);
                if commit.request.id.is_some() && is_id {
                    // The proxy has broken the lane, whatever the lookup finds for this commit.
                    if let Some(lane) = commit.lane {
                        self.break_lane(cx, lane);
                    }
                    return self.find_id(cx, key, version);
                }
                let reports = commit.request.report_conflicts;
                let conflicts =
                    ranges.into_iter().filter(|range| reports && *range < read_count).collect();
                let read_version = commit.request.read_version;
                let detail = format!("read at {read_version}, but overwritten by {version}");
                let refusal = Refusal::new(Code::Conflict, detail);
                self.finish_commit(cx, key, Err(Error::Retry { refusal, conflicts }));
            }
            CommitOutcome::TooOld { version } => {
                let error = too_old(commit.request.read_version, version);
                if commit.pinned {
                    return self.finish_commit(cx, key, Err(error));
                }
                // Only the id was read, so any newer version will do.
                self.newest = None;
                self.again(cx, key, error.refusal().clone());
            }
            CommitOutcome::Refused(refusal) => {
                if self.cluster.note_refusal(&refusal) {
                    self.suspect(sent.proxy);
                }
                self.again(cx, key, refusal);
            }
        }
    }

    /// Handles an attempt that did not commit. Retries if the reason is transient and attempts and time
    /// remain; otherwise fails the commit with that reason.
    fn again(&mut self, cx: &mut Cx<'_>, key: Key, refusal: Refusal) {
        self.require_callers(key);
        let commit = self.commits.get_mut(&key).expect("the caller has looked it up");
        commit.attempts += 1;
        let passes = self.cluster.note_refusal(&refusal)
            || matches!(refusal.code(), Code::Overloaded | Code::TooOld);
        let wait = commit.backoff.next(cx.knobs.client_backoff_ms_max, cx.rng);
        let wait = wait.max(Duration::from_millis(u64::from(refusal.retry_after_ms)));
        let is_last = commit.attempts >= ATTEMPTS_MAX || cx.now.plus(wait) >= commit.deadline;
        // The proxy breaks a lane at its first failure, so a commit in a lane is not retried.
        if !passes || is_last || commit.lane.is_some() {
            return self.finish_commit(cx, key, Err(self.cluster.explain(refusal).into()));
        }
        commit.phase = Phase::Send;
        if refusal.code() == Code::TooOld {
            // The id has been looked up at a version that is too old now.
            commit.is_checked = false;
            self.alarms.set(Item::Commit(key), commit.deadline);
            return self.begin_attempt(cx, key);
        }
        commit.refusal = Some(refusal);
        self.alarms.set(Item::Commit(key), cx.now.plus(wait));
    }

    /// Handles a refusal that is not a proxy's verdict, and so may prove nothing about an earlier
    /// transmission.
    pub(super) fn handle_commit_refused(
        &mut self,
        cx: &mut Cx<'_>,
        from: Endpoint,
        number: RequestId,
        refusal: Refusal,
    ) {
        let Some(key) = self.outstanding(from, number) else { return };
        let commit = &self.commits[&key];
        let sent = *commit.sent().expect("outstanding requests belong to sent commits");
        let settled = self.cluster.settle_commit(sent.proxy, number);
        assert_eq!(settled, Some(key), "{number} of {:?} was outstanding", sent.proxy);
        self.suspect(sent.proxy);
        let is_fence = matches!(self.commits[&key].phase, Phase::FenceSent(_));
        // An invalid request is refused every time. Any other refusal applies only to this transmission.
        let is_definite = refusal.code().class() == Class::FixRequest;
        if is_fence {
            self.settle_fence(cx, key, sent, CommitOutcome::Refused(refusal));
        } else if is_definite {
            self.again(cx, key, refusal);
        } else {
            self.handle_lost(cx, vec![key]);
        }
    }

    /// Finds the commit whose request has this number on the connection to `from`, be that the proxy or its
    /// node.
    fn outstanding(&self, from: Endpoint, number: RequestId) -> Option<Key> {
        let is_it = |sent: &Sent| {
            sent.number == number
                && sent.proxy.peer() == from.peer()
                && (sent.proxy.role == from.role || from.role == common::Role::Node)
        };
        let mut found = self.commits.iter().filter(|(_, c)| c.sent().is_some_and(is_it));
        // Two proxies of one node can have the same number outstanding. That case is left to the timeout.
        let first = found.next().map(|(key, _)| *key);
        first.filter(|_| found.next().is_none())
    }

    fn remove_commit(&mut self, key: Key) -> Box<Commit> {
        let commit = self.commits.remove(&key).expect("a commit ends once");
        self.ready.remove(&Item::Commit(key));
        self.alarms.clear(Item::Commit(key));
        self.given_up.remove(key);
        self.bytes = self.bytes.checked_sub(commit.bytes).expect("bytes were counted once");
        commit
    }

    fn finish_commit(&mut self, cx: &mut Cx<'_>, key: Key, result: Result<Committed, Error>) {
        let commit = self.remove_commit(key);
        if commit.pinned && result.is_ok() {
            self.batch_limit.grow(commit.members.len().max(1));
        }
        if commit.is_batch() {
            return self.finish_batch(cx, &commit, result);
        }
        let result = result.map(Response::Committed);
        match commit.lane {
            Some(lane) => self.finish_in_lane(cx, lane, key, commit.owner, result),
            None => self.complete_owner(cx, commit.owner, result),
        }
    }

    /// Ends a commit of a broken lane that was never sent.
    pub(super) fn finish_unsent(&mut self, cx: &mut Cx<'_>, key: Key, error: Error) {
        self.finish_commit(cx, key, Err(error));
    }
}

/// The timeout of a sent request, which doubles with each timeout. An abandoned request stays in the proxy's
/// queue, so with a fixed timeout a slow queue would come to hold only abandoned requests.
fn patience(cx: &Cx<'_>, commit: &Commit) -> Duration {
    let bytes_ms = commit.bytes * 1000 / BYTES_PER_SECOND_MIN;
    Duration::from_millis(patience_ms(cx, commit.timeouts) + bytes_ms)
}

fn too_old(read_version: Version, at: Version) -> Error {
    let detail = format!(
        "read version {read_version} is outside the conflict window (life_versions) at {at}"
    );
    Error::new(Code::TooOld, detail)
}
