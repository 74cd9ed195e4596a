//! The memory budget for outcomes that are kept for retransmissions (I15).
//!
//! An outcome cannot be evicted: a late duplicate of its request would be decided again. So the budget
//! is enforced at admission, where each request reserves room for its largest possible outcome.
//!
//! | bytes in use | a new request |
//! |---|---|
//! | below `proxy_outcome_bytes_max`, and the client uses at most an eighth of that | is served |
//! | below twice the budget | is refused as `overloaded`; the refusal is a small outcome |
//! | more | is ignored like a lost message, except that a client's oldest request is refused |
//!
//! Every client also has a small allowance, so clients that never acknowledge cannot stop all commits.

use common::message::{CommitOutcome, CommitRequest};
use common::{Knobs, Offset, Position, WallTime};

/// An outcome's map entry, including its part of the map's unused capacity.
const ENTRY_BYTES: u64 = 128;
/// Reserved for the text of a refusal.
const DETAIL_BYTES: u64 = 128;
/// What a client may use regardless of the budget.
const ALLOWANCE_BYTES: u64 = 2048;
/// One client may use the budget divided by this.
const CLIENT_SHARES: u64 = 8;

/// What the budget allows for a new request.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[must_use]
pub(crate) enum Admission {
    Serve,
    Refuse,
    Ignore,
}

/// Bytes of outcomes and reservations before a new request.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Usage {
    pub(crate) total: u64,
    pub(crate) client: u64,
}

impl Usage {
    /// `is_oldest`: the client can acknowledge nothing more until this request is answered.
    pub(crate) const fn admit(self, knobs: &Knobs, bytes: u64, is_oldest: bool) -> Admission {
        let budget = knobs.proxy_outcome_bytes_max;
        let client = if is_oldest { 0 } else { self.client };
        let has_room = self.total < budget && client <= budget / CLIENT_SHARES;
        if has_room || client + bytes <= ALLOWANCE_BYTES {
            Admission::Serve
        } else if is_oldest || self.total / 2 < budget {
            Admission::Refuse
        } else {
            Admission::Ignore
        }
    }
}

/// Room for the largest outcome of a request.
pub(crate) fn reserved_bytes(request: &CommitRequest) -> u64 {
    // The idempotency id counts as one more read range.
    let ranges = if request.report_conflicts { request.reads.len() + 1 } else { 0 };
    let offsets = request.sections.len() * size_of::<Offset>();
    ENTRY_BYTES + DETAIL_BYTES.max(offsets.max(ranges * size_of::<u32>()) as u64)
}

/// An outcome that is kept for duplicates of its request.
#[derive(Clone, Debug)]
pub(crate) enum Stored {
    /// A commit to one stream, which needs no allocation.
    Single {
        position: Position,
        commit_time: WallTime,
        offset: Offset,
    },
    Other(CommitOutcome),
}

impl Stored {
    pub(crate) fn new(outcome: &CommitOutcome) -> Self {
        if let &CommitOutcome::Committed { position, commit_time, ref base_offsets } = outcome
            && let [offset] = base_offsets[..]
        {
            return Self::Single { position, commit_time, offset };
        }
        Self::Other(outcome.clone())
    }

    pub(crate) fn to_outcome(&self) -> CommitOutcome {
        match self {
            &Self::Single { position, commit_time, offset } => {
                CommitOutcome::Committed { position, commit_time, base_offsets: vec![offset] }
            }
            Self::Other(outcome) => outcome.clone(),
        }
    }

    /// Its part of the budget.
    pub(crate) fn bytes(&self) -> u64 {
        let variable = match self {
            Self::Single { offset, .. } => size_of_val(offset),
            Self::Other(CommitOutcome::Committed { base_offsets, .. }) => {
                size_of_val(&base_offsets[..])
            }
            Self::Other(CommitOutcome::Conflict { ranges, .. }) => size_of_val(&ranges[..]),
            Self::Other(CommitOutcome::TooOld { .. }) => 0,
            Self::Other(CommitOutcome::Refused(refusal)) => refusal.detail.len(),
        };
        ENTRY_BYTES + variable as u64
    }
}
