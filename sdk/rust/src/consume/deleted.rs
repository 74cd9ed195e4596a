//! Refuses to resume a subscription by prefix past the unread records of deleted streams. It would miss them,
//! and get parts of their transactions.

use std::collections::BTreeMap;

use client::PullFrom;
use common::catalog::Entry;

use super::Start;
use super::follower::Starts;
use super::prefix::{Progress, lowest_applied};
use crate::{Code, Database, Error, Result, StreamId, Version};

pub(super) async fn check_deleted(
    db: &Database,
    prefix: &str,
    (start, progress): (Start, &Progress),
    skip_through: Version,
) -> Result<()> {
    // A stream with records after a version was deleted after it.
    let after = match start {
        Start::After(version) => lowest_applied([version]),
        _ => {
            let own = progress.last_cursors.iter().map(|cursor| cursor.checkpoint);
            own.chain(progress.applied.or(progress.began)).min()
        }
    };
    let Some(after) = after.filter(|_| skip_through < Version::MAX) else { return Ok(()) };
    let deleted = db.deleted_after(prefix, after.max(skip_through)).await?.into_iter();
    let deleted = BTreeMap::from_iter(deleted.map(|(name, id)| (id, name)));
    if deleted.is_empty() {
        return Ok(());
    }
    let latest = db.latest_version().await?;
    let all_after = |position| deleted.keys().filter_map(move |id| Some((*id, position?)));
    let mut applied: Starts = match (start, progress.applied, progress.began) {
        (Start::After(version), ..) => all_after(lowest_applied([version])).collect(),
        (_, None, Some(began)) => {
            let since = db.retrying(|| deletions(db, began, latest)).await?.into_iter();
            since.filter(|id| deleted.contains_key(id)).map(|id| (id, Version::ZERO)).collect()
        }
        (_, position, _) => all_after(position).collect(),
    };
    let mut own = progress.last_cursors.clone();
    own.retain(|cursor| start == Start::Oldest && deleted.contains_key(&cursor.stream));
    own.sort_by_key(|cursor| core::cmp::Reverse(cursor.checkpoint));
    applied.extend(own.iter().map(|cursor| (cursor.stream, cursor.checkpoint)));
    let states = db.describe_all(&Vec::from_iter(applied.keys().copied()), latest).await?;
    let unread = states.iter().filter(|of| of.last_version > skip_through.max(applied[&of.stream]));
    let Some(newest) = unread.max_by_key(|of| of.last_version) else { return Ok(()) };
    let detail = format!(
        "stream {:?} was deleted, and had records after {}. To continue without them, set \
         skip_deleted_through to {}",
        deleted[&newest.stream], applied[&newest.stream], newest.last_version.0
    );
    Err(Error::new(Code::UnknownStream, detail))
}

/// The streams that were deleted after `after`, at least through `through`.
async fn deletions(
    db: &Database,
    mut after: Version,
    through: Version,
) -> Result<Vec<StreamId>, client::Error> {
    let mut reader = db.0.session.reader(PullFrom::after(vec![StreamId::CATALOG], after)).await?;
    let mut found = Vec::new();
    while after < through {
        let pulled = reader.next(through).await?;
        for batch in &pulled.batches {
            for delivered in batch.records()? {
                let entry = Entry::from_record(&delivered.record)?;
                found.extend(entry.is_deletion().then_some(entry.stream));
            }
        }
        after = pulled.through;
    }
    Ok(found)
}
