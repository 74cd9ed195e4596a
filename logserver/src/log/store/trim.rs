//! Applies a persisted trim to the index and the segments (I13).

use common::{Offset, StreamId, Version};

use super::Store;
use crate::format::history::Series;

impl Store {
    /// Removes the blocks of `stream` at or below `through`, so that it starts at `first_offset`. The trim
    /// must be persisted already. Returns whether the stream's trim advanced.
    ///
    /// If another replica has trimmed more than this one holds, the stream continues at `first_offset`.
    /// Segments without live blocks are recycled later.
    pub(crate) fn trim(
        &mut self,
        stream: StreamId,
        through: Version,
        first_offset: Offset,
    ) -> bool {
        if through <= self.trimmed_through(stream) {
            return false;
        }
        self.evictions.trim(stream, through, first_offset);
        self.free(stream, through, first_offset);
        self.index.stamp_trim(stream);
        true
    }

    /// Removes the blocks of a trim or an eviction from the indexes. Returns whether the stream's start on
    /// the disk advanced.
    pub(in crate::log) fn free(
        &mut self,
        stream: StreamId,
        through: Version,
        first_offset: Offset,
    ) -> bool {
        if through <= self.freed_through(stream) {
            return false;
        }
        let has_history = self.history_of(stream).is_some();
        if has_history && through < self.index.trimmed_through(stream) {
            self.trim_series(self.history.series[&stream], stream, through, first_offset);
            return true;
        }
        if has_history {
            self.forget_history(stream);
        }
        self.trim_series(Series::LOG, stream, through, first_offset);
        true
    }

    /// Trims the part of a stream that is in one series.
    pub(in crate::log) fn trim_series(
        &mut self,
        series: Series,
        stream: StreamId,
        through: Version,
        first_offset: Offset,
    ) {
        let entry = self.index_of(series).stream(stream);
        let old_first = entry.map_or(Offset::ZERO, |entry| entry.first_offset());
        // The last of these summaries may be trimmed only in part.
        let summaries = self.summaries_in(series, stream, Version::ZERO);
        let summaries: Vec<_> = summaries
            .take_while(|(_, _, summary)| summary.base_offset < first_offset)
            .map(|(id, _, summary)| (id, summary))
            .collect();
        let index = if series == Series::LOG { &mut self.index } else { &mut self.history.index };
        for (id, summary) in summaries {
            let gone = index.trim_on_disk(&summary, old_first, first_offset);
            self.segments.get_mut(&id).expect("a segment indexed on disk is there").live_bytes -=
                gone;
            if summary.last <= through {
                self.segments.release(id);
            }
        }
        self.may_recycle = true;
        index.trim(stream, through, first_offset, |id| self.segments.release(id));
        let found = index.stream(stream).map(|entry| entry.first_offset());
        assert_eq!(found, Some(first_offset), "I12: {stream} is trimmed through {through}");
    }

    /// An upper bound on the version of the last block that a trim removes.
    pub(in crate::log) fn last_gone_after_trim(
        &self,
        stream: StreamId,
        through: Version,
        first_offset: Offset,
    ) -> Version {
        let is_in_history =
            self.history_of(stream).is_some() && through < self.index.trimmed_through(stream);
        let index = if is_in_history { &self.history.index } else { &self.index };
        index.last_gone_after_trim(stream, through, first_offset).min(through)
    }
}
