//! Reads all frames of a sealed segment in order, for an index rebuild or a compaction. This is called a
//! *walk*.
//!
//! ```text
//! begin_walk -> read -> frames -> read -> .. -> the last frame, or damage -> end of the walk
//!                         `-> `reindex`: rebuilds the index pages from the frame heads
//!                         `-> `compact`: copies the live blocks into a smaller segment
//! ```
//!
//! A walk has one read in flight at a time. The segment is kept until the walk ends.

use std::collections::BTreeMap;

use bytes::Bytes;
use common::disk::{DiskError, DiskOp, Lane, PAGE_BYTES};
use common::{Cx, SegmentId, Sequence};

use super::builder::SegmentBuilder;
use super::io::Io;
use super::meta::MetaSlots;
use super::reindex::Reindex;
use super::store::Store;
use super::{Log, Purpose};
use crate::format::scan::{ScanStart, ScannedFrame, Scanner};

/// Identifies a walk.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(super) struct WalkId(u64);

#[derive(Clone, Debug, Default)]
pub(super) struct Walks {
    next: u64,
    running: BTreeMap<WalkId, Walk>,
}

#[derive(Clone, Debug)]
struct Walk {
    segment: SegmentId,
    scanner: Scanner,
    /// The last frame that was read.
    last: Sequence,
    goal: Goal,
}

/// The consumer of a walk's frames.
#[derive(Clone, Debug)]
pub(super) enum Goal {
    Reindex(Reindex),
    Compact(SegmentBuilder),
}

impl Walks {
    /// The goals of the running walks over `segment`.
    pub(super) fn goals(&mut self, segment: SegmentId) -> impl Iterator<Item = &mut Goal> {
        let walks = self.running.values_mut().filter(move |walk| walk.segment == segment);
        walks.map(|walk| &mut walk.goal)
    }

    /// Reads the frames of a sealed segment for a goal.
    pub(super) fn begin(
        &mut self,
        cx: &mut Cx<'_>,
        io: &mut Io,
        store: &mut Store,
        segment: SegmentId,
        goal: Goal,
    ) {
        store.pin(segment);
        let holder = &store.segments()[&segment];
        let start = ScanStart {
            durable_at_least: holder.last.sequence,
            has_gaps: holder.edition.has_gaps(),
            ..ScanStart::from(&holder.header(store.node(), segment))
        };
        let scanner = match &goal {
            Goal::Reindex(_) => Scanner::of_heads(start),
            Goal::Compact(_) => Scanner::new(start),
        };
        let id = WalkId(self.next);
        self.next += 1;
        let walk = Walk { segment, scanner, last: Sequence::ZERO, goal };
        self.running.insert(id, walk);
        self.walk_on(cx, io, store, id, cx.knobs.read_bytes);
    }

    fn walk_on(&mut self, cx: &mut Cx<'_>, io: &mut Io, store: &Store, id: WalkId, bytes_max: u64) {
        let walk = &self.running[&id];
        let holder = &store.segments()[&walk.segment];
        let offset = walk.scanner.fed_bytes();
        assert!(offset < holder.file_bytes, "{} is read from {offset}", walk.segment);
        let bytes = bytes_max.min(holder.file_bytes - offset);
        let op = DiskOp::Read { file: holder.file(walk.segment), offset, bytes };
        io.request(cx, Lane::Background, Purpose::Walk { id, bytes }, op);
    }

    fn take_frame(&mut self, store: &Store, meta: &MetaSlots, id: WalkId, frame: &ScannedFrame) {
        let (segment, header) = (self.running[&id].segment, &frame.header);
        let blocks = frame.entries.iter().copied().zip(&frame.bodies);
        let live =
            blocks.filter(|(entry, _)| header.version > store.live_after(segment, entry.stream));
        let live = Vec::from_iter(live);
        let walk = self.running.get_mut(&id).expect("its frames are being read");
        assert!(walk.last < header.sequence, "{} after {}", header.sequence, walk.last);
        walk.last = header.sequence;
        if !segment.is_history() && meta.is_dropped(header.epoch, header.version) {
            return;
        }
        let holder = &store.segments()[&segment];
        let contents = &holder.segment_index.as_ref().expect("a sealed segment is listed").contents;
        match &mut walk.goal {
            Goal::Reindex(reindex) => reindex.take(contents, frame),
            Goal::Compact(builder) => builder.push(header, live.into_iter()),
        }
    }

    pub(super) fn check(&self) {
        for (id, walk) in &self.running {
            if let Goal::Reindex(reindex) = &walk.goal {
                assert!(
                    reindex.is_awaited(),
                    "nobody waits for the leaves of {} ({id:?})",
                    walk.segment
                );
            }
        }
    }
}

impl Log {
    pub(super) fn handle_walked(
        &mut self,
        cx: &mut Cx<'_>,
        id: WalkId,
        bytes: u64,
        result: Result<Bytes, DiskError>,
    ) {
        // Halve a failed read down to one page, so that a bad sector costs only that page.
        if result.is_err() && bytes > PAGE_BYTES {
            return self.walks.walk_on(
                cx,
                &mut self.io,
                &self.store,
                id,
                (bytes / 2).next_multiple_of(PAGE_BYTES),
            );
        }
        let walk = self.walks.running.get_mut(&id).expect("its frames are being read");
        let frames = match result.ok().filter(|data| data.len() as u64 == bytes) {
            Some(data) => walk.scanner.feed(data),
            None => walk.scanner.hole(bytes),
        };
        for frame in &frames {
            self.walks.take_frame(&self.store, &self.meta, id, frame);
        }
        let walk = &self.walks.running[&id];
        let holder = &self.store.segments()[&walk.segment];
        let end = holder.frames_end;
        let is_over = walk.scanner.fed_bytes() >= end || walk.scanner.is_settled();
        if !is_over {
            return self.walks.walk_on(cx, &mut self.io, &self.store, id, cx.knobs.read_bytes);
        }
        let Walk { segment, goal, last, .. } =
            self.walks.running.remove(&id).expect("it was just looked at");
        match goal {
            Goal::Reindex(reindex) => self.end_reindex(cx, segment, reindex, last),
            Goal::Compact(builder) => self.end_compact(cx, segment, builder),
        }
    }
}
