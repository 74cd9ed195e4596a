//! Keeps a slow transaction from losing forever to fast ones.
//!
//! After several conflicts, a transaction reserves the ranges on which it has lost, and the proxies hold back
//! their other writers until it ends. Errors here only cost fairness. The next attempt reports a cluster that
//! is down.

use core::time::Duration;
use std::collections::BTreeSet;

use client::handle::SessionHandle;
use common::Ranges;
use common::internal::{RESERVED_BYTES_MAX, RESERVED_RANGES_MAX, ReservationId};

use crate::range::ConflictRange;
use crate::{Code, Database, Result, lock};

/// A transaction reserves after so many conflicts, or once its lost attempts have taken so long.
const CONFLICTS_BEFORE_RESERVATION: u32 = 5;
const LOST_BEFORE_RESERVATION: Duration = Duration::from_secs(1);
/// A reservation ends with its attempt, so this bounds only the wait for a caller that hangs.
const DURATION_MIN: Duration = Duration::from_secs(1);

/// One transaction's conflicts so far.
#[derive(Clone, Debug, Default)]
pub struct Losses {
    pub(super) ranges: BTreeSet<ConflictRange>,
    pub(super) conflict_count: u32,
    /// The time of all lost attempts, and of the last.
    pub(super) lost: Duration,
    pub(super) took: Duration,
}

/// It ends when it is dropped.
#[derive(Debug)]
pub struct Reservation {
    session: SessionHandle,
    pub(super) id: ReservationId,
    pub(super) ranges: BTreeSet<ConflictRange>,
    /// How long it outlasts its drop.
    pub(super) grace_ms: u32,
}

impl Losses {
    /// Makes the next attempt reserve, however few conflicts it has had, for as long as the cluster allows.
    #[must_use]
    pub fn urgent(self) -> Self {
        let conflict_count = self.conflict_count.max(CONFLICTS_BEFORE_RESERVATION);
        Self { conflict_count, took: Duration::MAX, ..self }
    }

    /// The latest ranges have precedence.
    pub(super) fn add_ranges<'a>(&mut self, lost: impl Iterator<Item = &'a ConflictRange>) {
        let earlier = core::mem::take(&mut self.ranges);
        self.ranges = within_limits(lost.cloned(), earlier);
    }

    pub(super) fn add_conflict(&mut self, took: Duration) {
        self.conflict_count += 1;
        self.lost += took;
        self.took = took;
    }

    pub(super) fn is_starving(&self) -> bool {
        self.conflict_count >= CONFLICTS_BEFORE_RESERVATION || self.lost >= LOST_BEFORE_RESERVATION
    }

    /// Waits for the transaction's turn, if it has lost enough.
    pub(super) async fn reserve(
        &mut self,
        db: &Database,
        id: ReservationId,
    ) -> Option<Reservation> {
        if !self.is_starving() {
            return None;
        }
        // Each reservation that did not help is followed by a longer one.
        let factor = 2 + self.conflict_count.saturating_sub(CONFLICTS_BEFORE_RESERVATION);
        let duration = self.took.saturating_mul(factor).max(DURATION_MIN);
        match Reservation::take(db, id, self.ranges.clone(), duration).await {
            Err(error) if error.code() == Code::PermissionDenied => {
                // It may write those on which it loses next.
                self.ranges.clear();
                None
            }
            taken => taken.ok().flatten(),
        }
    }
}

impl Reservation {
    pub(super) fn new_id(db: &Database) -> ReservationId {
        ReservationId(lock(&db.0.rng).next())
    }

    /// One that another call has taken, if it still exists.
    pub(super) fn adopt(db: &Database, id: ReservationId) -> Self {
        Self { session: db.0.session.clone(), id, ranges: BTreeSet::new(), grace_ms: 0 }
    }

    /// `None` if there is nothing to reserve, or the cluster's release cannot.
    pub(super) async fn take(
        db: &Database,
        id: ReservationId,
        ranges: BTreeSet<ConflictRange>,
        duration: Duration,
    ) -> Result<Option<Self>> {
        if ranges.is_empty() {
            return Ok(None);
        }
        let valid =
            Vec::from_iter(ranges.iter().map(|of| of.within(db.0.knobs.key_bytes_max as usize)));
        let wanted = Ranges::from_ranges(valid.iter().map(|of| of.borrowed()));
        let reservation = Self { session: db.0.session.clone(), id, ranges, grace_ms: 0 };
        let duration_ms = duration.as_millis().try_into().unwrap_or(u32::MAX);
        Ok(db.0.session.reserve(id, &wanted, duration_ms).await?.then_some(reservation))
    }
}

impl Drop for Reservation {
    fn drop(&mut self) {
        self.session.end_reservation(self.id, self.grace_ms);
    }
}

/// As many ranges as one reservation takes, those of `first` before the others.
pub(super) fn within_limits(
    first: impl Iterator<Item = ConflictRange>,
    others: impl IntoIterator<Item = ConflictRange>,
) -> BTreeSet<ConflictRange> {
    let (mut all, mut bytes) = (BTreeSet::new(), 0);
    for range in first.chain(others) {
        let own_bytes = range.begin.len() + range.end.as_ref().map_or(0, Vec::len);
        if all.len() == RESERVED_RANGES_MAX || bytes + own_bytes > RESERVED_BYTES_MAX {
            break;
        }
        bytes += if all.insert(range) { own_bytes } else { 0 };
    }
    all
}
