//! Messages with which streams move to log servers that keep serving meanwhile (protocol 8).

use rkyv::{Archive, Deserialize, Serialize};

use super::SizedCopy;
use crate::membership::SlotId;
use crate::placement::Placement;

/// Leader to log server: report on a change of placement, which may be in progress or only considered.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Archive, Serialize, Deserialize)]
#[non_exhaustive]
pub struct MovePoll {
    /// The placement after the change.
    pub target: Placement,
    /// Whether the log server should copy the streams that it gains.
    pub may_copy: bool,
}

/// Log server to leader: its part in a change of placement. The byte counts are estimates.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Archive, Serialize, Deserialize)]
#[non_exhaustive]
pub struct MoveReport {
    /// The [fingerprint](Placement::fingerprint) of the target.
    pub target: u64,
    /// For each slot that gains streams: the bytes of those whose first replica is the sender.
    pub outgoing: Vec<(SlotId, u64)>,
    /// The bytes that the sender has of the streams that it gains.
    pub received_bytes: u64,
    /// The disk space that further copies may use.
    pub room_bytes: u64,
    /// Whether its last round copied everything that was committed.
    pub is_near: bool,
}

/// Log server to log server: like a [`SizedCopy`], for only the streams that the requester gains.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Archive, Serialize, Deserialize)]
#[non_exhaustive]
pub struct MoveCopy {
    /// The request. Its configuration has the change.
    pub sized: SizedCopy,
}

impl MovePoll {
    /// A poll for `target`.
    #[must_use]
    pub const fn new(target: Placement, may_copy: bool) -> Self {
        Self { target, may_copy }
    }
}

impl MoveReport {
    /// A report without room, that is not near the end.
    #[must_use]
    pub const fn new(target: u64, outgoing: Vec<(SlotId, u64)>, received_bytes: u64) -> Self {
        Self { target, outgoing, received_bytes, room_bytes: 0, is_near: false }
    }
}

impl MoveCopy {
    /// Restricts a request to the streams that move.
    #[must_use]
    pub const fn new(sized: SizedCopy) -> Self {
        Self { sized }
    }
}
