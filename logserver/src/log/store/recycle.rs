//! Recycles the segments that have no live block.

use core::ops::Range;
use std::collections::BTreeSet;

use common::{Cx, InjectedBug, Mark, Note, SegmentId, Sequence};

use super::Store;
use crate::log::files::Files;
use crate::log::io::Io;
use crate::log::meta::MetaSlots;
use crate::log::segments::{Seal, Segment};

/// The most segments that are recycled or removed at once. A trim may free thousands, and a lock must not
/// wait for all of them.
pub(super) const LEAVING_MAX: usize = 8;

impl Store {
    /// Recycles the segments whose blocks are all trimmed or dropped.
    pub(in crate::log) fn recycle(
        &mut self,
        cx: &mut Cx<'_>,
        io: &mut Io,
        files: &mut Files,
        meta: &mut MetaSlots,
        durable: Sequence,
    ) {
        // I13: a segment may go only after the trims and epoch starts that emptied it are persisted. Epoch
        // starts are checked here. Trims need no check, because a block counts as trimmed only once its trim
        // is persisted. Waiting for newer trims too could take forever, since they may never pause.
        if !self.may_recycle || !meta.knows_starts() {
            return;
        }
        self.may_recycle = false;
        self.retire_history(meta);
        // Keep the segment of the newest durable frame, because the chain continues from it after a restart.
        // A flush in flight may have started a later segment, but that flush may be torn.
        let mut from_last = self.segments.log.iter().rev();
        let newest = from_last.find(|(_, segment)| segment.first_sequence <= durable);
        let Some((newest, _)) = newest else { return };
        let newest = *newest;
        // A segment without live blocks need not be sealed first. Sealing waits for a commit, and on a full
        // disk that commit may need the segment that an interrupted recovery has used.
        let goes = |segment: &Segment| {
            (segment.live_streams == 0 || cx.has_bug(InjectedBug::RecycleLive))
                && segment.readers == 0
                && segment.seal != Seal::Sealing
        };
        let mut gone: BTreeSet<SegmentId> = self
            .segments
            .log
            .iter()
            .filter(|(id, segment)| **id < newest && goes(segment))
            .map(|(id, _)| *id)
            .collect();
        if gone.is_empty() {
            return;
        }
        let room = LEAVING_MAX.saturating_sub(io.leaving_count());
        if let Some(first_that_waits) = gone.iter().nth(room).copied() {
            cx.mark(Mark::RecycleWaited);
            self.recycles_later = true;
            drop(gone.split_off(&first_that_waits));
            if gone.is_empty() {
                return;
            }
        }
        // Before creating a gap, persist where the segment before it ends. Opening needs that end if the
        // segment's footer is lost.
        let stays = |id: SegmentId| self.segments.log.contains_key(&id) && !gone.contains(&id);
        let ends = self.segments.log.range(..newest);
        let ends = ends.filter(|(id, _)| stays(**id) && !stays(id.plus(1)));
        let ends = ends.map(|(id, segment)| (*id, segment.last.sequence)).collect();
        let recycled = self.gaps(stays);
        meta.set_gaps(ends, recycled);
        if !meta.knows_ends() {
            cx.mark(Mark::EndPersisted);
            self.may_recycle = true;
            return;
        }
        for id in gone {
            let segment = self.segments.log.remove(&id).expect("it was just found");
            cx.mark(Mark::SegmentRecycled);
            let listed = segment
                .segment_index
                .iter()
                .flat_map(|segment_index| segment_index.contents.summaries());
            cx.note(Note::Recycled {
                last_version: segment.last.version,
                streams: listed.map(|summary| (summary.stream, summary.last)).collect(),
            });
            files.retire(cx, io, segment.file(id), segment.file_bytes);
        }
    }

    /// The ranges of frames that are missing before and between the segments that `stays` selects.
    pub(in crate::log) fn gaps(&self, stays: impl Fn(SegmentId) -> bool) -> Vec<Range<Sequence>> {
        let (mut gaps, mut next) = (Vec::new(), Sequence(1));
        for (_, segment) in self.segments.log.iter().filter(|(id, _)| stays(**id)) {
            if next < segment.first_sequence {
                gaps.push(next..segment.first_sequence);
            }
            next = segment.last.sequence.plus(1);
        }
        gaps
    }

    /// Handles a completed recycling or removal. The next batch may start when none is pending.
    pub(in crate::log) fn handle_left(&mut self, io: &mut Io) {
        if self.recycles_later && io.leaving_count() == 0 {
            self.recycles_later = false;
            self.may_recycle = true;
        }
    }

    /// Makes the next call of `recycle` look at the segments again.
    pub(in crate::log) const fn allow_recycling(&mut self) {
        self.may_recycle = true;
    }
}
