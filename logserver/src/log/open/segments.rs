//! Restores the segments in order while the log opens: each from its footer, or else by scanning its frames.
//!
//! ```text
//! edges: the header and trailer of every file, and the footer that the trailer points to, several at once
//! then in order:  trailer intact --> footer intact --> restore its stream summaries
//!                       `-----------------`----------> otherwise scan the frames, and check how they end
//! ```

use bytes::Bytes;
use common::disk::{DiskError, PAGE_BYTES, padded};
use common::{Cx, Epoch, InjectedBug, LogBug, Mark, Note, SegmentId, Sequence, StreamId};

use super::{Damage, Found, Judged, Log, OpenOp, Scan, corrupt, unknown_format};
use crate::format::Flaw;
use crate::format::scan::{ScanEnd, ScanStart, ScannedFrame, Scanner};
use crate::format::segment::{
    Footer, SegmentError, SegmentHeader, Trailer, footer_bytes_max, trailer_offset,
};
use crate::format::witness::Witness;
use crate::format::zones::Zones;
use crate::log::discard::Prefix;
use crate::log::index::{BlockRef, NotDense};
use crate::log::segments::{Seal, Segment, SegmentIndex};
use crate::log::times::Times;
use crate::log::{Tip, append};

impl Log {
    pub(super) fn read_edges(&mut self, cx: &mut Cx<'_>) -> Judged<()> {
        let in_flight_max = 2 * cx.knobs.scan_reads_max as usize;
        while self.opening().in_flight < in_flight_max {
            let opening = self.opening();
            let Some(id) = opening.edges.pop_front() else { break };
            let bytes = opening.found[&id].file_bytes;
            if !is_segment_length(bytes) {
                continue;
            }
            self.read_page(cx, OpenOp::ReadHeader(id), id, 0, PAGE_BYTES);
            let offset = trailer_offset(bytes);
            self.read_page(cx, OpenOp::ReadTrailer(id), id, offset, PAGE_BYTES);
        }
        if self.opening().in_flight > 0 {
            return Ok(());
        }
        self.judge_meta()?;
        self.next_segment(cx)
    }

    /// Checks that a decoded page belongs to this segment. Returns `None` for a damaged or stale page, and
    /// fails for another node's page or an unknown format.
    fn own<T>(
        &mut self,
        id: SegmentId,
        result: Result<T, SegmentError>,
        belongs: impl FnOnce(&T) -> Result<(), SegmentError>,
    ) -> Judged<Option<T>> {
        match result.and_then(|found| belongs(&found).map(|()| found)) {
            Ok(found) => Ok(Some(found)),
            Err(SegmentError::OtherNode { found }) => {
                let detail = format!("a segment is {found}'s, this is {}", self.node);
                Err(Damage { reason: "foreign_log", detail })
            }
            Err(SegmentError::Flaw(Flaw::Format { found })) => {
                unknown_format(self.listed(id).file(id), found)
            }
            Err(_) => Ok(None),
        }
    }

    /// Returns the witness in a header or trailer page, and records the meta generation that it requires.
    fn take_embedded(&mut self, page: &[u8]) -> Option<Witness> {
        let witness = Witness::embedded(page)?;
        let least = &mut self.opening().meta_generation_min;
        *least = (*least).max(witness.meta_generation);
        Some(witness)
    }

    fn listed(&mut self, id: SegmentId) -> &mut Found {
        self.opening().found.get_mut(&id).expect("it was listed")
    }

    pub(super) fn take_header(
        &mut self,
        cx: &mut Cx<'_>,
        id: SegmentId,
        page: Result<Bytes, DiskError>,
    ) -> Judged<()> {
        let node = self.node;
        let page = page.unwrap_or_default();
        let header = self.own(id, SegmentHeader::decode(&page), |found| found.belongs(node, id))?;
        let witness = header.and_then(|_| self.take_embedded(&page));
        self.listed(id).last_frame = witness.map(|witness| witness.sequence);
        self.listed(id).header = header;
        self.read_edges(cx)
    }

    pub(super) fn take_trailer(
        &mut self,
        cx: &mut Cx<'_>,
        id: SegmentId,
        page: Result<Bytes, DiskError>,
    ) -> Judged<()> {
        let node = self.node;
        let file_bytes = self.opening().found[&id].file_bytes;
        let page = page.unwrap_or_default();
        let trailer =
            self.own(id, Trailer::decode(&page, file_bytes), |found| found.belongs(node, id))?;
        self.listed(id).trailer = trailer;
        if let Some(Trailer { footer_offset, footer_bytes, .. }) = trailer {
            self.take_embedded(&page);
            self.read_page(cx, OpenOp::ReadFooter(id), id, footer_offset, padded(footer_bytes));
        }
        self.read_edges(cx)
    }

    pub(super) fn take_footer(
        &mut self,
        cx: &mut Cx<'_>,
        id: SegmentId,
        bytes: Result<Bytes, DiskError>,
    ) -> Judged<()> {
        self.listed(id).footer = bytes.ok();
        self.read_edges(cx)
    }

    /// Restores segments from their footers until one has to be scanned, or all are done.
    pub(super) fn next_segment(&mut self, cx: &mut Cx<'_>) -> Judged<()> {
        loop {
            let last_segment = self.segments.log.keys().next_back().copied().unwrap_or_default();
            let prefix =
                Prefix { last_segment, tip: self.tip, known_committed: self.known_committed };
            let opening = self.opening();
            opening.prefix = Some(prefix);
            let after = opening.current.map_or(SegmentId::ZERO, |id| id);
            let next = opening.found.range(after.plus(1)..SegmentId::FIRST_HISTORY).next();
            let Some((id, found)) = next.map(|(id, found)| (*id, found.clone())) else {
                return self.after_segments(cx);
            };
            opening.current = Some(id);
            // Skip a recycled segment. Its removal was interrupted, or an old copy of the file was restored.
            let first = found.header.map(|header| header.first_sequence);
            if first.is_some_and(|first| self.meta.manifest.is_recycled(first..first.plus(1))) {
                continue;
            }
            if self.opening().unreadable == Some(id) {
                return corrupt(format!("the index and the frames of segment {id} are damaged"));
            }
            if !is_segment_length(found.file_bytes) {
                return corrupt(format!("segment {id} is {} bytes long", found.file_bytes));
            }
            if let Some(header) = &found.header {
                self.judge_follows(cx, id, header.first_sequence, Some(header.previous_hash))?;
            }
            let Some(footer) = self.footer_of(id, &found)? else {
                return self.begin_scan(cx, id, &found);
            };
            cx.mark(Mark::FooterUsed);
            self.judge_follows(cx, id, footer.first_sequence, None)?;
            self.restore_footer(id, &found, &footer)?;
            self.warn_of_header(cx, id);
        }
    }

    /// Checks that segment `id`, which starts with frame `sequence`, can follow the frames read so far.
    fn judge_follows(
        &mut self,
        cx: &Cx<'_>,
        id: SegmentId,
        sequence: Sequence,
        hash: Option<u32>,
    ) -> Judged<()> {
        let tip = self.tip;
        let expected = tip.sequence.plus(1);
        let torn = self.opening().torn.take();
        if sequence < expected {
            return corrupt(format!(
                "segment {id} starts with {sequence}, {expected} was expected"
            ));
        }
        if sequence == expected {
            return match hash {
                Some(hash) if hash != tip.hash => corrupt(format!(
                    "segment {id} follows {hash:08x}, frame {} is {:08x}",
                    tip.sequence, tip.hash
                )),
                _ => Ok(()),
            };
        }
        // Before recycled segments a torn tail is valid only where the meta says that the segment ends.
        if let Some((torn, what)) = torn
            && self.meta.end_of(torn) != Some(tip.sequence)
        {
            return corrupt(format!(
                "segment {torn} is damaged, and {id} goes on at {sequence}: {what}"
            ));
        }
        let before = self.opening().found.contains_key(&id.minus_saturating(1));
        if before && self.segments.log.contains_key(&id.minus_saturating(1)) {
            return corrupt(format!(
                "segment {id} starts with {sequence}, {expected} was expected"
            ));
        }
        if cx.has_bug(InjectedBug::HolesIgnored) {
            Ok(())
        } else {
            self.judge_gap(id, expected..sequence)
        }
    }

    /// The footer of a segment, if it is intact and matches the segment, its trailer and the meta.
    pub(super) fn footer_of(&mut self, id: SegmentId, found: &Found) -> Judged<Option<Footer>> {
        let (Some(trailer), Some(bytes)) = (found.trailer, &found.footer) else { return Ok(None) };
        let node = self.node;
        let footer = self.own(id, Footer::decode(bytes), |footer| footer.belongs(node, id))?;
        let end = self.meta.end_of(id).unwrap_or_default();
        let is_own = |footer: &Footer| {
            footer.last_sequence >= end
                && footer.frames_end <= trailer.footer_offset
                && footer.trailer(trailer.footer_offset, &footer.encode()) == trailer
                && footer.last_sequence >= footer.first_sequence
        };
        Ok(footer.filter(is_own))
    }

    /// Warns of a damaged header in an otherwise usable segment. No data is lost, but an operator should
    /// check the disk.
    fn warn_of_header(&mut self, cx: &mut Cx<'_>, id: SegmentId) {
        if self.opening().found[&id].header.is_none() {
            let detail = format!("the header of segment {id} is damaged; its frames are whole");
            cx.note(Note::Warning { code: "damaged_header", detail });
        }
    }

    fn restore_footer(&mut self, id: SegmentId, found: &Found, footer: &Footer) -> Judged<()> {
        self.index_scanned();
        let mut segment = Segment::new(found.file_bytes, &self.tip);
        if let Some(header) = &found.header {
            segment.hash_before = header.previous_hash;
            segment.epoch_before = header.epoch;
            segment.version_before = header.previous_version;
        }
        segment.first_sequence = footer.first_sequence;
        segment.frame_count = footer.last_sequence.since(footer.first_sequence) + 1;
        segment.has_header = true;
        segment.frames_end = footer.frames_end;
        segment.at = padded(footer.frames_end);
        segment.seal = Seal::Sealed;
        segment.edition = found.edition;
        segment.end = footer.end;
        segment.last = Tip::of(footer);
        let trailer = found.trailer.expect("it named the footer");
        segment.segment_index = Some(SegmentIndex::stored(footer, &trailer));
        let last = segment.last;
        if found.edition.has_gaps() {
            segment.kept_bytes = footer.contents.summaries().map(|summary| summary.bytes).sum();
        }
        for summary in footer.contents.summaries() {
            match self.index.restore_summary(&summary) {
                Ok(None) => {}
                Ok(Some(bytes)) => {
                    segment.live_streams += 1;
                    segment.live_bytes += bytes;
                }
                Err(hole) => return self.missing(id, &hole),
            }
        }
        self.segments.log.insert(id, segment);
        self.on_disk = (id, self.on_disk.1.max(footer.end));
        // Sealing proves that all its versions are committed. Its frames were written too early to record
        // that.
        self.known_committed = self.known_committed.max(footer.end);
        self.opening().in_doubt.clear();
        self.enter_tip(id, last)
    }

    /// Treats the scanned segments before a sealed one as indexed on disk. Segments are sealed in order, so
    /// they are committed too. Their footers are rewritten after all segments have been read.
    fn index_scanned(&mut self) {
        let scanned: Vec<SegmentId> =
            self.segments.log.range(self.on_disk.0.plus(1)..).map(|(id, _)| *id).collect();
        for id in scanned {
            self.build_index(id);
            self.file(id);
        }
    }

    fn enter_tip(&mut self, id: SegmentId, tip: Tip) -> Judged<()> {
        // A recruitment is persisted before its epoch's first frame is accepted.
        let known = self.meta.epoch();
        if tip.epoch > known {
            let epoch = tip.epoch;
            return corrupt(format!("segment {id} has frames of {epoch}, the meta knows {known}"));
        }
        // No epoch drops a committed version (I9), except the one that rebuilds the log.
        let committed = tip.known_committed.max(self.on_disk.1);
        if self.meta.is_dropped(tip.epoch, committed) {
            return corrupt(format!("segment {id} is a copy from before the log was rebuilt"));
        }
        self.tip = tip;
        self.last = tip.version;
        self.known_committed = self.known_committed.max(tip.known_committed);
        Ok(())
    }

    /// Adds a block of a frame of `epoch` to the index, unless a later epoch dropped it. The offsets of a
    /// dropped block cannot be checked, because its neighbours may be gone.
    fn restore_block(
        &mut self,
        id: SegmentId,
        stream: StreamId,
        epoch: Epoch,
        block: BlockRef,
    ) -> Judged<()> {
        if self.meta.is_dropped(epoch, block.version) {
            return Ok(());
        }
        match self.index.restore(stream, block) {
            Ok(is_first) => {
                let segment = self.segments.get_mut(&id).expect("it was just entered");
                if let Some(is_first) = is_first {
                    segment.enter_block(stream, is_first);
                }
                Ok(())
            }
            Err(hole) => self.missing(id, &hole),
        }
    }

    fn begin_scan(&mut self, cx: &mut Cx<'_>, id: SegmentId, found: &Found) -> Judged<()> {
        let durable_at_least = self.durable_at_least(id);
        let tip = self.tip;
        let expected = ScanStart {
            node: self.node,
            segment: id,
            segment_bytes: found.file_bytes,
            sequence: tip.sequence.plus(1),
            previous_hash: tip.hash,
            epoch: tip.epoch,
            previous_version: tip.version,
            durable_at_least,
            has_gaps: false,
        };
        let start = match &found.header {
            Some(header) => ScanStart { durable_at_least, ..ScanStart::from(header) },
            None => expected,
        };
        if start.segment_bytes != found.file_bytes {
            return corrupt(format!(
                "segment {id} is {} bytes long and should be {}",
                found.file_bytes, start.segment_bytes
            ));
        }
        self.opening().scan = Some(Scan::new(Scanner::new(start)));
        self.read_chunks(cx, id)
    }

    /// The frame through which segment `id` must have been durable, according to later segments and the meta.
    fn durable_at_least(&mut self, id: SegmentId) -> Sequence {
        let clean = self.meta.clean_shutdown();
        let end = self.meta.end_of(id);
        let opening = self.opening();
        let own = opening.found.get(&id).and_then(|found| found.header);
        let mut later = opening.found.range(id.plus(1)..SegmentId::FIRST_HISTORY);
        let later = later.find_map(|(later, found)| Some((*later, found.header?)));
        match (own, later, end) {
            (_, Some((later, header)), _) if later == id.plus(1) => {
                header.first_sequence.minus_saturating(1)
            }
            // The segments in between were recycled, and this segment's end was persisted before that.
            (_, Some(_), Some(end)) => end,
            // This segment had a frame. Otherwise the later one would start with the same sequence.
            (Some(own), Some((_, header)), None) if header.first_sequence > own.first_sequence => {
                own.first_sequence
            }
            (_, Some(_), None) => Sequence::ZERO,
            // A clean shutdown recorded the log's last frame. Any later files may be unused.
            (_, None, _) => clean.unwrap_or_default(),
        }
    }

    pub(super) fn read_chunks(&mut self, cx: &mut Cx<'_>, id: SegmentId) -> Judged<()> {
        let file_bytes = self.opening().found[&id].file_bytes;
        loop {
            let opening = self.opening();
            let in_flight = opening.in_flight;
            let scan = opening.scan.as_mut().expect("a segment is being scanned");
            let is_read = scan.next_offset >= file_bytes || scan.scanner.is_settled();
            if is_read && in_flight == 0 {
                return self.finish_scan(cx, id);
            }
            let ahead = in_flight + scan.early.len();
            if is_read || ahead as u64 >= cx.knobs.scan_reads_max {
                return Ok(());
            }
            let offset = scan.next_offset;
            let bytes = cx.knobs.read_bytes.min(file_bytes - offset);
            scan.next_offset += bytes;
            self.read_page(cx, OpenOp::ReadChunk { id, offset, bytes }, id, offset, bytes);
        }
    }

    pub(super) fn take_chunk(
        &mut self,
        cx: &mut Cx<'_>,
        id: SegmentId,
        offset: u64,
        bytes: u64,
        result: Result<Bytes, DiskError>,
    ) -> Judged<()> {
        // Retry page by page, so that a bad sector costs only its page. A frame after it may prove that the
        // lost page was durable.
        if result.is_err() && bytes > PAGE_BYTES {
            for at in (offset..offset + bytes).step_by(PAGE_BYTES as usize) {
                let op = OpenOp::ReadChunk { id, offset: at, bytes: PAGE_BYTES };
                self.read_page(cx, op, id, at, PAGE_BYTES);
            }
            return Ok(());
        }
        let data = result.ok().filter(|data| data.len() as u64 == bytes);
        let scan = self.opening().scan.as_mut().expect("a segment is being scanned");
        scan.early.insert(offset, (bytes, data));
        loop {
            let scan = self.opening().scan.as_mut().expect("a segment is being scanned");
            let fed = scan.fed;
            let Some((bytes, data)) = scan.early.remove(&fed) else { break };
            scan.fed += bytes;
            let frames = match data {
                Some(data) => scan.scanner.feed(data),
                None => scan.scanner.hole(bytes),
            };
            for frame in frames {
                if id.is_history() {
                    self.take_history_frame(&frame);
                } else {
                    self.restore_frame(cx, id, &frame)?;
                }
            }
        }
        self.read_chunks(cx, id)
    }

    fn restore_frame(&mut self, cx: &Cx<'_>, id: SegmentId, frame: &ScannedFrame) -> Judged<()> {
        let header = &frame.header;
        let before = self.tip;
        if !self.segments.log.contains_key(&id) {
            let found = &self.opening().found[&id];
            let mut segment = Segment::new(found.file_bytes, &before);
            if let Some(header) = found.header {
                segment.hash_before = header.previous_hash;
                segment.epoch_before = header.epoch;
                segment.version_before = header.previous_version;
                segment.last.epoch = header.epoch;
            }
            segment.has_header = true;
            segment.edition = found.edition;
            segment.times = Times::Building(Zones::new(cx.knobs.segment_bytes));
            // Compaction may have removed the first frames, so prefer the header's sequence.
            let first = found.header.map_or(header.sequence, |header| header.first_sequence);
            segment.first_sequence = first;
            segment.end = self.end_before();
            self.segments.log.insert(id, segment);
            self.opening().in_doubt.clear();
        }
        let epoch_before = self.segments[&id].last_epoch();
        let segment = self.segments.get_mut(&id).expect("it was just entered");
        let end_before = segment.end;
        segment.enter_frame(header, epoch_before, frame.offset);
        if self.meta.is_dropped(header.epoch, header.version) {
            segment.end = end_before;
        } else if !cx.knobs.plants.is_active_in_log(LogBug::ScanUnindexed) {
            segment.times.zones().add_frame(frame);
        }
        let tip = Tip {
            sequence: header.sequence,
            hash: frame.hash,
            epoch: header.epoch,
            version: header.version,
            commit_time: segment.latest_commit_time(header),
            known_committed: header.known_committed,
        };
        segment.last = tip;
        for (place, entry) in frame.entries.iter().enumerate() {
            let block = append::place(header, entry, frame.body_offset(place));
            self.restore_block(id, entry.stream, header.epoch, block)?;
        }
        self.enter_tip(id, tip)?;
        let known_committed = self.known_committed;
        let in_doubt = &mut self.opening().in_doubt;
        in_doubt.enter(tip.version, frame.offset);
        in_doubt.vouch(known_committed);
        Ok(())
    }

    fn finish_scan(&mut self, cx: &mut Cx<'_>, id: SegmentId) -> Judged<()> {
        let scan = self.opening().scan.take().expect("a segment is being scanned");
        if id.is_history() {
            return self.finish_history_scan(cx, id);
        }
        let has_frames = self.segments.log.contains_key(&id);
        if has_frames {
            cx.mark(Mark::FooterMissing);
            self.warn_of_header(cx, id);
        }
        if let Some(found) = scan.scanner.unknown_format() {
            return unknown_format(self.listed(id).file(id), found);
        }
        let end = scan.scanner.finish();
        if self.listed(id).edition.has_gaps() {
            self.finish_compacted(id, &end)?;
        } else if self.segments.get(&id).is_some_and(|segment| !segment.has_room_for_footer()) {
            // Without a header nothing else shows that the file was truncated.
            return corrupt(format!("segment {id} is too short for the footer of its frames"));
        }
        // The next segment continues from the last frame that this one had before compaction.
        let compacted = self.opening().found[&id].header.and_then(|header| header.condensed);
        if let Some(end) = compacted.filter(|_| has_frames) {
            (self.tip.sequence, self.tip.hash) = (end.sequence, end.hash);
            self.segments.get_mut(&id).expect("it has frames").last = self.tip;
        }
        let opening = self.opening();
        let is_used = opening.found[&id].header.is_some() || matches!(end, ScanEnd::Torn { .. });
        if !has_frames && is_used {
            opening.used.insert(id);
        }
        match end {
            ScanEnd::Whole { .. } => {}
            ScanEnd::Torn { offset, sequence, frames_cut } => {
                cx.mark(Mark::TornTail);
                let detail =
                    format!("{frames_cut} frames from {sequence} at byte {offset} of {id}");
                cx.note(Note::Warning { code: "torn_tail", detail: detail.clone() });
                let opening = self.opening();
                opening.torn_frames += frames_cut;
                // A file without a complete frame is not part of the log.
                if has_frames {
                    opening.torn = Some((id, detail));
                }
            }
            ScanEnd::Rot(report) => return corrupt(report.to_string()),
        }
        self.next_segment(cx)
    }
    /// Checks that a scanned compacted segment has all its frames. It was complete and committed before it
    /// was renamed, so it cannot have a torn tail.
    fn finish_compacted(&mut self, id: SegmentId, end: &ScanEnd) -> Judged<()> {
        let Found { header, last_frame, .. } = *self.listed(id);
        let is_complete = self.segments.log.contains_key(&id)
            && header.is_some()
            && last_frame
                .map_or(matches!(end, ScanEnd::Whole { .. }), |last| last == self.tip.sequence);
        if !is_complete && !matches!(end, ScanEnd::Rot(_)) {
            let after = self.tip.version;
            return corrupt(format!(
                "compacted segment {id} has lost its footer and frames after {after}"
            ));
        }
        self.opening().in_doubt.clear();
        Ok(())
    }

    /// Reports that records of a stream are missing before those in segment `id`.
    fn missing(&mut self, id: SegmentId, hole: &NotDense) -> Judged<()> {
        // Any earlier segment may be the one that lacks them.
        self.opening().prefix = None;
        let NotDense { stream, version, expected, found } = hole;
        corrupt(format!(
            "records {expected} to {found} of {stream} are missing before {version} in segment {id}"
        ))
    }
}

pub(super) const fn is_segment_length(bytes: u64) -> bool {
    bytes >= 3 * PAGE_BYTES && bytes.is_multiple_of(PAGE_BYTES)
}

impl Segment {
    fn has_room_for_footer(&self) -> bool {
        let bytes = footer_bytes_max(self.block_count, self.streams.len(), self.epoch_starts.len());
        padded(self.frames_end) + bytes <= trailer_offset(self.file_bytes)
    }

    fn last_epoch(&self) -> Epoch {
        self.last.epoch
    }
}
