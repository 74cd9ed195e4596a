//! Serves `Copy` requests, with which a log server fetches the versions that it has missed.
//!
//! Each of the requester's streams is sent by one source: its first replica among the servers in
//! `Copy::whole`.
//!
//! ```text
//! Copy { after, through } --> select the requester's streams for which this server is the source
//!                             whole versions above `after` --> Copied, from the tail or from disk
//! ```
//!
//! Evicted blocks are not copied. The requester adopts their eviction instead.
//!
//! A served version is either committed (I11), or at or below the recovery version of the requester's plan.
//! In the second case, a leader has chosen that recovery version, and this server has all versions through
//! it. If that epoch is abandoned, the requester drops those versions again (see `catch_up`).

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use common::archive::Eviction;
use common::message::{Copied, CopiedTrim, CopiedWithEvictions, Copy, SizedCopy};
use common::{
    Code, Cx, Endpoint, Epoch, InjectedBug, NodeId, RequestId, StreamId, Version, placement,
};

use super::block::Finder;
use super::follower::Selection;
use super::rebuild::report_damage;
use crate::format::meta::{RELEASED, StreamTrim};
use crate::log::{Log, ReadFailure, ReadId};
use crate::role::LogServer;
use crate::role::pull::gather::{Gathered, Room, gather, has_in_tail, join};

/// The maximum number of copies that read from disk at once. Further requests are dropped and retried.
const COPIES_READING_MAX: usize = 8;

/// A response whose bodies are being read from disk.
#[derive(Clone, Debug)]
struct Reading {
    requester: Requester,
    copied: Copied,
    answer: Gathered,
}

/// The receiver of a response, and the evictions that it must adopt with it.
#[derive(Clone, Debug)]
struct Requester {
    to: Endpoint,
    epoch: Epoch,
    evictions: Vec<Eviction>,
}

impl Requester {
    fn send(self, cx: &mut Cx<'_>, copied: Copied) {
        if self.evictions.is_empty() {
            cx.send(self.to, self.epoch, copied);
        } else {
            cx.send(self.to, self.epoch, CopiedWithEvictions::new(copied, self.evictions));
        }
    }
}

/// The state of the copies that this server sends.
#[derive(Clone, Debug, Default)]
pub(in crate::role) struct Copies {
    reading: BTreeMap<ReadId, Reading>,
    /// By requester, of one epoch. Selecting computes the replicas of every stream.
    selected: BTreeMap<NodeId, Selected>,
}

/// The streams for a request, and everything that they depend on.
#[derive(Clone, Debug)]
struct Selected {
    epoch: Epoch,
    selection: Selection,
    copy: Copy,
    stream_count: usize,
    streams: Arc<[StreamId]>,
}

impl Copies {
    pub(in crate::role) fn is_reading(&self, id: ReadId) -> bool {
        self.reading.contains_key(&id)
    }

    pub(in crate::role) fn reading_count(&self) -> usize {
        self.reading.len()
    }

    fn cached_share(
        &mut self,
        cx: &Cx<'_>,
        log: &Log,
        epoch: Epoch,
        copy: &Copy,
        selection: Selection,
    ) -> Arc<[StreamId]> {
        // A log's index never forgets a stream.
        let stream_count = log.index().stream_count();
        let is_valid = |of: &&Selected| {
            let Copy { whole, others, replication, seats, .. } = &of.copy;
            (of.epoch, of.selection, of.stream_count) == (epoch, selection, stream_count)
                && (whole, others, *replication, seats)
                    == (&copy.whole, &copy.others, copy.replication, &copy.seats)
        };
        if let Some(selected) = self.selected.get(&copy.node).filter(is_valid) {
            return Arc::clone(&selected.streams);
        }
        let streams: Arc<[StreamId]> = share(cx, log, copy, selection).into();
        let selected = Selected {
            epoch,
            selection,
            copy: copy.clone(),
            stream_count,
            streams: Arc::clone(&streams),
        };
        self.selected.retain(|_, of| of.epoch == epoch);
        self.selected.insert(copy.node, selected);
        streams
    }

    pub(in crate::role) fn check(&self) {
        assert!(self.reading.len() <= COPIES_READING_MAX, "{} copies read", self.reading.len());
    }
}

impl LogServer {
    pub(in crate::role) fn handle_copy(
        &mut self,
        cx: &mut Cx<'_>,
        from: Endpoint,
        epoch: Epoch,
        (copy, selection): (&Copy, Selection),
        bytes_max: u64,
    ) {
        // I18: this log may have stopped receiving streams that the requester expects here.
        if self.epochs.is_before_change(epoch) {
            return;
        }
        let is_expected = match selection {
            Selection::Assigned => {
                copy.others.contains(&copy.node) || copy.seats.is_prepared(copy.node)
            }
            Selection::Gained => copy.seats.configuration().change.is_some(),
        };
        let is_sound = copy.whole.contains(&cx.me.node)
            && is_expected
            && copy.seats.domain_count(copy.others.iter().copied()) < usize::from(copy.replication);
        if !is_sound {
            let detail = format!("{copy:?} is not for {}", cx.me.node);
            return self.epochs.refuse(cx, from, RequestId::ZERO, Code::Malformed, detail);
        }
        // A returning server must learn of every trim. A locked server accepts no new trims, so its list is
        // final once the waiting ones are applied. A server that only follows needs no such wait, because it
        // requests all trims again when it returns.
        let is_returning = copy.through > Version::ZERO;
        let may_miss_a_trim = is_returning && self.trims.waiting_count() > 0;
        let is_repeat = self
            .copies
            .reading
            .values()
            .any(|of| of.requester.to == from && of.copied.round == copy.round);
        if self.copies.reading.len() >= COPIES_READING_MAX || may_miss_a_trim || is_repeat {
            return;
        }
        let streams = self.copies.cached_share(cx, &self.log, epoch, copy, selection);
        let all = cx.has_bug(InjectedBug::CopyUncommitted);
        let through = if all { self.log.durable() } else { copy.through };
        let limit = self.log.served_limit().max(through.min(self.log.durable()));
        let bytes_max = bytes_max.clamp(1, cx.knobs.pull_bytes_max.max(1));
        let mut answer = match gather(&self.log, &streams, copy.after, limit, bytes_max) {
            Ok(answer) => answer,
            Err(missing) => {
                return self.suspend_request(
                    cx,
                    missing,
                    (from, epoch),
                    selection.request(SizedCopy::new(copy.clone(), bytes_max)),
                );
            }
        };
        let is_in_tail = has_in_tail(&self.log, &answer);
        if !is_in_tail {
            answer.split_off(Room::of_answer(bytes_max));
        }
        assert!(
            answer.through >= copy.after && answer.blocks.iter().all(|(_, b)| b.version <= limit),
            "I11: {} to {} is copied below {limit}",
            copy.after,
            answer.through
        );
        let copied = Copied {
            round: copy.round,
            after: copy.after,
            through: answer.through,
            is_all: answer.through >= limit,
            is_damaged: false,
            trims: trims_of(&self.log, &streams, copy),
            versions: Vec::new(),
            blocks: Vec::new(),
            payload: common::Payload::new(),
        };
        let evictions = self.log.store().evicted_after(&streams, copy.after).copied().collect();
        let requester = Requester { to: from, epoch, evictions };
        if is_in_tail {
            return answer_copy(cx, &self.log, requester, copied, answer, &BTreeMap::new());
        }
        let id = self.log.read(cx, answer.blocks.clone());
        self.copies.reading.insert(id, Reading { requester, copied, answer });
    }

    /// Handles the completion of a copy's read. The response ends before a corrupt block, which another
    /// replica may still have.
    pub(in crate::role) fn handle_copy_read(
        &mut self,
        cx: &mut Cx<'_>,
        id: ReadId,
        result: Result<Vec<Bytes>, Vec<ReadFailure>>,
    ) {
        let Reading { requester, copied, answer } =
            self.copies.reading.remove(&id).expect("it was looked at");
        match result {
            Ok(bodies) => {
                let bodies = answer.bodies(bodies);
                answer_copy(cx, &self.log, requester, copied, answer, &bodies);
            }
            Err(failures) => {
                self.repairs.find_damage(cx, &self.log, &failures, Finder::Copy(requester.to));
                let failure = &failures[0];
                if failure.block.version > self.log.served_limit() {
                    report_damage(cx, &self.epochs);
                }
                let copied = Copied { is_all: false, is_damaged: true, ..copied };
                match answer.before(failure.block.version) {
                    Some(answer) if self.log.has_segments_of(&answer.blocks) => {
                        let id = self.log.read(cx, answer.blocks.clone());
                        let reading = Reading { requester, copied, answer };
                        self.copies.reading.insert(id, reading);
                    }
                    // The earlier blocks were trimmed meanwhile. The response to the next request has that
                    // trim.
                    Some(_) => {
                        let nothing = Copied { through: copied.after, ..copied };
                        requester.send(cx, nothing);
                    }
                    None => {
                        let through = failure.block.version.minus_saturating(1).max(copied.after);
                        requester.send(cx, Copied { through, ..copied });
                    }
                }
            }
        }
    }
}

/// The requester's streams for which this server is the source, in ascending order.
fn share(cx: &Cx<'_>, log: &Log, copy: &Copy, selection: Selection) -> Vec<StreamId> {
    let all: Vec<_> = copy.whole.iter().chain(&copy.others).copied().collect();
    let is_asked = |stream: StreamId| {
        let holders = placement::holders(stream, &copy.seats, &all, &[], copy.replication);
        let Copy { seats, whole, others, replication, .. } = copy;
        let first = placement::holders(stream, seats, whole, others, *replication);
        let count = if cx.has_bug(InjectedBug::CopyLess) { 1 } else { holders.len() };
        let holds = holders.iter().take(count).any(|place| all[*place] == copy.node);
        let (configuration, slot) = (seats.configuration(), seats.slot_of(copy.node));
        let is_selected = match (selection, &configuration.change) {
            (Selection::Gained, Some(change)) => !holds && change.target.holds(slot, stream),
            _ => holds || configuration.will_hold(slot, stream),
        };
        is_selected && first.first().is_some_and(|place| copy.whole[*place] == cx.me.node)
    };
    let streams = log.index().streams().map(|(stream, _)| stream);
    streams.filter(|stream| is_asked(*stream)).collect()
}

fn trims_of(log: &Log, streams: &[StreamId], copy: &Copy) -> Vec<CopiedTrim> {
    let after = if copy.wants_all_trims { Version::ZERO } else { copy.after };
    let entries = streams.iter().filter_map(|stream| {
        let StreamTrim { through, first_offset, .. } = log.store().trim_of(*stream)?;
        (through > after && through != RELEASED).then_some(CopiedTrim {
            stream: *stream,
            through,
            first_offset,
        })
    });
    entries.collect()
}

/// Reports that the index of the requested versions is unreadable, so that the requester tries another
/// replica.
pub(in crate::role) fn copy_damaged(
    cx: &mut Cx<'_>,
    log: &Log,
    to: Endpoint,
    epoch: Epoch,
    (copy, selection): (&Copy, Selection),
) {
    let copied = Copied {
        round: copy.round,
        after: copy.after,
        through: copy.after,
        is_all: false,
        is_damaged: true,
        trims: trims_of(log, &share(cx, log, copy, selection), copy),
        versions: Vec::new(),
        blocks: Vec::new(),
        payload: common::Payload::new(),
    };
    cx.send(to, epoch, copied);
}

fn answer_copy(
    cx: &mut Cx<'_>,
    log: &Log,
    requester: Requester,
    copied: Copied,
    answer: Gathered,
    bodies: &BTreeMap<(StreamId, Version), Bytes>,
) {
    let (blocks, payload) = join(log, &answer, bodies);
    let Gathered { through, versions, .. } = answer;
    requester.send(cx, Copied { through, versions, blocks, payload, ..copied });
}
