//! The segments and history files of a log, by id.

use std::collections::BTreeMap;

use common::SegmentId;

use super::segments::Segment;

/// Every file that a read may need.
#[derive(Clone, Debug, Default)]
pub(super) struct SegmentMap {
    /// The chain of frames.
    pub(super) log: BTreeMap<SegmentId, Segment>,
    pub(super) history: BTreeMap<SegmentId, Segment>,
    /// History files without a live block, each with the meta write that drops it from the list.
    pub(super) retired: BTreeMap<SegmentId, (u64, Segment)>,
}

impl SegmentMap {
    pub(super) fn get(&self, id: &SegmentId) -> Option<&Segment> {
        if !id.is_history() {
            return self.log.get(id);
        }
        self.history.get(id).or_else(|| Some(&self.retired.get(id)?.1))
    }

    pub(super) fn get_mut(&mut self, id: &SegmentId) -> Option<&mut Segment> {
        if !id.is_history() {
            return self.log.get_mut(id);
        }
        self.history.get_mut(id).or_else(|| Some(&mut self.retired.get_mut(id)?.1))
    }

    /// The segments and then the history files from `id` on, ascending.
    pub(super) fn starting_at(&self, id: SegmentId) -> impl Iterator<Item = (SegmentId, &Segment)> {
        self.log.range(id..).chain(self.history.range(id..)).map(|(id, segment)| (*id, segment))
    }

    /// Records that one stream has lost its last live block in segment `id`.
    pub(super) fn release(&mut self, id: SegmentId) {
        let segment = self.get_mut(&id).expect("a block lies in a segment");
        assert!(segment.live_streams > 0, "{id} has no stream to release");
        segment.live_streams -= 1;
    }
}

impl core::ops::Index<&SegmentId> for SegmentMap {
    type Output = Segment;

    fn index(&self, id: &SegmentId) -> &Segment {
        self.get(id).unwrap_or_else(|| panic!("{id} is not in the log"))
    }
}
