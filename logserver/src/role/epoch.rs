//! Changes epochs: locks the old epoch (I8), and accepts recruitment into the next.
//!
//! A *takeover* is a lock or a recruitment in progress. Both refuse older epochs at once, wait until all
//! accepted pushes are flushed, persist the meta, and only then respond. The log end in a lock response is
//! therefore final, and a restart cannot undo the lock. RV is the recovery version.
//!
//! ```text
//! Lock e     locked := e ... flushed ... meta {locked e}              -> Locked {durable, known committed}
//! Recruit e  locked := e ... flushed ... drop above RV, meta {e, RV}  -> Recruited
//! ```
//!
//! A newer request supersedes a takeover that is still waiting. A repeated request gets a response again,
//! except for a lock whose epoch has already recruited this server.

use std::collections::BTreeMap;

use common::message::{
    CaughtUp, EpochPlan, Lock, LockSource, Locked, LogState, Message, Recruit, Recruited, Refused,
    Serve,
};
use common::{
    Code, Cx, Endpoint, Epoch, InjectedBug, Mark, Note, Ordered, Refusal, RequestId, Role,
    StreamId, Version,
};

use super::push::{CheckedPush, Pusher};
use super::repair::catch_up::answer_recruits;
use super::repair::copying::{Copying, Task};
use super::repair::follower::Follower;
use super::repair::moves::{Switch, settle_switch};
use super::repair::rebuild::report_damage;
use super::share::Share;
use super::{LogServer, refuse_role, request_of};
use crate::log::Log;

/// The retry delay that an `overloaded` refusal suggests, in ms.
const OVERLOADED_RETRY_MS: u32 = 50;

/// Which epoch may write here, and which streams it assigns to this server.
#[derive(Clone, Debug, Default)]
pub(super) struct Epochs {
    /// The epoch last recruited in this incarnation, even if it has been locked since.
    generation: Option<Generation>,
    /// Pushes of older epochs are refused. Never below the persisted lock.
    locked: Epoch,
    /// The last lock that an earlier incarnation persisted.
    locked_at_open: Epoch,
    /// A lock or a recruitment that waits for the disk.
    takeover: Option<Takeover>,
    /// The newest lock request that arrived while the log was opening. Handled as soon as the log is open.
    early_lock: Option<(Endpoint, Epoch, Lock)>,
    /// The first epoch that was recruited here since the log was opened.
    first_recruited: Option<Epoch>,
    /// The last lock response: its epoch, and the end of the locked generation in this log.
    answered_lock: Option<(Epoch, Version)>,
    /// `None` while placement has never changed.
    share: Option<Share>,
    /// The newest epoch that has asked this server to catch up.
    pub(super) absent_in: Epoch,
}

/// An epoch that was recruited here.
#[derive(Clone, Debug)]
pub(super) struct Generation {
    plan: EpochPlan,
    /// Puts pushes into chain order, starting at the recovery version.
    pub(super) chain: Ordered<CheckedPush>,
    /// The proxies of the epoch. Only these may push.
    pub(super) pushers: BTreeMap<Endpoint, Pusher>,
    /// The highest durable version announced to the proxies.
    pub(super) announced: Version,
    /// The highest version that is known to be durable on all log servers.
    claimed: Version,
    /// Whether the generation is in the register. Only then does `claimed` count as committed (I10).
    confirmed: bool,
}

impl Generation {
    fn new(plan: EpochPlan, pushes_waiting_max: u64) -> Self {
        let recovery_version = plan.recovery_version;
        Self {
            chain: Ordered::new(recovery_version, pushes_waiting_max as usize),
            pushers: plan.proxies.iter().map(|proxy| (*proxy, Pusher::default())).collect(),
            announced: recovery_version,
            claimed: recovery_version,
            confirmed: false,
            plan,
        }
    }

    pub(super) const fn epoch(&self) -> Epoch {
        self.plan.epoch
    }

    pub(super) const fn plan(&self) -> &EpochPlan {
        &self.plan
    }

    /// The log servers with a replica of `stream`, in order of preference.
    pub(super) fn holders(&self, stream: StreamId) -> Vec<Endpoint> {
        let places = self.plan.holders(stream).into_iter();
        places.map(|place| self.plan.log_servers[place]).collect()
    }

    /// Whether this is the epoch's only log server.
    pub(super) fn is_alone(&self) -> bool {
        self.plan.log_servers.len() == 1
    }

    /// Drops the waiting pushes and the proxies' state, because the epoch accepts no more pushes.
    pub(super) fn end(&mut self) {
        self.chain = Ordered::new(self.chain.at(), 0);
        self.pushers.clear();
    }

    pub(super) fn check(&self, log: &Log, locked: Epoch) {
        self.chain.check();
        if locked > self.epoch() {
            assert!(
                self.chain.peek_next().is_none(),
                "I8: a push waits in locked {}",
                self.epoch()
            );
            return;
        }
        assert_eq!(self.chain.at(), log.last(), "I1: chain and log stand at one version");
        assert!(
            self.announced <= log.durable(),
            "I7: {} is announced of {}",
            self.announced,
            log.durable()
        );
    }
}

/// A lock or a recruitment that is not persisted yet.
#[derive(Clone, Debug)]
pub(super) struct Takeover {
    epoch: Epoch,
    aim: Aim,
    askers: Vec<Endpoint>,
    /// The meta write counter that must be durable before the response.
    ticket: Option<u64>,
}

/// The request that a takeover carries out.
#[derive(Clone, PartialEq, Eq, Debug)]
enum Aim {
    Lock(Lock),
    Recruit(EpochPlan),
}

impl Takeover {
    pub(super) const fn epoch(&self) -> Epoch {
        self.epoch
    }

    const fn is_recruitment(&self) -> bool {
        matches!(self.aim, Aim::Recruit(_))
    }

    pub(super) const fn word(&self) -> &'static str {
        match self.aim {
            Aim::Lock(_) => "lock",
            Aim::Recruit(_) => "recruitment",
        }
    }
}

/// Whether frames were dropped because the disk had no room for them.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Stuck {
    Nothing,
    Dropped,
}

impl LogServer {
    pub(super) fn handle_lock(
        &mut self,
        cx: &mut Cx<'_>,
        from: Endpoint,
        epoch: Epoch,
        lock: Lock,
    ) {
        // A leader recruits only after it has its lock responses, so a lock after that is a late duplicate.
        let is_repeat = self.log.epoch() == epoch || self.epochs.is_being_recruited(epoch);
        let is_outdated = self.log.knows_generation_after(lock.generation);
        if is_outdated {
            refuse_outdated(cx, from, epoch, lock.generation);
        }
        if epoch < self.epochs.locked {
            let detail = format!("{epoch} is older than {}", self.epochs.locked);
            return refuse_role(cx, from, epoch, Code::WrongEpoch, detail);
        }
        if is_repeat || is_outdated {
            return;
        }
        // A leader locks only one incarnation of a server. This request must come from a second leader with
        // the same epoch, which is possible if the register has lost the first one's claim.
        if epoch <= self.epochs.locked_at_open {
            let detail = format!("{epoch} has locked this log before it restarted");
            return refuse_role(cx, from, epoch, Code::WrongEpoch, detail);
        }
        self.log.meta_mut().note_member_of(lock.generation);
        let kept = cx.has_bug(InjectedBug::LockedPush).then(|| self.epochs.generation.clone());
        self.epochs.begin_takeover(&mut self.copying, from, epoch, Aim::Lock(lock));
        self.epochs.generation = kept.unwrap_or_else(|| self.epochs.generation.take());
    }

    pub(super) fn handle_recruit(&mut self, cx: &mut Cx<'_>, from: Endpoint, recruit: Recruit) {
        let plan = recruit.plan;
        plan.check();
        let epoch = plan.epoch;
        // The first epoch of an empty register recruits without locking, so check the register here.
        let is_first = plan.recovery_version == Version::ZERO && self.epochs.current() != epoch;
        if is_first && self.log.knows_generation_after(Epoch::ZERO) {
            return refuse_outdated(cx, from, epoch, Epoch::ZERO);
        }
        if epoch < self.epochs.locked {
            let detail = format!("{epoch} is older than {}", self.epochs.locked);
            return refuse_role(cx, from, epoch, Code::WrongEpoch, detail);
        }
        if self.epochs.current() == epoch {
            return cx.send(from, epoch, Recruited { role: Role::LogServer });
        }
        if !plan.log_servers.contains(&cx.me) {
            let detail = format!("{epoch} is planned without {:?}", cx.me);
            return refuse_role(cx, from, epoch, Code::NotHere, detail);
        }
        if let Some(through) = self.copying.returning_to(from, epoch) {
            return cx.send(from, epoch, CaughtUp { through, is_near: false });
        }
        let is_returning = plan.returning.contains(&cx.me.node);
        let is_following = self.copying.follower().is_some_and(Follower::is_live);
        let can_return = is_following || self.epochs.locked_end(epoch).is_some();
        if is_returning && !can_return && !self.epochs.is_being_recruited(epoch) {
            let detail = format!("{epoch} has this server return, which does not catch up");
            return refuse_role(cx, from, epoch, Code::NotHere, detail);
        }
        // I12: a log that ends below RV does not know the streams' next offsets.
        if !is_returning && plan.recovery_version > self.log.last() {
            let detail = format!(
                "the log ends at {}, below the recovery version {}",
                self.log.last(),
                plan.recovery_version
            );
            return refuse_role(cx, from, epoch, Code::NotHere, detail);
        }
        if plan.recovery_version < self.log.known_committed() {
            let detail = format!(
                "{epoch} would drop what is committed: recovery version {}, known committed {}",
                plan.recovery_version,
                self.log.known_committed()
            );
            return cx.halt("forked_history", detail);
        }
        self.learn_share(cx, &plan);
        self.epochs.begin_takeover(&mut self.copying, from, epoch, Aim::Recruit(plan));
    }

    /// The generation is in the register, so the versions that it reports as committed count (I10, I11).
    pub(super) fn handle_serve(&mut self, cx: &mut Cx<'_>, serve: &Serve) {
        self.learn_share(cx, &serve.plan);
        let Some(generation) = &mut self.epochs.generation else { return };
        if generation.epoch() != serve.plan.epoch || generation.confirmed {
            return;
        }
        generation.confirmed = true;
        let claimed = generation.claimed;
        assert!(
            claimed >= generation.plan.recovery_version,
            "I9: {claimed} is claimed below {}",
            generation.plan.recovery_version
        );
        self.log.raise_known_committed(claimed);
        self.log.meta_mut().note_member_of(serve.plan.epoch);
        self.log.meta_mut().note_served(cx.wall);
        self.release_streams(cx, &serve.plan);
        self.trim_sync.ask(cx, &self.log, &self.epochs);
        if self.repairs.unreadable(&self.log).is_some() {
            report_damage(cx, &self.epochs);
        }
    }

    /// Drops frames for which a full disk has no room. They were never announced, and they would block the
    /// next epoch, which is the only one that can free space.
    pub(super) fn drop_stuck(&mut self, cx: &mut Cx<'_>) -> Stuck {
        let Some(last) = self.log.drop_stuck() else { return Stuck::Nothing };
        cx.mark(Mark::StuckDropped);
        self.ids.drop_above(last);
        self.pulls.drop_above(last);
        Stuck::Dropped
    }

    /// Advances the takeover as far as the completed disk writes allow.
    pub(super) fn progress_takeover(&mut self, cx: &mut Cx<'_>) {
        if self.epochs.takeover.is_some() {
            self.drop_stuck(cx);
        }
        if !self.log.appender().is_flushed() || !self.log.is_open() {
            return;
        }
        let Some(mut takeover) = self.epochs.takeover.take() else { return };
        if let (Aim::Recruit(plan), None) = (&takeover.aim, takeover.ticket)
            && plan.is_receiver(cx.me.node)
        {
            match self.progress_switch(cx, plan) {
                Switch::Copying => return self.epochs.takeover = Some(takeover),
                Switch::Impossible => {
                    let detail = "the streams that move here are not copied";
                    return refuse_role(cx, plan.leader, plan.epoch, Code::NotHere, detail);
                }
                Switch::Complete => {}
            }
        }
        let ticket = match takeover.ticket {
            Some(ticket) => ticket,
            None => self.persist_takeover(cx, &takeover),
        };
        takeover.ticket = Some(ticket);
        if self.log.persisted() < ticket {
            self.epochs.takeover = Some(takeover);
            return;
        }
        match takeover.aim {
            Aim::Lock(lock) => {
                self.epochs.answer_lock(cx, &self.log, takeover.epoch, lock, &takeover.askers)
            }
            Aim::Recruit(plan)
                if plan.returning.contains(&cx.me.node) && !plan.is_receiver(cx.me.node) =>
            {
                self.begin_return(cx, plan, takeover.askers);
            }
            Aim::Recruit(plan) => self.begin_generation(cx, plan, &takeover.askers),
        }
    }

    fn persist_takeover(&mut self, cx: &mut Cx<'_>, takeover: &Takeover) -> u64 {
        let Aim::Recruit(plan) = &takeover.aim else {
            return self.log.persist_lock(takeover.epoch);
        };
        // A returning server begins the epoch at its last certain version (see `catch_up`), and copies the
        // rest.
        self.copying.stop_for_recruitment(self.log.last());
        let is_returning = plan.returning.contains(&cx.me.node);
        let begin = match self.epochs.locked_end(plan.epoch) {
            _ if !is_returning => plan.recovery_version,
            // A receiver or a prepared log server at a placement switch.
            Some(end) if end >= plan.recovery_version => plan.recovery_version,
            // A member of the last generation that ends below RV.
            Some(end) => {
                cx.mark(Mark::LaggingLogCopied);
                cx.note(Note::CatchingUp { epoch: plan.epoch, from: end });
                end
            }
            None => {
                // Catch-up has copied all trims.
                self.trim_sync.is_due = false;
                self.log.last()
            }
        };
        self.log.meta_mut().note_skipped(plan, plan.recovery_version);
        if self.begin_own_epoch(takeover.epoch, begin) {
            cx.mark(Mark::TailDropped);
        }
        settle_switch(cx, &mut self.log, plan);
        if plan.is_receiver(cx.me.node) {
            self.attach_history(cx, plan);
        }
        self.log.persist_lock(takeover.epoch)
    }

    pub(super) fn begin_generation(
        &mut self,
        cx: &mut Cx<'_>,
        plan: EpochPlan,
        askers: &[Endpoint],
    ) {
        let epoch = plan.epoch;
        assert!(epoch >= self.epochs.locked, "I8: {epoch} begins under {}", self.epochs.locked);
        assert_eq!(self.log.last(), plan.recovery_version, "I1: {epoch} begins at RV");
        if cx.has_bug(InjectedBug::IdsDropped) {
            self.ids.drop_above(Version::ZERO);
        }
        self.epochs.generation = Some(Generation::new(plan, cx.knobs.pushes_waiting_max));
        self.epochs.first_recruited.get_or_insert(epoch);
        self.trim_sync.plan(cx, &self.log, &self.epochs);
        cx.note(Note::RoleChanged { role: Role::LogServer, epoch, began: true });
        answer_recruits(cx, epoch, askers);
        if self.state() == LogState::Full {
            self.announce_state(cx);
        }
    }
}

impl Epochs {
    pub(super) fn handle_opened(&mut self, log: &Log) {
        assert!(self.generation.is_none(), "a log is opened once");
        // A restarted server locks every epoch that it has seen. It has lost the pushes that it had accepted
        // but not flushed, so it cannot continue that epoch's chain.
        let seen = log.epoch();
        self.locked_at_open = log.locked();
        let above_seen = if seen == Epoch::ZERO { seen } else { seen.plus(1) };
        self.locked = self.locked.max(log.locked()).max(above_seen);
    }

    /// Refuses the epochs below `epoch`, for a catch-up.
    pub(super) fn fence(&mut self, epoch: Epoch) {
        self.locked = self.locked.max(epoch);
        self.end_generation();
        // A takeover of an older epoch belongs to a leader that has been replaced.
        self.takeover.take_if(|takeover| takeover.epoch() < epoch);
    }

    /// Records that all log servers of the live epoch are durable through `version`. Either a proxy has
    /// reported that, or this is the only log server.
    pub(super) fn raise_claim(&mut self, cx: &Cx<'_>, log: &mut Log, version: Version) {
        let generation = self.generation.as_mut().expect("it is about the live epoch");
        generation.claimed = generation.claimed.max(version);
        if generation.confirmed || cx.has_bug(InjectedBug::ClaimUnwritten) {
            log.raise_known_committed(generation.claimed);
        }
    }

    /// Refuses clients' requests and keeps a lock request for later. Drops other messages, which roles
    /// retransmit.
    pub(super) fn hear_while_closed(
        &mut self,
        cx: &mut Cx<'_>,
        from: Endpoint,
        epoch: Epoch,
        message: &Message,
    ) {
        if let Message::Lock(lock) = message {
            let is_newer = self.early_lock.is_none_or(|(_, earlier, _)| epoch >= earlier);
            if is_newer {
                self.early_lock = Some((from, epoch, *lock));
            }
        } else if let Some(request) = request_of(message) {
            self.refuse(cx, from, request, Code::Recovering, "the log is being opened");
        }
    }

    pub(super) fn end_generation(&mut self) {
        self.generation.iter_mut().for_each(Generation::end);
    }

    pub(super) fn leave_generation(&mut self) {
        self.generation = None;
    }

    pub(super) const fn take_early_lock(&mut self) -> Option<(Endpoint, Epoch, Lock)> {
        self.early_lock.take()
    }

    pub(super) fn set_share(&mut self, share: Option<Share>) {
        self.share = share;
    }

    pub(super) const fn generation_mut(&mut self) -> Option<&mut Generation> {
        self.generation.as_mut()
    }

    /// The recruited epoch, which this server puts on its messages. Zero if there is none.
    pub(super) fn current(&self) -> Epoch {
        self.generation.as_ref().map_or(Epoch::ZERO, |generation| generation.epoch())
    }

    /// Whether pushes of `epoch` are accepted.
    pub(super) fn is_accepting(&self, log: &Log, epoch: Epoch) -> bool {
        self.locked <= epoch
            && self.current() == epoch
            && epoch != Epoch::ZERO
            && !log.is_stopping()
    }

    /// Whether the recruited epoch has received `Serve` and still accepts pushes.
    pub(super) fn serves(&self, log: &Log) -> bool {
        self.is_accepting(log, self.current())
            && self.generation.as_ref().is_some_and(|generation| generation.confirmed)
    }

    /// Halts if the leader has found that this log lacks committed versions that too few other logs have.
    pub(super) fn handle_lock_refused(&self, cx: &mut Cx<'_>, epoch: Epoch, refusal: Refusal) {
        if refusal.code() == Code::Corrupt && epoch == self.locked {
            cx.halt("log_lost", refusal.detail);
        }
    }

    /// The log end that this server reported to the lock of `epoch`.
    pub(super) fn locked_end(&self, epoch: Epoch) -> Option<Version> {
        self.answered_lock.filter(|(of, _)| *of == epoch).map(|(_, end)| end)
    }

    pub(super) fn refuse(
        &self,
        cx: &mut Cx<'_>,
        to: Endpoint,
        request: RequestId,
        code: Code,
        detail: impl Into<String>,
    ) {
        cx.note(Note::Refused { code });
        if code == Code::NotHere && self.share.is_some() {
            cx.mark(Mark::StreamMoved);
        }
        let retry_after_ms = if code == Code::Overloaded { OVERLOADED_RETRY_MS } else { 0 };
        let refusal = Refusal::later(code, detail, retry_after_ms);
        cx.send(to, self.current(), Refused { request, refusal });
    }

    /// The state that stays valid when the log's content is discarded.
    pub(super) fn forget_log(self) -> Self {
        Self {
            locked: self.locked,
            share: self.share,
            absent_in: self.absent_in,
            ..Self::default()
        }
    }

    pub(super) const fn locked(&self) -> Epoch {
        self.locked
    }

    pub(super) const fn generation(&self) -> Option<&Generation> {
        self.generation.as_ref()
    }

    pub(super) const fn takeover(&self) -> Option<&Takeover> {
        self.takeover.as_ref()
    }

    pub(super) const fn share(&self) -> Option<&Share> {
        self.share.as_ref()
    }

    fn is_being_recruited(&self, epoch: Epoch) -> bool {
        self.takeover.as_ref().is_some_and(|t| t.epoch == epoch && t.is_recruitment())
    }

    fn begin_takeover(&mut self, copying: &mut Copying, from: Endpoint, epoch: Epoch, aim: Aim) {
        assert!(epoch >= self.locked, "{epoch} is older than {}", self.locked);
        // From here on, older epochs get no push accepted or announced, even if the lock is never persisted.
        self.locked = epoch;
        copying.stop_if(Task::is_dry_run);
        self.end_generation();
        match &mut self.takeover {
            Some(running) if running.epoch == epoch && running.aim == aim => {
                if !running.askers.contains(&from) {
                    running.askers.push(from);
                }
            }
            slot => *slot = Some(Takeover { epoch, aim, askers: vec![from], ticket: None }),
        }
    }

    fn answer_lock(
        &mut self,
        cx: &mut Cx<'_>,
        log: &Log,
        epoch: Epoch,
        lock: Lock,
        askers: &[Endpoint],
    ) {
        let (durable, last) = (log.durable(), log.last());
        assert_eq!(durable, last, "I8: {last} was accepted and {durable} is durable");
        let locked = if log.meta().latest_start().0 < lock.generation {
            // The server was a member of that generation, but its log has no record of it. The disk was
            // replaced or emptied, so its content is no evidence of which versions were committed.
            cx.mark(Mark::StrangeLogLocked);
            Locked { durable: Version::ZERO, known_committed: Version::ZERO }
        } else {
            let all = cx.has_bug(InjectedBug::LockAllThereIs);
            let durable = if all { durable } else { log.end_of(lock.generation) };
            Locked { durable, known_committed: log.served_limit() }
        };
        let Locked { durable, known_committed } = locked;
        assert!(
            known_committed <= durable,
            "I9: {known_committed} is committed, and {durable} is the end of {}",
            lock.generation
        );
        cx.note(Note::Locked { epoch, durable });
        self.answered_lock = Some((epoch, durable));
        let source = match self.first_recruited {
            Some(first) if first <= lock.generation => LockSource::Memory,
            _ => LockSource::Disk { downtime_us: log.downtime_us(cx.wall, lock.generation) },
        };
        for asker in askers {
            cx.send(*asker, epoch, source);
            cx.send(*asker, epoch, locked);
        }
    }

    pub(super) fn check(&self, log: &Log) {
        if let Some(generation) = &self.generation {
            generation.check(log, self.locked);
        }
        assert!(
            !log.is_open() || self.locked >= log.locked(),
            "a lock is never forgotten: {} is persisted, {} holds",
            log.locked(),
            self.locked
        );
    }
}

/// Refuses a leader whose generation is older than one that this log knows. The leader then reads the
/// register again: either a newer leader has replaced it, or the register was rolled back.
pub(super) fn refuse_outdated(cx: &mut Cx<'_>, to: Endpoint, epoch: Epoch, generation: Epoch) {
    let detail = format!("this log was part of a generation after {generation}");
    refuse_role(cx, to, epoch, Code::RegisterBehind, detail);
}
