//! Admission control: enforces limits on commit requests, detects duplicates, and orders each lane's commits.
//!
//! ```text
//!  request --> duplicate? --yes--> pending: ignored; answered: the same response again (I15)
//!     | new
//!     v
//!  serving? limits? disk? well-formed? --no--> Refused, stored like every outcome
//!     | yes
//!     v
//!  lane:  0 1 2 . 4     early requests wait for their turn; one at a time enters the catalog check
//!               ^ next
//! ```
//!
//! A client numbers its requests. Each carries `answered_below`, which *confirms* that all lower numbers were
//! answered or given up. An outcome is stored until it is confirmed, because a late duplicate of a refused
//! request must not commit. A duplicate of a confirmed request is ignored. The outcomes end with the client's
//! connection, and a new client beyond `proxy_clients_max` is refused without storing any. The open requests
//! of a client, pending or stored, are therefore limited. Up to `client_requests_max` are served, and as many
//! again are refused. Further requests are ignored, except for number `answered_below`, without whose
//! response the client can confirm nothing more. The `outcomes` module limits the bytes stored for all
//! clients together.
//!
//! # Lanes
//! An ordered lane is a series of one client's commits, with its own sequence numbers from 0. They are
//! decided in that order. A failed commit *breaks* the lane: all later ones are refused, whichever stage they
//! have reached. Those that are already in a batch are aborted when the batch is decided. With several
//! resolvers, the proxy's *settlement*, which tells them the outcomes of a batch, reports that abort. A
//! single resolver gets no settlements, so the aborted write ranges stay in its conflict set. This is the
//! only case in which an aborted transaction can cause a conflict.
//!
//! A broken lane is forgotten once none of its requests can still commit. Let N be the first request in which
//! the client confirms the response to the failed commit. The client then knows that the lane is broken, so
//! all of the lane's requests have numbers below N. The proxy forgets the lane when all requests below N are
//! confirmed and none of them is pending. The second condition is needed because a client may have given up
//! on a request that is still in the pipeline.
//!
//! A client may abandon an unbroken lane without notice. So when a client has too many lanes, a new lane
//! evicts the least recently used unbroken one whose requests are all confirmed and not pending. If the
//! client does use the evicted lane again, its requests wait for sequence number 0, which never arrives,
//! until the client gives up on the lane. That costs time, but commits nothing out of order.

use core::ops::RangeBounds;
use std::collections::{BTreeMap, VecDeque};

use common::message::{
    CommitKind, CommitOutcome, CommitReply, CommitRequest, LaneOrder, LogState, Refused,
};
use common::transaction::request_bytes;
use common::{
    Code, Cx, DequeMap, Endpoint, InjectedBug, Mark, Peer, Refusal, RequestId, Role, Version,
};

use crate::batch::{Form, Transaction};
use crate::catalog::CatalogCheck;
use crate::full_disk::{makes_room, metered_bytes};
use crate::outcomes::{Admission, Stored, Usage, reserved_bytes};
use crate::{Proxy, RETRY_AFTER_MS};

/// A recovery usually takes no longer. Clients back off further by themselves.
const RECOVERING_RETRY_AFTER_MS: u32 = 10;

/// A request's part of `proxy_bytes_max`. Only admission control creates and releases a charge.
#[derive(Clone, PartialEq, Eq, Debug)]
#[cfg_attr(test, derive(Default))]
#[must_use]
pub(crate) struct Charge(u64);

impl Charge {
    pub(crate) const fn bytes(&self) -> u64 {
        self.0
    }
}

/// The state of all clients, and the memory that their requests use.
#[derive(Clone, Debug, Default)]
pub(crate) struct AdmissionControl {
    clients: BTreeMap<Endpoint, Client>,
    bytes: u64,
    /// Admitted since a disk became full; see [`makes_room`].
    reserve_used_bytes: u64,
    /// The sum over all clients.
    outcome_bytes: u64,
}

/// The proxy's state for one client.
#[derive(Clone, Debug, Default)]
struct Client {
    /// The connection is lost. The entry stays only while the client has pending requests.
    is_gone: bool,
    answered_below: RequestId,
    /// Stored outcomes, and the reservations of pending requests.
    outcome_bytes: u64,
    /// Requests without an outcome, and the bytes reserved for each one's outcome.
    pending: DequeMap<RequestId, u64>,
    settled: DequeMap<RequestId, Stored>,
    lanes: BTreeMap<u64, Lane>,
    /// How many of the lanes are broken.
    broken_count: usize,
}

#[derive(Clone, Debug, Default)]
struct Lane {
    /// The sequence number that is in the catalog check, or enters it next.
    next: u64,
    is_at_gate: bool,
    waiting: BTreeMap<u64, Transaction>,
    broken: Option<Broken>,
    /// The lane's highest request id so far.
    last_request: RequestId,
}

#[derive(Clone, Debug)]
struct Broken {
    /// The lowest sequence that failed.
    sequence: u64,
    request: RequestId,
    /// The first request that confirmed the response to the failed commit.
    closed_by: Option<RequestId>,
}

impl Client {
    /// Returns the bytes of the outcomes that the client has now acknowledged.
    fn hear(&mut self, request: RequestId, answered_below: RequestId) -> u64 {
        self.is_gone = false;
        self.answered_below = self.answered_below.max(answered_below);
        let acknowledged = core::iter::from_fn(|| self.settled.pop_below(&self.answered_below));
        let freed: u64 = acknowledged.map(|outcome| outcome.bytes()).sum();
        self.outcome_bytes -= freed;
        if self.broken_count > 0 {
            self.forget_lanes(request, answered_below);
        }
        freed
    }

    /// Drops the stored outcomes, and returns their bytes.
    fn drop_settled(&mut self) -> u64 {
        let freed: u64 = core::mem::take(&mut self.settled).values().map(Stored::bytes).sum();
        self.outcome_bytes -= freed;
        freed
    }

    /// Every request below this id is confirmed by the client, and none of them is pending.
    fn over_below(&self) -> RequestId {
        let first = self.pending.keys().next().copied().unwrap_or(self.answered_below);
        self.answered_below.min(first)
    }

    /// The least recently used of the lanes that the client may have abandoned.
    fn quiet_lane(&self) -> Option<u64> {
        let over_below = self.over_below();
        let is_quiet = |lane: &Lane| lane.broken.is_none() && lane.last_request < over_below;
        let quiet = self.lanes.iter().filter(|(_, lane)| is_quiet(lane));
        let (number, lane) = quiet.min_by_key(|(_, lane)| lane.last_request)?;
        let waiting_count = lane.waiting.len();
        assert!(
            waiting_count == 0 && !lane.is_at_gate,
            "lane {number} has {waiting_count} waiting and nothing pending below {over_below}"
        );
        Some(*number)
    }

    /// Forgets the broken lanes that can get no more commits. `answered_below` must be the value in `request`
    /// itself, not the highest seen: otherwise a late duplicate of an old request could become `closed_by`.
    fn forget_lanes(&mut self, request: RequestId, answered_below: RequestId) {
        let over_below = self.over_below();
        let before = self.lanes.len();
        self.lanes.retain(|_, lane| {
            let Some(broken) = &mut lane.broken else { return true };
            if answered_below > broken.request {
                broken.closed_by.get_or_insert(request);
            }
            // Request ids are only the client's claim, so keep a lane that still has transactions here.
            let is_in_use = lane.is_at_gate || !lane.waiting.is_empty();
            is_in_use || broken.closed_by.is_none_or(|closed_by| over_below < closed_by)
        });
        self.broken_count -= before - self.lanes.len();
    }
}

impl AdmissionControl {
    pub(crate) fn client_count(&self) -> usize {
        self.clients.len()
    }

    pub(crate) fn pending_count(&self) -> usize {
        self.clients.values().map(|client| client.pending.len()).sum()
    }

    pub(crate) const fn bytes(&self) -> u64 {
        self.bytes
    }

    fn take(&mut self, bytes: u64) -> Charge {
        self.bytes += bytes;
        Charge(bytes)
    }

    pub(crate) fn give_back(&mut self, charge: Charge) {
        let Charge(bytes) = charge;
        assert!(bytes <= self.bytes, "{bytes} of {} bytes are given back", self.bytes);
        self.bytes -= bytes;
    }

    /// Stores the outcome for duplicates of the request. Returns `false` if the client has disconnected.
    pub(crate) fn settle(
        &mut self,
        client: Endpoint,
        request: RequestId,
        outcome: &CommitOutcome,
    ) -> bool {
        let state = self.clients.get_mut(&client).expect("a client stays while it has requests");
        let Some(reserved) = state.pending.remove(&request) else {
            panic!("{client:?} has no pending {request}");
        };
        state.outcome_bytes -= reserved;
        self.outcome_bytes -= reserved;
        if state.is_gone {
            if state.pending.is_empty() {
                self.clients.remove(&client);
            }
            return false;
        }
        if request >= state.answered_below {
            let stored = Stored::new(outcome);
            let added = stored.bytes();
            let freed =
                state.settled.insert(request, stored).map_or(0, |replaced| replaced.bytes());
            state.outcome_bytes = state.outcome_bytes + added - freed;
            self.outcome_bytes = self.outcome_bytes + added - freed;
        }
        true
    }

    fn lane(&mut self, client: Endpoint, lane: u64) -> Option<&mut Lane> {
        self.clients.get_mut(&client)?.lanes.get_mut(&lane)
    }
}

impl Proxy {
    pub(crate) fn handle_commit(
        &mut self,
        cx: &mut Cx<'_>,
        from: Endpoint,
        request: Box<CommitRequest>,
        form: Form,
    ) {
        if !matches!(from.role, Role::Client | Role::Leader) {
            return;
        }
        if request.kind == CommitKind::Recovery
            && from == self.plan.leader
            && let Some(outcome) = self.recovery_outcome.clone()
        {
            cx.mark(Mark::CommitAgain);
            return cx.send(
                from,
                self.plan.epoch,
                CommitReply { request: request.request, outcome },
            );
        }
        let clients = &mut self.admission.clients;
        if clients.len() as u64 >= cx.knobs.proxy_clients_max && !clients.contains_key(&from) {
            // There is no room to store an outcome, so send `Refused` instead of a `CommitReply`.
            let detail = format!("{} clients", clients.len());
            let refusal = Refusal::later(Code::Overloaded, detail, RETRY_AFTER_MS);
            cx.note(common::Note::Refused { code: Code::Overloaded });
            return cx.send(from, self.plan.epoch, Refused { request: request.request, refusal });
        }
        let mut client = clients.entry(from).or_default();
        self.admission.outcome_bytes -= client.hear(request.request, request.answered_below);
        if client.over_below() < client.answered_below {
            self.drop_given_up(cx, from);
            client = self.admission.clients.get_mut(&from).expect("it has just been heard");
        }
        if let Some(outcome) = client.settled.get(&request.request)
            && !cx.has_bug(InjectedBug::ForgetOutcomes)
        {
            cx.mark(Mark::CommitAgain);
            let reply = CommitReply { request: request.request, outcome: outcome.to_outcome() };
            return cx.send(from, self.plan.epoch, reply);
        }
        if client.pending.contains_key(&request.request) {
            return cx.mark(Mark::CommitAgain);
        }
        let open = (client.pending.len() + client.settled.len()) as u64;
        // Never ignore the oldest request: the client can confirm no stored outcome until it is answered.
        let is_oldest = request.request == client.answered_below;
        let is_full = open >= 2 * cx.knobs.client_requests_max && !is_oldest;
        if request.request < client.answered_below || is_full {
            return;
        }
        let reserved = reserved_bytes(&request);
        let usage = Usage { total: self.admission.outcome_bytes, client: client.outcome_bytes };
        let over_budget = match usage.admit(cx.knobs, reserved, is_oldest) {
            Admission::Serve => None,
            Admission::Refuse => {
                let detail = format!(
                    "outcomes take {} bytes, {} for this client; proxy_outcome_bytes_max is {}",
                    usage.total, usage.client, cx.knobs.proxy_outcome_bytes_max
                );
                Some(Refusal::later(Code::Overloaded, detail, RETRY_AFTER_MS))
            }
            Admission::Ignore => return,
        };
        client.pending.insert(request.request, reserved);
        client.outcome_bytes += reserved;
        self.admission.outcome_bytes += reserved;
        let refusal = self.refuse_admission(cx, from, &request, &form, open).or(over_budget);
        if self.log_servers.iter().all(|server| server.state != LogState::Full) {
            self.admission.reserve_used_bytes = 0;
        } else if refusal.is_none() && self.shrinks_tables(&request) {
            self.table_space.count(cx.now, &request);
        } else if refusal.is_none() {
            self.admission.reserve_used_bytes += metered_bytes(self.catalog.get(), &request);
        }
        self.admit(cx, from, request, form, refusal);
    }

    fn admit(
        &mut self,
        cx: &mut Cx<'_>,
        client: Endpoint,
        request: Box<CommitRequest>,
        form: Form,
        refusal: Option<Refusal>,
    ) {
        // They count only against later requests, or one of the largest size might never be admitted.
        let compressed_bytes = self.prepared.as_ref().map_or(0, |of| of.blocks.bytes());
        let bytes = match refusal {
            None => request_bytes(&request) + form.bytes() + compressed_bytes,
            Some(_) => 0,
        };
        let transaction = Transaction {
            client,
            id_scope: request.id.map(|id| self.id_scope.of(id)).unwrap_or_default(),
            request,
            form,
            arrived: cx.now,
            charge: self.admission.take(bytes),
            definitions: Vec::new(),
            changes: Vec::new(),
            checked_at: Version::ZERO,
            failed: None,
            ordinals: Default::default(),
            prepared: self.prepared.take(),
            is_throttled: false,
        };
        if let Some(refusal) = refusal {
            return self.finish(cx, transaction, CommitOutcome::Refused(refusal));
        }
        match transaction.request.lane {
            Some(order) => self.enter_lane(cx, transaction, order),
            None => match self.approach_gate(cx, transaction) {
                CatalogCheck::Open | CatalogCheck::Waits => {}
            },
        }
    }

    /// The reason to refuse a request at once, if any. The cheapest checks come first.
    fn refuse_admission(
        &self,
        cx: &Cx<'_>,
        client: Endpoint,
        request: &CommitRequest,
        form: &Form,
        open: u64,
    ) -> Option<Refusal> {
        let knobs = cx.knobs;
        let overloaded = |detail| Some(Refusal::later(Code::Overloaded, detail, RETRY_AFTER_MS));
        let is_recovery = request.kind == CommitKind::Recovery;
        if is_recovery && client != self.plan.leader {
            return Some(Refusal::new(
                Code::Malformed,
                "only the leader may send a recovery commit",
            ));
        }
        if self.is_fenced || !(self.is_serving || is_recovery) {
            return Some(self.recovering());
        }
        if !is_recovery
            && let Some(refusal) = self.replica_shortage.clone().or_else(|| self.below_minimum(cx))
        {
            return Some(refusal);
        }
        if open >= knobs.client_requests_max {
            return overloaded(format!(
                "this client has {open} open requests; client_requests_max is {}",
                knobs.client_requests_max
            ));
        }
        let taken = self.admission.bytes + request_bytes(request) + form.bytes();
        if taken > knobs.proxy_bytes_max {
            return overloaded(format!(
                "open requests need {taken} bytes; proxy_bytes_max is {}",
                knobs.proxy_bytes_max
            ));
        }
        let leaves_record = !request.sections.is_empty() || request.id.is_some();
        let full = self.log_servers.iter().find(|server| server.state == LogState::Full);
        if let (Some(full), true, CommitKind::User) = (full, leaves_record, request.kind)
            && !self.shrinks_tables(request)
            && !makes_room(knobs, self.catalog.get(), self.admission.reserve_used_bytes, request)
        {
            let detail = format!("log server {} is out of disk space", full.endpoint.node);
            return Some(Refusal::later(Code::DiskFull, detail, RETRY_AFTER_MS));
        }
        if let Some(table) = self.full_table(request) {
            let name = self.catalog.get().name(table).unwrap_or_default();
            let detail =
                format!("table {name:?} takes only deletes until its compaction has space");
            return Some(Refusal::later(Code::DiskFull, detail, RETRY_AFTER_MS));
        }
        if let Some(order) = request.lane
            && let Some(state) = self.admission.clients.get(&client)
            && !state.lanes.contains_key(&order.lane)
            && state.lanes.len() as u64 >= knobs.client_requests_max
            && state.quiet_lane().is_none()
        {
            let detail = format!(
                "this client has {} ordered lanes; client_requests_max is {}",
                state.lanes.len(),
                knobs.client_requests_max
            );
            return Some(Refusal::new(Code::LimitExceeded, detail));
        }
        if let Some(validity) = self.prepared.as_ref().and_then(|of| of.validity.clone()) {
            return validity.err();
        }
        form.validate(request, knobs).err()
    }

    pub(crate) fn recovering(&self) -> Refusal {
        let why = if self.is_fenced { "is over" } else { "is not serving yet" };
        let detail = format!("epoch {} {why}", self.plan.epoch);
        Refusal::later(Code::Recovering, detail, RECOVERING_RETRY_AFTER_MS)
    }

    fn enter_lane(&mut self, cx: &mut Cx<'_>, transaction: Transaction, order: LaneOrder) {
        let client = transaction.client;
        let state = self.admission.clients.get_mut(&client).expect("its request is pending");
        let lane_count_max = cx.knobs.client_requests_max as usize;
        if !state.lanes.contains_key(&order.lane) && state.lanes.len() >= lane_count_max {
            let quiet = state.quiet_lane().expect("refused by admission control without one");
            cx.mark(Mark::LaneDropped);
            state.lanes.remove(&quiet);
        }
        let lane = state.lanes.entry(order.lane).or_default();
        lane.last_request = lane.last_request.max(transaction.request.request);
        if lane.broken.as_ref().is_some_and(|broken| order.sequence > broken.sequence) {
            return self.finish(cx, transaction, lane_broken());
        }
        let is_taken = order.sequence < lane.next
            || (order.sequence == lane.next && lane.is_at_gate)
            || lane.waiting.contains_key(&order.sequence);
        if is_taken {
            let detail = format!(
                "sequence number {} of lane {} is already used",
                order.sequence, order.lane
            );
            let refusal = Refusal::new(Code::Malformed, detail);
            return self.finish(cx, transaction, CommitOutcome::Refused(refusal));
        }
        lane.waiting.insert(order.sequence, transaction);
        self.drain_lane(cx, client, order.lane);
    }

    /// Refuses the requests that wait in a lane although the client has given up on them. Their predecessor
    /// may never arrive, so they could wait forever.
    fn drop_given_up(&mut self, cx: &mut Cx<'_>, client: Endpoint) {
        let state = self.admission.clients.get_mut(&client).expect("the caller has just heard it");
        let answered_below = state.answered_below;
        let mut given_up = Vec::new();
        for lane in state.lanes.values_mut() {
            let gone = lane.waiting.extract_if(.., |_, one| one.request.request < answered_below);
            given_up.extend(gone.map(|(_, transaction)| transaction));
        }
        for transaction in given_up {
            self.finish(cx, transaction, lane_broken());
        }
    }

    /// Passes the lane's transactions to the catalog check in order, until one has to wait there.
    pub(crate) fn drain_lane(&mut self, cx: &mut Cx<'_>, client: Endpoint, lane: u64) {
        while let Some(state) = self.admission.lane(client, lane)
            && !state.is_at_gate
            && let Some(transaction) = state.waiting.remove(&state.next)
        {
            state.is_at_gate = true;
            match self.approach_gate(cx, transaction) {
                CatalogCheck::Open => {}
                CatalogCheck::Waits => return,
            }
        }
    }

    /// Advances the lane after its transaction has left the catalog check, whether it passed or not.
    pub(crate) fn leave_gate(&mut self, client: Endpoint, order: LaneOrder) {
        let Some(lane) = self.admission.lane(client, order.lane) else { return };
        assert!(
            lane.is_at_gate && lane.next == order.sequence,
            "{order:?} leaves the gate, {} is there",
            lane.next
        );
        lane.is_at_gate = false;
        lane.next += 1;
    }

    /// Breaks the lane at a failed commit. Later commits that wait in the lane are refused now. The others
    /// are refused when their batch closes or is decided.
    pub(crate) fn break_lane(
        &mut self,
        cx: &mut Cx<'_>,
        client: Endpoint,
        order: LaneOrder,
        request: RequestId,
    ) {
        if cx.has_bug(InjectedBug::LaneGoesOn) {
            return;
        }
        let Some(state) = self.admission.clients.get_mut(&client) else { return };
        let lane = state.lanes.entry(order.lane).or_default();
        let is_lower = lane.broken.as_ref().is_none_or(|broken| order.sequence < broken.sequence);
        if !is_lower {
            return;
        }
        cx.mark(Mark::LaneBroken);
        state.broken_count += usize::from(lane.broken.is_none());
        lane.broken = Some(Broken { sequence: order.sequence, request, closed_by: None });
        let behind = order.sequence.saturating_add(1);
        for transaction in lane.waiting.split_off(&behind).into_values() {
            self.finish(cx, transaction, lane_broken());
        }
    }

    pub(crate) fn is_lane_broken(&self, transaction: &Transaction) -> bool {
        let Some(order) = transaction.request.lane else { return false };
        let client = self.admission.clients.get(&transaction.client);
        let lane = client.and_then(|client| client.lanes.get(&order.lane));
        let broken = lane.and_then(|lane| lane.broken.as_ref());
        broken.is_some_and(|broken| order.sequence > broken.sequence)
    }

    /// Drops a disconnected peer's requests. Those already in a batch continue, but get no response.
    pub(crate) fn handle_peer_down(&mut self, cx: &mut Cx<'_>, peer: Peer) {
        self.reads.forget(peer);
        self.end_reservations_of(cx, peer);
        let senders = peer.endpoint(Role::Node)..=peer.endpoint(Role::Client);
        for (_, state) in self.admission.clients.range_mut(senders.clone()) {
            state.is_gone = true;
            self.admission.outcome_bytes -= state.drop_settled();
        }
        self.drop_unversioned(cx, senders.clone());
        self.uploads.forget(peer);
        let clients = &mut self.admission.clients;
        clients.extract_if(senders, |_, state| state.pending.is_empty()).for_each(drop);
    }

    /// Refuses every transaction that is not in a batch yet.
    pub(crate) fn refuse_unversioned(&mut self, cx: &mut Cx<'_>) {
        self.drop_unversioned(cx, ..);
    }

    fn drop_unversioned(&mut self, cx: &mut Cx<'_>, senders: impl RangeBounds<Endpoint>) {
        let of = |sender| senders.contains(&sender);
        let mut dropped = self.take_from_gate(&of);
        let gathered = core::mem::take(&mut self.gathering.transactions);
        let (leaving, staying): (VecDeque<Transaction>, VecDeque<Transaction>) =
            gathered.into_iter().partition(|transaction| of(transaction.client));
        self.gathering.transactions = staying;
        self.gathering.bytes -= leaving.iter().map(|gone| gone.charge.bytes()).sum::<u64>();
        dropped.extend(leaving);
        for (_, state) in self.admission.clients.range_mut(senders) {
            for lane in state.lanes.values_mut() {
                dropped.extend(core::mem::take(&mut lane.waiting).into_values());
            }
        }
        for transaction in dropped {
            let refusal = self.recovering();
            self.finish(cx, transaction, CommitOutcome::Refused(refusal));
        }
    }

    /// Asserts that the byte counts match the transactions in the proxy, and that each transaction is pending
    /// for its client.
    pub(crate) fn check_admission(&self) {
        let waiting = self.admission.clients.values().flat_map(|client| client.lanes.values());
        let waiting = waiting.flat_map(|lane| lane.waiting.values());
        let in_flight = self.batches.iter().flat_map(|batch| &batch.transactions);
        let gathered = &self.gathering.transactions;
        let all = waiting.chain(self.catalog.waiting()).chain(self.delays.waiting());
        let all = all.chain(gathered).chain(in_flight);
        let (mut count, mut bytes) = (0, 0);
        for transaction in all {
            let client = &self.admission.clients[&transaction.client];
            let request = transaction.request.request;
            assert!(
                client.pending.contains_key(&request),
                "{request} is on its way and not pending"
            );
            count += 1;
            bytes += transaction.charge.bytes();
        }
        assert_eq!(count, self.admission.pending_count(), "pending requests are on their way");
        assert_eq!(bytes, self.admission.bytes, "bytes of all requests on their way");
        let gathered: u64 = gathered.iter().map(|transaction| transaction.charge.bytes()).sum();
        assert_eq!(gathered, self.gathering.bytes, "bytes of what gathers");
        let outcome_bytes: u64 =
            self.admission.clients.values().map(|state| state.outcome_bytes).sum();
        assert_eq!(outcome_bytes, self.admission.outcome_bytes, "bytes of all outcomes");
        for (client, state) in &self.admission.clients {
            let stored = state.settled.values().map(Stored::bytes);
            let bytes: u64 = stored.chain(state.pending.values().copied()).sum();
            assert_eq!(bytes, state.outcome_bytes, "bytes of the outcomes of {client:?}");
            let is_old = |settled: &RequestId| *settled < state.answered_below;
            assert!(!state.settled.keys().any(is_old), "I15: {client:?} keeps what is answered");
            let broken = state.lanes.values().filter(|lane| lane.broken.is_some()).count();
            assert_eq!(broken, state.broken_count, "broken lanes of {client:?}");
        }
    }
}

/// The outcome of every commit after a failed one in its lane.
pub(crate) fn lane_broken() -> CommitOutcome {
    let detail = "an earlier commit of the lane failed";
    CommitOutcome::Refused(Refusal::new(Code::LaneBroken, detail))
}
