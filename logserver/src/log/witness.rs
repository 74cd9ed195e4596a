//! Records the log's durable end in the file `witness`, off the commit path.
//!
//! Damage to the last frames of a log looks like a torn write. The witness tells the two apart for every
//! frame that is older than [`INTERVAL`] plus the wait in the background lane.

use core::time::Duration;

use common::disk::{DiskOp, File, Lane, PAGE_BYTES};
use common::{Cx, Epoch, FENCE_JUMP_VERSIONS, Version, WallTime};

use super::{Log, Phase, Purpose, WITNESS};
use crate::format::witness::Witness;

/// The delay between a change and the write that records it.
const INTERVAL: Duration = Duration::from_millis(400);

/// The state of the file.
#[derive(Clone, Debug, Default)]
pub(super) struct WitnessFile {
    /// The newest record submitted to the disk.
    pub(super) written: Witness,
    /// The page that holds it. The next write goes to the other, so that a torn write leaves this one.
    pub(super) page: u64,
    /// The timer is armed, or a write is in flight.
    pub(super) is_busy: bool,
}

impl Log {
    pub(super) fn schedule_witness(&mut self, cx: &mut Cx<'_>) {
        if !self.witness.is_busy && self.witness.written != self.meta.witness() {
            self.witness.is_busy = true;
            cx.arm_after(WITNESS, INTERVAL);
        }
    }

    pub(crate) fn handle_witness_timer(&mut self, cx: &mut Cx<'_>) {
        // A clean shutdown records the end in the meta.
        if !matches!(self.phase, Phase::Open) {
            return;
        }
        self.witness.written = self.meta.witness();
        self.witness.page ^= 1;
        let (offset, data) = (self.witness.page * PAGE_BYTES, self.witness.written.pages(1).into());
        let op = DiskOp::Write { file: File::WITNESS, offset, data, durable: true };
        self.request(cx, Lane::Background, Purpose::Witness, op);
    }

    /// Moves the in-memory witness to the newest submitted frame, which must be durable.
    pub(super) const fn witness_tip(&mut self) {
        let witness = &mut self.meta.manifest.witness;
        witness.sequence = self.tip.sequence;
        witness.epoch = self.tip.epoch;
        witness.version = self.tip.version;
        witness.known_committed = self.known_committed;
    }

    /// The witness's known committed version, or zero if its last frame is of `epoch` or a later one.
    pub(crate) fn committed_before(&self, epoch: Epoch) -> Version {
        let witness = &self.meta.manifest.witness;
        if witness.epoch < epoch { witness.known_committed } else { Version::ZERO }
    }

    /// Records that the register lists this log in `generation`.
    pub(crate) fn note_member_of(&mut self, generation: Epoch) {
        let witness = &mut self.meta.manifest.witness;
        witness.member_of = witness.member_of.max(generation);
    }

    pub(crate) const fn member_of(&self) -> Epoch {
        self.meta.manifest.witness.member_of
    }

    pub(crate) const fn note_served(&mut self, now: WallTime) {
        self.meta.manifest.witness.served_at = now;
    }

    /// The wall-clock time since this log last served. Frames of epochs after `generation` do not count.
    pub(crate) fn downtime_us(&self, now: WallTime, generation: Epoch) -> u64 {
        // The last frame may be newer than the witness.
        let last_commit = if self.tip.epoch <= generation { self.tip.commit_time.0 } else { 0 };
        match self.meta.manifest.witness.served_at.0.max(last_commit) {
            0 => 0,
            served_at => now.0.saturating_sub(served_at),
        }
    }

    /// Whether this log, a member of `generation`, proves that a later one was published.
    pub(crate) fn knows_generation_after(&self, generation: Epoch) -> bool {
        let (epoch, start) = self.latest_start();
        // The witness may not name the latest epoch yet, so also look for commits in it. An unpublished epoch
        // commits nothing. Its only blocks are copied ones, which lie below its first version.
        let has_commits = || {
            let first = start.plus(FENCE_JUMP_VERSIONS);
            let mut streams = self.index.streams();
            self.known_committed > start || streams.any(|(_, of)| of.after(first).next().is_some())
        };
        self.member_of() > generation || (epoch > generation && has_commits())
    }
}
