//! Newtypes for the ids and numbers that components exchange.
//!
//! Arithmetic is checked: an overflow is a bug, and panics with the operands.

use core::fmt;

use rkyv::{Archive, Deserialize, Serialize};

macro_rules! number {
    ($(#[$doc:meta])* $name:ident, $prefix:literal) => {
        $(#[$doc])*
        #[derive(
            Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Archive, Serialize, Deserialize,
        )]
        pub struct $name(pub u64);

        impl $name {
            /// The smallest value.
            pub const ZERO: Self = Self(0);
            /// The largest value.
            pub const MAX: Self = Self(u64::MAX);

            /// The bare number.
            #[must_use]
            pub const fn raw(self) -> u64 {
                self.0
            }

            /// `self + count`; an overflow stops the process.
            #[must_use]
            pub fn plus(self, count: u64) -> Self {
                match self.0.checked_add(count) {
                    Some(sum) => Self(sum),
                    None => panic!("{self} + {count} overflows"),
                }
            }

            /// `self - count`, or zero when that would be negative.
            #[must_use]
            pub const fn minus_saturating(self, count: u64) -> Self {
                Self(self.0.saturating_sub(count))
            }

            /// How far `self` lies above `lower`; stops the process when it lies below.
            #[must_use]
            pub fn since(self, lower: Self) -> u64 {
                match self.0.checked_sub(lower.0) {
                    Some(distance) => distance,
                    None => panic!("{self} is below {lower}"),
                }
            }
        }

        impl fmt::Display for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                write!(f, concat!($prefix, "{}"), self.0)
            }
        }

        impl fmt::Debug for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                fmt::Display::fmt(self, f)
            }
        }
    };
}

number! {
    /// Commit order. Advances about 1,000,000 a second; one version is one batch of one proxy.
    /// Version 0 is before the first commit.
    Version, "v"
}
number! {
    /// The period between two recoveries. Epoch 0 never served.
    Epoch, "e"
}
number! {
    /// A stream: one table, region or topic partition. Ids below [`StreamId::FIRST_USER`] are the
    /// system's own.
    StreamId, "s"
}
number! {
    /// Dense ordinal of a record in its stream, from 0, without gaps (I12).
    Offset, "o"
}
number! {
    /// Identity of a node or of a client, kept on disk by nodes and drawn at random by clients.
    NodeId, "n"
}
number! {
    /// One run of a node's process. A later run of the same node has a higher number.
    Incarnation, "i"
}
number! {
    /// A requester's own number for a request; unique for one incarnation of the requester.
    RequestId, "r"
}
number! {
    /// Dense ordinal of a frame in one node's segment log, over all epochs, from 1.
    Sequence, "q"
}
number! {
    /// Ordinal of a segment in one node's log directory, from 1, never used twice.
    SegmentId, "g"
}

impl SegmentId {
    /// Ids from here on belong to history files, which hold older blocks of streams that have moved to a log.
    pub const FIRST_HISTORY: Self = Self(1 << 62);

    /// Whether it is the id of a history file.
    #[must_use]
    pub const fn is_history(self) -> bool {
        self.0 >= Self::FIRST_HISTORY.0
    }
}

impl StreamId {
    /// The system stream of idempotency ids: one record for each transaction that carried one.
    pub const IDS: Self = Self(0);
    /// The system stream of stream definitions; see [`crate::catalog`].
    pub const CATALOG: Self = Self(1);
    /// The system stream of cursors, policies and floors; see [`crate::retention`].
    pub const RETENTION: Self = Self(2);
    /// The system stream `__audit`: with the knob `audit`, one record of verdicts for each batch.
    pub const AUDIT: Self = Self(3);
    /// The smallest id that a user's stream can have.
    pub const FIRST_USER: Self = Self(16);

    /// Whether only the system itself writes to this stream.
    #[must_use]
    pub const fn is_system(self) -> bool {
        self.0 < Self::FIRST_USER.0
    }

    /// Whether a transaction may append to it. The proxy validates records for system streams.
    #[must_use]
    pub const fn takes_records(self) -> bool {
        !self.is_system() || self.0 == Self::CATALOG.0 || self.0 == Self::RETENTION.0
    }

    /// Whether clients may trim it. Log servers trim the id stream themselves, and the catalog is never
    /// trimmed, because it defines all streams.
    #[must_use]
    pub const fn is_trimmed_by_clients(self) -> bool {
        !self.is_system() || self.0 == Self::RETENTION.0 || self.0 == Self::AUDIT.0
    }
}

/// A transaction's position in the order of all transactions: its version, then its index in the batch.
///
/// The 10 bytes big-endian of [`Position::versionstamp`] sort as positions do.
#[derive(
    Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Archive, Serialize, Deserialize,
)]
pub struct Position {
    /// The version of the batch.
    pub version: Version,
    /// The index in the batch, from 0.
    pub index: u16,
}

impl Position {
    /// Ten bytes: version then index, both big-endian.
    #[must_use]
    pub fn versionstamp(self) -> [u8; 10] {
        let mut stamp = [0; 10];
        stamp[..8].copy_from_slice(&self.version.0.to_be_bytes());
        stamp[8..].copy_from_slice(&self.index.to_be_bytes());
        stamp
    }

    /// The inverse of [`Position::versionstamp`].
    #[must_use]
    pub fn from_versionstamp(stamp: [u8; 10]) -> Self {
        let (mut version, mut index) = ([0; 8], [0; 2]);
        version.copy_from_slice(&stamp[..8]);
        index.copy_from_slice(&stamp[8..]);
        Self { version: Version(u64::from_be_bytes(version)), index: u16::from_be_bytes(index) }
    }
}

impl fmt::Debug for Position {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

impl fmt::Display for Position {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}.{}", self.version, self.index)
    }
}

/// A client's name for one transaction: it commits at most once (I16).
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Archive, Serialize, Deserialize)]
pub struct IdempotencyId(pub [u8; 16]);

impl fmt::Display for IdempotencyId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.iter().try_for_each(|byte| write!(f, "{byte:02x}"))
    }
}

impl fmt::Debug for IdempotencyId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

/// Identifies a state machine within a node.
#[derive(
    Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Archive, Serialize, Deserialize,
)]
pub enum Role {
    /// The node itself: membership, status, finding the cluster.
    Node,
    /// The leader: elects, locks, recovers, recruits, watches.
    Leader,
    /// Issues versions.
    Sequencer,
    /// A commit proxy, by its index in the epoch's plan.
    Proxy(u8),
    /// A resolver, by its index in the epoch's plan.
    Resolver(u8),
    /// The log server; a node has at most one.
    LogServer,
    /// A client session.
    Client,
}

/// The address of a message's sender or receiver: one role in one incarnation of a process.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Archive, Serialize, Deserialize)]
pub struct Endpoint {
    /// The process.
    pub node: NodeId,
    /// Its incarnation.
    pub incarnation: Incarnation,
    /// The state machine in it.
    pub role: Role,
}

impl Endpoint {
    /// The same process, another role.
    #[must_use]
    pub const fn with_role(self, role: Role) -> Self {
        Self { role, ..self }
    }

    /// The process without the role.
    #[must_use]
    pub const fn peer(self) -> Peer {
        Peer { node: self.node, incarnation: self.incarnation }
    }
}

impl fmt::Debug for Endpoint {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{}/{:?}", self.node, self.incarnation, self.role)
    }
}

/// One incarnation of a process.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Archive, Serialize, Deserialize)]
pub struct Peer {
    /// The process.
    pub node: NodeId,
    /// Its incarnation.
    pub incarnation: Incarnation,
}

impl Peer {
    /// A role of this peer.
    #[must_use]
    pub const fn endpoint(self, role: Role) -> Endpoint {
        Endpoint { node: self.node, incarnation: self.incarnation, role }
    }
}

impl fmt::Debug for Peer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{}", self.node, self.incarnation)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn versionstamps_sort_as_positions_do() {
        let positions = [
            Position { version: Version(1), index: 0 },
            Position { version: Version(1), index: 256 },
            Position { version: Version(255), index: 1 },
            Position { version: Version(256), index: 0 },
        ];
        for pair in positions.windows(2) {
            assert!(pair[0].versionstamp() < pair[1].versionstamp());
            assert_eq!(Position::from_versionstamp(pair[0].versionstamp()), pair[0]);
        }
    }

    #[test]
    #[should_panic(expected = "v3 is below v5")]
    fn a_negative_distance_stops_the_process() {
        let _ = Version(3).since(Version(5));
    }
}
