//! A commit with the compressed batches that its records came in (protocol 13).

use bytes::Bytes;
use rkyv::{Archive, Deserialize, Serialize};

use super::CommitRequest;
use crate::StreamId;

/// Gateway to proxy: a commit whose records may be stored as these batches, instead of being compressed.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Archive, Serialize, Deserialize)]
pub struct KafkaCommit {
    /// Complete without the batches.
    pub request: CommitRequest,
    /// By stream, ascending. Those of one stream are concatenated.
    pub batches: Vec<(StreamId, Bytes)>,
}
