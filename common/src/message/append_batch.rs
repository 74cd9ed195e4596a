//! Several transactions in one request.

use rkyv::{Archive, Deserialize, Serialize};

use super::{CommitRequest, Message};

/// Client to proxy: each section of the request is a transaction of its own, so a stream may occur again.
///
/// They have no ranges and no lane, and share the request's number, id and outcome. If they commit, the
/// response has the position of the first, and the others follow it.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Archive, Serialize, Deserialize)]
#[non_exhaustive]
pub struct AppendBatch {
    /// The transactions.
    pub request: CommitRequest,
}

impl AppendBatch {
    /// Makes a transaction of each section.
    #[must_use]
    pub const fn new(request: CommitRequest) -> Self {
        Self { request }
    }
}

impl Message {
    /// The request of a single commit or of a batch.
    #[must_use]
    pub const fn commit_request(&self) -> Option<&CommitRequest> {
        match self {
            Self::CommitRequest(request) => Some(request),
            Self::AppendBatch(batch) => Some(&batch.request),
            Self::CommitBatch(batch) => Some(&batch.request),
            Self::KafkaCommit(commit) => Some(&commit.request),
            Self::RepeatCommit(repeat) => Some(&repeat.request),
            _ => None,
        }
    }
}
