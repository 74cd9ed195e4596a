//! Seals segments, and switches them to their index on disk.

use std::collections::BTreeSet;

use common::disk::{DiskOp, Lane, padded};
use common::message::LogState;
use common::{Cx, Mark, Payload, SegmentId};

use super::Store;
use super::times::Times;
use crate::format::contents::{Contents, encode_index_pages};
use crate::format::id_copy::IdCopy;
use crate::format::segment::{Footer, trailer_offset};
use crate::format::time_index::TimeIndex;
use crate::log::Purpose;
use crate::log::files::Files;
use crate::log::io::Io;
use crate::log::meta::MetaSlots;
use crate::log::segments::{Seal, SegmentIndex};

impl Store {
    /// Writes the footer, indexes and trailer of a segment whose frames are all durable and committed.
    pub(in crate::log) fn seal(
        &mut self,
        cx: &mut Cx<'_>,
        io: &mut Io,
        meta: &MetaSlots,
        id: SegmentId,
    ) {
        if self.segments[&id].segment_index.is_none() {
            self.build_index(id);
        }
        let node = self.node;
        let segment = self.segments.get_mut(&id).expect("a segment that is sealed exists");
        assert_eq!(segment.seal, Seal::Unsealed, "{id} is sealed once");
        assert!(segment.frame_count > 0, "{id} is sealed without a frame");
        segment.seal = Seal::Sealing;
        let mut epoch_starts = core::mem::take(&mut segment.epoch_starts);
        if segment.edition.has_gaps() {
            // A compacted segment has no room for them.
            epoch_starts.clear();
        }
        let contents = segment.segment_index.as_ref().expect("it was just listed").contents.clone();
        let footer = Footer { epoch_starts, ..segment.footer(node, id, contents) };
        let segment_index = segment.segment_index.as_mut().expect("it was just listed");
        let offset = padded(segment.frames_end);
        let trailer_at = trailer_offset(segment.file_bytes);
        segment_index.index_pages_at = footer.index_pages_offset(offset);
        let encoded = footer.encode();
        let trailer = meta.witness().embed(&footer.trailer(offset, &encoded).encode());
        let mut data = Payload::from(encoded);
        data.push(
            segment_index.index_pages.clone().expect("leaves are in memory until they are durable"),
        );
        assert!(
            offset + data.len() as u64 <= trailer_at,
            "the footer of {id} at {offset} reaches {trailer_at}"
        );
        let times = TimeIndex::new(segment.times.zones());
        let pages = times.encode(footer.contents.page_owner(node, id), footer.last_hash);
        segment.times = Times::Sealed(times);
        // A segment that an older build has filled may lack the room.
        if offset + (data.len() + pages.len()) as u64 <= trailer_at {
            data.push(pages);
        }
        let ids = core::mem::replace(&mut segment.id_copy, IdCopy::EMPTY).encode();
        let mut end = Payload::new();
        if offset + (data.len() + ids.len()) as u64 <= trailer_at && !segment.edition.has_gaps() {
            end.push(ids);
        }
        let end_at = trailer_at - end.len() as u64;
        end.push(trailer);
        let file = segment.file(id);
        let write = |offset, data, durable| DiskOp::Write { file, offset, data, durable };
        let footer_write = write(offset, data, false);
        io.request(cx, Lane::Background, Purpose::Footer, footer_write);
        let trailer_write = write(end_at, end, true);
        io.request(cx, Lane::Background, Purpose::Trailer(id), trailer_write);
    }

    /// Builds a segment's summaries and index pages from the in-memory index.
    fn build_index(&mut self, id: SegmentId) {
        let segment = self.segments.get_mut(&id).expect("a segment that is sealed exists");
        assert!(segment.segment_index.is_none(), "{id} is listed once");
        let mut entries = Vec::with_capacity(segment.block_count);
        for stream in &segment.streams {
            let within = self.index.blocks_within(*stream, id);
            entries.extend(within.map(|block| block.entry(*stream)));
        }
        let contents = Contents::new(&entries);
        assert_eq!(contents.summary_count() as u64, segment.live_streams, "{id} lists all streams");
        let owner = contents.page_owner(self.node, id);
        let index_pages = Some(encode_index_pages(owner, &entries));
        segment.segment_index = Some(SegmentIndex { contents, index_pages_at: 0, index_pages });
    }

    pub(in crate::log) fn handle_sealed(&mut self, id: SegmentId) {
        let segment = self.segments.get_mut(&id).expect("a segment goes only when it is sealed");
        assert_eq!(segment.seal, Seal::Sealing, "{id} is sealed once");
        segment.seal = Seal::Sealed;
        self.may_recycle = true;
        segment.segment_index.as_mut().expect("it was listed").index_pages = None;
    }

    /// Switches sealed segments to their index on disk, in order, once their blocks have left the tail.
    pub(in crate::log) fn index_sealed(&mut self, cx: &mut Cx<'_>, files: &Files) {
        while let Some((id, segment)) = self.segments.log.range(self.on_disk.0.plus(1)..).next() {
            // Compaction needs a segment to be indexed on disk, and a full log gets no new blocks that would
            // push the old ones out of the tail.
            if segment.seal == Seal::Sealed && files.state() == LogState::Full {
                self.tail.drop_through(segment.end);
            }
            let in_tail = self.tail.first().is_some_and(|first| first <= segment.end);
            if segment.seal != Seal::Sealed || in_tail {
                return;
            }
            cx.mark(Mark::SegmentFiled);
            self.index_on_disk(*id);
        }
    }

    /// Removes a segment's blocks from the in-memory index. Queries use its index pages from now on.
    fn index_on_disk(&mut self, id: SegmentId) {
        assert!(id > self.on_disk.0, "{id} is indexed on disk after {}", self.on_disk.0);
        let segment = self.segments.get_mut(&id).expect("a segment that is indexed on disk exists");
        segment.streams = BTreeSet::new();
        let segment_index = segment.segment_index.as_ref().expect("a sealed segment is listed");
        for summary in segment_index.contents.summaries() {
            segment.live_bytes += self.index.file(id, &summary);
        }
        self.on_disk = (id, self.on_disk.1.max(segment.end));
    }

    /// Treats the scanned segments before a sealed one as indexed on disk. Segments are sealed in order, so
    /// they are committed too. Their footers are rewritten after all segments have been read.
    pub(in crate::log) fn index_scanned(&mut self) {
        let scanned: Vec<SegmentId> =
            self.segments.log.range(self.on_disk.0.plus(1)..).map(|(id, _)| *id).collect();
        for id in scanned {
            self.build_index(id);
            self.index_on_disk(id);
        }
    }
}
