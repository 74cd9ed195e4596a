//! Restores the history files that the meta lists, after the segments of the log.
//!
//! A file with a damaged footer is scanned, and compaction later writes it anew. Any other damage to the
//! history of an attached stream damages the whole log. An inbound move only starts again.

use std::collections::BTreeSet;

use common::disk::PAGE_BYTES;
use common::{Cx, Epoch, Mark, Note, SegmentId, Sequence, Version};

use super::segments::is_segment_length;
use super::{Damage, Found, Judged, Log, Opening, Scan, corrupt};
use crate::format::contents::{Contents, PageEntry, encode_index_pages};
use crate::format::history::Series;
use crate::format::scan::{ScanStart, ScannedFrame, Scanner};
use crate::log::Tip;
use crate::log::index::NotDense;
use crate::log::segments::{Segment, SegmentIndex};

/// The frames of a history file that a scan has found so far.
#[derive(Clone, Debug, Default)]
pub(super) struct Scanned {
    entries: Vec<PageEntry>,
    last: Tip,
    frames_end: u64,
}

impl Opening {
    /// Restores the listed files from their footers until one has to be scanned, or all are done.
    pub(super) fn next_history_file(&mut self, cx: &mut Cx<'_>, log: &mut Log) -> Judged<()> {
        // The segments do not depend on the history, but a rebuild cannot copy the history alone.
        self.prefix = None;
        loop {
            let after = self.current.unwrap_or_default();
            let Some((&id, &hash)) = log.meta.history.files.range(after.plus(1)..).next() else {
                self.index_history(cx, log)?;
                return self.create_missing_files(cx, log);
            };
            self.current = Some(id);
            let is_usable = |found: &Found| is_segment_length(found.file_bytes);
            let found = self.found.get(&id).cloned().filter(is_usable);
            let Some(found) = found.filter(|_| self.unreadable != Some(id)) else {
                self.lose_history(cx, log, Series::of(id), format!("history file {id} is lost"))?;
                continue;
            };
            let footer = self.footer_of(log, id, &found)?;
            match (footer, found.trailer) {
                (Some(footer), Some(trailer)) if footer.last_hash == hash => {
                    let segment_index = SegmentIndex::stored(&footer, &trailer);
                    self.add_history_file(
                        log,
                        id,
                        footer.frames_end,
                        Tip::of(&footer),
                        segment_index,
                    );
                }
                (None, _) if !log.meta.is_inbound(Series::of(id)) => {
                    return self.scan_history_file(cx, log, id, found.file_bytes);
                }
                _ => {
                    let detail = format!("history file {id} is not the one that the meta lists");
                    self.lose_history(cx, log, Series::of(id), detail)?;
                }
            }
        }
    }

    fn scan_history_file(
        &mut self,
        cx: &mut Cx<'_>,
        log: &mut Log,
        id: SegmentId,
        bytes: u64,
    ) -> Judged<()> {
        self.scan = Some(Scan::new(Scanner::of_heads(ScanStart {
            node: log.store.node(),
            segment: id,
            segment_bytes: bytes,
            sequence: Sequence(1),
            previous_hash: 0,
            epoch: Epoch::ZERO,
            previous_version: Version::ZERO,
            durable_at_least: Sequence::ZERO,
            has_gaps: true,
        })));
        self.read_chunks(cx, log, id)
    }

    pub(super) fn take_history_frame(&mut self, frame: &ScannedFrame) {
        let (scanned, header) = (&mut self.scanned_history, &frame.header);
        let entries = frame.entries.iter().enumerate();
        scanned.entries.extend(entries.map(|(place, entry)| frame.page_entry(place, entry)));
        scanned.last = Tip {
            sequence: header.sequence,
            version: header.version,
            commit_time: header.commit_time.max(scanned.last.commit_time),
            ..Tip::default()
        };
        scanned.frames_end = frame.end();
    }

    /// Keeps the index of a scanned file in memory. `index_history` finds missing frames.
    pub(super) fn finish_history_scan(
        &mut self,
        cx: &mut Cx<'_>,
        log: &mut Log,
        id: SegmentId,
    ) -> Judged<()> {
        let Scanned { mut entries, last, frames_end } = core::mem::take(&mut self.scanned_history);
        let streams = &log.meta.history.streams;
        entries.retain(|entry| {
            let history = streams.get(&entry.stream);
            history.is_some_and(|of| of.series == Series::of(id) && entry.version > of.trim.through)
        });
        entries.sort_unstable_by_key(|entry| (entry.stream, entry.version));
        let Ok(contents) = Contents::of(&entries) else {
            return corrupt(format!("history file {id} has lost its footer and some frames"));
        };
        cx.mark(Mark::HistoryFileScanned);
        let index_pages =
            Some(encode_index_pages(contents.page_owner(log.store.node(), id), &entries));
        // No time index is loaded from behind the file's last page.
        let index_pages_at = self.found[&id].file_bytes - PAGE_BYTES;
        let last = Tip { hash: log.meta.history.files[&id], ..last };
        let segment_index = SegmentIndex { contents, index_pages_at, index_pages };
        self.add_history_file(log, id, frames_end, last, segment_index);
        self.next_history_file(cx, log)
    }

    fn add_history_file(
        &mut self,
        log: &mut Log,
        id: SegmentId,
        frames_end: u64,
        last: Tip,
        index: SegmentIndex,
    ) {
        let Found { file_bytes, edition, .. } = self.found[&id];
        let file = Segment::of_history(file_bytes, frames_end, last, Some(index));
        log.store.add_segment(id, Segment { edition, ..file });
    }

    /// Indexes all series, and checks that each stream's history ends where its log starts.
    fn index_history(&mut self, cx: &mut Cx<'_>, log: &mut Log) -> Judged<()> {
        let list = &log.meta.history;
        let streams = list.streams.values().map(|of| of.series);
        let files = list.files.keys().map(|id| Series::of(*id));
        let all = BTreeSet::from_iter(streams.chain(files).chain(list.inbound.map(|of| of.series)));
        for series in all {
            log.store.reserve_history_id(*series.ids().start());
            if let Err((id, hole)) = log.store.index_series(&log.meta, series) {
                let NotDense { stream, expected, found, .. } = hole;
                let detail =
                    format!("records {expected} to {found} of {stream} are missing in {id}");
                self.lose_history(cx, log, series, detail)?;
            }
        }
        log.inbound.restart_at(log.meta.inbound().map_or(Version::ZERO, |of| of.through));
        for (stream, _) in log.store.history_index().streams() {
            let end = log.store.history_of(stream).map(|history| history.next_offset());
            let start = log.store.index().stream(stream).map(|in_log| in_log.first_offset());
            if let Some((end, start)) = end.zip(start).filter(|(end, start)| end != start) {
                return corrupt(format!("records {end} to {start} of {stream} are missing"));
            }
        }
        Ok(())
    }

    /// Abandons the series of an inbound move. Any other series is needed.
    fn lose_history(
        &mut self,
        cx: &mut Cx<'_>,
        log: &mut Log,
        series: Series,
        detail: String,
    ) -> Judged<()> {
        if !log.meta.is_inbound(series) {
            return Err(Damage { reason: "corrupt_log", detail });
        }
        cx.note(Note::Warning { code: "move_restarted", detail });
        log.end_inbound();
        log.meta.history.streams.retain(|of| of.series != series);
        log.meta.history.files.retain(|id, _| Series::of(*id) != series);
        log.store.drop_files_of(series);
        Ok(())
    }
}
