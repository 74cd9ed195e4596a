//! Records the log's durable end in the file `witness`, off the commit path.
//!
//! Damage to the last frames of a log looks like a torn write. The witness tells the two apart for every
//! frame that is older than [`INTERVAL`] plus the wait in the background lane.

use core::time::Duration;

use common::disk::{DiskOp, File, Lane, PAGE_BYTES};
use common::{Cx, Epoch, FENCE_JUMP_VERSIONS, Version, WallTime};

use super::append::Appender;
use super::io::{Io, Purpose};
use super::meta::MetaSlots;
use super::{Log, Phase};
use crate::format::witness::Witness;
use crate::timer::LogTimer;

/// The delay between a change and the write that records it.
const INTERVAL: Duration = Duration::from_millis(400);

/// The state of the file.
#[derive(Clone, Debug, Default)]
pub(super) struct WitnessFile {
    /// The newest record submitted to the disk.
    written: Witness,
    /// The page that holds it. The next write goes to the other, so that a torn write leaves this one.
    page: u64,
    /// The timer is armed, or a write is in flight.
    is_busy: bool,
}

impl Log {
    pub(crate) fn handle_witness_timer(&mut self, cx: &mut Cx<'_>) {
        // A clean shutdown records the end in the meta.
        if !matches!(self.phase, Phase::Open) {
            return;
        }
        self.witness.write(cx, &mut self.io, &self.meta);
    }

    /// The wall-clock time since this log last served. Frames of epochs after `generation` do not count.
    pub(crate) fn downtime_us(&self, now: WallTime, generation: Epoch) -> u64 {
        // The last frame may be newer than the witness.
        let last_commit = if self.appender.tip().epoch <= generation {
            self.appender.tip().commit_time.0
        } else {
            0
        };
        match self.meta.manifest.witness.served_at.0.max(last_commit) {
            0 => 0,
            served_at => now.0.saturating_sub(served_at),
        }
    }

    /// Whether this log, a member of `generation`, proves that a later one was published.
    pub(crate) fn knows_generation_after(&self, generation: Epoch) -> bool {
        let (epoch, start) = self.meta.latest_start();
        // The witness may not name the latest epoch yet, so also look for commits in it. An unpublished epoch
        // commits nothing. Its only blocks are copied ones, which lie below its first version.
        let has_commits = || {
            let first = start.plus(FENCE_JUMP_VERSIONS);
            let mut streams = self.store.index().unpacked_streams();
            self.appender.known_committed() > start
                || streams.any(|(_, of)| of.after(first).next().is_some())
        };
        self.meta.member_of() > generation || (epoch > generation && has_commits())
    }
}

impl WitnessFile {
    pub(super) fn schedule(&mut self, cx: &mut Cx<'_>, meta: &MetaSlots) {
        if !self.is_busy && self.written != meta.witness() {
            self.is_busy = true;
            cx.arm_after(LogTimer::Witness.key(), INTERVAL);
        }
    }

    pub(super) fn write(&mut self, cx: &mut Cx<'_>, io: &mut Io, meta: &MetaSlots) {
        self.written = meta.witness();
        self.page ^= 1;
        let (offset, data) = (self.page * PAGE_BYTES, self.written.pages(1).into());
        let op = DiskOp::Write { file: File::WITNESS, offset, data, durable: true };
        io.request(cx, Lane::Background, Purpose::Witness, op);
    }

    pub(super) const fn handle_written(&mut self) {
        self.is_busy = false;
    }

    pub(super) const fn restore(&mut self, newest: Witness, page: u64) {
        self.written = newest;
        self.page = page;
    }
}

impl MetaSlots {
    /// Moves the in-memory witness to the newest submitted frame, which must be durable.
    pub(super) const fn witness_tip(&mut self, appender: &Appender) {
        let witness = &mut self.manifest.witness;
        witness.sequence = appender.tip().sequence;
        witness.epoch = appender.tip().epoch;
        witness.version = appender.tip().version;
        witness.known_committed = appender.known_committed();
    }

    /// The witness's known committed version, or zero if its last frame is of `epoch` or a later one.
    pub(crate) fn committed_before(&self, epoch: Epoch) -> Version {
        let witness = &self.manifest.witness;
        if witness.epoch < epoch { witness.known_committed } else { Version::ZERO }
    }

    /// Records that the register lists this log in `generation`.
    pub(crate) fn note_member_of(&mut self, generation: Epoch) {
        let witness = &mut self.manifest.witness;
        witness.member_of = witness.member_of.max(generation);
    }

    pub(crate) const fn member_of(&self) -> Epoch {
        self.manifest.witness.member_of
    }

    pub(crate) const fn note_served(&mut self, now: WallTime) {
        self.manifest.witness.served_at = now;
    }
}
