//! Recent throughput and latency of the whole cluster, for the page's plots.
//!
//! Summaries arrive at different times. So rates are taken per node, between its own last two summaries, and
//! then added.

use std::collections::{BTreeMap, VecDeque};

use node::LATENCY_BOUNDS_US;
use serde::Serialize;
use status::Status;

use super::Overview;

/// Five minutes, at one sample per second.
const SAMPLES_MAX: usize = 300;
/// Shorter intervals give noisy rates.
const INTERVAL_MS_MIN: u64 = 500;
const PHASES: [&str; 4] = ["batching", "versioning", "resolving", "pushing"];

#[derive(Clone, Copy, Debug, Serialize)]
pub(crate) struct Sample {
    /// This node's uptime.
    up_ms: u64,
    pub(super) commits_per_second: f64,
    conflicts_per_second: f64,
    records_per_second: f64,
    bytes_per_second: f64,
    /// Null without commits, like the next two.
    pub(super) p50_us: Option<f64>,
    p99_us: Option<f64>,
    /// Batching, versioning, resolving, pushing.
    phase_mean_us: Option<[f64; PHASES.len()]>,
}

#[derive(Debug, Default)]
pub(crate) struct History {
    nodes: BTreeMap<String, Meter>,
    samples: VecDeque<Sample>,
}

impl History {
    pub(crate) fn sample(&mut self, cluster: &Overview) {
        let mut before = std::mem::take(&mut self.nodes);
        let mut rates = Counts::default();
        for node in cluster.live() {
            let meter = Meter::read(node, before.remove(&node.node));
            rates.add(&meter.rates, 1.0);
            self.nodes.insert(node.node.clone(), meter);
        }
        let answered: f64 = rates.buckets.iter().sum();
        if self.samples.len() == SAMPLES_MAX {
            self.samples.pop_front();
        }
        self.samples.push_back(Sample {
            up_ms: cluster.own.up_ms,
            commits_per_second: rates.commits,
            conflicts_per_second: rates.conflicts,
            records_per_second: rates.records,
            bytes_per_second: rates.bytes,
            p50_us: quantile_us(&rates.buckets, 0.5),
            p99_us: quantile_us(&rates.buckets, 0.99),
            phase_mean_us: (answered > 0.0).then(|| rates.phase_us.map(|sum| sum / answered)),
        });
    }

    /// Oldest first.
    pub(crate) fn samples(&self) -> Vec<Sample> {
        self.samples.iter().copied().collect()
    }
}

/// One node's last counts, and its rates up to them.
#[derive(Debug)]
struct Meter {
    incarnation: u64,
    epoch: Option<u64>,
    up_ms: u64,
    counts: Counts,
    rates: Counts,
}

impl Meter {
    fn read(node: &Status, before: Option<Self>) -> Self {
        let (counts, mut rates) = (Counts::of(node), Counts::default());
        if let Some(before) = before.filter(|before| before.incarnation == node.incarnation) {
            let interval_ms = node.up_ms.saturating_sub(before.up_ms);
            if interval_ms < INTERVAL_MS_MIN {
                return before;
            }
            let mut difference = counts.clone();
            // The proxies of each epoch count from zero.
            if before.epoch == node.epoch {
                difference.add(&before.counts, -1.0);
            }
            difference.conflicts = counts.conflicts - before.counts.conflicts;
            rates.add(&difference, 1000.0 / interval_ms as f64);
        }
        Self { incarnation: node.incarnation, epoch: node.epoch, up_ms: node.up_ms, counts, rates }
    }
}

#[derive(Clone, Debug, Default)]
struct Counts {
    commits: f64,
    conflicts: f64,
    records: f64,
    bytes: f64,
    phase_us: [f64; PHASES.len()],
    buckets: [f64; LATENCY_BOUNDS_US.len() + 1],
}

impl Counts {
    fn of(node: &Status) -> Self {
        let mut counts = Self { conflicts: node.counters.conflicts as f64, ..Self::default() };
        for proxy in &node.proxies {
            counts.commits += proxy.committed.transactions as f64;
            counts.records += proxy.committed.records as f64;
            counts.bytes += proxy.committed.bytes as f64;
            for (sum, phase) in counts.phase_us.iter_mut().zip(PHASES) {
                *sum += proxy.latency.get(phase).map_or(0.0, |histogram| histogram.sum_us as f64);
            }
            let total = proxy.latency.get("total").into_iter().flat_map(|total| &total.buckets);
            counts.buckets.iter_mut().zip(total).for_each(|(sum, count)| *sum += *count as f64);
        }
        counts
    }

    fn add(&mut self, other: &Self, factor: f64) {
        self.commits += other.commits * factor;
        self.conflicts += other.conflicts * factor;
        self.records += other.records * factor;
        self.bytes += other.bytes * factor;
        let sums = self.phase_us.iter_mut().chain(&mut self.buckets);
        for (sum, value) in sums.zip(other.phase_us.iter().chain(&other.buckets)) {
            *sum += value * factor;
        }
    }
}

/// Interpolates within a bucket, as Prometheus does. The open bucket yields its lower bound.
fn quantile_us(buckets: &[f64], quantile: f64) -> Option<f64> {
    let mut rank = quantile * buckets.iter().sum::<f64>();
    if rank <= 0.0 {
        return None;
    }
    let mut lower = 0.0;
    for (count, upper) in buckets.iter().zip(LATENCY_BOUNDS_US.map(|us| us as f64)) {
        if rank <= *count {
            return Some(lower + (upper - lower) * rank / count);
        }
        (rank, lower) = (rank - count, upper);
    }
    Some(lower)
}
