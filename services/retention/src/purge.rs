//! Finishes stream deletions for the retention enforcer: drops cursors and policies, trims the data and
//! deletes orphaned snapshot streams. All work is derived from the log, so any node can resume it.

use std::collections::{BTreeMap, BTreeSet};

use anyhow::{Context as _, Result};
use client::Transaction;
use common::catalog::DELETIONS_MAX;
use common::internal::{LedgerReplica, Selector, last_floor};
use common::message::StreamState;
use common::record::Record;
use common::retention::{Change, Retention};
use common::{LogBug, StreamId, Version};
use futures_util::future::join_all;

use crate::context::{Context, IN_FLIGHT};
use crate::deletions::{Deletions, Unpurged};
use crate::dropped::{self, Readers, Waiting};
use crate::last_cursors;

/// Orphans per commit; small enough for a low `transaction_bytes_max`.
const ORPHANS_MAX: usize = DELETIONS_MAX / 64;

/// State between passes.
#[derive(Default)]
pub(crate) struct Purge {
    deletions: Deletions,
    due: Unpurged,
    /// The consumers for which the last pass has kept dropped tables.
    pub(crate) waiting: Vec<Waiting>,
    /// The highest floor of a deleted stream. The ledger does not keep those.
    pub(crate) highest_floor: Version,
}

impl Purge {
    /// Purges every deleted stream that is due, even if some fail.
    pub(crate) async fn pass(&mut self, cx: Context<'_>) -> Result<()> {
        let mut result = self.deletions.find(cx, &mut self.due).await;
        self.waiting.clear();
        if self.due.streams.is_empty() {
            return result;
        }
        let mut due = Vec::from_iter(self.due.streams.iter().copied());
        let readers = dropped::readers(cx, &self.due).await;
        let Readers { by_prefix, by_cursor } = readers.unwrap_or_else(|error| {
            let unknown = self.due.of_dropped();
            due.retain(|stream| !unknown.contains(stream));
            result = Err(error);
            Readers::default()
        });
        let reading =
            BTreeSet::from_iter(by_cursor.iter().map(|of| (of.stream, of.consumer.clone())));
        self.waiting.extend(by_prefix.into_iter().chain(by_cursor));
        let kept = BTreeSet::from_iter(self.waiting.iter().map(|of| of.stream));
        // It has only the cursors that must go.
        let streams = due.clone();
        let select = move |ledger: &LedgerReplica| {
            let known = streams.into_iter().filter(|id| ledger.contains(*id));
            let mut entries = BTreeMap::from_iter(known.map(|id| (id, ledger.stored(id))));
            for (stream, consumer) in &reading {
                entries.entry(*stream).and_modify(|of| _ = of.cursors.remove(consumer));
            }
            entries
        };
        let (_, ledger) = cx.session.ledger(select).await?;
        let has_cursors =
            |stream: &StreamId| ledger.get(stream).is_some_and(|of| !of.cursors.is_empty());
        let has_entries = |stream: &StreamId| {
            has_cursors(stream) || ledger.get(stream).is_some_and(|of| !of.policy.is_none())
        };
        if due.iter().any(has_cursors)
            && !cx.has_bug(LogBug::LossUnrecorded)
            && let Err(error) = last_cursors::record(cx, &ledger).await
        {
            due.retain(|stream| !has_cursors(stream));
            result = Err(error);
        }
        result = result.and(delete_orphans(cx).await);
        for streams in due.chunks(cx.settings.described_max) {
            let mut states = cx.describe_streams(streams.to_vec()).await?;
            let floors = states.iter().map(|of| of.trimmed_through.max(of.last_version));
            self.highest_floor = floors.fold(self.highest_floor, Version::max);
            let is_purged = |of: &mut StreamState| {
                of.first_offset == of.next_offset
                    && !kept.contains(&of.stream)
                    && !ledger.contains_key(&of.stream)
            };
            for state in states.extract_if(.., is_purged) {
                self.due.remove(state.stream);
            }
            states.retain(|of| !kept.contains(&of.stream) || has_entries(&of.stream));
            for states in states.chunks(IN_FLIGHT) {
                let start = async |state: &StreamState| {
                    let retention = ledger.get(&state.stream).cloned().unwrap_or_default();
                    purge(cx, *state, retention, kept.contains(&state.stream)).await
                };
                for purged in join_all(states.iter().map(start)).await {
                    match purged {
                        Ok(stream) if kept.contains(&stream) => {}
                        Ok(stream) => self.due.remove(stream),
                        Err(error) => result = Err(error),
                    }
                }
            }
        }
        result.context("purging deleted streams")
    }
}

async fn delete_orphans(cx: Context<'_>) -> Result<()> {
    let orphans: Vec<StreamId> =
        cx.session.look_up(Selector::all_companions().into()).await?.orphans().collect();
    for orphans in orphans.chunks(ORPHANS_MAX) {
        cx.delete_streams(orphans.to_vec()).await?;
    }
    Ok(())
}

/// The policy goes even if the records are kept, because a compaction of the ledger cannot rewrite it.
async fn purge(
    cx: Context<'_>,
    state: StreamState,
    retention: Retention,
    keeps_records: bool,
) -> Result<StreamId> {
    let stream = state.stream;
    // A deletion that was read before an accepted loss must not cost a live stream its records.
    if !cx.session.look_up(vec![Selector::Deleted(stream)]).await?.is_deleted(stream) {
        return Ok(stream);
    }
    if !retention.cursors.is_empty() || !retention.policy.is_none() {
        // `drop_cursor` would end a subscription by prefix with its last stream.
        let drops =
            retention.cursors.keys().map(|name| Change::drop_cursor(stream, name).to_record());
        commit(cx, drops.collect()).await?;
        cx.remove_policy(stream).await?;
    }
    let has_records =
        state.first_offset < state.next_offset && !cx.has_bug(LogBug::PurgeStopsAtFloor);
    let floor = retention.floor.max(if has_records { state.last_version } else { Version::ZERO });
    if floor > Version::ZERO && !keeps_records {
        cx.trim(stream, floor).await?;
        commit(cx, vec![last_floor(Change::floor(stream, floor).to_record())]).await?;
    }
    Ok(stream)
}

async fn commit(cx: Context<'_>, records: Vec<Record>) -> Result<()> {
    if !records.is_empty() {
        let mut transaction = Transaction::new();
        transaction.read_version(cx.session.read_version().await?);
        for record in &records {
            transaction.record(StreamId::RETENTION, record);
        }
        cx.session.commit(transaction).await?;
    }
    Ok(())
}
