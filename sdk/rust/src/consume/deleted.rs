//! Refuses to resume a subscription by prefix past the unread records of deleted streams. It would miss them,
//! and get parts of their transactions.

use std::collections::BTreeMap;

use common::catalog::LastCursor;

use super::Start;
use super::cursors::{Cursors, Stored};
use crate::{Code, Error, Result, StreamId, Version};

/// Returns the consumer's position, or `None` if it has applied nothing yet.
pub(super) async fn check_deleted(
    cursors: &Cursors,
    prefix: &str,
    start: Start,
    skip_through: Version,
) -> Result<Option<Version>> {
    let db = &cursors.db;
    let names = db.deleted_with_prefix(prefix).await?.into_iter().map(|(name, id)| (id, name));
    let names = BTreeMap::from_iter(names);
    let (position, own) = match start {
        Start::After(version) => (lowest([version]), Vec::new()),
        _ => stored_position(cursors, &names).await?,
    };
    // The own cursor on a stream counts until the consumer has advanced after the purge, which needed a skip.
    let mut applied = BTreeMap::<StreamId, Version>::new();
    for cursor in own.iter().filter(|cursor| position <= Some(cursor.highest)) {
        let through = applied.entry(cursor.stream).or_insert(cursor.checkpoint);
        *through = cursor.checkpoint.min(*through);
    }
    let checked = names.keys().filter_map(|id| Some((*id, applied.get(id).copied().or(position)?)));
    let checked = Vec::from_iter(checked);
    if checked.is_empty() {
        return Ok(position);
    }
    let (latest, mut newest) = (db.latest_version().await?, None);
    for chunk in checked.chunks(db.0.knobs.pull_streams_max as usize) {
        let describe = || db.0.session.describe_at(chunk.iter().map(|of| of.0).collect(), latest);
        for (state, (stream, after)) in db.retrying(describe).await?.iter().zip(chunk) {
            if state.last_version > skip_through.max(*after) {
                newest = newest.max(Some((state.last_version, &names[stream], *after)));
            }
        }
    }
    let Some((last, name, after)) = newest else { return Ok(position) };
    let detail = format!(
        "stream {name:?} was deleted, and had records after {after}. To continue without them, set \
         skip_deleted_through to {}",
        last.0
    );
    Err(Error::new(Code::UnknownStream, detail))
}

/// The consumer's position, and its cursors on any deleted streams.
async fn stored_position(
    cursors: &Cursors,
    under_prefix: &BTreeMap<StreamId, String>,
) -> Result<(Option<Version>, Vec<LastCursor>)> {
    let live = cursors.stored().await?.into_values().filter_map(Stored::checkpoint);
    let own = cursors.on_deleted().await?;
    let matching = own.iter().filter(|cursor| under_prefix.contains_key(&cursor.stream));
    // The name may have other subscriptions, so cursors outside the prefix count last. They do count, because
    // a purge records only one of the equal cursors that have read everything.
    let position = lowest(live)
        .or_else(|| lowest(matching.map(|cursor| cursor.checkpoint).max()))
        .or_else(|| lowest(own.iter().map(|cursor| cursor.checkpoint)));
    Ok((position, own))
}

/// Zero is no position: the cursor of a stream that was created since the last checkpoint may be there.
fn lowest(positions: impl IntoIterator<Item = Version>) -> Option<Version> {
    positions.into_iter().filter(|position| *position > Version::ZERO).min()
}
