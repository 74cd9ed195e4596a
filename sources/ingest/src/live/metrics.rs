//! The progress of a running source.

use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use crate::runtime::now_us;

/// A handle to a source's progress, which other threads may read.
#[derive(Clone, Debug, Default)]
pub struct Metrics(Arc<Mutex<Progress>>);

/// The state of a source, and counts since the start of this run.
#[derive(Clone, Debug, Default)]
#[non_exhaustive]
pub struct Progress {
    /// Whether the database is connected.
    pub is_connected: bool,
    /// Sessions and connection attempts that failed.
    pub reconnects: u64,
    /// Row changes committed from the database's log.
    pub changes: u64,
    /// Row changes committed from snapshots.
    pub snapshot_rows: u64,
    /// Tables that wait for a snapshot.
    pub tables_pending: u64,
    /// Selected tables that cannot be captured.
    pub tables_blocked: u64,
    /// What remains to be read: bytes of PostgreSQL's WAL, or MySQL transactions.
    pub backlog: u64,
    /// The stored LSN or GTID set.
    pub position: String,
    /// The log has all that the database had committed by this time.
    pub(super) complete_at_us: Option<i64>,
}

impl Metrics {
    /// The current values.
    #[must_use]
    pub fn progress(&self) -> Progress {
        self.0.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }

    pub(super) fn update(&self, change: impl FnOnce(&mut Progress)) {
        change(&mut self.0.lock().unwrap_or_else(PoisonError::into_inner));
    }
}

impl Progress {
    /// The age of the newest database state that is known to be in the log. It grows during an outage.
    #[must_use]
    pub fn lag(&self) -> Option<Duration> {
        let lag_us = now_us().saturating_sub(self.complete_at_us?);
        Some(Duration::from_micros(lag_us.try_into().unwrap_or(0)))
    }
}
