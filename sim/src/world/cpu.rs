//! A CPU budget for a host: it runs for a time slice, and then waits for the next one.

use common::Prng;

use crate::clock::Moment;

/// What an overloaded host gets.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct CpuBudget {
    pub(crate) slice_ns: u64,
    /// Each event uses this much of the slice, so a backlog can outlast it.
    pub(crate) event_ns: u64,
    /// The wait between two slices is drawn from this range.
    pub(crate) wait_ns: (u64, u64),
}

/// A budget in use.
#[derive(Clone, Debug)]
pub(super) struct Cpu {
    budget: CpuBudget,
    slice_begin: Moment,
    used_ns: u64,
    prng: Prng,
}

impl Cpu {
    pub(super) const fn new(budget: CpuBudget, now: Moment, prng: Prng) -> Self {
        Self { budget, slice_begin: now, used_ns: 0, prng }
    }

    /// Charges one event. If the slice is over instead, returns how long the host waits.
    pub(super) fn charge(&mut self, now: Moment) -> Option<u64> {
        let CpuBudget { slice_ns, event_ns, wait_ns } = self.budget;
        self.used_ns = self.used_ns.max(now.0.saturating_sub(self.slice_begin.0)) + event_ns;
        if self.used_ns <= slice_ns {
            return None;
        }
        let wait_ns = self.prng.between(wait_ns.0, wait_ns.1);
        (self.slice_begin, self.used_ns) = (now.plus_ns(wait_ns), 0);
        Some(wait_ns)
    }
}
