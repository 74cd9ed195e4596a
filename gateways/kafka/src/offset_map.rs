//! Translates between a stream's offsets and those that Kafka clients see.
//!
//! They are equal until a restore or salvage. The stream then uses the offsets of lost records again (I12),
//! and a consumer that has stored one would skip records. So Kafka offsets jump, by the fork's shift:
//!
//! ```text
//! stream   0  1  2 |           3     4
//! Kafka    0  1  2 |  (gap)  1003  1004      a fetch at 3 to 1003 starts with the same record
//! ```
//!
//! A table that takes the name of a deleted stream has a shift of its own, so that its offsets differ from
//! those of the earlier ones.
//!
//! The gateway computes with stream offsets. Only requests, responses and groups' rows have Kafka offsets.

use common::catalog::{Catalog, KAFKA_TABLES, Kind};
use common::{Offset, StreamId};

/// A table's shift is a multiple of this, and follows from its id.
const TABLE_SHIFT_UNIT: u64 = 1 << 32;
/// Shifts repeat after so many ids, so that offsets stay exact in JavaScript's numbers.
const TABLE_SHIFT_COUNT: u64 = 1 << 20;

/// For one partition. Empty unless a fork or the table has a shift.
#[derive(Clone)]
pub(crate) struct OffsetMap(Vec<Jump>);

#[derive(Clone, Copy)]
struct Jump {
    /// The first shifted record. `None` if the stream is newer than the fork: it may replace a lost topic.
    start: Option<Offset>,
    shift: u64,
}

/// Only the tables that are newer than [`KAFKA_TABLES`] have one, so no offset changes that was ever served.
pub(crate) fn table_shift(catalog: &Catalog, stream: StreamId) -> Option<u64> {
    let name = catalog.name(stream).filter(|_| catalog.kind(stream) == Some(Kind::Table))?;
    let is_shifted =
        stream > catalog.find_internal(KAFKA_TABLES)? && catalog.find_key(name) != Some(stream);
    is_shifted.then(|| (1 + stream.0 % TABLE_SHIFT_COUNT) * TABLE_SHIFT_UNIT)
}

impl OffsetMap {
    pub(crate) fn of(catalog: &Catalog, stream: StreamId) -> Self {
        let own = table_shift(catalog, stream).map(|shift| Jump { start: None, shift });
        let forks = catalog.forks().filter(|fork| fork.kafka_shift > 0).map(|fork| Jump {
            start: fork.ends.get(&stream).copied(),
            shift: fork.kafka_shift + own.map_or(0, |own| own.shift),
        });
        Self(own.into_iter().chain(forks).collect())
    }

    pub(crate) const fn is_identity(&self) -> bool {
        self.0.is_empty()
    }

    /// Whether a Kafka offset lies within a gap, so that it comes from records that are gone. 0 never does.
    pub(crate) fn is_in_gap(&self, kafka_offset: i64) -> bool {
        self.locate(kafka_offset).is_some_and(|next| {
            ![0, self.position(next), self.record(next)].contains(&kafka_offset)
        })
    }

    /// The Kafka offset of a record.
    pub(crate) fn record(&self, offset: Offset) -> i64 {
        self.shifted(offset, |start| start <= offset)
    }

    /// The position of a consumer that has read all records below `offset`. It is before a gap there,
    /// because a consumer could never reach a high watermark that follows the gap.
    pub(crate) fn position(&self, offset: Offset) -> i64 {
        self.shifted(offset, |start| start < offset)
    }

    /// The first record at or after a Kafka offset. `None` if that is negative.
    pub(crate) fn locate(&self, kafka_offset: i64) -> Option<Offset> {
        let kafka_offset = u64::try_from(kafka_offset).ok()?;
        let candidates = self.0.iter().map(|jump| {
            Offset(kafka_offset.saturating_sub(jump.shift)).max(jump.start.unwrap_or_default())
        });
        Some(candidates.fold(Offset(kafka_offset), Offset::min))
    }

    /// Whether a writer that expects `kafka_offset` has seen exactly the records below `end`. One that
    /// expects an offset within a gap has seen lost records. 0 always stands for an empty stream.
    pub(crate) fn is_end(&self, end: Offset, kafka_offset: u64) -> bool {
        let is_empty = end == Offset::ZERO && kafka_offset == 0;
        is_empty || [self.position(end), self.record(end)].contains(&(kafka_offset as i64))
    }

    fn shifted(&self, offset: Offset, applies: impl Fn(Offset) -> bool) -> i64 {
        let jump = self.0.iter().rfind(|jump| jump.start.is_none_or(&applies));
        offset.plus(jump.map_or(0, |jump| jump.shift)).0 as i64
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn map(starts: [Option<u64>; 2]) -> OffsetMap {
        let jumps = starts.into_iter().zip([100, 200]);
        OffsetMap(jumps.map(|(start, shift)| Jump { start: start.map(Offset), shift }).collect())
    }

    #[test]
    fn every_kafka_offset_locates_the_next_record() {
        for (starts, records, first_position) in [
            ([Some(1), Some(3)], [0, 101, 102, 203], 0),
            ([Some(2), Some(2)], [0, 1, 202, 203], 0),
            ([Some(3), Some(1)], [0, 201, 202, 203], 0),
            ([Some(0), Some(2)], [100, 101, 202, 203], 0),
            ([None, Some(0)], [200, 201, 202, 203], 100),
            ([None, None], [200, 201, 202, 203], 200),
        ] {
            let map = map(starts);
            assert_eq!([0, 1, 2, 3].map(|at| map.record(Offset(at))), records);
            assert_eq!([1, 2, 3, 4].map(|at| map.position(Offset(at)) - 1), records);
            assert_eq!((map.position(Offset::ZERO), map.locate(-1)), (first_position, None));
            for at in 0..=204 {
                let next = records.partition_point(|record| *record < at);
                assert_eq!(map.locate(at), Some(Offset(next as u64)), "{at} in {records:?}");
                let is_known = |at| {
                    at == first_position || records.contains(&at) || records.contains(&(at - 1))
                };
                assert_eq!(map.is_in_gap(at), at > 0 && !is_known(at), "{at} in {records:?}");
            }
        }
    }

    #[test]
    fn an_expected_offset_within_a_gap_is_not_the_end() {
        let accepted = |starts, end| {
            Vec::from_iter((0..300).filter(|at| map(starts).is_end(Offset(end), *at)))
        };
        assert_eq!(accepted([Some(2), Some(2)], 2), [2, 202]);
        assert_eq!(accepted([Some(2), Some(2)], 3), [203]);
        assert_eq!(accepted([None, None], 0), [0, 200]);
    }
}
