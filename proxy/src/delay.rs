//! Delays the writers of [throttled](crate::throttle) tables and of [reserved](crate::reservations) keys.
//!
//! They wait between the catalog check and a batch, for at most 2 s by default, so that neither their clients
//! nor their ids' read versions time out. A reservation that lasts longer refuses the transactions that have
//! read in it, which then retry. Any other writer goes on, and ends the reservation.

use core::time::Duration;

use common::internal::ReservationId;
use common::{Code, Cx, Endpoint, InjectedBug, Knobs, Mark, Refusal, Time};

use crate::batch::{Form, Transaction};
use crate::{DELAY, Proxy, RETRY_AFTER_MS};

#[derive(Clone, Debug, Default)]
pub(crate) struct Delays {
    /// In the order of their arrival.
    delayed: Vec<Delayed>,
    bytes: u64,
    review_at: Option<Time>,
    armed_at: Option<Time>,
    pub(crate) reserved_count: u64,
    pub(crate) throttled_count: u64,
}

#[derive(Clone, Debug)]
struct Delayed {
    transaction: Transaction,
    /// `None` while it is throttled.
    reservation: Option<ReservationId>,
    until: Time,
}

impl Proxy {
    /// Takes a transaction that has passed the catalog check.
    pub(crate) fn delay_or_gather(&mut self, cx: &mut Cx<'_>, mut transaction: Transaction) {
        let until = transaction.arrived.plus(wait_max(cx.knobs)).max(cx.now);
        // The other writers keep the rest of the proxy's memory.
        let has_room = self.delays.bytes < cx.knobs.proxy_bytes_max / 2;
        let until = if has_room { until } else { cx.now };
        match self.throttles.admit(cx.now, &mut transaction, until.since(cx.now)) {
            Ok(Duration::ZERO) => self.gather_unless_reserved(cx, transaction, until),
            Ok(wait) => {
                self.delays.throttled_count += 1;
                self.delays.add(Delayed {
                    transaction,
                    reservation: None,
                    until: cx.now.plus(wait),
                });
            }
            Err(table) => {
                self.delays.throttled_count += 1;
                let name = self.catalog.get().name(table).unwrap_or_default();
                let detail =
                    format!("table {name:?} is throttled until its servers have caught up");
                self.refuse_at_gate(cx, transaction, Refusal::throttle(detail));
            }
        }
    }

    /// Ends the reservations and delays that are over, and arms the timer for the next.
    pub(crate) fn review_delays(&mut self, cx: &mut Cx<'_>) {
        while self.delays.review_at.take_if(|at| *at <= cx.now).is_some() {
            self.reservations.end_expired(cx.now);
            // The writers go first, so that a series of reservations does not starve them.
            for delayed in core::mem::take(&mut self.delays.delayed) {
                self.delays.bytes -= delayed.transaction.charge.bytes();
                self.review(cx, delayed);
            }
            self.grant_reservations(cx.now);
            self.reservations.next_end().into_iter().for_each(|at| self.delays.review_at(at));
        }
        if let Some(at) = self.delays.review_at.filter(|at| Some(*at) != self.delays.armed_at) {
            self.delays.armed_at = Some(at);
            cx.arm(DELAY, at);
        }
    }

    pub(crate) const fn handle_delay_timer(&mut self) {
        self.delays.armed_at = None;
    }

    fn review(&mut self, cx: &mut Cx<'_>, delayed: Delayed) {
        let reservation = delayed.reservation.filter(|id| self.reservations.contains(*id));
        if delayed.until > cx.now && reservation == delayed.reservation {
            return self.delays.add(delayed);
        }
        let transaction = delayed.transaction;
        let (client, lane) = (transaction.client, transaction.request.lane);
        let until = transaction.arrived.plus(wait_max(cx.knobs));
        self.gather_unless_reserved(cx, transaction, until);
        if let Some(order) = lane {
            self.drain_lane(cx, client, order.lane);
        }
    }

    fn gather_unless_reserved(&mut self, cx: &mut Cx<'_>, transaction: Transaction, until: Time) {
        let is_bound =
            !transaction.request.reads.is_empty() || !cx.has_bug(InjectedBug::BlindWritersUnbound);
        if let Some(id) = self.reservations.blocking(&transaction).filter(|_| is_bound) {
            // After this code, clients of all releases send each transaction alone.
            if matches!(transaction.form, Form::Appends | Form::Batch(_)) {
                let refusal =
                    Refusal::new(Code::Malformed, "a batch cannot wait for reserved keys");
                return self.refuse_at_gate(cx, transaction, refusal);
            }
            if until > cx.now {
                cx.mark(Mark::WriterAwaitedReservation);
                self.delays.reserved_count += 1;
                return self.delays.add(Delayed { transaction, reservation: Some(id), until });
            }
            if self.reservations.is_read_by(id, &transaction) {
                let detail = "a transaction that keeps losing has reserved these keys";
                let refusal = Refusal::later(Code::Conflict, detail, RETRY_AFTER_MS);
                return self.refuse_at_gate(cx, transaction, refusal);
            }
            self.reservations.end(id);
            self.delays.review_at(cx.now);
        }
        if let Some(order) = transaction.request.lane {
            self.leave_gate(transaction.client, order);
        }
        self.gather(cx, transaction);
    }
}

impl Delays {
    pub(crate) fn review_at(&mut self, at: Time) {
        self.review_at = Some(self.review_at.map_or(at, |earlier| earlier.min(at)));
    }

    pub(crate) fn waiting(&self) -> impl Iterator<Item = &Transaction> {
        self.delayed.iter().map(|of| &of.transaction)
    }

    /// Removes the transactions of the selected clients.
    pub(crate) fn take(&mut self, selects: &impl Fn(Endpoint) -> bool) -> Vec<Transaction> {
        let leaving = self.delayed.extract_if(.., |of| selects(of.transaction.client));
        let leaving = Vec::from_iter(leaving.map(|of| of.transaction));
        self.bytes -= leaving.iter().map(|of| of.charge.bytes()).sum::<u64>();
        leaving
    }

    fn add(&mut self, delayed: Delayed) {
        self.bytes += delayed.transaction.charge.bytes();
        self.review_at(delayed.until);
        self.delayed.push(delayed);
    }
}

const fn wait_max(knobs: &Knobs) -> Duration {
    Duration::from_millis(knobs.client_timeout_ms * 2 / 5)
}
