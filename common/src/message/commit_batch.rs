//! Several transactions with ranges, or with several streams each, in one request (protocol 14).

use rkyv::{Archive, Deserialize, Serialize};

use super::CommitRequest;

/// Client to proxy: like an [`AppendBatch`](super::AppendBatch), but for any transactions of one read
/// version. They are resolved as one, so none may read what an earlier one writes (I28).
#[derive(Clone, Debug, PartialEq, Eq, Hash, Archive, Serialize, Deserialize)]
pub struct CommitBatch {
    /// The ranges and sections of all transactions.
    pub request: CommitRequest,
    /// For each section, the index of its transaction in the batch.
    pub indexes: Vec<u16>,
}
