//! Refuses to resume a subscription past the unread records of deleted streams. It would miss them, and get
//! parts of their transactions. Nor may it pass the deletion of a table that another has replaced (I42).

use std::collections::{BTreeMap, BTreeSet};

use client::internal::{DeletedEnd, ends_of_deleted};
use common::LIFE_VERSIONS_MAX;
use common::catalog::{Catalog, Kind, LastCursor};
use common::internal::Selector;
use common::message::StreamState;

use super::Start;
use super::cursors::Cursors;
use super::dropped::{Candidate, Dropped};
use super::follower::Starts;
use super::prefix::{Progress, last_cursors, lowest_applied};
use crate::catalog::Effect;
use crate::stream::Deleted;
use crate::{Code, Database, Error, Result, StreamId, Version};

/// A deleted stream's [end](DeletedEnd), and the consumer's position in it.
#[derive(Clone, Copy)]
struct Reading {
    end: DeletedEnd,
    applied: Version,
    trimmed_through: Version,
}

/// Fails if a deleted stream under the prefix has unread records. With `reads_dropped`, it first takes
/// out the dropped tables that the subscription can follow to their deletions.
pub(super) async fn check_deleted(
    db: &Database,
    prefix: &str,
    (start, progress): (Start, &Progress),
    skip_through: Version,
    reads_dropped: bool,
) -> Result<Dropped> {
    let after = match start {
        Start::After(version) => lowest_applied([version]),
        _ => {
            let own = progress.last_cursors.iter().map(|cursor| cursor.checkpoint);
            own.chain(progress.applied.or(progress.began)).min()
        }
    };
    let unchecked_through = if reads_dropped { Version::ZERO } else { skip_through };
    let Some(after) = after.filter(|_| unchecked_through < Version::MAX) else {
        return Ok(Dropped::default());
    };
    // Nodes up to 0.3.0 can commit a write shortly after the deletion of its stream.
    let after = after.max(unchecked_through).minus_saturating(LIFE_VERSIONS_MAX);
    let mut deleted = db.deleted_under(prefix, after).await?;
    deleted.retain(|_, of| progress.on_reset.checks(of.kind));
    if deleted.is_empty() {
        return Ok(Dropped::default());
    }
    let latest = db.latest_version().await?;
    let all_after = |position| deleted.keys().filter_map(move |id| Some((*id, position?)));
    let mut applied: Starts = match (start, progress.applied, progress.began) {
        (Start::After(version), ..) => all_after(lowest_applied([version])).collect(),
        (_, None, Some(began)) => {
            let since = db.catalog_changes(began, latest).await?.into_iter();
            let since =
                since.filter(|of| of.effect == Effect::Deleted && deleted.contains_key(&of.stream));
            since.map(|of| (of.stream, Version::ZERO)).collect()
        }
        (_, position, _) => all_after(position).collect(),
    };
    let mut own = progress.last_cursors.clone();
    own.retain(|_| start == Start::Oldest);
    if let Some(lowest) = summarized_checkpoint(&own) {
        applied.values_mut().for_each(|position| *position = lowest.min(*position));
    }
    own.retain(|cursor| deleted.contains_key(&cursor.stream));
    own.sort_by_key(|cursor| core::cmp::Reverse(cursor.checkpoint));
    applied.extend(own.iter().map(|cursor| (cursor.stream, cursor.checkpoint)));
    let mut found = describe(db, &applied, &deleted, latest).await?;
    // A recorded cursor stays where it was, while the consumer's checkpoints move its main one.
    let began = progress.began.filter(|_| start == Start::Oldest);
    let main = began.and(progress.applied).unwrap_or_default();
    let readable = found.iter().filter_map(|(id, of)| {
        let is_separate = progress.separate.contains(id);
        let start = if is_separate { of.applied } else { of.applied.max(main) };
        // It has never listed a table that was deleted before it began.
        let began = began.filter(|_| own.iter().all(|cursor| cursor.stream != *id));
        let is_table = deleted[id].kind == Kind::Table;
        let candidate = Candidate { start, main, deleted_after: began.unwrap_or_default() };
        // A cursor holds the trim, so a checkpoint before that is in the snapshot.
        let is_in_snapshot =
            |own: &LastCursor| own.stream == *id && own.checkpoint < of.trimmed_through;
        let is_readable = of.trimmed_through <= start
            || (is_separate && progress.last_cursors.iter().any(is_in_snapshot));
        (reads_dropped && is_table && is_readable).then_some((*id, candidate))
    });
    let dropped = Box::pin(Dropped::find(db, readable.collect(), &deleted)).await?;
    found.retain(|id, _| !dropped.contains(*id));
    check_read(&found, &deleted, skip_through).map(|()| dropped)
}

/// Whether a deleted stream has unread records whose loss no reader has accepted.
pub(super) async fn has_loss(db: &Database, prefix: &str, progress: &Progress) -> Result<bool> {
    match check_deleted(db, prefix, (Start::Oldest, progress), progress.accepted, false).await {
        Err(error) if error.code() == Code::UnknownStream => Ok(true),
        checked => checked.map(|_| false),
    }
}

/// Checks the earlier streams with the names of `listed`, if the consumer had cursors on those, and has none
/// on the new ones.
pub(super) async fn check_replaced(
    cursors: &Cursors,
    listed: &BTreeSet<StreamId>,
    skip_through: Version,
) -> Result<()> {
    let (db, mut unread) = (&cursors.db, Vec::from_iter(listed.iter().copied()));
    let stored = cursors.stored_of(&unread).await?;
    unread.retain(|stream| stored[stream].position.is_none());
    if unread.is_empty() {
        return Ok(());
    }
    let (mut own, _) = last_cursors(cursors).await?;
    own.sort_by_key(|cursor| core::cmp::Reverse(cursor.checkpoint));
    let Some(after) = own.last().map(|lowest| lowest.checkpoint.max(skip_through)) else {
        return Ok(());
    };
    let selectors = unread.iter().map(|id| Selector::PredecessorsAfter(*id, after)).collect();
    let catalog = db.look_up(selectors).await?;
    let former = unread.iter().flat_map(|id| catalog.predecessors(*id));
    let names =
        BTreeMap::from_iter(former.filter_map(|id| Some((id, Deleted::find(&catalog, id)?))));
    let summarized = summarized_checkpoint(&own);
    own.retain(|cursor| names.contains_key(&cursor.stream));
    // To read a later stream of a name, it has accepted the losses in the earlier ones.
    let ascending = BTreeSet::from_iter(own.iter().map(|cursor| cursor.stream));
    let newest = BTreeMap::from_iter(ascending.into_iter().map(|id| (&names[&id].name, id)));
    own.retain(|cursor| newest[&names[&cursor.stream].name] == cursor.stream);
    let unrecorded = names.iter().filter(|(id, of)| newest.get(&of.name) < Some(id));
    let unrecorded = unrecorded.filter_map(|(id, _)| Some((*id, summarized?)));
    let applied = unrecorded.chain(own.iter().map(|of| (of.stream, of.checkpoint))).collect();
    let found = describe(db, &applied, &names, db.latest_version().await?).await?;
    check_read(&found, &names, skip_through)
}

/// The lowest of the cursors whose records have expired. It may have been on any deleted stream.
fn summarized_checkpoint(cursors: &[LastCursor]) -> Option<Version> {
    cursors.iter().filter(|cursor| cursor.is_summary()).map(|cursor| cursor.checkpoint).min()
}

async fn describe(
    db: &Database,
    applied: &Starts,
    deleted: &BTreeMap<StreamId, Deleted>,
    latest: Version,
) -> Result<BTreeMap<StreamId, Reading>> {
    let states = db.describe_all(&Vec::from_iter(applied.keys().copied()), latest).await?;
    let tables = applied.keys().map(|id| &deleted[id]).filter(|of| of.kind == Kind::Table);
    let names = Vec::from_iter(tables.map(|of| Selector::Name(of.name.clone())));
    let live = if names.is_empty() { Catalog::default() } else { db.look_up(names).await? };
    let is_replaced =
        |id| deleted[&id].kind == Kind::Table && live.find(&deleted[&id].name).is_some();
    let ends = db.retrying(|| ends_of_deleted(&db.0.session, &states, is_replaced)).await?;
    let all = states.iter().map(|&StreamState { stream, trimmed_through, .. }| {
        (stream, Reading { end: ends[&stream], applied: applied[&stream], trimmed_through })
    });
    Ok(all.collect())
}

/// Fails if one of the streams ends after the consumer's position in it.
fn check_read(
    found: &BTreeMap<StreamId, Reading>,
    deleted: &BTreeMap<StreamId, Deleted>,
    skip_through: Version,
) -> Result<()> {
    let unread = found.iter().filter(|(_, of)| of.end.version() > skip_through.max(of.applied));
    let last = unread.max_by_key(|(_, of)| of.end.version());
    let Some((id, &Reading { end, applied, .. })) = last else { return Ok(()) };
    let name = &deleted[id].name;
    let problem = match end {
        DeletedEnd::Record(_) => {
            format!(
                "stream {name:?} was deleted, and had records after {applied}. To continue without them,"
            )
        }
        DeletedEnd::Replacement(_) => {
            format!(
                "table {name:?} was deleted after {applied}, and created again. Discard its rows, and"
            )
        }
    };
    let detail = format!("{problem} set skip_deleted_through to {}", end.version().0);
    Err(Error::new(Code::UnknownStream, detail))
}

/// Drops what is left of a consumer's cursors on the earlier tables with these names, so that it can start
/// over.
pub(super) async fn forget_replaced(cursors: &Cursors, tables: &[StreamId]) -> Result<()> {
    let db = &cursors.db;
    if tables.is_empty() {
        return Ok(());
    }
    let selectors = tables.iter().copied().map(Selector::Predecessors).collect();
    let catalog = db.look_up(selectors).await?;
    let former = tables.iter().flat_map(|id| catalog.predecessors(*id));
    let former =
        BTreeSet::from_iter(former.filter(|id| catalog.deleted_kind(*id) == Some(Kind::Table)));
    Cursors::new(db, cursors.name(), former.iter().copied())?.remove().await?;
    // Afterwards, because a purge may have recorded them meanwhile.
    let catalog = db.look_up(vec![Selector::recorded_cursors()]).await?;
    let recorded =
        catalog.recorded_cursors(cursors.name()).filter(|of| former.contains(&of.stream));
    let recorded = Vec::from_iter(recorded.filter_map(|of| catalog.find(&of.name(cursors.name()))));
    if recorded.is_empty() {
        return Ok(());
    }
    db.retrying(|| db.0.session.delete_internal(recorded.clone())).await
}
