//! Sends consecutive small transactions as one request, with one id, one verdict and one response.
//!
//! Each keeps its own position. A batch has the calls that were queued together, and waits for no more. They
//! have one read version, and none reads what an earlier one writes, so the batch conflicts exactly if one of
//! them would (I28). Those that may not have caused a batch's failure are sent again on their own.

use core::time::Duration;

use common::message::CommitRequest;
use common::transaction::fits_batch;
use common::{Class, Code, Cx, LogBug, Mark, Version};

use super::batch_limit::TRANSACTIONS_MAX;
use super::merge::{Member, merge, split, split_result};
use super::state::{Commit, batching_of};
use super::written_keys::WrittenKeys;
use crate::Error;
use crate::session::cluster::Batching;
use crate::session::ids::Owner;
use crate::session::results::{Committed, Response};
use crate::session::state::{Session, Task, Waiting};
use crate::transaction::{IdChoice, Sealed};

const BATCH_BYTES_MAX: u64 = 64 << 10;
/// A batch copies its records, so larger transactions go alone.
pub const MEMBER_BYTES_MAX: u64 = 4 << 10;
/// A batch has the deadline of its first call, so the others must not be much later.
const START_SPREAD_MAX: Duration = Duration::from_millis(100);

impl Session {
    /// Until [`Session::end_burst`], commits may wait in order to share a request. Call both around the calls
    /// that are ready at one moment.
    pub const fn begin_burst(&mut self) {
        self.is_in_burst = true;
    }

    /// Sends the commits that have waited since [`Session::begin_burst`].
    pub fn end_burst(&mut self, cx: &mut Cx<'_>) {
        self.is_in_burst = false;
        if !self.waiting.is_empty() {
            self.pump(cx);
        }
    }

    /// Whether the call that was just queued should wait for the end of the burst.
    pub(in crate::session) fn waits_for_burst(&self, cx: &Cx<'_>) -> bool {
        self.is_in_burst
            && self.waiting.len() < TRANSACTIONS_MAX.min(cx.knobs.client_in_flight_max as usize)
            && self.waiting.back().and_then(as_member).is_some()
    }

    /// Starts the first waiting calls as a batch. Returns `false` if fewer than two qualify.
    pub(in crate::session) fn start_batch(&mut self, cx: &mut Cx<'_>) -> bool {
        let count @ 2.. = self.next_batch_size(cx) else { return false };
        let Waiting { call: first, began, .. } = self.waiting[0];
        let (mut members, mut all) = (Vec::with_capacity(count), Vec::with_capacity(count));
        for Waiting { call, task, .. } in self.waiting.range(..count) {
            let Task::Commit(sealed, _) = task else { unreachable!("it was counted") };
            self.in_flight.insert(*call, ());
            members.push(Member::new(*call, sealed));
            all.push(&**sealed);
        }
        let merged = merge(&all);
        self.waiting.drain(..count);
        let deadline = began.at.plus(Duration::from_millis(cx.knobs.client_timeout_ms));
        let mut commit = Commit::new(cx, Owner::Call(first), None, merged, (deadline, began));
        commit.members = members;
        self.insert_commit(cx, commit);
        true
    }

    fn next_batch_size(&self, cx: &Cx<'_>) -> usize {
        let first = self.waiting.front().filter(|_| self.waiting.len() > 1);
        let Some(first) = first.and_then(as_member) else { return 0 };
        let (knobs, batching) = (cx.knobs, self.cluster.current_batching());
        let room = knobs.client_in_flight_max - self.in_flight.len() as u64;
        let latest = self.waiting[0].began.at.plus(START_SPREAD_MAX);
        let calls = self.waiting.iter().take_while(|call| call.began.at <= latest);
        let (mut bytes, mut section_count, mut range_count) = (0, 0, 0);
        let fits = |next: &&Sealed| {
            bytes += next.bytes;
            section_count += next.request.sections.len() as u64;
            range_count += ranges_of(&next.request);
            shared_by_batch(next) == shared_by_batch(first)
                && batching_of(&next.request, 1) <= batching
                && bytes <= BATCH_BYTES_MAX.min(knobs.transaction_bytes_max)
                && section_count <= knobs.pull_streams_max
                && range_count <= knobs.transaction_ranges_max
        };
        let count_max = TRANSACTIONS_MAX.min(room.min(knobs.batch_transactions_max) as usize);
        let members = calls.take(count_max).map_while(as_member).take_while(fits);
        if first.pinned && !knobs.plants.is_active_in_log(LogBug::BatchDependent) {
            count_independent(members.take(self.batch_limit.get()))
        } else {
            members.count()
        }
    }

    pub(super) fn finish_batch(
        &mut self,
        cx: &mut Cx<'_>,
        batch: &Commit,
        result: Result<Committed, Error>,
    ) {
        match result {
            Ok(committed) => self.complete_members(cx, batch, &committed),
            Err(error) if may_concern_one(&error) => {
                match error.code() {
                    // The node's limits are below this client's.
                    Code::LimitExceeded | Code::TransactionTooLarge => {
                        self.cluster.limit_batching(Batching::None);
                    }
                    Code::Unsupported => self.cluster.limit_batching(Batching::Appends),
                    Code::Conflict => self.batch_limit.shrink(),
                    _ => {}
                }
                self.split_batch(cx, batch, &error);
            }
            Err(error) => {
                batch.members.iter().for_each(|of| self.complete(of.call, Err(error.clone())))
            }
        }
    }

    fn complete_members(&mut self, cx: &mut Cx<'_>, batch: &Commit, all: &Committed) {
        let section_count = batch.request.sections.len();
        assert_eq!(all.offsets.len(), section_count, "the offsets at {}", all.position);
        let results = split_result(all, batch.members.iter().map(|member| member.section_count));
        for (member, own) in batch.members.iter().zip(results) {
            self.complete(member.call, Ok(Response::Committed(own)));
        }
        if batch.pinned {
            cx.mark(Mark::BatchWithReadsCommitted);
        }
    }

    /// The batch has not committed and never will (I16). The members whose reads have conflicted fail.
    pub(super) fn split_batch(&mut self, cx: &mut Cx<'_>, batch: &Commit, error: &Error) {
        let lost = if let Error::Retry { conflicts, .. } = error { &conflicts[..] } else { &[] };
        let mut reads = 0..0;
        for (call, member) in split(&batch.request, &batch.members) {
            reads = reads.end..reads.end + member.request.reads.len() as u32;
            let own = lost.iter().filter(|read| reads.contains(read));
            let mut conflicts = Vec::from_iter(own.map(|read| read - reads.start));
            if conflicts.is_empty() {
                cx.mark(if lost.is_empty() {
                    Mark::AppendBatchSplit
                } else {
                    Mark::BatchSplitByConflict
                });
                self.bytes += member.bytes;
                self.start_commit(
                    cx,
                    Owner::Call(call),
                    None,
                    member,
                    (batch.deadline, batch.began),
                );
            } else {
                conflicts.retain(|_| member.request.report_conflicts);
                let refusal = error.refusal().clone();
                self.complete(call, Err(Error::Retry { refusal, conflicts }));
            }
        }
    }
}

fn as_member(waiting: &Waiting) -> Option<&Sealed> {
    let Task::Commit(sealed, None) = &waiting.task else { return None };
    let qualifies = sealed.id == IdChoice::Session
        && sealed.repeat.is_none()
        && sealed.group.is_none()
        && sealed.bytes <= MEMBER_BYTES_MAX
        && sealed.kafka_batches.is_empty()
        && fits_batch(&sealed.request);
    qualifies.then_some(sealed)
}

/// The version of the reads, and whether there are write ranges: internal streams refuse a request without.
fn shared_by_batch(member: &Sealed) -> (Option<Version>, bool) {
    (member.pinned.then_some(member.request.read_version), member.request.writes.is_empty())
}

/// What counts towards `transaction_ranges_max`. Beyond it, a proxy would declare a whole table written.
fn ranges_of(request: &CommitRequest) -> u64 {
    let records: u64 = request.sections.iter().map(|of| u64::from(of.record_count)).sum();
    records.max(request.reads.len().max(request.writes.len()) as u64)
}

/// The members before the first that may read what an earlier one writes.
fn count_independent<'a>(mut members: impl Iterator<Item = &'a Sealed>) -> usize {
    let Some(mut last) = members.next() else { return 0 };
    let mut written = WrittenKeys::new();
    let later = members.take_while(|next| {
        written.add(&core::mem::replace(&mut last, next).request);
        !written.may_be_read_by(&next.request)
    });
    1 + later.count()
}

/// Whether the batch has certainly not committed, and some of its members might on their own. A full disk
/// admits those that free space.
fn may_concern_one(error: &Error) -> bool {
    !matches!(error, Error::Unknown(_))
        && (error.code().class() == Class::FixRequest
            || matches!(error.code(), Code::DiskFull | Code::Conflict))
}
