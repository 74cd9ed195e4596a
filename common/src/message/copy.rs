//! Messages for catch-up, in which a log server that is absent from the live generation copies the versions
//! that it has missed.

use rkyv::{Archive, Deserialize, Serialize};

use super::EpochPlan;
use super::client::{PulledBlock, PulledVersion};
use crate::archive::Eviction;
use crate::membership::SlotMap;
use crate::{Epoch, NodeId, Offset, Payload, StreamId, Version};

/// Leader to a log server that is absent from the live generation: catch up, in order to join the next one.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Archive, Serialize, Deserialize)]
pub struct CatchUp {
    /// The live epoch's plan.
    pub plan: EpochPlan,
    /// The last generation that included the receiver; ZERO for a replacement node, which was in none.
    pub present_in: Epoch,
    /// The first generation without the receiver; for a replacement node, the first of all.
    pub absent_since: Epoch,
    /// Where that generation began, exclusive. The receiver's versions of older epochs above it were never
    /// committed. ZERO for a replacement node.
    pub absent_from: Version,
}

/// Log server to leader: how far it has caught up.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Archive, Serialize, Deserialize)]
pub struct CaughtUp {
    /// Its assigned streams are durable there through this version, inclusive.
    pub through: Version,
    /// Whether the last round copied everything that was committed.
    pub is_near: bool,
}

/// Log server to log server: requests those of the requester's streams for which the receiver is the first
/// replica in `whole`.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Archive, Serialize, Deserialize)]
pub struct Copy {
    /// The requester's number for the round.
    pub round: u64,
    /// The log server whose assigned streams are wanted.
    pub node: NodeId,
    /// The sources: log servers with complete logs, in placement order.
    pub whole: Vec<NodeId>,
    /// The other log servers of the placement, including the requester.
    pub others: Vec<NodeId>,
    /// How many log servers hold each stream.
    pub replication: u8,
    /// The placement slots of replacement nodes.
    pub seats: SlotMap,
    /// Whether all trims are wanted, or only those above `after`.
    pub wants_all_trims: bool,
    /// Exclusive.
    pub after: Version,
    /// A recovery version. Versions through it are wanted even if they are not known to be committed.
    pub through: Version,
}

/// A [`Copy`](type@Copy) whose response is limited to what the link carries quickly (protocol 4).
#[derive(Clone, Debug, PartialEq, Eq, Hash, Archive, Serialize, Deserialize)]
#[non_exhaustive]
pub struct SizedCopy {
    /// The request.
    pub copy: Copy,
    /// The limit of the response; a larger single version is still sent whole.
    pub bytes_max: u64,
}

impl SizedCopy {
    /// `copy` with a limit.
    #[must_use]
    pub const fn new(copy: Copy, bytes_max: u64) -> Self {
        Self { copy, bytes_max }
    }
}

/// Log server to log server: whole versions of the requested streams.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Archive, Serialize, Deserialize)]
pub struct Copied {
    /// The round.
    pub round: u64,
    /// The request's `after`.
    pub after: Version,
    /// The watermark, inclusive: the requested streams have no other blocks at or below it.
    pub through: Version,
    /// Whether the sender has no further version that is committed or was requested.
    pub is_all: bool,
    /// Whether the first block above `through` is unreadable.
    pub is_damaged: bool,
    /// The trims of the requested streams, as selected by `wants_all_trims`.
    pub trims: Vec<CopiedTrim>,
    /// The versions that have blocks, ascending.
    pub versions: Vec<PulledVersion>,
    /// The blocks, by version, then by stream.
    pub blocks: Vec<PulledBlock>,
    /// The blocks' bodies.
    #[rkyv(with = rkyv::with::Skip)]
    pub payload: Payload,
}

/// A [`Copied`] that leaves out blocks which only the archive has (protocol 9). An older release cannot take
/// it for a complete copy.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Archive, Serialize, Deserialize)]
#[non_exhaustive]
pub struct CopiedWithEvictions {
    /// The blocks that the sender has on its disk.
    pub copied: Copied,
    /// The sender's evictions above the request's `after`.
    pub evictions: Vec<Eviction>,
}

impl CopiedWithEvictions {
    /// Adds evictions to a response.
    #[must_use]
    pub const fn new(copied: Copied, evictions: Vec<Eviction>) -> Self {
        Self { copied, evictions }
    }
}

/// How far a stream is trimmed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Archive, Serialize, Deserialize)]
pub struct CopiedTrim {
    /// The stream.
    pub stream: StreamId,
    /// Inclusive.
    pub through: Version,
    /// The offset of the first record that is left, or that will come next.
    pub first_offset: Offset,
}
