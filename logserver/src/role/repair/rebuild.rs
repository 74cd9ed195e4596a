//! Rebuilding a log whose damage block repair cannot fix.
//!
//! ```text
//! Lock    --> LogDamaged                   the next generation is written without this server
//! CatchUp --> Copy ... Copy                dry run: the other replicas can read all that will be discarded
//!         --> Confirm                      their epoch is still live, so the request is not a stale one
//!         --> discard, reopen, catch up    as any absent log server does
//! ```
//!
//! Nothing is removed before the last step: if another replica is damaged too, this log may hold the only
//! intact copy of a block. The node then halts with `corrupt_log`.

use core::time::Duration;
use std::collections::BTreeSet;

use common::message::{CatchUp, Confirm, Copied, Lock, LogDamaged, Message};
use common::{Code, Cx, Endpoint, Epoch, Note, Role, SegmentId, Timer, Version};

use super::catch_up::{Aim, Follower, Round};
use crate::role::{COPIES, LogServer, TIMER_COUNT};

/// Rounds in a row, `mend_retry_ms` apart, in which the sources may fail to read the next block.
const FAILED_ROUNDS_MAX: u32 = 20;

/// The dry run.
#[derive(Clone, Debug)]
pub(in crate::role) struct Rebuild {
    /// Copies without storing anything.
    reader: Follower,
    epoch: Epoch,
    /// The live epoch's RV. Later versions were written without this server.
    through: Version,
    failed_rounds: u32,
    unconfirmed: BTreeSet<Endpoint>,
}

impl Rebuild {
    fn has_read_all(&self) -> bool {
        self.reader.at() >= self.through
    }
}

impl LogServer {
    pub(in crate::role) fn handle_damaged(&mut self, cx: &mut Cx<'_>) {
        let detail = self.log.damage().expect("the log is damaged").detail.clone();
        cx.note(Note::Warning { code: "log_damaged", detail });
        if let Some((leader, epoch, lock)) = self.early_lock.take() {
            self.answer_lock_damaged(cx, leader, epoch, lock);
        }
    }

    pub(in crate::role) fn hear_while_damaged(
        &mut self,
        cx: &mut Cx<'_>,
        from: Endpoint,
        epoch: Epoch,
        message: Message,
    ) {
        match message {
            Message::Lock(lock) => self.answer_lock_damaged(cx, from, epoch, lock),
            Message::Refused(refused)
                if from.role == Role::Leader && refused.refusal.code() == Code::Corrupt =>
            {
                self.log.halt_damaged(cx, &refused.refusal.detail);
            }
            Message::Recruit(recruit) if recruit.plan.recovery_version == Version::ZERO => {
                self.log.halt_damaged(cx, "the register lists no replica to rebuild it from");
            }
            Message::Recruit(_) => {
                self.refuse_role(cx, from, epoch, Code::NotHere, "the log is damaged")
            }
            Message::CatchUp(catch_up) => self.begin_rebuild(cx, &catch_up),
            Message::Copied(copied) => self.handle_dry_copy(cx, from, epoch, *copied),
            Message::Confirmed(_) => self.handle_confirmed(cx, from, epoch),
            other => self.hear_while_closed(cx, from, epoch, &other),
        }
    }

    /// Neither the index nor the frames of a segment of the open log can be read.
    pub(in crate::role) fn note_unreadable(&mut self, cx: &mut Cx<'_>, segment: SegmentId) {
        self.unreadable = Some(self.unreadable().map_or(segment, |other| other.min(segment)));
        self.report_damage(cx);
    }

    pub(in crate::role) fn unreadable(&self) -> Option<SegmentId> {
        self.unreadable.filter(|id| self.log.segment_from(*id) == Some(*id))
    }

    /// Asks the leader for a generation without this server.
    pub(in crate::role) fn report_damage(&self, cx: &mut Cx<'_>) {
        let plan = self.generation.as_ref().map(crate::role::Generation::plan);
        if let Some(plan) = plan.filter(|plan| plan.replication > 1) {
            cx.send(plan.leader, plan.epoch, LogDamaged::Open);
        }
    }

    /// Starts over as after a restart, with `segment` and all after it counted as damaged.
    pub(in crate::role) fn close_damaged(&mut self, cx: &mut Cx<'_>, segment: SegmentId) {
        (0..TIMER_COUNT).for_each(|timer| cx.disarm(Timer(timer)));
        let old = core::mem::replace(self, Self::new(cx.me.node));
        (self.log, self.locked, self.last_round) = (old.log, old.locked, old.last_round);
        self.log.close_damaged(cx, segment);
    }

    fn answer_lock_damaged(&self, cx: &mut Cx<'_>, leader: Endpoint, epoch: Epoch, lock: Lock) {
        if self.log.member_of() > lock.generation {
            return self.refuse_outdated(cx, leader, epoch, lock.generation);
        }
        let known_committed = self.committed_before(lock.generation.plus(1));
        cx.send(leader, epoch, LogDamaged::Closed { known_committed });
    }

    /// What the remains of the log show to have been committed before `epoch`.
    fn committed_before(&self, epoch: Epoch) -> Version {
        let damaged = self.log.damage().filter(|_| self.log.epoch() < epoch);
        let intact = damaged.map_or(Version::ZERO, |damaged| damaged.intact_through());
        intact.max(self.log.committed_before(epoch))
    }

    fn begin_rebuild(&mut self, cx: &mut Cx<'_>, catch_up: &CatchUp) {
        let plan = &catch_up.plan;
        let epoch = plan.epoch;
        let is_stale = epoch < self.log.epoch().max(self.log.locked()).max(self.log.member_of())
            || self.rebuild.as_ref().is_some_and(|running| running.epoch >= epoch);
        if is_stale || !plan.absent.contains(&cx.me.node) {
            return;
        }
        let committed = self.committed_before(catch_up.absent_since);
        if self.log.member_of() > catch_up.present_in || committed > catch_up.absent_from {
            let why = "it was not rebuilt, because it has commits that the other replicas lack";
            return self.log.halt_damaged(cx, why);
        }
        let intact = self.log.damage().expect("the log is damaged").intact_through();
        let at = self.rebuild.as_ref().map_or(intact, |earlier| earlier.reader.at());
        self.rebuild = Some(Rebuild {
            reader: Follower::new(plan, cx.me.node, Aim::Live, at, epoch),
            epoch,
            through: plan.recovery_version,
            failed_rounds: 0,
            unconfirmed: plan.log_servers.iter().copied().collect(),
        });
        self.progress_rebuild(cx);
    }

    /// Sends the next requests, or the unanswered ones again.
    pub(in crate::role) fn progress_rebuild(&mut self, cx: &mut Cx<'_>) {
        let Some(rebuild) = &mut self.rebuild else { return };
        if !rebuild.has_read_all() {
            return rebuild.reader.ask(cx, &mut self.last_round);
        }
        for server in &rebuild.unconfirmed {
            cx.send(*server, rebuild.epoch, Confirm { number: self.last_round });
        }
        cx.arm_after(COPIES, Duration::from_millis(cx.knobs.retransmit_ms));
    }

    fn handle_dry_copy(&mut self, cx: &mut Cx<'_>, from: Endpoint, epoch: Epoch, copied: Copied) {
        let Some(rebuild) = &mut self.rebuild else { return };
        let Some(Round { answers, damaged }) = rebuild.reader.take_answer(cx, from, epoch, copied)
        else {
            return;
        };
        let before = rebuild.reader.at();
        let next_at = rebuild.reader.skip(&answers);
        if rebuild.reader.at() > before {
            rebuild.failed_rounds = 0;
            return cx.arm(COPIES, next_at);
        }
        let Some(source) = damaged else {
            return cx.arm_after(COPIES, Duration::from_millis(cx.knobs.copy_ms));
        };
        rebuild.failed_rounds += 1;
        if rebuild.failed_rounds >= FAILED_ROUNDS_MAX {
            let why = format!("it was not rebuilt, because {source} is damaged after {before} too");
            return self.log.halt_damaged(cx, &why);
        }
        cx.arm_after(COPIES, Duration::from_millis(cx.knobs.mend_retry_ms));
    }

    fn handle_confirmed(&mut self, cx: &mut Cx<'_>, from: Endpoint, epoch: Epoch) {
        let Some(rebuild) = self.rebuild.as_mut().filter(|of| of.epoch == epoch) else { return };
        rebuild.unconfirmed.remove(&from);
        if !rebuild.unconfirmed.is_empty() || !rebuild.has_read_all() {
            return;
        }
        self.rebuild = None;
        cx.disarm(COPIES);
        let intact = self.log.damage().expect("the log is damaged").intact_through();
        let detail =
            format!("discarding the versions after {intact} to copy them from other replicas");
        cx.note(Note::Warning { code: "log_rebuild", detail });
        cx.note(Note::CatchingUp { epoch, from: intact });
        self.log.discard(cx, epoch);
    }
}
