//! Reservations: a transaction that keeps losing makes other writers wait (protocol 17).

use rkyv::{Archive, Deserialize, Serialize};

use crate::{KeyRange, RangeEnd, Ranges, RequestId};

/// The ranges of one reservation.
pub const RESERVED_RANGES_MAX: usize = 32;
/// The keys of one reservation.
pub const RESERVED_BYTES_MAX: usize = 32 << 10;
const KEY_PREFIX: &[u8] = b"\xfereservation/";

/// A random number. Whoever knows it may pass or end the reservation.
#[derive(
    Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Archive, Serialize, Deserialize,
)]
pub struct ReservationId(pub u64);

/// Client to proxy: holds back the other writers of some ranges.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Archive, Serialize, Deserialize)]
pub struct Reserve {
    /// Returned in the response.
    pub request: RequestId,
    /// A repeated request has the same.
    pub id: ReservationId,
    /// From when it is granted. The proxy caps it at `reservation_ms_max`.
    pub duration_ms: u32,
    /// Conflict ranges.
    pub ranges: Ranges,
}

/// The reservation is in force, and the proxy's earlier writers have their outcomes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Archive, Serialize, Deserialize)]
pub struct Reserved {
    /// That of the request.
    pub request: RequestId,
}

/// Client to proxy: ends a reservation early. It has no response.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Archive, Serialize, Deserialize)]
pub struct EndReservation {
    /// The reservation.
    pub id: ReservationId,
    /// Zero for at once.
    pub within_ms: u32,
}

impl ReservationId {
    /// The key that its owner's commit writes, because a commit request has no field for it.
    #[must_use]
    pub fn key(self) -> Vec<u8> {
        [KEY_PREFIX, &self.0.to_be_bytes()].concat()
    }

    /// The inverse of [`ReservationId::key`].
    #[must_use]
    pub fn of_range(range: KeyRange<'_>) -> Option<Self> {
        let id = range.begin.strip_prefix(KEY_PREFIX).filter(|_| range.end == RangeEnd::Point)?;
        Some(Self(u64::from_be_bytes(id.try_into().ok()?)))
    }
}
