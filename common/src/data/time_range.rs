//! The time bounds of a [`Filter`](crate::Filter).
//!
//! They travel as the payload of a `Pull`. An older log server ignores that payload and sends every block,
//! which the client filters. Little-endian:
//!
//! ```text
//! | u8 kind: 1 event time, 2 commit time | i64 first | i64 last, inclusive |
//! ```

use bytes::Bytes;

use crate::WallTime;
use crate::record::borrowed_records;

/// Which of a record's two times is meant.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum TimeKind {
    /// The record's event time, or its commit time if it has none.
    Event = 1,
    /// The commit time of its version.
    Commit = 2,
}

/// A range of event times or commit times, in microseconds since 1970.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct TimeRange {
    kind: TimeKind,
    first_us: i64,
    last_us: i64,
}

impl TimeKind {
    /// This time of a record.
    #[must_use]
    #[inline]
    pub const fn time_us(self, event_time_us: Option<i64>, commit_time: WallTime) -> i64 {
        match (self, event_time_us) {
            (Self::Event, Some(time_us)) => time_us,
            _ => commit_time.0 as i64,
        }
    }

    /// The lowest and the highest of this time in a section's records. Records that cannot be parsed span
    /// all times, so that every pull gets them and reports the error.
    #[must_use]
    pub fn bounds_us(self, records: &[u8], commit_time: WallTime) -> (i64, i64) {
        borrowed_records(records).fold((i64::MAX, i64::MIN), |(min_us, max_us), record| {
            let Ok(record) = record else { return (i64::MIN, i64::MAX) };
            let time_us = self.time_us(record.event_time_us, commit_time);
            (min_us.min(time_us), max_us.max(time_us))
        })
    }
}

impl TimeRange {
    /// From `since_us`, inclusive, to `until_us`, exclusive. `None` leaves that side open.
    #[must_use]
    pub fn new(kind: TimeKind, since_us: Option<i64>, until_us: Option<i64>) -> Self {
        // Saturation is exact, because no record has the time `i64::MIN`.
        let last_us = until_us.map_or(i64::MAX, |until| until.saturating_sub(1));
        Self { kind, first_us: since_us.unwrap_or(i64::MIN), last_us }
    }

    /// The time that the bounds apply to.
    #[must_use]
    pub const fn kind(self) -> TimeKind {
        self.kind
    }

    /// Whether a record with these times is in the range.
    #[must_use]
    pub fn contains(self, event_time_us: Option<i64>, commit_time: WallTime) -> bool {
        let time_us = self.kind.time_us(event_time_us, commit_time);
        self.overlaps(time_us, time_us)
    }

    /// Whether the range contains any time in `min_us..=max_us`.
    #[must_use]
    pub fn overlaps(self, min_us: i64, max_us: i64) -> bool {
        self.first_us.max(min_us) <= self.last_us.min(max_us)
    }

    pub(crate) fn encode(self) -> Bytes {
        let bounds = [self.first_us, self.last_us].map(i64::to_le_bytes);
        [&[self.kind as u8], bounds.as_flattened()].concat().into()
    }

    /// `None` for anything else, such as a later release's extension.
    pub(crate) fn decode(bytes: &[u8]) -> Option<Self> {
        let (kind, bounds) = bytes.split_first()?;
        let kind = [TimeKind::Event, TimeKind::Commit].into_iter().find(|of| *of as u8 == *kind)?;
        let (&[first, last], []) = bounds.as_chunks() else { return None };
        Some(Self { kind, first_us: i64::from_le_bytes(first), last_us: i64::from_le_bytes(last) })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::message::Pull;
    use crate::{Filter, Message, RequestId, StreamId, Version};

    #[test]
    fn since_is_inclusive_and_until_is_exclusive() {
        let range = TimeRange::new(TimeKind::Event, Some(-2), Some(3));
        let inside = (-9..9).filter(|time| range.contains(Some(*time), WallTime(0)));
        assert!(inside.eq(-2..3));
        assert!(range.contains(None, WallTime(2)) && !range.contains(None, WallTime(3)));
        assert!(TimeRange::new(TimeKind::Event, None, None).contains(Some(i64::MAX), WallTime(0)));
        assert!(!TimeRange::new(TimeKind::Commit, Some(1), None).contains(Some(5), WallTime(0)));
        assert!(!TimeRange::new(TimeKind::Event, Some(1), Some(1)).overlaps(0, 9));
    }

    #[test]
    fn the_range_is_a_frozen_payload_after_an_unchanged_pull() {
        let pull = |filter| {
            let (request, streams) = (RequestId(1), vec![StreamId(17)]);
            let (after, want) = (Version(2), Version(3));
            Message::from(Pull { request, streams, after, bytes_max: 4, wait_ms: 5, want, filter })
        };
        let range = TimeRange::new(TimeKind::Commit, Some(7), Some(10));
        let (plain, bounded) = (pull(Filter::new()), pull(Filter::new().within(range)));
        let body = plain.encode_body(Vec::new());
        assert_eq!(bounded.encode_body(Vec::new()), body);
        let payload = bounded.payload().contiguous();
        assert_eq!(payload[..], *b"\x02\x07\0\0\0\0\0\0\0\x09\0\0\0\0\0\0\0");
        let decode = |payload| Message::decode_body(35, &body, payload).unwrap().unwrap();
        assert_eq!(decode(payload.slice(..9)), plain);
        assert_eq!(decode(payload), bounded);
    }
}
