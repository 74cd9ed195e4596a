//! Knows where each live block is, in memory or in a file, and which files still have live blocks.
//!
//! - [`disk_index`], [`index_pages`]: the locations of older blocks, from the index pages of sealed segments
//! - [`times`]: which blocks a time-bounded pull can skip
//! - [`history`]: the older blocks of streams that have moved here; [`moves`] adds them
//! - [`trim`], [`evict`]: free blocks that are trimmed, or that the archive has
//! - [`seal`], [`compact`], [`recycle`]: the later stages of a segment
//!
//! Only these modules change an index, so they keep it in step with each segment's count of live streams.

mod compact;
pub(crate) mod disk_index;
mod evict;
mod history;
pub(super) mod index_pages;
mod moves;
mod recycle;
mod seal;
pub(super) mod times;
mod trim;

use common::{NodeId, Offset, SegmentId, StreamId, Version};

use super::append::{AcceptedBlock, place};
use super::index::{BlockRef, Index, NotDense};
use super::meta::MetaSlots;
use super::segment_map::SegmentMap;
use super::segments::Segment;
use super::tail::Tail;
use crate::format::contents::StreamSummary;
use crate::format::evictions::Evictions;
use crate::format::frame::{BlockEntry, FrameHeader};
use crate::format::segment::Footer;
use history::History;
use index_pages::IndexPages;

/// The segments and history files, and the indexes of their blocks.
#[derive(Clone, Debug, Default)]
pub(crate) struct Store {
    node: NodeId,
    segments: SegmentMap,
    /// A segment may have become recyclable since the last check.
    may_recycle: bool,
    /// More segments can be recycled once the pending renames and removals complete.
    recycles_later: bool,
    index: Index,
    history: History,
    /// Those that are applied. The meta may be ahead.
    evictions: Evictions,
    /// The last segment that is indexed on disk, and its last version.
    on_disk: (SegmentId, Version),
    index_pages: IndexPages,
    tail: Tail,
}

impl Store {
    pub(super) fn new(node: NodeId) -> Self {
        Self { node, may_recycle: true, ..Self::default() }
    }

    /// An empty store for the same node.
    pub(super) fn successor(&self) -> Self {
        Self { index: self.index.successor(), ..Self::new(self.node) }
    }

    /// Adds a segment or a history file.
    pub(super) fn add_segment(&mut self, id: SegmentId, segment: Segment) {
        let SegmentMap { log, history, .. } = &mut self.segments;
        let files = if id.is_history() { history } else { log };
        files.insert(id, segment);
    }

    pub(super) fn segment_mut(&mut self, id: SegmentId) -> &mut Segment {
        self.segments.get_mut(&id).unwrap_or_else(|| panic!("{id} is not in the log"))
    }

    /// Adds a reader to a segment, which prevents recycling the segment or replacing its file.
    pub(super) fn pin(&mut self, segment: SegmentId) {
        self.segments.get_mut(&segment).expect("a segment that is read is there").readers += 1;
    }

    /// Removes a reader that `pin` added.
    pub(super) fn unpin(&mut self, segment: SegmentId) {
        let holder = self.segments.get_mut(&segment).expect("a segment with readers stays");
        assert!(holder.readers > 0, "{segment} has no reader");
        holder.readers -= 1;
        self.may_recycle |= holder.readers == 0 && holder.live_streams == 0;
    }

    pub(super) fn drop_above(&mut self, version: Version) {
        assert!(
            version >= self.on_disk.1,
            "I9: {version} is below {}, which is indexed on disk: that was committed",
            self.on_disk.1
        );
        let segments = &mut self.segments;
        self.index.drop_above(version, |id| segments.release(id));
        for segment in segments.log.values_mut() {
            segment.end = segment.end.min(version);
        }
        self.may_recycle = true;
        self.tail.drop_above(version);
    }

    /// Assigns the stream's next offsets, and returns the first.
    pub(super) fn assign(
        &mut self,
        stream: StreamId,
        version: Version,
        record_count: u32,
    ) -> Offset {
        self.index.assign(stream, version, record_count)
    }

    /// Indexes and caches the blocks of a new frame, from file offset `at`. Returns where they end.
    pub(super) fn add_blocks(
        &mut self,
        header: &FrameHeader,
        entries: &[BlockEntry],
        blocks: Vec<AcceptedBlock>,
        mut at: u64,
        tail_bytes_max: u64,
    ) -> u64 {
        let segment = self.segments.get_mut(&header.segment).expect("the active segment is one");
        for (entry, block) in entries.iter().zip(&blocks) {
            let is_first = self.index.insert(entry.stream, place(header, entry, at));
            segment.enter_block(entry.stream, is_first);
            segment.summarize(header, entry.stream, block.body.pieces());
            at += u64::from(entry.bytes);
        }
        let bodies = blocks.into_iter().map(|entry| (entry.block.stream, entry.body));
        self.tail.insert(header.version, bodies.collect(), tail_bytes_max);
        at
    }

    /// Takes the trims and evictions of the meta, before any block is restored.
    pub(super) fn restore_trims(&mut self, meta: &MetaSlots) {
        self.index.restore_trims(meta.trims());
        self.evictions = meta.history.evictions.clone();
    }

    /// Adds a sealed segment that opening has found, as indexed on disk.
    pub(super) fn restore_sealed(
        &mut self,
        id: SegmentId,
        mut segment: Segment,
        footer: &Footer,
    ) -> Result<(), NotDense> {
        for summary in footer.contents.summaries() {
            if let Some(bytes) = self.index.restore_summary(&summary)? {
                segment.live_streams += 1;
                segment.live_bytes += bytes;
            }
        }
        self.segments.log.insert(id, segment);
        self.on_disk = (id, self.on_disk.1.max(footer.end));
        Ok(())
    }

    /// Adds a block that a scan of segment `id` has found, unless it is trimmed.
    pub(super) fn restore_block(
        &mut self,
        id: SegmentId,
        stream: StreamId,
        block: BlockRef,
    ) -> Result<(), NotDense> {
        if let Some(is_first) = self.index.restore(stream, block)? {
            self.segment_mut(id).enter_block(stream, is_first);
        }
        Ok(())
    }

    /// How many segments and history files the log has.
    pub(crate) fn segment_count(&self) -> usize {
        self.segments.log.len() + self.segments.history.len()
    }

    /// The newest segment's last version that no epoch has dropped. A new, empty segment has the same `end`.
    pub(super) fn end_before(&self) -> Version {
        self.segments.log.values().next_back().map_or(Version::ZERO, |last| last.end)
    }

    pub(super) const fn node(&self) -> NodeId {
        self.node
    }

    pub(super) const fn segments(&self) -> &SegmentMap {
        &self.segments
    }

    pub(super) const fn index(&self) -> &Index {
        &self.index
    }

    /// The last segment that is indexed on disk.
    pub(super) const fn last_on_disk(&self) -> SegmentId {
        self.on_disk.0
    }

    pub(super) const fn tail(&self) -> &Tail {
        &self.tail
    }

    /// Asserts the invariants of the in-memory index, and each segment's count of live streams.
    pub(crate) fn check_index(&self) {
        self.index.check();
        self.check_history();
        for (id, segment) in &self.segments.log {
            let is_listed =
                |summary: &StreamSummary| summary.last > self.index.trimmed_through(summary.stream);
            let has_blocks =
                |stream: &StreamId| self.index.blocks_within(*stream, *id).next().is_some();
            let live = match segment.segment_index.as_ref().filter(|_| *id <= self.on_disk.0) {
                Some(segment_index) => segment_index.contents.summaries().filter(is_listed).count(),
                None => segment.streams.iter().filter(|stream| has_blocks(stream)).count(),
            };
            assert_eq!(live as u64, segment.live_streams, "{id} counts its live streams");
            if segment.segment_index.is_some() && !self.is_indexed_on_disk(*id) {
                let bytes = self.count_live_bytes(*id, segment);
                assert_eq!(self.live_bytes_in(*id, segment), bytes, "{id} knows its live bytes");
            }
        }
    }

    pub(super) fn check(&self) {
        self.tail.check();
        self.index_pages.check();
    }
}
