//! Finds the frames and blocks of one segment file, even if it is damaged.

use std::collections::BTreeMap;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::{fs, io};

use bytes::Bytes;
use common::disk::{File, PAGE_BYTES};
use common::{Epoch, NodeId, SegmentId, Sequence};

use crate::format::Flaw;
use crate::format::contents::{PAGE_ENTRIES, PageEntry, check_index_page, page_entry};
use crate::format::frame::{FrameError, FrameHeader, head_bytes, parse_head, parse_header};
use crate::format::segment::{Footer, SegmentHeader, Trailer};

const PAGE: usize = PAGE_BYTES as usize;
/// The most bytes that are read of one file, in case its length is corrupt.
const FILE_BYTES_MAX: u64 = 4 << 30;

/// The file that holds a segment.
#[derive(Clone, Debug)]
pub(super) struct SegmentFile {
    path: PathBuf,
    pub(super) id: SegmentId,
    pub(super) header: Option<SegmentHeader>,
    pub(super) is_compacted: bool,
    /// The first frame of the next segment with an intact header. Frames from there on are a truncated torn
    /// tail.
    end: Sequence,
}

/// The readable parts of a segment.
#[derive(Default)]
pub(super) struct Segment {
    pub(super) bytes: Bytes,
    /// Frames with an intact header; the blocks are `None` if the table is corrupt.
    pub(super) frames: Vec<(FrameHeader, Option<Vec<PageEntry>>)>,
    pub(super) footer: Option<Footer>,
    /// Entries of the intact index pages.
    indexed: Vec<PageEntry>,
}

/// The segments and history files of a directory, ascending.
pub(super) fn list(directory: &Path, node: NodeId) -> io::Result<Vec<SegmentFile>> {
    let mut newest = BTreeMap::new();
    for entry in fs::read_dir(directory)? {
        let file = entry?.file_name().to_str().and_then(File::parse);
        if let Some(file @ (File::Segment(id) | File::Condensed(id) | File::Recondensed(id))) = file
        {
            let known = newest.entry(id).or_insert(file);
            *known = file.max(*known);
        }
    }
    let (mut files, mut end) = (Vec::new(), Sequence::MAX);
    for (id, file) in newest.into_iter().rev() {
        let path = directory.join(file.name());
        let header = SegmentHeader::decode(&read_start(&path, PAGE_BYTES)?).ok();
        let header = header.filter(|header| header.belongs(node, id).is_ok());
        files.push(SegmentFile { path, id, header, is_compacted: file != File::Segment(id), end });
        end = header.filter(|_| !id.is_history()).map_or(end, |header| header.first_sequence);
    }
    files.reverse();
    Ok(files)
}

impl SegmentFile {
    pub(super) fn read(&self, node: NodeId) -> io::Result<Segment> {
        let mut segment = Segment { bytes: read_file(&self.path)?, ..Segment::default() };
        segment.footer = segment.read_index(node, self.id);
        let (mut from, mut last) = (PAGE, Sequence::ZERO);
        while let Some(at) = find_frame(&segment.bytes, from) {
            let is_next = at == from || at == from.next_multiple_of(PAGE);
            from = at + 1;
            let header = match parse_header(&segment.bytes[at..]) {
                Ok(header) if header.segment == self.id && header.sequence > last => header,
                Err(FrameError::Flaw(flaw @ Flaw::Format { .. })) if is_next => {
                    let what = format!("unknown_format: {}: {flaw}", self.path.display());
                    return Err(io::Error::new(io::ErrorKind::Unsupported, what));
                }
                _ => continue,
            };
            if header.sequence >= self.end {
                continue;
            }
            (from, last) = (at.saturating_add(header.frame_bytes as usize), header.sequence);
            let blocks = parse_head(&segment.bytes[at..]).ok().map(|(_, entries)| {
                let mut offset = (at + head_bytes(entries.len())) as u64;
                let locate = |entry| {
                    let block = PageEntry::new(&header, entry, offset);
                    offset += u64::from(block.bytes);
                    block
                };
                entries.iter().map(locate).collect()
            });
            segment.frames.push((header, blocks));
        }
        Ok(segment)
    }
}

impl Segment {
    /// The blocks of the frames, each with its epoch, then those of the index. The latter, and all blocks of
    /// a history file, get `Epoch::MAX`: they are committed, and no later epoch can have dropped them.
    pub(super) fn blocks(&self) -> impl Iterator<Item = (Epoch, &PageEntry)> {
        let framed = self.frames.iter().flat_map(|(header, blocks)| {
            let epoch = if header.segment.is_history() { Epoch::MAX } else { header.epoch };
            blocks.iter().flatten().map(move |block| (epoch, block))
        });
        framed.chain(self.indexed.iter().map(|block| (Epoch::MAX, block)))
    }

    /// `None` if the body is corrupt.
    pub(super) fn body(&self, block: &PageEntry) -> Option<Bytes> {
        let body = self.bytes.get(block.offset as usize..)?.get(..block.bytes as usize)?;
        (crc32c::crc32c(body) == block.checksum).then(|| self.bytes.slice_ref(body))
    }

    fn read_index(&mut self, node: NodeId, id: SegmentId) -> Option<Footer> {
        let length = self.bytes.len();
        if length < 3 * PAGE || !length.is_multiple_of(PAGE) {
            return None;
        }
        let trailer = Trailer::decode(&self.bytes[length - PAGE..], length as u64).ok()?;
        let footer = Footer::decode(&self.bytes.slice(trailer.footer_offset as usize..)).ok()?;
        footer.belongs(node, id).ok()?;
        let pages = self.bytes.get(footer.index_pages_offset(trailer.footer_offset) as usize..)?;
        let (owner, count) = (footer.contents.page_owner(node, id), footer.contents.entry_count());
        for (number, page) in (0..footer.contents.page_count()).zip(pages.chunks_exact(PAGE)) {
            if check_index_page(page, owner, number).is_ok() {
                let places = (number * PAGE_ENTRIES as u32..count).take(PAGE_ENTRIES);
                self.indexed.extend(places.map(|place| page_entry(page, place)));
            }
        }
        Some(footer)
    }
}

/// The next frame magic at or after `at`.
fn find_frame(bytes: &[u8], mut at: usize) -> Option<usize> {
    while at < bytes.len() {
        let end = (at + 1).next_multiple_of(PAGE).min(bytes.len());
        if bytes[at..end] != [0; PAGE][..end - at]
            && let Some(found) = (at..end).find(|at| bytes[*at..].starts_with(b"MRFR"))
        {
            return Some(found);
        }
        at = end;
    }
    None
}

/// A missing file reads as empty, and an unreadable page as zeros.
pub(super) fn read_file(path: &Path) -> io::Result<Bytes> {
    read_start(path, FILE_BYTES_MAX)
}

fn read_start(path: &Path, bytes_max: u64) -> io::Result<Bytes> {
    let file = match fs::File::open(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(Bytes::new()),
        opened => opened?,
    };
    let mut bytes = vec![0; file.metadata()?.len().min(bytes_max) as usize];
    if file.read_exact_at(&mut bytes, 0).is_err() {
        for (number, page) in (0..).zip(bytes.chunks_mut(PAGE)) {
            if file.read_exact_at(page, number * PAGE_BYTES).is_err() {
                page.fill(0);
            }
        }
    }
    Ok(bytes.into())
}
