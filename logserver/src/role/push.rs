//! Accepts each push once, in chain order (I1, I2), and acknowledges it when it is durable (I7).
//!
//! ```text
//! Push --> Ordered --take--> Log::accept --flush--> Durable { durable, acks } --> every proxy
//!            | early: waits      | offsets assigned, Note::Accepted
//!            | duplicate: acknowledged again
//! ```

use std::collections::BTreeMap;

use bytes::Bytes;
use common::message::{
    Announce, Confirm, Confirmed, Durable, DurableWithoutReaders, Push, PushAck,
};
use common::{
    Code, Cx, Endpoint, Epoch, InjectedBug, Mark, Note, Offer, Offset, Payload, RequestId, Role,
    StreamId, Version,
};

use super::epoch::Epochs;
use super::{LogServer, refuse_role};
use crate::log::{Accepted, AcceptedBlock, Log, fits_segment};

/// A validated push, with its payload split into block bodies.
#[derive(Clone, Debug)]
pub(super) struct CheckedPush {
    from: Endpoint,
    push: Push,
    bodies: Vec<Payload>,
}

/// The acknowledgements that one proxy may still need.
#[derive(Clone, Debug, Default)]
pub(super) struct Pusher {
    /// The proxy has confirmed the acknowledgements through this version.
    answered: Version,
    /// The base offsets of its accepted pushes above `answered`, kept for retransmissions (I15).
    bases: BTreeMap<Version, Vec<Offset>>,
}

impl LogServer {
    pub(super) fn handle_push(
        &mut self,
        cx: &mut Cx<'_>,
        from: Endpoint,
        epoch: Epoch,
        push: Push,
    ) {
        let goes_on = cx.has_bug(InjectedBug::LockedPush) && self.epochs.current() == epoch;
        if !self.epochs.is_accepting(&self.log, epoch) && !goes_on {
            return self.epochs.refuse_epoch(cx, from, epoch);
        }
        let generation = self.epochs.generation().expect("is_accepting looked at it");
        if !generation.pushers.contains_key(&from) {
            let detail = format!("{from:?} is no proxy of {epoch}");
            return self.epochs.refuse(cx, from, RequestId::ZERO, Code::NotHere, detail);
        }
        let bodies = match check_blocks(&push, cx.knobs.segment_bytes) {
            Ok(bodies) => bodies,
            Err((code, detail)) => {
                let detail = format!("push of {}: {detail}", push.version);
                cx.note(Note::Warning { code: code.name(), detail: detail.clone() });
                return self.epochs.refuse(cx, from, RequestId::ZERO, code, detail);
            }
        };
        self.epochs.raise_claim(cx, &mut self.log, push.known_committed);
        let (version, mut previous) = (push.version, push.previous_version);
        let generation = self.epochs.generation_mut().expect("is_accepting looked at it");
        if cx.has_bug(InjectedBug::HoleCounts) && version > generation.chain.at() {
            previous = generation.chain.at();
        }
        let pusher = generation.pushers.get_mut(&from).expect("it was looked at");
        pusher.answered = pusher.answered.max(push.answered);
        let answered = pusher.answered;
        pusher.bases.retain(|version, _| *version > answered);
        match generation.chain.offer(previous, version, CheckedPush { from, push, bodies }) {
            Offer::Next => {}
            Offer::Early => cx.mark(Mark::PushEarly),
            Offer::Again => {
                cx.mark(Mark::PushAgain);
                self.acknowledge_again(cx, from, version);
            }
            Offer::Overflow => {
                let detail = format!("{version} is too far ahead of its predecessor");
                self.epochs.refuse(cx, from, RequestId::ZERO, Code::Overloaded, detail);
            }
        }
    }

    /// Accepts the pushes that are next in the chain, until `unflushed_bytes_max` is reached.
    pub(super) fn take_pushes(&mut self, cx: &mut Cx<'_>) {
        let locked = self.epochs.locked();
        let Some(generation) = self.epochs.generation_mut() else { return };
        if !self.log.is_open() || self.log.is_stopping() {
            return;
        }
        let epoch = generation.epoch();
        // Check and advance in one step (I2): nothing between here and `accept` can refuse.
        while self.log.appender().unflushed_bytes() < cx.knobs.unflushed_bytes_max {
            let Some((previous, version, checked)) = generation.chain.take_next() else { break };
            assert!(
                locked <= epoch || cx.has_bug(InjectedBug::LockedPush),
                "I8: {version} of {epoch} is taken under {}",
                locked
            );
            let CheckedPush { from, push, bodies } = checked;
            if !push.blocks.is_empty() {
                let users = push.blocks.iter().filter(|block| !block.stream.is_system());
                let block_count = users.count() as u64;
                self.pulls.pace.pushed(cx.now, push.payload.len() as u64, block_count);
            }
            let blocks = push.blocks.iter().zip(bodies);
            let accepted = Accepted {
                epoch,
                previous_version: previous,
                version,
                commit_time: push.commit_time,
                blocks: blocks.map(|(block, body)| AcceptedBlock { block: *block, body }).collect(),
                bases: Vec::new(),
            };
            let id_body = accepted.body(StreamId::IDS);
            let bases = self.log.accept(accepted);
            let pairs = push.blocks.iter().zip(&bases);
            cx.note(Note::Accepted {
                epoch,
                previous,
                version,
                blocks: pairs
                    .map(|(block, base)| (block.stream, *base, block.record_count))
                    .collect(),
            });
            self.pulls.expect(version, push.blocks.iter().map(|block| block.stream));
            if cx.has_bug(InjectedBug::ReplyBeforeLogs) {
                let acks = vec![PushAck { version, base_offsets: bases.clone() }];
                let state = self.log.state();
                cx.send(from, epoch, Durable { durable: version, acks, state });
            }
            generation.pushers.entry(from).or_default().bases.insert(version, bases);
            if let Some(body) = id_body {
                self.ids.take(cx, version, &body);
            }
        }
    }

    /// Sends the durable version to every proxy of the epoch, with the acknowledgements of that proxy's newly
    /// durable pushes.
    pub(super) fn announce_durable(&mut self, cx: &mut Cx<'_>) {
        let (durable, state) = (self.log.durable(), self.state());
        let locked = self.epochs.locked();
        let Some(generation) = self.epochs.generation_mut() else { return };
        let epoch = generation.epoch();
        // I8: announce nothing for a locked epoch, because the lock response may already have been sent.
        if locked > epoch || generation.announced >= durable {
            return;
        }
        let before = core::mem::replace(&mut generation.announced, durable);
        // An announcement within the node costs nothing.
        let is_local = generation.pushers.keys().all(|proxy| proxy.node == cx.me.node);
        let may_defer = !is_local && self.allow_deferral(cx.now, durable);
        let generation = self.epochs.generation().expect("it was just used");
        for (proxy, pusher) in &generation.pushers {
            let fresh = (core::ops::Bound::Excluded(before), core::ops::Bound::Included(durable));
            let acks = pusher
                .bases
                .range(fresh)
                .map(|(version, bases)| PushAck { version: *version, base_offsets: bases.clone() });
            let message = Durable { durable, acks: acks.collect(), state };
            if may_defer {
                cx.send(*proxy, epoch, DurableWithoutReaders(message));
            } else {
                cx.send(*proxy, epoch, message);
            }
        }
        // With one log server, a durable version is committed. Consumers need not wait for a proxy (I11).
        if generation.is_alone() || cx.has_bug(InjectedBug::ClaimOwnDurable) {
            self.epochs.raise_claim(cx, &mut self.log, durable);
        }
    }

    /// Tells every proxy of the epoch the log's state, and that it must not defer its announcement.
    pub(super) fn announce_state(&self, cx: &mut Cx<'_>) {
        let Some(generation) = self.epochs.generation() else { return };
        let epoch = generation.epoch();
        if self.epochs.locked() > epoch {
            return;
        }
        let durable = generation.announced;
        for proxy in generation.pushers.keys() {
            cx.send(*proxy, epoch, Durable { durable, acks: vec![], state: self.state() });
        }
    }

    fn acknowledge_again(&self, cx: &mut Cx<'_>, to: Endpoint, version: Version) {
        let generation = self.epochs.generation().expect("a push was offered to it");
        let durable = generation.announced;
        // A version that is not durable yet is acknowledged after its flush. A version whose acknowledgement
        // the proxy has confirmed has no `bases`, and needs no response.
        if version > durable {
            return;
        }
        let Some(bases) = generation.pushers.get(&to).and_then(|p| p.bases.get(&version)) else {
            return;
        };
        let ack = PushAck { version, base_offsets: bases.clone() };
        let durable = Durable { durable, acks: vec![ack], state: self.state() };
        cx.send(to, generation.epoch(), durable);
    }
}

impl Epochs {
    pub(super) fn handle_announce(
        &mut self,
        cx: &Cx<'_>,
        log: &mut Log,
        epoch: Epoch,
        announce: Announce,
    ) {
        if self.is_accepting(log, epoch) {
            self.raise_claim(cx, log, announce.known_committed);
        }
    }

    fn refuse_epoch(&self, cx: &mut Cx<'_>, from: Endpoint, epoch: Epoch) {
        if epoch < self.locked() {
            cx.mark(Mark::PushLocked);
            let detail = format!("{epoch} is locked by {}", self.locked());
            refuse_role(cx, from, epoch, Code::Locked, detail);
        } else if self.takeover().is_none_or(|takeover| takeover.epoch() != epoch) {
            let detail = format!("{epoch} has not recruited this server");
            refuse_role(cx, from, epoch, Code::WrongEpoch, detail);
        }
        // Otherwise the recruitment is being persisted, and the sender will retransmit.
    }

    pub(super) fn handle_confirm(
        &self,
        cx: &mut Cx<'_>,
        log: &Log,
        from: Endpoint,
        epoch: Epoch,
        confirm: Confirm,
    ) {
        // A rebuilding log server asks whether its epoch is still the newest. That epoch may be a recovery
        // that has locked this server and is waiting for the rebuild.
        let is_waiting =
            self.locked() == epoch && self.current() < epoch && self.locked_end(epoch).is_some();
        if from.role == Role::LogServer && is_waiting {
            let durable = log.served_limit();
            return cx.send(from, epoch, Confirmed { number: confirm.number, durable });
        }
        if !self.is_accepting(log, epoch) {
            return self.refuse_epoch(cx, from, epoch);
        }
        let generation = self.generation().expect("is_accepting looked at it");
        let (number, durable) = (confirm.number, generation.announced);
        cx.send(from, epoch, Confirmed { number, durable });
    }
}

/// Splits a push's payload into block bodies, and checks their order, lengths and checksums.
fn check_blocks(push: &Push, segment_bytes: u64) -> Result<Vec<Payload>, (Code, String)> {
    if let Some(pair) = push.blocks.windows(2).find(|pair| pair[0].stream >= pair[1].stream) {
        let detail = format!("{} after {}", pair[1].stream, pair[0].stream);
        return Err((Code::Malformed, detail));
    }
    let claimed: u64 = push.blocks.iter().map(|block| u64::from(block.bytes)).sum();
    if claimed != push.payload.len() as u64 {
        let detail = format!("{} bytes, {claimed} claimed", push.payload.len());
        return Err((Code::Malformed, detail));
    }
    if !fits_segment(segment_bytes, push.blocks.len(), claimed) {
        let detail = format!("{} blocks of {claimed} bytes fit no segment", push.blocks.len());
        return Err((Code::TransactionTooLarge, detail));
    }
    let mut rest = push.payload.pieces().iter().cloned();
    let mut piece = Bytes::new();
    let mut bodies = Vec::with_capacity(push.blocks.len());
    for block in &push.blocks {
        let (mut body, mut checksum, mut want) = (Payload::new(), 0, block.bytes as usize);
        while want > 0 {
            if piece.is_empty() {
                piece = rest.next().expect("the lengths add up");
            }
            let part = piece.split_to(want.min(piece.len()));
            checksum = crc32c::crc32c_append(checksum, &part);
            want -= part.len();
            body.push(part);
        }
        if block.record_count == 0 || checksum != block.checksum {
            let detail = format!(
                "{} has {} records and checksum {checksum:08x}, {:08x} claimed",
                block.stream, block.record_count, block.checksum
            );
            return Err((Code::Corrupt, detail));
        }
        bodies.push(body);
    }
    Ok(bodies)
}
