//! Reads and caches the index pages of segments that are indexed on disk.
//!
//! A *lookup* reads the pages that one query lacks. A *run* is a range of pages that one disk request reads.
//!
//! ```text
//! Missing -> look_up -> runs, a few at a time -> all intact ---------------> cache -> LogEvent::LookedUp
//!                                             `-> damaged -> `reindex` rebuilds them -^
//! ```
//!
//! # Invariants
//! - A page that is read enters the cache only after a check of its node, segment, number and checksum.
//! - The pages of a lookup stay cached until the next lookup ends, however small the cache is. So the retried
//!   query finds them.
//! - A segment is not recycled while its index pages are being read.

use core::ops::Range;
use std::collections::{BTreeMap, BTreeSet, VecDeque};

use bytes::Bytes;
use common::disk::{DiskError, DiskOp, Lane, PAGE_BYTES};
use common::{Cx, Mark, SegmentId};

use super::disk_index::{Found, Missing};
use super::index::BlockRef;
use super::segments::SegmentIndex;
use super::{Edition, Log, LogEvent, Purpose};
use crate::format::contents::{PAGE_ENTRIES, PageEntry, PageOwner, check_index_page, page_entry};

/// The most runs of one lookup that are in flight at once.
const RUNS_IN_FLIGHT_MAX: usize = 2;
/// The most unneeded pages that are read in order to join two runs.
const GAP_PAGES_MAX: u32 = 4;

/// Identifies a lookup.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(crate) struct LookupId(u64);

/// An index page that a lookup keeps until it ends.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) struct HeldPage {
    pub(super) segment: SegmentId,
    pub(super) edition: Edition,
    pub(super) number: u32,
    pub(super) page: Bytes,
}

/// The cache of index pages, which evicts in insertion order, and the running lookups.
#[derive(Clone, Debug, Default)]
pub(super) struct IndexPages {
    /// Each page with the lookup that last inserted it.
    cached: BTreeMap<(SegmentId, u32), (LookupId, Bytes)>,
    order: VecDeque<(LookupId, (SegmentId, u32))>,
    next: u64,
    running: BTreeMap<LookupId, Running>,
}

#[derive(Clone, Debug)]
struct Running {
    segment: SegmentId,
    /// The runs that are not submitted yet.
    runs: VecDeque<Range<u32>>,
    in_flight: usize,
    pages: Vec<HeldPage>,
    /// The first error.
    damage: Option<String>,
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
        for (id, running) in &self.running {
            assert!(
                running.in_flight <= RUNS_IN_FLIGHT_MAX,
                "{id:?} has {} runs",
                running.in_flight
            );
            let is_waiting = running.in_flight > 0 || running.damage.is_some();
            assert!(is_waiting, "{id:?} waits for nothing: {running:?}");
        }
    }
}

impl Log {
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
    pub(super) fn entry(&self, segment: SegmentId, place: u32) -> PageEntry {
        self.entries(segment, place..place + 1).next().expect("one was asked for")
    }

    /// A range of entries of a segment's index. Their pages must be in memory.
    pub(super) fn entries(
        &self,
        segment: SegmentId,
        places: Range<u32>,
    ) -> impl Iterator<Item = PageEntry> + '_ {
        let segment_index = self.segments[&segment]
            .segment_index
            .as_ref()
            .expect("a segment indexed on disk is sealed");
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

    /// Starts to read the missing pages. [`LogEvent::LookedUp`] reports the result.
    pub(crate) fn look_up(&mut self, cx: &mut Cx<'_>, missing: Missing) -> LookupId {
        let Missing { segment, index_pages, present } = missing;
        let id = LookupId(self.index_pages.next);
        self.index_pages.next += 1;
        cx.mark(Mark::IndexRead);
        let mut near: Vec<Range<u32>> = Vec::new();
        for of in index_pages {
            match near.last_mut() {
                Some(last) if of.start <= last.end + GAP_PAGES_MAX => last.end = of.end,
                _ => near.push(of),
            }
        }
        let run = u32::try_from(cx.knobs.read_bytes / PAGE_BYTES).unwrap_or(u32::MAX).max(1);
        let runs = near.into_iter().flat_map(|of| {
            let Range { start, end } = of;
            (start..end).step_by(run as usize).map(move |first| first..end.min(first + run))
        });
        let runs: VecDeque<Range<u32>> = runs.collect();
        assert!(!runs.is_empty(), "nothing is missing of {segment}");
        self.hold(segment);
        let running = Running { segment, runs, in_flight: 0, pages: present, damage: None };
        self.index_pages.running.insert(id, running);
        self.read_index_pages(cx, id);
        id
    }

    fn read_index_pages(&mut self, cx: &mut Cx<'_>, id: LookupId) {
        loop {
            let running = self.index_pages.running.get_mut(&id).expect("the reading is running");
            if running.in_flight >= RUNS_IN_FLIGHT_MAX {
                return;
            }
            let Some(Range { start, end }) = running.runs.pop_front() else { return };
            running.in_flight += 1;
            let segment = running.segment;
            let holder = &self.segments[&segment];
            let index_pages_at = holder
                .segment_index
                .as_ref()
                .expect("a segment indexed on disk is sealed")
                .index_pages_at;
            let file = holder.file(segment);
            let op = DiskOp::Read {
                file,
                offset: index_pages_at + u64::from(start) * PAGE_BYTES,
                bytes: u64::from(end - start) * PAGE_BYTES,
            };
            self.request(
                cx,
                Lane::Background,
                Purpose::IndexPages { id, index_pages: start..end },
                op,
            );
        }
    }

    pub(super) fn handle_index_pages(
        &mut self,
        cx: &mut Cx<'_>,
        id: LookupId,
        index_pages: Range<u32>,
        result: Result<Bytes, DiskError>,
    ) {
        let owner = self.page_owner(self.index_pages.running[&id].segment);
        let running = self.index_pages.running.get_mut(&id).expect("the reading is running");
        let (segment, edition) = (running.segment, self.segments[&running.segment].edition);
        running.in_flight -= 1;
        let read = result.map_err(|error| error.to_string()).and_then(|bytes| {
            for (place, index_page) in index_pages.clone().enumerate() {
                let at = place * PAGE_BYTES as usize;
                let page =
                    bytes.get(at..at + PAGE_BYTES as usize).ok_or("the file is too short")?;
                check_index_page(page, owner, index_page)
                    .map_err(|error| format!("index page {index_page}: {error}"))?;
                let page = bytes.slice(at..at + PAGE_BYTES as usize);
                running.pages.push(HeldPage { segment, edition, number: index_page, page });
            }
            Ok(())
        });
        if let Err(what) = read {
            running.damage.get_or_insert(what);
        }
        if running.in_flight > 0 || !running.runs.is_empty() {
            return self.read_index_pages(cx, id);
        }
        self.unpin_segment(segment);
        match &self.index_pages.running[&id].damage {
            Some(_) => self.reindex(cx, segment, id),
            None => self.end_lookup(cx, id, Ok(())),
        }
    }

    /// The identity against which a segment's index pages are checked.
    pub(super) fn page_owner(&self, segment: SegmentId) -> PageOwner {
        let segment_index = self.segments[&segment]
            .segment_index
            .as_ref()
            .expect("a segment indexed on disk is sealed");
        segment_index.contents.page_owner(self.node, segment)
    }

    /// Ends a lookup: caches the pages if they were intact, and reports `result` to the role.
    pub(super) fn end_lookup(&mut self, cx: &Cx<'_>, id: LookupId, result: Result<(), String>) {
        let mut running = self.index_pages.running.remove(&id).expect("the reading is running");
        assert_eq!(running.in_flight, 0, "{id:?} still reads");
        if result.is_ok() && running.damage.is_none() {
            // Another segment of the query may have been compacted meanwhile.
            running.pages.retain(|held| self.has_edition(held.segment, held.edition));
            self.index_pages.keep(id, running.pages, cx.knobs.index_bytes_max);
        }
        let segment = running.segment;
        self.events.push(LogEvent::LookedUp { id, segment, result });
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
