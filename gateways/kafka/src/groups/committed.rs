//! Where a group resumes in each partition. Its consumers and its lag follow the same rule.

use std::collections::BTreeMap;

use common::StreamId;

use crate::fetch::REFUSED_OFFSET;
use crate::state::State;
use crate::state::rows::OffsetRow;

/// A group's position in one partition.
pub(crate) struct Committed<'a> {
    pub(crate) row: &'a OffsetRow,
    /// Where its consumers resume.
    pub(crate) offset: i64,
}

impl State {
    /// By the stream that they count for. `successors` are those of
    /// [`Store::successors`](crate::state::Store::successors), which may also be of other groups.
    pub(crate) fn committed_offsets(
        &self,
        group: &str,
        successors: &BTreeMap<StreamId, StreamId>,
    ) -> BTreeMap<StreamId, Committed<'_>> {
        let mut all = BTreeMap::new();
        // A successor has a higher id than its deleted tables, so the newest offset comes last.
        for (stream, stored) in self.offsets_of(group) {
            let counts_for = successors.get(&stream).copied().unwrap_or(stream);
            let is_refused = counts_for != stream || self.is_restored(stream, stored);
            let offset =
                if is_refused { REFUSED_OFFSET } else { self.resume_offset(stream, stored) };
            all.insert(counts_for, Committed { row: &stored.row, offset });
        }
        all
    }
}

impl Committed<'_> {
    /// Whether its table was replaced or restored since, so that the group must start over.
    pub(crate) const fn is_refused(&self) -> bool {
        self.offset == REFUSED_OFFSET
    }
}
