//! Tracks the log's disk requests, and collects the events for the role.

use core::ops::Range;
use std::collections::BTreeMap;

use common::disk::{DiskOp, DiskOpId, DiskRequest, Lane};
use common::{Cx, SegmentId};

use super::LogEvent;
use super::compact::CompactOp;
use super::inbound::InboundOp;
use super::lookup::LookupId;
use super::open::OpenOp;
use super::read::ReadId;
use super::repair::{RepairId, RepairOp};
use super::walk::WalkId;

/// The disk requests in flight, and the events that their completions have caused.
#[derive(Clone, Debug, Default)]
pub(super) struct Io {
    ops: BTreeMap<DiskOpId, Purpose>,
    last_op: u64,
    /// The events that `handle_disk` returns next.
    events: Vec<LogEvent>,
}

/// The purpose of a disk request.
#[derive(Clone, Debug)]
pub(super) enum Purpose {
    /// Part of opening.
    Open(OpenOp),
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
    /// The copy of a segment's id blocks, or its last page.
    IdCopy { id: SegmentId, bytes: u64 },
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
                | Self::IdCopy { .. }
                | Self::FreeSpace
        )
    }
}

impl Io {
    /// Lists the directory for its free space, unless such a request is in flight.
    pub(super) fn measure_space(&mut self, cx: &mut Cx<'_>) {
        if !self.ops.values().any(|purpose| matches!(purpose, Purpose::FreeSpace)) {
            self.request(cx, Lane::Background, Purpose::FreeSpace, DiskOp::List);
        }
    }

    pub(super) fn request(&mut self, cx: &mut Cx<'_>, lane: Lane, purpose: Purpose, op: DiskOp) {
        self.last_op += 1;
        let id = DiskOpId(self.last_op);
        self.ops.insert(id, purpose);
        cx.disk(DiskRequest { id, lane, op });
    }

    pub(super) fn is_writing(&self) -> bool {
        self.ops.values().any(|purpose| !purpose.is_read())
    }

    /// The number of files that are being recycled or removed.
    pub(super) fn leaving_count(&self) -> usize {
        let is_leaving =
            |purpose: &&Purpose| matches!(purpose, Purpose::Recycle(_) | Purpose::Remove);
        self.ops.values().filter(is_leaving).count()
    }

    /// Ends a request, and returns its purpose.
    pub(super) fn complete(&mut self, id: DiskOpId) -> Purpose {
        self.ops
            .remove(&id)
            .unwrap_or_else(|| panic!("{id:?} was never asked, or is answered twice"))
    }

    pub(super) fn is_idle(&self) -> bool {
        self.ops.is_empty()
    }

    pub(super) fn emit(&mut self, event: LogEvent) {
        self.events.push(event);
    }

    pub(super) fn take_events(&mut self) -> Vec<LogEvent> {
        core::mem::take(&mut self.events)
    }
}
