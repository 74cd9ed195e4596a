//! Repairs a corrupt block in place, with the body from the in-memory tail, another replica or the archive.
//!
//! ```text
//! a read by a pull, copy, fetch, id lookup or scrub fails --> queued, up to CORRUPT_BLOCKS_MAX
//!
//! queued --reread--> intact: the read error was transient                          --> forgotten
//!    ^        `----> corrupt --body in the tail-------------------------.
//!    |                  `--FetchBlock--> replica 1, 2 .. --FetchedBlock, compared--> write, reread --> repaired
//!    |                  `--no replica has it--> the archive, compared----^
//!    `--- after `mend_retry_ms`, if no replica has the block or it cannot be written safely yet
//! ```
//!
//! # Invariants
//! - I11: a server requests and serves only blocks that it knows to be committed. During a suffix check it
//!   cannot know, and relies on the requester.
//! - A fetched body is accepted only if it matches the index: stream, version, offsets, length and checksum.
//! - A corrupt block is forgotten once it is trimmed, because it will never be read again.
//!
//! A pull whose first version has a corrupt block waits up to `mend_wait_ms` for the repair, if a source for
//! the body exists. Otherwise, or after that time, it is refused as `corrupt`, and the consumer tries another
//! replica.

use core::time::Duration;
use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use common::archive::{Read, Request, Response};
use common::message::{FetchBlock, FetchedBlock, Pull, PulledBlock};
use common::{
    Code, Cx, Endpoint, Epoch, InjectedBug, Mark, NodeId, Note, Payload, Peer, RequestId, Role,
    SegmentId, StreamId, Time, Version,
};

use crate::format::meta::RELEASED;
use crate::log::index::BlockRef;
use crate::log::{Log, ReadFailure, ReadId, RepairId, RepairOutcome};
use crate::role::LogServer;
use crate::role::archive::Then;
use crate::timer::LogTimer;

/// The maximum number of tracked corrupt blocks. Further ones are found again by later reads.
const CORRUPT_BLOCKS_MAX: usize = 1024;
/// The maximum number of concurrent repairs, each in a different segment.
const REPAIRS_MAX: usize = 4;
/// The timeout of a fetch doubles after each timeout, at most this many times.
const PATIENCE_DOUBLINGS_MAX: u32 = 6;
/// The maximum number of concurrent reads for other log servers. Further requests are dropped and retried.
const FETCHES_READING_MAX: usize = 8;
/// The maximum number of corrupt blocks that `status` lists.
const NAMED_MAX: usize = 16;

/// A block, by its stream and its version.
type Place = (StreamId, Version);

/// The kind of read that found the corruption.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(in crate::role) enum Finder {
    Pull,
    /// For this log server.
    Copy(Endpoint),
    Fetch,
    Scrub,
    Ids,
}

/// A block that waits for repair, or is being repaired.
#[derive(Clone, Debug)]
struct CorruptBlock {
    block: BlockRef,
    found_by: Finder,
    what: String,
    since: Time,
    step: Step,
    /// The number of fetches that timed out. A link's round trip may exceed the initial timeout.
    late: u32,
    /// The log servers that failed to copy the block. They may have it from an earlier attempt.
    requesters: BTreeMap<NodeId, Endpoint>,
}

#[derive(Clone, Debug)]
enum Step {
    Queued,
    Looking,
    Asking { id: RepairId, number: u64, holder: Endpoint, rest: Vec<Endpoint>, deadline: Time },
    AskingArchive,
    Writing { from: NodeId },
}

/// A pull that waits for a repair.
#[derive(Clone, Debug)]
struct Held {
    from: Endpoint,
    pull: Pull,
    place: Place,
    deadline: Time,
    detail: String,
}

/// A block that is read for another log server.
#[derive(Clone, Debug)]
struct Fetching {
    from: Endpoint,
    epoch: Epoch,
    number: u64,
    place: Place,
    block: BlockRef,
}

/// The corrupt blocks, their repairs, and the fetches served to other log servers.
#[derive(Clone, Debug, Default)]
pub(in crate::role) struct Repairs {
    /// The first segment whose index and frames are both damaged.
    unreadable: Option<SegmentId>,
    corrupt_blocks: BTreeMap<Place, CorruptBlock>,
    queue: BTreeSet<(Time, Place)>,
    under_way: BTreeMap<RepairId, Place>,
    held: Vec<Held>,
    fetching: BTreeMap<ReadId, Fetching>,
    next_number: u64,
    repaired: u64,
    armed: Option<Time>,
}

/// The state of block repair, for status pages.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct RepairStatus {
    /// Corrupt blocks that are not repaired yet.
    pub damaged: u64,
    /// Blocks repaired by this incarnation.
    pub mended: u64,
    /// Pulls that wait for a repair.
    pub pulls_waiting: u64,
    /// Some of the corrupt blocks. Each has the time of discovery, and a text with its location, the error,
    /// the kind of read that found it, and the state of its repair.
    pub blocks: Vec<(Time, String)>,
}

impl Repairs {
    pub(in crate::role) fn is_fetching(&self, id: ReadId) -> bool {
        self.fetching.contains_key(&id)
    }

    pub(in crate::role) fn held_count(&self) -> usize {
        self.held.len()
    }

    /// Drops the held pulls of a disconnected peer.
    pub(in crate::role) fn forget(&mut self, peer: Peer) {
        self.held.retain(|held| held.from.peer() != peer);
    }

    pub(in crate::role) fn status(&self) -> RepairStatus {
        let named = self.corrupt_blocks.iter().take(NAMED_MAX);
        let named = named.map(|((stream, version), corrupt_block)| {
            let CorruptBlock { block, found_by, what, since, step, .. } = corrupt_block;
            let waits = match step {
                Step::Queued => "waits for somebody who has it".to_owned(),
                Step::Looking => "is looked at again".to_owned(),
                Step::Asking { holder, .. } => format!("{} is asked for it", holder.node),
                Step::AskingArchive => "the archive is asked for it".to_owned(),
                Step::Writing { .. } => "is written".to_owned(),
            };
            let segment = block.segment;
            let text = format!(
                "{stream} at {version} in segment {segment}: {what}; met by a {}; {waits}",
                found_by.word()
            );
            (*since, text)
        });
        RepairStatus {
            damaged: self.corrupt_blocks.len() as u64,
            mended: self.repaired,
            pulls_waiting: self.held.len() as u64,
            blocks: named.collect(),
        }
    }

    pub(in crate::role) fn damaged_segments(&self, log: &Log) -> impl Iterator<Item = SegmentId> {
        self.corrupt_blocks.values().map(|found| found.block.segment).chain(self.unreadable(log))
    }

    pub(in crate::role) fn note_unreadable(&mut self, log: &Log, segment: SegmentId) {
        self.unreadable = Some(self.unreadable(log).map_or(segment, |other| other.min(segment)));
    }

    pub(in crate::role) fn unreadable(&self, log: &Log) -> Option<SegmentId> {
        self.unreadable.filter(|id| log.store().segment_from(*id) == Some(*id))
    }

    /// Queues the blocks of a failed read for repair. Returns the number of newly queued blocks.
    pub(in crate::role) fn find_damage(
        &mut self,
        cx: &mut Cx<'_>,
        log: &Log,
        failures: &[ReadFailure],
        found_by: Finder,
    ) -> u64 {
        let mut new = 0;
        for failure in failures {
            let (stream, block) = (failure.stream, failure.block);
            let place = (stream, block.version);
            if !log.store().is_live(stream, &block) {
                continue;
            }
            let is_known = self.corrupt_blocks.contains_key(&place);
            if !is_known && self.corrupt_blocks.len() >= CORRUPT_BLOCKS_MAX {
                continue;
            }
            let corrupt_block = self.corrupt_blocks.entry(place).or_insert_with(|| CorruptBlock {
                block,
                found_by,
                what: failure.what.clone(),
                since: cx.now,
                step: Step::Queued,
                late: 0,
                requesters: BTreeMap::new(),
            });
            if let Finder::Copy(requester) = found_by {
                corrupt_block.requesters.insert(requester.node, requester);
            }
            if !is_known {
                cx.note(Note::Warning { code: "corrupt_block", detail: failure.to_string() });
                self.queue.insert((cx.now, place));
                new += 1;
            }
        }
        new
    }

    fn write_body(
        &mut self,
        cx: &mut Cx<'_>,
        log: &mut Log,
        id: RepairId,
        place: Place,
        body: Bytes,
        from: NodeId,
    ) {
        let corrupt_block =
            self.corrupt_blocks.get_mut(&place).expect("a repair is of a corrupt block");
        assert!(
            matches!(corrupt_block.step, Step::Looking | Step::Asking { .. } | Step::AskingArchive),
            "{} at {} is written once",
            place.0,
            place.1
        );
        corrupt_block.step = Step::Writing { from };
        log.repair(cx, id, body);
    }

    fn postpone(&mut self, cx: &Cx<'_>, log: &mut Log, id: RepairId, place: Place) {
        log.drop_repair(id);
        self.under_way.remove(&id);
        self.queue_again(place, retry_at(cx));
    }

    /// Handles the archive's response to a repair. The block may not be archived yet.
    pub(in crate::role) fn handle_archived_block(
        &mut self,
        cx: &mut Cx<'_>,
        log: &mut Log,
        id: RepairId,
        response: Response,
    ) {
        let place = self.under_way[&id];
        let expected = entry_of(place.0, &self.corrupt_blocks[&place].block);
        let Response::Blocks(_, blocks) = response else {
            return self.postpone(cx, log, id, place);
        };
        match blocks.into_iter().find(|of| (of.version, of.entry) == (place.1, expected)) {
            Some(found) => {
                cx.mark(Mark::RepairedFromArchive);
                self.write_body(cx, log, id, place, found.body, cx.me.node);
            }
            None => self.postpone(cx, log, id, place),
        }
    }

    /// Handles the completion of a fetch's read.
    pub(in crate::role) fn handle_fetch_read(
        &mut self,
        cx: &mut Cx<'_>,
        log: &Log,
        id: ReadId,
        result: Result<Vec<Bytes>, Vec<ReadFailure>>,
    ) {
        let fetching = self.fetching.remove(&id).expect("it was looked at");
        match result {
            Ok(mut bodies) => {
                let body = bodies.pop().expect("one block was read");
                answer_fetch(cx, &fetching, body.into());
            }
            Err(failures) => {
                self.find_damage(cx, log, &failures, Finder::Fetch);
                let Fetching { from, epoch, number, place: (_, version), .. } = fetching;
                cx.send(from, epoch, FetchedBlock { number, version, ..nothing() });
            }
        }
    }

    pub(in crate::role) fn check(&self, repairs_on_disk: usize) {
        assert!(
            self.corrupt_blocks.len() <= CORRUPT_BLOCKS_MAX,
            "{} corrupt blocks",
            self.corrupt_blocks.len()
        );
        assert!(self.under_way.len() <= REPAIRS_MAX, "{} repairs", self.under_way.len());
        assert_eq!(self.under_way.len(), repairs_on_disk, "each repair is of a corrupt block");
        assert_eq!(
            self.queue.len() + self.under_way.len(),
            self.corrupt_blocks.len(),
            "a corrupt block waits or is repaired"
        );
        let segments =
            self.under_way.values().map(|place| self.corrupt_blocks[place].block.segment);
        let segments: BTreeSet<SegmentId> = segments.collect();
        assert_eq!(segments.len(), self.under_way.len(), "one repair at a time in a segment");
        assert!(self.fetching.len() <= FETCHES_READING_MAX, "{} fetched", self.fetching.len());
    }

    fn queue_again(&mut self, place: Place, at: Time) {
        let corrupt_block =
            self.corrupt_blocks.get_mut(&place).expect("a corrupt block that is queued is known");
        corrupt_block.step = Step::Queued;
        self.queue.insert((at, place));
    }

    /// The repair that may begin next. A segment has one repair at a time, because blocks may share pages.
    fn next_queued(&self) -> Option<(Time, Place)> {
        if self.under_way.len() >= REPAIRS_MAX {
            return None;
        }
        let segment = |place: &Place| self.corrupt_blocks[place].block.segment;
        let is_busy = |id: SegmentId| self.under_way.values().any(|other| segment(other) == id);
        self.queue.iter().find(|(_, place)| !is_busy(segment(place))).copied()
    }

    /// The earliest retry time or deadline.
    fn next_at(&self) -> Option<Time> {
        let queued = self.next_queued().map(|(at, _)| at);
        let asking =
            self.under_way.values().filter_map(|place| match self.corrupt_blocks[place].step {
                Step::Asking { deadline, .. } => Some(deadline),
                Step::Queued | Step::Looking | Step::AskingArchive | Step::Writing { .. } => None,
            });
        asking.chain(queued).chain(self.held.iter().map(|held| held.deadline)).min()
    }
}

impl Finder {
    const fn word(self) -> &'static str {
        match self {
            Self::Pull => "pull",
            Self::Copy(_) => "copy",
            Self::Fetch => "fetch",
            Self::Ids => "ids",
            Self::Scrub => "scrub",
        }
    }
}

impl LogServer {
    /// Holds a pull whose first version has a corrupt block until the repair, or refuses it.
    pub(in crate::role) fn hold_pull(
        &mut self,
        cx: &mut Cx<'_>,
        from: Endpoint,
        pull: Pull,
        failure: &ReadFailure,
    ) {
        let place = (failure.stream, failure.block.version);
        let count = self.pulls.count() + self.repairs.held.len();
        let may_wait = self.repairs.corrupt_blocks.contains_key(&place)
            && self.has_source(cx, failure.stream, failure.block.version)
            && (count as u64) < cx.knobs.pulls_waiting_max;
        let detail = failure.to_string();
        if !may_wait {
            return self.epochs.refuse(cx, from, pull.request, Code::Corrupt, detail);
        }
        let deadline = cx.now.plus(Duration::from_millis(cx.knobs.mend_wait_ms));
        self.repairs.held.push(Held { from, pull, place, deadline, detail });
    }

    /// Whether the tail, another replica or the archive may have the block's body.
    fn has_source(&self, cx: &Cx<'_>, stream: StreamId, version: Version) -> bool {
        self.log.tail().body(stream, version).is_some()
            || (version <= self.log.served_limit()
                && (self.archive.is_set || !self.sources(cx, (stream, version)).is_empty()))
    }

    /// The other log servers that may have a corrupt block, its replicas first.
    fn sources(&self, cx: &Cx<'_>, place: Place) -> Vec<Endpoint> {
        let (stream, _) = place;
        let mut sources = match (self.epochs.generation(), self.copying.follower()) {
            (Some(generation), _) => generation.holders(stream),
            (None, Some(follower)) => follower.holders(stream),
            (None, None) => Vec::new(),
        };
        for requester in self.repairs.corrupt_blocks[&place].requesters.values() {
            if sources.iter().all(|source| source.node != requester.node) {
                sources.push(*requester);
            }
        }
        sources.retain(|source| source.node != cx.me.node);
        sources
    }

    /// Begins the repairs that are due.
    pub(in crate::role) fn progress_repairs(&mut self, cx: &mut Cx<'_>) {
        if !self.log.is_open() || self.log.is_stopping() {
            return;
        }
        while let Some((at, place)) = self.repairs.next_queued().filter(|(at, _)| *at <= cx.now) {
            self.repairs.queue.remove(&(at, place));
            self.begin_repair(cx, place);
        }
        let next = self.repairs.next_at();
        if next != self.repairs.armed {
            self.repairs.armed = next;
            match next {
                Some(at) => cx.arm(LogTimer::Repairs.key(), at),
                None => cx.disarm(LogTimer::Repairs.key()),
            }
        }
    }

    fn begin_repair(&mut self, cx: &mut Cx<'_>, (stream, version): Place) {
        let place = (stream, version);
        let corrupt_block = &self.repairs.corrupt_blocks[&place];
        if !self.log.store().is_live(stream, &corrupt_block.block) {
            return self.heal(cx, place);
        }
        let is_durable = version <= self.log.durable();
        if !is_durable || !self.has_source(cx, stream, version) {
            return self.repairs.queue_again(place, retry_at(cx));
        }
        let id = self.log.look(cx, stream, corrupt_block.block);
        self.repairs.under_way.insert(id, place);
        self.repairs.corrupt_blocks.get_mut(&place).expect("it was just there").step =
            Step::Looking;
    }

    /// Handles the outcome of a repair's disk operation.
    pub(in crate::role) fn handle_repair(
        &mut self,
        cx: &mut Cx<'_>,
        id: RepairId,
        outcome: RepairOutcome,
    ) {
        let place = self.repairs.under_way[&id];
        let (stream, version) = place;
        match outcome {
            RepairOutcome::Damaged => self.find_body(cx, id, place),
            RepairOutcome::Sound => {
                cx.mark(Mark::MendNotNeeded);
                self.repairs.under_way.remove(&id);
                self.heal(cx, place);
            }
            RepairOutcome::Repaired => {
                let Step::Writing { from } = self.repairs.corrupt_blocks[&place].step else {
                    panic!("{stream} at {version} was repaired and not written")
                };
                cx.mark(Mark::Mended);
                cx.note(Note::Mended { stream, version, from });
                self.repairs.repaired += 1;
                self.repairs.under_way.remove(&id);
                self.heal(cx, place);
            }
            RepairOutcome::Unsealed | RepairOutcome::Failed => {
                self.repairs.under_way.remove(&id);
                self.repairs.queue_again(place, retry_at(cx));
            }
        }
    }

    fn find_body(&mut self, cx: &mut Cx<'_>, id: RepairId, place: Place) {
        let (stream, version) = place;
        if let Some(body) = self.log.tail().body(stream, version) {
            cx.mark(Mark::MendedFromTail);
            let body = body.contiguous();
            return self.repairs.write_body(cx, &mut self.log, id, place, body, cx.me.node);
        }
        let sources = self.sources(cx, place);
        self.ask_next(cx, id, place, sources);
    }

    fn ask_next(&mut self, cx: &mut Cx<'_>, id: RepairId, place: Place, mut rest: Vec<Endpoint>) {
        let (stream, version) = place;
        if version > self.log.served_limit() || (rest.is_empty() && !self.archive.is_set) {
            return self.repairs.postpone(cx, &mut self.log, id, place);
        }
        if rest.is_empty() {
            self.repairs.corrupt_blocks.get_mut(&place).expect("it is being repaired").step =
                Step::AskingArchive;
            let read = Read::new(vec![(stream, version.minus_saturating(1))], version, 1);
            return self.archive.ask(cx, &self.epochs, Request::Read(read), Then::Repair(id));
        }
        let holder = rest.remove(0);
        let number = self.repairs.next_number;
        self.repairs.next_number += 1;
        let corrupt_block =
            self.repairs.corrupt_blocks.get_mut(&place).expect("a repair is of a corrupt block");
        let patience_ms = cx.knobs.retransmit_ms << corrupt_block.late.min(PATIENCE_DOUBLINGS_MAX);
        let deadline = cx.now.plus(Duration::from_millis(patience_ms));
        assert!(
            corrupt_block.block.version == version && holder.node != cx.me.node,
            "{version} is asked of {holder:?} for {:?}",
            corrupt_block.block
        );
        corrupt_block.step = Step::Asking { id, number, holder, rest, deadline };
        cx.send(holder, self.epochs.current(), FetchBlock { number, stream, version });
    }

    /// Handles another replica's response to `FetchBlock`.
    pub(in crate::role) fn handle_fetched(
        &mut self,
        cx: &mut Cx<'_>,
        from: Endpoint,
        fetched: &FetchedBlock,
    ) {
        let asked = self.repairs.under_way.values().find_map(|place| {
            match &self.repairs.corrupt_blocks[place].step {
                Step::Asking { id, number, holder, rest, .. }
                    if *number == fetched.number && *holder == from =>
                {
                    Some((*place, *id, rest.clone()))
                }
                _ => None,
            }
        });
        let Some((place, id, rest)) = asked else { return };
        let block = self.repairs.corrupt_blocks[&place].block;
        let mut body = fetched.payload.contiguous();
        let is_same = fetched.block.is_some_and(|found| is_same(place, &block, &found, fetched));
        if cx.has_bug(InjectedBug::MendUncompared) && fetched.block.is_some() {
            let mut taken = body.to_vec();
            taken.resize(block.bytes as usize, 0);
            body = taken.into();
        } else if !is_same {
            if let Some(found) = fetched.block {
                let detail = format!("{} has {found:?}, here it is {block:?}", from.node);
                cx.note(Note::Warning { code: "mend_refused", detail });
            }
            if fetched.trimmed_through >= block.version {
                self.trim_like_another(cx, place.0, fetched.trimmed_through);
            }
            return self.ask_next(cx, id, place, rest);
        }
        if self.sources(cx, place).first() != Some(&from) {
            cx.mark(Mark::MendElsewhere);
        }
        self.repairs.write_body(cx, &mut self.log, id, place, body, from.node);
    }

    /// Forgets a block that is intact again or no longer live, and serves the pulls that waited for it.
    fn heal(&mut self, cx: &mut Cx<'_>, place: Place) {
        self.repairs.corrupt_blocks.remove(&place).expect("a corrupt block is repaired once");
        let (healed, held): (Vec<Held>, Vec<Held>) = core::mem::take(&mut self.repairs.held)
            .into_iter()
            .partition(|held| held.place == place);
        self.repairs.held = held;
        for held in healed {
            cx.mark(Mark::MendAwaited);
            self.serve_again(cx, held.from, held.pull);
        }
    }

    pub(in crate::role) fn handle_repairs_timer(&mut self, cx: &mut Cx<'_>) {
        self.repairs.armed = None;
        let late = |place: &Place| match &self.repairs.corrupt_blocks[place].step {
            Step::Asking { id, rest, deadline, .. } if *deadline <= cx.now => {
                Some((*id, *place, rest.clone()))
            }
            _ => None,
        };
        let late: Vec<_> = self.repairs.under_way.values().filter_map(late).collect();
        for (id, place, rest) in late {
            self.repairs
                .corrupt_blocks
                .get_mut(&place)
                .expect("a repair is of a corrupt block")
                .late += 1;
            self.ask_next(cx, id, place, rest);
        }
        let (late, held): (Vec<Held>, Vec<Held>) = core::mem::take(&mut self.repairs.held)
            .into_iter()
            .partition(|held| held.deadline <= cx.now);
        self.repairs.held = held;
        for held in late {
            self.epochs.refuse(cx, held.from, held.pull.request, Code::Corrupt, held.detail);
        }
    }

    /// Serves a block to a log server whose own replica of it is corrupt.
    pub(in crate::role) fn handle_fetch(
        &mut self,
        cx: &mut Cx<'_>,
        from: Endpoint,
        epoch: Epoch,
        fetch: FetchBlock,
    ) {
        if from.role != Role::LogServer {
            let detail = format!("{from:?} is no log server");
            return self.epochs.refuse(cx, from, RequestId::ZERO, Code::Malformed, detail);
        }
        let FetchBlock { number, stream, version } = fetch;
        // I11: a recovery may still drop versions above the served limit, on either server.
        let may_serve = version <= self.log.served_limit() || self.copying.suffix_check().is_some();
        let mut block = match self.log.store().block(stream, version) {
            Ok(block) => block.filter(|_| may_serve),
            Err(missing) => return self.suspend_request(cx, missing, (from, epoch), fetch),
        };
        if cx.has_bug(InjectedBug::MendUncompared) {
            let other = self.log.index().blocks_after(stream, version).next();
            block =
                other.copied().filter(|other| other.version <= self.log.served_limit()).or(block);
        }
        let Some(block) = block else {
            let here = self.log.store().trimmed_through(stream);
            let trimmed_through =
                if (version..RELEASED).contains(&here) { here } else { Version::ZERO };
            let none = FetchedBlock { number, version, trimmed_through, ..nothing() };
            return cx.send(from, epoch, none);
        };
        let fetching = Fetching { from, epoch, number, place: (stream, version), block };
        if let Some(body) = self.log.tail().body(stream, block.version) {
            return answer_fetch(cx, &fetching, body.clone());
        }
        if self.repairs.fetching.len() < FETCHES_READING_MAX {
            let id = self.log.read(cx, vec![(stream, block)]);
            self.repairs.fetching.insert(id, fetching);
        }
    }
}

fn answer_fetch(cx: &mut Cx<'_>, fetching: &Fetching, payload: Payload) {
    let Fetching { from, epoch, number, place: (stream, version), block } = *fetching;
    let block = Some(entry_of(stream, &block));
    cx.send(from, epoch, FetchedBlock { number, version, block, payload, ..nothing() });
}

/// A response without a block. The caller fills in the request's number and version.
fn nothing() -> FetchedBlock {
    FetchedBlock {
        number: 0,
        version: Version::ZERO,
        block: None,
        trimmed_through: Version::ZERO,
        payload: Payload::new(),
    }
}

/// Whether a response matches the block's entry in the local index.
fn is_same(place: Place, block: &BlockRef, found: &PulledBlock, fetched: &FetchedBlock) -> bool {
    fetched.version == place.1
        && *found == entry_of(place.0, block)
        && fetched.payload.len() == block.bytes as usize
        && crc32c::crc32c(&fetched.payload.contiguous()) == block.checksum
}

const fn entry_of(stream: StreamId, block: &BlockRef) -> PulledBlock {
    let BlockRef { base_offset, record_count, bytes, checksum, .. } = *block;
    PulledBlock { stream, base_offset, record_count, bytes, checksum }
}

fn retry_at(cx: &Cx<'_>) -> Time {
    cx.now.plus(Duration::from_millis(cx.knobs.mend_retry_ms))
}

/// Responds without a block, because the index that locates it is unreadable.
pub(in crate::role) fn fetch_damaged(
    cx: &mut Cx<'_>,
    to: Endpoint,
    epoch: Epoch,
    fetch: FetchBlock,
) {
    let FetchBlock { number, version, .. } = fetch;
    cx.send(to, epoch, FetchedBlock { number, version, ..nothing() });
}
