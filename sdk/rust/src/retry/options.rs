//! What a caller can choose for one transaction.

use core::time::Duration;

use common::IdempotencyId;

/// Options of one transaction.
#[derive(Clone, Copy, Debug, Default)]
#[must_use]
pub struct RunOptions {
    pub(super) timeout: Option<Duration>,
    pub(super) id: Option<IdempotencyId>,
}

impl RunOptions {
    /// The defaults.
    pub fn new() -> Self {
        Self::default()
    }

    /// Replaces [`Limits::timeout`](crate::Limits::timeout). The closure is never interrupted, and a commit
    /// that was sent gets at least 10 s for its answer.
    pub const fn timeout(self, timeout: Duration) -> Self {
        Self { timeout: Some(timeout), ..self }
    }

    /// Commits at most once under this id, across the calls and processes of one principal, for ten minutes.
    /// A repeated call gets the first commit's version and offsets, or [`IdReused`](crate::Code::IdReused) if
    /// it writes to other streams. [`new_idempotency_id`](crate::Database::new_idempotency_id) makes the
    /// cheapest ids.
    ///
    /// The transaction cannot read, because a repeated call would see the first one's writes and decide
    /// otherwise. Let such a transaction check for its id in a row, and write that row.
    pub const fn idempotency_id(self, id: [u8; 16]) -> Self {
        Self { id: Some(IdempotencyId(id)), ..self }
    }
}
