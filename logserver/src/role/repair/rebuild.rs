//! Rebuilds a log from the other replicas, if block repair cannot fix its damage or if it lacks streams of a
//! new placement (I18). The second case is a *planned* rebuild.
//!
//! ```text
//! Lock    --> LogDamaged                   the next generation is written without this server
//! CatchUp --> Copy ... Copy                dry run: the other replicas can read all data to be discarded
//!         --> Confirm                      their epoch is still live, so the request is not stale
//!         --> discard, reopen, catch up    like any absent log server
//! ```
//!
//! Nothing is removed before the last step, because this log may hold the only intact replica of a block if
//! another log is damaged too. If the dry run fails for that reason, the node halts with `corrupt_log`. A
//! planned rebuild keeps the log open until the last step, and asks the leader to withdraw the rebuild
//! instead of halting.

use core::time::Duration;
use std::collections::BTreeSet;

use common::message::{CatchUp, Confirm, CopiedPage, EpochPlan, Lock, LogDamaged, Message};
use common::{Code, Cx, Endpoint, Epoch, InjectedBug, Mark, Note, Role, SegmentId, Version};

use super::catch_up::{in_epoch, is_asked_to_catch_up};
use super::copying::{Copying, Task};
use super::follower::{Aim, Follower, Round};
use crate::format::history::Series;
use crate::log::Log;
use crate::role::epoch::{Epochs, Generation, refuse_outdated};
use crate::role::{LogServer, refuse_role};
use crate::timer::LogTimer;

/// The dry run fails after this many consecutive rounds, `mend_retry_ms` apart, in which the sources cannot
/// read the next block.
const FAILED_ROUNDS_MAX: u32 = 20;

/// The state of the dry run and of the confirmation that follows it.
#[derive(Clone, Debug)]
pub(in crate::role) struct Rebuild {
    /// Copies without storing anything.
    pub(super) reader: Follower,
    epoch: Epoch,
    leader: Endpoint,
    /// The live epoch's RV. Later versions were written without this server.
    through: Version,
    failed_rounds: u32,
    unconfirmed: BTreeSet<Endpoint>,
}

impl Rebuild {
    fn has_read_all(&self) -> bool {
        self.reader.at >= self.through
    }
}

impl LogServer {
    pub(in crate::role) fn handle_damaged(&mut self, cx: &mut Cx<'_>) {
        let detail = self.log.damage().expect("the log is damaged").detail.clone();
        cx.note(Note::Warning { code: "log_damaged", detail });
        if let Some((leader, epoch, lock)) = self.epochs.take_early_lock() {
            answer_lock_damaged(cx, &self.log, leader, epoch, lock);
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
            Message::Lock(lock) => answer_lock_damaged(cx, &self.log, from, epoch, lock),
            Message::Refused(refused)
                if from.role == Role::Leader && refused.refusal.code() == Code::Corrupt =>
            {
                self.log.halt_damaged(cx, &refused.refusal.detail);
            }
            Message::Recruit(recruit) if recruit.plan.recovery_version == Version::ZERO => {
                self.log.halt_damaged(cx, "the register lists no replica to rebuild it from");
            }
            Message::Recruit(_) => {
                refuse_role(cx, from, epoch, Code::NotHere, "the log is damaged")
            }
            Message::CatchUp(catch_up) => self.begin_rebuild(cx, &in_epoch(*catch_up, epoch)),
            Message::Confirmed(_) => self.handle_confirmed(cx, from, epoch),
            Message::PullProbeReply(reply) => {
                self.copying.handle_probe_reply(cx, &self.epochs, from, reply)
            }
            other => match CopiedPage::from_message(other) {
                Ok(page) => self.handle_dry_copy(cx, from, epoch, page),
                Err(other) => self.epochs.hear_while_closed(cx, from, epoch, &other),
            },
        }
    }

    /// Records and reports that neither the index nor the frames of a segment of the open log can be read.
    pub(in crate::role) fn note_unreadable(&mut self, cx: &mut Cx<'_>, segment: SegmentId) {
        if self.log.meta().is_inbound(Series::of(segment)) {
            return self.log.end_inbound();
        }
        self.repairs.note_unreadable(&self.log, segment);
        report_damage(cx, &self.epochs);
    }

    /// Starts over as after a restart, with `segment` and all later segments counted as damaged.
    pub(in crate::role) fn close_damaged(&mut self, cx: &mut Cx<'_>, segment: SegmentId) {
        self.forget_log(cx);
        self.log.close_damaged(cx, segment);
    }

    /// Begins to replace an open log that is obsolete. A repeated request in the same epoch changes nothing.
    pub(in crate::role) fn begin_planned_rebuild(&mut self, cx: &mut Cx<'_>, catch_up: &CatchUp) {
        let plan = &catch_up.plan;
        if self.copying.rebuild().is_some_and(|running| running.epoch >= plan.epoch) {
            return;
        }
        self.copying.stop_if(|task| matches!(task, Task::CatchUp(_) | Task::SuffixCheck(_)));
        let is_replica = catch_up.present_in > Epoch::ZERO;
        if is_replica && has_forked(&self.log, catch_up) {
            let detail = format!(
                "this log has commits after {} that the other replicas lack; see `millrace cluster \
                 recover`",
                catch_up.absent_from
            );
            return cx.halt("forked_history", detail);
        }
        let configuration = plan.seats.configuration();
        let missing_count = plan.seats.domain_count(plan.absent.iter().copied());
        let is_needed = configuration.change.as_ref().is_some_and(|change| {
            configuration.is_prepared(plan.seats.slot_of(cx.me.node))
                && missing_count > configuration.rebuild_missing_max(change, plan.replication)
        });
        if is_replica && is_needed {
            self.copying.stop();
            return refuse_rebuild(cx, plan.leader, plan.epoch, "another replica is missing");
        }
        // A former log server's data does not count as a replica, so it is discarded without reading the
        // other replicas first.
        let through = if is_replica { plan.recovery_version } else { Version::ZERO };
        self.copying.begin_dry_run(cx, plan, Version::ZERO, through);
    }

    /// Drops all state that depends on the log's content.
    fn forget_log(&mut self, cx: &mut Cx<'_>) {
        LogTimer::ALL.iter().for_each(|timer| cx.disarm(timer.key()));
        let old = core::mem::replace(self, Self::new(cx.me.node));
        self.log = old.log;
        self.epochs = old.epochs.forget_log();
        self.copying = old.copying;
        self.copying.stop();
        self.archive = old.archive;
        self.archive.cancel(|_| true);
    }

    fn begin_rebuild(&mut self, cx: &mut Cx<'_>, catch_up: &CatchUp) {
        let plan = &catch_up.plan;
        let epoch = plan.epoch;
        let is_stale = epoch
            < self.log.epoch().max(self.log.locked()).max(self.log.meta().member_of())
            || self.copying.rebuild().is_some_and(|running| running.epoch >= epoch);
        if is_stale || !is_asked_to_catch_up(plan, cx.me.node) {
            return;
        }
        let is_obsolete = is_obsolete(cx, &self.log, plan);
        let is_former = is_obsolete && catch_up.present_in == Epoch::ZERO;
        if !is_former && has_forked(&self.log, catch_up) {
            let why = "it was not rebuilt, because it has commits that the other replicas lack";
            return self.log.halt_damaged(cx, why);
        }
        if is_obsolete && self.log.give_up_prefix() {
            self.copying.stop();
        }
        let intact = self.log.damage().expect("the log is damaged").intact_through();
        self.copying.begin_dry_run(cx, plan, intact, plan.recovery_version);
    }

    pub(in crate::role) fn handle_dry_copy(
        &mut self,
        cx: &mut Cx<'_>,
        from: Endpoint,
        epoch: Epoch,
        copied: CopiedPage,
    ) {
        let Some(rebuild) = self.copying.rebuild_mut() else { return };
        let Some(Round { answers, damaged, .. }) =
            rebuild.reader.take_answer(cx, from, epoch, copied)
        else {
            return;
        };
        let before = rebuild.reader.at;
        let next_at = rebuild.reader.skip(&answers);
        if rebuild.reader.at > before {
            rebuild.failed_rounds = 0;
            return cx.arm(LogTimer::Copies.key(), next_at);
        }
        let Some(source) = damaged else {
            // A source does not learn that the RV is committed if that epoch never serves.
            rebuild.reader.needed_through = rebuild.through;
            return cx.arm_after(LogTimer::Copies.key(), Duration::from_millis(cx.knobs.copy_ms));
        };
        rebuild.failed_rounds += 1;
        if rebuild.failed_rounds >= FAILED_ROUNDS_MAX && self.log.damage().is_none() {
            let (leader, why) = (rebuild.leader, format!("{source} is damaged after {before}"));
            self.copying.stop();
            return refuse_rebuild(cx, leader, epoch, &why);
        }
        if rebuild.failed_rounds >= FAILED_ROUNDS_MAX {
            let why = format!("it was not rebuilt, because {source} is damaged after {before} too");
            return self.log.halt_damaged(cx, &why);
        }
        cx.arm_after(LogTimer::Copies.key(), Duration::from_millis(cx.knobs.mend_retry_ms));
    }

    pub(in crate::role) fn handle_confirmed(
        &mut self,
        cx: &mut Cx<'_>,
        from: Endpoint,
        epoch: Epoch,
    ) {
        let Some(rebuild) = self.copying.rebuild_mut().filter(|of| of.epoch == epoch) else {
            return;
        };
        rebuild.unconfirmed.remove(&from);
        if !rebuild.unconfirmed.is_empty() || !rebuild.has_read_all() {
            return;
        }
        self.copying.stop();
        cx.disarm(LogTimer::Copies.key());
        if self.log.is_stopping() {
            return;
        }
        let intact = self.log.damage().map(|damaged| damaged.intact_through());
        let detail = match intact {
            Some(intact) => {
                format!("discarding the versions after {intact} to copy them from other replicas")
            }
            None => "discarding the log to copy the streams of a new placement".to_owned(),
        };
        cx.note(Note::Warning { code: "log_rebuild", detail });
        cx.note(Note::CatchingUp { epoch, from: intact.unwrap_or_default() });
        if intact.is_some() {
            return self.log.discard(cx, epoch);
        }
        cx.mark(Mark::ObsoleteLogDiscarded);
        self.forget_log(cx);
        self.log.discard_all(cx, epoch);
    }
}

impl Copying {
    /// Reads `(after, through]` from the other replicas. Resumes the dry run of an earlier epoch, if there is
    /// one.
    fn begin_dry_run(
        &mut self,
        cx: &mut Cx<'_>,
        plan: &EpochPlan,
        after: Version,
        through: Version,
    ) {
        let at = self.rebuild().map_or(after, |earlier| earlier.reader.at);
        self.start(Task::Rebuild(Rebuild {
            reader: Follower::new(plan, cx.me.node, Aim::Live, at, plan.epoch).dry(),
            epoch: plan.epoch,
            leader: plan.leader,
            through,
            failed_rounds: 0,
            unconfirmed: plan.log_servers.iter().copied().collect(),
        }));
        self.progress_rebuild(cx);
    }

    /// Sends the next requests, or the unanswered ones again.
    pub(in crate::role) fn progress_rebuild(&mut self, cx: &mut Cx<'_>) {
        let Some(rebuild) = self.rebuild() else { return };
        if !rebuild.has_read_all() {
            return self.ask(cx);
        }
        for server in &rebuild.unconfirmed {
            cx.send(*server, rebuild.epoch, Confirm { number: self.last_round() });
        }
        cx.arm_after(LogTimer::Copies.key(), Duration::from_millis(cx.knobs.retransmit_ms));
    }
}

fn refuse_rebuild(cx: &mut Cx<'_>, leader: Endpoint, epoch: Epoch, why: &str) {
    let detail = format!("this log is not rebuilt for now, because {why}");
    cx.note(Note::Warning { code: "rebuild_postponed", detail: detail.clone() });
    refuse_role(cx, leader, epoch, Code::NodeNeeded, detail);
}

/// Whether the log is from before its slot gained streams (I18).
pub(super) fn is_obsolete(cx: &Cx<'_>, log: &Log, plan: &EpochPlan) -> bool {
    let (node, seats) = (cx.me.node, &plan.seats);
    log.epoch() < seats.configuration().obsolete_before(node, seats.slot_of(node))
        && !cx.has_bug(InjectedBug::KeepObsolete)
}

/// The highest version that the readable part of the log shows to have been committed before `epoch`.
fn committed_before(log: &Log, epoch: Epoch) -> Version {
    let damaged = log.damage().filter(|_| log.epoch() < epoch);
    let intact = damaged.map_or(Version::ZERO, |damaged| damaged.intact_through());
    intact.max(log.meta().committed_before(epoch))
}

fn has_forked(log: &Log, catch_up: &CatchUp) -> bool {
    log.meta().member_of() > catch_up.present_in
        || committed_before(log, catch_up.absent_since) > catch_up.absent_from
}

fn answer_lock_damaged(cx: &mut Cx<'_>, log: &Log, leader: Endpoint, epoch: Epoch, lock: Lock) {
    if log.meta().member_of() > lock.generation {
        return refuse_outdated(cx, leader, epoch, lock.generation);
    }
    let known_committed = committed_before(log, lock.generation.plus(1));
    cx.send(leader, epoch, LogDamaged::Closed { known_committed });
}

/// Asks the leader for a generation without this server.
pub(in crate::role) fn report_damage(cx: &mut Cx<'_>, epochs: &Epochs) {
    let plan = epochs.generation().map(Generation::plan);
    if let Some(plan) = plan.filter(|plan| plan.replication > 1) {
        cx.send(plan.leader, plan.epoch, LogDamaged::Open);
    }
}
