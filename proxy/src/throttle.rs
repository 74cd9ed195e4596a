//! Limits the writers of a table to the rate that its slowest server asks for. Other streams are not slowed.

use core::time::Duration;
use std::collections::BTreeMap;

use common::message::CommitRequest;
use common::table::write_cost;
use common::{StreamId, Time};

/// A request that costs less counts towards the rate, but does not wait behind bulk writes.
const DELAYED_COST_MIN: u64 = 4 << 10;

#[derive(Clone, Debug, Default)]
pub(crate) struct Throttles(BTreeMap<StreamId, Throttle>);

#[derive(Clone, Copy, Debug, Default)]
struct Throttle {
    /// Of all proxies together, as [`write_cost`].
    cost_per_second: u64,
    /// The admitted requests have used the rate through this time.
    free_at: Time,
}

impl Throttles {
    pub(crate) fn set_rates(&mut self, rates: &BTreeMap<StreamId, u64>) {
        self.0.retain(|table, _| rates.contains_key(table));
        for (table, rate) in rates {
            self.0.entry(*table).or_default().cost_per_second = *rate;
        }
    }

    /// The time that a request must wait, or a table for which that would exceed `wait_max`. A refusal would
    /// break a lane, so its requests only wait.
    pub(crate) fn admit(
        &mut self,
        now: Time,
        request: &CommitRequest,
        wait_max: Duration,
        proxy_count: usize,
    ) -> Result<Duration, StreamId> {
        if self.0.is_empty() {
            return Ok(Duration::ZERO);
        }
        let sections = request.sections.iter().filter(|of| self.0.contains_key(&of.stream));
        let costs =
            sections.map(|of| (of.stream, write_cost(of.record_count.into(), of.bytes.into())));
        let costs = Vec::from_iter(costs);
        let waits =
            costs.iter().map(|(table, _)| (self.0[table].free_at.max(now).since(now), *table));
        let is_small = costs.iter().map(|(_, cost)| cost).sum::<u64>() < DELAYED_COST_MIN;
        let wait = match waits.max().filter(|_| !is_small) {
            Some((wait, table)) if wait > wait_max && request.lane.is_none() => return Err(table),
            longest => longest.map_or(Duration::ZERO, |(wait, _)| wait.min(wait_max)),
        };
        for (table, cost) in costs {
            let throttle = self.0.get_mut(&table).expect("it was selected");
            let used_us = cost * proxy_count as u64 * 1_000_000 / throttle.cost_per_second.max(1);
            throttle.free_at = throttle.free_at.max(now).plus(Duration::from_micros(used_us));
        }
        Ok(wait)
    }
}
