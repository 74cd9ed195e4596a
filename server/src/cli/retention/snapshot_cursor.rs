//! A consumer that begins with a snapshot has a second cursor, which retains the snapshot until it is read.

use anyhow::Result;
use client::{Client, CursorStart, NewCursor};
use common::catalog::Kind;
use common::internal::Selector;
use common::retention::Cursor;
use common::{Code, StreamId, Version};
use millrace_client::{Database, Limits, SubscribeOptions};

use super::drop_cursors;
use crate::cli::stream::find_in;

/// Creates a cursor. At the oldest record of a compacted stream, it also creates the snapshot cursor.
pub(super) async fn create(client: &Client, new: NewCursor) -> Result<Cursor> {
    let (session, NewCursor { stream, name, .. }) = (client.handle(), &new);
    let exists = session.retention(*stream).await?.cursors.contains_key(name);
    if !exists {
        // An interrupted drop may have left one.
        remove(client, *stream, name).await?;
    }
    if exists || new.start != CursorStart::Oldest || !is_compactable(client, *stream).await? {
        return Ok(client.create_cursor(new).await?);
    }
    // The commit checks that no compaction has trimmed the stream.
    let from_zero = NewCursor { start: CursorStart::Behind(Version::ZERO), ..new.clone() };
    match client.create_cursor(from_zero).await {
        Err(error) if error.code() == Code::Trimmed => {}
        created => return Ok(created?),
    }
    let db = Database::on_client(client.clone(), Limits::default()).await?;
    // A consumer that creates its cursor starts over, also in a table that has replaced another.
    let options = SubscribeOptions::new()
        .lease_of_new_cursors(new.lease_ms, new.expiry)
        .trust_deletions(true);
    db.subscribe_with(name, &[&find_in(&db, client, *stream).await?], options).await?;
    current(client, *stream, name).await
}

/// Advances a cursor. Once that moves, the consumer has passed the snapshot.
pub(super) async fn advance(
    client: &Client,
    stream: StreamId,
    name: &str,
    through: Version,
) -> Result<Cursor> {
    let Some(store) = find(client, stream, name).await? else {
        return Ok(client.advance_cursor(stream, name, through).await?);
    };
    let end = current(client, stream, name).await?.through;
    let cursor = client.advance_cursor(stream, name, through).await?;
    if cursor.through > end {
        drop_cursors(client, &[store], name).await?;
    }
    Ok(cursor)
}

/// Drops the snapshot cursor, if there is one.
pub(super) async fn remove(client: &Client, stream: StreamId, name: &str) -> Result<()> {
    drop_cursors(client, find(client, stream, name).await?.as_slice(), name).await
}

/// The stream of the snapshot cursor, if there is one.
pub(in crate::cli) async fn find(
    client: &Client,
    stream: StreamId,
    name: &str,
) -> Result<Option<StreamId>> {
    let db = Database::on_client(client.clone(), Limits::default()).await?;
    Ok(db.snapshot_cursor(name, stream).await?)
}

async fn is_compactable(client: &Client, stream: StreamId) -> Result<bool> {
    let selectors = vec![Selector::Id(stream), Selector::snapshot_of(stream)];
    let catalog = client.handle().look_up(selectors).await?;
    Ok(match catalog.kind(stream) {
        Some(Kind::Table) => true,
        Some(Kind::Plain) => catalog.snapshot_stream(stream).is_some(),
        _ => false,
    })
}

async fn current(client: &Client, stream: StreamId, name: &str) -> Result<Cursor> {
    // A cursor never moves back.
    Ok(client.advance_cursor(stream, name, Version::ZERO).await?)
}
