//! Divides the key space between two heads into equal parts: a directory's slots, a sketch's bits, or a
//! sort's buckets.

use super::head::Head;

/// Maps a head to its part by the upper bits of its distance from `first`.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Scale {
    pub(super) first: u64,
    pub(super) last: u64,
    shift: u32,
}

impl Scale {
    /// Makes about `parts` parts, or as few as a quarter of that.
    pub(super) fn new(first: Head, last: Head, parts: usize) -> Self {
        let bits = u64::BITS - (last.0 - first.0).leading_zeros();
        let shift = bits.saturating_sub(parts.max(1).ilog2()).min(u64::BITS - 1);
        Self { first: first.0, last: last.0, shift }
    }

    pub(super) const fn len(&self) -> usize {
        ((self.last - self.first) >> self.shift) as usize + 1
    }

    /// The part of a head in `first..=last`.
    pub(super) const fn part(&self, head: Head) -> usize {
        ((head.0 - self.first) >> self.shift) as usize
    }

    /// The part of any head: the nearest one.
    pub(super) fn part_near(&self, head: Head) -> usize {
        self.part(Head(head.0.clamp(self.first, self.last)))
    }
}
