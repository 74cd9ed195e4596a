//! What was captured since the last commit.
//!
//! After a trim has overtaken the archiver, the archive is not *consistent* until it has reached the version
//! of the round that noted the trim.

use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;

use common::archive::ArchivedBlock;
use common::catalog::{Catalog, Kind};
use common::message::StreamState;
use common::{Epoch, LogBug, StreamId, Version, WallTime};
use futures_util::future::try_join_all;

use super::Writer;
use crate::Result;
use crate::capture::{CaptureError, Copied, Target, is_expiring};
use crate::format::index::Span;
use crate::format::manifest::{History, Position, StreamRow, Trim};
use crate::format::object::SpanBuilder;
use crate::snapshot::Snapshot;

pub(super) struct Pending {
    pub(super) history: History,
    /// When the last captured version was the latest.
    pub(super) time: WallTime,
    /// Has the rows that `changed` lacks.
    base: Rc<Snapshot>,
    changed: BTreeMap<StreamId, StreamRow>,
    gaps: Vec<(StreamId, Version, Trim)>,
    /// All but the last are full.
    spans: Vec<SpanBuilder>,
    span_bytes: u64,
    round_version: Version,
    epoch: Epoch,
    next_stream: StreamId,
}

pub(super) struct Listing {
    pinned: BTreeSet<StreamId>,
    next_stream: StreamId,
    fork: Version,
}

impl Pending {
    pub(super) fn new(base: Rc<Snapshot>, history: History, span_bytes: u64) -> Self {
        Self {
            history,
            time: base.manifest.time,
            changed: BTreeMap::new(),
            gaps: Vec::new(),
            spans: Vec::new(),
            span_bytes,
            round_version: base.manifest.version,
            epoch: base.manifest.epoch,
            next_stream: base.manifest.next_stream,
            base,
        }
    }

    pub(super) fn full_span_count(&self) -> usize {
        let has_room = self.spans.last().is_some_and(|last| last.bytes() < self.span_bytes);
        self.spans.len() - usize::from(has_room)
    }

    /// Adds whole versions.
    pub(super) fn push(&mut self, blocks: Vec<ArchivedBlock>) {
        let mut version = Version::ZERO;
        for block in blocks {
            if block.version > version && self.full_span_count() == self.spans.len() {
                self.spans.push(SpanBuilder::default());
            }
            version = block.version;
            self.time = block.commit_time;
            let row = self.change(block.entry.stream);
            row.end = row.end.after(&block);
            let end = row.end;
            self.spans.last_mut().expect("one was added").push(end, block);
        }
    }

    /// Stores the objects, and returns the snapshot to commit, which ends at `version`.
    pub(super) async fn upload(&mut self, writer: &Writer, version: Version) -> Result<Snapshot> {
        if writer.reader.has_bug(LogBug::ArchiveSkipsBlock) {
            let last = self.changed.keys().next_back().copied().unwrap_or_default();
            self.spans.iter_mut().for_each(|span| span.remove(last));
        }
        let mut next = Snapshot::clone(&writer.snapshot());
        let uploads = self.spans.iter().map(|span| writer.put_objects(span, self.span_bytes));
        for span in try_join_all(uploads).await?.into_iter().filter_map(|rows| Span::new(0, rows)) {
            next.index.push(&writer.reader, span).await?;
        }
        self.changed.values().for_each(|row| next.streams.insert(*row));
        for &(stream, after, trim) in &self.gaps {
            next.add_gap(stream, after, trim);
            if !is_expiring(stream) {
                next.manifest.consistent_from = next.manifest.consistent_from.max(trim.noted_at);
            }
        }
        next.manifest.history = self.history;
        next.manifest.version = version;
        next.manifest.time = self.time;
        next.manifest.epoch = self.epoch;
        next.manifest.next_stream = self.next_stream;
        Ok(next)
    }

    fn row(&self, stream: StreamId) -> StreamRow {
        self.changed.get(&stream).copied().unwrap_or_else(|| self.base.stream(stream))
    }

    fn change(&mut self, stream: StreamId) -> &mut StreamRow {
        self.changed.entry(stream).or_insert_with(|| self.base.stream(stream))
    }
}

impl Target for Pending {
    type Listing = Listing;

    /// Tables and Millrace's own streams are pinned, so that no transaction depends on the bucket. The
    /// snapshots of a plain stream are evicted like the stream.
    fn list(catalog: &Catalog) -> Listing {
        let streams = || catalog.iter().map(|(_, stream)| stream);
        let is_plain = |stream: &StreamId| catalog.kind(*stream) == Some(Kind::Plain);
        let mut pinned = BTreeSet::from_iter(streams().filter(|stream| !is_plain(stream)));
        for snapshots in
            streams().filter(is_plain).filter_map(|stream| catalog.snapshot_stream(stream))
        {
            pinned.remove(&snapshots);
        }
        pinned.extend(Catalog::default().all_streams().into_keys());
        Listing { pinned, next_stream: catalog.next_id(), fork: last_fork(catalog) }
    }

    fn copied(&self, stream: StreamId) -> Copied {
        let StreamRow { trim, end, .. } = self.row(stream);
        Copied {
            trimmed_through: trim.through,
            first_offset: trim.first_offset,
            last_version: end.version,
            end_offset: end.offset,
        }
    }

    /// Each replica trims the ids by itself; alone, they are pulled from a random one.
    fn is_pulled_apart(&self, stream: StreamId) -> bool {
        stream == StreamId::IDS
    }

    fn note_round(
        &mut self,
        listing: Listing,
        version: Version,
        epoch: Epoch,
    ) -> Result<(), CaptureError> {
        if listing.fork != self.history.fork {
            return Err(CaptureError::Diverged("the cluster was restored or salvaged".to_owned()));
        }
        self.round_version = version;
        self.epoch = self.epoch.max(epoch);
        self.next_stream = listing.next_stream;
        for stream in listing.pinned {
            if !self.row(stream).is_pinned {
                self.change(stream).is_pinned = true;
            }
        }
        Ok(())
    }

    fn note_trim(&mut self, state: &StreamState, gap_after: Option<Version>) {
        let StreamState { stream, trimmed_through: through, first_offset, .. } = *state;
        let trim = Trim { through, first_offset, noted_at: self.round_version };
        // A trim without a record would only change a page.
        if first_offset > self.row(stream).trim.first_offset {
            self.change(stream).trim = trim;
        }
        if let Some(after) = gap_after {
            let row = self.change(stream);
            row.end = Position { bytes: row.end.bytes, ..trim.position() };
            self.gaps.push((stream, after, trim));
        }
    }
}

/// The version of the last restore or salvage.
pub(super) fn last_fork(catalog: &Catalog) -> Version {
    catalog.forks().map(|fork| fork.version).max().unwrap_or_default()
}
