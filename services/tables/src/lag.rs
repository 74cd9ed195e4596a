//! Measures how far a table's rows are behind its writers, and derives the rate that they may write at.
//!
//! The rate is what the follower has applied lately, and less the further it or its merges lag. Once they
//! have caught up, the rate grows until it is forgotten.

use core::time::Duration;

use common::{StreamId, Version};

/// A table that lags more is written more slowly than it is applied.
const LAG_TARGET: Duration = Duration::from_secs(1);
const SLOWDOWN_MAX: f64 = 10.0;
/// So many excess runs halve the rate.
const RUNS_PER_HALVING: usize = 4;
/// So that a follower which is stuck does not stop the writers.
const RATE_MIN: f64 = (1 << 20) as f64;
const GROWTH_PER_SECOND: f64 = 0.2;
/// Of the highest rate that was applied. Otherwise a table that lags now and then would outgrow its throttle.
const GROWTH_MAX: f64 = 2.0;
const FORGOTTEN_AFTER: Duration = Duration::from_secs(20);

/// A table that has lagged lately.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Lag {
    pub table: StreamId,
    pub cause: LagCause,
    pub behind: Duration,
    /// The [cost](common::table::write_cost) that its writers may cause in a second.
    pub rate_max: u64,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LagCause {
    /// `behind` is how far the rows are behind the log.
    Rows,
    /// `behind` is how long the engine has had excess runs.
    Merges,
}

#[derive(Debug, Default)]
pub(crate) struct LagMeter {
    /// The last pull left records behind, or the engine has no room.
    pub(crate) has_backlog: bool,
    /// Applied since the last sample.
    pub(crate) cost: u64,
    sampled_at: Duration,
    /// The last sample without a backlog, or else the first.
    backlog_since: Option<Duration>,
    /// The first sample with excess runs.
    excess_since: Option<Duration>,
    /// The smoothed cost that it applies in a second.
    capacity: f64,
    /// The most that it has applied in a second since it began to lag.
    peak: f64,
    lagged_at: Option<Duration>,
}

impl LagMeter {
    /// The rows have all records through `through`. `latest` is needed only with a backlog.
    pub(crate) fn sample(
        &mut self,
        table: StreamId,
        now: Duration,
        (through, latest): (Version, Version),
        excess_run_count: usize,
    ) -> Option<Lag> {
        let seconds =
            now.saturating_sub(core::mem::replace(&mut self.sampled_at, now)).as_secs_f64();
        let applied = core::mem::take(&mut self.cost) as f64 / seconds.max(0.001);
        let since = self.backlog_since.filter(|_| self.has_backlog).unwrap_or(now);
        self.backlog_since = Some(since);
        // Versions advance by about one each microsecond, but jump in a recovery.
        let behind = Duration::from_micros(latest.0.saturating_sub(through.0)).min(now - since);
        let growth = 1.0 + GROWTH_PER_SECOND * seconds;
        let has_excess = excess_run_count > 0;
        self.excess_since = has_excess.then(|| self.excess_since.unwrap_or(now));
        // A stuck follower applies nothing, so its speed shows only before and afterwards.
        self.capacity = match (behind >= LAG_TARGET / 2, self.lagged_at) {
            (false, _) if has_excess => applied.max(self.capacity),
            (false, None) => applied.max(self.capacity / growth),
            (true, None) => applied.max(self.capacity),
            (true, Some(_)) => (3.0 * self.capacity + applied) / 4.0,
            (false, Some(_)) => applied.max(self.capacity * growth),
        };
        self.peak = applied.max(if self.lagged_at.is_some() { self.peak } else { self.capacity });
        self.capacity = self.capacity.min(GROWTH_MAX * self.peak);
        if behind >= LAG_TARGET / 2 || has_excess {
            self.lagged_at = Some(now);
        }
        self.lagged_at.take_if(|at| now > *at + FORGOTTEN_AFTER);
        let slowdown = behind.div_duration_f64(LAG_TARGET).clamp(1.0, SLOWDOWN_MAX);
        let halvings = excess_run_count.div_ceil(RUNS_PER_HALVING).min(32);
        let rate_max =
            (self.capacity / slowdown.max((1_u64 << halvings) as f64)).max(RATE_MIN) as u64;
        let (cause, behind) = match self.excess_since.filter(|since| now - *since >= behind) {
            Some(since) => (LagCause::Merges, now - since),
            None => (LagCause::Rows, behind),
        };
        self.lagged_at.map(|_| Lag { table, cause, behind, rate_max })
    }
}

#[test]
fn the_rate_falls_with_the_lag_and_grows_until_it_is_forgotten() {
    let mut meter = LagMeter::default();
    let mut rate_mb = |second, lag_s: u64| {
        meter.has_backlog = lag_s > 0;
        meter.cost = 40_000_000 * (second - meter.sampled_at.as_secs());
        let versions = (Version(1), Version(1 + lag_s * 1_000_000));
        let lag = meter.sample(StreamId(16), Duration::from_secs(second), versions, 0);
        lag.map(|of| of.rate_max / 1_000_000)
    };
    let rates =
        [(1, 0), (2, 20), (5, 4), (61, 60), (62, 0), (82, 0)].map(|(at, lag)| rate_mb(at, lag));
    assert_eq!(rates, [None, Some(40), Some(10), Some(4), Some(48), None]);
}

#[test]
fn a_follower_that_was_stuck_does_not_keep_the_lowest_rate() {
    for costs in [[40_000_000, 0, 0], [0, 0, 48_000_000]] {
        let mut meter = LagMeter::default();
        let samples = [(1, 0), (2, 1), (3, 0)].into_iter().zip(costs);
        let lags = Vec::from_iter(samples.map(|((second, lag_s), cost)| {
            meter.has_backlog = lag_s > 0;
            meter.cost = cost;
            let versions = (Version(1), Version(1 + lag_s * 1_000_000));
            meter.sample(StreamId(16), Duration::from_secs(second), versions, 0)
        }));
        assert_eq!(lags[2].map(|of| of.rate_max), Some(48_000_000), "{costs:?}");
    }
}

#[test]
fn excess_runs_lower_the_rate_before_the_rows_lag() {
    let mut meter = LagMeter::default();
    let mut rate = 64_000_000;
    let samples = [(1, 0), (2, 1), (3, 8), (4, 16), (5, 40), (6, 0)].map(|(second, excess)| {
        meter.cost = rate;
        let lag =
            meter.sample(StreamId(16), Duration::from_secs(second), Default::default(), excess)?;
        rate = lag.rate_max;
        assert_eq!(lag.cause == LagCause::Merges, excess > 0);
        Some((lag.behind.as_secs(), rate / 1_000_000))
    });
    assert_eq!(
        samples,
        [None, Some((0, 32)), Some((1, 16)), Some((2, 4)), Some((3, 1)), Some((0, 76))]
    );
}

#[test]
fn rows_that_fall_behind_do_not_hide_the_longer_wait_for_merges() {
    let mut meter = LagMeter { has_backlog: true, ..LagMeter::default() };
    let mut sample = |second, excess| {
        let versions = (Version(1), Version(1_000_001));
        let lag = meter.sample(StreamId(16), Duration::from_secs(second), versions, excess)?;
        Some((lag.cause, lag.behind.as_secs()))
    };
    sample(1, 1);
    assert_eq!(sample(61, 40), Some((LagCause::Merges, 60)));
    assert_eq!(sample(62, 0), Some((LagCause::Rows, 1)));
}

#[test]
fn the_rate_does_not_grow_from_one_lag_to_the_next() {
    let mut meter = LagMeter::default();
    let rates = (1..200).filter_map(|second| {
        let excess = usize::from(second % 15 == 0);
        meter.cost = 40_000_000;
        meter.sample(StreamId(16), Duration::from_secs(second), Default::default(), excess)
    });
    assert_eq!(rates.map(|of| of.rate_max).max(), Some(80_000_000));
}
