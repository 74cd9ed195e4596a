//! Reads the whole log periodically, to find corruption while other replicas can still repair it.
//!
//! ```text
//! open --delay--> list a segment's blocks --> read some, in file order --corrupt--> block repair
//!          ^                 ^                  | pause to stay within `scrub_bytes_per_second`
//!          |                 `-- next segment <-+-> next blocks
//!          `-- `scrub_rest_ms` <-- no segment is left
//! ```
//!
//! The scrub reads only live, durable data: block bodies, and the index pages that locate them. It does not
//! check frame headers or footers; `millrace inspect verify` does. One read is in progress at a time, of at
//! most `read_bytes` or a single block.
//!
//! A pass covers the segments that exist when it begins, so it ends even if the log grows faster than it is
//! read. Progress is not persisted. Each process starts its passes at a random segment and wraps around, so
//! that frequent restarts do not leave the same segments unread. Segments in which an earlier process
//! has found damage are read first, and without the delay.

use core::time::Duration;
use std::collections::{BTreeSet, VecDeque};

use bytes::Bytes;
use common::{Cx, InjectedBug, Mark, Note, SegmentId, StreamId, Time};

use super::block::{Finder, Repairs};
use crate::log::index::BlockRef;
use crate::log::{Log, ReadFailure, ReadId};
use crate::role::lookup::{IndexLookups, Then};
use crate::timer::LogTimer;

/// The longest delay before the first pass, which leaves the disk to clients after a start.
const SETTLING: Duration = Duration::from_secs(60);

/// A pass over the log.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct ScrubPass {
    /// When it began.
    pub began: Time,
    /// When it ended, or `None` while it is in progress.
    pub ended: Option<Time>,
    /// Blocks that it has read.
    pub blocks: u64,
    /// Bytes of block bodies that it has read.
    pub bytes: u64,
    /// Blocks that were damaged.
    pub damaged: u64,
}

/// The progress of the scrub.
#[derive(Clone, Debug, Default)]
pub(in crate::role) struct Scrub {
    /// Where every pass of this process starts.
    first: Option<SegmentId>,
    /// Segments that had damage before the restart, until they are read again.
    pub(in crate::role) suspects: BTreeSet<SegmentId>,
    /// The segments that the pass has not reached.
    remaining: VecDeque<SegmentId>,
    /// The segment that is being read.
    segment: SegmentId,
    /// The segment's remaining blocks, in file order.
    blocks: VecDeque<(StreamId, BlockRef)>,
    /// The read in progress: its id, its block count, and the bytes from its first block through its last.
    reading: Option<(ReadId, u64, u64)>,
    /// The pass under way.
    pass: Option<ScrubPass>,
    /// The last one that ended.
    last: Option<ScrubPass>,
}

/// The progress of the scrub, for status pages.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct ScrubStatus {
    /// The pass under way.
    pub pass: Option<ScrubPass>,
    /// The segment that the pass has reached.
    pub segment: Option<SegmentId>,
    /// The last completed pass.
    pub last: Option<ScrubPass>,
}

impl Scrub {
    pub(in crate::role) fn is_reading(&self, id: ReadId) -> bool {
        self.reading.is_some_and(|(reading, _, _)| reading == id)
    }

    pub(in crate::role) fn status(&self) -> ScrubStatus {
        let segment = self.pass.map(|_| self.segment);
        ScrubStatus { pass: self.pass, segment, last: self.last }
    }

    fn begin_pass(&mut self, cx: &mut Cx<'_>, mut segments: Vec<SegmentId>) {
        assert!(self.remaining.is_empty(), "the last pass has left {:?}", self.remaining);
        if !segments.is_empty() {
            let first = *self.first.get_or_insert_with(|| *cx.rng.pick(&segments));
            let older = segments.partition_point(|id| *id < first);
            segments.rotate_left(older);
        }
        self.suspects.retain(|id| segments.contains(id));
        segments.sort_by_key(|id| !self.suspects.contains(id));
        self.remaining = segments.into();
        self.pass = Some(ScrubPass { began: cx.now, ended: None, blocks: 0, bytes: 0, damaged: 0 });
    }

    /// Schedules the first pass. Called when the log has been opened.
    pub(in crate::role) fn begin(&mut self, cx: &mut Cx<'_>) {
        assert!(self.pass.is_none(), "the first pass comes later");
        if cx.knobs.scrub_bytes_per_second == 0 {
            return self.suspects.clear();
        }
        let delay = if self.suspects.is_empty() { SETTLING } else { Duration::ZERO };
        cx.arm_after(
            LogTimer::Scrub.key(),
            delay.min(Duration::from_millis(cx.knobs.scrub_rest_ms)),
        );
    }

    /// Reads the next blocks, or ends the pass.
    pub(in crate::role) fn handle_timer(
        &mut self,
        cx: &mut Cx<'_>,
        log: &mut Log,
        lookups: &mut IndexLookups,
    ) {
        assert!(self.reading.is_none(), "one read at a time");
        if !log.is_open() || log.is_stopping() {
            return;
        }
        if self.pass.is_none() {
            self.begin_pass(cx, log.store().segment_ids().collect());
        }
        self.read_on(cx, log, lookups);
    }

    /// Reads the next blocks of the segment, or goes on with the next one.
    fn read_on(&mut self, cx: &mut Cx<'_>, log: &mut Log, lookups: &mut IndexLookups) {
        let blocks = self.next_blocks(log, cx.knobs.read_bytes);
        let (Some((_, first)), Some((_, last))) = (blocks.first(), blocks.last()) else {
            return self.next_segment(cx, log, lookups);
        };
        assert!(
            first.at <= last.at && first.segment == self.segment,
            "a pass goes on in {}: {first:?} to {last:?}",
            self.segment
        );
        let extent = last.at + u64::from(last.bytes) - first.at;
        let count = blocks.len() as u64;
        let pass = self.pass.as_mut().expect("a read is part of a pass");
        pass.bytes += blocks.iter().map(|(_, block)| u64::from(block.bytes)).sum::<u64>();
        pass.blocks += count;
        let id = log.read(cx, blocks);
        self.reading = Some((id, count, extent));
    }

    /// The next blocks that are still live: one, or more within `bytes_max` from the first.
    fn next_blocks(&mut self, log: &Log, bytes_max: u64) -> Vec<(StreamId, BlockRef)> {
        let mut next: Vec<(StreamId, BlockRef)> = Vec::new();
        while let Some((stream, block)) = self.blocks.front().copied() {
            let end = block.at + u64::from(block.bytes);
            if next.first().is_some_and(|(_, first)| end > first.at + bytes_max) {
                break;
            }
            self.blocks.pop_front();
            if log.store().is_live(stream, &block) {
                next.push((stream, block));
            }
        }
        next
    }

    /// Lists the next segment, or ends the pass.
    fn next_segment(&mut self, cx: &mut Cx<'_>, log: &mut Log, lookups: &mut IndexLookups) {
        assert!(self.blocks.is_empty(), "blocks of {} are left", self.segment);
        self.suspects.retain(|id| self.remaining.contains(id));
        let Some(segment) = self.remaining.pop_front() else {
            let pass = self.pass.take().expect("a pass ends once");
            let ended = ScrubPass { ended: Some(cx.now), ..pass };
            (self.last, self.segment) = (Some(ended), SegmentId::ZERO);
            cx.mark(Mark::ScrubEnded);
            cx.note(Note::Scrubbed { blocks: ended.blocks, damaged: ended.damaged });
            return cx
                .arm_after(LogTimer::Scrub.key(), Duration::from_millis(cx.knobs.scrub_rest_ms));
        };
        self.segment = segment;
        // Read the index pages from disk even if they are cached, to verify them too.
        match log.store().all_index_pages(segment) {
            Some(index_pages) => lookups.seek(cx, log, index_pages, Then::Scrub),
            None => self.list_segment(cx, log, lookups),
        }
    }

    /// Lists the live blocks of the current segment and begins to read them. Loads its index pages if needed.
    pub(in crate::role) fn list_segment(
        &mut self,
        cx: &mut Cx<'_>,
        log: &mut Log,
        lookups: &mut IndexLookups,
    ) {
        match log.store().blocks_of(self.segment, log.durable()) {
            Ok(blocks) => self.blocks = blocks.into(),
            Err(missing) => return lookups.seek(cx, log, missing, Then::Scrub),
        }
        // Handle one segment per step, so that a log without live blocks does not stall the event loop.
        if self.blocks.is_empty() {
            return cx.arm_after(LogTimer::Scrub.key(), Duration::ZERO);
        }
        self.read_on(cx, log, lookups);
    }

    /// Skips a segment whose index is unreadable. Pulls that need the segment report the error.
    pub(in crate::role) fn skip_segment(&mut self, cx: &mut Cx<'_>, segment: SegmentId) {
        assert_eq!(segment, self.segment, "a pass has asked");
        cx.arm_after(LogTimer::Scrub.key(), Duration::ZERO);
    }

    /// Handles the completion of a scrub read.
    pub(in crate::role) fn handle_read(
        &mut self,
        cx: &mut Cx<'_>,
        log: &Log,
        repairs: &mut Repairs,
        result: Result<Vec<Bytes>, Vec<ReadFailure>>,
    ) {
        let (_, count, extent) = self.reading.take().expect("a pass has read");
        if let Err(failures) = result
            && !cx.has_bug(InjectedBug::ScrubBlind)
        {
            let damaged = failures.len() as u64;
            assert!(damaged <= count, "{damaged} of {count} blocks are damaged");
            let pass = self.pass.as_mut().expect("a read is part of a pass");
            pass.damaged += damaged;
            if repairs.find_damage(cx, log, &failures, Finder::Scrub) > 0 {
                cx.mark(Mark::ScrubFound);
            }
        }
        // The rate is not 0 here, because a disabled scrub never arms its timer.
        let pace = cx.knobs.scrub_bytes_per_second.max(1);
        let pause_us = extent.saturating_mul(1_000_000) / pace;
        cx.arm_after(LogTimer::Scrub.key(), Duration::from_micros(pause_us));
    }

    pub(in crate::role) fn check(&self) {
        assert!(self.reading.is_none() || self.pass.is_some(), "a read is part of a pass");
        for pass in self.pass.iter().chain(&self.last) {
            assert!(pass.damaged <= pass.blocks, "{} of {} are bad", pass.damaged, pass.blocks);
        }
    }
}
