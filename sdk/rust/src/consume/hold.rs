//! Temporary cursors that retain the rows which a long scan has yet to read (I45).
//!
//! A scan that gets none, for lack of a grant or of space, fails with `trimmed` if compaction overtakes it.

use core::time::Duration;

use client::internal::TEMPORARY_CURSORS;
use common::retention::{CURSORS_OF_STREAM_MAX, Expiry};

use super::cursors::{Cursors, Lease};
use super::follower::Starts;
use crate::{Database, Result, Version, lock};

/// Shorter scans commit nothing. Compaction leaves the newest snapshot for a minute.
const RENEWAL_INTERVAL: Duration = Duration::from_secs(10);
/// The cursors of a scan that is abandoned, or paused for so long, are dropped.
const LEASE_MS: u64 = 300_000;
/// Scans leave the other half to consumers.
const CURSORS_OF_TABLE_MAX: usize = CURSORS_OF_STREAM_MAX / 2;

pub(super) struct Hold {
    db: Database,
    /// Of the tables. Empty once the scan has ended.
    starts: Starts,
    end: Version,
    renew_at: Duration,
    cursors: Option<Cursors>,
}

impl Hold {
    pub(super) fn new(db: &Database, starts: Starts, end: Version) -> Self {
        Self { db: db.clone(), starts, end, renew_at: db.deadline(RENEWAL_INTERVAL), cursors: None }
    }

    pub(super) fn is_due(&self, position: Version) -> bool {
        !self.starts.is_empty() && (position >= self.end || self.db.0.clock.now() >= self.renew_at)
    }

    /// Creates, renews or drops the cursors of a scan that has read through `position`.
    pub(super) async fn update(&mut self, position: Version) {
        let updated = match position < self.end {
            true => self.renew(position).await,
            false => self.release().await,
        };
        if let Err(error) = updated {
            tracing::debug!("a scan cannot hold its tables: {error}");
        }
        self.renew_at = self.db.deadline(RENEWAL_INTERVAL);
    }

    async fn renew(&mut self, position: Version) -> Result<()> {
        let cursors = match &mut self.cursors {
            Some(cursors) => cursors,
            None => {
                let name = format!("{TEMPORARY_CURSORS}{:016x}", lock(&self.db.0.rng).next());
                let mut cursors = Cursors::new(&self.db, &name, self.starts.keys().copied())?;
                cursors.new_lease = Lease { ms: LEASE_MS, expiry: Expiry::Drop };
                self.cursors.insert(cursors)
            }
        };
        let stored = cursors.stored().await?;
        if stored
            .values()
            .any(|of| of.position.is_none() && of.cursor_count >= CURSORS_OF_TABLE_MAX)
        {
            return Ok(());
        }
        cursors.open_each(&[], |table, _| (position.max(self.starts[&table]), None)).await.map(drop)
    }

    async fn release(&mut self) -> Result<()> {
        self.starts.clear();
        match self.cursors.take() {
            Some(cursors) => cursors.remove().await,
            None => Ok(()),
        }
    }
}
