//! The system's clocks, and the seed of a node's randomness.

use std::time::{Instant, SystemTime, UNIX_EPOCH};

use common::WallTime;

#[doc(hidden)]
pub fn wall() -> WallTime {
    let since = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    WallTime(u64::try_from(since.as_micros()).expect("less than 584,542 years"))
}

/// Randomness from the system, once: everything else is drawn from it.
#[doc(hidden)]
pub fn seed() -> u64 {
    use std::hash::{BuildHasher, Hasher};
    let hasher = std::hash::RandomState::new().build_hasher();
    hasher.finish() ^ wall().0.rotate_left(32) ^ u64::from(std::process::id())
}

pub(crate) fn elapsed_ms(since: Instant) -> u64 {
    u64::try_from(since.elapsed().as_millis()).unwrap_or(u64::MAX)
}
