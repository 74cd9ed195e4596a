//! The steps of a retention operation: read the ledger, decide, commit, trim.

use common::internal::LedgerReplica;
use common::message::ReadLedger;
use common::retention::{Change, Cursor, Subject};
use common::{Code, Cx, Mark, RequestId, StreamId, Version};

use super::decide::Decision;
use super::follower::{RetentionFollower, Source};
use super::state::{Outcome, RetentionWork, Want};
use crate::session::cluster::Cluster;
use crate::session::operation::state::TrimWork;
use crate::session::operation::step::{AfterCommit, Step};
use crate::session::request::state::Ask;
use crate::session::results::Response;
use crate::{Error, Transaction};

/// The most attempts of one call. Each conflict means that another change of the stream has committed.
const ATTEMPTS_MAX: u32 = 1024;

impl RetentionWork {
    pub(in crate::session) fn next_step(
        &mut self,
        cx: &mut Cx<'_>,
        copy: &mut RetentionFollower,
        cluster: &Cluster,
    ) -> Step {
        let scope = self.scope();
        if scope.is_none() {
            copy.source = Source::Copy;
        }
        let scope = scope.filter(|_| copy.source == Source::Nodes);
        self.excerpt.take_if(|_| scope.is_none() || self.read_version.is_none());
        match (self.read_version, scope) {
            (_, None) if !copy.has_begun => match cluster.holders(StreamId::RETENTION).first() {
                Some(&at) => Step::Ask(Ask::Describe { at, streams: vec![StreamId::RETENTION] }),
                None => Step::Wait,
            },
            (None, _) => {
                self.asked_under = copy.begun;
                Step::Ask(Ask::ReadVersion)
            }
            (Some(at_least), Some(scope)) if self.excerpt.is_none() => {
                let read = ReadLedger { request: RequestId::ZERO, at_least, scope };
                Step::Ask(Ask::Ledger(Box::new(read)))
            }
            (Some(read_version), None) if copy.through < read_version => {
                Step::FollowLedger(read_version)
            }
            (Some(read_version), _) => self.decide(cx, copy, read_version),
        }
    }

    /// For the copy, it accepts a read version only if it was requested after the copy's start became known.
    pub(in crate::session) fn handle_read_version(
        &mut self,
        copy: &RetentionFollower,
        version: Version,
    ) {
        // The located versions may belong to an older policy.
        self.located.clear();
        if copy.source == Source::Nodes || (copy.has_begun && self.asked_under == copy.begun) {
            self.read_version = Some(version);
        }
    }

    pub(in crate::session) fn handle_verdict(
        &mut self,
        cx: &mut Cx<'_>,
        result: Result<Response, Error>,
    ) -> AfterCommit {
        let outcome = self.outcome.take();
        self.attempts += 1;
        let committed = match result {
            Ok(Response::Committed(committed)) => committed,
            Ok(other) => panic!("{other:?} answers no commit"),
            Err(error)
                if matches!(error.code(), Code::Conflict | Code::TooOld)
                    && self.attempts < ATTEMPTS_MAX =>
            {
                cx.mark(Mark::RetentionConflict);
                // The decision may be outdated, so make it again.
                self.read_version = None;
                self.located.clear();
                return match error.code() {
                    // Another client has made progress, so no backoff is needed.
                    Code::Conflict => AfterCommit::Continue,
                    _ => AfterCommit::Retry,
                };
            }
            Err(error) => return AfterCommit::Finish(Err(error)),
        };
        match outcome.expect("a commit has an outcome") {
            Outcome::Done => AfterCommit::Finish(Ok(Response::Retained)),
            Outcome::Cursor(cursor) => {
                let cursor = Cursor { renewed: committed.commit_time, ..cursor };
                AfterCommit::Finish(Ok(Response::Cursor(cursor)))
            }
            Outcome::Again => {
                self.read_version = None;
                self.has_written = true;
                AfterCommit::Continue
            }
            // I13: the floor is durable on all its log servers before any of them trims.
            Outcome::Trim(floor) => AfterCommit::Trim(TrimWork::new(self.stream, floor, None)),
            Outcome::Enforced(enforced) => {
                AfterCommit::Trim(TrimWork::new(self.stream, enforced.floor, Some(enforced)))
            }
        }
    }

    fn decide(
        &mut self,
        cx: &mut Cx<'_>,
        copy: &mut RetentionFollower,
        read_version: Version,
    ) -> Step {
        let served = match self.excerpt.as_ref().map(|excerpt| excerpt.to_ledger()).transpose() {
            Ok(served) => served,
            Err(refusal) => return Step::Finish(Err(refusal.into())),
        };
        match copy.decide(cx, self, served.as_ref(), read_version) {
            Decision::Answer(result) => Step::Finish(result),
            Decision::Locate(stream, place) => Step::Locate(stream, place),
            Decision::Trim(stream, through, enforced) => {
                Step::Trim(TrimWork::new(stream, through, enforced))
            }
            Decision::Commit(changes, outcome) => {
                self.outcome = Some(outcome);
                let ledger = served.as_ref().unwrap_or(&copy.ledger);
                Step::Commit(self.transaction(ledger, &changes), read_version)
            }
        }
    }

    fn transaction(&self, ledger: &LedgerReplica, changes: &[Change]) -> Transaction {
        let to_record = match self.want {
            Want::ManagedPolicy(_) | Want::ManagedTrim { .. } | Want::Enforce(..) | Want::Tidy => {
                Change::to_managed_record
            }
            _ => Change::to_record,
        };
        let is_tidy = matches!(self.want, Want::Tidy);
        let is_copy = is_tidy || matches!(self.want, Want::Trim { .. } | Want::ManagedTrim { .. });
        let mut transaction = Transaction::new();
        for change in changes {
            let mut record = to_record(change);
            if let Subject::Cursor(name) = &change.subject
                && is_copy
            {
                let mut tags = ledger.tags(change.stream, name);
                tags.is_after_trim &= is_tidy;
                record = tags.add_to(record);
            }
            transaction.record(StreamId::RETENTION, &record);
        }
        transaction
    }
}
