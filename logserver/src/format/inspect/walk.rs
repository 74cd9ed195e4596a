//! Reading of the files: what there is, and the frames of one segment after the other.

use std::cmp::Reverse;
use std::collections::VecDeque;
use std::fs;
use std::io;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

use bytes::Bytes;
use common::disk::{File, PAGE_BYTES};
use common::{Epoch, NodeId, SegmentId, Sequence, Version};

use crate::format::contents::{PAGE_ENTRIES, PageEntry, check_index_page, page_entry};
use crate::format::frame::{FRAME_HEADER_BYTES, parse_header};
use crate::format::meta::{MetaChoice, choose};
use crate::format::scan::{ScanEnd, ScanStart, ScannedFrame, Scanner};
use crate::format::segment::{
    Footer, SEGMENT_HEADER_BYTES, SegmentError, SegmentHeader, TRAILER_BYTES, Trailer,
    trailer_offset,
};

/// How much is read at once.
const READ_BYTES: u64 = 1 << 20;
/// The length of the shortest file that can hold a frame.
const FILE_BYTES_MIN: u64 = SEGMENT_HEADER_BYTES + TRAILER_BYTES + PAGE_BYTES;

/// The files of a log directory.
#[derive(Clone, Debug)]
pub(super) struct Directory {
    path: PathBuf,
    pub(super) meta: MetaChoice,
    /// In the order of the log.
    pub(super) segments: Vec<SegmentFile>,
    /// Names and lengths.
    pub(super) spares: Vec<(String, u64)>,
    /// Names that no log server gives.
    pub(super) foreign: Vec<String>,
}

/// A segment's file without its frames.
#[derive(Clone, Debug)]
pub(super) struct SegmentFile {
    pub(super) name: File,
    pub(super) segment: SegmentId,
    pub(super) file_bytes: u64,
    pub(super) header: Result<SegmentHeader, SegmentError>,
    pub(super) seal: Seal,
    /// Where the leaves begin, if it is sealed.
    pub(super) index_pages_offset: u64,
    /// Frames up to here were durable, by the footer, by the next segments or by a clean shutdown.
    pub(super) durable_at_least: Sequence,
}

impl SegmentFile {
    pub(super) const fn is_compacted(&self) -> bool {
        matches!(self.name, File::Compacted(_) | File::Recondensed(_))
    }

    /// What the next segment follows, once this one was read up to `tip`.
    pub(super) fn end(&self, tip: Tip) -> Tip {
        let compacted = self.header.as_ref().ok().and_then(|header| header.condensed);
        compacted.map_or(tip, |end| Tip { sequence: end.sequence.plus(1), hash: end.hash, ..tip })
    }
}

/// What the last page of a segment leads to.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Seal {
    /// No trailer: frames may still come, or the node stopped before it could seal.
    Open,
    /// A good footer.
    Sealed(Footer),
    /// A trailer or a footer that is damaged or belongs elsewhere.
    Damaged(SegmentError),
}

/// What the next frame of the log follows.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) struct Tip {
    /// The next one's.
    pub(super) sequence: Sequence,
    pub(super) hash: u32,
    pub(super) epoch: Epoch,
    pub(super) version: Version,
}

impl Directory {
    pub(super) fn open(path: &Path) -> io::Result<Self> {
        let mut directory = Self {
            path: path.to_owned(),
            meta: choose(&slot(path, 0)?, &slot(path, 1)?),
            segments: vec![],
            spares: vec![],
            foreign: vec![],
        };
        for entry in fs::read_dir(path)? {
            let entry = entry?;
            let name = entry.file_name().to_string_lossy().into_owned();
            let bytes = match entry.metadata() {
                Ok(metadata) => metadata.len(),
                Err(error) if error.kind() == io::ErrorKind::NotFound => continue,
                Err(error) => return Err(error),
            };
            match File::parse(&name) {
                Some(
                    file @ (File::Segment(segment)
                    | File::Compacted(segment)
                    | File::Recondensed(segment)),
                ) => {
                    directory.add_segment(file, segment, bytes)?;
                }
                Some(File::Spare(_)) => directory.spares.push((name, bytes)),
                Some(File::Meta(_)) => {}
                None => directory.foreign.push(name),
            }
        }
        // A condensed segment counts, and what it takes the place of does not.
        directory.segments.sort_by_key(|file| (file.segment, Reverse(file.name)));
        directory.segments.dedup_by_key(|file| file.segment);
        directory.spares.sort();
        directory.foreign.sort();
        directory.spread_proof();
        Ok(directory)
    }

    /// The node that the log belongs to, where anything tells.
    pub(super) fn node(&self) -> Option<NodeId> {
        let by_meta = match &self.meta {
            MetaChoice::Found { meta, .. } => Some(meta.node),
            _ => None,
        };
        by_meta.or_else(|| {
            self.segments.iter().find_map(|file| file.header.as_ref().ok()).map(|h| h.node)
        })
    }

    fn add_segment(&mut self, name: File, segment: SegmentId, file_bytes: u64) -> io::Result<()> {
        let Some(file) = open(&self.path, name)? else { return Ok(()) };
        let page = read_page(&file, 0);
        let header = SegmentHeader::decode(&page).and_then(|header| {
            header.belongs(header.node, segment)?;
            Ok(header)
        });
        let (seal, index_pages_offset) = read_seal(&file, segment, file_bytes);
        let durable_at_least = match &seal {
            Seal::Sealed(footer) => footer.last_sequence,
            Seal::Open | Seal::Damaged(_) => Sequence::ZERO,
        };
        self.segments.push(SegmentFile {
            name,
            segment,
            file_bytes,
            header,
            seal,
            index_pages_offset,
            durable_at_least,
        });
        Ok(())
    }

    /// A later segment was begun after the frames of the earlier ones were durable.
    fn spread_proof(&mut self) {
        let (mut later, ends) = match &self.meta {
            MetaChoice::Found { meta, .. } => (meta.clean_shutdown, &meta.ends[..]),
            _ => (None, &[][..]),
        };
        let end_of = |id| ends.iter().find(|end| end.segment == id).map(|end| end.last_sequence);
        // Prepared segments, without a header yet.
        let mut is_behind_log = true;
        for file in self.segments.iter_mut().rev() {
            // A footer knows the last frame; a segment without it ends where the next one begins.
            // Where that is gone the meta knows.
            let last = end_of(file.segment).or(later);
            if let (Seal::Open | Seal::Damaged(_), Some(last)) = (&file.seal, last) {
                file.durable_at_least = last;
            }
            let header = file.header.as_ref().ok();
            is_behind_log &= header.is_none();
            if !is_behind_log {
                later = header.map(|header| header.first_sequence.minus_saturating(1));
            }
        }
    }

    /// Starts to read a segment; `None` when it has gone meanwhile, or can't hold a frame.
    pub(super) fn read(
        &self,
        file: &SegmentFile,
        tip: Option<Tip>,
    ) -> io::Result<Option<SegmentReader>> {
        let file_bytes = file.file_bytes / PAGE_BYTES * PAGE_BYTES;
        if file_bytes < FILE_BYTES_MIN {
            return Ok(None);
        }
        let Some(opened) = open(&self.path, file.name)? else { return Ok(None) };
        let start = self.start(file, &opened, tip, file_bytes);
        Ok(Some(SegmentReader {
            file: opened,
            file_bytes,
            tip: Tip {
                sequence: start.sequence,
                hash: start.previous_hash,
                epoch: start.epoch,
                version: start.previous_version,
            },
            scanner: Scanner::new(start),
            ready: VecDeque::new(),
        }))
    }

    /// What a segment follows: by its header, by the segments before, or by its first frame.
    fn start(
        &self,
        file: &SegmentFile,
        opened: &fs::File,
        tip: Option<Tip>,
        segment_bytes: u64,
    ) -> ScanStart {
        let follows = |sequence, hash, epoch, version| Tip { sequence, hash, epoch, version };
        let by_header = file.header.as_ref().ok();
        let by_header = by_header
            .map(|h| follows(h.first_sequence, h.previous_hash, h.epoch, h.previous_version));
        let by_frame = || {
            let page = read_page(opened, SEGMENT_HEADER_BYTES);
            let head = parse_header(page.get(..FRAME_HEADER_BYTES)?).ok()?;
            let is_own = head.segment == file.segment;
            is_own.then_some(follows(
                head.sequence,
                head.previous_hash,
                head.epoch,
                head.previous_version,
            ))
        };
        let nothing = follows(Sequence(1), 0, Epoch::ZERO, Version::ZERO);
        let tip = by_header.or(tip).or_else(by_frame).unwrap_or(nothing);
        ScanStart {
            node: self.node().unwrap_or_default(),
            segment: file.segment,
            segment_bytes,
            sequence: tip.sequence,
            previous_hash: tip.hash,
            epoch: tip.epoch,
            previous_version: tip.version,
            durable_at_least: file.durable_at_least,
            has_gaps: file.is_compacted(),
        }
    }
}

/// Reads the frames of one segment.
#[derive(Debug)]
pub(super) struct SegmentReader {
    file: fs::File,
    file_bytes: u64,
    scanner: Scanner,
    ready: VecDeque<ScannedFrame>,
    /// Behind the last frame that was given out.
    pub(super) tip: Tip,
}

impl SegmentReader {
    /// The next good frame.
    pub(super) fn next_frame(&mut self) -> Option<ScannedFrame> {
        while self.ready.is_empty() && self.feed() {}
        let frame = self.ready.pop_front()?;
        self.tip = Tip {
            sequence: frame.header.sequence.plus(1),
            hash: frame.hash,
            epoch: frame.header.epoch,
            version: frame.header.version,
        };
        Some(frame)
    }

    /// The blocks that a sealed segment lists.
    pub(super) fn index_pages(
        &self,
        file: &SegmentFile,
        footer: &Footer,
    ) -> Result<Vec<PageEntry>, SegmentError> {
        let count = footer.contents.entry_count();
        let owner = footer.contents.page_owner(footer.node, footer.segment);
        let mut entries = Vec::with_capacity(count as usize);
        for number in 0..footer.contents.page_count() {
            let at = file.index_pages_offset + u64::from(number) * PAGE_BYTES;
            let page = read_page(&self.file, at);
            check_index_page(&page, owner, number)?;
            let first = number * PAGE_ENTRIES as u32;
            let places = first..count.min(first + PAGE_ENTRIES as u32);
            entries.extend(places.map(|place| page_entry(&page, place)));
        }
        Ok(entries)
    }

    /// How it ends, once all frames have been given out.
    pub(super) fn finish(mut self) -> ScanEnd {
        while self.feed() {}
        self.scanner.finish()
    }

    fn feed(&mut self) -> bool {
        let at = self.scanner.fed_bytes();
        let bytes = READ_BYTES.min(self.file_bytes.saturating_sub(at));
        if bytes == 0 || self.scanner.is_settled() {
            return false;
        }
        let mut buffer = vec![0; bytes as usize];
        match self.file.read_exact_at(&mut buffer, at) {
            Ok(()) => self.ready.extend(self.scanner.feed(buffer.into())),
            Err(_) => self.feed_by_page(at, bytes),
        }
        true
    }

    /// Finds out which pages can't be read.
    fn feed_by_page(&mut self, at: u64, bytes: u64) {
        for at in (at..at + bytes).step_by(PAGE_BYTES as usize) {
            let mut page = vec![0; PAGE_BYTES as usize];
            let frames = match self.file.read_exact_at(&mut page, at) {
                Ok(()) => self.scanner.feed(page.into()),
                Err(_) => self.scanner.hole(PAGE_BYTES),
            };
            self.ready.extend(frames);
        }
    }
}

fn open(directory: &Path, file: File) -> io::Result<Option<fs::File>> {
    match fs::File::open(directory.join(file.name())) {
        Ok(file) => Ok(Some(file)),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        Err(error) => Err(error),
    }
}

fn slot(directory: &Path, number: u8) -> io::Result<Vec<u8>> {
    match fs::read(directory.join(File::Meta(number).name())) {
        Ok(bytes) => Ok(bytes),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(vec![]),
        Err(error) => Err(error),
    }
}

/// One page; nothing when it can't be read.
fn read_page(file: &fs::File, at: u64) -> Bytes {
    read_at(file, at, PAGE_BYTES)
}

fn read_at(file: &fs::File, at: u64, bytes: u64) -> Bytes {
    let mut buffer = vec![0; bytes as usize];
    file.read_exact_at(&mut buffer, at).map(|()| buffer.into()).unwrap_or_default()
}

/// How a segment is sealed, and where its leaves begin.
fn read_seal(file: &fs::File, segment: SegmentId, file_bytes: u64) -> (Seal, u64) {
    if !file_bytes.is_multiple_of(PAGE_BYTES) || file_bytes < FILE_BYTES_MIN {
        return (Seal::Open, 0);
    }
    let last = read_page(file, trailer_offset(file_bytes));
    let judge = || {
        let trailer = Trailer::decode(&last, file_bytes)?;
        trailer.belongs(trailer.node, segment)?;
        let footer = Footer::decode(&read_at(file, trailer.footer_offset, trailer.footer_bytes))?;
        footer.belongs(trailer.node, segment)?;
        if footer.frames_end > trailer.footer_offset {
            return Err(SegmentError::Contradiction { what: "frames end and footer offset" });
        }
        let index_pages_offset = footer.index_pages_offset(trailer.footer_offset);
        Ok((Seal::Sealed(footer), index_pages_offset))
    };
    match judge() {
        Ok(sealed) => sealed,
        Err(SegmentError::OtherSegment { .. }) => (Seal::Open, 0),
        Err(_) if last.iter().all(|byte| *byte == 0) => (Seal::Open, 0),
        Err(error) => (Seal::Damaged(error), 0),
    }
}
