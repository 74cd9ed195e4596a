//! Repairs a corrupt block by rewriting it in place.
//!
//! `Log::look` reads the block again. If it is corrupt, the caller gets its body from memory or from another
//! replica, and calls `Log::repair`. The body must match the length and the checksum in the index.
//!
//! ```text
//! look --> read the block's pages --> intact: nothing to repair
//!                                `--> corrupt ... repair(body) --> reread: surrounding bytes unchanged?
//!                                                                      | one durable write of whole pages
//!                                                                      v
//!                                                                  read back --> repaired
//!
//! pages    | frame head, other blocks | the block ..  | ...  .. the block | other blocks, padding |
//!            written as read, if two reads agree                            likewise
//! ```
//!
//! # Why a crash is harmless
//! No other write touches these pages: a page holds frames of only one flush, that flush is durable, and the
//! caller runs one repair at a time in a segment. The block itself is already corrupt, so it has nothing to
//! lose. The surrounding bytes are overwritten with their own values, and a device writes a sector completely
//! or not at all (`open::doubt` relies on that too). An interrupted repair leaves the block corrupt, and a
//! later read or scrub finds it again.
//!
//! # Unreadable pages
//! A page that fails to read may also hold frame heads and parts of other blocks. Those bytes are already
//! lost, and are written as zeros so that the page can be written at all. The other blocks get their own
//! repairs, but frame heads are not restored. A *sealed* segment does not need them, because its footer and
//! index have the same information. So an unsealed segment must be closed and sealed first
//! ([`RepairOutcome::Unsealed`]).

use std::collections::BTreeMap;

use bytes::{Bytes, BytesMut};
use common::disk::{DiskError, DiskOp, Lane, PAGE_BYTES};
use common::{Cx, InjectedBug, Mark, Payload, StreamId};

use super::index::BlockRef;
use super::io::{Io, Purpose};
use super::segments::Seal;
use super::store::Store;
use super::{Log, LogEvent, Phase};

/// Identifies the repair of one block.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(crate) struct RepairId(u64);

/// The result of checking or rewriting a block. All but `Damaged` end the repair.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[must_use]
pub(crate) enum RepairOutcome {
    /// The block is intact after all.
    Sound,
    /// The block is corrupt. The caller must call [`Log::repair`] or [`Log::drop_repair`].
    Damaged,
    /// A page that the block shares is unreadable, and the segment is not sealed yet. It will be soon, so
    /// retry later.
    Unsealed,
    /// The block was written, and read back intact.
    Repaired,
    /// The surrounding bytes differed between two reads, the block is still corrupt after the write, or the
    /// log is shutting down. Retry later.
    Failed,
}

/// A request to the disk.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum RepairOp {
    Read { offset: u64, bytes: u64 },
    Write,
}

#[derive(Clone, Debug, Default)]
pub(super) struct RepairsOnDisk {
    next: u64,
    running: BTreeMap<RepairId, Running>,
}

/// The purpose of a pass over the block's pages.
#[derive(Clone, Debug)]
enum Pass {
    Look,
    /// Waits for a body.
    Idle,
    Again(Bytes),
    Writing,
    Verify,
}

#[derive(Clone, Debug)]
struct Running {
    stream: StreamId,
    block: BlockRef,
    pass: Pass,
    /// The block's pages as read so far in this pass. Unreadable pages are zeros.
    content: BytesMut,
    /// Reads of this pass in flight.
    in_flight: u64,
    /// Where the next read of this pass begins.
    next: u64,
    /// Whether a page that the block shares with other data is unreadable.
    is_edge_lost: bool,
    /// The bytes before and after the block in its pages, as the first pass read them.
    around: Option<(Bytes, Bytes)>,
}

impl RepairsOnDisk {
    pub(super) fn remove(&mut self, store: &mut Store, id: RepairId) {
        let repair = self.running.remove(&id).expect("a repair is dropped once");
        assert_eq!(repair.in_flight, 0, "{id:?} is under way");
        store.unpin(repair.block.segment);
    }

    fn begin_pass(&mut self, cx: &mut Cx<'_>, io: &mut Io, id: RepairId, pass: Pass) {
        let repair = self.running.get_mut(&id).expect("the repair is running");
        repair.pass = pass;
        repair.next = repair.start();
        repair.content = BytesMut::zeroed((repair.end() - repair.start()) as usize);
        repair.is_edge_lost = false;
        self.read_on(cx, io, id);
    }

    /// Reads the next run of the block's pages, one run at a time. A run that fails is retried page by page.
    pub(super) fn read_on(&mut self, cx: &mut Cx<'_>, io: &mut Io, id: RepairId) {
        let repair = self.running.get_mut(&id).expect("the repair is running");
        assert!(
            repair.in_flight == 0 && repair.next < repair.end(),
            "{id:?} reads at {}",
            repair.next
        );
        let (offset, bytes) = (repair.next, cx.knobs.read_bytes.min(repair.end() - repair.next));
        repair.next += bytes;
        self.read_part(cx, io, id, offset, bytes);
    }

    fn read_part(&mut self, cx: &mut Cx<'_>, io: &mut Io, id: RepairId, offset: u64, bytes: u64) {
        let repair = self.running.get_mut(&id).expect("the repair is running");
        repair.in_flight += 1;
        let op = DiskOp::Read { file: repair.block.file(), offset, bytes };
        let purpose = Purpose::Repair { id, op: RepairOp::Read { offset, bytes } };
        io.request(cx, Lane::Background, purpose, op);
    }

    fn rewrite(
        &mut self,
        cx: &mut Cx<'_>,
        io: &mut Io,
        store: &mut Store,
        id: RepairId,
        body: &Bytes,
    ) {
        let repair = self.running.get_mut(&id).expect("the repair is running");
        let around = repair.around();
        if repair.around.as_ref() != Some(&around) {
            return self.end(io, store, id, RepairOutcome::Failed);
        }
        let mut content = core::mem::take(&mut repair.content);
        assert_eq!(content.len() as u64, repair.end() - repair.start(), "whole pages are written");
        if cx.has_bug(InjectedBug::MendAlone) {
            content.fill(0);
        }
        content[repair.body_range()].copy_from_slice(body);
        repair.pass = Pass::Writing;
        repair.in_flight += 1;
        let op = DiskOp::Write {
            file: repair.block.file(),
            offset: repair.start(),
            data: Payload::from(content.freeze()),
            durable: true,
        };
        io.request(cx, Lane::Background, Purpose::Repair { id, op: RepairOp::Write }, op);
    }

    pub(super) fn handle_rewritten(&mut self, cx: &mut Cx<'_>, io: &mut Io, id: RepairId) {
        let repair = self.running.get_mut(&id).expect("the repair is running");
        assert!(matches!(repair.pass, Pass::Writing), "{id:?} was not written");
        repair.in_flight -= 1;
        self.begin_pass(cx, io, id, Pass::Verify);
    }

    pub(super) fn end(
        &mut self,
        io: &mut Io,
        store: &mut Store,
        id: RepairId,
        outcome: RepairOutcome,
    ) {
        self.remove(store, id);
        io.emit(LogEvent::Repair { id, outcome });
    }

    fn is_sealed(&self, store: &Store, id: RepairId) -> bool {
        store.segments()[&self.running[&id].block.segment].seal == Seal::Sealed
    }

    pub(super) fn check(&self) {
        for (id, repair) in &self.running {
            let is_idle = matches!(repair.pass, Pass::Idle);
            assert!(is_idle != (repair.in_flight > 0), "{id:?} has {} requests", repair.in_flight);
            assert!(
                repair.next <= repair.end(),
                "{id:?} reads {} of {}",
                repair.next,
                repair.end()
            );
        }
    }

    pub(super) fn count(&self) -> usize {
        self.running.len()
    }
}

impl Running {
    const fn start(&self) -> u64 {
        self.block.pages().start
    }

    const fn block_end(&self) -> u64 {
        self.block.at + self.block.bytes as u64
    }

    const fn end(&self) -> u64 {
        self.block.pages().end
    }

    /// Whether the page at `offset` holds bytes outside the block.
    const fn is_shared(&self, offset: u64) -> bool {
        offset < self.block.at || offset + PAGE_BYTES > self.block_end()
    }

    const fn body_range(&self) -> core::ops::Range<usize> {
        let from = (self.block.at - self.start()) as usize;
        from..from + self.block.bytes as usize
    }

    fn is_sound(&self) -> bool {
        crc32c::crc32c(&self.content[self.body_range()]) == self.block.checksum
    }

    fn around(&self) -> (Bytes, Bytes) {
        let range = self.body_range();
        let (before, behind) = (&self.content[..range.start], &self.content[range.end..]);
        (Bytes::copy_from_slice(before), Bytes::copy_from_slice(behind))
    }
}

impl Log {
    /// Starts a repair by rereading a block whose read failed. [`LogEvent::Repair`] reports each outcome. The
    /// segment is kept until the repair ends.
    pub(crate) fn look(&mut self, cx: &mut Cx<'_>, stream: StreamId, block: BlockRef) -> RepairId {
        assert!(block.version <= self.appender.durable(), "I7: {} is being written", block.version);
        self.store.pin(block.segment);
        let id = RepairId(self.repairs.next);
        self.repairs.next += 1;
        let running = Running {
            stream,
            block,
            pass: Pass::Look,
            content: BytesMut::new(),
            in_flight: 0,
            next: 0,
            is_edge_lost: false,
            around: None,
        };
        self.repairs.running.insert(id, running);
        self.repairs.begin_pass(cx, &mut self.io, id, Pass::Look);
        id
    }

    /// Rewrites the block with `body`, which must match its length and checksum.
    pub(crate) fn repair(&mut self, cx: &mut Cx<'_>, id: RepairId, body: Bytes) {
        let repair = &self.repairs.running[&id];
        assert!(matches!(repair.pass, Pass::Idle), "{id:?} is repaired once");
        let is_compared = crc32c::crc32c(&body) == repair.block.checksum;
        assert!(
            body.len() == repair.block.bytes as usize
                && (is_compared || cx.has_bug(InjectedBug::MendUncompared)),
            "{} at {} is repaired with another block",
            repair.stream,
            repair.block.version
        );
        self.repairs.begin_pass(cx, &mut self.io, id, Pass::Again(body));
    }

    /// Ends a repair and releases its segment. The role calls this if no replica can supply the body.
    pub(crate) fn drop_repair(&mut self, id: RepairId) {
        self.repairs.remove(&mut self.store, id);
    }

    /// The number of running repairs, each of which holds a segment.
    pub(crate) fn repair_count(&self) -> usize {
        self.repairs.count()
    }

    pub(super) fn handle_recheck(
        &mut self,
        cx: &mut Cx<'_>,
        id: RepairId,
        offset: u64,
        bytes: u64,
        result: Result<Bytes, DiskError>,
    ) {
        let repair = self.repairs.running.get_mut(&id).expect("the repair is running");
        repair.in_flight -= 1;
        match result {
            Ok(data) => {
                let from = (offset - repair.start()) as usize;
                let count = data.len().min(bytes as usize);
                repair.content[from..from + count].copy_from_slice(&data[..count]);
            }
            Err(_) if bytes > PAGE_BYTES => {
                for at in (offset..offset + bytes).step_by(PAGE_BYTES as usize) {
                    self.repairs.read_part(cx, &mut self.io, id, at, PAGE_BYTES);
                }
                return;
            }
            Err(_) => repair.is_edge_lost |= repair.is_shared(offset),
        }
        if repair.in_flight > 0 {
            return;
        }
        if repair.next < repair.end() {
            return self.repairs.read_on(cx, &mut self.io, id);
        }
        self.end_pass(cx, id);
    }

    fn end_pass(&mut self, cx: &mut Cx<'_>, id: RepairId) {
        let is_open = matches!(self.phase, Phase::Open);
        let repair = self.repairs.running.get_mut(&id).expect("the repair is running");
        let is_sound = repair.is_sound();
        match core::mem::replace(&mut repair.pass, Pass::Idle) {
            Pass::Look | Pass::Again(_) if !is_open => {
                self.repairs.end(&mut self.io, &mut self.store, id, RepairOutcome::Failed)
            }
            Pass::Look | Pass::Again(_) if is_sound => {
                self.repairs.end(&mut self.io, &mut self.store, id, RepairOutcome::Sound)
            }
            Pass::Look if repair.is_edge_lost && !self.repairs.is_sealed(&self.store, id) => {
                self.close_early(cx, id);
                self.repairs.end(&mut self.io, &mut self.store, id, RepairOutcome::Unsealed);
            }
            Pass::Look => {
                let repair = self.repairs.running.get_mut(&id).expect("the repair is running");
                repair.around = Some(repair.around());
                repair.content = BytesMut::new();
                self.io.emit(LogEvent::Repair { id, outcome: RepairOutcome::Damaged });
            }
            Pass::Again(body) => self.repairs.rewrite(cx, &mut self.io, &mut self.store, id, &body),
            Pass::Verify if is_sound || cx.has_bug(InjectedBug::MendUncompared) => {
                self.repairs.end(&mut self.io, &mut self.store, id, RepairOutcome::Repaired);
            }
            Pass::Verify => {
                self.repairs.end(&mut self.io, &mut self.store, id, RepairOutcome::Failed)
            }
            pass @ (Pass::Idle | Pass::Writing) => panic!("{id:?} reads nothing in {pass:?}"),
        }
    }

    /// If the block is in the active segment, closes that segment at the next flush, so that it can be
    /// sealed.
    fn close_early(&mut self, cx: &mut Cx<'_>, id: RepairId) {
        let segment = self.repairs.running[&id].block.segment;
        if self.appender.active() == Some(segment) {
            let active = self.store.segment_mut(segment);
            if !core::mem::replace(&mut active.is_closing, true) {
                cx.mark(Mark::MendRolled);
            }
        }
    }
}
