//! Limits the writers of a table to the rate that its slowest server asks for. Other streams are not slowed.

use core::time::Duration;
use std::collections::BTreeMap;

use common::message::{CommitRequest, SectionEntry};
use common::table::write_cost;
use common::{StreamId, Time};

use crate::batch::{Form, Transaction};

/// A request that costs less counts towards the rate, but does not wait behind bulk writes.
const DELAYED_COST_MIN: u64 = 4 << 10;
/// A rate that was measured too low must not hold a table for longer.
const BACKLOG_SECONDS_MAX: u64 = 10;

#[derive(Clone, Debug, Default)]
pub(crate) struct Throttles(BTreeMap<StreamId, Throttle>);

/// Costs are as [`write_cost`].
#[derive(Clone, Copy, Debug, Default)]
struct Throttle {
    /// This proxy's share.
    cost_per_second: u64,
    /// What was admitted beyond the rate.
    backlog: u64,
    drained_at: Time,
}

impl Throttles {
    pub(crate) fn set_rates(
        &mut self,
        now: Time,
        rates: &BTreeMap<StreamId, u64>,
        proxy_count: u64,
    ) {
        self.0.retain(|table, _| rates.contains_key(table));
        for (table, rate) in rates {
            let throttle = self.0.entry(*table).or_default();
            throttle.drain(now);
            throttle.cost_per_second = (rate / proxy_count).max(1);
        }
    }

    /// The time that a request must wait, or a table for which that would exceed `wait_max`. A refusal would
    /// break a lane, so its requests only wait.
    pub(crate) fn admit(
        &mut self,
        now: Time,
        Transaction { request, form, is_throttled, .. }: &mut Transaction,
        wait_max: Duration,
    ) -> Result<Duration, StreamId> {
        if self.0.is_empty() {
            return Ok(Duration::ZERO);
        }
        let throttled = request.sections.iter().filter(|of| self.0.contains_key(&of.stream));
        let costs = Vec::from_iter(throttled.map(|of| (of.stream, cost_of(of))));
        let is_small = costs.iter().map(|(_, cost)| cost).sum::<u64>() < DELAYED_COST_MIN;
        // Its members are small, and some write only other streams.
        let is_mixed_batch =
            matches!(form, Form::Appends | Form::Batch(_)) && costs.len() < request.sections.len();
        let waits = costs.iter().filter_map(|(id, _)| Some((self.0.get_mut(id)?.drain(now), *id)));
        let wait = match waits.max().filter(|_| !is_small && !is_mixed_batch) {
            Some((wait, table)) if wait > wait_max && request.lane.is_none() => return Err(table),
            longest => longest.map_or(Duration::ZERO, |(wait, _)| wait.min(wait_max)),
        };
        *is_throttled = !costs.is_empty();
        for (table, cost) in costs {
            self.0.entry(table).and_modify(|throttle| throttle.backlog += cost);
        }
        Ok(wait)
    }

    /// For an admitted request that has failed. Otherwise its retry would wait for it, until that is too old.
    pub(crate) fn refund(&mut self, request: &CommitRequest) {
        for section in &request.sections {
            if let Some(throttle) = self.0.get_mut(&section.stream) {
                throttle.backlog = throttle.backlog.saturating_sub(cost_of(section));
            }
        }
    }
}

impl Throttle {
    /// Returns the time that the rest of the backlog takes.
    fn drain(&mut self, now: Time) -> Duration {
        let rate = self.cost_per_second.max(1) as f64;
        let elapsed = now.since(core::mem::replace(&mut self.drained_at, now));
        let backlog = self.backlog.min(self.cost_per_second.saturating_mul(BACKLOG_SECONDS_MAX));
        self.backlog = backlog.saturating_sub((elapsed.as_secs_f64() * rate) as u64);
        Duration::from_secs_f64(self.backlog as f64 / rate)
    }
}

fn cost_of(section: &SectionEntry) -> u64 {
    write_cost(section.record_count.into(), section.bytes.into())
}
