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
//! [`Log`] holds the phase, and passes each disk completion to the part that asked for it.
//!
//! - [`io`]: the requests in flight
//! - [`append`]: group commit, and the end of the log
//! - [`segments`]: the life cycle of a segment; [`files`] prepares the next ones
//! - [`store`]: the live blocks and their files; [`lookup`] reads the index pages that it lacks
//! - [`index`], [`tail`]: the locations and the bodies of recent blocks, in memory
//! - [`reindex`] rebuilds damaged index pages, and [`compact`] rewrites a segment with few live blocks; both
//!   read its frames through [`walk`]
//! - [`inbound`] stores the streams that are moving here, and shares [`builder`] with compaction
//! - [`meta`]: locks, epochs and trims, persisted beside the log
//! - [`open`]: reads and checks the directory at start
//! - [`witness`]: records the durable end outside the active segment
//! - [`discard`]: removes the damaged part of a log
//! - [`read`]: reads the bodies of blocks that have left the tail
//! - [`id_copy`]: reads the copy of a segment's idempotency ids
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
mod files;
mod id_copy;
mod inbound;
pub(crate) mod index;
mod io;
mod lookup;
mod meta;
mod open;
mod read;
mod reindex;
mod repair;
mod segment_map;
mod segments;
pub(crate) mod store;
mod tail;
mod walk;
mod witness;

pub(crate) use append::{Accepted, AcceptedBlock};
pub(crate) use inbound::Certainty;
pub(crate) use lookup::LookupId;
pub use open::{LogSummary, open_read_only};
pub(crate) use read::{ReadFailure, ReadId, is_near, read_bytes};
pub(crate) use repair::{RepairId, RepairOutcome};
pub(crate) use segments::fits_segment;

use std::collections::BTreeMap;

use bytes::Bytes;
use common::disk::{DiskCompletion, DiskError, DiskOutput, File};
use common::message::LogState;
use common::{Cx, Epoch, InjectedBug, NodeId, SegmentId, Sequence, Version, WallTime};

use crate::format::segment::Footer;
use append::Appender;
use compact::{CompactOp, Compactor};
use discard::{Closing, Damaged};
use files::Files;
use inbound::{Inbound, InboundOp};
use index::Index;
use io::{Io, Purpose};
use lookup::Lookups;
use meta::MetaSlots;
use open::Opening;
use read::Reads;
use reindex::FailedReindexes;
use repair::{RepairOp, RepairsOnDisk};
use store::Store;
use tail::Tail;
use walk::Walks;
use witness::WitnessFile;

pub use files::least_bytes;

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
    /// The read of `Log::read_id_copy` is done.
    IdCopy {
        /// Not verified. Empty if the segment has no readable copy.
        bodies: BTreeMap<Version, Bytes>,
    },
    /// An index lookup has ended. After a success, retry the query that returned `Missing`.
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
    store: Store,
    phase: Phase,
    io: Io,

    appender: Appender,
    files: Files,

    inbound: Inbound,
    failed_reindexes: FailedReindexes,
    lookups: Lookups,
    walks: Walks,
    compactor: Compactor,
    meta: MetaSlots,
    witness: WitnessFile,
    may_rebuild: bool,
    reads: Reads,
    repairs: RepairsOnDisk,
}

impl Log {
    pub(crate) fn new(node: NodeId) -> Self {
        Self {
            store: Store::new(node),
            phase: Phase::Closed,
            io: Io::default(),
            appender: Appender::default(),
            files: Files::default(),
            inbound: Inbound::default(),
            failed_reindexes: FailedReindexes::default(),
            lookups: Lookups::default(),
            walks: Walks::default(),
            compactor: Compactor::default(),
            meta: MetaSlots::new(node),
            witness: WitnessFile::default(),
            may_rebuild: false,
            reads: Reads::default(),
            repairs: RepairsOnDisk::default(),
        }
    }

    /// Handles a disk completion, and returns the resulting events in order.
    pub(crate) fn handle_disk(
        &mut self,
        cx: &mut Cx<'_>,
        completion: DiskCompletion,
    ) -> Vec<LogEvent> {
        let purpose = self.io.complete(completion.id);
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
            (Purpose::CreateSpare(number), Ok(output)) => {
                self.compactor.may_displace();
                self.files.handle_created(cx, &mut self.io, number, &output);
            }
            (Purpose::CreateSpare(number), Err(DiskError::Full)) => {
                self.files.handle_full(cx, &mut self.io, number)
            }
            (Purpose::Read { id, run }, result) => {
                self.reads.handle_run(cx, &mut self.io, &mut self.store, id, run, result)
            }
            (Purpose::Repair { id, op: RepairOp::Read { offset, bytes } }, result) => {
                self.handle_recheck(cx, id, offset, bytes, result.map(data));
            }
            (Purpose::Repair { id, op: RepairOp::Write }, Ok(_)) => {
                self.repairs.handle_rewritten(cx, &mut self.io, id)
            }
            (Purpose::IndexPages { id, index_pages }, result) => {
                self.handle_index_pages(cx, id, index_pages, result.map(data));
            }
            (Purpose::Times { id, bytes }, result) => {
                self.store.handle_times(cx, &mut self.io, id, bytes, result.map(data));
            }
            (Purpose::IdCopy { id, bytes }, result) => {
                self.handle_id_copy(cx, id, bytes, result.map(data));
            }
            (Purpose::Walk { id, bytes }, result) => {
                self.handle_walked(cx, id, bytes, result.map(data));
            }
            (Purpose::Compact(op), result) => self.handle_compacted(cx, op, result),
            (Purpose::Inbound(op), result) => self.handle_inbound_written(cx, op, result),
            (Purpose::FreeSpace, result) => result.iter().for_each(|of| self.files.note_free(of)),
            (Purpose::Reindexed(segment), Ok(_)) => self.store.unpin(segment),
            (Purpose::Flush, Err(_)) if cx.has_bug(InjectedBug::IgnoreSyncError) => {
                self.appender.handle_flushed(cx, &mut self.io, &mut self.store, &mut self.meta);
            }
            (purpose, Err(error)) => self.fail(cx, &purpose, &error),
            (Purpose::Flush, Ok(_)) => {
                self.appender.handle_flushed(cx, &mut self.io, &mut self.store, &mut self.meta)
            }
            (Purpose::Meta(generation), Ok(_)) => {
                self.meta.handle_written(generation);
                if !self.is_open() {
                    self.write_meta(cx);
                }
                self.after_sync(cx);
            }
            (Purpose::PrepareNext(id), Ok(_)) => self.files.handle_prepared(id),
            (Purpose::Footer, Ok(_)) => {}
            (Purpose::Witness, Ok(_)) => self.witness.handle_written(),
            (Purpose::Remove, Ok(_)) => self.store.handle_left(&mut self.io),
            (Purpose::Trailer(id), Ok(_)) => {
                self.store.handle_sealed(id);
                self.after_sync(cx);
            }
            (Purpose::Recycle(number), Ok(_)) => {
                self.compactor.may_displace();
                self.files.handle_recycled(cx, &mut self.io, number);
                self.store.handle_left(&mut self.io);
            }
        }
        self.io.take_events()
    }

    /// Starts all disk work that is ready to start.
    pub(crate) fn pump(&mut self, cx: &mut Cx<'_>) {
        if !matches!(self.phase, Phase::Open | Phase::Stopping { .. }) {
            return;
        }
        self.appender.start_flush(cx, &mut self.io, &mut self.store, &mut self.files);
        self.seal_closed(cx, self.store.last_on_disk());
        self.store.index_sealed(cx, &self.files);
        self.compactor.swap(cx, &mut self.io, &mut self.store, &mut self.files);
        if !self.is_stopping() || self.appender.gathered_count() > 0 {
            self.files.prepare(cx, &mut self.io);
        }
        self.yield_inbound_space(cx);
        if matches!(self.phase, Phase::Open) {
            self.store.recycle(
                cx,
                &mut self.io,
                &mut self.files,
                &mut self.meta,
                self.appender.durable_sequence(),
            );
            self.store.remove_history_files(cx, &mut self.io, &mut self.files, &self.meta);
        }
        self.write_meta(cx);
        self.witness.schedule(cx, &self.meta);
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
        let is_writing = self.io.is_writing();
        let Phase::Stopping { marked } = &mut self.phase else { return };
        if self.appender.is_flushing() {
            return;
        }
        if self.appender.waits_for_segment() {
            // The full disk will provide no segment for these frames. None was announced as durable.
            if self.files.state() == LogState::Full && !is_writing {
                let count = self.appender.gathered_count();
                self.end(cx, "stopped", format!("disk full, {count} frames not written"));
            }
            return;
        }
        match *marked {
            None => {
                *marked = Some(self.meta.mark_clean(self.appender.tip().sequence));
                self.write_meta(cx);
            }
            // Wait for background writes too, so that nothing is written after the log reports `stopped`.
            Some(ticket) if self.meta.persisted() >= ticket && !is_writing => {
                assert_eq!(
                    self.appender.durable(),
                    self.appender.last(),
                    "everything accepted is durable"
                );
                self.end(cx, "stopped", format!("in order at {}", self.appender.durable()));
            }
            Some(_) => {}
        }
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

    /// Whether the log has opened and has not ended yet.
    pub(crate) const fn is_open(&self) -> bool {
        matches!(self.phase, Phase::Open | Phase::Stopping { .. })
    }

    /// Whether the log is shutting down or has ended.
    pub(crate) const fn is_stopping(&self) -> bool {
        matches!(self.phase, Phase::Stopping { .. } | Phase::Ended)
    }

    pub(crate) const fn last(&self) -> Version {
        self.appender.last()
    }

    pub(crate) const fn durable(&self) -> Version {
        self.appender.durable()
    }

    pub(crate) const fn known_committed(&self) -> Version {
        self.appender.known_committed()
    }

    /// The highest version that consumers may see (I11).
    pub(crate) fn served_limit(&self) -> Version {
        self.known_committed().min(self.durable())
    }

    /// The latest epoch that this log has seen, by a frame or by a recruitment.
    pub(crate) fn epoch(&self) -> Epoch {
        self.appender.tip().epoch.max(self.meta.epoch())
    }

    /// The last version that this log holds of the epoch `generation`.
    ///
    /// A later epoch that was never published truncated the log at its own start. If there were several, the
    /// latest one has the lowest start.
    pub(crate) fn end_of(&self, generation: Epoch) -> Version {
        match self.meta.epochs().last() {
            Some(start) if start.epoch > generation => {
                start.previous_version.min(self.appender.durable())
            }
            _ => self.appender.durable(),
        }
    }

    /// The index of the log alone. It takes a log start for a trim: see `store::history`.
    pub(crate) const fn index(&self) -> &Index {
        self.store.index()
    }

    pub(crate) const fn tail(&self) -> &Tail {
        self.store.tail()
    }

    pub(crate) const fn state(&self) -> LogState {
        self.files.state()
    }

    /// Records that all versions through `version` are durable on all log servers of a published epoch.
    pub(crate) fn raise_known_committed(&mut self, version: Version) {
        self.appender.raise_known_committed(version);
    }

    /// Begins an epoch, and drops the frames of older epochs above `recovery_version`, both now and whenever
    /// the log is reopened. Returns whether the log ended above that version.
    pub(crate) fn begin_epoch(&mut self, epoch: Epoch, recovery_version: Version) -> bool {
        assert!(self.appender.is_flushed(), "I8: {epoch} begins while frames are on their way");
        assert!(
            recovery_version <= self.appender.last()
                && recovery_version >= self.appender.known_committed(),
            "I9: {epoch} begins at {recovery_version}; committed {}, last {}",
            self.appender.known_committed(),
            self.appender.last()
        );
        let dropped = self.appender.last() > recovery_version;
        // Keep all epoch starts while a segment is being recycled or removed. It may reappear after a crash,
        // with frames that only an old epoch start marks as dropped.
        let oldest = if self.io.leaving_count() > 0 {
            Some(Epoch::ZERO)
        } else {
            self.store.segments().log.values().next().map(|segment| segment.epoch_before)
        };
        self.meta.begin_epoch(epoch, recovery_version, oldest);
        self.store.drop_above(recovery_version);
        self.appender.end_at(recovery_version);
        dropped
    }

    /// Advances the log's end to `recovery_version` without a frame. The caller knows that this server's
    /// streams have no block in between.
    pub(crate) fn skip_to(&mut self, recovery_version: Version) {
        assert!(self.appender.is_flushed(), "I7: frames are on their way below {recovery_version}");
        assert!(
            self.appender.durable() == self.appender.last()
                && self.appender.last() <= recovery_version,
            "I1: {recovery_version} is below {}, {} of it durable",
            self.appender.last(),
            self.appender.durable()
        );
        self.appender.end_at(recovery_version);
    }

    /// Loads the stored time indexes in the background.
    pub(crate) fn begin_loading_times(&mut self, cx: &mut Cx<'_>) {
        self.store.load_times_after(cx, &mut self.io, SegmentId::ZERO);
    }

    pub(crate) const fn store(&self) -> &Store {
        &self.store
    }

    pub(crate) const fn store_mut(&mut self) -> &mut Store {
        &mut self.store
    }

    pub(crate) const fn meta(&self) -> &MetaSlots {
        &self.meta
    }

    pub(crate) const fn meta_mut(&mut self) -> &mut MetaSlots {
        &mut self.meta
    }

    pub(crate) const fn appender(&self) -> &Appender {
        &self.appender
    }

    /// Asserts the invariants of the log's state.
    pub(crate) fn check(&self) {
        self.store.check();
        self.appender.check();
        self.files.check();
        self.repairs.check();
        self.lookups.check();
        self.walks.check();
        if !self.is_open() {
            return;
        }
        if let Some(active) = self.appender.active() {
            let last = self.store.segments().log.keys().next_back();
            assert_eq!(last, Some(&active), "the active segment is the last one");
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
