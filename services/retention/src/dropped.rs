//! Finds the dropped tables that a consumer has yet to read, so that the purge keeps them.
//!
//! A subscription by prefix is at its main cursor, because it may not have seen the table. Any other consumer
//! keeps its cursor on the table.

use std::collections::{BTreeMap, BTreeSet};

use anyhow::Result;
use client::internal::{cursors_in_deleted_tables, last_cursors_catalog};
use common::catalog::{Catalog, PREFIX_STREAMS, owner_of, snapshot_name};
use common::internal::{LedgerReplica, Selector};
use common::message::StreamState;
use common::retention::Cursor;
use common::{LogBug, StreamId, Version};

use crate::context::Context;

/// A consumer that needs a stream's records after a version.
pub(crate) struct Waiting {
    pub(crate) stream: StreamId,
    pub(crate) consumer: String,
    pub(crate) after: Version,
    /// The size of a dropped table; otherwise zero.
    pub(crate) bytes: u64,
}

/// The consumers of dropped tables.
#[derive(Default)]
pub(crate) struct Readers {
    pub(crate) by_prefix: Vec<Waiting>,
    pub(crate) by_cursor: Vec<Waiting>,
}

struct Table {
    state: StreamState,
    deletion: Version,
}

/// The main cursor of a subscription by prefix.
struct Main {
    consumer: String,
    stream: StreamId,
    position: Version,
    began: Version,
}

/// `dropped` has the versions at which the tables were dropped.
pub(crate) async fn readers(
    cx: Context<'_>,
    dropped: &BTreeMap<StreamId, Version>,
) -> Result<Readers> {
    let mut tables = BTreeMap::new();
    for some in Vec::from_iter(dropped.keys().copied()).chunks(cx.settings.described_max) {
        let last = some.iter().map(|id| dropped[id]).max().unwrap_or_default();
        let states = cx.session.describe_at(some.to_vec(), last).await?.into_iter();
        for state in states.filter(|of| of.first_offset < of.next_offset) {
            tables.insert(state.stream, Table { state, deletion: dropped[&state.stream] });
        }
    }
    if tables.is_empty() || cx.has_bug(LogBug::DroppedTablePurged) {
        return Ok(Readers::default());
    }
    Ok(Readers {
        by_prefix: by_prefix(cx, &tables).await?,
        by_cursor: by_cursor(cx, &tables).await?,
    })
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
        waiting.extend(unread.map(|table| table.waits_for(&consumer, position)));
    }
    Ok(waiting)
}

async fn by_cursor(cx: Context<'_>, tables: &BTreeMap<StreamId, Table>) -> Result<Vec<Waiting>> {
    let ids = Vec::from_iter(tables.keys().copied());
    let select = move |ledger: &LedgerReplica| {
        let names = ids.iter().flat_map(|id| ledger.consumers_of(*id)).map(|name| &**name);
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
            .then(|| table.waits_for(name, cursor.through))
    });
    Ok(waiting.collect())
}

impl Table {
    /// A consumer has left the table if it has since passed the deletion in the next table of that name. One
    /// that is still in a snapshot may be behind its cursors. `all` has those, with their streams' names.
    fn is_held_by<'a>(
        &self,
        (name, own): (&str, &Cursor),
        mut all: impl Iterator<Item = (StreamId, &'a str, &'a Cursor)> + Clone,
    ) -> bool {
        let StreamState { stream, last_version, .. } = self.state;
        let has_left = all.clone().any(|(id, other_name, other)| {
            id > stream
                && other_name == name
                && other.through >= self.deletion
                && other.renewed > own.renewed
        });
        let is_snapshot = |name| owner_of(name).is_some_and(|id| snapshot_name(id) == name);
        // None could read a record in the deletion's version.
        own.through < last_version
            && last_version < self.deletion
            && (!has_left || all.any(|(_, name, _)| is_snapshot(name)))
    }

    fn waits_for(&self, consumer: &str, after: Version) -> Waiting {
        let StreamState { stream, bytes, .. } = self.state;
        Waiting { stream, consumer: consumer.to_owned(), after, bytes }
    }
}

fn main_cursors(ledger: &LedgerReplica) -> Vec<Main> {
    let all = ledger.prefix_cursors().filter_map(|(name, stream, _)| {
        let position = ledger.cursor(stream, name)?.through;
        let began = ledger.tags(stream, name).subscription?.began;
        Some(Main { consumer: name.to_owned(), stream, position, began })
    });
    all.collect()
}
