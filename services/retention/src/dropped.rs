//! Finds the dropped tables that a consumer has yet to read, so that the purge keeps them.
//!
//! A subscription by prefix is at its main cursor, because it may not have seen the table. It keeps only the
//! cursors that do not inherit that position, as in a snapshot. Any other consumer keeps all of its cursors.

use std::collections::{BTreeMap, BTreeSet};

use anyhow::Result;
use client::internal::{cursors_in_deleted_tables, last_cursors_catalog};
use common::catalog::{Catalog, PREFIX_STREAMS, snapshot_owner};
use common::internal::{LedgerReplica, Selector};
use common::message::StreamState;
use common::retention::Cursor;
use common::{LogBug, StreamId, Version};

use crate::context::Context;
use crate::deletions::{Dropped, Unpurged};

/// A consumer that needs a stream's records after a version.
pub(crate) struct Waiting {
    pub(crate) stream: StreamId,
    pub(crate) consumer: String,
    pub(crate) after: Version,
    /// The size of a dropped table or its snapshots; otherwise zero.
    pub(crate) bytes: u64,
}

/// The consumers of dropped tables.
#[derive(Default)]
pub(crate) struct Readers {
    pub(crate) by_prefix: Vec<Waiting>,
    pub(crate) by_cursor: Vec<Waiting>,
}

#[derive(Clone, Copy)]
struct Table {
    state: StreamState,
    snapshots: Option<StreamState>,
    deletion: Version,
}

/// The main cursor of a subscription by prefix.
struct Main {
    consumer: String,
    stream: StreamId,
    position: Version,
    began: Version,
}

pub(crate) async fn readers(cx: Context<'_>, deleted: &Unpurged) -> Result<Readers> {
    let (dropped, ids) = (&deleted.dropped, deleted.of_dropped());
    let last = dropped.values().map(|of| of.deletion).max().unwrap_or_default();
    let mut states = BTreeMap::new();
    for some in Vec::from_iter(ids).chunks(cx.settings.described_max) {
        let described = cx.session.describe_at(some.to_vec(), last).await?;
        states.extend(described.into_iter().map(|of| (of.stream, of)));
    }
    let has_records = |of: &StreamState| of.first_offset < of.next_offset;
    let tables = dropped.iter().filter_map(|(id, &Dropped { deletion, store })| {
        let (state, snapshots) = (states[id], store.map(|id| states[&id]));
        (has_records(&state) || snapshots.as_ref().is_some_and(has_records))
            .then_some((*id, Table { state, snapshots, deletion }))
    });
    let tables = BTreeMap::from_iter(tables);
    if tables.is_empty() || cx.has_bug(LogBug::DroppedTablePurged) {
        return Ok(Readers::default());
    }
    let mut by_cursor = by_listing(cx, &tables).await?;
    let all = Vec::from_iter(tables.values().copied());
    let separate = move |ledger: &LedgerReplica| {
        Vec::from_iter(all.iter().flat_map(|table| table.by_separate_cursors(ledger)))
    };
    by_cursor.extend(cx.session.ledger(separate).await?.1);
    Ok(Readers { by_prefix: by_prefix(cx, &tables).await?, by_cursor })
}

async fn by_prefix(cx: Context<'_>, tables: &BTreeMap<StreamId, Table>) -> Result<Vec<Waiting>> {
    let (_, mains) = cx.session.ledger(main_cursors).await?;
    let selectors = tables.keys().copied().map(Selector::Deleted);
    let selectors = selectors.chain(mains.iter().map(|main| Selector::Id(main.stream)));
    let mut catalog = cx.session.look_up(selectors.collect()).await?;
    // The nodes forget the names of all but the latest deleted streams.
    if tables.keys().any(|id| catalog.deleted_name(*id) == Some("")) {
        catalog = cx.session.catalog(Catalog::clone).await?;
    }
    let mut waiting = Vec::new();
    for Main { consumer, stream, position, began } in mains {
        let prefix = catalog.name(stream).and_then(|name| name.strip_prefix(PREFIX_STREAMS));
        let unread = tables.values().filter(|table| {
            let name = catalog.deleted_name(table.state.stream);
            name.zip(prefix).is_some_and(|(name, prefix)| name.starts_with(prefix))
                && position < table.state.last_version
                && began < table.deletion
        });
        waiting.extend(unread.map(|table| waits_for(table.state, &consumer, position)));
    }
    Ok(waiting)
}

/// The consumers that list the tables.
async fn by_listing(cx: Context<'_>, tables: &BTreeMap<StreamId, Table>) -> Result<Vec<Waiting>> {
    let ids = Vec::from_iter(tables.keys().copied());
    let select = move |ledger: &LedgerReplica| {
        let names = ids.iter().flat_map(|id| {
            let names = ledger.consumers_of(*id).map(|name| &**name);
            names.filter(|name| ledger.tags(*id, name).subscription.is_none_or(|of| !of.has_prefix))
        });
        ledger.positions(BTreeSet::from_iter(names), &BTreeSet::new())
    };
    let (_, ledger) = cx.session.ledger(select).await?;
    let catalog = last_cursors_catalog(cx.session, &ledger).await?;
    let live = cx.session.look_up(ledger.iter().map(|(id, _)| Selector::Id(*id)).collect()).await?;
    let name_of = |id| live.name(id).or(catalog.deleted_name(id)).unwrap_or_default();
    let cursors = cursors_in_deleted_tables(&catalog, &ledger).into_iter();
    let waiting = cursors.filter_map(|(stream, name, cursor)| {
        let table = tables.get(&stream)?;
        let all =
            ledger.iter().filter_map(|(id, of)| Some((*id, name_of(*id), of.cursors.get(name)?)));
        table
            .is_held_by((name_of(stream), &cursor), all)
            .then(|| table.waits_with_snapshots(name, cursor.through))
    });
    Ok(waiting.flatten().collect())
}

impl Table {
    /// The subscriptions by prefix that are before the deletion, and have a position of their own in it.
    fn by_separate_cursors(&self, ledger: &LedgerReplica) -> Vec<Waiting> {
        let StreamState { stream, last_version, .. } = self.state;
        let unread = ledger.consumers_of(stream).filter_map(|name| {
            let tags = ledger.tags(stream, name);
            let main = tags.subscription.filter(|of| of.has_prefix && !tags.inherits)?.main;
            let in_snapshot = self.snapshots.and_then(|of| ledger.cursor(of.stream, name));
            let own = ledger.cursor(stream, name)?.through;
            let checkpoint = in_snapshot.map_or(own, |of| of.snapshot_checkpoint());
            let is_unread =
                checkpoint < last_version && ledger.cursor(main, name)?.through < self.deletion;
            is_unread.then(|| self.waits_with_snapshots(name, checkpoint))
        });
        unread.flatten().collect()
    }

    fn waits_with_snapshots(
        &self,
        consumer: &str,
        after: Version,
    ) -> impl Iterator<Item = Waiting> {
        [self.state]
            .into_iter()
            .chain(self.snapshots)
            .map(move |state| waits_for(state, consumer, after))
    }

    /// A consumer has left the table if it has since passed the deletion in the next table of that name. In
    /// that one's snapshot, it is behind its cursor. `all` has its cursors, with their streams' names.
    fn is_held_by<'a>(
        &self,
        (name, own): (&str, &Cursor),
        all: impl Iterator<Item = (StreamId, &'a str, &'a Cursor)> + Clone,
    ) -> bool {
        let StreamState { stream, last_version, .. } = self.state;
        let has_left = all.clone().any(|(id, other_name, other)| {
            id > stream
                && other_name == name
                && other.through >= self.deletion
                && other.renewed > own.renewed
                && all.clone().all(|(_, name, _)| snapshot_owner(name) != Some(id))
        });
        // It stops before the deletion's version, so it could never pass a record in that.
        own.through < last_version && last_version < self.deletion && !has_left
    }
}

fn waits_for(
    StreamState { stream, bytes, .. }: StreamState,
    consumer: &str,
    after: Version,
) -> Waiting {
    Waiting { stream, consumer: consumer.to_owned(), after, bytes }
}

fn main_cursors(ledger: &LedgerReplica) -> Vec<Main> {
    let all = ledger.prefix_cursors().filter_map(|(name, stream, _)| {
        let position = ledger.cursor(stream, name)?.through;
        let began = ledger.tags(stream, name).subscription?.began;
        Some(Main { consumer: name.to_owned(), stream, position, began })
    });
    all.collect()
}
