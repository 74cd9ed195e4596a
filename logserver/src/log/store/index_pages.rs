//! Caches the index pages of segments that are indexed on disk. `lookup` reads them.

use core::ops::Range;
use std::collections::{BTreeMap, BTreeSet, VecDeque};

use bytes::Bytes;
use common::disk::PAGE_BYTES;
use common::{Cx, SegmentId};

use super::Store;
use super::disk_index::{Found, Missing};
use crate::format::contents::{PAGE_ENTRIES, PageEntry, PageOwner, page_entry};
use crate::log::index::BlockRef;
use crate::log::lookup::{HeldPage, LookupId};
use crate::log::segments::SegmentIndex;

/// The cache of index pages, which evicts in insertion order.
#[derive(Clone, Debug, Default)]
pub(super) struct IndexPages {
    /// Each page with the lookup that last inserted it.
    cached: BTreeMap<(SegmentId, u32), (LookupId, Bytes)>,
    order: VecDeque<(LookupId, (SegmentId, u32))>,
}

impl IndexPages {
    fn page(&self, segment: SegmentId, index_page: u32) -> Option<&Bytes> {
        self.cached.get(&(segment, index_page)).map(|(_, page)| page)
    }

    /// Caches all pages of a lookup, and evicts older pages to make room.
    pub(super) fn keep(&mut self, id: LookupId, pages: Vec<HeldPage>, bytes_max: u64) {
        let room = (bytes_max / PAGE_BYTES) as usize;
        while !self.order.is_empty() && self.cached.len() + pages.len() > room {
            let (by, index_page) = self.order.pop_front().expect("it is not empty");
            if self.cached.get(&index_page).is_some_and(|(last, _)| *last == by) {
                self.cached.remove(&index_page);
            }
        }
        for HeldPage { segment, number, page, .. } in pages {
            assert_eq!(page.len() as u64, PAGE_BYTES, "index page {number} of {segment} is a page");
            self.cached.insert((segment, number), (id, page));
            self.order.push_back((id, (segment, number)));
        }
    }

    /// Evicts a segment's pages, because a compaction has replaced them.
    pub(super) fn forget(&mut self, segment: SegmentId) {
        self.cached.retain(|(of, _), _| *of != segment);
    }

    pub(super) fn bytes(&self) -> u64 {
        self.cached.len() as u64 * PAGE_BYTES
    }

    pub(super) fn check(&self) {
        assert!(self.cached.len() <= self.order.len(), "an index page is never let go");
    }
}

impl Store {
    pub(in crate::log) fn cache_pages(&mut self, cx: &Cx<'_>, id: LookupId, pages: Vec<HeldPage>) {
        self.index_pages.keep(id, pages, cx.knobs.index_bytes_max);
    }

    /// Succeeds if these index pages are all in memory. Otherwise returns those that the first incomplete
    /// segment lacks.
    pub(super) fn need(&self, wanted: impl Iterator<Item = (SegmentId, Range<u32>)>) -> Found<()> {
        let is_on_disk = |(segment, _): &(SegmentId, _)| {
            let segment_index = self.segments[segment].segment_index.as_ref();
            segment_index.expect("a segment indexed on disk is sealed").index_pages.is_none()
        };
        let wanted = wanted.filter(is_on_disk);
        let wanted = wanted.flat_map(|(segment, pages)| pages.map(move |page| (segment, page)));
        let mut missing =
            Missing { segment: SegmentId::ZERO, index_pages: Vec::new(), present: Vec::new() };
        for (segment, number) in BTreeSet::from_iter(wanted) {
            match (self.index_pages.page(segment, number), missing.index_pages.last_mut()) {
                (Some(page), _) => {
                    let (edition, page) = (self.segments[&segment].edition, page.clone());
                    missing.present.push(HeldPage { segment, edition, number, page });
                }
                (None, Some(_)) if segment != missing.segment => {}
                (None, Some(last)) if last.end == number => last.end += 1,
                (None, _) => {
                    missing.segment = segment;
                    missing.index_pages.push(number..number + 1);
                }
            }
        }
        if missing.index_pages.is_empty() { Ok(()) } else { Err(missing) }
    }

    /// Entry number `place` of a segment's index. Its page must be in memory.
    pub(in crate::log) fn entry(&self, segment: SegmentId, place: u32) -> PageEntry {
        self.entries(segment, place..place + 1).next().expect("one was asked for")
    }

    /// A range of entries of a segment's index. Their pages must be in memory.
    pub(in crate::log) fn entries(
        &self,
        segment: SegmentId,
        places: Range<u32>,
    ) -> impl Iterator<Item = PageEntry> + '_ {
        let segment_index = self.segment_index(segment);
        let size = PAGE_ENTRIES as u32;
        (places.start / size..places.end.div_ceil(size)).flat_map(move |index_page| {
            let page = self.index_page(segment, segment_index, index_page);
            let places =
                places.start.max(index_page * size)..places.end.min((index_page + 1) * size);
            places.map(move |place| page_entry(page, place))
        })
    }

    /// An index page, which must be in memory.
    pub(super) fn index_page<'a>(
        &'a self,
        segment: SegmentId,
        segment_index: &'a SegmentIndex,
        index_page: u32,
    ) -> &'a [u8] {
        match &segment_index.index_pages {
            Some(pages) => &pages[index_page as usize * PAGE_BYTES as usize..],
            None => self
                .index_pages
                .page(segment, index_page)
                .expect("its index page was needed before"),
        }
    }

    /// The identity against which a segment's index pages are checked.
    pub(in crate::log) fn page_owner(&self, segment: SegmentId) -> PageOwner {
        let segment_index = self.segment_index(segment);
        segment_index.contents.page_owner(self.node, segment)
    }

    /// The approximate memory use of all indexes, in bytes.
    pub(crate) fn index_bytes(&self) -> u64 {
        let segments = || self.segments.starting_at(SegmentId::ZERO).map(|(_, segment)| segment);
        let segment_indexes = segments().filter_map(|segment| segment.segment_index.as_ref());
        let listed: usize =
            segment_indexes.map(|segment_index| segment_index.contents.memory_bytes()).sum();
        let resident = self.index.resident_count() * size_of::<BlockRef>() as u64;
        let times: usize = segments().map(|segment| segment.times.memory_bytes()).sum();
        (listed + times) as u64 + resident + self.index_pages.bytes()
    }
}
