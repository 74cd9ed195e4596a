//! Catching up: an absent log server becomes whole again.
//!
//! ```text
//! leader --CatchUp e--> cut off what is void, persist {e, certain} --.
//!   .----------------------------------------------------------------'
//!   v
//! round: Copy to every whole server --Copied from all--> trims, persisted --> frames of e, flushed --> round
//!                                                                               CaughtUp --> leader
//! leader --Recruit e', this server returning--> persist {e', certain}, rounds up to RV --> Recruited
//! ```
//!
//! # What is certain
//! A version that was copied while its epoch was live was committed: it is certain for good. What was copied
//! for a recovery, up to its RV, is certain only once that epoch is in the register: until then the next
//! leader may choose another RV. So the start of an epoch that is persisted here names the last *certain*
//! version; when the epoch comes to nothing, this is where catching up goes on. What an absent server had
//! before it was absent is certain up to where the first generation without it began, and up to where an
//! epoch cut it that came to nothing.
//!
//! # Invariants
//! - Frames are written under the epoch that copies, in version order: the log's own chain, with the versions
//!   in between that hold nothing of this share left out.
//! - I12: a copied block has the offset that comes next here; else this log is no copy, and the server stops.
//! - I13: an adopted trim is persisted before a frame that lies behind it. Of the trims that were answered
//!   without this server none is missing when it is recruited: others take none from their lock on, until
//!   the epoch serves, and from then on only from those who know its log servers.

use core::time::Duration;
use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use common::configuration::{PlacementChange, Sources};
use common::membership::Seats;
use common::message::{
    CatchUp, CaughtUp, Copied, Copy, EpochPlan, LogState, PushBlock, Recruited, Refused,
};
use common::{
    Code, Cx, Endpoint, Epoch, Mark, NodeId, Note, Offset, Payload, Plant, Refusal, RequestId,
    Role, StreamId, Time, Version, WallTime, placement,
};

use crate::log::{Accepted, AcceptedBlock};
use crate::role::epoch::Stuck;
use crate::role::{COPIES, LogServer};

/// A server whose disk is full of what others may have trimmed asks again so much later.
const FULL_REST: Duration = Duration::from_secs(5);
/// One round in so many asks for all trims while the live epoch is followed.
const TRIM_ROUNDS: u64 = 256;

/// An unanswered round is asked again after so many times `copy_ms`.
const PATIENCE_ROUNDS: u32 = 10;

/// What catching up is for.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(in crate::role) enum Aim {
    /// To follow the live epoch.
    Live,
    /// To be whole up to the recovery version, and then to answer the leader.
    Return(Box<EpochPlan>, Vec<Endpoint>),
}

/// A server that catches up.
#[derive(Clone, Debug)]
pub(in crate::role) struct Follower {
    /// The epoch that frames are written under.
    epoch: Epoch,
    /// What was locked when it began: a later lock ends it.
    began_under: Epoch,
    aim: Aim,
    whole: Vec<Endpoint>,
    others: Vec<NodeId>,
    replication: u8,
    seats: Seats,
    /// Everything of the share is here up to this version, inclusive.
    at: Version,
    /// The number of the present round; no two rounds of this process have the same one, since an answer to
    /// an earlier follower's may be of a smaller share.
    round: u64,
    /// How many there were.
    rounds: u64,
    /// Of this round.
    answers: BTreeMap<NodeId, Copied>,
    /// Is asked for nothing in the next round: it could not read a block.
    avoided: Option<NodeId>,
    /// The meta generation that holds the trims of this round, and what comes after it.
    trims: Option<(u64, Vec<Copied>)>,
    is_asking: bool,
    is_near: bool,
    /// While it follows: the next round begins no sooner, so that copying leaves others their bandwidth.
    not_before: Time,
}

/// The answers of all sources to one round.
pub(in crate::role) struct Round {
    pub(in crate::role) answers: Vec<Copied>,
    /// A source that could not read a block.
    pub(in crate::role) damaged: Option<NodeId>,
}

impl Follower {
    pub(in crate::role) fn new(
        plan: &EpochPlan,
        me: NodeId,
        aim: Aim,
        at: Version,
        locked: Epoch,
    ) -> Self {
        let (Sources { whole, others, replication, .. }, seats) = sources_of(plan);
        assert!(
            (others.contains(&me) || seats.is_prepared(me))
                && seats.domain_count(others.iter().copied()) < usize::from(replication),
            "{me} catches up among {others:?}"
        );
        Self {
            epoch: plan.epoch,
            began_under: locked,
            aim,
            whole,
            others,
            replication,
            seats,
            at,
            round: 0,
            rounds: 0,
            answers: BTreeMap::new(),
            avoided: None,
            trims: None,
            is_asking: false,
            is_near: false,
            not_before: Time::ZERO,
        }
    }

    /// Begins a round, or asks the sources again that have not answered the current one.
    pub(in crate::role) fn ask(&mut self, cx: &mut Cx<'_>, last_round: &mut u64) {
        assert!(self.trims.is_none(), "one round at a time");
        if !self.is_asking {
            *last_round += 1;
            assert!(self.round < *last_round, "round {last_round} comes again");
            self.round = *last_round;
            self.rounds += 1;
            self.answers.clear();
            self.is_asking = true;
        }
        let (whole, others) = self.sources();
        let nodes: Vec<NodeId> = whole.iter().map(|server| server.node).collect();
        for server in whole.iter().filter(|server| !self.answers.contains_key(&server.node)) {
            let copy = Copy {
                round: self.round,
                node: cx.me.node,
                whole: nodes.clone(),
                others: others.clone(),
                replication: self.replication,
                seats: self.seats.clone(),
                wants_all_trims: self.wants_all_trims(),
                after: self.at,
                through: self.through(),
            };
            cx.send(*server, self.epoch, copy);
        }
        let patience = Duration::from_millis(cx.knobs.copy_ms) * PATIENCE_ROUNDS;
        cx.arm_after(COPIES, patience);
    }

    /// Takes one source's answer; the round, if it was the last.
    pub(in crate::role) fn take_answer(
        &mut self,
        cx: &mut Cx<'_>,
        from: Endpoint,
        epoch: Epoch,
        copied: Copied,
    ) -> Option<Round> {
        let (whole, _) = self.sources();
        let is_asked = self.is_asking
            && epoch == self.epoch
            && copied.round == self.round
            && copied.after == self.at
            && whole.contains(&from);
        if !is_asked || cut(&copied).is_none() {
            return None;
        }
        self.answers.insert(from.node, copied);
        if self.answers.len() < whole.len() && !cx.planted(Plant::FirstCopyOnly) {
            return None;
        }
        let answers = core::mem::take(&mut self.answers);
        self.is_asking = false;
        let damaged = answers.iter().filter(|(_, copied)| copied.is_damaged);
        let damaged = damaged.min_by_key(|(_, copied)| copied.through).map(|(node, _)| *node);
        if self.avoided.is_some() && damaged.is_none() {
            cx.mark(Mark::CatchUpElsewhere);
        }
        self.avoided = damaged;
        self.is_near = answers.values().all(|copied| copied.is_all);
        let answers: Vec<Copied> = answers.into_values().collect();
        self.not_before = cx.now.plus(time_for(&answers, cx.knobs.copy_bytes_per_second));
        Some(Round { answers, damaged })
    }

    /// Moves past a round without storing it: when the throttle allows the next one.
    pub(in crate::role) fn skip(&mut self, answers: &[Copied]) -> Time {
        self.at = answers.iter().map(|copied| copied.through).min().unwrap_or(self.at);
        self.not_before
    }

    pub(in crate::role) const fn at(&self) -> Version {
        self.at
    }

    /// Follows the live epoch: what it has is certain.
    pub(in crate::role) fn is_live(&self) -> bool {
        self.aim == Aim::Live
    }

    /// Whether something newer was locked since it began: whoever locked has another plan.
    fn is_over(&self, locked: Epoch) -> bool {
        self.began_under < locked
    }

    fn through(&self) -> Version {
        match &self.aim {
            Aim::Live => Version::ZERO,
            Aim::Return(plan, _) => plan.recovery_version,
        }
    }

    /// Trims that others took while this server was away, or since, may lie below what it has. Those of a
    /// return are final: from their lock to the epoch's begin log servers take none.
    fn wants_all_trims(&self) -> bool {
        self.rounds % TRIM_ROUNDS == 1 || !self.is_live()
    }

    /// Who is asked in this round: one that could not read is passed over if the others have everything.
    fn sources(&self) -> (Vec<Endpoint>, Vec<NodeId>) {
        let mut others = self.others.clone();
        let unasked = self.seats.domain_count(others.iter().copied().chain(self.avoided));
        let can_avoid = unasked < usize::from(self.replication);
        let avoided = self.avoided.filter(|_| can_avoid);
        others.extend(avoided);
        let whole = self.whole.iter().copied().filter(|server| Some(server.node) != avoided);
        (whole.collect(), others)
    }

    /// The whole log servers that hold `stream`, best first.
    pub(in crate::role) fn holders(&self, stream: StreamId) -> Vec<Endpoint> {
        let whole: Vec<NodeId> = self.whole.iter().map(|server| server.node).collect();
        let places =
            placement::holders(stream, &self.seats, &whole, &self.others, self.replication);
        places.into_iter().map(|place| self.whole[place]).collect()
    }

    pub(in crate::role) fn waits(&self) -> String {
        let (whole, _) = self.sources();
        let silent = whole.iter().filter(|server| !self.answers.contains_key(&server.node));
        let silent: Vec<String> = silent.map(|server| server.node.to_string()).collect();
        format!(
            "catching up under {} at {}: {}",
            self.epoch,
            self.at,
            if self.is_asking {
                format!("copies of {}", silent.join(", "))
            } else {
                "the disk".to_owned()
            }
        )
    }
}

impl LogServer {
    pub(in crate::role) fn handle_catch_up(
        &mut self,
        cx: &mut Cx<'_>,
        from: Endpoint,
        epoch: Epoch,
        catch_up: &CatchUp,
    ) {
        catch_up.plan.check();
        let plan = &catch_up.plan;
        let newest = self.log.epoch().max(self.log.locked());
        let newest = newest.max(self.takeover.as_ref().map_or(Epoch::ZERO, |t| t.epoch()));
        if epoch != plan.epoch || epoch < newest || !is_asked_to_catch_up(plan, cx.me.node) {
            let detail = format!("{epoch} is older than {newest}, or has this log server");
            return self.refuse_role(cx, from, epoch, Code::WrongEpoch, detail);
        }
        self.learn_share(cx, plan);
        if let Some(segment) = self.unreadable().filter(|_| !self.log.is_stopping()) {
            return self.close_damaged(cx, segment);
        }
        if let Some(follower) = self.follower.as_ref().filter(|follower| follower.epoch == epoch) {
            // With a full disk it could not take part: an epoch for it would come to nothing.
            let is_near = follower.is_near && self.log.state() == LogState::Open;
            let through = self.log.durable().min(follower.at);
            return cx.send(from, epoch, CaughtUp { through, is_near });
        }
        // From here on nothing older is accepted. What was must be on the disk before it is judged; the
        // leader asks again.
        self.locked = self.locked.max(epoch);
        if let Some(generation) = &mut self.generation {
            generation.end();
        }
        // A leader that was overtaken waits for this.
        self.takeover.take_if(|takeover| takeover.epoch() < epoch);
        self.drop_stuck(cx);
        if !self.log.is_flushed() || self.takeover.is_some() {
            return;
        }
        self.generation = None;
        if self.log.epoch() != Epoch::ZERO && self.is_obsolete(cx, plan) {
            return self.begin_planned_rebuild(cx, catch_up);
        }
        self.rebuild = None;
        let certain = self.certain(cx, catch_up);
        let (committed, member_of) = (self.log.known_committed(), self.log.member_of());
        if certain < committed || member_of > catch_up.present_in {
            let detail = format!(
                "this log has {committed} committed and was part of {member_of}, but the cluster went on \
                 without it from {} of {}; it may hold the only copy of acknowledged records: \
                 see `millrace cluster recover`",
                catch_up.absent_from, catch_up.present_in
            );
            return cx.halt("forked_history", detail);
        }
        self.log.note_skipped(plan, certain);
        let is_resumed = self.log.epoch() == epoch;
        if !is_resumed {
            let is_cut = self.begin_own_epoch(epoch, certain);
            if is_cut {
                cx.mark(Mark::CatchUpCut);
            }
        }
        cx.mark(if is_resumed { Mark::CatchUpResumed } else { Mark::CatchUpBegan });
        cx.note(Note::CatchingUp { epoch, from: certain });
        // The streams of an abandoned change may be what fills the disk.
        self.release_streams(cx, plan);
        let follower = Follower::new(plan, cx.me.node, Aim::Live, certain, self.locked);
        // Persisted before a frame of the epoch is written: the log writes meta and frames in order.
        let ticket = self.log.persist_lock(epoch);
        self.follower = Some(Follower { trims: Some((ticket, Vec::new())), ..follower });
    }

    /// The last version up to which this log is what the generations in the register say.
    fn certain(&self, cx: &Cx<'_>, catch_up: &CatchUp) -> Version {
        let (started, start) = self.log.latest_start();
        let was_live = self
            .follower
            .as_ref()
            .is_some_and(|follower| follower.is_live() && follower.epoch == self.log.epoch());
        let certain = if was_live || started == catch_up.plan.epoch {
            self.log.last()
        } else if started >= catch_up.absent_since {
            start.max(self.log.known_committed()).min(self.log.last())
        } else if cx.planted(Plant::KeepVoid) {
            self.log.last()
        } else if started < catch_up.present_in {
            // It was recruited then, and does not know: another disk, or one that has lost what it wrote.
            self.log.known_committed().min(self.log.last())
        } else {
            self.log.end_of(catch_up.present_in).min(catch_up.absent_from)
        };
        assert!(certain <= self.log.last(), "I9: {certain} is certain of {}", self.log.last());
        certain
    }

    /// Cuts off what is not certain and begins an epoch there. Whether there was anything.
    pub(in crate::role) fn begin_own_epoch(&mut self, epoch: Epoch, certain: Version) -> bool {
        let is_cut = self.log.begin_epoch(epoch, certain);
        self.ids.drop_above(certain);
        self.pulls.drop_above(certain);
        is_cut
    }

    /// Goes on as far as the disk and the answers allow.
    pub(in crate::role) fn progress_follower(&mut self, cx: &mut Cx<'_>) {
        let Some(follower) = &mut self.follower else { return };
        if follower.is_over(self.locked) || !self.log.is_open() || self.log.is_stopping() {
            return;
        }
        if let Some((ticket, answers)) = &mut follower.trims {
            if self.log.persisted() < *ticket {
                return;
            }
            let answers = core::mem::take(answers);
            follower.trims = None;
            if !answers.is_empty() {
                self.take_copies(cx, answers);
            }
        }
        if !self.log.is_flushed() {
            return;
        }
        let Some(follower) = &mut self.follower else { return };
        if follower.is_asking {
            return;
        }
        let (last, at) = (self.log.last(), follower.at);
        assert!(last <= at && self.log.durable() == last, "{last} is here, {at} was copied");
        let has_asked = follower.rounds > 0 || cx.planted(Plant::ReturnUnasked);
        match &follower.aim {
            // Certain and durable: so it is committed, as far as anybody may ask here.
            Aim::Live => self.log.raise_known_committed(last),
            // Not before a round of its own: only a source that is locked gives the last trims.
            Aim::Return(plan, _) if at >= plan.recovery_version && has_asked => {
                return self.end_return(cx);
            }
            Aim::Return(..) => {}
        }
        let Some(follower) = &self.follower else { return };
        if follower.is_near && follower.is_live() {
            // News is fetched by the timer.
            return;
        }
        if follower.is_live() && cx.now < follower.not_before {
            // The timer goes on.
            return;
        }
        self.ask_for_copies(cx);
    }

    pub(in crate::role) fn handle_copies_timer(&mut self, cx: &mut Cx<'_>) {
        let Some(follower) = &mut self.follower else { return };
        if follower.is_over(self.locked) {
            return;
        }
        if follower.trims.is_some() || !self.log.is_open() || self.log.is_stopping() {
            return cx.arm_after(COPIES, Duration::from_millis(cx.knobs.copy_ms));
        }
        if follower.is_asking {
            return self.ask_for_copies(cx);
        }
        if !self.log.is_flushed() {
            // One that returns has a leader that waits, and begins anew without it.
            if let Aim::Return(plan, _) = &follower.aim
                && self.log.state() == LogState::Full
                && self.log.waits_for_segment()
            {
                let refusal = Refusal::new(Code::NotHere, "the disk has no room for the copies");
                cx.send(plan.leader, plan.epoch, Refused { request: RequestId::ZERO, refusal });
            }
            let rest = if follower.is_live() && self.drop_stuck(cx) == Stuck::Dropped {
                self.rest_full(cx);
                FULL_REST
            } else {
                Duration::from_millis(cx.knobs.copy_ms)
            };
            return cx.arm_after(COPIES, rest);
        }
        self.ask_for_copies(cx);
    }

    /// There is no room for what was copied: others may have trimmed what takes it.
    fn rest_full(&mut self, cx: &Cx<'_>) {
        let follower = self.follower.as_mut().expect("it catches up");
        follower.at = self.log.last();
        follower.not_before = cx.now.plus(FULL_REST);
        (follower.rounds, follower.is_near) = (0, false);
    }

    fn ask_for_copies(&mut self, cx: &mut Cx<'_>) {
        self.follower.as_mut().expect("it catches up").ask(cx, &mut self.last_round);
    }

    pub(in crate::role) fn handle_copied(
        &mut self,
        cx: &mut Cx<'_>,
        from: Endpoint,
        epoch: Epoch,
        copied: Copied,
    ) {
        let follower = self.follower.as_mut().filter(|follower| !follower.is_over(self.locked));
        let round = follower.and_then(|follower| follower.take_answer(cx, from, epoch, copied));
        let Some(Round { answers, .. }) = round else { return };
        let ticket = self.adopt_trims(cx, &answers);
        let follower = self.follower.as_mut().expect("it catches up");
        let soon = cx.now.plus(Duration::from_millis(cx.knobs.copy_ms));
        if follower.is_live() && follower.not_before > soon {
            cx.mark(Mark::CatchUpThrottled);
        }
        follower.trims = Some((ticket, answers));
        cx.arm(COPIES, soon.max(follower.not_before));
    }

    /// Asks for the trims that the answers bring to be persisted: the ticket.
    fn adopt_trims(&mut self, cx: &mut Cx<'_>, answers: &[Copied]) -> u64 {
        let mut ticket = self.log.persisted();
        if cx.planted(Plant::TrimsNotAdopted) {
            return ticket;
        }
        for trim in answers.iter().flat_map(|copied| &copied.trims) {
            if self.log.index().trimmed_through(trim.stream) >= trim.through {
                continue;
            }
            cx.mark(Mark::CatchUpTrim);
            let (stream, through, first_offset) = (trim.stream, trim.through, trim.first_offset);
            ticket = ticket.max(self.log.persist_adopted_trim(stream, through, first_offset));
        }
        ticket
    }

    /// Takes over what every source has sent: its trims are persisted.
    fn take_copies(&mut self, cx: &mut Cx<'_>, answers: Vec<Copied>) {
        let follower = self.follower.as_mut().expect("it catches up");
        let epoch = follower.epoch;
        let through = answers.iter().map(|copied| copied.through).min().expect("somebody answered");
        let through = match &follower.aim {
            Aim::Live => through,
            Aim::Return(plan, _) => through.min(plan.recovery_version),
        };
        assert!(through >= follower.at, "{through} was copied after {}", follower.at);
        follower.at = through;
        let is_none = cx.planted(Plant::TrimsNotAdopted);
        let trims = answers.iter().flat_map(|copied| &copied.trims).filter(|_| !is_none);
        for trim in trims {
            if self.log.index().trimmed_through(trim.stream) < trim.through {
                let (stream, through) = (trim.stream, trim.through);
                self.log.trim(stream, through, trim.first_offset);
                cx.note(Note::Trimmed { stream, through, first_offset: trim.first_offset });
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
        // A trim that is persisted here was adopted from somebody who may be away now.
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
        if let Some(body) = id_body.filter(|_| !cx.planted(Plant::IdsNotCopied)) {
            self.ids.take(cx, version, &body);
        }
        true
    }

    /// This server is whole up to the recovery version: it is recruited.
    fn end_return(&mut self, cx: &mut Cx<'_>) {
        let follower = self.follower.take().expect("it catches up");
        let Aim::Return(plan, askers) = follower.aim else { panic!("it follows the live epoch") };
        assert_eq!(follower.at, plan.recovery_version, "I9: whole up to RV");
        cx.disarm(COPIES);
        self.log.skip_to(plan.recovery_version);
        self.begin_generation(cx, *plan, &askers);
    }

    /// One more asker of a return that goes on.
    pub(in crate::role) fn is_returning_to(&mut self, from: Endpoint, epoch: Epoch) -> bool {
        let Some(follower) = &mut self.follower else { return false };
        let Aim::Return(plan, askers) = &mut follower.aim else { return false };
        if plan.epoch != epoch {
            return false;
        }
        if !askers.contains(&from) {
            askers.push(from);
        }
        true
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
        self.follower = Some(Follower::new(&plan, cx.me.node, aim, at, self.locked));
    }

    /// Tells an askers' leader that it is recruited.
    pub(in crate::role) fn answer_recruits(cx: &mut Cx<'_>, epoch: Epoch, askers: &[Endpoint]) {
        for asker in askers {
            cx.send(*asker, epoch, Recruited { role: Role::LogServer });
        }
    }
}

pub(super) fn is_asked_to_catch_up(plan: &EpochPlan, node: NodeId) -> bool {
    plan.absent.contains(&node) || plan.is_being_added(node)
}

/// Whom to copy from under `plan`, and the placement to name in requests.
fn sources_of(plan: &EpochPlan) -> (Sources, Seats) {
    let mut configuration = plan.seats.configuration().clone();
    let Some(previous) = configuration.previous.take() else {
        let is_whole = |server: &Endpoint| !plan.returning.contains(&server.node);
        let sources = Sources {
            whole: plan.log_servers.iter().copied().filter(is_whole).collect(),
            others: plan.absent.iter().chain(&plan.returning).copied().collect(),
            replication: plan.replication,
            domains: configuration.domains,
        };
        return (sources, plan.seats.clone());
    };
    // At a switch, the request describes the moment before it.
    configuration.domains.clone_from(&previous.domains);
    configuration.change = Some(PlacementChange {
        target: plan.placement(),
        is_spread: configuration.is_spread,
        prepared: plan.returning.iter().map(|of| (plan.seats.seat_of(*of), plan.epoch)).collect(),
        allows_single_replica: false,
    });
    let mut seats = plan.seats.clone();
    seats.configure(configuration);
    (previous, seats)
}

/// How long copying so much may take.
fn time_for(answers: &[Copied], bytes_per_second: u64) -> Duration {
    let bytes: u64 = answers.iter().map(|copied| copied.payload.len() as u64).sum();
    Duration::from_micros(bytes.saturating_mul(1_000_000) / bytes_per_second.max(1))
}

type Versions = BTreeMap<Version, (WallTime, Vec<(Offset, AcceptedBlock)>)>;

/// The versions up to `through`, with the blocks of all answers, ascending by stream.
fn merge(answers: Vec<Copied>, through: Version) -> Versions {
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

/// The bodies of an answer; `None` when it isn't what it claims to be.
fn cut(copied: &Copied) -> Option<Vec<Payload>> {
    let counts: u64 = copied.versions.iter().map(|version| u64::from(version.block_count)).sum();
    let claimed: u64 = copied.blocks.iter().map(|block| u64::from(block.bytes)).sum();
    if counts != copied.blocks.len() as u64 || claimed != copied.payload.len() as u64 {
        return None;
    }
    let mut rest: Bytes = copied.payload.contiguous();
    let mut bodies = Vec::with_capacity(copied.blocks.len());
    for block in &copied.blocks {
        let body = rest.split_to(block.bytes as usize);
        if crc32c::crc32c(&body) != block.checksum || block.record_count == 0 {
            return None;
        }
        bodies.push(Payload::from(body));
    }
    Some(bodies)
}
