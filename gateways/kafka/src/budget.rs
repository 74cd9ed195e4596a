//! Counts the bytes that all connections hold for one purpose.

use core::cell::Cell;
use std::rc::Rc;

pub(crate) struct Budget {
    used_bytes: Rc<Cell<usize>>,
    bytes_max: usize,
}

/// Returns its bytes when dropped.
#[derive(Debug)]
pub(crate) struct Reservation {
    used_bytes: Rc<Cell<usize>>,
    bytes: usize,
}

impl Budget {
    pub(crate) fn new(bytes_max: usize) -> Self {
        Self { used_bytes: Rc::default(), bytes_max }
    }

    pub(crate) fn free_bytes(&self) -> usize {
        self.bytes_max.saturating_sub(self.used_bytes.get())
    }

    /// Whether it would stay below half its limit with so many bytes more.
    pub(crate) fn is_half_empty_with(&self, bytes: usize) -> bool {
        self.free_bytes() > self.bytes_max / 2 + bytes
    }

    /// Succeeds beyond the limit too: callers look at [`Budget::free_bytes`] before they allocate.
    pub(crate) fn reserve(&self, bytes: usize) -> Reservation {
        self.used_bytes.update(|used| used + bytes);
        Reservation { used_bytes: self.used_bytes.clone(), bytes }
    }
}

impl Drop for Reservation {
    fn drop(&mut self) {
        self.used_bytes.update(|used| used - self.bytes);
    }
}
