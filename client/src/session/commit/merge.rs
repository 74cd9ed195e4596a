//! Makes one request of a batch's transactions, and takes it apart again.

use bytes::Bytes;
use common::message::{CommitKind, CommitRequest};
use common::transaction::fits_batch;
use common::{Code, Position, Ranges, RequestId};

use super::batch_limit::TRANSACTIONS_MAX;
use crate::Error;
use crate::session::caller::Caller;
use crate::session::ids::CallId;
use crate::session::results::Committed;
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

/// Transactions that commit together. Unlike a batch, they are never sent one by one.
#[derive(Clone, Debug)]
pub(crate) struct Group {
    /// For each section, the index of its transaction.
    pub(super) indexes: Vec<u16>,
    /// If one gives up, none is sent any more.
    pub(super) callers: Vec<Caller>,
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

pub(super) fn merge(transactions: &[&Sealed]) -> Sealed {
    let (first, bytes) = (transactions[0], transactions.iter().map(|of| of.bytes).sum());
    let ranges = |list: fn(&CommitRequest) -> &Ranges| {
        let all = transactions.iter().flat_map(|of| list(&of.request).iter());
        if transactions.iter().all(|of| list(&of.request).is_empty()) {
            Ranges::default()
        } else {
            Ranges::from_ranges(all)
        }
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

/// Like [`merge`], for transactions that must commit together.
pub(in crate::session) fn merge_group(
    transactions: &[Sealed],
    callers: Vec<Caller>,
) -> Result<Sealed, Error> {
    let read_version = transactions.first().map(|first| first.request.read_version);
    let fits = |of: &Sealed| {
        fits_batch(&of.request)
            && of.id == IdChoice::Session
            && Some(of.request.read_version) == read_version
    };
    if !(1..=TRANSACTIONS_MAX).contains(&transactions.len()) || !transactions.iter().all(fits) {
        let detail = "a group's transactions need records, one read version, and no ids";
        return Err(Error::new(Code::Malformed, detail));
    }
    let indexes = section_indexes(transactions.iter().map(|of| of.request.sections.len()));
    Ok(Sealed {
        group: Some(Group { indexes, callers }.into()),
        ..merge(&Vec::from_iter(transactions))
    })
}

/// For each section of transactions with so many, the index of its transaction.
pub(super) fn section_indexes(section_counts: impl Iterator<Item = usize>) -> Vec<u16> {
    (0..)
        .zip(section_counts)
        .flat_map(|(index, count)| core::iter::repeat_n(index, count))
        .collect()
}

/// The results of merged transactions with so many sections.
pub(crate) fn split_result(
    all: &Committed,
    section_counts: impl Iterator<Item = usize>,
) -> impl Iterator<Item = Committed> {
    let mut rest = &all.offsets[..];
    section_counts.zip(0..).map(move |(count, after)| {
        let position = Position { index: all.position.index + after, ..all.position };
        let offsets = rest.split_off(..count).expect("each section has an offset");
        Committed { position, commit_time: all.commit_time, offsets: offsets.into() }
    })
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
        group: None,
    }
}
