//! Decides how long a small batch fills: until the last one is durable on the log servers nearby.
//!
//! A version costs about as much as a hundred transactions, and one that is pushed during a flush waits for
//! that anyway. Distant roles do not count, so a slow link still carries several batches at a time.

use core::time::Duration;

use common::{Cx, Time};

use crate::Proxy;

/// A batch is small below `batch_bytes_max` divided by this.
const SMALL_DIVISOR: u64 = 16;
/// A log server is near if it can acknowledge a push within this time after the proxy's own node, or
/// else after the fastest.
const NEAR: Duration = Duration::from_micros(500);
/// For a proxy without a log on its node, all log servers are distant if the fastest takes so long.
const FLUSH_MAX: Duration = Duration::from_millis(5);
/// Times are remembered for one to two such periods.
const PERIOD: Duration = Duration::from_secs(1);

/// Each log server's shortest time from a push to its acknowledgement. Longer ones include queues.
#[derive(Clone, Debug)]
pub(crate) struct Pace {
    /// In this period and in the last.
    shortest: Vec<[Duration; 2]>,
    since: Time,
    /// The epoch's shortest time for a version and its verdicts: two round trips.
    shortest_decision: Duration,
}

impl Proxy {
    /// Whether the next batch should go on filling.
    pub(crate) fn is_paced(&self, cx: &Cx<'_>) -> bool {
        let Some(last) = self.batches.back() else { return false };
        if self.gathering.bytes >= cx.knobs.batch_bytes_max / SMALL_DIVISOR {
            return false;
        }
        let is_sequencer_near = self.pace.shortest_decision < 2 * NEAR;
        let Some(version) = last.version().filter(|_| last.pushed.is_some()) else {
            return is_sequencer_near;
        };
        let local = self.log_servers.iter().position(|of| of.endpoint.node == cx.me.node);
        let fastest = || (0..self.log_servers.len()).min_by_key(|of| self.pace.time_of(*of));
        let is_close = |server: &usize| is_sequencer_near && self.pace.time_of(*server) < FLUSH_MAX;
        let Some(nearest) = local.or_else(|| fastest().filter(is_close)) else { return false };
        let mut servers = self.log_servers.iter().enumerate();
        servers.any(|(index, of)| of.durable < version && self.pace.is_near(index, nearest))
    }
}

impl Pace {
    pub(crate) fn new(server_count: usize) -> Self {
        let shortest = vec![[Duration::MAX; 2]; server_count];
        Self { shortest, since: Time::ZERO, shortest_decision: Duration::MAX }
    }

    pub(crate) fn note_decided(&mut self, took: Duration) {
        self.shortest_decision = self.shortest_decision.min(took);
    }

    pub(crate) fn note_acknowledged(&mut self, server: usize, pushed_at: Time, now: Time) {
        if now.since(self.since) >= PERIOD {
            self.shortest.iter_mut().for_each(|times| *times = [Duration::MAX, times[0]]);
            self.since = now;
        }
        let current = &mut self.shortest[server][0];
        *current = now.since(pushed_at).min(*current);
    }

    fn is_near(&self, server: usize, nearest: usize) -> bool {
        self.time_of(server) < self.time_of(nearest).saturating_add(NEAR)
    }

    fn time_of(&self, server: usize) -> Duration {
        self.shortest[server][0].min(self.shortest[server][1])
    }
}

#[test]
fn a_log_server_is_near_until_it_has_been_slow_for_a_whole_period() {
    let mut pace = Pace::new(2);
    let near =
        [(0, 600), (500, 900), (1000, 900), (2100, 900), (2200, 400)].map(|(ms, remote_us)| {
            let pushed_at = Time::ZERO.plus(Duration::from_millis(ms));
            for (server, us) in [(0, 200), (1, remote_us)] {
                pace.note_acknowledged(
                    server,
                    pushed_at,
                    pushed_at.plus(Duration::from_micros(us)),
                );
            }
            pace.is_near(1, 0)
        });
    assert_eq!(near, [true, true, true, false, true]);
}
