//! A group's committed offsets, as its consumers and the report of its lag both see them.

use std::collections::BTreeMap;

use common::StreamId;

use crate::state::State;
use crate::state::rows::OffsetRow;

/// A group's position in one partition.
pub(crate) struct Committed<'a> {
    pub(crate) row: &'a OffsetRow,
    /// See [`State::resume_offset`].
    pub(crate) offset: i64,
    /// Its table was replaced or restored since, so the group must start over.
    pub(crate) is_refused: bool,
}

impl State {
    /// By the stream that they count for. `successors` are those of
    /// [`Store::successors`](crate::state::Store::successors), which may also be of other groups.
    pub(crate) fn committed_offsets(
        &self,
        group: &str,
        successors: &BTreeMap<StreamId, StreamId>,
    ) -> BTreeMap<StreamId, Committed<'_>> {
        // A successor has a higher id than its deleted tables, so the newest offset comes last.
        let all = self.offsets_of(group).map(|(stream, stored)| {
            let counts_for = successors.get(&stream).copied().unwrap_or(stream);
            let committed = Committed {
                row: &stored.row,
                offset: self.resume_offset(stream, stored),
                is_refused: counts_for != stream || self.is_restored(stream, stored),
            };
            (counts_for, committed)
        });
        all.collect()
    }
}
