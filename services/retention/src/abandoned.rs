//! Finds the consumers that have stopped checkpointing and hold old records, and drops their cursors if the
//! operator has asked for that.
//!
//! A cursor's idle time is stored with it, and a record's age is measured (see `common::ages`). So a restart
//! postpones nothing, and a jump of the wall clock drops no consumer of recent records.

use std::collections::BTreeMap;
use std::time::Duration;

use anyhow::Result;
use client::Transaction;
use common::ages::VersionAges;
use common::internal::LedgerReplica;
use common::retention::{BULK_CHANGES_MAX, Change};
use common::{Knobs, LogBug, StreamId, Time, Version, WallTime};
use status::AbandonedConsumer;

use crate::context::Context;
use crate::dropped::Waiting;
use crate::due::first_version;

/// Searches in each period of `abandoned_after_ms`. Each describes the streams of all idle cursors.
pub(crate) const SEARCHES_PER_PERIOD: u32 = 100;
/// The streams of one consumer whose first unread record a search reads.
const READS_MAX: usize = 8;
/// The record may be in an archive that is down.
const READ_TIMEOUT: Duration = Duration::from_secs(2);

pub(crate) struct Abandoned {
    after: Duration,
    expiry: Option<Duration>,
    searched_at: Option<Time>,
    found: BTreeMap<String, Held>,
}

/// An old record that a consumer holds.
#[derive(Clone, Copy)]
struct Held {
    stream: StreamId,
    version: Version,
}

/// The cursors of a consumer of which none has a lease or was written lately.
struct Idle {
    renewed: WallTime,
    positions: BTreeMap<StreamId, Version>,
}

impl Abandoned {
    pub(crate) fn new(knobs: &Knobs) -> Self {
        let expiry = Duration::from_millis(knobs.abandoned_expiry_ms);
        Self {
            after: Duration::from_millis(knobs.abandoned_after_ms),
            expiry: Some(expiry).filter(|expiry| !expiry.is_zero()),
            searched_at: None,
            found: BTreeMap::new(),
        }
    }

    /// Returns the abandoned consumers, and the number of cursors that it has dropped.
    pub(crate) async fn pass(
        &mut self,
        cx: Context<'_>,
        waiting: &[Waiting],
        ages: &VersionAges,
    ) -> Result<(Vec<AbandonedConsumer>, u64)> {
        let is_due = self
            .searched_at
            .is_none_or(|at| cx.host.now().since(at) > self.after / SEARCHES_PER_PERIOD);
        if self.after.is_zero() || (!is_due && self.found.is_empty()) {
            return Ok((Vec::new(), 0));
        }
        let (now, after) = (cx.host.wall(), self.after);
        let (_, idle) = cx.session.ledger(move |ledger| idle(ledger, now, after)).await?;
        self.found.retain(|name, _| idle.contains_key(name));
        if is_due {
            self.searched_at = Some(cx.host.now());
            self.search(cx, &idle, waiting, ages.older_than(after)).await?;
        }
        let (mut report, mut dropped_count) = (Vec::new(), 0);
        for (name, held) in &self.found {
            let idle_for = idle_for(idle[name].renewed, now);
            let expiry =
                if cx.has_bug(LogBug::AbandonedDroppedEarly) { Some(after) } else { self.expiry };
            if expiry.is_some_and(|of| idle_for > of && held.version <= ages.older_than(of)) {
                dropped_count += drop_cursors(cx, name, idle[name].renewed).await?;
            } else {
                let (consumer, idle_ms) = (name.clone(), idle_for.as_millis() as u64);
                report.push(AbandonedConsumer { consumer, stream: held.stream.0, idle_ms });
            }
        }
        Ok((report, dropped_count))
    }

    async fn search(
        &mut self,
        cx: Context<'_>,
        idle: &BTreeMap<String, Idle>,
        waiting: &[Waiting],
        old: Version,
    ) -> Result<()> {
        self.found.clear();
        for (name, Idle { positions, .. }) in idle {
            let mut positions = positions.clone();
            let own = waiting.iter().filter(|of| of.consumer == *name);
            positions.extend(own.map(|of| (of.stream, of.after)));
            positions.retain(|_, position| *position < old);
            let mut unread = Vec::new();
            for some in Vec::from_iter(positions.keys().copied()).chunks(cx.settings.described_max)
            {
                for state in cx.describe_streams(some.to_vec()).await? {
                    let after = state.trimmed_through.max(positions[&state.stream]);
                    unread.extend((state.last_version > after).then_some((after, state.stream)));
                }
            }
            unread.sort_unstable();
            for &(after, stream) in unread.iter().take(READS_MAX) {
                let first = cx.timeout(READ_TIMEOUT, first_version(cx, stream, after));
                if let Some(version) = first.await.ok().flatten().filter(|version| *version <= old)
                {
                    self.found.insert(name.clone(), Held { stream, version });
                    break;
                }
            }
        }
        Ok(())
    }
}

fn idle(ledger: &LedgerReplica, now: WallTime, after: Duration) -> BTreeMap<String, Idle> {
    let of_consumer = |name: &str| {
        let mut idle = Idle { renewed: WallTime(0), positions: BTreeMap::new() };
        for (stream, _) in ledger.streams_of(name) {
            let cursor = ledger.inherited_cursor(stream, name)?;
            if cursor.lease_ms > 0 && cursor.snapshot_checkpoint() == Version::ZERO {
                return None;
            }
            idle.renewed =
                Some(cursor.renewed.max(idle.renewed)).filter(|at| idle_for(*at, now) > after)?;
            idle.positions.insert(stream, cursor.through);
        }
        Some((name.to_owned(), idle))
    };
    ledger.consumers().filter_map(|(name, _)| of_consumer(name)).collect()
}

const fn idle_for(renewed: WallTime, now: WallTime) -> Duration {
    Duration::from_micros(now.0.saturating_sub(renewed.0))
}

/// Each commit requires that the consumer is still idle, and conflicts with its return.
async fn drop_cursors(cx: Context<'_>, name: &str, renewed: WallTime) -> Result<u64> {
    let mut dropped_count = 0;
    loop {
        let consumer = name.to_owned();
        let find = move |ledger: &LedgerReplica| {
            let mut all = Vec::from_iter(ledger.streams_of(&consumer));
            let is_idle =
                |id| ledger.inherited_cursor(id, &consumer).is_none_or(|of| of.renewed <= renewed);
            // Main cursors go first, because a subscription that returns may write no other.
            all.sort_by_key(|(id, tags)| tags.subscription.is_none_or(|of| of.main != *id));
            all.truncate(if all.iter().all(|(id, _)| is_idle(*id)) { BULK_CHANGES_MAX } else { 0 });
            all
        };
        let (read_version, cursors) = cx.session.ledger(find).await?;
        if cursors.is_empty() {
            return Ok(dropped_count);
        }
        let mut transaction = Transaction::new();
        transaction.read_version(read_version);
        for (stream, _) in &cursors {
            transaction
                .record(StreamId::RETENTION, &Change::drop_cursor(*stream, name).to_record());
        }
        cx.session.commit(transaction).await?;
        tracing::warn!(
            target: "millrace_host::host::abandoned",
            consumer = name,
            "{} cursors dropped: the consumer is abandoned",
            cursors.len()
        );
        dropped_count += cursors.len() as u64;
    }
}
