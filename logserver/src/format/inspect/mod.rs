//! Reports on a log directory for operators. It uses ordinary file reads and changes nothing.
//!
//! ```text
//! inspect  the meta, the segments, and how much of each is still live
//! frames   every valid frame: those of history files, then those of the log in order
//! streams  totals for each stream
//! records  every record of one stream, or of all streams
//! verify   runs all checks and lists the problems
//! ```
//!
//! It may run while the node is running: a growing tail is not reported as damage, and a segment that
//! disappears during the run is skipped.

mod streams;
mod verify;
mod walk;

use std::io;
use std::ops::ControlFlow;
use std::path::Path;

use common::record::{Record, RecordError, decode_records, sections};
use common::{Epoch, NodeId, Offset, Position, SegmentId, Sequence, StreamId, Version, WallTime};

use super::meta::{Meta, MetaChoice};
use super::scan::{ScanEnd, ScannedFrame};
use super::segment::{SegmentError, SegmentHeader};
use super::trims::Trims;
pub use streams::{StreamReport, streams};
pub use verify::{Finding, FindingKind, verify};
pub use walk::Seal;
use walk::{Directory, SegmentFile, SegmentReader};

/// The report on a log directory.
#[derive(Clone, Debug)]
pub struct Report {
    /// The node that owns it, if the meta or a segment header names one.
    pub node: Option<NodeId>,
    /// The meta slots.
    pub meta: MetaChoice,
    /// The history files, and then the segments in the order of the log.
    pub segments: Vec<SegmentReport>,
    /// The names and lengths in bytes of the preallocated segment files.
    pub spares: Vec<(String, u64)>,
    /// File names that a log server does not use.
    pub foreign: Vec<String>,
}

/// The node keeps this file beside those of the log.
#[doc(hidden)]
pub const REGISTER_COPY_FILE: &str = "cluster";

/// One segment.
#[derive(Clone, Debug)]
pub struct SegmentReport {
    /// The segment.
    pub segment: SegmentId,
    /// The length of its file.
    pub file_bytes: u64,
    /// Its header.
    pub header: Result<SegmentHeader, SegmentError>,
    /// Whether it is sealed.
    pub seal: Seal,
    /// How it ends; `None` if the file is too short for a frame or has disappeared.
    pub end: Option<ScanEnd>,
    /// The totals of its valid frames.
    pub frames: FrameTotals,
}

/// Totals over a run of frames.
#[derive(Clone, Copy, Default, PartialEq, Eq, Debug)]
pub struct FrameTotals {
    /// The number of frames.
    pub frame_count: u64,
    /// The number of blocks.
    pub block_count: u64,
    /// The number of records.
    pub record_count: u64,
    /// The first and the last frame.
    pub sequences: Option<(Sequence, Sequence)>,
    /// The first and the last version.
    pub versions: Option<(Version, Version)>,
    /// The first and the last epoch.
    pub epochs: Option<(Epoch, Epoch)>,
    /// The commit times of the first and the last version.
    pub commit_times: Option<(WallTime, WallTime)>,
    /// Bytes of headers, tables and bodies.
    pub frame_bytes: u64,
    /// Bytes of bodies.
    pub body_bytes: u64,
    /// Bytes of bodies that no trim covers.
    pub live_bytes: u64,
}

/// A record and its location in the log.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct RecordLine {
    /// The segment.
    pub segment: SegmentId,
    /// The epoch that it was pushed in.
    pub epoch: Epoch,
    /// Its transaction.
    pub position: Position,
    /// When the sequencer issued its version.
    pub commit_time: WallTime,
    /// The stream.
    pub stream: StreamId,
    /// Its offset in the stream.
    pub offset: Offset,
    /// The record itself.
    pub record: Record,
}

impl SegmentReport {
    /// The fraction of body bytes that no trim covers, from 0 to 1; 0 without bodies.
    #[must_use]
    pub fn live_ratio(&self) -> f64 {
        match self.frames.body_bytes {
            0 => 0.0,
            bytes => self.frames.live_bytes as f64 / bytes as f64,
        }
    }
}

impl FrameTotals {
    fn add(&mut self, frame: &ScannedFrame, trims: &Trims) {
        let header = &frame.header;
        self.sequences = widen(self.sequences, header.sequence);
        self.versions = widen(self.versions, header.version);
        self.epochs = widen(self.epochs, header.epoch);
        self.commit_times = widen(self.commit_times, header.commit_time);
        self.frame_count += 1;
        self.frame_bytes += header.frame_bytes;
        for entry in &frame.entries {
            self.block_count += 1;
            self.record_count += u64::from(entry.record_count);
            self.body_bytes += u64::from(entry.bytes);
            if trims.is_live(header.segment, entry.stream, header.version) {
                self.live_bytes += u64::from(entry.bytes);
            }
        }
    }
}

/// Extends a pair (first, last) with a new last value.
fn widen<T: Copy>(span: Option<(T, T)>, last: T) -> Option<(T, T)> {
    Some((span.map_or(last, |(first, _)| first), last))
}

fn meta_of(directory: &Directory) -> Option<&Meta> {
    match &directory.meta {
        MetaChoice::Found { meta, .. } => Some(meta),
        _ => None,
    }
}

/// Reads the whole directory and summarises it.
///
/// # Errors
/// When the directory or a file in it can't be opened; damage is part of the report.
pub fn inspect(path: &Path) -> io::Result<Report> {
    let directory = Directory::open(path)?;
    let mut segments = Vec::new();
    let mut tip = None;
    for file in &directory.segments {
        let mut frames = FrameTotals::default();
        let mut end = None;
        if let Some(mut reader) = directory.read(file, tip)? {
            while let Some(frame) = reader.next_frame() {
                frames.add(&frame, &directory.trims);
            }
            tip = file.end(reader.tip);
            end = Some(reader.finish());
        }
        let SegmentFile { segment, file_bytes, header, seal, .. } = file.clone();
        segments.push(SegmentReport { segment, file_bytes, header, seal, end, frames });
    }
    Ok(Report {
        node: directory.node(),
        meta: directory.meta,
        segments,
        spares: directory.spares,
        foreign: directory.foreign.into_iter().filter(|name| name != REGISTER_COPY_FILE).collect(),
    })
}

/// Visits every valid frame in log order, or only those of one segment, until the visitor breaks. The rest of
/// a segment is skipped after damage, which [`inspect()`] and [`verify()`] report.
///
/// # Errors
/// When the directory or a file in it can't be opened.
pub fn frames(
    path: &Path,
    only: Option<SegmentId>,
    visit: impl FnMut(SegmentId, &ScannedFrame) -> ControlFlow<()>,
) -> io::Result<()> {
    visit_frames(&Directory::open(path)?, only, visit)
}

fn visit_frames(
    directory: &Directory,
    only: Option<SegmentId>,
    mut visit: impl FnMut(SegmentId, &ScannedFrame) -> ControlFlow<()>,
) -> io::Result<()> {
    let mut tip = None;
    for file in &directory.segments {
        if only.is_some_and(|only| only != file.segment) {
            continue;
        }
        let Some(mut reader) = directory.read(file, tip)? else { continue };
        while let Some(frame) = reader.next_frame() {
            if visit(file.segment, &frame).is_break() {
                return Ok(());
            }
        }
        tip = file.end(reader.tip);
    }
    Ok(())
}

/// Visits every record of a stream, or of all streams, in the order of the log, until the visitor breaks.
/// This includes records that a recovery has dropped, so an offset may appear again in the next epoch.
///
/// # Errors
/// When the directory or a file in it can't be opened, and [`io::ErrorKind::InvalidData`] for a block whose
/// checksum matches but whose records cannot be parsed.
pub fn records(
    path: &Path,
    only: Option<StreamId>,
    mut visit: impl FnMut(RecordLine) -> ControlFlow<()>,
) -> io::Result<()> {
    let (directory, mut failed) = (Directory::open(path)?, None);
    visit_frames(&directory, None, |segment, frame| match lines(&directory.trims, frame, only) {
        Ok(lines) => lines.into_iter().try_for_each(&mut visit),
        Err((stream, error)) => {
            let at = format!("{} of {stream} in {segment}: {error}", frame.header.version);
            failed = Some(io::Error::new(io::ErrorKind::InvalidData, at));
            ControlFlow::Break(())
        }
    })?;
    failed.map_or(Ok(()), Err)
}

fn lines(
    trims: &Trims,
    frame: &ScannedFrame,
    only: Option<StreamId>,
) -> Result<Vec<RecordLine>, (StreamId, RecordError)> {
    let (mut found, segment) = (Vec::new(), frame.header.segment);
    let is_wanted = |stream| {
        only.is_none_or(|only| only == stream)
            && !trims.is_superseded(segment, stream, frame.header.version)
    };
    let blocks = frame.entries.iter().zip(&frame.bodies);
    for (entry, body) in blocks.filter(|(entry, _)| is_wanted(entry.stream)) {
        let mut offset = entry.base_offset;
        let of_stream = |error: RecordError| (entry.stream, error);
        for section in sections(body).map_err(of_stream)? {
            for record in decode_records(&section.records).map_err(of_stream)? {
                found.push(RecordLine {
                    segment,
                    epoch: frame.header.epoch,
                    position: Position { version: frame.header.version, index: section.index },
                    commit_time: frame.header.commit_time,
                    stream: entry.stream,
                    offset,
                    record,
                });
                offset = Offset(offset.0.saturating_add(1));
            }
        }
    }
    Ok(found)
}

#[cfg(test)]
mod tests;
