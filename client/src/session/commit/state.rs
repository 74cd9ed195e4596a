//! The state of one commit.

use core::time::Duration;

use bytes::Bytes;
use common::message::{
    AppendBatch, CommitBatch, CommitKind, CommitRequest, FoundId, IdFound, KafkaCommit,
};
use common::transaction::is_only_appends;
use common::{
    Backoff, Code, Cx, Endpoint, Epoch, IdempotencyId, Message, Refusal, RequestId, StreamId, Time,
    Version,
};

use super::merge::{Group, Member, section_indexes};
use crate::Error;
use crate::session::call_start::CallStart;
use crate::session::cluster::Batching;
use crate::session::ids::{Key, LaneId, Owner};
use crate::transaction::{IdChoice, Repeat, Sealed};

/// A transaction and the progress of its commit.
#[derive(Clone, Debug)]
pub(in crate::session) struct Commit {
    pub(super) owner: Owner,
    /// The calls of a batch, which get the result. Empty for a single transaction.
    pub(super) members: Vec<Member>,
    pub(super) group: Option<Box<Group>>,
    pub(in crate::session) lane: Option<LaneId>,
    /// Has the id and the read version of the current attempt, but no request numbers.
    pub(super) request: CommitRequest,
    pub(super) kafka_batches: Vec<(StreamId, Bytes)>,
    pub(super) id: IdChoice,
    pub(super) repeat: Option<Repeat>,
    pub(super) pinned: bool,
    pub(super) bytes: u64,
    pub(super) deadline: Time,
    pub(super) phase: Phase,
    pub(super) backoff: Backoff,
    pub(super) attempts: u32,
    /// The reason for the retry that has not been sent yet.
    pub(super) refusal: Option<Refusal>,
    /// How many of its requests have timed out.
    pub(super) timeouts: u32,
    /// Whether a fence of the current id has been sent.
    pub(super) fenced: bool,
    /// Whether a request got no response, so that a commit found under the id may be this call's own.
    pub(super) is_in_doubt: bool,
    /// Whether the caller's id is known unused at the read version.
    pub(super) is_checked: bool,
    /// The outstanding request to a log server. There is at most one, so its response belongs to `phase`.
    pub(super) asked: Option<Key>,
    /// The id counts as unused through this version, even if log servers expire those ids later. For a
    /// caller's id the first value is assumed, not proven: the caller must repeat a call before its id
    /// expires.
    pub(super) absent_through: Version,
    pub(super) began: CallStart,
}

#[derive(Clone, Debug)]
pub(super) enum Phase {
    /// Waits for a read version at which to read the id.
    Version,
    /// Waits for the lookup of whether the caller's id has been used.
    Check,
    /// To be sent.
    Send,
    Sent(Sent),
    /// To be fenced.
    Fence,
    FenceSent(Sent),
    /// Waits for the lookup of the id, which must cover this version.
    Find(Version),
    /// The transaction has committed. Waits for the offset of the section at this index.
    Locate(FoundId, usize),
}

#[derive(Clone, Copy, Debug)]
pub(super) struct Sent {
    pub(super) proxy: Endpoint,
    pub(super) number: RequestId,
    /// The value of the first transmission. A higher one in a retransmission would let the proxy forget
    /// ordered lanes that still have requests in transit.
    pub(super) answered_below: RequestId,
    /// The newest epoch that was known when the request was first sent.
    pub(super) epoch: Epoch,
    pub(super) since: Time,
    /// The delay before the next retransmission.
    pub(super) wait: Duration,
    /// Set while it may be behind a large [upload](super::upload).
    pub(super) probe: Option<u64>,
}

impl Commit {
    pub(super) fn new(
        cx: &mut Cx<'_>,
        owner: Owner,
        lane: Option<LaneId>,
        sealed: Sealed,
        (deadline, began): (Time, CallStart),
    ) -> Self {
        let Sealed { mut request, kafka_batches, id, repeat, pinned, bytes, group } = sealed;
        request.id = match id {
            IdChoice::Session => Some(IdempotencyId::generated(cx.rng.bytes16())),
            IdChoice::Caller(id) | IdChoice::CallerFresh(id) | IdChoice::CallerUnused(id, _) => {
                Some(id)
            }
            IdChoice::None => None,
        };
        let unused_through = match id {
            IdChoice::CallerUnused(_, through) if !pinned => Some(through),
            _ => None,
        };
        request.read_version = unused_through.unwrap_or(request.read_version);

        Self {
            owner,
            lane,
            request,
            kafka_batches,
            id,
            repeat,
            pinned,
            bytes,
            deadline,
            phase: Phase::Send,
            backoff: Backoff::default(),
            members: Vec::new(),
            group,
            attempts: 0,
            refusal: None,
            timeouts: 0,
            fenced: false,
            is_in_doubt: false,
            is_checked: unused_through.is_some(),
            asked: None,
            absent_through: unused_through.unwrap_or_default(),
            began,
        }
    }

    pub(super) const fn is_batch(&self) -> bool {
        !self.members.is_empty()
    }

    /// What a proxy must take to get this request.
    pub(super) fn batching(&self) -> Batching {
        if self.is_batch() {
            batching_of(&self.request, self.members.len())
        } else if self.group.is_none() {
            Batching::None
        } else {
            Batching::All
        }
    }

    /// For each section of a batch or group, the index of its transaction.
    pub(super) fn section_indexes(&self) -> Vec<u16> {
        match &self.group {
            Some(group) => group.indexes.clone(),
            None => section_indexes(self.members.iter().map(|member| member.section_count)),
        }
    }

    pub(in crate::session) const fn bytes(&self) -> u64 {
        self.bytes
    }

    pub(super) const fn sent(&self) -> Option<&Sent> {
        match &self.phase {
            Phase::Sent(sent) | Phase::FenceSent(sent) => Some(sent),
            _ => None,
        }
    }

    /// Whether no request sent so far can have committed, or can still commit.
    pub(super) const fn cannot_have_committed(&self) -> bool {
        matches!(self.phase, Phase::Version | Phase::Check | Phase::Send)
    }

    /// Whether a request has been sent, and has neither a verdict nor a fence with one.
    pub(super) const fn can_still_commit(&self) -> bool {
        matches!(self.phase, Phase::Sent(_) | Phase::Fence | Phase::FenceSent(_))
    }

    /// Builds the request to send: the transaction, or its fence.
    pub(super) fn request(&self, number: RequestId, answered_below: RequestId) -> Message {
        if matches!(self.phase, Phase::Fence | Phase::FenceSent(_)) {
            let CommitRequest { read_version, id, .. } = self.request;
            let empty = CommitRequest::empty(CommitKind::Fence, number);
            return CommitRequest { answered_below, read_version, id, ..empty }.into();
        }
        let mut request = CommitRequest { request: number, answered_below, ..self.request.clone() };
        // The report distinguishes a conflict on the id from a conflict on the caller's reads.
        request.report_conflicts |= self.has_callers_id() || self.fenced;
        match self.batching() {
            Batching::All => CommitBatch { request, indexes: self.section_indexes() }.into(),
            Batching::Appends => AppendBatch::new(request).into(),
            Batching::None if self.kafka_batches.is_empty() => request.into(),
            Batching::None => KafkaCommit { request, batches: self.kafka_batches.clone() }.into(),
        }
    }

    /// Extends `absent_through` with a lookup that did not find the id. Fails with an unknown outcome if ids
    /// have expired beyond `absent_through`, since this id may be among them, or if the lookup ends below it.
    pub(super) fn prove_absent(&mut self, reply: &IdFound) -> Result<(), Error> {
        let IdFound { through, forgotten_through, .. } = *reply;
        if through < self.absent_through || forgotten_through > self.absent_through {
            let detail = format!(
                "idempotency ids through {forgotten_through} have expired, and this id is known \
                to be unused only through {}",
                self.absent_through
            );
            return Err(Error::Unknown(Refusal::new(Code::TimedOut, detail)));
        }
        self.absent_through = through;
        Ok(())
    }

    pub(super) const fn has_callers_id(&self) -> bool {
        !matches!(self.id, IdChoice::Session | IdChoice::None)
    }
}

/// What a proxy must take to get the `count` transactions of this request in a batch.
pub(super) fn batching_of(request: &CommitRequest, count: usize) -> Batching {
    let are_appends = request.sections.len() == count && is_only_appends(request);
    if are_appends { Batching::Appends } else { Batching::All }
}
