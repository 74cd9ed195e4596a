//! Sends the `Copy` requests of a log server that catches up: chooses their sources, size and timing.
//!
//! A *round* asks every source for the versions after one position, and advances to the lowest end of their
//! responses. Each byte crosses the network once:
//!
//! - The part of a response beyond that end is retained, and serves as its source's response in the next
//!   round.
//! - An overdue response may still be on a slow link. The follower sends a probe, whose reply travels after
//!   the response, and repeats the request only if that reply arrives first.
//!
//! Requests are sized so that a response occupies the link for about [`TRANSFER_TIME`]. The queues that it
//! builds there then delay commits and heartbeats by no more than that.

use core::time::Duration;
use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use common::archive::Eviction;
use common::configuration::{PlacementChange, Sources};
use common::internal::TrimStamp;
use common::membership::SlotMap;
use common::message::{
    Copied, CopiedPage, Copy, EpochPlan, PagedCopy, PullProbe, PullProbeReply, SizedCopy,
};
use common::{
    Cx, Endpoint, Epoch, InjectedBug, Mark, NodeId, Payload, Role, StreamId, Time, Version,
    placement,
};

use super::trim_stamps::TrimStamps;
use crate::timer::LogTimer;

/// While following the live epoch, one round in this many requests all trims of an earlier release.
const TRIM_ROUNDS: u64 = 256;
/// A response is overdue after this many times `copy_ms`, doubled with each repeated request.
const PATIENCE_ROUNDS: u32 = 10;
const PATIENCE_DOUBLINGS_MAX: u32 = 3;
/// Requests grow while a round takes less than this beyond the fastest one, and shrink at twice as long.
const TRANSFER_TIME: Duration = Duration::from_millis(40);
/// The first and smallest request is `pull_bytes_max` halved this many times.
const HALVINGS_MAX: u32 = 6;

/// The goal of a catch-up.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(in crate::role) enum Aim {
    /// To follow the live epoch.
    Live,
    /// To copy through the plan's recovery version, and then confirm the recruitment to these requesters.
    Return(Box<EpochPlan>, Vec<Endpoint>),
}

/// The streams that a copy is for.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(in crate::role) enum Selection {
    /// All that the requester holds, or is prepared to hold.
    Assigned,
    /// Those that the change of placement adds to them.
    Gained,
}

/// The state of a catch-up.
#[derive(Clone, Debug)]
pub(in crate::role) struct Follower {
    /// The epoch of the leader that requested the catch-up.
    pub(super) epoch: Epoch,
    /// Equal to `epoch`, or the last published epoch while that leader is still recovering.
    pub(super) published: Epoch,
    /// The locked epoch when the catch-up began. A later lock ends it.
    began_under: Epoch,
    pub(super) aim: Aim,
    selection: Selection,
    whole: Vec<Endpoint>,
    others: Vec<NodeId>,
    replication: u8,
    seats: SlotMap,
    /// All of this server's streams are copied through this version.
    pub(super) at: Version,
    /// For a dry run: the sources must send through this version, even if they do not know it to be
    /// committed.
    pub(super) needed_through: Version,
    /// The number of the current round. It is unique within this incarnation, because a late response to an
    /// earlier follower may cover fewer streams.
    round: u64,
    /// The number of rounds so far, without the abandoned ones.
    pub(super) rounds: u64,
    /// The sources of this round. The streams that each one sends depend on the whole set.
    asked: Vec<Endpoint>,
    /// The responses of this round. Between two rounds, the retained ones.
    answers: BTreeMap<NodeId, Copied>,
    /// The furthest eviction of each stream that they leave out.
    evictions: BTreeMap<StreamId, Eviction>,
    /// `None` in a dry run, which needs no trims.
    stamps: Option<TrimStamps>,
    /// A source that could not read a block, and is skipped in the next round if possible.
    avoided: Option<NodeId>,
    /// Log servers that are unreachable, or whose disk hangs.
    unusable: BTreeSet<NodeId>,
    /// The meta write that contains this round's trims, and the responses to apply once it is durable.
    pub(super) trims: Option<(u64, Round)>,
    pub(super) is_asking: bool,
    pub(super) is_near: bool,
    /// Whether copying waits until this server is recruited.
    pub(super) is_deferred: bool,
    /// While following: the earliest start of the next round, so that copying leaves bandwidth for other
    /// work.
    pub(super) not_before: Time,
    transfer: Transfer,
}

/// The timing of the current round, and the size of requests.
#[derive(Clone, Debug)]
struct Transfer {
    began: Time,
    received_bytes: u64,
    /// By source: when its request was last sent.
    sent_at: BTreeMap<NodeId, Time>,
    resend_count: u32,
    fastest: Duration,
    halvings: u32,
}

/// The responses of all sources in one round.
#[derive(Clone, Debug, Default)]
pub(in crate::role) struct Round {
    pub(in crate::role) answers: Vec<Copied>,
    /// The responses lack these blocks.
    pub(in crate::role) evictions: Vec<Eviction>,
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
        let follower =
            Self { selection: Selection::Assigned, ..Self::of_move(plan, aim, at, locked) };
        let Self { others, seats, .. } = &follower;
        assert!(others.contains(&me) || seats.is_prepared(me), "{me} catches up among {others:?}");
        follower
    }

    /// Copies only the streams that a change of placement gives to this server. The server is among its own
    /// sources, and sends itself nothing.
    pub(super) fn of_move(plan: &EpochPlan, aim: Aim, at: Version, locked: Epoch) -> Self {
        let (Sources { whole, others, replication, .. }, seats) = sources_of(plan);
        let missing = seats.domain_count(others.iter().copied());
        assert!(missing < usize::from(replication), "I9: {others:?} are no sources");
        Self {
            epoch: plan.epoch,
            published: plan.epoch,
            began_under: locked,
            aim,
            selection: Selection::Gained,
            whole,
            others,
            replication,
            seats,
            at,
            needed_through: Version::ZERO,
            round: 0,
            rounds: 0,
            asked: Vec::new(),
            answers: BTreeMap::new(),
            evictions: BTreeMap::new(),
            stamps: Some(TrimStamps::default()),
            avoided: None,
            unusable: BTreeSet::new(),
            trims: None,
            is_asking: false,
            is_near: false,
            is_deferred: false,
            not_before: Time::ZERO,
            transfer: Transfer {
                began: Time::ZERO,
                received_bytes: 0,
                sent_at: BTreeMap::new(),
                resend_count: 0,
                fastest: Duration::MAX,
                halvings: HALVINGS_MAX,
            },
        }
    }

    /// For a run that stores nothing.
    pub(super) fn dry(self) -> Self {
        Self { stamps: None, ..self }
    }

    /// Continues after the trims that an earlier follower has adopted, if its sources send the same streams.
    /// For a move, the caller has compared the placements.
    pub(super) fn keep_trims_of(&mut self, earlier: Self) {
        let placement =
            |of: &Self| (BTreeSet::from_iter(of.others.iter().copied()), of.replication);
        let is_alike = self.selection == Selection::Gained || self.seats == earlier.seats;
        if is_alike && earlier.is_live() && placement(self) == placement(&earlier) {
            self.stamps = earlier.stamps;
        }
    }

    /// For a position that has gone back: the evictions above it were left out.
    pub(super) fn forget_trims(&mut self) {
        self.stamps.iter_mut().for_each(|stamps| *stamps = TrimStamps::default());
    }

    /// Between rounds: whether it has every trim that its sources had in the last one.
    pub(super) fn has_all_trims(&self) -> bool {
        self.rounds > 0 && !self.stamps.as_ref().is_some_and(TrimStamps::has_more)
    }

    pub(super) const fn defer_copying(&mut self) {
        (self.is_deferred, self.is_near) = (true, true);
    }

    /// Begins a round, or probes the sources that have not answered the current one.
    pub(in crate::role) fn ask(
        &mut self,
        cx: &mut Cx<'_>,
        last_round: &mut u64,
        unusable: &BTreeSet<NodeId>,
    ) {
        assert!(self.trims.is_none(), "one round at a time");
        self.unusable.clone_from(unusable);
        let is_new = !self.is_asking || self.has_other_sources();
        if is_new {
            self.begin_round(cx, last_round);
        }
        for source in self.silent_sources() {
            if is_new || cx.has_bug(InjectedBug::CopyRepeated) {
                self.request(cx, source);
            } else {
                cx.send(source.with_role(Role::Node), self.epoch, PullProbe::new(cx.now.0));
            }
        }
        let patience = Duration::from_millis(cx.knobs.copy_ms) * PATIENCE_ROUNDS;
        cx.arm_after(
            LogTimer::Copies.key(),
            patience * (1 << self.transfer.resend_count.min(PATIENCE_DOUBLINGS_MAX)),
        );
    }

    /// Repeats a request if the probe was sent after it, because the response would have arrived by now.
    pub(in crate::role) fn take_probe_reply(
        &mut self,
        cx: &mut Cx<'_>,
        from: NodeId,
        reply: PullProbeReply,
    ) {
        let is_later = self.transfer.sent_at.get(&from).is_some_and(|at| *at < Time(reply.token));
        let source = self.silent_sources().into_iter().find(|source| source.node == from);
        if let Some(source) = source.filter(|_| self.is_asking && is_later) {
            self.transfer.resend_count += 1;
            self.request(cx, source);
        }
    }

    /// Records one source's response. Returns the round if this response completes it.
    pub(in crate::role) fn take_answer(
        &mut self,
        cx: &mut Cx<'_>,
        from: Endpoint,
        epoch: Epoch,
        CopiedPage { copied, evictions, trims_through, has_more_trims }: CopiedPage,
    ) -> Option<Round> {
        let is_asked = self.is_asking
            && epoch == self.epoch
            && copied.round == self.round
            && copied.after == self.at
            && self.asked.contains(&from);
        if !is_asked || cut(&copied).is_none() {
            return None;
        }
        self.transfer.received_bytes += copied.payload.len() as u64;
        if let Some(stamps) = self.stamps.as_mut().filter(|_| trims_through > TrimStamp(0)) {
            stamps.receive(from.node, trims_through, has_more_trims);
        }
        self.answers.insert(from.node, copied);
        for eviction in evictions {
            let furthest = self.evictions.entry(eviction.stream).or_insert(eviction);
            *furthest = core::cmp::max_by_key(*furthest, eviction, |of| of.last);
        }
        if self.answers.len() < self.asked.len() && !cx.has_bug(InjectedBug::FirstCopyOnly) {
            return None;
        }
        let answers = core::mem::take(&mut self.answers);
        self.is_asking = false;
        let damaged = answers.iter().filter(|(_, copied)| copied.is_damaged);
        let damaged = damaged.min_by_key(|(_, copied)| copied.through).map(|(node, _)| *node);
        if self.avoided.is_some() && damaged.is_none() {
            cx.mark(Mark::CatchUpElsewhere);
        }
        let is_damaged_again = self.avoided.is_some() && damaged.is_some();
        self.avoided = damaged;
        // The follower is near the end if the source with the lowest end has sent all that it has. A locked
        // source does not advance, however much more the others have.
        let end = answers.values().map(|copied| copied.through).min().unwrap_or(self.at);
        self.is_near = answers.values().any(|copied| copied.through == end && copied.is_all)
            && self.has_all_trims();
        self.retain(cx, &answers, end);
        self.not_before = self.transfer.end_round(cx);
        if is_damaged_again && end == self.at && self.is_live() {
            // Only a repair at a source helps now.
            let rest = Duration::from_millis(cx.knobs.copy_ms) * PATIENCE_ROUNDS;
            self.not_before = self.not_before.max(cx.now.plus(rest));
        }
        let evictions = core::mem::take(&mut self.evictions).into_values().collect();
        Some(Round { answers: answers.into_values().collect(), evictions, damaged })
    }

    /// Advances past a round that is being stored. Returns the new position.
    pub(super) fn advance(&mut self, answers: &[Copied]) -> Version {
        let through = answers.iter().map(|copied| copied.through).min().expect("somebody answered");
        let through = match &self.aim {
            Aim::Live => through,
            Aim::Return(plan, _) => through.min(plan.recovery_version),
        };
        assert!(through >= self.at, "{through} was copied after {}", self.at);
        self.at = through;
        self.stamps.iter_mut().for_each(|stamps| stamps.adopt(&self.asked));
        through
    }

    /// Advances past a round without storing it. Returns when the throttle allows the next round.
    pub(in crate::role) fn skip(&mut self, answers: &[Copied]) -> Time {
        self.at = answers.iter().map(|copied| copied.through).min().unwrap_or(self.at);
        self.not_before
    }

    /// Whether it follows the live epoch, so that all copied versions are certain (see `catch_up`).
    pub(in crate::role) fn is_live(&self) -> bool {
        self.aim == Aim::Live
    }

    /// Whether a newer epoch has locked this server since the catch-up began. That epoch has its own plan.
    pub(super) fn is_over(&self, locked: Epoch) -> bool {
        self.began_under < locked
    }

    /// The sources with a replica of `stream`, in order of preference.
    pub(in crate::role) fn holders(&self, stream: StreamId) -> Vec<Endpoint> {
        let whole: Vec<NodeId> = self.whole.iter().map(|server| server.node).collect();
        let places =
            placement::holders(stream, &self.seats, &whole, &self.others, self.replication);
        places.into_iter().map(|place| self.whole[place]).collect()
    }

    pub(in crate::role) fn waits(&self) -> String {
        let silent: Vec<String> =
            self.silent_sources().iter().map(|of| of.node.to_string()).collect();
        format!(
            "{} under {} at {}: {}",
            if self.selection == Selection::Gained { "copying new streams" } else { "catching up" },
            self.epoch,
            self.at,
            if self.is_asking {
                format!("copies of {}", silent.join(", "))
            } else {
                "the disk".to_owned()
            }
        )
    }

    fn begin_round(&mut self, cx: &Cx<'_>, last_round: &mut u64) {
        *last_round += 1;
        assert!(self.round < *last_round, "round {last_round} comes again");
        // An abandoned round delivered no trims, so it does not count for `wants_all_trims`.
        self.rounds += u64::from(!self.is_asking);
        self.round = *last_round;
        self.stamps.iter_mut().for_each(TrimStamps::begin_round);
        let is_alike = !self.has_other_sources();
        self.answers.retain(|_, retained| is_alike && retained.after == self.at);
        (self.asked, self.is_asking) = (self.sources(), true);
        let transfer = &mut self.transfer;
        (transfer.began, transfer.received_bytes, transfer.resend_count) = (cx.now, 0, 0);
        transfer.sent_at.clear();
    }

    fn request(&mut self, cx: &mut Cx<'_>, source: Endpoint) {
        let unasked = self.whole.iter().filter(|server| !self.asked.contains(server));
        let copy = Copy {
            round: self.round,
            node: cx.me.node,
            whole: self.asked.iter().map(|server| server.node).collect(),
            others: self.others.iter().copied().chain(unasked.map(|server| server.node)).collect(),
            replication: self.replication,
            seats: self.seats.clone(),
            wants_all_trims: self.wants_all_trims(),
            after: self.at,
            through: match &self.aim {
                Aim::Live => self.needed_through,
                Aim::Return(plan, _) => plan.recovery_version,
            },
        };
        self.transfer.sent_at.insert(source.node, cx.now);
        let sized = SizedCopy::new(copy, self.transfer.bytes_max(cx));
        let adopted = |stamps: &TrimStamps| stamps.adopted(&self.asked, source.node);
        let trims_after = self.stamps.as_ref().map_or(TrimStamp(u64::MAX), adopted);
        let trims_max =
            self.stamps.as_ref().map_or(0, |of| of.page_size(cx.knobs.copied_trims_min));
        let is_move = self.selection == Selection::Gained;
        cx.send(source, self.epoch, PagedCopy { sized, is_move, trims_after, trims_max });
    }

    /// Keeps the blocks above the end of the round.
    fn retain(&mut self, cx: &mut Cx<'_>, answers: &BTreeMap<NodeId, Copied>, end: Version) {
        for (node, copied) in answers.iter().filter(|(_, copied)| !copied.is_damaged) {
            let Some(mut rest) = after(copied, end) else { continue };
            // The source of a response from an earlier round may have more commits by now.
            rest.is_all &= copied.round == self.round;
            cx.mark(Mark::CopyRetained);
            self.answers.insert(*node, rest);
        }
    }

    /// The sources may have accepted trims below this server's position, during its absence or since. A
    /// return always requests all trims. These are final, because log servers accept none from their lock
    /// until the new epoch serves.
    fn wants_all_trims(&self) -> bool {
        self.rounds % TRIM_ROUNDS == 1 || !self.is_live()
    }

    fn silent_sources(&self) -> Vec<Endpoint> {
        self.asked.iter().copied().filter(|of| !self.answers.contains_key(&of.node)).collect()
    }

    fn has_other_sources(&self) -> bool {
        self.asked != self.sources()
    }

    /// The sources to ask now. An unusable or damaged one is skipped if the rest still cover every stream.
    fn sources(&self) -> Vec<Endpoint> {
        let (mut sources, mut unasked) = (self.whole.clone(), self.others.clone());
        let unusable = self.whole.iter().map(|of| of.node).filter(|of| self.unusable.contains(of));
        for node in unusable.chain(self.avoided) {
            let count = self.seats.domain_count(unasked.iter().copied().chain([node]));
            if count < usize::from(self.replication) {
                unasked.push(node);
                sources.retain(|source| source.node != node);
            }
        }
        sources
    }
}

impl Transfer {
    fn bytes_max(&self, cx: &Cx<'_>) -> u64 {
        let halvings = if cx.has_bug(InjectedBug::CopyRepeated) { 0 } else { self.halvings };
        (cx.knobs.pull_bytes_max >> halvings).max(1)
    }

    /// Adapts the size of requests. Returns when `copy_bytes_per_second` allows the next round.
    fn end_round(&mut self, cx: &Cx<'_>) -> Time {
        let took = cx.now.since(self.began);
        self.fastest = self.fastest.min(took);
        let transfer_time = took - self.fastest;
        if transfer_time > 2 * TRANSFER_TIME {
            self.halvings = (self.halvings + 1).min(HALVINGS_MAX);
        } else if transfer_time < TRANSFER_TIME && self.received_bytes >= self.bytes_max(cx) / 4 {
            self.halvings = self.halvings.saturating_sub(1);
        }
        let rest_us =
            self.received_bytes.saturating_mul(1_000_000) / cx.knobs.copy_bytes_per_second.max(1);
        cx.now.plus(Duration::from_micros(rest_us))
    }
}

/// The part of a response above `end`, if it has blocks there. Omits the trims, which this round adopts.
fn after(copied: &Copied, end: Version) -> Option<Copied> {
    let (taken, versions) =
        copied.versions.split_at(copied.versions.partition_point(|of| of.version <= end));
    if versions.is_empty() {
        return None;
    }
    let (taken, blocks) =
        copied.blocks.split_at(taken.iter().map(|of| of.block_count as usize).sum());
    let taken_bytes: usize = taken.iter().map(|block| block.bytes as usize).sum();
    Some(Copied {
        after: end,
        trims: Vec::new(),
        versions: versions.to_vec(),
        blocks: blocks.to_vec(),
        payload: copied.payload.contiguous().slice(taken_bytes..).into(),
        ..*copied
    })
}

/// The sources to copy from under `plan`, and the placement to name in requests.
fn sources_of(plan: &EpochPlan) -> (Sources, SlotMap) {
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
    // At a placement switch, the request describes the state just before the switch.
    configuration.domains.clone_from(&previous.domains);
    configuration.change = Some(PlacementChange {
        target: plan.placement(),
        is_spread: configuration.is_spread,
        prepared: plan.returning.iter().map(|of| (plan.seats.slot_of(*of), plan.epoch)).collect(),
        allows_single_replica: false,
    });
    let mut seats = plan.seats.clone();
    seats.configure(configuration);
    (previous, seats)
}

/// Splits a response's payload into block bodies. `None` if its counts, lengths or checksums are wrong.
pub(super) fn cut(copied: &Copied) -> Option<Vec<Payload>> {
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
