//! Keeps the history of streams that have moved here: their blocks from before the move.
//!
//! The log holds its versions in order, so it cannot take older blocks. A stream that moves here therefore
//! has a *log start*, and its blocks through that version are in history files (see `format::history`).
//!
//! ```text
//!             trim          log start
//! stream s17   | history files |  segments of the log, the tail
//!              `history.index`    `index`, which takes the log start for the stream's trim
//! ```
//!
//! A history file is read, scrubbed, repaired and compacted like a sealed segment. A stream loses its history
//! when a trim reaches its log start. A file is removed once it has no live block, and the meta on disk no
//! longer lists it.

use std::borrow::Cow;
use std::collections::BTreeMap;

use common::disk::{File, PAGE_BYTES};
use common::{Cx, Offset, SegmentId, StreamId, Version};

use super::Store;
use super::recycle::LEAVING_MAX;
use crate::format::contents::PAGE_ENTRIES;
use crate::format::frame::{BLOCK_ENTRY_BYTES, FRAME_HEADER_BYTES};
use crate::format::history::{Series, StreamHistory};
use crate::format::meta::RELEASED;
use crate::log::files::Files;
use crate::log::index::{Index, NotDense, Stream};
use crate::log::io::Io;
use crate::log::meta::MetaSlots;
use crate::log::segments::{Seal, Segment, SegmentIndex};
use crate::log::{Edition, Tip};

/// A frame header, an entry in its block table, and one in an index page.
const BLOCK_OVERHEAD_BYTES: u64 =
    (FRAME_HEADER_BYTES + BLOCK_ENTRY_BYTES) as u64 + PAGE_BYTES / PAGE_ENTRIES as u64;

/// The streams that have history files.
#[derive(Clone, Debug, Default)]
pub(super) struct History {
    /// Their real trims, and the totals of their history.
    pub(super) index: Index,
    pub(super) series: BTreeMap<StreamId, Series>,
    /// No history file has a later version.
    pub(super) newest: Version,
    /// The highest id that a history file has had, or that a series has reserved.
    pub(super) last_id: SegmentId,
    /// Files that are not part of any history, and wait to be removed.
    pub(super) unused: Vec<File>,
}

impl Segment {
    /// A history file whose last frame is `last`.
    pub(in crate::log) fn of_history(
        file_bytes: u64,
        frames_end: u64,
        last: Tip,
        segment_index: Option<SegmentIndex>,
    ) -> Self {
        Self {
            frame_count: last.sequence.0,
            has_header: true,
            frames_end,
            last,
            end: last.version,
            edition: Edition::COMPACTED,
            seal: Seal::Sealed,
            segment_index,
            ..Self::new(file_bytes, &Tip::default())
        }
    }
}

impl Store {
    /// The oldest part of a stream that this log has, which says where the stream starts on the disk.
    pub(super) fn oldest_part(&self, stream: StreamId) -> Option<Cow<'_, Stream>> {
        self.history_of(stream).or_else(|| self.index.stream(stream))
    }

    /// The history of a stream, unless it is still being copied.
    pub(crate) fn history_of(&self, stream: StreamId) -> Option<Cow<'_, Stream>> {
        self.history.index.stream(stream).filter(|_| self.index.trimmed_through(stream) != RELEASED)
    }

    /// The streams that may have live blocks in the log or in history files, ascending.
    pub(crate) fn live_streams(&self) -> Vec<StreamId> {
        let parts = [&self.index, &self.history.index].map(Index::unpacked_streams);
        let mut streams = Vec::from_iter(parts.into_iter().flatten().map(|(stream, _)| stream));
        streams.sort();
        streams.dedup();
        streams
    }

    /// No history file has a later version.
    pub(crate) const fn newest_history(&self) -> Version {
        self.history.newest
    }

    /// The version and end offset of the stream's last live block through `limit`. Blocks that are indexed on
    /// disk count whatever their version.
    pub(crate) fn last_block(&self, stream: StreamId, limit: Version) -> Option<(Version, Offset)> {
        let in_log = self.index.stream(stream)?.last_through(limit);
        in_log.or_else(|| self.history_of(stream)?.last_on_disk())
    }

    /// The estimated bytes of a stream's live blocks, including a history that is still being copied.
    pub(crate) fn stream_bytes(&self, stream: StreamId) -> u64 {
        let parts = [&self.index, &self.history.index].map(|index| index.stream(stream));
        parts.into_iter().flatten().map(|of| of.bytes()).sum()
    }

    /// Like [`Store::stream_bytes`], with the most that a history file adds to each block.
    pub(crate) fn stream_file_bytes(&self, stream: StreamId) -> u64 {
        let parts = [&self.index, &self.history.index].map(|index| index.stream(stream));
        let block_count: u64 = parts.into_iter().flatten().map(|of| of.block_count()).sum();
        self.stream_bytes(stream) + block_count * BLOCK_OVERHEAD_BYTES
    }

    /// The number of live blocks in the log and in history files.
    pub(crate) const fn block_count(&self) -> u64 {
        self.index.block_count() + self.history.index.block_count()
    }

    /// The series that has the stream's first live block above `after`.
    pub(super) fn series_after(&self, stream: StreamId, after: Version) -> Series {
        let last = self.history_of(stream).and_then(|of| of.last_on_disk());
        match last {
            Some((last, _)) if last > after => self.history.series[&stream],
            _ => Series::LOG,
        }
    }

    /// The stream's blocks in segment `id` are live above this version.
    pub(in crate::log) fn live_after(&self, id: SegmentId, stream: StreamId) -> Version {
        if !id.is_history() {
            return self.index.trimmed_through(stream);
        }
        let is_its = self.history.series.get(&stream) == Some(&Series::of(id));
        if is_its && self.segments.history.contains_key(&id) {
            self.history.index.trimmed_through(stream)
        } else {
            Version::MAX
        }
    }

    /// The index that counts the blocks of a series.
    pub(super) fn index_of(&self, series: Series) -> &Index {
        if series == Series::LOG { &self.index } else { &self.history.index }
    }

    /// Indexes a series anew, from the trims in the meta and the summaries of its files.
    pub(in crate::log) fn index_series(
        &mut self,
        meta: &MetaSlots,
        series: Series,
    ) -> Result<(), (SegmentId, NotDense)> {
        let streams = meta.history.streams.values().filter(|of| of.series == series);
        for StreamHistory { trim, .. } in streams {
            self.history.series.insert(trim.stream, series);
            self.history.index.reset(trim);
        }
        let files = self.segments.history.range(series.ids());
        for id in Vec::from_iter(files.map(|(id, _)| *id)) {
            self.index_history_file(id).map_err(|hole| (id, hole))?;
        }
        Ok(())
    }

    /// Adds the summaries of the next file of a series to the index.
    pub(in crate::log) fn index_history_file(&mut self, id: SegmentId) -> Result<(), NotDense> {
        let file = self.segments.history.get_mut(&id).expect("the caller has added it");
        let contents = &file.segment_index.as_ref().expect("a history file is sealed").contents;
        (file.live_streams, file.live_bytes) = (0, 0);
        file.kept_bytes = contents.summaries().map(|summary| summary.bytes).sum();
        for summary in contents.summaries() {
            if self.history.series.get(&summary.stream) == Some(&Series::of(id))
                && let Some(bytes) = self.history.index.restore_summary(&summary)?
            {
                file.live_streams += 1;
                file.live_bytes += bytes;
            }
        }
        self.history.newest = self.history.newest.max(file.end);
        self.may_recycle = true;
        Ok(())
    }

    /// Frees all history of a stream. The caller removes it from the meta.
    pub(super) fn forget_history(&mut self, stream: StreamId) {
        let end = self.history.index.stream(stream).map_or(Offset::ZERO, |of| of.next_offset());
        self.trim_series(self.history.series[&stream], stream, Version::MAX, end);
        self.history.series.remove(&stream);
        self.history.index.remove(stream);
    }

    /// Like [`Store::forget_history`] for all streams of a series, without a search for each.
    pub(in crate::log) fn forget_series(&mut self, series: Series) {
        for file in self.segments.history.range_mut(series.ids()).map(|(_, file)| file) {
            (file.live_streams, file.live_bytes) = (0, 0);
        }
        for (stream, _) in self.history.series.extract_if(.., |_, of| *of == series) {
            self.history.index.remove(stream);
        }
        self.may_recycle = true;
    }

    /// Takes the history files without a live block out of the meta.
    pub(super) fn retire_history(&mut self, meta: &mut MetaSlots) {
        let empty = self.segments.history.iter().filter(|(_, file)| file.live_streams == 0);
        for id in Vec::from_iter(empty.map(|(id, _)| *id)) {
            self.retire_history_file(meta, id);
        }
    }

    pub(in crate::log) fn retire_history_file(&mut self, meta: &mut MetaSlots, id: SegmentId) {
        let mut file = self.segments.history.remove(&id).expect("the caller has found it");
        (file.live_streams, file.live_bytes) = (0, 0);
        meta.history.files.remove(&id);
        self.segments.retired.insert(id, (meta.touch(false), file));
    }

    /// Removes the history files that neither the meta on disk nor a reader needs.
    pub(in crate::log) fn remove_history_files(
        &mut self,
        cx: &mut Cx<'_>,
        io: &mut Io,
        files: &mut Files,
        meta: &MetaSlots,
    ) {
        if self.segments.retired.is_empty() && self.history.unused.is_empty() {
            return;
        }
        let persisted = meta.persisted();
        let is_due =
            |_: &_, (ticket, file): &mut (u64, Segment)| *ticket <= persisted && file.readers == 0;
        let due = self.segments.retired.extract_if(.., is_due);
        self.history.unused.extend(due.map(|(id, (_, file))| file.file(id)));
        for _ in io.leaving_count()..LEAVING_MAX {
            let Some(file) = self.history.unused.pop() else { break };
            files.remove(cx, io, file);
        }
    }

    /// Asserts that each history ends where its stream's log starts, and each file's count of live streams.
    pub(super) fn check_history(&self) {
        self.history.index.check();
        for (stream, history) in self.history.index.streams() {
            let log = self.index.stream(stream).expect("a stream with history has a log start");
            assert!(
                log.trimmed_through() == RELEASED || log.first_offset() == history.next_offset(),
                "I12: the history of {stream} ends at {}, and its log starts at {}",
                history.next_offset(),
                log.first_offset()
            );
        }
        for (id, file) in &self.segments.history {
            let summaries = file.segment_index.iter().flat_map(|of| of.contents.summaries());
            let live = summaries.filter(|of| of.last > self.live_after(*id, of.stream)).count();
            assert_eq!(live as u64, file.live_streams, "{id} counts its live streams");
        }
    }

    /// Forgets the files of a series that no stream uses.
    pub(in crate::log) fn drop_files_of(&mut self, series: Series) {
        self.segments.history.retain(|id, _| Series::of(*id) != series);
    }

    pub(crate) const fn history_index(&self) -> &Index {
        &self.history.index
    }

    pub(in crate::log) const fn last_history_id(&self) -> SegmentId {
        self.history.last_id
    }

    /// Keeps new history files above `id`.
    pub(in crate::log) fn reserve_history_id(&mut self, id: SegmentId) {
        self.history.last_id = self.history.last_id.max(id);
    }

    /// Queues the removal of a file that is not part of any history.
    pub(in crate::log) fn remove_later(&mut self, file: File) {
        self.history.unused.push(file);
    }
}
