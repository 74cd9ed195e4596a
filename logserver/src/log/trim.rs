//! Applies a persisted trim to the index and the segments (I13).

use common::{Offset, StreamId, Version};

use super::{Log, segments};

impl Log {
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
        let before = self.index.trimmed_through(stream);
        if through <= before {
            return false;
        }
        let old_first =
            self.index.stream(stream).map_or(Offset::ZERO, |entry| entry.first_offset());
        // The last of these summaries may be trimmed only in part.
        let summaries = self.summaries_after(stream, before);
        let summaries: Vec<_> = summaries
            .take_while(|(_, _, summary)| summary.base_offset < first_offset)
            .map(|(id, _, summary)| (id, summary))
            .collect();
        for (id, summary) in summaries {
            let gone = self.index.trim_on_disk(&summary, old_first, first_offset);
            self.segments.get_mut(&id).expect("a segment indexed on disk is there").live_bytes -=
                gone;
            if summary.last <= through {
                segments::release(&mut self.segments, id);
            }
        }
        self.may_recycle = true;
        let segments = &mut self.segments;
        self.index.trim(stream, through, first_offset, |id| segments::release(segments, id));
        let found = self.index.stream(stream).map(|entry| entry.first_offset());
        assert_eq!(found, Some(first_offset), "I12: {stream} is trimmed through {through}");
        true
    }

    /// How many segments the log has.
    pub(crate) fn segment_count(&self) -> usize {
        self.segments.len()
    }

    /// How many spares are ready, including the next segment.
    pub(crate) fn spare_count(&self) -> usize {
        self.files.spare_count() + usize::from(self.files.next_is_ready())
    }

    /// Whether frames wait because no segment has room for them.
    pub(crate) fn waits_for_segment(&self) -> bool {
        self.flight.is_none() && !self.gathering.is_empty()
    }
}
