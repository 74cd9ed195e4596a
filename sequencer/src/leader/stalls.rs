//! Decides which of the proxies' reports of a stall end the epoch.
//!
//! A large batch on a slow node looks like a stall, and its retry would end the next epoch too. So each such
//! recovery doubles the time that the next stall must last.

use core::time::Duration;

use common::Time;

const DOUBLINGS_MAX: u32 = 3;
/// After so many times `stall_ms` without a report, the first one counts again.
const QUIET_PERIODS: u32 = 12;

#[derive(Clone, Debug, Default)]
pub(super) struct Stalls {
    doublings: u32,
    /// Of the current stall.
    first_report: Option<Time>,
    last_report: Time,
}

impl Stalls {
    /// A proxy reports after each `period` of a stall. Returns whether to recover.
    pub(super) fn note_report(&mut self, now: Time, period: Duration) -> bool {
        let quiet = now.since(core::mem::replace(&mut self.last_report, now));
        if quiet > 2 * period {
            self.first_report = None;
        }
        if quiet > QUIET_PERIODS * period {
            self.doublings = 0;
        }
        // Half a period more, for the reports' jitter.
        let lasted = now.since(*self.first_report.get_or_insert(now)) + period * 3 / 2;
        let is_due = lasted >= period * (1 << self.doublings);
        if is_due {
            self.first_report = None;
            self.doublings = DOUBLINGS_MAX.min(self.doublings + 1);
        }
        is_due
    }
}

#[test]
fn a_slow_batch_outlasts_its_retries_and_a_lasting_stall_does_not() {
    let mut stalls = Stalls::default();
    let mut recoveries = |seconds: &[u64]| {
        let at = |second| Time::ZERO.plus(Duration::from_secs(second));
        let due = |second: &u64| stalls.note_report(at(*second), Duration::from_secs(1));
        Vec::from_iter(seconds.iter().copied().filter(due))
    };
    assert_eq!(recoveries(&Vec::from_iter(1..=23)), [1, 3, 7, 15, 23]);
    // Short stalls after a quiet time, some with reports from two proxies.
    assert_eq!(recoveries(&[50, 53, 53, 56, 56]), [50]);
}
