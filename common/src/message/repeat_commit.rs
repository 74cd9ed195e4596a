//! A large commit that is sent again without its records (protocol 17).

use rkyv::{Archive, Deserialize, Serialize};

use super::CommitRequest;
use crate::{Knobs, RequestId};

/// Client to proxy: a commit with the records of the client's last large request, which has failed. A proxy
/// that no longer has them refuses it as `overloaded`.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Archive, Serialize, Deserialize)]
pub struct RepeatCommit {
    /// It has the earlier request's sections, and no payload.
    pub request: CommitRequest,
    /// The number of the earlier request.
    pub earlier: RequestId,
}

/// Whether a request's upload may take long, and is worth not repeating. That is from 1 MiB by default.
#[must_use]
pub fn is_large_upload(request: &CommitRequest, knobs: &Knobs) -> bool {
    request.payload.len() as u64 >= (knobs.transaction_bytes_max / 48).max(1 << 10)
}

/// Whether a proxy keeps a failed request's records. Permissions depend on those of system streams.
#[must_use]
pub fn is_repeatable(request: &CommitRequest, knobs: &Knobs) -> bool {
    is_large_upload(request, knobs) && crate::transaction::fits_batch(request)
}

/// How long bytes may take to cross a link before that counts as a failure, at 1 Mbit/s.
#[must_use]
pub const fn transfer_time_max(bytes: u64) -> core::time::Duration {
    core::time::Duration::from_micros(bytes * 8)
}
