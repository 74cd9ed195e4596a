//! Discards the damaged part of a log. Until the role allows that, a damaged log stays closed and unchanged.
//!
//! ```text
//! opening --corrupt--> damaged --discard--> remove files, write meta and witness --> opening
//! open --close_damaged--> closing --no request in flight--> opening, which stops at the damaged segment
//! open --discard_all--> closing --no request in flight, files listed--> discard, with an empty prefix
//! ```
//!
//! The *prefix*, the segments before the damage, is kept through the version that it shows to be committed.
//! The result equals the log of a server that has been absent since that version. After a crash between two
//! steps, opening finds either a damaged log again, or an earlier state of the log.

use std::collections::VecDeque;

use common::disk::{DiskOp, File, Lane};
use common::{Cx, Epoch, Mark, SegmentId, Version};

use super::io::Purpose;
use super::meta::MetaSlots;
use super::{Log, LogEvent, Phase, Tip};

/// The segments that opening has accepted so far.
#[derive(Clone, Copy, Debug)]
pub(super) struct Prefix {
    /// Inclusive; zero for none.
    pub(super) last_segment: SegmentId,
    pub(super) tip: Tip,
    pub(super) known_committed: Version,
}

/// The damage that opening found, and the part of the log that can be kept.
#[derive(Clone, Debug)]
pub(crate) struct Damaged {
    pub(crate) detail: String,
    /// `None` if not even the meta can be kept.
    pub(super) prefix: Option<Prefix>,
    pub(super) files: Vec<File>,
    /// The highest meta generation that any file names.
    pub(super) meta_generation: u64,
}

/// Requests to carry out one at a time before the log is opened again.
#[derive(Clone, Debug, Default)]
pub(super) struct Closing {
    steps: VecDeque<DiskOp>,
    /// Opening stops at this segment.
    damaged: Option<SegmentId>,
    /// Set by `discard_all`: the epoch in which the empty log begins, and the highest meta generation
    /// written.
    emptied: Option<(Epoch, u64)>,
}

impl Damaged {
    /// The version through which the log is kept, inclusive.
    pub(crate) fn intact_through(&self) -> Version {
        self.prefix.map_or(Version::ZERO, |prefix| prefix.known_committed)
    }
}

impl Log {
    /// Damage found while opening will wait for [`Log::discard`] instead of halting the node.
    pub(crate) const fn allow_rebuild(&mut self) {
        self.may_rebuild = true;
    }

    pub(crate) fn damage(&self) -> Option<&Damaged> {
        match &self.phase {
            Phase::Damaged(damaged) => Some(damaged),
            _ => None,
        }
    }

    pub(super) fn enter_damaged(&mut self, damaged: Damaged) {
        let meta = self.meta.clone();
        self.reset(Phase::Damaged(Box::new(damaged)));
        self.meta = meta;
        self.io.emit(LogEvent::Damaged);
    }

    /// Gives up on a damaged log, and leaves its files as they are.
    pub(crate) fn halt_damaged(&mut self, cx: &mut Cx<'_>, why: &str) {
        let detail = format!("{}; {why}", self.damage().expect("the log is damaged").detail);
        self.end(cx, "corrupt_log", detail);
    }

    /// Closes an open log that cannot read `segment`, and reopens it as damaged from there.
    pub(crate) fn close_damaged(&mut self, cx: &mut Cx<'_>, segment: SegmentId) {
        self.reset(Phase::Closing(Closing { damaged: Some(segment), ..Closing::default() }));
        self.progress_closing(cx);
    }

    /// Marks the prefix of a damaged log as unusable too. Returns whether there was one.
    pub(crate) fn give_up_prefix(&mut self) -> bool {
        let Phase::Damaged(damaged) = &mut self.phase else { return false };
        damaged.prefix.take().is_some()
    }

    /// Closes an open log, removes all of it, and begins `epoch` with an empty one.
    pub(crate) fn discard_all(&mut self, cx: &mut Cx<'_>, epoch: Epoch) {
        let emptied = Some((epoch, self.meta.last_written()));
        self.reset(Phase::Closing(Closing {
            steps: [DiskOp::List].into(),
            damaged: None,
            emptied,
        }));
        self.progress_closing(cx);
    }

    pub(super) fn discard_listed(&mut self, cx: &mut Cx<'_>, files: &[(File, u64)]) {
        let Phase::Closing(Closing { emptied: Some((epoch, meta_generation)), .. }) = self.phase
        else {
            panic!("only `discard_all` lists files while closing")
        };
        let files = files.iter().map(|(file, _)| *file).collect();
        let damaged = Damaged { detail: String::new(), prefix: None, files, meta_generation };
        self.phase = Phase::Damaged(Box::new(damaged));
        self.discard(cx, epoch);
    }

    /// Removes everything after the intact prefix, and begins `epoch` there.
    pub(crate) fn discard(&mut self, cx: &mut Cx<'_>, epoch: Epoch) {
        let damaged = self.damage().expect("only a damaged log is discarded").clone();
        let kept = damaged.prefix.map_or(SegmentId::ZERO, |prefix| prefix.last_segment);
        cx.mark(if kept == SegmentId::ZERO { Mark::LogDiscarded } else { Mark::LogTruncated });
        let is_removed = |file: &File| match file {
            _ if file.is_history() => damaged.prefix.is_none(),
            File::Segment(id) | File::Condensed(id) | File::Recondensed(id) => *id > kept,
            // Segment ids will be used again, and a spare may hold old frames under one of them.
            File::Spare(_) => true,
            File::Meta(_) => false,
        };
        let removed = damaged.files.iter().rev().copied().filter(is_removed);
        let mut steps: VecDeque<DiskOp> = removed.map(|file| DiskOp::Remove { file }).collect();

        if damaged.prefix.is_none() {
            self.meta = MetaSlots::new(self.store.node());
        }
        self.appender.set_tip(damaged.prefix.map(|prefix| prefix.tip).unwrap_or_default());
        self.meta.witness_tip(&self.appender);
        self.meta.truncate(kept, epoch, damaged.intact_through());
        let slots = self.meta.rewrite_after(damaged.meta_generation, cx.knobs.journal_trims_min);
        let mut files = Vec::from(slots);
        // Without a prefix, write the witness first. Otherwise a crash could leave the old witness beside the
        // new meta, and the empty log would claim the membership of the discarded one.
        let witness_at = if damaged.prefix.is_none() { 0 } else { files.len() };
        files.insert(witness_at, (File::WITNESS, self.meta.witness().pages(2)));
        for (file, data) in files {
            // A new file, in case the old one has an unreadable page.
            steps.push_back(DiskOp::Create { file, bytes: 0 });
            steps.push_back(DiskOp::Write { file, offset: 0, data: data.into(), durable: true });
        }
        self.reset(Phase::Closing(Closing { steps, ..Closing::default() }));
        self.progress_closing(cx);
    }

    pub(super) fn progress_closing(&mut self, cx: &mut Cx<'_>) {
        let Phase::Closing(closing) = &mut self.phase else { return };
        if !self.io.is_idle() {
            return;
        }
        if let Some(op) = closing.steps.pop_front() {
            return self.io.request(cx, Lane::Background, Purpose::Discard, op);
        }
        let damaged = closing.damaged;
        self.phase = Phase::Closed;
        self.open_before(cx, damaged);
    }

    /// Forgets everything but the requests in flight, whose results are ignored as after a crash.
    fn reset(&mut self, phase: Phase) {
        let mut io = core::mem::take(&mut self.io);
        io.take_events();
        let store = self.store.successor();
        *self = Self {
            phase,
            io,
            store,
            may_rebuild: self.may_rebuild,
            ..Self::new(self.store.node())
        };
    }
}
