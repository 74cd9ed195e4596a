//! How long a request to a store may take. The limits grow with its size, so that a slow link stays usable.

use std::time::Duration;

/// Without any progress.
pub(crate) const STALL: Duration = Duration::from_secs(30);
/// The lowest average rate of a transfer that is known to progress.
const OBSERVED_BYTES_PER_SECOND_MIN: u64 = 1 << 10;
/// The lowest rate of a transfer that cannot be told from a stalled one.
const UNOBSERVED_BYTES_PER_SECOND_MIN: u64 = 16 << 10;

/// For a transfer whose stalls are detected separately.
pub(crate) fn observed(bytes: u64) -> Duration {
    STALL + Duration::from_secs(bytes / OBSERVED_BYTES_PER_SECOND_MIN)
}

/// For a transfer that reports no progress.
pub(crate) fn unobserved(bytes: u64) -> Duration {
    STALL + Duration::from_secs(bytes / UNOBSERVED_BYTES_PER_SECOND_MIN)
}
