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

use core::time::Duration;
use std::collections::BTreeMap;
use std::sync::Arc;

use common::ages::VersionAges;
use common::message::{Place, StreamState};
use common::retention::{
    CHANGES_MAX, CURSORS_OF_STREAM_MAX, Change, Cursor, ENTRIES_MAX, Expiry, Ledger, Policy,
    Retention,
};
use common::{Code, Cx, InjectedBug, Mark, StreamId, Version, WallTime};

use super::operation::{Operation, TrimWork, Work};
use super::pull::{PullFrom, PullerId, Waiter};
use super::request::Ask;
use super::{Answer, CallId, Item, Key, Owner, Pulled, Session, Task};
use crate::{Error, Transaction};

/// The most attempts of one call. Each conflict means that another change of the stream has committed.
const ATTEMPTS_MAX: u32 = 1024;
/// The most entries that one call rewrites.
const AGAIN_MAX: usize = 64;
const _: () = assert!(AGAIN_MAX <= CHANGES_MAX, "they are one transaction");
/// Entries are rewritten only when the stale records outnumber both the entries and this.
const STALE_MIN: u64 = 256;

/// Where a new cursor begins.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum CursorStart {
    /// At the oldest data that is left.
    Oldest,
    /// After the latest committed version.
    Newest,
    /// After this version.
    Behind(Version),
}

/// A cursor to be created.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct NewCursor {
    /// The stream.
    pub stream: StreamId,
    /// The consumer's name, which follows the rules for stream names.
    pub name: String,
    /// Where it begins.
    pub start: CursorStart,
    /// The time within which the cursor should be advanced; 0 for no lease.
    pub lease_ms: u64,
    /// The action when the lease expires.
    pub expiry: Expiry,
}

/// The result of enforcing a stream's retention.
#[derive(Clone, Debug, PartialEq, Eq, Default)]
pub struct Enforced {
    /// Everything at or below is trimmed.
    pub floor: Version,
    /// The cursors that were dropped, since their lease was over.
    pub dropped: Vec<String>,
}

/// The ledger operation that a call requests.
#[derive(Clone, Debug)]
pub(super) enum Want {
    List,
    Create(NewCursor),
    Advance {
        name: String,
        through: Version,
        /// The caller's last position of the cursor, if no other consumer may advance it.
        from: Option<Version>,
    },
    Drop {
        name: String,
    },
    Policy(Policy),
    Trim {
        through: Version,
    },
    /// Like `Policy` and `Trim`, but also allowed on internal streams and tables.
    ManagedPolicy(Policy),
    ManagedTrim {
        through: Version,
    },
    /// With the version beyond which cursors alone must not trim.
    Enforce(Clock, Version),
    Tidy,
}

/// How enforcement tells the age of data and leases.
#[derive(Clone, Debug)]
pub(super) enum Clock {
    /// This client's wall clock against commit times.
    Wall { served_since: WallTime },
    /// Measured ages of versions.
    Measured { ages: Arc<VersionAges>, served_for: Duration },
}

/// The progress of a retention call.
#[derive(Clone, Debug)]
pub(super) struct RetentionWork {
    stream: StreamId,
    want: Want,
    /// The ledger must be followed through this version before the call decides.
    read_version: Option<Version>,
    /// The follower's `begun` when the read version was requested.
    asked_under: u64,
    /// For each limit of the policy in turn, the last version that it releases.
    pub(super) located: Vec<Version>,
    /// The policy that `located` belongs to.
    located_for: Policy,
    pub(super) is_committing: bool,
    attempts: u32,
    /// Whether this call has rewritten entries.
    has_written: bool,
    /// The step that follows once the change is committed.
    outcome: Option<Outcome>,
}

/// What follows the commit.
#[derive(Clone, Debug)]
enum Outcome {
    Cursor(Cursor),
    Done,
    /// After the commit, trim through this floor.
    Trim(Version),
    Enforced(Enforced),
    /// Entries were rewritten, so read the ledger again.
    Again,
}

/// The next step of a call.
enum Decision {
    Answer(Result<Answer, Error>),
    Ask(Ask),
    Commit(Vec<Change>, Outcome),
    Trim(StreamId, Version, Option<Enforced>),
    /// No replica is connected.
    Wait,
}

/// The ledger through some version.
#[derive(Clone, Debug, Default)]
pub(super) struct Follower {
    ledger: Ledger,
    through: Version,
    /// Whether the ledger's trim position, where reading starts, is known.
    has_begun: bool,
    /// How many times reading has started.
    begun: u64,
    puller: Option<PullerId>,
    /// For each stream, the trim that all replicas are known to have persisted.
    trimmed: BTreeMap<StreamId, Version>,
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
            located: Vec::new(),
            located_for: Policy::default(),
            is_committing: false,
            attempts: 0,
            has_written: false,
            outcome: None,
        };
        let operation = Operation::new(call, Work::Retention(Box::new(work)));
        self.submit(cx, call, Task::Operation(operation));
    }

    fn retention_work(&mut self, key: Key) -> &mut RetentionWork {
        match self.operations.get_mut(&key) {
            Some(Operation { work: Work::Retention(work), .. }) => work,
            other => panic!("{key:?} is not about retention: {other:?}"),
        }
    }

    pub(super) fn place_retention(&mut self, cx: &mut Cx<'_>, key: Key) -> bool {
        let read_version = self.retention_work(key).read_version;
        let decision = match read_version {
            _ if !self.retention.has_begun => self.begin_ledger(),
            None => {
                let begun = self.retention.begun;
                self.retention_work(key).asked_under = begun;
                Decision::Ask(Ask::ReadVersion)
            }
            Some(read_version) if self.retention.through < read_version => {
                self.follow_ledger(cx, read_version);
                return true;
            }
            Some(read_version) => self.decide(cx, key, read_version),
        };
        match decision {
            Decision::Answer(result) => self.finish_operation(key, result),
            Decision::Wait => return false,
            Decision::Ask(ask) => {
                let operation = self.operations.get_mut(&key).expect("it was just looked at");
                operation.is_asking = true;
                let deadline = Some(operation.deadline);
                self.ask(cx, Owner::Operation(key), ask, deadline);
            }
            Decision::Commit(changes, outcome) => self.commit_changes(cx, key, &changes, outcome),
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
    pub(super) fn handle_ledger_described(&mut self, state: &StreamState) {
        if self.retention.has_begun {
            return;
        }
        self.retention.has_begun = true;
        self.retention.begun += 1;
        self.retention.through = state.trimmed_through;
        for operation in self.operations.values_mut() {
            if let Work::Retention(work) = &mut operation.work
                && !work.is_committing
            {
                work.read_version = None;
            }
        }
    }

    /// Accepts a read version only if it was requested after the ledger's current start became known.
    pub(super) fn handle_ledger_read_version(&mut self, key: Key, version: Version) {
        let (has_begun, begun) = (self.retention.has_begun, self.retention.begun);
        let work = self.retention_work(key);
        // The located versions may belong to an older policy.
        work.located.clear();
        if has_begun && work.asked_under == begun {
            work.read_version = Some(version);
        }
    }

    fn decide(&mut self, cx: &mut Cx<'_>, key: Key, read_version: Version) -> Decision {
        let stream = self.retention_work(key).stream;
        let entry = self.retention.ledger.stream(stream).cloned().unwrap_or_default();
        let work = self.retention_work(key);
        // The policy may have changed during a lookup, and a result for one limit does not fit another.
        if core::mem::replace(&mut work.located_for, entry.policy) != entry.policy {
            work.located.clear();
        }
        let RetentionWork { want, located, has_written, .. } = work.clone();
        let no_cursor = |name: &str| {
            let error =
                Error::new(Code::UnknownCursor, format!("{stream} has no cursor named {name:?}"));
            Decision::Answer(Err(error))
        };
        match want {
            Want::List => {
                let all = self.retention.ledger.iter();
                let all = all.map(|(stream, entry)| (stream, entry.clone())).collect();
                Decision::Answer(Ok(Answer::Retention(all)))
            }
            Want::Create(NewCursor { name, start, lease_ms, expiry, .. }) => {
                let through = match start {
                    CursorStart::Oldest => entry.floor,
                    CursorStart::Newest => read_version,
                    CursorStart::Behind(version) => version,
                };
                let cursor = Cursor { through, lease_ms, expiry, renewed: WallTime(0) };
                let entry_count = self.retention.ledger.entry_count();
                match judge_new(&entry, entry_count, &name, through, read_version) {
                    Err(error) => Decision::Answer(Err(error)),
                    Ok(()) => {
                        let change = Change::begin_cursor(stream, &name, cursor);
                        Decision::Commit(vec![change], Outcome::Cursor(cursor))
                    }
                }
            }
            Want::Advance { name, through, from } => match entry.cursors.get(&name) {
                None => no_cursor(&name),
                Some(_) if through > read_version => {
                    let detail = format!(
                        "cannot advance cursor {name:?} to {through}: the latest committed \
                        version is {read_version}"
                    );
                    Decision::Answer(Err(Error::new(Code::FutureVersion, detail)))
                }
                Some(Cursor { through: found, .. }) if from.is_some_and(|from| *found > from) => {
                    let detail = format!("another consumer has moved cursor {name:?} to {found}");
                    Decision::Answer(Err(Error::new(Code::CursorMoved, detail)))
                }
                Some(cursor)
                    if from.is_none() && cursor.lease_ms == 0 && through <= cursor.through =>
                {
                    Decision::Answer(Ok(Answer::Cursor(*cursor)))
                }
                Some(cursor) => {
                    let through = through.max(cursor.through);
                    let cursor = Cursor { through, renewed: WallTime(0), ..*cursor };
                    let change = Change::cursor(stream, &name, cursor);
                    Decision::Commit(vec![change], Outcome::Cursor(cursor))
                }
            },
            Want::Drop { name } if !entry.cursors.contains_key(&name) => no_cursor(&name),
            Want::Drop { name } => {
                Decision::Commit(vec![Change::drop_cursor(stream, &name)], Outcome::Done)
            }
            Want::Policy(policy) | Want::ManagedPolicy(policy) if policy == entry.policy => {
                Decision::Answer(Ok(Answer::Retained))
            }
            Want::Policy(policy) | Want::ManagedPolicy(policy) => {
                Decision::Commit(vec![Change::policy(stream, policy)], Outcome::Done)
            }
            Want::Trim { through } | Want::ManagedTrim { through } => {
                decide_trim(cx, stream, &entry, through.min(read_version))
            }
            Want::Enforce(clock, read_through) => {
                let limit = if entry.policy.is_none() { read_through } else { Version::MAX };
                self.decide_enforce(cx, stream, (entry, &clock), &located, read_version.min(limit))
            }
            Want::Tidy => self.decide_tidy(read_version, has_written),
        }
    }

    /// Drops overdue cursors with `Expiry::Drop`, and raises the floor as far as the others allow (I13). The
    /// cluster was unavailable before the epoch began, so a lease runs from that time at the earliest.
    fn decide_enforce(
        &self,
        cx: &mut Cx<'_>,
        stream: StreamId,
        (mut entry, clock): (Retention, &Clock),
        located: &[Version],
        floor_max: Version,
    ) -> Decision {
        // A concurrent change of the policy makes the commit conflict.
        if let Some(place) = places(&entry.policy, clock, cx.wall).nth(located.len()) {
            return match self.cluster.holders(stream).first().copied() {
                Some(at) => Decision::Ask(Ask::Locate { at, stream, place }),
                None => Decision::Wait,
            };
        }
        let over = entry.cursors.iter().filter(|(name, cursor)| {
            cursor.expiry == Expiry::Drop
                && self.is_lease_over(cx, clock, (stream, name.as_str()), cursor)
        });
        // The drops and the floor must fit one transaction. Other overdue cursors wait for the next call.
        let over = over.take(CHANGES_MAX - 1);
        let dropped: Vec<String> = over.map(|(name, _)| name.clone()).collect();
        entry.cursors.retain(|name, _| !dropped.contains(name));
        if !dropped.is_empty() {
            cx.mark(Mark::CursorOverdue);
        }
        let mut bounds = located.to_vec();
        if let (Clock::Measured { ages, .. }, Some(by_age)) = (clock, bounds.first_mut())
            && entry.policy.age_ms > 0
        {
            *by_age = ages.older_than(Duration::from_millis(entry.policy.age_ms)).min(*by_age);
        }
        let by_policy = bounds.into_iter().max();
        let mut floor = entry.allowed(by_policy).min(floor_max).max(entry.floor);
        if cx.has_bug(InjectedBug::FloorOverCursors) {
            let highest = entry.cursors.values().map(|cursor| cursor.through).max();
            floor = floor.max(highest.unwrap_or(floor));
        } else {
            assert!(
                floor == entry.floor || entry.lowest().is_none_or(|(_, c)| floor <= c.through),
                "I13: the floor {floor} of {stream} is above a cursor"
            );
        }
        let mut changes: Vec<Change> =
            dropped.iter().map(|name| Change::drop_cursor(stream, name)).collect();
        if floor > entry.floor {
            changes.push(Change::floor(stream, floor));
        }
        let enforced = Enforced { floor, dropped };
        if !changes.is_empty() {
            return Decision::Commit(changes, Outcome::Enforced(enforced));
        }
        if self.retention.trimmed.get(&stream).is_some_and(|done| *done >= floor) {
            return Decision::Answer(Ok(Answer::Enforced(enforced)));
        }
        Decision::Trim(stream, floor, Some(enforced))
    }

    fn is_lease_over(
        &self,
        cx: &Cx<'_>,
        clock: &Clock,
        (stream, name): (StreamId, &str),
        cursor: &Cursor,
    ) -> bool {
        let (epoch_wall, epoch_time) = self.serves_since;
        match clock {
            Clock::Wall { served_since } => {
                let renewed = cursor.renewed.max(*served_since).max(epoch_wall);
                Cursor { renewed, ..*cursor }.overdue_ms(cx.wall).is_some()
            }
            Clock::Measured { ages, served_for } => {
                let lease = Duration::from_millis(cursor.lease_ms);
                let renewed = self.retention.ledger.renewed_by(stream, name);
                !lease.is_zero()
                    && cx.now.since(epoch_time).min(*served_for) > lease
                    && renewed.is_some_and(|version| version <= ages.older_than(lease))
            }
        }
    }

    /// Trims the ledger's unneeded records, first rewriting old entries that block the trim. One step per
    /// call.
    fn decide_tidy(&self, read_version: Version, has_written: bool) -> Decision {
        let ledger = &self.retention.ledger;
        let stale_max = STALE_MIN.max(ledger.entry_count() as u64);
        let known = self.retention.trimmed.get(&StreamId::RETENTION).copied().unwrap_or_default();
        let settled = ledger.settled_through(read_version).min(read_version);
        let is_worth_it = has_written || ledger.settled_count() > stale_max / 4;
        if is_worth_it && settled > known {
            return Decision::Trim(StreamId::RETENTION, settled, None);
        }
        let again =
            if ledger.stale_count() > stale_max { ledger.oldest(AGAIN_MAX) } else { vec![] };
        if again.is_empty() || has_written {
            return Decision::Answer(Ok(Answer::Retained));
        }
        Decision::Commit(again, Outcome::Again)
    }

    fn commit_changes(&mut self, cx: &mut Cx<'_>, key: Key, changes: &[Change], outcome: Outcome) {
        let mut transaction = Transaction::new();
        let operation = self.operations.get_mut(&key).expect("the caller has looked it up");
        let Work::Retention(work) = &mut operation.work else { panic!("{key:?} retains") };
        transaction.read_version(work.read_version.expect("the ledger is known through it"));
        let to_record = match work.want {
            Want::ManagedPolicy(_) | Want::ManagedTrim { .. } | Want::Enforce(..) | Want::Tidy => {
                Change::to_managed_record
            }
            _ => Change::to_record,
        };
        for change in changes {
            transaction.record(StreamId::RETENTION, &to_record(change));
        }
        let sealed = match transaction.seal(cx.knobs) {
            Ok(sealed) => sealed,
            Err(error) => return self.finish_operation(key, Err(error)),
        };
        work.outcome = Some(outcome);
        work.is_committing = true;
        operation.is_asking = true;
        let deadline = operation.deadline;
        self.bytes += sealed.bytes;
        let began = self.call_start(cx);
        self.start_commit(cx, Owner::Operation(key), None, sealed, (deadline, began));
    }

    /// Handles the verdict of a retention change.
    pub(super) fn handle_retention_committed(
        &mut self,
        cx: &mut Cx<'_>,
        key: Key,
        result: Result<Answer, Error>,
    ) {
        // The alarm may have passed while the commit was waited for.
        let deadline = self.operations[&key].deadline;
        self.alarms.set(Item::Operation(key), deadline.max(cx.now));
        let work = self.retention_work(key);
        let (stream, outcome) = (work.stream, work.outcome.take());
        work.is_committing = false;
        work.attempts += 1;
        let committed = match result {
            Ok(Answer::Committed(committed)) => committed,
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
            Outcome::Done => return self.finish_operation(key, Ok(Answer::Retained)),
            Outcome::Cursor(cursor) => {
                let cursor = Cursor { renewed: committed.commit_time, ..cursor };
                return self.finish_operation(key, Ok(Answer::Cursor(cursor)));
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
        let known = self.retention.trimmed.entry(stream).or_default();
        *known = (*known).max(through);
        let through = *known;
        if stream == StreamId::RETENTION && through <= self.retention.through {
            self.retention.ledger.forget_through(through);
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
        let is_waiting = |operation: &Operation| {
            matches!(operation.work, Work::Retention(_)) && !operation.is_asking
        };
        let waiting: Vec<Key> = self
            .operations
            .iter()
            .filter(|(_, operation)| is_waiting(operation))
            .map(|(key, _)| *key)
            .collect();
        let Err(error) = taken else {
            return self.ready.extend(waiting.into_iter().map(Item::Operation));
        };
        if let Some(puller) = self.retention.puller.take() {
            self.close_puller(cx, puller);
        }
        let trimmed = core::mem::take(&mut self.retention.trimmed);
        let begun = self.retention.begun;
        self.retention = Follower { trimmed, begun, ..Follower::default() };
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

    fn take_changes(&mut self, pulled: &Pulled) -> Result<(), Error> {
        for batch in &pulled.batches {
            for delivered in batch.records()? {
                let change = Change::from_record(&delivered.record)?;
                self.retention.ledger.apply(batch.version, batch.commit_time, change);
            }
        }
        assert!(pulled.through >= self.retention.through, "the ledger goes backwards");
        self.retention.through = pulled.through;
        Ok(())
    }
}

/// Checks that a cursor of this name may be created at `through`.
fn judge_new(
    entry: &Retention,
    entry_count: usize,
    name: &str,
    through: Version,
    read_version: Version,
) -> Result<(), Error> {
    let error = |code, detail| Err(Error::new(code, detail));
    if let Some(found) = entry.cursors.get(name) {
        return error(
            Code::CursorExists,
            format!("cursor {name:?} already exists at {}", found.through),
        );
    }
    let count = entry.cursors.len();
    if count >= CURSORS_OF_STREAM_MAX || entry_count >= ENTRIES_MAX {
        return error(
            Code::LimitExceeded,
            format!(
                "the stream has {count} cursors (limit {CURSORS_OF_STREAM_MAX}) and the cluster \
            {entry_count} retention entries (limit {ENTRIES_MAX})"
            ),
        );
    }
    if through < entry.floor {
        let detail = format!(
            "cannot create cursor {name:?} at {through}: the stream is trimmed through {}",
            entry.floor
        );
        return error(Code::Trimmed, detail);
    }
    if through > read_version {
        let detail = format!(
            "cannot create cursor {name:?} at {through}: the latest committed version is \
            {read_version}"
        );
        return error(Code::FutureVersion, detail);
    }
    Ok(())
}

fn decide_trim(cx: &mut Cx<'_>, stream: StreamId, entry: &Retention, through: Version) -> Decision {
    if through <= entry.floor {
        return Decision::Trim(stream, through, None);
    }
    if let Some((name, cursor)) = entry.lowest()
        && cursor.through < through
    {
        cx.mark(Mark::TrimHeld);
        let detail =
            format!("cannot trim through {through}: cursor {name:?} is at {}", cursor.through);
        return Decision::Answer(Err(Error::new(Code::CursorHolds, detail)));
    }
    Decision::Commit(vec![Change::floor(stream, through)], Outcome::Trim(through))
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
