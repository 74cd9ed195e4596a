//! Limits the size of batches with reads. One conflict costs all their transactions a round trip.
//!
//! A conflict halves the limit, and commits raise it slowly. Fewer than one transaction in twelve is then
//! sent twice, whatever the contention.

/// Of any batch.
pub(super) const TRANSACTIONS_MAX: usize = 256;
/// So many commits raise the limit by one.
const STEP_COMMITS: usize = 64;

/// The limit, times [`STEP_COMMITS`].
#[derive(Clone, Copy, Debug)]
pub(in crate::session) struct BatchLimit(usize);

impl BatchLimit {
    pub(super) const fn get(self) -> usize {
        self.0 / STEP_COMMITS
    }

    pub(super) fn grow(&mut self, commit_count: usize) {
        self.0 = (self.0 + commit_count).min(Self::default().0);
    }

    pub(super) const fn shrink(&mut self) {
        self.0 /= 2;
    }
}

impl Default for BatchLimit {
    fn default() -> Self {
        Self(TRANSACTIONS_MAX * STEP_COMMITS)
    }
}

#[test]
fn few_transactions_are_sent_twice_at_any_rate_of_conflicts() {
    for (one_in, mean_size_min) in [(2, 1), (50, 1), (500, 10), (50_000, 200)] {
        let (mut limit, mut rng) = (BatchLimit::default(), common::Prng::new(one_in));
        let (mut sent, mut resent) = (0, 0);
        for _ in 0..10_000 {
            let size = limit.get().max(1);
            let committed = (0..size).filter(|_| !rng.chance(1, one_in)).count();
            if size > 1 && committed < size {
                limit.shrink();
                resent += committed;
            }
            limit.grow(committed);
            sent += size;
        }
        assert!(resent * 12 < sent && sent >= mean_size_min * 10_000, "{one_in}: {resent}/{sent}");
    }
}
