//! Persists the meta, which holds the log's locks, epoch starts and trims, in two alternating files (slots).
//!
//! ```text
//! lock, begin_epoch, trim --> state in memory --write--> slot (generation mod 2) --> persisted
//! ```
//!
//! A *generation* here is the meta's write counter. A change counts as persisted once both slots hold it, so
//! that losing either slot loses nothing. If no other change follows, the same state is written to the other
//! slot.
//!
//! One write is in flight at a time, and changes made meanwhile share the next. A change's *ticket* is the
//! first generation that will hold it. The change is persisted once [`MetaSlots::persisted`] reaches its
//! ticket. Trims use the background lane. Locks and epoch starts use the log lane, because a recovery waits
//! for them.

use core::ops::Range;
use std::collections::BTreeMap;

use bytes::Bytes;
use common::archive::Eviction;
use common::disk::{DiskOp, File, Lane};
use common::message::{EpochPlan, LogState};
use common::{Cx, Epoch, NodeId, Offset, Payload, SegmentId, Sequence, StreamId, Version};

use super::io::Io;
use super::store::disk_index::Found;
use super::{Log, Purpose};
use crate::format::history::HistoryList;
use crate::format::manifest::Manifest;
use crate::format::meta::journal::TrimJournal;
use crate::format::meta::trim_map::TrimMap;
use crate::format::meta::{Extensions, Meta, RELEASED, SegmentEnd, StreamTrim, slot_of};
use crate::format::segment::EpochStart;
use crate::format::witness::Witness;

/// The meta in memory, and how much of it is persisted.
#[derive(Clone, Debug)]
pub(crate) struct MetaSlots {
    node: NodeId,
    locked: Epoch,
    /// The epoch starts that may drop older frames which are still on disk. The last is the latest
    /// recruitment.
    epochs: Vec<EpochStart>,
    trims: TrimMap,
    /// The same trims, with the histories and evictions, if the last write had them as a journal.
    journal: Option<TrimJournal>,
    /// The disk requests of the write in flight.
    request_count: usize,
    /// The last frame of each segment whose successor was recycled.
    ends: BTreeMap<SegmentId, Sequence>,
    clean_shutdown: Option<Sequence>,
    pub(super) manifest: Manifest,
    pub(super) history: HistoryList,
    /// The length of the last write of this process.
    pub(super) last_bytes: u64,
    /// The ticket of the latest change.
    ticket: u64,
    /// The ticket of the latest change that a recovery waits for.
    urgent_ticket: u64,
    /// The ticket of the latest epoch's start.
    start_ticket: u64,
    /// The ticket of `ends`.
    ends_ticket: u64,
    /// The generation of the last write.
    written: u64,
    /// The generation of the last write that is durable.
    durable: u64,
    /// The generation that both slots have reached.
    persisted: u64,
}

/// The room that a write may add to its slot.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Room {
    /// The disk is full, or may be.
    None,
    /// For further trims of `live_count` streams.
    ForTrims { live_count: usize },
}

/// The write that copies a change to the second slot uses the log lane, between two flushes, up to this size.
const COPY_IN_LOG_LANE_BYTES: u64 = 64 << 10;

/// Up to this many times `journal_trims_min` trimmed streams, a slot can still be written without packing.
/// Such a slot is several times as large, and the file never shrinks.
const PLAIN_TRIMS_FACTOR: u64 = 128;

/// The most ranges of skipped versions that are kept. Older ranges are merged, which only makes idempotency
/// ids expire later.
const SKIPPED_MAX: usize = 32;

impl MetaSlots {
    pub(super) fn new(node: NodeId) -> Self {
        Self {
            node,
            locked: Epoch::ZERO,
            epochs: Vec::new(),
            trims: TrimMap::default(),
            journal: None,
            request_count: 0,
            ends: BTreeMap::new(),
            clean_shutdown: None,
            start_ticket: 0,
            ends_ticket: 0,
            written: 0,
            persisted: 0,
            durable: 0,
            manifest: Manifest::default(),
            history: HistoryList::default(),
            last_bytes: 0,
            ticket: 0,
            urgent_ticket: 0,
        }
    }

    /// Restores the state that opening found on disk.
    pub(super) fn restore(meta: &Meta, extensions: Extensions) -> Self {
        let Extensions { manifest, history, packed: mut trims } = extensions;
        trims.extend(meta.trims.iter().map(known_gone));
        Self {
            manifest: manifest.unwrap_or_default(),
            history,
            durable: meta.generation,
            locked: meta.locked,
            epochs: meta.epochs.clone(),
            trims,
            ends: meta.ends.iter().map(|end| (end.segment, end.last_sequence)).collect(),
            clean_shutdown: meta.clean_shutdown,
            written: meta.generation,
            persisted: meta.generation,
            ..Self::new(meta.node)
        }
    }

    pub(super) const fn persisted(&self) -> u64 {
        self.persisted
    }

    /// The generation of the last write, durable or not.
    pub(super) const fn last_written(&self) -> u64 {
        self.written
    }

    /// The slot of the newest generation, if there is one.
    pub(super) fn newest_slot(&self) -> Option<u8> {
        (self.written > 0).then(|| slot_of(self.written))
    }

    pub(super) const fn locked(&self) -> Epoch {
        self.locked
    }

    pub(super) const fn clean_shutdown(&self) -> Option<Sequence> {
        self.clean_shutdown
    }

    pub(super) fn epochs(&self) -> &[EpochStart] {
        &self.epochs
    }

    /// Whether a later epoch has dropped the frame that `epoch` wrote at `version`.
    pub(super) fn is_dropped(&self, epoch: Epoch, version: Version) -> bool {
        self.epochs.iter().any(|start| start.epoch > epoch && start.previous_version < version)
    }

    pub(super) fn trims(&self) -> impl Iterator<Item = StreamTrim> {
        self.trims.iter()
    }

    /// The latest epoch that recruited this server.
    pub(super) fn epoch(&self) -> Epoch {
        self.epochs.last().map_or(Epoch::ZERO, |start| start.epoch)
    }

    /// A witness of the log's current durable end, and of the persisted meta generation.
    pub(super) const fn witness(&self) -> Witness {
        Witness { node: self.node, meta_generation: self.persisted, ..self.manifest.witness }
    }

    /// Records a change, and returns its ticket.
    pub(super) const fn touch(&mut self, is_urgent: bool) -> u64 {
        self.ticket = self.written + 1;
        if is_urgent {
            self.urgent_ticket = self.ticket;
        }
        self.ticket
    }

    fn lock(&mut self, epoch: Epoch) -> u64 {
        if epoch <= self.locked {
            return self.ticket;
        }
        self.locked = epoch;
        self.touch(true)
    }

    /// Records an epoch start. If `oldest` is given, the log has no frame of an epoch below it.
    pub(super) fn begin_epoch(
        &mut self,
        epoch: Epoch,
        recovery_version: Version,
        oldest: Option<Epoch>,
    ) {
        assert!(epoch > self.epoch(), "{epoch} begins after {}", self.epoch());
        // A start matters as long as frames of older epochs may be on the disk.
        let oldest = oldest.unwrap_or(self.epoch());
        self.epochs.retain(|start| start.epoch > oldest);
        if oldest > Epoch::ZERO {
            // This start drops all earlier epochs, so that opening recognises a segment from before a
            // rebuild.
            self.epochs.insert(0, EpochStart { epoch: oldest, previous_version: Version::ZERO });
        }
        self.epochs.push(EpochStart { epoch, previous_version: recovery_version });
        self.start_ticket = self.touch(true);
    }

    /// Whether the latest epoch start is persisted, and with it the fact that some frames were dropped.
    pub(super) const fn knows_starts(&self) -> bool {
        self.persisted >= self.start_ticket
    }

    /// Records a trim, and returns its ticket. The further of two trims of a stream wins. The caller may not
    /// know the further one: an adopted trim reaches the meta before the index, and the catch-up that adopted
    /// it may end in between.
    fn trim(&mut self, trim: StreamTrim) -> u64 {
        if self.is_released(trim.stream) {
            return self.touch(false);
        }
        self.history.evictions.trim(trim.stream, trim.through, trim.first_offset);
        self.free(trim)
    }

    /// Records an eviction, and returns its ticket.
    pub(super) fn evict(&mut self, eviction: Eviction) -> u64 {
        let stream = eviction.stream;
        if self.is_released(stream) {
            return self.touch(false);
        }
        let of_history = self.history.streams.get(&stream).map(|history| history.trim);
        let start = of_history.or(self.trims.get(stream));
        self.history.evictions.evict(start.unwrap_or(StreamTrim::none(stream)), eviction);
        self.free(StreamTrim::after(&eviction))
    }

    fn is_released(&self, stream: StreamId) -> bool {
        self.trims.get(stream).is_some_and(|trim| trim.through == RELEASED)
    }

    /// Advances where a stream starts on the disk.
    fn free(&mut self, trim: StreamTrim) -> u64 {
        let old = self.trims.get(trim.stream).unwrap_or(trim);
        // For a stream with a history, `old` is its log start.
        if let Some(mut history) = self.history.streams.get(&trim.stream).copied() {
            if trim.through < old.through {
                history.trim = further(history.trim, trim);
                self.history.streams.insert(trim.stream, history);
                return self.touch(false);
            }
            self.history.streams.remove(trim.stream);
        }
        self.set_log_start(further(old, trim));
        self.touch(false)
    }

    /// Sets where a stream starts in the log. For a stream with a history, that may go back.
    pub(super) fn set_log_start(&mut self, start: StreamTrim) {
        self.trims.extend([start]);
        self.journal.iter_mut().for_each(|journal| journal.push(start));
    }

    /// The last frame of segment `id`, if it was recorded because the next segment was recycled.
    pub(super) fn end_of(&self, id: SegmentId) -> Option<Sequence> {
        self.ends.get(&id).copied()
    }

    /// Records the segment ends before gaps, and the ranges of recycled frames. Ends that are merely obsolete
    /// cause no write, and are removed with the next change.
    pub(super) fn set_gaps(
        &mut self,
        ends: BTreeMap<SegmentId, Sequence>,
        recycled: Vec<Range<Sequence>>,
    ) {
        let is_known = ends.iter().all(|(id, last)| self.ends.get(id) == Some(last));
        if !is_known || recycled != self.manifest.recycled {
            self.ends = ends;
            self.manifest.recycled = recycled;
            self.ends_ticket = self.touch(false);
        }
    }

    /// Whether the last change by `set_gaps` is persisted.
    pub(super) const fn knows_ends(&self) -> bool {
        self.persisted >= self.ends_ticket
    }

    pub(super) const fn mark_clean(&mut self, last: Sequence) -> u64 {
        self.clean_shutdown = Some(last);
        self.touch(true)
    }

    pub(super) const fn mark_unclean(&mut self) {
        self.clean_shutdown = None;
    }

    /// Removes all state about frames after the witness, which must be at the end of segment `last`. Then
    /// begins `epoch` at `start`.
    pub(super) fn truncate(&mut self, last: SegmentId, epoch: Epoch, start: Version) {
        let end = self.manifest.witness;
        assert!(end.epoch <= epoch, "I8: {epoch} truncates frames of {}", end.epoch);
        self.epochs.retain(|start| start.epoch <= end.epoch);
        if self.epoch() < epoch {
            self.epochs.push(EpochStart { epoch, previous_version: start });
        }
        self.locked = self.locked.max(epoch);
        self.ends.retain(|id, _| *id < last);
        self.manifest.recycled.retain(|range| range.end <= end.sequence);
        self.clean_shutdown = None;
    }

    /// Encodes both slots without room, with generations above `generation`.
    pub(super) fn rewrite_after(
        &mut self,
        generation: u64,
        journal_trims_min: u64,
    ) -> [(File, Bytes); 2] {
        self.written = self.written.max(generation);
        [(); 2].map(|()| {
            self.journal = None;
            let [(0, slot)] = &self.next_pages(journal_trims_min, Room::None)[..] else {
                panic!("a new journal is written whole");
            };
            (File::Meta(slot_of(self.written)), slot.clone())
        })
    }

    /// Handles the completion of one disk request.
    pub(super) fn handle_written(&mut self, generation: u64) {
        self.request_count -= 1;
        if self.request_count == 0 {
            self.written(generation);
        }
    }

    fn written(&mut self, generation: u64) {
        assert!(
            generation == self.written && generation > self.durable,
            "one write is in flight: {generation} of {}, {} is durable",
            self.written,
            self.durable
        );
        (self.persisted, self.durable) = (self.durable, generation);
    }

    const fn is_write_due(&self) -> bool {
        self.persisted < self.ticket && self.written == self.durable
    }

    /// Begins the next generation, and returns it without its trims.
    fn begin_generation(&mut self) -> Meta {
        self.written += 1;
        self.manifest.witness = self.witness();
        Meta {
            generation: self.written,
            node: self.node,
            locked: self.locked,
            epochs: self.epochs.clone(),
            trims: Vec::new(),
            ends: self
                .ends
                .iter()
                .map(|(segment, last)| SegmentEnd { segment: *segment, last_sequence: *last })
                .collect(),
            clean_shutdown: self.clean_shutdown,
        }
    }

    /// The next generation as a whole slot.
    fn next(&mut self) -> (File, Bytes) {
        self.journal = None;
        self.history.stop_tracking();
        let meta = Meta { trims: self.trims.iter().collect(), ..self.begin_generation() };
        (File::Meta(meta.slot()), meta.encode_all(&self.manifest, &self.history))
    }

    /// The pages that the next generation changes in its slot, by file offset.
    fn next_pages(&mut self, journal_trims_min: u64, room: Room) -> Vec<(u64, Bytes)> {
        let count = self.trims.len() as u64;
        let plain_count = count.min(journal_trims_min.saturating_mul(PLAIN_TRIMS_FACTOR));
        // A journal takes more space. After a clean shutdown, a release without it can open the log.
        let room = if self.clean_shutdown.is_some() { Room::None } else { room };
        if count < journal_trims_min || (count == plain_count && room == Room::None) {
            return vec![(0, self.next().1)];
        }
        let meta = self.begin_generation();
        let capacity = match room {
            Room::None => 0,
            Room::ForTrims { live_count } => {
                let counts = (plain_count as usize, live_count);
                TrimJournal::capacity_for(&self.trims, counts, &self.history)
            }
        };
        self.journal.iter_mut().for_each(|journal| journal.push_changes(&mut self.history));
        self.journal.take_if(|journal| journal.needs_compaction(capacity));
        let new = || TrimJournal::new(&self.trims, &mut self.history, capacity);
        self.journal.get_or_insert_with(new).encode(&meta, &self.manifest, &self.history)
    }

    fn write(&mut self, cx: &mut Cx<'_>, io: &mut Io, room: Room) {
        if !self.is_write_due() {
            return;
        }
        let pages = self.next_pages(cx.knobs.journal_trims_min, room);
        let generation = self.written;
        self.request_count = pages.len();
        self.last_bytes = pages.iter().map(|(_, data)| data.len() as u64).sum();
        // Only one meta write is in flight, so a copy queued after file creations and removals would delay
        // the next urgent change. A small copy costs less in the log lane.
        let is_short = generation > self.ticket && self.last_bytes <= COPY_IN_LOG_LANE_BYTES;
        let is_urgent = self.persisted < self.urgent_ticket || is_short;
        let lane = if is_urgent { Lane::Log } else { Lane::Background };
        let file = File::Meta(slot_of(generation));
        for (count, (offset, data)) in (1..).zip(pages) {
            // The last barrier covers the earlier writes of the lane.
            let durable = count == self.request_count;
            let op = DiskOp::Write { file, offset, data: Payload::from(data), durable };
            io.request(cx, lane, Purpose::Meta(generation), op);
        }
    }

    /// The first offset of `stream` according to the meta, which may be ahead of the index.
    pub(crate) fn first_offset(&self, stream: StreamId) -> Offset {
        self.trims.get(stream).map_or(Offset::ZERO, |trim| trim.first_offset)
    }

    /// The latest epoch in which this server was recruited or caught up, and the version at which it began
    /// here.
    pub(crate) fn latest_start(&self) -> (Epoch, Version) {
        self.epochs()
            .last()
            .map_or((Epoch::ZERO, Version::ZERO), |start| (start.epoch, start.previous_version))
    }

    /// Records the versions between this log's `end` and the epoch's first version as skipped. They are
    /// persisted with the epoch start. A log that was absent cannot tell which of them were really skipped,
    /// so it counts them all, and keeps idempotency ids longer.
    pub(crate) fn note_skipped(&mut self, plan: &EpochPlan, end: Version) {
        let skipped = &mut self.manifest.skipped;
        let start = end.min(plan.recovery_version).plus(1);
        skipped.iter_mut().for_each(|range| range.end = range.end.min(start));
        skipped.push(start..plan.first_version);
        skipped.retain(|range| !range.is_empty());
        let excess = skipped.len().saturating_sub(SKIPPED_MAX);
        if excess > 0 {
            skipped[excess].start = skipped[0].start;
            skipped.drain(..excess);
        }
    }

    /// The version `count` versions before `version`, not counting those that recoveries skipped.
    pub(crate) fn versions_before(&self, version: Version, count: u64) -> Version {
        let mut before = version.minus_saturating(count);
        for range in self.manifest.skipped.iter().rev() {
            if before < range.end && range.start < version {
                before = before.minus_saturating(range.end.min(version).since(range.start));
            }
        }
        before
    }
}

/// The further one of two trims of a stream.
fn further(old: StreamTrim, new: StreamTrim) -> StreamTrim {
    let (first, second) = if old.through <= new.through { (old, new) } else { (new, old) };
    assert!(
        first.first_offset <= second.first_offset && new.last_gone <= new.through,
        "I13: was trimmed as {old:?}, now {new:?}"
    );
    second
}

/// Corrects a trim from an earlier build, which stored the first offset in the field of `last_gone` too. If
/// such a trim removed any record, the only safe bound is `through`.
fn known_gone(trim: &StreamTrim) -> StreamTrim {
    let is_known = trim.first_offset == Offset::ZERO || trim.last_gone.0 != trim.first_offset.0;
    StreamTrim { last_gone: if is_known { trim.last_gone } else { trim.through }, ..*trim }
}

impl Log {
    pub(super) fn write_meta(&mut self, cx: &mut Cx<'_>) {
        // Whether the disk has space is not known before the log is open.
        let room = if self.is_open() && self.files.state() != LogState::Full {
            Room::ForTrims { live_count: self.store.index().unpacked_count() }
        } else {
            Room::None
        };
        self.meta.write(cx, &mut self.io, room);
    }

    /// Epochs below this one are permanently refused.
    pub(crate) const fn locked(&self) -> Epoch {
        self.meta.locked()
    }

    /// The meta generation that both slots have reached.
    pub(crate) const fn persisted(&self) -> u64 {
        self.meta.persisted()
    }

    /// Locks the epochs below `epoch`, and returns the ticket.
    pub(crate) fn persist_lock(&mut self, epoch: Epoch) -> u64 {
        self.meta.lock(epoch)
    }

    /// Starts to persist a trim of `stream` through `through`. Returns the ticket and the first remaining
    /// offset, or `None` if there is nothing to trim. The blocks may be removed once the ticket is persisted.
    /// The trim must not end before the stream's last evicted block.
    ///
    /// # Errors
    /// [`Missing`] if index pages must be read first. Nothing has changed then.
    ///
    /// [`Missing`]: super::store::disk_index::Missing
    pub(crate) fn persist_trim(
        &mut self,
        stream: StreamId,
        through: Version,
    ) -> Found<Option<(u64, Offset)>> {
        assert!(
            through <= self.appender.known_committed() && through <= self.appender.durable(),
            "I13: {stream} is trimmed through {through}; committed {}, durable {}",
            self.appender.known_committed(),
            self.appender.durable()
        );
        let first_offset = match self.store.evicted(stream) {
            Some(evicted) if evicted.eviction.last == through => Some(evicted.eviction.end_offset),
            _ => self.store.first_offset_after_trim(stream, through)?,
        };
        Ok(first_offset.map(|first| (self.persist_adopted_trim(stream, through, first), first)))
    }

    /// Starts to persist another replica's trim, and returns the ticket. That replica's trim proves that
    /// `through` is committed.
    pub(crate) fn persist_adopted_trim(
        &mut self,
        stream: StreamId,
        through: Version,
        first_offset: Offset,
    ) -> u64 {
        let last_gone = self.store.last_gone_after_trim(stream, through, first_offset);
        self.meta.trim(StreamTrim { stream, through, first_offset, last_gone })
    }

    /// Starts to persist an eviction, and returns the ticket.
    pub(crate) fn persist_eviction(&mut self, eviction: Eviction) -> u64 {
        self.meta.evict(eviction)
    }
}

#[cfg(test)]
mod tests;
