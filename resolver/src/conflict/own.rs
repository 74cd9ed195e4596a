//! The writes of the current batch's committed transactions so far, for finding conflicts within the batch.
//!
//! ```text
//! points     hash -> slot | 0 | 3 | 0 | 1 | ...       the slot's latest entry; 0 is none
//! written                   1: key b   2: key a   3: key c, before it 2
//!
//! gaps       all ends of written ranges in order, and a bit for each written interval between two
//! ```
//!
//! Both structures fit in the CPU caches, which keeps the only sequential pass over the transactions short.
//! Keys that overflow a hash chain, as crafted collisions would, go into an ordered set.

use std::collections::BTreeSet;

use super::batch::{Layout, What};
use super::bits::Bits;
use super::head::Probe;
use super::scale::Scale;

/// The longest chain of a slot. Further keys go into the ordered set `crowd`.
const STEPS_MAX: usize = if cfg!(test) { 1 } else { 16 };

/// A point that was written.
#[derive(Clone, Copy, Debug)]
struct Written {
    hash: u64,
    /// The access that wrote it first.
    access: u32,
    /// The index of the previous entry in its slot, plus 1; 0 if there is none.
    before: u32,
}

/// The memory of [`OwnPoints`], for the next batch.
#[derive(Clone, Debug, Default)]
pub(super) struct Buffers {
    slots: Vec<u32>,
    written: Vec<Written>,
}

#[derive(Debug, Default)]
pub(super) struct OwnPoints<'a> {
    buffers: Buffers,
    crowd: BTreeSet<&'a [u8]>,
}

impl<'a> OwnPoints<'a> {
    /// For a batch that writes up to `points`.
    pub(super) fn new(mut buffers: Buffers, points: usize) -> Self {
        buffers.written.clear();
        buffers.slots.clear();
        buffers.slots.resize((points * 2).next_power_of_two(), 0);
        Self { buffers, crowd: BTreeSet::new() }
    }

    fn slot(&self, hash: u64) -> usize {
        hash as usize & (self.buffers.slots.len() - 1)
    }

    /// Whether `key` was written. Most slots are empty.
    #[inline]
    pub(super) fn holds(&self, hash: u64, key: &[u8], layout: &Layout<'a>) -> bool {
        self.buffers.slots[self.slot(hash)] > 0 && self.look(hash, key, layout).0
    }

    /// Whether `key` was written, and how many other keys of its slot were passed.
    fn look(&self, hash: u64, key: &[u8], layout: &Layout<'a>) -> (bool, usize) {
        let mut at = self.buffers.slots[self.slot(hash)];
        let mut steps = 0;
        while at > 0 {
            let written = &self.buffers.written[at as usize - 1];
            if written.hash == hash && layout.accesses[written.access as usize].key == key {
                return (true, steps);
            }
            (at, steps) = (written.before, steps + 1);
        }
        (steps >= STEPS_MAX && self.crowd.contains(key), steps)
    }

    /// Records a point write. Returns whether it is the batch's first write of that key.
    pub(super) fn write(&mut self, access: usize, layout: &Layout<'a>) -> bool {
        let (hash, key) = (layout.accesses[access].hash, layout.accesses[access].key);
        let (is_written, steps) = self.look(hash, key, layout);
        if is_written {
            return false;
        }
        if steps >= STEPS_MAX {
            return self.crowd.insert(key);
        }
        let slot = self.slot(hash);
        let before = self.buffers.slots[slot];
        self.buffers.written.push(Written { hash, access: access as u32, before });
        self.buffers.slots[slot] = self.buffers.written.len() as u32;
        true
    }

    pub(super) fn into_buffers(self) -> Buffers {
        self.buffers
    }
}

/// The ranges that the batch writes, for its point reads.
#[derive(Default)]
pub(super) struct OwnGaps<'a> {
    /// All their ends in order.
    ends: Vec<Probe<'a>>,
    /// For each range of the layout, the positions of its ends in `ends`.
    places: Vec<(u32, u32)>,
    filled: Bits,
    /// Divides the key space into 64 parts. `parts` has a bit for each that a committed range overlaps.
    scale: Scale,
    parts: u64,
}

impl<'a> OwnGaps<'a> {
    /// Stays empty unless the batch writes ranges and reads points.
    pub(super) fn new(layout: &Layout<'a>) -> Self {
        let mut gaps = Self::default();
        if !layout.writes_ranges || layout.read_points == 0 {
            return gaps;
        }
        gaps.places = vec![(0, 0); layout.ranges.len()];
        for item in &layout.items {
            let place = gaps.ends.len() as u32;
            let range = &layout.ranges[if item.what() == What::Point { 0 } else { item.id() }];
            match item.what() {
                What::WriteBegin => {
                    gaps.places[item.id()].0 = place;
                    gaps.ends.push(range.begin);
                }
                What::WriteEnd => {
                    gaps.places[item.id()].1 = place;
                    gaps.ends.push(range.end);
                }
                What::ReadBegin | What::ReadEnd | What::Point => {}
            }
        }
        gaps.filled.reset(gaps.ends.len());
        if let (Some(first), Some(last)) = (gaps.ends.first(), gaps.ends.last()) {
            gaps.scale = Scale::new(first.head, last.head, u64::BITS as usize);
        }
        gaps
    }

    pub(super) fn fill(&mut self, range: usize) {
        if let Some(&(begin, end)) = self.places.get(range) {
            let part = |place: u32| self.scale.part(self.ends[place as usize].head);
            self.parts |= (u64::MAX << part(begin)) & (u64::MAX >> (63 - part(end)));
            self.filled.set(begin as usize, end as usize);
        }
    }

    /// Whether a range that was filled holds `key`.
    #[inline]
    pub(super) fn holds(&self, key: Probe<'_>) -> bool {
        self.parts != 0 && self.parts >> self.scale.part_near(key.head) & 1 == 1 && self.look(key)
    }

    fn look(&self, key: Probe<'_>) -> bool {
        let behind = self.ends.partition_point(|end| end.cmp(&key).is_le());
        behind > 0 && self.filled.any(behind - 1, behind)
    }
}
