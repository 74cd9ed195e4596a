//! A group's committed offsets, as its consumers and the report of its lag both see them.

use std::collections::BTreeMap;

use common::StreamId;

use super::offsets::subscriptions;
use crate::state::State;
use crate::state::rows::OffsetRow;

/// Where a group continues in one partition.
#[derive(Clone, Copy)]
pub(crate) struct ResumePoint {
    /// See [`State::resume_offset`]. It is -1 if the group has none.
    pub(crate) offset: i64,
    /// Its table was replaced or restored, so the group must start over.
    pub(crate) is_refused: bool,
}

/// A stored offset.
pub(super) struct Committed<'a> {
    pub(super) row: &'a OffsetRow,
    pub(super) resumes: ResumePoint,
}

impl State {
    /// The group's committed offsets, and the subscribed tables in which it is refused for lack of one.
    pub(crate) fn resume_points(
        &self,
        group: &str,
        successors: &BTreeMap<StreamId, StreamId>,
    ) -> BTreeMap<StreamId, ResumePoint> {
        let topics = self.groups.get(group).and_then(|of| subscriptions(self, group, &of.row));
        let streams = topics.into_iter().flatten().filter_map(|of| Some(self.topic(of).ok()?.id));
        let lost = streams.filter(|stream| self.may_have_lost_offset(group, *stream));
        let lost = lost.map(|stream| (stream, ResumePoint { offset: -1, is_refused: true }));
        let committed = self.committed_offsets(group, successors).into_iter();
        lost.chain(committed.map(|(stream, committed)| (stream, committed.resumes))).collect()
    }

    /// By the stream that they count for. `successors` are those of
    /// [`Store::successors`](crate::state::Store::successors), which may also be of other groups.
    pub(super) fn committed_offsets(
        &self,
        group: &str,
        successors: &BTreeMap<StreamId, StreamId>,
    ) -> BTreeMap<StreamId, Committed<'_>> {
        // A successor has a higher id than its deleted tables, so the newest offset comes last.
        let all = self.offsets_of(group).map(|(stream, stored)| {
            let counts_for = successors.get(&stream).copied().unwrap_or(stream);
            let resumes = ResumePoint {
                offset: self.resume_offset(stream, stored),
                is_refused: counts_for != stream || self.is_restored(stream, stored),
            };
            (counts_for, Committed { row: &stored.row, resumes })
        });
        all.collect()
    }
}
