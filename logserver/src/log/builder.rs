//! Builds a sealed segment in memory, to be written at once: a compacted segment or a history file.

use bytes::Bytes;
use common::disk::{PAGE_BYTES, padded};
use common::{Payload, SegmentId, Sequence, StreamId, Version};

use super::meta::MetaSlots;
use super::segments::{Segment, SegmentIndex};
use super::store::Store;
use crate::format::contents::{Contents, PageEntry, encode_index_pages};
use crate::format::frame::{BlockEntry, FrameHeader, encode_head, frame_bytes, header_hash};
use crate::format::segment::{
    CompactedEnd, Footer, SEGMENT_HEADER_BYTES, SegmentHeader, footer_bytes_max,
};
use crate::format::time_index::TimeIndex;
use crate::format::witness::Witness;
use crate::format::zones::Zones;

/// The frames so far.
#[derive(Clone, Debug)]
pub(super) struct SegmentBuilder {
    /// The bytes after the header page.
    frames: Vec<u8>,
    entries: Vec<PageEntry>,
    zones: Zones,
    pub(super) last_hash: u32,
    pub(super) last_sequence: Sequence,
}

/// A complete file.
#[derive(Clone, Debug)]
pub(super) struct Encoded {
    pub(super) data: Payload,
    pub(super) file_bytes: u64,
    pub(super) frames_end: u64,
    pub(super) segment_index: SegmentIndex,
    pub(super) times: TimeIndex,
}

impl SegmentBuilder {
    pub(super) const fn new(segment_bytes: u64, hash_before: u32) -> Self {
        Self {
            frames: Vec::new(),
            entries: Vec::new(),
            zones: Zones::new(segment_bytes),
            last_hash: hash_before,
            last_sequence: Sequence::ZERO,
        }
    }

    /// Appends a frame with these blocks, unless there are none. Its hash, block count and length replace
    /// those of `header`.
    pub(super) fn push<'a>(
        &mut self,
        header: &FrameHeader,
        blocks: impl Iterator<Item = (BlockEntry, &'a Bytes)>,
    ) {
        let (entries, bodies): (Vec<BlockEntry>, Vec<&Bytes>) = blocks.unzip();
        if entries.is_empty() {
            return;
        }
        let header = FrameHeader {
            previous_hash: self.last_hash,
            block_count: u32::try_from(entries.len()).expect("below the limit of a batch"),
            frame_bytes: frame_bytes(&entries),
            ..header.clone()
        };
        let head = encode_head(&header, &entries);
        (self.last_hash, self.last_sequence) = (header_hash(&head), header.sequence);
        self.frames.extend_from_slice(&head);
        for (entry, body) in entries.iter().zip(bodies) {
            let offset = SEGMENT_HEADER_BYTES + self.frames.len() as u64;
            self.entries.push(PageEntry::new(&header, entry, offset));
            self.zones.add(&header, entry.stream, core::slice::from_ref(body));
            self.frames.extend_from_slice(body);
        }
    }

    pub(super) const fn bytes(&self) -> u64 {
        self.frames.len() as u64
    }

    /// Lists the blocks that are still live. `None` if their offsets have a gap.
    pub(super) fn list(&mut self, is_live: impl Fn(StreamId, Version) -> bool) -> Option<Contents> {
        self.entries.retain(|entry| is_live(entry.stream, entry.version));
        self.entries.sort_unstable_by_key(|entry| (entry.stream, entry.version));
        Contents::of(&self.entries).ok()
    }
}

/// Encodes the file of `segment`, with the `contents` that `builder` has listed.
pub(super) fn encode_segment(
    store: &Store,
    meta: &MetaSlots,
    id: SegmentId,
    segment: &Segment,
    builder: SegmentBuilder,
    contents: Contents,
) -> Encoded {
    let SegmentBuilder { frames, entries, zones, last_sequence, .. } = builder;
    let (node, last) = (store.node(), segment.last);
    let frames_end = SEGMENT_HEADER_BYTES + frames.len() as u64;
    let footer = Footer { frames_end, ..segment.footer(node, id, contents.clone()) };
    let footer_offset = padded(frames_end);
    let index_pages_at = footer.index_pages_offset(footer_offset);
    let owner = contents.page_owner(node, id);
    let (encoded, index_pages) = (footer.encode(), encode_index_pages(owner, &entries));
    let times = TimeIndex::new(&zones);
    let time_pages = times.encode(owner, last.hash);
    // Reserve the maximum: if the segment is sealed again, its footer may be larger, because the width of
    // a column depends on its values.
    let (blocks, streams) = (contents.entry_count() as usize, contents.summary_count());
    let footer_end = footer_offset + footer_bytes_max(blocks, streams, 0);
    let file_bytes = footer_end + time_pages.len() as u64 + PAGE_BYTES;
    let rest = footer_end - index_pages_at - index_pages.len() as u64;
    let header = SegmentHeader {
        segment_bytes: file_bytes,
        condensed: Some(CompactedEnd { sequence: last.sequence, hash: last.hash }),
        ..segment.header(node, id)
    };
    let witness = Witness { sequence: last_sequence, ..meta.witness() };
    let mut data = Payload::from(witness.embed(&header.encode()));
    let padding = (footer_offset - frames_end) as usize;
    let trailer = witness.embed(&footer.trailer(footer_offset, &encoded).encode());
    let (padding, rest) = (vec![0; padding].into(), vec![0; rest as usize].into());
    for piece in [frames.into(), padding, encoded, index_pages, time_pages, rest, trailer] {
        data.push(piece);
    }
    assert_eq!(data.len() as u64, file_bytes, "{id} has the length that its header says");
    let segment_index = SegmentIndex { contents, index_pages_at, index_pages: None };
    Encoded { data, file_bytes, frames_end, segment_index, times }
}
