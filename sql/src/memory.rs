//! One budget for the large inputs, writes and results of all sessions.

use core::sync::atomic::AtomicUsize;
use core::sync::atomic::Ordering::Relaxed;

use crate::error::{Cause, Error, Result};

/// Only whole units count, so a small transaction is never refused.
const UNIT_BYTES: usize = 256 << 10;

/// Like the allocator, it belongs to the process.
static FREE_UNITS: AtomicUsize = AtomicUsize::new(0);

/// A part of the budget, until it is dropped. Only one session uses it.
#[derive(Default)]
pub(crate) struct Reservation {
    units: AtomicUsize,
}

/// Call it once, before the first session.
pub(crate) fn set_budget(bytes: usize) {
    FREE_UNITS.store(bytes / UNIT_BYTES, Relaxed);
}

impl Reservation {
    /// It does not wait, because sessions could then wait for each other.
    pub(crate) fn grow_to(&self, bytes: usize) -> Result<()> {
        let more = (bytes / UNIT_BYTES).saturating_sub(self.units.load(Relaxed));
        if more > 0 {
            FREE_UNITS.try_update(Relaxed, Relaxed, |free| free.checked_sub(more)).map_err(
                |_| {
                    let why = format!("out of memory: --memory-mib has no room for {bytes} bytes");
                    Error::new("53200", why).with(Cause::Other)
                },
            )?;
            self.units.fetch_add(more, Relaxed);
        }
        Ok(())
    }
}

impl Drop for Reservation {
    fn drop(&mut self) {
        if let units @ 1.. = *self.units.get_mut() {
            FREE_UNITS.fetch_add(units, Relaxed);
        }
    }
}
