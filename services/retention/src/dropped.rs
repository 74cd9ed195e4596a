//! Finds the dropped tables that a subscription by prefix has yet to read, so that the purge keeps them.

use std::collections::BTreeMap;

use anyhow::Result;
use common::catalog::{Catalog, PREFIX_STREAMS};
use common::internal::{LedgerReplica, Selector};
use common::message::StreamState;
use common::{LogBug, StreamId, Version};

use crate::context::Context;

/// A consumer that needs a stream's records after a version, without a cursor on it.
pub(crate) struct Waiting {
    pub(crate) stream: StreamId,
    pub(crate) consumer: String,
    pub(crate) after: Version,
    /// The size of a dropped table; otherwise zero.
    pub(crate) bytes: u64,
}

/// The main cursor of a subscription by prefix.
struct Main {
    consumer: String,
    stream: StreamId,
    position: Version,
    began: Version,
}

/// The consumers that need one of `states`. `dropped` has the versions at which tables were dropped.
pub(crate) async fn waiting(
    cx: Context<'_>,
    states: &[StreamState],
    dropped: &BTreeMap<StreamId, Version>,
) -> Result<Vec<Waiting>> {
    let has_records = |of: &&StreamState| of.first_offset < of.next_offset;
    let tables = states.iter().filter(|of| dropped.contains_key(&of.stream));
    let tables = Vec::from_iter(tables.filter(has_records));
    if tables.is_empty() || cx.has_bug(LogBug::DroppedTablePurged) {
        return Ok(Vec::new());
    }
    let (_, mains) = cx.session.ledger(main_cursors).await?;
    let selectors = tables.iter().map(|of| Selector::Deleted(of.stream));
    let selectors = selectors.chain(mains.iter().map(|main| Selector::Id(main.stream)));
    let mut catalog = cx.session.look_up(selectors.collect()).await?;
    // The nodes forget the names of all but the latest deleted streams.
    if tables.iter().any(|of| catalog.deleted_name(of.stream) == Some("")) {
        catalog = cx.session.catalog(Catalog::clone).await?;
    }
    let mut waiting = Vec::new();
    for Main { consumer, stream, position, began } in mains {
        let prefix = catalog.name(stream).and_then(|name| name.strip_prefix(PREFIX_STREAMS));
        let unread = tables.iter().filter(|table| {
            let name = catalog.deleted_name(table.stream);
            name.zip(prefix).is_some_and(|(name, prefix)| name.starts_with(prefix))
                && position < table.last_version
                && began < dropped[&table.stream]
        });
        waiting.extend(unread.map(|table| Waiting {
            stream: table.stream,
            consumer: consumer.clone(),
            after: position,
            bytes: table.bytes,
        }));
    }
    Ok(waiting)
}

fn main_cursors(ledger: &LedgerReplica) -> Vec<Main> {
    let all = ledger.prefix_cursors().filter_map(|(name, stream, _)| {
        let position = ledger.cursor(stream, name)?.through;
        let began = ledger.tags(stream, name).subscription?.began;
        Some(Main { consumer: name.to_owned(), stream, position, began })
    });
    all.collect()
}
