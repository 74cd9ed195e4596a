//! Totals for each stream, over all segments.

use std::collections::BTreeMap;
use std::io;
use std::ops::ControlFlow;
use std::path::Path;

use common::catalog::Entry;
use common::record::{decode_records, sections};
use common::{Offset, SegmentId, StreamId, Version, WallTime};

use super::walk::Directory;
use super::{visit_frames, widen};
use crate::format::evictions::Evicted;
use crate::format::scan::ScannedFrame;

/// The totals of one stream.
#[derive(Clone, Default, PartialEq, Eq, Debug)]
pub struct StreamReport {
    /// The name, if its catalog record is in this log.
    pub name: Option<String>,
    /// The number of segments with blocks of the stream.
    pub segment_count: u64,
    /// The number of blocks.
    pub block_count: u64,
    /// The number of records.
    pub record_count: u64,
    /// Bytes of bodies.
    pub body_bytes: u64,
    /// Bytes of bodies that no trim covers.
    pub live_bytes: u64,
    /// The offset of the first record in this log, and the offset after the last.
    pub offsets: Option<(Offset, Offset)>,
    /// The first and the last version with a block of it.
    pub versions: Option<(Version, Version)>,
    /// Their commit times.
    pub commit_times: Option<(WallTime, WallTime)>,
    /// Trimmed through this version.
    pub trimmed_through: Option<Version>,
    /// The records through this version are in the archive, unless they are trimmed.
    pub evicted_through: Option<Version>,
    last_segment: Option<SegmentId>,
}

impl StreamReport {
    /// The fraction of body bytes that no trim covers, from 0 to 1; 0 without bodies.
    #[must_use]
    pub fn live_ratio(&self) -> f64 {
        match self.body_bytes {
            0 => 0.0,
            bytes => self.live_bytes as f64 / bytes as f64,
        }
    }
}

/// Computes the totals of every stream. They include records that a recovery has dropped but the log still
/// has.
///
/// # Errors
/// When the directory or a file in it can't be opened.
pub fn streams(path: &Path) -> io::Result<BTreeMap<StreamId, StreamReport>> {
    let directory = Directory::open(path)?;
    let trims = &directory.trims;
    let mut reports: BTreeMap<StreamId, StreamReport> = BTreeMap::new();
    for trim in trims.iter() {
        reports.entry(trim.stream).or_default().trimmed_through = Some(trim.through);
    }
    for Evicted { trim, eviction } in trims.evictions.iter() {
        let report = reports.entry(trim.stream).or_default();
        report.trimmed_through = Some(trim.through).filter(|through| *through > Version::ZERO);
        report.evicted_through = Some(eviction.last);
    }
    let mut names = BTreeMap::new();
    visit_frames(&directory, None, |segment, frame| {
        let header = &frame.header;
        for entry in &frame.entries {
            if trims.is_superseded(segment, entry.stream, header.version) {
                continue;
            }
            let report = reports.entry(entry.stream).or_default();
            let bytes = u64::from(entry.bytes);
            report.segment_count +=
                u64::from(report.last_segment.replace(segment) != Some(segment));
            report.block_count += 1;
            report.record_count += u64::from(entry.record_count);
            report.body_bytes += bytes;
            if trims.is_live(segment, entry.stream, header.version) {
                report.live_bytes += bytes;
            }
            let end = Offset(entry.base_offset.0.saturating_add(u64::from(entry.record_count)));
            let first = report.offsets.map_or(entry.base_offset, |(first, _)| first);
            report.offsets = Some((first, end));
            report.versions = widen(report.versions, header.version);
            report.commit_times = widen(report.commit_times, header.commit_time);
        }
        names.extend(definitions(frame));
        ControlFlow::Continue(())
    })?;
    for (stream, name) in names {
        reports.entry(stream).or_default().name = Some(name);
    }
    Ok(reports)
}

/// The stream names in a frame's catalog records. Records that cannot be parsed are skipped.
fn definitions(frame: &ScannedFrame) -> Vec<(StreamId, String)> {
    let blocks = frame.entries.iter().zip(&frame.bodies);
    let of_catalog = blocks.filter(|(entry, _)| entry.stream == StreamId::CATALOG);
    let all = of_catalog.flat_map(|(_, body)| sections(body).unwrap_or_default());
    let records = all.flat_map(|section| decode_records(&section.records).unwrap_or_default());
    let defined = records.filter_map(|record| Entry::from_record(&record).ok());
    defined.filter_map(|entry| Some((entry.stream, entry.name?))).collect()
}
