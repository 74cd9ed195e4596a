//! Sends consecutive small appends as one request, with one id and one response.
//!
//! Each remains a transaction with its own position. A batch has the calls that were queued together, and
//! waits for no more. If one of them may have caused its refusal, each is sent again on its own.

use core::time::Duration;

use common::message::{CommitKind, CommitRequest};
use common::transaction::is_only_appends;
use common::{Class, Code, Cx, Mark, Position, RequestId};

use super::state::Commit;
use crate::Error;
use crate::session::ids::{CallId, Owner};
use crate::session::results::{Committed, Response};
use crate::session::state::{Session, Task, Waiting};
use crate::transaction::{IdChoice, Sealed};

const APPENDS_MAX: u64 = 256;
const BATCH_BYTES_MAX: u64 = 64 << 10;
/// A batch copies its records, so larger transactions go alone.
const APPEND_BYTES_MAX: u64 = 4 << 10;
/// A batch has the deadline of its first call, so the others must not be much later.
const START_SPREAD_MAX: Duration = Duration::from_millis(100);

impl Session {
    /// Until [`Session::end_burst`], appends may wait in order to share a request. Call both around the calls
    /// that are ready at one moment.
    pub const fn begin_burst(&mut self) {
        self.is_in_burst = true;
    }

    /// Sends the appends that have waited since [`Session::begin_burst`].
    pub fn end_burst(&mut self, cx: &mut Cx<'_>) {
        self.is_in_burst = false;
        if !self.waiting.is_empty() {
            self.pump(cx);
        }
    }

    /// Whether the call that was just queued should wait for the end of the burst.
    pub(in crate::session) fn waits_for_burst(&self, cx: &Cx<'_>) -> bool {
        self.is_in_burst
            && (self.waiting.len() as u64) < APPENDS_MAX.min(cx.knobs.client_in_flight_max)
            && self.waiting.back().and_then(as_append).is_some()
    }

    /// Starts the first waiting calls as a batch. Returns `false` if fewer than two qualify.
    pub(in crate::session) fn start_append_batch(&mut self, cx: &mut Cx<'_>) -> bool {
        if self.waiting.len() < 2 || !self.cluster.current_proxy_takes_batches() {
            return false;
        }
        let (count, bytes) = self.next_append_batch(cx);
        if count < 2 {
            return false;
        }
        let began = self.waiting[0].began;
        let mut request = CommitRequest::empty(CommitKind::User, RequestId::ZERO);
        let (mut calls, mut records) =
            (Vec::with_capacity(count), Vec::with_capacity(bytes as usize));
        request.sections.reserve_exact(count);
        for waiting in self.waiting.drain(..count) {
            let append = as_append(&waiting).expect("it was counted");
            request.sections.push(append.request.sections[0]);
            append
                .request
                .payload
                .pieces()
                .iter()
                .for_each(|piece| records.extend_from_slice(piece));
            self.in_flight.insert(waiting.call, ());
            calls.push((waiting.call, append.bytes));
        }
        request.payload.push(records.into());
        let deadline = began.at.plus(Duration::from_millis(cx.knobs.client_timeout_ms));
        let mut commit = Commit::new(
            cx,
            Owner::Call(calls[0].0),
            None,
            blind(request, bytes),
            (deadline, began),
        );
        commit.appends = calls;
        self.insert_commit(cx, commit);
        true
    }

    /// The number and the bytes of the waiting calls that fit.
    fn next_append_batch(&self, cx: &Cx<'_>) -> (usize, u64) {
        let knobs = cx.knobs;
        let room = knobs.client_in_flight_max - self.in_flight.len() as u64;
        let count_max =
            room.min(APPENDS_MAX).min(knobs.batch_transactions_max).min(knobs.pull_streams_max);
        let (mut count, mut bytes) = (0, 0);
        let latest = self.waiting[0].began.at.plus(START_SPREAD_MAX);
        let calls = self.waiting.iter().take_while(|call| call.began.at <= latest);
        for append in calls.take(count_max as usize).map_while(as_append) {
            if bytes + append.bytes > BATCH_BYTES_MAX.min(knobs.transaction_bytes_max) {
                break;
            }
            (count, bytes) = (count + 1, bytes + append.bytes);
        }
        (count, bytes)
    }

    pub(super) fn finish_append_batch(
        &mut self,
        cx: &mut Cx<'_>,
        commit: &Commit,
        result: Result<Committed, Error>,
    ) {
        match result {
            Ok(committed) => self.complete_appends(&commit.appends, &committed),
            Err(error) if may_concern_one(&error) => {
                if matches!(error.code(), Code::LimitExceeded | Code::TransactionTooLarge) {
                    // The node's limits are below this client's.
                    self.cluster.stop_append_batches();
                }
                self.split_append_batch(cx, commit);
            }
            Err(error) => {
                commit.appends.iter().for_each(|(call, _)| self.complete(*call, Err(error.clone())))
            }
        }
    }

    fn complete_appends(&mut self, appends: &[(CallId, u64)], all: &Committed) {
        assert_eq!(
            appends.len(),
            all.offsets.len(),
            "an offset for each append at {}",
            all.position
        );
        for (((call, _), offset), after) in appends.iter().zip(&all.offsets).zip(0..) {
            let position = Position { index: all.position.index + after, ..all.position };
            let own = Committed { position, commit_time: all.commit_time, offsets: vec![*offset] };
            self.complete(*call, Ok(Response::Committed(own)));
        }
    }

    /// The batch has not committed and never will (I16).
    fn split_append_batch(&mut self, cx: &mut Cx<'_>, batch: &Commit) {
        cx.mark(Mark::AppendBatchSplit);
        let mut records = batch.request.payload.contiguous();
        self.bytes += batch.bytes;
        for (&(call, bytes), section) in batch.appends.iter().zip(&batch.request.sections) {
            let request = CommitRequest {
                sections: vec![*section],
                payload: records.split_to(section.bytes as usize).into(),
                ..CommitRequest::empty(CommitKind::User, RequestId::ZERO)
            };
            self.start_commit(
                cx,
                Owner::Call(call),
                None,
                blind(request, bytes),
                (batch.deadline, batch.began),
            );
        }
    }
}

fn as_append(waiting: &Waiting) -> Option<&Sealed> {
    let Task::Commit(sealed, None) = &waiting.task else { return None };
    let qualifies = sealed.id == IdChoice::Session
        && sealed.repeat.is_none()
        && sealed.bytes <= APPEND_BYTES_MAX
        && sealed.request.sections.len() == 1
        && is_only_appends(&sealed.request);
    qualifies.then_some(sealed)
}

const fn blind(request: CommitRequest, bytes: u64) -> Sealed {
    Sealed {
        request,
        kafka_batches: Vec::new(),
        id: IdChoice::Session,
        repeat: None,
        pinned: false,
        bytes,
    }
}

/// Whether the batch has certainly not committed, and some of its appends might on their own. A full disk
/// admits those that free space.
fn may_concern_one(error: &Error) -> bool {
    !matches!(error, Error::Unknown(_))
        && (error.code().class() == Class::FixRequest || error.code() == Code::DiskFull)
}
