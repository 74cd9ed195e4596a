//! Latency histograms by commit phase, and counts of what was committed.
//!
//! Times come from the steps, so no clock is read. A phase that begins and ends within one step takes zero.

use core::time::Duration;

use common::Time;

use crate::Proxy;
use crate::batch::{Batch, Phase};

/// The inclusive upper bounds of the buckets. One more bucket holds the rest.
pub const LATENCY_BOUNDS_US: [u64; 18] = [
    25, 50, 100, 250, 500, 1_000, 2_500, 5_000, 10_000, 25_000, 50_000, 100_000, 250_000, 500_000,
    1_000_000, 2_500_000, 5_000_000, 10_000_000,
];

/// A distribution of durations.
#[derive(Clone, Default, PartialEq, Eq, Debug)]
pub struct Histogram {
    buckets: [u64; LATENCY_BOUNDS_US.len() + 1],
    sum_ns: u128,
}

impl Histogram {
    /// The count in each bucket of [`LATENCY_BOUNDS_US`]; not cumulative.
    #[must_use]
    pub const fn buckets(&self) -> &[u64] {
        &self.buckets
    }

    /// The sum of all durations.
    #[must_use]
    pub fn sum_us(&self) -> u64 {
        u64::try_from(self.sum_ns / 1000).unwrap_or(u64::MAX)
    }

    fn observe(&mut self, took: Duration, count: u64) {
        let ns = took.as_nanos();
        self.buckets[LATENCY_BOUNDS_US.partition_point(|us| u128::from(us * 1000) < ns)] += count;
        self.sum_ns += ns * u128::from(count);
    }
}

/// What a proxy has measured in its epoch. Each histogram counts every transaction that was answered from a
/// batch, whether it committed or not.
#[derive(Clone, Default, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub struct CommitStats {
    /// From a transaction's arrival until its batch closes.
    pub batching: Histogram,
    /// Waiting for the sequencer.
    pub versioning: Histogram,
    /// Waiting for the resolvers.
    pub resolving: Histogram,
    /// Waiting until the batch is durable on all log servers.
    pub pushing: Histogram,
    /// From arrival to response.
    pub total: Histogram,
    /// Committed transactions.
    pub transactions: u64,
    /// Their records.
    pub records: u64,
    /// The encoded size of those records.
    pub bytes: u64,
}

impl CommitStats {
    /// Counts a batch that is answered `now`.
    pub(crate) fn count(&mut self, batch: &Batch, now: Time) {
        let entered = |phase: Phase| batch.entered[phase as usize];
        let (closed, versioned) = (entered(Phase::Versioning), entered(Phase::Resolving));
        let resolved = entered(Phase::Pushing);
        let count = batch.transactions.iter().map(|of| u64::from(of.position_count())).sum();
        self.versioning.observe(versioned.since(closed), count);
        self.resolving.observe(resolved.since(versioned), count);
        self.pushing.observe(now.since(resolved), count);
        for transaction in &batch.transactions {
            let count = transaction.position_count().into();
            self.batching.observe(closed.since(transaction.arrived), count);
            self.total.observe(now.since(transaction.arrived), count);
            if transaction.failed.is_none() {
                self.transactions += count;
                for section in &transaction.request.sections {
                    self.records += u64::from(section.record_count);
                    self.bytes += u64::from(section.bytes);
                }
            }
        }
    }
}

impl Proxy {
    /// Latencies and counts since this proxy began.
    #[must_use]
    pub const fn commit_stats(&self) -> &CommitStats {
        &self.stats
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn bounds_are_inclusive_and_the_last_bucket_is_open() {
        let mut histogram = Histogram::default();
        histogram.observe(Duration::from_micros(25), 2);
        histogram.observe(Duration::from_nanos(25_001), 1);
        histogram.observe(Duration::from_secs(11), 1);
        assert_eq!(histogram.buckets()[..3], [2, 1, 0]);
        assert_eq!(histogram.buckets().last(), Some(&1));
        assert_eq!(histogram.sum_us(), 11_000_075);
    }
}
