//! Reservations, which let a transaction that keeps losing finish.
//!
//! A client reserves its ranges at every proxy, in the order of their indexes, so two clients never wait for
//! each other. Overlapping reservations are granted in the order of their arrival. The writers of a reserved
//! range are [delayed](crate::delay). No verdict depends on a reservation.

mod priority;

use core::ops::Bound;
use core::time::Duration;
use std::collections::{BTreeMap, VecDeque};

use common::internal::{RESERVED_BYTES_MAX, RESERVED_RANGES_MAX, ReservationId};
use common::message::{EndReservation, Refused, Reserve, Reserved};
use common::{Code, Cx, Endpoint, KeyRange, Peer, Ranges, Refusal, RequestId, Time};

use crate::batch::Transaction;
use crate::{Proxy, RETRY_AFTER_MS};

/// Granted and waiting ones.
const RESERVATIONS_MAX: usize = 1024;

#[derive(Clone, Debug, Default)]
pub(crate) struct Reservations {
    all: BTreeMap<ReservationId, Reservation>,
    waiting: VecDeque<ReservationId>,
    /// The ranges of the granted ones, which are disjoint, by their first key.
    granted: BTreeMap<Vec<u8>, (Vec<u8>, ReservationId)>,
    /// Granted ones whose responses wait until so many transactions have left the pipeline.
    unanswered: VecDeque<(u64, ReservationId)>,
}

#[derive(Clone, Debug)]
struct Reservation {
    client: Endpoint,
    /// `None` for a [`priority`] request, which has no response and covers all commits of its client.
    request: Option<RequestId>,
    /// Disjoint and ascending, with exclusive ends.
    ranges: Vec<(Vec<u8>, Vec<u8>)>,
    duration: Duration,
    is_granted: bool,
    ends_at: Time,
}

impl Proxy {
    pub(crate) fn handle_reserve(&mut self, cx: &mut Cx<'_>, client: Endpoint, reserve: &Reserve) {
        let Reserve { request, id, duration_ms, ref ranges } = *reserve;
        if let Some(known) = self.reservations.all.get(&id) {
            if known.is_granted && self.reservations.unanswered.iter().all(|of| of.1 != id) {
                cx.send(client, self.plan.epoch, Reserved { request });
            }
            return;
        }
        let duration = Duration::from_millis(duration_ms.into());
        if let Err(refusal) = self.reserve(cx, (client, Some(request)), id, ranges, duration) {
            cx.send(client, self.plan.epoch, Refused { request, refusal });
        }
    }

    pub(crate) fn handle_end_reservation(&mut self, cx: &Cx<'_>, end: EndReservation) {
        if let Some(reservation) = self.reservations.all.get_mut(&end.id) {
            let within = Duration::from_millis(end.within_ms.into());
            reservation.duration = reservation.duration.min(within);
            reservation.ends_at = reservation.ends_at.min(cx.now.plus(within));
            self.delays.review_at(reservation.ends_at);
        }
    }

    pub(crate) fn end_reservations_of(&mut self, cx: &Cx<'_>, peer: Peer) {
        for reservation in self.reservations.all.values_mut().filter(|of| of.client.peer() == peer)
        {
            reservation.ends_at = cx.now;
            self.delays.review_at(cx.now);
        }
    }

    /// Grants the waiting reservations that overlap no granted or earlier one.
    pub(crate) fn grant_reservations(&mut self, now: Time) {
        let reservations = &mut self.reservations;
        for id in core::mem::take(&mut reservations.waiting) {
            let ranges = &reservations.all[&id].ranges;
            let is_earlier =
                |other: &ReservationId| overlap(ranges, &reservations.all[other].ranges);
            if ranges.iter().any(|(begin, end)| reservations.find(begin, end).is_some())
                || reservations.waiting.iter().any(is_earlier)
            {
                reservations.waiting.push_back(id);
                continue;
            }
            let reservation = reservations.all.get_mut(&id).expect("it is waiting");
            reservation.is_granted = true;
            reservation.ends_at = now.plus(reservation.duration);
            let ranges = reservation.ranges.iter().cloned();
            reservations.granted.extend(ranges.map(|(begin, end)| (begin, (end, id))));
            reservations.unanswered.push_back((self.gathering.count, id));
        }
    }

    /// A read version that follows the response includes this proxy's earlier writes.
    pub(crate) fn answer_reservations(&mut self, cx: &mut Cx<'_>) {
        if self.reservations.unanswered.is_empty() {
            return;
        }
        let finished_count = self.gathering.count - self.load().0 as u64;
        let Reservations { unanswered, all, .. } = &mut self.reservations;
        while let Some((_, id)) = unanswered.pop_front_if(|of| of.0 <= finished_count) {
            if let Some(Reservation { client, request: Some(request), .. }) = all.get(&id) {
                cx.send(*client, self.plan.epoch, Reserved { request: *request });
            }
        }
    }

    fn reserve(
        &mut self,
        cx: &Cx<'_>,
        (client, request): (Endpoint, Option<RequestId>),
        id: ReservationId,
        ranges: &Ranges,
        duration: Duration,
    ) -> Result<(), Refusal> {
        if self.is_fenced || !self.is_serving {
            return Err(self.recovering());
        }
        let valid = ranges.validate(cx.knobs.key_bytes_max as usize);
        valid.map_err(|error| Refusal::new(Code::Malformed, error.to_string()))?;
        if ranges.iter().all(|range| range.is_empty() || ReservationId::of_range(range).is_some()) {
            return Err(Refusal::new(Code::Malformed, "the reservation has no keys"));
        }
        if ranges.len() > RESERVED_RANGES_MAX || ranges.key_bytes() > RESERVED_BYTES_MAX {
            let detail = format!(
                "a reservation has at most {RESERVED_RANGES_MAX} ranges of {RESERVED_BYTES_MAX} bytes"
            );
            return Err(Refusal::new(Code::LimitExceeded, detail));
        }
        let own = self.reservations.all.values().filter(|of| of.client == client);
        if self.reservations.all.len() >= RESERVATIONS_MAX || own.count() >= RESERVATIONS_MAX / 4 {
            let detail = format!(
                "a proxy takes {RESERVATIONS_MAX} reservations, and a quarter from one client"
            );
            return Err(Refusal::later(Code::Overloaded, detail, RETRY_AFTER_MS));
        }
        let reservation = Reservation {
            client,
            request,
            ranges: merged(ranges),
            duration: duration.min(Duration::from_millis(cx.knobs.reservation_ms_max)),
            is_granted: false,
            // Its client waits no longer.
            ends_at: cx.now.plus(Duration::from_millis(cx.knobs.client_timeout_ms)),
        };
        self.reservations.all.insert(id, reservation);
        self.reservations.waiting.push_back(id);
        self.delays.review_at(cx.now);
        Ok(())
    }
}

impl Reservations {
    pub(crate) fn count(&self) -> usize {
        self.all.len()
    }

    pub(crate) fn contains(&self, id: ReservationId) -> bool {
        self.all.contains_key(&id)
    }

    pub(crate) fn next_end(&self) -> Option<Time> {
        self.all.values().map(|of| of.ends_at).min()
    }

    /// A reservation for which a transaction must wait. The owner of one waits for no other.
    pub(crate) fn blocking(&self, transaction: &Transaction) -> Option<ReservationId> {
        if self.granted.is_empty() {
            return None;
        }
        let writes = || transaction.request.writes.iter();
        let is_granted = |id| self.all.get(&id).is_some_and(|of| of.is_granted);
        let id = writes().find_map(|range| self.find_range(range))?;
        let reservation = &self.all[&id];
        let is_owner = writes().filter_map(ReservationId::of_range).any(is_granted)
            || (reservation.request.is_none() && reservation.client == transaction.client);
        (!is_owner).then_some(id)
    }

    /// Whether a transaction has read within a reservation.
    pub(crate) fn is_read_by(&self, id: ReservationId, transaction: &Transaction) -> bool {
        let Some(Reservation { ranges, .. }) = self.all.get(&id) else { return false };
        transaction.request.reads.iter().any(|read| {
            let next = ranges.partition_point(|(_, end)| **end <= *read.begin);
            ranges.get(next).is_some_and(|(begin, _)| read.ends_after(begin))
        })
    }

    pub(crate) fn end_expired(&mut self, now: Time) {
        let expired = self.all.iter().filter(|(_, of)| of.ends_at <= now).map(|(id, _)| *id);
        Vec::from_iter(expired).into_iter().for_each(|id| self.end(id));
    }

    pub(crate) fn end(&mut self, id: ReservationId) {
        let Some(reservation) = self.all.remove(&id) else { return };
        self.waiting.retain(|other| *other != id);
        self.unanswered.retain(|(_, other)| *other != id);
        for (begin, _) in reservation.ranges.iter().filter(|_| reservation.is_granted) {
            self.granted.remove(begin);
        }
    }

    fn find_range(&self, range: KeyRange<'_>) -> Option<ReservationId> {
        let before = (Bound::Unbounded, Bound::Included(range.begin));
        let around = self.granted.range::<[u8], _>(before).next_back();
        let around = around.filter(|(_, (end, _))| **end > *range.begin);
        let after = (Bound::Excluded(range.begin), Bound::Unbounded);
        let next =
            || self.granted.range::<[u8], _>(after).next().filter(|of| range.ends_after(of.0));
        Some(around.or_else(next).filter(|_| !range.is_empty())?.1.1)
    }

    fn find(&self, begin: &[u8], end: &[u8]) -> Option<ReservationId> {
        self.find_range(KeyRange { begin, end: common::RangeEnd::Before(end) })
    }
}

fn merged(ranges: &Ranges) -> Vec<(Vec<u8>, Vec<u8>)> {
    let filled = ranges.iter().filter(|range| !range.is_empty());
    let mut sorted = Vec::from_iter(filled.map(|range| (range.begin.to_vec(), range.end_key())));
    sorted.sort_unstable();
    sorted.dedup_by(|next, last| {
        let touches = next.0 <= last.1;
        if touches && next.1 > last.1 {
            core::mem::swap(&mut last.1, &mut next.1);
        }
        touches
    });
    sorted
}

fn overlap(some: &[(Vec<u8>, Vec<u8>)], others: &[(Vec<u8>, Vec<u8>)]) -> bool {
    some.iter().any(|(begin, end)| {
        let next = others.partition_point(|(_, other_end)| other_end <= begin);
        others.get(next).is_some_and(|(other_begin, _)| other_begin < end)
    })
}
