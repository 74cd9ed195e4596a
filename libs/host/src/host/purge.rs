//! Finishes stream deletions for the retention enforcer: drops cursors and policies, trims the data and
//! deletes orphaned snapshot streams. All work is derived from the log, so any node can resume it.

use std::collections::{BTreeMap, BTreeSet};

use anyhow::{Context, Result};
use client::async_client::Client;
use common::catalog::{Catalog, DELETIONS_MAX};
use common::internal::Selector;
use common::message::StreamState;
use common::retention::{Policy, Retention};
use common::{StreamId, Version};
use tokio::task::JoinSet;

use super::enforcer::{IN_FLIGHT, is_held};

/// Orphans per commit; small enough for a low `transaction_bytes_max`.
const ORPHANS_MAX: usize = DELETIONS_MAX / 64;

/// State between passes.
pub(super) struct Purge {
    /// Streams per `Describe` request, and purged streams that one pass checks again.
    described_max: usize,
    purged: BTreeSet<StreamId>,
    /// A write admitted before a deletion can commit after the purge, so streams are rechecked in turn.
    recheck_from: StreamId,
}

impl Purge {
    pub(super) const fn new(described_max: usize) -> Self {
        Self { described_max, purged: BTreeSet::new(), recheck_from: StreamId::ZERO }
    }

    /// Purges every deleted stream, even if some fail. `ledger` is sorted by stream.
    pub(super) async fn pass(
        &mut self,
        client: &Client,
        ledger: &[(StreamId, Retention)],
    ) -> Result<()> {
        let deleted = client.list_deleted_streams().await?;
        let mut due: Vec<StreamId> = deleted.into_iter().map(|(_, stream)| stream).collect();
        if due.is_empty() {
            return Ok(());
        }
        let has_cursors = |(stream, retention): &(StreamId, Retention)| {
            !retention.cursors.is_empty() && due.binary_search(stream).is_ok()
        };
        let recorded = if ledger.iter().any(has_cursors) {
            self.record_last_cursors(client).await
        } else {
            Ok(())
        };
        let may_drop_cursors = recorded.is_ok();
        let mut result = recorded.and(delete_orphans(client).await);
        let rechecked =
            self.purged.extract_if(self.recheck_from.., |_| true).take(self.described_max).last();
        let next = rechecked.and_then(|last| self.purged.range(last..).next());
        self.recheck_from = next.copied().unwrap_or(StreamId::ZERO);
        let held = |stream: StreamId| {
            let (_, retention) =
                &ledger[ledger.binary_search_by_key(&stream, |(id, _)| *id).ok()?];
            is_held(retention).then_some(retention)
        };
        due.retain(|stream| !self.purged.contains(stream) || held(*stream).is_some());
        due.retain(|stream| {
            may_drop_cursors || held(*stream).is_none_or(|of| of.cursors.is_empty())
        });
        for streams in due.chunks(self.described_max) {
            for states in client.describe_streams(streams.to_vec()).await?.chunks(IN_FLIGHT) {
                let start = |state: &StreamState| {
                    purge(client.clone(), *state, held(state.stream).cloned())
                };
                for purged in states.iter().map(start).collect::<JoinSet<_>>().join_all().await {
                    match purged {
                        Ok(stream) => drop(self.purged.insert(stream)),
                        Err(error) => result = Err(error),
                    }
                }
            }
        }
        result.context("purging deleted streams")
    }

    /// Records the cursors that a subscription by prefix needs to notice deleted records: each one with
    /// unread records, and one for a position at which its consumer has no live cursor.
    async fn record_last_cursors(&self, client: &Client) -> Result<()> {
        // The pass's ledger may be older than the deletions, and than the last checkpoints before them.
        let ledger = client.list_retention().await?;
        let find = move |catalog: &Catalog| {
            let live = ledger.iter().filter(|(stream, _)| !catalog.is_deleted(*stream));
            let live = live.flat_map(|(_, retention)| &retention.cursors);
            let remaining = catalog.remaining_cursors(&ledger).into_iter();
            (
                BTreeSet::from_iter(live.map(|(name, cursor)| (name.clone(), cursor.through))),
                Vec::from_iter(remaining.map(|(name, cursor)| (name.to_owned(), cursor))),
            )
        };
        let (mut positions, remaining) = client.handle().catalog(find).await?;
        for cursors in remaining.chunks(self.described_max) {
            let streams = BTreeSet::from_iter(cursors.iter().map(|(_, cursor)| cursor.stream));
            let states = client.describe_streams(Vec::from_iter(streams)).await?;
            let ends = BTreeMap::from_iter(states.iter().map(|of| (of.stream, of.last_version)));
            for (name, cursor) in cursors {
                let is_new = cursor.checkpoint > Version::ZERO
                    && positions.insert((name.clone(), cursor.checkpoint));
                if is_new || cursor.checkpoint < ends[&cursor.stream] {
                    client.handle().ensure_internal(cursor.name(name)).await?;
                }
            }
        }
        Ok(())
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

async fn purge(client: Client, state: StreamState, held: Option<Retention>) -> Result<StreamId> {
    let stream = state.stream;
    if let Some(retention) = held {
        for name in retention.cursors.keys() {
            client.drop_cursor(stream, name).await?;
        }
        client.set_policy(stream, Policy::default()).await?;
    }
    if state.first_offset < state.next_offset {
        client.trim(stream, state.last_version).await?;
    }
    Ok(stream)
}
