//! An open loop's schedule: which record is due when, however late the ones before were.
//!
//! ```text
//!  begin      + interval   + 2 intervals            + total * interval
//!    |---------- warm-up -----|---------- measured ----------|
//!  record 0       1        first_measured                  total
//! ```
//!
//! A record's value begins with its run and its number, so that a consumer knows when it was due.

use std::os::fd::OwnedFd;
use std::time::{Duration, Instant};

use anyhow::Result;
use rustix::time::{
    Itimerspec, TimerfdClockId, TimerfdFlags, TimerfdTimerFlags, Timespec, timerfd_create,
    timerfd_settime,
};
use tokio::io::unix::AsyncFd;

/// Commits that may be open; an open loop that has more does not keep up.
pub(super) const OPEN_MAX: u64 = 65_536;
/// A record's run and number: what its value begins with.
pub(super) const STAMP_BYTES: usize = 16;

/// When which record is due.
#[derive(Clone, Copy)]
pub(super) struct Schedule {
    pub(super) begin: Instant,
    pub(super) interval: Duration,
    pub(super) total: u64,
    /// Records before this one only warm up.
    pub(super) first_measured: u64,
}

impl Schedule {
    /// Records a second, from now on.
    pub(super) fn new(rate: u64, warm_up_seconds: u64, seconds: u64) -> Self {
        Self {
            begin: Instant::now(),
            interval: Duration::from_secs(1) / u32::try_from(rate).expect("its range is limited"),
            total: rate * (warm_up_seconds + seconds),
            first_measured: rate * warm_up_seconds,
        }
    }

    /// When a record is due.
    pub(super) fn due(&self, record: u64) -> Instant {
        self.begin + Duration::from_nanos(self.interval.as_nanos() as u64 * record)
    }

    /// How long it is until the next record is due; never zero.
    fn until_next(&self, now: Instant) -> Duration {
        match now.checked_duration_since(self.begin) {
            None => self.begin - now,
            Some(since) => {
                let passed = since.as_nanos() % self.interval.as_nanos();
                self.interval - Duration::from_nanos(passed as u64)
            }
        }
    }

    /// In which second of the measured time a record is due, from 0.
    pub(super) fn second(&self, record: u64) -> usize {
        let since = self.due(record) - self.due(self.first_measured);
        usize::try_from(since.as_secs()).expect("a phase lasts a day at most")
    }

    /// How many records are due by then.
    pub(super) fn due_by(&self, now: Instant) -> u64 {
        let Some(since) = now.checked_duration_since(self.begin) else { return 0 };
        let count = since.as_nanos() / self.interval.as_nanos() + 1;
        u64::try_from(count).unwrap_or(u64::MAX).min(self.total)
    }
}

/// A timer of the kernel's: those of the runtime come on whole milliseconds.
pub(super) struct Pacer(AsyncFd<OwnedFd>);

impl Pacer {
    /// Comes whenever a record is due.
    pub(super) fn start(schedule: &Schedule) -> Result<Self> {
        let flags = TimerfdFlags::NONBLOCK | TimerfdFlags::CLOEXEC;
        let timer = timerfd_create(TimerfdClockId::Monotonic, flags)?;
        let timespec = |time: Duration| {
            let tv_sec = time.as_secs().try_into()?;
            anyhow::Ok(Timespec { tv_sec, tv_nsec: time.subsec_nanos().into() })
        };
        let first = schedule.until_next(Instant::now());
        let times =
            Itimerspec { it_interval: timespec(schedule.interval)?, it_value: timespec(first)? };
        timerfd_settime(&timer, TimerfdTimerFlags::empty(), &times)?;
        #[expect(deprecated, reason = "sound for a descriptor that is owned, as this one is")]
        let timer = AsyncFd::new(timer)?;
        Ok(Self(timer))
    }

    /// Waits for the next time that something is due.
    pub(super) async fn tick(&self) -> Result<()> {
        let mut ready = self.0.readable().await?;
        let mut expirations = [0; 8];
        // Read or not: whoever asks looks at the clock, which counts for more.
        let _ = rustix::io::read(self.0.get_ref(), &mut expirations);
        ready.clear_ready();
        Ok(())
    }
}

/// A value of so many bytes, at least [`STAMP_BYTES`], that begins with its run and number.
pub(super) fn stamped(run: u64, record: u64, size: usize) -> Vec<u8> {
    let mut value = vec![b'x'; size.max(STAMP_BYTES)];
    value[..8].copy_from_slice(&run.to_le_bytes());
    value[8..STAMP_BYTES].copy_from_slice(&record.to_le_bytes());
    value
}

/// The run and the number that a value begins with.
pub(super) fn stamp(value: &[u8]) -> Option<(u64, u64)> {
    let number = |at: usize| value.get(at..at + 8)?.try_into().ok().map(u64::from_le_bytes);
    Some((number(0)?, number(8)?))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn records_are_due_at_their_times_and_no_more_than_all_of_them() {
        let schedule = Schedule::new(1000, 1, 2);
        assert_eq!((schedule.total, schedule.first_measured), (3000, 1000));
        let at = |us: u64| schedule.begin + Duration::from_micros(us);
        assert_eq!(schedule.due(7), at(7000));
        assert_eq!(schedule.due_by(schedule.begin - Duration::from_secs(1)), 0);
        assert_eq!((schedule.due_by(at(999)), schedule.due_by(at(1000))), (1, 2));
        assert_eq!(schedule.due_by(at(10_000_000)), 3000);
        let until_next = |at: Instant| schedule.until_next(at).as_micros();
        assert_eq!((until_next(at(2300)), until_next(at(3000))), (700, 1000));
        assert_eq!(until_next(schedule.begin - Duration::from_micros(40)), 40);
        assert_eq!([1000, 1999, 2000, 2999].map(|record| schedule.second(record)), [0, 0, 1, 1]);
    }

    #[test]
    fn a_stamp_is_read_back_and_a_short_value_has_none() {
        let value = stamped(3, 9, 20);
        assert_eq!(stamp(&value), Some((3, 9)));
        assert_eq!(stamp(&value[..15]), None);
    }
}
