//! Makes one request of a batch's transactions, and takes it apart again.

use bytes::Bytes;
use common::message::{CommitKind, CommitRequest};
use common::{Ranges, RequestId};

use crate::session::ids::CallId;
use crate::transaction::{IdChoice, Sealed};

/// One call's part of a merged request.
#[derive(Clone, Copy, Debug)]
pub(super) struct Member {
    pub(super) call: CallId,
    pub(super) section_count: usize,
    read_count: usize,
    write_count: usize,
    bytes: u64,
    report_conflicts: bool,
}

impl Member {
    pub(super) fn new(call: CallId, Sealed { request, bytes, .. }: &Sealed) -> Self {
        Self {
            call,
            section_count: request.sections.len(),
            read_count: request.reads.len(),
            write_count: request.writes.len(),
            bytes: *bytes,
            report_conflicts: request.report_conflicts,
        }
    }
}

/// If the first transaction has no read ranges, none has any. The same holds for write ranges.
pub(super) fn merge(transactions: &[&Sealed]) -> Sealed {
    let (first, bytes) = (transactions[0], transactions.iter().map(|of| of.bytes).sum());
    let ranges = |list: fn(&CommitRequest) -> &Ranges| {
        let all = transactions.iter().flat_map(|of| list(&of.request).iter());
        if list(&first.request).is_empty() { Ranges::default() } else { Ranges::from_ranges(all) }
    };
    let mut records = Vec::with_capacity(bytes as usize);
    let mut sections = Vec::with_capacity(transactions.len());
    for Sealed { request, .. } in transactions {
        sections.extend_from_slice(&request.sections);
        request.payload.pieces().iter().for_each(|piece| records.extend_from_slice(piece));
    }
    let request = CommitRequest {
        read_version: first.request.read_version,
        report_conflicts: first.pinned,
        reads: ranges(|of| &of.reads),
        writes: ranges(|of| &of.writes),
        sections,
        payload: Bytes::from(records).into(),
        ..CommitRequest::empty(CommitKind::User, RequestId::ZERO)
    };
    sealed(request, bytes)
}

/// The inverse of [`merge`].
pub(super) fn split(
    merged: &CommitRequest,
    members: &[Member],
) -> impl Iterator<Item = (CallId, Sealed)> {
    let (mut reads, mut writes) = (merged.reads.iter(), merged.writes.iter());
    let (mut sections, mut records) = (merged.sections.iter(), merged.payload.contiguous());
    members.iter().map(move |member| {
        let sections = Vec::from_iter(sections.by_ref().take(member.section_count).copied());
        let request = CommitRequest {
            read_version: merged.read_version,
            report_conflicts: member.report_conflicts,
            reads: Ranges::from_ranges(reads.by_ref().take(member.read_count)),
            writes: Ranges::from_ranges(writes.by_ref().take(member.write_count)),
            payload: records.split_to(sections.iter().map(|of| of.bytes as usize).sum()).into(),
            sections,
            ..CommitRequest::empty(CommitKind::User, RequestId::ZERO)
        };
        (member.call, sealed(request, member.bytes))
    })
}

fn sealed(request: CommitRequest, bytes: u64) -> Sealed {
    let pinned = !request.reads.is_empty();
    Sealed {
        request,
        kafka_batches: Vec::new(),
        id: IdChoice::Session,
        repeat: None,
        pinned,
        bytes,
    }
}
