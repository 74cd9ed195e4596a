//! Records where consumers were in deleted streams, so that a subscription by prefix notices what it missed.
//!
//! Releases up to 0.3.0 have no main cursor, and also derive their position from these records.

use std::collections::{BTreeMap, BTreeSet};

use anyhow::Result;
use client::internal::{Precondition, last_cursors_catalog};
use common::catalog::{Catalog, DELETIONS_MAX, Kind, LastCursor};
use common::internal::{Feature, LOOKUP_STREAMS_MAX, LedgerReplica, Selector};
use common::retention::Retention;
use common::transaction::cursor_key;
use common::{StreamId, Version};
use futures_util::future::join_all;

use crate::context::Context;

/// One lookup returns them all, with their summaries.
const RECORDED_MAX: usize = LOOKUP_STREAMS_MAX / 2;

/// Records each cursor of `purged` that has unread records. For a consumer without a main cursor, it also
/// records one for a position at which that has no live cursor. A consumer that lists a table may keep its
/// rows, so that cursor is always recorded (I42).
pub(crate) async fn record(cx: Context<'_>, purged: &BTreeMap<StreamId, Retention>) -> Result<()> {
    let deleted = BTreeSet::from_iter(purged.keys().copied());
    let select = move |ledger: &LedgerReplica| {
        let cursors =
            || deleted.iter().flat_map(|id| ledger.consumers_of(*id).map(|name| (*id, name)));
        let names = BTreeSet::from_iter(cursors().map(|(_, name)| &**name));
        let subscriptions = cursors().filter_map(|(id, name)| {
            Some(((id, name.clone()), ledger.tags(id, name).subscription?))
        });
        (ledger.positions(names, &deleted), BTreeMap::from_iter(subscriptions))
    };
    let (_, (ledger, subscriptions)) = cx.session.ledger(select).await?;
    let catalog = last_cursors_catalog(cx.session, &ledger).await?;
    let live = ledger.iter().filter(|(stream, _)| !catalog.is_deleted(*stream));
    let live = live.flat_map(|(_, retention)| &retention.cursors);
    let mut positions =
        BTreeSet::from_iter(live.map(|(name, cursor)| (name.as_str(), cursor.through)));
    let mut remaining = catalog.remaining_cursors(&ledger);
    remaining.retain(|(name, of)| {
        purged.get(&of.stream).is_some_and(|of| of.cursors.contains_key(*name))
    });
    let mut recorded = BTreeSet::from_iter(remaining.iter().map(|(name, _)| *name));
    recorded.retain(|name| catalog.recorded_cursors(name).next().is_some());
    let existing = catalog.last_cursor_streams();
    let existing =
        BTreeSet::from_iter(existing.map(|(_, name, of)| (name, of.stream, of.checkpoint)));
    for cursors in remaining.chunks(cx.settings.described_max) {
        let streams = BTreeSet::from_iter(cursors.iter().map(|(_, cursor)| cursor.stream));
        let states = cx.describe_streams(Vec::from_iter(streams)).await?;
        let ends = BTreeMap::from_iter(states.iter().map(|of| (of.stream, of.last_version)));
        let needed = cursors.iter().filter(|(name, cursor)| {
            let subscription = subscriptions.get(&(cursor.stream, (*name).into()));
            let may_keep_rows = catalog.deleted_kind(cursor.stream) == Some(Kind::Table)
                && ends[&cursor.stream] > Version::ZERO
                && subscription.is_none_or(|id| !id.has_prefix);
            let is_new = match subscription {
                // It supersedes the record of an earlier stream with this name, whose loss was accepted.
                Some(id) => !id.has_prefix && recorded.contains(name),
                None => {
                    cursor.checkpoint > Version::ZERO && positions.insert((name, cursor.checkpoint))
                }
            };
            is_new || may_keep_rows || cursor.checkpoint < ends[&cursor.stream]
        });
        // An earlier pass may have failed after it recorded some.
        let missing = needed.filter(|(name, cursor)| {
            !existing.contains(&(*name, cursor.stream, cursor.checkpoint))
        });
        create(cx, Vec::from_iter(missing.map(|(name, cursor)| ((*name).to_owned(), *cursor))))
            .await?;
    }
    expire(cx).await
}

/// Skips the cursors that are dropped meanwhile, because their consumers have already looked for records.
async fn create(cx: Context<'_>, mut cursors: Vec<(String, LastCursor)>) -> Result<()> {
    if cursors.is_empty() {
        return Ok(());
    }
    let reads_cursors = cx.session.feature_level().await?.has(Feature::CatalogReads);
    let select = move |ledger: &LedgerReplica| {
        cursors.retain(|(name, of)| ledger.cursor(of.stream, name).is_some());
        cursors
    };
    let (read_version, cursors) = cx.session.ledger(select).await?;
    let creations = cursors.iter().map(|(name, cursor)| {
        let exists = Precondition { key: cursor_key(cursor.stream, name), read_version };
        cx.session.ensure_internal_if(cursor.name(name), reads_cursors.then_some(exists))
    });
    Ok(join_all(creations).await.into_iter().collect::<Result<(), _>>()?)
}

/// Replaces a consumer's records beyond the limit by one summary, so that no loss goes unnoticed.
async fn expire(cx: Context<'_>) -> Result<()> {
    let catalog = cx.session.look_up(vec![Selector::recorded_cursors()]).await?;
    for (summary, mut replaced) in excess(&catalog, RECORDED_MAX) {
        let kept = cx.session.ensure_internal(summary).await?;
        replaced.retain(|stream| *stream != kept);
        for some in replaced.chunks(DELETIONS_MAX / 64) {
            cx.session.delete_internal(some.to_vec()).await?;
        }
    }
    Ok(())
}

/// The names of the summaries, each with the records that it replaces. The consumers with the most records
/// lose their oldest. None loses its last, which may be its position.
fn excess(catalog: &Catalog, kept_max: usize) -> Vec<(String, Vec<StreamId>)> {
    let (summaries, mut recorded): (Vec<_>, Vec<_>) =
        catalog.last_cursor_streams().partition(|(.., cursor)| cursor.is_summary());
    recorded.sort_unstable_by_key(|(stream, ..)| core::cmp::Reverse(*stream));
    let mut newer_counts = BTreeMap::<&str, usize>::new();
    recorded.sort_by_cached_key(|(_, consumer, _)| {
        *newer_counts.entry(consumer).and_modify(|count| *count += 1).or_default()
    });
    let expired = recorded.into_iter().skip(kept_max.max(newer_counts.len()));
    let mut by_consumer = BTreeMap::<&str, (LastCursor, Vec<StreamId>)>::new();
    for (stream, consumer, cursor) in expired.chain(summaries) {
        let (summary, replaced) = by_consumer.entry(consumer).or_insert((cursor, Vec::new()));
        *summary = summary.summarize(cursor);
        replaced.push(stream);
    }
    let named = by_consumer.into_iter().map(|(name, (summary, all))| (summary.name(name), all));
    named.filter(|(name, all)| *all != Vec::from_iter(catalog.find(name))).collect()
}

#[test]
fn the_oldest_records_of_the_consumer_with_the_most_become_a_summary() {
    let mut catalog = Catalog::default();
    let any = u64::MAX;
    let records =
        ["1.1.1/a", "2.5.6/b", "3.1.1/c/d", "4.7.8/b", "5.9.9/b", &format!("{any}.6.7/b")];
    for (id, record) in (16..).zip(records) {
        let (name, kind) = (format!("__last_cursor/{record}"), Kind::Internal);
        catalog.apply(&catalog.creation_of_kind(&name, StreamId(id), kind)).unwrap();
    }
    let summary = |numbers, ids: &[u64]| {
        let name = format!("__last_cursor/{any}.{numbers}/b");
        vec![(name, Vec::from_iter(ids.iter().copied().map(StreamId)))]
    };
    assert_eq!(
        [5, 4, 2].map(|kept_max| excess(&catalog, kept_max)),
        [vec![], summary("5.7", &[17, 21]), summary("5.8", &[19, 17, 21])]
    );
}
