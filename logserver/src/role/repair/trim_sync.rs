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
use crate::role::{LogServer, TRIM_SYNC};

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
    /// Lists the streams to compare with each peer, if a comparison is due. Called at each recruitment.
    pub(in crate::role) fn plan_trim_sync(&mut self, cx: &Cx<'_>) {
        let (sync, generation) = (&mut self.trim_sync, self.generation.as_ref());
        sync.pending.clear();
        let Some(generation) = generation.filter(|of| sync.is_due && of.plan().replication > 1)
        else {
            return;
        };
        sync.last_request = sync.last_request.plus(1);
        let streams = self.log.index().streams();
        let streams = streams.filter(|(_, of)| of.trimmed_through() != RELEASED).map(|(id, _)| id);
        for stream in streams.filter(|stream| stream.is_trimmed_by_clients()) {
            for peer in generation.holders(stream).into_iter().filter(|peer| *peer != cx.me) {
                sync.pending.entry(peer).or_insert((sync.last_request, Vec::new())).1.push(stream);
            }
        }
        sync.is_due = !sync.pending.is_empty();
    }

    pub(in crate::role) fn is_syncing_trims(&self) -> bool {
        !self.trim_sync.pending.is_empty() || self.log.persisted() < self.trim_sync.ticket
    }

    pub(in crate::role) fn ask_for_trims(&self, cx: &mut Cx<'_>) {
        if self.serves() && !self.trim_sync.pending.is_empty() {
            self.trim_sync.pending.keys().for_each(|peer| self.ask_peer_for_trims(cx, *peer));
            cx.arm_after(TRIM_SYNC, Duration::from_millis(cx.knobs.retransmit_ms));
        } else if self.is_prepared(cx) {
            cx.arm_after(TRIM_SYNC, PREPARED_INTERVAL);
        }
    }

    pub(in crate::role) fn handle_trim_sync_timer(&mut self, cx: &mut Cx<'_>) {
        let is_rested = core::mem::replace(&mut self.trim_sync.is_resting, false);
        if is_rested && self.is_prepared(cx) && self.trim_sync.pending.is_empty() {
            self.trim_sync.is_due = true;
            self.plan_trim_sync(cx);
        }
        self.trim_sync.is_resting = self.trim_sync.pending.is_empty();
        self.ask_for_trims(cx);
    }

    fn is_prepared(&self, cx: &Cx<'_>) -> bool {
        let seats = self.generation.as_ref().filter(|_| self.serves()).map(|of| &of.plan().seats);
        seats.is_some_and(|seats| seats.is_prepared(cx.me.node))
    }

    pub(in crate::role) fn handle_described(
        &mut self,
        cx: &mut Cx<'_>,
        from: Endpoint,
        described: &Described,
    ) {
        let asked = self.trim_sync.pending.get(&from).map(|(request, _)| *request);
        // Ignore a response that trims versions not yet visible here. The request is retransmitted.
        let is_visible =
            described.streams.iter().all(|of| of.trimmed_through <= self.served_limit());
        if asked != Some(described.request) || !self.serves() || !is_visible {
            return;
        }
        for state in &described.streams {
            if state.trimmed_through > self.log.store().trimmed_through(state.stream) {
                cx.mark(Mark::TrimSynced);
                self.trim_sync.ticket = self.adopt_trim(state);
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
        self.ask_peer_for_trims(cx, from);
    }

    fn ask_peer_for_trims(&self, cx: &mut Cx<'_>, peer: Endpoint) {
        let (request, streams) = &self.trim_sync.pending[&peer];
        let streams = streams.iter().copied().take(cx.knobs.pull_streams_max as usize).collect();
        cx.send(peer, self.epoch(), Describe { request: *request, streams });
    }
}
