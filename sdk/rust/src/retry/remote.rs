//! One attempt of a transaction whose retry loop runs in a gateway's caller.
//!
//! The caller carries its conflicts so far in a token, so any gateway can reserve on its behalf:
//!
//! ```text
//! 0 . id of its reservation . conflicts . time lost . time of the last attempt
//! ```
//!
//! Times are in microseconds. Releases up to 0.4.0 have a version in the first place.

use core::time::Duration;
use std::collections::BTreeSet;

use common::internal::{RESERVED_RANGES_MAX, ReservationId};

use super::reservation::Reservation;
use super::{Attempts, Committed, RunOptions};
use crate::{Code, Database, Error, Result, StreamId, Transaction};

/// A token's count is capped, so that it cannot overflow.
const CONFLICTS_MAX: u64 = 1 << 16;
const LOST_MAX: Duration = Duration::from_secs(30);
/// A caller that has closed its connection may use a new one for each call.
const GRACE_MS: u32 = 2000;

/// The part of an attempt that a gateway runs.
#[derive(Debug)]
pub struct RemoteAttempt {
    attempts: Attempts,
    /// How long the caller has taken since its read version.
    took: Duration,
    /// The tables in which the caller may reserve.
    tables: BTreeSet<StreamId>,
    /// Of the reservation for the next attempt.
    next_id: ReservationId,
}

impl RemoteAttempt {
    /// `token` is empty for a first attempt.
    pub async fn begin(
        db: &Database,
        token: &str,
        took: Duration,
        tables: BTreeSet<StreamId>,
    ) -> Result<(Self, Transaction)> {
        let [_, id, conflict_count, lost_us, last_took_us] = parse(token)?;
        let mut attempts = db.attempts(RunOptions::new());
        let tx = attempts.begin().await?;
        attempts.losses.conflict_count = conflict_count.min(CONFLICTS_MAX) as u32;
        attempts.losses.lost = Duration::from_micros(lost_us).min(LOST_MAX);
        // Versions jump in a recovery, so one long measurement proves nothing.
        attempts.time_before = took.min(Duration::from_micros(last_took_us));
        if attempts.losses.is_starving() && !tables.is_empty() {
            attempts.reservations.push(Reservation::adopt(db, ReservationId(id)));
        }
        Ok((Self { attempts, took, tables, next_id: Reservation::new_id(db) }, tx))
    }

    /// Commits, without a retry.
    pub async fn commit(&mut self, tx: &Transaction) -> Result<Committed> {
        if self.attempts.losses.conflict_count > 0 {
            // In place of the ranges of earlier conflicts, which the token does not have.
            self.attempts.losses.add_ranges(tx.read_ranges(RESERVED_RANGES_MAX)?.iter());
        }
        self.attempts.try_commit().await?
    }

    /// For the next attempt, after a conflict.
    #[must_use]
    pub fn token(&self) -> String {
        let losses = &self.attempts.losses;
        let [lost_us, took_us] = [losses.lost, self.took].map(|time| time.as_micros());
        format!("0.{}.{}.{lost_us}.{took_us}", self.next_id.0, losses.conflict_count)
    }

    /// After a conflict, waits for the next attempt's turn. Keep the result while the caller is connected.
    pub async fn wait(mut self) -> Option<Reservation> {
        let patience = self.attempts.patience();
        let Attempts { db, losses, backoff, .. } = &mut self.attempts;
        losses.ranges.retain(|range| range.table().is_some_and(|id| self.tables.contains(&id)));
        if losses.ranges.is_empty() || losses.conflict_count <= 1 {
            return None;
        }
        if !losses.is_starving() {
            db.back_off(backoff, super::CONFLICT_BACKOFF_MS_MAX).await;
        }
        let mut reservation =
            db.until(patience, "a turn", losses.reserve(db, self.next_id)).await.ok()??;
        reservation.grace_ms = GRACE_MS;
        Some(reservation)
    }
}

fn parse(token: &str) -> Result<[u64; 5]> {
    if token.is_empty() {
        return Ok([0; 5]);
    }
    let numbers: Option<Vec<u64>> = token.splitn(5, '.').map(|part| part.parse().ok()).collect();
    let numbers = numbers.and_then(|numbers| numbers.try_into().ok());
    numbers.ok_or_else(|| Error::new(Code::Malformed, "retry_token is not from a commit"))
}
