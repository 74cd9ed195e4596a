//! The released form of a call's result.

use common::message::{ClusterView, StreamState};
use common::retention::{Cursor, Retention};
use common::{NodeId, Offset, StreamId, Version};

use super::ids::CallId;
use super::results::{Committed, Enforced, Pulled, TrimState};
use crate::Error;

/// The result of a successful call.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Answer {
    /// The result of a commit.
    Committed(Committed),
    /// Reads at this version see every commit that was acknowledged before the call.
    ReadVersion(Version),
    /// The result of a pull.
    Pulled(Pulled),
    /// The result of a trim.
    Trimmed(TrimState),
    /// The states of streams, in the requested order.
    Described(Vec<StreamState>),
    /// The current epoch, proxies and log servers.
    Cluster(ClusterView),
    /// A node's report: one JSON object.
    Status(String),
    /// The membership or configuration change is durably recorded.
    MemberChanged,
    /// A node has joined, under this number.
    Joined(NodeId),
    /// The new stream's id.
    Created(StreamId),
    /// All streams, by name.
    Streams(Vec<(String, StreamId)>),
    /// The stream of a name, if there is one.
    Resolved(Option<StreamId>),
    /// A pull after `through` begins at the requested seek target, with `next_offset`.
    Located {
        /// All records through this version precede the target.
        through: Version,
        /// The first offset after `through`.
        next_offset: Offset,
    },
    /// The cursor's current state.
    Cursor(Cursor),
    /// A cursor was dropped, a policy was set, streams were deleted, or the ledger needs no more tidying.
    Retained,
    /// Each stream's cursors, policy and floor.
    Retention(Vec<(StreamId, Retention)>),
    /// Retention is enforced.
    Enforced(Enforced),
}

/// The end of a call.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Completion {
    /// The call.
    pub call: CallId,
    /// Its result.
    pub result: Result<Answer, Error>,
}
