//! One attempt of a transaction whose retry loop runs in a gateway's caller.
//!
//! The caller carries its conflicts so far in a token, so any gateway can ask for priority on its behalf:
//!
//! ```text
//! read version of the first conflict . random . conflicts . time lost . time of the last attempt
//! ```
//!
//! Times are in microseconds.

use core::time::Duration;
use std::collections::BTreeSet;

use futures_util::future::join_all;

use super::priority::LONG_PAUSE;
use super::requests::{PAUSE_MAX, RANGES_MAX, Request, Scope};
use super::{Attempts, Committed, RunOptions};
use crate::{Code, Database, Error, Result, StreamId, Transaction, Version};

/// A token's count is capped, so that it cannot overflow.
const CONFLICTS_MAX: u64 = 1 << 16;

/// The part of an attempt that a gateway runs.
#[derive(Debug)]
pub struct RemoteAttempt {
    attempts: Attempts,
    /// How long the caller has taken since its read version.
    took: Duration,
    /// The tables whose writers the caller may ask to pause.
    tables: BTreeSet<StreamId>,
    /// Whether the last attempt has asked for a long pause.
    has_asked: bool,
}

impl RemoteAttempt {
    /// `token` is empty for a first attempt.
    pub async fn begin(
        db: &Database,
        token: &str,
        took: Duration,
        tables: BTreeSet<StreamId>,
    ) -> Result<(Self, Transaction)> {
        let [version, random, conflict_count, lost_us, last_took_us] = parse(token)?;
        let mut attempts = db.attempts(RunOptions::new());
        let tx = attempts.begin().await?;
        let priority = &mut attempts.priority;
        priority.request.age = (Version(version), random);
        priority.conflict_count = conflict_count.min(CONFLICTS_MAX) as u32;
        priority.lost = Duration::from_micros(lost_us).min(PAUSE_MAX);
        // Versions jump in a recovery, so one long measurement proves nothing.
        attempts.time_before = took.min(Duration::from_micros(last_took_us));
        let has_asked = priority.is_starving() && priority.lost >= LONG_PAUSE;
        Ok((Self { attempts, took, tables, has_asked }, tx))
    }

    /// Commits, without a retry.
    pub async fn commit(&mut self, tx: &Transaction) -> Result<Committed> {
        let Self { attempts, tables, .. } = self;
        let request = &mut attempts.priority.request;
        if attempts.priority.conflict_count > 0 {
            // In place of the ranges of earlier conflicts, which the token does not have.
            request.ranges = tx.read_ranges(RANGES_MAX)?;
        }
        let withdrawal = Request { age: request.age, ..Request::default() };
        let ended = attempts.try_commit().await?;
        if self.has_asked && !tables.is_empty() {
            let db = &attempts.db;
            let scopes = tables.iter().copied().map(Scope::Table).chain([Scope::Cluster]);
            let sent = join_all(scopes.map(|scope| withdrawal.send(db, scope)));
            let _timed_out = db.until(db.deadline(LONG_PAUSE * 5), "a withdrawal", sent).await;
        }
        ended
    }

    /// For the next attempt, after a conflict.
    #[must_use]
    pub fn token(&self) -> String {
        let priority = &self.attempts.priority;
        let (version, random) = priority.request.age;
        let [lost_us, took_us] = [priority.lost, self.took].map(|time| time.as_micros());
        format!("{}.{random}.{}.{lost_us}.{took_us}", version.0, priority.conflict_count)
    }

    /// After a conflict, waits until the next attempt has a fair chance.
    pub async fn wait(mut self) {
        let patience = self.attempts.patience();
        let Attempts { db, priority, deadline, .. } = &mut self.attempts;
        let ranges = &mut priority.request.ranges;
        ranges.retain(|range| range.table().is_some_and(|id| self.tables.contains(&id)));
        if !ranges.is_empty() && priority.conflict_count > 1 {
            let _timed_out = db.until(*deadline, "a retry", priority.wait(db, patience)).await;
            // The request must outlast this call.
            priority.to_withdraw.clear();
        }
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
