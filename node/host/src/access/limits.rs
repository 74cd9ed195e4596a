//! The limits that a policy sets for a principal, and the token bucket that measures a byte rate.

use std::num::NonZeroU64;
use std::time::{Duration, Instant};

use api_listener::Direction;
use cli_support::units;
use serde::Deserialize;
use serde_json::Value;

/// After a rest, a principal may move this many seconds' worth of bytes at once.
const BURST_SECONDS: f64 = 1.0;

/// On each node, for all protocols together.
#[derive(Clone, Copy, Debug, Default, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct Limits {
    write_bytes_per_second: Option<Rate>,
    read_bytes_per_second: Option<Rate>,
    pub(super) connections_max: Option<NonZeroU64>,
    pub(super) pulls_waiting_max: Option<NonZeroU64>,
}

/// Bytes a second.
#[derive(Clone, Copy, Debug, Deserialize)]
#[serde(try_from = "Value")]
struct Rate(NonZeroU64);

/// It may be overdrawn, so that a request of any size can pass. It counts bytes rather than time, so that a
/// changed rate applies at once.
#[derive(Default)]
pub(super) struct Bucket {
    taken_bytes: f64,
    refilled_at: Option<Instant>,
    pub(super) total_bytes: u64,
}

impl Limits {
    pub(super) fn or(self, default: Self) -> Self {
        Self {
            write_bytes_per_second: self.write_bytes_per_second.or(default.write_bytes_per_second),
            read_bytes_per_second: self.read_bytes_per_second.or(default.read_bytes_per_second),
            connections_max: self.connections_max.or(default.connections_max),
            pulls_waiting_max: self.pulls_waiting_max.or(default.pulls_waiting_max),
        }
    }

    pub(super) fn rate(&self, direction: Direction) -> Option<u64> {
        let rate = match direction {
            Direction::Write => self.write_bytes_per_second,
            Direction::Read => self.read_bytes_per_second,
        };
        rate.map(|Rate(bytes)| bytes.get())
    }
}

impl TryFrom<Value> for Rate {
    type Error = String;

    fn try_from(value: Value) -> Result<Self, String> {
        let bytes = value.as_u64().or_else(|| units::parse_bytes(value.as_str()?).ok());
        bytes.and_then(NonZeroU64::new).map(Self).ok_or_else(|| {
            format!(
                "the rate {value} must be a number of bytes above 0, or a size such as \"10MB\""
            )
        })
    }
}

impl Bucket {
    /// Returns how long it will be overdrawn.
    pub(super) fn take(&mut self, now: Instant, bytes: u64, rate: Option<u64>) -> Duration {
        self.total_bytes += bytes;
        let Some(rate) = rate.map(|rate| rate as f64) else { return Duration::ZERO };
        let passed = now - self.refilled_at.replace(now).unwrap_or(now);
        self.taken_bytes = (self.taken_bytes - passed.as_secs_f64() * rate).max(0.0) + bytes as f64;
        Duration::from_secs_f64((self.taken_bytes / rate - BURST_SECONDS).max(0.0))
    }

    /// Takes the bytes unless that would overdraw it.
    pub(super) fn try_take(&mut self, now: Instant, bytes: u64, rate: Option<u64>) -> bool {
        let fits = self.take(now, bytes, rate).is_zero();
        if !fits {
            self.refund(bytes);
        }
        fits
    }

    /// The total stays, because it is a counter in the metrics.
    pub(super) fn refund(&mut self, bytes: u64) {
        self.taken_bytes = (self.taken_bytes - bytes as f64).max(0.0);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_bucket_saves_up_one_burst_and_follows_a_changed_rate() {
        let (mut bucket, start) = (Bucket::default(), Instant::now());
        for (second, bytes, rate, pause_ms) in [
            (0, 1 << 30, None, 0),
            (0, 100, Some(100), 0),
            (0, 250, Some(100), 2500),
            (2, 0, Some(100), 500),
            (1000, 1100, Some(100), 10_000),
            (1000, 0, Some(550), 1000),
            (1000, 0, None, 0),
        ] {
            let pause = bucket.take(start + Duration::from_secs(second), bytes, rate);
            assert_eq!(pause.as_millis(), pause_ms, "{bytes} bytes at {second} s");
        }
    }
}
