//! Counts conflicts by key in bounded memory, by dropping the rarest keys (Misra and Gries).

use std::collections::{BTreeMap, BTreeSet};

use crate::Conflict;

/// Distinct keys that are counted exactly.
pub(crate) const KEYS_MAX: usize = 16_384;

/// The keys that aborted the most transactions.
#[derive(Debug, Default)]
pub struct HotKeys {
    counts: BTreeMap<Box<[u8]>, u64>,
    undercount_max: u64,
}

impl HotKeys {
    /// Counts a transaction once for each key on which it conflicted.
    pub fn add(&mut self, conflict: Conflict<'_>) {
        let keys: BTreeSet<&[u8]> = conflict.overlaps.iter().map(|one| one.key()).collect();
        keys.into_iter().for_each(|key| self.add_key(key));
    }

    /// Up to `count` keys with their conflicts, the most first.
    #[must_use]
    pub fn top(&self, count: usize) -> Vec<(&[u8], u64)> {
        let mut all: Vec<_> = self.counts.iter().map(|(key, count)| (&key[..], *count)).collect();
        all.sort_by_key(|(_, count)| core::cmp::Reverse(*count));
        all.truncate(count);
        all
    }

    /// The most by which any count is too low; 0 if all are exact.
    #[must_use]
    pub const fn undercount_max(&self) -> u64 {
        self.undercount_max
    }

    pub(crate) fn add_key(&mut self, key: &[u8]) {
        *self.counts.entry(key.into()).or_default() += 1;
        if self.counts.len() > KEYS_MAX {
            let mut counts: Vec<u64> = self.counts.values().copied().collect();
            let median = *counts.select_nth_unstable(KEYS_MAX / 2).1;
            self.counts.retain(|_, count| *count > median);
            self.undercount_max += median;
        }
    }
}
