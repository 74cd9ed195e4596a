//! Drops a consumer's cursor on a snapshot once its cursor on the stream has expired. It has no lease of its
//! own.

use std::collections::BTreeMap;

use anyhow::Result;
use client::Transaction;
use common::StreamId;
use common::internal::{LedgerReplica, Selector};
use common::retention::Change;

use crate::context::Context;

/// `expired` has the names of the expired cursors. After an error, it keeps those that remain.
pub(crate) async fn drop_expired(
    cx: Context<'_>,
    expired: &mut BTreeMap<StreamId, Vec<String>>,
) -> Result<()> {
    while let Some(first) = expired.first_entry() {
        drop_of_stream(cx, *first.key(), first.get().clone()).await?;
        first.remove();
    }
    Ok(())
}

/// Skips the consumers that have returned.
async fn drop_of_stream(cx: Context<'_>, stream: StreamId, mut names: Vec<String>) -> Result<()> {
    let catalog = cx.session.look_up(vec![Selector::snapshot_of(stream)]).await?;
    let Some(store) = catalog.snapshot_stream(stream) else { return Ok(()) };
    let select = move |ledger: &LedgerReplica| {
        names.retain(|name| {
            ledger.cursor(stream, name).is_none() && ledger.cursor(store, name).is_some()
        });
        names
    };
    let (read_version, names) = cx.session.ledger(select).await?;
    for name in names {
        let mut transaction = Transaction::new();
        transaction.read_version(read_version);
        // The first makes it conflict with a consumer that returns, and relies on the second.
        for of in [stream, store] {
            transaction.record(StreamId::RETENTION, &Change::drop_cursor(of, &name).to_record());
        }
        cx.session.commit(transaction).await?;
    }
    Ok(())
}
