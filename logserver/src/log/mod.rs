//! Stores the log of one node in segment files: all streams and all epochs, with one frame for each version.
//!
//! ```text
//! accept --> gathering --flush--> active segment --roll--> sealed --> indexed on disk --all trimmed--> spare
//!               |                     ^                                                                 |
//!               `--> tail (memory)    `--- next segment, prepared ahead <-------------------------------'
//! ```
//!
//! A block is *live* until it is trimmed, or dropped by a recovery. A *spare* is a preallocated segment file.
//! A *lane* is one of the disk driver's two I/O queues: log and background.
//!
//! - [`append`]: group commit
//! - [`segments`]: prepares, seals and recycles segment files
//! - [`index`], [`tail`]: the locations and the bodies of recent blocks, in memory
//! - [`disk_index`], [`index_pages`]: the locations of older blocks, from the index pages of sealed segments
//! - [`reindex`] rebuilds damaged index pages, and [`compact`] rewrites a segment with few live blocks; both
//!   read its frames through [`walk`]
//! - [`history`]: the older blocks of streams that have moved here; [`inbound`] stores them during the move,
//!   and shares [`builder`] with compaction
//! - [`evict`]: frees blocks that the archive has
//! - [`times`]: which blocks a time-bounded pull can skip
//! - [`meta`]: locks, epochs and trims, persisted beside the log; `trim` applies a persisted trim
//! - [`open`]: reads and checks the directory at start
//! - [`witness`]: records the durable end outside the active segment
//! - [`discard`]: removes the damaged part of a log
//! - [`read`]: reads the bodies of blocks that have left the tail
//! - [`repair`]: rewrites a corrupt block in place
//!
//! # Invariants
//! ```text
//! durable sequence <= written sequence        durable version <= last version        (I7)
//! the active segment holds the newest frame, or none yet
//! ```
//! A failed write or barrier halts the log, so that no version is announced as durable after it.

mod append;
mod builder;
mod compact;
mod discard;
pub(crate) mod disk_index;
mod evict;
mod history;
mod inbound;
pub(crate) mod index;
mod index_pages;
mod meta;
mod open;
mod read;
mod reindex;
mod repair;
mod segment_map;
mod segments;
mod tail;
pub(crate) mod times;
mod trim;
mod walk;
mod witness;

pub(crate) use append::{Accepted, AcceptedBlock};
pub(crate) use inbound::Certainty;
pub(crate) use index_pages::LookupId;
pub use open::{LogSummary, open_read_only};
pub(crate) use read::{ReadFailure, ReadId, is_near, read_bytes};
pub(crate) use repair::{RepairId, RepairOutcome};
pub(crate) use segments::fits_segment;

use core::ops::Range;
use std::collections::{BTreeMap, VecDeque};

use bytes::Bytes;
use common::disk::{
    DiskCompletion, DiskError, DiskOp, DiskOpId, DiskOutput, DiskRequest, File, Lane,
};
use common::message::LogState;
use common::{
    Cx, Epoch, InjectedBug, NodeId, SegmentId, Sequence, StreamId, Timer, Version, WallTime,
};

use crate::format::contents::StreamSummary;
use crate::format::evictions::Evictions;
use crate::format::segment::Footer;
use append::Flight;
use compact::{CompactOp, Compactor};
use discard::{Closing, Damaged};
use history::History;
use inbound::{Inbound, InboundOp};
use index::Index;
use index_pages::IndexPages;
use meta::MetaSlots;
use open::Opening;
use read::Reads;
use reindex::FailedReindexes;
use repair::{RepairOp, RepairsOnDisk};
use segment_map::SegmentMap;
use segments::Files;
pub use segments::least_bytes;
use tail::Tail;
use walk::{WalkId, Walks};
use witness::WitnessFile;

// The role uses the other timer numbers.
/// Retries creating spares after the disk was full.
pub(crate) const SPARES: Timer = Timer(0);
/// Looks for a segment to compact.
pub(crate) const COMPACT: Timer = Timer(8);
/// The witness is due.
pub(crate) const WITNESS: Timer = Timer(11);

/// An outcome of a disk completion that the role must handle.
#[derive(Clone, Debug)]
pub(crate) enum LogEvent {
    /// The log is open, and its versions and epochs are valid.
    Opened,
    /// The log does not open: see [`Log::damage`].
    Damaged,
    /// The durable version advanced.
    Flushed,
    /// [`Log::state`] changed.
    StateChanged,
    /// A read is done.
    Read {
        /// The id that `Log::read` returned.
        id: ReadId,
        /// The bodies in the order requested, or the unreadable blocks, ascending by version.
        result: Result<Vec<Bytes>, Vec<ReadFailure>>,
    },
    /// An index lookup has ended. After a success, retry the query that returned [`disk_index::Missing`].
    LookedUp {
        /// The id that `Log::look_up` returned.
        id: LookupId,
        /// The segment whose index pages were read.
        segment: SegmentId,
        /// An error says why the pages could be neither read nor rebuilt.
        result: Result<(), String>,
    },
    /// A block was checked again, or rewritten.
    Repair {
        /// The id that `Log::look` returned.
        id: RepairId,
        /// The result of this step of the repair.
        outcome: RepairOutcome,
    },
}

#[derive(Clone, Debug)]
enum Phase {
    Closed,
    Opening(Box<Opening>),
    Damaged(Box<Damaged>),
    Closing(Closing),
    Open,
    /// Shutting down: the remaining frames are flushed, then the meta is marked clean.
    Stopping {
        marked: Option<u64>,
    },
    /// Shut down cleanly, or halted.
    Ended,
}

/// The purpose of a disk request.
#[derive(Clone, Debug)]
enum Purpose {
    /// Part of opening.
    Open(open::OpenOp),
    /// The flush in flight.
    Flush,
    /// A meta slot of that generation.
    Meta(u64),
    /// A page of the witness.
    Witness,
    /// A step of discarding a damaged log.
    Discard,
    /// A new spare.
    CreateSpare(u32),
    /// A spare becomes the next segment.
    PrepareNext(SegmentId),
    /// The first part of sealing; its barrier comes with the second.
    Footer,
    /// The second part of sealing.
    Trailer(SegmentId),
    /// A segment becomes a spare.
    Recycle(u32),
    /// Removing a file.
    Remove,
    /// One contiguous range of a read.
    Read { id: ReadId, run: usize },
    /// Reading or rewriting the pages of a corrupt block.
    Repair { id: RepairId, op: RepairOp },
    /// A range of index pages for a lookup.
    IndexPages { id: LookupId, index_pages: Range<u32> },
    /// A segment's time index, or its first page.
    Times { id: SegmentId, bytes: u64 },
    /// Frames of a walk.
    Walk { id: WalkId, bytes: u64 },
    /// A step of writing a compacted segment.
    Compact(CompactOp),
    /// The rebuilt index pages of a segment.
    Reindexed(SegmentId),
    /// A step of writing a history file.
    Inbound(InboundOp),
    /// A listing, for the free space.
    FreeSpace,
}

impl Purpose {
    /// Whether the request only reads. A clean shutdown does not wait for reads, because each completed read
    /// starts another for as long as a consumer lags.
    const fn is_read(&self) -> bool {
        matches!(
            self,
            Self::Read { .. }
                | Self::IndexPages { .. }
                | Self::Walk { .. }
                | Self::Times { .. }
                | Self::FreeSpace
        )
    }
}

/// The newest frame that was submitted to the disk.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
struct Tip {
    sequence: Sequence,
    hash: u32,
    epoch: Epoch,
    version: Version,
    /// The maximum over the frames of its segment, because a clock may have been set back.
    commit_time: WallTime,
    known_committed: Version,
}

impl Tip {
    /// The last frame of a sealed segment.
    const fn of(footer: &Footer) -> Self {
        Self {
            sequence: footer.last_sequence,
            hash: footer.last_hash,
            epoch: footer.last_epoch,
            version: footer.last_version,
            commit_time: footer.last_commit_time,
            known_committed: footer.last_known_committed,
        }
    }
}

/// The log.
#[derive(Clone, Debug)]
pub(crate) struct Log {
    node: NodeId,
    phase: Phase,
    ops: BTreeMap<DiskOpId, Purpose>,
    next_op: u64,

    segments: SegmentMap,
    /// A segment may have become recyclable since the last check.
    may_recycle: bool,
    /// More segments can be recycled once the pending renames and removals complete.
    recycles_later: bool,
    active: Option<SegmentId>,
    files: Files,

    gathering: VecDeque<Accepted>,
    gathering_bytes: u64,
    flight: Option<Flight>,
    tip: Tip,
    durable_sequence: Sequence,

    /// The last accepted version or, at the start of an epoch, its recovery version.
    last: Version,
    /// All accepted versions through this one are durable.
    durable: Version,
    /// The known committed version. Only epochs that are published in the register count.
    known_committed: Version,

    index: Index,
    history: History,
    inbound: Inbound,
    /// Those that are applied. The meta may be ahead.
    evictions: Evictions,
    /// The last segment that is indexed on disk, and its last version.
    on_disk: (SegmentId, Version),
    index_pages: IndexPages,
    failed_reindexes: FailedReindexes,
    walks: Walks,
    compactor: Compactor,
    tail: Tail,
    meta: MetaSlots,
    witness: WitnessFile,
    may_rebuild: bool,
    reads: Reads,
    repairs: RepairsOnDisk,
    /// The events that `handle_disk` returns next.
    events: Vec<LogEvent>,
}

impl Log {
    pub(crate) fn new(node: NodeId) -> Self {
        Self {
            node,
            phase: Phase::Closed,
            ops: BTreeMap::new(),
            next_op: 1,
            segments: SegmentMap::default(),
            may_recycle: true,
            recycles_later: false,
            active: None,
            files: Files::default(),
            gathering: VecDeque::new(),
            gathering_bytes: 0,
            flight: None,
            tip: Tip::default(),
            durable_sequence: Sequence::ZERO,
            last: Version::ZERO,
            durable: Version::ZERO,
            known_committed: Version::ZERO,
            index: Index::default(),
            history: History::default(),
            inbound: Inbound::default(),
            evictions: Evictions::default(),
            on_disk: <_>::default(),
            index_pages: IndexPages::default(),
            failed_reindexes: FailedReindexes::default(),
            walks: Walks::default(),
            compactor: Compactor::default(),
            tail: Tail::default(),
            meta: MetaSlots::new(node),
            witness: WitnessFile::default(),
            may_rebuild: false,
            reads: Reads::default(),
            repairs: RepairsOnDisk::default(),
            events: Vec::new(),
        }
    }

    /// Handles a disk completion, and returns the resulting events in order.
    pub(crate) fn handle_disk(
        &mut self,
        cx: &mut Cx<'_>,
        completion: DiskCompletion,
    ) -> Vec<LogEvent> {
        let Some(purpose) = self.ops.remove(&completion.id) else {
            panic!("{:?} was never asked, or is answered twice", completion.id);
        };
        if matches!(self.phase, Phase::Ended) {
            return Vec::new();
        }
        match (purpose, completion.result) {
            (Purpose::Discard, Ok(DiskOutput::Listing { files, .. })) => {
                self.discard_listed(cx, &files)
            }
            (Purpose::Discard, Ok(_) | Err(DiskError::NotFound(_))) => self.progress_closing(cx),
            (Purpose::Discard, Err(error)) => self.fail(cx, &Purpose::Discard, &error),
            _ if matches!(self.phase, Phase::Damaged(_) | Phase::Closing(_)) => {
                self.progress_closing(cx)
            }
            (Purpose::Open(op), result) => self.handle_open(cx, op, result),
            (Purpose::CreateSpare(number), result) => self.handle_created(cx, number, result),
            (Purpose::Read { id, run }, result) => self.handle_run(cx, id, run, result),
            (Purpose::Repair { id, op: RepairOp::Read { offset, bytes } }, result) => {
                self.handle_recheck(cx, id, offset, bytes, result.map(data));
            }
            (Purpose::Repair { id, op: RepairOp::Write }, Ok(_)) => self.handle_rewritten(cx, id),
            (Purpose::IndexPages { id, index_pages }, result) => {
                self.handle_index_pages(cx, id, index_pages, result.map(data));
            }
            (Purpose::Times { id, bytes }, result) => {
                self.handle_times(cx, id, bytes, result.map(data));
            }
            (Purpose::Walk { id, bytes }, result) => {
                self.handle_walked(cx, id, bytes, result.map(data));
            }
            (Purpose::Compact(op), result) => self.handle_compacted(cx, op, result),
            (Purpose::Inbound(op), result) => self.handle_inbound_written(cx, op, result),
            (Purpose::FreeSpace, result) => result.iter().for_each(|of| self.files.note_free(of)),
            (Purpose::Reindexed(segment), Ok(_)) => self.unpin_segment(segment),
            (Purpose::Flush, Err(_)) if cx.has_bug(InjectedBug::IgnoreSyncError) => {
                self.handle_flushed(cx);
            }
            (purpose, Err(error)) => self.fail(cx, &purpose, &error),
            (Purpose::Flush, Ok(_)) => self.handle_flushed(cx),
            (Purpose::Meta(generation), Ok(_)) => {
                self.meta.written(generation);
                if !self.is_open() {
                    self.write_meta(cx);
                }
                self.after_sync(cx);
            }
            (Purpose::PrepareNext(id), Ok(_)) => self.handle_prepared(id),
            (Purpose::Footer, Ok(_)) => {}
            (Purpose::Witness, Ok(_)) => self.witness.is_busy = false,
            (Purpose::Remove, Ok(_)) => self.handle_left(),
            (Purpose::Trailer(id), Ok(_)) => {
                self.handle_sealed(id);
                self.after_sync(cx);
            }
            (Purpose::Recycle(number), Ok(_)) => {
                self.handle_recycled(cx, number);
                self.handle_left();
            }
        }
        core::mem::take(&mut self.events)
    }

    /// Starts all disk work that is ready to start.
    pub(crate) fn pump(&mut self, cx: &mut Cx<'_>) {
        if !matches!(self.phase, Phase::Open | Phase::Stopping { .. }) {
            return;
        }
        self.start_flush(cx);
        self.seal_closed(cx, self.on_disk.0);
        self.index_sealed(cx);
        self.swap_compacted(cx);
        self.prepare_segments(cx);
        self.yield_inbound_space(cx);
        self.recycle(cx);
        self.remove_history_files(cx);
        self.write_meta(cx);
        self.schedule_witness(cx);
        self.stop(cx);
    }

    /// Flushes the remaining frames, marks the meta clean, then halts with the reason `stopped`.
    pub(crate) fn shut_down(&mut self, cx: &mut Cx<'_>) {
        match self.phase {
            Phase::Open => self.phase = Phase::Stopping { marked: None },
            Phase::Closed | Phase::Opening(_) | Phase::Damaged(_) | Phase::Closing(_) => {
                self.end(cx, "stopped", "before the log was open")
            }
            Phase::Stopping { .. } | Phase::Ended => return,
        }
        self.pump(cx);
    }

    fn stop(&mut self, cx: &mut Cx<'_>) {
        let is_writing = self.is_writing();
        let Phase::Stopping { marked } = &mut self.phase else { return };
        if self.flight.is_some() {
            return;
        }
        if !self.gathering.is_empty() {
            // The full disk will provide no segment for these frames. None was announced as durable.
            if self.files.state == LogState::Full && !is_writing {
                let count = self.gathering.len();
                self.end(cx, "stopped", format!("disk full, {count} frames not written"));
            }
            return;
        }
        match *marked {
            None => {
                *marked = Some(self.meta.mark_clean(self.tip.sequence));
                self.write_meta(cx);
            }
            // Wait for background writes too, so that nothing is written after the log reports `stopped`.
            Some(ticket) if self.meta.persisted() >= ticket && !is_writing => {
                assert_eq!(self.durable, self.last, "everything accepted is durable");
                self.end(cx, "stopped", format!("in order at {}", self.durable));
            }
            Some(_) => {}
        }
    }

    fn is_writing(&self) -> bool {
        self.ops.values().any(|purpose| !purpose.is_read())
    }

    fn end(&mut self, cx: &mut Cx<'_>, reason: &'static str, detail: impl Into<String>) {
        self.phase = Phase::Ended;
        cx.halt(reason, detail);
    }

    /// Halts after a failed write or barrier. The disk's contents are unknown, so nothing more may be
    /// announced.
    fn fail(&mut self, cx: &mut Cx<'_>, purpose: &Purpose, error: &DiskError) {
        let reason = match purpose {
            Purpose::Flush
            | Purpose::Meta(_)
            | Purpose::Witness
            | Purpose::Discard
            | Purpose::Trailer(_)
            | Purpose::Repair { .. }
            | Purpose::Reindexed(_)
            | Purpose::Inbound(InboundOp::Write)
            | Purpose::Compact(CompactOp::Write) => "fsync_failed",
            _ => "write_failed",
        };
        self.end(cx, reason, format!("{purpose:?}: {error}"));
    }

    fn request(&mut self, cx: &mut Cx<'_>, lane: Lane, purpose: Purpose, op: DiskOp) {
        let id = DiskOpId(self.next_op);
        self.next_op += 1;
        self.ops.insert(id, purpose);
        cx.disk(DiskRequest { id, lane, op });
    }

    /// Whether the log has opened and has not ended yet.
    pub(crate) const fn is_open(&self) -> bool {
        matches!(self.phase, Phase::Open | Phase::Stopping { .. })
    }

    /// Whether the log is shutting down or has ended.
    pub(crate) const fn is_stopping(&self) -> bool {
        matches!(self.phase, Phase::Stopping { .. } | Phase::Ended)
    }

    /// Whether everything accepted is durable.
    pub(crate) fn is_flushed(&self) -> bool {
        self.flight.is_none() && self.gathering.is_empty()
    }

    pub(crate) const fn last(&self) -> Version {
        self.last
    }

    pub(crate) const fn durable(&self) -> Version {
        self.durable
    }

    pub(crate) const fn known_committed(&self) -> Version {
        self.known_committed
    }

    /// The latest epoch that this log has seen, by a frame or by a recruitment.
    pub(crate) fn epoch(&self) -> Epoch {
        self.tip.epoch.max(self.meta.epoch())
    }

    /// The last version that this log holds of the epoch `generation`.
    ///
    /// A later epoch that was never published truncated the log at its own start. If there were several, the
    /// latest one has the lowest start.
    pub(crate) fn end_of(&self, generation: Epoch) -> Version {
        match self.meta.epochs().last() {
            Some(start) if start.epoch > generation => start.previous_version.min(self.durable),
            _ => self.durable,
        }
    }

    /// The index of the log alone. It takes a log start for a trim: see `history`.
    pub(crate) const fn index(&self) -> &Index {
        &self.index
    }

    pub(crate) const fn tail(&self) -> &Tail {
        &self.tail
    }

    pub(crate) const fn state(&self) -> LogState {
        self.files.state
    }

    /// Records that all versions through `version` are durable on all log servers of a published epoch.
    pub(crate) fn raise_known_committed(&mut self, version: Version) {
        self.known_committed = self.known_committed.max(version);
    }

    /// Begins an epoch, and drops the frames of older epochs above `recovery_version`, both now and whenever
    /// the log is reopened. Returns whether the log ended above that version.
    pub(crate) fn begin_epoch(&mut self, epoch: Epoch, recovery_version: Version) -> bool {
        assert!(self.is_flushed(), "I8: {epoch} begins while frames are on their way");
        assert!(
            recovery_version <= self.last && recovery_version >= self.known_committed,
            "I9: {epoch} begins at {recovery_version}; committed {}, last {}",
            self.known_committed,
            self.last
        );
        let dropped = self.last > recovery_version;
        // Keep all epoch starts while a segment is being recycled or removed. It may reappear after a crash,
        // with frames that only an old epoch start marks as dropped.
        let oldest = if self.leaving_count() > 0 {
            Some(Epoch::ZERO)
        } else {
            self.segments.log.values().next().map(|segment| segment.epoch_before)
        };
        self.meta.begin_epoch(epoch, recovery_version, oldest);
        self.drop_above(recovery_version);
        self.last = recovery_version;
        self.durable = recovery_version;
        dropped
    }

    /// Advances the log's end to `recovery_version` without a frame. The caller knows that this server's
    /// streams have no block in between.
    pub(crate) fn skip_to(&mut self, recovery_version: Version) {
        assert!(self.is_flushed(), "I7: frames are on their way below {recovery_version}");
        assert!(
            self.durable == self.last && self.last <= recovery_version,
            "I1: {recovery_version} is below {}, {} of it durable",
            self.last,
            self.durable
        );
        self.last = recovery_version;
        self.durable = recovery_version;
    }

    fn drop_above(&mut self, version: Version) {
        assert!(
            version >= self.on_disk.1,
            "I9: {version} is below {}, which is indexed on disk: that was committed",
            self.on_disk.1
        );
        let segments = &mut self.segments;
        self.index.drop_above(version, |id| segments.release(id));
        for segment in segments.log.values_mut() {
            segment.end = segment.end.min(version);
        }
        self.may_recycle = true;
        self.tail.drop_above(version);
    }

    /// Asserts the invariants of the log's state.
    pub(crate) fn check(&self) {
        self.tail.check();
        assert!(
            self.durable_sequence <= self.tip.sequence,
            "I7: {} is durable of {}",
            self.durable_sequence,
            self.tip.sequence
        );
        assert!(self.durable <= self.last, "I7: {} is durable of {}", self.durable, self.last);
        let bytes: u64 = self.gathering.iter().map(Accepted::frame_bytes).sum();
        assert_eq!(bytes, self.gathering_bytes, "the gathering counts its bytes");
        self.files.check();
        self.repairs.check();
        self.index_pages.check();
        self.walks.check();
        if !self.is_open() {
            return;
        }
        if let Some(active) = self.active {
            let last = self.segments.log.keys().next_back();
            assert_eq!(last, Some(&active), "the active segment is the last one");
        }
    }

    /// Asserts the invariants of the in-memory index, and each segment's count of live streams.
    pub(crate) fn check_index(&self) {
        self.index.check();
        self.check_history();
        for (id, segment) in &self.segments.log {
            let is_listed =
                |summary: &StreamSummary| summary.last > self.index.trimmed_through(summary.stream);
            let has_blocks = |stream: &StreamId| {
                self.index.stream(*stream).is_some_and(|of| of.within(*id).next().is_some())
            };
            let live = match segment.segment_index.as_ref().filter(|_| *id <= self.on_disk.0) {
                Some(segment_index) => segment_index.contents.summaries().filter(is_listed).count(),
                None => segment.streams.iter().filter(|stream| has_blocks(stream)).count(),
            };
            assert_eq!(live as u64, segment.live_streams, "{id} counts its live streams");
        }
    }
}

/// The data of a successful read.
fn data(output: DiskOutput) -> Bytes {
    match output {
        DiskOutput::Data(bytes) => bytes,
        other => panic!("a read was answered with {other:?}"),
    }
}

/// Counts the compactions of a segment.
///
/// Compacted editions alternate between two file names. The count distinguishes a location in the current
/// file from one in an earlier file of the same name.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(crate) struct Edition(u16);

impl Edition {
    /// The original file, to which the frames were appended.
    pub(crate) const FIRST: Self = Self(0);
    /// The count is not persisted. Opening restarts it at 1 or 2, depending on the file's name.
    const COMPACTED: Self = Self(1);
    const RECOMPACTED: Self = Self(2);

    const fn file(self, id: SegmentId) -> File {
        match self.0 {
            0 => File::Segment(id),
            odd if odd % 2 == 1 => File::Condensed(id),
            _ => File::Recondensed(id),
        }
    }

    const fn next(self) -> Self {
        Self(self.0.checked_add(1).expect("only a process's first rewrite can keep over a quarter"))
    }

    /// Whether compaction may have left frames out.
    const fn has_gaps(self) -> bool {
        self.0 > 0
    }
}
