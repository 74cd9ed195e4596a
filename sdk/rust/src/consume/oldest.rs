//! Finds where the oldest records of streams are: after a floor, or in a snapshot.

use std::collections::BTreeMap;

use client::snapshot::{self, Snapshot};
use common::catalog::Kind;
use common::internal::{LedgerScope, Selector};
use futures_util::future::try_join_all;

use super::positions::SnapshotCursor;
use crate::{Code, Database, Error, Result, Stream, StreamId, Version};

/// Snapshots that are looked up at once.
pub(super) const LOOKUPS_MAX: usize = 32;

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Oldest {
    After(Version),
    /// With the snapshot's last version.
    Snapshot(Version, SnapshotCursor),
    /// The floor has passed live rows, and no complete snapshot has them.
    Unreadable,
}

pub(super) async fn find(
    db: &Database,
    streams: impl Iterator<Item = StreamId>,
) -> Result<BTreeMap<StreamId, Oldest>> {
    // Before the catalog and the manifests, because a compaction raises the floor last.
    let streams = Vec::from_iter(streams);
    let read = || {
        let streams = streams.clone();
        db.0.session.ledger_of(LedgerScope::streams(streams.clone()), |ledger| {
            BTreeMap::from_iter(streams.into_iter().map(|id| (id, ledger.floor(id))))
        })
    };
    let (_, floors) = db.retrying(read).await?;
    let floor = |id| floors.get(&id).copied().unwrap_or_default();
    let mut found =
        BTreeMap::from_iter(streams.into_iter().map(|id| (id, Oldest::After(floor(id)))));
    let trimmed = Vec::from_iter(found.keys().copied().filter(|id| floor(*id) > Version::ZERO));
    let selectors =
        trimmed.iter().flat_map(|id| [Selector::Id(*id), Selector::snapshot_of(*id)]).collect();
    let catalog = db.look_up(selectors).await?;
    let mut compacted =
        Vec::from_iter(trimmed.into_iter().filter_map(|id| Some((id, catalog.kind(id)?))));
    compacted.retain(|(id, kind)| *kind == Kind::Table || catalog.snapshot_stream(*id).is_some());
    for some in compacted.chunks(LOOKUPS_MAX) {
        let mut lookups = Vec::new();
        for &(id, kind) in some {
            lookups.push(db.retrying(move || of_compacted(db, id, kind, floor(id))));
        }
        let oldest = try_join_all(lookups).await?;
        found.extend(some.iter().map(|(id, _)| *id).zip(oldest));
    }
    Ok(found)
}

/// Where a reader of a table's rows at `version` begins (I45).
pub(super) async fn of_rows(
    db: &Database,
    table: &Stream,
    version: Version,
) -> Result<(Version, Option<SnapshotCursor>)> {
    let session = &db.0.session;
    let floor = db.retrying(|| session.retention(table.id)).await?.floor;
    let found = match table.dropped_at {
        Some(_) => db.retrying(|| Snapshot::of_deleted_at(session, table.id, version)).await?,
        None => db.retrying(|| Snapshot::at(session, table.id, version)).await?,
    };
    if found.is_none() && floor == Version::ZERO {
        return Ok((Version::ZERO, None));
    }
    let found = found.filter(|of| of.through >= floor);
    let start = found.and_then(|of| Some((of.through, Some(SnapshotCursor::new(of.position()?)))));
    start.ok_or_else(|| {
        let detail =
            format!("compaction has replaced the rows that {:?} had at {version}", table.name);
        Error::new(Code::Trimmed, detail)
    })
}

/// The streams that have lost records before the oldest ones that were found.
pub(super) async fn trimmed_streams(
    db: &Database,
    found: &BTreeMap<StreamId, Oldest>,
) -> Result<Vec<StreamId>> {
    let floors = BTreeMap::from_iter(found.iter().filter_map(|(id, oldest)| match oldest {
        Oldest::After(floor) if *floor > Version::ZERO => Some((*id, *floor)),
        _ => None,
    }));
    if floors.is_empty() {
        return Ok(Vec::new());
    }
    db.trimmed_streams(&floors, db.latest_version().await?).await
}

async fn of_compacted(
    db: &Database,
    id: StreamId,
    kind: Kind,
    floor: Version,
) -> Result<Oldest, client::Error> {
    let session = &db.0.session;
    let latest = Snapshot::latest(session, id).await?.filter(|latest| latest.through >= floor);
    if let Some(latest) =
        latest.filter(|latest| latest.record_count > 0 && latest.start_offset < latest.end_offset)
    {
        return Ok(latest
            .position()
            .map(SnapshotCursor::new)
            .map_or(Oldest::Unreadable, |cursor| Oldest::Snapshot(latest.through, cursor)));
    }
    let state = session.describe_at(vec![id], session.read_version().await?).await?.remove(0);
    let is_needed = kind == Kind::Table || snapshot::holds_oldest(session, &state).await?;
    Ok(if is_needed { Oldest::Unreadable } else { Oldest::After(floor) })
}
