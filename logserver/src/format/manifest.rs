//! The manifest, which meta format 2 appends to format 1. It lets a log server check that no frame is
//! missing.
//!
//! ```text
//! manifest = witness (80) | u64 count of recycled ranges | recycled (16 each) | skipped (16 each)
//! range    = u64 start, inclusive | u64 end, exclusive
//! ```

use core::ops::Range;

use common::{Sequence, Version};

use super::witness::{WITNESS_BYTES, Witness};

/// The frames that a log must have: all through the witness, except the recycled ones.
#[derive(Clone, Default, PartialEq, Eq, Hash, Debug)]
pub struct Manifest {
    /// The durable end when the slot was written.
    pub witness: Witness,
    /// The frames of recycled segments, ascending. Persisted before the files are recycled.
    pub recycled: Vec<Range<Sequence>>,
    /// Versions that recoveries may have skipped, ascending. They do not age idempotency ids.
    pub skipped: Vec<Range<Version>>,
}

impl Manifest {
    /// Whether all of `frames` were recycled.
    #[must_use]
    pub fn is_recycled(&self, frames: Range<Sequence>) -> bool {
        let place = self.recycled.partition_point(|range| range.end < frames.end);
        self.recycled.get(place).is_some_and(|range| range.start <= frames.start)
    }

    pub(super) fn encode(&self) -> Vec<u8> {
        let recycled = self.recycled.iter().flat_map(|range| [range.start.0, range.end.0]);
        let skipped = self.skipped.iter().flat_map(|range| [range.start.0, range.end.0]);
        let words = [self.recycled.len() as u64].into_iter().chain(recycled).chain(skipped);
        self.witness.encode().into_iter().chain(words.flat_map(u64::to_le_bytes)).collect()
    }

    pub(super) fn decode(bytes: &[u8]) -> Option<Self> {
        let witness = Witness::decode(bytes).ok()?;
        let (words, []) = bytes[WITNESS_BYTES..].as_chunks() else { return None };
        let words: Vec<u64> = words.iter().copied().map(u64::from_le_bytes).collect();
        let (count, words) = words.split_first()?;
        let (ranges, []) = words.as_chunks::<2>() else { return None };
        let (recycled, skipped) = ranges.split_at_checked(usize::try_from(*count).ok()?)?;
        let is_ordered = recycled.as_flattened().is_sorted() && skipped.as_flattened().is_sorted();
        is_ordered.then(|| Self {
            witness,
            recycled: recycled
                .iter()
                .map(|[start, end]| Sequence(*start)..Sequence(*end))
                .collect(),
            skipped: skipped.iter().map(|[start, end]| Version(*start)..Version(*end)).collect(),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_gap_counts_as_recycled_only_inside_one_range() {
        let manifest = Manifest {
            recycled: vec![Sequence(1)..Sequence(4), Sequence(6)..Sequence(9)],
            skipped: vec![Version(2)..Version(3), Version(5)..Version(8)],
            ..Manifest::default()
        };
        assert_eq!(Manifest::decode(&manifest.encode()).as_ref(), Some(&manifest));
        for (start, end, expected) in
            [(1, 4, true), (7, 8, true), (1, 5, false), (3, 7, false), (9, 10, false)]
        {
            assert_eq!(
                manifest.is_recycled(Sequence(start)..Sequence(end)),
                expected,
                "{start}..{end}"
            );
        }
    }
}
