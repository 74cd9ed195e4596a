//! Measures how much time this process loses because its host gives it no CPU.
//!
//! The CPU time that the process used between two ticks is subtracted from the delay of the second. A node
//! that is late because it is busy is not starved: moving its roles would only move the load.

use core::time::Duration;
use std::collections::VecDeque;

use common::Time;

/// Ticks that are later than this are stalls.
const STALL_MIN: Duration = Duration::from_millis(80);
/// Stalls are remembered for this long, which also limits their number.
const WINDOW: Duration = Duration::from_secs(4);
/// Fewer stalls than this are isolated pauses, which are over by the time they are reported.
const STALL_COUNT_MIN: usize = 3;

#[derive(Clone, Debug, Default)]
pub(crate) struct Stalls {
    /// The CPU time of the process, as last set by the shell.
    pub(crate) cpu_time: Duration,
    /// The time and the CPU time of the last tick.
    last: Option<(Time, Duration)>,
    /// The end and the length of each stall within `WINDOW`.
    recent: VecDeque<(Time, Duration)>,
}

impl Stalls {
    pub(crate) fn tick(&mut self, now: Time, interval: Duration) {
        self.recent.retain(|(at, _)| now.since(*at) < WINDOW);
        let Some((at, cpu_time)) = self.last.replace((now, self.cpu_time)) else { return };
        let lost = now.since(at).saturating_sub(interval + self.cpu_time.saturating_sub(cpu_time));
        if lost > STALL_MIN {
            self.recent.push_back((now, lost));
        }
    }

    pub(crate) fn percent(&self) -> u8 {
        if self.recent.len() < STALL_COUNT_MIN {
            return 0;
        }
        let lost: Duration = self.recent.iter().map(|(_, lost)| *lost).sum();
        (100 * lost.min(WINDOW).as_millis() / WINDOW.as_millis()) as u8
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The result after ticks that each come `late_ms` late, of which the process ran `busy_ms`.
    fn percent(ticks: u64, late_ms: u64, busy_ms: u64) -> u8 {
        let mut stalls = Stalls::default();
        for tick in 0..=ticks {
            stalls.cpu_time = Duration::from_millis(tick * busy_ms);
            stalls.tick(Time(tick * (50 + late_ms) * 1_000_000), Duration::from_millis(50));
        }
        stalls.percent()
    }

    #[test]
    fn only_repeated_waits_for_the_cpu_count() {
        assert_eq!(percent(5, 400, 0), 50);
        assert_eq!(percent(5, 400, 400), 0, "busy");
        assert_eq!(percent(1, 3000, 0), 0, "one pause");
        assert_eq!(percent(50, 20, 0), 0, "jitter");
    }
}
