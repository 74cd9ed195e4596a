//! Rebuilds the index pages of a sealed segment from its frames, after a page was found damaged.
//!
//! ```text
//! damaged page -> walk the frames -> all index pages -> cache, for the waiting lookups
//!                      |                    `-> written over the old pages
//!                      `-> damaged too: the waiting lookups fail
//! ```
//!
//! Only the frame heads are needed, so corrupt bodies do not matter. A failed rebuild is not retried for
//! `mend_retry_ms`.
//!
//! A crash during the write is harmless, because it puts the original bytes at their original offset. To
//! confirm that, the rebuilt entries are first compared with the footer's contents in memory.

use std::collections::BTreeMap;
use std::time::Duration;

use common::disk::{DiskOp, Lane, PAGE_BYTES};
use common::{Cx, Mark, Payload, SegmentId, Sequence, Time};

use super::Log;
use super::io::Purpose;
use super::lookup::{HeldPage, LookupId};
use super::walk::Goal;
use crate::format::contents::{Contents, PageEntry, encode_index_pages};
use crate::format::scan::ScannedFrame;

/// The segments whose index could not be rebuilt, with the time and the reason.
#[derive(Clone, Debug, Default)]
pub(super) struct FailedReindexes {
    failed: BTreeMap<SegmentId, (Time, String)>,
}

/// An index rebuild in progress.
#[derive(Clone, Debug)]
pub(super) struct Reindex {
    /// The entries found so far.
    entries: Vec<PageEntry>,
    waiting: Vec<LookupId>,
}

impl Reindex {
    pub(super) const fn is_awaited(&self) -> bool {
        !self.waiting.is_empty()
    }

    /// Collects those blocks of a frame that the index lists: they were live when the segment was sealed.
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
    /// Starts or joins a rebuild of the segment's index. Lookup `id` ends with its result.
    pub(super) fn reindex(&mut self, cx: &mut Cx<'_>, segment: SegmentId, id: LookupId) {
        for goal in self.walks.goals(segment) {
            if let Goal::Reindex(reindex) = goal {
                return reindex.waiting.push(id);
            }
        }
        let rest = Duration::from_millis(cx.knobs.mend_retry_ms);
        self.failed_reindexes.failed.retain(|_, (at, _)| at.plus(rest) > cx.now);
        if let Some((_, what)) = self.failed_reindexes.failed.get(&segment) {
            let what = what.clone();
            return self.lookups.end(cx, &mut self.io, &mut self.store, id, Err(what));
        }
        cx.mark(Mark::Refiled);
        let reindex = Reindex { entries: Vec::new(), waiting: vec![id] };
        self.walks.begin(cx, &mut self.io, &mut self.store, segment, Goal::Reindex(reindex));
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
        let holder = &self.store.segments()[&segment];
        let segment_index = self.store.segment_index(segment);
        if Contents::of(&entries).as_ref() != Ok(&segment_index.contents) {
            let whole = holder.last.sequence;
            let what = format!(
                "an index page of segment {segment} is damaged, and its frames, read up to {last} of \
                 {whole}, do not replace it"
            );
            self.store.unpin(segment);
            self.failed_reindexes.failed.insert(segment, (cx.now, what.clone()));
            waiting.into_iter().for_each(|id| {
                self.lookups.end(cx, &mut self.io, &mut self.store, id, Err(what.clone()))
            });
            return;
        }
        let pages = encode_index_pages(self.store.page_owner(segment), &entries);
        let page = |number: u32| {
            let at = number as usize * PAGE_BYTES as usize;
            let page = pages.slice(at..at + PAGE_BYTES as usize);
            HeldPage { segment, edition: holder.edition, number, page }
        };
        let all = (0..segment_index.contents.page_count()).map(page).collect();
        let offset = segment_index.index_pages_at;
        self.store.cache_pages(cx, waiting[0], all);
        waiting
            .into_iter()
            .for_each(|id| self.lookups.end(cx, &mut self.io, &mut self.store, id, Ok(())));
        let op = DiskOp::Write {
            file: self.store.segments()[&segment].file(segment),
            offset,
            data: Payload::from(pages),
            durable: true,
        };
        self.io.request(cx, Lane::Background, Purpose::Reindexed(segment), op);
    }
}
