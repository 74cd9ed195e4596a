//! Runs the calls on cursors, policies and floors, which the retention stream (the *ledger*) records.
//!
//! ```text
//!  call --> read version R --> follow the ledger through R --> decide --> commit at R --> result
//!                ^                                               |         |    `-- a floor: trim it
//!                |                                    policy: Locate       |
//!                `------- another client changed the same stream ----------'
//! ```
//!
//! - I13: a transaction that raises a floor conflicts with every new cursor of the stream, and never passes
//!   the lowest cursor that it has read. A trim never passes a committed floor.
//! - The session reads the ledger from its stream's trim position. The retention enforcer periodically
//!   rewrites the oldest entries, and trims the records that no entry needs.
//! - Above `ledger_records_max`, a session looks up the entries of each call at a node instead.

mod decide;
pub(super) mod state;

use core::time::Duration;
use std::collections::BTreeSet;
use std::sync::Arc;

use common::ages::VersionAges;
use common::internal::{LedgerReplica, LedgerScope};
use common::message::{Place, ReadLedger, StreamState};
use common::retention::{CHANGES_MAX, Change, Cursor, Policy, Subject};
use common::{Code, Cx, Mark, RequestId, StreamId, Version, WallTime};

use self::state::{Clock, NewCursor, Outcome, RetentionFollower, RetentionWork, Source, Want};
use super::ids::{CallId, Item, Key};
use super::operation::state::{Operation, TrimWork, Work};
use super::pull::state::{PullFrom, Waiter};
use super::request::state::Ask;
use super::results::{Enforced, Pulled, Response};
use super::state::{Session, Task};
use crate::{Error, Transaction};

/// The most attempts of one call. Each conflict means that another change of the stream has committed.
const ATTEMPTS_MAX: u32 = 1024;
/// The most entries that one call rewrites.
const AGAIN_MAX: usize = 64;
const _: () = assert!(AGAIN_MAX <= CHANGES_MAX, "they are one transaction");
/// Entries are rewritten only when the stale records outnumber both the entries and this.
const STALE_MIN: u64 = 256;

/// The next step of a call.
enum Decision {
    Answer(Result<Response, Error>),
    Ask(Ask),
    Locate(StreamId, Place),
    Commit(Vec<Change>, Outcome),
    Trim(StreamId, Version, Option<Enforced>),
    /// No replica is connected.
    Wait,
}

impl Session {
    /// Creates a cursor: from here on the stream is not trimmed above it.
    ///
    /// [`Code::CursorExists`] when there is one of that name, [`Code::Trimmed`] when it would begin below the
    /// floor, [`Code::FutureVersion`] above what is committed.
    pub fn create_cursor(&mut self, cx: &mut Cx<'_>, call: CallId, new: NewCursor) {
        match common::catalog::check_name(&new.name) {
            Err(refusal) => self.complete(call, Err(refusal.into())),
            Ok(()) => self.retain(cx, call, new.stream, Want::Create(new)),
        }
    }

    /// Advances a cursor to `through`, and renews its lease. A cursor never moves back.
    pub fn advance_cursor(
        &mut self,
        cx: &mut Cx<'_>,
        call: CallId,
        stream: StreamId,
        name: &str,
        through: Version,
    ) {
        self.retain(cx, call, stream, Want::Advance { name: name.to_owned(), through, from: None });
    }

    /// Like [`Session::advance_cursor`], but fails with [`Code::CursorMoved`] if the cursor is after `from`.
    /// It always commits, so no delayed advance can follow it.
    pub fn advance_own_cursor(
        &mut self,
        cx: &mut Cx<'_>,
        call: CallId,
        (stream, name): (StreamId, String),
        (from, through): (Version, Version),
    ) {
        self.retain(cx, call, stream, Want::Advance { name, through, from: Some(from) });
    }

    /// Drops a cursor, which then no longer protects any records.
    pub fn drop_cursor(&mut self, cx: &mut Cx<'_>, call: CallId, stream: StreamId, name: &str) {
        self.retain(cx, call, stream, Want::Drop { name: name.to_owned() });
    }

    /// Sets a stream's policy. A policy without limits removes it.
    pub fn set_policy(&mut self, cx: &mut Cx<'_>, call: CallId, stream: StreamId, policy: Policy) {
        self.retain(cx, call, stream, Want::Policy(policy));
    }

    /// Lists the cursors, policy and floor of every stream in the ledger.
    pub fn list_retention(&mut self, cx: &mut Cx<'_>, call: CallId) {
        self.retain(cx, call, StreamId::RETENTION, Want::List);
    }

    /// Trims the stream through `through`. Fails with [`Code::CursorHolds`] if a cursor is below that.
    pub fn trim(&mut self, cx: &mut Cx<'_>, call: CallId, stream: StreamId, through: Version) {
        self.retain(cx, call, stream, Want::Trim { through });
    }

    /// Trims a stream as far as its cursors and its policy allow, by this client's wall clock. Time before
    /// `served_since` does not count against a lease, because consumers could not renew it then.
    ///
    /// A wrong wall clock drops data early; [`Session::enforce_retention_measured`] does not.
    pub fn enforce_retention(
        &mut self,
        cx: &mut Cx<'_>,
        call: CallId,
        stream: StreamId,
        served_since: WallTime,
    ) {
        self.retain(cx, call, stream, Want::Enforce(Clock::Wall { served_since }, Version::MAX));
    }

    /// Trims a stream as far as its cursors and its policy allow, by measured ages: no wall clock matters.
    /// `served_for` is how long the cluster has been available; a lease longer than that does not expire.
    pub fn enforce_retention_measured(
        &mut self,
        cx: &mut Cx<'_>,
        call: CallId,
        stream: StreamId,
        ages: Arc<VersionAges>,
        served_for: Duration,
    ) {
        self.enforce_retention_within(cx, call, stream, (ages, served_for), Version::MAX);
    }

    /// Like [`Session::enforce_retention_measured`], for a stream with readers that have no cursor and have
    /// passed `read_through`. They hold data as a cursor does, unless the stream has a policy.
    pub fn enforce_retention_within(
        &mut self,
        cx: &mut Cx<'_>,
        call: CallId,
        stream: StreamId,
        (ages, served_for): (Arc<VersionAges>, Duration),
        read_through: Version,
    ) {
        let clock = Clock::Measured { ages, served_for };
        self.retain(cx, call, stream, Want::Enforce(clock, read_through));
    }

    /// Trims ledger records that are no longer needed.
    pub fn tidy_retention(&mut self, cx: &mut Cx<'_>, call: CallId) {
        self.retain(cx, call, StreamId::RETENTION, Want::Tidy);
    }

    /// Responds with an excerpt through a read version, or else with a read version through which the
    /// session's copy is up to date. Without a scope it is always the latter.
    pub(crate) fn read_ledger(
        &mut self,
        cx: &mut Cx<'_>,
        call: CallId,
        scope: Option<LedgerScope>,
    ) {
        self.retain(cx, call, StreamId::RETENTION, Want::Read(scope));
    }

    /// `None` if the copy was dropped since [`Session::read_ledger`] responded with `version`.
    pub(crate) fn ledger_through(&self, version: Version) -> Option<&LedgerReplica> {
        let RetentionFollower { ledger, through, is_complete, .. } = &self.retention;
        (*is_complete && *through >= version).then_some(ledger)
    }

    /// See [`LedgerReplica::take_changed`].
    pub(crate) fn take_ledger_changes(&mut self) -> Option<BTreeSet<StreamId>> {
        self.retention.ledger.take_changed()
    }

    pub(crate) fn set_policy_managed(
        &mut self,
        cx: &mut Cx<'_>,
        call: CallId,
        stream: StreamId,
        policy: Policy,
    ) {
        self.retain(cx, call, stream, Want::ManagedPolicy(policy));
    }

    pub(crate) fn trim_managed(
        &mut self,
        cx: &mut Cx<'_>,
        call: CallId,
        stream: StreamId,
        through: Version,
    ) {
        self.retain(cx, call, stream, Want::ManagedTrim { through });
    }

    fn retain(&mut self, cx: &mut Cx<'_>, call: CallId, stream: StreamId, want: Want) {
        if stream.is_system() && stream != StreamId::RETENTION {
            let error =
                Error::new(Code::SystemStream, format!("{stream} is reserved for the system"));
            return self.complete(call, Err(error));
        }
        let work = RetentionWork {
            stream,
            want,
            read_version: None,
            asked_under: 0,
            excerpt: None,
            located: Vec::new(),
            located_for: Policy::default(),
            attempts: 0,
            has_written: false,
            outcome: None,
        };
        self.submit(cx, call, Task::Operation(Work::Retention(Box::new(work))));
    }

    fn retention_work(&mut self, key: Key) -> &mut RetentionWork {
        match self.operations.get_mut(&key) {
            Some(Operation { work: Work::Retention(work), .. }) => work,
            other => panic!("{key:?} is not about retention: {other:?}"),
        }
    }

    pub(super) fn place_retention(&mut self, cx: &mut Cx<'_>, key: Key) -> bool {
        let work = self.retention_work(key);
        let (read_version, scope) = (work.read_version, work.scope());
        if scope.is_none() {
            self.retention.source = Source::Copy;
        }
        let scope = scope.filter(|_| self.retention.source == Source::Nodes);
        let (begun, is_served) = (self.retention.begun, scope.is_some());
        let work = self.retention_work(key);
        work.excerpt.take_if(|_| !is_served || read_version.is_none());
        let served = match work.excerpt.as_ref().map(|excerpt| excerpt.to_ledger()).transpose() {
            Ok(served) => served,
            Err(refusal) => {
                self.finish_operation(key, Err(refusal.into()));
                return true;
            }
        };
        let decision = match (read_version, scope) {
            _ if !is_served && !self.retention.has_begun => self.begin_ledger(),
            (None, _) => {
                self.retention_work(key).asked_under = begun;
                Decision::Ask(Ask::ReadVersion)
            }
            (Some(at_least), Some(scope)) if served.is_none() => {
                let read = ReadLedger { request: RequestId::ZERO, at_least, scope };
                Decision::Ask(Ask::Ledger(Box::new(read)))
            }
            (Some(read_version), None) if self.retention.through < read_version => {
                self.follow_ledger(cx, read_version);
                return true;
            }
            (Some(read_version), _) => self.decide(cx, key, served.as_ref(), read_version),
        };
        match decision {
            Decision::Answer(result) => self.finish_operation(key, result),
            Decision::Wait => return false,
            Decision::Locate(stream, place) => return self.place_locate(cx, key, stream, place),
            Decision::Ask(ask) => self.ask_for_operation(cx, key, ask),
            Decision::Commit(changes, outcome) => {
                self.commit_changes(cx, key, served.as_ref(), (&changes, outcome))
            }
            Decision::Trim(stream, through, enforced) => {
                let operation = self.operations.get_mut(&key).expect("it was just looked at");
                operation.work = Work::Trim(TrimWork::new(stream, through, enforced));
                return self.place_operation(cx, key);
            }
        }
        true
    }

    /// Requests the trim position of the ledger's stream.
    fn begin_ledger(&self) -> Decision {
        match self.cluster.holders(StreamId::RETENTION).first().copied() {
            Some(at) => Decision::Ask(Ask::Describe { at, streams: vec![StreamId::RETENTION] }),
            None => Decision::Wait,
        }
    }

    /// Starts reading the ledger at a replica's trim position. Every entry lies between that and any read
    /// version requested from now on. Earlier read versions lack this guarantee, so they are discarded.
    pub(super) fn handle_ledger_described(&mut self, cx: &Cx<'_>, state: &StreamState) {
        if !self.retention.has_begun
            && self.is_too_large(cx, state.next_offset.0 - state.first_offset.0)
        {
            self.retention.source = Source::Nodes;
        }
        if self.retention.has_begun || self.retention.source == Source::Nodes {
            return;
        }
        self.retention.has_begun = true;
        self.retention.begun += 1;
        self.retention.through = state.trimmed_through;
        for operation in self.operations.values_mut() {
            if let Work::Retention(work) = &mut operation.work
                && !operation.is_committing
            {
                work.read_version = None;
            }
        }
    }

    /// Whether lookups should replace a copy of so many records.
    fn is_too_large(&self, cx: &Cx<'_>, record_count: u64) -> bool {
        self.retention.source == Source::SmallCopy
            && record_count > cx.knobs.ledger_records_max
            && self.cluster.serves_prefixes()
    }

    /// For its own copy, it accepts a read version only if it was requested after that copy's start became
    /// known.
    pub(super) fn handle_ledger_read_version(&mut self, key: Key, version: Version) {
        let (has_begun, begun) = (self.retention.has_begun, self.retention.begun);
        let is_served = self.retention.source == Source::Nodes;
        let work = self.retention_work(key);
        // The located versions may belong to an older policy.
        work.located.clear();
        if is_served || (has_begun && work.asked_under == begun) {
            work.read_version = Some(version);
        }
    }

    fn commit_changes(
        &mut self,
        cx: &mut Cx<'_>,
        key: Key,
        served: Option<&LedgerReplica>,
        (changes, outcome): (&[Change], Outcome),
    ) {
        let mut transaction = Transaction::new();
        let work = self.retention_work(key);
        let read_version = work.read_version.expect("the ledger is known through it");
        let to_record = match work.want {
            Want::ManagedPolicy(_) | Want::ManagedTrim { .. } | Want::Enforce(..) | Want::Tidy => {
                Change::to_managed_record
            }
            _ => Change::to_record,
        };
        let is_tidy = matches!(work.want, Want::Tidy);
        let is_copy = is_tidy || matches!(work.want, Want::Trim { .. } | Want::ManagedTrim { .. });
        work.outcome = Some(outcome);
        for change in changes {
            let mut record = to_record(change);
            if let Subject::Cursor(name) = &change.subject
                && is_copy
            {
                let mut tags = served.unwrap_or(&self.retention.ledger).tags(change.stream, name);
                tags.is_after_trim &= is_tidy;
                record = tags.add_to(record);
            }
            transaction.record(StreamId::RETENTION, &record);
        }
        self.commit_for_operation(cx, key, transaction, read_version);
    }

    /// Handles the verdict of a retention change.
    pub(super) fn handle_retention_committed(
        &mut self,
        cx: &mut Cx<'_>,
        key: Key,
        result: Result<Response, Error>,
    ) {
        // The alarm may have passed while the commit was waited for.
        let deadline = self.operations[&key].deadline;
        self.alarms.set(Item::Operation(key), deadline.max(cx.now));
        let work = self.retention_work(key);
        let (stream, outcome) = (work.stream, work.outcome.take());
        work.attempts += 1;
        let committed = match result {
            Ok(Response::Committed(committed)) => committed,
            Ok(other) => panic!("{other:?} answers no commit"),
            Err(error)
                if matches!(error.code(), Code::Conflict | Code::TooOld)
                    && work.attempts < ATTEMPTS_MAX =>
            {
                cx.mark(Mark::RetentionConflict);
                // The decision may be outdated, so make it again.
                work.read_version = None;
                work.located.clear();
                if error.code() == Code::TooOld {
                    return self.retry_operation(cx, key);
                }
                // A conflict means that another client made progress, so no backoff is needed.
                self.ready.insert(Item::Operation(key));
                return;
            }
            Err(error) => return self.finish_operation(key, Err(error)),
        };
        let trim = match outcome.expect("a commit has an outcome") {
            Outcome::Done => return self.finish_operation(key, Ok(Response::Retained)),
            Outcome::Cursor(cursor) => {
                let cursor = Cursor { renewed: committed.commit_time, ..cursor };
                return self.finish_operation(key, Ok(Response::Cursor(cursor)));
            }
            Outcome::Again => {
                (work.read_version, work.has_written) = (None, true);
                self.ready.insert(Item::Operation(key));
                return;
            }
            Outcome::Trim(floor) => TrimWork::new(stream, floor, None),
            Outcome::Enforced(enforced) => TrimWork::new(stream, enforced.floor, Some(enforced)),
        };
        // I13: the floor is durable on all its log servers before any of them trims.
        let operation = self.operations.get_mut(&key).expect("it was just looked at");
        operation.work = Work::Trim(trim);
        self.ready.insert(Item::Operation(key));
    }

    /// Records that all replicas of the stream have persisted the trim.
    pub(super) fn note_trimmed(&mut self, stream: StreamId, through: Version) {
        if self.retention.source == Source::Nodes {
            return;
        }
        let known = self.retention.trimmed.entry(stream).or_default();
        *known = (*known).max(through);
        let through = *known;
        if stream == StreamId::RETENTION && through <= self.retention.through {
            self.retention.ledger.history.forget_through(through);
        }
    }

    fn follow_ledger(&mut self, cx: &mut Cx<'_>, read_version: Version) {
        let puller = match self.retention.puller {
            Some(puller) => puller,
            None => {
                let from = PullFrom::after(vec![StreamId::RETENTION], self.retention.through);
                let puller = self.insert_puller(cx, from);
                self.retention.puller = Some(puller);
                puller
            }
        };
        self.want_pull(puller, Waiter::Retention, read_version);
    }

    /// Handles the result of a ledger pull, and wakes the calls that wait for it.
    pub(super) fn handle_ledger(&mut self, cx: &mut Cx<'_>, result: Result<Pulled, Error>) {
        let taken = result.and_then(|pulled| self.take_changes(&pulled));
        let waiting = self.calls_awaiting_ledger();
        let Err(error) = taken else {
            if self.is_too_large(cx, self.retention.ledger.history.entry_count() as u64) {
                self.retention.source = Source::Nodes;
                self.drop_ledger(cx);
            }
            return self.ready.extend(waiting.into_iter().map(Item::Operation));
        };
        self.drop_ledger(cx);
        for key in waiting {
            // A trim has overtaken the follower, which restarts at the new trim position.
            if error.code() == Code::Trimmed {
                cx.mark(Mark::LedgerBegunAnew);
                self.retry_operation(cx, key);
            } else {
                self.finish_operation(key, Err(error.clone()));
            }
        }
    }

    /// The next call reads the ledger again.
    pub(super) fn forget_ledger(&mut self, cx: &mut Cx<'_>) {
        self.retention.trimmed.clear();
        if self.retention.has_begun {
            self.drop_ledger(cx);
            self.ready.extend(self.calls_awaiting_ledger().into_iter().map(Item::Operation));
        }
    }

    fn calls_awaiting_ledger(&self) -> Vec<Key> {
        let is_waiting = |of: &Operation| matches!(of.work, Work::Retention(_)) && !of.is_asking;
        self.operations.iter().filter(|(_, of)| is_waiting(of)).map(|(key, _)| *key).collect()
    }

    fn drop_ledger(&mut self, cx: &mut Cx<'_>) {
        let RetentionFollower { source, begun, puller, trimmed, .. } =
            core::mem::take(&mut self.retention);
        self.retention = RetentionFollower { source, begun, trimmed, ..Default::default() };
        if let Some(puller) = puller {
            self.close_puller(cx, puller);
        }
    }

    fn take_changes(&mut self, pulled: &Pulled) -> Result<(), Error> {
        for batch in &pulled.batches {
            for delivered in batch.records()? {
                let ledger = &mut self.retention.ledger;
                let stream = ledger.apply(batch.version, batch.commit_time, &delivered.record)?;
                if !ledger.contains(stream) {
                    self.retention.trimmed.remove(&stream);
                }
            }
        }
        assert!(pulled.through >= self.retention.through, "the ledger goes backwards");
        self.retention.through = pulled.through;
        Ok(())
    }
}

/// The seek targets for a policy's limits: age first, then size.
fn places(policy: &Policy, clock: &Clock, now: WallTime) -> impl Iterator<Item = Place> {
    let before = match clock {
        Clock::Wall { .. } => WallTime(now.0.saturating_sub(policy.age_ms.saturating_mul(1000))),
        // The stream's last block: it caps the floor, which would otherwise rise forever on an idle stream.
        Clock::Measured { .. } => WallTime(u64::MAX),
    };
    let by_age = (policy.age_ms > 0).then_some(Place::Time(before));
    let by_bytes = (policy.bytes > 0).then_some(Place::Bytes(policy.bytes));
    by_age.into_iter().chain(by_bytes)
}
