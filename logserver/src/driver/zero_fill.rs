//! Decides whether a new file is filled with zeros.
//!
//! A flush into space that is only allocated must also write the file's metadata, which nearly doubles the
//! time of a small flush. Zeros avoid that, but double the bytes that a growing log writes. So they are left
//! out while flushes are large. Either way the file reads as zeros and its space is reserved.

use std::sync::atomic::{AtomicU64, Ordering};

/// From this mean size on, the bytes of a flush cost more than its metadata.
pub(super) const LARGE_FLUSH_BYTES: u64 = 128 << 10;
/// The mean covers about this many flushes.
const WINDOW_FLUSHES: u64 = 32;
/// The cap on one flush's sample, so that a single large transaction cannot turn zero-filling off.
const SAMPLE_BYTES_MAX: u64 = 4 * LARGE_FLUSH_BYTES;

/// The moving mean of the log queue's flush sizes. Only the log thread changes it.
#[derive(Debug, Default)]
pub(super) struct ZeroFill {
    mean_bytes: AtomicU64,
}

impl ZeroFill {
    pub(super) fn count_flush(&self, bytes: u64) {
        let kept = self.mean_bytes.load(Ordering::Relaxed) * (WINDOW_FLUSHES - 1);
        self.mean_bytes
            .store((kept + bytes.min(SAMPLE_BYTES_MAX)) / WINDOW_FLUSHES, Ordering::Relaxed);
    }

    pub(super) fn is_wanted(&self) -> bool {
        self.mean_bytes.load(Ordering::Relaxed) < LARGE_FLUSH_BYTES
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_run_of_large_flushes_turns_it_off_and_small_ones_turn_it_on_again() {
        let fill = ZeroFill::default();
        let flush = |count, bytes| (0..count).for_each(|_| fill.count_flush(bytes));
        flush(4, 48 << 20);
        assert!(fill.is_wanted());
        flush(WINDOW_FLUSHES, 1 << 20);
        assert!(!fill.is_wanted());
        flush(2 * WINDOW_FLUSHES, 4096);
        assert!(fill.is_wanted());
    }
}
