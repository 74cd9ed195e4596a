//! The timers of the log server and of its log.

use common::Timer;

/// A timer. Its position is its key, which appears in the traces of the simulator.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum LogTimer {
    /// Retries creating spares after the disk was full.
    Spares,
    /// The deadline of a waiting pull.
    Pulls,
    /// The deadline of a waiting `FindId`.
    Finds,
    /// Catch-up, rebuild or move: follows up on unanswered requests, or begins the next round.
    Copies,
    /// Block repair: a response is overdue, a retry is due, or a held pull times out.
    Repairs,
    /// The next step of the scrub.
    Scrub,
    /// Retries a failed read of the id reload.
    Reload,
    /// A throttled pull may proceed.
    Throttle,
    /// Looks for a segment to compact.
    Compact,
    /// The served limit has risen. Wakes waiting pulls in a later step, so that commits get their responses
    /// first.
    News,
    /// Starts a deferred read-ahead.
    Ahead,
    /// The witness is due.
    Witness,
    /// Requests the other replicas' trims again.
    TrimSync,
    /// Compares the log's size with its disk budget.
    Evict,
    /// The deadline of a waiting `FindChanges`.
    Watches,
    /// Requests stop waiting for a deferred announcement.
    Readers,
    /// The next turn of the pulls that are served from the tail.
    Deferred,
}

impl LogTimer {
    pub(crate) const ALL: [Self; 17] = [
        Self::Spares,
        Self::Pulls,
        Self::Finds,
        Self::Copies,
        Self::Repairs,
        Self::Scrub,
        Self::Reload,
        Self::Throttle,
        Self::Compact,
        Self::News,
        Self::Ahead,
        Self::Witness,
        Self::TrimSync,
        Self::Evict,
        Self::Watches,
        Self::Readers,
        Self::Deferred,
    ];

    pub(crate) const fn key(self) -> Timer {
        Timer(self as u32)
    }

    pub(crate) fn from_key(key: Timer) -> Self {
        let timer = Self::ALL.into_iter().find(|timer| timer.key() == key);
        timer.unwrap_or_else(|| panic!("{key:?} is no timer of a log server"))
    }
}
