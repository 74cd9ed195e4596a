//! Decides how long a small batch fills: until the last one is durable on the log servers nearby.
//!
//! A version costs about as much as a hundred transactions, and one that is pushed during a flush waits for
//! that anyway. Distant log servers do not count, so a slow link still carries several batches at a time.

use core::time::Duration;

use common::{Cx, Time};

use crate::Proxy;

/// A batch is small below `batch_bytes_max` divided by this.
const SMALL_DIVISOR: u64 = 16;
/// A log server is near if it can acknowledge a push within this time after the proxy's own node.
const NEAR: Duration = Duration::from_micros(500);
/// Times are remembered for one to two such periods.
const PERIOD: Duration = Duration::from_secs(1);

/// Each log server's shortest time from a push to its acknowledgement. Longer ones include queues.
#[derive(Clone, Debug)]
pub(crate) struct Pace {
    /// In this period and in the last.
    shortest: Vec<[Duration; 2]>,
    since: Time,
}

impl Proxy {
    /// Whether the next batch should go on filling.
    pub(crate) fn is_paced(&self, cx: &Cx<'_>) -> bool {
        let last = self.batches.back().filter(|batch| batch.pushed.is_some());
        let Some(version) = last.and_then(|batch| batch.version()) else { return false };
        let local = self.log_servers.iter().position(|of| of.endpoint.node == cx.me.node);
        let Some(local) = local else { return false };
        let mut servers = self.log_servers.iter().enumerate();
        self.gathering.bytes < cx.knobs.batch_bytes_max / SMALL_DIVISOR
            && servers.any(|(index, of)| of.durable < version && self.pace.is_near(index, local))
    }
}

impl Pace {
    pub(crate) fn new(server_count: usize) -> Self {
        Self { shortest: vec![[Duration::MAX; 2]; server_count], since: Time::ZERO }
    }

    pub(crate) fn note_acknowledged(&mut self, server: usize, pushed_at: Time, now: Time) {
        if now.since(self.since) >= PERIOD {
            self.shortest.iter_mut().for_each(|times| *times = [Duration::MAX, times[0]]);
            self.since = now;
        }
        let current = &mut self.shortest[server][0];
        *current = now.since(pushed_at).min(*current);
    }

    fn is_near(&self, server: usize, local: usize) -> bool {
        let [own, local] = [server, local].map(|of| self.shortest[of][0].min(self.shortest[of][1]));
        own < local.saturating_add(NEAR)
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
