//! Messages for catch-up, in which a log server that is absent from the live generation copies the versions
//! that it has missed.

use rkyv::{Archive, Deserialize, Serialize};

use super::client::{PulledBlock, PulledVersion};
use super::{EpochPlan, Message, MoveCopy};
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

/// Orders the changes of a log server's trims and evictions, within one incarnation.
#[derive(
    Clone,
    Copy,
    Debug,
    Default,
    PartialEq,
    Eq,
    PartialOrd,
    Ord,
    Hash,
    Archive,
    Serialize,
    Deserialize,
)]
pub struct TrimStamp(pub u64);

/// A [`SizedCopy`] or a [`MoveCopy`] whose response has a limited number of trims (protocol 11).
#[derive(Clone, Debug, PartialEq, Eq, Hash, Archive, Serialize, Deserialize)]
pub struct PagedCopy {
    /// The request. Its `wants_all_trims` is for a source of an earlier release.
    pub sized: SizedCopy,
    /// Whether it is for the streams that the requester gains.
    pub is_move: bool,
    /// The requester has this source's trims and evictions through this stamp.
    pub trims_after: TrimStamp,
    /// The most streams whose trims the response considers.
    pub trims_max: u64,
}

/// The response to a [`PagedCopy`].
#[derive(Clone, Debug, PartialEq, Eq, Hash, Archive, Serialize, Deserialize)]
pub struct CopiedPage {
    /// It has no versions while there are more trims.
    pub copied: Copied,
    /// Those above the request's `after`.
    pub evictions: Vec<Eviction>,
    /// The trims and evictions are complete through this stamp.
    pub trims_through: TrimStamp,
    /// Whether there are later ones.
    pub has_more_trims: bool,
}

impl PagedCopy {
    /// The request for a source of an earlier release.
    #[must_use]
    pub fn without_pages(self) -> Message {
        if self.is_move { MoveCopy::new(self.sized).into() } else { self.sized.into() }
    }
}

impl CopiedPage {
    /// Any response to a copy request, or else the message itself.
    #[expect(clippy::result_large_err, reason = "the message is only passed on")]
    pub fn from_message(message: Message) -> Result<Self, Message> {
        let (copied, evictions) = match message {
            Message::CopiedPage(page) => return Ok(*page),
            Message::Copied(copied) => (*copied, Vec::new()),
            Message::CopiedWithEvictions(of) => (of.copied, of.evictions),
            other => return Err(other),
        };
        Ok(Self { copied, evictions, trims_through: TrimStamp(0), has_more_trims: false })
    }
}
