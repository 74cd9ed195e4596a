//! Time indexes in memory: which versions a time-bounded pull must read.
//!
//! Stored indexes are loaded in the background after the log has opened, one at a time. Until then, and if
//! one is missing or damaged, its whole segment is a candidate.

use bytes::Bytes;
use common::disk::{DiskError, DiskOp, Lane, PAGE_BYTES, padded};
use common::{Cx, Note, SegmentId, StreamId, TimeRange, Version};

use super::Store;
use super::disk_index::LOOKUPS_MAX;
use crate::format::Flaw;
use crate::format::history::Series;
use crate::format::segment::{SegmentError, trailer_offset};
use crate::format::time_index::TimeIndex;
use crate::format::zones::{ZoneRow, Zones};
use crate::log::Purpose;
use crate::log::io::Io;

/// A segment's time index.
#[derive(Clone, Debug)]
pub(in crate::log) enum Times {
    Unknown,
    /// Covers every block of an unsealed segment.
    Building(Zones),
    Sealed(TimeIndex),
}

/// Up to `through`, a pull has matches only in these streams and above `after`.
#[derive(Debug)]
pub(crate) struct Candidates {
    pub(crate) streams: Vec<StreamId>,
    pub(crate) after: Version,
    pub(crate) through: Version,
}

impl Candidates {
    /// The candidates of two sets of streams together.
    fn join(mut self, mut other: Self) -> Self {
        if other.start() < self.start() {
            core::mem::swap(&mut self, &mut other);
        }
        if other.start() > self.start() || other.streams.is_empty() || self.streams.is_empty() {
            return Self { through: self.through.min(other.start()), ..self };
        }
        self.streams.append(&mut other.streams);
        self.streams.sort_unstable();
        Self { through: self.through.min(other.through), ..self }
    }

    /// There is no match through this version.
    const fn start(&self) -> Version {
        if self.streams.is_empty() { self.through } else { self.after }
    }
}

impl Store {
    /// The next versions above `after` that may have records in the range, within one segment of each series.
    pub(crate) fn candidates(
        &self,
        streams: &[StreamId],
        after: Version,
        range: TimeRange,
    ) -> Candidates {
        let each = self
            .by_series(streams, after)
            .map(|(series, streams)| self.candidates_in(series, &streams, after, range));
        let none = Candidates { streams: Vec::new(), after, through: Version::MAX };
        each.reduce(Candidates::join).unwrap_or(none)
    }

    fn candidates_in(
        &self,
        series: Series,
        streams: &[StreamId],
        mut after: Version,
        range: TimeRange,
    ) -> Candidates {
        let on_disk = self.indexed_segments_after(series, after).map(|(_, segment, _)| segment);
        let recent = self.segments.log.range(self.on_disk.0.plus(1)..).map(|(_, segment)| segment);
        let recent = recent.take_while(|_| series == Series::LOG);
        let mut lookups = 0;
        for segment in on_disk.chain(recent) {
            if segment.end <= after {
                continue;
            }
            let runs = streams.iter().filter_map(|stream| {
                let run = segment.times.first_run(*stream, after, range, &mut lookups)?;
                // Zones may reach into versions that a recovery has dropped.
                (run.0 < segment.end).then_some((*stream, run))
            });
            let runs = Vec::from_iter(runs);
            if let Some(after) = runs.iter().map(|(_, run)| run.0).min() {
                // The result ends where the set of matching streams next changes.
                let changes =
                    runs.iter().map(|(_, run)| if run.0 == after { run.1 } else { run.0 });
                let through = changes.fold(segment.end, Version::min);
                let streams = runs.iter().filter(|(_, run)| run.0 == after);
                let streams = streams.map(|(stream, _)| *stream).collect();
                return Candidates { streams, after, through };
            }
            after = segment.end;
            if lookups > LOOKUPS_MAX {
                return Candidates { streams: Vec::new(), after, through: after };
            }
        }
        // After their history, the streams continue in the log.
        let through = if series == Series::LOG { Version::MAX } else { after };
        Candidates { streams: Vec::new(), after, through }
    }

    /// Loads, one by one, the stored time indexes of the segments after `after`.
    pub(in crate::log) fn load_times_after(
        &mut self,
        cx: &mut Cx<'_>,
        io: &mut Io,
        after: SegmentId,
    ) {
        let next = self.segments.starting_at(after.plus(1)).find(|(id, segment)| {
            matches!(segment.times, Times::Unknown) && self.times_extent(*id).1 > 0
        });
        if let Some((id, _)) = next {
            self.read_times(cx, io, id, PAGE_BYTES);
        }
    }

    /// The offset and length of the pages between the index pages and the trailer.
    fn times_extent(&self, id: SegmentId) -> (u64, u64) {
        let segment = &self.segments[&id];
        let segment_index =
            segment.segment_index.as_ref().expect("only a sealed segment has unknown times");
        let offset = segment_index.index_pages_at
            + u64::from(segment_index.contents.page_count()) * PAGE_BYTES;
        (offset, trailer_offset(segment.file_bytes).saturating_sub(offset))
    }

    fn read_times(&mut self, cx: &mut Cx<'_>, io: &mut Io, id: SegmentId, bytes: u64) {
        self.pin(id);
        let (file, offset) = (self.segments[&id].file(id), self.times_extent(id).0);
        let op = DiskOp::Read { file, offset, bytes };
        io.request(cx, Lane::Background, Purpose::Times { id, bytes }, op);
    }

    pub(in crate::log) fn handle_times(
        &mut self,
        cx: &mut Cx<'_>,
        io: &mut Io,
        id: SegmentId,
        bytes: u64,
        result: Result<Bytes, DiskError>,
    ) {
        self.unpin(id);
        let (owner, room) = (self.page_owner(id), self.times_extent(id).1);
        let segment = self.segments.get_mut(&id).expect("a segment with readers stays");
        match result.map(|pages| TimeIndex::decode(&pages, owner, segment.last.hash)) {
            Ok(Ok(Some(index))) => segment.times = Times::Sealed(index),
            Ok(Ok(None)) => {}
            Ok(Err(SegmentError::Flaw(Flaw::Short { need, .. })))
                if (bytes + 1..=room).contains(&(need as u64)) =>
            {
                return self.read_times(cx, io, id, padded(need as u64));
            }
            Ok(Err(error)) => warn(cx, id, &error),
            Err(error) => warn(cx, id, &error),
        }
        self.load_times_after(cx, io, id);
    }
}

fn warn(cx: &mut Cx<'_>, id: SegmentId, error: &dyn core::error::Error) {
    let detail = format!("the time index of segment {id} is unusable, so pulls scan it: {error}");
    cx.note(Note::Warning { code: "damaged_time_index", detail });
}

impl Times {
    pub(in crate::log) fn zones(&mut self) -> &mut Zones {
        let Self::Building(zones) = self else { panic!("an unsealed segment has {self:?}") };
        zones
    }

    /// The most bytes that the index needs on disk after `blocks` more blocks.
    pub(in crate::log) const fn bytes_max(&self, blocks: usize) -> u64 {
        match self {
            Self::Building(zones) => TimeIndex::bytes_max(zones.rows_max(blocks)),
            Self::Unknown | Self::Sealed(_) => 0,
        }
    }

    pub(super) const fn memory_bytes(&self) -> usize {
        match self {
            Self::Unknown => 0,
            Self::Building(zones) => zones.rows_max(0) * size_of::<ZoneRow>(),
            Self::Sealed(index) => index.memory_bytes(),
        }
    }

    /// The first consecutive zones that overlap the range, as `(after, through)`.
    fn first_run(
        &self,
        stream: StreamId,
        after: Version,
        range: TimeRange,
        lookups: &mut usize,
    ) -> Option<(Version, Version)> {
        *lookups += 1;
        let count = |_: &ZoneRow| *lookups += 1;
        match if stream.is_system() { &Self::Unknown } else { self } {
            Self::Unknown => Some((after, Version::MAX)),
            Self::Building(zones) => run_of(zones.rows(stream, after).inspect(count), after, range),
            Self::Sealed(index) if !index.overlaps(range) => None,
            Self::Sealed(index) => run_of(index.rows(stream, after).inspect(count), after, range),
        }
    }
}

fn run_of(
    rows: impl Iterator<Item = ZoneRow>,
    mut after: Version,
    range: TimeRange,
) -> Option<(Version, Version)> {
    let (mut rows, mut through) = (rows.peekable(), None);
    while let Some(first) = rows.next() {
        let mut overlaps = first.overlaps(range);
        while let Some(row) = rows.next_if(|row| row.last == first.last) {
            overlaps |= row.overlaps(range);
        }
        match through {
            _ if overlaps => through = Some(first.last),
            Some(through) => return Some((after, through)),
            None => after = first.last,
        }
    }
    // The stream has no later block in the segment, so it need not end the response for other streams.
    through.map(|_| (after, Version::MAX))
}
