//! Decides whether the idle loop polls for work before it sleeps.
//!
//! Waking a thread takes a large part of the time of a flush. So the loop polls up to a time limit, if its
//! previous wait was at most twice that limit. Otherwise it sleeps at once.
//!
//! The loop yields the core between polls. New work does not wake a thread that has yielded, so on a
//! contended core polling is slower than sleeping. After a slow yield, the loop does not poll for its next
//! [`CROWDED_WAITS`] waits.

use std::time::{Duration, Instant};

/// Waits that the loop sleeps through when others want the core.
const CROWDED_WAITS: u32 = 100;

/// The waits of a loop.
#[derive(Clone, Copy, Debug)]
pub(super) struct IdlePoll {
    limit: Duration,
    last_wait: Duration,
    /// Waits to sleep through.
    crowded_waits: u32,
}

impl IdlePoll {
    /// Looks on for `limit` at most; not at all when that is zero.
    pub(super) const fn new(limit: Duration) -> Self {
        Self { limit, last_wait: Duration::MAX, crowded_waits: 0 }
    }

    /// Whether to look once more, with nothing to do since `since`.
    pub(super) fn looks_on(&self, since: Instant) -> bool {
        self.crowded_waits == 0 && self.last_wait <= 2 * self.limit && since.elapsed() < self.limit
    }

    /// Another thread may have had the core since `since`. A client has it for less than a quarter of the
    /// limit, and so has the log's thread.
    pub(super) fn gave_way(&mut self, since: Instant) {
        if since.elapsed() > self.limit / 4 {
            self.crowded_waits = CROWDED_WAITS;
        }
    }

    /// The wait that began at `since` is over.
    pub(super) fn waited(&mut self, since: Instant) {
        self.last_wait = since.elapsed();
        self.crowded_waits = self.crowded_waits.saturating_sub(1);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn ago(duration: Duration) -> Instant {
        Instant::now().checked_sub(duration).expect("the clock has run for so long")
    }

    #[test]
    fn a_loop_looks_on_only_where_work_comes_soon_and_nobody_else_wants_the_core() {
        let limit = Duration::from_secs(60);
        let mut idle = IdlePoll::new(limit);
        assert!(!idle.looks_on(Instant::now()), "nothing is known yet");
        idle.waited(Instant::now());
        assert!(idle.looks_on(Instant::now()));
        assert!(!idle.looks_on(ago(limit)), "that was long enough");
        idle.gave_way(ago(limit / 8));
        assert!(idle.looks_on(Instant::now()));
        idle.gave_way(ago(limit / 2));
        for _ in 0..CROWDED_WAITS {
            assert!(!idle.looks_on(Instant::now()), "others want the core");
            idle.waited(Instant::now());
        }
        assert!(idle.looks_on(Instant::now()));
    }
}
