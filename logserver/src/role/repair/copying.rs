//! Holds the task that copies from other replicas. It owns the timer `Copies`, and gets the responses.
//!
//! The tasks exclude each other: a move begins only in a serving epoch, a catch-up or a rebuild ends that
//! epoch here, and a rebuild or a suffix check comes before its catch-up.

use core::mem::discriminant;
use std::collections::BTreeSet;

use common::connectivity::Connectivity;
use common::message::PullProbeReply;
use common::{Cx, Endpoint, NodeId, Version};

use super::follower::Follower;
use super::moves::Copier;
use super::rebuild::Rebuild;
use crate::role::epoch::Epochs;
use crate::timer::LogTimer;

/// The running task, and the state that outlasts it.
#[derive(Clone, Debug, Default)]
pub(in crate::role) struct Copying {
    /// The number of the last round, by this task or an earlier one.
    last_round: u64,
    /// Nodes that are unreachable, or whose disk hangs.
    unusable: BTreeSet<NodeId>,
    task: Task,
    /// The follower that a recruitment has stopped, and the end of the log then.
    stopped: Option<(Box<Follower>, Version)>,
}

#[derive(Clone, Debug, Default)]
pub(in crate::role) enum Task {
    #[default]
    Idle,
    CatchUp(Follower),
    Rebuild(Rebuild),
    SuffixCheck(Follower),
    Move(Copier),
}

impl Task {
    /// Whether it only reads, to find out if a part of the log may be discarded.
    pub(in crate::role) const fn is_dry_run(&self) -> bool {
        matches!(self, Self::Rebuild(_) | Self::SuffixCheck(_))
    }

    const fn reader_mut(&mut self) -> Option<&mut Follower> {
        match self {
            Self::Idle => None,
            Self::CatchUp(reader)
            | Self::SuffixCheck(reader)
            | Self::Rebuild(Rebuild { reader, .. })
            | Self::Move(Copier { follower: reader, .. }) => Some(reader),
        }
    }
}

impl Copying {
    /// Starts a task, or replaces one of the same kind.
    pub(super) fn start(&mut self, task: Task) {
        let is_free =
            matches!(self.task, Task::Idle) || discriminant(&self.task) == discriminant(&task);
        assert!(is_free, "{task:?} begins during {:?}", self.task);
        self.task = task;
        self.stopped = None;
    }

    pub(in crate::role) fn stop(&mut self) -> Task {
        self.stopped = None;
        core::mem::take(&mut self.task)
    }

    /// Like [`Copying::stop`], but a return need not ask again for the trims that it has adopted so far.
    pub(in crate::role) fn stop_for_recruitment(&mut self, log_end: Version) {
        if let Task::CatchUp(follower) = self.stop() {
            self.stopped = Some((Box::new(follower), log_end));
        }
    }

    /// `None` also if the log has dropped versions since.
    pub(super) fn take_stopped(&mut self, log_end: Version) -> Option<Box<Follower>> {
        self.stopped.take().filter(|(_, end)| *end <= log_end).map(|(follower, _)| follower)
    }

    pub(in crate::role) fn stop_if(&mut self, is_over: impl FnOnce(&Task) -> bool) {
        if is_over(&self.task) {
            self.stop();
        }
    }

    /// Begins the task's next round, or follows up on the current one.
    pub(in crate::role) fn ask(&mut self, cx: &mut Cx<'_>) {
        let follower = self.task.reader_mut().expect("a task is copying");
        follower.ask(cx, &mut self.last_round, &self.unusable);
    }

    pub(in crate::role) const fn task(&self) -> &Task {
        &self.task
    }

    pub(super) const fn last_round(&self) -> u64 {
        self.last_round
    }

    pub(in crate::role) const fn follower(&self) -> Option<&Follower> {
        if let Task::CatchUp(follower) = &self.task { Some(follower) } else { None }
    }

    pub(super) const fn follower_mut(&mut self) -> Option<&mut Follower> {
        if let Task::CatchUp(follower) = &mut self.task { Some(follower) } else { None }
    }

    pub(super) const fn reader_mut(&mut self) -> Option<&mut Follower> {
        self.task.reader_mut()
    }

    pub(in crate::role) const fn suffix_check(&self) -> Option<&Follower> {
        if let Task::SuffixCheck(reader) = &self.task { Some(reader) } else { None }
    }

    pub(super) const fn rebuild(&self) -> Option<&Rebuild> {
        if let Task::Rebuild(rebuild) = &self.task { Some(rebuild) } else { None }
    }

    pub(super) const fn rebuild_mut(&mut self) -> Option<&mut Rebuild> {
        if let Task::Rebuild(rebuild) = &mut self.task { Some(rebuild) } else { None }
    }

    pub(in crate::role) const fn copier(&self) -> Option<&Copier> {
        if let Task::Move(copier) = &self.task { Some(copier) } else { None }
    }

    pub(super) const fn copier_mut(&mut self) -> Option<&mut Copier> {
        if let Task::Move(copier) = &mut self.task { Some(copier) } else { None }
    }

    /// Makes a catch-up or a move ask again at once if the usable sources have changed.
    pub(super) fn observe(&mut self, cx: &mut Cx<'_>, connectivity: &Connectivity) {
        let nodes = connectivity.links().map(|(node, _)| node);
        let unusable = nodes.filter(|node| !connectivity.can_use(cx.me.node, *node)).collect();
        let is_changed = core::mem::replace(&mut self.unusable, unusable) != self.unusable;
        let follower = self.follower().or(self.copier().map(|of| &of.follower));
        if is_changed && follower.is_some_and(|follower| follower.is_asking) {
            cx.arm(LogTimer::Copies.key(), cx.now);
        }
    }

    pub(in crate::role) fn handle_probe_reply(
        &mut self,
        cx: &mut Cx<'_>,
        epochs: &Epochs,
        from: Endpoint,
        reply: PullProbeReply,
    ) {
        let is_dry_run = self.task.is_dry_run();
        if let Some(reader) = self.reader_mut()
            && (is_dry_run || !reader.is_over(epochs.locked()))
        {
            reader.take_probe_reply(cx, from.node, reply);
        }
    }
}
