//! The messages between roles, clients and nodes.
//!
//! ```text
//! client  --Commit, ReadVersion--> proxy      --CommitReply, ReadVersionReply--> client
//! client  --Reserve, EndReservation--> proxy  --Reserved--> client
//! proxy   --VersionRequest--> sequencer       --VersionReply--> proxy
//! proxy   --Resolve, Settle--> resolver       --Resolved--> proxy
//! sequencer --FindLoad, FindCut--> resolver   --Load, Cut--> sequencer
//! proxy   --Push, Announce, Confirm--> log    --Durable, Confirmed--> proxy
//! client  --Pull, Trim, Describe--> log --Pulling, Pulled, Trimmed, Described--> client
//! client  --Locate, FindId--> log --Located, IdFound--> client
//! leader  --CatchUp--> absent log server      --CaughtUp--> leader
//! absent  --PagedCopy--> log server           --CopiedPage--> absent
//! absent  --Copy, SizedCopy--> log server     --Copied--> absent
//! leader  --MovePoll--> log server            --MoveReport--> leader
//! log     --MoveCopy--> log server            --Copied--> log
//! log     --FetchBlock--> log server          --FetchedBlock--> log
//! leader  --Beat, HandOver--> candidate
//! proxy   --Stalled, Degraded--> leader
//! proxy   --ProxyBacklog, ProxyLoad--> proxy
//! proxy   --UseProxy--> client
//! log     --LockSource, LogDamaged--> leader
//! leader  --Lock--> log, --Recruit, Serve--> node --Locked, Recruited--> leader
//! client  --FindCluster, Status--> node       --ClusterView, StatusReply--> client
//! client  --ChangeMember, Configure--> leader --MemberChanged--> client
//! client  --ReadRows--> node                  --Rows--> client
//! client  --ReadCatalog--> node               --CatalogExcerpt--> client
//! client  --ReadLedger--> node                --LedgerExcerpt--> client
//! client  --FindChanges--> log server         --Changes--> client
//! new node --Join--> leader                   --Joined--> new node
//! leader  --FindCluster--> node               --NodeView--> leader
//! leader  --Members--> node
//! node    --NodeHeartbeat--> node
//! any     --CommitProbe, PullProbe--> node    --CommitProbeReply, PullProbeReply--> any
//! any     --Refused--> any
//! ```
//!
//! A message type is frozen once released, and a changed type gets a new number (see the golden-bytes tests
//! in [`crate::wire`]). Bulk bytes are not part of the rkyv body. They follow it as a `Payload`, so
//! forwarding a message never copies them.

mod append_batch;
mod balance;
pub(crate) mod catalog;
mod changes;
mod client;
mod commit_batch;
mod configure;
pub(crate) mod copy;
mod damage;
pub(crate) mod deletions;
mod downgrade;
mod kafka_commit;
pub(crate) mod ledger;
mod link;
mod moves;
mod payload;
mod pipeline;
mod profile;
mod recovery;
mod repair;
pub(crate) mod repeat_commit;
pub(crate) mod reserve;
mod rows;

pub use append_batch::AppendBatch;
pub use balance::{Cut, CutSide, FindCut, FindLoad, Load};
#[doc(hidden)]
pub use catalog::{CatalogExcerpt, ReadCatalog};
#[doc(hidden)]
pub use changes::{Changes, FindChanges};
pub use client::{
    ChangeMember, ClusterView, CommitKind, CommitOutcome, CommitReply, CommitRequest, Describe,
    Described, FindCluster, FindId, FoundId, FoundSection, IdFound, Join, Joined, LaneOrder,
    Locate, Located, MemberChanged, NodeAddress, Place, Pull, Pulled, PulledBlock, PulledVersion,
    Pulling, ReadVersionReply, ReadVersionRequest, Refused, SectionEntry, Status, StatusReply,
    StreamState, Trim, Trimmed,
};
#[doc(hidden)]
pub use commit_batch::CommitBatch;
pub use configure::{Configure, Degraded, DegradedReason};
pub use copy::{CatchUp, CaughtUp, Copied, CopiedTrim, CopiedWithEvictions, Copy, SizedCopy};
#[doc(hidden)]
pub use copy::{CopiedPage, PagedCopy};
pub use damage::{LockSource, LogDamaged};
#[doc(hidden)]
pub use deletions::{VersionReplyWithDeletions, VersionRequestWithDeletions};
#[doc(hidden)]
pub use kafka_commit::KafkaCommit;
#[doc(hidden)]
pub use ledger::{LedgerExcerpt, ReadLedger};
pub use link::{CommitProbe, CommitProbeReply, NodeHeartbeat, PullProbe, PullProbeReply};
#[doc(hidden)]
pub use link::{ProxyBacklog, ProxyLoad, UseProxy};
pub use moves::{MoveCopy, MovePoll, MoveReport};
#[doc(hidden)]
pub use pipeline::DurableWithoutReaders;
pub use pipeline::{
    Announce, Confirm, Confirmed, Durable, LogState, Push, PushAck, PushBlock, Resolve,
    ResolveTransaction, Resolved, Settle, Settlement, Verdict, VersionReply, VersionRequest,
};
#[doc(hidden)]
pub use profile::NodeView;
pub use recovery::{
    Beat, EpochPlan, HandOver, Hello, Lock, Locked, Members, NodeHello, Recruit, Recruited,
    ResolverShare, Serve, Serving, Stalled,
};
pub use repair::{FetchBlock, FetchedBlock};
#[doc(hidden)]
pub use repeat_commit::RepeatCommit;
#[doc(hidden)]
pub use reserve::{EndReservation, Reserve, Reserved};
pub use rows::{ReadRows, Row, RowQuery, Rows};

use bytes::Bytes;
use rkyv::rancor::Error;

use crate::RequestId;

/// Boxes large bodies, so that `Message` stays cheap to move.
macro_rules! held {
    ($name:ident) => { $name };
    ($name:ident boxed) => { Box<$name> };
}

macro_rules! messages {
    ($($number:literal $name:ident $lane:ident $($boxed:ident)?),* $(,)?) => {
        /// Any message.
        #[derive(Clone, Debug, PartialEq, Eq, Hash)]
        pub enum Message {
            $(
                // `type@` disambiguates the link, because `Copy` is also a derive macro.
                #[doc = concat!("See [`", stringify!($name), "`](type@", stringify!($name), ").")]
                $name(held!($name $($boxed)?))
            ),*
        }

        $(impl From<$name> for Message {
            fn from(message: $name) -> Self {
                Self::$name(message.into())
            }
        })*

        impl Message {
            /// The frozen number of the message's type.
            #[must_use]
            pub const fn number(&self) -> u16 {
                match self { $(Self::$name(_) => $number),* }
            }

            /// The type's name, for traces.
            #[must_use]
            pub const fn name(&self) -> &'static str {
                match self { $(Self::$name(_) => stringify!($name)),* }
            }

            /// Which of a connection's streams the message travels on.
            #[must_use]
            pub const fn lane(&self) -> MessageLane {
                match self { $(Self::$name(_) => MessageLane::$lane),* }
            }

            /// Appends the encoded body to `out`.
            pub(crate) fn encode_body(&self, out: Vec<u8>) -> Vec<u8> {
                match self {
                    $(Self::$name(body) => {
                        let body: &$name = body;
                        rkyv::api::high::to_bytes_in::<_, Error>(body, out)
                    })*
                }
                .expect("plain data encodes")
            }

            /// `None` for an unknown number.
            pub(crate) fn decode_body(
                number: u16,
                body: &[u8],
                payload: Bytes,
            ) -> Option<Result<Self, Error>> {
                let decoded = match number {
                    $($number => rkyv::from_bytes::<$name, Error>(body).map(Self::from),)*
                    _ => return None,
                };
                Some(decoded.and_then(|message| message.with_payload(payload)))
            }
        }
    };
}

/// The streams of a connection: bulk reads don't delay commits, commits don't delay control.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub enum MessageLane {
    /// Small and urgent: versions, locks, status.
    Control,
    /// Commits, pushes and their responses.
    Commit,
    /// Pulls and their responses.
    Pull,
}

messages! {
    1 CommitRequest Commit boxed,
    2 CommitReply Commit,
    3 ReadVersionRequest Commit,
    4 ReadVersionReply Commit,
    10 VersionRequest Control,
    // Retired: 11, this message without key shard moves.
    12 VersionReply Control,
    // Retired: 20 and 21, these two messages without settlements.
    22 Resolve Commit,
    23 Resolved Commit,
    24 Settle Commit,
    25 FindLoad Control,
    26 Load Control,
    27 FindCut Control,
    28 Cut Control,
    30 Push Commit,
    31 Durable Commit,
    32 Announce Control,
    33 Confirm Control,
    34 Confirmed Control,
    // Retired: 40, this message without a filter.
    35 Pull Pull,
    // On the control lane, so that it overtakes the response that it announces and earlier ones.
    36 Pulling Control,
    41 Pulled Pull,
    42 Trim Control,
    43 Trimmed Control,
    44 Describe Control,
    45 Described Control,
    46 FindId Control,
    47 IdFound Control,
    48 Locate Control,
    49 Located Control,
    50 Lock Control,
    51 Locked Control,
    52 Recruit Control boxed,
    53 Recruited Control,
    54 Serve Control boxed,
    55 Serving Control,
    56 Beat Control,
    57 HandOver Control,
    58 CatchUp Control boxed,
    59 CaughtUp Control,
    80 Copy Pull,
    81 Copied Pull boxed,
    82 FetchBlock Pull,
    // Retired: 83, this message without the trim position.
    84 FetchedBlock Pull boxed,
    60 FindCluster Control,
    61 ClusterView Control boxed,
    62 Status Control,
    63 StatusReply Control,
    64 ChangeMember Control,
    65 MemberChanged Control,
    66 Join Control boxed,
    67 Joined Control,
    68 Members Control,
    70 Refused Control,
    71 Stalled Control,
    90 Hello Control,
    91 NodeHello Control,
    100 LockSource Control,
    101 LogDamaged Control,
    110 Configure Control boxed,
    111 Degraded Control,
    120 NodeHeartbeat Control boxed,
    121 CommitProbe Commit,
    122 CommitProbeReply Commit,
    123 PullProbe Pull,
    124 PullProbeReply Pull,
    125 SizedCopy Pull boxed,
    130 AppendBatch Commit boxed,
    140 ReadRows Pull boxed,
    141 Rows Pull,
    150 MovePoll Control boxed,
    151 MoveReport Control boxed,
    152 MoveCopy Pull boxed,
    160 CopiedWithEvictions Pull boxed,
    170 ReadCatalog Pull boxed,
    171 CatalogExcerpt Pull boxed,
    180 FindChanges Pull boxed,
    181 Changes Pull,
    182 ReadLedger Pull boxed,
    183 LedgerExcerpt Pull boxed,
    184 PagedCopy Pull boxed,
    185 CopiedPage Pull boxed,
    190 VersionRequestWithDeletions Control,
    191 VersionReplyWithDeletions Control boxed,
    200 DurableWithoutReaders Commit,
    201 KafkaCommit Commit boxed,
    210 CommitBatch Commit boxed,
    220 NodeView Control boxed,
    221 Reserve Commit boxed,
    222 Reserved Commit,
    223 EndReservation Commit,
    224 RepeatCommit Commit boxed,
    225 ProxyBacklog Control,
    226 ProxyLoad Control,
    227 UseProxy Control,
}

impl Message {
    /// The request id of a response to a client; `None` for any other message.
    #[must_use]
    pub const fn answers(&self) -> Option<RequestId> {
        Some(match self {
            Self::CommitReply(reply) => reply.request,
            Self::ReadVersionReply(reply) => reply.request,
            Self::Pulled(reply) => reply.request,
            Self::Trimmed(reply) => reply.request,
            Self::Described(reply) => reply.request,
            Self::IdFound(reply) => reply.request,
            Self::Located(reply) => reply.request,
            Self::ClusterView(reply) => reply.request,
            Self::StatusReply(reply) => reply.request,
            Self::MemberChanged(reply) => reply.request,
            Self::Joined(reply) => reply.request,
            Self::Rows(reply) => reply.request,
            Self::CatalogExcerpt(reply) => reply.request,
            Self::Changes(reply) => reply.request,
            Self::LedgerExcerpt(reply) => reply.request,
            Self::Reserved(reply) => reply.request,
            Self::Refused(reply) => reply.request,
            _ => return None,
        })
    }
}
