//! Lists the files of a log directory, and reads the frames of each segment.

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
use crate::format::meta::{MetaChoice, choose_with_history};
use crate::format::scan::{ScanEnd, ScanStart, ScannedFrame, Scanner};
use crate::format::segment::{
    CompactedEnd, Footer, SEGMENT_HEADER_BYTES, SegmentError, SegmentHeader, TRAILER_BYTES,
    Trailer, trailer_offset,
};
use crate::format::trims::Trims;

/// How much is read at once.
const READ_BYTES: u64 = 1 << 20;
/// The length of the shortest file that can hold a frame.
const FILE_BYTES_MIN: u64 = SEGMENT_HEADER_BYTES + TRAILER_BYTES + PAGE_BYTES;

/// The files of a log directory.
#[derive(Clone, Debug)]
pub(super) struct Directory {
    path: PathBuf,
    pub(super) meta: MetaChoice,
    pub(super) trims: Trims,
    /// Whether `meta-0` is missing or all zeros.
    pub(super) is_slot_zero_blank: bool,
    /// The history files, and then the segments in the order of the log.
    pub(super) segments: Vec<SegmentFile>,
    /// The names and lengths of the preallocated segment files.
    pub(super) spares: Vec<(String, u64)>,
    /// File names that a log server does not use.
    pub(super) foreign: Vec<String>,
}

/// A segment file's name, header and seal.
#[derive(Clone, Debug)]
pub(super) struct SegmentFile {
    pub(super) name: File,
    pub(super) segment: SegmentId,
    pub(super) file_bytes: u64,
    pub(super) header: Result<SegmentHeader, SegmentError>,
    pub(super) seal: Seal,
    /// The file offset of the first index page, if the segment is sealed.
    pub(super) index_pages_offset: u64,
    /// Frames through this sequence were durable, as shown by the footer, the meta or a later segment.
    pub(super) durable_at_least: Sequence,
}

impl SegmentFile {
    pub(super) const fn is_compacted(&self) -> bool {
        matches!(self.name, File::Condensed(_) | File::Recondensed(_))
    }

    /// The tip that the next segment continues from, once this one has been read up to `tip`. Nothing
    /// continues a history file.
    pub(super) fn end(&self, tip: Tip) -> Option<Tip> {
        let compacted = self.header.as_ref().ok().and_then(|header| header.condensed);
        let after =
            |end: CompactedEnd| Tip { sequence: end.sequence.plus(1), hash: end.hash, ..tip };
        (!self.segment.is_history()).then(|| compacted.map_or(tip, after))
    }
}

/// Whether a segment is sealed, according to its last page.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Seal {
    /// No trailer: the segment is still being written, or the node stopped before sealing it.
    Open,
    /// The trailer and the footer are valid.
    Sealed(Footer),
    /// A trailer or a footer that is damaged or belongs elsewhere.
    Damaged(SegmentError),
}

/// The end of the chain so far: the last frame's hash, epoch and version, and the next sequence.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) struct Tip {
    /// The next frame's sequence.
    pub(super) sequence: Sequence,
    pub(super) hash: u32,
    pub(super) epoch: Epoch,
    pub(super) version: Version,
}

impl Directory {
    pub(super) fn open(path: &Path) -> io::Result<Self> {
        let (zero, one) = (slot(path, 0)?, slot(path, 1)?);
        let (meta, history) = choose_with_history([&zero, &one]);
        let (mut trims, mut listed) = (Trims::default(), None);
        if let MetaChoice::Found { meta, .. } = &meta {
            (trims, listed) = (Trims::new(meta, &history), Some(history.files));
        }
        let mut directory = Self {
            path: path.to_owned(),
            meta,
            trims,
            is_slot_zero_blank: zero.iter().all(|byte| *byte == 0),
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
                    | File::Condensed(segment)
                    | File::Recondensed(segment)),
                ) => {
                    // Other history files are being written or removed.
                    if !file.is_history()
                        || listed.as_ref().is_none_or(|of| of.contains_key(&segment))
                    {
                        directory.add_segment(file, segment, bytes)?;
                    }
                }
                Some(File::Spare(_)) => directory.spares.push((name, bytes)),
                Some(File::Meta(_)) => {}
                None => directory.foreign.push(name),
            }
        }
        // Keep one file per segment id: a compacted file supersedes the original.
        directory
            .segments
            .sort_by_key(|file| (!file.name.is_history(), file.segment, Reverse(file.name)));
        directory.segments.dedup_by_key(|file| file.segment);
        directory.spares.sort();
        directory.foreign.sort();
        directory.infer_durable_ends();
        Ok(directory)
    }

    /// The node that owns the log, if the meta or a segment header names one.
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

    /// Sets `durable_at_least` for the segments without a valid footer. A later segment is started only after
    /// the frames of the earlier ones are durable, so its header proves that they were.
    fn infer_durable_ends(&mut self) {
        let (mut later, ends) = match &self.meta {
            MetaChoice::Found { meta, .. } => (meta.clean_shutdown, &meta.ends[..]),
            _ => (None, &[][..]),
        };
        let end_of = |id| ends.iter().find(|end| end.segment == id).map(|end| end.last_sequence);
        // True while the loop is still in the preallocated segments at the end, which have no header yet.
        let mut is_after_log_end = true;
        for file in self.segments.iter_mut().rev().filter(|file| !file.segment.is_history()) {
            // A segment without a footer ends where the next one begins. If the next one has been recycled,
            // the meta records the end.
            let last = end_of(file.segment).or(later);
            if let (Seal::Open | Seal::Damaged(_), Some(last)) = (&file.seal, last) {
                file.durable_at_least = last;
            }
            let header = file.header.as_ref().ok();
            is_after_log_end &= header.is_none();
            if !is_after_log_end {
                later = header.map(|header| header.first_sequence.minus_saturating(1));
            }
        }
    }

    /// Starts to read a segment. `None` if the file has disappeared or is too short for a frame.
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

    /// Finds the start of a segment's chain: from its header, else from `tip`, else from its first frame.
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
    /// The tip after the last frame that was returned.
    pub(super) tip: Tip,
}

impl SegmentReader {
    /// The next valid frame.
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

    /// Scans the rest of the file and classifies the segment's end.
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

    /// Retries a failed read page by page, to find the unreadable pages.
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

/// Reads one page. The result is empty if the read fails.
fn read_page(file: &fs::File, at: u64) -> Bytes {
    read_at(file, at, PAGE_BYTES)
}

fn read_at(file: &fs::File, at: u64, bytes: u64) -> Bytes {
    let mut buffer = vec![0; bytes as usize];
    file.read_exact_at(&mut buffer, at).map(|()| buffer.into()).unwrap_or_default()
}

/// Reads a segment's seal, and the file offset of its first index page.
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
