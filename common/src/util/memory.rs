//! One budget for a node's memory. Each cache and queue has a fixed share, so none can starve another.

use crate::Knobs;
use crate::wire::FRAME_BYTES_MAX;

/// With this budget, all caches and queues have their full size, and together take about two thirds of it.
const FULL_BYTES: u64 = 8 << 30;
/// Of an idempotency id in a log server.
const ID_BYTES: u64 = 32;

/// The memory that a node's process may use.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Hash)]
pub struct MemoryBudget(u64);

impl MemoryBudget {
    /// That of a client.
    pub const UNLIMITED: Self = Self(u64::MAX);
    /// Smaller shares would not hold ordinary requests.
    pub const BYTES_MIN: u64 = 256 << 20;

    /// At least [`Self::BYTES_MIN`].
    #[must_use]
    pub fn new(bytes: u64) -> Self {
        Self(bytes.max(Self::BYTES_MIN))
    }

    /// `None` if it is unlimited.
    #[must_use]
    pub fn bytes(self) -> Option<u64> {
        (self != Self::UNLIMITED).then_some(self.0)
    }

    /// The limit of a cache or queue with this full size.
    #[must_use]
    pub fn share(self, full: usize) -> usize {
        (full as u128 * u128::from(self.0.min(FULL_BYTES)) / u128::from(FULL_BYTES)) as usize
    }

    /// Whether a process of this size must shed load.
    #[must_use]
    pub const fn is_short(self, resident_bytes: u64) -> bool {
        resident_bytes > self.0 / 4 * 3
    }

    /// The default knobs of a node with this budget.
    #[must_use]
    pub fn knobs(self) -> Knobs {
        let mut knobs = Knobs { memory: self, ..Knobs::default() };
        for cache in
            [&mut knobs.tail_bytes_max, &mut knobs.index_bytes_max, &mut knobs.read_ahead_bytes_max]
        {
            *cache = self.share(*cache as usize) as u64;
        }
        // Clients get errors at these limits, so they shrink only if they would not fit.
        let frame_bytes = FRAME_BYTES_MAX as u64;
        for (knob, most) in [
            (&mut knobs.proxy_bytes_max, frame_bytes.max(self.0 / 8)),
            (&mut knobs.unflushed_bytes_max, frame_bytes.max(self.0 / 16)),
            (&mut knobs.proxy_outcome_bytes_max, self.0 / 16),
            (&mut knobs.conflict_set_bytes_max, self.0 / 4),
            (&mut knobs.ids_max, self.0 / 8 / ID_BYTES),
            (&mut knobs.application_ids_max, self.0 / 4 / ID_BYTES),
        ] {
            *knob = most.min(*knob);
        }
        knobs
    }
}

#[test]
fn every_budget_gives_valid_knobs() {
    assert_eq!(MemoryBudget::UNLIMITED.knobs(), Knobs::default());
    for (bytes, tail_mib) in [(0, 4), (1 << 30, 16), (8 << 30, 128), (1 << 40, 128)] {
        let knobs = MemoryBudget::new(bytes).knobs();
        assert_eq!((knobs.check(), knobs.tail_bytes_max >> 20), (Ok(()), tail_mib));
    }
}
