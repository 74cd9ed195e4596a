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
pub(super) mod follower;
pub(super) mod state;
mod steps;

use core::time::Duration;
use std::collections::BTreeSet;
use std::sync::Arc;

use common::ages::VersionAges;
use common::internal::{LedgerReplica, LedgerScope};
use common::message::StreamState;
use common::retention::Policy;
use common::{Code, Cx, Mark, StreamId, Version, WallTime};

use self::state::{Clock, NewCursor, RetentionWork, Want};
use super::ids::{CallId, Item, Key};
use super::operation::state::{Operation, Work};
use super::pull::state::{PullFrom, Waiter};
use super::results::Pulled;
use super::state::{Session, Task};
use crate::Error;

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
        self.retention.complete_through(version)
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

    /// Every entry lies between the trim position and any read version requested from now on. Earlier read
    /// versions lack this guarantee, so they are discarded.
    pub(super) fn handle_ledger_described(&mut self, cx: &Cx<'_>, state: &StreamState) {
        if !self.retention.begin(cx, &self.cluster, state) {
            return;
        }
        for operation in self.operations.values_mut() {
            if let Work::Retention(work) = &mut operation.work
                && !operation.is_committing
            {
                work.read_version = None;
            }
        }
    }

    pub(super) fn follow_ledger(&mut self, cx: &mut Cx<'_>, read_version: Version) {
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
        let taken = result.and_then(|pulled| self.retention.apply(&pulled));
        let waiting = self.calls_awaiting_ledger();
        let Err(error) = taken else {
            let entry_count = self.retention.ledger.history.entry_count() as u64;
            if self.retention.switch_to_lookups(cx, &self.cluster, entry_count) {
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
        if let Some(puller) = self.retention.drop_copy() {
            self.close_puller(cx, puller);
        }
    }
}
