//! Sizes and spaces an import's commits, so that they delay live writers little.
//!
//! A live commit may have to wait for one of the import's. Where latency comes from the flush or the network,
//! several batches take hardly longer than one. So commits grow until they take half as long again as the
//! last single batch, and each is followed by a pause of its own length.

use std::num::NonZeroU64;
use std::time::{Duration, Instant};

pub(super) const BATCHES_MAX: usize = 16;
/// One in this many commits is a single batch.
const PROBE_INTERVAL_COMMITS: u64 = 8;
/// The longest pause after a slow commit, so that a failover does not delay the import twice.
const PAUSE_MAX: Duration = Duration::from_millis(500);
/// A timer that is this late shortens the following pauses.
const TIMER_SLACK: Duration = Duration::from_millis(2);

pub(super) struct Throttle {
    rate: Option<NonZeroU64>,
    batches: usize,
    batches_max: usize,
    commits: u64,
    probe_latency: Duration,
    /// The earliest start of the next commit.
    pub(super) due: Instant,
}

impl Throttle {
    pub(super) const fn new(rate: Option<NonZeroU64>, now: Instant) -> Self {
        let batches_max = if rate.is_some() { 1 } else { BATCHES_MAX };
        Self { rate, batches: 1, batches_max, commits: 0, probe_latency: Duration::ZERO, due: now }
    }

    /// The most batches for the next commit.
    pub(super) const fn batches(&self) -> usize {
        if self.is_probe() { 1 } else { self.batches }
    }

    pub(super) fn committed(&mut self, rows: u64, began: Instant, latency: Duration) {
        if self.is_probe() {
            self.probe_latency = latency;
        } else if latency * 2 <= self.probe_latency * 3 {
            self.batches = self.batches_max.min(self.batches + 1);
        } else {
            self.batches = 1.max(self.batches * 3 / 4);
        }
        self.commits += 1;
        let by_rate = Duration::from_micros(self.rate.map_or(0, |rate| rows * 1_000_000 / rate));
        self.due =
            self.due.max(began - TIMER_SLACK) + by_rate.max(latency + latency.min(PAUSE_MAX));
    }

    /// This many batches, at least two, exceeded the cluster's commit limit.
    pub(super) const fn too_large(&mut self, batches: usize) {
        (self.batches, self.batches_max) = (batches - 1, batches - 1);
    }

    const fn is_probe(&self) -> bool {
        self.commits.is_multiple_of(PROBE_INTERVAL_COMMITS)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn commits_grow_only_while_that_adds_little_latency() {
        for (flush_us, largest) in [(0, 2), (700, 6), (5000, BATCHES_MAX)] {
            let mut throttle = Throttle::new(None, Instant::now());
            let sizes = (0..100).map(|_| {
                let (batches, began) = (throttle.batches(), throttle.due);
                let latency = Duration::from_micros(flush_us + 100 * batches as u64);
                throttle.committed(1, began, latency);
                assert_eq!(throttle.due, began + 2 * latency);
                batches
            });
            assert_eq!(sizes.max(), Some(largest));
        }
    }
}
