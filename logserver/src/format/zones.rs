//! Builds a segment's [time index](super::time_index) while its blocks are written or scanned.
//!
//! A *zone* is a run of consecutive blocks of one stream. It has one interval of commit times and up to
//! [`INTERVALS_MAX`] of event times. One interval of event times would not be enough: a backfill shares its
//! blocks with live writers, so every block would span from the old data to the present.

use std::collections::BTreeMap;

use bytes::Bytes;
use common::internal::event_times;
use common::packed::is_packed;
use common::record::{SECTION_HEADER_BYTES, sections};
use common::{StreamId, TimeKind, TimeRange, Version, WallTime};

use super::frame::FrameHeader;

/// A zone ends when it has a segment's bytes divided by this number, or [`ZONE_BLOCKS_MAX`] blocks.
const ZONES_PER_SEGMENT: u64 = 256;
const ZONE_BLOCKS_MAX: u32 = 128;
const INTERVALS_MAX: usize = 3;
/// Intervals this close are always merged, so that a live stream has one per zone.
const MERGED_GAP_US: i64 = 60_000_000;

/// Inclusive bounds.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) struct Interval {
    pub(super) min_us: i64,
    pub(super) max_us: i64,
}

/// A row of the index: one event time interval of a zone.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct ZoneRow {
    /// The zone has the stream's blocks after the previous zone, through this version.
    pub(crate) last: Version,
    pub(super) commits: Interval,
    pub(super) events: Interval,
}

/// The zones of a segment's user streams.
#[derive(Clone, Debug)]
pub(crate) struct Zones {
    zone_bytes: u64,
    streams: BTreeMap<StreamId, Vec<Zone>>,
    row_count: usize,
}

#[derive(Clone, Debug)]
struct Zone {
    last: Version,
    bytes: u64,
    block_count: u32,
    commits: Interval,
    events: Vec<Interval>,
}

impl Zones {
    pub(crate) const fn new(segment_bytes: u64) -> Self {
        Self {
            zone_bytes: segment_bytes / ZONES_PER_SEGMENT,
            streams: BTreeMap::new(),
            row_count: 0,
        }
    }

    /// Adds a block whose body is the concatenation of `pieces`.
    pub(crate) fn add(&mut self, header: &FrameHeader, stream: StreamId, pieces: &[Bytes]) {
        if stream.is_system() {
            return;
        }
        let zone = self.zone_for(stream, header.version);
        let before = zone.events.len();
        zone.add_block(pieces, header.commit_time);
        self.row_count += zone.events.len() - before;
    }

    /// The stream's last zone, extended to `version`.
    fn zone_for(&mut self, stream: StreamId, version: Version) -> &mut Zone {
        let zones = self.streams.entry(stream).or_default();
        // Versions go back only after a recovery has dropped them. Of the zones that end at or above
        // `version`, only the first can still have a live block, so the others are removed.
        while matches!(&zones[..], [.., before, _] if before.last >= version) {
            self.row_count -= zones.pop().map_or(0, |zone| zone.events.len());
        }
        let is_full = |of: &Zone| of.bytes >= self.zone_bytes || of.block_count >= ZONE_BLOCKS_MAX;
        if zones.last().is_none_or(|zone| zone.last < version && is_full(zone)) {
            let (commits, events) = (Interval::EMPTY, Vec::new());
            zones.push(Zone { last: version, bytes: 0, block_count: 0, commits, events });
        }
        let zone = zones.last_mut().expect("it was just added");
        zone.last = version;
        zone
    }

    /// An upper bound of the rows after `blocks` more blocks.
    pub(crate) const fn rows_max(&self, blocks: usize) -> usize {
        self.row_count + blocks * INTERVALS_MAX
    }

    pub(super) fn streams(&self) -> impl Iterator<Item = StreamId> {
        self.streams.keys().copied()
    }

    /// The stream's rows that end above `after`, ascending.
    pub(crate) fn rows(&self, stream: StreamId, after: Version) -> impl Iterator<Item = ZoneRow> {
        let zones = self.streams.get(&stream).map_or(&[][..], Vec::as_slice);
        zones[zones.partition_point(|zone| zone.last <= after)..].iter().flat_map(|zone| {
            let Zone { last, commits, .. } = *zone;
            zone.events.iter().map(move |events| ZoneRow { last, commits, events: *events })
        })
    }
}

impl Zone {
    fn add_block(&mut self, pieces: &[Bytes], commit_time: WallTime) {
        self.bytes += pieces.iter().map(|piece| piece.len() as u64).sum::<u64>();
        self.block_count += 1;
        self.commits = self.commits.with(TimeKind::Commit.time_us(None, commit_time));
        if let Some(stated) = pieces.first().and_then(|first| event_times(first, commit_time)) {
            return stated
                .for_each(|(min_us, max_us)| self.add_events(Interval { min_us, max_us }));
        }
        let mut visit = |records: &[u8]| {
            let (min_us, max_us) = TimeKind::Event.bounds_us(records, commit_time);
            self.add_events(Interval { min_us, max_us });
        };
        if visit_in_place(pieces, &mut visit).is_some() {
            return;
        }
        let body = if let [whole] = pieces { whole.clone() } else { pieces.concat().into() };
        match sections(&body) {
            Ok(sections) => sections.iter().for_each(|section| visit(&section.records)),
            Err(_) => self.add_events(Interval::ALL),
        }
    }

    fn add_events(&mut self, new: Interval) {
        let events = &mut self.events;
        match events.iter_mut().find(|old| old.gap_us(new) <= MERGED_GAP_US) {
            Some(near) => *near = near.union(new),
            None => events.push(new),
        }
        if events.len() > INTERVALS_MAX {
            events.sort_by_key(|interval| interval.min_us);
            let closest = (0..INTERVALS_MAX).min_by_key(|at| events[*at].gap_us(events[at + 1]));
            let at = closest.expect("there are several intervals");
            events[at] = events.remove(at + 1).union(events[at]);
        }
    }
}

impl ZoneRow {
    pub(crate) fn overlaps(&self, range: TimeRange) -> bool {
        let Interval { min_us, max_us } = match range.kind() {
            TimeKind::Event => self.events,
            TimeKind::Commit => self.commits,
        };
        range.overlaps(min_us, max_us)
    }

    pub(super) fn union(self, other: Self) -> Self {
        Self {
            last: self.last.max(other.last),
            commits: self.commits.union(other.commits),
            events: self.events.union(other.events),
        }
    }
}

impl Interval {
    const EMPTY: Self = Self { min_us: i64::MAX, max_us: i64::MIN };
    /// For records that cannot be parsed: every pull gets them, and reports the error.
    const ALL: Self = Self { min_us: i64::MIN, max_us: i64::MAX };

    fn with(self, time_us: i64) -> Self {
        self.union(Self { min_us: time_us, max_us: time_us })
    }

    fn union(self, other: Self) -> Self {
        Self { min_us: self.min_us.min(other.min_us), max_us: self.max_us.max(other.max_us) }
    }

    /// Negative if they overlap.
    fn gap_us(self, other: Self) -> i64 {
        self.min_us.max(other.min_us).saturating_sub(self.max_us.min(other.max_us))
    }
}

/// Visits each section's records without copying or allocating, as the commit path needs. `None` if the body
/// is compressed, malformed, or split inside a section's records.
fn visit_in_place(pieces: &[Bytes], mut visit: impl FnMut(&[u8])) -> Option<()> {
    let mut pieces = pieces.iter().map(|piece| &piece[..]);
    let mut rest = pieces.next().filter(|first| !is_packed(first))?;
    while !rest.is_empty() {
        let (header, tail) = rest.split_first_chunk::<SECTION_HEADER_BYTES>()?;
        let tail = if tail.is_empty() { pieces.next()? } else { tail };
        let (records, tail) =
            tail.split_at_checked(u32::from_le_bytes(*header.last_chunk()?) as usize)?;
        visit(records);
        rest = if tail.is_empty() { pieces.next().unwrap_or_default() } else { tail };
    }
    Some(())
}
