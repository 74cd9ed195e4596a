//! Finds a log server that works, but holds up every commit: it is slow, or its disk alone is full.

use core::time::Duration;

use common::message::{Degraded, DegradedReason, LogState};
use common::{Cx, Time};

use crate::Proxy;

/// Observations since `began`; they are evaluated after `degraded_after_ms`.
#[derive(Clone, Debug, Default)]
pub(crate) struct Window {
    began: Option<Time>,
    batch_count: u64,
    /// By log server: the batches that waited more than `slow_log_ms` for it alone.
    delayed_counts: Vec<u64>,
    /// The only log server that is full, and since when.
    full: Option<(usize, Time)>,
}

impl Window {
    /// Records that `server` acknowledged a batch last. `after` is its delay since the previous log server.
    pub(crate) fn note_last(&mut self, cx: &Cx<'_>, server: usize, after: Duration) {
        self.batch_count += 1;
        if after > Duration::from_millis(cx.knobs.slow_log_ms) {
            self.delayed_counts.resize(self.delayed_counts.len().max(server + 1), 0);
            self.delayed_counts[server] += 1;
        }
    }

    /// The log server that delayed three batches in four. A single pause is not enough.
    fn take_slow(&mut self, now: Time, length: Duration) -> Option<usize> {
        if now.since(*self.began.get_or_insert(now)) < length {
            return None;
        }
        let Self { batch_count, delayed_counts, .. } =
            core::mem::replace(self, Self { full: self.full, ..Self::default() });
        delayed_counts.iter().position(|count| *count > 1 && 4 * count >= 3 * batch_count)
    }

    fn take_full(&mut self, now: Time, length: Duration, only: Option<usize>) -> Option<usize> {
        let unchanged = self.full.filter(|(server, _)| Some(*server) == only);
        self.full = unchanged.or(only.map(|server| (server, now)));
        self.full.take_if(|(_, since)| now.since(*since) >= length).map(|(server, _)| server)
    }
}

impl Proxy {
    /// Reports a degraded log server to the leader, once in each `degraded_after_ms`.
    pub(crate) fn tell_degraded(&mut self, cx: &mut Cx<'_>) {
        let length = Duration::from_millis(cx.knobs.degraded_after_ms);
        if !self.is_serving || length.is_zero() || self.plan.replication < 2 {
            return;
        }
        let servers = self.log_servers.iter().enumerate();
        let mut full = servers.filter(|(_, server)| server.state == LogState::Full);
        let only = full.next().filter(|_| full.next().is_none()).map(|(place, _)| place);
        let full = self.degraded.take_full(cx.now, length, only).zip(Some(DegradedReason::Full));
        let slow = self.degraded.take_slow(cx.now, length).zip(Some(DegradedReason::Slow));
        if let Some((place, reason)) = full.or(slow) {
            let server = self.log_servers[place].endpoint;
            cx.send(self.plan.leader, self.plan.epoch, Degraded { server, reason });
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const LENGTH: Duration = Duration::from_secs(10);

    fn at(seconds: u64) -> Time {
        Time::ZERO.plus(Duration::from_secs(seconds))
    }

    #[test]
    fn only_a_log_server_that_delays_most_batches_is_slow() {
        for (delayed, slow) in [(1, None), (74, None), (75, Some(1))] {
            let mut window =
                Window { batch_count: 100, delayed_counts: vec![20, delayed], ..Window::default() };
            assert_eq!([1, 10].map(|now| window.take_slow(at(now), LENGTH)), [None; 2]);
            assert_eq!(window.take_slow(at(11), LENGTH), slow);
        }
    }

    #[test]
    fn a_log_server_must_be_the_only_full_one_throughout() {
        let mut window = Window::default();
        let seen = [(0, Some(2)), (9, None), (10, Some(2)), (19, Some(2)), (20, Some(2))];
        let told = seen.map(|(now, only)| window.take_full(at(now), LENGTH, only));
        assert_eq!(told, [None, None, None, None, Some(2)]);
    }
}
