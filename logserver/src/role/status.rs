//! Reports the state of a log server, for status pages and metrics.

use common::message::LogState;
use std::collections::BTreeSet;

use common::{Epoch, SegmentId, Version};

use super::LogServer;
use super::repair::block::RepairStatus;
use super::repair::follower::Follower;
use super::repair::scrub::ScrubStatus;

/// The lifecycle state of a log server.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Standing {
    /// The log is not open: it is closed, being opened, or damaged.
    Opening,
    /// Accepts no pushes: no epoch is recruited, or the epoch has ended.
    Locked,
    /// Accepts the pushes of its epoch.
    Serving,
    /// Flushes the accepted pushes before it halts.
    Stopping,
}

/// A snapshot of a log server's state.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct LogStatus {
    /// The lifecycle state.
    pub standing: Standing,
    /// The epoch that recruited this incarnation, or 0 if none has.
    pub epoch: Epoch,
    /// Pushes of older epochs are refused.
    pub locked: Epoch,
    /// The last version that was accepted.
    pub last: Version,
    /// The durable version, inclusive.
    pub durable: Version,
    /// The known committed version, inclusive.
    pub known_committed: Version,
    /// The highest version that consumers may see.
    pub served: Version,
    /// Whether its disk is full.
    pub state: LogState,
    /// Segments in the log.
    pub segments: u64,
    /// Preallocated segments that are ready.
    pub spares: u64,
    /// Streams in the index.
    pub streams: u64,
    /// Blocks in the index.
    pub blocks: u64,
    /// Bytes of block bodies in memory.
    pub tail_bytes: u64,
    /// Bytes of memory used by the index.
    pub index_bytes: u64,
    /// Accepted but not flushed, bytes.
    pub unflushed_bytes: u64,
    /// Idempotency ids in memory.
    pub ids: u64,
    /// Pulls that wait for new records.
    pub pulls_waiting: u64,
    /// Pulls that are reading from disk, or are queued to.
    pub pulls_reading: u64,
    /// Corrupt blocks and their repair.
    pub mends: RepairStatus,
    /// The progress of the scrub.
    pub scrub: ScrubStatus,
    /// Bytes read ahead for lagging consumers and not yet requested.
    pub read_ahead_bytes: u64,
    /// A description of each pending wait.
    pub waits: Vec<String>,
}

impl LogServer {
    /// The segments with damage that is not repaired, to be stored for [`Self::suspect_segments`].
    #[doc(hidden)]
    #[must_use]
    pub fn damaged_segments(&self) -> BTreeSet<SegmentId> {
        self.repairs.damaged_segments(&self.log).chain(self.scrub.suspects.clone()).collect()
    }

    /// Before the log is opened: these segments count as damaged until the scrub has read them.
    #[doc(hidden)]
    pub fn suspect_segments(&mut self, segments: BTreeSet<SegmentId>) {
        self.scrub.suspects = segments;
    }

    fn repair_status(&self) -> RepairStatus {
        let found = self.repairs.status();
        RepairStatus { damaged: found.damaged.max(self.scrub.suspects.len() as u64), ..found }
    }

    /// Returns a snapshot of the server's state.
    #[must_use]
    pub fn status(&self) -> LogStatus {
        let (log, epoch) = (&self.log, self.epochs.current());
        let standing = if log.is_stopping() {
            Standing::Stopping
        } else if !log.is_open() {
            Standing::Opening
        } else if self.epochs.is_accepting(&self.log, epoch) {
            Standing::Serving
        } else {
            Standing::Locked
        };
        LogStatus {
            standing,
            epoch,
            locked: self.epochs.locked(),
            last: log.last(),
            durable: log.durable(),
            known_committed: log.known_committed(),
            served: self.log.served_limit(),
            state: self.state(),
            segments: log.store().segment_count() as u64,
            spares: log.spare_count() as u64,
            streams: log.index().stream_count() as u64,
            blocks: log.store().block_count(),
            tail_bytes: log.tail().bytes(),
            index_bytes: log.store().index_bytes(),
            unflushed_bytes: log.appender().unflushed_bytes(),
            ids: self.ids.count() as u64,
            pulls_waiting: self.pulls.waiting_count() as u64,
            pulls_reading: self.pulls.reading_count() as u64,
            mends: self.repair_status(),
            scrub: self.scrub.status(),
            read_ahead_bytes: self.pulls.ahead.bytes(),
            waits: self.waits(),
        }
    }

    fn waits(&self) -> Vec<String> {
        let mut waits = Vec::new();
        if let Some(takeover) = self.epochs.takeover() {
            waits.push(format!("{} by {} waits for the disk", takeover.word(), takeover.epoch()));
        }
        if let Some(damaged) = self.log.damage() {
            waits.push(format!(
                "the log waits to be rebuilt from other replicas: {}",
                damaged.detail
            ));
        }
        waits.extend(self.copying.follower().or(self.copying.suffix_check()).map(Follower::waits));
        waits.extend(self.copying.copier().map(|copier| copier.follower.waits()));
        if self.log.state() == LogState::Full {
            waits.push("new commits wait for a trim, or for more room on the disk".to_owned());
        }
        if self.log.appender().waits_for_segment() {
            waits.push("a flush waits for a segment".to_owned());
        }
        let early =
            self.epochs.generation().map_or(0, |generation| generation.chain.waiting_count());
        let copies = self.copies.reading_count();
        let trims = self.trims.waiting_count();
        let finds = self.ids.waiting_count();
        let held = self.repairs.held_count();
        let lookups = self.lookups.count();
        for (count, what) in [
            (early, "pushes wait for their predecessor or for room"),
            (trims, "trims wait for the disk"),
            (held, "pulls wait for a damaged block to be repaired"),
            (lookups, "requests wait for places of old blocks"),
            (self.archive.count(), "requests wait for the archive"),
            (copies, "copies for others wait for the disk"),
            (finds, "lookups of ids wait for a version to be committed"),
        ] {
            if count > 0 {
                waits.push(format!("{count} {what}"));
            }
        }
        if let Some((from, to)) = self.ids.reload.left() {
            waits.push(format!("ids from {from} to {to} are read back; lookups of them wait"));
        }
        waits
    }
}
