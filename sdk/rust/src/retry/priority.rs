//! Keeps a slow transaction from losing forever to fast ones in other processes, as wound-wait does.
//!
//! After several conflicts, a transaction commits a priority request that declares its lost ranges written.
//! That aborts the competing attempts. Before a transaction commits, it looks for requests of older ones on
//! what it writes, and pauses for as long as they ask. Writers that read nothing never pause.
//!
//! Errors here only cost fairness. The next attempt reports a cluster that is down.

use core::time::Duration;
use std::collections::BTreeSet;

use common::Backoff;
use futures_util::FutureExt;

use super::requests::{self, PAUSE_MAX, RANGES_MAX, Request, Scope};
use crate::range::ConflictRange;
use crate::transaction::Buffer;
use crate::{Database, Version, lock};

/// A transaction sends a request after so many conflicts, or once its lost attempts have taken so long.
const CONFLICTS_BEFORE_REQUEST: u32 = 5;
const LOST_BEFORE_REQUEST: Duration = Duration::from_secs(1);
const BACKOFF_MS_MAX: u64 = 10;
/// How often a process reads the requests of a table while its transactions do not conflict, or pause.
pub(super) const POLL_INTERVAL: Duration = Duration::from_millis(20);
/// From this pause on, a request is worth two more commits: one to repeat it, and one to withdraw it.
pub(super) const LONG_PAUSE: Duration = Duration::from_millis(100);

/// One transaction's conflicts so far.
#[derive(Debug, Default)]
pub(super) struct Priority {
    pub(super) request: Request,
    pub(super) conflict_count: u32,
    pub(super) lost: Duration,
    /// Where it has asked for a long pause.
    pub(super) to_withdraw: BTreeSet<Scope>,
    backoff: Backoff,
}

impl Priority {
    /// An attempt that `took` so long has failed on the `lost` ranges.
    pub(super) fn record<'a>(
        &mut self,
        db: &Database,
        read_version: Version,
        took: Duration,
        lost: impl Iterator<Item = &'a ConflictRange>,
    ) {
        let ranges: BTreeSet<_> = lost.take(RANGES_MAX).cloned().collect();
        if ranges.is_empty() {
            return;
        }
        let earlier = core::mem::replace(&mut self.request.ranges, ranges);
        self.request
            .ranges
            .extend(earlier.into_iter().take(RANGES_MAX - self.request.ranges.len()));
        if self.conflict_count == 0 {
            self.request.age = (read_version, lock(&db.0.rng).next());
        }
        self.conflict_count += 1;
        self.lost += took;
        // Each request that did not help asks for more.
        let factor = 2 + self.conflict_count.saturating_sub(CONFLICTS_BEFORE_REQUEST);
        self.request.pause = took.saturating_mul(factor).min(PAUSE_MAX);
    }

    /// Waits until the next attempt has a fair chance. It pauses for others at most until `patience`.
    pub(super) async fn wait(&mut self, db: &Database, patience: Duration) {
        if self.conflict_count == 0 {
            return;
        }
        let is_starving = self.is_starving();
        if !is_starving {
            db.back_off(&mut self.backoff, BACKOFF_MS_MAX).await;
        }
        let ranges = &self.request.ranges;
        let scopes = self.scopes();
        let overlaps = |other: &ConflictRange| {
            ranges.iter().any(|own| own.borrowed().overlaps(other.borrowed()))
        };
        let Ok(latest) = db.0.session.read_version().await else { return };
        for scope in &scopes {
            self.pause(db, *scope, (latest, Duration::ZERO), overlaps, patience).await;
        }
        if !is_starving {
            return;
        }
        if self.request.pause >= LONG_PAUSE {
            // An attempt without a conflict may notice this request late. The repeated request aborts it.
            self.to_withdraw.extend(&scopes);
            for scope in &scopes {
                if *scope != Scope::Cluster {
                    self.request.send(db, *scope).await;
                }
            }
            db.0.clock.sleep(POLL_INTERVAL).await;
        }
        for scope in scopes {
            self.request.send(db, scope).await;
        }
    }

    /// Delays a commit while older transactions have asked for what it writes, at most until `patience`.
    pub(super) async fn give_way(
        &self,
        db: &Database,
        buffer: &Buffer,
        took: Duration,
        patience: Duration,
    ) {
        let (mut version, mut tables) =
            (buffer.read_version.unwrap_or_default(), buffer.read_tables());
        tables
            .retain(|table| requests::stream_of(db, *table).is_some() && buffer.writes_to(*table));
        if took >= LONG_PAUSE && !tables.is_empty() {
            version = db.0.session.read_version().await.unwrap_or(version);
        }
        for table in tables {
            let writes = |range: &_| buffer.writes_within(range);
            self.pause(db, Scope::Table(table), (version, POLL_INTERVAL), writes, patience).await;
        }
    }

    pub(super) fn has_long_request(&self) -> bool {
        !self.to_withdraw.is_empty()
    }

    /// Ends the pause of others. It queues the commits, and does not wait for them.
    pub(super) fn withdraw(&mut self, db: &Database) {
        let Self { request: Request { age, .. }, to_withdraw, .. } = core::mem::take(self);
        for scope in to_withdraw {
            Request { age, ..Request::default() }.send(db, scope).now_or_never();
        }
    }

    pub(super) fn is_starving(&self) -> bool {
        self.conflict_count >= CONFLICTS_BEFORE_REQUEST || self.lost >= LOST_BEFORE_REQUEST
    }

    fn scopes(&self) -> BTreeSet<Scope> {
        let tables = self.request.ranges.iter().filter_map(ConflictRange::table);
        tables.map(Scope::Table).chain([Scope::Cluster]).collect()
    }

    /// Pauses for the requests through `version`, except perhaps those of its last `staleness`.
    async fn pause(
        &self,
        db: &Database,
        scope: Scope,
        (mut version, mut staleness): (Version, Duration),
        matters: impl Fn(&ConflictRange) -> bool,
        patience: Duration,
    ) {
        let precedes = |other: &Request| {
            (self.conflict_count == 0 || other.age < self.request.age)
                && other.ranges.iter().any(&matters)
        };
        let pause = async {
            while let Some(left) =
                requests::pause_left(db, scope, (version, staleness), precedes).await
            {
                db.0.clock.sleep(left.min(POLL_INTERVAL)).await;
                let Ok(latest) = db.0.session.read_version().await else { return };
                (version, staleness) = (latest, left.min(POLL_INTERVAL) / 2);
            }
        };
        let _timed_out = db.until(patience, "an older transaction", Box::pin(pause)).await;
    }
}
