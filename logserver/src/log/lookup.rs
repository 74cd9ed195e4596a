//! Reads the index pages of segments that are indexed on disk.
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
use std::collections::{BTreeMap, VecDeque};

use bytes::Bytes;
use common::disk::{DiskError, DiskOp, Lane, PAGE_BYTES};
use common::{Cx, Mark, SegmentId};

use super::io::Io;
use super::store::Store;
use super::store::disk_index::Missing;
use super::{Edition, Log, LogEvent, Purpose};
use crate::format::contents::check_index_page;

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

/// The running lookups.
#[derive(Clone, Debug, Default)]
pub(super) struct Lookups {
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

impl Log {
    /// Starts to read the missing pages. [`LogEvent::LookedUp`] reports the result.
    pub(crate) fn look_up(&mut self, cx: &mut Cx<'_>, missing: Missing) -> LookupId {
        let Missing { segment, index_pages, present } = missing;
        let id = LookupId(self.lookups.next);
        self.lookups.next += 1;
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
        self.store.pin(segment);
        let running = Running { segment, runs, in_flight: 0, pages: present, damage: None };
        self.lookups.running.insert(id, running);
        self.lookups.read_on(cx, &mut self.io, &self.store, id);
        id
    }

    pub(super) fn handle_index_pages(
        &mut self,
        cx: &mut Cx<'_>,
        id: LookupId,
        index_pages: Range<u32>,
        result: Result<Bytes, DiskError>,
    ) {
        let owner = self.store.page_owner(self.lookups.running[&id].segment);
        let running = self.lookups.running.get_mut(&id).expect("the reading is running");
        let (segment, edition) = (running.segment, self.store.segments()[&running.segment].edition);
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
            return self.lookups.read_on(cx, &mut self.io, &self.store, id);
        }
        self.store.unpin(segment);
        match &self.lookups.running[&id].damage {
            Some(_) => self.reindex(cx, segment, id),
            None => self.lookups.end(cx, &mut self.io, &mut self.store, id, Ok(())),
        }
    }
}

impl Lookups {
    pub(super) fn read_on(&mut self, cx: &mut Cx<'_>, io: &mut Io, store: &Store, id: LookupId) {
        loop {
            let running = self.running.get_mut(&id).expect("the reading is running");
            if running.in_flight >= RUNS_IN_FLIGHT_MAX {
                return;
            }
            let Some(Range { start, end }) = running.runs.pop_front() else { return };
            running.in_flight += 1;
            let segment = running.segment;
            let holder = &store.segments()[&segment];
            let index_pages_at = store.segment_index(segment).index_pages_at;
            let file = holder.file(segment);
            let op = DiskOp::Read {
                file,
                offset: index_pages_at + u64::from(start) * PAGE_BYTES,
                bytes: u64::from(end - start) * PAGE_BYTES,
            };
            io.request(
                cx,
                Lane::Background,
                Purpose::IndexPages { id, index_pages: start..end },
                op,
            );
        }
    }

    /// Ends a lookup: caches the pages if they were intact, and reports `result` to the role.
    pub(super) fn end(
        &mut self,
        cx: &Cx<'_>,
        io: &mut Io,
        store: &mut Store,
        id: LookupId,
        result: Result<(), String>,
    ) {
        let mut running = self.running.remove(&id).expect("the reading is running");
        assert_eq!(running.in_flight, 0, "{id:?} still reads");
        if result.is_ok() && running.damage.is_none() {
            // Another segment of the query may have been compacted meanwhile.
            running.pages.retain(|held| store.has_edition(held.segment, held.edition));
            store.cache_pages(cx, id, running.pages);
        }
        let segment = running.segment;
        io.emit(LogEvent::LookedUp { id, segment, result });
    }

    pub(super) fn check(&self) {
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
