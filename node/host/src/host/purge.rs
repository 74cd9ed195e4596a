//! Finishes stream deletions for the retention enforcer: drops cursors and policies, trims the data and
//! deletes orphaned snapshot streams. All work is derived from the log, so any node can resume it.

use std::collections::{BTreeMap, BTreeSet};

use anyhow::{Context, Result};
use client::Transaction;
use client::async_client::Client;
use common::catalog::DELETIONS_MAX;
use common::internal::{LedgerReplica, Selector, last_floor};
use common::message::StreamState;
use common::record::Record;
use common::retention::{Change, Policy, Retention};
use common::{StreamId, Version};
use tokio::task::JoinSet;

use super::deletions::Deletions;
use super::enforcer::IN_FLIGHT;
use super::last_cursors;

/// Orphans per commit; small enough for a low `transaction_bytes_max`.
const ORPHANS_MAX: usize = DELETIONS_MAX / 64;

/// State between passes.
pub(super) struct Purge {
    /// Streams per `Describe` request.
    described_max: usize,
    deletions: Deletions,
    /// The deleted streams that are not known to be purged.
    due: BTreeSet<StreamId>,
    /// The highest floor of a deleted stream. The ledger does not keep those.
    pub(super) highest_floor: Version,
}

impl Purge {
    pub(super) fn new(described_max: usize) -> Self {
        Self {
            described_max,
            deletions: Deletions::default(),
            due: BTreeSet::new(),
            highest_floor: Version::ZERO,
        }
    }

    /// Purges every deleted stream that is due, even if some fail.
    pub(super) async fn pass(&mut self, client: &Client) -> Result<()> {
        let mut result = self.deletions.find(client, &mut self.due).await;
        if self.due.is_empty() {
            return result;
        }
        let (mut due, streams) = (Vec::from_iter(self.due.iter().copied()), self.due.clone());
        let select = move |ledger: &LedgerReplica| {
            let known = streams.into_iter().filter(|id| ledger.contains(*id));
            BTreeMap::from_iter(known.map(|id| (id, ledger.stored(id))))
        };
        let (_, ledger) = client.handle().ledger(select).await?;
        let has_cursors =
            |stream: &StreamId| ledger.get(stream).is_some_and(|of| !of.cursors.is_empty());
        if due.iter().any(has_cursors)
            && let Err(error) = last_cursors::record(client, &self.due, self.described_max).await
        {
            due.retain(|stream| !has_cursors(stream));
            result = Err(error);
        }
        result = result.and(delete_orphans(client).await);
        for streams in due.chunks(self.described_max) {
            let mut states = client.describe_streams(streams.to_vec()).await?;
            let floors = states.iter().map(|of| of.trimmed_through.max(of.last_version));
            self.highest_floor = floors.fold(self.highest_floor, Version::max);
            let is_purged = |of: &mut StreamState| {
                of.first_offset == of.next_offset && !ledger.contains_key(&of.stream)
            };
            for state in states.extract_if(.., is_purged) {
                self.due.remove(&state.stream);
            }
            for states in states.chunks(IN_FLIGHT) {
                let start = |state: &StreamState| {
                    purge(
                        client.clone(),
                        *state,
                        ledger.get(&state.stream).cloned().unwrap_or_default(),
                    )
                };
                for purged in states.iter().map(start).collect::<JoinSet<_>>().join_all().await {
                    match purged {
                        Ok(stream) => drop(self.due.remove(&stream)),
                        Err(error) => result = Err(error),
                    }
                }
            }
        }
        result.context("purging deleted streams")
    }
}

async fn delete_orphans(client: &Client) -> Result<()> {
    let orphans: Vec<StreamId> =
        client.handle().look_up(Selector::all_companions().into()).await?.orphans().collect();
    for orphans in orphans.chunks(ORPHANS_MAX) {
        client.delete_streams(orphans.to_vec()).await?;
    }
    Ok(())
}

async fn purge(client: Client, state: StreamState, retention: Retention) -> Result<StreamId> {
    let stream = state.stream;
    // A deletion that was read before an accepted loss must not cost a live stream its records.
    if !client.handle().look_up(vec![Selector::Deleted(stream)]).await?.is_deleted(stream) {
        return Ok(stream);
    }
    if !retention.cursors.is_empty() || !retention.policy.is_none() {
        // `drop_cursor` would end a subscription by prefix with its last stream.
        let drops =
            retention.cursors.keys().map(|name| Change::drop_cursor(stream, name).to_record());
        commit(&client, drops.collect()).await?;
        client.set_policy(stream, Policy::default()).await?;
    }
    let has_records = state.first_offset < state.next_offset;
    let floor = retention.floor.max(if has_records { state.last_version } else { Version::ZERO });
    if floor > Version::ZERO {
        client.trim(stream, floor).await?;
        commit(&client, vec![last_floor(Change::floor(stream, floor).to_record())]).await?;
    }
    Ok(stream)
}

async fn commit(client: &Client, records: Vec<Record>) -> Result<()> {
    if !records.is_empty() {
        let mut transaction = Transaction::new();
        transaction.read_version(client.handle().read_version().await?);
        for record in &records {
            transaction.record(StreamId::RETENTION, record);
        }
        client.commit(transaction).await?;
    }
    Ok(())
}
