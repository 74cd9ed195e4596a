//! Brings an absent log server up to date by copying the versions that it missed from other replicas.
//!
//! The server first *follows* the live epoch `e`. When it is near the end, the leader recruits it into a new
//! epoch `e'`, and it *returns*: it copies the rest through the recovery version (RV). The *sources* are the
//! log servers that are neither absent nor returning.
//!
//! ```text
//! leader --CatchUp e--> drop the uncertain tail, persist {e, certain} --.
//!   .-------------------------------------------------------------------'
//!   v
//! round: Copy to every source --Copied from all--> persist trims --> write and flush frames of e --> round
//!                                                                               CaughtUp --> leader
//! leader --Recruit e', this server returning--> persist {e', certain}, rounds through RV --> Recruited
//! ```
//!
//! # Certain versions
//! A version in this log is *certain* if no later recovery can discard it.
//!
//! - A version copied while following was already committed, so it is certain.
//! - A version copied while returning is certain only once the new epoch is in the register. Until then, the
//!   next leader may choose another RV. The persisted start of the epoch therefore names the last certain
//!   version, and catch-up resumes there if the epoch is abandoned.
//! - The versions from before the absence are certain through the RV of the first generation without this
//!   server. If an abandoned epoch truncated the log lower than that, they are certain only to that point.
//!
//! # During a recovery
//! A recovery that lacks `min_replicas` requests catch-up too, and names the last published epoch in its
//! plan. The copied frames are written under that epoch, because `cluster recover` takes committed frames as
//! proof that their epoch was published. A log that has already begun a later epoch copies nothing until it
//! is recruited. That return can take long, so it answers each repeated `Recruit` with its progress.
//!
//! # Invariants
//! - Copied frames are written in version order, under the epoch of the catch-up. They form the log's own
//!   chain, which skips the versions without a block of this server's streams.
//! - I12: a copied block must begin at its stream's next offset in this log. Otherwise the replicas have
//!   diverged, and the node halts.
//! - I13: an adopted trim is persisted before any frame that follows it.
//! - I13: once recruited, this server has every trim that was acknowledged without it. The sources accept no
//!   trims from their lock until the new epoch serves, and the returning server fetches their complete list
//!   of trims during that time. Afterwards, they accept trims only from clients that know the new epoch's log
//!   servers.

use core::time::Duration;
use std::collections::{BTreeMap, BTreeSet};

use common::connectivity::Connectivity;
use common::message::{
    CatchUp, CaughtUp, Copied, CopiedPage, CopiedTrim, EpochPlan, LogState, PushBlock, Recruited,
    Refused,
};
use common::{
    Code, Cx, Endpoint, Epoch, InjectedBug, LogBug, Mark, NodeId, Note, Offset, Refusal, RequestId,
    Role, StreamId, Version, WallTime,
};

use super::copying::{Copying, Task};
use super::follower::{Aim, Follower, Round, cut};
use super::rebuild::is_obsolete;
use crate::log::{Accepted, AcceptedBlock, Log};
use crate::role::epoch::Stuck;
use crate::role::{LogServer, refuse_role};
use crate::timer::LogTimer;

/// The pause after the disk has filled up. The sources may trim data meanwhile, which frees space here.
const FULL_REST: Duration = Duration::from_secs(5);

impl LogServer {
    pub(in crate::role) fn handle_catch_up(
        &mut self,
        cx: &mut Cx<'_>,
        from: Endpoint,
        epoch: Epoch,
        catch_up: CatchUp,
    ) {
        catch_up.plan.check();
        let published = catch_up.plan.epoch;
        let catch_up = &in_epoch(catch_up, epoch);
        let plan = &catch_up.plan;
        let newest = self.log.epoch().max(self.log.locked());
        let newest = newest.max(self.epochs.takeover().map_or(Epoch::ZERO, |t| t.epoch()));
        if epoch < published || epoch < newest || !is_asked_to_catch_up(plan, cx.me.node) {
            let detail = format!("{epoch} is older than {newest}, or has this log server");
            return refuse_role(cx, from, epoch, Code::WrongEpoch, detail);
        }
        self.learn_share(cx, plan);
        self.epochs.absent_in = self.epochs.absent_in.max(epoch);
        if let Some(segment) =
            self.repairs.unreadable(&self.log).filter(|_| !self.log.is_stopping())
        {
            return self.close_damaged(cx, segment);
        }
        let is_same = |of: &&Follower| of.epoch == epoch && of.published == published;
        if let Some(follower) = self.copying.follower().filter(is_same) {
            // A server with a full disk is not ready: an epoch that recruited it would fail.
            let is_near = follower.is_near && self.state() == LogState::Open;
            let through = self.log.durable().min(follower.at);
            return cx.send(from, epoch, CaughtUp { through, is_near });
        }
        // Accept no older epoch from here on. The accepted pushes must be flushed before the certain version
        // is computed. If they are not, return and let the leader retransmit.
        self.epochs.fence(epoch);
        self.drop_stuck(cx);
        if !self.log.appender().is_flushed() || self.epochs.takeover().is_some() {
            return;
        }
        self.epochs.leave_generation();
        self.copying.stop_if(|task| matches!(task, Task::Move(_)));
        // An emptied log that was locked before its node's removal has only that membership to discard.
        let was_removed =
            catch_up.present_in == Epoch::ZERO && self.log.meta().member_of() > Epoch::ZERO;
        if (self.log.epoch() != Epoch::ZERO || was_removed) && is_obsolete(cx, &self.log, plan) {
            return self.begin_planned_rebuild(cx, catch_up);
        }
        self.copying.stop_if(|task| matches!(task, Task::Rebuild(_)));
        let log_epoch = if self.log.epoch() <= published { published } else { epoch };
        let certain = self.copying.certain(cx, &self.log, catch_up, log_epoch);
        let (committed, member_of) = (self.log.known_committed(), self.log.meta().member_of());
        if certain < committed || member_of > catch_up.present_in {
            let detail = format!(
                "this log has {committed} committed and was part of {member_of}, but the cluster went on \
                 without it from {} of {}; it may hold the only copy of acknowledged records: \
                 see `millrace cluster recover`",
                catch_up.absent_from, catch_up.present_in
            );
            return cx.halt("forked_history", detail);
        }
        if !self.copying.check_suffix(cx, &self.log, catch_up, certain) {
            return;
        }
        self.log.meta_mut().note_skipped(plan, certain);
        let is_resumed = self.log.epoch() == log_epoch;
        if !is_resumed {
            let is_cut = self.begin_own_epoch(log_epoch, certain);
            if is_cut {
                cx.mark(Mark::CatchUpCut);
            }
        }
        cx.mark(if is_resumed { Mark::CatchUpResumed } else { Mark::CatchUpBegan });
        cx.note(Note::CatchingUp { epoch, from: certain });
        // The streams of an abandoned change may be what fills the disk.
        self.release_streams(cx, plan);
        let mut follower =
            Follower::new(plan, cx.me.node, Aim::Live, certain, self.epochs.locked());
        follower.published = published;
        if log_epoch != published {
            follower.defer_copying();
        }
        // The log writes the meta and frames in order, so this is persisted before any frame of the epoch.
        let ticket = self.log.persist_lock(epoch);
        follower.trims = Some((ticket, Round::default()));
        self.copying.start(Task::CatchUp(follower));
    }

    /// Drops the versions above `certain` and begins `epoch` there. Returns whether any were dropped.
    pub(in crate::role) fn begin_own_epoch(&mut self, epoch: Epoch, certain: Version) -> bool {
        let is_cut = self.log.begin_epoch(epoch, certain);
        // A log that is rebuilt in part can end below its history, whose ids are not copied again (I16).
        let moved = self.log.store().history_of(StreamId::IDS).and_then(|of| of.last_on_disk());
        self.ids.drop_above(moved.map_or(certain, |(last, _)| last.max(certain)));
        self.pulls.drop_above(certain);
        is_cut
    }

    /// Advances catch-up as far as the completed disk writes and the responses allow.
    pub(in crate::role) fn progress_follower(&mut self, cx: &mut Cx<'_>) {
        let Some(follower) = self.copying.follower_mut() else { return };
        if follower.is_over(self.epochs.locked()) || !self.log.is_open() || self.log.is_stopping() {
            return;
        }
        if let Some((ticket, round)) = &mut follower.trims {
            if self.log.persisted() < *ticket {
                return;
            }
            let round = core::mem::take(round);
            follower.trims = None;
            if !round.answers.is_empty() {
                self.take_copies(cx, round);
            }
        }
        if !self.log.appender().is_flushed() {
            return;
        }
        let Some(follower) = self.copying.follower_mut() else { return };
        if follower.is_asking {
            return;
        }
        let (last, at) = (self.log.last(), follower.at);
        assert!(last <= at && self.log.durable() == last, "{last} is here, {at} was copied");
        let has_asked = follower.has_all_trims() || cx.has_bug(InjectedBug::ReturnUnasked);
        match &follower.aim {
            // While following, the whole log is certain, and it is durable here. So it may be served.
            Aim::Live => self.log.raise_known_committed(last),
            // A return needs at least one round of its own, because only a locked source has the final trims.
            Aim::Return(plan, _) if at >= plan.recovery_version && has_asked => {
                return self.end_return(cx);
            }
            Aim::Return(..) => {}
        }
        let Some(follower) = self.copying.follower() else { return };
        if follower.is_near && follower.is_live() {
            // The timer starts the next round.
            return;
        }
        if follower.is_live() && cx.now < follower.not_before {
            // Throttled: the timer starts the next round.
            return;
        }
        self.copying.ask(cx);
    }

    pub(in crate::role) fn handle_copies_timer(&mut self, cx: &mut Cx<'_>) {
        let Some(follower) = self.copying.follower_mut() else { return };
        if follower.is_over(self.epochs.locked()) || follower.is_deferred {
            return;
        }
        if follower.trims.is_some() || !self.log.is_open() || self.log.is_stopping() {
            return cx.arm_after(LogTimer::Copies.key(), Duration::from_millis(cx.knobs.copy_ms));
        }
        if follower.is_asking {
            return self.copying.ask(cx);
        }
        if !self.log.appender().is_flushed() {
            // The leader is waiting for a returning server. A refusal makes it restart the recovery without
            // this server.
            if let Aim::Return(plan, _) = &follower.aim
                && self.log.state() == LogState::Full
                && self.log.appender().waits_for_segment()
            {
                let refusal = Refusal::new(Code::NotHere, "the disk has no room for the copies");
                cx.send(plan.leader, plan.epoch, Refused { request: RequestId::ZERO, refusal });
            }
            let rest = if follower.is_live() && self.drop_stuck(cx) == Stuck::Dropped {
                self.copying.rest_full(cx, &self.log);
                FULL_REST
            } else {
                Duration::from_millis(cx.knobs.copy_ms)
            };
            return cx.arm_after(LogTimer::Copies.key(), rest);
        }
        self.copying.ask(cx);
    }

    /// Takes the failure detector's view, so that catch-up skips sources that it cannot use.
    pub fn observe(&mut self, cx: &mut Cx<'_>, connectivity: &Connectivity) {
        self.copying.observe(cx, connectivity);
    }

    pub(in crate::role) fn handle_copied(
        &mut self,
        cx: &mut Cx<'_>,
        from: Endpoint,
        epoch: Epoch,
        copied: CopiedPage,
    ) {
        let follower =
            self.copying.follower_mut().filter(|follower| !follower.is_over(self.epochs.locked()));
        let round = follower.and_then(|follower| follower.take_answer(cx, from, epoch, copied));
        let Some(mut round) = round else { return };
        if cx.knobs.plants.is_active_in_log(LogBug::EvictionCopiedAsTrim) {
            round.answers[0].trims.extend(round.evictions.drain(..).map(|of| CopiedTrim {
                stream: of.stream,
                through: of.last,
                first_offset: of.end_offset,
            }));
        }
        let mut ticket = adopt_trims(cx, &mut self.log, &round.answers);
        for eviction in &round.evictions {
            if eviction.last > self.log.store().freed_through(eviction.stream) {
                ticket = ticket.max(self.log.persist_eviction(*eviction));
            }
        }
        let follower = self.copying.follower_mut().expect("it catches up");
        let soon = cx.now.plus(Duration::from_millis(cx.knobs.copy_ms));
        if follower.is_live() && follower.not_before > soon {
            cx.mark(Mark::CatchUpThrottled);
        }
        follower.trims = Some((ticket, round));
        cx.arm(LogTimer::Copies.key(), soon.max(follower.not_before));
    }

    /// Applies a round's trims and evictions, which must be persisted already, and appends its versions.
    fn take_copies(&mut self, cx: &mut Cx<'_>, Round { answers, evictions, .. }: Round) {
        let follower = self.copying.follower_mut().expect("it catches up");
        let epoch = self.log.epoch();
        let through = follower.advance(&answers);
        let is_none = cx.has_bug(InjectedBug::TrimsNotAdopted);
        let trims = answers.iter().flat_map(|copied| &copied.trims).filter(|_| !is_none);
        for trim in trims {
            if self.log.store().trimmed_through(trim.stream) < trim.through {
                let (stream, through) = (trim.stream, trim.through);
                self.log.store_mut().trim(stream, through, trim.first_offset);
                cx.note(Note::Trimmed { stream, through, first_offset: trim.first_offset });
            }
        }
        for eviction in evictions {
            if self.log.store_mut().evict(eviction) {
                cx.mark(Mark::EvictionAdopted);
            }
        }
        for (version, (commit_time, blocks)) in merge(answers, through) {
            if !self.take_version(cx, epoch, version, commit_time, blocks) {
                return;
            }
        }
    }

    fn take_version(
        &mut self,
        cx: &mut Cx<'_>,
        epoch: Epoch,
        version: Version,
        commit_time: WallTime,
        mut blocks: Vec<(Offset, AcceptedBlock)>,
    ) -> bool {
        // This log may have adopted a trim from a source that is unavailable now. The other sources may lack
        // that trim, and still send the trimmed blocks. Blocks in history files are skipped alike.
        blocks.retain(|(_, entry)| {
            let is_trimmed = version <= self.log.index().trimmed_through(entry.block.stream);
            if is_trimmed {
                cx.mark(Mark::CopyOfTrimmed);
            }
            !is_trimmed
        });
        if blocks.is_empty() {
            return true;
        }
        let wrong = blocks.iter().find(|(base, entry)| {
            let here = self.log.index().stream(entry.block.stream);
            here.map_or(Offset::ZERO, |stream| stream.next_offset()) != *base
        });
        if let Some((base, entry)) = wrong {
            let detail = format!(
                "{} at {version} begins with {base} elsewhere, and would not here (I12)",
                entry.block.stream
            );
            cx.halt("forked_history", detail);
            return false;
        }
        let accepted = Accepted {
            epoch,
            previous_version: self.log.last(),
            version,
            commit_time,
            blocks: blocks.into_iter().map(|(_, entry)| entry).collect(),
            bases: Vec::new(),
        };
        let id_body = accepted.body(StreamId::IDS);
        let taken: Vec<_> =
            accepted.blocks.iter().map(|e| (e.block.stream, e.block.record_count)).collect();
        let bases = self.log.accept(accepted);
        assert_eq!(bases.len(), taken.len(), "{version}: each block has an offset");
        let blocks =
            taken.iter().zip(&bases).map(|((stream, count), base)| (*stream, *base, *count));
        cx.note(Note::Copied { epoch, version, blocks: blocks.collect() });
        self.pulls.expect(version, taken.iter().map(|(stream, _)| *stream));
        if let Some(body) = id_body.filter(|_| !cx.has_bug(InjectedBug::IdsNotCopied)) {
            self.ids.take(cx, version, &body);
        }
        true
    }

    /// Completes the recruitment, now that the log is complete through the recovery version.
    fn end_return(&mut self, cx: &mut Cx<'_>) {
        let Task::CatchUp(follower) = self.copying.stop() else { panic!("it catches up") };
        let Aim::Return(plan, askers) = follower.aim else { panic!("it follows the live epoch") };
        assert_eq!(follower.at, plan.recovery_version, "I9: whole up to RV");
        cx.disarm(LogTimer::Copies.key());
        self.log.skip_to(plan.recovery_version);
        self.begin_generation(cx, *plan, &askers);
    }

    /// Begins to return to `plan`'s epoch, whose start is persisted.
    pub(in crate::role) fn begin_return(
        &mut self,
        cx: &Cx<'_>,
        plan: EpochPlan,
        askers: Vec<Endpoint>,
    ) {
        let at = self.log.last();
        assert!(at <= plan.recovery_version, "I9: {at} is certain, RV {}", plan.recovery_version);
        let aim = Aim::Return(Box::new(plan.clone()), askers);
        let mut follower = Follower::new(&plan, cx.me.node, aim, at, self.epochs.locked());
        if let Some(earlier) = self.copying.take_stopped(at) {
            follower.keep_trims_of(*earlier);
        }
        self.copying.start(Task::CatchUp(follower));
    }
}

impl Copying {
    /// Pauses after copied frames were dropped for lack of space. The next round requests all trims, which
    /// may free space.
    fn rest_full(&mut self, cx: &Cx<'_>, log: &Log) {
        let follower = self.follower_mut().expect("it catches up");
        follower.at = log.last();
        follower.not_before = cx.now.plus(FULL_REST);
        (follower.rounds, follower.is_near) = (0, false);
        follower.forget_trims();
    }

    /// How far a return to `epoch` has copied, if one is in progress. Then `from` also gets the response
    /// when it ends.
    pub(in crate::role) fn returning_to(
        &mut self,
        from: Endpoint,
        epoch: Epoch,
    ) -> Option<Version> {
        let follower = self.follower_mut()?;
        let Aim::Return(plan, askers) = &mut follower.aim else { return None };
        if plan.epoch != epoch {
            return None;
        }
        if !askers.contains(&from) {
            askers.push(from);
        }
        Some(follower.at)
    }

    /// The last version through which this log agrees with the generations in the register.
    fn certain(&self, cx: &Cx<'_>, log: &Log, catch_up: &CatchUp, log_epoch: Epoch) -> Version {
        let (started, start) = log.meta().latest_start();
        let was_live = self
            .follower()
            .is_some_and(|follower| follower.is_live() && follower.epoch == log.epoch());
        let certain = if was_live || started == log_epoch {
            log.last()
        } else if started >= catch_up.absent_since {
            start.max(log.known_committed()).min(log.last())
        } else if cx.has_bug(InjectedBug::KeepVoid) {
            log.last()
        } else if started < catch_up.present_in {
            // The server was recruited into `present_in`, but its log has no record of that. The disk was
            // replaced, or has lost writes.
            log.known_committed().min(log.last())
        } else {
            log.end_of(catch_up.present_in).min(catch_up.absent_from)
        };
        assert!(certain <= log.last(), "I9: {certain} is certain of {}", log.last());
        certain
    }
}

/// Replaces the plan's epoch with that of the requesting leader, which fences earlier leaders.
pub(super) const fn in_epoch(mut catch_up: CatchUp, epoch: Epoch) -> CatchUp {
    catch_up.plan.epoch = epoch;
    catch_up
}

pub(super) fn is_asked_to_catch_up(plan: &EpochPlan, node: NodeId) -> bool {
    plan.absent.contains(&node) || plan.is_being_added(node)
}

type Versions = BTreeMap<Version, (WallTime, Vec<(Offset, AcceptedBlock)>)>;

/// Merges the responses' versions through `through`. The blocks of each version are sorted by stream.
pub(super) fn merge(answers: Vec<Copied>, through: Version) -> Versions {
    let mut versions = Versions::new();
    for copied in answers {
        let bodies = cut(&copied).expect("it was cut when it came");
        let mut blocks = copied.blocks.iter().zip(bodies);
        for version in &copied.versions {
            let own = blocks.by_ref().take(version.block_count as usize);
            let own: Vec<_> = own
                .map(|(block, body)| {
                    let push = PushBlock {
                        stream: block.stream,
                        record_count: block.record_count,
                        bytes: block.bytes,
                        checksum: block.checksum,
                    };
                    (block.base_offset, AcceptedBlock { block: push, body })
                })
                .collect();
            if version.version <= through {
                let entry = versions.entry(version.version);
                entry.or_insert((version.commit_time, Vec::new())).1.extend(own);
            }
        }
    }
    for (_, blocks) in versions.values_mut() {
        blocks.sort_by_key(|(_, entry)| entry.block.stream);
        let streams: BTreeSet<StreamId> = blocks.iter().map(|(_, e)| e.block.stream).collect();
        assert_eq!(streams.len(), blocks.len(), "each stream has one first holder");
    }
    versions
}

/// Confirms the recruitment to each requester.
pub(in crate::role) fn answer_recruits(cx: &mut Cx<'_>, epoch: Epoch, askers: &[Endpoint]) {
    for asker in askers {
        cx.send(*asker, epoch, Recruited { role: Role::LogServer });
    }
}

/// Begins to persist the trims in the responses. Returns the meta write counter to wait for.
fn adopt_trims(cx: &mut Cx<'_>, log: &mut Log, answers: &[Copied]) -> u64 {
    let mut ticket = log.persisted();
    if cx.has_bug(InjectedBug::TrimsNotAdopted) {
        return ticket;
    }
    for trim in answers.iter().flat_map(|copied| &copied.trims) {
        if log.store().trimmed_through(trim.stream) >= trim.through {
            continue;
        }
        cx.mark(Mark::CatchUpTrim);
        let (stream, through, first_offset) = (trim.stream, trim.through, trim.first_offset);
        ticket = ticket.max(log.persist_adopted_trim(stream, through, first_offset));
    }
    ticket
}
