//! What all of Millrace shares: ids, versions, key ranges, transactions, blocks, messages, the wire codec,
//! knobs, and the seams to clock, randomness, network, disk and register.
//!
//! Roles meet only here. A role crate depends on this one and on no other role.
//!
//! ```text
//!  ids time range payload          words and numbers
//!  record packed transaction       what clients commit and consumers get
//!  filter time_range               which records a consumer wants
//!  catalog retention               what the system itself keeps in streams
//!  message/* wire                  what roles say to each other, and its bytes
//!  machine disk register           the seams: events in, outputs out
//!  knobs error note mark           limits, refusals, what oracles and metrics see
//!  prng ordered gather backoff     small tools of the machines
//!  cover                           sets of keys; a proxy's own writes
//!  shares                          which resolver owns which keys, and when
//!  pool                            large pieces of memory, used again
//!  durable                         directory creation with fsync (shell code)
//!  quic                            frames between processes (feature `quic`, shell code)
//! ```
#![forbid(unsafe_code)]

pub mod ages;
mod backoff;
pub mod catalog;
pub mod configuration;
pub mod connectivity;
mod cover;
pub mod disk;
pub mod durable;
pub mod error;
mod filter;
mod gather;
mod id_scope;
mod ids;
pub mod joined;
mod knobs;
pub mod machine;
mod mark;
pub mod membership;
pub mod message;
mod note;
mod ordered;
pub mod packed;
mod payload;
pub mod placement;
mod plant;
mod pool;
mod prng;
#[cfg(feature = "quic")]
pub mod quic;
mod range;
pub mod record;
pub mod register;
pub mod retention;
// Tokio has no sockets under loom, so the queue is checked without the rest of its module.
#[cfg(all(test, loom))]
#[path = "quic/tcp/queue.rs"]
mod send_queue;
mod shares;
pub mod table;
mod time;
mod time_range;
pub mod transaction;
pub mod wire;

pub use backoff::Backoff;
pub use cover::{Cover, OwnWrites};
pub use error::{Class, Code, Refusal};
pub use filter::{FILTER_BYTES_MAX, FILTER_HEADERS_MAX, FILTER_PREFIXES_MAX, Filter};
pub use gather::{Gather, Gathered};
pub use id_scope::IdScope;
pub use ids::{
    Endpoint, Epoch, IdempotencyId, Incarnation, NodeId, Offset, Peer, Position, RequestId, Role,
    SegmentId, Sequence, StreamId, Version,
};
pub use knobs::{
    AUDIT_BYTES_WHEN_FULL, DOWNTIME_US_MAX, FENCE_JUMP_VERSIONS, KnobInfo, Knobs,
    LIFE_VERSIONS_MAX, VERSIONS_PER_DOWNTIME_US,
};
pub use machine::{Cx, Event, Halt, Output, Timer};
pub use mark::{Mark, Rarity};
pub use message::Message;
pub use note::Note;
pub use ordered::{Offer, Ordered};
pub use payload::Payload;
pub use plant::{GatewayPlant, LogPlant, Plant, Plants};
pub use pool::{Lent, Pool};
pub use prng::Prng;
pub use range::{KeyRange, RangeEnd, RangeError, Ranges};
pub use shares::{SHARE_MOVES_MAX, Share, ShareMove, Shares};
pub use time::{Time, WallTime};
pub use time_range::{TimeKind, TimeRange};
