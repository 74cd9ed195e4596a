//! Making the leaves of a sealed segment anew: the disk has lost one, and the frames say the same.
//!
//! ```text
//! damaged leaf -> read the frames, one piece after the other -> all leaves -> cache, for who waits
//!                      `-> damaged, too: who waits is told          `-> written over the old ones
//! ```
//!
//! What was in vain is not tried again for `mend_retry_ms`. Only heads of frames are needed: damaged
//! bodies are no obstacle. The new leaves are the same bytes at the same place, so a crash in between
//! harms nothing; and the contents in memory vouch that they are the same.

use std::collections::BTreeMap;
use std::time::Duration;

use common::disk::{DiskOp, Lane, PAGE_BYTES};
use common::{Cx, Mark, Payload, SegmentId, Sequence, Time};

use super::index_pages::LookupId;
use super::walk::Goal;
use super::{Log, Purpose};
use crate::format::contents::{Contents, PageEntry, encode_index_pages};
use crate::format::scan::ScannedFrame;

/// Segments whose leaves could not be made anew: since when, and why.
#[derive(Clone, Debug, Default)]
pub(super) struct Refiles {
    failed: BTreeMap<SegmentId, (Time, String)>,
}

/// New leaves in the making.
#[derive(Clone, Debug)]
pub(super) struct Reindex {
    /// Blocks that the segment lists.
    entries: Vec<PageEntry>,
    waiting: Vec<LookupId>,
}

impl Reindex {
    pub(super) const fn is_awaited(&self) -> bool {
        !self.waiting.is_empty()
    }

    /// Takes the blocks of a frame that the segment listed when it was sealed: neither trimmed nor dropped.
    pub(super) fn take(&mut self, contents: &Contents, frame: &ScannedFrame) {
        for (place, entry) in frame.entries.iter().enumerate() {
            let summary = contents.summary(entry.stream);
            if summary.is_some_and(|summary| summary.base_offset <= entry.base_offset) {
                self.entries.push(frame.page_entry(place, entry));
            }
        }
    }
}

impl Log {
    /// Makes the leaves of a segment anew; `id` waits for them.
    pub(super) fn reindex(&mut self, cx: &mut Cx<'_>, segment: SegmentId, id: LookupId) {
        for goal in self.walks.goals(segment) {
            if let Goal::Reindex(reindex) = goal {
                return reindex.waiting.push(id);
            }
        }
        let rest = Duration::from_millis(cx.knobs.mend_retry_ms);
        self.refiles.failed.retain(|_, (at, _)| at.plus(rest) > cx.now);
        if let Some((_, what)) = self.refiles.failed.get(&segment) {
            let what = what.clone();
            return self.end_lookup(cx, id, Err(what));
        }
        cx.mark(Mark::Refiled);
        let reindex = Reindex { entries: Vec::new(), waiting: vec![id] };
        self.begin_walk(cx, segment, Goal::Reindex(reindex));
    }

    pub(super) fn end_reindex(
        &mut self,
        cx: &mut Cx<'_>,
        segment: SegmentId,
        reindex: Reindex,
        last: Sequence,
    ) {
        let Reindex { mut entries, waiting } = reindex;
        entries.sort_unstable_by_key(|entry| (entry.stream, entry.version));
        let holder = &self.segments[&segment];
        let shelf = holder.shelf.as_ref().expect("a filed segment is sealed");
        if Contents::of(&entries).as_ref() != Ok(&shelf.contents) {
            let whole = holder.last.sequence;
            let what = format!(
                "a leaf of segment {segment} is damaged, and its frames, read up to {last} of {whole}, \
                 do not replace it"
            );
            self.let_go(segment);
            self.refiles.failed.insert(segment, (cx.now, what.clone()));
            waiting.into_iter().for_each(|id| self.end_lookup(cx, id, Err(what.clone())));
            return;
        }
        let pages = encode_index_pages(self.page_owner(segment), &entries);
        let page = |index_page: u32| {
            let at = index_page as usize * PAGE_BYTES as usize;
            (index_page, pages.slice(at..at + PAGE_BYTES as usize))
        };
        let all = (0..shelf.contents.page_count()).map(page).collect();
        let offset = shelf.index_pages_at;
        self.index_pages.keep(waiting[0], segment, all, cx.knobs.index_bytes_max);
        waiting.into_iter().for_each(|id| self.end_lookup(cx, id, Ok(())));
        let op = DiskOp::Write {
            file: self.segments[&segment].file(segment),
            offset,
            data: Payload::from(pages),
            durable: true,
        };
        self.request(cx, Lane::Background, Purpose::Refiled(segment), op);
    }
}
