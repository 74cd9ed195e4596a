//! Checks everything in a log directory that can be checked without other nodes.
//!
//! - the meta: both slots
//! - each segment: the header, every frame, and the footer and index pages against the frames
//! - across segments: the hash chain and the order of epochs and versions
//! - each stream: no gaps in offsets, correct record counts, and no live block below its trim's first offset
//! - everything that opening the log checks: missing files, and the end against the witness

use core::fmt;
use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::Path;

use common::disk::{File, PAGE_BYTES};
use common::record::{count_records, sections};
use common::{Epoch, Offset, SegmentId, StreamId, Version};

use super::walk::{Directory, Seal, SegmentFile, Tip};
use super::{SegmentReader, meta_of};
use crate::format::Flaw;
use crate::format::contents::{Contents, PageEntry};
use crate::format::meta::MetaChoice;
use crate::format::scan::{ScanEnd, ScannedFrame};
use crate::format::segment::{EpochStart, Footer, SegmentError};
use crate::format::witness::Witness;

/// A running node changes its files during a pass, so a problem is reported only if every pass finds it.
const PASSES_MAX: usize = 3;

/// The kind of a problem.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub enum FindingKind {
    /// A meta slot is damaged.
    Meta,
    /// A file has a length that a log server would not have given it.
    Length,
    /// A segment's header is damaged, or another node's.
    Header,
    /// A frame that had been durable is damaged.
    Rot,
    /// A segment does not follow the one before, or the log does not open.
    Chain,
    /// Epochs or versions go backwards or skip.
    Order,
    /// A stream's offsets have a gap or overlap.
    Offsets,
    /// A block does not hold the records that it counts.
    Records,
    /// A footer or trailer is damaged, or doesn't fit the frames.
    Footer,
}

/// A problem, and the file that has it.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct Finding {
    /// The file's name.
    pub file: String,
    /// The kind of problem.
    pub kind: FindingKind,
    /// A human-readable description.
    pub detail: String,
}

impl FindingKind {
    /// Stable word for scripts.
    #[must_use]
    pub const fn name(self) -> &'static str {
        match self {
            Self::Meta => "meta",
            Self::Length => "length",
            Self::Header => "header",
            Self::Rot => "rot",
            Self::Chain => "chain",
            Self::Order => "order",
            Self::Offsets => "offsets",
            Self::Records => "records",
            Self::Footer => "footer",
        }
    }
}

impl fmt::Display for Finding {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}: {}: {}", self.file, self.kind.name(), self.detail)
    }
}

/// Reads and checks everything.
///
/// # Errors
/// When the directory or a file in it can't be opened; damage is a finding.
pub fn verify(path: &Path) -> io::Result<Vec<Finding>> {
    let mut findings = pass(path)?;
    for _ in 1..PASSES_MAX {
        if findings.is_empty() {
            break;
        }
        let again = pass(path)?;
        findings.retain(|finding| again.contains(finding));
    }
    Ok(findings)
}

fn pass(path: &Path) -> io::Result<Vec<Finding>> {
    let directory = Directory::open(path)?;
    let mut check = Check::new(&directory);
    check.meta();
    let mut tip = None;
    for (index, file) in directory.segments.iter().enumerate() {
        check.file = file.name.name();
        check.length(file);
        let Some(reader) = directory.read(file, tip)? else { continue };
        let has_frames = check.segment(file, reader, &mut tip)?;
        let is_last = index + 1 == directory.segments.len();
        check.header(file, has_frames, is_last);
    }
    check.unlisted();
    check.offsets();
    check.opening(path);
    Ok(check.findings)
}

/// One pass over a directory.
struct Check<'a> {
    directory: &'a Directory,
    /// The name of the file that new findings refer to.
    file: String,
    findings: Vec<Finding>,
    /// The version after which each epoch begins, from the frames and the meta.
    epochs: BTreeMap<Epoch, Version>,
    blocks: BTreeMap<StreamId, Vec<Block>>,
    /// The segment that was read last.
    before: SegmentId,
    /// Blocks that their sealed segments do not list.
    unlisted: Vec<(SegmentId, StreamId, Version)>,
    /// Segments whose scan stopped at corruption. Offsets are not compared across them.
    corrupt: BTreeSet<SegmentId>,
}

/// A block in a stream.
struct Block {
    segment: SegmentId,
    epoch: Epoch,
    version: Version,
    base_offset: Offset,
    record_count: u32,
}

impl<'a> Check<'a> {
    fn new(directory: &'a Directory) -> Self {
        let epochs = meta_of(directory).map(|meta| meta.epochs.as_slice()).unwrap_or_default();
        Self {
            directory,
            file: String::new(),
            findings: vec![],
            epochs: epochs.iter().map(|start| (start.epoch, start.previous_version)).collect(),
            blocks: BTreeMap::new(),
            before: SegmentId::ZERO,
            unlisted: vec![],
            corrupt: BTreeSet::new(),
        }
    }

    fn find(&mut self, kind: FindingKind, detail: impl Into<String>) {
        self.findings.push(Finding { file: self.file.clone(), kind, detail: detail.into() });
    }

    fn meta(&mut self) {
        let slot = |number| File::Meta(number).name();
        match &self.directory.meta {
            MetaChoice::Fresh | MetaChoice::Found { other: None, .. } => {}
            MetaChoice::Found { meta, other: Some(flaw) } => {
                self.file = slot(1 - meta.slot());
                self.find(FindingKind::Meta, format!("{flaw}; the other slot is good"));
            }
            MetaChoice::FirstTorn { flaw } => {
                self.file = slot(u8::from(self.directory.is_slot_zero_blank));
                self.find(FindingKind::Meta, format!("{flaw}; the other slot is blank"));
            }
            MetaChoice::Corrupt { flaws } => {
                for (number, flaw) in (0..).zip(flaws) {
                    self.file = slot(number);
                    self.find(FindingKind::Meta, flaw.to_string());
                }
            }
        }
    }

    /// Adds why a server would not open the log, unless another finding explains that already.
    fn opening(&mut self, path: &Path) {
        let witness = std::fs::read(path.join(File::WITNESS.name())).unwrap_or_default();
        let by_witness = Witness::decode(&witness).ok().map(|witness| witness.node);
        let node = self.directory.node().or(by_witness).unwrap_or_default();
        let is_survivable = |finding: &Finding| {
            matches!(finding.kind, FindingKind::Meta | FindingKind::Header | FindingKind::Footer)
        };
        if self.findings.iter().all(is_survivable)
            && let Err(halt) = crate::open_read_only(path, node)
        {
            "log".clone_into(&mut self.file);
            self.find(FindingKind::Chain, format!("{}: {}", halt.reason, halt.detail));
        }
    }

    fn length(&mut self, file: &SegmentFile) {
        if !file.file_bytes.is_multiple_of(PAGE_BYTES) {
            self.find(FindingKind::Length, format!("{} bytes are no whole pages", file.file_bytes));
        }
    }

    fn header(&mut self, file: &SegmentFile, has_frames: bool, is_last: bool) {
        match &file.header {
            Err(error) if has_frames => {
                self.find(FindingKind::Header, format!("{error}; its frames are good"));
            }
            // A preallocated or recycled file: nothing has been written for this segment yet.
            Err(SegmentError::Flaw(Flaw::Blank) | SegmentError::OtherSegment { .. }) => {}
            Err(_) if is_last => {}
            Err(error) => self.find(FindingKind::Header, error.to_string()),
            Ok(header) => {
                if header.segment_bytes != file.file_bytes {
                    let claimed = header.segment_bytes;
                    let detail = format!("{} bytes, by its header {claimed}", file.file_bytes);
                    self.find(FindingKind::Length, detail);
                }
                if let Some(node) = self.directory.node().filter(|node| *node != header.node) {
                    let detail = format!("of node {}, the directory is {node}'s", header.node);
                    self.find(FindingKind::Header, detail);
                }
            }
        }
    }

    /// Checks a segment's frames and seal. Returns whether it has any valid frames.
    fn segment(
        &mut self,
        file: &SegmentFile,
        mut reader: SegmentReader,
        tip: &mut Option<Tip>,
    ) -> io::Result<bool> {
        let start = reader.tip;
        let before = core::mem::replace(&mut self.before, file.segment);
        if let Some(tip) = *tip
            && file.header.is_ok()
            && (tip.sequence, tip.hash) != (start.sequence, start.hash)
            && !self.is_hole(before, tip)
        {
            let detail = format!(
                "begins with {} after {:08x}, the log ends before {} with {:08x}",
                start.sequence, start.hash, tip.sequence, tip.hash
            );
            self.find(FindingKind::Chain, detail);
        }
        let mut footer = FooterBuilder::new(start);
        while let Some(frame) = reader.next_frame() {
            self.frame(file, &frame, footer.tip);
            footer.add(&frame);
        }
        let has_frames = footer.tip != start;
        if has_frames || file.header.is_ok() {
            *tip = file.end(reader.tip);
        }
        let index_pages = match &file.seal {
            Seal::Sealed(footer) => reader.index_pages(file, footer),
            Seal::Open | Seal::Damaged(_) => Ok(vec![]),
        };
        let end = reader.finish();
        match (&end, &file.seal) {
            (ScanEnd::Rot(report), _) => {
                self.corrupt.insert(file.segment);
                *tip = None;
                self.find(FindingKind::Rot, report.to_string());
            }
            (_, Seal::Sealed(found)) => {
                // The footer of a compacted segment describes frames that may have been removed.
                if !file.is_compacted() {
                    self.footer(found, &footer);
                }
                self.index_pages(file.segment, index_pages, &found.contents, footer.entries);
            }
            _ => {}
        }
        if let Seal::Damaged(error) = &file.seal {
            self.find(FindingKind::Footer, error.to_string());
        }
        Ok(has_frames)
    }

    /// Whether the meta records that segment `behind` ends at `tip`. A gap after it is then due to recycling.
    fn is_hole(&self, behind: SegmentId, tip: Tip) -> bool {
        let ends = meta_of(self.directory).map(|meta| meta.ends.as_slice()).unwrap_or_default();
        let end = ends.iter().find(|end| end.segment == behind);
        end.is_some_and(|end| end.last_sequence.plus(1) == tip.sequence)
    }

    fn frame(&mut self, file: &SegmentFile, frame: &ScannedFrame, before: Tip) {
        let header = &frame.header;
        // Forward jumps are allowed: a log that catches up skips the versions without blocks of its streams.
        // Versions may go back between epochs, because a new epoch may copy dropped versions again.
        if header.epoch < before.epoch {
            let detail = format!("{} of {} after {}", header.sequence, header.epoch, before.epoch);
            self.find(FindingKind::Order, detail);
        } else if header.epoch == before.epoch
            && header.previous_version < before.version
            && !file.is_compacted()
        {
            let (sequence, previous) = (header.sequence, header.previous_version);
            let detail =
                format!("{sequence} follows {previous} and stands behind {}", before.version);
            self.find(FindingKind::Order, detail);
        } else if header.epoch == before.epoch && header.version <= before.version {
            let (sequence, version) = (header.sequence, header.version);
            let detail = format!("{sequence} has {version} after {}", before.version);
            self.find(FindingKind::Order, detail);
        }
        // Compaction may have removed an epoch's first frames.
        if header.epoch > before.epoch && !file.is_compacted() {
            let start = self.epochs.entry(header.epoch).or_insert(header.previous_version);
            if *start > header.previous_version {
                let begun = *start;
                let (epoch, previous) = (header.epoch, header.previous_version);
                let detail = format!("{epoch} begins after {previous}, by the meta slots {begun}");
                self.find(FindingKind::Order, detail);
            }
        }
        for (entry, body) in frame.entries.iter().zip(&frame.bodies) {
            if let Some(detail) = miscounted(body, entry.record_count) {
                let (stream, version) = (entry.stream, header.version);
                self.find(FindingKind::Records, format!("{version} of {stream}: {detail}"));
            }
            self.blocks.entry(entry.stream).or_default().push(Block {
                segment: file.segment,
                // No recovery drops a block of a history file.
                epoch: if file.segment.is_history() { Epoch::MAX } else { header.epoch },
                version: header.version,
                base_offset: entry.base_offset,
                record_count: entry.record_count,
            });
        }
    }

    fn footer(&mut self, found: &Footer, built: &FooterBuilder) {
        let last = built.tip;
        let pairs = [
            ("first sequence", found.first_sequence.0, built.first.sequence.0),
            ("last sequence", found.last_sequence.0.saturating_add(1), last.sequence.0),
            ("last hash", u64::from(found.last_hash), u64::from(last.hash)),
            ("last version", found.last_version.0, last.version.0),
            ("last epoch", found.last_epoch.0, last.epoch.0),
        ];
        for (what, footer, frames) in pairs {
            if footer != frames {
                let detail = format!("{what}: {footer} in the footer, {frames} in the frames");
                self.find(FindingKind::Footer, detail);
            }
        }
        if built.frames_end.is_some_and(|end| end != found.frames_end) {
            self.find(FindingKind::Footer, format!("frames do not end at {}", found.frames_end));
        }
        if found.epoch_starts != built.epoch_starts {
            self.find(FindingKind::Footer, "epoch starts differ from the frames'");
        }
    }

    /// Compares a sealed segment's index with its frames.
    fn index_pages(
        &mut self,
        segment: SegmentId,
        found: Result<Vec<PageEntry>, SegmentError>,
        contents: &Contents,
        mut built: BTreeMap<(StreamId, Version), PageEntry>,
    ) {
        let found = match found {
            Ok(found) => found,
            Err(error) => return self.find(FindingKind::Footer, format!("an index page: {error}")),
        };
        for (index, entry) in found.iter().enumerate() {
            if built.remove(&(entry.stream, entry.version)).as_ref() != Some(entry) {
                let detail = format!("entry {index} ({}, {}) differs", entry.stream, entry.version);
                return self.find(FindingKind::Footer, detail);
            }
        }
        if Contents::of(&found).as_ref() != Ok(contents) {
            self.find(FindingKind::Footer, "its lists are not those of the leaves");
        }
        self.unlisted.extend(built.into_keys().map(|(stream, version)| (segment, stream, version)));
    }

    /// Checks that each block that is missing from its segment's index is trimmed, or was dropped by a
    /// recovery.
    fn unlisted(&mut self) {
        for (segment, stream, version) in core::mem::take(&mut self.unlisted) {
            let blocks = self.blocks.get(&stream).into_iter().flatten();
            let is_lost =
                blocks.clone().any(|block| block.version == version && self.is_lost(block));
            if self.directory.trims.is_live(segment, stream, version) && !is_lost {
                self.file = self.name_of(segment);
                self.find(FindingKind::Footer, format!("{version} of {stream} is not listed"));
            }
        }
    }

    /// Checks that offsets have no gaps (I12), ignoring the blocks that a recovery has dropped.
    fn offsets(&mut self) {
        let trims = &self.directory.trims;
        let blocks = core::mem::take(&mut self.blocks);
        for (stream, blocks) in blocks {
            let trim = trims.get(stream);
            let mut before: Option<(Epoch, u64)> = None;
            let mut segment = SegmentId::ZERO;
            for block in blocks {
                if trims.is_superseded(block.segment, stream, block.version) {
                    continue;
                }
                // Opening the log checks that it starts where the history ends.
                if segment > block.segment
                    || self.corrupt.range(segment..block.segment).next().is_some()
                {
                    before = None;
                }
                segment = block.segment;
                if self.is_lost(&block) {
                    continue;
                }
                // Trimmed blocks may already be removed, so gaps among them are allowed.
                if trim.is_some_and(|trim| block.version <= trim.through) {
                    before = None;
                    continue;
                }
                self.file = self.name_of(block.segment);
                let base = block.base_offset.0;
                let Block { epoch, version, .. } = block;
                if let Some((last_epoch, next)) = before {
                    // A server that missed an epoch, or was assigned the stream again, resumes higher.
                    let is_dense = if epoch == last_epoch { base == next } else { base >= next };
                    if !is_dense {
                        let detail =
                            format!("{version} of {stream} starts at o{base}, not o{next}");
                        self.find(FindingKind::Offsets, detail);
                    }
                }
                if let Some(trim) = trim.filter(|trim| version > trim.through)
                    && block.base_offset < trim.first_offset
                {
                    let first = trim.first_offset;
                    let detail =
                        format!("{version} of {stream} starts at o{base}, trimmed to {first}");
                    self.find(FindingKind::Offsets, detail);
                }
                before = Some((epoch, base.saturating_add(u64::from(block.record_count))));
            }
        }
    }

    fn name_of(&self, segment: SegmentId) -> String {
        let files = &self.directory.segments;
        let key = |id: SegmentId| (!id.is_history(), id);
        let found = files.binary_search_by_key(&key(segment), |file| key(file.segment));
        files[found.expect("a block was read from it")].name.name()
    }

    /// Whether a recovery has dropped the block: a later epoch began below its version.
    fn is_lost(&self, block: &Block) -> bool {
        let mut later = self.epochs.range(Epoch(block.epoch.0.saturating_add(1))..);
        later.any(|(_, previous_version)| *previous_version < block.version)
    }
}

/// Computes the expected footer from a segment's frames.
struct FooterBuilder {
    first: Tip,
    tip: Tip,
    frames_end: Option<u64>,
    epoch_starts: Vec<EpochStart>,
    entries: BTreeMap<(StreamId, Version), PageEntry>,
}

impl FooterBuilder {
    const fn new(start: Tip) -> Self {
        Self {
            first: start,
            tip: start,
            frames_end: None,
            epoch_starts: vec![],
            entries: BTreeMap::new(),
        }
    }

    fn add(&mut self, frame: &ScannedFrame) {
        let header = &frame.header;
        if header.epoch > self.tip.epoch {
            let start =
                EpochStart { epoch: header.epoch, previous_version: header.previous_version };
            self.epoch_starts.push(start);
        }
        for (index, entry) in frame.entries.iter().enumerate() {
            self.entries.insert((entry.stream, header.version), frame.page_entry(index, entry));
        }
        self.frames_end = Some(frame.end());
        self.tip = Tip {
            sequence: header.sequence.plus(1),
            hash: frame.hash,
            epoch: header.epoch,
            version: header.version,
        };
    }
}

fn miscounted(body: &bytes::Bytes, record_count: u32) -> Option<String> {
    let sections = match sections(body) {
        Ok(sections) => sections,
        Err(error) => return Some(error.to_string()),
    };
    let mut total = 0_u64;
    for section in sections {
        match count_records(&section.records) {
            Ok(count) if count == section.record_count => total += u64::from(count),
            Ok(count) => {
                return Some(format!("{count} records counted as {}", section.record_count));
            }
            Err(error) => return Some(error.to_string()),
        }
    }
    let claimed = u64::from(record_count);
    (total != claimed).then(|| format!("{total} records counted as {claimed}"))
}
