//! After a restart, a log server adopts the trims of the other replicas (I13).
//!
//! A trim is not a version. A disk that was rolled back a little can therefore lack an acknowledged trim
//! while its log reaches the recovery version. Clients' `Describe` is refused as `recovering` meanwhile.
//!
//! A log server that is prepared for another placement repeats the comparison, because clients do not yet
//! trim its new streams.

use core::time::Duration;
use std::collections::BTreeMap;

use common::message::{Describe, Described};
use common::{Cx, Endpoint, Mark, RequestId, StreamId};

use crate::format::meta::RELEASED;
use crate::log::Log;
use crate::role::LogServer;
use crate::role::epoch::Epochs;
use crate::timer::LogTimer;

/// The interval between two comparisons by a prepared log server.
const PREPARED_INTERVAL: Duration = Duration::from_secs(10);

/// The comparison with the other replicas.
#[derive(Clone, Debug, Default)]
pub(in crate::role) struct TrimSync {
    /// The trims come from the disk and have not been compared yet.
    pub(in crate::role) is_due: bool,
    /// Streams still to compare with each peer, and the request in flight for the first of them.
    pending: BTreeMap<Endpoint, (RequestId, Vec<StreamId>)>,
    last_request: RequestId,
    /// The timer marks the end of [`PREPARED_INTERVAL`], not a retransmission.
    is_resting: bool,
    /// The meta write that contains the adopted trims.
    ticket: u64,
}

impl LogServer {
    pub(in crate::role) fn handle_described(
        &mut self,
        cx: &mut Cx<'_>,
        from: Endpoint,
        described: &Described,
    ) {
        let asked = self.trim_sync.pending.get(&from).map(|(request, _)| *request);
        // Ignore a response that trims versions not yet visible here. The request is retransmitted.
        let is_visible =
            described.streams.iter().all(|of| of.trimmed_through <= self.log.served_limit());
        if asked != Some(described.request) || !self.epochs.serves(&self.log) || !is_visible {
            return;
        }
        for state in &described.streams {
            if state.trimmed_through > self.log.store().trimmed_through(state.stream) {
                cx.mark(Mark::TrimSynced);
                self.trim_sync.ticket = self.trims.adopt(&mut self.log, state);
            }
        }
        let sync = &mut self.trim_sync;
        let (_, mut streams) = sync.pending.remove(&from).expect("the peer was asked");
        streams.drain(..described.streams.len().min(streams.len()));
        if streams.is_empty() {
            sync.is_due = !sync.pending.is_empty();
            return;
        }
        sync.last_request = sync.last_request.plus(1);
        sync.pending.insert(from, (sync.last_request, streams));
        self.trim_sync.ask_peer(cx, &self.epochs, from);
    }
}

impl TrimSync {
    /// Lists the streams to compare with each peer, if a comparison is due. Called at each recruitment.
    pub(in crate::role) fn plan(&mut self, cx: &Cx<'_>, log: &Log, epochs: &Epochs) {
        let (sync, generation) = (self, epochs.generation());
        sync.pending.clear();
        let Some(generation) = generation.filter(|of| sync.is_due && of.plan().replication > 1)
        else {
            return;
        };
        sync.last_request = sync.last_request.plus(1);
        let streams = log.index().streams();
        let streams = streams.filter(|(_, of)| of.trimmed_through() != RELEASED).map(|(id, _)| id);
        for stream in streams.filter(|stream| stream.is_trimmed_by_clients()) {
            for peer in generation.holders(stream).into_iter().filter(|peer| *peer != cx.me) {
                sync.pending.entry(peer).or_insert((sync.last_request, Vec::new())).1.push(stream);
            }
        }
        sync.is_due = !sync.pending.is_empty();
    }

    pub(in crate::role) fn is_running(&self, log: &Log) -> bool {
        !self.pending.is_empty() || log.persisted() < self.ticket
    }

    pub(in crate::role) fn ask(&self, cx: &mut Cx<'_>, log: &Log, epochs: &Epochs) {
        if epochs.serves(log) && !self.pending.is_empty() {
            self.pending.keys().for_each(|peer| self.ask_peer(cx, epochs, *peer));
            cx.arm_after(LogTimer::TrimSync.key(), Duration::from_millis(cx.knobs.retransmit_ms));
        } else if is_prepared(cx, log, epochs) {
            cx.arm_after(LogTimer::TrimSync.key(), PREPARED_INTERVAL);
        }
    }

    pub(in crate::role) fn handle_timer(&mut self, cx: &mut Cx<'_>, log: &Log, epochs: &Epochs) {
        let is_rested = core::mem::replace(&mut self.is_resting, false);
        if is_rested && is_prepared(cx, log, epochs) && self.pending.is_empty() {
            self.is_due = true;
            self.plan(cx, log, epochs);
        }
        self.is_resting = self.pending.is_empty();
        self.ask(cx, log, epochs);
    }

    fn ask_peer(&self, cx: &mut Cx<'_>, epochs: &Epochs, peer: Endpoint) {
        let (request, streams) = &self.pending[&peer];
        let streams = streams.iter().copied().take(cx.knobs.pull_streams_max as usize).collect();
        cx.send(peer, epochs.current(), Describe { request: *request, streams });
    }
}

fn is_prepared(cx: &Cx<'_>, log: &Log, epochs: &Epochs) -> bool {
    let seats = epochs.generation().filter(|_| epochs.serves(log)).map(|of| &of.plan().seats);
    seats.is_some_and(|seats| seats.is_prepared(cx.me.node))
}
